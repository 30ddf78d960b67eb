//! Tests that simulated clusters violate no invariant, and that each planted fault is detected by its recorded seed.

use libtest_mimic::{Arguments, Failed, Trial};
use std::collections::BTreeSet;
use std::process::{Command, Stdio};

/// The planted faults that need a long simulated run. They are checked by `./test --long`.
const SLOW_FAULTS: [&str; 13] = [
    "DropsUnconfirmed",
    "ForeignKeysRead",
    "ForeignKeysWritten",
    "GapsKept",
    "HistoryEarly",
    "ImpatientAppends",
    "JointStays",
    "PreviousReportCounts",
    "RedeliveryTaken",
    "RejectedSealsCount",
    "RepeatsApplied",
    "SleepsUnconfirmed",
    "TicketCached",
];

/// Runs the simulator and returns its output. It uses one thread, because other tests run concurrently.
fn output_of(arguments: &[&str]) -> Result<String, Failed> {
    let mut command = Command::new(env!("CARGO_BIN_EXE_mareedb-sim"));
    command.args(["--jobs", "1", "--dir"]).arg(std::env::temp_dir());
    let output = command.args(arguments).stderr(Stdio::inherit()).output()?;
    let printed = String::from_utf8(output.stdout)?;
    if !output.status.success() {
        return Err(format!("{printed}./test --sim {}: {}", arguments.join(" "), output.status).into());
    }
    Ok(printed)
}

fn simulate(arguments: &[&str]) -> Result<(), Failed> {
    output_of(arguments).map(drop)
}

/// Returns the digest and the counters of each seed's run.
fn digests(seeds: &str) -> Result<Vec<String>, Failed> {
    let printed = output_of(&["--digest", "--seeds", seeds])?;
    Ok(printed.lines().filter_map(|line| Some(line.split_once(": digest ")?.1.to_owned())).collect())
}

/// Runs each seed twice: after other seeds on the same thread, where state could leak between runs, and in its own
/// process. These seeds cover three and five nodes, with few and many faults.
fn a_run_depends_on_its_seed_alone() -> Result<(), Failed> {
    let together = digests("0..4")?;
    let digests_only: BTreeSet<&str> = together.iter().filter_map(|run| run.split(',').next()).collect();
    assert_eq!(digests_only.len(), 4, "different seeds should produce different runs: {together:?}");
    for (seed, run) in together.iter().enumerate() {
        assert_eq!(&digests(&seed.to_string())?[0], run, "seed {seed}");
        let entries: u64 = run.rsplit(' ').nth(1).expect("the line should contain an entry count").parse()?;
        assert!(entries > 20, "seed {seed}: too few entries were committed");
    }
    Ok(())
}

fn no_seed_breaks_a_promise() -> Result<(), Failed> {
    // `a_run_depends_on_its_seed_alone` covers seeds 0..4.
    simulate(&["--seeds", "4..6"])
}

/// Seven nodes run in BFT mode, and two of them are Byzantine.
fn no_byzantine_node_breaks_a_promise() -> Result<(), Failed> {
    simulate(&["--bft", "--seeds", "0..4"])
}

fn no_split_or_move_breaks_a_promise() -> Result<(), Failed> {
    simulate(&["--partitions", "--seeds", "0..2"])
}

/// This seed stages a missed split. It is also the seed of `FinishedSplitIgnored`, which must pass without that fault.
fn a_node_that_missed_a_split_helps_to_elect_a_leader() -> Result<(), Failed> {
    simulate(&["--partitions", "--seeds", "45"])
}

fn transactions_across_partitions_are_serializable() -> Result<(), Failed> {
    simulate(&["--transactions", "--seeds", "0"])
}

fn the_etcd_group_forms_and_converges() -> Result<(), Failed> {
    simulate(&["--etcd", "--seeds", "0"])
}

/// RAFT-9, RAFT-10: these seeds stage both kinds of conflict with each kind of crash.
fn a_snapshot_replaces_a_conflicting_log() -> Result<(), Failed> {
    simulate(&["--snapshots", "--seeds", "0..8"])
}

/// MIG-1, MIG-2
fn a_cluster_is_migrated_under_faults() -> Result<(), Failed> {
    let printed = output_of(&["--migrations", "--digest", "--seeds", "0..100"])?;
    assert!(printed.contains(": digest "), "none of these seeds has a migration");
    Ok(())
}

fn planted_fault_is_detected(fault: &str, seed: &str) -> Result<(), Failed> {
    // Print the hint first, so that it also appears if the run exceeds its time limit.
    eprintln!("Any change to a daemon can change what a seed does. To search for a new one, run:");
    eprintln!("    ./test --sim --planted {fault} --record");
    simulate(&["--planted", fault, "--seeds", seed]).map_err(|error| {
        format!("seed {seed} no longer detects {fault}:\n{}", error.message().unwrap_or_default()).into()
    })
}

fn main() {
    let mut trials = vec![
        Trial::test("a_run_depends_on_its_seed_alone", a_run_depends_on_its_seed_alone),
        Trial::test("no_seed_breaks_a_promise", no_seed_breaks_a_promise),
        Trial::test("no_byzantine_node_breaks_a_promise", no_byzantine_node_breaks_a_promise),
        Trial::test("no_split_or_move_breaks_a_promise", no_split_or_move_breaks_a_promise),
        Trial::test(
            "a_node_that_missed_a_split_helps_to_elect_a_leader",
            a_node_that_missed_a_split_helps_to_elect_a_leader,
        ),
        Trial::test("transactions_across_partitions_are_serializable", transactions_across_partitions_are_serializable),
        Trial::test("the_etcd_group_forms_and_converges", the_etcd_group_forms_and_converges),
        Trial::test("a_snapshot_replaces_a_conflicting_log", a_snapshot_replaces_a_conflicting_log),
        Trial::test("a_cluster_is_migrated_under_faults", a_cluster_is_migrated_under_faults),
    ];
    for line in include_str!("../planted-seeds.txt").lines() {
        let (fault, seed) = line.split_once(' ').expect("each line has a fault and a seed");
        let trial = Trial::test(format!("planted::{fault}"), move || planted_fault_is_detected(fault, seed));
        trials.push(trial.with_ignored_flag(SLOW_FAULTS.contains(&fault)));
    }
    libtest_mimic::run(&Arguments::from_args(), trials).exit();
}
