use super::*;
use mareedb_ipc::wire::ReplicaId;
use mareedb_ipc::wire::partition::PartitionView;

fn in_zones(zones: [Option<&str>; 3]) -> Fixture {
    let mut fixture = Fixture::healthy();
    for (member, zone) in fixture.view.members.iter_mut().zip(zones) {
        member.zone = zone.map(String::from);
    }
    for group in &mut fixture.view.groups {
        group.replicas = (1..=3).map(|id| (ReplicaId(id), NodeId(id), true)).collect();
    }
    fixture
}

#[test]
fn the_status_says_whether_a_zone_may_be_lost() {
    assert_eq!(in_zones([None; 3]).diagnose().0.notices, []);
    let apart = in_zones([Some("a"), Some("b"), None]);
    assert_eq!(apart.diagnose().0.notices[0].code, "ZONE_LOSS_TOLERATED");
    let notice = apart.without(3, DownReason::Refused).diagnose().0.notices.remove(0);
    assert!(notice.message.starts_with("the loss of zone a or zone b would stop"), "{notice:?}");

    let mut together = in_zones([Some("a"), Some("a"), Some("b")]);
    together.view.groups[1].partition = Some(PartitionView { are_replicas_pinned: true, ..Default::default() });
    assert_eq!(together.title(), "Available, but the loss of a zone is not tolerated");
    assert_eq!(together.diagnose().0.notices[0].steps[0].command, "maree-db-cli partition move 1 --unpin");
}

#[test]
fn a_shortfall_of_replicas_is_reported() {
    let mut fixture = in_zones([None; 3]);
    for (factor, title) in [(3, "The cluster is healthy"), (5, "Available, but the replication factor is not met")] {
        fixture.view.partition_settings.spread = Some(factor);
        assert_eq!(fixture.title(), title);
    }
}

#[test]
fn transactions_are_reported_while_their_partition_is_unavailable() {
    let mut fixture = in_zones([None; 3]);
    let waiting_revisions = vec![mareedb_ipc::wire::Revision(7)];
    let waiting = PartitionView { waiting_transactions: 3, waiting_revisions, ..Default::default() };
    fixture.view.groups[1].partition = Some(waiting);
    assert_eq!(fixture.diagnose().0.notices, []);
    fixture.view.groups[1].leader = None;
    let notices = fixture.diagnose().0.notices;
    let notice = notices.iter().find(|notice| notice.code == "TRANSACTIONS_WAITING").unwrap();
    assert_eq!(notice.message, "3 committed transactions wait for partition 1, at revisions 7 and 2 more");
}

#[test]
fn holds_and_requests_are_reported_while_the_meta_group_is_unavailable() {
    let mut fixture = in_zones([None; 3]);
    fixture.view.groups[1].partition = Some(PartitionView { holds: 2, ..Default::default() });
    fixture.waiting_transactions = fixture.view.groups.iter().map(|group| (group.id, 4)).collect();
    assert_eq!(fixture.diagnose().0.notices, []);
    fixture.view.groups[0].leader = None;
    let notices = fixture.diagnose().0.notices.into_iter().filter(|notice| notice.code == "TRANSACTIONS_WAITING");
    let expected = [
        "transactions hold keys until the meta group is available: 2 in partition 1",
        "4 transactions on node1 wait for a leader of the meta group",
    ];
    assert_eq!(Vec::from_iter(notices.map(|notice| notice.message)), expected);
}
