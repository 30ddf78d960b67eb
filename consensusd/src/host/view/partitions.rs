//! Builds the partition part of the view. Boundaries come from the metadata. Leaders come from the local replicas or
//! from the leaders' reports, whichever is newer.

use super::{Sources, group, local};
use crate::members::{Metadata, PartitionRecord, ReplicaAssignment, Role};
use crate::replica::Replica;
use crate::rpc::peers::OFFLINE_MS;
use mareedb_ipc::wire::partition::PartitionView;
use mareedb_ipc::wire::stable::log::KeyRange;
use mareedb_ipc::wire::view::GroupView;
use mareedb_ipc::wire::{ETCD_GROUP, GroupId, META_GROUP, ReplicaId};

/// Returns all partitions in key order, followed by the etcd group. A pending partition is included once it has had a
/// leader, which proves that the split took place.
pub(super) fn views(sources: &Sources<'_>, metadata: &Metadata) -> Vec<GroupView> {
    let views = metadata.native_partitions().map(|(id, record)| (record, view(sources, *id, record)));
    let has_had_leader = |view: &GroupView| view.leader.is_some() || sources.leaders.last(view.id).is_some();
    let mut views: Vec<GroupView> =
        views.filter(|(record, view)| !record.is_pending || has_had_leader(view)).map(|(_, view)| view).collect();
    views.sort_by(|a, b| a.range.start.cmp(&b.range.start));
    for at in 1..views.len() {
        (views[at - 1].range.end, views[at - 1].range.epoch) = (views[at].range.start.clone(), views[at].id.0.into());
    }
    // A leader reports the etcd group only once it accepts writes.
    let is_usable = |record: &&PartitionRecord| !record.is_pending || sources.leaders.last(ETCD_GROUP).is_some();
    views.extend(metadata.partitions.get(&ETCD_GROUP).filter(is_usable).map(|it| view(sources, ETCD_GROUP, it)));
    views
}

/// Whether a local replica's view is at least as recent as the leader's last report. A replica that is not among its
/// own members has left the group, or has joined it and is still replaying earlier memberships.
fn supersedes_report(view: &GroupView, replica: ReplicaId, reported_term: Option<u64>) -> bool {
    let is_member = view.replicas.iter().any(|(id, ..)| *id == replica);
    is_member && reported_term.is_none_or(|term| view.term > term || (view.term == term && view.leader.is_some()))
}

/// Whether a majority of the voters that a local replica knows is online.
fn has_online_majority(sources: &Sources<'_>, replica: &Replica) -> bool {
    let members = replica.raft().members();
    let is_online = |id| {
        id == replica.id()
            || members
                .location(id)
                .is_some_and(|location| sources.peers.is_online(&sources.addresses.resolve(location), sources.now))
    };
    members.is_majority(is_online)
}

fn view(sources: &Sources<'_>, id: GroupId, record: &PartitionRecord) -> GroupView {
    let own = sources.replicas.get(&id);
    let (last, current) = (sources.leaders.last(id), sources.leaders.current(id, sources.now, OFFLINE_MS));
    let votes = |it: &ReplicaAssignment| last.map_or(it.role == Role::Voter, |report| report.is_voter(it.id));
    let newest = own.filter(|own| !own.raft().is_asleep()).and_then(|own| {
        let mut view = group(sources, id, own);
        // PART-9: a follower keeps its leader until the next election, which needs a majority. A leader that still has
        // one also reports, even if this node cannot reach the other voters.
        if current.is_none() && view.leader != sources.me.id && !has_online_majority(sources, own) {
            (view.leader, view.quorum_ok) = (None, false);
        }
        Some(view).filter(|view| supersedes_report(view, own.id(), last.map(|report| report.term)))
    });
    let view = newest.unwrap_or_else(|| GroupView {
        id,
        range: KeyRange::full(),
        replicas: record.replicas.iter().map(|it| (it.id, it.node, votes(it))).collect(),
        leader: current.map(|(node, _)| node),
        quorum_ok: current.is_some(),
        term: last.map_or(0, |report| report.term),
        local: own.map(|own| {
            let status = own.status();
            local(own, &status, status.is_leader() && last.is_none_or(|report| report.term <= status.term))
        }),
        partition: None,
    });
    let is_complete = |it: &ReplicaAssignment| {
        if it.role == Role::Learner { last.is_none_or(|report| report.is_caught_up(it.id)) } else { votes(it) }
    };
    // The report may be ahead of this node's replica: a new voter is arriving until `view` shows its vote.
    let has_arrived = |it: &ReplicaAssignment| {
        is_complete(it) && (it.role == Role::Learner || view.replicas.contains(&(it.id, it.node, true)))
    };
    let is_own = |it: &&ReplicaAssignment| own.is_some_and(|own| own.id() == it.id && own.applied().is_some());
    let partition = PartitionView {
        bytes: last.map(|report| report.bytes),
        preferred_leader: record.leader,
        arriving: record
            .replicas
            .iter()
            .filter(|it| it.role != Role::Leaving && !has_arrived(it))
            .map(|it| it.node)
            .collect(),
        leaving: record.with_role(Role::Leaving).map(|it| it.node).collect(),
        are_replicas_pinned: record.are_replicas_pinned,
        is_leader_pinned: record.is_leader_pinned,
        is_splitting: (record.is_pending && !id.is_etcd()) || last.is_some_and(|report| report.is_splitting),
        is_sweeping: last.is_some_and(|report| report.is_sweeping),
        is_asleep: current.is_some_and(|(_, report)| report.is_asleep),
        is_local: record.replicas.iter().find(is_own).is_some_and(is_complete),
        is_quarantined: [id, META_GROUP].iter().any(|group| sources.quarantined.contains(group)),
        committed: last.map(|report| report.committed),
        ..PartitionView::default()
    };
    GroupView {
        range: KeyRange { start: record.start.clone(), ..KeyRange::full() },
        partition: Some(partition),
        ..view
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use mareedb_ipc::wire::NodeId;

    #[test]
    fn a_replica_that_replays_earlier_memberships_defers_to_the_leader() {
        let mut view = GroupView {
            id: GroupId(2),
            range: KeyRange::full(),
            replicas: vec![(ReplicaId(1), NodeId(1), true), (ReplicaId(2), NodeId(2), true)],
            leader: Some(NodeId(1)),
            quorum_ok: true,
            term: 5,
            local: None,
            partition: None,
        };
        // Node 2 held the partition before, with another replica id.
        let own = ReplicaId(7);
        assert!(!supersedes_report(&view, own, Some(5)));
        assert!(!supersedes_report(&view, own, None), "the record is used until the leader has reported");
        view.replicas[1].0 = own;
        assert!(supersedes_report(&view, own, None));
        assert!(supersedes_report(&view, own, Some(5)));
        assert!(!supersedes_report(&view, own, Some(6)));
    }
}
