//! Remembers how many keys there are in parts of the etcd key space. Every page of a list reports the number of
//! remaining keys, and scanning them each time would make the list quadratic.
//!
//! A count divides what it scans into buckets, which writes then keep up to date. A list of the most recent creations
//! and deletions converts them to a slightly older revision. Still older revisions get buckets of their own.
//!
//! Invariant SM-14: a bucket has the number of keys that a scan of its range would find.

use bytes::Bytes;
use mareedb_ipc::wire::Revision;
use mareedb_planted::planted;
use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound::{Excluded, Included, Unbounded};

/// The number of keys in a new bucket. A bucket is forgotten when it becomes empty or four times as large.
pub(super) const BUCKET_KEYS: i64 = if cfg!(test) { 3 } else { 256 };
/// Maximum memory for the buckets of one revision.
const BUCKETS_BYTES_MAX: usize = if cfg!(test) { 1 << 10 } else { 4 << 20 };
const RECENT_BYTES_MAX: usize = if cfg!(test) { 1 << 10 } else { 1 << 20 };
/// The number of old revisions that have buckets.
const OLD_REVISIONS_MAX: usize = 4;
const OVERHEAD_BYTES: usize = 96;

/// A revision, a key, and 1 if the revision created the key or -1 if it deleted it.
pub(crate) type Delta = (Revision, Bytes, i64);

/// Ranges that do not overlap, by their start, each with its exclusive end and its number of keys.
#[derive(Default)]
struct Buckets {
    ranges: BTreeMap<Bytes, (Bytes, i64)>,
    bytes: usize,
    /// How often neighbours have been combined.
    doublings: u32,
}

impl Buckets {
    fn insert(&mut self, start: &[u8], end: &[u8], count: i64) {
        if self.bytes > BUCKETS_BYTES_MAX {
            self.coarsen();
        }
        let last = self.ranges.range::<[u8], _>((Unbounded, Excluded(end))).next_back();
        if last.is_none_or(|(_, (last_end, _))| **last_end <= *start) {
            self.bytes += start.len() + end.len() + OVERHEAD_BYTES;
            self.ranges.insert(Bytes::copy_from_slice(start), (Bytes::copy_from_slice(end), count));
        }
    }

    /// Combines adjacent buckets in pairs, and forgets those without a neighbour.
    fn coarsen(&mut self) {
        let mut ranges = std::mem::take(&mut self.ranges).into_iter().peekable();
        (self.bytes, self.doublings) = (0, (self.doublings + 1).min(8));
        while let Some((start, (middle, first))) = ranges.next() {
            if let Some((_, (end, second))) = ranges.next_if(|(next, _)| *next == middle) {
                self.bytes += start.len() + end.len() + OVERHEAD_BYTES;
                self.ranges.insert(start, (end, first + second));
            }
        }
    }

    fn adjust(&mut self, key: &[u8], delta: i64) {
        let last = self.ranges.range_mut::<[u8], _>((Unbounded, Included(key))).next_back();
        let Some((start, (end, count))) = last.filter(|(_, (end, _))| *key < **end) else { return };
        *count += delta;
        if !(1..(4 * BUCKET_KEYS) << self.doublings).contains(count) {
            self.bytes -= start.len() + end.len() + OVERHEAD_BYTES;
            let start = start.clone();
            self.ranges.remove(&start);
        }
    }
}

/// The known part at the start of a range.
pub(super) struct Known {
    pub(super) count: i64,
    /// The start of the rest, which must be scanned.
    pub(super) end: Bytes,
    /// The start of the next bucket within the range, at which the scan can stop.
    pub(super) next_bucket: Option<Bytes>,
}

/// The remembered counts of a replica.
#[derive(Default)]
pub(crate) struct KeyCounts {
    newest: Buckets,
    /// All creations and deletions after `since`, oldest first.
    recent: VecDeque<Delta>,
    recent_bytes: usize,
    since: Revision,
    old: VecDeque<(Revision, Buckets)>,
}

impl KeyCounts {
    /// Starts without any knowledge, at the newest revision.
    pub(crate) fn new(since: Revision) -> KeyCounts {
        KeyCounts { since, ..KeyCounts::default() }
    }

    /// Records the effect of a batch, before any reader can see it.
    pub(crate) fn apply(&mut self, deltas: Vec<Delta>) {
        for delta in deltas {
            planted!(CountsMissDeletion if delta.2 <= 0 => continue);
            self.newest.adjust(&delta.1, delta.2);
            self.recent_bytes += delta.1.len() + OVERHEAD_BYTES;
            self.recent.push_back(delta);
            while self.recent_bytes > RECENT_BYTES_MAX
                && let Some((revision, key, _)) = self.recent.pop_front()
            {
                (self.since, self.recent_bytes) = (revision, self.recent_bytes - key.len() - OVERHEAD_BYTES);
            }
        }
    }

    /// Returns how many more keys of `[start, end)` the buckets for revision `at` count than there were at that revision.
    fn surplus(&self, at: Revision, start: &[u8], end: &[u8]) -> i64 {
        let later = self.recent.iter().rev().take_while(|(revision, ..)| (self.since..*revision).contains(&at));
        later.filter(|(_, key, _)| (start..end).contains(&&key[..])).map(|(.., delta)| delta).sum()
    }

    /// Sums the consecutive buckets at the start of `[start, end)`. An empty `end` means no upper bound.
    pub(super) fn known(&self, at: Revision, start: &Bytes, end: &[u8]) -> Known {
        let old = || self.old.iter().find(|(revision, _)| *revision == at).map(|(_, buckets)| buckets);
        let buckets = if at >= self.since { Some(&self.newest) } else { old() };
        let ranges = buckets.into_iter().flat_map(|it| it.ranges.range(start.clone()..));
        let mut ranges = ranges.take_while(|(_, (own_end, _))| end.is_empty() || **own_end <= *end).peekable();
        let (mut reached, mut total) = (start, 0);
        while let Some((_, (own_end, count))) = ranges.next_if(|(own_start, _)| *own_start == reached) {
            (reached, total) = (own_end, total + count);
        }
        let count = if reached == start { 0 } else { total - self.surplus(at, start, reached) };
        Known { count, end: reached.clone(), next_bucket: ranges.next().map(|(start, _)| start.clone()) }
    }

    /// Remembers that `[start, end)` had `count` keys at revision `at`.
    pub(super) fn remember(&mut self, at: Revision, start: &[u8], end: &[u8], count: i64) {
        if at >= self.since {
            return self.newest.insert(start, end, count + self.surplus(at, start, end));
        }
        let index = self.old.iter().position(|(revision, _)| *revision == at).unwrap_or_else(|| {
            self.old.truncate(OLD_REVISIONS_MAX - 1);
            self.old.push_front((at, Buckets::default()));
            0
        });
        self.old[index].1.insert(start, end, count);
    }
}
