//! Messages exchanged between the consensusd processes of different nodes, inside frames that gatewayd forwards.
//!
//! The encoding is postcard (docs/formats/peer-frames.md). Add variants only at the end. Malformed input results in a
//! decoding error.

pub mod node_report;
pub mod partition_report;
pub mod raft;
pub mod tamperlock;
#[cfg(test)]
mod tests;
pub mod ticket;
