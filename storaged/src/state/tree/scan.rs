//! Scans current versions in key order, and records long runs of tombstones so that later scans can skip them
//! ([`deleted_ranges`]).

use super::{Pin, deleted_ranges};
use crate::state::engine::{Pair, Pairs};
use crate::state::error::StoreError;
use crate::state::keys::is_long_tree_key;
use mareedb_ipc::world::now;
use nix::time::{ClockId, clock_gettime};
use std::ops::Bound;
use std::time::{Duration, Instant};

impl Pin {
    /// Returns the current versions from `from` to `to` as they are stored.
    /// Long runs of tombstones are scanned only once.
    pub(crate) fn current_range(&self, from: Vec<u8>, to: Bound<Vec<u8>>) -> CurrentRange<'_> {
        let scan = self.tree.gaps.lock().begin(self.seqno());
        let mut range = CurrentRange {
            pin: self,
            end: match to {
                Bound::Excluded(end) => Some(end),
                Bound::Included(last) => Some([&last[..], &[0]].concat()),
                Bound::Unbounded => None,
            },
            pairs: None,
            gap_end: None,
            empty_from: Vec::new(),
            stopwatch: scan.is_some().then(Stopwatch::start),
            scan,
        };
        range.seek(from);
        range
    }
}

/// The iterator returned by [`Pin::current_range`].
pub(crate) struct CurrentRange<'a> {
    pin: &'a Pin,
    /// The exclusive end of the range, or `None` if it is unbounded.
    end: Option<Vec<u8>>,
    /// The pairs up to the next gap, or to the end.
    pairs: Option<Pairs<'a>>,
    /// The exclusive end of the next gap.
    gap_end: Option<Vec<u8>>,
    /// The start of the empty range that precedes the next pair.
    empty_from: Vec<u8>,
    /// The scan's registration, or `None` if it must not record gaps.
    scan: Option<deleted_ranges::Scan>,
    stopwatch: Option<Stopwatch>,
}

impl CurrentRange<'_> {
    /// Continues the scan at `from`.
    fn seek(&mut self, from: Vec<u8>) {
        let seqno = self.pin.seqno();
        let (from, gap) = {
            let gaps = self.pin.tree.gaps.lock();
            let from = gaps.skip(&from, seqno).unwrap_or(from);
            let gap = gaps.next(&from, seqno);
            (from, gap)
        };
        // A gap may extend past the end of the range, and the engine does not accept inverted bounds.
        if self.end.as_ref().is_some_and(|end| *end <= from) {
            return;
        }
        let (to, gap_end) = match (gap, &self.end) {
            (Some((begin, gap_end)), end) if end.as_ref().is_none_or(|end| begin < *end) => {
                (Bound::Excluded(begin), Some(gap_end))
            }
            (_, Some(end)) => (Bound::Excluded(end.clone()), None),
            (_, None) => (Bound::Unbounded, None),
        };
        self.gap_end = gap_end;
        self.empty_from.clone_from(&from);
        self.pairs = Some(self.pin.stored().range(Bound::Included(from), to));
    }

    /// Records the empty range up to `to` as a gap if it contained many tombstones.
    fn record_gap(&mut self, to: &[u8]) {
        let (Some(scan), Some(stopwatch)) = (&self.scan, &mut self.stopwatch) else {
            return;
        };
        let cost = stopwatch.lap();
        if cost >= deleted_ranges::GAP_COST_MIN && !is_long_tree_key(&self.empty_from) && !is_long_tree_key(to) {
            let mut gaps = self.pin.tree.gaps.lock();
            gaps.add(scan, self.pin.seqno(), (&self.empty_from, to), cost);
        }
    }
}

impl Iterator for CurrentRange<'_> {
    type Item = Result<Pair, StoreError>;

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            let pair = self.pairs.as_mut()?.next();
            if let Some(pair) = pair {
                match &pair {
                    Ok((key, _)) => {
                        self.record_gap(key);
                        self.empty_from.clone_from(key);
                        self.empty_from.push(0);
                    }
                    // SM-12: an unreadable range may contain keys, so stop recording gaps.
                    Err(_) => self.stopwatch = None,
                }
                return Some(pair);
            }
            self.pairs = None;
            let gap_end = self.gap_end.take();
            if let Some(to) = gap_end.clone().or_else(|| self.end.clone()) {
                self.record_gap(&to);
            }
            self.seek(gap_end?);
        }
    }
}

impl Drop for CurrentRange<'_> {
    fn drop(&mut self) {
        if self.scan.is_some() {
            self.pin.tree.gaps.lock().end();
        }
    }
}

/// Measures this thread's CPU time, so that time spent descheduled is not mistaken for tombstones.
///
/// Reading the CPU time costs a system call, so it is done only after long laps, and the result may include earlier
/// short laps.
struct Stopwatch {
    lap: Instant,
    cpu_time: Duration,
}

impl Stopwatch {
    fn start() -> Stopwatch {
        Stopwatch { lap: now(), cpu_time: thread_time() }
    }

    /// Returns the cost of this lap, which is at most the time since the previous lap or the start.
    fn lap(&mut self) -> Duration {
        let now = now();
        let elapsed = now.saturating_duration_since(std::mem::replace(&mut self.lap, now));
        if elapsed < deleted_ranges::GAP_COST_MIN {
            return elapsed;
        }
        let cpu_time = thread_time();
        let elapsed = elapsed.min(cpu_time.saturating_sub(self.cpu_time));
        self.cpu_time = cpu_time;
        elapsed
    }
}

/// Returns the CPU time of this thread.
fn thread_time() -> Duration {
    let time = clock_gettime(ClockId::CLOCK_THREAD_CPUTIME_ID);
    time.map_or(Duration::MAX, Duration::from)
}

#[cfg(test)]
mod tests {
    use super::super::{Tree, after_prefix};
    use crate::hangs::steps_of;
    use bytes::Bytes;
    use lsm_tree::Cache;
    use std::sync::Arc;

    /// SUP-4: otherwise a large command would count as spinning.
    #[test]
    fn writes_gets_and_scans_of_tombstones_report_progress_for_each_key() {
        let dir = tempfile::tempdir().unwrap();
        let tree = Tree::create(&dir.path().join("tree"), Arc::new(Cache::with_capacity_bytes(1 << 20))).unwrap();
        let keys = || (0..100).map(|number| vec![b'd', number]);
        assert!(steps_of(|| _ = tree.write(keys().map(|key| (key, None))).publish()) >= 100);
        let pin = tree.pin();
        assert!(steps_of(|| assert!(keys().all(|key| pin.get(&key).unwrap().is_none()))) >= 100);
        assert!(steps_of(|| assert_eq!(pin.current_range(b"d".to_vec(), after_prefix(b"d")).count(), 0)) >= 100);
    }

    /// Models a queue in which a long-running job precedes the finished ones.
    #[test]
    fn tombstones_after_a_live_key_are_scanned_once() {
        let dir = tempfile::tempdir().unwrap();
        let cache = Arc::new(Cache::with_capacity_bytes(1 << 20));
        let tree = Tree::create(&dir.path().join("tree"), cache).unwrap();
        let write = |keys: &[&[u8]], value: Option<&'static [u8]>| {
            let value = value.map(Bytes::from_static);
            let changes = keys.iter().map(|key| (key.to_vec(), value.clone()));
            tree.write(changes).publish();
        };
        write(&[b"da", b"db", b"dc", b"dd", b"de"], Some(b"job"));
        write(&[b"db", b"dc", b"dd"], None);
        let read = || -> Vec<Vec<u8>> {
            let pin = tree.pin();
            let range = pin.current_range(b"d".to_vec(), after_prefix(b"d"));
            range.map(|pair| pair.unwrap().0).collect()
        };
        let skipped = || tree.gaps.lock().skip(b"db", u64::MAX);
        assert_eq!(skipped(), None);
        assert_eq!(read(), [b"da", b"de"]);
        assert_eq!(skipped(), Some(b"de".to_vec()));
        assert_eq!(read(), [b"da", b"de"]);
        // A requeued job lands in the middle of the gap.
        write(&[b"dc"], Some(b"job"));
        assert_eq!(read(), [b"da", b"dc", b"de"]);
    }
}
