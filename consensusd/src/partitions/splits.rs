//! The rows of splits: a pending row asks the parent's leader for one, and the reports say what has become of it.

use super::Reports;
use crate::members::{PartitionRow, Role, RowReplica, Rows};
use bytes::Bytes;
use mareedb_ipc::wire::lasting::partition::{PARTITIONS_MAX, SplitRefusal};
use mareedb_ipc::wire::partition::PartitionState;
use mareedb_ipc::wire::{GroupId, NodeId, ReplicaId};

/// The partition that has a key, of those that are not pending.
pub fn partition_of<'a>(rows: &'a Rows, key: &[u8]) -> Option<(GroupId, &'a PartitionRow)> {
    let before = rows.partitions.iter().filter(|(_, row)| !row.is_pending && row.start[..] <= *key);
    before.max_by_key(|(_, row)| &row.start).map(|(group, row)| (*group, row))
}

/// Adds the pending row of a split, on the nodes of the partition that has the key. `false`: that one has no sound majority, or is being split or moved.
pub fn begin(rows: &mut Rows, reports: &Reports<'_>, at: &Bytes) -> bool {
    let Some((parent, row)) = partition_of(rows, at) else {
        return false;
    };
    let is_ready = reports.get(&parent).is_some_and(|(_, report)| {
        // A replica in quarantine acknowledges writes, and cannot cut: the parent would wait for its child for ever.
        let voters = row.with_role(Role::Voter);
        let can_cut = voters.clone().filter(|it| report.is_close(it.id)).count() > voters.count() / 2;
        row.is_met(report) && !report.is_splitting && can_cut
    });
    if !is_ready || row.start == at || rows.pending_child(parent).is_some() || rows.partitions.len() >= PARTITIONS_MAX {
        return false;
    }
    let group = GroupId(rows.cluster.next_group);
    let child = PartitionRow {
        parent: Some(parent),
        is_pending: true,
        are_replicas_pinned: row.are_replicas_pinned,
        ..PartitionRow::new(group, at.clone(), row.replicas.iter().map(|it| (it.node, it.role)))
    };
    rows.cluster.next_group += 1;
    rows.partitions.insert(group, child);
    true
}

/// Ends the splits whose child has a leader, or that were refused. Returns the latter, each with its parent and its key. Both are for good, so that
/// an old report misleads nobody.
pub fn end(rows: &mut Rows, reports: &Reports<'_>) -> Vec<(GroupId, Bytes, SplitRefusal)> {
    let mut refused = Vec::new();
    rows.partitions.retain(|group, row| {
        row.is_pending &= !reports.contains_key(group);
        let parent = row.parent.filter(|_| row.is_pending);
        let Some((parent, (_, report))) = parent.and_then(|parent| Some((parent, reports.get(&parent)?))) else {
            return true;
        };
        match report.last_split {
            Some((child, Some(why))) if child == *group => {
                refused.push((parent, row.start.clone(), why));
                false
            }
            _ => true,
        }
    });
    refused
}

/// REC-3: makes the rows those of the partitions that the survivor of a lost majority has. Its meta group may be older or newer than they are.
pub fn keep_only(rows: &mut Rows, me: NodeId, own: &[(&PartitionState, ReplicaId)]) {
    rows.partitions.clear();
    for (state, id) in own {
        let row = PartitionRow::new(state.group, state.range.start.clone(), std::iter::empty());
        rows.partitions.insert(
            state.group,
            PartitionRow {
                replicas: vec![RowReplica { id: *id, node: me, role: Role::Voter }],
                leader: Some(me),
                ..row
            },
        );
        let newest = state.last_split.map_or(state.group, |(child, _)| child);
        let number = u32::try_from(id.0 & u64::from(u32::MAX)).expect("32 bits");
        rows.cluster.next_group = rows.cluster.next_group.max(newest.0 + 1);
        rows.cluster.next_replica = rows.cluster.next_replica.max(number + 1);
    }
}
