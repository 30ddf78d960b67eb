//! Pins the encoding of frames between nodes. Frames not marked with a release are written and read by every version
//! since 5eb6252.

use super::*;
use mareedb_ipc::testing::hex;
use mareedb_ipc::wire::stable::command::{Cause, Election, Item};
use mareedb_ipc::wire::stable::forwarded::Query;
use mareedb_ipc::wire::stable::hello::NodeIdentity;
use mareedb_ipc::wire::stable::local_query::{
    BackupPoint, Change, ChangeKind, ChangeTypeFilter, ChangesPage, ChangesQuery, Detail, Filter, LeaseStatus,
    LocalQueryKind, Position, ReplicaStatus,
};
use mareedb_ipc::wire::stable::members::{Job, JobKind, MembersAction, MembersError, MembersErrorKind, MembersRequest};
use mareedb_ipc::wire::tamperlock::{ChainQuery, ChainQueryResponse, ReplicaChain};
use mareedb_ipc::wire::{NodeId, RandomId, Revision};

const GROUP: GroupId = GroupId(1);
const REVISION: Revision = Revision(5);
const HELLO: &str = "04 07  016e 0103 08 0109 0161 0172 05302e312e30  00";

fn hello() -> Box<PeerHello> {
    Box::new(PeerHello {
        protocol: 4,
        start: RandomId(7),
        identity: NodeIdentity {
            name: "n".to_owned(),
            id: Some(NodeId(3)),
            incarnation: RandomId(8),
            cluster: Some(RandomId(9)),
            addr: "a".to_owned(),
            rest_addr: "r".to_owned(),
            version: "0.1.0".to_owned(),
        },
        expected: None,
    })
}

fn letter(letter: &'static str) -> Bytes {
    Bytes::from_static(letter.as_bytes())
}

fn calls() -> Vec<(Call, &'static str)> {
    let read = |min_index, query| Call::Read(ReadRequest { group: GROUP, epoch: 0, min_index, query });
    let get = |revision| Query::Get { key: letter("k"), revision };
    let range = Query::Range {
        start: letter("a"),
        end: letter("b"),
        limit: 10,
        max_bytes: 100,
        revision: None,
        keys_only: true,
    };
    let (group, command) = (GROUP, letter("c"));
    let members = |action| Call::Members(MembersRequest { by: "u".into(), wait_ms: 5, action });
    let add = MembersAction::Add { addr: "a".into(), replaces: "b".into(), reads_only: true };
    let remove = MembersAction::Remove { name: "n".into(), force: true };
    let cancel = MembersAction::Cancel { name: "n".into() };
    vec![
        (Call::Propose { group, command: command.clone() }, "00 01 0163"),
        (read(9, get(None)), "01 01 00 09  00 016b 00"),
        (read(0, get(Some(REVISION))), "01 01 00 00  00 016b 0105"),
        (read(0, range), "01 01 00 00  01 0161 0162 0a 64 00 01"),
        (read(0, Query::Elections), "01 01 00 00  02"),
        (Call::Transfer { to: Some(3) }, "02 0103"),
        (Call::Clock, "03"),
        (Call::ProposeSoon { group, command: command.clone(), clock_us_min: 5 }, "04 01 0163 05"),
        (Call::Command(command), "05 0163"),
        (members(MembersAction::Jobs), "06 0175 05 00"),
        (members(add), "06 0175 05 01 0161 0162 01"),
        (members(remove), "06 0175 05 02 016e 01"),
        (members(cancel), "06 0175 05 03 016e"),
        (members(MembersAction::Finalize), "06 0175 05 04"),
        (members(MembersAction::Expect { addr: "a".into(), is_learner: true }), "06 0175 05 09 0161 01"),
        (members(MembersAction::Admit { addr: "a".into() }), "06 0175 05 0a 0161"),
        (members(MembersAction::Relocate { node: 2, addr: "a".into() }), "06 0175 05 0b 02 0161"),
        (Call::Drain(true), "07 01"),
        (Call::ReadIndex { group }, "08 01"),
    ]
}

fn replies() -> Vec<(Reply, &'static str)> {
    let job = Job {
        kind: JobKind::Add,
        node: 4,
        name: "n".into(),
        addr: "a".into(),
        waits_for: "w".into(),
        done_bytes: 5,
        total_bytes: 6,
    };
    let rejected = |error| Reply::Proposed(Err(error));
    let read_error = |error| Reply::Read(Ok(Err(error)));
    let no = || "no".to_owned();
    let response = ReadResponse {
        items: vec![Item {
            key: letter("k"),
            value: letter("v"),
            create_revision: Revision(1),
            mod_revision: Revision(2),
            version: 3,
            expiry: None,
            by: String::new(),
        }],
        elections: vec![(REVISION, Election { term: 4, node: NodeId(2), cause: Cause::HandOver(NodeId(1)) })],
        more: true,
        revision: Revision(6),
        applied_index: 9,
    };
    vec![
        (Reply::Proposed(Ok(letter("o"))), "00 00 016f"),
        (rejected(ConsensusError::NotLeader { leader: Some(NodeId(3)) }), "00 01 00 0103"),
        (rejected(ConsensusError::Uncertain), "00 01 01"),
        (rejected(ConsensusError::NoQuorum), "00 01 02"),
        (rejected(ConsensusError::NotReady), "00 01 03"),
        (rejected(ConsensusError::Overloaded), "00 01 04"),
        (rejected(ConsensusError::Rejected(no())), "00 01 05 026e6f"),
        (rejected(ConsensusError::TooLarge(no())), "00 01 06 026e6f"),
        (Reply::Read(Ok(Ok(response))), "01 00 00  01 016b 0176 01 02 03  01 05 04 02 03 01  01 06 09"),
        (read_error(ReadError::NoReplica(GROUP)), "01 00 01 00 01"),
        (read_error(ReadError::WrongEpoch { epoch: 2 }), "01 00 01 01 02"),
        (read_error(ReadError::Compacted { oldest: REVISION }), "01 00 01 02 05"),
        (read_error(ReadError::FutureRevision { newest: REVISION }), "01 00 01 03 05"),
        (read_error(ReadError::NotApplied), "01 00 01 04"),
        (read_error(ReadError::Storage(no())), "01 00 01 05 026e6f"),
        (read_error(ReadError::KeyTooLarge { bytes: 7, max: 8 }), "01 00 01 06 07 08"),
        (Reply::Read(Err(ConsensusError::NoQuorum)), "01 01 02"),
        (Reply::Transferred(Ok("n".to_owned())), "02 00 016e"),
        (Reply::Clock(5), "03 05"),
        (Reply::Members(Ok(vec![job])), "04 00 01 00 04 016e 0161 0177 05 06"),
        (Reply::Members(Err(MembersError::new(MembersErrorKind::NotFound, "m", "r"))), "04 01 01 016d 0172"),
        (Reply::Drained, "05"),
        (Reply::Alarm, "0a"),
        (Reply::Index(Ok(9)), "06 00 09"),
        (Reply::Index(Err(ConsensusError::NoQuorum)), "06 01 02"),
    ]
}

const MOMENT: BackupPoint = BackupPoint { pin: RandomId(8), revision: REVISION, clock_ms: 6, data_bytes: 7 };

fn calls_of_level_4() -> impl Iterator<Item = (Call, String)> {
    let changes = ChangesQuery {
        after: Position { revision: REVISION, key: Some(letter("k")) },
        until: Revision(6),
        filter: Filter::new(vec![(letter("a"), letter("b"))], Some(ChangeTypeFilter::Deletions)),
        detail: Detail::Items { values: true, previous: false },
        target_bytes: 7,
    };
    let (backup, revision, limit) = (MOMENT.pin, REVISION, 7);
    let queries = [
        (LocalQueryKind::Status, "00"),
        (LocalQueryKind::Changes(changes), "01 05 01016b 06 01 0161 0162 0101 010100 07"),
        (LocalQueryKind::Versions { key: letter("k"), before: revision, limit }, "02 016b 05 07"),
        (LocalQueryKind::Leases { from: 4, limit }, "03 04 07"),
        (LocalQueryKind::LeaseKeys { lease: 4, limit }, "04 04 07"),
        (LocalQueryKind::BeginBackup, "05"),
        (LocalQueryKind::Backup { point: MOMENT, cursor: letter("c") }, "06 08050607 0163"),
        (LocalQueryKind::PinBackup { backup, revision }, "07 08 05"),
        (LocalQueryKind::KeepBackup { backup }, "08 08"),
        (LocalQueryKind::Expiring, "09"),
    ];
    let local_queries = queries.map(|(kind, bytes)| {
        let query = Box::new(LocalQuery { group: GROUP, epoch: 2, min_index: 3, kind });
        (Call::LocalQuery { query, waits: true }, format!("09 01 02 03 {bytes} 01"))
    });
    let chains = [
        (ChainCall::Query(ChainQuery::Consistency { from: 1, to: 2 }), "00 04 01 02"),
        (ChainCall::Checkpoint { min_index: 9 }, "01 09"),
        (ChainCall::Receipt { revision }, "02 05"),
    ];
    let chains = chains.map(|(call, bytes)| (Call::Chain { group: GROUP, call }, format!("0a 01 {bytes}")));
    let views = (Call::Chains(vec![GROUP]), "0b 01 01".to_owned());
    local_queries.into_iter().chain(chains).chain([
        views,
        (Call::Evacuate, "0c".to_owned()),
        (Call::Close { group: GROUP, revision: Revision(5) }, "0d 01 05".to_owned()),
        (Call::Alarm(Some(super::RejectedPut { node: 2, bytes: 3, revision: 4 })), "0e 01 02 03 04".to_owned()),
        (
            Call::ReadStale(ReadRequest {
                group: GROUP,
                epoch: 2,
                min_index: 0,
                query: Query::Get { key: letter("k"), revision: None },
            }),
            "0f 01 02 00 00 016b 00".to_owned(),
        ),
    ])
}

fn replies_of_level_4() -> impl Iterator<Item = (Reply, String)> {
    let status = ReplicaStatus {
        level: 4,
        revision: REVISION,
        clock_ms: 6,
        due_ms: Some(7),
        leases: 8,
        is_restoring: false,
        oldest: Revision(2),
        retained: vec![(letter("p"), 9, Revision(3))],
    };
    let change = Change {
        revision: REVISION,
        key: letter("k"),
        kind: ChangeKind { is_deletion: true, is_expiry: false },
        by: "u".into(),
        item: None,
        previous: None,
    };
    let page = ChangesPage {
        changes: vec![change],
        upto: Position::after(REVISION),
        previous_omitted: false,
        applied_index: 9,
        newest: Revision(6),
        rebuild: None,
    };
    let lease = LeaseStatus { id: 1, ttl_ms: 2, unix_ms: 3, by: "u".into() };
    let responses = [
        (LocalQueryResponse::Status(status), "00 04 05 06 0107 08 00 02 01 0170 09 03"),
        (LocalQueryResponse::Changes(page), "01 01 05 016b 0100 0175 00 00  0500 00 09 06 00"),
        (LocalQueryResponse::Versions(Vec::new(), true), "02 00 01"),
        (LocalQueryResponse::Leases(vec![lease]), "03 01 01 02 03 0175"),
        (LocalQueryResponse::LeaseKeys(vec![letter("k")], false), "04 01 016b 00"),
        (LocalQueryResponse::BeginBackup(MOMENT), "05 08050607"),
        (LocalQueryResponse::Backup(Vec::new(), Some(letter("c"))), "06 00 01 0163"),
        (LocalQueryResponse::Done, "07"),
        (LocalQueryResponse::Expiring(Vec::new()), "08 00"),
    ];
    let responses =
        responses.map(|(response, bytes)| (Reply::LocalQuery(Ok(Ok(response))), format!("07 00 00 {bytes}")));
    let view = ChainView {
        group: GROUP,
        chain: None,
        replicas: vec![ReplicaChain { public_key: "k".into(), ..ReplicaChain::unknown(NodeId(2), true) }],
        mismatch: None,
    };
    let chain = |reply| Reply::Chain(Ok(Box::new(reply)));
    let others = [
        (Reply::LocalQuery(Ok(Err(LocalQueryError::PinLost))), "07 00 01 02"),
        (chain(ChainReply::Query(ChainQueryResponse::Found(3))), "08 00 00 01 03"),
        (chain(ChainReply::Done), "08 00 03"),
        (Reply::Chain(Err(ChainError::NotReached { size: 3 })), "08 01 02 03"),
        (Reply::Chain(Err(ChainError::Overloaded)), "08 01 09"),
        (Reply::Chains(vec![view]), "09 01 01 00 01 02 01 016b 04 00 00 00 00000000000000 00 00"),
    ];
    responses.into_iter().chain(others.map(|(reply, bytes)| (reply, bytes.to_owned())))
}

#[test]
fn the_bytes_of_each_frame_never_change() {
    let open = |purpose| Frame::Open(Box::new((purpose, *hello())));
    let hellos = [
        (open(Purpose::Peer), 1, format!("00 {HELLO}")),
        (open(Purpose::Bulk), 1, format!("01 {HELLO}")),
        (open(Purpose::Client), 1, format!("02 {HELLO}")),
        (Frame::Accept(hello()), 2, HELLO.to_owned()),
        (Frame::Reject("no".to_owned()), 3, "026e6f".to_owned()),
        (Frame::Peer(letter("p")), 4, "70".to_owned()),
    ];
    let calls = calls().into_iter().map(|(call, bytes)| (call, bytes.to_owned())).chain(calls_of_level_4()).map(
        |(call, bytes)| {
            let frame = Frame::Call(7, 100, Box::new(call));
            (frame, 5, format!("07 64 {bytes}"))
        },
    );
    let replies =
        replies().into_iter().map(|(reply, bytes)| (reply, bytes.to_owned())).chain(replies_of_level_4()).map(
            |(reply, bytes)| {
                let frame = Frame::Reply(7, Box::new(reply));
                (frame, 6, format!("07 {bytes}"))
            },
        );
    for (frame, kind, payload) in hellos.into_iter().chain(calls).chain(replies) {
        let payload = hex(&payload);
        let mut bytes = u32::try_from(payload.len() + 1).unwrap().to_le_bytes().to_vec();
        bytes.push(kind);
        bytes.extend(payload);
        let mut out = BytesMut::new();
        Codec::default().encode(frame.clone(), &mut out).unwrap();
        assert_eq!(out, bytes, "{frame:?}");
        assert_eq!(Codec::default().decode(&mut out).unwrap(), Some(frame));
    }
}
