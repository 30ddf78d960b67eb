//! Tracks gaps, which are ranges whose keys have all been deleted, so that scans can skip them.
//!
//! The engine keeps a tombstone for each deleted key until compaction, and a range scan must iterate over all of them.
//! Queues suffer most: every consumer reads the first job, which follows the tombstones of all finished jobs. Those
//! tombstones may in turn follow a long-running job.
//!
//! Invariant SM-12: a gap contains no key that is visible at its sequence number or later. A write therefore splits
//! gaps before it becomes visible, and a scan that finds a gap accounts for concurrent writes.

use mareedb_planted::planted;
use std::collections::BTreeMap;
use std::ops::Bound;
use std::time::Duration;

/// Time between two keys of a scan that indicates many tombstones. Simulated time does not advance during a scan, so
/// the simulation records every gap.
pub(super) const GAP_COST_MIN: Duration =
    if cfg!(any(test, feature = "simulation")) { Duration::ZERO } else { Duration::from_micros(200) };
/// Maximum number of gaps. The least recently found one is evicted.
const GAPS_MAX: usize = 64;
/// Maximum size of the written keys tracked for open scans. Beyond it, those scans record no gaps.
const WRITTEN_BYTES_MAX: usize = 1 << 20;

/// The gaps of a tree.
#[derive(Debug, Default)]
pub(super) struct Gaps {
    /// Non-overlapping gaps by start key.
    gaps: BTreeMap<Vec<u8>, Gap>,
    /// The keys written since the oldest open scan started.
    written: Vec<Vec<u8>>,
    written_bytes: usize,
    /// The number of times that `written` has been cleared.
    cleared: u64,
    open_scans: usize,
    /// The sequence number of the last batch that has started.
    last_batch: u64,
    /// The total number of gaps found.
    found: u64,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Gap {
    /// The exclusive end of the gap.
    to: Vec<u8>,
    /// The sequence number of the pin that found the gap.
    seqno: u64,
    /// The order of discovery. The newest gap has the highest value.
    found: u64,
    /// The time that it took to scan the gap.
    cost: Duration,
}

/// An open scan, from [`Gaps::begin`] to [`Gaps::end`].
#[derive(Debug)]
pub(super) struct Scan {
    /// The length of `Gaps::written` when the scan started.
    since: usize,
    cleared: u64,
}

/// Returns the smallest key greater than `key`.
fn successor(key: &[u8]) -> Vec<u8> {
    [key, &[0]].concat()
}

impl Gaps {
    /// Registers the keys that a batch writes. Must be called before they become visible.
    pub(super) fn on_batch<'a>(&mut self, seqno: u64, keys: impl Iterator<Item = &'a Vec<u8>>) {
        self.last_batch = seqno;
        planted!(GapsKept => return);
        if self.gaps.is_empty() && self.open_scans == 0 {
            return;
        }
        for key in keys {
            if self.open_scans > 0 {
                self.written_bytes += key.len() + size_of::<Vec<u8>>();
                self.written.push(key.clone());
            }
            self.split(key);
        }
        if self.written_bytes > WRITTEN_BYTES_MAX {
            self.clear_written();
        }
    }

    fn clear_written(&mut self) {
        self.written = Vec::new();
        self.written_bytes = 0;
        self.cleared += 1;
    }

    fn split(&mut self, key: &[u8]) {
        let up_to_key = (Bound::Unbounded, Bound::Included(key));
        let Some((from, gap)) = self.gaps.range_mut::<[u8], _>(up_to_key).next_back() else {
            return;
        };
        if *key >= gap.to[..] {
            return;
        }
        // The tombstones could be on either side, so each gets half the cost. As a gap refills, its parts soon become
        // too cheap to track.
        gap.cost /= 2;
        let rest = gap.clone();
        if from[..] == *key || gap.cost < GAP_COST_MIN {
            let from = from.clone();
            self.gaps.remove(&from);
        } else {
            gap.to = key.to_vec();
        }
        if rest.cost >= GAP_COST_MIN {
            self.insert(successor(key), rest);
        }
    }

    fn insert(&mut self, from: Vec<u8>, gap: Gap) {
        if from >= gap.to {
            return;
        }
        self.gaps.insert(from, gap);
        if self.gaps.len() > GAPS_MAX {
            let oldest = self.gaps.iter().min_by_key(|(_, gap)| gap.found);
            if let Some(oldest) = oldest.map(|(from, _)| from.clone()) {
                self.gaps.remove(&oldest);
            }
        }
    }

    /// Returns the end of the gap that contains `from`, if a scan at `seqno` may skip it.
    pub(super) fn skip(&self, from: &[u8], seqno: u64) -> Option<Vec<u8>> {
        let up_to = (Bound::Unbounded, Bound::Included(from));
        let (_, gap) = self.gaps.range::<[u8], _>(up_to).next_back()?;
        (gap.seqno <= seqno && *from < gap.to[..]).then(|| gap.to.clone())
    }

    /// Returns the start and exclusive end of the next gap after `from` that is valid at `seqno`.
    pub(super) fn next(&self, from: &[u8], seqno: u64) -> Option<(Vec<u8>, Vec<u8>)> {
        let later = (Bound::Excluded(from), Bound::Unbounded);
        let mut gaps = self.gaps.range::<[u8], _>(later);
        let (begin, gap) = gaps.find(|(_, gap)| gap.seqno <= seqno)?;
        Some((begin.clone(), gap.to.clone()))
    }

    /// Registers a scan. Returns `None` if a batch has started since the pin, in which case the scan must not record
    /// gaps.
    pub(super) fn begin(&mut self, seqno: u64) -> Option<Scan> {
        if self.last_batch >= seqno {
            return None;
        }
        self.open_scans += 1;
        Some(Scan { since: self.written.len(), cleared: self.cleared })
    }

    /// Records that a scan at `seqno` spent `cost` on `[from, to)` and found no key.
    pub(super) fn add(&mut self, scan: &Scan, seqno: u64, (from, to): (&[u8], &[u8]), cost: Duration) {
        if scan.cleared != self.cleared {
            return;
        }
        let written = self.written[scan.since..].iter();
        let first = written.filter(|key| *from <= key[..] && key[..] < *to).min();
        let to = first.map_or(to, |first| first);
        if to <= from {
            return;
        }
        self.found += 1;
        let (mut from, mut gap) = (from.to_vec(), Gap { to: to.to_vec(), seqno, found: self.found, cost });
        // Coalesce overlapping and adjacent gaps.
        while let Some((begin, other)) = {
            let up_to_end = (Bound::Unbounded, Bound::Included(&gap.to[..]));
            let last = self.gaps.range::<[u8], _>(up_to_end).next_back();
            last.filter(|(_, other)| other.to >= from)
        } {
            let begin = begin.clone();
            gap.seqno = gap.seqno.max(other.seqno);
            gap.to = gap.to.max(other.to.clone());
            gap.cost += other.cost;
            self.gaps.remove(&begin);
            from = from.min(begin);
        }
        self.insert(from, gap);
    }

    /// Unregisters a scan.
    pub(super) fn end(&mut self) {
        self.open_scans -= 1;
        if self.open_scans == 0 && !self.written.is_empty() {
            self.clear_written();
        }
    }

    /// Returns the start and exclusive end of every gap.
    #[cfg(feature = "simulation")]
    pub(super) fn all(&self) -> Vec<(Vec<u8>, Vec<u8>)> {
        let gaps = self.gaps.iter();
        gaps.map(|(from, gap)| (from.clone(), gap.to.clone())).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn find(gaps: &mut Gaps, seqno: u64, from: &[u8], to: &[u8]) {
        let scan = gaps.begin(seqno).unwrap();
        gaps.add(&scan, seqno, (from, to), GAP_COST_MIN);
        gaps.end();
    }

    fn write(gaps: &mut Gaps, seqno: u64, keys: &[&[u8]]) {
        let keys: Vec<Vec<u8>> = keys.iter().map(|key| key.to_vec()).collect();
        gaps.on_batch(seqno, keys.iter());
    }

    #[test]
    fn a_scan_skips_gaps_found_by_earlier_scans() {
        let mut gaps = Gaps::default();
        find(&mut gaps, 5, b"a", b"m");
        assert_eq!(gaps.skip(b"a", 5), Some(b"m".to_vec()));
        assert_eq!(gaps.skip(b"c", 9), Some(b"m".to_vec()));
        assert_eq!(gaps.skip(b"a", 4), None, "an older pin may still see the deleted keys");
        assert_eq!(gaps.skip(b"m", 9), None);
        assert_eq!(gaps.next(b"A", 5), Some((b"a".to_vec(), b"m".to_vec())));
        assert_eq!(gaps.next(b"A", 4), None);
        assert_eq!(gaps.next(b"a", 5), None);
        // Adjacent gaps on either side are coalesced.
        find(&mut gaps, 7, b"m", b"p");
        find(&mut gaps, 6, b"Z", b"a");
        assert_eq!(gaps.skip(b"Z", 7), Some(b"p".to_vec()));
        assert_eq!(gaps.gaps.len(), 1);
        // A key separates this gap from the previous one.
        find(&mut gaps, 7, b"p\0", b"t");
        assert_eq!(gaps.skip(b"Z", 7), Some(b"p".to_vec()));
        find(&mut gaps, 7, b"F", b"z");
        assert_eq!((gaps.skip(b"F", 7), gaps.gaps.len()), (Some(b"z".to_vec()), 1));
    }

    #[test]
    fn sm_12_a_write_splits_known_gaps_and_those_of_open_scans() {
        let mut gaps = Gaps::default();
        find(&mut gaps, 5, b"a", b"m");
        let scan = gaps.begin(5).unwrap();
        write(&mut gaps, 5, &[b"h", b"f", b"z"]);
        assert_eq!(gaps.skip(b"a", 6), Some(b"f".to_vec()));
        assert_eq!(gaps.skip(b"f", 6), None);
        assert_eq!(gaps.skip(b"g", 6), Some(b"h".to_vec()));
        assert_eq!(gaps.skip(b"i", 6), Some(b"m".to_vec()));
        gaps.add(&scan, 5, (b"a", b"zz"), GAP_COST_MIN);
        assert_eq!(gaps.skip(b"a", 6), Some(b"f".to_vec()));
        gaps.add(&scan, 5, (b"m", b"zz"), GAP_COST_MIN);
        assert_eq!(gaps.skip(b"i", 6), Some(b"z".to_vec()));
        assert_eq!(gaps.skip(b"z", 6), None);
        gaps.end();
        assert!(gaps.begin(5).is_none(), "a batch may have started since the pin");
        write(&mut gaps, 6, &[b"a"]);
        assert_eq!(gaps.skip(b"a", 7), None);
        assert_eq!(gaps.skip(b"a\0", 7), Some(b"f".to_vec()));
    }

    #[test]
    fn gaps_and_tracked_writes_are_bounded() {
        let mut gaps = Gaps::default();
        let scan = gaps.begin(1).unwrap();
        let key = vec![b'b'; WRITTEN_BYTES_MAX / 2];
        for seqno in 1..=2 {
            gaps.on_batch(seqno, std::iter::once(&key));
        }
        assert!(gaps.written.is_empty());
        gaps.add(&scan, 1, (b"a", b"c"), GAP_COST_MIN);
        assert!(gaps.gaps.is_empty(), "the concurrent writes are no longer known");
        gaps.end();
        for key in 0..=u8::MAX {
            find(&mut gaps, 9, &[key, 1], &[key, 2]);
        }
        assert_eq!(gaps.gaps.len(), GAPS_MAX);
        assert!(gaps.skip(&[u8::MAX, 1], 9).is_some());
    }
}
