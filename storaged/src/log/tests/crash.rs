//! DUR-2: repeatedly crashes a log on a disk that loses, tears and reorders writes, fails, fills up and suffers bit
//! rot.

use super::harness::{Harness, Stats};
use super::seeds;

pub(super) const SEEDS: u64 = 200;

/// Runs and crashes a log ten times with one seed.
pub(super) fn run(seed: u64, total: &mut Stats) {
    let mut harness = Harness::new(seed);
    for run in 0..10 {
        if run % 3 == 0 {
            harness.copy();
        }
        harness.run_and_crash(120);
    }
    total.add(&harness.stats);
}

impl Stats {
    fn add(&mut self, other: &Stats) {
        self.rolls += other.rolls;
        self.moves += other.moves;
        self.redelivered += other.redelivered;
        self.failed += other.failed;
        self.full += other.full;
        self.interrupted += other.interrupted;
        self.corrupted += other.corrupted;
        self.undetectable += other.undetectable;
        self.leftover += other.leftover;
    }
}

#[test]
fn nothing_acknowledged_is_lost_in_hundreds_of_crashes() {
    let mut totals = Stats::default();
    let seeds = seeds(SEEDS);
    let all = seeds.clone().count() as u64 >= SEEDS;
    for seed in seeds {
        run(seed, &mut totals);
    }
    // Check that each scenario occurred often enough for the test to be meaningful.
    let assert_frequent = |message: &str, count: u64, min: u64| {
        assert!(!all || count > min, "{message}: only {count}");
        eprintln!("{message}: {count}");
    };
    assert_frequent("segments started", totals.rolls, 500);
    assert_frequent("records moved", totals.moves, 50);
    assert_frequent("operations lost and redelivered", totals.redelivered, 500);
    assert_frequent("writes failed", totals.failed, 20);
    assert_frequent("segment preparations on a full disk", totals.full, 50);
    assert_frequent("recoveries interrupted", totals.interrupted, 300);
    assert_frequent("bits flipped", totals.corrupted, 300);
    assert_frequent("copies over older ones", totals.leftover, 300);
    assert_frequent("bits flipped in the unconfirmed tail", totals.undetectable, 5);
}
