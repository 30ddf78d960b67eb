//! Derives chart annotations (downtime, restarts and disk problems) from node samples and the gaps between them.

use crate::diagnostics::{SLOW_FACTOR, SLOW_WRITE_US};
use crate::stats::{SamplesByNode, median_step_us};
use crate::telemetry::metrics::DISK;
use mareedb_api::v1;
use std::collections::BTreeMap;

/// A node counts as down once a gap in its samples exceeds this many sample intervals.
const MISSING_SAMPLES: u64 = 3;
/// Minimum age of a node's newest sample before the node counts as down. It allows for the polling interval.
const POLL_GRACE_MS: u64 = 25_000;
/// Maximum number of restarts marked for one sample.
const RESTARTS_MAX: u32 = 20;
/// Minimum number of consecutive slow samples. A single one may be a transient spike.
const SLOW_SAMPLES: usize = 2;
/// Minimum number of log writes for a sample's latency to be meaningful.
const DISK_WRITES_MIN: u64 = 20;

/// Returns the annotations after `from` in chronological order.
///
/// `names` maps the ids of current members to their names. A removed node is no longer polled, so it is not marked as
/// down.
pub(super) fn marks(from: u64, now_ms: u64, samples: &SamplesByNode, names: &BTreeMap<u64, String>) -> Vec<v1::Mark> {
    let mut marks = Vec::new();
    // Use the fastest node as the baseline, so that a disk that has always been slow is detected too.
    let baseline_us = samples.values().map(|samples| median_step_us(samples, DISK, 1));
    let baseline_us = baseline_us.filter(|us| *us > 0).min().unwrap_or(0);
    for (node, samples) in samples {
        let is_member = names.values().any(|member| member == node);
        marks.extend(node_marks(node, from, now_ms, samples, baseline_us, is_member));
    }
    marks.sort_by_key(|mark| mark.from_unix_ms);
    marks
}

/// An ongoing disk problem.
struct DiskProblem {
    kind: &'static str,
    started: u64,
    samples: usize,
}

impl DiskProblem {
    fn is_reportable(&self) -> bool {
        self.kind != SLOW_DISK || self.samples >= SLOW_SAMPLES
    }
}

fn node_marks(
    node: &str,
    from: u64,
    now_ms: u64,
    samples: &[v1::Sample],
    baseline_us: u64,
    is_member: bool,
) -> Vec<v1::Mark> {
    let mark = |kind: &str, from_unix_ms: u64, until_unix_ms: Option<u64>| v1::Mark {
        node: node.to_owned(),
        kind: kind.into(),
        from_unix_ms,
        until_unix_ms,
    };
    let mut marks = Vec::new();
    let mut problem: Option<DiskProblem> = None;
    let mut last: Option<&v1::Sample> = None;
    for sample in samples.iter().filter(|sample| sample.at_unix_ms > from) {
        let started = sample.at_unix_ms.saturating_sub(sample.span_ms.into());
        let mut is_gap = false;
        if let Some(last) = last {
            is_gap = started > last.at_unix_ms + gap_ms(last);
            if is_gap {
                marks.push(mark("down", last.at_unix_ms, Some(started)));
            }
            let restarts = |sample: &v1::Sample| sample.restarts.iter().sum::<u32>();
            // The counters reset when the whole node restarts, which makes this range empty.
            for _ in restarts(last)..restarts(sample).min(restarts(last) + RESTARTS_MAX) {
                marks.push(mark("restart", sample.at_unix_ms, Some(sample.at_unix_ms)));
            }
        }
        let kind = disk_problem(sample, baseline_us);
        if is_gap || problem.as_ref().map(|problem| problem.kind) != kind {
            let resolved = problem.take().filter(DiskProblem::is_reportable);
            let until = last.map(|last| last.at_unix_ms);
            marks.extend(resolved.map(|problem| mark(problem.kind, problem.started, until)));
            problem = kind.map(|kind| DiskProblem { kind, started, samples: 0 });
        }
        if let Some(problem) = &mut problem {
            problem.samples += 1;
        }
        last = Some(sample);
    }
    let Some(last) = last else { return marks };
    let is_down = now_ms.saturating_sub(last.at_unix_ms) > gap_ms(last).max(POLL_GRACE_MS);
    let until = is_down.then_some(last.at_unix_ms);
    let ongoing = problem.filter(DiskProblem::is_reportable);
    marks.extend(ongoing.map(|problem| mark(problem.kind, problem.started, until)));
    if is_down && is_member {
        marks.push(mark("down", last.at_unix_ms, None));
    }
    marks
}

fn gap_ms(sample: &v1::Sample) -> u64 {
    MISSING_SAMPLES * u64::from(sample.span_ms)
}

const SLOW_DISK: &str = "slow_disk";

fn disk_problem(sample: &v1::Sample, baseline_us: u64) -> Option<&'static str> {
    let limit_us = SLOW_WRITE_US.max(baseline_us.saturating_mul(SLOW_FACTOR));
    let slowest_us = sample.step_us.get(DISK).copied().unwrap_or(0);
    if sample.disk_stalled {
        Some("stalled_disk")
    } else if slowest_us > limit_us && sample.disk_writes >= DISK_WRITES_MIN {
        Some(SLOW_DISK)
    } else {
        None
    }
}
