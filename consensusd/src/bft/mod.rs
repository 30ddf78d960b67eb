//! BFT mode: Tendermint orders the log, so that less than a third of the nodes may lie (docs/bft.md, ADR 39).
//!
//! There is one group and no leader. Each node signs the commands of its own gateway as a bundle ([`block`]), a proposer puts bundles into a block,
//! all check it ([`validate`]) and vote ([`core`]). A decided block becomes ordinary log entries ([`tip`]). [`Validator`] ties it together.
//!
//! Nothing here believes one other node: what counts is signed by a quorum, or told alike by more nodes than can lie.

mod approvals;
pub mod attest;
mod author;
pub mod block;
pub mod config;
pub mod core;
mod doubt;
mod early;
mod extended;
mod fetch;
pub mod genesis;
mod guards;
pub mod journal;
pub mod keys;
#[cfg(any(feature = "faults", feature = "simulation"))]
pub mod liar;
pub mod links;
pub mod messages;
pub mod monotonic;
mod offers;
mod peers;
mod pool;
mod reads;
pub mod record;
mod signed_write;
mod storage;
mod tally;
#[cfg(test)]
mod tests;
pub mod tip;
mod transfer;
pub mod validate;
mod validator;
pub mod vote;
pub mod welcomes;
mod witness;

pub use validator::{Surroundings, Validator};

use crate::bootstrap::InitialCluster;
use crate::clock::Clock;
use crate::gateway_replies::GatewayReplies;
use crate::log_link::LogLink;
use crate::messages::Route;
use crate::peer_rpc::PeerRpc;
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
