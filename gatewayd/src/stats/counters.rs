//! Converts monotonic counters into samples, each of which holds the difference between two readings.

use crate::daemons::StatusPages;
use crate::router::Router;
use crate::telemetry::metrics::{DISK, READS, STEPS, WRITES};
use mareedb_api::{ErrorCode, v1};
use mareedb_ipc::{BOUNDS_US, Cell, HistogramSnapshot, SAMPLE_BYTES_MAX};
use prost::Message;

/// Error codes that count as server-side failures, in the order of `Sample.failures`.
pub(crate) const FAILURES: [ErrorCode; 5] = [
    ErrorCode::NoQuorum,
    ErrorCode::NotReady,
    ErrorCode::OutcomeUnknown,
    ErrorCode::Overloaded,
    ErrorCode::QuotaExceeded,
];

/// A snapshot of a node's counters.
#[derive(Clone, Debug, Default)]
pub(crate) struct Counters {
    pub(crate) reads: u64,
    pub(crate) writes: u64,
    /// Failed requests by error code, in the order of [`FAILURES`].
    pub(crate) failed: [u64; FAILURES.len()],
    pub(crate) write_times: HistogramSnapshot,
    pub(crate) read_times: HistogramSnapshot,
    pub(crate) steps: [HistogramSnapshot; STEPS],
}

impl Counters {
    /// Reads this node's current counters.
    pub(crate) fn now(router: &Router, status_pages: &StatusPages) -> Counters {
        let mut counters = Counters {
            write_times: router.metrics.writes(),
            read_times: router.metrics.reads(),
            steps: router.metrics.steps(router.is_bft()),
            ..Counters::default()
        };
        counters.steps[DISK] = status_pages.storage.read(Cell::LogWrites).unwrap_or_default();
        for ((operation, code), count) in router.metrics.requests() {
            if let Some(at) = FAILURES.iter().position(|one| one.as_str() == code) {
                counters.failed[at] += count;
            } else if code == "CANCELLED" {
                // Cancelled requests got no response and are not counted.
            } else if READS.contains(&operation) {
                counters.reads += count;
            } else if WRITES.contains(&operation) {
                counters.writes += count;
            }
        }
        counters
    }

    /// Returns the increase since `before`. A counter that has decreased was reset, so its whole value counts.
    pub(crate) fn since(&self, before: &Counters) -> Counters {
        let failed = std::array::from_fn(|at| increase(self.failed[at], before.failed[at]));
        let steps = std::array::from_fn(|at| counted_since(&self.steps[at], &before.steps[at]));
        Counters {
            reads: increase(self.reads, before.reads),
            writes: increase(self.writes, before.writes),
            failed,
            write_times: counted_since(&self.write_times, &before.write_times),
            read_times: counted_since(&self.read_times, &before.read_times),
            steps,
        }
    }

    /// Returns the p99 latency of each write step in microseconds, or 0 for a step without measurements.
    pub(crate) fn step_us(&self) -> Vec<u64> {
        let steps = self.steps.iter();
        steps.map(|step| quantile_us(step, 990)).collect()
    }

    /// Converts the counters to a sample, leaving its other fields at their defaults.
    pub(crate) fn sample(&self) -> v1::Sample {
        let counts = &self.write_times.buckets;
        let first = counts.iter().position(|count| *count > 0).unwrap_or(0);
        let last = counts.iter().rposition(|count| *count > 0);
        let write_counts = last.map_or_else(Vec::new, |last| counts[first..=last].to_vec());
        v1::Sample {
            reads: self.reads,
            writes: self.writes,
            failed: self.failed.iter().sum(),
            failures: if self.failed == [0; FAILURES.len()] { Vec::new() } else { self.failed.into() },
            first_bucket: u32::try_from(first).unwrap_or(0),
            write_counts,
            step_us: self.step_us(),
            disk_writes: self.steps[DISK].count(),
            ..v1::Sample::default()
        }
    }
}

/// Returns the upper bound, in microseconds, of the bucket that contains the `permille` quantile. Returns 0 for an
/// empty histogram.
pub(super) fn quantile_us(counted: &HistogramSnapshot, permille: u64) -> u64 {
    let wanted = counted.count().saturating_mul(permille).div_ceil(1_000);
    let mut sum = 0;
    let reached = counted.buckets.iter().position(|count| {
        sum += count;
        sum >= wanted
    });
    match reached.filter(|_| wanted > 0) {
        // The overflow bucket is reported as the largest bound.
        Some(at) => BOUNDS_US[at.min(BOUNDS_US.len() - 1)],
        None => 0,
    }
}

fn increase(now: u64, before: u64) -> u64 {
    now.checked_sub(before).unwrap_or(now)
}

fn counted_since(now: &HistogramSnapshot, before: &HistogramSnapshot) -> HistogramSnapshot {
    let was_reset = before.buckets.len() != now.buckets.len()
        || now.buckets.iter().zip(&before.buckets).any(|(now, before)| now < before);
    if was_reset {
        return now.clone();
    }
    let buckets = now.buckets.iter().zip(&before.buckets);
    HistogramSnapshot {
        buckets: buckets.map(|(now, before)| now - before).collect(),
        sum_us: increase(now.sum_us, before.sum_us),
    }
}

/// Encodes a sample for storage. If it is too large for its slot, its histogram is coarsened to one bucket per
/// doubling.
pub(crate) fn encode(mut sample: v1::Sample) -> Vec<u8> {
    if sample.encoded_len() > SAMPLE_BYTES_MAX {
        let first = usize::try_from(sample.first_bucket).unwrap_or(0);
        let mut coarse: Vec<u64> = vec![0; sample.write_counts.len() + 4];
        for (at, count) in sample.write_counts.iter().enumerate() {
            let end = (first + at).next_multiple_of(4).min(first + at + 3);
            coarse[end - first] += count;
        }
        while coarse.last() == Some(&0) {
            coarse.pop();
        }
        sample.write_counts = coarse;
    }
    sample.encode_to_vec()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn counted(buckets: &[u64]) -> HistogramSnapshot {
        HistogramSnapshot { buckets: buckets.to_vec(), sum_us: 0 }
    }

    #[test]
    fn quantile_is_the_upper_bound_of_its_bucket() {
        assert_eq!(quantile_us(&counted(&[]), 990), 0);
        assert_eq!(quantile_us(&counted(&[98, 0, 2]), 990), BOUNDS_US[2]);
        assert_eq!(quantile_us(&counted(&[99, 0, 1]), 990), BOUNDS_US[0]);
    }

    #[test]
    fn reset_counter_counts_from_zero() {
        let before = Counters { reads: 10, writes: 3, write_times: counted(&[5, 1]), ..Counters::default() };
        let now = Counters { reads: 4, writes: 7, write_times: counted(&[1, 2]), ..Counters::default() };
        let since = now.since(&before);
        assert_eq!((since.reads, since.writes), (4, 4));
        assert_eq!(since.write_times.buckets, [1, 2]);
    }

    #[test]
    fn sample_starts_at_the_first_non_empty_bucket() {
        let counters = Counters { write_times: counted(&[0, 0, 3, 0, 1, 0]), ..Counters::default() };
        let sample = counters.sample();
        assert_eq!((sample.first_bucket, &*sample.write_counts), (2, &[3, 0, 1][..]));
    }

    #[test]
    fn a_long_sample_fits_and_loses_no_write() {
        let sample = v1::Sample {
            at_unix_ms: u64::MAX >> 8,
            first_bucket: 1,
            write_counts: vec![3_000_000_000; 68],
            step_us: vec![6_000_000; STEPS],
            ..v1::Sample::default()
        };
        let bytes = encode(sample.clone());
        assert!(bytes.len() <= SAMPLE_BYTES_MAX, "{}", bytes.len());
        let decoded = v1::Sample::decode(&*bytes).unwrap();
        let sum = |sample: &v1::Sample| sample.write_counts.iter().sum::<u64>();
        assert_eq!(sum(&decoded), sum(&sample));
    }
}
