//! The raft library, openraft, behind types of our own: nothing outside of this folder names it. Others use [`Raft`], [`Status`], and the
//! messages of [`crate::messages::raft`].
//!
//! openraft's node id is a *replica id*, allocated per placement and never reused (RAFT-5); its node payload says which node holds the replica.
//! `leader_id_std` gives at most one leader a term (RAFT-1). openraft keeps committed entries on later leaders (RAFT-7), if logs keep DUR-1 and
//! RAFT-2.

mod append_stream;
pub mod catch_up;
mod convert;
mod group;
pub mod last_contact;
mod log_size;
pub mod log_store;
#[cfg(test)]
#[expect(clippy::disallowed_methods, reason = "its time is the machine's")]
mod log_store_suite;
pub mod network;
mod overlap;
mod runtime;
mod sleep;
pub mod state_machine;
mod status;
pub mod timeline;
mod timers;

pub use group::{Append, ProposalResult, Proposed, Raft, Restored};
pub use status::{Ended, Leadership, Members, State, Status};

use crate::messages::raft::Place;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::fmt;

/// The target of the library's log lines.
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
    /// The types with which openraft runs here.
    pub C:
        D = Payload,
        R = Reply,
        NodeId = u64,
        Node = Place,
        LeaderId = openraft::impls::leader_id_std::LeaderId<u64, u64>,
        AsyncRuntime = runtime::Runtime,
);
