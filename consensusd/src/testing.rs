//! Test fixtures: a running follower, with the other ends of its rings standing in for the neighbouring daemons.

use crate::clock::HybridClock;
use crate::gateway_replies::GatewayReplies;
use crate::members::InitialCluster;
pub(crate) use crate::members::testing::formed;
use crate::messages::raft::{Membership, ReplicaLocation};
use crate::raft::tail_cache::TailCache;
use crate::replica::Replica;
use crate::replica::proposals::Pacer;
use crate::replica::start::{Start, start_replica};
use crate::rpc::PeerRpc;
use crate::rpc::command_limit::CommandLimit;
use crate::rpc::frame::{Frame, Request, Route};
use crate::rt;
use crate::storage::log_link::LogLink;
use mareedb_config::Config;
use mareedb_ipc::testing::NodeInProcess;
use mareedb_ipc::wire::peer::PeerOut;
use mareedb_ipc::wire::stable::command::LEVEL;
use mareedb_ipc::wire::stable::command::Rules;
use mareedb_ipc::wire::stable::hello::{NodeIdentity, PEER_PROTOCOL, PeerHello};
use mareedb_ipc::wire::stable::log::{KeyRange, LogEntry, SnapshotMeta};
use mareedb_ipc::wire::storage::HoldStatus;
use mareedb_ipc::wire::storage::{FromStorage, ReplicaState, StorageRequest, StorageResponse, ToStorage};
use mareedb_ipc::wire::{
    FIRST_DATA_GROUP, GroupId, LogPosition, NodeId, OperationId, RandomId, ReplicaId, Vote, decode, encode,
};
use mareedb_ipc::{Channel, Outbox, Receiver, Role, Sender};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The leader's node.
pub(crate) const LEADER: NodeId = NodeId(1);
/// The follower's node.
pub(crate) const ME: NodeId = NodeId(2);
/// The last entry of the follower's log. The whole log is applied and purged.
pub(crate) const END: LogPosition = LogPosition { term: 1, index: 5 };

/// Returns an RPC client whose frames stay in the outbox, and a route between two replicas. `node` must outlive the
/// client.
pub(crate) fn rpc(node: &NodeInProcess) -> (Arc<PeerRpc>, Route) {
    let mut consensus = node.attach(Role::Consensus);
    let peer = consensus.sender(Role::Gateway, Channel::Peer);
    let peer = Outbox::for_sender(&peer, || {});
    let route = Route { cluster: RandomId(1), group: FIRST_DATA_GROUP, from: ReplicaId(1), to: ReplicaId(2) };
    let limit = CommandLimit::new(1 << 20, 1 << 20);
    (PeerRpc::new(peer.clone(), peer, limit), route)
}

/// Returns the hello of a node at `addr` that does not belong to a cluster.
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

/// Returns the vote held by the leader of `term`.
pub(crate) fn leaders_vote(term: u64, leader: ReplicaId) -> Vote {
    Vote { term, voted_for: Some(leader), committed: true }
}

/// Returns the state that the follower's storaged has recovered for a group.
pub(crate) fn state(group: GroupId) -> ReplicaState {
    let locations: BTreeMap<ReplicaId, ReplicaLocation> = formed()
        .members
        .into_iter()
        .map(|member| {
            let location = ReplicaLocation {
                node: member.id,
                name: member.info.name,
                addr: member.info.addr,
                rest_addr: member.info.rest_addr,
            };
            (InitialCluster::replica(group, member.id), location)
        })
        .collect();
    let membership = Membership::from_voters(locations);
    let first = LogPosition { term: 1, index: 0 };
    let applied = SnapshotMeta { last_applied: Some(END), membership: Some((first, encode(&membership).into())) };
    let vote = leaders_vote(END.term, InitialCluster::replica(group, LEADER));
    let operation = OperationId { generation: RandomId(1), position: 1 };
    ReplicaState {
        group,
        replica: InitialCluster::replica(group, ME),
        range: KeyRange::full(),
        vote: Some((vote, operation)),
        purged: Some(END),
        last: Some(END),
        committed: Some(END),
        applied: applied.clone(),
        persisted: applied,
    }
}

/// Returns the response of a mock storaged that has the given state and completes every request immediately.
pub(crate) fn mock_response(state: &ReplicaState, request: &StorageRequest) -> StorageResponse {
    match request {
        StorageRequest::CurrentSnapshot { .. } => {
            let persisted = &state.persisted;
            let has_snapshot = persisted.last_applied.is_some();
            StorageResponse::MaybeSnapshot(has_snapshot.then(|| persisted.clone()))
        }
        StorageRequest::Apply { upto, .. } => StorageResponse::Applied {
            applied: *upto,
            outcomes: Vec::new(),
            holds: HoldStatus { level: LEVEL, ..HoldStatus::default() },
        },
        _ => StorageResponse::Done,
    }
}

/// The state of the follower's mock storaged.
#[derive(Default)]
pub(crate) struct MockStoraged {
    /// All received requests, in order.
    pub(crate) requests: Vec<StorageRequest>,
    /// All entries that were appended.
    pub(crate) log: Vec<LogEntry>,
    /// While set, responses to the requests that match this predicate are withheld.
    pub(crate) withhold: Option<fn(&StorageRequest) -> bool>,
}

/// A running follower of the data group, whose election timeout is longer than any test.
pub(crate) struct Follower {
    pub(crate) replica: Replica,
    pub(crate) storaged: Arc<Mutex<MockStoraged>>,
    outbox: Arc<Outbox>,
    to_peers: Sender,
    at_gateway: Receiver,
    _node: NodeInProcess,
}

impl Follower {
    /// Starts a follower. The Raft core has not run yet when this returns.
    pub(crate) async fn start() -> Follower {
        Follower::start_from(state(FIRST_DATA_GROUP)).await
    }

    /// Starts a follower from the given state.
    pub(crate) async fn start_from(state: ReplicaState) -> Follower {
        Follower::start_with(state, |_| {}).await
    }

    /// Like [`Follower::start_from`], but lets `change` modify the start parameters.
    pub(crate) async fn start_with(state: ReplicaState, change: impl FnOnce(&mut Start)) -> Follower {
        let node = NodeInProcess::small("{}");
        let mut consensus = node.attach(Role::Consensus);
        let mut storage = node.attach(Role::Storage);
        let mut gateway = node.attach(Role::Gateway);
        let to_storage = consensus.sender(Role::Storage, Channel::Log(0));
        let at_storage = storage.receiver(Role::Consensus, Channel::Log(0));
        let link = LogLink::new(to_storage, Arc::default());
        let to_peers = consensus.sender(Role::Gateway, Channel::Peer);
        let outbox = Outbox::for_sender(&to_peers, || {});
        let to_client = consensus.sender(Role::Gateway, Channel::Client);
        let replies = GatewayReplies::new([Outbox::for_sender(&to_client, || {})]);
        let limit = CommandLimit::new(1 << 20, 1 << 20);
        let rpc = PeerRpc::new(outbox.clone(), outbox.clone(), limit);
        let storaged: Arc<Mutex<MockStoraged>> = Arc::default();
        rt::spawn(serve(link.clone(), at_storage, state.clone(), storaged.clone()));
        let mut config = Config::default();
        config.cluster.election_timeout_min_ms = 1_800_000;
        config.cluster.election_timeout_max_ms = 3_600_000;
        let mut start = Start {
            takeover: None,
            group: FIRST_DATA_GROUP,
            replica: state.replica,
            parent: None,
            range: KeyRange::full(),
            me: ME,
            formed: formed(),
            etcd: None,
            is_initial_member: true,
            recovers: false,
            founder: false,
            generation: link.generation(),
            state: Some(state),
            is_state_trusted: true,
            config,
            tail_cache: TailCache::new(8 << 20),
            link,
            rpc,
        };
        change(&mut start);
        let started = start_replica(start).await.expect("the replica should start");
        let clock = Arc::new(HybridClock::new(500, 0));
        Follower {
            replica: Replica::new(started, replies, clock, Pacer::default(), ME, Some(Rules::default())),
            storaged,
            outbox,
            to_peers,
            at_gateway: gateway.receiver(Role::Consensus, Channel::Peer),
            _node: node,
        }
    }

    /// Waits until Raft reports a leader.
    pub(crate) async fn wait_for_leader(&self) {
        let raft = self.replica.raft();
        raft.wait_for(|status| status.leader.is_some()).await;
    }

    /// Lets the follower's tasks run, then drains the requests that they have sent to peers.
    pub(crate) async fn sent_requests(&mut self) -> Vec<Request> {
        self.sent_calls().await.into_iter().map(|(.., request)| request).collect()
    }

    /// Like [`Follower::sent_requests`], but includes the route and call id that a response needs.
    pub(crate) async fn sent_calls(&mut self) -> Vec<(Route, u64, Request)> {
        for _ in 0..100 {
            tokio::task::yield_now().await;
        }
        let intact = "the ring should be intact";
        self.outbox.flush(&mut self.to_peers).expect(intact);
        let mut requests = Vec::new();
        while let Some((message, end)) = self.at_gateway.try_recv::<PeerOut>().expect(intact) {
            self.at_gateway.release(end);
            let PeerOut::Frame { frame, .. } = message;
            if let Ok(Frame::Request { route, call, request }) = decode(&frame) {
                requests.push((route, call, request));
            }
        }
        requests
    }
}

async fn serve(link: Arc<LogLink>, mut receiver: Receiver, state: ReplicaState, storaged: Arc<Mutex<MockStoraged>>) {
    let mut transfer = None;
    let mut responses: Vec<(u64, StorageRequest, StorageResponse)> = Vec::new();
    loop {
        let intact = "the ring should be intact";
        while let Some((message, end)) = receiver.try_recv::<ToStorage>().expect(intact) {
            receiver.release(end);
            match message {
                ToStorage::Append { entries, .. } => storaged.lock().log.extend(entries),
                ToStorage::Request { request, body } => {
                    let reply = match &body {
                        StorageRequest::ReadLog { from, to, .. } => {
                            let mut entries = storaged.lock().log.clone();
                            entries.retain(|entry| (*from..*to).contains(&entry.position.index));
                            StorageResponse::Log { entries }
                        }
                        _ => install(&mut transfer, &body).unwrap_or_else(|| mock_response(&state, &body)),
                    };
                    storaged.lock().requests.push(body.clone());
                    responses.push((request, body, reply));
                }
                _ => {}
            }
        }
        let withhold = storaged.lock().withhold;
        let held = |body: &StorageRequest| withhold.is_some_and(|withhold| withhold(body));
        for (request, _, body) in responses.extract_if(.., |(_, body, _)| !held(body)) {
            link.receive(FromStorage::Response { request, body });
        }
        link.progress().expect(intact);
        tokio::task::yield_now().await;
    }
}

/// Handles a snapshot installation request, allowing one transfer at a time. Returns `None` for other requests.
fn install(transfer: &mut Option<RandomId>, request: &StorageRequest) -> Option<StorageResponse> {
    match request {
        StorageRequest::BeginInstall { install, .. } => {
            *transfer = Some(*install);
            Some(StorageResponse::Done)
        }
        StorageRequest::InstallChunk { install, .. } | StorageRequest::FinishInstall { install, .. }
            if *transfer != Some(*install) =>
        {
            Some(StorageResponse::Failed { message: format!("transfer {install} was not started") })
        }
        StorageRequest::FinishInstall { meta, .. } => {
            *transfer = None;
            Some(StorageResponse::Snapshot(meta.clone()))
        }
        _ => None,
    }
}
