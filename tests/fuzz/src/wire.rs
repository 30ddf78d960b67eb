//! Fuzzes the messages between daemons. Arbitrary bytes must yield a message that round-trips or an error.

use super::stream;
use bytes::Bytes;
use mareedb_gatewayd::service::backup::partitions::Progress;
use mareedb_ipc::wire::gateway::{AdminRequest, Deadline, DiskTime, FromConsensus, Target, ToConsensus, WriteSteps};
use mareedb_ipc::wire::peer::{DownReason, PeerIn, PeerOut};
use mareedb_ipc::wire::read::{Read, ReadCall, ReadReply};
use mareedb_ipc::wire::stable::command::{Cause, Command, Election, Item, OpResult, Outcome, Rules, TxnResult};
use mareedb_ipc::wire::stable::forwarded::ConsensusError;
use mareedb_ipc::wire::stable::forwarded::{Query, ReadError, ReadRequest, ReadResponse};
use mareedb_ipc::wire::stable::hello::{NodeIdentity, Reason};
use mareedb_ipc::wire::stable::hello::{PEER_PROTOCOL, PeerHello};
use mareedb_ipc::wire::stable::log::{EntryBody, KeyRange, LogEntry, NodeRecord, SnapshotChunk, SnapshotMeta};
use mareedb_ipc::wire::stable::members::{Job, JobKind, MembersAction, MembersRequest};
use mareedb_ipc::wire::stable::tamperlock::{
    Difference, Head, IntegrityStatus, OperatorOrder, Quarantine, QuarantineCause, RebuildOrder, Rebuilt, SealMark,
};
use mareedb_ipc::wire::storage::{FromStorage, ReplicaState, StorageRequest, StorageResponse, ToStorage};
use mareedb_ipc::wire::tamperlock::{
    ChainCall, ChainError, ChainQuery, ChainQueryResponse, ChainState, ChainStatus, ChainView, IntegrityChange,
    Mismatch,
};
use mareedb_ipc::wire::view::{ClusterView, Forming, GroupView, LocalReplica, MemberView};
use mareedb_ipc::wire::{
    FIRST_DATA_GROUP, LogPosition, NodeId, OperationId, RandomId, ReplicaId, Revision, Vote, decode, encode,
};
use std::fmt::Debug;

fn check_round_trip<T: serde::Serialize + serde::de::DeserializeOwned + PartialEq + Debug>(bytes: &[u8]) {
    if let Ok(message) = decode::<T>(bytes) {
        assert_eq!(decode::<T>(&encode(&message)).ok(), Some(message));
    }
}

/// Checks that a backup resumed from client-supplied parts and cursor terminates, and produces only decodable cursors.
fn backup_progress(bytes: &[u8]) {
    let Ok((parts, mut cursor)) = decode::<(Bytes, Bytes)>(bytes) else {
        return;
    };
    if Progress::decode(&parts, &cursor).is_none() {
        return;
    }
    while let Some(next) = Progress::decode(&parts, &cursor).expect("a returned cursor should decode").advance(None) {
        cursor = next;
    }
}

/// Runs the target. The first byte selects the message type.
pub fn run(bytes: &[u8]) {
    let Some((selector, bytes)) = bytes.split_first() else {
        return;
    };
    match selector % 11 {
        0 => check_round_trip::<ToStorage>(bytes),
        1 => check_round_trip::<FromStorage>(bytes),
        2 => check_round_trip::<ToConsensus>(bytes),
        3 => check_round_trip::<FromConsensus>(bytes),
        4 => check_round_trip::<PeerIn>(bytes),
        5 => check_round_trip::<PeerOut>(bytes),
        6 => check_round_trip::<ReadCall>(bytes),
        7 => check_round_trip::<ReadReply>(bytes),
        8 => check_round_trip::<Command>(bytes),
        9 => check_round_trip::<Outcome>(bytes),
        _ => backup_progress(bytes),
    }
}

/// Returns a membership change request, as forwarded by gateways.
pub(crate) fn members_request() -> MembersRequest {
    MembersRequest {
        by: String::new(),
        wait_ms: 3_000,
        action: MembersAction::Add { addr: "a:4".into(), replaces: "n3".into(), reads_only: false },
    }
}

/// Returns a membership change that is in progress.
pub(crate) fn job() -> Job {
    Job {
        kind: JobKind::Add,
        node: 4,
        name: "n4".into(),
        addr: "a:4".into(),
        waits_for: String::new(),
        done_bytes: 1,
        total_bytes: 2,
    }
}

pub(crate) fn identity(name: &str) -> NodeIdentity {
    NodeIdentity {
        name: name.into(),
        id: Some(NodeId(1)),
        incarnation: RandomId(7),
        cluster: Some(RandomId(9)),
        addr: "10.0.0.1:7001".into(),
        rest_addr: "10.0.0.1:8080".into(),
        version: "0.1.0".into(),
    }
}

pub(crate) fn hello() -> PeerHello {
    PeerHello { protocol: PEER_PROTOCOL, start: RandomId(3), identity: identity("node1"), expected: Some(NodeId(2)) }
}

fn item() -> Item {
    Item {
        key: Bytes::from_static(b"a"),
        value: Bytes::from_static(b"value"),
        create_revision: Revision(1),
        mod_revision: Revision(2),
        version: 2,
        expiry: Some(Box::default()),
        by: String::new(),
    }
}

pub(crate) fn read_response() -> ReadResponse {
    let election = Election { term: 2, node: NodeId(1), cause: Cause::Refused(NodeId(2)) };
    ReadResponse {
        items: vec![item()],
        elections: vec![(Revision(9), election)],
        more: true,
        revision: Revision(9),
        applied_index: 4,
    }
}

pub(crate) const HEAD: Head = Head { size: 300, root: [7; 32] };
const SEAL: SealMark = SealMark { size: 300, revision: Revision(9), previous: 2 };
pub(crate) const ORDER: OperatorOrder = OperatorOrder::Rebuild(RebuildOrder { from: Some(NodeId(2)) });

/// Returns the integrity status of a replica that is quarantined for the second time.
pub(crate) fn integrity_status() -> IntegrityStatus {
    let quarantine = |cause| Quarantine { cause, since_unix_ms: 5, order: Some(RebuildOrder { from: None }) };
    IntegrityStatus {
        has_peers: true,
        is_unconfirmed: true,
        version: "0.2.0".into(),
        version_since: 1,
        seal: Some(HEAD),
        quarantine: Some(quarantine(QuarantineCause::Outvoted(Difference::Seal(SEAL)))),
        rebuilt: Some(Rebuilt {
            quarantine: quarantine(QuarantineCause::Damaged("file".into())),
            unix_ms: 6,
            from: Some(NodeId(2)),
            suspect: 1,
        }),
    }
}

pub(crate) fn mismatch() -> Mismatch {
    Mismatch {
        difference: Difference::Chain { leaf: 3, index: 5, revision: Some(Revision(9)) },
        nodes: vec![NodeId(1)],
        has_majority: true,
    }
}

/// Encodes messages of one type as seeds, each prefixed with the selector byte.
fn seeds_for<T: serde::Serialize>(selector: u8, messages: &[T]) -> Vec<Vec<u8>> {
    let to_seed = |message| [vec![selector], stream(std::slice::from_ref(message))].concat();
    messages.iter().map(to_seed).collect()
}

fn chain_seeds() -> Vec<Vec<u8>> {
    let (group, call) = (FIRST_DATA_GROUP, 1);
    let chain = Some(ChainState { first_index: 2, since: Revision(1), head: HEAD, oldest_leaf: 256, seal: Some(SEAL) });
    let requests = [
        StorageRequest::Chain { group, query: ChainQuery::Inclusion { leaf: 2, size: 9 } },
        StorageRequest::ChangeIntegrity { group, tree: 1, change: IntegrityChange::Order(ORDER) },
    ];
    let responses = [
        StorageResponse::ChainStatus(Box::new(ChainStatus {
            tree: 1,
            chain,
            is_sealing: true,
            lacks_space: true,
            integrity: integrity_status(),
        })),
        StorageResponse::Chain(Ok(ChainQueryResponse::Consistency { from: HEAD, to: HEAD, path: vec![HEAD.root] })),
    ];
    let request = ChainCall::Order { node: NodeId(1), order: ORDER };
    let from_consensus = [
        FromConsensus::Chain { call, result: Err(ChainError::Pruned { oldest: 256 }) },
        FromConsensus::Chains(vec![ChainView { group, chain, replicas: Vec::new(), mismatch: Some(mismatch()) }]),
    ];
    [
        seeds_for(0, &requests.map(|body| ToStorage::Request { request: 1, body })),
        seeds_for(1, &responses.map(|body| FromStorage::Response { request: 1, body })),
        seeds_for(2, &[ToConsensus::Chain { call, group, request }]),
        seeds_for(3, &from_consensus),
        seeds_for(8, &[Command::Seal]),
        seeds_for(9, &[Outcome::Sealed { size: 300 }]),
    ]
    .concat()
}

pub fn seeds() -> Vec<Vec<u8>> {
    let group = FIRST_DATA_GROUP;
    let at = LogPosition { term: 1, index: 2 };
    let meta = SnapshotMeta { last_applied: Some(at), membership: Some((at, Bytes::from_static(b"m"))) };
    let replica = ReplicaId(1);
    let range = KeyRange::full();
    let vote = Vote { term: 1, voted_for: Some(replica), committed: true };
    let entries = vec![
        LogEntry { position: at, body: EntryBody::Normal(Bytes::from_static(b"command")) },
        LogEntry { position: at, body: EntryBody::Blank },
    ];
    let chunk = SnapshotChunk {
        entries: vec![(Bytes::from_static(b"dk"), Bytes::from_static(b"v"))],
        next: Some(Bytes::from_static(b"dl")),
    };
    let query = Query::Range {
        start: Bytes::from_static(b"a"),
        end: Bytes::from_static(b"b"),
        limit: 10,
        max_bytes: 1000,
        revision: Some(Revision(5)),
        keys_only: true,
    };
    let read = ReadRequest { group, epoch: 1, min_index: 3, query };
    let request = |body| ToStorage::Request { request: 1, body };
    let install = RandomId(5);
    let to_storage = [
        ToStorage::Hello { attachment: 1, number: 2 },
        ToStorage::CreateReplica { group, replica, range: range.clone() },
        ToStorage::SaveVote { group, vote },
        ToStorage::Append { group, entries: entries.clone() },
        ToStorage::Truncate { group, last: Some(at) },
        ToStorage::SaveNodeRecord { record: NodeRecord { name: "identity".into(), value: Bytes::from_static(b"v") } },
        request(StorageRequest::Apply { group, results_from: 1, upto: at }),
        request(StorageRequest::InstallChunk { install, number: 0, chunk: chunk.clone() }),
        request(StorageRequest::FinishInstall { group, install, meta: meta.clone() }),
    ];
    let state = ReplicaState {
        group,
        replica,
        range: range.clone(),
        vote: Some((vote, OperationId { generation: install, position: 64 })),
        purged: None,
        last: Some(at),
        committed: Some(at),
        applied: meta.clone(),
        persisted: meta.clone(),
    };
    let response = |body| FromStorage::Response { request: 1, body };
    let from_storage = [
        FromStorage::Recovered {
            attachment: 1,
            number: 1,
            generation: install,
            replicas: vec![state],
            records: Vec::new(),
            dropped: Vec::new(),
        },
        response(StorageResponse::Log { entries }),
        response(StorageResponse::Applied {
            applied: at,
            outcomes: vec![(2, Bytes::from_static(b"\0"))],
            holds: Default::default(),
        }),
        response(StorageResponse::Chunk(chunk)),
        response(StorageResponse::Opened { snapshot: install, meta }),
    ];
    let to_consensus = [
        ToConsensus::Propose { call: 1, group, command: Bytes::from_static(b"c"), deadline: Deadline(3) },
        ToConsensus::Admin { call: 2, request: AdminRequest::TransferLeadership { to: Some(NodeId(2)) } },
        ToConsensus::Members { call: 3, request: members_request() },
    ];
    let view = ClusterView {
        me: identity("node1"),
        bft: None,
        ready: true,
        forming: Some(Forming { message: "m".into(), awaited: vec!["n2".into()] }),
        blocked: Some(Reason { code: "CODE".into(), message: "why".into() }),
        members: vec![MemberView {
            zone: None,
            id: NodeId(1),
            name: "n1".into(),
            addr: "a:1".into(),
            rest_addr: "a:2".into(),
            etcd_url: "http://a:3".into(),
            version: "0".into(),
            known_level: Some(4),
            voter: true,
            reads_only: false,
            joining: true,
            leaving: false,
            draining: false,
            online: true,
            disk_stalled: false,
            clock_ahead: false,
            clock_offset_s: Some(-2),
            slow_round_trip_ms: None,
            last_contact_ms: Some(1),
            lag_ms: None,
        }],
        partition_settings: Default::default(),
        other_settings: Vec::new(),
        groups: vec![GroupView {
            id: group,
            partition: None,
            range,
            replicas: vec![(replica, NodeId(1), true)],
            leader: Some(NodeId(1)),
            quorum_ok: true,
            term: 3,
            local: Some(LocalReplica {
                replica,
                role: "leader".into(),
                durable: Some(at),
                committed: None,
                applied: Some(at),
                shard: 1,
            }),
        }],
        stalls: Default::default(),
        waiting: vec![("n4".into(), "a:4".into())],
        moved: Vec::new(),
        obstacles: Vec::new(),
        is_missing_data: false,
        quarantine: Some("why".into()),
        has_metadata: true,
        can_finalize: true,
        level: 3,
        licence: String::new(),
        access: None,
        announced: Vec::new(),
    };
    let from_consensus = [
        FromConsensus::View(Box::new(view)),
        FromConsensus::Members { call: 3, reply: Ok(vec![job()]) },
        FromConsensus::Proposed {
            call: 1,
            result: Err(ConsensusError::NotLeader { leader: Some(NodeId(2)) }),
            steps: None,
        },
        FromConsensus::Proposed {
            call: 1,
            result: Ok(Bytes::from_static(b"\0")),
            steps: Some(WriteSteps {
                order_us: 1,
                quorum_us: 2,
                apply_us: 3,
                disks: vec![DiskTime { node: NodeId(1), took_us: 2 }],
            }),
        },
        FromConsensus::Targets {
            me: Box::new(identity("node1")),
            targets: vec![Target { addr: "a:1".into(), node: Some(NodeId(2)), member: None }],
            recovered_from: vec![RandomId(3)],
            keyring: Box::default(),
        },
    ];
    let peer_in = [
        PeerIn::Frame { from: Box::new(hello()), frame: Bytes::from_static(b"f") },
        PeerIn::Down { addr: "a:1".into(), reason: DownReason::Refused },
    ];
    let peer_out = [PeerOut::Frame { addr: "a:1".into(), is_public: true, frame: Bytes::from_static(b"f") }];
    let read_call = [ReadCall { call: 1, wait_ms: 10, awaits_revision: true, read: Read::Keys(read) }];
    let read_reply = [
        ReadReply::Keys { call: 1, result: Ok(read_response()) },
        ReadReply::Keys { call: 1, result: Err(ReadError::Storage("disk".into())) },
    ];
    let commands = [Command::Lead { node: NodeId(1), cause: Cause::Silence(NodeId(2)), rules: Rules::default() }];
    let outcomes = [Outcome::Done(TxnResult {
        succeeded: true,
        revision: Revision(4),
        results: vec![
            OpResult::Put,
            OpResult::Get { item: Some(item()) },
            OpResult::Range { items: vec![item()], more: true },
        ],
    })];
    [
        seeds_for(0, &to_storage),
        seeds_for(1, &from_storage),
        seeds_for(2, &to_consensus),
        seeds_for(3, &from_consensus),
        seeds_for(4, &peer_in),
        seeds_for(5, &peer_out),
        seeds_for(6, &read_call),
        seeds_for(7, &read_reply),
        seeds_for(8, &commands),
        seeds_for(9, &outcomes),
        // Two parts, and a cursor in the second.
        seeds_for(
            10,
            &[(
                Bytes::from_static(b"\x02\x01\x02\x01\x08\x05\0\x07\x02\x01\x01\x08\x05\0\x07"),
                Bytes::from_static(b"\x01\0\0"),
            )],
        ),
        chain_seeds(),
    ]
    .concat()
}
