//! The read path. A linearizable read is served by the leader, or locally once a quorum has confirmed its read index. A
//! stale read uses the local replica. So does a bounded-staleness read, if the replica is known to be fresh enough
//! ([`Freshness`]).

use super::errors::{consensus_error, read_error};
use super::outage::LeaderWait;
use super::trace::Trace;
use super::{AttemptError, Authorized, BUSY_RETRY_DELAY, Freshness, Leader, RETRY_DELAY, Router, about_to_stop};
use crate::auth::Caller;
use crate::limits::admission::Kind;
use crate::peer::frame::{Call, Reply};
use crate::telemetry::metrics::Hop;
use futures::future::OptionFuture;
use mareedb_api::{ApiError, ErrorCode};
use mareedb_ipc::wire::stable::forwarded::{ConsensusError, Query, ReadError, ReadRequest, ReadResponse};
use mareedb_ipc::wire::{FIRST_DATA_GROUP, GroupId};
use mareedb_planted::planted;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, timeout, timeout_at};

/// Time allowed for this node to apply a cached read index. Most were applied long ago, but a busy reader may start
/// late.
const KNOWN_WAIT: Duration = Duration::from_millis(10);
/// Interval between the read index requests that measure the staleness of the local replica.
const AGE_INTERVAL: Duration = Duration::from_secs(1);

/// Maximum duration of one call that waits for a future revision.
const REVISION_WAIT: Duration = Duration::from_secs(1);
/// The reader responds this long before a waiting call times out, reporting its newest applied revision.
pub(super) const RESPONSE_MARGIN: Duration = Duration::from_millis(50);

/// Time allowed for this node to apply a new read index from the leader. Under load, the node learns of commits almost
/// immediately.
pub(super) const APPLY_WAIT: Duration = Duration::from_millis(2);
/// Timeout for a local read at a read index. It is generous because load slows all reads, including the leader's.
const READ_TIMEOUT: Duration = Duration::from_millis(100);
/// Timeout for a local range read or historical read, which may be slow. A hung storaged is replaced within this time.
const LONG_READ_TIMEOUT: Duration = Duration::from_secs(1);

/// With up to this many requests in flight, a leader reads a key while it waits for the read index. Under load, that
/// would add wake-ups, and writes would often make it read twice.
const IDLE_REQUESTS: usize = 2;

/// The response of a replica. The inner error comes from its reader.
pub(super) type ReplicaResult = Result<Result<ReadResponse, ReadError>, ConsensusError>;

/// Returns whether a read is so cheap that a timeout indicates a hung storaged.
fn is_quick(query: &Query) -> bool {
    matches!(query, Query::Get { revision: None, .. })
}

pub(super) fn read_timeout(query: &Query) -> Duration {
    if is_quick(query) { READ_TIMEOUT } else { LONG_READ_TIMEOUT }
}

impl Router {
    /// Reads linearizably on this node, which leads the group, using a read index. The reader does not start the read
    /// after `until`.
    ///
    /// # Errors
    /// See [`ConsensusError`]. The reader's errors are in the inner result.
    pub async fn read_as_leader(
        &self,
        read: ReadRequest,
        until: Instant,
    ) -> Result<Result<ReadResponse, ReadError>, ConsensusError> {
        self.read_as_leader_for(None, read, until).await
    }

    async fn read_as_leader_for(
        &self,
        trace: Option<&Trace<'_>>,
        mut read: ReadRequest,
        until: Instant,
    ) -> Result<Result<ReadResponse, ReadError>, ConsensusError> {
        let started = self.enter(trace, Hop::ReadIndex, None);
        // An idle leader has usually applied its read index already, so a get need not wait for the voters (ADR 74).
        let is_early = is_quick(&read.query) && self.admission.in_use().max(self.calls.in_flight()) <= IDLE_REQUESTS;
        // TXN-6: only a read with an index learns that a transaction holds its key.
        read.min_index = 1;
        let early = OptionFuture::from(if is_early { self.calls.start_read(read.clone(), until) } else { None });
        // LIN-1
        read.min_index = self.calls.read_index(read.group).await?;
        self.leave(trace, Hop::ReadIndex, started);
        let started = self.enter(trace, Hop::Read, None);
        let is_recent = |response: &ReadResponse| {
            planted!(EarlyReadUnchecked => return true);
            response.applied_index >= read.min_index
        };
        let early = early.await.flatten().filter(is_recent);
        let result = match early {
            Some(response) => Ok(Ok(response)),
            None => self.calls.read(read, until).await,
        };
        self.leave(trace, Hop::Read, started);
        result
    }

    /// Reads from the local replica, regardless of what other nodes have applied.
    ///
    /// # Errors
    /// Returns the reader's error, or NOT_READY if it has not responded by `until`.
    pub async fn read_local(&self, group: GroupId, query: Query, until: Instant) -> Result<ReadResponse, ApiError> {
        let read = ReadRequest { group, epoch: 0, min_index: 0, query };
        match timeout_at(until, self.calls.read(read, until)).await {
            Ok(Ok(Ok(response))) => Ok(response),
            Ok(Ok(Err(error))) => Err(read_error(error, true).into_api_error()),
            Ok(Err(error)) => Err(consensus_error(error).into_api_error()),
            Err(_) => Err(no_response(true).into_api_error()),
        }
    }

    /// Reads a key. The read holds an admission slot, which it releases if it has to wait for a future revision.
    ///
    /// # Errors
    /// Returns the reader's error or OVERLOADED, or NO_QUORUM or NOT_READY once `deadline` has passed.
    pub async fn read(
        &self,
        caller: &Caller,
        kind: Kind,
        key: &[u8],
        query: Query,
        freshness: Freshness,
        deadline: Instant,
    ) -> Result<ReadResponse, ApiError> {
        let authorized = self.authorize(caller, operation(&query), query, freshness.of_policy(), deadline).await;
        let (query, permit) = authorized.map_err(|error| freshness.final_error(error))?;
        let found = self.read_partition(kind, key, &query, freshness, deadline).await;
        permit.finish_read(&query, found, |found| found.revision.0, deadline).await
    }

    /// Reads from the partition of `key`. A range that extends beyond it fails with [`super::outdated`].
    pub(crate) async fn read_partition(
        &self,
        kind: Kind,
        key: &[u8],
        query: &Authorized<Query>,
        freshness: Freshness,
        deadline: Instant,
    ) -> Result<ReadResponse, ApiError> {
        let trace = Trace::start(self, operation(query), key);
        let mut slot = Some(self.admit(kind)?);
        let (mut revision_slot, leader_wait) = (None, LeaderWait::new(self));
        let mut no_quorum = None;
        loop {
            // Wait in short calls, because a reader holds each call until its deadline even if it is cancelled here.
            let (until, reader_until) = match revision_slot {
                Some(_) => {
                    let until = deadline.min(Instant::now() + REVISION_WAIT);
                    (until, until.checked_sub(RESPONSE_MARGIN).unwrap_or(until))
                }
                None => (deadline, deadline),
            };
            let attempt = self.try_read(&trace, key, query, freshness, revision_slot.is_some(), reader_until);
            let failure = match timeout_at(until, attempt).await {
                Ok(Ok(mut response)) => {
                    query.confine(&mut response.items);
                    if let Some(item) = response.items.first() {
                        self.read_indexes.on_value(item.value.len());
                    }
                    if let Some(slot) = slot {
                        slot.on_served();
                    }
                    // PART-6: record only revisions that a replica returned, never one that a client invented.
                    self.observe_revision(response.revision);
                    return Ok(response);
                }
                Ok(Err(AttemptError::Final(error))) => return Err(error),
                Ok(Err(not_applied @ AttemptError::NotApplied { .. })) => {
                    if Instant::now() + RESPONSE_MARGIN >= deadline {
                        return Err(not_applied.into_api_error());
                    }
                    if self.shutdown.is_stopping() {
                        return Err(about_to_stop());
                    }
                    if revision_slot.is_none() {
                        trace.exclude();
                        slot = None;
                        revision_slot = Some(self.revision_waits.try_acquire().map_err(|_| self.overloaded())?);
                    }
                    continue;
                }
                // The deadline may interrupt an attempt before it finds that the leader is still missing.
                Err(_) if let Some(reason) = no_quorum.take() => AttemptError::NotProposed(ErrorCode::NoQuorum, reason),
                Ok(Err(AttemptError::Uncertain)) | Err(_) => no_response(freshness == Freshness::Stale),
                Ok(Err(not_proposed)) => leader_wait.limit(self.partition_of(key).group, not_proposed),
            };
            if Instant::now() >= deadline || matches!(failure, AttemptError::Final(_)) {
                return Err(freshness.final_error(failure.into_api_error()));
            }
            trace.on_wait();
            self.wait_to_retry(retry_delay(&failure), deadline).await;
            no_quorum = match failure {
                AttemptError::NotProposed(ErrorCode::NoQuorum, reason) => Some(reason),
                _ => None,
            };
        }
    }

    async fn try_read(
        &self,
        trace: &Trace<'_>,
        key: &[u8],
        query: &Query,
        freshness: Freshness,
        awaits_revision: bool,
        deadline: Instant,
    ) -> Result<ReadResponse, AttemptError> {
        if freshness == Freshness::Stale && self.lacks_data() && self.lacks_data_of(self.partition_of(key).group) {
            return Err(AttemptError::Final(self.no_replica()));
        }
        let (partition, is_local) = self.group_of(key)?;
        if super::scan::bounds(query).is_some_and(|(start, end)| !partition.range.covers(start, end)) {
            return Err(AttemptError::Final(super::outdated()));
        }
        let (group, epoch, revision) = (partition.group, partition.range.epoch, query.revision());
        // Without a local replica, the leader serves the read. If there is none, any replica can serve a stale one.
        let has_replica = is_local || (freshness == Freshness::Stale && self.survivor_of(group).is_some());
        let freshness = if has_replica { freshness } else { Freshness::Linearizable };
        let awaits_revision = awaits_revision && is_local;
        trace.set_route(group, None);
        let read = || ReadRequest { group, epoch, min_index: 0, query: query.clone() };
        // The reads at a revision are boxed, because they are rare and would dominate the size of every read's future.
        let result = match revision {
            Some(revision) if self.is_partitioned() => {
                Box::pin(self.read_at_revision(trace, (read(), revision), freshness, awaits_revision, deadline)).await?
            }
            _ => match self.read_replica(trace, read(), freshness, awaits_revision, deadline).await? {
                Ok(Err(ReadError::Held)) => Box::pin(self.read_held(trace, read(), deadline)).await?,
                result => result,
            },
        };
        match result {
            Ok(Ok(response)) => Ok(response),
            Ok(Err(error)) => Err(read_error(error, freshness == Freshness::Stale)),
            Err(error) => Err(consensus_error(error)),
        }
    }

    /// Sends a read to a replica that is fresh enough.
    pub(super) async fn read_replica(
        &self,
        trace: &Trace<'_>,
        read: ReadRequest,
        freshness: Freshness,
        awaits_revision: bool,
        deadline: Instant,
    ) -> Result<ReplicaResult, AttemptError> {
        if awaits_revision {
            return Ok(self.calls.read_when_applied(read, deadline).await);
        }
        if freshness == Freshness::Stale {
            return self.read_stale(trace, read, deadline).await;
        }
        let (group, max_age) = (read.group, freshness.max_age());
        if let Some(max_age) = max_age
            && !self.read_indexes.has_failed()
            && let Some(response) = self.read_if_fresh(trace, &read, max_age, read_timeout(&read.query)).await
        {
            return Ok(Ok(Ok(response)));
        }
        let tried_leader = self.leader_of(group).ok();
        let by_leader = async {
            let leader = self.leader_of(group)?;
            let wants_index = max_age.is_some();
            let leader_result = self.read_linearizably(trace, read.clone(), &leader, wants_index, deadline);
            self.unless_leader_changes(group, &leader, pin!(leader_result)).await
        };
        match (by_leader.await, max_age) {
            // No other node can serve the read, so wait for a slow local read until a new leader appears.
            (Err(failure), Some(max_age)) => {
                let left = deadline.saturating_duration_since(Instant::now());
                tokio::select! {
                    biased;
                    response = self.read_if_fresh(trace, &read, max_age, left) => Ok(Ok(Ok(response.ok_or(failure)?))),
                    () = self.wait_for_new_leader(group, tried_leader.as_ref()) => Err(failure),
                }
            }
            (leader_result, _) => leader_result,
        }
    }

    /// Returns the error for a stale read while this node has no readable replica.
    fn no_replica(&self) -> ApiError {
        let error = self.no_data();
        if self.view().is_some_and(|view| view.quarantine.is_some()) {
            return error;
        }
        error.with_remedy(
            "Use another node or a linearizable read. Run maree-db-cli cluster jobs to see this node's progress.",
        )
    }

    /// Reads locally at a read index, or forwards the read to the leader. `wants_index` requests an index even under
    /// light load or on the leader, so that later reads can reuse it.
    async fn read_linearizably(
        &self,
        trace: &Trace<'_>,
        read: ReadRequest,
        leader: &Leader,
        wants_index: bool,
        deadline: Instant,
    ) -> Result<ReplicaResult, AttemptError> {
        let counted = match leader {
            Leader::Local => None,
            Leader::Remote(..) => Some(self.read_indexes.start_read()),
        };
        let is_busy = counted.as_ref().is_some_and(|(_, is_busy)| *is_busy);
        if (wants_index || is_busy)
            && !self.read_indexes.is_paused()
            && self.is_connected(leader)
            && let Some(response) = self.read_by_new_index(trace, leader, &read).await?
        {
            return Ok(Ok(Ok(response)));
        }
        match leader {
            Leader::Local => Ok(self.read_as_leader_for(Some(trace), read, deadline).await),
            Leader::Remote(node, addr) => {
                let call = Call::Read(read);
                let reply = self.forward_for(Some(trace), Some(*node), addr, deadline, call);
                match reply.await? {
                    Reply::Read(result) => Ok(result),
                    _ => Err(AttemptError::Uncertain),
                }
            }
        }
    }

    /// Reads linearizably on this node at a new read index from the leader. Returns `None` if the leader must serve the
    /// read, because this node is lagging or unable to.
    async fn read_by_new_index(
        &self,
        trace: &Trace<'_>,
        leader: &Leader,
        read: &ReadRequest,
    ) -> Result<Option<ReadResponse>, AttemptError> {
        if self.lacks_data_of(read.group) || !self.has_local_replica(read.group) {
            return Ok(None);
        }
        let node = match leader {
            Leader::Local => None,
            Leader::Remote(node, _) => Some(*node),
        };
        let started = self.enter(Some(trace), Hop::ReadIndex, node);
        let index = self.read_indexes.fetch(read.group, leader).await;
        self.leave(Some(trace), Hop::ReadIndex, started);
        // LIN-1
        let min_index = index?.map_err(consensus_error)?;
        let result = self.read_applied(trace, read, min_index, APPLY_WAIT, read_timeout(&read.query)).await;
        if result == Err(ReadError::NotApplied) {
            self.read_indexes.on_behind();
        }
        Ok(result.ok())
    }

    /// Reads locally, provided that the index is applied within `wait` and the reader responds within `limit`. On an
    /// error, the leader's result takes precedence.
    pub(super) async fn read_applied(
        &self,
        trace: &Trace<'_>,
        read: &ReadRequest,
        min_index: u64,
        wait: Duration,
        limit: Duration,
    ) -> Result<ReadResponse, ReadError> {
        let read = ReadRequest { min_index, ..read.clone() };
        let started = self.enter(Some(trace), Hop::Read, None);
        let result = self.calls.read(read.clone(), Instant::now() + wait);
        // This node's storaged may be hung or restarting.
        let result = timeout(limit, result).await;
        self.leave(Some(trace), Hop::Read, started);
        let timed_out = result.is_err();
        let result = match result {
            Ok(Ok(result)) => result,
            Ok(Err(_)) | Err(_) => Err(ReadError::Storage("no response".into())),
        };
        let has_failed = matches!(result, Err(ReadError::Storage(_) | ReadError::NoReplica(_)));
        if has_failed && (!timed_out || is_quick(&read.query)) {
            self.read_indexes.on_failed();
        }
        result
    }

    /// Reads locally within `limit` if the replica is known to be at most `max_age` old. Returns `None` if the leader
    /// must be contacted.
    pub(super) async fn read_if_fresh(
        &self,
        trace: &Trace<'_>,
        read: &ReadRequest,
        max_age: Duration,
        limit: Duration,
    ) -> Option<ReadResponse> {
        if self.lacks_data_of(read.group) {
            return None;
        }
        let min_index = match read.query.revision() {
            // The state at a revision never changes, so it is enough that this node has reached that revision.
            Some(_) => 0,
            None => self.known_index(read.group, max_age)?,
        };
        let response = self.read_applied(trace, read, min_index, KNOWN_WAIT, limit);
        response.await.ok()
    }

    /// Requests a read index once per second, indefinitely. Once the leader is unreachable, it is too late to measure
    /// the replica's staleness.
    pub(crate) async fn measure_age(self: Arc<Self>) {
        loop {
            self.refresh_index(FIRST_DATA_GROUP);
            tokio::time::sleep(AGE_INTERVAL).await;
        }
    }

    fn refresh_index(&self, group: GroupId) {
        if let Ok(leader) = self.leader_of(group)
            && self.is_connected(&leader)
        {
            self.read_indexes.refresh(group, leader);
        }
    }

    /// Returns an upper bound on the staleness of a replica that has applied this index (LIN-4), or `None` if it is
    /// unknown.
    pub(crate) fn age(&self, group: GroupId, applied_index: u64) -> Option<Duration> {
        let now_us = self.pauses.check();
        // Other partitions are polled only on demand, so that they can sleep when idle.
        let recent_us = now_us.saturating_sub(AGE_INTERVAL.as_secs() * 1_000_000);
        if group != FIRST_DATA_GROUP && self.read_indexes.known.since(group, recent_us).is_none() {
            self.refresh_index(group);
        }
        self.age_since(self.read_indexes.known.last_upto(group, applied_index)?)
    }

    /// Returns the [age](Router::age) of the replica that served a read of `key`, unless the read was linearizable.
    pub(crate) fn age_of_read(&self, freshness: Freshness, key: &[u8], response: &ReadResponse) -> Option<Duration> {
        if freshness == Freshness::Linearizable {
            return None;
        }
        self.age(self.view()?.partition_of(key)?.id, response.applied_index)
    }

    /// Returns the time since `started_us`, or `None` if this node has been paused since then (LIN-4).
    pub(super) fn age_since(&self, started_us: u64) -> Option<Duration> {
        let now_us = self.pauses.check();
        (started_us >= self.pauses.last_end_us()).then(|| Duration::from_micros(now_us.saturating_sub(started_us)))
    }

    /// Returns a read index that was requested at most `max_age` ago.
    pub(super) fn known_index(&self, group: GroupId, max_age: Duration) -> Option<u64> {
        let now_us = self.pauses.check();
        let before = |age: Duration| now_us.saturating_sub(u64::try_from(age.as_micros()).unwrap_or(u64::MAX));
        // LIN-4: after a pause that only peers' clocks revealed, the local clock cannot date anything from before the
        // pause.
        let since_us = before(max_age).max(self.pauses.last_end_us());
        let known = self.read_indexes.known.since(group, since_us)?;
        if known.last_us < before(max_age / 2) {
            self.refresh_index(group);
        }
        Some(known.index)
    }
}

/// Returns the operation name of a read, as used in metrics.
fn operation(query: &Query) -> &'static str {
    match query {
        Query::Get { .. } => "get",
        Query::Range { .. } | Query::Sorted(_) => "range",
        Query::Elections => "elections",
    }
}

fn retry_delay(failure: &AttemptError) -> Duration {
    match failure {
        AttemptError::NotProposed(ErrorCode::Overloaded, _) => BUSY_RETRY_DELAY,
        _ => RETRY_DELAY,
    }
}

/// Returns the error for a read that timed out. A read changes nothing, so its outcome is never uncertain.
fn no_response(stale: bool) -> AttemptError {
    if stale {
        AttemptError::NotProposed(ErrorCode::NotReady, "this node's reader did not respond in time".into())
    } else {
        AttemptError::NotProposed(ErrorCode::NoQuorum, "the leader did not respond in time".into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overload_uses_a_longer_retry_delay() {
        let busy = retry_delay(&consensus_error(ConsensusError::Overloaded));
        let not_ready = retry_delay(&consensus_error(ConsensusError::NotReady));
        assert!(busy > not_ready && not_ready == retry_delay(&no_response(false)));
    }
}
