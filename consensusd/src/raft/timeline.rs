//! Records when entries were appended, persisted, committed and applied. Each step is recorded once per batch of
//! entries and discarded soon after the entries are applied.

use crate::rt;
use mareedb_ipc::wire::ReplicaId;
use mareedb_ipc::{Histogram, HistogramSnapshot};
use parking_lot::Mutex;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The number of apply rounds for which timestamps are retained. Outcomes of older rounds have already been sent.
const ROUNDS_MAX: usize = 32;
/// The maximum number of marks per step, regardless of the backlog.
const MARKS_MAX: usize = 4096;

/// The completion times of one step. Each mark covers the entries up to its index.
#[derive(Default)]
struct Marks {
    marks: VecDeque<(u64, Instant)>,
    /// The highest index whose mark has been discarded.
    discarded: Option<u64>,
}

impl Marks {
    fn add(&mut self, upto: u64, at: Instant) {
        if self.marks.back().is_some_and(|(last, _)| *last >= upto) {
            return;
        }
        if self.marks.len() == MARKS_MAX {
            self.discarded = self.marks.pop_front().map(|(upto, _)| upto);
        }
        self.marks.push_back((upto, at));
    }

    /// Returns the mark that covers `index`: the last index of its batch, and when the batch completed the step.
    fn get(&self, index: u64) -> Option<(u64, Instant)> {
        if self.discarded.is_some_and(|discarded| index <= discarded) {
            return None;
        }
        let at = self.marks.partition_point(|(upto, _)| *upto < index);
        self.marks.get(at).copied()
    }

    fn discard(&mut self, upto: u64) {
        while self.marks.front().is_some_and(|(last, _)| *last <= upto) {
            self.discarded = self.marks.pop_front().map(|(upto, _)| upto);
        }
    }
}

#[derive(Default)]
struct Follower {
    acknowledged: Marks,
    append_latencies: Histogram,
}

#[derive(Default)]
struct Inner {
    logged: Marks,
    durable: Marks,
    committed: Marks,
    applied: Marks,
    followers: BTreeMap<ReplicaId, Follower>,
}

/// The timestamps of a log's replication steps. Clones share the same state.
#[derive(Clone, Default)]
pub struct Timeline(Arc<Mutex<Inner>>);

/// The times at which an entry completed each step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Times {
    /// When the entry was appended to the log, before it was persisted.
    pub logged: Instant,
    /// When a quorum had persisted the entry.
    pub committed: Instant,
    /// When the entry was applied and its outcome was known.
    pub applied: Instant,
    /// The index of the last entry with the same times.
    pub upto: u64,
}

impl Timeline {
    /// Records that the entries up to `upto` have been appended, but not yet persisted.
    pub fn logged(&self, upto: u64) {
        self.0.lock().logged.add(upto, rt::now());
    }

    /// Records that the entries after `last` have been truncated.
    pub fn truncated(&self, last: Option<u64>) {
        let mut inner = self.0.lock();
        let inner = &mut *inner;
        let followers = inner.followers.values_mut();
        let followers = followers.map(|follower| &mut follower.acknowledged);
        for marks in [&mut inner.logged, &mut inner.durable].into_iter().chain(followers) {
            while marks.marks.back().map(|(upto, _)| *upto) > last {
                marks.marks.pop_back();
            }
        }
    }

    /// Records that this replica has persisted the entries up to `upto`.
    pub fn durable(&self, upto: u64) {
        self.0.lock().durable.add(upto, rt::now());
    }

    /// Records that the entries up to `upto` are committed.
    pub fn committed(&self, upto: u64) {
        self.0.lock().committed.add(upto, rt::now());
    }

    /// Records that the entries up to `upto` are applied.
    pub fn applied(&self, upto: u64) {
        let mut inner = self.0.lock();
        inner.applied.add(upto, rt::now());
        if inner.applied.marks.len() <= ROUNDS_MAX {
            return;
        }
        let Some((discarded, _)) = inner.applied.marks.front().copied() else {
            return;
        };
        let inner = &mut *inner;
        let own = [&mut inner.logged, &mut inner.durable, &mut inner.committed, &mut inner.applied];
        let followers = inner.followers.values_mut();
        let all = own.into_iter().chain(followers.map(|follower| &mut follower.acknowledged));
        all.for_each(|marks| marks.discard(discarded));
    }

    /// Records that a follower acknowledged, at time `at`, that it has persisted the entries up to `upto`. `elapsed` is
    /// the latency of the request, if it contained entries.
    pub fn acknowledged(&self, by: ReplicaId, upto: u64, at: Instant, elapsed: Option<Duration>) {
        let mut inner = self.0.lock();
        let follower = inner.followers.entry(by).or_default();
        follower.acknowledged.add(upto, at);
        if let Some(elapsed) = elapsed {
            follower.append_latencies.record(elapsed);
        }
    }

    /// Returns the times of an applied entry, or `None` if any of them is unknown.
    pub fn times(&self, index: u64) -> Option<Times> {
        let inner = self.0.lock();
        let (logged, committed) = (inner.logged.get(index)?, inner.committed.get(index)?);
        let applied = inner.applied.get(index)?;
        Some(Times {
            logged: logged.1,
            committed: committed.1,
            applied: applied.1,
            upto: logged.0.min(committed.0).min(applied.0),
        })
    }

    /// Returns the replicas that had persisted the entry at `index` by `until`, with their times, fastest first. `own`
    /// is the local replica.
    pub fn persisted_by(&self, own: ReplicaId, index: u64, until: Instant) -> Vec<(ReplicaId, Instant)> {
        let inner = self.0.lock();
        let followers = inner.followers.iter();
        let all = followers.map(|(replica, follower)| (*replica, &follower.acknowledged));
        let mut disks: Vec<(ReplicaId, Instant)> = all
            .chain([(own, &inner.durable)])
            .filter_map(|(replica, marks)| Some((replica, marks.get(index)?.1)))
            .filter(|(_, at)| *at <= until)
            .collect();
        disks.sort_unstable_by_key(|(_, at)| *at);
        disks
    }

    /// Returns each follower's append latencies, which include the disk write and the network round trip.
    pub fn append_latencies(&self) -> Vec<(ReplicaId, HistogramSnapshot)> {
        let inner = self.0.lock();
        let followers = inner.followers.iter();
        followers.map(|(replica, follower)| (*replica, follower.append_latencies.snapshot())).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mark_covers_the_entries_since_the_previous_mark() {
        let started = rt::now();
        let at = |ms| started + Duration::from_millis(ms);
        let mut marks = Marks::default();
        for (upto, ms) in [(5, 1), (9, 2), (9, 3), (7, 4), (10, 5)] {
            marks.add(upto, at(ms));
        }
        let found = [1, 5, 6, 9, 10].map(|index| marks.get(index));
        assert_eq!(found, [(5, 1), (5, 1), (9, 2), (9, 2), (10, 5)].map(|(upto, ms)| Some((upto, at(ms)))));
        assert_eq!(marks.get(11), None);
        marks.discard(8);
        assert_eq!((marks.get(5), marks.get(6)), (None, Some((9, at(2)))));
    }

    #[test]
    fn marks_are_discarded_soon_after_apply() {
        let timeline = Timeline::default();
        for index in 1..1000 {
            timeline.logged(index);
            timeline.durable(index);
            timeline.committed(index);
            timeline.applied(index);
        }
        let of = |index| timeline.times(index).map(|times| times.upto);
        assert_eq!((of(999), of(980), of(900)), (Some(999), Some(980), None));
        let inner = timeline.0.lock();
        let marks = [&inner.logged, &inner.durable, &inner.committed];
        assert!(marks.iter().all(|marks| marks.marks.len() <= ROUNDS_MAX));
    }

    #[test]
    fn entries_that_replace_others_have_times_of_their_own() {
        let timeline = Timeline::default();
        timeline.logged(9);
        let before = rt::now();
        timeline.truncated(Some(4));
        timeline.logged(6);
        timeline.committed(6);
        timeline.applied(6);
        let times = timeline.times(5).expect("all steps are known");
        assert!(times.logged >= before && times.upto == 6);
    }

    /// A leader without a quorum loses its last entries and is later re-elected.
    #[test]
    fn truncation_discards_follower_acknowledgements() {
        let timeline = Timeline::default();
        let (own, near) = (ReplicaId(1), ReplicaId(2));
        timeline.acknowledged(near, 9, rt::now(), None);
        timeline.truncated(Some(4));
        let again = rt::now();
        timeline.acknowledged(near, 6, again, None);
        assert_eq!(timeline.persisted_by(own, 6, again), [(near, again)]);
    }

    #[test]
    fn replicas_are_ordered_by_persistence_time() {
        let timeline = Timeline::default();
        let (own, near, far) = (ReplicaId(1), ReplicaId(2), ReplicaId(3));
        timeline.logged(1);
        timeline.acknowledged(near, 1, rt::now(), Some(Duration::from_millis(1)));
        timeline.durable(1);
        let until = rt::now();
        let late = until + Duration::from_millis(9);
        timeline.acknowledged(far, 1, late, None);
        let disks = timeline.persisted_by(own, 1, until);
        let replicas: Vec<ReplicaId> = disks.iter().map(|(replica, _)| *replica).collect();
        assert_eq!(replicas, [near, own]);
        let counts = timeline.append_latencies();
        let counts: Vec<u64> = counts.iter().map(|(_, histogram)| histogram.count()).collect();
        assert_eq!(counts, [1, 0]);
    }
}
