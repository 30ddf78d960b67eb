//! BFT mode: Tendermint orders the log and tolerates f Byzantine nodes, where f is less than a third of the validators
//! (docs/bft.md, ADR 39).
//!
//! There is one group and no leader. Each node signs the commands from its own gateway as a bundle
//! ([`crate::bft_types::block`]). A proposer collects bundles into a block, which all validators check ([`validation`])
//! and vote on ([`core`]). A decided block becomes ordinary log entries ([`crate::bft_types::tip`]). [`Validator`]
//! connects these parts.
//!
//! No single peer is trusted: a fact must be signed by a quorum or reported identically by f + 1 nodes.

mod approvals;
pub mod attest;
#[cfg(any(feature = "faults", feature = "simulation"))]
pub mod byzantine;
pub mod core;
mod future_messages;
pub mod genesis;
mod io;
pub mod join;
mod last_vote_check;
mod mempool;
pub mod monotonic_time;
mod peers;
mod read_index;
mod stats;
pub mod storage;
mod sync;
#[cfg(test)]
mod tests;
pub mod validation;
mod validator;
mod vote_history;

pub use io::{GROUP, Io, JOURNAL};
pub use validator::{HostState, Validator};
