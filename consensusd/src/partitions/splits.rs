//! Tracks splits in the metadata. A pending record asks the parent's leader to split, and the reports show the outcome.

use super::Reports;
use crate::members::{Metadata, PartitionRecord, ReplicaAssignment, Role};
use bytes::Bytes;
use mareedb_ipc::wire::partition::PartitionState;
use mareedb_ipc::wire::stable::partition::{PARTITIONS_MAX, SplitRejection};
use mareedb_ipc::wire::{GroupId, NodeId, ReplicaId};

/// Returns the partition that contains `key`, ignoring pending partitions.
pub fn partition_of<'a>(metadata: &'a Metadata, key: &[u8]) -> Option<(GroupId, &'a PartitionRecord)> {
    let before = metadata.native_partitions().filter(|(_, record)| !record.is_pending && record.start[..] <= *key);
    before.max_by_key(|(_, record)| &record.start).map(|(group, record)| (*group, record))
}

/// Adds the pending record for a split at `at`, on the same nodes as the parent. Returns `false` if the parent has no
/// healthy majority, or is being split or moved.
pub fn start(metadata: &mut Metadata, reports: &Reports<'_>, at: &Bytes) -> bool {
    let Some((parent, record)) = partition_of(metadata, at) else {
        return false;
    };
    let is_ready = reports.get(&parent).is_some_and(|(_, report)| {
        // A quarantined replica acknowledges writes but cannot clone, so the parent would wait forever for its child.
        let voters = record.with_role(Role::Voter);
        let can_clone = voters.clone().filter(|it| report.is_caught_up(it.id)).count() > voters.count() / 2;
        record.is_satisfied(report) && !report.is_splitting && can_clone
    });
    if !is_ready
        || record.start == at
        || metadata.pending_child(parent).is_some()
        || metadata.native_partitions().count() >= PARTITIONS_MAX
    {
        return false;
    }
    let group = GroupId(metadata.cluster.next_group);
    let child = PartitionRecord {
        parent: Some(parent),
        is_pending: true,
        are_replicas_pinned: record.are_replicas_pinned,
        ..PartitionRecord::new(group, at.clone(), record.replicas.iter().map(|it| (it.node, it.role)))
    };
    metadata.cluster.next_group += 1;
    metadata.partitions.insert(group, child);
    true
}

/// Returns how long size-based splits of a partition are suspended after it has rejected one.
pub fn backoff_ms(reason: SplitRejection) -> u64 {
    match reason {
        SplitRejection::Restoring => 5_000,
        // Each attempt scans all expiring keys, and blocks writes meanwhile.
        SplitRejection::OnExpiry | SplitRejection::Outside => 600_000,
    }
}

/// Finishes the splits that were rejected or whose child has a leader. Returns the rejected ones, each with its parent
/// and key. Both outcomes are final, so a stale report does no harm.
pub fn finish(metadata: &mut Metadata, reports: &Reports<'_>) -> Vec<(GroupId, Bytes, SplitRejection)> {
    let mut rejected = Vec::new();
    metadata.partitions.retain(|group, record| {
        record.is_pending &= !reports.contains_key(group);
        let parent = record.parent.filter(|_| record.is_pending);
        let Some((parent, (_, report))) = parent.and_then(|parent| Some((parent, reports.get(&parent)?))) else {
            return true;
        };
        match report.last_split {
            Some((child, Some(reason))) if child == *group => {
                rejected.push((parent, record.start.clone(), reason));
                false
            }
            _ => true,
        }
    });
    rejected
}

/// REC-3: replaces the native records with the partitions held by the survivor of a lost majority. Its meta group
/// may be older or newer than those partitions.
pub fn keep_only(metadata: &mut Metadata, me: NodeId, own: &[(&PartitionState, ReplicaId)]) {
    metadata.partitions.retain(|group, _| group.is_etcd());
    for (state, id) in own {
        let record = PartitionRecord::new(state.group, state.range.start.clone(), std::iter::empty());
        metadata.partitions.insert(
            state.group,
            PartitionRecord {
                replicas: vec![ReplicaAssignment { id: *id, node: me, role: Role::Voter }],
                leader: Some(me),
                ..record
            },
        );
        let newest = state.last_split.map_or(state.group, |(child, _)| child);
        let number = u32::try_from(id.0 & u64::from(u32::MAX)).expect("the value is masked to 32 bits");
        metadata.cluster.next_group = metadata.cluster.next_group.max(newest.0 + 1);
        metadata.cluster.next_replica = metadata.cluster.next_replica.max(number + 1);
    }
}
