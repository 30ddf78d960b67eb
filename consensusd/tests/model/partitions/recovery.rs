//! Tests the recovery of a single partition.

use super::*;
use mareedb_consensusd::messages::partition_report::{OpenPart, Survivor};
use mareedb_consensusd::partitions::{meta_recovery, recovery};
use mareedb_ipc::wire::stable::two_phase::TxnId;

const GROUP: GroupId = GroupId(1);

fn five_replicas() -> Model {
    let mut model = Model::new(1, 5, 1, 0);
    model.metadata.placement.spread = Some(5);
    model.converge();
    model
}

/// Requests a recovery while the first nodes are online. `logs` has the term, index and integrity of their replicas.
fn recover(model: &Model, logs: &[(u64, u64, bool)], lost: &[u64]) -> Result<Metadata, String> {
    let survivor = |(node, &(term, index, is_intact))| {
        let replica = model.metadata.partitions[&GROUP].on(node).unwrap().id;
        let voters = vec![(1..=5).map(NodeId).collect()];
        let (last, at) = (Some(LogPosition { term, index }), mareedb_ipc::wire::Revision);
        let part = OpenPart { id: TxnId(mareedb_ipc::wire::RandomId(1)), partition: GROUP, revision: at(80) };
        let (clock, parts) = (Some(at(70)), vec![part]);
        (node, [Survivor { group: GROUP, replica, last, is_intact, voters, clock, parts, has_more_parts: false }])
    };
    let survivors: Vec<_> = (1..).map(NodeId).zip(logs).map(survivor).collect();
    let online = survivors.iter().map(|(node, own)| (*node, &own[..])).collect();
    let lost: Vec<_> = lost.iter().map(|node| format!("node{node}")).collect();
    recovery::start(&model.metadata, &Reports::new(), (&online, &[]), GROUP, &lost).map_err(|error| error.message)
}

#[test]
fn rec_5_a_recovery_needs_a_lost_majority_and_names_the_best_survivor_first() {
    let (model, log) = (five_replicas(), (1, 9, true));
    for (logs, lost, expected) in [
        (&[log; 3][..], &[4, 5][..], "a majority of the voters of partition 1 is online"),
        (&[(2, 7, true), log], &[], "from node1, whose log ends at entry 7 of term 2"),
        (&[(2, 7, false), log], &[4, 5], "from node2, whose log ends at entry 9 of term 1"),
        (&[log; 2], &[], "parts in it: 80. Any transaction across partitions after revision 70"),
        (&[log; 2], &[2, 3, 4, 5], "node2 is online"),
        (&[(1, 9, false)], &[2, 3, 4, 5], "no online node has an intact"),
    ] {
        let error = recover(&model, logs, lost).expect_err("REC-5");
        assert!(error.contains(expected), "{error}");
    }
    let led = model.request(PartitionAction::Recover { group: GROUP, lost: vec!["node5".into()] });
    assert!(led.unwrap_err().contains("has a leader"));
}

#[test]
fn other_replicas_are_dropped_only_once_the_survivor_leads_and_a_pending_split_follows_it() {
    let mut model = five_replicas();
    let Ok(Decision::Write(splitting)) = model.request(PartitionAction::Split { at: "m".into() }) else { panic!() };
    model.metadata = splitting;
    let mut metadata = recover(&model, &[(1, 9, true), (1, 8, true)], &[3, 4, 5]).unwrap();
    recovery::finish(&mut metadata, &Reports::new());
    assert_eq!(metadata.partitions, model.metadata.partitions);

    let ((survivor, term), (_, report)) = (metadata.recoveries[&GROUP], model.groups.get_mut(&GROUP).unwrap());
    (report.term, report.voters) = (term, vec![vec![survivor]]);
    recovery::finish(&mut metadata, &model.reports());
    assert_eq!([1, 2, 3].map(|node| metadata.replicas_on(NodeId(node))), [2, 0, 0]);
    assert_eq!(Vec::from_iter(metadata.recoveries.into_keys()), [GroupId(2)]);
}

#[test]
fn rec_7_a_recovered_meta_group_does_not_reuse_the_id_of_a_lost_split() {
    let mut model = five_replicas();
    let lost_child = model.metadata.cluster.next_group;
    model.observations.iter_mut().for_each(|(node, observed)| observed.has_replicas = node.0 < 3);
    let (next, names) = meta_recovery::remove_lost(&model.metadata, &model.observations).unwrap();
    assert_eq!(names, ["node3", "node4", "node5"]);
    assert!(next.cluster.next_group > lost_child, "REC-7");
    assert_eq!(meta_recovery::remove_lost(&next, &model.observations), None);
}

#[test]
fn rec_8_a_recovered_meta_group_continues_above_the_holds_of_every_online_node() {
    let at = mareedb_ipc::wire::Revision::from_unix_ms;
    let report = |clock_ms: Option<u64>| Survivor {
        group: mareedb_ipc::wire::META_GROUP,
        replica: mareedb_ipc::wire::ReplicaId(1),
        last: None,
        is_intact: true,
        voters: Vec::new(),
        clock: clock_ms.map(at),
        parts: Vec::new(),
        has_more_parts: false,
    };
    let reports = [None, Some(90_000), Some(5_000)].map(|clock_ms| [report(clock_ms)]);
    let end = |nodes: usize| {
        meta_recovery::revisions_end(&(1..).map(NodeId).zip(reports[..nodes].iter().map(|it| &it[..])).collect())
    };
    assert_eq!((end(1), end(3)), (at(0), at(98_000)), "REC-8");
}

#[test]
fn rec_7_each_lost_split_is_recorded_at_the_end_of_its_parent() {
    let mut metadata = five_replicas().metadata;
    // The partition's latest split was rejected, and an earlier one created partition 7.
    let mut state = PartitionState {
        group: GROUP,
        level: 5,
        range: mareedb_ipc::wire::stable::log::KeyRange { start: "".into(), end: "m".into(), epoch: 7 },
        bytes: 0,
        last_split: Some((GroupId(8), Some(SplitRejection::OnExpiry))),
        is_splitting: false,
        is_sweeping: false,
        cloneable_children: vec![GroupId(7)],
        ticket_clock: None,
    };
    // The copy of the parent from which partition 9 could be cloned is gone.
    for (child, parent) in [(7, Some(GROUP)), (9, None)] {
        state.range.epoch = child.into();
        let split = meta_recovery::unrecorded_split(&metadata, &state).expect("REC-7");
        meta_recovery::record_split(&mut metadata, NodeId(1), &split);
        let record = &metadata.partitions[&GroupId(child)];
        assert_eq!((&record.start[..], record.parent, record.is_pending), (&b"m"[..], parent, parent.is_some()));
        assert_eq!(meta_recovery::unrecorded_split(&metadata, &state), None);
    }
}
