//! Voting statistics: participation at recent heights, failed rounds and decision latency. They are local observations
//! for display and do not affect consensus.

use mareedb_ipc::Histogram;
use mareedb_ipc::wire::NodeId;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

/// Number of heights retained.
pub(super) const HEIGHTS: u64 = 100;
/// Number of further heights after which a vote counts as missed. The last votes normally arrive after the decision.
const LATE_HEIGHTS: u64 = 2;

/// The interval between height samples, and the number of samples retained. A lag beyond that window is underestimated.
const SAMPLE_MS: u64 = 20;
const SAMPLES_MAX: usize = 4096;

#[derive(Default)]
struct Height {
    voters: BTreeSet<NodeId>,
    /// Whether this node took part in the height. It has not seen the votes for a block that it fetched.
    is_counted: bool,
}

#[derive(Default)]
pub(super) struct VoteStats {
    heights: BTreeMap<u64, Height>,
    /// The number of heights at which each validator missed its vote since this process started.
    pub(super) missed: BTreeMap<NodeId, u64>,
    pub(super) rounds_failed: u64,
    pub(super) blocks: u64,
    pub(super) commands: u64,
    /// The latency from the start of a height to its decision.
    pub(super) decisions: Histogram,
    /// Sampled heights with their decision times, used to estimate the lag of peers.
    times: VecDeque<(u64, u64)>,
    /// The round in which the last block was decided.
    pub(super) last_round: u32,
}

impl VoteStats {
    /// Records a vote. `tip` is the height of the last block.
    pub(super) fn record_vote(&mut self, node: NodeId, height: u64, tip: u64) {
        if (tip.saturating_sub(HEIGHTS)..=tip + 1).contains(&height) {
            self.heights.entry(height).or_default().voters.insert(node);
        }
    }

    /// Records a decision. `elapsed` is the time that this node spent on the height, if it took part.
    pub(super) fn record_decision(
        &mut self,
        (height, round): (u64, u32),
        commands: u64,
        elapsed: Option<Duration>,
        validators: impl Iterator<Item = NodeId>,
    ) {
        self.blocks += 1;
        self.commands += commands;
        self.last_round = round;
        self.rounds_failed += u64::from(round);
        if let Some(elapsed) = elapsed {
            self.decisions.record(elapsed);
            self.heights.entry(height).or_default().is_counted = true;
        }
        if let Some(settled) = self.heights.get(&height.saturating_sub(LATE_HEIGHTS)).filter(|it| it.is_counted) {
            for node in validators.filter(|node| !settled.voters.contains(node)) {
                *self.missed.entry(node).or_default() += 1;
            }
        }
        while self.heights.first_key_value().is_some_and(|(first, _)| first + HEIGHTS <= height) {
            self.heights.pop_first();
        }
    }

    /// Records when a height was reached.
    pub(super) fn record_height(&mut self, height: u64, now: u64) {
        if self.times.back().is_none_or(|(_, at)| now >= at + SAMPLE_MS) {
            self.times.push_back((height, now));
        }
        if self.times.len() > SAMPLES_MAX {
            self.times.pop_front();
        }
    }

    /// Returns the approximate time at which this node reached `height`, or `None` if no sample covers it yet.
    pub(super) fn reached_at(&self, height: u64) -> Option<u64> {
        let later = self.times.partition_point(|(sampled, _)| *sampled < height);
        self.times.get(later).map(|(_, at)| *at)
    }

    /// Returns whether `node` voted at each height that this node took part in, newest first.
    pub(super) fn participation(&self, node: NodeId) -> impl Iterator<Item = bool> + Clone {
        let counted = self.heights.values().rev().filter(|height| height.is_counted);
        counted.map(move |height| height.voters.contains(&node))
    }
}
