//! Resolves the parts of transactions that a partition holds, without any help from their coordinators (ADR 70).

use super::Proposals;
use crate::replica::tickets::hold_timer::{HoldTimer, TICKET_INTERVAL_MAX};
use crate::replica::tickets::long_holds::LongHolds;
use crate::rt;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use mareedb_ipc::wire::Revision;
use mareedb_ipc::wire::stable::command::{Command, encode_command};
use mareedb_ipc::wire::stable::forwarded::ConsensusError;
use mareedb_ipc::wire::stable::two_phase::TxnId;
use mareedb_ipc::wire::storage::{StorageRequest, StorageResponse};
use std::sync::atomic::Ordering;
use std::time::Instant;

/// The most tickets that the timer waits for at once.
const TICKETS_IN_FLIGHT_MAX: usize = 8;

impl Proposals {
    /// Closes a revision, and returns the term in which this replica did so as the leader (PART-10).
    pub(in crate::replica) async fn close(&self, revision: Revision) -> Result<u64, ConsensusError> {
        let me = &self.0;
        // TXN-9: the holds of earlier terms are known only once an entry of this one is applied.
        match (me.raft.leading_term(), self.write_first_entry().await) {
            (Some(term), true) => me.stamper.close(revision, self.resolve(revision)).await.map(|()| term),
            _ => Err(ConsensusError::NotLeader { leader: me.raft.leader_node() }),
        }
    }

    /// Fetches the partition's decisions even if it has no holds, and reports them as applied.
    pub fn fetch_decisions(&self) {
        self.start_hold_timer();
    }

    /// Records that the coordinator of a transaction is alive. This may be called on any thread.
    pub fn keep_hold(&self, id: TxnId) {
        self.0.long_holds.lock().keep(id, rt::now());
    }

    /// Starts the timer if there is anything to resolve. Call this whenever the leader's entries were applied.
    pub(super) fn watch_holds(&self) {
        if self.0.stamper.has_open_transactions() {
            self.start_hold_timer();
        }
    }

    fn start_hold_timer(&self) {
        if !self.0.has_hold_timer.swap(true, Ordering::Relaxed) {
            let me = self.clone();
            self.thread().spawn(async move {
                me.run_hold_timer().await;
                *me.0.long_holds.lock() = LongHolds::default();
                // No entry can have been applied since the last check, because that happens on this thread (RAFT-8).
                me.0.has_hold_timer.store(false, Ordering::Relaxed);
            });
        }
    }

    async fn run_hold_timer(&self) {
        let me = &self.0;
        let mut timer = HoldTimer::new(rt::now(), me.raft.holds().get());
        let mut needs_ticket = !me.stamper.has_open_transactions();
        while me.raft.leading_term().is_some() && (needs_ticket || me.stamper.has_open_transactions()) {
            me.raft.wake();
            rt::sleep(timer.check_interval()).await;
            let is_busy = me.queue.lock().is_busy();
            if let Some(above) = timer.check(rt::now(), me.raft.holds().get(), is_busy) {
                needs_ticket = false;
                self.resolve_on_time(&mut timer, above).await;
            }
        }
    }

    /// Resolves the holds, and keeps the timer running if that is slow. Between distant nodes, the end of an abandoned
    /// hold would otherwise wait for several tickets in sequence.
    async fn resolve_on_time(&self, timer: &mut HoldTimer, mut highest: Revision) {
        let (me, mut in_flight) = (&self.0, FuturesUnordered::new());
        in_flight.push(self.resolve_all(highest));
        while !in_flight.is_empty() {
            let ended = rt::timeout(TICKET_INTERVAL_MAX, in_flight.next()).await;
            if let Ok(Some(Err(error))) = &ended {
                tracing::debug!(group = %me.first_entry.group, %error, "failed to resolve holds");
            }
            let status = me.raft.holds().get();
            if !in_flight.is_empty()
                && in_flight.len() < TICKETS_IN_FLIGHT_MAX
                && me.raft.leading_term().is_some()
                && let Some(above) = timer.check(rt::now(), status, true)
                && (above > highest || me.long_holds.lock().may_exist(status))
            {
                me.raft.wake();
                highest = highest.max(above);
                in_flight.push(self.resolve_all(above));
            }
        }
    }

    /// Like [`Proposals::resolve`], but also ends the long holds of coordinators that have died.
    async fn resolve_all(&self, above: Revision) -> Result<(), ConsensusError> {
        // A coordinator also falls silent once it has committed. This ticket brings the decision in that case.
        let requested = rt::now();
        self.resolve(above).await?;
        if let Some(deadline) = self.find_abandoned(requested).await {
            tracing::info!(group = %self.0.first_entry.group, %deadline, "ending the hold of a silent coordinator");
            self.resolve(deadline).await?;
        }
        Ok(())
    }

    /// Returns the latest deadline of the long holds that had neither a decision nor a live coordinator at a time.
    async fn find_abandoned(&self, at: Instant) -> Option<Revision> {
        let (me, status) = (&self.0, self.0.raft.holds().get());
        if !me.long_holds.lock().may_exist(status) {
            return None;
        }
        let (decided, request) = (me.stamper.decided(), StorageRequest::Holds { group: me.first_entry.group });
        let StorageResponse::Holds(mut holds) = me.link.request(request).await else { return None };
        holds.retain(|hold| !decided.contains(&hold.id));
        // The clock must not be older than the list, or a new hold of a first attempt would seem long.
        me.long_holds.lock().update((&holds, me.raft.holds().get().clock), at, rt::now())
    }

    /// Takes a ticket above a revision, proposes its decisions, and drops the holds whose deadlines it exceeds. Returns
    /// the revision of the last decision.
    async fn resolve(&self, above: Revision) -> Result<Revision, ConsensusError> {
        let me = &self.0;
        if !self.write_first_entry().await {
            return Err(ConsensusError::NotLeader { leader: None });
        }
        let turn = me.stamper.turn_after_ticket(&me.raft, above, self.time()).await?;
        let ticket = turn.ticket.expect("the turn was taken with a ticket");
        let has_expired = me.raft.holds().get().earliest_deadline.is_some_and(|deadline| deadline < ticket.revision);
        if has_expired || !turn.finishes.is_empty() {
            let tick = has_expired.then(|| encode_command(&Command::Tick));
            let results = self.append(&turn, tick.into_iter(), 0).await.map_err(|_| ConsensusError::Uncertain)?;
            let _in_flight = turn.end();
            results.map(|proposed| me.stamper.retry_if_rejected(proposed)).count().await;
        }
        Ok(ticket.after)
    }
}
