//! The local replica of a Raft group, including its proposals and read indexes. Requests from peers are handled in
//! `requests`.

mod abstention;
pub mod append_stream;
mod catch_up_pace;
pub mod election_cause;
pub mod fast_election;
mod first_election;
mod fork;
pub mod leader_hint;
pub mod proposals;
pub mod read_index;
mod requests;
mod rivals;
mod rounds;
pub mod start;
pub mod tickets;
pub mod write_trace;

use crate::clock::Clock;
use crate::gateway_replies::{Call, GatewayReplies};
use crate::group::{Backlog, Group, GroupMember, Proposal};
use crate::raft::catch_up::CatchingUp;
use crate::raft::log_store::LogStore;
use crate::raft::{Leadership, Raft, Status};
use crate::rpc::PeerRpc;
use crate::rpc::frame::Route;
use crate::rt::{self, Thread};
use crate::storage::log_link::LogLink;
use crate::storage::session::StorageSession;
use crate::storage::unchanged::UnchangedRecords;
use abstention::Abstention;
use append_stream::IncomingStream;
use catch_up_pace::CatchUpPace;
use election_cause::ElectionCause;
use fast_election::FastElection;
use leader_hint::LeaderHint;
use mareedb_ipc::wire::stable::command::{Cause, Rules};
use mareedb_ipc::wire::stable::forwarded::ConsensusError;
use mareedb_ipc::wire::stable::log::KeyRange;
use mareedb_ipc::wire::stable::stage::Stage;
use mareedb_ipc::wire::storage::StorageRequest;
use mareedb_ipc::wire::{GroupId, LogPosition, NodeId, ReplicaId, Revision};
use mareedb_planted::planted;
use parking_lot::Mutex;
use proposals::{FirstEntry, Pacer, Proposals};
use read_index::Reads;
use rivals::Rivals;
use start::Started;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};
use tickets::commits::Commits;
use tickets::issuer::Issuer;
use tokio::sync::Semaphore;

/// How long the founder of a new cluster has to become the first leader, as a multiple of the maximum election timeout.
/// The founder may be the last node to start.
const FOUNDER_TIMEOUTS: u32 = 2;

/// A handle to a running replica. Clones refer to the same replica.
#[derive(Clone)]
pub struct Replica(Arc<Shared>);

struct Shared {
    route: Route,
    range: KeyRange,
    raft: Raft,
    log: LogStore,
    catching_up: CatchingUp,
    link: Arc<LogLink>,
    storage_session: StorageSession,
    rpc: Arc<PeerRpc>,
    proposals: Proposals,
    reads: Reads,
    replies: Arc<GatewayReplies>,
    issuer: Issuer,
    commits: Commits,
    streams: Mutex<BTreeMap<ReplicaId, IncomingStream>>,
    /// Held while the first chunk of a snapshot is written and while a complete snapshot is installed.
    installing: tokio::sync::Mutex<()>,
    /// When the last snapshot chunk arrived, or else when the replica started.
    chunk_at: Mutex<Instant>,
    /// Whether a leader has contradicted a committed entry.
    is_forked: AtomicBool,
    abstention: Mutex<Option<Abstention>>,
    /// The latest term for which a task is monitoring leadership transfers.
    watched_term: AtomicU64,
    /// Limits the number of peer requests that are waiting for Raft.
    request_permits: Arc<Semaphore>,
    election_cause: Arc<ElectionCause>,
    fast_election: FastElection,
    candidacy: Mutex<Candidacy>,
    /// Whether this replica is leaving the first election to the founder.
    awaits_founder: AtomicBool,
    accept_policy: Mutex<AcceptPolicy>,
    catch_up_pace: Arc<CatchUpPace>,
    leader_hint: Mutex<LeaderHint>,
    rivals: Mutex<Rivals>,
    /// The last entry that storaged had applied when the replica started.
    recovered_applied: Option<LogPosition>,
}

/// Whether a replica campaigns when its group has no leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Candidacy {
    /// The replica campaigns normally.
    Yes,
    /// The replica campaigns only in a fast election, and only if its log is more up to date than all others.
    LastResort,
    /// The replica never campaigns.
    No,
}

/// Controls which data a replica accepts from its leader. Only a quarantined replica rejects any, and heartbeats are
/// always accepted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AcceptPolicy {
    /// Whether entries are accepted. This is `false` while the log is full.
    pub entries: bool,
    /// The sources from which snapshots are accepted.
    pub snapshots: SnapshotSources,
}

/// The sources from which a replica accepts snapshots.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SnapshotSources {
    /// Any leader.
    All,
    /// Any leader but these, whose data may have diverged (TL-8).
    AllExcept(Vec<ReplicaId>),
    /// Only the source that an operator has specified.
    Only(ReplicaId),
    /// No source. The replica's state must not be replaced at present.
    None,
}

impl AcceptPolicy {
    /// The policy of a replica that is not quarantined.
    pub const ALL: AcceptPolicy = AcceptPolicy { entries: true, snapshots: SnapshotSources::All };
}

impl Replica {
    /// Wraps a started replica. `rules` are this node's settings, which it writes to the log when it becomes the
    /// leader. Without them, it proposes nothing until [`Proposals::set_rules`] is called.
    pub fn new(
        started: Started,
        replies: Arc<GatewayReplies>,
        clock: Arc<dyn Clock>,
        pacer: Pacer,
        node: NodeId,
        rules: Option<Rules>,
    ) -> Replica {
        let election_cause = Arc::new(ElectionCause::default());
        if started.is_returning {
            election_cause.set_campaign(Cause::HandOver(node));
        }
        let first_entry = FirstEntry {
            group: started.route.group,
            node,
            rules: Mutex::new(rules),
            election_cause: election_cause.clone(),
        };
        let (raft, rpc) = (started.raft.clone(), started.rpc.clone());
        let proposals =
            Proposals::new(raft.clone(), started.link.clone(), rpc.clone(), replies.clone(), clock, pacer, first_entry);
        let replica = Replica(Arc::new(Shared {
            reads: Reads::new(raft, started.route, rpc, replies.clone(), proposals.pending()),
            proposals,
            replies,
            issuer: Issuer::default(),
            commits: Commits::default(),
            route: started.route,
            range: started.range,
            rivals: Mutex::new(Rivals::new(started.raft.election_timeout().0)),
            raft: started.raft,
            log: started.log,
            catching_up: started.catching_up,
            link: started.link,
            storage_session: started.storage_session,
            rpc: started.rpc,
            streams: Mutex::default(),
            installing: tokio::sync::Mutex::default(),
            chunk_at: Mutex::new(rt::now()),
            is_forked: AtomicBool::new(false),
            abstention: Mutex::default(),
            watched_term: AtomicU64::new(0),
            request_permits: Arc::new(Semaphore::new(requests::WAITING_MAX)),
            election_cause,
            fast_election: FastElection::default(),
            candidacy: Mutex::new(Candidacy::Yes),
            awaits_founder: AtomicBool::new(started.awaits_founder),
            accept_policy: Mutex::new(AcceptPolicy::ALL),
            catch_up_pace: Arc::default(),
            leader_hint: Mutex::new(LeaderHint::none()),
            recovered_applied: started.applied,
        }));
        if started.awaits_founder {
            replica.set_candidacy(Candidacy::Yes);
            rt::spawn(replica.clone().await_founder());
        }
        replica
    }

    async fn await_founder(self) {
        let (_, longest) = self.raft().election_timeout();
        let weak = Arc::downgrade(&self.0);
        drop(self);
        rt::sleep(longest * FOUNDER_TIMEOUTS).await;
        if let Some(replica) = weak.upgrade().map(Replica) {
            replica.0.awaits_founder.store(false, Ordering::Relaxed);
            replica.update_campaigns();
        }
    }

    /// Returns the group's Raft instance.
    pub fn raft(&self) -> &Raft {
        &self.0.raft
    }
    /// Returns the thread on which all tasks of this replica run (RAFT-8).
    pub fn thread(&self) -> &Thread {
        self.0.raft.thread()
    }
    /// Returns the link to the shard that stores this replica.
    pub fn link(&self) -> &Arc<LogLink> {
        &self.0.link
    }
    /// Returns the current Raft status.
    pub fn status(&self) -> Status {
        self.0.raft.status()
    }
    /// Returns the group's id.
    pub fn group(&self) -> GroupId {
        self.0.route.group
    }
    /// Returns the group's key range.
    pub fn range(&self) -> &KeyRange {
        &self.0.range
    }
    /// Returns this replica's id.
    pub fn id(&self) -> ReplicaId {
        self.0.route.to
    }
    /// Returns the replica's log.
    pub fn log(&self) -> &LogStore {
        &self.0.log
    }
    /// Returns the members that are catching up, for which the log is retained.
    pub fn catching_up(&self) -> &CatchingUp {
        &self.0.catching_up
    }

    /// Sets whether this replica may campaign.
    pub fn set_candidacy(&self, candidacy: Candidacy) {
        *self.0.candidacy.lock() = candidacy;
        self.update_campaigns();
    }
    fn update_campaigns(&self) {
        // The lock orders the updates from the main loop and from the replica's thread.
        let candidacy = self.0.candidacy.lock();
        let is_held_back = self.0.awaits_founder.load(Ordering::Relaxed) || self.abstains();
        self.0.raft.allow_campaigns(*candidacy == Candidacy::Yes && !is_held_back);
    }
    /// Updates which data this replica accepts from its leader.
    pub fn update_accept_policy(&self, change: impl FnOnce(&mut AcceptPolicy)) {
        change(&mut self.0.accept_policy.lock());
    }
    /// Returns the pace at which this replica stores the entries that it has missed.
    pub(crate) fn catch_up_pace(&self) -> &CatchUpPace {
        &self.0.catch_up_pace
    }

    /// Returns the proposal queue.
    pub(crate) fn proposals(&self) -> &Proposals {
        &self.0.proposals
    }
    /// Claims the monitoring of leadership transfers in `term`. Returns `true` if no task is monitoring them yet, in
    /// which case the caller must.
    pub(crate) fn watch_transfer(&self, term: u64) -> bool {
        self.0.watched_term.swap(term, Ordering::Relaxed) != term
    }
    /// Returns whether this replica campaigns when its group has no leader.
    pub fn candidacy(&self) -> Candidacy {
        if self.abstains() { Candidacy::No } else { *self.0.candidacy.lock() }
    }
    /// Returns the time since the last snapshot chunk from a leader, or else since the replica started.
    pub fn chunk_silence(&self) -> Duration {
        rt::now().saturating_duration_since(*self.0.chunk_at.lock())
    }
    /// Records a report from this partition's leader.
    pub fn leader_reported(&self, term: u64, leader: ReplicaId) {
        self.0.leader_hint.lock().record_contact(term, leader);
    }
    /// Returns whether this replica has received an append since it started.
    pub fn has_had_append(&self) -> bool {
        self.0.leader_hint.lock().has_had_append()
    }
    /// Returns the milliseconds since the leader's last append, heartbeat or report.
    pub fn leader_silence_ms(&self) -> u128 {
        self.0.leader_hint.lock().silence().as_millis()
    }

    /// Returns whether this replica is the leader or has recently received a message from the leader.
    pub fn has_leader_contact(&self) -> bool {
        let (_, timeout) = self.0.raft.election_timeout();
        self.0.raft.leading_term().is_some() || self.0.leader_hint.lock().has_recent_contact(timeout)
    }

    /// Returns the last entry that storaged is known to have applied. A restarted storaged must reapply up to this
    /// entry.
    pub fn applied(&self) -> Option<LogPosition> {
        let by_raft = self.status().applied;
        planted!(StartedShown => return by_raft);
        by_raft.max(self.0.recovered_applied)
    }

    /// Returns the latest entries that have left the meta group's records unchanged.
    pub(crate) fn unchanged(&self) -> &UnchangedRecords {
        self.0.storage_session.unchanged()
    }

    /// Returns the peer RPC client.
    pub fn rpc(&self) -> &Arc<PeerRpc> {
        &self.0.rpc
    }
    /// Returns the route that identifies the cluster, the group and, as `to`, this replica.
    pub fn route(&self) -> Route {
        self.0.route
    }

    /// Returns the leader and its term according to Raft, or to the leader hint if that is newer. Intended for display
    /// and request forwarding.
    pub fn latest_leader(&self, leadership: &Leadership) -> (Option<ReplicaId>, u64) {
        let (_, timeout) = self.0.raft.election_timeout();
        let hint = self.0.leader_hint.lock();
        hint.latest(leadership.leader, leadership.term, timeout)
    }

    /// Returns the leader's node according to Raft, or `None` if no leader is known.
    pub fn leader_node(&self) -> Option<NodeId> {
        self.0.raft.leader_node()
    }

    fn not_leader(&self) -> ConsensusError {
        ConsensusError::NotLeader { leader: self.leader_node() }
    }

    /// Starts writing this leader's first entry if the current term does not have one yet. Must be called periodically.
    pub fn ensure_first_entry(&self) {
        if !self.0.proposals.needs_first_entry() {
            return;
        }
        let replica = self.clone();
        self.thread().spawn(async move {
            // On failure, the next call retries.
            let _ = replica.0.proposals.write_first_entry().await;
        });
    }

    /// Returns the tracker that records why this replica became the leader.
    pub fn election_cause(&self) -> &ElectionCause {
        &self.0.election_cause
    }

    /// Returns the lock that allows only one fast election at a time.
    pub(crate) fn fast_election(&self) -> &FastElection {
        &self.0.fast_election
    }

    /// Returns a read index. Once it is applied, the local state includes everything that any leader has committed so
    /// far.
    ///
    /// # Errors
    /// Returns an error if this replica is not the leader or no majority responds.
    pub async fn confirmed_index(&self) -> Result<u64, ConsensusError> {
        self.0.reads.index().await
    }

    /// PART-10: closes a revision, and replies with a read index that covers every write up to it. The leadership is
    /// confirmed after the floor is raised, so a later leader requests its tickets after the revision was issued.
    pub fn close_revision(&self, call: Call, revision: Revision) {
        let me = self.clone();
        self.thread().spawn(async move {
            let (_, timeout) = me.raft().election_timeout();
            match rt::timeout(timeout, Box::pin(me.proposals().close(revision))).await {
                Ok(Ok(term)) => me.0.reads.add_in_term(call, term),
                Ok(Err(error)) => me.0.reads.reject(call, error),
                Err(_) => me.0.reads.reject(call, ConsensusError::NoQuorum),
            }
        });
    }

    /// Shuts down the replica. Pending calls are rejected, and this run writes nothing more to the log channel.
    ///
    /// Waits for the Raft core, which performs the appends. The state machine task keeps running, but closing the
    /// storage session cancels its requests and those that install snapshots from peers.
    pub async fn shut_down(&self) {
        self.0.streams.lock().clear();
        self.0.proposals.reject_queued();
        self.0.raft.shut_down().await;
        self.0.storage_session.close();
    }
}

impl Group for Replica {
    fn propose(&mut self, proposals: Vec<Proposal>) {
        let proposals = if self.group().is_meta() { self.queue_commits(proposals) } else { proposals };
        self.0.proposals.add(proposals);
    }

    fn read_index(&mut self, call: Call) {
        self.0.reads.add(call);
    }

    fn members(&self) -> Vec<GroupMember> {
        let members = self.0.raft.members();
        let voters = members.voters();
        let all = members.all().map(|(replica, location)| GroupMember {
            node: location.node,
            name: location.name.clone(),
            is_voter: voters.contains(&replica),
        });
        all.collect()
    }

    fn backlogs(&self) -> Vec<Backlog> {
        let status = self.status();
        let [committed, applied] = [status.committed, status.applied].map(|at| at.map(|at| at.index));
        let stages = [(Stage::Commit, committed, status.last), (Stage::Apply, applied, committed)];
        stages
            .into_iter()
            .filter_map(|(stage, done, wanted)| Backlog::in_log(self.group(), stage, done, wanted))
            .collect()
    }

    fn apply_again(&self) {
        // LIVE-4: include an entry whose apply response arrived just before the restart.
        let Some(upto) = self.applied().max(self.0.storage_session.applying()) else {
            return;
        };
        let (link, group) = (self.0.link.clone(), self.group());
        self.thread().spawn(async move {
            link.request(StorageRequest::Apply { group, results_from: u64::MAX, upto }).await;
        });
    }
}

#[cfg(test)]
mod tests {
    use crate::testing::{END, Follower};

    /// LIVE-4: right after the start, the Raft status does not yet report an applied entry.
    #[tokio::test]
    async fn recovered_applied_position_is_known_at_start() {
        let follower = Follower::start().await;
        let replica = &follower.replica;
        assert_eq!(replica.status().applied, None);
        assert_eq!(replica.applied(), Some(END));
    }
}
