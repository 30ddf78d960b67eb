//! Tickets, which order the revisions of all partitions in real time (ADR 55).
//!
//! The meta group's leader issues them (`issuer`), each node requests them for all of its partitions ([`Tickets`]), and
//! a partition's leader stamps its batches with them (`stamper`, `floor`). Its reads wait for those (`pending`).
//!
//! Tickets also deliver the decisions of transactions across partitions (ADR 70). The meta leader makes them (`commits`)
//! and tracks them (`ledger`), and a partition's leader proposes them (`finishes`, `hold_timer`, `long_holds`).

pub(super) mod commits;
mod finishes;
mod floor;
pub(super) mod hold_timer;
pub(super) mod issuer;
mod ledger;
pub(super) mod long_holds;
pub(super) mod pending;
pub(super) mod stamper;
#[cfg(test)]
mod testing;

use super::Replica;
use super::rounds::Rounds;
use crate::group::Backlog;
use crate::messages::raft::VoteRequest;
use crate::messages::ticket::{Delivery, Grant, TicketRequest};
use crate::rpc::PeerRpc;
use crate::rpc::frame::{Request, Response, Route};
use crate::rpc::round_trips::Distance;
use crate::rt;
use futures::FutureExt;
use futures::future::{Either, select};
use mareedb_ipc::wire::stable::forwarded::ConsensusError;
use mareedb_ipc::wire::stable::stage::Stage;
use mareedb_ipc::wire::{GroupId, META_GROUP, ReplicaId, Revision};
use mareedb_planted::planted;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

/// Up to this distance, fewer requests and larger batches are worth more than the round trips that pipelining saves.
pub(super) const NEAR: Distance = Distance::Regional;
/// The delay before a failed request is repeated.
const RETRY_DELAY: Duration = Duration::from_millis(5);
/// The interval at which a pending request checks whether the meta group has another leader.
const LEADER_CHECK_INTERVAL: Duration = Duration::from_millis(20);

/// A node's source of tickets. Clones refer to the same source.
#[derive(Clone)]
pub struct Tickets {
    shared: Arc<Shared>,
    rounds: Rounds<Arc<Grant>>,
}

#[derive(Default)]
struct Shared {
    /// This node's replica of the meta group, which knows the leader.
    meta: Mutex<Weak<super::Shared>>,
    /// The revision that the next ticket must exceed.
    above: AtomicU64,
    /// The latest time at which a partition has requested a ticket.
    time: AtomicU64,
    /// The partitions that are waiting for a ticket with their applied clocks, and the number of callers for each.
    waiting: Mutex<BTreeMap<(GroupId, Revision), usize>>,
    is_in_use: AtomicBool,
    /// The highest ticket that this node has received.
    last: AtomicU64,
    /// Whether a request has started since the last one succeeded.
    is_awaited: AtomicBool,
}

/// Has every request name a partition for as long as it exists. The caller cannot know which request will serve it.
struct Waiting<'a> {
    shared: &'a Shared,
    partition: (GroupId, Revision),
}

impl Waiting<'_> {
    fn new(shared: &Shared, partition: (GroupId, Revision)) -> Waiting<'_> {
        *shared.waiting.lock().entry(partition).or_default() += 1;
        Waiting { shared, partition }
    }
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        let mut waiting = self.shared.waiting.lock();
        if let Some(others @ 1..) = waiting.remove(&self.partition).map(|callers| callers - 1) {
            waiting.insert(self.partition, others);
        }
    }
}

impl Tickets {
    /// Creates a source that issues nothing until [`Tickets::set_meta`] is called.
    pub fn new(rpc: Arc<PeerRpc>) -> Tickets {
        let shared = Arc::new(Shared::default());
        let requester = shared.clone();
        Tickets { shared, rounds: Rounds::new(rpc, NEAR, move || requester.clone().request().boxed()) }
    }

    /// Sets this node's replica of the meta group.
    pub fn set_meta(&self, meta: &Replica) {
        *self.shared.meta.lock() = Arc::downgrade(&meta.0);
    }

    /// Records that a partition takes its revisions from tickets and has reached `clock`.
    pub fn on_partition_clock(&self, clock: Revision) {
        self.shared.is_in_use.store(true, Ordering::Relaxed);
        self.exceed(clock);
    }

    /// Makes the tickets that this node requests from now on exceed a revision.
    fn exceed(&self, revision: Revision) {
        self.shared.above.fetch_max(revision.0, Ordering::Relaxed);
    }

    /// Returns the highest ticket or partition clock that this node has seen, if tickets are used at all.
    pub fn highest(&self) -> Option<Revision> {
        let highest = self.shared.above.load(Ordering::Relaxed).max(self.shared.last.load(Ordering::Relaxed));
        (highest > 0).then_some(Revision(highest))
    }

    /// LIVE-23: returns a backlog if this node waits for a ticket, or would have to because the meta group has no leader
    /// that it hears. An idle node would otherwise seem better off than a busy one.
    pub fn backlog(&self, meta: &Replica) -> Option<Backlog> {
        let (timeout, _) = meta.raft().election_timeout();
        let has_issuer = match meta.raft().leading_term() {
            Some(_) => meta.raft().has_contact(),
            None => meta.leader_silence_ms() < timeout.as_millis(),
        };
        let is_waiting = self.are_in_use() && (self.is_awaited() || !has_issuer);
        let done = self.shared.last.load(Ordering::Relaxed);
        is_waiting.then_some(Backlog { group: META_GROUP, stage: Stage::Ticket, done })
    }

    fn is_awaited(&self) -> bool {
        self.shared.is_awaited.load(Ordering::Relaxed)
    }

    /// Requests a ticket if the last request has not succeeded, so that the backlog ends exactly when its cause does.
    pub fn probe(&self) {
        if self.are_in_use() && self.is_awaited() {
            let tickets = self.clone();
            rt::spawn(async move { drop(tickets.request(Revision(0), Revision(0)).await) });
        }
    }

    /// Returns whether the keys are split, so that writes need tickets.
    fn are_in_use(&self) -> bool {
        self.shared.is_in_use.load(Ordering::Relaxed)
    }

    /// Returns a ticket that exceeds `above`, and that is issued after this call.
    ///
    /// # Errors
    /// Returns an error if no leader of the meta group responds within an election timeout.
    pub async fn take(&self, above: Revision) -> Result<Revision, ConsensusError> {
        Ok(self.request(above, Revision(0)).await?.ticket)
    }

    /// Like [`Tickets::take`], but for a partition that has applied a clock. Also returns its later decisions (TXN-8).
    async fn take_for(
        &self,
        (group, clock): (GroupId, Revision),
        above: Revision,
        time: Revision,
    ) -> Result<(Revision, Delivery), ConsensusError> {
        let _waiting = Waiting::new(&self.shared, (group, clock));
        let grant = self.request(above, time).await?;
        Ok((grant.ticket, grant.deliveries.get(&group).cloned().unwrap_or_default()))
    }

    async fn request(&self, above: Revision, time: Revision) -> Result<Arc<Grant>, ConsensusError> {
        self.exceed(above);
        self.shared.time.fetch_max(time.0, Ordering::Relaxed);
        planted!(TicketCached => {
            let ticket = Revision(self.shared.last.load(Ordering::Relaxed));
            if (1..ticket.unix_ms() + 200).contains(&above.max(time).unix_ms()) {
                return Ok(Arc::new(Grant { ticket, ..Grant::default() }));
            }
        });
        self.shared.is_awaited.store(true, Ordering::Relaxed);
        let grant = self.rounds.next().await?;
        self.shared.is_awaited.store(false, Ordering::Relaxed);
        self.shared.last.fetch_max(grant.ticket.0, Ordering::Relaxed);
        Ok(grant)
    }
}

fn leader_of(meta: &Replica) -> Option<ReplicaId> {
    meta.latest_leader(&meta.raft().leadership()).0
}

impl Shared {
    fn next_request(&self) -> TicketRequest {
        let waiting = self.waiting.lock();
        TicketRequest {
            above: Revision(self.above.load(Ordering::Relaxed)),
            // LIN-6: only the leaders of partitions make the tickets follow a time.
            time: Revision(if waiting.is_empty() { 0 } else { self.time.load(Ordering::Relaxed) }),
            // The lowest clock of each partition comes last, and replaces the others.
            clocks: waiting.keys().rev().fold(BTreeMap::new(), |mut clocks, (group, clock)| {
                clocks.insert(*group, *clock);
                clocks
            }),
        }
    }

    async fn request(self: Arc<Self>) -> Result<Arc<Grant>, ConsensusError> {
        let meta = || self.meta.lock().upgrade().map(Replica).ok_or(ConsensusError::NotReady);
        let (_, timeout) = meta()?.raft().election_timeout();
        let attempts = async {
            loop {
                if let Some(grant) = request_once(&meta()?, self.next_request()).await {
                    return Ok(Arc::new(grant));
                }
                rt::sleep(RETRY_DELAY).await;
            }
        };
        rt::timeout(timeout, Box::pin(attempts)).await.unwrap_or(Err(ConsensusError::NoQuorum))
    }
}

/// PART-6: asks Raft for the term of this replica's vote. The published state could lag behind a vote that was granted.
async fn voted_term(meta: &Replica) -> Option<u64> {
    let response = meta.raft().pre_vote(&VoteRequest::campaign(0, meta.id(), None)).await;
    Some(response.ok()?.vote.term)
}

/// Requests a ticket from the current leader. Returns `None` if it fails or is replaced.
async fn request_once(meta: &Replica, request: TicketRequest) -> Option<Grant> {
    let leader = leader_of(meta)?;
    let response = pin!(async {
        if leader == meta.id() {
            return meta.issue_ticket(&request, None).await.ok();
        }
        let term = if meta.is_majority_with(leader) { voted_term(meta).await } else { None };
        let addr = meta.rpc().addresses().resolve(meta.raft().members().location(leader)?);
        let route = Route { from: meta.id(), to: leader, ..meta.route() };
        match meta.rpc().call_idempotent(&addr, route, Request::Ticket { request, term }).await {
            Ok(Response::Ticket(grant)) => Some(grant),
            _ => None,
        }
    });
    let replaced = pin!(async {
        while leader_of(meta).is_none_or(|current| current == leader) {
            rt::sleep(LEADER_CHECK_INTERVAL).await;
        }
    });
    match select(response, replaced).await {
        Either::Left((grant, _)) => grant,
        Either::Right(_) => None,
    }
}
