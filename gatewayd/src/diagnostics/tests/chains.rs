//! Tests the diagnostics for TamperLock chains.

use super::*;
use crate::service::tamperlock::tests::{healthy_chain, quarantine};
use mareedb_ipc::wire::stable::members::Obstacles;
use mareedb_ipc::wire::stable::tamperlock::{Difference, Quarantine, QuarantineCause, Rebuilt};
use mareedb_ipc::wire::tamperlock::{Healing, Mismatch};
use mareedb_ipc::wire::{FIRST_DATA_GROUP, Revision};

const AT: Difference = Difference::Chain { leaf: 41, index: 43, revision: Some(Revision(900)) };

fn fixture_with(change: impl FnOnce(&mut ChainView)) -> Fixture {
    let mut chain = healthy_chain(FIRST_DATA_GROUP);
    change(&mut chain);
    Fixture { chains: vec![chain], ..Fixture::healthy() }
}

fn damaged() -> QuarantineCause {
    QuarantineCause::Damaged("state/1/tables/7 has a wrong checksum".into())
}

fn needs_operator() -> Healing {
    Healing::NeedsOperator("no sound majority is left".into())
}

/// Returns a finding's TamperLock commands without their common prefix.
fn tamperlock_commands(found: &v1::Reason) -> Vec<&str> {
    let commands = found.steps.iter().map(|step| &step.command);
    commands.filter_map(|command| command.strip_prefix("maree-db-cli tamperlock ")).collect()
}

#[test]
fn matching_replicas_produce_no_findings() {
    let (diagnosis, _) = fixture_with(|_| {}).diagnose();
    assert_eq!((diagnosis.verdict, diagnosis.failures_tolerated), (Verdict::Healthy, 1));
    assert!(diagnosis.reasons.is_empty() && diagnosis.notices.is_empty());
}

#[test]
fn quarantined_replica_is_reported_and_reduces_fault_tolerance() {
    let copying = Healing::Copying { from: NodeId(2), bytes: 1_400_000 };
    let fixture = fixture_with(|chain| quarantine(chain, 3, QuarantineCause::Outvoted(AT), copying));
    let (diagnosis, headline) = fixture.diagnose();
    assert_eq!((diagnosis.verdict, diagnosis.failures_tolerated), (Verdict::Degraded, 0));
    assert_eq!(headline.title, "Available, but the replica on node3 is quarantined");
    let [found] = &diagnosis.reasons[..] else {
        panic!("{:?}", diagnosis.reasons);
    };
    assert_eq!((&*found.code, found.node.as_deref()), ("CHAIN_MISMATCH", Some("node3")));
    assert_eq!(
        found.message,
        "the replica on node3 is quarantined because it differs from the majority starting at revision 900 (leaf \
         41, log entry 43); the replica is being rebuilt from node2 (1.4 MB received) \
         (maree-db-cli tamperlock status)"
    );
    assert_eq!(tamperlock_commands(found), ["status"]);
    assert_eq!(found.runbook, "docs/runbooks/chain-mismatch.md");
    let status = crate::status::cluster(&fixture.view, diagnosis, &[]);
    assert_eq!(status.members[2].status, "quarantined");
}

#[test]
fn headline_names_all_quarantined_replicas() {
    let fixture = fixture_with(|chain| {
        for node in [2, 3] {
            quarantine(chain, node, damaged(), needs_operator());
        }
    });
    let title = "Available, but the replicas on node2 and node3 are quarantined";
    assert_eq!(fixture.diagnose().1.title, title);
    let chains = [crate::service::tamperlock::tests::document(&fixture.view, &fixture.chains[0])];
    let text = "The replicas on node2 and node3 are quarantined.";
    assert_eq!(tamperlock(&fixture.view, &chains).text, text);
}

#[test]
fn unconfirmed_replica_does_not_count_towards_a_rebuild_majority() {
    let fixture = fixture_with(|chain| {
        quarantine(chain, 2, damaged(), needs_operator());
        chain.replicas[2].integrity.is_unconfirmed = true;
    });
    let offered = tamperlock_commands(&fixture.diagnose().0.reasons[0]).join(", ");
    assert_eq!(offered, "status, rebuild node2 --group 1 --from TRUSTED");
}

#[test]
fn release_is_not_suggested_for_damaged_files() {
    let offered = |cause| {
        let fixture = fixture_with(|chain| quarantine(chain, 3, cause, needs_operator()));
        tamperlock_commands(&fixture.diagnose().0.reasons[0]).join(", ")
    };
    let rebuilds = "status, rebuild node3 --group 1, rebuild node3 --group 1 --from TRUSTED";
    assert_eq!(offered(damaged()), rebuilds);
    assert_eq!(offered(QuarantineCause::Outvoted(AT)), format!("{rebuilds}, release node3 --group 1"));
}

#[test]
fn without_a_majority_no_node_is_blamed() {
    let found = |nodes: &[u64], has_majority| {
        let mismatch = Mismatch { difference: AT, nodes: nodes.iter().copied().map(NodeId).collect(), has_majority };
        let (diagnosis, headline) = fixture_with(|chain| chain.mismatch = Some(mismatch)).diagnose();
        assert_eq!(diagnosis.verdict, Verdict::Degraded);
        (headline.title, diagnosis.reasons[0].node.clone())
    };
    let outvoted = "Available, but the replica on node2 has diverged";
    assert_eq!(found(&[2], true), (outvoted.into(), Some("node2".into())));
    let undecided = "Available, but the replicas have diverged, and no majority agrees";
    assert_eq!(found(&[1, 2, 3], false), (undecided.into(), None));
}

#[test]
fn quarantine_of_all_replicas_is_not_reported_as_an_election() {
    let mut fixture = fixture_with(|chain| {
        for node in 1..=3 {
            quarantine(chain, node, damaged(), needs_operator());
        }
    });
    fixture.view.groups[1].leader = None;
    let (diagnosis, headline) = fixture.diagnose();
    assert_eq!((diagnosis.verdict, headline.level), (Verdict::NoQuorum, "bad"));
    assert_eq!(headline.title, "Unavailable: every replica is quarantined");
    assert!(diagnosis.reasons.iter().all(|found| found.code == "CHAIN_MISMATCH"));
    assert!(tamperlock_commands(&diagnosis.reasons[0]).contains(&"release TRUSTED --group 1"));
    let of_one = tamperlock_commands(&diagnosis.reasons[1]);
    assert_eq!(of_one, ["status", "rebuild node1 --group 1 --from TRUSTED"]);

    fixture.chains[0].replicas[2].integrity.quarantine = None;
    let (diagnosis, headline) = fixture.without(3, DownReason::Refused).diagnose();
    assert_eq!(headline.title, "Unavailable: every replica that is online is quarantined");
    assert!(diagnosis.reasons[0].means.contains("Start node3"));
}

#[test]
fn new_cluster_is_not_healthy_until_its_chain_starts() {
    let mut fixture = Fixture::healthy();
    fixture.view.ready = false;
    assert_eq!(fixture.title(), "This node is starting");
    fixture.view.is_missing_data = true;
    assert_eq!(fixture.diagnose().0.verdict, Verdict::Healthy, "a joining node should not affect the verdict");
}

#[test]
fn a_node_that_knows_only_its_own_quarantine_is_not_starting() {
    let mut fixture = Fixture::healthy();
    fixture.view.members.clear();
    fixture.view.quarantine = Some(damaged().to_string());
    let (diagnosis, headline) = fixture.diagnose();
    assert_eq!(headline.title, "The replica on node1 is quarantined");
    assert_eq!(diagnosis.reasons.len(), 1, "{:?}", diagnosis.reasons);
}

#[test]
fn peer_text_is_sanitized_and_kept_out_of_commands() {
    let cause = QuarantineCause::Damaged(format!("\u{1b}[2J\n{}", "x".repeat(100_000)));
    let mut fixture = fixture_with(|chain| quarantine(chain, 3, cause, needs_operator()));
    fixture.view.members[2].name = "a;reboot".into();
    let found = fixture.diagnose().0.reasons.remove(0);
    assert!(found.message.len() < 1_000 && !found.message.contains(char::is_control));
    assert!(found.message.ends_with("rebuild NODE --group 1)"), "{}", found.message);
    assert!(found.steps.iter().all(|step| !step.command.contains("reboot")));
}

#[test]
fn rebuild_is_reported_for_a_day_without_affecting_the_verdict() {
    let notices = |ago_ms: u64| {
        let rebuilt = Rebuilt {
            quarantine: Quarantine { cause: damaged(), since_unix_ms: 0, order: None },
            unix_ms: 1_700_000_000_000 - ago_ms,
            from: Some(NodeId(1)),
            suspect: 4,
        };
        let (diagnosis, headline) =
            fixture_with(|chain| chain.replicas[2].integrity.rebuilt = Some(rebuilt)).diagnose();
        assert_eq!((diagnosis.verdict, headline.level), (Verdict::Healthy, "ok"));
        let notices = diagnosis.notices.into_iter();
        notices.map(|notice| notice.message).collect::<Vec<_>>()
    };
    let expected = "the replica on node3 was rebuilt from node1 23 h ago because its files are damaged: state/1/tables/7 \
         has a wrong checksum; the old files are under state/suspect-4 in its data directory";
    assert_eq!(notices(23 * 3_600_000), [expected]);
    assert!(notices(24 * 3_600_000).is_empty());
}

#[test]
fn tl_9_no_rebuild_is_suggested_for_a_replica_with_writes_that_the_others_lack() {
    let fixture = fixture_with(|chain| quarantine(chain, 3, QuarantineCause::Forked, needs_operator()));
    let found = &fixture.diagnose().0.reasons[0];
    assert_eq!(tamperlock_commands(found), ["status", "release node3"]);
    assert!(found.message.contains("only copy of acknowledged writes") && !found.message.contains("rebuild"));
    assert!(found.steps.iter().any(|step| step.command.starts_with("maree-db-server recover apply")));
}

#[test]
fn a_discarded_replica_is_behind_and_raises_no_alarm() {
    let waiting = Healing::Waiting("a snapshot is on its way".into());
    let mut fixture = fixture_with(|chain| quarantine(chain, 3, QuarantineCause::Discarded, waiting));
    fixture.view.members[2].lag_ms = Some(60_000);
    let found = |fixture: &Fixture| {
        let (diagnosis, _) = fixture.diagnose();
        assert_eq!((diagnosis.verdict, diagnosis.failures_tolerated), (Verdict::Degraded, 0));
        Vec::from_iter(diagnosis.reasons.into_iter().map(|it| it.message))
    };
    let message = "the replica on node3 is catching up: its outdated data was discarded to make room for a snapshot";
    assert_eq!(found(&fixture), [message]);
    fixture.view.obstacles = vec![(NodeId(3), Obstacles { lacks_space: vec![FIRST_DATA_GROUP], ..Default::default() })];
    assert_eq!(found(&fixture), ["node3 cannot catch up in 1 group, because the snapshot does not fit on its disk"]);
}
