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
pub struct Figure {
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
pub fn percentile(took: &mut [u64], percent: usize) -> f64 {
    took.sort_unstable();
    let last = took.len().saturating_sub(1);
    took.get(last * percent / 100).map_or(0.0, |ns| *ns as f64 / 1000.0)
}

struct Spread {
    median: f64,
    min: f64,
    max: f64,
}

fn spread(figures: &[Figure], of: impl Fn(&Figure) -> f64) -> Spread {
    let mut values: Vec<f64> = figures.iter().map(of).collect();
    values.sort_unstable_by(f64::total_cmp);
    Spread { median: values[(values.len() - 1) / 2], min: values[0], max: values[values.len() - 1] }
}

/// Returns the median of the per-repetition throughput ratios, which cancels out drift between repetitions.
fn ratio(figures: &[(Case, Vec<Figure>)], of: &[Figure], to: impl Fn(Case) -> bool) -> Option<f64> {
    let (_, base) = figures.iter().find(|(case, _)| to(*case))?;
    let mut ratios: Vec<f64> = of.iter().zip(base).map(|(a, b)| a.rate / b.rate).collect();
    ratios.sort_unstable_by(f64::total_cmp);
    ratios.get((ratios.len() - 1) / 2).copied()
}

fn to_disk(figures: &[(Case, Vec<Figure>)], case: Case, of: &[Figure]) -> Option<f64> {
    ratio(figures, of, |base| matches!(base, Case::Raw { bytes, .. } if bytes == case.bytes()))
}

fn to_one(figures: &[(Case, Vec<Figure>)], case: Case, of: &[Figure]) -> Option<f64> {
    let Case::Append { bytes, .. } = case else {
        return None;
    };
    let one = Case::Append { bytes, concurrent: 1 };
    ratio(figures, of, |base| base == one)
}

/// Formats all cases as a Markdown table.
pub fn table(figures: &[(Case, Vec<Figure>)]) -> String {
    let mut out = String::from(
        "| bytes | | ops/s | min to max | MB/s | p50 us | p99 us | write p50 us | appends per write | vs. raw disk | vs. one at a time |\n|---|---|---|---|---|---|---|---|---|---|---|\n",
    );
    let shown = |ratio: Option<f64>| ratio.map_or(String::new(), |ratio| format!("{ratio:.2}"));
    for (case, of) in figures {
        let rate = spread(of, |figure| figure.rate);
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
            spread(of, |figure| figure.p50_us).median,
            spread(of, |figure| figure.p99_us).median,
            spread(of, |figure| figure.write_p50_us).median,
            spread(of, |figure| figure.per_write).median,
            shown(to_disk(figures, *case, of)),
            shown(to_one(figures, *case, of)),
        );
    }
    out
}

/// Formats all cases as JSON.
pub fn json(figures: &[(Case, Vec<Figure>)]) -> String {
    let rows: Vec<_> = figures
        .iter()
        .map(|(case, of)| {
            let rate = spread(of, |figure| figure.rate);
            json!({
                "name": case.name(),
                "entry_bytes": case.bytes(),
                "per_second": { "median": rate.median, "min": rate.min, "max": rate.max },
                "p50_us": spread(of, |figure| figure.p50_us).median,
                "p99_us": spread(of, |figure| figure.p99_us).median,
                "write_p50_us": spread(of, |figure| figure.write_p50_us).median,
                "appends_per_write": spread(of, |figure| figure.per_write).median,
                "to_disk_alone": to_disk(figures, *case, of),
                "to_one_at_a_time": to_one(figures, *case, of),
            })
        })
        .collect();
    serde_json::to_string_pretty(&rows).expect("measurements are always serializable") + "\n"
}
