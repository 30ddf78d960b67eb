//! Computes the next step that moves a partition's membership towards its record. Each step is one log entry,
//! conditional on the membership still being the reported one.

use crate::members::{AllSeen, PartitionRow, Role, Rows};
use crate::messages::partition_report::Report;
use crate::messages::raft::{Membership, Place};
use mareedb_ipc::wire::{NodeId, ReplicaId};
use mareedb_ipc::world::{Failpoint, failpoint};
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
    /// Wait for a replica to catch up, for nodes to come online, or for a leadership transfer.
    Wait,
}

/// Builds a membership from the given voters and replicas.
pub fn membership(
    rows: &Rows,
    voters: Vec<BTreeSet<ReplicaId>>,
    replicas: impl Iterator<Item = (ReplicaId, NodeId)>,
) -> Membership {
    let place = |(id, node): (ReplicaId, NodeId)| {
        let facts = rows.nodes.get(&node).map(|row| &row.facts);
        let (name, addr, rest_addr) =
            facts.map(|it| (it.name.clone(), it.addr.clone(), it.rest_addr.clone())).unwrap_or_default();
        (id, Place { node, name, addr, rest_addr })
    };
    Membership { voters, places: replicas.map(place).collect() }
}

/// Whether a replica could acknowledge a write now.
pub fn is_sound(report: &Report, seen: &AllSeen, id: ReplicaId) -> bool {
    let node = report.replica(id).filter(|replica| replica.is_close).and_then(|replica| seen.get(&replica.node));
    node.is_some_and(|node| node.is_heard() && node.writes)
}

/// The next step of a partition that `leader` leads.
pub fn next(rows: &Rows, row: &PartitionRow, (leader, report): (NodeId, &Report), seen: &AllSeen) -> Step {
    if row.is_met(report) {
        return Step::Nothing;
    }
    let me = report.replicas.iter().find(|replica| replica.node == leader);
    let (Some(last), Some(me), true) = (report.voters.last(), me, report.is_committed) else {
        return Step::Wait;
    };
    let last: BTreeSet<ReplicaId> = last.iter().copied().collect();
    let present = || report.replicas.iter().map(|replica| (replica.id, replica.node));
    let sound = |voters: &BTreeSet<ReplicaId>| voters.iter().filter(|id| is_sound(report, seen, **id)).count();
    // MEM-5
    let has_majority =
        |voters: &BTreeSet<ReplicaId>| sound(voters) > voters.len() / 2 || failpoint(Failpoint::VotersUnready);
    if report.voters.len() > 1 {
        // MEM-4: complete the joint change, unless the leader is not a new voter, because it would keep leading.
        let ends = last.contains(&me.id) && has_majority(&last);
        return if ends { Step::Change(membership(rows, vec![last], present())) } else { Step::Wait };
    }
    let is_named = |id: ReplicaId| row.replicas.iter().any(|it| it.id == id && it.role != Role::Leaving);
    let mut replicas: BTreeSet<_> = present().filter(|(id, _)| last.contains(id) || is_named(*id)).collect();
    replicas.extend(row.replicas.iter().filter(|it| it.role != Role::Leaving).map(|it| (it.id, it.node)));
    if replicas != present().collect() {
        return Step::Change(membership(rows, vec![last], replicas.into_iter()));
    }
    if row.with_role(Role::Leaving).any(|it| report.replica(it.id).is_none()) {
        return Step::Confirm;
    }
    let mut wanted: BTreeSet<ReplicaId> = row.with_role(Role::Voter).map(|it| it.id).collect();
    if !wanted.contains(&me.id) {
        if wanted.is_empty() || wanted.intersection(&last).any(|id| is_sound(report, seen, *id)) {
            // The leader must transfer leadership first.
            return Step::Wait;
        }
        // Only a voter can take over leadership, so the new voters first join alongside the leader.
        wanted.insert(me.id);
    }
    // PART-7: a change must not reduce the number of healthy voters, unless all remaining voters are healthy.
    let loses_none = sound(&wanted) >= sound(&last).min(wanted.len())
        && wanted.difference(&last).all(|id| is_sound(report, seen, *id));
    if wanted == last || !has_majority(&last) || !has_majority(&wanted) || !loses_none {
        return Step::Wait;
    }
    // If only one voter is added or removed, every old majority overlaps every new majority.
    let voters = if last.symmetric_difference(&wanted).count() > 1 { vec![last, wanted] } else { vec![wanted] };
    Step::Change(membership(rows, voters, present()))
}

/// Removes the replicas that have left the group from a record. The leader must have confirmed `report` after the
/// record was read.
pub fn drop_left(row: &mut PartitionRow, report: &Report) {
    row.replicas.retain(|it| it.role != Role::Leaving || report.replica(it.id).is_some());
}
