//! Lock-free duration histograms for status pages and `/metrics`.

use crate::status_page::CELL_BYTES_MAX;
use serde::{Deserialize, Serialize};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// Upper bound of the first bucket, in microseconds.
const FIRST_BOUND_US: u64 = 50;
/// Number of buckets per doubling of the duration. Each bound is 19 % above the previous one.
const BUCKETS_PER_DOUBLING: usize = 4;
/// Number of doublings from the first bound to the last.
const DOUBLINGS: usize = 17;
/// 2^(n/4) in billionths.
const QUARTERS: [u64; BUCKETS_PER_DOUBLING] = [1_000_000_000, 1_189_207_115, 1_414_213_562, 1_681_792_830];

/// Upper bounds of the buckets, in microseconds. Bound n is 50 us * 2^(n/4), up to 6.5536 s. An overflow bucket counts
/// longer durations.
pub const BOUNDS_US: [u64; DOUBLINGS * BUCKETS_PER_DOUBLING + 1] = {
    let mut bounds = [0; DOUBLINGS * BUCKETS_PER_DOUBLING + 1];
    let mut n = 0;
    while n < bounds.len() {
        bounds[n] = (FIRST_BOUND_US << (n / BUCKETS_PER_DOUBLING)) * QUARTERS[n % BUCKETS_PER_DOUBLING] / QUARTERS[0];
        n += 1;
    }
    bounds
};
const BUCKETS: usize = BOUNDS_US.len() + 1;
// A snapshot must fit into a status page cell. Each count, the sum and the length prefix need up to ten bytes.
const _: () = assert!((BUCKETS + 2) * 10 <= CELL_BYTES_MAX);

/// Returns the index of the first bucket whose bound is at least `us`.
fn bucket_of(us: u64) -> usize {
    // Avoid a search by computing how many doublings of the first bound stay below `us`.
    let Some(doublings) = (us.saturating_sub(1) / FIRST_BOUND_US).checked_ilog2() else {
        return 0;
    };
    let at = doublings as usize * BUCKETS_PER_DOUBLING;
    match BOUNDS_US.get(at + 1..at + BUCKETS_PER_DOUBLING) {
        Some(bounds) => at + 1 + bounds.iter().map(|end| usize::from(*end < us)).sum::<usize>(),
        None => BUCKETS - 1,
    }
}

/// A thread-safe histogram of durations.
#[derive(Debug)]
pub struct Histogram {
    buckets: [AtomicU64; BUCKETS],
    sum_us: AtomicU64,
}

impl Default for Histogram {
    fn default() -> Histogram {
        Histogram { buckets: [const { AtomicU64::new(0) }; BUCKETS], sum_us: AtomicU64::new(0) }
    }
}

/// A snapshot of a [`Histogram`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HistogramSnapshot {
    /// The non-cumulative count for each bucket of [`BOUNDS_US`]. An empty vector means that nothing was recorded.
    pub buckets: Vec<u64>,
    /// Sum of all durations, in microseconds.
    pub sum_us: u64,
}

impl Histogram {
    /// Records a duration.
    pub fn record(&self, duration: Duration) {
        self.record_us(u64::try_from(duration.as_micros()).unwrap_or(u64::MAX));
    }

    /// Records a duration given in microseconds.
    pub fn record_us(&self, us: u64) {
        self.buckets[bucket_of(us)].fetch_add(1, Ordering::Relaxed);
        self.sum_us.fetch_add(us, Ordering::Relaxed);
    }

    /// Returns a snapshot of the current counts.
    pub fn snapshot(&self) -> HistogramSnapshot {
        HistogramSnapshot {
            buckets: self.buckets.iter().map(|bucket| bucket.load(Ordering::Relaxed)).collect(),
            sum_us: self.sum_us.load(Ordering::Relaxed),
        }
    }
}

impl HistogramSnapshot {
    /// Returns the total number of recorded durations.
    pub fn count(&self) -> u64 {
        self.buckets.iter().sum()
    }

    /// Returns the number of durations of at most `us`, which must be one of [`BOUNDS_US`].
    pub fn count_up_to(&self, us: u64) -> u64 {
        let buckets = self.buckets.iter().zip(&BOUNDS_US);
        let within = buckets.take_while(|(_, bound)| **bound <= us);
        within.map(|(count, _)| count).sum()
    }

    /// Merges another snapshot into this one.
    pub fn add(&mut self, other: &HistogramSnapshot) {
        let buckets = self.buckets.len().max(other.buckets.len());
        self.buckets.resize(buckets, 0);
        for (sum, count) in self.buckets.iter_mut().zip(&other.buckets) {
            *sum += count;
        }
        self.sum_us = self.sum_us.wrapping_add(other.sum_us);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bucket_upper_bounds_are_inclusive() {
        assert_eq!(BOUNDS_US[..6], [50, 59, 70, 84, 100, 118]);
        assert_eq!(BOUNDS_US.last(), Some(&6_553_600));
        for (at, bound) in BOUNDS_US.into_iter().enumerate() {
            assert_eq!((bucket_of(bound), bucket_of(bound + 1)), (at, at + 1));
        }
        assert_eq!((bucket_of(0), bucket_of(u64::MAX)), (0, BUCKETS - 1));
    }

    #[test]
    fn counts_add_up() {
        let histogram = Histogram::default();
        for us in [0, 50, 51, 100, 7_000_000] {
            histogram.record(Duration::from_micros(us));
        }
        let mut snapshot = histogram.snapshot();
        assert_eq!(snapshot.buckets[..5], [2, 1, 0, 0, 1]);
        assert_eq!((snapshot.count(), snapshot.sum_us), (5, 7_000_201));
        assert_eq!([50, 100, 6_553_600].map(|us| snapshot.count_up_to(us)), [2, 4, 4]);
        let mut sum = HistogramSnapshot::default();
        sum.add(&snapshot);
        assert_eq!(sum, snapshot);
        snapshot.add(&sum);
        assert_eq!((snapshot.count(), snapshot.sum_us), (10, 14_000_402));
    }
}
