//! Counts what is shown of the votes: who has voted at the last heights, and how the heights went. It is this node's own observation, and
//! nothing is decided by it.

use mareedb_ipc::Histogram;
use mareedb_ipc::wire::NodeId;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

/// Heights that are kept.
pub(super) const HEIGHTS: u64 = 100;
/// A vote counts as missed when so many more heights are decided: the last ones come after the decision.
const LATE_HEIGHTS: u64 = 2;

/// Time between two samples of the height, and how many are kept. A longer lag looks smaller than it is.
const SAMPLE_MS: u64 = 20;
const SAMPLES_MAX: usize = 4096;

#[derive(Default)]
struct Height {
    voters: BTreeSet<NodeId>,
    /// Whether this node took part. Of a height that it has fetched it knows no votes.
    is_counted: bool,
}

#[derive(Default)]
pub(super) struct Tally {
    heights: BTreeMap<u64, Height>,
    /// Heights at which each validator has missed its vote, since this process started.
    pub(super) missed: BTreeMap<NodeId, u64>,
    pub(super) rounds_failed: u64,
    pub(super) blocks: u64,
    pub(super) commands: u64,
    /// From the start of a height to its decision.
    pub(super) decisions: Histogram,
    /// Some heights with when they were decided, for the lag of others.
    times: VecDeque<(u64, u64)>,
    /// The round that has decided the last block.
    pub(super) last_round: u32,
}

impl Tally {
    /// Notes a vote. `tip`: the height of the last block.
    pub(super) fn voted(&mut self, node: NodeId, height: u64, tip: u64) {
        if (tip.saturating_sub(HEIGHTS)..=tip + 1).contains(&height) {
            self.heights.entry(height).or_default().voters.insert(node);
        }
    }

    /// Notes a decision. `took`: how long this node has worked on it, if it has.
    pub(super) fn decided(
        &mut self,
        (height, round): (u64, u32),
        commands: u64,
        took: Option<Duration>,
        validators: impl Iterator<Item = NodeId>,
    ) {
        self.blocks += 1;
        self.commands += commands;
        self.last_round = round;
        self.rounds_failed += u64::from(round);
        if let Some(took) = took {
            self.decisions.record(took);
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

    /// Notes when a height was reached.
    pub(super) fn reached(&mut self, height: u64, now: u64) {
        if self.times.back().is_none_or(|(_, at)| now >= at + SAMPLE_MS) {
            self.times.push_back((height, now));
        }
        if self.times.len() > SAMPLES_MAX {
            self.times.pop_front();
        }
    }

    /// Since when this node has had a height, about; `None`: it has not, or only for a moment.
    pub(super) fn since(&self, height: u64) -> Option<u64> {
        let later = self.times.partition_point(|(sampled, _)| *sampled < height);
        self.times.get(later).map(|(_, at)| *at)
    }

    /// Whether a validator has voted at each height that this node took part in, the newest first.
    pub(super) fn of(&self, node: NodeId) -> impl Iterator<Item = bool> + Clone {
        let counted = self.heights.values().rev().filter(|height| height.is_counted);
        counted.map(move |height| height.voters.contains(&node))
    }
}
