//! This node's replica of a group, with its proposals and read indexes; `requests` handles peers' requests.

pub mod append_stream;
pub mod election_cause;
pub mod fast_election;
pub mod leader_hint;
pub mod proposals;
pub mod read_index;
mod requests;
pub mod start;
pub mod write_trace;

use crate::clock::Clock;
use crate::gateway_replies::{Call, GatewayReplies};
use crate::group::{Group, GroupMember, Proposal};
use crate::raft::catch_up::CatchingUp;
use crate::raft::log_store::LogStore;
use crate::raft::{Leadership, Raft, Status};
use crate::rpc::PeerRpc;
use crate::rpc::frame::Route;
use crate::rt;
use crate::storage::log_link::LogLink;
use crate::storage::session::StorageSession;
use append_stream::IncomingStream;
use election_cause::ElectionCause;
use fast_election::FastElection;
use leader_hint::LeaderHint;
use mareedb_ipc::wire::lasting::command::Rules;
use mareedb_ipc::wire::lasting::forwarded::ConsensusError;
use mareedb_ipc::wire::lasting::log::KeyRange;
use mareedb_ipc::wire::storage::StorageRequest;
use mareedb_ipc::wire::{GroupId, LogPosition, NodeId, ReplicaId};
use mareedb_ipc::world::{Failpoint, failpoint};
use parking_lot::Mutex;
use proposals::{FirstEntry, Proposals};
use read_index::Reads;
use start::Started;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use tokio::sync::Semaphore;

/// In a new cluster the founder has so many of the longest election timeouts to become the first leader: it may be the last to start.
const FOUNDER_TIMEOUTS: u32 = 2;

/// A running replica. Cloning it gives another handle.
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
    streams: Mutex<BTreeMap<ReplicaId, IncomingStream>>,
    /// Held while the first part of a snapshot is taken, and while a whole one is installed.
    installing: tokio::sync::Mutex<()>,
    /// The last term of which a task watches the transfers of leadership.
    watched_term: AtomicU64,
    /// Permits for peers' requests that wait for raft.
    request_permits: Arc<Semaphore>,
    election_cause: Arc<ElectionCause>,
    fast_election: FastElection,
    candidacy: Mutex<Candidacy>,
    /// Whether it leaves the first election to the founder.
    awaits_founder: AtomicBool,
    intake: Mutex<Intake>,
    leader_hint: Mutex<LeaderHint>,
    /// What storaged had applied when the replica started.
    recovered_applied: Option<LogPosition>,
}

/// Whether a replica campaigns when its group has no leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Candidacy {
    /// It does.
    Yes,
    /// Only in a fast election, and if its log is longer than all others'.
    LastResort,
    /// It does not.
    No,
}

/// What a replica takes from its leader. Only one in quarantine refuses something; heartbeats it always takes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Intake {
    /// Whether it takes entries: not while its log is full.
    pub entries: bool,
    /// Whose snapshots it takes.
    pub snapshots: Snapshots,
}

/// Whose snapshots a replica takes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Snapshots {
    /// Those of any leader.
    All,
    /// Those of the source that an operator has named.
    Of(ReplicaId),
    /// Its state may not be replaced now.
    None,
}

impl Intake {
    /// Of a replica that is not in quarantine.
    pub const ALL: Intake = Intake { entries: true, snapshots: Snapshots::All };
}

impl Replica {
    /// `rules`: the settings of this node, which it logs when it leads.
    pub fn new(
        started: Started,
        replies: Arc<GatewayReplies>,
        clock: Arc<dyn Clock>,
        node: NodeId,
        rules: Rules,
    ) -> Replica {
        let election_cause = Arc::new(ElectionCause::default());
        let replica = Replica(Arc::new(Shared {
            proposals: Proposals::new(
                started.raft.clone(),
                started.link.clone(),
                started.rpc.clone(),
                replies.clone(),
                clock,
                FirstEntry { node, rules, election_cause: election_cause.clone() },
            ),
            reads: Reads::new(started.raft.clone(), started.route, started.rpc.clone(), replies),
            route: started.route,
            range: started.range,
            raft: started.raft,
            log: started.log,
            catching_up: started.catching_up,
            link: started.link,
            storage_session: started.storage_session,
            rpc: started.rpc,
            streams: Mutex::default(),
            installing: tokio::sync::Mutex::default(),
            watched_term: AtomicU64::new(0),
            request_permits: Arc::new(Semaphore::new(requests::WAITING_MAX)),
            election_cause,
            fast_election: FastElection::default(),
            candidacy: Mutex::new(Candidacy::Yes),
            awaits_founder: AtomicBool::new(started.awaits_founder),
            intake: Mutex::new(Intake::ALL),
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
        let waits = Arc::downgrade(&self.0);
        drop(self);
        rt::sleep(longest * FOUNDER_TIMEOUTS).await;
        if let Some(replica) = waits.upgrade().map(Replica) {
            replica.0.awaits_founder.store(false, Ordering::Relaxed);
            replica.set_candidacy(replica.candidacy());
        }
    }

    /// The group's raft instance.
    pub fn raft(&self) -> &Raft {
        &self.0.raft
    }
    /// A snapshot of raft's state.
    pub fn status(&self) -> Status {
        self.0.raft.status()
    }
    /// Id of the group.
    pub fn group(&self) -> GroupId {
        self.0.route.group
    }
    /// The group's key range.
    pub fn range(&self) -> &KeyRange {
        &self.0.range
    }
    /// Id of this replica.
    pub fn id(&self) -> ReplicaId {
        self.0.route.to
    }
    /// The replica's log.
    pub fn log(&self) -> &LogStore {
        &self.0.log
    }
    /// Members that catch up, for which the log is kept.
    pub fn catching_up(&self) -> &CatchingUp {
        &self.0.catching_up
    }

    /// Sets whether this replica campaigns from now on.
    pub fn set_candidacy(&self, candidacy: Candidacy) {
        *self.0.candidacy.lock() = candidacy;
        self.0.raft.allow_campaigns(candidacy == Candidacy::Yes && !self.0.awaits_founder.load(Ordering::Relaxed));
    }
    /// Changes what this replica takes from its leader from now on.
    pub fn change_intake(&self, change: impl FnOnce(&mut Intake)) {
        change(&mut self.0.intake.lock());
    }
    /// The queue of proposals.
    pub(crate) fn proposals(&self) -> &Proposals {
        &self.0.proposals
    }
    /// Whether the caller has to watch the transfers of this term: nobody does so far.
    pub(crate) fn watch_transfer(&self, term: u64) -> bool {
        self.0.watched_term.swap(term, Ordering::Relaxed) != term
    }
    /// Whether this replica campaigns when its group has no leader.
    pub fn candidacy(&self) -> Candidacy {
        *self.0.candidacy.lock()
    }
    /// Notes that a leader has reported this partition.
    pub fn leader_reported(&self, term: u64, leader: ReplicaId) {
        self.0.leader_hint.lock().heard(term, leader);
    }
    /// Whether a leader has sent it anything since it started.
    pub fn has_had_append(&self) -> bool {
        self.0.leader_hint.lock().has_had_append()
    }
    /// Milliseconds since the leader's last append, heartbeat or report.
    pub fn leader_silence_ms(&self) -> u128 {
        self.0.leader_hint.lock().silence().as_millis()
    }

    /// Whether this replica leads, or gets what the leader sends.
    pub fn is_in_touch(&self) -> bool {
        let (_, patience) = self.0.raft.election_timeout();
        self.0.raft.leading_term().is_some() || self.0.leader_hint.lock().is_heard(patience)
    }

    /// The last entry that storaged is known to have applied. A restarted storaged has to apply up to there again.
    pub fn applied(&self) -> Option<LogPosition> {
        let by_raft = self.status().applied;
        if failpoint(Failpoint::StartedShown) {
            return by_raft;
        }
        by_raft.max(self.0.recovered_applied)
    }

    /// RPC to peers.
    pub fn rpc(&self) -> &Arc<PeerRpc> {
        &self.0.rpc
    }
    /// Cluster, group, and this replica as `to`.
    pub fn route(&self) -> Route {
        self.0.route
    }

    /// The leader and its term, by raft or by the leader hint if that is newer. For showing it and for sending it requests.
    pub fn latest_leader(&self, known: &Leadership) -> (Option<ReplicaId>, u64) {
        let (_, patience) = self.0.raft.election_timeout();
        let hint = self.0.leader_hint.lock();
        hint.latest(known.leader, known.term, patience)
    }

    /// The node that leads by raft's state; `None`: no leader is known.
    pub fn leader_node(&self) -> Option<NodeId> {
        self.0.raft.leader_node()
    }

    /// Starts to write this node's first entry as leader, if its term lacks it. To be called again and again.
    pub fn ensure_first_entry(&self) {
        if !self.0.proposals.lacks_first_entry() {
            return;
        }
        let replica = self.clone();
        rt::spawn(async move {
            // If it fails, the next call tries again.
            let _ = replica.0.proposals.write_first_entry().await;
        });
    }

    /// Why this replica comes to lead.
    pub fn election_cause(&self) -> &ElectionCause {
        &self.0.election_cause
    }

    /// The guard that lets one fast election run at a time.
    pub(crate) fn fast_election(&self) -> &FastElection {
        &self.0.fast_election
    }

    /// The index that has to be applied here so that nothing is missing that any leader has committed by now.
    ///
    /// # Errors
    /// This replica does not lead, or no majority answers.
    pub async fn confirmed_index(&self) -> Result<u64, ConsensusError> {
        self.0.reads.index().await
    }

    /// Campaigns in a new group as soon as a majority has started: their election timeouts would keep its keys waiting.
    pub fn campaign_first(&self) {
        let me = self.clone();
        rt::spawn(async move {
            let is_first = read_index::are_voters_new(me.raft().clone(), me.route(), me.rpc().clone()).await;
            if is_first
                && me.raft().leadership().term == 0
                && let Err(error) = me.raft().campaign().await
            {
                tracing::warn!(%error, "campaign");
            }
        });
    }

    /// Shuts the replica down: calls that wait are refused, and its run writes nothing more to the log lane.
    ///
    /// This waits for raft's core, which appends. The task of its state machine lives on, but its storage session ends, and with it the requests
    /// of that task and those for snapshots of peers.
    pub async fn shut_down(&self) {
        self.0.streams.lock().clear();
        self.0.proposals.end();
        self.0.raft.shut_down().await;
        self.0.storage_session.end();
    }
}

impl Group for Replica {
    fn propose(&mut self, proposals: Vec<Proposal>) {
        self.0.proposals.add(proposals);
    }

    fn read_index(&mut self, call: Call) {
        self.0.reads.add(call);
    }

    fn members(&self) -> Vec<GroupMember> {
        let members = self.0.raft.members();
        let voters = members.voters();
        let all = members.all().map(|(replica, place)| GroupMember {
            node: place.node,
            name: place.name.clone(),
            is_voter: voters.contains(&replica),
        });
        all.collect()
    }

    fn apply_again(&self) {
        // LIVE-4: also an entry whose answer has come just before the restart.
        let Some(upto) = self.applied().max(self.0.storage_session.applying()) else {
            return;
        };
        let (link, group) = (self.0.link.clone(), self.group());
        rt::spawn(async move {
            link.request(StorageRequest::Apply { group, results_from: u64::MAX, upto }).await;
        });
    }
}

#[cfg(test)]
mod tests {
    use crate::testing::{END, Follower};

    /// LIVE-4: raft's state names no applied entry yet.
    #[tokio::test]
    async fn what_storaged_had_applied_is_known_from_the_start() {
        let follower = Follower::start().await;
        let replica = &follower.replica;
        assert_eq!(replica.status().applied, None);
        assert_eq!(replica.applied(), Some(END));
    }
}
