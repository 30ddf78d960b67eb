//! Tests the diagnostics for TamperLock chains.

use super::*;
use crate::service::tamperlock::tests::{quarantine, sound};
use mareedb_ipc::wire::lasting::tamperlock::{Difference, Quarantine, QuarantineCause, Rebuilt};
use mareedb_ipc::wire::tamperlock::{Healing, Mismatch};
use mareedb_ipc::wire::{FIRST_DATA_GROUP, Revision};

const AT: Difference = Difference::Chain { leaf: 41, index: 43, revision: Some(Revision(900)) };

fn world_with(change: impl FnOnce(&mut ChainView)) -> World {
    let mut chain = sound(FIRST_DATA_GROUP);
    change(&mut chain);
    World { chains: vec![chain], ..World::well() }
}

fn damaged() -> QuarantineCause {
    QuarantineCause::Damaged("state/1/tables/7 has a wrong checksum".into())
}

fn needs_operator() -> Healing {
    Healing::NeedsOperator("no sound majority is left".into())
}

/// Returns a finding's TamperLock commands without their common prefix.
fn orders(found: &v1::Reason) -> Vec<&str> {
    let commands = found.steps.iter().map(|step| &step.command);
    commands.filter_map(|command| command.strip_prefix("maree-db-cli tamperlock ")).collect()
}

#[test]
fn copies_that_agree_add_nothing_to_a_healthy_status() {
    let (judgement, _) = world_with(|_| {}).judge();
    assert_eq!((judgement.verdict, judgement.to_spare), (Verdict::Healthy, 1));
    assert!(judgement.reasons.is_empty() && judgement.notices.is_empty());
}

#[test]
fn a_copy_in_quarantine_is_named_with_its_cause_and_is_no_spare() {
    let copying = Healing::Copying { from: NodeId(2), bytes: 1_400_000 };
    let world = world_with(|chain| quarantine(chain, 3, QuarantineCause::Outvoted(AT), copying));
    let (judgement, headline) = world.judge();
    assert_eq!((judgement.verdict, judgement.to_spare), (Verdict::Degraded, 0));
    assert_eq!(headline.title, "Available, but the replica on node3 is quarantined");
    let [found] = &judgement.reasons[..] else {
        panic!("{:?}", judgement.reasons);
    };
    assert_eq!((&*found.code, found.node.as_deref()), ("CHAIN_MISMATCH", Some("node3")));
    assert_eq!(
        found.message,
        "the replica on node3 is quarantined because it differs from the majority starting at revision 900 (leaf 41, log entry 43); \
         it gets a new copy from node2, 1.4 MB so far (maree-db-cli tamperlock status)"
    );
    assert_eq!(orders(found), ["status"]);
    assert_eq!(found.runbook, "docs/runbooks/chain-mismatch.md");
    let status = crate::status::cluster(&world.view, judgement, &[]);
    assert_eq!(status.members[2].status, "quarantined");
}

#[test]
fn the_headline_names_all_copies_in_quarantine() {
    let world = world_with(|chain| {
        for node in [2, 3] {
            quarantine(chain, node, damaged(), needs_operator());
        }
    });
    let title = "Available, but the replicas on node2 and node3 are quarantined";
    assert_eq!(world.judge().1.title, title);
    let chains = [crate::service::tamperlock::tests::document(&world.view, &world.chains[0])];
    let text = "The replicas on node2 and node3 are quarantined.";
    assert_eq!(tamperlock(&world.view, &chains).text, text);
}

#[test]
fn an_unconfirmed_copy_makes_no_majority_for_a_rebuild() {
    let world = world_with(|chain| {
        quarantine(chain, 2, damaged(), needs_operator());
        chain.replicas[2].standing.is_unconfirmed = true;
    });
    let offered = orders(&world.judge().0.reasons[0]).join(", ");
    assert_eq!(offered, "status, rebuild node2 --group 1 --from TRUSTED");
}

#[test]
fn an_operator_is_offered_no_release_of_damaged_files() {
    let offered = |cause| {
        let world = world_with(|chain| quarantine(chain, 3, cause, needs_operator()));
        orders(&world.judge().0.reasons[0]).join(", ")
    };
    let rebuilds = "status, rebuild node3 --group 1, rebuild node3 --group 1 --from TRUSTED";
    assert_eq!(offered(damaged()), rebuilds);
    assert_eq!(offered(QuarantineCause::Outvoted(AT)), format!("{rebuilds}, release node3 --group 1"));
}

#[test]
fn without_a_majority_no_node_is_blamed() {
    let found = |nodes: &[u64], has_majority| {
        let mismatch = Mismatch { difference: AT, nodes: nodes.iter().copied().map(NodeId).collect(), has_majority };
        let (judgement, headline) = world_with(|chain| chain.mismatch = Some(mismatch)).judge();
        assert_eq!(judgement.verdict, Verdict::Degraded);
        (headline.title, judgement.reasons[0].node.clone())
    };
    let outvoted = "Available, but the replica on node2 has diverged";
    assert_eq!(found(&[2], true), (outvoted.into(), Some("node2".into())));
    let undecided = "Available, but the replicas have diverged, and no majority agrees";
    assert_eq!(found(&[1, 2, 3], false), (undecided.into(), None));
}

#[test]
fn with_all_in_quarantine_no_election_is_promised() {
    let mut world = world_with(|chain| {
        for node in 1..=3 {
            quarantine(chain, node, damaged(), needs_operator());
        }
    });
    world.view.groups[1].leader = None;
    let (judgement, headline) = world.judge();
    assert_eq!((judgement.verdict, headline.level), (Verdict::NoQuorum, "bad"));
    assert_eq!(headline.title, "Unavailable: every replica is quarantined");
    assert!(judgement.reasons.iter().all(|found| found.code == "CHAIN_MISMATCH"));
    assert!(orders(&judgement.reasons[0]).contains(&"release TRUSTED --group 1"));
    let of_one = orders(&judgement.reasons[1]);
    assert_eq!(of_one, ["status", "rebuild node1 --group 1 --from TRUSTED"]);

    world.chains[0].replicas[2].standing.quarantine = None;
    let (judgement, headline) = world.without(3, DownReason::Refused).judge();
    assert_eq!(headline.title, "Unavailable: every replica that is online is quarantined");
    assert!(judgement.reasons[0].means.contains("Start node3"));
}

#[test]
fn a_new_cluster_is_not_healthy_before_its_chain_has_begun() {
    let mut world = World::well();
    world.view.ready = false;
    assert_eq!(world.title(), "This node is starting");
    world.view.lacks_data = true;
    assert_eq!(world.judge().0.verdict, Verdict::Healthy, "a joining node should not affect the verdict");
}

#[test]
fn a_node_that_knows_only_its_own_quarantine_is_not_starting() {
    let mut world = World::well();
    world.view.members.clear();
    world.view.quarantine = Some(damaged().to_string());
    let (judgement, headline) = world.judge();
    assert_eq!(headline.title, "The replica on node1 is quarantined");
    assert_eq!(judgement.reasons.len(), 1, "{:?}", judgement.reasons);
}

#[test]
fn what_other_nodes_tell_is_bounded_and_gets_into_no_command() {
    let cause = QuarantineCause::Damaged(format!("\u{1b}[2J\n{}", "x".repeat(100_000)));
    let mut world = world_with(|chain| quarantine(chain, 3, cause, needs_operator()));
    world.view.members[2].name = "a;reboot".into();
    let found = world.judge().0.reasons.remove(0);
    assert!(found.message.len() < 1_000 && !found.message.contains(char::is_control));
    assert!(found.message.ends_with("rebuild NODE --group 1)"), "{}", found.message);
    assert!(found.steps.iter().all(|step| !step.command.contains("reboot")));
}

#[test]
fn a_rebuild_is_told_for_a_day_and_leaves_the_verdict_alone() {
    let notices = |ago_ms: u64| {
        let rebuilt = Rebuilt {
            quarantine: Quarantine { cause: damaged(), since_unix_ms: 0, order: None },
            unix_ms: 1_700_000_000_000 - ago_ms,
            from: Some(NodeId(1)),
            suspect: 4,
        };
        let (judgement, headline) = world_with(|chain| chain.replicas[2].standing.rebuilt = Some(rebuilt)).judge();
        assert_eq!((judgement.verdict, headline.level), (Verdict::Healthy, "ok"));
        let notices = judgement.notices.into_iter();
        notices.map(|notice| notice.message).collect::<Vec<_>>()
    };
    let told = "the replica on node3 was rebuilt from node1 23 h ago because its files are damaged: state/1/tables/7 has a wrong checksum; \
                the old files are under state/suspect-4 in its data directory";
    assert_eq!(notices(23 * 3_600_000), [told]);
    assert!(notices(24 * 3_600_000).is_empty());
}
