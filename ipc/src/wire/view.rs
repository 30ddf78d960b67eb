//! The cluster view that consensusd reports to gatewayd for routing, status and peer connections.

use super::bft::BftView;
use super::partition::{PartitionSettings, PartitionView};
use super::stable::hello::{NodeIdentity, Reason};
use super::stable::log::KeyRange;
use super::stable::members::{Announcement, Obstacles};
use super::stable::stage::Stage;
use super::{GroupId, LogPosition, NodeId, ReplicaId};
use mareedb_planted::planted;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// This node's view of the cluster. consensusd sends the full view on every change, and at least every 200 ms.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterView {
    /// Name, ids and addresses of this node.
    pub me: NodeIdentity,
    /// Whether the node's replicas have been recovered and are serving.
    pub ready: bool,
    /// The bootstrap status, or `None` once the cluster is formed.
    pub forming: Option<Forming>,
    /// The reason why this node will not participate until an operator intervenes, if any.
    pub blocked: Option<Reason>,
    /// Whether consensusd has read the cluster's metadata. Until then, the view has only the initial members and the
    /// first partition, so it does not show that others do not exist (MEM-12).
    pub has_metadata: bool,
    /// The members, ordered by id.
    pub members: Vec<MemberView>,
    /// The announcements about members and about nodes that have yet to be started, ordered by id.
    pub announced: Vec<(NodeId, Announcement)>,
    /// Whether this node was added to the cluster and has not received all data yet.
    pub is_missing_data: bool,
    /// The reason why a replica on this node is in quarantine, if one is.
    pub quarantine: Option<String>,
    /// The replication groups known to this node: the meta group, the partitions in key order, and the etcd group.
    pub groups: Vec<GroupView>,
    /// The work of this node and of the online members that has not advanced for seconds.
    pub stalls: BTreeSet<Stall>,
    /// The cluster-wide partition settings.
    pub partition_settings: PartitionSettings,
    /// The members whose configuration differs from `partition_settings`.
    pub other_settings: Vec<(NodeId, PartitionSettings)>,
    /// The name and peer address (`ip:port`) of each non-member that recently tried to join this cluster.
    pub waiting: Vec<(String, String)>,
    /// The name and actual address of each member that is not at the address that the other members dial.
    pub moved: Vec<(String, String)>,
    /// The online members that report obstacles, including this node.
    pub obstacles: Vec<(NodeId, Obstacles)>,
    /// Whether all members support a higher format level than the current one, so that an upgrade can be finalized.
    pub can_finalize: bool,
    /// The format level that the logs may use, or 0 if unknown.
    pub level: u32,
    /// The text of the installed licence, or empty if there is none.
    pub licence: String,
    /// The users and permissions, as encoded by a gateway. This is empty if there are none, and `None` until they have
    /// been loaded.
    pub access: Option<bytes::Bytes>,
    /// The BFT status, or `None` if the cluster is in Raft mode or has no genesis yet.
    pub bft: Option<BftView>,
}

impl ClusterView {
    /// Returns whether this node cannot take part in its cluster, for example because it was removed.
    pub fn is_excluded(&self) -> bool {
        self.blocked.is_some() && !self.ready
    }

    /// Returns the nodes that have an id, but have not been started yet.
    pub fn unstarted(&self) -> impl Iterator<Item = &(NodeId, Announcement)> {
        self.announced.iter().filter(|(id, _)| self.member(*id).is_none())
    }

    /// Returns whether the cluster is known to have no other member.
    pub fn is_alone(&self) -> bool {
        planted!(InitialMemberIsAlone => return self.members.len() <= 1);
        self.members.len() <= 1 && self.has_metadata
    }

    /// Returns the member with the given id.
    pub fn member(&self, id: NodeId) -> Option<&MemberView> {
        self.members.iter().find(|member| member.id == id)
    }

    /// Returns the member with the given name.
    pub fn member_named(&self, name: &str) -> Option<&MemberView> {
        self.members.iter().find(|member| member.name == name)
    }

    /// Returns all groups other than the meta group: the partitions in key order, followed by the etcd group.
    pub fn data_groups(&self) -> &[GroupView] {
        let has_meta = self.groups.first().is_some_and(|group| group.id.is_meta());
        &self.groups[usize::from(has_meta)..]
    }

    /// Returns the partitions of the native key space in key order. The etcd group is not one of them (ETCD-8).
    pub fn partitions(&self) -> &[GroupView] {
        match self.data_groups() {
            [partitions @ .., last] if last.id.is_etcd() => partitions,
            partitions => partitions,
        }
    }

    /// Returns the partitions that overlap `[start, end)`, always including the one that contains `start`.
    pub fn partitions_of(&self, start: &[u8], end: &[u8]) -> &[GroupView] {
        let all = self.partitions();
        let first = all.partition_point(|group| group.range.start[..] <= *start).saturating_sub(1);
        let beyond = all.partition_point(|group| end.is_empty() || group.range.start[..] < *end);
        &all[first..beyond.max(first + 1).min(all.len())]
    }

    /// Returns the partition that contains `key`.
    pub fn partition_of(&self, key: &[u8]) -> Option<&GroupView> {
        let all = self.partitions();
        all[..all.partition_point(|group| group.range.start[..] <= *key)].last()
    }

    /// Returns the group with the given id.
    pub fn group(&self, id: GroupId) -> Option<&GroupView> {
        self.groups.iter().find(|group| group.id == id)
    }
}

/// A stage at which a node's work for a group has stopped advancing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Stall {
    /// The node that waits.
    pub node: NodeId,
    /// The group.
    pub group: GroupId,
    /// What the node waits for.
    pub stage: Stage,
}

/// The progress of cluster bootstrap.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Forming {
    /// A human-readable description of what bootstrap is waiting for.
    pub message: String,
    /// Addresses or names of the nodes that have not responded.
    pub awaited: Vec<String>,
}

/// A member of the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberView {
    /// The member's internal id.
    pub id: NodeId,
    /// The member's `cluster.node_id`, or its host name.
    pub name: String,
    /// `ip:port` that peers dial.
    pub addr: String,
    /// `ip:port` of the REST API.
    pub rest_addr: String,
    /// The URL at which the member serves the etcd API, or empty if it does not.
    pub etcd_url: String,
    /// The member's `cluster.zone`, if it has one.
    pub zone: Option<String>,
    /// The last reported version of the member's executable, or empty if unknown.
    pub version: String,
    /// The highest format level that the member supports, as last reported, or `None` if unknown.
    pub known_level: Option<u32>,
    /// Whether the member is a voter in the meta group, or a validator.
    pub voter: bool,
    /// Whether the member was added as a permanent learner.
    pub reads_only: bool,
    /// Whether the member is receiving its initial copy of the data.
    pub joining: bool,
    /// Whether the member is being removed.
    pub leaving: bool,
    /// Whether an operator has drained the member.
    pub draining: bool,
    /// Whether a heartbeat or response arrived from the member within the liveness timeout.
    pub online: bool,
    /// Whether a disk write on the member has been pending for longer than its `storage.stall_limit_ms`.
    pub disk_stalled: bool,
    /// Whether the member's wall clock is ahead of a majority's by more than `cluster.max_clock_offset_ms`.
    pub clock_ahead: bool,
    /// The whole seconds by which the member's wall clock is ahead of this node's, once it has reported its time.
    pub clock_offset_s: Option<i64>,
    /// The round-trip time in milliseconds, if it is too long for the heartbeat interval.
    pub slow_round_trip_ms: Option<u64>,
    /// Milliseconds since the member's last message, or `None` if there was none. This is 0 for the local node.
    pub last_contact_ms: Option<u64>,
    /// Age of the oldest entry in any group that the member has not replicated, or `None` if the leader is unknown.
    pub lag_ms: Option<u64>,
}

/// A replication group as this node sees it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupView {
    /// The group.
    pub id: GroupId,
    /// The group's key range.
    pub range: KeyRange,
    /// The id, node and voter flag of each replica.
    pub replicas: Vec<(ReplicaId, NodeId, bool)>,
    /// The leader's node, or `None` if it is unknown or in doubt.
    pub leader: Option<NodeId>,
    /// Whether this node, if it is the leader, reached a quorum within the leader lease.
    pub quorum_ok: bool,
    /// The latest term that this node has seen.
    pub term: u64,
    /// This node's replica, if it has one.
    pub local: Option<LocalReplica>,
    /// The partition details, or `None` if the group has no metadata record, in which case every member has a replica.
    pub partition: Option<PartitionView>,
}

/// This node's replica of a group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LocalReplica {
    /// Replica id, never reused.
    pub replica: ReplicaId,
    /// `leader`, `follower`, `candidate` or `learner`.
    pub role: String,
    /// Last entry that is durable on this node.
    pub durable: Option<LogPosition>,
    /// Last entry that this node knows to be committed.
    pub committed: Option<LogPosition>,
    /// Last entry that the state machine has applied.
    pub applied: Option<LogPosition>,
    /// The storage shard that holds the replica.
    pub shard: u16,
}

impl GroupView {
    /// Returns whether this node has a readable replica.
    pub fn is_local(&self) -> bool {
        self.partition.as_ref().is_none_or(|partition| partition.is_local)
    }
}
