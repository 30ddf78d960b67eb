//! Tests the features of format level 3 against a model: changes, expiry, range operations and backups. Between
//! entries, the store is flushed, compacted, restarted and copied.

use super::*;
use crate::state::failpoint::{Failpoint, PLANTED};
use harness::Rig;
use mareedb_ipc::wire::lasting::command::{Item, Move, Order, Take};
use mareedb_ipc::wire::lasting::expiry::{Expiry, Life, OnExpiry};
use mareedb_ipc::wire::lasting::inquiry::{Answer, Change, ChangeKind, Inquiry, InquiryError, Question};
use reference::{GRACE_MS, Model, is_within};
use steps::Dice;

mod backup;
mod changes;
mod expiry;
mod harness;
mod reads;
mod reference;
mod steps;

/// Applies random entries, and periodically compares all readable state with the model.
fn wander(rig: &mut Rig, dice: &mut Dice, rounds: usize) {
    for _ in 0..rounds {
        for _ in 0..4 {
            for _ in 0..=dice.below(8) {
                steps::next(rig, dice);
            }
            rig.settle();
            expiry::check(rig);
            rig.disturb(dice);
        }
        changes::check(rig, dice);
        reads::check(rig, dice);
    }
}

fn run_seed(seed: u64) {
    eprintln!("seed {seed}");
    let mut rig = Rig::new();
    wander(&mut rig, &mut Dice(seed), 8);
    rig.check_digest();
}

/// Asserts that a test fails with this failpoint.
fn finds(failpoint: Failpoint, test: fn()) {
    PLANTED.set(Some(failpoint));
    let failed = std::panic::catch_unwind(test).is_err();
    PLANTED.set(None);
    assert!(failed, "{failpoint:?} was not detected");
}

#[test]
fn all_that_is_answered_is_what_the_model_has() {
    (0..12).for_each(run_seed);
}

/// BFT-6, WATCH-1: a sealed snapshot includes leases and TTLs. A watch from an earlier revision gets a compaction
/// error.
#[test]
fn a_sealed_snapshot_has_all_but_the_past() {
    for seed in 200..203 {
        let (mut rig, dice) = (Rig::new(), &mut Dice(seed));
        wander(&mut rig, dice, 2);
        rig.move_by_sealed_snapshot();
        changes::check(&rig, dice);
        wander(&mut rig, dice, 2);
        rig.check_digest();
    }
}

#[test]
fn the_checks_of_changes_find_what_is_planted() {
    for failpoint in
        [Failpoint::ChangesUnchecked, Failpoint::ChangesEarly, Failpoint::ProgressByClock, Failpoint::CursorGoesBack]
    {
        finds(failpoint, all_that_is_answered_is_what_the_model_has);
    }
}
