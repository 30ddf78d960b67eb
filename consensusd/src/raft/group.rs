//! A group's Raft instance, which wraps the openraft operations that the rest of consensusd uses.

use super::convert::{
    from_append_response, from_append_result, from_transfer_response, from_vote, from_vote_response, log_id, position,
    to_append, to_membership, to_snapshot_meta, to_vote, to_vote_request,
};
use super::log_store::{LogStore, request_bytes};
use super::network::Factory;
use super::state_machine::{SnapshotHandle, StateMachine};
use super::status::{Leadership, Members, State, Status};
use super::timeline::Timeline;
use super::{C, Payload};
use crate::messages::raft::{
    AppendRequest, AppendResponse, AppendResult, Membership, TransferError, VoteRequest, VoteResponse,
};
use crate::rt::Thread;
use crate::storage::holds::AppliedHolds;
use bytes::Bytes;
use futures::stream::BoxStream;
use futures::{Stream, StreamExt};
use mareedb_config::Config;
use mareedb_ipc::wire::stable::forwarded::ConsensusError;
use mareedb_ipc::wire::stable::log::SnapshotMeta;
use mareedb_ipc::wire::{LogPosition, NodeId, RandomId, ReplicaId, Vote};
use mareedb_ipc::world::is_simulated;
use mareedb_planted::planted;
use openraft::alias::SnapshotOf;
use openraft::async_runtime::WatchReceiver;
use openraft::errors::{ClientWriteError, Fatal, LinearizableReadError, RaftError};
use openraft::raft::linearizable_read::LinearizerOption;
use openraft::raft::{AppendEntriesRequest, Precondition, TransferLeaderRequest, WriteOption, WriteResult};
use openraft::{EntryPayload, SnapshotPolicy};
use std::io;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::{Duration, Instant};

/// The number of entries after which a snapshot is built.
const ENTRIES_PER_SNAPSHOT: u64 = 20_000;
/// The maximum number of entries in one request to a peer. Small entries reach this limit before the byte limit.
const ENTRIES_PER_REQUEST_MAX: u64 = 512;
/// The retry delays for an unresponsive peer. They are short because the peer may come back quickly.
const BACKOFF: &str = "5ms 10ms 20ms 40ms 80ms 160ms 200ms";

/// A handle to a group's Raft instance. Clones refer to the same instance.
#[derive(Clone)]
pub struct Raft {
    pub(super) inner: openraft::Raft<C, StateMachine>,
    pub(super) sleep: Arc<super::sleep::Sleep>,
    pub(super) has_timers: Arc<AtomicBool>,
    pub(super) contact: super::last_contact::Contact,
    own: ReplicaId,
    timeline: Timeline,
    holds: AppliedHolds,
    thread: Thread,
}

/// The encoded outcome of a proposed command, or an error.
pub type ProposalResult = Result<Bytes, ConsensusError>;

/// The result and log index of a proposed command.
pub struct Proposed {
    /// The command's outcome.
    pub result: ProposalResult,
    /// The command's log index, if it was applied.
    pub index: Option<u64>,
}

/// A peer's `AppendEntries` request, converted for openraft.
pub struct Append(AppendEntriesRequest<C>);

impl Append {
    /// Converts a peer's request.
    ///
    /// # Errors
    /// Returns an error if the request names no leader or contains an invalid membership.
    pub fn new(request: AppendRequest) -> io::Result<Append> {
        to_append(request).map(Append)
    }
    /// Returns whether the request has no entries and only carries the leader's commit index.
    pub fn is_empty(&self) -> bool {
        self.0.entries.is_empty()
    }
    /// Returns whether the request has entries, all of which the group has already committed.
    pub fn is_committed(&self) -> bool {
        self.0.entries.last().is_some_and(|last| Some(last.log_id) <= self.0.leader_commit)
    }
    /// Returns the size of the request's entries in the log, in bytes.
    pub fn bytes(&self) -> usize {
        request_bytes(&self.0.entries)
    }
}

/// Builds openraft's configuration. `returns` makes a former leader campaign as it starts.
fn settings(config: &Config, cluster: RandomId, returns: bool) -> Result<openraft::Config, String> {
    let times = &config.cluster;
    let raft = openraft::Config {
        cluster_name: cluster.to_string(),
        heartbeat_interval: times.heartbeat_interval_ms(),
        election_timeout_min: times.election_timeout_min_ms,
        election_timeout_max: times.election_timeout_max_ms,
        enable_pre_vote: Some(true),
        enable_leader_restore: Some(returns),
        // MEM-9: resend the missing entries to a follower that was started from an older copy of its data directory.
        // Otherwise the leader would count them as replicated forever. The simulation never starts such a follower, so
        // there a shortened log is a bug that must be detected.
        allow_log_reversion: Some(!is_simulated()),
        // Let openraft keep sending heartbeats. `Connection` replaces them with pre-votes while no majority responds
        // (LIVE-5).
        quorum_loss_probe_interval: None,
        backoff: Some(BACKOFF.into()),
        snapshot_policy: SnapshotPolicy::LogsSinceLast(ENTRIES_PER_SNAPSHOT),
        // The host purges the log, because it knows which members still need entries.
        max_in_snapshot_log_to_keep: u64::MAX,
        max_payload_entries: ENTRIES_PER_REQUEST_MAX,
        // Each group allocates buffers of this size for statistics that are not collected.
        log_stage_capacity: Some(1),
        ..openraft::Config::default()
    };
    raft.validate().map_err(|error| error.to_string())
}

/// Returns how openraft confirms leadership before it returns a read index. A recent response from a majority is
/// sufficient, because [`crate::replica::read_index`] checks afterwards that this replica is still the leader.
fn linearizer_option() -> LinearizerOption {
    planted!(LeaseReads => return openraft::ReadPolicy::LeaseRead.into());
    LinearizerOption::new(None, true)
}

fn proposed(result: Result<WriteResult<C>, Fatal<C>>) -> Proposed {
    let written = result.as_ref().ok().and_then(|result| result.as_ref().ok());
    Proposed { index: written.map(|response| response.log_id.index), result: proposal_result(result) }
}

fn proposal_result(result: Result<WriteResult<C>, Fatal<C>>) -> ProposalResult {
    match result {
        // The outcome of an entry that was applied before storaged restarted is lost.
        Ok(Ok(response)) if response.response.0.is_empty() => Err(ConsensusError::Uncertain),
        Ok(Ok(response)) => Ok(response.response.0),
        // The command was not appended, because openraft does not allow the requested change.
        Ok(Err(error @ (ClientWriteError::ChangeMembershipError(_) | ClientWriteError::PreconditionFailed(_)))) => {
            Err(ConsensusError::Rejected(error.to_string()))
        }
        // ONCE-1: the command was not appended. For a client write, openraft 0.10.2 returns this error only
        // when it checks that this replica is the leader, may write, and is not transferring leadership. Those checks
        // run before any entry of the batch is appended (`write_entries` and the `expected_leader` check in
        // raft_core.rs). When upgrading openraft, review every place that constructs a `ForwardToLeader`.
        Ok(Err(ClientWriteError::ForwardToLeader(forward))) => {
            let leader = forward.leader_node.map(|location| location.node);
            Err(ConsensusError::NotLeader { leader })
        }
        // The command was appended. Whether it commits depends on another leader's log.
        Ok(Err(ClientWriteError::LogEntryDiscarded(_))) | Err(_) => Err(ConsensusError::Uncertain),
    }
}

fn text(error: &impl std::fmt::Display) -> String {
    error.to_string()
}

impl Raft {
    /// Starts the replica `own` on the calling thread.
    ///
    /// # Errors
    /// Returns an error if openraft rejects the configuration or cannot read the log.
    pub(crate) async fn start(
        own: ReplicaId,
        config: &Config,
        network: Factory,
        log: LogStore,
        machine: StateMachine,
    ) -> Result<Raft, String> {
        let settings = settings(config, network.cluster, network.return_term.is_some())?;
        let (contact, timeline, holds) = (network.contact.clone(), network.timeline.clone(), machine.holds());
        let raft = openraft::Raft::new(own.0, Arc::new(settings), network, log, machine).await;
        let inner = raft.map_err(|error| text(&error))?;
        contact.set_metrics(inner.metrics());
        Ok(Raft {
            inner,
            sleep: Arc::default(),
            has_timers: Arc::new(AtomicBool::new(true)),
            contact,
            own,
            timeline,
            holds,
            thread: Thread::current(),
        })
    }

    /// Returns the thread on which all tasks of this replica run (RAFT-8).
    pub fn thread(&self) -> &Thread {
        &self.thread
    }

    /// Returns the timestamps of the log entries' replication steps.
    pub fn timeline(&self) -> &Timeline {
        &self.timeline
    }

    /// Returns the holds and the clock as of the last applied entry.
    pub fn holds(&self) -> &AppliedHolds {
        &self.holds
    }

    /// Returns the replicas that had persisted the entry at `index` by `until`, with their times, fastest first.
    pub fn persisted_by(&self, index: u64, until: Instant) -> Vec<(ReplicaId, Instant)> {
        self.timeline.persisted_by(self.own, index, until)
    }

    /// Returns the replica's full current status.
    pub fn status(&self) -> Status {
        Status::from_metrics(&self.inner.metrics().borrow_watched())
    }

    /// Returns the last committed entry, unless this replica's term is later than `term`.
    pub fn committed_by_term(&self, term: u64) -> Option<LogPosition> {
        let metrics = self.inner.metrics();
        let metrics = metrics.borrow_watched();
        metrics.local_committed.as_ref().filter(|_| metrics.current_term <= term).map(position)
    }

    /// Returns the group's current members.
    pub fn members(&self) -> Members {
        Members(self.inner.metrics().borrow_watched().membership_config.clone())
    }

    /// Waits until this replica is listed as a voter, and returns `false` if it stops first. [`Raft::members`] is empty
    /// until openraft's core has run for the first time.
    pub async fn wait_until_voter(&self) -> bool {
        let wait = self.inner.wait(None);
        let listed = wait.metrics(|now| now.membership_config.voter_ids().any(|id| id == self.own.0), "a vote");
        listed.await.is_ok()
    }

    /// Returns the leader and term. This is cheaper than [`Raft::status`].
    pub fn leadership(&self) -> Leadership {
        let metrics = self.inner.metrics();
        let metrics = metrics.borrow_watched();
        Leadership {
            state: metrics.state.into(),
            leader: metrics.current_leader.map(ReplicaId),
            term: metrics.current_term,
        }
    }

    /// Returns the leader's node, or `None` if no leader is known.
    pub fn leader_node(&self) -> Option<NodeId> {
        let metrics = self.inner.metrics();
        let metrics = metrics.borrow_watched();
        let location = metrics.membership_config.get_node(&metrics.current_leader?);
        location.map(|location| location.node)
    }

    /// Returns the current term if this replica is the leader.
    pub fn leading_term(&self) -> Option<u64> {
        let leadership = self.leadership();
        (leadership.state == State::Leader).then_some(leadership.term)
    }

    /// Returns whether this replica is the leader.
    pub fn is_leader(&self) -> bool {
        self.inner.is_leader()
    }

    /// Returns the minimum and maximum election timeout.
    pub fn election_timeout(&self) -> (Duration, Duration) {
        let config = self.inner.config();
        let (min, max) = (config.election_timeout_min, config.election_timeout_max);
        (Duration::from_millis(min), Duration::from_millis(max))
    }

    /// Proposes one command and waits until it is applied.
    ///
    /// # Errors
    /// Returns an error if the command was rejected or its outcome is unknown.
    pub async fn propose(&self, command: Bytes) -> Result<(), String> {
        self.renew_lease().await;
        let written = self.inner.client_write(Payload(command)).await;
        written.map(drop).map_err(|error| text(&error))
    }

    /// Proposes a batch of commands, of which either all or none are appended. The results are returned in the same
    /// order.
    ///
    /// # Errors
    /// Returns an error if the group has stopped. The commands may or may not be in the log.
    pub async fn propose_all(
        &self,
        commands: impl Iterator<Item = Bytes>,
    ) -> Result<BoxStream<'static, Proposed>, String> {
        let commands: Vec<Payload> = commands.map(Payload).collect();
        self.renew_lease().await;
        let written = self.inner.client_write_many(commands, WriteOption::default()).await;
        let results = written.map_err(|fatal| text(&fatal))?;
        Ok(results.map(proposed).boxed())
    }

    /// Returns the index that must be applied before a linearizable read, together with this leader's term. The caller
    /// must check afterwards that this replica is still the leader.
    ///
    /// # Errors
    /// Returns an error if this replica is not the leader or no majority has responded recently.
    pub async fn read_index(&self) -> Result<LogPosition, ConsensusError> {
        self.renew_lease().await;
        match self.inner.get_read_linearizer(linearizer_option()).await {
            Ok(linearizer) => Ok(position(linearizer.read_log_id().log_id())),
            Err(RaftError::APIError(LinearizableReadError::ForwardToLeader(forward))) => {
                let leader = forward.leader_node.as_ref().map(|location| location.node);
                Err(ConsensusError::NotLeader { leader })
            }
            Err(RaftError::APIError(LinearizableReadError::QuorumNotEnough(_))) => Err(ConsensusError::NoQuorum),
            Err(error) => {
                tracing::warn!(%error, "failed to get a read index");
                Err(ConsensusError::NotReady)
            }
        }
    }

    /// Handles an `AppendEntries` request that is not part of a stream.
    ///
    /// # Errors
    /// Returns an error if the group has stopped or the request is invalid.
    pub async fn append(&self, request: AppendRequest) -> Result<AppendResponse, String> {
        let request = to_append(request).map_err(|error| text(&error))?;
        let result = self.inner.append_entries(request).await;
        result.map(from_append_response).map_err(|error| text(&error))
    }

    /// Handles a peer's append stream. Results are returned in request order, and the first error terminates the
    /// stream.
    pub fn append_stream(
        &self,
        requests: impl Stream<Item = Append> + Send + 'static,
    ) -> BoxStream<'static, Result<AppendResult, String>> {
        let requests = Box::pin(requests.map(|request| request.0));
        let results = self.inner.stream_append(requests);
        let results = results.map(|result| result.map(from_append_result).map_err(|fatal| text(&fatal)));
        results.boxed()
    }

    /// Handles a `RequestVote` request.
    ///
    /// # Errors
    /// Returns an error if the group has stopped or the request is invalid.
    pub async fn vote(&self, request: &VoteRequest) -> Result<VoteResponse, String> {
        let mut converted = to_vote_request(request).map_err(|error| text(&error))?;
        if request.ignore_lease {
            // openraft ignores a lease only for a transfer by the leader that holds it.
            let own = self.inner.with_raft_state(|state| *state.vote_ref()).await;
            converted.leadership_transfer_from = Some(own.map_err(|fatal| text(&fatal))?);
        }
        let voted = self.inner.vote(converted).await;
        let voted = voted.map_err(|error| text(&error))?;
        Ok(from_vote_response(&voted))
    }

    /// Handles a pre-vote request. Reports whether this replica would grant the vote, without changing any state.
    ///
    /// # Errors
    /// Returns an error if the group has stopped or the request is invalid.
    pub async fn pre_vote(&self, request: &VoteRequest) -> Result<VoteResponse, String> {
        let request = to_vote_request(request).map_err(|error| text(&error))?;
        let voted = self.inner.pre_vote(request).await;
        let voted = voted.map_err(|error| text(&error))?;
        Ok(from_vote_response(&voted))
    }

    /// Handles a leadership transfer from the leader with the vote `from` to the replica `to`, whose log must reach
    /// `last`.
    ///
    /// # Errors
    /// Returns an error if the group has stopped or the request is invalid.
    pub async fn handle_transfer(
        &self,
        from: &Vote,
        to: ReplicaId,
        last: Option<LogPosition>,
    ) -> Result<Result<(), TransferError>, String> {
        let from = to_vote(from).map_err(|error| text(&error))?;
        let request = TransferLeaderRequest::new(from, to.0, last.map(log_id));
        let result = self.inner.handle_transfer_leader(request).await;
        result.map(from_transfer_response).map_err(|fatal| text(&fatal))
    }

    /// Installs a snapshot that storaged has fully received, and returns this replica's vote.
    ///
    /// # Errors
    /// Returns an error if the group has stopped or the snapshot is invalid.
    pub async fn install_snapshot(
        &self,
        leader: &Vote,
        install: RandomId,
        meta: &SnapshotMeta,
    ) -> Result<Vote, String> {
        let vote = to_vote(leader).map_err(|error| text(&error))?;
        let snapshot = SnapshotOf::<C, SnapshotHandle> {
            meta: to_snapshot_meta(meta).map_err(|error| text(&error))?,
            snapshot: SnapshotHandle::Received(install),
        };
        if let Some(last) = meta.last_applied {
            self.truncate_conflicts(leader, last).await?;
        }
        let installed = self.inner.install_full_snapshot(vote, snapshot).await;
        let installed = installed.map_err(|error| text(&error))?;
        Ok(from_vote(&installed.vote))
    }

    /// Replaces the configuration `before` with `after` in a single entry, and waits until the entry is committed.
    ///
    /// # Errors
    /// Returns an error if this replica is not the leader, the membership has changed concurrently, or openraft rejects
    /// the step. Every majority of the old voters must overlap with every majority of the new voters.
    pub async fn change_members(&self, before: &Members, after: Membership) -> Result<(), String> {
        let after = to_membership(after).map_err(|error| text(&error))?;
        self.renew_lease().await;
        let unchanged = Precondition::LastMembershipLogId { last_membership_log_id: *before.0.log_id() };
        let changed = self.inner.append_membership(after, EntryPayload::Blank, [unchanged]).await;
        changed.map(drop).map_err(|error| text(&error))
    }

    /// Sets whether this replica campaigns after an election timeout, provided that it has timers.
    pub fn allow_campaigns(&self, allowed: bool) {
        self.inner.runtime_config().elect(allowed && self.has_timers());
    }

    /// Starts an election immediately.
    ///
    /// # Errors
    /// Returns an error if the group has stopped.
    pub async fn campaign(&self) -> Result<(), String> {
        self.wake();
        let result = self.inner.trigger().elect(false).await;
        result.map_err(|fatal| text(&fatal))
    }

    /// Starts a leadership transfer to another replica.
    ///
    /// Append an entry first: with openraft 0.10.2, a replica that has appended nothing since it started
    /// rejects the transfer regardless of its log.
    ///
    /// # Errors
    /// Returns an error if the group has stopped.
    pub async fn transfer_to(&self, replica: ReplicaId) -> Result<(), String> {
        self.renew_lease().await;
        let result = self.inner.trigger().transfer_leader(replica.0).await;
        result.map_err(|fatal| text(&fatal))
    }

    /// Purges the log up to the given index.
    ///
    /// # Errors
    /// Returns an error if the group has stopped.
    pub async fn purge(&self, upto: u64) -> Result<(), String> {
        let result = self.inner.trigger().purge_log(upto).await;
        result.map_err(|fatal| text(&fatal))
    }

    /// Starts building a snapshot of the applied state.
    ///
    /// # Errors
    /// Returns an error if the group has stopped.
    pub async fn snapshot(&self) -> Result<(), String> {
        let result = self.inner.trigger().snapshot().await;
        result.map_err(|fatal| text(&fatal))
    }

    /// Resets the retry backoff for replicas that did not respond.
    ///
    /// # Errors
    /// Returns an error if the group has stopped.
    pub async fn reset_backoff(&self, replicas: Vec<ReplicaId>) -> Result<(), String> {
        // openraft treats an empty list as all replicas, so a connection from a non-member would reset the backoff for
        // dead replicas.
        if replicas.is_empty() {
            return Ok(());
        }
        let replicas = replicas.into_iter().map(|replica| replica.0).collect::<Vec<_>>();
        let result = self.inner.trigger().reset_backoff(replicas).await;
        result.map_err(|fatal| text(&fatal))
    }

    /// Shuts down openraft's core and waits for it to exit. The state machine task keeps running.
    pub async fn shut_down(&self) {
        if let Err(error) = self.inner.shutdown().await {
            tracing::warn!(%error, "the group's Raft task did not shut down cleanly");
        }
    }

    /// Waits until the status satisfies `predicate`.
    #[cfg(test)]
    pub(crate) async fn wait_for(&self, predicate: impl Fn(&Status) -> bool + Send + Sync) {
        let wait = self.inner.wait(None);
        let matched = wait.metrics(|metrics| predicate(&Status::from_metrics(metrics)), "the expected status");
        matched.await.expect("the group should be running");
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::messages::raft::ReplicaLocation;
    use openraft::errors::ForwardToLeader;

    /// ONCE-1: a command is reported as rejected only if it is certain not to be in any log.
    #[test]
    fn the_outcome_of_a_discarded_entry_is_uncertain() {
        let forward = ForwardToLeader::<C>::empty();
        let location = ReplicaLocation { node: NodeId(7), ..ReplicaLocation::default() };
        let forward_to_known = ForwardToLeader::<C>::new(3, location);
        let leader = Some(NodeId(7));
        for (result, expected) in [
            (Ok(Err(ClientWriteError::ForwardToLeader(forward_to_known))), ConsensusError::NotLeader { leader }),
            (Ok(Err(ClientWriteError::ForwardToLeader(forward.clone()))), ConsensusError::NotLeader { leader: None }),
            (Ok(Err(ClientWriteError::LogEntryDiscarded(forward))), ConsensusError::Uncertain),
            (Err(Fatal::Stopped), ConsensusError::Uncertain),
        ] {
            assert_eq!(proposal_result(result), Err(expected));
        }
    }
}
