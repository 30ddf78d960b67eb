//! Merges the samples of all nodes and the journal onto one time axis, so that causes line up with their effects.
//!
//! Counts are summed and peaks are preserved. Percentiles are never averaged.

use super::events::{events, observations};
use crate::stats::journal::span;
use crate::stats::{FAILURES, SamplesByNode};
use crate::text::{count, some_of};
use mareedb_api::ErrorCode;
use mareedb_api::v1::{self, PeriodKind};
use mareedb_ipc::Series;
use std::collections::{BTreeMap, BTreeSet};

/// The difference that is allowed for between the clock of a new leader and that of the node that observes it.
const CLOCK_SKEW_MS: u64 = 1_000;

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

const HOUR: Window = Window { name: "1h", ms: 3_600_000, series: Series::TenSeconds, step_ms: 20_000 };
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
/// `elections` is ordered newest first, and `names` maps the ids of the current members to their names.
pub(crate) fn history(
    window: Window,
    now_ms: u64,
    samples: &SamplesByNode,
    mut journal: v1::Journal,
    elections: &[v1::Election],
    names: &BTreeMap<u64, String>,
) -> v1::History {
    let (from, until) = window.bounds(now_ms);
    let leader_changes = leader_changes(&journal, elections);
    journal.periods.retain(|period| period.from_unix_ms <= until && period.until_unix_ms.is_none_or(|at| at > from));
    v1::History {
        window: window.name.into(),
        from_unix_ms: from,
        until_unix_ms: until,
        step_ms: window.step_ms,
        points: points(window, from, until.min(reported_until(window, now_ms, samples)), samples, names),
        leaders: leaders(from, &journal),
        marks: marks(&journal),
        events: events(from, &journal, &leader_changes, samples),
        leader_changes,
        failures: Some(failures(from, samples, &journal)),
        ..v1::History::default()
    }
}

/// Returns the time up to which all active nodes have reported. Samples from peers arrive slightly later than local
/// ones.
fn reported_until(window: Window, now_ms: u64, samples: &SamplesByNode) -> u64 {
    // Allow for the time since the last poll, plus the sample that was still incomplete then.
    let late_ms = 2 * window.series.step_ms() + 5_000;
    let newest = samples.values().filter_map(|samples| samples.last());
    let newest = newest.map(|sample| sample.at_unix_ms);
    let recent = newest.filter(|at| at.saturating_add(late_ms) > now_ms);
    recent.min().unwrap_or(u64::MAX)
}

/// Sums the samples of all nodes for each step of the window.
fn points(
    window: Window,
    from: u64,
    until: u64,
    samples: &SamplesByNode,
    names: &BTreeMap<u64, String>,
) -> Vec<v1::Point> {
    #[derive(Default)]
    struct Sum<'a> {
        reads: u64,
        writes: u64,
        failed: u64,
        counts: BTreeMap<u32, u64>,
        /// Time covered by each node's samples. The last step may still be incomplete.
        covered_ms: BTreeMap<&'a str, u64>,
    }
    let mut sums: BTreeMap<u64, Sum<'_>> = BTreeMap::new();
    let all = samples.iter().flat_map(|(node, samples)| samples.iter().map(move |sample| (node, sample)));
    for (node, sample) in all {
        // A sample belongs to the step in which its span ended.
        let end = sample.at_unix_ms.saturating_sub(1);
        if end < from || end >= until {
            continue;
        }
        let at = end / window.step_ms * window.step_ms;
        let sum = sums.entry(at).or_default();
        // The first sample after a pause spans many steps, and must not dilute the rates of the other nodes.
        *sum.covered_ms.entry(node).or_default() += u64::from(sample.span_ms).min(sample.at_unix_ms - at);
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
        // A node is expected to report from its first sample until it is removed.
        let expected = samples.iter().filter(|(node, samples)| {
            samples.first().is_some_and(|first| first.at_unix_ms <= at_unix_ms)
                && (samples.last().is_some_and(|last| last.at_unix_ms > at_unix_ms)
                    || names.values().any(|member| member == *node))
        });
        let unreported = expected.filter(|(node, _)| sum.covered_ms.get(node.as_str()) != Some(&covered_ms));
        v1::Point {
            unreported: unreported.map(|(node, _)| node.clone()).collect(),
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

/// Returns the leadership periods in chronological order.
fn leaders(from: u64, journal: &v1::Journal) -> Vec<v1::Leadership> {
    let periods = journal.periods.iter().filter(|period| period.kind() == PeriodKind::Leader);
    let leaders = periods.map(|period| v1::Leadership {
        from_unix_ms: period.from_unix_ms.max(from),
        until_unix_ms: period.until_unix_ms.unwrap_or(journal.until_unix_ms).max(from),
        node: period.node.clone(),
    });
    let mut leaders: Vec<v1::Leadership> = leaders.collect();
    leaders.sort_by_key(|leader| leader.from_unix_ms);
    leaders
}

/// Returns the events on the nodes' tracks in chronological order.
fn marks(journal: &v1::Journal) -> Vec<v1::Mark> {
    let marks = journal.periods.iter().filter_map(|period| {
        let kind = match period.kind() {
            PeriodKind::Offline => "down",
            PeriodKind::Restart => "restart",
            PeriodKind::SlowDisk => "slow_disk",
            PeriodKind::StalledDisk => "stalled_disk",
            _ => return None,
        };
        let v1::Period { from_unix_ms, until_unix_ms, .. } = *period;
        Some(v1::Mark { node: period.node.clone(), kind: kind.into(), from_unix_ms, until_unix_ms })
    });
    let mut marks: Vec<v1::Mark> = marks.collect();
    marks.sort_by_key(|mark| mark.from_unix_ms);
    marks
}

/// Returns when writes stopped. A follower shows its old leader again as soon as that node is back, until the election
/// starts. The pause then began with the outage, unless the `previous` election ended that.
fn start_of_pause(journal: &v1::Journal, pause: &v1::Period, previous: Option<&v1::Election>) -> u64 {
    const ELECTION_START_MS: u64 = 3_000;
    let outage = journal.periods.iter().find(|period| {
        (period.kind, period.group) == (pause.kind, pause.group)
            && pause.from_unix_ms.checked_sub(span(period).end).is_some_and(|gap| gap <= ELECTION_START_MS)
            && previous.is_none_or(|election| election.at_unix_ms < period.from_unix_ms)
    });
    outage.unwrap_or(pause).from_unix_ms
}

/// Returns the latest elections, newest first, each with the pause that it ended. They may predate the window.
fn leader_changes(journal: &v1::Journal, elections: &[v1::Election]) -> Vec<v1::LeaderChange> {
    const SHOWN_MAX: usize = 20;
    let observations = observations(journal);
    let changes = elections.iter().take(SHOWN_MAX).enumerate().map(|(at, election)| {
        let before = elections[at + 1..].iter().find(|before| before.group == election.group);
        // The leader's term identifies the pause. A later one in the same term ended without an election.
        let pause = journal.periods.iter().find(|period| {
            period.kind() == PeriodKind::Leaderless && (period.group, period.term) == (election.group, election.term)
        });
        let pause = pause.filter(|pause| pause.from_unix_ms <= election.at_unix_ms.saturating_add(CLOCK_SKEW_MS));
        let pause = pause.map(|pause| start_of_pause(journal, pause, before)..span(pause).end);
        // The length is unknown if no node saw the start, as after a restart of the whole cluster.
        let pause = pause.filter(|pause| pause.end < u64::MAX && observations.iter().all(|it| it.start != pause.start));
        v1::LeaderChange {
            at_unix_ms: election.at_unix_ms,
            group: election.group,
            from: before.map_or_else(String::new, |before| before.leader.clone()),
            to: election.leader.clone(),
            reason: election.reason.clone(),
            pause_ms: pause.and_then(|pause| pause.end.checked_sub(pause.start)),
        }
    });
    changes.collect()
}

/// Counts failed requests by error code, most frequent first.
fn failures(from: u64, samples: &SamplesByNode, journal: &v1::Journal) -> v1::Failures {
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
    let reported = match counts.iter().sum::<u64>() {
        0 => "The nodes reported no server-side errors.".to_owned(),
        all => format!("{} failed with a server-side error.", request_count(all)),
    };
    let offline = journal.periods.iter().filter(|period| period.kind() == PeriodKind::Offline);
    let state = if offline.clone().all(|period| period.is_stopped) { "down" } else { "unreachable" };
    let offline: BTreeSet<&String> = offline.map(|period| &period.node).collect();
    let text = match offline.len() {
        0 => reported,
        1 => format!("{reported} Requests that did not reach {} while it was {state} are unknown.", some_of(offline)),
        _ => {
            format!("{reported} Requests that did not reach {} while they were {state} are unknown.", some_of(offline))
        }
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
