//! BFT mode: Tendermint orders the log, so that less than a third of the nodes may lie (docs/bft.md, ADR 39).
//!
//! There is one group and no leader. Each node signs the commands of its own gateway as a bundle ([`block`]), a proposer puts bundles into a block,
//! all check it ([`validate`]) and vote ([`core`]). A decided block becomes ordinary log entries ([`tip`]). [`Validator`] ties it together.
//!
//! Nothing here believes one other node: what counts is signed by a quorum, or told alike by more nodes than can lie.

mod approvals;
pub mod attest;
#[cfg(any(feature = "faults", feature = "simulation"))]
pub mod byzantine;
pub mod core;
mod future_messages;
pub mod genesis;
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

pub use validator::{Surroundings, Validator};

use crate::bootstrap::InitialCluster;
use crate::clock::Clock;
use crate::gateway_replies::GatewayReplies;
use crate::messages::Route;
use crate::rpc::PeerRpc;
use crate::storage::log_link::LogLink;
use mareedb_ipc::wire::{FIRST_DATA_GROUP, GroupId, NodeId, RandomId};
use std::sync::Arc;
use tokio::sync::Notify;

/// The one group.
pub const GROUP: GroupId = FIRST_DATA_GROUP;
/// Its journal.
pub const JOURNAL: GroupId = GROUP.journal();

/// The ways of a validator to the rest of its node, and to the others.
#[derive(Clone)]
pub struct Io {
    /// The id of the cluster.
    pub cluster: RandomId,
    /// The log lane.
    pub link: Arc<LogLink>,
    /// The other nodes.
    pub rpc: Arc<PeerRpc>,
    /// This node's gateway.
    pub replies: Arc<GatewayReplies>,
    /// The wall clock.
    pub clock: Arc<dyn Clock>,
    /// Makes the main loop turn.
    pub wake: Arc<Notify>,
}

impl Io {
    /// The route of a request between two nodes.
    fn route(&self, from: NodeId, to: NodeId) -> Route {
        let replica = |node| InitialCluster::replica(GROUP, node);
        Route { cluster: self.cluster, group: GROUP, from: replica(from), to: replica(to) }
    }
}

/// Who gets a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum To {
    /// All other members.
    All,
    /// One node.
    One(NodeId),
}
