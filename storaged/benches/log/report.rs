//! Reports medians, spreads and ratios.

use serde_json::json;
use std::fmt::Write;

/// A benchmark case.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Case {
    /// Raw disk writes of `blocks` bytes, the baseline for entries of `bytes` bytes.
    Raw { bytes: usize, blocks: usize },
    /// Log appends, with `concurrent` of them in flight.
    Append { bytes: usize, concurrent: usize },
}

impl Case {
    fn bytes(self) -> usize {
        match self {
            Case::Raw { bytes, .. } | Case::Append { bytes, .. } => bytes,
        }
    }

    fn name(self) -> String {
        match self {
            Case::Raw { blocks, .. } => format!("disk alone, writes of {} KiB", blocks >> 10),
            Case::Append { concurrent, .. } => format!("log, {concurrent} at a time"),
        }
    }
}

/// The measurements of a run.
#[derive(Clone, Copy, Debug)]
pub struct Measurement {
    /// Appends or raw writes per second.
    pub rate: f64,
    /// Median latency of an append.
    pub p50_us: f64,
    /// 99th percentile latency of an append.
    pub p99_us: f64,
    /// Average number of appends per log write.
    pub per_write: f64,
    /// Median latency of a write, as the shard sees it.
    pub write_p50_us: f64,
}

/// Returns a percentile of nanosecond samples, in microseconds.
pub fn percentile(latencies: &mut [u64], percent: usize) -> f64 {
    latencies.sort_unstable();
    let last = latencies.len().saturating_sub(1);
    latencies.get(last * percent / 100).map_or(0.0, |ns| *ns as f64 / 1000.0)
}

struct Spread {
    median: f64,
    min: f64,
    max: f64,
}

fn spread(measurements: &[Measurement], metric: impl Fn(&Measurement) -> f64) -> Spread {
    let mut values: Vec<f64> = measurements.iter().map(metric).collect();
    values.sort_unstable_by(f64::total_cmp);
    Spread { median: values[(values.len() - 1) / 2], min: values[0], max: values[values.len() - 1] }
}

/// Returns the median of the per-repetition throughput ratios, which cancels out drift between repetitions.
fn ratio(
    measurements: &[(Case, Vec<Measurement>)],
    runs: &[Measurement],
    is_baseline: impl Fn(Case) -> bool,
) -> Option<f64> {
    let (_, base) = measurements.iter().find(|(case, _)| is_baseline(*case))?;
    let mut ratios: Vec<f64> = runs.iter().zip(base).map(|(a, b)| a.rate / b.rate).collect();
    ratios.sort_unstable_by(f64::total_cmp);
    ratios.get((ratios.len() - 1) / 2).copied()
}

fn ratio_to_raw(measurements: &[(Case, Vec<Measurement>)], case: Case, runs: &[Measurement]) -> Option<f64> {
    ratio(measurements, runs, |base| matches!(base, Case::Raw { bytes, .. } if bytes == case.bytes()))
}

fn ratio_to_serial(measurements: &[(Case, Vec<Measurement>)], case: Case, runs: &[Measurement]) -> Option<f64> {
    let Case::Append { bytes, .. } = case else {
        return None;
    };
    let one = Case::Append { bytes, concurrent: 1 };
    ratio(measurements, runs, |base| base == one)
}

/// Formats all cases as a Markdown table.
pub fn table(measurements: &[(Case, Vec<Measurement>)]) -> String {
    let mut out = String::from(
        "| bytes | | ops/s | min to max | MB/s | p50 us | p99 us | write p50 us | appends per write | vs. raw disk \
         | vs. one at a time |\n|---|---|---|---|---|---|---|---|---|---|---|\n",
    );
    let format_ratio = |ratio: Option<f64>| ratio.map_or(String::new(), |ratio| format!("{ratio:.2}"));
    for (case, runs) in measurements {
        let rate = spread(runs, |measurement| measurement.rate);
        let bytes = match case {
            Case::Raw { blocks, .. } => *blocks,
            Case::Append { bytes, .. } => *bytes,
        };
        let _ = writeln!(
            out,
            "| {} | {} | {:.0} | {:.0} to {:.0} | {:.1} | {:.0} | {:.0} | {:.0} | {:.1} | {} | {} |",
            case.bytes(),
            case.name(),
            rate.median,
            rate.min,
            rate.max,
            rate.median * bytes as f64 / 1e6,
            spread(runs, |measurement| measurement.p50_us).median,
            spread(runs, |measurement| measurement.p99_us).median,
            spread(runs, |measurement| measurement.write_p50_us).median,
            spread(runs, |measurement| measurement.per_write).median,
            format_ratio(ratio_to_raw(measurements, *case, runs)),
            format_ratio(ratio_to_serial(measurements, *case, runs)),
        );
    }
    out
}

/// Formats all cases as JSON.
pub fn json(measurements: &[(Case, Vec<Measurement>)]) -> String {
    let rows: Vec<_> = measurements
        .iter()
        .map(|(case, runs)| {
            let rate = spread(runs, |measurement| measurement.rate);
            json!({
                "name": case.name(),
                "entry_bytes": case.bytes(),
                "per_second": { "median": rate.median, "min": rate.min, "max": rate.max },
                "p50_us": spread(runs, |measurement| measurement.p50_us).median,
                "p99_us": spread(runs, |measurement| measurement.p99_us).median,
                "write_p50_us": spread(runs, |measurement| measurement.write_p50_us).median,
                "appends_per_write": spread(runs, |measurement| measurement.per_write).median,
                "to_disk_alone": ratio_to_raw(measurements, *case, runs),
                "to_one_at_a_time": ratio_to_serial(measurements, *case, runs),
            })
        })
        .collect();
    serde_json::to_string_pretty(&rows).expect("measurements are always serializable") + "\n"
}
