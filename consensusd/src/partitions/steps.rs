//! Computes the next step that moves a partition's membership towards its record. Each step is one log entry,
//! conditional on the membership still being the reported one.

use crate::members::{Metadata, Observation, Observations, PartitionRecord, Role};
use crate::messages::partition_report::PartitionReport;
use crate::messages::raft::{Membership, ReplicaLocation};
use mareedb_ipc::wire::{NodeId, ReplicaId};
use mareedb_planted::planted;
use std::collections::BTreeSet;

/// The coordinator's next action for a partition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// The membership matches the record.
    Nothing,
    /// Ask the leader to commit this membership.
    Change(Membership),
    /// Ask the leader to confirm the reported membership. PART-5: leaving replicas that are no longer in it are removed
    /// from the record only after that.
    Confirm,
    /// Wait for a replica to catch up, for nodes to come online, for a sweep, or for a leadership transfer.
    Wait,
}

/// Builds a membership from the given voters and replicas.
pub fn membership(
    metadata: &Metadata,
    voters: Vec<BTreeSet<ReplicaId>>,
    replicas: impl Iterator<Item = (ReplicaId, NodeId)>,
) -> Membership {
    let location = |(id, node): (ReplicaId, NodeId)| {
        let info = metadata.nodes.get(&node).map(|record| &record.info);
        let (name, addr, rest_addr) =
            info.map(|it| (it.name.clone(), it.addr.clone(), it.rest_addr.clone())).unwrap_or_default();
        (id, ReplicaLocation { node, name, addr, rest_addr })
    };
    Membership { voters, locations: replicas.map(location).collect() }
}

/// Whether a replica could acknowledge a write now.
pub fn is_healthy(report: &PartitionReport, observed: &Observations, id: ReplicaId) -> bool {
    let node =
        report.replica(id).filter(|replica| replica.is_caught_up).and_then(|replica| observed.get(&replica.node));
    node.is_some_and(|node| node.is_responsive() && node.can_write)
}

/// Whether new replicas wait for the partition's sweep, because they would also receive the keys of its former parent.
/// They do not wait if a voter is unhealthy, or if the partition could not survive the loss of one.
pub(super) fn awaits_sweep(report: &PartitionReport, observed: &Observations) -> bool {
    let is_redundant =
        |voters: &Vec<ReplicaId>| voters.len() >= 3 && voters.iter().all(|id| is_healthy(report, observed, *id));
    report.is_sweeping && report.voters.iter().all(is_redundant)
}

/// The next step of a partition that `leader` leads.
pub fn next(
    metadata: &Metadata,
    record: &PartitionRecord,
    (leader, report): (NodeId, &PartitionReport),
    observed: &Observations,
) -> Step {
    if record.is_satisfied(report) {
        return Step::Nothing;
    }
    let me = report.replicas.iter().find(|replica| replica.node == leader);
    let (Some(last), Some(me), true) = (report.voters.last(), me, report.is_committed) else {
        return Step::Wait;
    };
    let last: BTreeSet<ReplicaId> = last.iter().copied().collect();
    let current = || report.replicas.iter().map(|replica| (replica.id, replica.node));
    let healthy = |voters: &BTreeSet<ReplicaId>| voters.iter().filter(|id| is_healthy(report, observed, **id)).count();
    // MEM-5
    let has_majority = |voters: &BTreeSet<ReplicaId>| {
        planted!(VotersUnready => return true);
        healthy(voters) > voters.len() / 2
    };
    if report.voters.len() > 1 {
        // MEM-4: complete the joint change, unless the leader is not a new voter, because it would keep leading.
        let can_finish = last.contains(&me.id) && has_majority(&last);
        return if can_finish { Step::Change(membership(metadata, vec![last], current())) } else { Step::Wait };
    }
    let is_assigned = |id: ReplicaId| record.replicas.iter().any(|it| it.id == id && it.role != Role::Leaving);
    let mut replicas: BTreeSet<_> = current().filter(|(id, _)| last.contains(id) || is_assigned(*id)).collect();
    replicas.extend(record.replicas.iter().filter(|it| it.role != Role::Leaving).map(|it| (it.id, it.node)));
    if awaits_sweep(report, observed) && replicas.iter().any(|(id, _)| report.replica(*id).is_none()) {
        return Step::Wait;
    }
    if replicas != current().collect() {
        return Step::Change(membership(metadata, vec![last], replicas.into_iter()));
    }
    if record.with_role(Role::Leaving).any(|it| report.replica(it.id).is_none()) {
        return Step::Confirm;
    }
    let mut desired: BTreeSet<ReplicaId> = record.with_role(Role::Voter).map(|it| it.id).collect();
    if !desired.contains(&me.id) {
        // LIVE-11: a voter may be healthy but unfit to lead, for example because its clock is ahead.
        let can_lead = |id: &ReplicaId| {
            let node = report.replica(*id).and_then(|replica| observed.get(&replica.node));
            is_healthy(report, observed, *id) && node.is_some_and(Observation::is_fit_to_lead)
        };
        let has_alternative = desired.difference(&last).any(can_lead);
        planted!(UnfitSuccessor => let has_alternative = false);
        let has_successor = if has_alternative {
            desired.intersection(&last).any(can_lead)
        } else {
            desired.intersection(&last).any(|id| is_healthy(report, observed, *id))
        };
        if desired.is_empty() || has_successor {
            // The leader must transfer leadership first.
            return Step::Wait;
        }
        // Only a voter can take over leadership, so the new voters first join alongside the leader.
        desired.insert(me.id);
    }
    // PART-7: a change must not reduce the number of healthy voters, unless all remaining voters are healthy.
    let loses_none = healthy(&desired) >= healthy(&last).min(desired.len())
        && desired.difference(&last).all(|id| is_healthy(report, observed, *id));
    planted!(HealthyVoterLost => let loses_none = true);
    if desired == last || !has_majority(&last) || !has_majority(&desired) || !loses_none {
        return Step::Wait;
    }
    // If only one voter is added or removed, every old majority overlaps every new majority.
    let voters = if last.symmetric_difference(&desired).count() > 1 { vec![last, desired] } else { vec![desired] };
    Step::Change(membership(metadata, voters, current()))
}

/// Removes the replicas that have left the group from a record. The leader must have confirmed `report` after the
/// record was read.
pub fn remove_departed(record: &mut PartitionRecord, report: &PartitionReport) {
    record.replicas.retain(|it| it.role != Role::Leaving || report.replica(it.id).is_some());
}
