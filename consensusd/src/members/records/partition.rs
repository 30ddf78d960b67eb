//! The metadata record of a partition: its first key, its replicas and its preferred leader.

use super::Rows;
use crate::members::InitialCluster;
use crate::messages::partition_report::Report;
use bytes::Bytes;
use mareedb_ipc::wire::{GroupId, NodeId, ReplicaId};
use mareedb_ipc::world::{Failpoint, failpoint};
use serde::{Deserialize, Serialize};

/// The row `partition/GROUP`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartitionRow {
    /// Its first key. It ends where the next one begins.
    pub start: Bytes,
    /// Each on a node of its own. A node keeps a replica for as long as it is here, and an id that has left never comes back (RAFT-5).
    pub replicas: Vec<RowReplica>,
    /// The partition that it is split from.
    pub parent: Option<GroupId>,
    /// Whether that split is still to be made, or may be refused.
    pub is_pending: bool,
    /// The node that is to lead it.
    pub leader: Option<NodeId>,
    /// Whether an operator has chosen that node.
    pub is_leader_pinned: bool,
    /// Whether an operator has chosen its replicas.
    pub are_replicas_pinned: bool,
}

/// A replica that a row names.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RowReplica {
    /// Its id.
    pub id: ReplicaId,
    /// Its node.
    pub node: NodeId,
    /// What it is to be.
    pub role: Role,
}

/// What a replica is to be. Stored: variants are only added at the end.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Role {
    /// It votes, once it has the data.
    Voter,
    /// It only follows.
    Learner,
    /// It leaves the group, once the voters can do without it, and then the row.
    Leaving,
}

impl PartitionRow {
    /// A partition with its first replicas, whose ids follow from their nodes.
    pub fn new(group: GroupId, start: Bytes, nodes: impl Iterator<Item = (NodeId, Role)>) -> PartitionRow {
        let replicas =
            nodes.map(|(node, role)| RowReplica { id: InitialCluster::replica(group, node), node, role }).collect();
        PartitionRow {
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
    pub fn on(&self, node: NodeId) -> Option<&RowReplica> {
        self.replicas.iter().find(|replica| replica.node == node)
    }

    /// What the replica on a node is to be.
    pub fn role(&self, node: NodeId) -> Option<Role> {
        self.on(node).map(|replica| replica.role)
    }

    /// The replicas that are to be this.
    pub fn with_role(&self, role: Role) -> impl Iterator<Item = &RowReplica> + Clone {
        self.replicas.iter().filter(move |replica| replica.role == role)
    }

    /// Gives the replica on a node a role. If there is none, it gets the next id of this counter.
    pub fn set_role(&mut self, group: GroupId, node: NodeId, role: Role, next_replica: &mut u32) {
        match self.replicas.iter_mut().find(|replica| replica.node == node) {
            Some(replica) => replica.role = role,
            None => {
                let id = ReplicaId(u64::from(group.0) << u32::BITS | u64::from(*next_replica));
                *next_replica += 1;
                self.replicas.push(RowReplica { id, node, role });
            }
        }
    }

    /// Whether the group's members are what this row wants.
    pub fn is_met(&self, report: &Report) -> bool {
        let is_so = |it: &RowReplica| {
            it.role != Role::Leaving
                && report.replica(it.id).is_some()
                && report.votes(it.id) == (it.role == Role::Voter)
        };
        report.is_committed
            && report.voters.len() == 1
            && report.replicas.len() == self.replicas.len()
            && self.replicas.iter().all(is_so)
    }
}

impl Rows {
    /// Whether a replica of this node has left its row. Rows may be older than the replica: they are read anew after a restart.
    pub fn has_dropped(&self, group: GroupId, replica: ReplicaId) -> bool {
        let is_known = replica.0 & u64::from(u32::MAX) < u64::from(self.cluster.next_replica);
        let has_left = |it: &RowReplica| it.role == Role::Leaving && failpoint(Failpoint::DropsUnconfirmed);
        is_known
            && self
                .partitions
                .get(&group)
                .is_some_and(|row| row.replicas.iter().all(|it| it.id != replica || has_left(it)))
    }

    /// The partition that is to be split from this one.
    pub fn pending_child(&self, parent: GroupId) -> Option<(GroupId, &PartitionRow)> {
        let mut rows = self.partitions.iter().map(|(group, row)| (*group, row));
        rows.find(|(_, row)| row.is_pending && row.parent == Some(parent))
    }

    /// How many partitions have a replica on a node.
    pub fn replicas_on(&self, node: NodeId) -> usize {
        self.partitions.values().filter(|row| row.on(node).is_some()).count()
    }
}
