//! Tests the status and the findings of the etcd API.

use super::*;
use mareedb_ipc::wire::view::GroupView;
use mareedb_ipc::wire::{ETCD_GROUP, ReplicaId};

const GB: u64 = 1_000_000_000;

fn serving() -> Fixture {
    let mut fixture = Fixture::healthy();
    let view = &mut fixture.view;
    view.members[0].etcd_url = "http://node1:2379".into();
    view.groups.push(GroupView { id: ETCD_GROUP, partition: Some(Default::default()), ..view.groups[1].clone() });
    fixture
}

fn state(fixture: &Fixture) -> String {
    fixture.diagnose().0.etcd.unwrap().state
}

/// Returns the codes of the problems that are found if node1 reports these figures.
fn problems(usage: v1::EtcdUsage, free_bytes: u64) -> String {
    let mut report = NodeReport { at_ms: 1_700_000_000_000, ..NodeReport::default() };
    let disk = Some(v1::Disk { free_bytes, ..Default::default() });
    report.stats.status = Some(v1::NodeStatusResponse { disk, ..Default::default() });
    report.stats.etcd = Some(usage);
    let fixture = Fixture { reports: [("node1".into(), report)].into(), ..serving() };
    Vec::from_iter(fixture.diagnose().0.problems().iter().map(|problem| &*problem.code)).join(" ")
}

#[test]
fn the_api_is_reported_only_if_it_is_enabled_or_has_keys() {
    assert_eq!(Fixture::healthy().diagnose().0.etcd, None);
    let mut fixture = serving();
    assert_eq!(state(&fixture), "serving");
    let group = fixture.view.groups.pop();
    assert_eq!(state(&fixture), "starting");
    fixture.view.groups.extend(group);
    fixture.view.members[0].etcd_url.clear();
    assert_eq!(state(&fixture), "disabled");
}

#[test]
fn the_etcd_group_needs_its_own_leader_and_quorum() {
    let mut fixture = serving();
    fixture.view.groups[2].replicas = [1, 3].map(|id| (ReplicaId(id), NodeId(id), true)).into();
    assert_eq!(fixture.diagnose().0.failures_tolerated, 0);
    fixture.view.groups[2].leader = None;
    assert_eq!(state(&fixture), "no_leader");
    assert_eq!(fixture.diagnose().0.reasons[0].message, "no leader for the etcd group");
    assert_eq!(
        fixture.without(3, DownReason::Refused).title(),
        "Reads and writes are blocked for the keys of the etcd group"
    );
}

#[test]
fn an_unfinished_import_is_reported() {
    for (restoring, expected) in [(false, ""), (true, "ETCD_RESTORING")] {
        assert_eq!(problems(v1::EtcdUsage { restoring, ..Default::default() }, GB), expected);
    }
}

#[test]
fn a_nearly_used_quota_is_reported() {
    for (data_bytes, quota_bytes, expected) in [(79, 100, ""), (80, 100, "ETCD_QUOTA_LOW"), (GB, 0, "")] {
        assert_eq!(problems(v1::EtcdUsage { data_bytes, quota_bytes, ..Default::default() }, GB), expected);
    }
}

#[test]
fn a_large_history_is_reported_unless_something_compacts_it() {
    const GROWS: &str = "ETCD_HISTORY_GROWS";
    let large = v1::EtcdUsage { revision: 900, data_bytes: 1_000, disk_bytes: 3 * GB, ..Default::default() };
    for (usage, free_gb, expected) in [
        (large, 500, GROWS),
        (v1::EtcdUsage { disk_bytes: GB, ..large }, 500, ""),
        (v1::EtcdUsage { disk_bytes: GB, ..large }, 5, GROWS),
        (v1::EtcdUsage { data_bytes: 2 * GB, ..large }, 5, ""),
        (v1::EtcdUsage { history_ms: 60_000, ..large }, 500, ""),
        (v1::EtcdUsage { compact_revision: 5, uncompacted_ms: 300_000, ..large }, 500, ""),
        (v1::EtcdUsage { compact_revision: 5, uncompacted_ms: 7_200_000, ..large }, 500, GROWS),
        (v1::EtcdUsage { compact_revision: 900, uncompacted_ms: 7_200_000, ..large }, 500, ""),
    ] {
        assert_eq!(problems(usage, free_gb * GB), expected, "{usage:?} with {free_gb} GB free");
    }
}
