//! A group's raft instance: the operations of openraft that the rest of consensusd uses.

use super::convert::{
    from_append_response, from_appended, from_transfer_response, from_vote, from_vote_response, log_id, position,
    to_append, to_membership, to_snapshot_meta, to_vote, to_vote_request,
};
use super::log_store::{LogStore, request_bytes};
use super::network::Factory;
use super::state_machine::{SnapshotHandle, StateMachine};
use super::status::{Leadership, Members, State, Status};
use super::timeline::Timeline;
use super::{C, Payload};
use crate::messages::raft::{
    AppendRequest, AppendResponse, Appended, Membership, TransferError, VoteRequest, VoteResponse,
};
use bytes::Bytes;
use futures::stream::BoxStream;
use futures::{Stream, StreamExt};
use mareedb_config::Config;
use mareedb_ipc::wire::lasting::forwarded::ConsensusError;
use mareedb_ipc::wire::lasting::log::SnapshotMeta;
use mareedb_ipc::wire::{LogPosition, NodeId, RandomId, ReplicaId, Vote};
use mareedb_ipc::world::{Failpoint, failpoint, is_simulated};
use openraft::alias::SnapshotOf;
use openraft::async_runtime::WatchReceiver;
use openraft::errors::{ClientWriteError, Fatal, LinearizableReadError, RaftError};
use openraft::raft::linearizable_read::LinearizerOption;
use openraft::raft::{AppendEntriesRequest, Precondition, TransferLeaderRequest, WriteResult};
use openraft::{EntryPayload, ReadPolicy, SnapshotPolicy};
use std::io;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::{Duration, Instant};

/// A snapshot is built after so many entries.
const ENTRIES_PER_SNAPSHOT: u64 = 20_000;
/// Entries in one request to a peer. Small ones reach this bound before that on bytes.
const ENTRIES_PER_REQUEST_MAX: u64 = 512;
/// Pauses before a silent peer is tried again. Short ones, since it may be back in a moment.
const BACKOFF: &str = "5ms 10ms 20ms 40ms 80ms 160ms 200ms";

/// A handle of a group's raft instance. Cloning it gives another one.
#[derive(Clone)]
pub struct Raft {
    pub(super) inner: openraft::Raft<C, StateMachine>,
    pub(super) sleep: Arc<super::sleep::Sleep>,
    pub(super) has_timers: Arc<AtomicBool>,
    pub(super) contact: super::last_contact::Contact,
    restored: Option<Restored>,
    own: ReplicaId,
    timeline: Timeline,
}

/// The leadership with which a replica starts again after a restart.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Restored {
    /// The term in which the replica leads.
    pub term: u64,
    /// The last index of its log at the restart.
    pub last: u64,
}

/// The encoded outcome of a proposed command, or why there is none.
pub type ProposalResult = Result<Bytes, ConsensusError>;

/// What came of a proposed command.
pub struct Proposed {
    /// Its outcome.
    pub result: ProposalResult,
    /// Its place in the log, if it is applied.
    pub index: Option<u64>,
}

/// An append of a peer that openraft can take.
pub struct Append(AppendEntriesRequest<C>);

impl Append {
    /// Converts a peer's append.
    ///
    /// # Errors
    /// It names no leader, or an invalid membership.
    pub fn new(request: AppendRequest) -> io::Result<Append> {
        to_append(request).map(Append)
    }
    /// Whether it has no entries, and only says how far the leader has committed.
    pub fn is_empty(&self) -> bool {
        self.0.entries.is_empty()
    }
    /// Bytes that its entries take in the log.
    pub fn bytes(&self) -> usize {
        request_bytes(&self.0.entries)
    }
}

/// openraft's settings. `restores`: whether a leader may go on leading after a restart.
fn settings(config: &Config, cluster: RandomId, restores: bool) -> Result<openraft::Config, String> {
    let times = &config.cluster;
    let raft = openraft::Config {
        cluster_name: cluster.to_string(),
        heartbeat_interval: times.heartbeat_interval_ms(),
        election_timeout_min: times.election_timeout_min_ms,
        election_timeout_max: times.election_timeout_max_ms,
        enable_pre_vote: Some(true),
        enable_leader_restore: Some(restores),
        // MEM-9: a follower that was started on an older copy of its directory gets the missing entries again. Otherwise the leader would
        // count them as replicated for ever. The simulation starts no such follower, so there a shorter log is a fault that it has to find.
        allow_log_reversion: Some(!is_simulated()),
        // openraft goes on with heartbeats: `Connection` sends pre-votes in their place while no majority responds (LIVE-5).
        quorum_loss_probe_interval: None,
        backoff: BACKOFF.into(),
        snapshot_policy: SnapshotPolicy::LogsSinceLast(ENTRIES_PER_SNAPSHOT),
        // The host purges the log: it knows which members still need entries.
        max_in_snapshot_log_to_keep: u64::MAX,
        max_payload_entries: ENTRIES_PER_REQUEST_MAX,
        // Each group allocates buffers of this size for statistics that are not collected.
        log_stage_capacity: Some(1),
        ..openraft::Config::default()
    };
    raft.validate().map_err(|error| error.to_string())
}

/// How openraft confirms this replica's leadership before it gives a read index. That a majority has responded lately is enough:
/// [`crate::replica::read_index`] checks afterwards whether it still leads.
fn linearizer_option() -> LinearizerOption {
    if failpoint(Failpoint::LeaseReads) {
        return ReadPolicy::LeaseRead.into();
    }
    if failpoint(Failpoint::OldAnswersConfirm) {
        return ReadPolicy::ReadIndex.into();
    }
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
        // It is not in the log: openraft does not allow what it asks for.
        Ok(Err(refused @ (ClientWriteError::ChangeMembershipError(_) | ClientWriteError::PreconditionFailed(_)))) => {
            Err(ConsensusError::Refused(refused.to_string()))
        }
        // ONCE-1: it is not in the log. openraft 0.10.0-alpha.37 returns this for a client's write only where it checks that this replica leads,
        // may write and keeps leadership, before it appends anything of the batch (`write_entries` and the check of `expected_leader`, in
        // raft_core.rs). At an upgrade, check every place that makes a `ForwardToLeader`.
        Ok(Err(ClientWriteError::ForwardToLeader(elsewhere))) => {
            let leader = elsewhere.leader_node.map(|place| place.node);
            Err(ConsensusError::NotLeader { leader })
        }
        // It was appended, and another leader's log decides whether it is committed.
        Ok(Err(ClientWriteError::LogEntryDiscarded(_))) | Err(_) => Err(ConsensusError::Uncertain),
    }
}

fn text(error: &impl std::fmt::Display) -> String {
    error.to_string()
}

impl Raft {
    /// Starts the replica `own`. `clean`: nothing of its log can be missing, so that a leader may go on leading (RAFT-3). `restored`: the
    /// leadership with which it does.
    ///
    /// # Errors
    /// openraft refuses the settings, or cannot read its log.
    pub(crate) async fn start(
        own: ReplicaId,
        config: &Config,
        (clean, restored): (bool, Option<Restored>),
        network: Factory,
        log: LogStore,
        machine: StateMachine,
    ) -> Result<Raft, String> {
        let settings = settings(config, network.cluster, clean)?;
        let (contact, timeline) = (network.contact.clone(), network.timeline.clone());
        let raft = openraft::Raft::new(own.0, Arc::new(settings), network, log, machine).await;
        let inner = raft.map_err(|error| text(&error))?;
        contact.set_metrics(inner.metrics());
        Ok(Raft {
            inner,
            sleep: Arc::default(),
            has_timers: Arc::new(AtomicBool::new(true)),
            contact,
            restored,
            own,
            timeline,
        })
    }

    /// When entries of the log came how far.
    pub fn timeline(&self) -> &Timeline {
        &self.timeline
    }

    /// The replicas that had an entry on their disks by `until`, the quickest first, and when.
    pub fn disks(&self, index: u64, until: Instant) -> Vec<(ReplicaId, Instant)> {
        self.timeline.disks(self.own, index, until)
    }

    /// The whole state at this moment.
    pub fn status(&self) -> Status {
        Status::of(&self.inner.metrics().borrow_watched())
    }

    /// The group's present members.
    pub fn members(&self) -> Members {
        Members(self.inner.metrics().borrow_watched().membership_config.clone())
    }

    /// Leader and term, cheaper than [`Raft::status`].
    pub fn leadership(&self) -> Leadership {
        let metrics = self.inner.metrics();
        let metrics = metrics.borrow_watched();
        Leadership {
            state: metrics.state.into(),
            leader: metrics.current_leader.map(ReplicaId),
            term: metrics.current_term,
        }
    }

    /// The node that leads; `None`: this replica knows no leader.
    pub fn leader_node(&self) -> Option<NodeId> {
        let metrics = self.inner.metrics();
        let metrics = metrics.borrow_watched();
        let place = metrics.membership_config.get_node(&metrics.current_leader?);
        place.map(|place| place.node)
    }

    /// The term in which this replica leads; `None`: it does not.
    pub fn leading_term(&self) -> Option<u64> {
        let found = self.leadership();
        (found.state == State::Leader).then_some(found.term)
    }

    /// Whether this replica leads.
    pub fn is_leader(&self) -> bool {
        self.inner.is_leader()
    }

    /// Shortest and longest time without a leader after which a follower campaigns.
    pub fn election_timeout(&self) -> (Duration, Duration) {
        let config = self.inner.config();
        let (min, max) = (config.election_timeout_min, config.election_timeout_max);
        (Duration::from_millis(min), Duration::from_millis(max))
    }

    /// Proposes one command, and waits until it is applied.
    ///
    /// # Errors
    /// It was refused, or its outcome is unknown.
    pub async fn propose(&self, command: Bytes) -> Result<(), String> {
        self.renew_lease().await;
        let written = self.inner.client_write(Payload(command)).await;
        written.map(drop).map_err(|error| text(&error))
    }

    /// Proposes commands, all or none of which go into the log. Their results come in the same order.
    ///
    /// # Errors
    /// The group has ended, and it is unknown whether they are in the log.
    pub async fn propose_all(
        &self,
        commands: impl Iterator<Item = Bytes>,
    ) -> Result<BoxStream<'static, Proposed>, String> {
        let commands: Vec<Payload> = commands.map(Payload).collect();
        self.renew_lease().await;
        let written = self.inner.client_write_many(commands).await;
        let results = written.map_err(|fatal| text(&fatal))?;
        Ok(results.map(proposed).boxed())
    }

    /// The index that has to be applied before a linearizable read, with this leader's term. The caller has to check afterwards that this replica
    /// still leads.
    ///
    /// # Errors
    /// This replica does not lead, or no majority has responded lately.
    pub async fn read_index(&self) -> Result<LogPosition, ConsensusError> {
        self.renew_lease().await;
        match self.inner.get_read_linearizer(linearizer_option()).await {
            Ok(linearizer) => Ok(self.not_before_restart(position(linearizer.read_log_id().log_id()))),
            Err(RaftError::APIError(LinearizableReadError::ForwardToLeader(elsewhere))) => {
                let leader = elsewhere.leader_node.as_ref().map(|place| place.node);
                Err(ConsensusError::NotLeader { leader })
            }
            Err(RaftError::APIError(LinearizableReadError::QuorumNotEnough(_))) => Err(ConsensusError::NoQuorum),
            Err(error) => {
                tracing::warn!(%error, "read index");
                Err(ConsensusError::NotReady)
            }
        }
    }

    /// LIN-1: the read index of a restored leader is at least the last index of its log at the restart. openraft reuses the old blank entry, and
    /// uses a commit index before it is saved, so that its own read index may lie before entries that were acknowledged before the restart. A
    /// later term has a blank entry of its own, and a log that may be shorter. `at`: openraft's read index, with the term in which it was asked for.
    pub fn not_before_restart(&self, at: LogPosition) -> LogPosition {
        match self.restored {
            Some(restored) if restored.term == at.term && !failpoint(Failpoint::RestoredReads) => {
                let index = at.index.max(restored.last);
                LogPosition { index, ..at }
            }
            _ => at,
        }
    }

    /// Handles a peer's append outside of a stream.
    ///
    /// # Errors
    /// The group has ended, or the request is invalid.
    pub async fn append(&self, request: AppendRequest) -> Result<AppendResponse, String> {
        let request = to_append(request).map_err(|error| text(&error))?;
        let taken = self.inner.append_entries(request).await;
        taken.map(from_append_response).map_err(|error| text(&error))
    }

    /// Handles a peer's stream of appends. Results come in the order of the requests; the first error is the last result.
    pub fn append_stream(
        &self,
        requests: impl Stream<Item = Append> + Send + 'static,
    ) -> BoxStream<'static, Result<Appended, String>> {
        let requests = Box::pin(requests.map(|request| request.0));
        let results = self.inner.stream_append(requests);
        let results = results.map(|result| result.map(from_appended).map_err(|fatal| text(&fatal)));
        results.boxed()
    }

    /// Handles a request for a vote.
    ///
    /// # Errors
    /// The group has ended, or the request is invalid.
    pub async fn vote(&self, request: &VoteRequest) -> Result<VoteResponse, String> {
        let request = to_vote_request(request).map_err(|error| text(&error))?;
        let voted = self.inner.vote(request).await;
        let voted = voted.map_err(|error| text(&error))?;
        Ok(from_vote_response(&voted))
    }

    /// Handles a pre-vote: says whether this replica would grant the vote, and changes nothing.
    ///
    /// # Errors
    /// The group has ended, or the request is invalid.
    pub async fn pre_vote(&self, request: &VoteRequest) -> Result<VoteResponse, String> {
        let request = to_vote_request(request).map_err(|error| text(&error))?;
        let voted = self.inner.pre_vote(request).await;
        let voted = voted.map_err(|error| text(&error))?;
        Ok(from_vote_response(&voted))
    }

    /// Handles a leadership transfer: the leader with the vote `from` hands over to the replica `to`, whose log has to reach `last`.
    ///
    /// # Errors
    /// The group has ended, or the request is invalid.
    pub async fn take_leadership(
        &self,
        from: &Vote,
        to: ReplicaId,
        last: Option<LogPosition>,
    ) -> Result<Result<(), TransferError>, String> {
        let from = to_vote(from).map_err(|error| text(&error))?;
        let request = TransferLeaderRequest::new(from, to.0, last.map(log_id));
        let taken = self.inner.handle_transfer_leader(request).await;
        taken.map(from_transfer_response).map_err(|fatal| text(&fatal))
    }

    /// Installs a snapshot that storaged has received whole. Returns this replica's vote.
    ///
    /// # Errors
    /// The group has ended, or the snapshot is invalid.
    pub async fn install_snapshot(
        &self,
        leader: &Vote,
        install: RandomId,
        meta: &SnapshotMeta,
    ) -> Result<Vote, String> {
        let leader = to_vote(leader).map_err(|error| text(&error))?;
        let snapshot = SnapshotOf::<C, SnapshotHandle> {
            meta: to_snapshot_meta(meta).map_err(|error| text(&error))?,
            snapshot: SnapshotHandle::Received(install),
        };
        let installed = self.inner.install_full_snapshot(leader, snapshot).await;
        let installed = installed.map_err(|error| text(&error))?;
        Ok(from_vote(&installed.vote))
    }

    /// Replaces the members `before` by `after`, in one entry, and waits until that is committed.
    ///
    /// # Errors
    /// This replica does not lead, the members have changed meanwhile, or openraft refuses the step: a majority of the old voters has to have a
    /// node in common with each majority of the new ones.
    pub async fn change_members(&self, before: &Members, after: Membership) -> Result<(), String> {
        let after = to_membership(after).map_err(|error| text(&error))?;
        self.renew_lease().await;
        let unchanged = Precondition::LastMembershipLogId { last_membership_log_id: *before.0.log_id() };
        let changed = self.inner.append_membership(after, EntryPayload::Blank, [unchanged]).await;
        changed.map(drop).map_err(|error| text(&error))
    }

    /// Sets whether this replica campaigns after an election timeout.
    pub fn allow_campaigns(&self, allowed: bool) {
        self.inner.runtime_config().elect(allowed);
    }

    /// Campaigns now.
    ///
    /// # Errors
    /// The group has ended.
    pub async fn campaign(&self) -> Result<(), String> {
        self.wake();
        let begun = self.inner.trigger().elect(false).await;
        begun.map_err(|fatal| text(&fatal))
    }

    /// Begins to hand leadership over to another replica.
    ///
    /// openraft 0.10.0-alpha.37 refuses on a replica that has appended nothing since its start, whatever its log holds: an entry has to go before.
    ///
    /// # Errors
    /// The group has ended.
    pub async fn transfer_to(&self, replica: ReplicaId) -> Result<(), String> {
        self.renew_lease().await;
        let begun = self.inner.trigger().transfer_leader(replica.0).await;
        begun.map_err(|fatal| text(&fatal))
    }

    /// Purges the log up to an index.
    ///
    /// # Errors
    /// The group has ended.
    pub async fn purge(&self, upto: u64) -> Result<(), String> {
        let begun = self.inner.trigger().purge_log(upto).await;
        begun.map_err(|fatal| text(&fatal))
    }

    /// Begins to build a snapshot of what is applied.
    ///
    /// # Errors
    /// The group has ended.
    pub async fn snapshot(&self) -> Result<(), String> {
        let begun = self.inner.trigger().snapshot().await;
        begun.map_err(|fatal| text(&fatal))
    }

    /// Ends the back-off of replicas that did not respond.
    ///
    /// # Errors
    /// The group has ended.
    pub async fn reset_backoff(&self, replicas: Vec<ReplicaId>) -> Result<(), String> {
        // To openraft an empty list means all replicas: a stranger's connection would end the back-off of dead ones.
        if replicas.is_empty() {
            return Ok(());
        }
        let replicas = replicas.into_iter().map(|replica| replica.0).collect::<Vec<_>>();
        let begun = self.inner.trigger().reset_backoff(replicas).await;
        begun.map_err(|fatal| text(&fatal))
    }

    /// Shuts openraft's core down, and waits for its end. The task of its state machine lives on.
    pub async fn shut_down(&self) {
        if let Err(error) = self.inner.shutdown().await {
            tracing::warn!(%error, "the group's task");
        }
    }

    /// Waits for a status.
    #[cfg(test)]
    pub(crate) async fn wait_for(&self, is_so: impl Fn(&Status) -> bool + Send + Sync) {
        let wait = self.inner.wait(None);
        let found = wait.metrics(|metrics| is_so(&Status::of(metrics)), "a status");
        found.await.expect("it runs");
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::messages::raft::Place;
    use openraft::errors::ForwardToLeader;

    /// ONCE-1: only a command that certainly is in no log is reported as refused.
    #[test]
    fn the_outcome_of_a_discarded_entry_is_uncertain() {
        let elsewhere = ForwardToLeader::<C>::empty();
        let place = Place { node: NodeId(7), ..Place::default() };
        let there = ForwardToLeader::<C>::new(3, place);
        let leader = Some(NodeId(7));
        for (result, expected) in [
            (Ok(Err(ClientWriteError::ForwardToLeader(there))), ConsensusError::NotLeader { leader }),
            (Ok(Err(ClientWriteError::ForwardToLeader(elsewhere.clone()))), ConsensusError::NotLeader { leader: None }),
            (Ok(Err(ClientWriteError::LogEntryDiscarded(elsewhere))), ConsensusError::Uncertain),
            (Err(Fatal::Stopped), ConsensusError::Uncertain),
        ] {
            assert_eq!(proposal_result(result), Err(expected));
        }
    }
}
