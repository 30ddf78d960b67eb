//! Stamps the batches of a partition's leader with tickets, in the order in which they are proposed.

use super::Tickets;
use super::floor::{Floor, StampedBatch};
use crate::raft::{Proposed, Raft};
use futures::future::join;
use mareedb_ipc::wire::Revision;
use mareedb_ipc::wire::stable::command::needed_ticket;
use mareedb_ipc::wire::stable::forwarded::ConsensusError;
use mareedb_ipc::wire::stable::ticket::{Ticket, ticket_after};
use std::sync::{Arc, OnceLock};
use tokio::sync::{Mutex, MutexGuard};

#[derive(Default)]
pub(in crate::replica) struct Stamper {
    /// Set in the partitions of the native key space.
    tickets: OnceLock<Tickets>,
    pub(in crate::replica) floor: Arc<Floor>,
    turns: Mutex<()>,
}

/// The right to propose the next batch. While it is held, no other batch can raise the clock above its ticket.
pub(in crate::replica) struct Turn<'a> {
    pub(in crate::replica) ticket: Option<Ticket>,
    batch: Option<StampedBatch>,
    _guard: MutexGuard<'a, ()>,
}

impl Turn<'_> {
    /// Lets the next batch proceed. The result must be kept until this batch has its outcomes.
    pub(in crate::replica) fn end(self) -> Option<StampedBatch> {
        self.batch
    }
}

impl Stamper {
    pub(in crate::replica) fn set_tickets(&self, tickets: Tickets) {
        self.tickets.get_or_init(|| tickets);
    }

    /// Returns whether the group's writes need tickets.
    pub(in crate::replica) fn needs_tickets(&self) -> bool {
        self.tickets.get().is_some_and(Tickets::are_in_use)
    }

    /// Waits for the turn of a batch that needs no ticket.
    pub(in crate::replica) async fn turn(&self) -> Turn<'_> {
        Turn { ticket: None, batch: None, _guard: self.turns.lock().await }
    }

    /// PART-6: takes a ticket above `clock` for commands that have already arrived, and meanwhile waits for their turn.
    pub(in crate::replica) async fn turn_with_ticket(
        &self,
        raft: &Raft,
        clock: Revision,
    ) -> Result<Turn<'_>, ConsensusError> {
        let tickets = self.tickets.get().ok_or(ConsensusError::NotReady)?;
        let term = raft.leading_term().ok_or(ConsensusError::NotLeader { leader: None })?;
        let (turn, ticket) = join(self.turn(), tickets.take(clock)).await;
        let batch = self.floor.stamp(ticket?);
        // DET-1: a new term has to start with its first entry.
        if raft.leading_term() != Some(term) {
            return Err(ConsensusError::NotLeader { leader: None });
        }
        Ok(Turn { ticket: Some(Ticket { revision: batch.revision, term }), batch: Some(batch), ..turn })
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
