//! What consensusd reports of the cluster to gatewayd, which needs it for routing, status and connections to peers.

use super::bft::BftView;
use super::lasting::hello::{NodeIdentity, Reason};
use super::lasting::log::KeyRange;
use super::partition::{PartitionSettings, PartitionView};
use super::{GroupId, LogPosition, NodeId, ReplicaId};
use serde::{Deserialize, Serialize};

/// The cluster as this node sees it. consensusd sends all of it at each change, and at least every 200 ms.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterView {
    /// Name, ids and addresses of this node.
    pub me: NodeIdentity,
    /// Whether the node's replicas are restored and serve.
    pub ready: bool,
    /// What bootstrap waits for; `None`: the cluster is formed.
    pub forming: Option<Forming>,
    /// Why this node refuses to take part, until an operator acts; `None`: it does not.
    pub refused: Option<Reason>,
    /// Members, in order of their id.
    pub members: Vec<MemberView>,
    /// Whether this node was added, and does not have all of the data yet.
    pub lacks_data: bool,
    /// Why a replica of this node is in quarantine; `None`: none is. The node is not ready then.
    pub quarantine: Option<String>,
    /// Replication groups that this node knows: the meta group, then the others in the order of their keys.
    pub groups: Vec<GroupView>,
    /// What the cluster does with its partitions.
    pub partition_settings: PartitionSettings,
    /// Members whose files want other settings for partitions than those.
    pub other_settings: Vec<(NodeId, PartitionSettings)>,
    /// Nodes that have asked for this cluster lately and are no members: name and `ip:port` for peers.
    pub waiting: Vec<(String, String)>,
    /// Members that run at an address where the others do not look for them: name and that address.
    pub moved: Vec<(String, String)>,
    /// Whether all members know a higher level than the logs have, so that an upgrade can be finished.
    pub can_finalize: bool,
    /// The level that all members have saved, so that the logs may have it; 0 while this node does not know it.
    pub level: u32,
    /// The text of the licence that was installed; empty: none was.
    pub licence: String,
    /// Users and rights, as a gateway has encoded them; empty: there are none. `None`: they are not read yet.
    pub access: Option<bytes::Bytes>,
    /// The validators; `None`: the cluster is in Raft mode, or has no genesis yet.
    pub bft: Option<BftView>,
}

impl ClusterView {
    /// The member with this id.
    pub fn member(&self, id: NodeId) -> Option<&MemberView> {
        self.members.iter().find(|member| member.id == id)
    }

    /// The member with this name.
    pub fn member_named(&self, name: &str) -> Option<&MemberView> {
        self.members.iter().find(|member| member.name == name)
    }

    /// The data groups, in the order of their keys.
    pub fn partitions(&self) -> &[GroupView] {
        let has_meta = self.groups.first().is_some_and(|group| group.id.is_meta());
        &self.groups[usize::from(has_meta)..]
    }

    /// The data groups that have keys of `[start, end)`; at least that of `start`.
    pub fn partitions_of(&self, start: &[u8], end: &[u8]) -> &[GroupView] {
        let all = self.partitions();
        let first = all.partition_point(|group| group.range.start[..] <= *start).saturating_sub(1);
        let beyond = all.partition_point(|group| end.is_empty() || group.range.start[..] < *end);
        &all[first..beyond.max(first + 1).min(all.len())]
    }

    /// The data group of a key.
    pub fn partition_of(&self, key: &[u8]) -> Option<&GroupView> {
        let all = self.partitions();
        all[..all.partition_point(|group| group.range.start[..] <= *key)].last()
    }

    /// The group with this id.
    pub fn group(&self, id: GroupId) -> Option<&GroupView> {
        self.groups.iter().find(|group| group.id == id)
    }
}

/// The state of bootstrap.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Forming {
    /// What bootstrap waits for, for people.
    pub message: String,
    /// Addresses or names of nodes that have not answered.
    pub awaited: Vec<String>,
}

/// A member of the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberView {
    /// Number; 0 is the meta group.
    pub id: NodeId,
    /// Its `cluster.node_id`, or host name.
    pub name: String,
    /// `ip:port` that peers dial.
    pub addr: String,
    /// `ip:port` of the REST API.
    pub rest_addr: String,
    /// Version of its executable, as last reported; empty when unknown.
    pub version: String,
    /// The highest format level that its executable knows, as last reported; `None` when unknown.
    pub known_level: Option<u32>,
    /// Whether it votes in the meta group, or is a validator.
    pub voter: bool,
    /// Whether it gets its first copy of the data.
    pub joining: bool,
    /// Whether it leaves the cluster.
    pub leaving: bool,
    /// Whether an operator has drained it.
    pub draining: bool,
    /// Whether it is reachable: a heartbeat or an answer came within the liveness limit.
    pub online: bool,
    /// Whether its disk has not completed a write for longer than its `storage.stall_limit_ms`.
    pub disk_stalled: bool,
    /// Whether its wall clock is ahead of a majority's by more than `cluster.max_clock_offset_ms`.
    pub clock_ahead: bool,
    /// Round trip in milliseconds when it is too long for the interval of heartbeats; `None`: it is not.
    pub slow_round_trip_ms: Option<u64>,
    /// Milliseconds since the last message from it; `None`: never. 0 for this node.
    pub last_contact_ms: Option<u64>,
    /// Age of the oldest entry, over all groups, that it has not matched; `None` when the leader is not known.
    pub lag_ms: Option<u64>,
}

/// A replication group as this node sees it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupView {
    /// The group.
    pub id: GroupId,
    /// The keys that it holds.
    pub range: KeyRange,
    /// Its replicas: id, node, whether it votes.
    pub replicas: Vec<(ReplicaId, NodeId, bool)>,
    /// The leader's node; `None`: not known, or in doubt.
    pub leader: Option<NodeId>,
    /// Whether the leader, when it is this node, reached a quorum within the lease.
    pub quorum_ok: bool,
    /// The latest term that this node has seen.
    pub term: u64,
    /// This node's replica; `None`: it has none.
    pub local: Option<LocalReplica>,
    /// `None`: the group has no row, and each member has a replica.
    pub partition: Option<PartitionView>,
}

/// This node's replica of a group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LocalReplica {
    /// Replica id, never reused.
    pub replica: ReplicaId,
    /// `leader`, `follower`, `candidate` or `learner`.
    pub role: String,
    /// Last entry that is durable here.
    pub durable: Option<LogPosition>,
    /// Last entry that this node knows to be committed.
    pub committed: Option<LogPosition>,
    /// Last entry that the state machine has applied.
    pub applied: Option<LogPosition>,
}

impl GroupView {
    /// Whether this node has a replica that can be read.
    pub fn is_here(&self) -> bool {
        self.partition.as_ref().is_none_or(|partition| partition.is_here)
    }
}
