//! Wraps the Raft library, openraft, so that no code outside this folder refers to it. Other modules use [`Raft`],
//! [`Status`] and the messages in [`crate::messages::raft`].
//!
//! openraft's node id is a *replica id*, which is allocated per placement and never reused (RAFT-5). Its node payload
//! identifies the node that holds the replica. `leader_id_std` guarantees at most one leader per term (Election Safety,
//! RAFT-1). openraft guarantees that later leaders have all committed entries (Leader Completeness, RAFT-7), provided
//! that the logs uphold DUR-1 and RAFT-2.

mod append_stream;
pub mod catch_up;
mod conflicts;
mod convert;
mod group;
pub mod last_contact;
mod log_size;
pub mod log_store;
#[cfg(test)]
#[expect(clippy::disallowed_methods, reason = "the suite runs in real time")]
mod log_store_suite;
pub mod network;
mod overlap;
mod runtime;
mod sleep;
pub mod state_machine;
mod status;
pub mod tail_cache;
pub mod timeline;
mod timers;

pub use group::{Append, ProposalResult, Proposed, Raft};
pub use status::{Leadership, Members, State, Status, StopReason};

use crate::messages::raft::ReplicaLocation;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::fmt;

/// The tracing target of the Raft library's log lines.
pub const LOG_TARGET: &str = "openraft";

/// A stamped command, encoded as in the log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Payload(Bytes);
impl fmt::Display for Payload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} bytes", self.0.len())
    }
}

/// An encoded outcome; empty for entries without a command.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reply(Bytes);
impl fmt::Display for Reply {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} bytes", self.0.len())
    }
}

openraft::declare_raft_types!(
    /// The type configuration for openraft.
    pub C:
        D = Payload,
        R = Reply,
        NodeId = u64,
        Node = ReplicaLocation,
        LeaderId = openraft::impls::leader_id_std::LeaderId<u64, u64>,
        AsyncRuntime = runtime::Runtime,
);
