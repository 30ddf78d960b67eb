//! The meta leader's account of its tickets, of the round in flight, and of the decisions that it has yet to deliver.
//!
//! A round commits its transactions just above its own ticket. Every later ticket tells a partition about its
//! decisions, so no partition can pass a transaction's revision without applying it (ADR 70).

use crate::messages::ticket::{Delivery, Grant};
use mareedb_ipc::wire::stable::ticket::ticket_after;
use mareedb_ipc::wire::stable::two_phase::Decision;
use mareedb_ipc::wire::{GroupId, Revision, encode};
use mareedb_planted::planted;
use std::collections::{BTreeMap, VecDeque};

/// The least number of tickets by which a round is ahead of the last one.
const ROUND_LEAD_TICKETS: usize = 8;
/// The least time by which a round is ahead, in milliseconds. This leaves 64 tickets for other writes.
const ROUND_LEAD_MS: u64 = 4;

#[derive(Default)]
pub(super) struct Ledger {
    /// No ticket at or below this one will be issued.
    last: Revision,
    /// The ticket of the round in flight.
    round: Option<Revision>,
    /// The highest revision that a request has waited to exceed. The next round leaves room above it.
    wanted: Revision,
    /// The undelivered decisions of each partition with their encoded sizes, in the order of their revisions.
    decisions: BTreeMap<GroupId, VecDeque<(Decision, usize)>>,
    /// The last decision that each partition has applied, until a round deletes it.
    delivered: BTreeMap<GroupId, Revision>,
}

impl Ledger {
    /// Continues above `last`, with the decisions that the meta group stores.
    pub(super) fn new(last: Revision, decisions: impl IntoIterator<Item = (GroupId, Decision)>) -> Ledger {
        let mut ledger = Ledger { last, ..Ledger::default() };
        ledger.add(decisions);
        ledger
    }

    fn add(&mut self, decisions: impl IntoIterator<Item = (GroupId, Decision)>) {
        for (group, decision) in decisions {
            let (queue, bytes) = (self.decisions.entry(group).or_default(), encode(&decision).len());
            let is_in_order = queue.back().is_none_or(|(last, _)| last.revision <= decision.revision);
            assert!(is_in_order, "TXN-8: the decisions of {group} are in the order of their revisions");
            queue.push_back((decision, bytes));
        }
    }

    /// Returns the highest ticket that was issued or reserved.
    pub(super) fn highest(&self) -> Revision {
        self.last.max(self.round.unwrap_or_default())
    }

    /// Returns the next ticket above a revision, or `None` if that has to wait for the round in flight (TXN-7).
    pub(super) fn next_ticket(&mut self, above: Revision, time: Revision) -> Option<Revision> {
        let ticket = ticket_after(self.last.max(above));
        let round = self.round;
        planted!(TicketPassesRound => let round = None);
        match round {
            None => Some(ticket.max(ticket_after(time))),
            // Following the time would use up the tickets below the round.
            Some(round) if ticket < round => Some(ticket),
            Some(_) => {
                self.wanted = self.wanted.max(above);
                None
            }
        }
    }

    /// Issues the result of [`Ledger::next_ticket`] to partitions that have applied these clocks. The decisions take up
    /// about `bytes_max` at most.
    pub(super) fn issue(&mut self, ticket: Revision, clocks: &BTreeMap<GroupId, Revision>, bytes_max: usize) -> Grant {
        self.last = ticket;
        let share = bytes_max / clocks.len().max(1);
        let deliveries =
            clocks.iter().filter_map(|(group, clock)| Some((*group, self.deliver(*group, *clock, share)?)));
        Grant { ticket, deliveries: deliveries.collect() }
    }

    /// TXN-8: a decision is delivered with every ticket until its partition has applied it.
    fn deliver(&mut self, group: GroupId, clock: Revision, bytes_max: usize) -> Option<Delivery> {
        let queue = self.decisions.get_mut(&group)?;
        let applied = queue.partition_point(|(decision, _)| decision.revision <= clock);
        if let Some((decision, _)) = queue.drain(..applied).next_back() {
            self.delivered.insert(group, decision.revision);
        }
        let Some(last) = queue.back().map(|(decision, _)| decision.revision) else {
            self.decisions.remove(&group);
            return None;
        };
        let (mut decisions, mut total) = (Vec::new(), 0);
        for (decision, bytes) in &*queue {
            total += *bytes;
            if total > bytes_max && !decisions.is_empty() {
                break;
            }
            decisions.push(decision.clone());
        }
        planted!(DecisionForgotten => queue.clear());
        Some(Delivery { decisions, last })
    }

    /// Returns whether a round could delete any decisions.
    pub(super) fn has_delivered(&self) -> bool {
        !self.delivered.is_empty()
    }

    /// Returns the last decision that a round may delete in each partition.
    pub(super) fn take_delivered(&mut self) -> Vec<(GroupId, Revision)> {
        std::mem::take(&mut self.delivered).into_iter().collect()
    }

    /// Reserves the ticket of a round.
    pub(super) fn start_round(&mut self, time: Revision) -> Revision {
        assert!(self.round.is_none(), "TXN-7: only one round is in flight");
        self.last = self.last.max(ticket_after(time.max(self.wanted)));
        let by_tickets = (0..ROUND_LEAD_TICKETS).fold(self.last, |ticket, _| ticket_after(ticket));
        let by_time = ticket_after(Revision(time.0.saturating_add(Revision::from_unix_ms(ROUND_LEAD_MS).0)));
        let ticket = by_tickets.max(by_time);
        self.round = Some(ticket);
        ticket
    }

    /// Returns the ticket of the round in flight.
    pub(super) fn round(&self) -> Option<Revision> {
        self.round
    }

    /// Records the decisions of the round in flight. TXN-7: all later tickets exceed them, so they may now be revealed.
    pub(super) fn end_round(&mut self, decisions: impl IntoIterator<Item = (GroupId, Decision)>) {
        let last = self.highest();
        planted!(TicketTrailsRound => let last = self.last);
        (self.last, self.round) = (last, None);
        self.add(decisions);
    }
}

#[cfg(test)]
mod tests {
    use super::super::testing::decision;
    use super::*;
    use mareedb_ipc::wire::stable::two_phase::{ROUND_COMMITS_MAX, revision_in_round};

    const A: GroupId = GroupId(1);
    const B: GroupId = GroupId(2);
    const NONE: Revision = Revision(0);

    fn take(ledger: &mut Ledger, above: Revision, time: Revision) -> Option<Revision> {
        let ticket = ledger.next_ticket(above, time)?;
        Some(ledger.issue(ticket, &BTreeMap::new(), 0).ticket)
    }

    /// Returns the revisions that a partition receives, and the last one that it has to wait for.
    fn deliver(ledger: &mut Ledger, group: GroupId, clock: u64, bytes_max: usize) -> (Vec<u64>, u64) {
        let ticket = ledger.next_ticket(NONE, NONE).unwrap();
        let mut grant = ledger.issue(ticket, &[(group, Revision(clock))].into(), bytes_max);
        let delivery = grant.deliveries.remove(&group).unwrap_or_default();
        assert!(grant.deliveries.is_empty());
        (delivery.decisions.iter().map(|decision| decision.revision.0).collect(), delivery.last.0)
    }

    #[test]
    fn txn_7_no_ticket_passes_a_round_in_flight() {
        let (mut ledger, time) = (Ledger::default(), Revision::from_unix_ms(1_000));
        let round = ledger.start_round(time);
        assert_eq!(take(&mut ledger, round, NONE), None, "TXN-7");
        let later = Revision::from_unix_ms(2_000);
        let tickets = Vec::from_iter(std::iter::from_fn(|| take(&mut ledger, NONE, later)).take(100));
        assert_eq!(tickets.len(), 63);
        assert!(tickets.iter().all(|ticket| time < *ticket && *ticket < round), "{tickets:?}");
        ledger.end_round([]);
        assert_eq!(take(&mut ledger, NONE, later), Some(ticket_after(later)));
    }

    #[test]
    fn txn_7_later_tickets_exceed_the_revisions_of_a_round() {
        let mut ledger = Ledger::default();
        let round = ledger.start_round(NONE);
        ledger.end_round([]);
        assert!(take(&mut ledger, NONE, NONE) > Some(revision_in_round(round, ROUND_COMMITS_MAX - 1)), "TXN-7");
    }

    #[test]
    fn a_request_waits_for_only_one_round() {
        let (mut ledger, far) = (Ledger::default(), Revision::from_unix_ms(5_000));
        ledger.start_round(NONE);
        assert_eq!(take(&mut ledger, far, NONE), None);
        ledger.end_round([]);
        ledger.start_round(NONE);
        assert!(take(&mut ledger, far, NONE) > Some(far));
    }

    #[test]
    fn a_round_in_every_millisecond_keeps_the_revisions_close_to_the_time() {
        let mut ledger = Ledger::default();
        for ms in 1..1_000 {
            let time = Revision::from_unix_ms(ms);
            let round = ledger.start_round(time);
            assert_eq!(round.unix_ms(), ms + ROUND_LEAD_MS);
            assert!((0..ROUND_LEAD_TICKETS).all(|_| take(&mut ledger, NONE, time).is_some()));
            ledger.end_round([]);
        }
    }

    #[test]
    fn txn_8_a_decision_is_delivered_until_its_partition_has_applied_it() {
        let mut ledger = Ledger::new(NONE, [(A, decision(5)), (A, decision(6)), (B, decision(5))]);
        for _ in 0..2 {
            assert_eq!(deliver(&mut ledger, A, 4, 1_000), (vec![5, 6], 6), "TXN-8");
        }
        assert!(!ledger.has_delivered());
        assert_eq!(deliver(&mut ledger, A, 5, 1_000), (vec![6], 6));
        assert_eq!(deliver(&mut ledger, A, 9, 1_000), (vec![], 0));
        assert_eq!(ledger.take_delivered(), [(A, Revision(6))]);
        ledger.start_round(NONE);
        ledger.end_round([(B, decision(10))]);
        assert_eq!(deliver(&mut ledger, B, 0, 1_000), (vec![5, 10], 10));
    }

    #[test]
    fn a_full_response_still_names_the_last_decision() {
        let mut ledger = Ledger::new(NONE, (1..=9).map(|revision| (A, decision(revision))));
        let bytes = encode(&decision(1)).len();
        assert_eq!(deliver(&mut ledger, A, 0, 2 * bytes), (vec![1, 2], 9));
        assert_eq!(deliver(&mut ledger, A, 2, 0), (vec![3], 9));
    }
}
