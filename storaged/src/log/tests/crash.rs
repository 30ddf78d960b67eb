//! DUR-2: repeatedly crashes a log on a disk that loses, tears and reorders writes, fails, fills up and suffers bit
//! rot.

use super::harness::{Tally, World};
use super::seeds;

pub(super) const SEEDS: u64 = 200;

/// Runs and crashes a log ten times with one seed.
pub(super) fn run(seed: u64, total: &mut Tally) {
    let mut world = World::new(seed);
    for run in 0..10 {
        if run % 3 == 0 {
            world.copy();
        }
        world.run_and_crash(120);
    }
    total.add(&world.tally);
}

impl Tally {
    fn add(&mut self, other: &Tally) {
        self.rolls += other.rolls;
        self.moves += other.moves;
        self.redelivered += other.redelivered;
        self.failed += other.failed;
        self.full += other.full;
        self.interrupted += other.interrupted;
        self.rotten += other.rotten;
        self.excused += other.excused;
        self.left_over += other.left_over;
    }
}

#[test]
fn nothing_acknowledged_is_lost_in_hundreds_of_crashes() {
    let mut met = Tally::default();
    let seeds = seeds(SEEDS);
    let all = seeds.clone().count() as u64 >= SEEDS;
    for seed in seeds {
        run(seed, &mut met);
    }
    // Check that each scenario occurred often enough for the test to be meaningful.
    let often = |what: &str, count: u64, least: u64| {
        assert!(!all || count > least, "{what}: only {count}");
        eprintln!("{what}: {count}");
    };
    often("segments started", met.rolls, 500);
    often("records moved", met.moves, 50);
    often("operations lost and redelivered", met.redelivered, 500);
    often("writes failed", met.failed, 20);
    often("segment preparations on a full disk", met.full, 50);
    often("recoveries interrupted", met.interrupted, 300);
    often("bits flipped", met.rotten, 300);
    often("copies over older ones", met.left_over, 300);
    often("bits flipped in the unconfirmed tail", met.excused, 5);
}
