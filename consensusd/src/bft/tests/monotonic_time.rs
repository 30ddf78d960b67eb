//! Tests of the format level, and of the monotonic time that level 4 adds to blocks.

use super::*;
use crate::bft::monotonic_time::{CREDIT_MS, MonotonicClock};
use crate::bft_types::messages::LimitReport;
use mareedb_ipc::wire::stable::command::LEVEL;
use std::time::Duration;

#[test]
fn level_only_rises_up_to_the_supported_maximum() {
    let (old, new) = (Chain::new(7), Chain::new(7).raised());
    assert_eq!((old.config.level(), new.config.level()), (3, 4));
    for (chain, level) in [(&old, 3), (&old, LEVEL + 1), (&new, 3), (&new, 4)] {
        assert!(chain.config.with_change(&Change::Raise(level)).is_err(), "{level}");
    }
}

#[test]
fn a_block_has_a_monotonic_time_exactly_from_level_4_on() {
    let (old, new) = (Chain::new(7), Chain::new(7).raised());
    let parent_ms = new.tip.clock_ms();
    for (chain, monotonic_ms, is_valid) in [
        (&old, None, true),
        (&old, Some(parent_ms), false),
        (&new, None, false),
        (&new, Some(parent_ms - 1), false),
        (&new, Some(parent_ms + 15_000), true),
        (&new, Some(parent_ms + 15_001), false),
    ] {
        let mut block = chain.block(Vec::new());
        block.header.monotonic_ms = monotonic_ms;
        assert_eq!(chain.rejection(&block).is_empty(), is_valid, "{monotonic_ms:?}");
    }
}

/// Simulates five honest validators with drifting clocks, and two Byzantine ones that report `faulty_ms` and propose
/// the latest time that gets a quorum. One honest validator restarts every ten seconds. Returns the monotonic time
/// counted during 1,000 s.
fn counted_ms(faulty_ms: u64) -> u64 {
    let (Chain { config, mut tip, .. }, start) = (Chain::new(7).raised(), crate::rt::now());
    let first_ms = tip.clock_ms();
    let mut clocks: Vec<_> = (0..5).map(|_| MonotonicClock::new(&tip, start)).collect();
    for step in 1..=2_000 {
        let now = |node: usize| start + Duration::from_micros((step * (500_000 - 250 * node)) as u64);
        if step % 20 == 0 {
            let node = step / 20 % 5;
            clocks[node] = MonotonicClock::new(&tip, now(node));
        }
        for (from, to) in (0..7).flat_map(|from| (0..5).map(move |to| (from, to))).filter(|(from, to)| from != to) {
            let faulty_report = LimitReport { height: u64::MAX, limit_ms: faulty_ms };
            let report = clocks.get(from).map_or(faulty_report, |clock| clock.report(now(from)));
            clocks[to].received(NodeId(from as u64 + 1), report, &config, now(to));
        }
        let mut limits: Vec<_> = (0..5).map(|node| clocks[node].report(now(node)).limit_ms).collect();
        limits.sort_unstable();
        let honest = clocks.get(step % 7).and_then(|clock| clock.next(&tip, &config, now(step % 7)));
        assert!(honest <= Some(limits[0]), "an honest proposal has to wait in step {step}");
        (tip.height, tip.monotonic_ms) = (tip.height + 1, honest.or(Some(limits[2])));
        (0..5).for_each(|node| clocks[node].decided(&tip, &config, now(node)));
    }
    tip.clock_ms() - first_ms
}

/// BFT-22, BFT-23
#[test]
fn faulty_reports_drift_and_restarts_neither_hasten_nor_stop_time() {
    for faulty_ms in [0, u64::MAX] {
        let counted = counted_ms(faulty_ms);
        assert!((995_000..=1_000_000).contains(&counted), "counted {counted} ms with faulty reports of {faulty_ms}");
    }
}

/// BFT-22: a lease that the late block grants must not be charged for the time before it.
#[test]
fn time_that_a_block_has_left_out_is_not_counted_later() {
    let (Chain { config, mut tip, .. }, start) = (Chain::new(7).raised(), crate::rt::now());
    let (mut clock, later) = (MonotonicClock::new(&tip, start), start + Duration::from_secs(9));
    let before = clock.report(later);
    (2..=4).for_each(|node| clock.received(NodeId(node), before, &config, later));
    tip.height += 1;
    clock.decided(&tip, &config, later);
    (5..=7).for_each(|node| clock.received(NodeId(node), before, &config, later));
    assert_eq!(clock.report(later).limit_ms, tip.clock_ms() + CREDIT_MS);
}
