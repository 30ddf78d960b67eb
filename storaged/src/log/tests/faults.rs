//! Verifies that the crash tests detect each of the log's failpoints within the seeds of a short run.

use super::crash::{SEEDS, run};
use super::harness::Stats;
use crate::log::failpoint::{Failpoint, plant};
use std::panic::{AssertUnwindSafe, catch_unwind};

/// Returns the first seed that fails with the failpoint set, and the panic message.
fn first_failure(failpoint: Failpoint) -> Option<(u64, String)> {
    for seed in 1..=SEEDS {
        plant(Some(failpoint));
        let result = catch_unwind(AssertUnwindSafe(|| run(seed, &mut Stats::default())));
        plant(None);
        if let Err(payload) = result {
            let message = payload
                .downcast_ref::<String>()
                .cloned()
                .or_else(|| payload.downcast_ref::<&str>().map(|message| (*message).to_owned()));
            return Some((seed, message.unwrap_or_default()));
        }
    }
    None
}

fn assert_detected(failpoint: Failpoint, rules: &[&str]) {
    let Some((seed, message)) = first_failure(failpoint) else {
        panic!("{failpoint:?} was not detected");
    };
    let head: String = message.chars().take(100).collect();
    eprintln!("{failpoint:?} was detected by seed {seed}: {head}");
    assert!(
        rules.iter().any(|rule| message.contains(rule)),
        "{failpoint:?} was detected, but not by {rules:?}: {message}"
    );
}

#[test]
fn detects_an_unverified_checksum() {
    assert_detected(Failpoint::Checksum, &["DUR-2", "LOG-3"]);
}

#[test]
fn detects_stale_batches_accepted_from_a_recycled_segment() {
    assert_detected(Failpoint::Segment, &["DUR-2", "LOG-3"]);
}

/// LOG-1
#[test]
fn detects_an_acknowledgement_beyond_the_contiguous_prefix() {
    assert_detected(Failpoint::Prefix, &["DUR-2", "LOG-3", "LOG-8"]);
}

#[test]
fn detects_an_ignored_durable_up_to_lsn() {
    assert_detected(Failpoint::Confirmed, &["LOG-3"]);
}

/// LOG-4
#[test]
fn detects_an_unwritten_seal() {
    assert_detected(Failpoint::Seal, &["DUR-2", "LOG-3"]);
}

/// LOG-7
#[test]
fn detects_premature_recycling() {
    assert_detected(Failpoint::Unneeded, &["DUR-2", "LOG-3"]);
}

/// LOG-11
#[test]
fn detects_leftover_segments_treated_as_corruption() {
    assert_detected(Failpoint::LeftOver, &["LOG-11"]);
}

/// LOG-11
#[test]
fn detects_an_ignored_hole_after_leftover_segments() {
    assert_detected(Failpoint::Hole, &["DUR-2", "LOG-3"]);
}

#[test]
fn detects_recycling_of_a_pinned_segment() {
    assert_detected(Failpoint::Pinned, &["LOG-7"]);
}

#[test]
fn detects_premature_eviction() {
    assert_detected(Failpoint::Evicted, &["LOG-8"]);
}

/// LOG-12
#[test]
fn detects_a_hint_for_a_batch_in_flight() {
    assert_detected(Failpoint::HintEarly, &["DUR-2", "LOG-3", "LOG-8"]);
}
