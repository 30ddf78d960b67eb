//! Simulated clusters violate no invariant, and each planted fault is detected by its recorded seed.

use libtest_mimic::{Arguments, Failed, Trial};
use std::process::Command;

/// Runs the simulation on one thread, because other tests run beside it.
fn simulate(arguments: &[&str]) -> Result<(), Failed> {
    let status = Command::new(env!("CARGO_BIN_EXE_mareedb-sim")).args(["--jobs", "1"]).args(arguments).status()?;
    if status.success() { Ok(()) } else { Err(format!("./test --sim {}: {status}", arguments.join(" ")).into()) }
}

fn no_seed_breaks_a_promise() -> Result<(), Failed> {
    simulate(&["--seeds", "0..12"])
}

/// Seven nodes run in BFT mode, and two of them are Byzantine.
fn no_liar_breaks_a_promise() -> Result<(), Failed> {
    simulate(&["--bft", "--seeds", "0..12"])
}

fn no_split_or_move_breaks_a_promise() -> Result<(), Failed> {
    simulate(&["--partitions", "--seeds", "0..6"])
}

fn planted_fault_is_detected(fault: &str, seed: &str) -> Result<(), Failed> {
    // Printed first, so that it is also shown when the run exceeds its time limit.
    eprintln!("Any change to a daemon can change what a seed does. To search for a new one, run:");
    eprintln!("    ./test --sim --planted {fault} --record");
    simulate(&["--planted", fault, "--seeds", seed])
        .map_err(|_| format!("seed {seed} no longer detects {fault}").into())
}

fn main() {
    let mut trials = vec![
        Trial::test("no_seed_breaks_a_promise", no_seed_breaks_a_promise),
        Trial::test("no_liar_breaks_a_promise", no_liar_breaks_a_promise),
        Trial::test("no_split_or_move_breaks_a_promise", no_split_or_move_breaks_a_promise),
    ];
    for line in include_str!("../planted-seeds.txt").lines() {
        let (fault, seed) = line.split_once(' ').expect("each line has a fault and a seed");
        trials.push(Trial::test(format!("planted::{fault}"), move || planted_fault_is_detected(fault, seed)));
    }
    libtest_mimic::run(&Arguments::from_args(), trials).exit();
}
