//! Sparklines of the metrics history, with one character per time slice.

use mareedb_api::v1;

/// Upper bound of bucket 0 of `Point.write_counts`. The bound doubles every four buckets.
const FIRST_BUCKET_US: f64 = 50.0;
const BUCKETS_PER_DOUBLING: f64 = 4.0;
/// Window of the latency figure shown next to its chart.
const LATENCY_WINDOW_MS: u64 = 60_000;
const BARS: [char; 8] = ['▁', '▂', '▃', '▄', '▅', '▆', '▇', '█'];

/// A histogram of write latencies.
#[derive(Default)]
struct Histogram(Vec<u64>);

impl Histogram {
    fn add(&mut self, point: &v1::Point) {
        let first = usize::try_from(point.first_bucket).unwrap_or(usize::MAX);
        for (at, count) in point.write_counts.iter().enumerate() {
            let bucket = first.saturating_add(at);
            // Ignore implausible buckets: the upper bound of bucket 200 is over a thousand years.
            if bucket > 200 {
                return;
            }
            if self.0.len() <= bucket {
                self.0.resize(bucket + 1, 0);
            }
            self.0[bucket] = self.0[bucket].saturating_add(*count);
        }
    }

    /// Returns the 99th percentile in microseconds, or `None` if the histogram is empty.
    fn p99_us(&self) -> Option<f64> {
        let total: u64 = self.0.iter().fold(0, |sum, count| sum.saturating_add(*count));
        let rank = total - total / 100;
        let mut seen = 0u64;
        for (bucket, count) in (0u32..).zip(&self.0) {
            seen = seen.saturating_add(*count);
            if total > 0 && seen >= rank {
                return Some(FIRST_BUCKET_US * (f64::from(bucket) / BUCKETS_PER_DOUBLING).exp2());
            }
        }
        None
    }
}

/// Groups the points into `width` equal time slices.
fn slices(history: &v1::History, width: usize) -> Vec<Vec<&v1::Point>> {
    let mut slices = vec![Vec::new(); width];
    let span = history.until_unix_ms.saturating_sub(history.from_unix_ms);
    for point in &history.points {
        let after = u128::from(point.at_unix_ms.saturating_sub(history.from_unix_ms));
        let at = after * width as u128 / u128::from(span.max(1));
        if let Some(slice) = usize::try_from(at).ok().and_then(|at| slices.get_mut(at)) {
            slice.push(point);
        }
    }
    slices
}

/// Draws one bar per value, scaled to the largest. A missing value becomes a space.
fn bars(values: &[Option<f64>]) -> String {
    let largest = values.iter().flatten().fold(0.0f64, |a, b| a.max(*b));
    let bar = |value: &Option<f64>| {
        let Some(value) = value else { return ' ' };
        let share = if largest > 0.0 { value / largest } else { 0.0 };
        let above = |step: &&char| {
            let step = BARS.iter().position(|bar| bar == *step).unwrap_or(0);
            // Round to the nearest bar. There are seven steps above the lowest.
            share * 7.0 + 0.5 >= step as f64
        };
        *BARS.iter().rfind(above).unwrap_or(&BARS[0])
    };
    values.iter().map(bar).collect()
}

/// Returns a chart of writes per second, and the latest rate.
pub fn writes(history: &v1::History, width: usize) -> (String, Option<f64>) {
    let mean = |points: &Vec<&v1::Point>| {
        let sum: f64 = points.iter().map(|point| point.writes_per_s).sum();
        (!points.is_empty()).then(|| sum / points.len() as f64)
    };
    let values: Vec<_> = slices(history, width).iter().map(mean).collect();
    let last = history.points.last().map(|point| point.writes_per_s);
    (bars(&values), last)
}

/// Returns a chart of the p99 write latency, and the p99 of the last minute in microseconds.
pub fn latencies(history: &v1::History, width: usize) -> (String, Option<f64>) {
    let p99 = |points: &Vec<&v1::Point>| {
        let mut histogram = Histogram::default();
        points.iter().for_each(|point| histogram.add(point));
        histogram.p99_us()
    };
    let values: Vec<_> = slices(history, width).iter().map(p99).collect();
    let since = history.until_unix_ms.saturating_sub(LATENCY_WINDOW_MS);
    let recent = history.points.iter().filter(|point| point.at_unix_ms >= since);
    (bars(&values), p99(&recent.collect()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn point(at_s: u64, writes_per_s: f64, first_bucket: u32, write_counts: &[u64]) -> v1::Point {
        v1::Point {
            at_unix_ms: at_s * 1_000,
            writes_per_s,
            first_bucket,
            write_counts: write_counts.to_vec(),
            ..v1::Point::default()
        }
    }

    fn history(points: Vec<v1::Point>) -> v1::History {
        v1::History { until_unix_ms: 600_000, points, ..v1::History::default() }
    }

    #[test]
    fn each_bar_covers_one_time_slice() {
        let history = history(vec![
            point(0, 10.0, 0, &[]),
            point(1, 30.0, 0, &[]),
            point(300, 40.0, 0, &[]),
            point(599, 0.0, 0, &[]),
        ]);
        assert_eq!(writes(&history, 4), ("▅ █▁".into(), Some(0.0)));
        assert_eq!(writes(&v1::History::default(), 3), ("   ".into(), None));
    }

    #[test]
    fn percentiles_come_from_the_sums_of_the_buckets() {
        // 99 of 100 writes fall into bucket 8 (up to 200 us), and one is slower.
        let fast = point(10, 0.0, 8, &[99, 0, 1]);
        let (chart, last) = latencies(&history(vec![fast.clone()]), 2);
        assert_eq!((&*chart, last), ("█ ", None), "the point is more than a minute old");
        let now = v1::Point { at_unix_ms: 599_000, ..fast };
        let (_, last) = latencies(&history(vec![now.clone()]), 2);
        assert_eq!(last, Some(200.0));
        // With two slow writes, the p99 moves to bucket 10 (up to 283 us).
        let slow = point(598, 0.0, 10, &[1]);
        let (_, last) = latencies(&history(vec![slow, now]), 2);
        assert_eq!(last.map(f64::round), Some(283.0));
    }

    #[test]
    fn out_of_range_buckets_are_ignored() {
        let wrong = point(599, 0.0, u32::MAX, &[1, 1]);
        assert_eq!(latencies(&history(vec![wrong]), 1), (" ".into(), None));
    }
}
