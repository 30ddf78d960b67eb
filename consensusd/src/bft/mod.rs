//! BFT mode: Tendermint orders the log, so that less than a third of the nodes may lie (docs/bft.md, ADR 39).
//!
//! There is one group and no leader. Each node signs the commands of its own gateway as a bundle ([`crate::bft_types::block`]), a proposer puts bundles into a block,
//! all check it ([`validation`]) and vote ([`core`]). A decided block becomes ordinary log entries ([`crate::bft_types::tip`]). [`Validator`] ties it together.
//!
//! Nothing here believes one other node: what counts is signed by a quorum, or told alike by more nodes than can lie.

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
pub use validator::{Surroundings, Validator};
