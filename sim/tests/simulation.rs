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

/// ./test runs these beside the others, by this name.
mod simulated {
    use super::simulate;

    #[test]
    fn no_seed_breaks_a_promise() {
        simulate(&["--seeds", "0..40"]);
    }

    /// The same with seven nodes in BFT mode, of which two lie.
    #[test]
    fn no_liar_breaks_a_promise() {
        simulate(&["--bft", "--seeds", "0..40"]);
    }

    /// The same while partitions are split and moved.
    #[test]
    fn no_split_or_move_breaks_a_promise() {
        simulate(&["--partitions", "--seeds", "0..20"]);
    }

    /// For the rare ones there is `cargo sim --planted all`.
    #[test]
    fn planted_faults_are_found() {
        simulate(&["--seeds", "0..1000", "--planted", "common"]);
    }
}
