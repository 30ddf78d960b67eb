//! The next step of a partition's membership towards what its row wants. Each is one entry, on condition that the membership is still the reported one.

use crate::members::{AllSeen, PartitionRow, Role, Rows};
use crate::messages::partition_report::Report;
use crate::messages::raft::{Membership, Place};
use mareedb_ipc::wire::{NodeId, ReplicaId};
use mareedb_ipc::world::{Failpoint, failpoint};
use std::collections::BTreeSet;

/// What the coordinator does next for a partition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// All is as wanted.
    Nothing,
    /// It has the leader log these members.
    Change(Membership),
    /// It has the leader confirm the reported members. PART-5: only then those that are leaving, and are not among them, go from the row.
    Confirm,
    /// It waits for a replica to have the data, for nodes, or for the leader to hand over.
    Wait,
}

/// The membership of these replicas.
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
        // MEM-4. A leader that is not among the new voters would lead on.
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
            // It hands over first.
            return Step::Wait;
        }
        // Only a voter can take leadership over: the new ones vote beside it first.
        wanted.insert(me.id);
    }
    // PART-7: no change leaves fewer sound voters than there are, unless all are sound then.
    let loses_none = sound(&wanted) >= sound(&last).min(wanted.len())
        && wanted.difference(&last).all(|id| is_sound(report, seen, *id));
    if wanted == last || !has_majority(&last) || !has_majority(&wanted) || !loses_none {
        return Step::Wait;
    }
    // With one voter more or less, each majority of the old ones has a node in common with each of the new ones.
    let voters = if last.symmetric_difference(&wanted).count() > 1 { vec![last, wanted] } else { vec![wanted] };
    Step::Change(membership(rows, voters, present()))
}

/// Takes the replicas out of a row that have left the group, by a report that the leader has confirmed since that row was read.
pub fn drop_left(row: &mut PartitionRow, report: &Report) {
    row.replicas.retain(|it| it.role != Role::Leaving || report.replica(it.id).is_some());
}
