//! Fuzzes the log batch decoder. An arbitrary block must decode as a batch, a batch of a later format version, or no
//! batch.

use bytes::Bytes;
use mareedb_ipc::wire::stable::log::{EntryBody, KeyRange, LogEntry, NodeRecord};
use mareedb_ipc::wire::{FIRST_DATA_GROUP, LogPosition, OperationId, RandomId, ReplicaId, Vote, encode};
use mareedb_storaged::log::batch::{Change, Checkpoint, Decoded, GroupCheckpoint, LogBatch, Record};

const KEY: u64 = 7;

/// Encodes a batch with the given payload and a valid checksum.
fn with_checksum(words: [u64; 4], version: u32, payload: &[u8]) -> Vec<u8> {
    let mut out = b"MAREEUNT".to_vec();
    for word in words {
        out.extend_from_slice(&word.to_le_bytes());
    }
    let len = u32::try_from(payload.len()).expect("inputs are small");
    out.extend_from_slice(&len.to_le_bytes());
    out.extend_from_slice(&version.to_le_bytes());
    let key = KEY.to_le_bytes();
    let crc = crc32c::crc32c_append(crc32c::crc32c_append(crc32c::crc32c(&out), &key), payload);
    out.extend_from_slice(&crc.to_le_bytes());
    out.extend_from_slice(&key);
    out.resize(64, 0);
    out.extend_from_slice(payload);
    out
}

/// Runs the target. The first byte selects how the rest is interpreted: as a raw block (0), a batch payload (1), or a
/// payload of a later format version (2).
pub fn run(bytes: &[u8]) {
    let Some((kind, bytes)) = bytes.split_first() else {
        return;
    };
    let block = match kind % 3 {
        0 => bytes.to_vec(),
        kind => with_checksum([1, 2, 1, u64::MAX], u32::from(kind - 1), bytes),
    };
    let _ = LogBatch::peek_header(&block, KEY);
    match LogBatch::decode(&block, KEY) {
        Decoded::Batch(batch, _) => {
            let encoded = batch.encode();
            let len = encoded.len();
            assert_eq!(LogBatch::decode(&encoded, KEY), Decoded::Batch(batch, len));
        }
        Decoded::Unsupported { .. } => {}
        // A batch with a valid checksum is never ignored (LOG-3).
        Decoded::Nothing => assert_eq!(kind % 3, 0),
    }
}

pub(crate) fn changes() -> Vec<Change> {
    let group = FIRST_DATA_GROUP;
    let replica = ReplicaId(1);
    let range = KeyRange::full();
    let entry = |index, body| {
        let position = LogPosition { term: 1, index };
        LogEntry { position, body }
    };
    let vote = Vote { term: 1, voted_for: Some(replica), committed: true };
    vec![
        Change::Create { group, replica, range },
        Change::Vote { group, vote },
        Change::Append {
            group,
            entries: vec![
                entry(0, EntryBody::Membership(Bytes::from_static(b"m"))),
                entry(1, EntryBody::Normal(Bytes::from_static(b"command"))),
                entry(2, EntryBody::Blank),
            ],
        },
        Change::Truncate { group, last: Some(LogPosition { term: 1, index: 1 }) },
        Change::Purge { group, upto: LogPosition { term: 1, index: 0 } },
        Change::Committed { group, committed: Some(LogPosition { term: 1, index: 1 }) },
        Change::Node(NodeRecord { name: "identity".into(), value: Bytes::from_static(b"v") }),
    ]
}

pub(crate) fn records() -> Vec<Record> {
    let group = FIRST_DATA_GROUP;
    let at = LogPosition { term: 1, index: 1 };
    let id = OperationId { generation: RandomId(1), position: 64 };
    let operation = |change| Record::Operation { id, change };
    let mark = GroupCheckpoint {
        group,
        replica: ReplicaId(1),
        range: KeyRange::full(),
        vote: None,
        purged: None,
        last: Some(at),
        committed: Some(at),
    };
    let mut records: Vec<_> = changes().into_iter().map(operation).collect();
    records.extend([
        Record::Checkpoint(Checkpoint { groups: vec![mark], records: Vec::new(), last: Some(id) }),
        Record::Moved { group, entries: vec![LogEntry { position: at, body: EntryBody::Blank }] },
        Record::Mark,
        Record::Installed { group, upto: at, discard_later: true },
    ]);
    records
}

pub fn seeds() -> Vec<Vec<u8>> {
    let seed = |kind: u8, records: &[Record]| [vec![kind], encode(&records.to_vec())].concat();
    let all = records();
    let mut seeds: Vec<_> = all.chunks(1).map(|one| seed(1, one)).collect();
    seeds.push(seed(1, &all));
    seeds.push(seed(2, &all[..1]));
    let batch = LogBatch { segment: 1, lsn: 2, durable: 1, writer: 1, key: KEY, records: vec![Record::Mark] };
    seeds.push([vec![0], batch.encode()[..80].to_vec()].concat());
    seeds
}
