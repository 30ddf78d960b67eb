//! Describes the most important events of a time window.

use super::history::request_count;
use crate::stats::SamplesByNode;
use crate::text::{count, duration};
use mareedb_api::v1;
use std::collections::{BTreeMap, BTreeSet};

/// Maximum number of events shown.
const EVENTS_MAX: usize = 8;
/// Correlation window. Events this close to a leader change are attributed to it, and failures this close to each other
/// form one outage.
const CORRELATION_MS: u64 = 15_000;

/// An event with its rank. Rank 0 is the most important and marks events that affected clients.
type Ranked = (u8, v1::Event);

/// Returns the most important events, newest first.
pub(super) fn events(
    from: u64,
    marks: &[v1::Mark],
    leaders: &[v1::Leadership],
    changes: &[v1::LeaderChange],
    samples: &SamplesByNode,
) -> Vec<v1::Event> {
    let outages = outages(from, samples);
    let failed = |from: u64, until: u64| {
        let is_near = |outage: &Outage| outage.until + CORRELATION_MS >= from && outage.from <= until + CORRELATION_MS;
        outages.iter().any(is_near)
    };
    let mut events: Vec<Ranked> = outages.iter().map(|outage| (0, outage.event(leaders))).collect();
    let has_several_groups = changes.iter().any(|change| change.group != 1);
    let new_leader_text = |change: &v1::LeaderChange| match has_several_groups {
        true if change.group == 0 => format!("{} became leader of the cluster", change.to),
        true => format!("{} became leader of {}", change.to, crate::text::data_group(change.group)),
        false => format!("{} became leader", change.to),
    };
    let mut reported = BTreeSet::new();
    for mark in marks.iter().filter(|mark| mark.kind == "down") {
        let at = mark.from_unix_ms;
        let until = mark.until_unix_ms;
        let was = match until {
            Some(until) => format!("{} was down for {}.", mark.node, duration(until.saturating_sub(at))),
            None => format!("{} went down.", mark.node),
        };
        let change =
            changes.iter().find(|change| change.at_unix_ms.abs_diff(at) < CORRELATION_MS && change.from == mark.node);
        let leader_text = change.map_or_else(String::new, |change| {
            reported.insert(change.at_unix_ms);
            format!(" {}{}.", new_leader_text(change), pause_text(change))
        });
        let end = if failed(at, until.unwrap_or(at)) { "" } else { " No requests failed." };
        events.push((1, event(at, was + &leader_text + end)));
    }
    for change in changes {
        let is_shown = change.at_unix_ms >= from && !change.from.is_empty();
        if is_shown && !reported.contains(&change.at_unix_ms) {
            let text = format!("{}: {}{}.", new_leader_text(change), change.reason, pause_text(change));
            events.push((2, event(change.at_unix_ms, text)));
        }
    }
    events.extend(restarts(marks).map(|event| (3, event)));
    for mark in marks.iter().filter(|mark| mark.kind.ends_with("_disk")) {
        let (is, was) = match mark.kind.as_str() {
            "slow_disk" => ("became slow", "was slow"),
            _ => ("stalled", "was stalled"),
        };
        let at = mark.from_unix_ms;
        let text = match mark.until_unix_ms {
            Some(until) => format!("The disk of {} {was} for {}.", mark.node, duration(until.saturating_sub(at))),
            None => format!("The disk of {} {is} and has not recovered.", mark.node),
        };
        events.push((4, event(at, text)));
    }
    events.sort_by_key(|(rank, event)| (*rank, std::cmp::Reverse(event.at_unix_ms)));
    events.truncate(EVENTS_MAX);
    let mut events: Vec<v1::Event> = events.into_iter().map(|(_, event)| event).collect();
    events.sort_by_key(|event| std::cmp::Reverse(event.at_unix_ms));
    events
}

fn event(at_unix_ms: u64, text: String) -> v1::Event {
    v1::Event { at_unix_ms, text }
}

fn pause_text(change: &v1::LeaderChange) -> String {
    change.pause_ms.map_or_else(String::new, |ms| format!("; writes waited up to {}", duration(ms)))
}

/// A period in which requests failed with server-side errors.
struct Outage {
    from: u64,
    until: u64,
    failed: u64,
}

impl Outage {
    fn event(&self, leaders: &[v1::Leadership]) -> v1::Event {
        let leaderless = leaders.iter().filter(|span| span.node.is_empty());
        let leaderless = leaderless
            .filter(|span| span.until_unix_ms + CORRELATION_MS >= self.from && span.from_unix_ms <= self.until);
        let ms: u64 = leaderless.map(|span| span.until_unix_ms.saturating_sub(span.from_unix_ms)).sum();
        let requests = request_count(self.failed);
        let text = match ms {
            0 => format!("{requests} failed within {}.", duration(self.until.saturating_sub(self.from))),
            ms => format!("No leader for {}: reads and writes were blocked, and {requests} failed.", duration(ms)),
        };
        event(self.from, text)
    }
}

fn outages(from: u64, samples: &SamplesByNode) -> Vec<Outage> {
    let mut failed: Vec<(u64, u64, u64)> = samples
        .values()
        .flatten()
        .filter(|sample| sample.at_unix_ms > from && sample.failed > 0)
        .map(|sample| {
            let started = sample.at_unix_ms.saturating_sub(sample.span_ms.into());
            (started, sample.at_unix_ms, sample.failed)
        })
        .collect();
    failed.sort_unstable();
    let mut outages: Vec<Outage> = Vec::new();
    for (from, until, failed) in failed {
        match outages.last_mut() {
            Some(last) if last.until + CORRELATION_MS >= from => {
                last.until = last.until.max(until);
                last.failed += failed;
            }
            _ => outages.push(Outage { from, until, failed }),
        }
    }
    outages
}

/// Returns one event for each node whose daemons restarted.
fn restarts(marks: &[v1::Mark]) -> impl Iterator<Item = v1::Event> {
    let mut nodes: BTreeMap<&str, Vec<u64>> = BTreeMap::new();
    for mark in marks.iter().filter(|mark| mark.kind == "restart") {
        nodes.entry(&mark.node).or_default().push(mark.from_unix_ms);
    }
    let events: Vec<v1::Event> = nodes
        .into_iter()
        .map(|(node, times)| {
            let text = match times.len() {
                1 => format!("A daemon on {node} restarted."),
                some => format!("Daemons on {node} restarted {}.", count(some, "time")),
            };
            event(times[0], text)
        })
        .collect();
    events.into_iter()
}
