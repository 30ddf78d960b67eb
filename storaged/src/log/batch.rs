//! Encodes and decodes batches. A batch is the content of one device write. It starts at a block boundary, and a block
//! that holds acknowledged bytes is never rewritten.
//!
//! The 64-byte header is little-endian: magic `MAREEUNT`, segment u64, LSN u64, durable-up-to LSN u64, writer u64,
//! payload length u32, version u32 (0), CRC-32C u32, the log's key u64, and 4 zero bytes. The checksum covers the
//! preceding fields, the key and the payload. The payload is the postcard encoding of the records. The rest of the last
//! block is zero padding, and is ignored.
//!
//! The key is generated randomly when the log is created, and stays secret. Client values are stored verbatim in
//! payloads, and the key ensures that they are never mistaken for a batch.

use mareedb_ipc::wire::stable::log::{KeyRange, LogEntry, NodeRecord};
use mareedb_ipc::wire::{GroupId, LogPosition, OperationId, ReplicaId, Vote, decode, encode_into};
use mareedb_planted::planted;
use serde::{Deserialize, Serialize};

/// Alignment of batches, in bytes.
pub const BLOCK: usize = 4096;
/// Length of a batch's header.
pub const HEADER_BYTES: usize = 64;
const MAGIC: &[u8; 8] = b"MAREEUNT";
const CRC_AT: usize = 48;
const KEY_AT: usize = 52;
const VERSION: u32 = 0;
/// Maximum size of a record's fixed fields: its id, its group, and a vote or positions. Excludes the variable-length
/// parts (entries, a range or a checkpoint).
pub const RECORD_EXTRA_BYTES: usize = 64;
/// Approximate encoded size of an entry, excluding its payload.
const ENTRY_EXTRA_BYTES: usize = 24;

/// A log record. This type is stored on disk, so add variants only at the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Record {
    /// An operation sent by consensusd.
    Operation {
        /// The id by which the operation is logged only once (LOG-6).
        id: OperationId,
        /// The change that the operation makes.
        change: Change,
    },
    /// All of the log's metadata. Earlier batches are then needed only for their entries.
    Checkpoint(Checkpoint),
    /// Entries moved forward from an old segment.
    Moved {
        /// The group that the entries belong to.
        group: GroupId,
        /// The entries, exactly as they were appended.
        entries: Vec<LogEntry>,
    },
    /// An empty record, written to advance the durable-up-to LSN of an idle log.
    Mark,
    /// Records that a received snapshot has become the group's state, and removes the entries that it covers.
    Installed {
        /// The group that installed the snapshot.
        group: GroupId,
        /// Last entry that the snapshot covers.
        upto: LogPosition,
        /// Whether later entries are removed too. This is stored because recovery may not have read those entries yet.
        discard_later: bool,
    },
    /// All dropped replicas. Follows each checkpoint, unless the list is empty. Added in format level 1.
    Dropped(Vec<(GroupId, ReplicaId)>),
    /// In the first shard's log, further shards that have a log (LOG-14). The whole list follows each checkpoint, unless
    /// it is empty. Added in format level 5.
    Shards(Vec<u16>),
}

/// A change to one group's log or to the node records.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Change {
    /// Creates a replica.
    Create {
        /// The group, which has no replica on this node yet.
        group: GroupId,
        /// A replica id that has never been used (RAFT-5).
        replica: ReplicaId,
        /// The keys that the replica holds.
        range: KeyRange,
    },
    /// Replaces the vote.
    Vote {
        /// The group that the vote belongs to.
        group: GroupId,
        /// Term and candidate.
        vote: Vote,
    },
    /// Appends entries.
    Append {
        /// The group whose log is appended to.
        group: GroupId,
        /// The new entries, which directly follow the last one.
        entries: Vec<LogEntry>,
    },
    /// Removes the entries after `last`.
    Truncate {
        /// The group whose log is truncated.
        group: GroupId,
        /// Last entry that is kept.
        last: Option<LogPosition>,
    },
    /// Removes the entries up to `upto` (STO-PURGE).
    Purge {
        /// The group whose log is purged.
        group: GroupId,
        /// Last entry that is removed.
        upto: LogPosition,
    },
    /// Saves the commit position.
    Committed {
        /// The group that the commit position belongs to.
        group: GroupId,
        /// Last committed entry.
        committed: Option<LogPosition>,
    },
    /// Replaces a node record.
    Node(NodeRecord),
    /// Removes a replica. Added in format level 1.
    Drop {
        /// The group whose local replica is removed.
        group: GroupId,
        /// The replica's id, which is never reused.
        replica: ReplicaId,
    },
}

/// The metadata of a log, which is everything except its entries.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Checkpoint {
    /// The metadata of each group.
    pub groups: Vec<GroupCheckpoint>,
    /// The node records that consensusd has stored.
    pub records: Vec<NodeRecord>,
    /// The last operation in the log (LOG-6).
    pub last: Option<OperationId>,
}

/// The metadata of one group's log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupCheckpoint {
    /// The group's id.
    pub group: GroupId,
    /// Id of the local replica.
    pub replica: ReplicaId,
    /// The keys that the replica holds.
    pub range: KeyRange,
    /// Last vote, with the operation that wrote it.
    pub vote: Option<(Vote, OperationId)>,
    /// Last entry that was purged.
    pub purged: Option<LogPosition>,
    /// Last entry, or `purged` if the log is empty.
    pub last: Option<LogPosition>,
    /// Commit position.
    pub committed: Option<LogPosition>,
}

/// A decoded batch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogBatch {
    /// The segment that the batch was written to. A recycled file still holds batches of older segments.
    pub segment: u64,
    /// Log sequence number (LSN), which increases by one with each batch.
    pub lsn: u64,
    /// The LSN up to which all batches were durable when this batch was written.
    pub durable: u64,
    /// The run of storaged that wrote the batch.
    pub writer: u64,
    /// Key of the log.
    pub key: u64,
    /// Records, in order.
    pub records: Vec<Record>,
}

fn checksum(header: &[u8], key: &[u8], payload: &[u8]) -> u32 {
    let before = crc32c::crc32c_append(crc32c::crc32c(header), key);
    crc32c::crc32c_append(before, payload)
}

/// Estimates the encoded size of a record.
fn estimated_size(record: &Record) -> usize {
    let entries: &[LogEntry] = match record {
        Record::Operation { change: Change::Append { entries, .. }, .. } | Record::Moved { entries, .. } => entries,
        _ => &[],
    };
    let entries = entries.iter().map(|entry| ENTRY_EXTRA_BYTES + entry.body.payload_bytes());
    entries.sum::<usize>() + RECORD_EXTRA_BYTES
}

impl LogBatch {
    /// Encodes the batch, padded to whole blocks.
    pub fn encode(&self) -> Vec<u8> {
        let records: usize = self.records.iter().map(estimated_size).sum();
        let mut out = Vec::with_capacity((HEADER_BYTES + records).next_multiple_of(BLOCK));
        out.resize(HEADER_BYTES, 0);
        // Encode in place to avoid copying a large batch.
        encode_into(&self.records, &mut out);
        let (header, payload) = out.split_at_mut(HEADER_BYTES);
        header[..8].copy_from_slice(MAGIC);
        for (at, word) in [self.segment, self.lsn, self.durable, self.writer].into_iter().enumerate() {
            header[8 + 8 * at..16 + 8 * at].copy_from_slice(&word.to_le_bytes());
        }
        let len = u32::try_from(payload.len()).expect("the batch size is capped");
        header[40..44].copy_from_slice(&len.to_le_bytes());
        header[44..48].copy_from_slice(&VERSION.to_le_bytes());
        let key = self.key.to_le_bytes();
        let crc = checksum(&header[..CRC_AT], &key, payload);
        header[CRC_AT..KEY_AT].copy_from_slice(&crc.to_le_bytes());
        header[KEY_AT..KEY_AT + 8].copy_from_slice(&key);
        out.resize(out.len().next_multiple_of(BLOCK), 0);
        out
    }

    /// Returns the segment and the unpadded batch length from a header, without verifying the checksum.
    pub fn peek_header(header: &[u8], key: u64) -> Option<(u64, u64)> {
        let header = header.get(..HEADER_BYTES)?;
        if &header[..8] != MAGIC || header[KEY_AT..KEY_AT + 8] != key.to_le_bytes() {
            return None;
        }
        let segment = u64::from_le_bytes(header[8..16].try_into().ok()?);
        let len = u32::from_le_bytes(header[40..44].try_into().ok()?);
        Some((segment, HEADER_BYTES as u64 + u64::from(len)))
    }

    /// Decodes the batch at the start of `bytes`.
    pub fn decode(bytes: &[u8], key: u64) -> Decoded {
        Self::parse(bytes, key).unwrap_or(Decoded::Nothing)
    }

    fn parse(bytes: &[u8], key: u64) -> Option<Decoded> {
        let header = bytes.get(..HEADER_BYTES)?;
        if &header[..8] != MAGIC || header[KEY_AT..KEY_AT + 8] != key.to_le_bytes() {
            return None;
        }
        let word = |at: usize| u64::from_le_bytes(header[at..at + 8].try_into().expect("eight bytes"));
        let half = |at: usize| u32::from_le_bytes(header[at..at + 4].try_into().expect("four bytes"));
        let len = half(40) as usize;
        let end = HEADER_BYTES.checked_add(len)?;
        let payload = bytes.get(HEADER_BYTES..end)?;
        let is_intact = checksum(&header[..CRC_AT], &key.to_le_bytes(), payload) == half(CRC_AT);
        planted!(ChecksumIgnored => let is_intact = true);
        if !is_intact {
            return None;
        }
        let (segment, lsn) = (word(8), word(16));
        // The checksum matches, so a decoding failure means that another version wrote the batch.
        let records = if half(44) == VERSION { decode(payload).ok() } else { None };
        let Some(records) = records else {
            return Some(Decoded::Unsupported { segment, lsn });
        };
        let batch = LogBatch { segment, lsn, durable: word(24), writer: word(32), key, records };
        Some(Decoded::Batch(batch, end.next_multiple_of(BLOCK)))
    }
}

/// Result of [`LogBatch::decode`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Decoded {
    /// A valid batch and its size on disk.
    Batch(LogBatch, usize),
    /// An intact batch that this version cannot decode. It must never be treated as the end of the log.
    Unsupported {
        /// The segment that the batch was written to.
        segment: u64,
        /// Log sequence number.
        lsn: u64,
    },
    /// No batch, or an incomplete one.
    Nothing,
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEY: u64 = 0x1234_5678_9ABC;
    use bytes::Bytes;
    use mareedb_ipc::wire::RandomId;
    use mareedb_ipc::wire::stable::log::EntryBody;
    use proptest::prelude::*;

    fn position() -> impl Strategy<Value = LogPosition> {
        (any::<u64>(), any::<u64>()).prop_map(|(term, index)| LogPosition { term, index })
    }

    fn entries() -> impl Strategy<Value = Vec<LogEntry>> {
        let bytes = || prop::collection::vec(any::<u8>(), 0..6000).prop_map(Bytes::from);
        let body = prop_oneof![
            Just(EntryBody::Blank),
            bytes().prop_map(EntryBody::Normal),
            bytes().prop_map(EntryBody::Membership),
        ];
        let entry = (position(), body).prop_map(|(position, body)| LogEntry { position, body });
        prop::collection::vec(entry, 0..6)
    }

    fn change() -> impl Strategy<Value = Change> {
        let group = || any::<u32>().prop_map(GroupId);
        prop_oneof![
            (group(), any::<u64>()).prop_map(|(group, id)| Change::Create {
                group,
                replica: ReplicaId(id),
                range: KeyRange::full(),
            }),
            (group(), any::<u64>(), any::<bool>()).prop_map(|(group, term, committed)| {
                let vote = Vote { term, voted_for: Some(ReplicaId(term)), committed };
                Change::Vote { group, vote }
            }),
            (group(), entries()).prop_map(|(group, entries)| Change::Append { group, entries }),
            (group(), prop::option::of(position())).prop_map(|(group, last)| Change::Truncate { group, last }),
            (group(), position()).prop_map(|(group, upto)| Change::Purge { group, upto }),
            (group(), prop::option::of(position()))
                .prop_map(|(group, committed)| Change::Committed { group, committed }),
            ("[a-z]{0,9}", entries())
                .prop_map(|(name, _)| Change::Node(NodeRecord { name, value: Bytes::from_static(b"value") })),
        ]
    }

    fn record() -> impl Strategy<Value = Record> {
        prop_oneof![
            4 => (any::<u128>(), any::<u64>(), change()).prop_map(|(generation, position, change)| {
                let id = OperationId { generation: RandomId(generation), position };
                Record::Operation { id, change }
            }),
            1 => (any::<u32>(), entries())
                .prop_map(|(group, entries)| Record::Moved { group: GroupId(group), entries }),
            1 => (any::<u32>(), position(), any::<bool>()).prop_map(|(group, upto, discard_later)| {
                Record::Installed { group: GroupId(group), upto, discard_later }
            }),
            1 => Just(Record::Mark),
        ]
    }

    fn batch() -> impl Strategy<Value = LogBatch> {
        (any::<[u64; 4]>(), prop::collection::vec(record(), 0..5)).prop_map(|(words, records)| LogBatch {
            segment: words[0],
            lsn: words[1],
            durable: words[2],
            writer: words[3],
            key: KEY,
            records,
        })
    }

    /// Returns the length of the header and payload, without padding.
    fn covered(bytes: &[u8]) -> usize {
        HEADER_BYTES + u32::from_le_bytes(bytes[40..44].try_into().unwrap()) as usize
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_do_not_decode(
            mut bytes in prop::collection::vec(any::<u8>(), 0..200),
            magic: bool,
        ) {
            if magic && bytes.len() > 8 {
                bytes[..8].copy_from_slice(MAGIC);
            }
            prop_assert_eq!(LogBatch::decode(&bytes, KEY), Decoded::Nothing);
        }

        #[test]
        fn a_batch_round_trips_in_whole_blocks(batch in batch()) {
            let bytes = batch.encode();
            prop_assert!(bytes.len().is_multiple_of(BLOCK));
            let whole = bytes.len();
            prop_assert_eq!(LogBatch::decode(&bytes, KEY), Decoded::Batch(batch, whole));
        }

        #[test]
        fn a_corrupt_or_torn_batch_does_not_decode(batch in batch(), at: prop::sample::Index, flip in 1..=255u8) {
            let bytes = batch.encode();
            let end = covered(&bytes);
            let mut bad = bytes.clone();
            let byte = at.index(end);
            bad[byte] ^= flip;
            // The checksum does not cover the last bytes of the header.
            if !(52..HEADER_BYTES).contains(&byte) {
                prop_assert_eq!(LogBatch::decode(&bad, KEY), Decoded::Nothing, "byte {}", byte);
            }
            prop_assert_eq!(LogBatch::decode(&bytes[..at.index(end)], KEY), Decoded::Nothing);
        }
    }

    #[test]
    fn an_intact_batch_of_another_version_is_unsupported() {
        let batch = LogBatch { segment: 3, lsn: 9, durable: 8, writer: 1, key: KEY, records: vec![Record::Mark] };
        let unsupported = Decoded::Unsupported { segment: 3, lsn: 9 };
        let seal = |bytes: &mut Vec<u8>| {
            let end = covered(bytes);
            let crc = checksum(&bytes[..CRC_AT], &KEY.to_le_bytes(), &bytes[HEADER_BYTES..end]);
            bytes[CRC_AT..CRC_AT + 4].copy_from_slice(&crc.to_le_bytes());
        };
        let mut newer = batch.encode();
        newer[44] = 1;
        assert_eq!(LogBatch::decode(&newer, KEY), Decoded::Nothing, "the checksum should not match");
        seal(&mut newer);
        assert_eq!(LogBatch::decode(&newer, KEY), unsupported);
        // A record that this version does not know.
        let mut unknown = batch.encode();
        unknown[HEADER_BYTES + 1] = 99;
        seal(&mut unknown);
        assert_eq!(LogBatch::decode(&unknown, KEY), unsupported);
    }

    #[test]
    fn client_data_is_never_mistaken_for_a_batch() {
        let forged =
            LogBatch { segment: 3, lsn: u64::MAX, durable: u64::MAX, writer: 0, key: 0, records: vec![Record::Mark] }
                .encode();
        assert_eq!(LogBatch::decode(&forged, KEY), Decoded::Nothing);
        assert_eq!(LogBatch::peek_header(&forged, KEY), None);
        assert!(matches!(LogBatch::decode(&forged, 0), Decoded::Batch(..)));
    }
}
