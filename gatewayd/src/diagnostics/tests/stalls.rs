use super::*;
use crate::router::tests::split_view;
use crate::view::unapplied_group;
use mareedb_ipc::wire::stable::stage::Stage::{self, Apply, Commit, Ticket};
use mareedb_ipc::wire::view::Stall;
use mareedb_ipc::wire::{ETCD_GROUP, FIRST_DATA_GROUP, META_GROUP};

const SECOND: GroupId = GroupId(2);

/// Returns a split cluster as seen from node1, in which node2 leads the second partition and node1 the other groups.
fn split_with(stalls: &[(u64, GroupId, Stage)]) -> Fixture {
    let mut view = split_view();
    view.groups[2].leader = Some(NodeId(2));
    view.stalls = stalls.iter().map(|&(node, group, stage)| Stall { node: NodeId(node), group, stage }).collect();
    Fixture { view, ..Fixture::healthy() }
}

#[test]
fn health_1_a_stall_of_the_leader_names_its_group() {
    for (stall, message) in [
        ((2, SECOND, Apply), "no write to partition 2 has been applied for 3 s"),
        ((1, ETCD_GROUP, Commit), "no write to the etcd group has been committed for 3 s"),
        ((2, META_GROUP, Ticket), "no write to partition 2 has been given a revision for 3 s"),
    ] {
        let (diagnosis, headline) = split_with(&[stall]).diagnose();
        assert_eq!((diagnosis.verdict, diagnosis.failures_tolerated), (Verdict::Degraded, 0));
        assert_eq!((&*diagnosis.reasons[0].code, &*diagnosis.reasons[0].message), ("GROUP_STALLED", message));
        assert!(headline.level == level::BAD && headline.title.ends_with("are blocked"), "{headline:?}");
    }
}

#[test]
fn a_stuck_follower_is_no_spare_but_one_that_waits_for_its_leader_is_no_finding() {
    let (diagnosis, headline) = split_with(&[(3, SECOND, Apply)]).diagnose();
    assert_eq!((diagnosis.verdict, diagnosis.failures_tolerated), (Verdict::Degraded, 0));
    assert_eq!(diagnosis.reasons[0].message, "node3 has applied no committed write of partition 2 for 3 s");
    assert_eq!(headline.title, "Available, but node3 makes no progress");
    assert_eq!(split_with(&[(3, SECOND, Commit)]).diagnose().0.verdict, Verdict::Healthy);
}

/// PART-9
#[test]
fn a_node_is_unready_if_another_one_may_serve_better_or_nothing_is_applied() {
    let unapplied = |stalls: &[_]| unapplied_group(&split_with(stalls).view);
    assert_eq!(unapplied(&[(1, SECOND, Apply)]), Some(SECOND));
    assert_eq!(unapplied(&[(3, SECOND, Apply)]), None);
    assert_eq!(unapplied(&[(1, SECOND, Apply), (2, SECOND, Apply)]), None, "the other partition is served");
    assert_eq!(unapplied(&[(1, FIRST_DATA_GROUP, Apply), (2, SECOND, Apply)]), Some(FIRST_DATA_GROUP));
    assert_eq!(unapplied(&[(1, META_GROUP, Apply)]), Some(META_GROUP));
    assert_eq!(unapplied(&[(1, META_GROUP, Commit)]), None, "reads and stale reads still work");
    let mut unsplit = split_with(&[(1, ETCD_GROUP, Apply)]).view;
    unsplit.groups.remove(2);
    assert_eq!(unapplied_group(&unsplit), Some(ETCD_GROUP));
}
