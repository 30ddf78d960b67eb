//! The monotonic time of blocks, by which keys, leases and sessions expire. It is independent of wall clocks (ADR 49).
//!
//! Each validator has a *limit*: the latest monotonic time that it votes for. The limit advances with the node's
//! monotonic clock. BFT-22: when a block is decided, the limit is lowered to at most [`CREDIT_MS`] beyond that block.
//! The time counted between any two blocks therefore exceeds real time by at most that amount.
//!
//! Validators also report their limits to each other, which keeps the limits close despite drift and restarts.

use crate::bft_types::config::ClusterConfig;
use crate::bft_types::messages::LimitReport;
use crate::bft_types::tip::{ELAPSED_MS_MAX, Tip};
use mareedb_ipc::wire::NodeId;
use std::collections::BTreeMap;
use std::time::Instant;

/// Maximum lead of the limit over a block that was just decided. It covers the time that the decision took.
pub const CREDIT_MS: u64 = 1_800;
// The state machine adds this grace period to each TTL.
const _: () = assert!(CREDIT_MS < 2 * mareedb_config::bounds::BFT_CLOCK_OFFSET_MS_MAX);
/// Margin by which a proposer stays below the limits, so that no validator has to wait before it votes.
const MARGIN_MS: u64 = 300;

/// A limit sampled at an instant, after which it advances with the local clock.
#[derive(Clone, Copy)]
struct Limit {
    height: u64,
    ms: u64,
    since: Instant,
}

impl Limit {
    /// Returns the limit at `now`. Rounds down, so that exchanging limits cannot inflate them.
    fn at(&self, now: Instant) -> u64 {
        let elapsed = now.saturating_duration_since(self.since).as_millis();
        self.ms.saturating_add(u64::try_from(elapsed).unwrap_or(u64::MAX))
    }

    fn lower_for(&mut self, tip: &Tip, now: Instant) {
        let max = tip.clock_ms() + CREDIT_MS;
        if self.height < tip.height && self.at(now) > max {
            (self.ms, self.since) = (max, now);
        }
        self.height = self.height.max(tip.height);
    }
}

/// This validator's limit, and the latest limits reported by its peers.
pub(super) struct MonotonicClock {
    own: Limit,
    others: BTreeMap<NodeId, Limit>,
}

impl MonotonicClock {
    /// Starts at the time of the tip, so a period in which all validators were down does not count.
    pub(super) fn new(tip: &Tip, now: Instant) -> MonotonicClock {
        MonotonicClock { own: Limit { height: tip.height, ms: tip.clock_ms(), since: now }, others: BTreeMap::new() }
    }

    pub(super) fn report(&self, now: Instant) -> LimitReport {
        LimitReport { height: self.own.height, limit_ms: self.own.at(now) }
    }

    /// Raises the limit to a time that an honest validator's limit has reached.
    pub(super) fn raise_to(&mut self, ms: u64, now: Instant) {
        if ms > self.own.at(now) {
            (self.own.ms, self.own.since) = (ms, now);
        }
    }

    /// Accounts for a decided block, or for a snapshot.
    pub(super) fn decided(&mut self, tip: &Tip, config: &ClusterConfig, now: Instant) {
        // The blocks that a snapshot skips may have lowered the limits.
        if tip.height != self.own.height + 1 || tip.monotonic_ms.is_none() {
            *self = MonotonicClock::new(tip, now);
        }
        self.others.retain(|node, _| config.is_validator(*node));
        self.others.values_mut().chain([&mut self.own]).for_each(|limit| limit.lower_for(tip, now));
        self.raise_to(tip.clock_ms(), now);
    }

    /// Accepts a validator's report, and follows the highest limit that an honest validator has certainly reached.
    pub(super) fn received(&mut self, from: NodeId, report: LimitReport, config: &ClusterConfig, now: Instant) {
        // Blocks that the sender is missing may have lowered this node's limit.
        let is_behind = report.height < self.own.height;
        let ms = if is_behind { report.limit_ms.min(self.own.at(now)) } else { report.limit_ms };
        self.others.insert(from, Limit { height: report.height, ms, since: now });
        if let Some(reached) = self.highest_first(now).get(config.tolerance()) {
            self.raise_to(*reached, now);
        }
    }

    /// Returns a monotonic time for a new block that a quorum accepts immediately, or `None` below format level 4.
    pub(super) fn next(&self, tip: &Tip, config: &ClusterConfig, now: Instant) -> Option<u64> {
        let parent_ms = tip.monotonic_ms?;
        let limit = self.highest_first(now).into_iter().take(config.quorum()).fold(self.own.at(now), u64::min);
        Some(limit.saturating_sub(MARGIN_MS).clamp(parent_ms, parent_ms + ELAPSED_MS_MAX))
    }

    fn highest_first(&self, now: Instant) -> Vec<u64> {
        let mut limits: Vec<u64> = self.others.values().chain([&self.own]).map(|limit| limit.at(now)).collect();
        limits.sort_unstable_by(|a, b| b.cmp(a));
        limits
    }
}
