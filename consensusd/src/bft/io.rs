//! A validator's handles to storaged, gatewayd and its peers, and the ids by which it addresses them.

use crate::clock::Clock;
use crate::gateway_replies::GatewayReplies;
use crate::members::InitialCluster;
use crate::rpc::PeerRpc;
use crate::rpc::frame::Route;
use crate::storage::log_link::LogLink;
use mareedb_ipc::wire::{FIRST_DATA_GROUP, GroupId, NodeId, RandomId};
use std::sync::Arc;
use tokio::sync::Notify;

/// The only group in BFT mode.
pub const GROUP: GroupId = FIRST_DATA_GROUP;
/// The id of the group's journal.
pub const JOURNAL: GroupId = GROUP.journal();

/// A validator's handles to the other daemons of its node and to its peers.
#[derive(Clone)]
pub struct Io {
    /// The id of the cluster.
    pub cluster: RandomId,
    /// The log channel to storaged.
    pub link: Arc<LogLink>,
    /// The RPC client for peers.
    pub rpc: Arc<PeerRpc>,
    /// The response channel to this node's gatewayd.
    pub replies: Arc<GatewayReplies>,
    /// The wall clock.
    pub clock: Arc<dyn Clock>,
    /// Wakes the main loop.
    pub wake: Arc<Notify>,
}

impl Io {
    /// Returns the route of a request between two nodes.
    pub(super) fn route(&self, from: NodeId, to: NodeId) -> Route {
        let replica = |node| InitialCluster::replica(GROUP, node);
        Route { cluster: self.cluster, group: GROUP, from: replica(from), to: replica(to) }
    }
}

/// The recipients of a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum To {
    /// All other members.
    All,
    /// One node.
    One(NodeId),
}
