//! Issues tickets on the leader of the meta group.
//!
//! The last ticket is known only in memory. It stays at or below a ceiling, which is the meta group's own revision
//! clock, and each new leader or restarted process continues above that.

use super::ledger::Ledger;
use crate::messages::ticket::{Grant, TicketRequest};
use crate::replica::Replica;
use crate::rt;
use futures::future::join;
use mareedb_ipc::wire::stable::command::{Command, Outcome};
use mareedb_ipc::wire::stable::forwarded::{ConsensusError, Query, ReadRequest};
use mareedb_ipc::wire::stable::ticket::{Ticket, ticket_after};
use mareedb_ipc::wire::stable::two_phase::Decision;
use mareedb_ipc::wire::storage::{StorageRequest, StorageResponse};
use mareedb_ipc::wire::{GroupId, LogPosition, META_GROUP, ReplicaId, Revision};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use tokio::sync::{Mutex, MutexGuard, Notify};

/// How far the ceiling is raised above a ticket. After a change of leader, revisions may be this far ahead of the time.
const CEILING_LEAD_MS: u64 = 500;
/// The size of the decisions that come with one ticket, at most.
const DELIVERY_BYTES_MAX: usize = 256 << 10;

/// The state of the meta group's replica as an issuer of tickets.
#[derive(Default)]
pub(in crate::replica) struct Issuer {
    state: Mutex<State>,
    /// Notified when a round has ended.
    round_ended: Notify,
    /// A revision that the meta group's clock is known to have reached.
    ceiling: AtomicU64,
    /// Whether a task is raising the ceiling ahead of need.
    is_raising: AtomicBool,
}

#[derive(Default)]
pub(super) struct State {
    /// The term in which the ledger was loaded.
    pub(super) term: u64,
    pub(super) ledger: Ledger,
    /// Whether a round has left the ledger's decisions unknown.
    is_outdated: bool,
}

impl Issuer {
    /// Ends the round of this ticket. Without its `decisions`, they are read from storaged before the next ticket.
    pub(super) async fn end_round(&self, ticket: Ticket, decisions: Option<Vec<(GroupId, Decision)>>) {
        let mut state = self.state.lock().await;
        // Otherwise the ledger is from a later term, and includes the round if that has committed.
        if state.term == ticket.term && state.ledger.round() == Some(ticket.revision) {
            state.is_outdated = decisions.is_none();
            state.ledger.end_round(decisions.unwrap_or_default());
        }
        self.round_ended.notify_waiters();
    }
}

/// The voter that requests a ticket, with the term of its vote. It has read that after the need for the ticket arose.
#[derive(Clone, Copy)]
pub(in crate::replica) struct Witness {
    pub(in crate::replica) voter: ReplicaId,
    pub(in crate::replica) term: u64,
}

fn ms_after(revision: Revision, ms: u64) -> Revision {
    Revision(revision.0.saturating_add(Revision::from_unix_ms(ms).0))
}

impl Replica {
    /// PART-6: returns a ticket that exceeds every ticket that any leader has returned before the request.
    pub(in crate::replica) async fn issue_ticket(
        &self,
        request: &TicketRequest,
        witness: Option<Witness>,
    ) -> Result<Grant, ConsensusError> {
        if !self.group().is_meta() {
            return Err(ConsensusError::Rejected("only the meta group issues tickets".into()));
        }
        let raised = self.raise_ceiling_early(request.above.max(request.time));
        let (confirmed, ()) = join(self.confirm_as_issuer(witness), raised).await;
        let term = confirmed?.term;
        loop {
            let round_ended = self.0.issuer.round_ended.notified();
            if let Some(grant) = self.try_issue(request, term).await? {
                return Ok(grant);
            }
            let (_, timeout) = self.raft().election_timeout();
            rt::timeout(timeout, round_ended).await.map_err(|_| ConsensusError::NoQuorum)?;
        }
    }

    /// Issues a ticket, unless it has to wait for the round in flight.
    async fn try_issue(&self, request: &TicketRequest, term: u64) -> Result<Option<Grant>, ConsensusError> {
        let mut state = self.lock_ledger(term).await?;
        let Some(ticket) = state.ledger.next_ticket(request.above, request.time) else {
            return Ok(None);
        };
        self.cover(ticket).await?;
        // TXN-8: a ceiling from a later term may exceed decisions that another leader has made in between.
        if self.raft().leading_term() != Some(state.term) {
            return Err(self.not_leader());
        }
        let bytes_max = DELIVERY_BYTES_MAX.min(self.rpc().message_max() / 4);
        let grant = state.ledger.issue(ticket, &request.clocks, bytes_max);
        if state.ledger.has_delivered() {
            self.schedule_cleanup();
        }
        Ok(Some(grant))
    }

    /// Locks the ledger of `term` or of a later one. It is loaded first if necessary.
    pub(super) async fn lock_ledger(&self, term: u64) -> Result<MutexGuard<'_, State>, ConsensusError> {
        let mut state = self.0.issuer.state.lock().await;
        if state.term < term || state.is_outdated {
            // The index covers the rounds of earlier terms and processes, and any whose outcome was lost.
            let at = self.raft().read_index().await?;
            let ceiling = if state.term < at.term { self.read_ceiling(at).await? } else { Revision(0) };
            let decisions = self.read_decisions(at.index).await?;
            let ledger = Ledger::new(ceiling.max(state.ledger.highest()), decisions);
            *state = State { term: at.term, ledger, is_outdated: false };
        }
        Ok(state)
    }

    /// Makes sure that the ceiling has reached a ticket, and starts to raise it if it soon would not.
    pub(super) async fn cover(&self, ticket: Revision) -> Result<(), ConsensusError> {
        let issuer = &self.0.issuer;
        let ceiling = Revision(issuer.ceiling.load(Ordering::Relaxed));
        if ticket > ceiling {
            self.raise_ceiling(ticket).await?;
        } else if ms_after(ticket, CEILING_LEAD_MS / 2) > ceiling && !issuer.is_raising.swap(true, Ordering::Relaxed) {
            let me = self.clone();
            rt::spawn(async move {
                // After a failure, the next ticket tries again.
                let _ = me.raise_ceiling(ticket).await;
                me.0.issuer.is_raising.store(false, Ordering::Relaxed);
            });
        }
        Ok(())
    }

    /// Returns whether this replica and one other are a majority of the voters.
    pub(super) fn is_majority_with(&self, other: ReplicaId) -> bool {
        self.raft().members().is_majority(|voter| voter == self.id() || voter == other)
    }

    /// RAFT-4: confirms this replica's leadership. The witness has already answered what a round would ask it, so no round
    /// is needed if the two are a majority.
    async fn confirm_as_issuer(&self, witness: Option<Witness>) -> Result<LogPosition, ConsensusError> {
        if let Some(witness) = witness {
            let at = self.raft().read_index().await?;
            if witness.term <= at.term && self.is_majority_with(witness.voter) {
                return Ok(at);
            }
        }
        self.0.reads.confirm().await
    }

    /// Raises a ceiling that the time has passed. Between distant nodes, this saves a round trip after the confirmation.
    async fn raise_ceiling_early(&self, above: Revision) {
        let (issuer, ticket) = (&self.0.issuer, ticket_after(above));
        // The first ticket of a term has to exceed the ceiling, however high that is.
        let has_issued = || issuer.state.try_lock().is_ok_and(|state| Some(state.term) == self.raft().leading_term());
        if self.rpc().distance() > super::NEAR && ticket.0 > issuer.ceiling.load(Ordering::Relaxed) && has_issued() {
            // The caller tries again, and reports the error.
            let _ = self.raise_ceiling(ticket).await;
        }
    }

    /// Reads the group's clock once the entry at `confirmed` is applied.
    async fn read_ceiling(&self, confirmed: LogPosition) -> Result<Revision, ConsensusError> {
        let query = Query::Get { key: "cluster".into(), revision: None };
        let read = ReadRequest { group: META_GROUP, epoch: 0, min_index: confirmed.index, query };
        match self.0.link.request(StorageRequest::Read(read)).await {
            StorageResponse::Read(Ok(page)) => Ok(page.revision),
            _ => Err(ConsensusError::NotReady),
        }
    }

    /// Reads the group's decisions in the order of their partitions and revisions. Fails unless `index` is applied.
    pub(crate) async fn read_decisions(&self, index: u64) -> Result<Vec<(GroupId, Decision)>, ConsensusError> {
        let mut all: Vec<(GroupId, Decision)> = Vec::new();
        loop {
            let after = all.last().map(|(group, decision)| (*group, decision.revision));
            match self.0.link.request(StorageRequest::Decisions { after }).await {
                StorageResponse::Decisions { applied, decisions } if applied >= index => {
                    if decisions.is_empty() {
                        return Ok(all);
                    }
                    all.extend(decisions);
                }
                _ => return Err(ConsensusError::NotReady),
            }
        }
    }

    async fn raise_ceiling(&self, ticket: Revision) -> Result<(), ConsensusError> {
        let to = ms_after(ticket, CEILING_LEAD_MS);
        if self.proposals().execute(&Command::Advance { to }).await? != Outcome::Ticked {
            return Err(ConsensusError::NotReady);
        }
        self.0.issuer.ceiling.fetch_max(to.0, Ordering::Relaxed);
        Ok(())
    }
}
