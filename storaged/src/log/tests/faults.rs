//! Verifies that the crash tests detect each of the log's planted faults within the seeds of a short run.

use super::crash::{SEEDS, run};
use super::harness::Stats;
use mareedb_planted::{Fault, plant};
use std::panic::{AssertUnwindSafe, catch_unwind};

/// Returns the first seed that fails with the planted fault set, and the panic message.
fn first_failure(fault: Fault) -> Option<(u64, String)> {
    for seed in 1..=SEEDS {
        plant(Some(fault));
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

fn assert_detected(fault: Fault, rules: &[&str]) {
    let Some((seed, message)) = first_failure(fault) else {
        panic!("{fault:?} was not detected");
    };
    let head: String = message.chars().take(100).collect();
    eprintln!("{fault:?} was detected by seed {seed}: {head}");
    assert!(rules.iter().any(|rule| message.contains(rule)), "{fault:?} was detected, but not by {rules:?}: {message}");
}

#[test]
fn detects_an_unverified_checksum() {
    assert_detected(Fault::ChecksumIgnored, &["DUR-2", "LOG-3"]);
}

#[test]
fn detects_stale_batches_accepted_from_a_recycled_segment() {
    assert_detected(Fault::StaleBatchAccepted, &["DUR-2", "LOG-3"]);
}

/// LOG-1
#[test]
fn detects_an_acknowledgement_beyond_the_contiguous_prefix() {
    assert_detected(Fault::GapAcknowledged, &["DUR-2", "LOG-3", "LOG-8"]);
}

#[test]
fn detects_an_ignored_durable_up_to_lsn() {
    assert_detected(Fault::DurableLsnIgnored, &["LOG-3"]);
}

/// LOG-4
#[test]
fn detects_an_unwritten_seal() {
    assert_detected(Fault::LogUnsealed, &["DUR-2", "LOG-3"]);
}

/// LOG-7
#[test]
fn detects_premature_recycling() {
    assert_detected(Fault::RecycledEarly, &["DUR-2", "LOG-3"]);
}

/// LOG-11
#[test]
fn detects_leftover_segments_treated_as_corruption() {
    assert_detected(Fault::LeftoversRejected, &["LOG-11"]);
}

/// LOG-11
#[test]
fn detects_an_ignored_hole_after_leftover_segments() {
    assert_detected(Fault::HoleIgnored, &["DUR-2", "LOG-3"]);
}

#[test]
fn detects_recycling_of_a_pinned_segment() {
    assert_detected(Fault::PinnedRecycled, &["LOG-7"]);
}

#[test]
fn detects_premature_eviction() {
    assert_detected(Fault::EvictedEarly, &["LOG-8"]);
}

/// LOG-12
#[test]
fn detects_a_hint_for_a_batch_in_flight() {
    assert_detected(Fault::HintEarly, &["DUR-2", "LOG-3", "LOG-8"]);
}
