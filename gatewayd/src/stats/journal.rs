//! The journal of what happened in the cluster, as periods with a start and an end (ADR 83).
//!
//! A node records what it observes. For the times when it was not running, or was cut off from the leader, it copies
//! the record of a peer that was better placed. No other part of the journal changes once it is `FINAL_AFTER_MS` old.

use mareedb_api::v1::{self, Period, PeriodKind};
use mareedb_ipc::{SampleStore, Series};
use prost::Message;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

/// Maximum number of periods that have ended.
const ENDED_MAX: usize = 1_024;
/// The age from which an observer no longer changes whether its record is reliable.
pub(super) const FINAL_AFTER_MS: u64 = 3_000;

/// Two nodes date the start and end of an outage up to this far apart. A journal that has parts of both records would
/// otherwise show two outages.
const OUTAGE_SLACK_MS: u64 = 1_000;

/// A period's kind, node, group and daemon.
type Condition = (i32, String, u64, String);

fn condition(period: &Period) -> Condition {
    (period.kind, period.node.clone(), period.group, period.daemon.clone())
}

/// Returns the times that a period covers. One that has not ended covers all later times.
pub(crate) fn span(period: &Period) -> Range<u64> {
    period.from_unix_ms..period.until_unix_ms.unwrap_or(u64::MAX)
}

/// The periods of the last week.
#[derive(Default)]
pub(super) struct Journal {
    /// The time of the latest observation, or 0 before the first.
    until_ms: u64,
    ongoing: BTreeMap<Condition, Period>,
    ended: Vec<Period>,
    /// The version that was last saved.
    version: u64,
}

impl Journal {
    /// Returns the journal that the previous gatewayd saved, or an empty one.
    pub(super) fn load(store: &SampleStore) -> Journal {
        let (version, bytes) = store.journal().unwrap_or_default();
        let saved = v1::Journal::decode(&*bytes).unwrap_or_default();
        let mut journal = Journal { until_ms: saved.until_unix_ms, version, ..Journal::default() };
        journal.extend(saved.periods);
        journal
    }

    /// Discards expired and excess periods, and saves the rest for the next gatewayd.
    pub(super) fn save(&mut self, store: &SampleStore, now_ms: u64) {
        self.compact(now_ms);
        match store.put_journal(self.version + 1, &self.since(0).encode_to_vec()) {
            Ok(()) => self.version += 1,
            Err(error) => tracing::debug!(%error, "failed to save the console's journal"),
        }
    }

    fn compact(&mut self, now_ms: u64) {
        let oldest = now_ms.saturating_sub(Series::FiveMinutes.retention_ms());
        let periods = merged(self.take());
        self.extend(periods.into_iter().filter(|period| span(period).end >= oldest));
        // Shorten the most frequent kind, so that a crash loop or a thousand elections do not displace other events.
        while self.ended.len() > ENDED_MAX {
            let kinds = self.ended.chunk_by(|one, next| (one.kind, &one.node) == (next.kind, &next.node));
            let oldest = kinds.max_by_key(|kind| kind.len()).and_then(|kind| kind.iter().min_by_key(|it| span(it).end));
            let Some(at) = oldest.and_then(|oldest| self.ended.element_offset(oldest)) else { break };
            self.ended.remove(at);
        }
    }

    /// Returns the periods that reach `since_ms` or a later time, ordered by condition and then by time.
    pub(super) fn since(&self, since_ms: u64) -> v1::Journal {
        let periods = self.ended.iter().chain(self.ongoing.values()).filter(|period| span(period).end >= since_ms);
        v1::Journal { until_unix_ms: self.until_ms, periods: merged(periods.cloned().collect()) }
    }

    /// Returns the time of the latest observation, or 0 before the first.
    pub(super) fn until_ms(&self) -> u64 {
        self.until_ms
    }

    /// Notes the time of an observation. If the clock was set back, the record of the later times is discarded.
    pub(super) fn advance(&mut self, now_ms: u64) {
        if std::mem::replace(&mut self.until_ms, now_ms) > now_ms {
            let past = self.take().into_iter().filter(|period| period.from_unix_ms <= now_ms);
            self.extend(past.map(|it| Period { until_unix_ms: it.until_unix_ms.map(|at| at.min(now_ms)), ..it }));
        }
    }

    /// Adds a period. If it has no end and its condition is already ongoing, it only adds to the details.
    pub(super) fn add(&mut self, period: Period) {
        if period.until_unix_ms.is_some() {
            self.ended.push(period);
        } else {
            self.ongoing.entry(condition(&period)).and_modify(|known| add_details(known, &period)).or_insert(period);
        }
    }

    /// Ends the ongoing period that has the condition of `like`, if there is one, and adds the details of `like`.
    pub(super) fn end(&mut self, like: &Period, at_ms: u64) {
        if let Some(mut period) = self.ongoing.remove(&condition(like)).filter(|it| it.from_unix_ms < at_ms) {
            add_details(&mut period, like);
            self.ended.push(Period { until_unix_ms: Some(at_ms), ..period });
        }
    }

    /// Makes `current` the ongoing periods, and ends all others.
    pub(super) fn set_ongoing(&mut self, current: Vec<Period>, at_ms: u64) {
        let conditions: BTreeSet<Condition> = current.iter().map(condition).collect();
        let over = self.ongoing.iter().filter(|(condition, _)| !conditions.contains(condition));
        for period in Vec::from_iter(over.map(|(_, period)| period.clone())) {
            self.end(&period, at_ms);
        }
        self.extend(current);
    }

    /// Copies a peer's record of the times after `since_ms` that the peer observed better than this node. Returns the
    /// time up to which the journals have been compared.
    pub(super) fn fill_gaps(&mut self, other: v1::Journal, since_ms: u64) -> u64 {
        // After its latest observation, this node may have been paused without having noticed yet.
        let own_until_ms = if self.until_ms == 0 { u64::MAX } else { self.until_ms };
        let until_ms = other.until_unix_ms.min(own_until_ms).saturating_sub(FINAL_AFTER_MS);
        let is_restart = |period: &Period| period.kind() == PeriodKind::Restart;
        let (restarts, theirs): (Vec<_>, Vec<_>) = merged(other.periods).into_iter().partition(is_restart);
        for coverage in [PeriodKind::Reliable, PeriodKind::Observed] {
            let covered = |all: &[Period]| Vec::from_iter(all.iter().filter(|it| it.kind() == coverage).map(span));
            let unknown = gaps(&covered(&self.since(since_ms).periods));
            let known = covered(&theirs);
            let better = overlaps(since_ms..until_ms, &unknown).flat_map(|gap| overlaps(gap, &known));
            let better: Vec<Range<u64>> = better.collect();
            if !better.is_empty() {
                let (own_restarts, own): (Vec<_>, Vec<_>) = self.take().into_iter().partition(is_restart);
                self.extend(own_restarts.into_iter().chain(parts(&own, &gaps(&better))).chain(parts(&theirs, &better)));
            }
        }
        // All nodes date a restart by its supervisor's record, so duplicates are merged.
        self.extend(restarts);
        until_ms
    }

    fn take(&mut self) -> Vec<Period> {
        let mut periods = std::mem::take(&mut self.ended);
        periods.extend(std::mem::take(&mut self.ongoing).into_values());
        periods
    }

    fn extend(&mut self, periods: impl IntoIterator<Item = Period>) {
        for period in periods {
            self.add(period);
        }
    }
}

fn add_details(period: &mut Period, other: &Period) {
    period.is_stopped |= other.is_stopped;
    period.term = period.term.max(other.term);
    if period.other_node.is_empty() {
        period.other_node.clone_from(&other.other_node);
    }
}

/// Orders periods by condition and time, and joins those of one condition that touch or overlap.
fn merged(mut periods: Vec<Period>) -> Vec<Period> {
    fn order(period: &Period) -> ((i32, &str, u64, &str), u64) {
        ((period.kind, &period.node, period.group, &period.daemon), period.from_unix_ms)
    }
    periods.sort_by(|one, other| order(one).cmp(&order(other)));
    periods.dedup_by(|next, period| {
        let slack_ms = if period.kind() == PeriodKind::Offline { OUTAGE_SLACK_MS } else { 0 };
        let continues =
            order(period).0 == order(next).0 && next.from_unix_ms <= span(period).end.saturating_add(slack_ms);
        if continues {
            period.until_unix_ms = period.until_unix_ms.zip(next.until_unix_ms).map(|(one, other)| one.max(other));
            add_details(period, next);
        }
        continues
    });
    periods
}

/// Returns the times outside `spans`, which must be ordered and disjoint.
pub(crate) fn gaps(spans: &[Range<u64>]) -> Vec<Range<u64>> {
    let starts = [0].into_iter().chain(spans.iter().map(|span| span.end));
    let ends = spans.iter().map(|span| span.start).chain([u64::MAX]);
    starts.zip(ends).map(|(start, end)| start..end).filter(|gap| !gap.is_empty()).collect()
}

/// Returns the parts of `whole` that lie within `spans`, which must be ordered and disjoint.
pub(crate) fn overlaps(whole: Range<u64>, spans: &[Range<u64>]) -> impl Iterator<Item = Range<u64>> {
    let Range { start, end } = whole;
    let near = spans[spans.partition_point(|span| span.end <= start)..].iter().take_while(move |span| span.start < end);
    near.map(move |span| span.start.max(start)..span.end.min(end)).filter(|part| !part.is_empty())
}

/// Returns the parts of `periods` that lie within `spans`.
fn parts(periods: &[Period], spans: &[Range<u64>]) -> impl Iterator<Item = Period> {
    periods.iter().flat_map(move |period| {
        overlaps(span(period), spans).map(move |part| Period {
            from_unix_ms: part.start,
            until_unix_ms: (part.end < u64::MAX).then_some(part.end),
            ..period.clone()
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn period(kind: PeriodKind, node: &str, from_unix_ms: u64, until_unix_ms: Option<u64>) -> Period {
        Period { kind: kind.into(), node: node.into(), from_unix_ms, until_unix_ms, ..Period::default() }
    }

    #[test]
    fn a_frequent_event_does_not_displace_a_rare_one() {
        let mut journal = Journal::default();
        let outage = period(PeriodKind::Offline, "node3", 1, Some(2));
        journal.add(outage.clone());
        journal.extend((10..2_000).map(|at| period(PeriodKind::Restart, "node2", at, Some(at))));
        journal.compact(2_000);
        let periods = journal.since(0).periods;
        assert_eq!((periods.len(), &periods[0], periods[ENDED_MAX - 1].from_unix_ms), (ENDED_MAX, &outage, 1_999));
    }

    #[test]
    fn an_outage_that_is_copied_from_two_peers_stays_one() {
        let peer = |returned_ms, compared_ms: u64| v1::Journal {
            until_unix_ms: compared_ms + FINAL_AFTER_MS,
            periods: vec![
                period(PeriodKind::Observed, "", 0, None),
                period(PeriodKind::Offline, "node3", 5_000, Some(returned_ms)),
            ],
        };
        let mut journal = Journal::default();
        journal.fill_gaps(peer(9_000, 9_100), 0);
        journal.fill_gaps(peer(9_200, 12_000), 0);
        let mut periods = journal.since(0).periods;
        periods.retain(|it| it.kind() == PeriodKind::Offline);
        assert_eq!(periods, [period(PeriodKind::Offline, "node3", 5_000, Some(9_200))]);
    }

    #[test]
    fn periods_expire_a_week_after_their_end() {
        let mut journal = Journal::default();
        let ongoing = period(PeriodKind::Offline, "node3", 1, None);
        journal.extend([period(PeriodKind::Offline, "node2", 1, Some(2)), ongoing.clone()]);
        journal.compact(Series::FiveMinutes.retention_ms() + 3);
        assert_eq!(journal.since(0).periods, [ongoing]);
    }

    #[test]
    fn no_period_is_in_the_future_after_the_clock_is_set_back() {
        let mut journal = Journal::default();
        journal.advance(900);
        journal
            .extend([(100, Some(600)), (700, None)].map(|(from, until)| period(PeriodKind::Halted, "", from, until)));
        journal.advance(500);
        assert_eq!(journal.since(0).periods, [period(PeriodKind::Halted, "", 100, Some(500))]);
    }
}
