//! Encodes batches: what one device write holds. A batch starts at a block boundary, and no block with acknowledged bytes is ever written
//! again.
//!
//! Header, little-endian, 64 bytes: magic `MAREEUNT`, segment u64, LSN u64, durable-up-to LSN u64, writer u64, payload
//! length u32, version u32 (0), CRC-32C u32 over the header without this field and the payload, the log's key u64, 4 bytes 0.
//! The payload is the postcard of the records; the rest of the last block is 0 and ignored.
//!
//! The key is drawn when the log is made, and stays secret: a client's value, which lies in a payload as it came, is never taken for a batch.

use super::failpoint::{Failpoint, failpoint};
use mareedb_ipc::wire::lasting::log::{KeyRange, LogEntry, NodeRecord};
use mareedb_ipc::wire::{GroupId, LogPosition, OperationId, ReplicaId, Vote, decode, encode_into};
use serde::{Deserialize, Serialize};

/// Batches start at multiples of this.
pub const BLOCK: usize = 4096;
/// Length of a batch's header.
pub const HEADER_BYTES: usize = 64;
const MAGIC: &[u8; 8] = b"MAREEUNT";
const CRC_AT: usize = 48;
const KEY_AT: usize = 52;
const VERSION: u32 = 0;
/// The most bytes that a record takes beside its parts of any length (entries, a range, a checkpoint): its id, its group, a vote or
/// positions.
pub const RECORD_EXTRA_BYTES: usize = 64;
/// Bytes of an entry beside its payload, about.
const ENTRY_EXTRA_BYTES: usize = 24;

/// A record of the log. On disk: variants are only added at the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Record {
    /// An operation of consensusd.
    Operation {
        /// The operation's id, taken once (LOG-6).
        id: OperationId,
        /// What the operation changes.
        change: Change,
    },
    /// All small state: earlier batches are needed for entries only.
    Checkpoint(Checkpoint),
    /// Entries moved forward from an old segment.
    Moved {
        /// The group whose log has them.
        group: GroupId,
        /// Entries as they were appended.
        entries: Vec<LogEntry>,
    },
    /// Nothing: updates the durable-up-to of an idle log.
    Mark,
    /// A received snapshot is the group's state: removes the entries that it covers.
    Installed {
        /// The group whose log is cut.
        group: GroupId,
        /// Last entry that the snapshot covers.
        upto: LogPosition,
        /// Whether later entries are removed, too: a reader of the log may not have met them yet.
        alone: bool,
    },
    /// All replicas that were dropped. Follows a checkpoint, unless there are none. Since level 1.
    Dropped(Vec<(GroupId, ReplicaId)>),
}

/// A change of one group's log, or of the node's records.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Change {
    /// Creates a replica.
    Create {
        /// A group without a replica here.
        group: GroupId,
        /// An id that was never used (RAFT-5).
        replica: ReplicaId,
        /// The keys that the replica holds.
        range: KeyRange,
    },
    /// Replaces the vote.
    Vote {
        /// The group whose leader is elected.
        group: GroupId,
        /// Term and candidate.
        vote: Vote,
    },
    /// Appends entries.
    Append {
        /// The group whose log grows.
        group: GroupId,
        /// They follow the last entry.
        entries: Vec<LogEntry>,
    },
    /// Removes the entries after `last`.
    Truncate {
        /// The group whose log is cut.
        group: GroupId,
        /// Last entry that is kept.
        last: Option<LogPosition>,
    },
    /// Removes the entries up to `upto` (STO-PURGE).
    Purge {
        /// The group whose log is cut.
        group: GroupId,
        /// Last entry that is removed.
        upto: LogPosition,
    },
    /// Saves the commit position.
    Committed {
        /// The group whose log is committed.
        group: GroupId,
        /// Last committed entry.
        committed: Option<LogPosition>,
    },
    /// Replaces a record of the node.
    Node(NodeRecord),
    /// Removes a replica. Since level 1.
    Drop {
        /// The group, which has no replica here any more.
        group: GroupId,
        /// Its id, which never comes back.
        replica: ReplicaId,
    },
}

/// Small state of a log: everything but entries.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Checkpoint {
    /// Small state of each group.
    pub groups: Vec<GroupMark>,
    /// consensusd's records of the node.
    pub records: Vec<NodeRecord>,
    /// The last operation in the log (LOG-6).
    pub last: Option<OperationId>,
}

/// Small state of one group's log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupMark {
    /// The group whose state it is.
    pub group: GroupId,
    /// Id of the local replica.
    pub replica: ReplicaId,
    /// The keys that the replica holds.
    pub range: KeyRange,
    /// Last vote, with the operation that wrote it.
    pub vote: Option<(Vote, OperationId)>,
    /// Last entry that was purged.
    pub purged: Option<LogPosition>,
    /// `purged` if there is no entry.
    pub last: Option<LogPosition>,
    /// Commit position.
    pub committed: Option<LogPosition>,
}

/// A decoded batch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogBatch {
    /// Its segment: a file that is used again has batches of older ones.
    pub segment: u64,
    /// Log sequence number, one above that of the batch before.
    pub lsn: u64,
    /// Every batch up to this one was durable when it was written.
    pub durable: u64,
    /// The run of storaged that wrote it.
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

/// Bytes that a record takes, about.
fn bytes_of(record: &Record) -> usize {
    let entries: &[LogEntry] = match record {
        Record::Operation { change: Change::Append { entries, .. }, .. } | Record::Moved { entries, .. } => entries,
        _ => &[],
    };
    let entries = entries.iter().map(|entry| ENTRY_EXTRA_BYTES + entry.body.payload_bytes());
    entries.sum::<usize>() + RECORD_EXTRA_BYTES
}

impl LogBatch {
    /// Whole blocks.
    pub fn encode(&self) -> Vec<u8> {
        let records: usize = self.records.iter().map(bytes_of).sum();
        let mut out = Vec::with_capacity((HEADER_BYTES + records).next_multiple_of(BLOCK));
        out.resize(HEADER_BYTES, 0);
        // Encoded in place: a batch may be large.
        encode_into(&self.records, &mut out);
        let (header, payload) = out.split_at_mut(HEADER_BYTES);
        header[..8].copy_from_slice(MAGIC);
        for (at, word) in [self.segment, self.lsn, self.durable, self.writer].into_iter().enumerate() {
            header[8 + 8 * at..16 + 8 * at].copy_from_slice(&word.to_le_bytes());
        }
        let len = u32::try_from(payload.len()).expect("batches are capped");
        header[40..44].copy_from_slice(&len.to_le_bytes());
        header[44..48].copy_from_slice(&VERSION.to_le_bytes());
        let key = self.key.to_le_bytes();
        let crc = checksum(&header[..CRC_AT], &key, payload);
        header[CRC_AT..KEY_AT].copy_from_slice(&crc.to_le_bytes());
        header[KEY_AT..KEY_AT + 8].copy_from_slice(&key);
        out.resize(out.len().next_multiple_of(BLOCK), 0);
        out
    }

    /// Segment and length, without padding, that a header names. The checksum is not checked.
    pub fn claim(header: &[u8], key: u64) -> Option<(u64, u64)> {
        let header = header.get(..HEADER_BYTES)?;
        if &header[..8] != MAGIC || header[KEY_AT..KEY_AT + 8] != key.to_le_bytes() {
            return None;
        }
        let segment = u64::from_le_bytes(header[8..16].try_into().ok()?);
        let len = u32::from_le_bytes(header[40..44].try_into().ok()?);
        Some((segment, HEADER_BYTES as u64 + u64::from(len)))
    }

    /// Decodes what `bytes` begin with.
    pub fn decode(bytes: &[u8], key: u64) -> Found {
        Self::parse(bytes, key).unwrap_or(Found::Nothing)
    }

    fn parse(bytes: &[u8], key: u64) -> Option<Found> {
        let header = bytes.get(..HEADER_BYTES)?;
        if &header[..8] != MAGIC || header[KEY_AT..KEY_AT + 8] != key.to_le_bytes() {
            return None;
        }
        let word = |at: usize| u64::from_le_bytes(header[at..at + 8].try_into().expect("eight bytes"));
        let half = |at: usize| u32::from_le_bytes(header[at..at + 4].try_into().expect("four bytes"));
        let len = half(40) as usize;
        let end = HEADER_BYTES.checked_add(len)?;
        let payload = bytes.get(HEADER_BYTES..end)?;
        if checksum(&header[..CRC_AT], &key.to_le_bytes(), payload) != half(CRC_AT) && !failpoint(Failpoint::Checksum) {
            return None;
        }
        let (segment, lsn) = (word(8), word(16));
        // From here on the bytes are what some version wrote.
        let records = if half(44) == VERSION { decode(payload).ok() } else { None };
        let Some(records) = records else {
            return Some(Found::Foreign { segment, lsn });
        };
        let batch = LogBatch { segment, lsn, durable: word(24), writer: word(32), key, records };
        Some(Found::Batch(batch, end.next_multiple_of(BLOCK)))
    }
}

/// Result of [`LogBatch::decode`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Found {
    /// A whole batch, and its bytes on disk.
    Batch(LogBatch, usize),
    /// A whole batch that this version cannot read: never to be taken for the end of a log.
    Foreign {
        /// The segment that it was written to.
        segment: u64,
        /// Log sequence number.
        lsn: u64,
    },
    /// No batch, or a part of one.
    Nothing,
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEY: u64 = 0x1234_5678_9ABC;
    use bytes::Bytes;
    use mareedb_ipc::wire::RandomId;
    use mareedb_ipc::wire::lasting::log::EntryBody;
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
                range: KeyRange::whole(),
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
            1 => (any::<u32>(), position(), any::<bool>()).prop_map(|(group, upto, alone)| {
                Record::Installed { group: GroupId(group), upto, alone }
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

    /// Bytes that the checksum covers.
    fn covered(bytes: &[u8]) -> usize {
        HEADER_BYTES + u32::from_le_bytes(bytes[40..44].try_into().unwrap()) as usize
    }

    proptest! {
        #[test]
        fn hostile_bytes_are_nothing(
            mut bytes in prop::collection::vec(any::<u8>(), 0..200),
            magic: bool,
        ) {
            if magic && bytes.len() > 8 {
                bytes[..8].copy_from_slice(MAGIC);
            }
            prop_assert_eq!(LogBatch::decode(&bytes, KEY), Found::Nothing);
        }

        #[test]
        fn a_batch_is_decoded_as_it_was_encoded_in_whole_blocks(batch in batch()) {
            let bytes = batch.encode();
            prop_assert!(bytes.len().is_multiple_of(BLOCK));
            let whole = bytes.len();
            prop_assert_eq!(LogBatch::decode(&bytes, KEY), Found::Batch(batch, whole));
        }

        #[test]
        fn a_damaged_or_torn_batch_is_nothing(batch in batch(), at: prop::sample::Index, flip in 1..=255u8) {
            let bytes = batch.encode();
            let end = covered(&bytes);
            let mut bad = bytes.clone();
            let byte = at.index(end);
            bad[byte] ^= flip;
            // The last bytes of the header are not covered.
            if !(52..HEADER_BYTES).contains(&byte) {
                prop_assert_eq!(LogBatch::decode(&bad, KEY), Found::Nothing, "byte {}", byte);
            }
            prop_assert_eq!(LogBatch::decode(&bytes[..at.index(end)], KEY), Found::Nothing);
        }
    }

    #[test]
    fn a_whole_batch_of_another_version_is_never_nothing() {
        let batch = LogBatch { segment: 3, lsn: 9, durable: 8, writer: 1, key: KEY, records: vec![Record::Mark] };
        let foreign = Found::Foreign { segment: 3, lsn: 9 };
        let seal = |bytes: &mut Vec<u8>| {
            let end = covered(bytes);
            let crc = checksum(&bytes[..CRC_AT], &KEY.to_le_bytes(), &bytes[HEADER_BYTES..end]);
            bytes[CRC_AT..CRC_AT + 4].copy_from_slice(&crc.to_le_bytes());
        };
        let mut newer = batch.encode();
        newer[44] = 1;
        assert_eq!(LogBatch::decode(&newer, KEY), Found::Nothing, "not what its checksum says");
        seal(&mut newer);
        assert_eq!(LogBatch::decode(&newer, KEY), foreign);
        // A record that this version does not know.
        let mut unknown = batch.encode();
        unknown[HEADER_BYTES + 1] = 99;
        seal(&mut unknown);
        assert_eq!(LogBatch::decode(&unknown, KEY), foreign);
    }

    #[test]
    fn what_a_client_writes_is_never_a_batch() {
        let forged =
            LogBatch { segment: 3, lsn: u64::MAX, durable: u64::MAX, writer: 0, key: 0, records: vec![Record::Mark] }
                .encode();
        assert_eq!(LogBatch::decode(&forged, KEY), Found::Nothing);
        assert_eq!(LogBatch::claim(&forged, KEY), None);
        assert!(matches!(LogBatch::decode(&forged, 0), Found::Batch(..)));
    }
}
