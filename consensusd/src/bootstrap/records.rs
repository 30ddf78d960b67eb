//! The records that bootstrap stores.

use mareedb_ipc::wire::lasting::hello::Reason;
use mareedb_ipc::wire::lasting::log::KeyRange;
use mareedb_ipc::wire::{FIRST_DATA_GROUP, GroupId, META_GROUP, NodeId, RandomId, ReplicaId};
use serde::{Deserialize, Serialize};

/// Name of the record with the node's [`Identity`].
pub const IDENTITY: &str = "identity";
/// Name of the record with the [`InitialCluster`] that was accepted last.
pub const ACCEPTED: &str = "formation";
/// Name of the record with the ids of clusters that this node never accepts. Since release 0.2.
pub const REJECTED: &str = "rejected";

/// Name of the record with the id of the cluster that has removed this node. Since release 0.2.
pub const REMOVED: &str = "removed";

/// Name of the record with the id of a cluster that was recovered without this node, and the address of who said so. Since release 0.2.
pub const RECOVERED_WITHOUT: &str = "recovered-without";

/// Name of the record with the REST addresses of the members, whom `maree-db-server recover` asks whether they serve. Since release 0.2.
pub const MEMBERS: &str = "members";
/// Name of the record with the groups of all partitions, of which `maree-db-server recover` needs each. Since level 4.
pub const PARTITIONS: &str = "partitions";

/// Why this node's cluster goes on without it. `by`: the address of a node that says so.
pub fn recovered_without(by: &str) -> Reason {
    Reason {
        code: "RECOVERED".into(),
        message: format!(
            "this node's cluster had lost its majority and was recovered without it, says {by}. Keep a copy of the data directory: it may have writes that \
             the others lack. Then stop the node, empty the directory, start it, and run on any member: maree-db-cli cluster add-node ADDR"
        ),
    }
}

/// Why a node takes part in nothing whose record of this name cannot be read.
pub fn record_damaged(name: &str) -> Reason {
    Reason {
        code: "RECORD_DAMAGED".into(),
        message: format!("the record '{name}' of the data directory cannot be read"),
    }
}

/// Why a node that was removed serves nothing.
pub fn removed(cluster: RandomId, name: &str, is_bft: bool) -> Reason {
    let deciders = super::mode::deciders(is_bft);
    Reason {
        code: "REMOVED".into(),
        message: format!(
            "'{name}' was removed from cluster {cluster} and serves nothing any more; its files are kept. To add it again as a new node: stop it, empty \
             its data directory, start it, and run on {deciders}: maree-db-cli cluster add-node ADDR"
        ),
    }
}

/// Name, incarnation and addresses of a node.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Facts {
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
    /// From 1 in the order of names.
    pub id: NodeId,
    /// The node as it was when the cluster was proposed.
    pub facts: Facts,
}

/// A cluster as proposed, accepted, and formed. Stored, and sent between nodes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct InitialCluster {
    /// The cluster's id.
    pub cluster: RandomId,
    /// By name. The first one has proposed the cluster.
    pub members: Vec<Member>,
}

impl InitialCluster {
    /// The replica of a node in one of the first two groups. Later ones get larger ids (RAFT-5).
    pub fn replica(group: GroupId, node: NodeId) -> ReplicaId {
        ReplicaId(u64::from(group.0) << 32 | node.0)
    }
    /// The groups of a new cluster.
    pub fn groups() -> [(GroupId, KeyRange); 2] {
        [(META_GROUP, KeyRange::whole()), (FIRST_DATA_GROUP, KeyRange::whole())]
    }
    /// Whether this cluster wins over one that shares a member: the larger one does.
    pub(super) fn outranks(&self, other: &InitialCluster) -> bool {
        (self.members.len(), self.cluster) > (other.members.len(), other.cluster)
    }
    /// The member with this incarnation.
    pub fn member(&self, incarnation: RandomId) -> Option<&Member> {
        self.members.iter().find(|member| member.facts.incarnation == incarnation)
    }
}

/// The stored identity of this node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identity {
    /// Id of the data directory.
    pub incarnation: RandomId,
    /// The name under which it was first started.
    pub name: String,
    /// The node's cluster; `None`: it is not formed yet.
    pub formed: Option<InitialCluster>,
}
