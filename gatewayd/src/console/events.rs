//! Describes the most important events of a time window. Each is one recorded fact at its own time. A cause is named
//! only if it was recorded with the event.

use super::history::request_count;
use crate::stats::SamplesByNode;
use crate::stats::journal::{gaps, overlaps, span};
use crate::text::{count, data_group, duration, sentence};
use mareedb_api::v1::{self, Period, PeriodKind};
use std::cmp::Reverse;
use std::ops::Range;

/// Maximum number of events shown.
const EVENTS_MAX: usize = 30;
/// Failed requests, or restarts of one daemon, that are this close to each other form one event.
const BURST_MS: u64 = 15_000;
/// A shorter time without a leader is an ordinary election, whose event states the pause.
const OUTAGE_MS: u64 = 2_000;

/// The importance of an event, in descending order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Rank {
    Clients,
    Node,
    Partition,
    Election,
    Detail,
}

type Ranked = (Rank, u64, String);

/// Returns the most important events, newest first. The periods of `journal` must reach into the window.
pub(super) fn events(
    from: u64,
    journal: &v1::Journal,
    changes: &[v1::LeaderChange],
    samples: &SamplesByNode,
) -> Vec<v1::Event> {
    let observations = observations(journal);
    let blocked = journal.periods.iter().filter(|it| it.kind() == PeriodKind::Leader && it.node.is_empty());
    let served = gaps(&Vec::from_iter(blocked.map(span)));
    let is_notable = |period: &&Period| {
        let observed = period.from_unix_ms..period.until_unix_ms.unwrap_or(journal.until_unix_ms);
        match period.kind() {
            PeriodKind::Leader => period.node.is_empty() && observed.end >= observed.start.saturating_add(OUTAGE_MS),
            // An outage of the whole cluster is not repeated for each group.
            PeriodKind::Leaderless => overlaps(observed, &served).any(|part| part.end - part.start >= OUTAGE_MS),
            _ => true,
        }
    };
    let notable = journal.periods.iter().filter(is_notable);
    let mut events: Vec<Ranked> = notable.filter_map(|period| describe(period, &observations)).collect();
    events.extend(restarts(&journal.periods));
    events.extend(elections(from, changes));
    events.extend(failures(from, samples));
    events.sort_by_key(|(rank, at, _)| (*rank, Reverse(*at)));
    events.truncate(EVENTS_MAX);
    events.sort_by_key(|(_, at, _)| Reverse(*at));
    events.into_iter().map(|(_, at_unix_ms, text)| v1::Event { at_unix_ms, text }).collect()
}

/// Returns the times during which the cluster was observed. A period that starts or ends with one of them may have been
/// longer than its record.
pub(super) fn observations(journal: &v1::Journal) -> Vec<Range<u64>> {
    journal.periods.iter().filter(|period| period.kind() == PeriodKind::Observed).map(span).collect()
}

fn describe(period: &Period, observations: &[Range<u64>]) -> Option<Ranked> {
    let Period { node, other_node, from_unix_ms: at, .. } = period;
    let lacks_start = observations.iter().any(|observed| observed.start == *at);
    let lasted = period.until_unix_ms.map(|until| {
        let time = duration(until.saturating_sub(*at));
        let is_partial = lacks_start || observations.iter().any(|observed| observed.end == until);
        if is_partial { format!("at least {time}") } else { time }
    });
    let caveat = if lacks_start && lasted.is_none() { " This may have happened earlier." } else { "" };
    let group = data_group(period.group);
    let (rank, text) = match (period.kind(), lasted) {
        (PeriodKind::Leader, Some(time)) => {
            (Rank::Clients, format!("No leader for {time}: reads and writes were blocked."))
        }
        (PeriodKind::Leader, None) => (Rank::Clients, "The leader was lost: reads and writes are blocked.".into()),
        (PeriodKind::Halted, Some(time)) => {
            (Rank::Clients, format!("Too few validators voted for {time}: reads and writes were blocked."))
        }
        (PeriodKind::Halted, None) => {
            (Rank::Clients, "Too few validators are voting: reads and writes are blocked.".into())
        }
        (PeriodKind::Leaderless, Some(time)) => {
            (Rank::Partition, sentence(&format!("{group} had no leader for {time}: its keys were unavailable")))
        }
        (PeriodKind::Leaderless, None) => {
            (Rank::Partition, sentence(&format!("{group} lost its leader: its keys are unavailable")))
        }
        (PeriodKind::Offline, Some(time)) if period.is_stopped => (Rank::Node, format!("{node} was down for {time}.")),
        (PeriodKind::Offline, None) if period.is_stopped => (Rank::Node, format!("{node} went down.")),
        (PeriodKind::Offline, Some(time)) => {
            (Rank::Node, format!("{node} was unreachable from {other_node} for {time}."))
        }
        (PeriodKind::Offline, None) => (Rank::Node, format!("{node} became unreachable from {other_node}.")),
        (PeriodKind::SlowDisk, Some(time)) => (Rank::Detail, format!("The disk of {node} was slow for {time}.")),
        (PeriodKind::SlowDisk, None) => {
            (Rank::Detail, format!("The disk of {node} became slow and has not recovered."))
        }
        (PeriodKind::StalledDisk, Some(time)) => {
            (Rank::Detail, format!("{node} could not write to its disk for {time}."))
        }
        (PeriodKind::StalledDisk, None) => (Rank::Node, format!("{node} can no longer write to its disk.")),
        (PeriodKind::Move, _) => {
            let to = if other_node.is_empty() { String::new() } else { format!(" to {other_node}") };
            (Rank::Detail, sentence(&format!("{group} started to move from {node}{to}")))
        }
        (PeriodKind::Unspecified | PeriodKind::Observed | PeriodKind::Reliable | PeriodKind::Restart, _) => {
            return None;
        }
    };
    Some((rank, *at, text + caveat))
}

/// Returns one event for each burst of restarts. `periods` is ordered by condition and time.
fn restarts(periods: &[Period]) -> impl Iterator<Item = Ranked> {
    let bursts = periods.chunk_by(|one, next| {
        (one.kind, &one.node, &one.daemon) == (next.kind, &next.node, &next.daemon)
            && next.from_unix_ms.abs_diff(one.from_unix_ms) <= BURST_MS
    });
    bursts.filter(|burst| burst[0].kind() == PeriodKind::Restart).map(|burst| {
        let Period { node, daemon, from_unix_ms, .. } = &burst[0];
        let times = if burst.len() > 1 { format!(" {}", count(burst.len(), "time")) } else { String::new() };
        (Rank::Detail, *from_unix_ms, format!("{daemon} on {node} restarted{times}."))
    })
}

fn elections(from: u64, changes: &[v1::LeaderChange]) -> impl Iterator<Item = Ranked> {
    let has_several_groups = changes.iter().any(|change| change.group != 1);
    // A group's first election is no event.
    let shown = changes.iter().filter(move |change| change.at_unix_ms >= from && !change.from.is_empty());
    shown.map(move |change| {
        let of = match change.group {
            _ if !has_several_groups => String::new(),
            0 => " of the cluster".to_owned(),
            group => format!(" of {}", data_group(group)),
        };
        let again = if change.from == change.to { " again" } else { "" };
        let pause = change.pause_ms.map_or_else(String::new, |ms| format!("; writes paused for {}", duration(ms)));
        let text = format!("{} became leader{of}{again}: {}{pause}.", change.to, change.reason);
        (Rank::Election, change.at_unix_ms, text)
    })
}

/// Returns one event for each burst of requests that failed with server-side errors.
fn failures(from: u64, samples: &SamplesByNode) -> impl Iterator<Item = Ranked> {
    let failed = samples.values().flatten().filter(|sample| sample.at_unix_ms > from && sample.failed > 0);
    let failed = failed.map(|sample| {
        let end = sample.at_unix_ms;
        let dated = |at: u64| match at {
            // Release 0.4.0 does not report the times. The end of the sample never precedes the cause.
            0 => end,
            // A sample is taken within a second of its end.
            at => at.clamp(end.saturating_sub(sample.span_ms.into()), end.saturating_add(1_000)),
        };
        (dated(sample.first_failure_unix_ms), dated(sample.last_failure_unix_ms), sample.failed)
    });
    let mut bursts: Vec<(u64, u64, u64)> = failed.collect();
    bursts.sort_unstable();
    bursts.dedup_by(|(next_first, next_last, next_failed), (_, last, failed)| {
        let continues = next_first.saturating_sub(*last) <= BURST_MS;
        if continues {
            (*last, *failed) = ((*last).max(*next_last), failed.saturating_add(*next_failed));
        }
        continues
    });
    bursts.into_iter().map(|(first, last, failed)| {
        let within = match last.saturating_sub(first) {
            0 => String::new(),
            // The first request failed in the second before `first`.
            ms => format!(" within {}", duration(ms.saturating_add(1_000))),
        };
        (Rank::Clients, first, format!("{} failed{within}.", request_count(failed)))
    })
}
