//! Verifies that the crash tests detect each of the log's failpoints within the seeds of a short run.

use super::crash::{SEEDS, run};
use super::harness::Tally;
use crate::log::failpoint::{Failpoint, plant};
use std::panic::{AssertUnwindSafe, catch_unwind};

/// Returns the first seed that fails with the failpoint set, and the panic message.
fn found(failpoint: Failpoint) -> Option<(u64, String)> {
    for seed in 1..=SEEDS {
        plant(Some(failpoint));
        let ran = catch_unwind(AssertUnwindSafe(|| run(seed, &mut Tally::default())));
        plant(None);
        if let Err(payload) = ran {
            let message = payload
                .downcast_ref::<String>()
                .cloned()
                .or_else(|| payload.downcast_ref::<&str>().map(|message| (*message).to_owned()));
            return Some((seed, message.unwrap_or_default()));
        }
    }
    None
}

fn must_find(failpoint: Failpoint, rules: &[&str]) {
    let Some((seed, message)) = found(failpoint) else {
        panic!("{failpoint:?} was not detected");
    };
    let head: String = message.chars().take(100).collect();
    eprintln!("{failpoint:?} was detected by seed {seed}: {head}");
    assert!(rules.iter().any(|rule| message.contains(rule)), "{failpoint:?} was detected, but not by {rules:?}: {message}");
}

#[test]
fn a_checksum_that_is_not_compared_is_found() {
    must_find(Failpoint::Checksum, &["DUR-2", "LOG-3"]);
}

#[test]
fn old_batches_of_a_recycled_segment_taken_for_new_ones_are_found() {
    must_find(Failpoint::Segment, &["DUR-2", "LOG-3"]);
}

/// LOG-1
#[test]
fn an_acknowledgement_beyond_the_contiguous_prefix_is_found() {
    must_find(Failpoint::Prefix, &["DUR-2", "LOG-3", "LOG-8"]);
}

#[test]
fn a_durable_up_to_that_is_ignored_is_found() {
    must_find(Failpoint::Confirmed, &["LOG-3"]);
}

/// LOG-4
#[test]
fn a_seal_without_its_flush_is_found() {
    must_find(Failpoint::Seal, &["DUR-2", "LOG-3"]);
}

/// LOG-7
#[test]
fn a_segment_that_is_used_again_too_early_is_found() {
    must_find(Failpoint::Unneeded, &["DUR-2", "LOG-3"]);
}

/// LOG-11
#[test]
fn old_segments_of_a_copy_taken_for_damage_are_found() {
    must_find(Failpoint::LeftOver, &["LOG-11"]);
}

/// LOG-11
#[test]
fn a_hole_behind_left_over_segments_that_is_ignored_is_found() {
    must_find(Failpoint::Hole, &["DUR-2", "LOG-3"]);
}

#[test]
fn a_segment_that_is_used_again_under_a_reader_is_found() {
    must_find(Failpoint::Pinned, &["LOG-7"]);
}

#[test]
fn an_entry_that_is_evicted_too_early_is_found() {
    must_find(Failpoint::Evicted, &["LOG-8"]);
}
