//! Client requests. Writes use gatewayd's own logic for sessions, retries and unknown outcomes.

use super::{Client, EPOCH, trusted_node};
use crate::gateway;
use bytes::Bytes;
use futures::future::{Either, select};
use mareedb_ipc::once::{Attempt, Failure, WriteState};
use mareedb_ipc::wire::gateway::{Deadline, FromConsensus, ToConsensus};
use mareedb_ipc::wire::stable::command::{Command, IdempotencyKey, Item, Outcome, Txn, TxnResult, encode_command};
use mareedb_ipc::wire::stable::forwarded::ConsensusError;
use mareedb_ipc::wire::stable::forwarded::{Query, ReadError, ReadRequest, ReadResponse};
use mareedb_ipc::wire::{NodeId, decode};
use mareedb_ipc::world::Timer;
use std::time::Duration;

/// How long a client waits for a reply. This is often shorter than an election, so the client of an isolated leader
/// tries other nodes while that node still believes that it leads.
const REPLY_TIMEOUT_MS: std::ops::Range<u64> = 150..1_500;

/// The time within which a command must be proposed, as in gatewayd.
pub(super) const PROPOSAL_TTL: Duration = Duration::from_secs(1);

/// How long a client normally retries before it gives up.
const LONG_DEADLINE_MS: std::ops::Range<u64> = 2_000..15_000;
/// How long a client with a short deadline retries before it gives up.
const SHORT_DEADLINE_MS: std::ops::Range<u64> = 10..1_000;

/// Maximum number of attempts for a write that partitions reject because of a split.
const ROUTES_MAX: usize = 20;
/// The rejection reason for a write that reached the wrong partition, or a partition that is being split.
const WRONG_EPOCH: &str = "wrong epoch";
/// The reason for a failed read of a key that a transaction across partitions holds.
const HELD: &str = "held";

/// Returns the first key that a query covers.
fn first_key(query: &Query) -> &[u8] {
    match query {
        Query::Get { key, .. } => key,
        Query::Range { start, .. } => start,
        Query::Sorted(_) | Query::Elections => b"",
    }
}

fn attempt_of_write(outcome: &Outcome) -> Option<Attempt> {
    Attempt::of_outcome(outcome, false)
}

/// The result of a command.
pub(super) enum WriteResult {
    Done(TxnResult),
    /// The command had no effect and never will.
    Rejected(String),
    /// The command may have taken effect, or may still do so.
    Unknown(String),
}

/// The reply to one call.
pub(super) enum Reply {
    Received(FromConsensus),
    /// The call timed out.
    Lost,
    /// The node's gatewayd is not running.
    Unsent,
}

impl WriteResult {
    fn failed(failure: Failure, reason: String) -> WriteResult {
        match failure {
            Failure::NotApplied => WriteResult::Rejected(reason),
            Failure::OutcomeUnknown => WriteResult::Unknown(reason),
        }
    }
}

impl Client {
    /// Sends a transaction, which takes effect at most once.
    pub(super) async fn send(&mut self, txn: Txn, epoch: u64, key: Option<&IdempotencyKey>) -> WriteResult {
        if self.is_partitioned() {
            return self.send_to_partition(txn, key).await;
        }
        if self.pin().is_none() {
            return self.send_in_session(txn, epoch, key).await;
        }
        let result = self.send_in_session(txn, epoch, key).await;
        self.is_pinned = false;
        if !matches!(result, WriteResult::Done(_)) {
            self.try_another_node();
            self.pause().await;
        }
        result
    }

    /// PART-4: a write is sent to another partition only after the previous one has rejected it.
    async fn send_to_partition(&mut self, txn: Txn, key: Option<&IdempotencyKey>) -> WriteResult {
        let first = txn.ops().find_map(|op| Some(op.keys()?.0.clone())).unwrap_or_default();
        for _ in 0..ROUTES_MAX {
            if !txn.is_within(&self.route(&first)) {
                return Box::pin(self.coordinate(txn, key)).await;
            }
            match self.send_in_session(txn.clone(), EPOCH, key).await {
                WriteResult::Rejected(reason) if reason == WRONG_EPOCH => {
                    self.pause().await;
                    self.refresh_routes();
                }
                result => return result,
            }
        }
        WriteResult::Rejected(WRONG_EPOCH.into())
    }

    /// In BFT mode, pins the client to its current node, switches to a session of that node, and returns the node's id.
    pub(super) fn pin(&mut self) -> Option<NodeId> {
        self.cluster.plan.bft.as_ref()?;
        let node = Some(NodeId(self.leader as u64 + 1));
        self.session =
            self.clients.session((self.number / self.cluster.plan.clients_per_session, node, self.routes.group));
        self.is_pinned = true;
        node
    }

    async fn send_in_session(&mut self, txn: Txn, epoch: u64, key: Option<&IdempotencyKey>) -> WriteResult {
        if !self.open_session().await {
            return WriteResult::Rejected("failed to open a session".into());
        }
        let session = self.session.clone();
        let request = || {
            let (request, idempotency) = (session.start_request(), key.cloned());
            (encode_command(&Command::Write { origin: request.origin, epoch, idempotency, txn: txn.clone() }), request)
        };
        match self.retry(request, attempt_of_write).await {
            Ok(Outcome::Done(result)) => WriteResult::Done(result),
            Ok(other) => {
                let message = format!("client{} got an unexpected outcome: {other:?}", self.number);
                self.cluster.report_violation("ANSWER", message);
                WriteResult::Unknown("unexpected outcome".into())
            }
            Err(result) => result,
        }
    }

    /// Opens the session if necessary. Returns `false` if it cannot be opened now.
    pub(super) async fn open_session(&mut self) -> bool {
        let session = self.session.clone();
        if session.unopened().is_none() {
            return true;
        }
        let _one = session.opening.lock().await;
        let Some(id) = session.unopened() else {
            return true;
        };
        let command = encode_command(&Command::OpenSession {
            session: id,
            node: session.owner.unwrap_or(NodeId(self.number as u64)),
        });
        let open = matches!(self.propose(command).await, Ok(Outcome::SessionOpen));
        if open {
            session.all.on_opened(session.group, id);
        }
        open
    }

    /// Proposes a command whose sequence number, if it has one, belongs to the caller.
    pub(super) async fn propose(&mut self, command: Bytes) -> Result<Outcome, WriteResult> {
        self.retry(|| (command.clone(), ()), attempt_of_write).await
    }

    /// Proposes a command until it has an outcome or the client gives up. `request` numbers and encodes it,
    /// and `attempt_of` returns `None` for the outcomes that are final.
    pub(super) async fn retry<R>(
        &mut self,
        request: impl Fn() -> (Bytes, R),
        attempt_of: fn(&Outcome) -> Option<Attempt>,
    ) -> Result<Outcome, WriteResult> {
        let (mut state, deadline) = (WriteState::Unnumbered, self.deadline());
        loop {
            let Some((command, _)): Option<&(Bytes, R)> = state.request() else {
                state.number(request());
                continue;
            };
            let (attempt, reason) = match self.attempt(command.clone()).await {
                Ok(outcome) => match attempt_of(&outcome) {
                    None => return Ok(outcome),
                    Some(Attempt::WrongPartition) => (Attempt::WrongPartition, WRONG_EPOCH.into()),
                    Some(Attempt::Blocked) => (Attempt::Blocked, "a transaction holds the key".into()),
                    // A run is too short for an idle session to expire.
                    Some(attempt) => {
                        let message = format!("client{}: the group has lost the client's session", self.number);
                        self.cluster.report_violation("ONCE-1", message.clone());
                        (attempt, message)
                    }
                },
                Err(failed) => failed,
            };
            state = state.after(attempt).map_err(|failure| WriteResult::failed(failure, reason.clone()))?;
            // The caller chooses another partition or node, each of which has its own session.
            let moves = attempt == Attempt::WrongPartition || self.is_pinned;
            if self.cluster.world.now_ns() > deadline || moves && state.failure() == Failure::NotApplied {
                return Err(WriteResult::failed(state.failure(), reason));
            }
            self.pause().await;
        }
    }

    /// Sends a command once, and chooses the node for the next attempt if it gets no outcome.
    async fn attempt(&mut self, command: Bytes) -> Result<Outcome, (Attempt, String)> {
        let (group, now_us) = (self.routes.group, self.cluster.world.up_us_of(self.leader));
        let deadline = Deadline::after(now_us, PROPOSAL_TTL);
        match self.call(|call| ToConsensus::Propose { call, group, command, deadline }).await {
            Reply::Received(FromConsensus::Proposed { result: Ok(bytes), .. }) => {
                decode(&bytes).map_err(|error| (Attempt::Unanswered, error.to_string()))
            }
            Reply::Received(FromConsensus::Proposed { result: Err(error), .. }) => {
                self.follow_error(&error);
                Err((Attempt::of_error(&error), error.to_string()))
            }
            Reply::Unsent => {
                self.try_another_node();
                Err((Attempt::NotProposed, "gatewayd is not running".into()))
            }
            Reply::Received(_) | Reply::Lost => {
                self.try_another_node();
                Err((Attempt::Unanswered, "timed out".into()))
            }
        }
    }

    /// Performs a linearizable read.
    pub(super) async fn read(&mut self, query: &Query) -> Result<Vec<Item>, String> {
        Ok(self.read_page(query).await?.items)
    }

    /// Performs a linearizable read and returns the full response, including the partition's current revision.
    pub(super) async fn read_page(&mut self, query: &Query) -> Result<ReadResponse, String> {
        // Another partition may have issued the revision.
        let mut closed = query.revision().filter(|_| self.boundaries().len() > 1);
        let (deadline, mut query) = (self.deadline(), query.clone());
        loop {
            self.route(first_key(&query));
            let (node, group) = (self.leader, self.routes.group);
            let index = match closed {
                Some(revision) => self.call(|call| ToConsensus::Close { call, group, revision }).await,
                None => self.read_index().await,
            };
            match index {
                Reply::Received(FromConsensus::ReadIndex { result: Ok(index), .. }) => {
                    match self.read_from(node, &query, (index, closed.is_some())).await {
                        // TXN-6: closing a new ticket applies the transaction if it has committed.
                        Some(Err(reason)) if reason == HELD => {
                            if let Ok(ticket) = self.take_ticket().await {
                                query.set_revision(ticket);
                                closed = Some(ticket);
                                continue;
                            }
                        }
                        Some(read) => return read,
                        None => {}
                    }
                }
                Reply::Received(FromConsensus::ReadIndex { result: Err(error), .. }) => self.follow_error(&error),
                _ => self.try_another_node(),
            }
            if self.cluster.world.now_ns() > deadline {
                return Err("timed out".into());
            }
            self.pause().await;
        }
    }

    async fn read_index(&mut self) -> Reply {
        let group = self.routes.group;
        self.call(|call| ToConsensus::ReadIndex { call, group }).await
    }

    /// Reads from a node once it has applied `min_index`. `is_closed` means that the index covers the query's revision.
    /// Returns `None` on a timeout or if the read must be retried.
    async fn read_from(
        &mut self,
        node: usize,
        query: &Query,
        (min_index, is_closed): (u64, bool),
    ) -> Option<Result<ReadResponse, String>> {
        let mut query = query.clone();
        for _ in 0..200 {
            match self.read_now(node, &query, min_index)? {
                Ok(page) => return Some(Ok(page)),
                Err(error @ ReadError::WrongEpoch { .. }) if self.is_partitioned() => {
                    self.refresh_routes();
                    // The range may now span more partitions.
                    return matches!(query, Query::Range { .. }).then(|| Err(error.to_string()));
                }
                // PART-10: the partition has no write between its latest revision and the closed one.
                Err(ReadError::FutureRevision { newest }) if is_closed => {
                    query.set_revision(newest);
                    continue;
                }
                // This client has missed the first split.
                Err(ReadError::FutureRevision { .. }) if self.is_partitioned() => {
                    self.refresh_routes();
                    return Some(Err("the revision is from another partition".into()));
                }
                Err(error) if self.is_too_old(&error) => return Some(Err(error.to_string())),
                Err(ReadError::Held) => return Some(Err(HELD.into())),
                Err(ReadError::NotApplied) => {}
                Err(ReadError::NoReplica(_)) => return None,
                // A replica that has applied the read index must have reached every revision that a client has seen.
                Err(error) => {
                    self.report_unexpected_error(&error);
                    return None;
                }
            }
            Timer::after(Duration::from_millis(5)).await;
        }
        None
    }

    /// Makes one attempt to read linearizably.
    pub(super) async fn read_once(&mut self, query: &Query) -> Option<Vec<Item>> {
        let node = self.leader;
        self.route(first_key(query));
        self.leader = node;
        match self.read_index().await {
            Reply::Received(FromConsensus::ReadIndex { result: Ok(index), .. }) => {
                Some(self.read_from(node, query, (index, false)).await?.ok()?.items)
            }
            _ => None,
        }
    }

    /// Reads the applied state of a random node.
    pub(super) fn read_anywhere(&mut self, query: &Query) -> Result<Vec<Item>, String> {
        self.route(first_key(query));
        let node = self.rng.index(self.cluster.nodes.len());
        match self.read_now(node, query, 0) {
            None => Err("the replica is unavailable".into()),
            Some(Ok(page)) => Ok(page.items),
            Some(Err(error @ ReadError::WrongEpoch { .. })) if self.is_partitioned() => Err(error.to_string()),
            // The replica is lagging.
            Some(Err(error @ (ReadError::NoReplica(_) | ReadError::FutureRevision { .. }))) => Err(error.to_string()),
            Some(Err(error)) if self.is_too_old(&error) => Err(error.to_string()),
            Some(Err(error)) => {
                self.report_unexpected_error(&error);
                Err(error.to_string())
            }
        }
    }

    /// Reads from a node without waiting. Returns `None` if its storaged is not running or its replica is quarantined.
    fn read_now(&self, node: usize, query: &Query, min_index: u64) -> Option<Result<ReadResponse, ReadError>> {
        let request = ReadRequest { group: self.routes.group, epoch: EPOCH, min_index, query: query.clone() };
        let store = self.cluster.nodes[node].store()?;
        match store.read(&request) {
            Err(ReadError::Storage(_)) if store.is_quarantined(request.group) => None,
            read => Some(read),
        }
    }

    /// Returns whether a historical read failed because its revision was compacted, in a run where that is expected.
    fn is_too_old(&self, error: &ReadError) -> bool {
        // A sealed snapshot has no old versions.
        (self.cluster.plan.collects || self.cluster.plan.bft.is_some()) && matches!(error, ReadError::Compacted { .. })
    }

    fn report_unexpected_error(&self, error: &ReadError) {
        let message = format!("client{} got an unexpected error: {error}", self.number);
        self.cluster.report_violation("ANSWER", message);
    }

    pub(super) async fn call(&mut self, make: impl FnOnce(u64) -> ToConsensus) -> Reply {
        let Some(reply) = gateway::call(&self.cluster, self.leader, make) else {
            return Reply::Unsent;
        };
        // Retrying too soon would saturate a low-bandwidth link.
        let timeout_ms = if self.is_patient { REPLY_TIMEOUT_MS.end } else { self.rng.within(REPLY_TIMEOUT_MS) };
        let timeout = Duration::from_millis(timeout_ms * self.cluster.plan.timeout_factor());
        match select(reply, Timer::after(timeout)).await {
            Either::Left((Ok(reply), _)) => Reply::Received(reply),
            Either::Left((Err(_), _)) | Either::Right(_) => Reply::Lost,
        }
    }

    /// Picks the time at which the client gives up, in nanoseconds. Some deadlines are short, because only then do
    /// operations fail with every attempt rejected.
    pub(super) fn deadline(&mut self) -> u64 {
        let soon = self.rng.chance(150);
        let ms = self.rng.within(if soon { SHORT_DEADLINE_MS } else { LONG_DEADLINE_MS });
        self.cluster.world.now_ns() + ms * self.cluster.plan.timeout_factor() * 1_000_000
    }

    /// Chooses the node for the next call after an error, which may name the leader.
    pub(super) fn follow_error(&mut self, error: &ConsensusError) {
        match error {
            ConsensusError::NotLeader { leader: Some(leader) } => match self.cluster.node_of(*leader) {
                Some(leader) => self.leader = leader,
                None => self.try_another_node(),
            },
            _ => self.try_another_node(),
        }
    }

    pub(super) fn try_another_node(&mut self) {
        if self.is_patient {
            self.leader = (self.leader + 1) % self.cluster.nodes.len();
        } else if !self.is_pinned {
            self.leader = trusted_node(&self.cluster, self.rng.index(self.cluster.nodes.len()));
        }
    }

    pub(super) async fn pause(&mut self) {
        let pause = self.rng.around(20_000_000) + 1_000_000;
        Timer::after(Duration::from_nanos(pause)).await;
    }
}
