//! Repairs the metadata after a recovery of the meta group, whose survivor may have missed the last changes (ADR 56).

use super::recovery::Online;
use crate::members::{Metadata, NodeState, Observations, PartitionRecord, Role, plan};
use crate::messages::partition_report::UnrecordedSplit;
use crate::messages::raft::next_era;
use mareedb_ipc::wire::partition::PartitionState;
use mareedb_ipc::wire::stable::two_phase::hold_ms;
use mareedb_ipc::wire::{GroupId, NodeId, Revision};
use mareedb_planted::planted;

/// The number of group and replica ids that the lost changes may have used.
const SKIPPED_IDS: u32 = 1_024;

/// REC-8: returns a revision that neither the clocks of the online partitions nor the deadlines of their holds exceed,
/// or 0 if no tickets are in use.
///
/// The survivor's own ceiling may be far lower. A round could then commit below the clock of a participant, which would
/// count the decision as applied.
pub fn revisions_end(online: &Online<'_>) -> Revision {
    let reports = online.values().flat_map(|survivors| survivors.iter());
    let highest = reports.filter_map(|survivor| survivor.clock).max();
    planted!(LostRevisionsReused => let highest = None);
    let longest_hold = Revision::from_unix_ms(hold_ms(u8::MAX));
    highest.map_or(Revision(0), |highest| Revision(highest.0.saturating_add(longest_hold.0)))
}

/// Removes the members that the meta group has continued without. Returns the new metadata and their names, or `None`
/// if there are none.
pub fn remove_lost(metadata: &Metadata, observed: &Observations) -> Option<(Metadata, Vec<String>)> {
    let (mut next, mut names) = (metadata.clone(), Vec::new());
    for (id, record) in &mut next.nodes {
        if record.state == NodeState::Member && observed.get(id).is_some_and(|it| !it.has_replicas) {
            names.push(record.info.name.clone());
            plan::remove(record);
        }
    }
    // REC-7: partitions may still refer to the ids of lost splits and moves.
    next.cluster.next_group += SKIPPED_IDS;
    next.cluster.next_replica += SKIPPED_IDS;
    planted!(LostIdsReused => next.cluster = metadata.cluster.clone());
    (!names.is_empty()).then_some((next, names))
}

/// Returns the split at a partition's end if the metadata has no record of it.
pub fn unrecorded_split(metadata: &Metadata, state: &PartitionState) -> Option<UnrecordedSplit> {
    // A range's epoch is the id of the partition that was split off at its end.
    let child = GroupId(state.range.epoch.try_into().ok()?);
    (!state.range.end.is_empty() && !metadata.partitions.contains_key(&child)).then(|| UnrecordedSplit {
        parent: state.group,
        child,
        at: state.range.end.clone(),
        is_cloneable: state.cloneable_children.contains(&child),
    })
}

/// REC-7: records a split that `node` reports. No survivor can have started the child without its record, so the child
/// is recovered from that node's copy of the parent. If the copy is gone, the record shows which keys are unavailable.
pub fn record_split(metadata: &mut Metadata, node: NodeId, split: &UnrecordedSplit) {
    if metadata.partitions.contains_key(&split.child) {
        return;
    }
    let record = PartitionRecord {
        parent: split.is_cloneable.then_some(split.parent),
        is_pending: split.is_cloneable,
        ..PartitionRecord::new(split.child, split.at.clone(), [(node, Role::Voter)].into_iter())
    };
    if split.is_cloneable {
        metadata.recoveries.insert(split.child, (record.replicas[0].id, next_era(0)));
    }
    metadata.partitions.insert(split.child, record);
}
