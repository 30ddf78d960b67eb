//! Tracks splits in the metadata. A pending record asks the parent's leader to split, and the reports show the outcome.

use super::Reports;
use crate::members::{PartitionRow, Role, RowReplica, Rows};
use bytes::Bytes;
use mareedb_ipc::wire::lasting::partition::{PARTITIONS_MAX, SplitRefusal};
use mareedb_ipc::wire::partition::PartitionState;
use mareedb_ipc::wire::{GroupId, NodeId, ReplicaId};

/// Returns the partition that contains `key`, ignoring pending partitions.
pub fn partition_of<'a>(rows: &'a Rows, key: &[u8]) -> Option<(GroupId, &'a PartitionRow)> {
    let before = rows.partitions.iter().filter(|(_, row)| !row.is_pending && row.start[..] <= *key);
    before.max_by_key(|(_, row)| &row.start).map(|(group, row)| (*group, row))
}

/// Adds the pending record for a split at `at`, on the same nodes as the parent. Returns `false` if the parent has no
/// healthy majority, or is being split or moved.
pub fn begin(rows: &mut Rows, reports: &Reports<'_>, at: &Bytes) -> bool {
    let Some((parent, row)) = partition_of(rows, at) else {
        return false;
    };
    let is_ready = reports.get(&parent).is_some_and(|(_, report)| {
        // A quarantined replica acknowledges writes but cannot clone, so the parent would wait forever for its child.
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

/// Finishes the splits that were rejected or whose child has a leader. Returns the rejected ones, each with its parent
/// and key. Both outcomes are final, so a stale report does no harm.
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

/// REC-3: replaces the partition records with the partitions held by the survivor of a lost majority. Its meta group
/// may be older or newer than those partitions.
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
        let number = u32::try_from(id.0 & u64::from(u32::MAX)).expect("the value is masked to 32 bits");
        rows.cluster.next_group = rows.cluster.next_group.max(newest.0 + 1);
        rows.cluster.next_replica = rows.cluster.next_replica.max(number + 1);
    }
}
