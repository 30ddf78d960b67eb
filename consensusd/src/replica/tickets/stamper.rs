//! Stamps the batches of a partition's leader with tickets, in the order in which they are proposed. The decisions that
//! come with a ticket precede its batch.

use super::Tickets;
use super::finishes::Finishes;
use super::floor::{Floor, StampedBatch};
use super::pending::{Pending, PendingBatches};
use crate::messages::ticket::Delivery;
use crate::raft::{Proposed, Raft};
use crate::rt;
use crate::storage::holds::AppliedHolds;
use futures::future::join;
use mareedb_ipc::wire::stable::command::{Command, needed_ticket};
use mareedb_ipc::wire::stable::forwarded::ConsensusError;
use mareedb_ipc::wire::stable::ticket::{Ticket, ticket_after};
use mareedb_ipc::wire::stable::two_phase::TxnId;
use mareedb_ipc::wire::{GroupId, Revision};
use mareedb_planted::planted;
use std::collections::BTreeSet;
use std::sync::{Arc, OnceLock};
use tokio::sync::{Mutex, MutexGuard};

pub(in crate::replica) struct Stamper {
    group: GroupId,
    holds: AppliedHolds,
    /// Set in the partitions of the native key space.
    tickets: OnceLock<Tickets>,
    floor: Arc<Floor>,
    pending: PendingBatches,
    finishes: Arc<parking_lot::Mutex<Finishes>>,
    turns: Mutex<()>,
}

/// The right to propose the next batch. While it is held, no other batch can raise the clock above its ticket.
pub(in crate::replica) struct Turn<'a> {
    pub(in crate::replica) ticket: Option<Ticket>,
    /// The commands that must be proposed together with the batch, and before it.
    pub(in crate::replica) finishes: Vec<Command>,
    in_flight: InFlight,
    _guard: MutexGuard<'a, ()>,
}

/// A batch that does not have its outcomes yet.
#[derive(Default)]
pub(in crate::replica) struct InFlight {
    _batch: Option<StampedBatch>,
    _finishes: Option<ProposedFinishes>,
    pending: Option<Pending>,
}

/// Has a batch's decisions proposed again, unless they are applied by the time that it is dropped.
struct ProposedFinishes {
    last: Revision,
    holds: AppliedHolds,
    finishes: Arc<parking_lot::Mutex<Finishes>>,
}

impl Drop for ProposedFinishes {
    fn drop(&mut self) {
        self.finishes.lock().completed(self.last, self.holds.get().clock);
    }
}

impl Turn<'_> {
    /// Lets the next batch proceed. The result must be kept until this batch has its outcomes.
    pub(in crate::replica) fn end(self) -> InFlight {
        self.in_flight
    }
}

/// A ticket that a partition has received.
struct Received {
    ticket: Revision,
    delivery: Delivery,
    /// The term in which the partition's leader requested it.
    term: u64,
}

impl Stamper {
    pub(in crate::replica) fn new(group: GroupId, holds: AppliedHolds) -> Stamper {
        let (floor, pending, finishes) = Default::default();
        Stamper { group, holds, tickets: OnceLock::new(), floor, pending, finishes, turns: Mutex::default() }
    }

    pub(in crate::replica) fn pending(&self) -> &PendingBatches {
        &self.pending
    }

    pub(in crate::replica) fn set_tickets(&self, tickets: Tickets) {
        self.tickets.get_or_init(|| tickets);
    }

    /// Returns whether the group's writes need tickets.
    pub(in crate::replica) fn needs_tickets(&self) -> bool {
        self.tickets.get().is_some_and(Tickets::are_in_use)
    }

    /// Returns whether the partition has holds, or decisions that it has not reported as applied.
    pub(in crate::replica) fn has_open_transactions(&self) -> bool {
        self.holds.get().count > 0 || self.finishes.lock().last() > Revision(0)
    }

    /// Returns the transactions that are known to have committed, but whose parts may not be applied yet.
    pub(in crate::replica) fn decided(&self) -> BTreeSet<TxnId> {
        self.finishes.lock().decided()
    }

    /// Waits for the turn of a batch that needs no ticket.
    pub(in crate::replica) async fn turn(&self) -> Turn<'_> {
        Turn { ticket: None, finishes: Vec::new(), in_flight: InFlight::default(), _guard: self.turns.lock().await }
    }

    /// PART-6: takes a ticket for commands that have already arrived, and meanwhile waits for their turn.
    pub(in crate::replica) async fn turn_with_ticket(
        &self,
        raft: &Raft,
        time: Revision,
    ) -> Result<Turn<'_>, ConsensusError> {
        // A ticket takes up to two round trips, and the election timeout is set to several.
        let patience = rt::sleep(raft.election_timeout().0 / 2);
        let ticket = self.pending.take_ticket(|| self.take_ticket(raft, Revision(0), time), patience);
        let (turn, ticket) = join(self.turn(), ticket).await;
        let (received, pending) = ticket?;
        let mut turn = self.stamp(turn, received);
        turn.in_flight.pending = Some(pending);
        in_same_term(raft, turn)
    }

    /// Takes a ticket above a revision, and only then waits for a turn, so that no batch waits for this ticket. Reads
    /// do not wait for it either, so the turn must change only keys that are held.
    pub(in crate::replica) async fn turn_after_ticket(
        &self,
        raft: &Raft,
        above: Revision,
        time: Revision,
    ) -> Result<Turn<'_>, ConsensusError> {
        let received = self.take_ticket(raft, above, time).await?;
        in_same_term(raft, self.stamp(self.turn().await, received))
    }

    async fn take_ticket(&self, raft: &Raft, above: Revision, time: Revision) -> Result<Received, ConsensusError> {
        let tickets = self.tickets.get().ok_or(ConsensusError::NotReady)?;
        let term = raft.leading_term().ok_or(ConsensusError::NotLeader { leader: None })?;
        let (ticket, delivery) = self.request(tickets, above, time).await?;
        Ok(Received { ticket, delivery, term })
    }

    /// TXN-8: the ticket exceeds the floor even if a recovery of the meta group has set the tickets back. Otherwise a
    /// hold could be stamped above the revision of its commit, and its decision would count as applied.
    async fn request(
        &self,
        tickets: &Tickets,
        above: Revision,
        time: Revision,
    ) -> Result<(Revision, Delivery), ConsensusError> {
        tickets.take_for((self.group, self.holds.get().clock), above.max(self.floor.get()), time).await
    }

    /// TXN-8: the stamp names the last decision below it, so the batch takes effect only after all of them.
    fn stamp<'a>(&self, turn: Turn<'a>, Received { ticket, delivery, term }: Received) -> Turn<'a> {
        planted!(StampBeforeFinish => let delivery = Delivery::default());
        let ((finishes, last), after) = {
            let mut finishes = self.finishes.lock();
            finishes.receive(ticket, delivery);
            (finishes.propose(self.holds.get().clock), finishes.last())
        };
        let proposed = || ProposedFinishes { last, holds: self.holds.clone(), finishes: self.finishes.clone() };
        let batch = self.floor.stamp(ticket);
        let ticket = Some(Ticket { revision: batch.revision, term, after });
        let in_flight =
            InFlight { _batch: Some(batch), _finishes: (!finishes.is_empty()).then(proposed), pending: None };
        Turn { ticket, finishes, in_flight, ..turn }
    }

    /// PART-10: raises the floor to `revision`, and waits for the entries that may still write at or below it.
    ///
    /// TXN-9: a hold may have committed below the revision. `resolve` must then take a ticket, propose its decisions and
    /// return the last one. A later hold commits above every revision that has been issued.
    pub(in crate::replica) async fn close(
        &self,
        revision: Revision,
        resolve: impl Future<Output = Result<Revision, ConsensusError>>,
    ) -> Result<(), ConsensusError> {
        planted!(FloorBeforeFinish => drop(self.floor.stamp(revision)));
        let has_holds = self.holds.get().count > 0;
        planted!(CloseIgnoresHolds => let has_holds = false);
        if has_holds {
            self.holds.reached(resolve.await?).await;
        }
        self.floor.close(revision).await;
        Ok(())
    }

    /// Makes the next tickets exceed a clock that writes without tickets are still advancing.
    pub(in crate::replica) fn overtake(&self, clock: Revision) {
        if let Some(tickets) = self.tickets.get() {
            tickets.exceed(ticket_after(clock));
        }
    }

    /// Turns the outcome of a command that lacked a suitable ticket into a rejection, after which gatewayd retries it.
    pub(in crate::replica) fn retry_if_rejected(&self, proposed: Proposed) -> Proposed {
        let Some((tickets, above)) = self.tickets.get().zip(proposed.result.as_deref().ok().and_then(needed_ticket))
        else {
            return proposed;
        };
        tickets.on_partition_clock(above);
        Proposed { result: Err(ConsensusError::NotReady), ..proposed }
    }
}

/// DET-1: a new term has to start with its first entry.
fn in_same_term<'a>(raft: &Raft, turn: Turn<'a>) -> Result<Turn<'a>, ConsensusError> {
    let is_same = raft.leading_term() == turn.ticket.map(|ticket| ticket.term);
    is_same.then_some(turn).ok_or(ConsensusError::NotLeader { leader: None })
}

#[cfg(test)]
mod tests {
    use super::super::testing::{delivery, links, lowest_tickets};
    use super::*;
    use futures::FutureExt;
    use mareedb_ipc::wire::storage::HoldStatus;
    use std::future::{pending, ready};
    use std::pin::pin;

    fn with_one_hold() -> Stamper {
        let stamper = Stamper::new(GroupId(1), AppliedHolds::default());
        stamper.holds.set(HoldStatus { count: 1, ..HoldStatus::default() });
        stamper
    }

    fn stamp<'a>(stamper: &'a Stamper, ticket: u64, decisions: &[u64]) -> Turn<'a> {
        let received = Received { ticket: Revision(ticket), delivery: delivery(decisions), term: 1 };
        stamper.stamp(stamper.turn().now_or_never().unwrap(), received)
    }

    #[test]
    fn txn_8_a_batch_follows_the_decisions_of_its_ticket() {
        let stamper = with_one_hold();
        let expected = Some(Ticket { revision: Revision(20), term: 1, after: Revision(15) });
        let first = stamp(&stamper, 20, &[14, 15]);
        assert_eq!((links(&first.finishes), first.ticket), (vec![(0, 14), (14, 15)], expected), "TXN-8");
        let first = first.end();
        let late = stamp(&stamper, 10, &[]);
        assert_eq!((links(&late.finishes), late.ticket), (vec![], expected));
        drop((first, late));
        assert_eq!(links(&stamp(&stamper, 30, &[14, 15]).finishes), [(0, 14), (14, 15)], "they were not applied");
    }

    #[tokio::test]
    async fn txn_8_a_ticket_exceeds_the_floor_even_if_the_meta_group_has_lost_its_ceiling() {
        let (stamper, closed) = (Stamper::new(GroupId(1), AppliedHolds::default()), Revision::from_unix_ms(5_000));
        stamper.close(closed, pending()).await.unwrap();
        let (ticket, _) = stamper.request(&lowest_tickets(), Revision(0), Revision(0)).await.unwrap();
        assert!(ticket > closed, "TXN-8");
    }

    #[test]
    fn txn_9_a_close_waits_for_the_decisions_of_its_holds() {
        let stamper = with_one_hold();
        let mut closed = pin!(stamper.close(Revision(20), ready(Ok(Revision(15)))));
        assert_eq!(closed.as_mut().now_or_never(), None, "TXN-9");
        stamper.holds.set(HoldStatus { clock: Revision(15), ..HoldStatus::default() });
        assert_eq!(closed.now_or_never(), Some(Ok(())));
        assert_eq!(stamper.close(Revision(30), pending()).now_or_never(), Some(Ok(())), "there are no holds");
    }

    #[test]
    fn txn_9_a_close_lifts_no_batch_above_an_unknown_decision() {
        let stamper = with_one_hold();
        let mut closed = pin!(stamper.close(Revision(20), pending()));
        let _ = closed.as_mut().now_or_never();
        assert_eq!(stamp(&stamper, 10, &[]).ticket.unwrap().revision, Revision(10), "TXN-9");
    }
}
