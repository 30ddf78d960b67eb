//! Fixtures for tests: a running follower, and in place of its neighbours the other ends of its rings.

use crate::clock::HybridClock;
use crate::gateway_replies::GatewayReplies;
use crate::members::InitialCluster;
pub(crate) use crate::members::testing::formed;
use crate::messages::raft::{Membership, Place};
use crate::replica::Replica;
use crate::replica::start::{Start, start_replica};
use crate::rpc::PeerRpc;
use crate::rpc::command_limit::CommandLimit;
use crate::rpc::frame::{Frame, Request, Route};
use crate::rt;
use crate::storage::log_link::LogLink;
use mareedb_config::Config;
use mareedb_ipc::testing::NodeInProcess;
use mareedb_ipc::wire::lasting::command::Rules;
use mareedb_ipc::wire::lasting::hello::{NodeIdentity, PEER_PROTOCOL, PeerHello};
use mareedb_ipc::wire::lasting::log::{KeyRange, LogEntry, SnapshotMeta};
use mareedb_ipc::wire::peer::PeerOut;
use mareedb_ipc::wire::storage::{FromStorage, ReplicaState, StorageAnswer, StorageRequest, ToStorage};
use mareedb_ipc::wire::{
    FIRST_DATA_GROUP, GroupId, LogPosition, NodeId, OperationId, RandomId, ReplicaId, Vote, decode, encode,
};
use mareedb_ipc::{Lane, Outbox, Receiver, Role, Sender};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The node that leads.
pub(crate) const LEADER: NodeId = NodeId(1);
/// The node of the follower.
pub(crate) const ME: NodeId = NodeId(2);
/// The last entry of the follower's log, all of which is applied and purged.
pub(crate) const END: LogPosition = LogPosition { term: 1, index: 5 };

/// RPC between two replicas whose frames stay in the outbox. `node` has to outlive it.
pub(crate) fn rpc(node: &NodeInProcess) -> (Arc<PeerRpc>, Route) {
    let mut consensus = node.attach(Role::Consensus);
    let peer = consensus.sender(Role::Gateway, Lane::Peer);
    let peer = Outbox::before(&peer, || {});
    let route = Route { cluster: RandomId(1), group: FIRST_DATA_GROUP, from: ReplicaId(1), to: ReplicaId(2) };
    let limit = CommandLimit::new(1 << 20, 1 << 20);
    (PeerRpc::new(peer.clone(), peer, limit), route)
}

/// The hello of a node at `addr` that belongs to no cluster.
pub(crate) fn hello(addr: &str, version: &str) -> PeerHello {
    PeerHello {
        protocol: PEER_PROTOCOL,
        start: RandomId(1),
        identity: NodeIdentity {
            name: addr.into(),
            id: None,
            incarnation: RandomId(1),
            cluster: None,
            addr: addr.into(),
            rest_addr: String::new(),
            version: version.into(),
        },
        expected: None,
    }
}

/// The vote of the leader of a term.
pub(crate) fn leaders_vote(term: u64, leader: ReplicaId) -> Vote {
    Vote { term, voted_for: Some(leader), committed: true }
}

/// The state that the follower's storaged has recovered of a group.
pub(crate) fn state(group: GroupId) -> ReplicaState {
    let places: BTreeMap<ReplicaId, Place> = formed()
        .members
        .into_iter()
        .map(|member| {
            let place = Place {
                node: member.id,
                name: member.facts.name,
                addr: member.facts.addr,
                rest_addr: member.facts.rest_addr,
            };
            (InitialCluster::replica(group, member.id), place)
        })
        .collect();
    let membership = Membership::of_voters(places);
    let first = LogPosition { term: 1, index: 0 };
    let applied = SnapshotMeta { last_applied: Some(END), membership: Some((first, encode(&membership).into())) };
    let vote = leaders_vote(END.term, InitialCluster::replica(group, LEADER));
    let operation = OperationId { generation: RandomId(1), position: 1 };
    ReplicaState {
        group,
        replica: InitialCluster::replica(group, ME),
        range: KeyRange::whole(),
        vote: Some((vote, operation)),
        purged: Some(END),
        last: Some(END),
        committed: Some(END),
        applied: applied.clone(),
        persisted: applied,
    }
}

/// The answer of a storaged with this state, which does everything at once.
pub(crate) fn answer(state: &ReplicaState, request: &StorageRequest) -> StorageAnswer {
    match request {
        StorageRequest::CurrentSnapshot { .. } => {
            let persisted = &state.persisted;
            let some = persisted.last_applied.is_some();
            StorageAnswer::MaybeSnapshot(some.then(|| persisted.clone()))
        }
        StorageRequest::Apply { upto, .. } => StorageAnswer::Applied { applied: *upto, outcomes: Vec::new() },
        _ => StorageAnswer::Done,
    }
}

/// State of the follower's simulated storaged.
#[derive(Default)]
pub(crate) struct Storaged {
    /// All requests that it got, in order.
    pub(crate) requests: Vec<StorageRequest>,
    /// All entries that were appended.
    pub(crate) log: Vec<LogEntry>,
    /// Answers to the requests for which this holds are held back as long as it is set.
    pub(crate) holds: Option<fn(&StorageRequest) -> bool>,
}

/// A running follower of the data group, whose election timeout is longer than any test.
pub(crate) struct Follower {
    pub(crate) replica: Replica,
    pub(crate) storaged: Arc<Mutex<Storaged>>,
    outbox: Arc<Outbox>,
    to_peers: Sender,
    at_gateway: Receiver,
    _node: NodeInProcess,
}

impl Follower {
    /// A follower that has just started: raft's core has not run yet.
    pub(crate) async fn start() -> Follower {
        Follower::start_from(state(FIRST_DATA_GROUP)).await
    }

    /// A follower that starts from this state.
    pub(crate) async fn start_from(state: ReplicaState) -> Follower {
        Follower::start_with(state, |_| {}).await
    }

    /// [`Follower::start_from`] with a change to what it starts from.
    pub(crate) async fn start_with(state: ReplicaState, change: impl FnOnce(&mut Start)) -> Follower {
        let node = NodeInProcess::small("{}");
        let mut consensus = node.attach(Role::Consensus);
        let mut storage = node.attach(Role::Storage);
        let mut gateway = node.attach(Role::Gateway);
        let to_storage = consensus.sender(Role::Storage, Lane::Log(0));
        let at_storage = storage.receiver(Role::Consensus, Lane::Log(0));
        let link = LogLink::new(to_storage, Arc::default());
        let to_peers = consensus.sender(Role::Gateway, Lane::Peer);
        let outbox = Outbox::before(&to_peers, || {});
        let to_client = consensus.sender(Role::Gateway, Lane::Client);
        let replies = GatewayReplies::new(Outbox::before(&to_client, || {}));
        let limit = CommandLimit::new(1 << 20, 1 << 20);
        let rpc = PeerRpc::new(outbox.clone(), outbox.clone(), limit);
        let storaged: Arc<Mutex<Storaged>> = Arc::default();
        rt::spawn(serve(link.clone(), at_storage, state.clone(), storaged.clone()));
        let mut config = Config::default();
        config.cluster.election_timeout_min_ms = 1_800_000;
        config.cluster.election_timeout_max_ms = 3_600_000;
        let mut start = Start {
            group: FIRST_DATA_GROUP,
            replica: state.replica,
            parent: None,
            range: KeyRange::whole(),
            me: ME,
            formed: formed(),
            first_member: true,
            recovers: false,
            level: 0,
            founder: false,
            generation: link.generation(),
            state: Some(state),
            sound: true,
            config,
            link,
            rpc,
        };
        change(&mut start);
        let started = start_replica(start).await.expect("it starts");
        let clock = Arc::new(HybridClock::new(500, 0));
        Follower {
            replica: Replica::new(started, replies, clock, ME, Rules::default()),
            storaged,
            outbox,
            to_peers,
            at_gateway: gateway.receiver(Role::Consensus, Lane::Peer),
            _node: node,
        }
    }

    /// Waits until raft names a leader.
    pub(crate) async fn wait_for_leader(&self) {
        let raft = self.replica.raft();
        raft.wait_for(|status| status.leader.is_some()).await;
    }

    /// Lets its tasks run, and takes the requests that they have sent to peers.
    pub(crate) async fn sent_requests(&mut self) -> Vec<Request> {
        for _ in 0..100 {
            tokio::task::yield_now().await;
        }
        let sound = "a sound ring";
        self.outbox.flush(&mut self.to_peers).expect(sound);
        let mut requests = Vec::new();
        while let Some((message, end)) = self.at_gateway.try_recv::<PeerOut>().expect(sound) {
            self.at_gateway.release(end);
            let PeerOut::Frame { frame, .. } = message;
            if let Ok(Frame::Request { request, .. }) = decode(&frame) {
                requests.push(request);
            }
        }
        requests
    }
}

async fn serve(link: Arc<LogLink>, mut receiver: Receiver, state: ReplicaState, storaged: Arc<Mutex<Storaged>>) {
    let mut transfer = None;
    let mut answers: Vec<(u64, StorageRequest, StorageAnswer)> = Vec::new();
    loop {
        let sound = "a sound ring";
        while let Some((message, end)) = receiver.try_recv::<ToStorage>().expect(sound) {
            receiver.release(end);
            match message {
                ToStorage::Append { entries, .. } => storaged.lock().log.extend(entries),
                ToStorage::Request { request, body } => {
                    let answer = match &body {
                        StorageRequest::ReadLog { from, to, .. } => {
                            let mut entries = storaged.lock().log.clone();
                            entries.retain(|entry| (*from..*to).contains(&entry.position.index));
                            StorageAnswer::Log { entries }
                        }
                        _ => install(&mut transfer, &body).unwrap_or_else(|| answer(&state, &body)),
                    };
                    storaged.lock().requests.push(body.clone());
                    answers.push((request, body, answer));
                }
                _ => {}
            }
        }
        let holds = storaged.lock().holds;
        let held = |body: &StorageRequest| holds.is_some_and(|holds| holds(body));
        for (request, _, body) in answers.extract_if(.., |(_, body, _)| !held(body)) {
            link.receive(FromStorage::Answer { request, body });
        }
        link.progress().expect(sound);
        tokio::task::yield_now().await;
    }
}

/// The answer to a request that installs a snapshot, one at a time. `None`: it is another request.
fn install(transfer: &mut Option<RandomId>, request: &StorageRequest) -> Option<StorageAnswer> {
    match request {
        StorageRequest::BeginInstall { install, .. } => {
            *transfer = Some(*install);
            Some(StorageAnswer::Done)
        }
        StorageRequest::InstallChunk { install, .. } | StorageRequest::FinishInstall { install, .. }
            if *transfer != Some(*install) =>
        {
            Some(StorageAnswer::Failed { message: format!("transfer {install} was not begun") })
        }
        StorageRequest::FinishInstall { meta, .. } => {
            *transfer = None;
            Some(StorageAnswer::Snapshot(meta.clone()))
        }
        _ => None,
    }
}
