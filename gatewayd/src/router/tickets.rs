//! Takes tickets for reads, and closes them in partitions (ADR 55).

use super::errors::consensus_error;
use super::outage::LeaderWait;
use super::{AttemptError, Leader, PartitionRef, Router};
use crate::auth::ReadConsistency;
use crate::peer::frame::{Call, Reply};
use bytes::Bytes;
use mareedb_api::{ApiError, ErrorCode};
use mareedb_ipc::wire::stable::ticket::TICKET_LEVEL;
use mareedb_ipc::wire::{GroupId, META_GROUP, Revision};
use parking_lot::Mutex;
use std::collections::{HashMap, HashSet};
use std::pin::pin;
use std::sync::atomic::{AtomicU64, Ordering};
use tokio::time::Instant;

/// What this node has learned from its requests.
#[derive(Default)]
pub(super) struct Tickets {
    /// The highest ticket that it has received. Only revisions up to a ticket may be closed.
    highest: AtomicU64,
    /// The highest closed revision of each partition, and the partition's term. A recovery reuses log indexes, so an
    /// entry is ignored once the term has changed.
    closed: Mutex<HashMap<GroupId, (u64, Closed)>>,
    /// The partitions that are known to have reached the format level of tickets.
    raised: Mutex<HashSet<GroupId>>,
}

/// States that a replica which has applied `index` has all of its partition's writes up to `revision` (PART-10).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Closed {
    pub(crate) revision: Revision,
    pub(crate) index: u64,
}

/// How a ticket relates to the time.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum TicketTime {
    /// It only follows the previous ticket. This hardly ever makes the meta group log anything.
    Any,
    /// It has reached the current time.
    Now,
}

impl Router {
    /// Whether the partitions take their revisions from tickets.
    pub(crate) fn uses_tickets(&self) -> bool {
        self.calls.last_complete_view().is_some_and(|view| view.level >= TICKET_LEVEL && view.partitions().len() > 1)
    }

    pub(super) fn highest_ticket(&self) -> Revision {
        Revision(self.tickets.highest.load(Ordering::Relaxed))
    }

    /// PART-6: returns a revision above those of all acknowledged writes, and below those of all writes that start
    /// later.
    pub(crate) async fn take_ticket(&self, time: TicketTime, deadline: Instant) -> Result<Revision, ApiError> {
        let leader_wait = LeaderWait::new(self);
        let attempt = || async {
            let ticket = async {
                self.leader_of(META_GROUP)?;
                self.calls.ticket(self.highest_seen(), time == TicketTime::Now).await.map_err(consensus_error)
            };
            ticket.await.map_err(|failure| leader_wait.limit(META_GROUP, failure))
        };
        let timed_out = ApiError::new(ErrorCode::NoQuorum, "the leader of the meta group did not respond in time");
        let ticket = self.retry(attempt, timed_out, deadline).await?;
        self.tickets.highest.fetch_max(ticket.0, Ordering::Relaxed);
        self.observe_revision(ticket);
        Ok(ticket)
    }

    /// Takes a ticket for reading these ranges. While an upgrade is being finalized, a partition may still take its
    /// revisions from a clock, and the ticket must exceed those too.
    pub(super) async fn take_ticket_for(
        &self,
        ranges: &[(Bytes, Bytes)],
        deadline: Instant,
    ) -> Result<Revision, ApiError> {
        let observe = |partition: PartitionRef| async move {
            for fresh in [ReadConsistency::Local, ReadConsistency::Linearizable] {
                if self.tickets.raised.lock().contains(&partition.group) {
                    break;
                }
                if self.status_of(&partition, fresh, deadline).await?.level >= TICKET_LEVEL {
                    self.tickets.raised.lock().insert(partition.group);
                }
            }
            Ok(())
        };
        self.for_each_partition(ranges, deadline, observe).await?;
        self.take_ticket(TicketTime::Any, deadline).await
    }

    /// Takes a ticket unless this node has one that is at least `revision`, which a partition must have issued.
    pub(crate) async fn cover_with_ticket(&self, revision: Revision, deadline: Instant) -> Result<(), ApiError> {
        if revision > self.highest_ticket() {
            self.observe_revision(revision);
            self.take_ticket(TicketTime::Any, deadline).await?;
        }
        Ok(())
    }

    fn term_of(&self, group: GroupId) -> Option<u64> {
        Some(self.view()?.group(group)?.term)
    }

    /// Returns the highest revision that this node knows to be closed in a partition.
    pub(crate) fn last_closed(&self, group: GroupId) -> Option<Closed> {
        let (term, closed) = *self.tickets.closed.lock().get(&group)?;
        (self.term_of(group) == Some(term)).then_some(closed)
    }

    /// Closes at least `revision`, which must have been issued, in a partition.
    pub(crate) async fn close(
        &self,
        group: GroupId,
        revision: Revision,
        deadline: Instant,
    ) -> Result<Closed, ApiError> {
        self.cover_with_ticket(revision, deadline).await?;
        let leader_wait = LeaderWait::new(self);
        let attempt = || async {
            self.try_close(group, revision, deadline).await.map_err(|failure| leader_wait.limit(group, failure))
        };
        let timed_out = ApiError::new(ErrorCode::NoQuorum, format!("the leader of {group} did not respond in time"));
        self.retry(attempt, timed_out, deadline).await
    }

    /// Makes one attempt to close at least `revision`, which must not exceed [`Router::highest_ticket`].
    pub(super) async fn try_close(
        &self,
        group: GroupId,
        revision: Revision,
        deadline: Instant,
    ) -> Result<Closed, AttemptError> {
        if let Some(closed) = self.last_closed(group).filter(|closed| closed.revision >= revision) {
            return Ok(closed);
        }
        let (term, leader, revision) = (self.term_of(group), self.leader_of(group)?, self.highest_ticket());
        let response = pin!(async {
            match &leader {
                Leader::Local => Ok(self.calls.close(group, revision).await),
                Leader::Remote(_, addr) => match self.forward(addr, deadline, Call::Close { group, revision }).await? {
                    Reply::Index(index) => Ok(index),
                    _ => Err(AttemptError::Uncertain),
                },
            }
        });
        let index = self.unless_leader_changes(group, &leader, response).await?.map_err(consensus_error)?;
        let (closed, mut all) = (Closed { revision, index }, self.tickets.closed.lock());
        let term = term.unwrap_or_default();
        if all.get(&group).is_none_or(|(known_term, known)| *known_term != term || known.revision < revision) {
            all.insert(group, (term, closed));
        }
        Ok(closed)
    }
}
