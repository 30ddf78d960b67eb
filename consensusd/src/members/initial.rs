//! The initial members of a cluster, as bootstrap agrees on them, and the identity of each.

use mareedb_ipc::wire::stable::log::KeyRange;
use mareedb_ipc::wire::{FIRST_DATA_GROUP, GroupId, META_GROUP, NodeId, RandomId, ReplicaId};
use serde::{Deserialize, Serialize};

/// Name, incarnation and addresses of a node.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct NodeInfo {
    /// The configured name, or the host name.
    pub name: String,
    /// Id of the data directory.
    pub incarnation: RandomId,
    /// `ip:port` that peers dial.
    pub addr: String,
    /// `ip:port` of the REST API.
    pub rest_addr: String,
}

/// A member of a formed or proposed cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// The node id, assigned from 1 in name order.
    pub id: NodeId,
    /// The node as it was when the cluster was proposed.
    pub info: NodeInfo,
}

/// A cluster as proposed, accepted, and formed. Stored, and sent between nodes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct InitialCluster {
    /// The cluster's id.
    pub cluster: RandomId,
    /// The members, sorted by name. The first one proposed the cluster.
    pub members: Vec<Member>,
}

impl InitialCluster {
    /// Returns the id of a node's initial replica in a group. Replicas created later get larger ids (RAFT-5).
    pub fn replica(group: GroupId, node: NodeId) -> ReplicaId {
        ReplicaId(u64::from(group.0) << 32 | node.0)
    }
    /// The groups of a new cluster.
    pub fn groups() -> [(GroupId, KeyRange); 2] {
        [(META_GROUP, KeyRange::full()), (FIRST_DATA_GROUP, KeyRange::full())]
    }
    /// Whether this cluster takes precedence over another that shares a member. The larger cluster wins.
    pub(crate) fn outranks(&self, other: &InitialCluster) -> bool {
        (self.members.len(), self.cluster) > (other.members.len(), other.cluster)
    }
    /// The member with this incarnation.
    pub fn member(&self, incarnation: RandomId) -> Option<&Member> {
        self.members.iter().find(|member| member.info.incarnation == incarnation)
    }
}
