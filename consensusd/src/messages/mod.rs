//! Messages between the nodes' consensusd, inside the frames that gatewayd carries.
//!
//! Format: postcard, docs/formats/peer-frames.md; variants are only added at the end. Hostile bytes give an error.

pub mod node_report;
pub mod partition_report;
pub mod raft;
pub mod tamperlock;
#[cfg(test)]
mod tests;
