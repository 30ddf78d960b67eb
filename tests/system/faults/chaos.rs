//! Runs a short chaos test with fixed seeds, and checks that the runner detects lost writes and unexpected process
//! exits.

use crate::support::releases::executables;
use crate::support::server_with_faults;
use mareedb_chaos::checks::LogCursors;
use mareedb_chaos::cluster::{Setup, TestCluster};
use mareedb_chaos::fault::parse_list;
use mareedb_chaos::round::{Plan, Round, run};
use mareedb_chaos::workload::PlantedFault;
use mareedb_history::{Call, Outcome};
use mareedb_testbed::disk::Disk;
use mareedb_testbed::net::Network;
use mareedb_testbed::release::Release;
use mareedb_testbed::tls::Protection;
use nix::sys::signal::Signal;
use std::collections::BTreeSet;
use std::fs::File;
use std::io::Write;
use std::sync::Arc;
use std::time::Duration;

fn plan(seed: u64, faults: &str, planted_fault: PlantedFault) -> Plan {
    Plan {
        seed,
        load: Duration::from_secs(8),
        min_writes: 0,
        rate: 400,
        clients: 4,
        faults: parse_list(faults).expect("the fault names should be valid"),
        planted_fault,
        keep_keys: false,
        restores: false,
    }
}

/// Runs one round per plan on a three-node cluster.
async fn rounds(plans: &[Plan]) -> Vec<Round> {
    rounds_after(|_| (), plans).await
}

/// Calls `before` on a new three-node cluster, then runs one round per plan.
async fn rounds_after(before: impl FnOnce(&TestCluster), plans: &[Plan]) -> Vec<Round> {
    rounds_on(|setup| setup, before, plans).await
}

/// Starts a cluster, calls `before` on it, and runs one round per plan. `adjust` changes the default setup.
async fn rounds_on(adjust: fn(Setup) -> Setup, before: impl FnOnce(&TestCluster), plans: &[Plan]) -> Vec<Round> {
    let dir = tempfile::tempdir().expect("the temporary directory should be created");
    let setup = Setup {
        network: Network::is_available(),
        disks: Disk::is_available(dir.path()),
        // Enable TLS and users for seeds 11 to 14, which select from all kinds of faults.
        protection: if plans.first().is_some_and(|plan| plan.seed == 11) {
            Protection::Users
        } else {
            Protection::Open
        },
        ..Setup::new(server_with_faults(), dir.path().join("nodes"))
    };
    let (cluster, _tasks): (Arc<TestCluster>, _) =
        TestCluster::start(&adjust(setup)).await.expect("the cluster should start");
    before(&cluster);
    let mut cursors = LogCursors::default();
    let mut results = Vec::new();
    for plan in plans {
        results.push(run(&cluster, plan, &mut cursors).await.expect("the history should be recorded"));
    }
    cluster.stop().expect("the nodes should stop");
    results
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invariants_hold_under_seeded_faults() {
    // These seeds cover every kind of schedule and most faults.
    let plans = [11, 12, 13, 14].map(|seed| Plan { min_writes: 100, ..plan(seed, "all", PlantedFault::None) });
    let rounds = rounds(&plans).await;
    for round in &rounds {
        assert!(
            round.findings.is_empty(),
            "cargo chaos --seed {} --rounds 1 --load-s 8 --rate 400\n{:#?}\n{:#?}",
            round.line.seed,
            round.findings,
            round.schedule
        );
        assert!(round.line.ops["ok"] > 100, "{:?}", round.line);
        assert_eq!(round.line.undecided, 0, "{:?}", round.line);
    }
    let faults: u64 = rounds.iter().flat_map(|round| round.line.faults.values()).sum();
    assert!(faults >= 8, "{faults} faults in four rounds");
    for kind in ["events", "locks", "backups"] {
        assert!(rounds.iter().any(|round| round.line.programs[kind] > 0), "{kind}");
    }
}

/// ETCD-1, ETCD-5, ETCD-6
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invariants_hold_over_the_etcd_api_while_daemons_are_killed() {
    // This seed kills each daemon of the leader once.
    let kills = plan(200, "kill", PlantedFault::None);
    let plan = Plan { load: Duration::from_secs(4), min_writes: 50, rate: 200, restores: true, ..kills };
    let etcd = |setup| Setup {
        uses_etcd: true,
        protection: Protection::Users,
        network: false,
        disks: false,
        fill_mb: 1,
        ..setup
    };
    let Round { findings, line, schedule, .. } = rounds_on(etcd, |_| (), &[plan]).await.remove(0);
    assert!(findings.is_empty(), "{findings:#?}\n{schedule:#?}");
    assert!(line.ops["ok"] > 50 && line.faults.len() >= 2, "{line:?}");
    let kinds = ["events", "locks", "initial-keys", "restored-keys"];
    assert!(kinds.iter().all(|kind| line.programs[*kind] > 0), "{line:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "runs in ./test --long"]
async fn invariants_hold_across_partitions_while_the_latest_release_is_upgraded() {
    if executables(Release::latest().version).is_none() {
        return;
    }
    let old = |setup| Setup {
        nodes: 4,
        has_partitions: true,
        protection: Protection::Users,
        upgrades_from: Some(Release::latest()),
        ..setup
    };
    let plan = Plan { min_writes: 200, restores: true, ..plan(5, "kill", PlantedFault::None) };
    let Round { findings, line, schedule, .. } = rounds_on(old, |_| (), &[plan]).await.remove(0);
    assert!(findings.is_empty(), "{findings:#?}\n{schedule:#?}");
    assert!(line.features.contains(&format!("upgrading-{}", Release::latest())), "{line:?}");
    assert!(!line.faults.is_empty() && line.programs["watched-transfers"] > 0, "{line:?}");
}

/// PART-6: in the second round, a planted fault makes the nodes read ranges at a revision that is too old.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invariants_hold_during_splits_and_moves_and_a_stale_scan_is_detected() {
    let stale = Plan { load: Duration::from_secs(4), ..plan(4, "none", PlantedFault::ScanAtOldestClock) };
    // On a busy machine, a round with fewer writes may have no successful transfer.
    let plans = [Plan { min_writes: 200, restores: true, ..plan(3, "partition", PlantedFault::None) }, stale];
    let rounds = rounds_on(|setup| Setup { nodes: 4, has_partitions: true, ..setup }, |_| (), &plans).await;
    assert!(rounds[0].findings.is_empty(), "{:#?}", rounds[0].findings);
    assert!(rounds[0].line.faults.contains_key("partition-split"), "{:?}", rounds[0].line);
    let kinds = ["events", "final-backups", "restored-keys", "watched-transfers"];
    assert!(kinds.iter().all(|kind| rounds[0].line.programs[*kind] > 0), "{:?}", rounds[0].line);
    // Transactions across a boundary would also keep the total if they were all rejected.
    let has_crossed =
        rounds[0].history.operations().iter().any(|operation| match (&operation.call, &operation.outcome) {
            (Call::Transfer { from, to, .. }, Outcome::Ok(_)) => (from.as_str() < "a2") != (to.as_str() < "a2"),
            _ => false,
        });
    assert!(has_crossed, "no transfer has crossed the boundary");
    assert!(rounds[1].line.violations.iter().any(|id| id == "set"), "{:?}", rounds[1].line);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "runs in ./test --long"]
async fn tampered_replicas_are_detected_reported_and_healed() {
    let faults = [(3, "odd-outcome"), (4, "tree-edited")];
    let plans = faults.map(|(seed, fault)| plan(seed, fault, PlantedFault::None));
    for (round, (_, fault)) in rounds(&plans).await.iter().zip(faults) {
        assert!(round.findings.is_empty(), "{fault}: {:#?}", round.findings);
        assert!(round.line.faults.contains_key(fault), "{:?}", round.line);
    }
}

/// The runner checks this with the statuses that it polls.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "runs in ./test --long"]
async fn health_1_holds_while_no_node_applies() {
    let plan = Plan { load: Duration::from_secs(12), rate: 100, ..plan(1, "apply-freeze", PlantedFault::None) };
    let Round { findings, line, .. } = rounds(&[plan]).await.remove(0);
    assert!(findings.is_empty(), "{findings:#?}");
    assert_eq!(line.faults.get("apply-freeze"), Some(&1), "{line:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lost_write_is_detected() {
    let plan = Plan {
        // The checker tries every ordering to prove that none explains the history, so keep the history small.
        load: Duration::from_secs(3),
        clients: 1,
        ..plan(1, "none", PlantedFault::LostWrite)
    };
    let rounds = rounds(&[plan]).await;
    let findings = &rounds[0].findings;
    assert!(findings.iter().any(|finding| finding.invariant == "register"), "{findings:?}");
    // All findings must result from the lost write.
    assert!(
        findings.iter().all(|finding| ["register", "committed", "revisions"].contains(&finding.invariant.as_str())),
        "{findings:?}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unexpected_process_exits_are_detected() {
    let plan = Plan { load: Duration::from_secs(2), ..plan(2, "none", PlantedFault::None) };
    let inject = |cluster: &TestCluster| {
        let (_, log) = cluster.logs().swap_remove(0);
        let mut log = File::options().append(true).open(log).expect("the log file should exist");
        writeln!(log, "storaged ended: exit code 70 (why): it was planted").expect("the log should be writable");
        cluster.node(1).signal(Signal::SIGKILL);
    };
    let rounds = rounds_after(inject, &[plan]).await;
    let findings = &rounds[0].findings;
    let promises: BTreeSet<&str> = findings.iter().map(|finding| finding.invariant.as_str()).collect();
    assert_eq!(promises, BTreeSet::from(["ENDS", "EXIT"]), "{findings:?}");
    assert!(findings.iter().any(|finding| finding.evidence.contains("it was planted")), "{findings:?}");
}
