//! Starts a replica from the state that storaged recovered. This is the only way to start a replica.

use crate::members::{EtcdRecord, InitialCluster, Member};
use crate::messages::raft::{Membership, ReplicaLocation, next_era};
use crate::raft::Raft;
use crate::raft::catch_up::CatchingUp;
use crate::raft::last_contact::Contact;
use crate::raft::log_store::LogStore;
use crate::raft::network::Factory;
use crate::raft::state_machine::StateMachine;
use crate::raft::tail_cache::TailCache;
use crate::rpc::PeerRpc;
use crate::rpc::frame::Route;
use crate::storage::empty_replica;
use crate::storage::log_link::LogLink;
use crate::storage::session::StorageSession;
use mareedb_config::Config;
use mareedb_ipc::wire::stable::command::{Command, Stamp, encode_command};
use mareedb_ipc::wire::stable::log::{EntryBody, KeyRange, LogEntry};
use mareedb_ipc::wire::storage::{ReplicaState, StorageRequest, StorageResponse, ToStorage};
use mareedb_ipc::wire::{
    FIRST_DATA_GROUP, GroupId, LogPosition, NodeId, OperationId, RandomId, ReplicaId, Revision, Vote, encode,
};
use mareedb_planted::planted;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// The parameters for starting a replica.
pub struct Start {
    /// The replica's group.
    pub group: GroupId,
    /// The group's key range.
    pub range: KeyRange,
    /// Id of the replica.
    pub replica: ReplicaId,
    /// The group whose local state is cloned to initialise a new replica.
    pub parent: Option<GroupId>,
    /// Id of this node.
    pub me: NodeId,
    /// The initial cluster, whose members form the first configuration of a new group.
    pub formed: InitialCluster,
    /// The etcd group's record, if this is one of that group's initial replicas.
    pub etcd: Option<EtcdRecord>,
    /// Whether this node is an initial member and may initialise a log (MEM-7). A node that was added later receives
    /// its logs from the other members.
    pub is_initial_member: bool,
    /// Whether this node continues as the only member because a majority is lost (REC-2).
    pub recovers: bool,
    /// The recovery of this group alone, if this replica is its survivor.
    pub takeover: Option<Takeover>,
    /// Whether this node campaigns immediately in a new group. The other nodes leave the first election to it.
    pub founder: bool,
    /// The state that storaged recovered, or `None` if the replica must be created.
    pub state: Option<ReplicaState>,
    /// The generation of the log ring, as reported by storaged.
    pub generation: RandomId,
    /// Whether the recovered state can be trusted. This is `false` after an I/O error or a storage error in this group.
    pub is_state_trusted: bool,
    /// This node's configuration.
    pub config: Config,
    /// The cache for the log entries of the shard's groups.
    pub tail_cache: Arc<TailCache>,
    /// The log channel.
    pub link: Arc<LogLink>,
    /// The peer RPC client.
    pub rpc: Arc<PeerRpc>,
}

/// The membership with which a survivor continues its group.
#[derive(Clone)]
pub struct Takeover {
    /// The lowest term for the new membership.
    pub term: u64,
    /// The new membership, in which only the survivor votes.
    pub members: Membership,
    /// The revision above which the meta group continues (REC-8), or 0 for any other group.
    pub revision: Revision,
}

impl Takeover {
    /// Whether a log that ends at `last` has data, but not the new membership.
    pub fn is_due(&self, last: Option<LogPosition>) -> bool {
        last.is_some_and(|last| last.term < self.term)
    }
}

/// A started replica.
pub struct Started {
    /// Identifies the cluster, the group and, as `to`, this replica. `from` is unused.
    pub route: Route,
    /// The group's key range.
    pub range: KeyRange,
    /// The group's Raft instance.
    pub raft: Raft,
    /// The replica's log.
    pub log: LogStore,
    /// The members for which the log retains missing entries while this replica is the leader.
    pub catching_up: CatchingUp,
    /// The last entry that storaged had applied.
    pub applied: Option<LogPosition>,
    /// Whether the replica was the leader before a restart, and campaigns to continue.
    pub is_returning: bool,
    /// Whether the group is new and another node should become its first leader.
    pub awaits_founder: bool,
    /// The log channel.
    pub link: Arc<LogLink>,
    /// The session through which this run of the group sends requests to storaged.
    pub storage_session: StorageSession,
    /// The peer RPC client.
    pub rpc: Arc<PeerRpc>,
}

/// Returns whether the log is certain to be complete, so that a former leader can win an election at once (RAFT-3).
/// Without its log tail, it would lose, and only use up a term.
///
/// The log is complete if the vote was written through the ring that is still in use. That ring holds everything that
/// was not yet durable, and storaged persists it before reporting the state. `local_generation` and
/// `storage_generation` are the ring's generation as seen by this process and by storaged.
pub fn is_clean(
    state: &ReplicaState,
    local_generation: RandomId,
    storage_generation: RandomId,
    is_state_trusted: bool,
) -> bool {
    is_state_trusted
        && local_generation == storage_generation
        && state.vote.is_some_and(|(_, operation)| operation.generation == local_generation)
}

/// Returns the term in which a replica campaigns as it starts, if it was the leader and its log is `clean`.
fn return_term(state: &ReplicaState, clean: bool) -> Option<u64> {
    let (vote, _) = state.vote.filter(|_| clean)?;
    (vote.committed && vote.voted_for == Some(state.replica)).then(|| vote.term + 1)
}

/// The position of a log's first entry, which holds the initial membership.
const FIRST: LogPosition = LogPosition { term: 0, index: 0 };

/// Returns whether a replica has neither a log nor a snapshot.
pub fn has_no_log(state: &ReplicaState) -> bool {
    state.last.is_none() && state.applied.last_applied.is_none()
}

/// FORM-3: writes the first entries of an empty log. They are identical on all members, so any majority can elect a
/// leader. The Raft library's `initialize` is not used, because it rejects a replica that has voted and makes every
/// member campaign immediately. Returns the position of the last entry.
async fn initialize_log(start: &Start, membership: &Membership) -> LogPosition {
    let first = LogEntry { position: FIRST, body: EntryBody::Membership(encode(membership).into()) };
    let recoveries = start.etcd.as_ref().map_or(0, |etcd| etcd.earlier_recoveries);
    let position = |index| LogPosition { index, ..FIRST };
    let skips =
        (1..=recoveries).map(|index| LogEntry { position: position(index), body: skip_lost_revisions(Revision(0)) });
    let append = ToStorage::Append { group: start.group, entries: std::iter::once(first).chain(skips).collect() };
    start.link.send_durably(&append).await;
    position(recoveries)
}

/// Returns the entry that makes a group skip the revisions that lost nodes may have issued, and all up to `revision`.
fn skip_lost_revisions(revision: Revision) -> EntryBody {
    let stamp = Stamp { revision, elapsed_ms: 0 };
    EntryBody::Normal(stamp.prepend_to(&encode_command(&Command::Advance { to: Revision(0) })))
}

/// REC-2: makes this replica the group's only voter by appending a membership entry. Entries that only other replicas
/// acknowledged are lost. Every entry in the local log becomes committed, whether or not it was before.
async fn force_single_voter(
    start: &Start,
    state: &mut ReplicaState,
    takeover: Option<&Takeover>,
) -> Result<(), String> {
    let last = state.last.or(state.applied.last_applied);
    let last = last.ok_or("the replica has no data to recover from")?;
    // Use a term in which this replica has not voted, so that it can vote for itself.
    let term = state.vote.map_or(0, |(vote, _)| vote.term).max(last.term);
    let term = takeover.map_or(term + 1, |takeover| takeover.term.max(next_era(term)));
    let vote = Vote { term, voted_for: Some(state.replica), committed: false };

    let own = initial_locations(&start.formed, start.group).into_values().filter(|location| location.node == start.me);
    let own = own.map(|location| (state.replica, location)).collect();
    let members = takeover.map_or_else(|| Membership::from_voters(own), |takeover| takeover.members.clone());
    // LEASE-5: revisions that are ahead of the wall clock increase by one, so the lost nodes may already have issued
    // the next ones.
    let skip = skip_lost_revisions(takeover.map_or(Revision(0), |takeover| takeover.revision));
    let bodies = [EntryBody::Membership(encode(&members).into()), skip];
    let position = LogPosition { term, index: last.index + bodies.len() as u64 };
    let entries = (last.index + 1..)
        .zip(bodies)
        .map(|(index, body)| LogEntry { position: LogPosition { term, index }, body })
        .collect();
    let group = start.group;
    start.link.send_durably(&ToStorage::SaveVote { group, vote }).await;
    let append = ToStorage::Append { group, entries };
    start.link.send_durably(&append).await;
    let operation = OperationId { generation: start.link.generation(), position: 0 };
    state.vote = Some((vote, operation));
    state.last = Some(position);
    Ok(())
}

/// Starts a replica, creating it first if storaged has none.
///
/// # Errors
/// Returns an error if Raft fails to start, storaged holds a different replica of the group, or cloning the parent
/// fails.
pub async fn start_replica(start: Start) -> Result<Started, String> {
    let own = start.replica;
    let fresh = start.state.is_none();
    let mut state = match start.state.clone() {
        Some(state) => state,
        None => {
            start
                .link
                .send_durably(&ToStorage::CreateReplica {
                    group: start.group,
                    replica: own,
                    range: start.range.clone(),
                })
                .await;
            empty_replica(start.group, own, start.range.clone())
        }
    };
    if state.replica != own {
        return Err(format!(
            "RAFT-5: {} should be replica {} on this node, but storage holds replica {}",
            start.group, own, state.replica
        ));
    }
    if let Some(parent) = start.parent.filter(|_| has_no_log(&state)) {
        match start.link.request(StorageRequest::CloneFromParent { group: start.group, parent }).await {
            StorageResponse::Snapshot(meta) => {
                (state.purged, state.last) = (meta.last_applied, meta.last_applied);
                (state.applied, state.persisted) = (meta.clone(), meta);
            }
            other => return Err(format!("failed to clone the replica from {parent}: {other:?}")),
        }
    }
    let is_first_group = start.group <= FIRST_DATA_GROUP && own == InitialCluster::replica(start.group, start.me);
    let may_initialize = start.is_initial_member;
    planted!(JoinerBegins => let may_initialize = true);
    planted!(FounderBegins if !start.founder => let may_initialize = false);
    let new = has_no_log(&state) && is_first_group && may_initialize;
    let initial_members = match new {
        true => Some(Membership::from_voters(initial_locations(&start.formed, start.group))),
        false => start.etcd.as_ref().filter(|_| has_no_log(&state)).map(|etcd| etcd.initial_members.clone()),
    };
    if let Some(membership) = initial_members {
        state.last = Some(initialize_log(&start, &membership).await);
    }
    let takeover = start.takeover.as_ref().filter(|it| it.is_due(state.last.or(state.applied.last_applied)));
    let is_forced = start.recovers || takeover.is_some();
    if is_forced {
        force_single_voter(&start, &mut state, takeover).await?;
    }
    let local_generation = start.link.generation();
    let clean = !fresh && !is_forced && is_clean(&state, local_generation, start.generation, start.is_state_trusted);
    let return_term = return_term(&state, clean);
    let (cache, peer) = (start.tail_cache.clone(), start.rpc.message_max());
    let log = LogStore::recovered(start.link.clone(), &state, cache, peer).with_command_limit(start.rpc.clone());
    let storage_session = StorageSession::new(start.link.clone());
    let machine =
        StateMachine::recovered(storage_session.clone(), start.group, state.applied.clone(), log.timeline().clone());
    let catching_up = CatchingUp::default();
    let timeout = Duration::from_millis(start.config.cluster.election_timeout_min_ms);
    let contact = Contact::new(own, timeout);
    let network = Factory {
        rpc: start.rpc.clone(),
        link: start.link.clone(),
        cluster: start.formed.cluster,
        group: start.group,
        from: own,
        contact,
        catching_up: catching_up.clone(),
        timeline: log.timeline().clone(),
        return_term,
    };
    let raft = Raft::start(own, &start.config, network, log.clone(), machine).await?;
    tracing::info!(group = %start.group, clean, ?return_term, last = ?state.last, vote = ?state.vote.map(|(vote, _)| vote), "replica recovered");
    if new && start.founder {
        raft.campaign().await?;
    }
    Ok(Started {
        route: Route { cluster: start.formed.cluster, group: start.group, from: own, to: own },
        range: start.range,
        raft,
        log,
        catching_up,
        applied: state.applied.last_applied,
        is_returning: return_term.is_some(),
        awaits_founder: new && !start.founder,
        link: start.link,
        storage_session,
        rpc: start.rpc,
    })
}

fn initial_locations(formed: &InitialCluster, group: GroupId) -> BTreeMap<ReplicaId, ReplicaLocation> {
    let to_location = |member: &Member| {
        let location = ReplicaLocation {
            node: member.id,
            name: member.info.name.clone(),
            addr: member.info.addr.clone(),
            rest_addr: member.info.rest_addr.clone(),
        };
        (InitialCluster::replica(group, member.id), location)
    };
    formed.members.iter().map(to_location).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rt;
    use crate::testing::{Follower, LEADER, ME};
    use mareedb_ipc::wire::FIRST_DATA_GROUP;

    /// FORM-3: in release 0.1, only the founder initially had a log, and the founder may have been lost since.
    #[tokio::test]
    async fn replica_with_a_vote_but_no_log_initializes_one() {
        let replica = |node| InitialCluster::replica(FIRST_DATA_GROUP, node);
        let mut state = empty_replica(FIRST_DATA_GROUP, replica(ME), KeyRange::full());
        let vote = Vote { term: 1, voted_for: Some(replica(LEADER)), committed: false };
        let generation = RandomId(1);
        let position = 1;
        state.vote = Some((vote, OperationId { generation, position }));
        let follower = Follower::start_from(state).await;
        let log: Vec<LogPosition> = follower.storaged.lock().log.iter().map(|entry| entry.position).collect();
        assert_eq!(log, [FIRST]);
        let can_campaign = |status: &crate::raft::Status| status.members.voters().len() == 3 && status.term == 1;
        follower.replica.raft().wait_for(can_campaign).await;
    }

    #[tokio::test]
    async fn the_first_election_is_left_to_the_founder_for_a_while() {
        let replica = InitialCluster::replica(FIRST_DATA_GROUP, ME);
        let quick = |start: &mut Start| {
            let times = &mut start.config.cluster;
            (times.heartbeat_ms, times.election_timeout_min_ms, times.election_timeout_max_ms) = (20, 150, 300);
        };
        let started = rt::now();
        let mut follower =
            Follower::start_with(empty_replica(FIRST_DATA_GROUP, replica, KeyRange::full()), quick).await;
        let campaigns = async { while follower.sent_requests().await.is_empty() {} };
        assert!(rt::timeout(Duration::from_secs(60), campaigns).await.is_ok());
        assert!(rt::now() - started >= Duration::from_millis(600));
    }

    /// MEM-7: otherwise the added node would form a quorum by itself.
    #[tokio::test]
    async fn added_node_does_not_initialize_a_log() {
        let replica = InitialCluster::replica(FIRST_DATA_GROUP, ME);
        let state = empty_replica(FIRST_DATA_GROUP, replica, KeyRange::full());
        let follower = Follower::start_with(state, |start| start.is_initial_member = false).await;
        assert!(follower.storaged.lock().log.is_empty());
        let status = follower.replica.status();
        assert!(status.members.voters().is_empty() && status.last.is_none());
    }

    /// RAFT-3
    #[test]
    fn a_leader_returns_only_over_the_link_that_carried_the_vote() {
        let (local_generation, other) = (RandomId(1), RandomId(2));
        let mut state = empty_replica(GroupId(1), ReplicaId(7), KeyRange::full());
        assert!(!is_clean(&state, local_generation, local_generation, true), "no vote");
        let mut vote = Vote { term: 3, voted_for: Some(ReplicaId(7)), committed: true };
        let id = |generation| OperationId { generation, position: 9 };
        state.last = Some(LogPosition { term: 3, index: 5 });
        state.vote = Some((vote, id(local_generation)));
        assert!(is_clean(&state, local_generation, local_generation, true));
        assert!(!is_clean(&state, local_generation, local_generation, false), "an I/O error");
        assert!(!is_clean(&state, other, other, true), "a replaced link");
        assert!(!is_clean(&state, local_generation, other, true), "the generations differ");
        assert_eq!(return_term(&state, false), None);
        assert_eq!(return_term(&state, true), Some(4));
        vote.voted_for = Some(ReplicaId(8));
        state.vote = Some((vote, id(local_generation)));
        assert_eq!(return_term(&state, true), None, "a follower");
    }
}
