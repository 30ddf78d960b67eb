//! Pins the bytes of each record and of a batch, as every version since 5eb6252 writes and reads them.

use super::batch::{Change, Checkpoint, Decoded, GroupCheckpoint, LogBatch, Record};
use bytes::Bytes;
use mareedb_ipc::testing::hex;
use mareedb_ipc::wire::stable::log::{EntryBody, KeyRange, LogEntry, NodeRecord};
use mareedb_ipc::wire::{GroupId, LogPosition, OperationId, RandomId, ReplicaId, Vote, decode, encode};

const GROUP: GroupId = GroupId(1);
const REPLICA: ReplicaId = ReplicaId(5);
const ID: OperationId = OperationId { generation: RandomId(7), position: 300 };
const VOTE: Vote = Vote { term: 2, voted_for: Some(REPLICA), committed: true };

fn at(index: u64) -> LogPosition {
    LogPosition { term: 2, index }
}

fn range() -> KeyRange {
    KeyRange { start: Bytes::from_static(b"a"), end: Bytes::new(), epoch: 1 }
}

fn entry(index: u64, body: EntryBody) -> LogEntry {
    LogEntry { position: at(index), body }
}

fn node_record() -> NodeRecord {
    NodeRecord { name: "id".to_owned(), value: Bytes::from_static(b"v") }
}

/// Returns each kind of change with its encoding, excluding the preceding operation id.
fn changes() -> Vec<(Change, &'static str)> {
    let (group, replica) = (GROUP, REPLICA);
    let entries = vec![
        entry(9, EntryBody::Blank),
        entry(10, EntryBody::Normal(Bytes::from_static(b"x"))),
        entry(11, EntryBody::Membership(Bytes::from_static(b"m"))),
    ];
    let range = range();
    vec![
        (Change::Create { group, replica, range }, "00 01 05 0161 00 01"),
        (Change::Vote { group, vote: VOTE }, "01 01 02 0105 01"),
        (Change::Append { group, entries }, "02 01 03  02 09 00  02 0a 01 0178  02 0b 02 016d"),
        (Change::Truncate { group, last: Some(at(9)) }, "03 01 01 02 09"),
        (Change::Truncate { group, last: None }, "03 01 00"),
        (Change::Purge { group, upto: at(9) }, "04 01 02 09"),
        (Change::Committed { group, committed: Some(at(9)) }, "05 01 01 02 09"),
        (Change::Node(node_record()), "06 026964 0176"),
        // Added in 0.2.0.
        (Change::Drop { group, replica }, "07 01 05"),
    ]
}

fn records() -> Vec<(Record, String)> {
    let operation = |(change, bytes)| {
        let record = Record::Operation { id: ID, change };
        (record, format!("00 07 ac02 {bytes}"))
    };
    let mark = GroupCheckpoint {
        group: GROUP,
        replica: REPLICA,
        range: range(),
        vote: Some((VOTE, ID)),
        purged: Some(at(3)),
        last: Some(at(9)),
        committed: None,
    };
    let checkpoint = Checkpoint { groups: vec![mark], records: vec![node_record()], last: Some(ID) };
    let moved = Record::Moved { group: GROUP, entries: vec![entry(9, EntryBody::Blank)] };
    let installed = Record::Installed { group: GROUP, upto: at(9), discard_later: true };
    let others = [
        (
            Record::Checkpoint(checkpoint),
            "01  01 01 05 0161 00 01  01 02 0105 01 07 ac02  01 02 03  01 02 09  00  01 026964 0176  01 07 ac02",
        ),
        (moved, "02 01 01 02 09 00"),
        (Record::Mark, "03"),
        (installed, "04 01 02 09 01"),
        // Added in 0.2.0.
        (Record::Dropped(vec![(GROUP, REPLICA)]), "05 01 01 05"),
        // Added in 0.4.0.
        (Record::Shards(vec![1, 3]), "06 02 01 03"),
    ];
    let others = others.map(|(record, bytes)| (record, bytes.to_owned()));
    changes().into_iter().map(operation).chain(others).collect()
}

#[test]
fn record_encoding_is_stable() {
    for (record, digits) in records() {
        let bytes = hex(&digits);
        assert_eq!(encode(&record), bytes, "{record:?}");
        assert_eq!(decode::<Record>(&bytes).unwrap(), record);
    }
}

#[test]
fn batch_encoding_is_stable() {
    let batch = LogBatch {
        segment: 3,
        lsn: 0x0102,
        durable: 0x0101,
        writer: 6,
        key: 0x1122_3344_5566_7788,
        records: vec![Record::Mark],
    };
    let mut bytes = hex("4d41524545554e54 0300000000000000 0201000000000000 0101000000000000 0600000000000000 \
         02000000 00000000 bdc26e53 8877665544332211 00000000  01 03");
    bytes.resize(4096, 0);
    assert_eq!(batch.encode(), bytes);
    let found = LogBatch::decode(&bytes, batch.key);
    assert!(matches!(&found, Decoded::Batch(read, _) if *read == batch), "{found:?}");
}
