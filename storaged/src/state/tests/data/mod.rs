//! Tests the features of format level 3 against a model: changes, expiry, range operations and backups. Between
//! entries, the store is flushed, compacted, restarted and copied.

use super::*;
use harness::Harness;
use mareedb_ipc::wire::stable::command::{Item, Move, Order, Take};
use mareedb_ipc::wire::stable::expiry::{Expiry, ExpiryValue, KeyLifetime, OnExpiry};
use mareedb_ipc::wire::stable::local_query::{
    Change, ChangeKind, LocalQuery, LocalQueryError, LocalQueryKind, LocalQueryResponse,
};
use mareedb_planted::{Fault, plant};
use reference::{GRACE_MS, Model, is_within};
use steps::SeededRng;

mod backup;
mod changes;
mod etcd;
mod etcd_restore;
mod expiry;
mod harness;
mod reads;
mod reference;
mod steps;

/// Applies random entries, and periodically compares all readable state with the model.
fn run_random_rounds(harness: &mut Harness, rng: &mut SeededRng, rounds: usize) {
    for _ in 0..rounds {
        for _ in 0..4 {
            for _ in 0..=rng.below(8) {
                steps::next(harness, rng);
            }
            harness.apply_pending();
            expiry::check(harness);
            harness.disturb(rng);
        }
        changes::check(harness, rng);
        reads::check(harness, rng);
    }
}

fn run_seed(seed: u64) {
    eprintln!("seed {seed}");
    let mut harness = Harness::new();
    run_random_rounds(&mut harness, &mut SeededRng(seed), 8);
    harness.check_digest();
}

/// Asserts that a test fails with this planted fault.
fn assert_detects(fault: Fault, test: fn()) {
    plant(Some(fault));
    let failed = std::panic::catch_unwind(test).is_err();
    plant(None);
    assert!(failed, "{fault:?} was not detected");
}

#[test]
fn all_responses_match_the_model() {
    (0..12).for_each(run_seed);
}

/// BFT-6, WATCH-1: a sealed snapshot includes leases and TTLs. A watch from an earlier revision gets a compaction
/// error.
#[test]
fn sealed_snapshot_contains_everything_except_history() {
    for seed in 200..203 {
        let (mut harness, rng) = (Harness::new(), &mut SeededRng(seed));
        run_random_rounds(&mut harness, rng, 2);
        harness.move_by_sealed_snapshot();
        changes::check(&harness, rng);
        run_random_rounds(&mut harness, rng, 2);
        harness.check_digest();
    }
}

#[test]
fn change_checks_detect_planted_faults() {
    for fault in [Fault::ChangesUnchecked, Fault::ChangesEarly, Fault::ProgressByClock, Fault::CursorGoesBack] {
        assert_detects(fault, all_responses_match_the_model);
    }
}
