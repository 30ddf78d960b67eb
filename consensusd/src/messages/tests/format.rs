//! Tests the exact encoding of peer messages and of the records that bootstrap stores. Unless a release is noted, the
//! encoding has been the same since commit 5eb6252.

use crate::bootstrap::{Identity, Message};
use crate::members::{InitialCluster, Member, NodeInfo};
use crate::messages::node_report::{NodePlacement, NodeProgress, NodeReport, Wait};
use crate::messages::raft::{
    AppendError, AppendRequest, AppendResponse, Body, Entry, Membership, ReplicaLocation, TransferError, VoteRequest,
    VoteResponse,
};
use crate::messages::tamperlock::{ChainReport, ChainRequest, ChainResponse};
use crate::messages::ticket::{Delivery, Grant, TicketRequest};
use crate::rpc::clock_offsets::ClockEcho;
use crate::rpc::frame::{Frame, LeaderReport, Request, Response, Route};
use bytes::Bytes;
use mareedb_ipc::testing::hex;
use mareedb_ipc::wire::stable::hello::Reason;
use mareedb_ipc::wire::stable::log::{SnapshotChunk, SnapshotMeta};
use mareedb_ipc::wire::stable::members::Obstacles;
use mareedb_ipc::wire::stable::stage::Stage;
use mareedb_ipc::wire::stable::tamperlock::{
    Difference, Head, IntegrityStatus, OperatorOrder, Quarantine, QuarantineCause, RebuildOrder, Rebuilt, SealMark,
    SignedHead,
};
use mareedb_ipc::wire::stable::two_phase::TxnId;
use mareedb_ipc::wire::tamperlock::{Cosigned, Healing, Mismatch, Signer};
use mareedb_ipc::wire::{GroupId, LogPosition, NodeId, RandomId, ReplicaId, Revision, Vote, decode, encode};
use proptest::prelude::*;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;

const AT: LogPosition = LogPosition { term: 2, index: 9 };
const LAST: Option<LogPosition> = Some(AT);
const VOTE: Vote = Vote { term: 2, voted_for: Some(ReplicaId(7)), committed: true };

/// Asserts that each value encodes to the given bytes and decodes from them.
fn assert_encodings<T: Serialize + for<'a> Deserialize<'a> + Debug>(all: Vec<(T, &str)>) {
    for (message, bytes) in all {
        let bytes = hex(bytes);
        assert_eq!(encode(&message), bytes, "{message:?}");
        let read: T = decode(&bytes).expect("the encoded value should decode");
        assert_eq!(format!("{read:?}"), format!("{message:?}"));
    }
}

fn letter(letter: &'static str) -> Bytes {
    Bytes::from_static(letter.as_bytes())
}

fn append(entries: Vec<Entry>) -> AppendRequest {
    AppendRequest { vote: VOTE, previous: LAST, entries, committed: None }
}

fn signed_head() -> (SignedHead, String) {
    let signed = SignedHead { head: Head { size: 5, root: [0xaa; 32] }, signature: letter("s") };
    (signed, format!("05 {} 0173", "aa".repeat(32)))
}

/// Added in format level 2.
#[test]
fn requests_and_responses_about_chains() {
    let (snapshot, from) = (RandomId(7), Some(NodeId(2)));
    let cursor = letter("c");
    let countersign = ChainRequest::Countersign {
        group: GroupId(2),
        signed: Cosigned {
            head: Head { size: 5, root: [0; 32] },
            signers: vec![Signer { node: NodeId(2), public_key: letter("k"), signature: Some(letter("s")) }],
        },
    };
    let requests = [
        (ChainRequest::Root { size: 5 }, "09 00 05"),
        (ChainRequest::OpenSnapshot, "09 01"),
        (ChainRequest::ReadSnapshot { snapshot, cursor }, "09 02 07 0163"),
        (ChainRequest::CloseSnapshot { snapshot }, "09 03 07"),
        (ChainRequest::Order(OperatorOrder::Rebuild(RebuildOrder { from })), "09 04 00 01 02"),
        (ChainRequest::Order(OperatorOrder::Release), "09 04 01"),
        (countersign, &*format!("09 05 02 05 {} 01 02 016b 01 0173", "00".repeat(32))),
    ];
    assert_encodings(requests.map(|(it, bytes)| (Request::Chain(it), bytes)).into());
    let (signed, signed_bytes) = signed_head();
    let root = ChainResponse::Root { signed, is_unconfirmed: true };
    let meta = SnapshotMeta { last_applied: LAST, membership: None };
    let size = 5;
    let responses = [
        (root, &*format!("0a 00 {signed_bytes} 01")),
        (ChainResponse::Pruned, "0a 01"),
        (ChainResponse::Opened { snapshot, meta, size }, "0a 02 07 010209 00 05"),
        (ChainResponse::Chunk(SnapshotChunk::default()), "0a 03 00 00"),
        (ChainResponse::Done, "0a 04"),
        (ChainResponse::Countersigned(letter("s")), "0a 05 0173"),
    ];
    assert_encodings(responses.map(|(it, bytes)| (Response::Chain(it), bytes)).into());
    assert_encodings(vec![(Frame::Chain(letter("r")), "08 0172")]);
}

/// Added in format level 2. The integrity status is also stored in the manifest.
#[test]
fn chain_reports() {
    let (signed, signed_bytes) = signed_head();
    let in_chain = Difference::Chain { leaf: 3, index: 4, revision: Some(Revision(6)) };
    let at_seal = Difference::Seal(SealMark { size: 5, revision: Revision(6), previous: 1 });
    assert_encodings(vec![
        (QuarantineCause::Damaged("f".into()), "00 0166"),
        (QuarantineCause::Outvoted(in_chain), "01 00 03 04 0106"),
        (QuarantineCause::Outvoted(at_seal), "01 01 05 06 01"),
    ]);
    // Release 0.4 reads the later causes as damage.
    for (cause, text) in [
        (QuarantineCause::Discarded, "its outdated data was discarded to make room for a snapshot"),
        (QuarantineCause::Forked, "it has committed entries that the other replicas lack"),
    ] {
        assert_eq!(encode(&cause), encode(&(0_u8, text)));
        assert_eq!(decode::<QuarantineCause>(&encode(&cause)).unwrap(), cause);
    }
    let from = NodeId(2);
    assert_encodings(vec![(Healing::Waiting("w".into()), "01 0177"), (Healing::NeedsOperator("o".into()), "02 016f")]);
    let quarantine =
        Quarantine { cause: QuarantineCause::Ordered, since_unix_ms: 8, order: Some(RebuildOrder { from: None }) };
    let report = ChainReport {
        group: GroupId(1),
        voters: vec![from],
        head: Some(signed),
        seal: None,
        is_sealing: true,
        integrity: IntegrityStatus {
            quarantine: Some(quarantine.clone()),
            rebuilt: Some(Rebuilt { quarantine, unix_ms: 9, from: Some(from), suspect: 3 }),
            ..IntegrityStatus::default()
        },
        healing: Some(Healing::Copying { from, bytes: 7 }),
        mismatch: Some(Mismatch { difference: at_seal, nodes: vec![from], has_majority: true }),
    };
    let integrity = "00 00 00 00 00  01 02 08 0100  01 02 08 0100 09 0102 03";
    let bytes = format!("01 0102 01 {signed_bytes} 00 01 {integrity} 01 00 02 07  01 01050601 0102 01");
    let later = [hex(&bytes), vec![1, 2]].concat();
    assert_eq!(ChainReport::decode(&later).unwrap(), report);
    assert_encodings(vec![(report, &bytes)]);
}

#[test]
fn reports_and_requests_about_partitions() {
    use crate::messages::partition_report::{
        EtcdLimits, EtcdSettings, PartitionReport, PartitionReports, ReportedReplica, Survivor, UnrecordedSplit,
    };
    use mareedb_ipc::wire::partition::PartitionSettings;
    use mareedb_ipc::wire::stable::partition::SplitRejection;

    let report = PartitionReport {
        group: GroupId(2),
        term: 3,
        since: AT,
        is_committed: true,
        voters: vec![vec![ReplicaId(7)]],
        replicas: vec![ReportedReplica { id: ReplicaId(7), node: NodeId(1), is_caught_up: true }],
        bytes: 300,
        last_split: Some((GroupId(4), Some(SplitRejection::OnExpiry))),
        is_splitting: false,
        is_sweeping: true,
        middle: Some(letter("m")),
        committed: 9,
        is_asleep: true,
    };
    let reports = PartitionReports {
        run: 5,
        settings: PartitionSettings { spread: Some(3), split_bytes: 6 },
        lags: vec![(NodeId(2), 8)],
        partitions: vec![report],
        behind: vec![GroupId(5)],
        etcd: None,
        survivors: Vec::new(),
        unrecorded: Vec::new(),
        copies: Vec::new(),
    };
    let bytes = hex("05 0103 06 010208 01  02 03 0209 01 010107 01070101 ac02 01040102 00 01 01016d 09 01  0105");
    assert_eq!(reports.encode(), bytes);
    assert_eq!(PartitionReports::decode(&bytes).unwrap(), reports);
    let etcd = Some(EtcdSettings { url: "u".into(), limits: EtcdLimits { quota_bytes: 7, history_ms: 8 } });
    let (reports, bytes) = (PartitionReports { etcd, ..reports }, [&bytes[..], &hex("01 0175 07 08")].concat());
    assert_eq!(reports.encode(), bytes);
    assert_eq!(PartitionReports::decode(&bytes).unwrap(), reports);
    let survivors = vec![Survivor {
        group: GroupId(2),
        replica: ReplicaId(3),
        last: Some(AT),
        is_intact: true,
        voters: vec![vec![NodeId(4)]],
        clock: Some(mareedb_ipc::wire::Revision(5)),
        parts: Vec::new(),
        has_more_parts: false,
    }];
    let (reports, bytes) =
        (PartitionReports { survivors, ..reports }, [bytes, hex("01 02 03 010209 01 010104 0105 00 00")].concat());
    assert_eq!(reports.encode(), bytes);
    let unrecorded =
        vec![UnrecordedSplit { parent: GroupId(2), child: GroupId(4), at: letter("m"), is_cloneable: true }];
    let (reports, bytes) = (PartitionReports { unrecorded, ..reports }, [bytes, hex("01 02 04 016d 01")].concat());
    assert_eq!(reports.encode(), bytes);
    let copies = vec![(ReplicaId(3), 9)];
    let (reports, bytes) = (PartitionReports { copies, ..reports }, [bytes, hex("01 03 09")].concat());
    assert_eq!(reports.encode(), bytes);
    let later = [&bytes[..], b"more"].concat();
    assert_eq!(PartitionReports::decode(&later).unwrap(), reports);
    assert_encodings(vec![(Frame::PartitionReports(letter("l")), "0d 016c")]);
    let id = TxnId(RandomId(9));
    assert_encodings(vec![(Frame::KeepHold { group: GroupId(2), id }, "0e 02 09")]);
    assert_encodings(vec![(Request::Members { since: AT, to: None }, "0b 0209 00")]);
    let (group, at) = (mareedb_ipc::wire::GroupId(2), mareedb_ipc::wire::Revision);
    let request = TicketRequest { above: at(5), time: at(6), clocks: [(group, at(4))].into() };
    assert_encodings(vec![(Request::Ticket { request, term: Some(7) }, "0c 05 06 01 02 04 01 07")]);
    let grant = Grant { ticket: at(5), deliveries: [(group, Delivery { decisions: Vec::new(), last: at(3) })].into() };
    assert_encodings(vec![(Response::Ticket(grant), "0c 05 01 02 00 03")]);
}

#[test]
fn frames() {
    let route = Route { cluster: RandomId(300), group: GroupId(1), from: ReplicaId(2), to: ReplicaId(3) };
    let echo = Some(ClockEcho { wall_ms: 4, age_ms: 5 });
    let report = NodeReport {
        public_key: letter("k"),
        known_level: 1,
        saved_level: 1,
        first_level: 1,
        newest_node: Some(NodeId(4)),
        free_bytes: 5,
        is_draining: true,
        is_bft: false,
        placement: NodePlacement::default(),
        partitions_max: None,
        obstacles: Obstacles::default(),
        progress: None,
    };
    let placed =
        NodeReport { placement: NodePlacement { zone: Some("z".into()), is_evacuating: true }, ..report.clone() };
    assert_eq!(placed.encode(), [&report.encode()[..], &hex("01 017a 01")].concat());
    assert_eq!(NodeReport::decode(&placed.encode()).unwrap(), placed);
    let obstacles = Obstacles { lacks_space: vec![GroupId(1)], abstains: vec![GroupId(2)], awaited: vec![NodeId(3)] };
    let hindered = NodeReport { obstacles, ..report.clone() };
    assert_eq!(hindered.encode(), [&report.encode()[..], &hex("00 00 00 0101 0102 0103 00")].concat());
    let waits = [Stage::Ticket, Stage::Commit, Stage::Apply].map(|stage| Wait {
        group: GroupId(4),
        stage,
        ms: 5,
        recent_ms: 6,
    });
    let (heard, reached) = (vec![NodeId(7), NodeId(8)], vec![NodeId(7)]);
    let progress = Some(NodeProgress { waits: waits.into(), heard, reached, is_on_probation: true });
    let waiting = NodeReport { progress, ..report.clone() };
    let appended = hex("00 00 00 000000 01 03 04000506 04010506 04020506 020708 0107 01");
    assert_eq!(waiting.encode(), [&report.encode()[..], &appended].concat());
    assert_eq!(NodeReport::decode(&waiting.encode()).unwrap(), waiting);
    assert_encodings(vec![
        (Frame::Ping { run: 1, report: None }, "000100"),
        (Frame::Ping { run: 1, report: Some(LeaderReport { term: 2, lags: vec![(NodeId(3), 4)] }) }, "00010102010304"),
        (Frame::Bootstrap(letter("f")), "010166"),
        (
            Frame::Request { route, call: 9, request: Request::Append(append(Vec::new())) },
            "02ac020102030900020107010102090000",
        ),
        (Frame::Response { route, call: 9, response: Response::Accepted }, "03ac020102030904"),
        (Frame::DiskStalled, "04"),
        (Frame::Clock { wall_ms: 1, echo, ahead: true }, "050101040501"),
        (Frame::Limits { leadership: true, command_bytes: 300 }, "0601ac02"),
        // 0.2.0
        (Frame::Report(report.encode()), "070a016b0101010104050100"),
    ]);
    let limited = NodeReport { partitions_max: Some(300), ..report.clone() };
    assert_eq!(limited.encode(), [&report.encode()[..], &hex("00 00 01ac02 000000 00")].concat());
    let newer = [&limited.encode()[..], b"more"].concat();
    assert_eq!(NodeReport::decode(&newer).unwrap(), limited);
}

#[test]
fn requests() {
    let location = ReplicaLocation { node: NodeId(1), name: "n".into(), addr: "a".into(), rest_addr: "r".into() };
    let membership = Membership {
        voters: vec![BTreeSet::from([ReplicaId(7)]), BTreeSet::from([ReplicaId(8)])],
        locations: BTreeMap::from([(ReplicaId(7), location)]),
    };
    let entry = |body| append(vec![Entry { position: AT, body }]);
    let campaign = VoteRequest::campaign(3, ReplicaId(7), LAST);
    let chunk = SnapshotChunk { entries: vec![(letter("k"), letter("v"))], next: Some(letter("n")) };
    let meta = SnapshotMeta { last_applied: LAST, membership: Some((AT, letter("m"))) };
    assert_encodings(vec![
        (Request::Append(entry(Body::Blank)), "00020107010102090102090000"),
        (Request::Append(entry(Body::Command(letter("c")))), "000201070101020901020901016300"),
        (
            Request::Append(entry(Body::Membership(membership))),
            "0002010701010209010209020201070108010701016e0161017200",
        ),
        (Request::Stream { stream: 5, sequence: 6, request: append(Vec::new()) }, "010506020107010102090000"),
        (Request::Vote(campaign.clone()), "020301070001020900"),
        (Request::PreVote(campaign.clone()), "030301070001020900"),
        (Request::Transfer { from: VOTE, to: ReplicaId(8), last: LAST }, "040201070108010209"),
        (
            Request::Snapshot { install: RandomId(5), number: 6, chunk: chunk.clone(), finish: None },
            "05050601016b017601016e00",
        ),
        (
            Request::Snapshot {
                install: RandomId(5),
                number: 6,
                chunk: SnapshotChunk { next: None, ..chunk },
                finish: Some((VOTE, meta)),
            },
            "05050601016b0176000102010701010209010209016d",
        ),
        (Request::LeaderDown { leader: ReplicaId(7), term: 2 }, "060702"),
        (Request::FastVote(VoteRequest { ignore_lease: true, ..campaign }), "070301070001020901"),
        // 0.2.0
        (Request::Progress { stream: 5, sent: 6 }, "080506"),
    ]);
}

#[test]
fn responses() {
    let vote = VoteResponse { vote: VOTE, granted: true, last: LAST };
    assert_encodings(vec![
        (Response::Append(AppendResponse::Success), "0000"),
        (Response::Append(AppendResponse::PartialSuccess(LAST)), "0001010209"),
        (Response::Append(AppendResponse::Conflict), "0002"),
        (Response::Append(AppendResponse::HigherVote(VOTE)), "000302010701"),
        (Response::Stream(Ok(LAST)), "0100010209"),
        (Response::Stream(Err(AppendError::Conflict(AT))), "0101000209"),
        (Response::Stream(Err(AppendError::HigherVote(VOTE))), "01010102010701"),
        (Response::Vote(vote), "020201070101010209"),
        (Response::Transfer(Ok(())), "0300"),
        (
            Response::Transfer(Err(TransferError::VoteChanged { expected: VOTE, actual: VOTE })),
            "0301000201070102010701",
        ),
        (Response::Transfer(Err(TransferError::LogNotFlushed { expected: LAST, actual: None })), "03010101020900"),
        (Response::Accepted, "04"),
        (Response::Installed(VOTE), "0502010701"),
        (Response::Rejected("no".into()), "06026e6f"),
        (Response::LeaderDown { confirmed: true, last: LAST, fit: true, name: "n".into() }, "070101020901016e"),
        // 0.2.0
        (Response::Numbered { sequence: 6, result: Ok(LAST) }, "080600010209"),
        (Response::Pending, "09"),
    ]);
}

#[test]
fn bootstrap() {
    let facts = NodeInfo { name: "n".into(), incarnation: RandomId(8), addr: "a".into(), rest_addr: "r".into() };
    let member = Member { id: NodeId(3), info: facts.clone() };
    let cluster = InitialCluster { cluster: RandomId(300), members: vec![member] };
    let reason = Reason { code: "C".into(), message: "m".into() };
    assert_encodings(vec![
        (
            Message::Hello {
                info: facts,
                met: BTreeSet::from([RandomId(8)]),
                peers: vec!["p".into()],
                cluster: Some(RandomId(300)),
                min_members: 3,
            },
            "00016e0801610172010801017001ac0203",
        ),
        (Message::Propose(cluster.clone()), "01ac020103016e0801610172"),
        (Message::Accepted(RandomId(300)), "02ac02"),
        (Message::Formed(cluster.clone()), "03ac020103016e0801610172"),
        (Message::Refuse(reason), "040143016d"),
        // 0.2.0
        (Message::Rejected(RandomId(300)), "05ac02"),
        (Message::Join { cluster: cluster.clone(), level: 1 }, "06ac020103016e080161017201"),
        (Message::Removed(RandomId(300)), "07ac02"),
    ]);
    // Records stored on disk.
    let identity = |formed| Identity { incarnation: RandomId(8), name: "n".into(), formed };
    assert_encodings(vec![(identity(None), "08016e00"), (identity(Some(cluster)), "08016e01ac020103016e0801610172")]);
}

proptest! {
    #[test]
    fn decoding_arbitrary_bytes_does_not_panic(bytes in prop::collection::vec(any::<u8>(), 0..300)) {
        let _ = decode::<Frame>(&bytes);
    }
}
