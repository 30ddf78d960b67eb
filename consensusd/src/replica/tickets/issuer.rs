//! Issues tickets on the leader of the meta group.
//!
//! The last ticket is known only in memory. It stays at or below a ceiling, which is the meta group's own revision
//! clock, and each new leader or restarted process continues above that.

use crate::replica::Replica;
use crate::rt;
use futures::future::join;
use mareedb_ipc::wire::stable::command::{Command, Outcome};
use mareedb_ipc::wire::stable::forwarded::{ConsensusError, Query, ReadRequest};
use mareedb_ipc::wire::stable::ticket::ticket_after;
use mareedb_ipc::wire::storage::{StorageRequest, StorageResponse};
use mareedb_ipc::wire::{LogPosition, META_GROUP, ReplicaId, Revision};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

/// How far the ceiling is raised above a ticket. After a change of leader, revisions may be this far ahead of the time.
const CEILING_LEAD_MS: u64 = 500;

/// The state of the meta group's replica as an issuer of tickets.
#[derive(Default)]
pub(in crate::replica) struct Issuer {
    /// The term in which the ceiling was last read, and the last ticket.
    last: tokio::sync::Mutex<(u64, Revision)>,
    /// A revision that the meta group's clock is known to have reached.
    ceiling: AtomicU64,
    /// Whether a task is raising the ceiling ahead of need.
    is_raising: AtomicBool,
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
    /// PART-6: returns a ticket that exceeds `above` and every ticket that any leader has returned before the request.
    pub(in crate::replica) async fn issue_ticket(
        &self,
        above: Revision,
        witness: Option<Witness>,
    ) -> Result<Revision, ConsensusError> {
        if !self.group().is_meta() {
            return Err(ConsensusError::Rejected("only the meta group issues tickets".into()));
        }
        let (confirmed, ()) = join(self.confirm_as_issuer(witness), self.raise_ceiling_early(above)).await;
        let (issuer, confirmed) = (&self.0.issuer, confirmed?);
        let mut state = issuer.last.lock().await;
        let (term, last) = &mut *state;
        if *term < confirmed.term {
            *last = self.read_ceiling(confirmed).await?.max(*last);
            *term = confirmed.term;
        }
        let (ticket, ceiling) = (ticket_after(above.max(*last)), Revision(issuer.ceiling.load(Ordering::Relaxed)));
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
        *last = ticket;
        Ok(ticket)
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
        let has_issued = || issuer.last.try_lock().is_ok_and(|last| Some(last.0) == self.raft().leading_term());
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

    async fn raise_ceiling(&self, ticket: Revision) -> Result<(), ConsensusError> {
        let to = ms_after(ticket, CEILING_LEAD_MS);
        if self.proposals().execute(&Command::Advance { to }).await? != Outcome::Ticked {
            return Err(ConsensusError::NotReady);
        }
        self.0.issuer.ceiling.fetch_max(to.0, Ordering::Relaxed);
        Ok(())
    }
}
