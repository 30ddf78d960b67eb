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
    pub(super) fn route(&self, from: NodeId, to: NodeId) -> Route {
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
