//! The metadata record of a partition: its first key, its replicas and its preferred leader.

use super::Metadata;
use crate::members::InitialCluster;
use crate::messages::partition_report::PartitionReport;
use bytes::Bytes;
use mareedb_ipc::wire::{GroupId, NodeId, ReplicaId};
use mareedb_planted::planted;
use serde::{Deserialize, Serialize};

/// The `partition/GROUP` record.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartitionRecord {
    /// The partition's first key. The partition ends where the next one starts.
    pub start: Bytes,
    /// The replicas, at most one per node. A node keeps a replica for as long as it is listed, and a removed id is
    /// never reused (RAFT-5).
    pub replicas: Vec<ReplicaAssignment>,
    /// The partition from which this one is split.
    pub parent: Option<GroupId>,
    /// Whether no leader has reported the group yet. Until then, a split may still be rejected.
    pub is_pending: bool,
    /// The preferred leader.
    pub leader: Option<NodeId>,
    /// Whether an operator chose the leader.
    pub is_leader_pinned: bool,
    /// Whether an operator chose the replicas.
    pub are_replicas_pinned: bool,
}

/// A replica listed in a partition record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaAssignment {
    /// The replica's id.
    pub id: ReplicaId,
    /// The node that hosts the replica.
    pub node: NodeId,
    /// The replica's desired role.
    pub role: Role,
}

/// The desired role of a replica. This type is stored, so add variants only at the end.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Role {
    /// The replica votes once it has caught up.
    Voter,
    /// The replica receives the log but does not vote.
    Learner,
    /// The replica leaves the group once the voters no longer need it, and is then removed from the record.
    Leaving,
}

impl PartitionRecord {
    /// Creates a record with the partition's initial replicas, whose ids are derived from their nodes.
    pub fn new(group: GroupId, start: Bytes, nodes: impl Iterator<Item = (NodeId, Role)>) -> PartitionRecord {
        let replicas = nodes
            .map(|(node, role)| ReplicaAssignment { id: InitialCluster::replica(group, node), node, role })
            .collect();
        PartitionRecord {
            start,
            replicas,
            parent: None,
            is_pending: false,
            leader: None,
            is_leader_pinned: false,
            are_replicas_pinned: false,
        }
    }

    /// The replica on a node.
    pub fn on(&self, node: NodeId) -> Option<&ReplicaAssignment> {
        self.replicas.iter().find(|replica| replica.node == node)
    }

    /// Returns the desired role of the replica on a node.
    pub fn role(&self, node: NodeId) -> Option<Role> {
        self.on(node).map(|replica| replica.role)
    }

    /// Returns the replicas with the given desired role.
    pub fn with_role(&self, role: Role) -> impl Iterator<Item = &ReplicaAssignment> + Clone {
        self.replicas.iter().filter(move |replica| replica.role == role)
    }

    /// Sets the role of the replica on a node. If there is none, adds one with an id allocated from `next_replica`.
    pub fn set_role(&mut self, group: GroupId, node: NodeId, role: Role, next_replica: &mut u32) {
        match self.replicas.iter_mut().find(|replica| replica.node == node) {
            Some(replica) => replica.role = role,
            None => {
                let id = ReplicaId(u64::from(group.0) << u32::BITS | u64::from(*next_replica));
                *next_replica += 1;
                self.replicas.push(ReplicaAssignment { id, node, role });
            }
        }
    }

    /// Whether the reported membership matches this record.
    pub fn is_satisfied(&self, report: &PartitionReport) -> bool {
        let is_matching = |it: &ReplicaAssignment| {
            it.role != Role::Leaving
                && report.replica(it.id).is_some()
                && report.is_voter(it.id) == (it.role == Role::Voter)
        };
        report.is_committed
            && report.voters.len() == 1
            && report.replicas.len() == self.replicas.len()
            && self.replicas.iter().all(is_matching)
    }
}

impl Metadata {
    /// Returns the records of the partitions that hold native keys, which excludes the etcd group (ETCD-8).
    pub fn native_partitions(&self) -> impl Iterator<Item = (&GroupId, &PartitionRecord)> {
        self.partitions.iter().filter(|(group, _)| {
            planted!(EtcdGroupSplit => return true);
            !group.is_etcd()
        })
    }

    /// Whether the native keys have partition records. Until they do, the first partition has the meta group's members
    /// and leader.
    pub fn has_native_records(&self) -> bool {
        self.native_partitions().next().is_some()
    }

    /// Whether `group` is the etcd group and should have the same leader as the meta group and the only partition.
    pub fn follows_coordinator(&self, group: GroupId) -> bool {
        !self.has_native_records() && self.partitions.get(&group).is_some_and(|record| !record.is_leader_pinned)
    }

    /// Whether a local replica has been removed from its partition record. The metadata may be older than the replica,
    /// because it is reloaded after a restart.
    pub fn has_dropped(&self, group: GroupId, replica: ReplicaId) -> bool {
        let is_known = replica.0 & u64::from(u32::MAX) < u64::from(self.cluster.next_replica);
        let is_assigned = |it: &ReplicaAssignment| {
            planted!(DropsUnconfirmed if it.role == Role::Leaving => return false);
            it.id == replica
        };
        is_known && self.partitions.get(&group).is_some_and(|record| !record.replicas.iter().any(is_assigned))
    }

    /// Returns the partition that is about to be split from `parent`.
    pub fn pending_child(&self, parent: GroupId) -> Option<(GroupId, &PartitionRecord)> {
        let mut metadata = self.partitions.iter().map(|(group, record)| (*group, record));
        metadata.find(|(_, record)| record.is_pending && record.parent == Some(parent))
    }

    /// Returns the number of partitions with a replica on a node.
    pub fn replicas_on(&self, node: NodeId) -> usize {
        self.partitions.values().filter(|record| record.on(node).is_some()).count()
    }
}
