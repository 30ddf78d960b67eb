//! Merges the samples of all nodes onto one time axis, so that causes line up with their effects.
//!
//! Counts are summed and peaks are preserved. Percentiles are never averaged.

use super::annotations::marks;
use super::events::events;
use crate::stats::{FAILURES, SamplesByNode};
use crate::text::count;
use mareedb_api::{ErrorCode, v1};
use mareedb_ipc::{BOUNDS_US, Series};
use std::collections::BTreeMap;

/// A time window that clients can request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Window {
    pub(crate) name: &'static str,
    pub(crate) ms: u64,
    /// The series that holds the window's samples.
    pub(crate) series: Series,
    /// Duration covered by one data point.
    step_ms: u64,
}

pub(crate) const HOUR: Window = Window { name: "1h", ms: 3_600_000, series: Series::TenSeconds, step_ms: 20_000 };
const WINDOWS: [Window; 4] = [
    Window { name: "10m", ms: 600_000, series: Series::Seconds, step_ms: 4_000 },
    HOUR,
    Window { name: "6h", ms: 21_600_000, series: Series::TenSeconds, step_ms: 120_000 },
    Window { name: "7d", ms: 604_800_000, series: Series::FiveMinutes, step_ms: 3_600_000 },
];

impl Window {
    /// Returns the window with this name. An empty name selects the last hour.
    pub(crate) fn named(name: &str) -> Option<Window> {
        match name {
            "" => Some(HOUR),
            name => WINDOWS.into_iter().find(|window| window.name == name),
        }
    }

    /// Returns the window's start and end, aligned to whole steps so that points do not shift between refreshes.
    fn bounds(self, now_ms: u64) -> (u64, u64) {
        let until = now_ms.next_multiple_of(self.step_ms);
        (until.saturating_sub(self.ms), until)
    }
}

/// Builds the history of a window.
///
/// `hour` holds the last hour of samples from all nodes, including unreachable ones. `elections` is ordered newest
/// first, and `names` maps node ids to names.
pub(crate) fn history(
    window: Window,
    now_ms: u64,
    samples: &SamplesByNode,
    hour: &SamplesByNode,
    elections: &[v1::Election],
    names: &BTreeMap<u64, String>,
    is_bft: bool,
) -> v1::History {
    let (from, until) = window.bounds(now_ms);
    let reported_until = reported_until(window, now_ms, samples);
    let points = points(window, from, until.min(reported_until), samples);
    // One-second samples are too short to detect problems, and are available only from reachable nodes.
    let mut event_samples = if window.ms < HOUR.ms { hour.clone() } else { samples.clone() };
    for (node, hour) in hour {
        let known = event_samples.entry(node.clone()).or_default();
        if known.is_empty() {
            known.clone_from(hour);
        }
    }
    let leader_changes = leader_changes(from, hour, elections);
    let marks = marks(from, now_ms, &event_samples, names);
    // BFT mode has no leader and needs none.
    let leaders = if is_bft { Vec::new() } else { leaders(from, until, &event_samples, names) };
    v1::History {
        window: window.name.into(),
        from_unix_ms: from,
        until_unix_ms: until,
        step_ms: window.step_ms,
        events: events(from, &marks, &leaders, &leader_changes, &event_samples),
        leaders,
        marks,
        leader_changes,
        points,
        failures: Some(failures(from, samples)),
        ..v1::History::default()
    }
}

/// Returns the time up to which all active nodes have reported. Samples from peers arrive slightly later than local
/// ones.
fn reported_until(window: Window, now_ms: u64, samples: &SamplesByNode) -> u64 {
    // Allow for the maximum age of a cached response, plus the sample that was still incomplete when it was sent.
    let late_ms = 2 * window.series.step_ms() + 5_000;
    let newest = samples.values().filter_map(|samples| samples.last());
    let newest = newest.map(|sample| sample.at_unix_ms);
    let recent = newest.filter(|at| at.saturating_add(late_ms) > now_ms);
    recent.min().unwrap_or(u64::MAX)
}

/// Sums the samples of all nodes for each step of the window.
fn points(window: Window, from: u64, until: u64, samples: &SamplesByNode) -> Vec<v1::Point> {
    struct Sum {
        reads: u64,
        writes: u64,
        failed: u64,
        counts: BTreeMap<u32, u64>,
        /// Time covered by each node's samples. The last step may still be incomplete.
        covered_ms: BTreeMap<String, u64>,
    }
    let mut sums: BTreeMap<u64, Sum> = BTreeMap::new();
    let all = samples.iter().flat_map(|(node, samples)| samples.iter().map(move |sample| (node, sample)));
    for (node, sample) in all {
        // A sample belongs to the step in which its span ended.
        let end = sample.at_unix_ms.saturating_sub(1);
        if end < from || end >= until {
            continue;
        }
        let at = end / window.step_ms * window.step_ms;
        let sum = sums.entry(at).or_insert(Sum {
            reads: 0,
            writes: 0,
            failed: 0,
            counts: BTreeMap::new(),
            covered_ms: BTreeMap::new(),
        });
        *sum.covered_ms.entry(node.clone()).or_default() += u64::from(sample.span_ms);
        sum.reads += sample.reads;
        sum.writes += sample.writes;
        sum.failed += sample.failed;
        for (bucket, count) in (sample.first_bucket..).zip(&sample.write_counts) {
            *sum.counts.entry(bucket).or_default() += count;
        }
    }
    let points = sums.into_iter().map(|(at_unix_ms, sum)| {
        let covered_ms = sum.covered_ms.values().max().copied().unwrap_or(0).max(1);
        let per_second = |count: u64| count as f64 * 1_000.0 / covered_ms as f64;
        let mut used = sum.counts.iter().filter(|(_, count)| **count > 0);
        let first = used.next().map_or(0, |(bucket, _)| *bucket);
        let last = used.next_back().map_or(first, |(bucket, _)| *bucket);
        let counts = (first..=last).map(|bucket| sum.counts.get(&bucket).copied().unwrap_or(0));
        let write_counts = if sum.counts.is_empty() { Vec::new() } else { counts.collect() };
        v1::Point {
            at_unix_ms,
            reads_per_s: per_second(sum.reads),
            writes_per_s: per_second(sum.writes),
            failed_per_s: per_second(sum.failed),
            first_bucket: first,
            write_counts,
        }
    });
    points.collect()
}

/// Returns the leadership periods, using the leader that most nodes reported at each time.
fn leaders(from: u64, until: u64, samples: &SamplesByNode, names: &BTreeMap<u64, String>) -> Vec<v1::Leadership> {
    let mut votes: BTreeMap<u64, BTreeMap<u64, usize>> = BTreeMap::new();
    let spans = samples.values().flatten().map(|sample| sample.span_ms);
    let span_ms = u64::from(spans.max().unwrap_or(0));
    for sample in samples.values().flatten() {
        if sample.at_unix_ms > from && sample.at_unix_ms <= until {
            let leaders = votes.entry(sample.at_unix_ms).or_default();
            *leaders.entry(sample.leader).or_default() += 1;
        }
    }
    let mut spans: Vec<v1::Leadership> = Vec::new();
    for (at, leaders) in votes {
        // On a tie, prefer a known leader.
        let leader = leaders.into_iter().max_by_key(|(id, count)| (*count, *id > 0));
        let id = leader.map_or(0, |(id, _)| id);
        let node = match id {
            0 => String::new(),
            id => names.get(&id).cloned().unwrap_or_else(|| crate::status::elections::removed_node(id)),
        };
        let start = at.saturating_sub(span_ms).max(from);
        match spans.last_mut() {
            // Do not extend a period across a gap without samples.
            Some(last) if last.node == node && last.until_unix_ms >= start => {
                last.until_unix_ms = at;
            }
            _ => spans.push(v1::Leadership { from_unix_ms: start, until_unix_ms: at, node }),
        }
    }
    spans
}

/// Returns the latest leader changes, newest first. They may predate the window.
fn leader_changes(from: u64, samples: &SamplesByNode, elections: &[v1::Election]) -> Vec<v1::LeaderChange> {
    const SHOWN_MAX: usize = 20;
    let mut changes = Vec::new();
    for (at, election) in elections.iter().enumerate() {
        let mut before = elections[at + 1..].iter();
        let before = before.find(|before| before.group == election.group);
        let is_change = before.is_none_or(|before| before.leader != election.leader);
        if !is_change {
            continue;
        }
        // No writes were waiting before the first election.
        let is_recent = election.at_unix_ms >= from && before.is_some();
        changes.push(v1::LeaderChange {
            at_unix_ms: election.at_unix_ms,
            group: election.group,
            from: before.map_or_else(String::new, |before| before.leader.clone()),
            to: election.leader.clone(),
            reason: election.reason.clone(),
            pause_ms: if is_recent { longest_write_ms(samples, election.at_unix_ms) } else { None },
        });
        if changes.len() == SHOWN_MAX {
            break;
        }
    }
    changes
}

/// Returns the latency of the slowest write that completed near `around_ms`, as the upper bound of its bucket, or
/// `None` if no write was recorded.
fn longest_write_ms(samples: &SamplesByNode, around_ms: u64) -> Option<u64> {
    let near = samples.values().flatten().filter(|sample| {
        let started = sample.at_unix_ms.saturating_sub(sample.span_ms.into());
        started <= around_ms + 1_000 && sample.at_unix_ms + 1_000 >= around_ms
    });
    let longest = near
        .filter(|sample| !sample.write_counts.is_empty())
        .map(|sample| sample.first_bucket as usize + sample.write_counts.len() - 1)
        .max()?;
    let us = BOUNDS_US[longest.min(BOUNDS_US.len() - 1)];
    Some(us.div_ceil(1_000))
}

/// Counts failed requests by error code, most frequent first.
fn failures(from: u64, samples: &SamplesByNode) -> v1::Failures {
    let mut counts = [0; FAILURES.len()];
    let samples = samples.values().flatten();
    for sample in samples.filter(|sample| sample.at_unix_ms > from) {
        for (sum, count) in counts.iter_mut().zip(&sample.failures) {
            *sum += count;
        }
    }
    let items = FAILURES.into_iter().zip(counts).filter(|(_, count)| *count > 0);
    let mut items: Vec<v1::FailureCount> = items
        .map(|(code, count)| v1::FailureCount {
            code: code.as_str().into(),
            count,
            means: explain_failure(code).into(),
        })
        .collect();
    items.sort_by_key(|item| std::cmp::Reverse(item.count));
    let text = match counts.iter().sum::<u64>() {
        0 => "No requests failed with a server-side error.".to_owned(),
        all => format!("{} failed with a server-side error.", request_count(all)),
    };
    v1::Failures { text, items }
}

pub(super) fn request_count(requests: u64) -> String {
    count(usize::try_from(requests).unwrap_or(usize::MAX), "request")
}

/// Explains what an error code means for clients.
fn explain_failure(code: ErrorCode) -> &'static str {
    match code {
        ErrorCode::NoQuorum => {
            "The requests timed out waiting for a leader. They were not executed and can be retried."
        }
        ErrorCode::NotReady => {
            "The node was not ready. The requests were not executed and can be retried on another node."
        }
        ErrorCode::OutcomeUnknown => {
            "The writes may or may not have been applied. Retry with the same idempotency key to find out."
        }
        ErrorCode::Overloaded => {
            "The node was overloaded. The requests were not executed and can be retried after a delay."
        }
        ErrorCode::QuotaExceeded => {
            "A quota is exhausted. Delete keys, or raise storage.quota_bytes or etcd.quota_bytes."
        }
        _ => "",
    }
}

/// Returns the peak load across all nodes for each 15 minutes of the last day.
pub(crate) fn day(now_ms: u64, samples: &SamplesByNode) -> v1::LoadCurve {
    const STEP_MS: u64 = 900_000;
    const STEPS: usize = 96;
    let until = now_ms.next_multiple_of(STEP_MS);
    let from = until.saturating_sub(STEP_MS * STEPS as u64);
    let mut shares = vec![-1.0_f64; STEPS];
    for sample in samples.values().flatten() {
        let Some(since) = sample.at_unix_ms.checked_sub(from + 1) else {
            continue;
        };
        let at = usize::try_from(since / STEP_MS).unwrap_or(usize::MAX);
        if let Some(share) = shares.get_mut(at) {
            *share = share.max(f64::from(sample.load) / 1_000.0);
        }
    }
    v1::LoadCurve { from_unix_ms: from, step_ms: STEP_MS, shares }
}

#[cfg(test)]
mod tests;
