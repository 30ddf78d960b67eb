//! Simulated clusters keep the promises, and faults that are planted in the code are found.

use std::process::Command;
use std::sync::Mutex;

/// Each run takes all processors.
static ONE_AT_A_TIME: Mutex<()> = Mutex::new(());

fn simulate(arguments: &[&str]) {
    let _one = ONE_AT_A_TIME.lock();
    let jobs = std::thread::available_parallelism().map_or(1, usize::from);
    let status =
        Command::new(env!("CARGO_BIN_EXE_mareedb-sim")).args(arguments).args(["--jobs", &jobs.to_string()]).status();
    assert!(status.expect("it runs").success());
}

/// As many of the seeds as fit in the time.
#[test]
fn no_seed_breaks_a_promise() {
    simulate(&["--seeds", "0..2000", "--limit-s", "40"]);
}

/// The same with seven nodes in BFT mode, of which two lie.
#[test]
fn no_liar_breaks_a_promise() {
    simulate(&["--bft", "--seeds", "0..2000", "--limit-s", "15"]);
}

/// For the rare ones there is `cargo sim --planted all`.
#[test]
fn planted_faults_are_found() {
    simulate(&["--seeds", "0..1000", "--planted", "common"]);
}
