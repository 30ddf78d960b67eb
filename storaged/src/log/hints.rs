//! Hint files, from which a restarted storaged rebuilds the index without reading the whole log (ADR 54).
//!
//! A hint is a batch without the payloads of its entries. Hints are a cache: they are never synced, and recovery reads
//! from the segment whatever they do not cover.
//!
//! Invariant LOG-12: only durable batches get a hint.

use super::batch::{Change, LogBatch, Record};
use super::index::{Index, Location, Slot, entry_bytes};
use crate::io::Disk;
use bytes::Buf;
use mareedb_ipc::wire::stable::log::LogEntry;
use mareedb_ipc::wire::{GroupId, LogPosition, OperationId, decode, encode};
use mareedb_planted::planted;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, VecDeque};

/// The number of durable batches at the end of the log that get no hint yet. A restart verifies them, because a disk
/// that fails at a crash most likely loses those (LOG-3).
const UNHINTED_BATCHES: u64 = 4;

/// The position and size of each entry of a record.
type Sizes = Vec<(LogPosition, u32)>;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum RecordHint {
    Append { id: OperationId, group: GroupId, entries: Sizes },
    Moved { group: GroupId, entries: Sizes },
    Other(Record),
}

/// What the index needs to know about a batch.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Hint {
    pub(super) location: Location,
    records: Vec<RecordHint>,
}

impl Hint {
    pub(super) fn of(batch: &LogBatch, location: Location) -> Hint {
        let size = |entry: &LogEntry| (entry.position, entry_bytes(entry).try_into().unwrap_or(u32::MAX));
        let records = batch.records.iter().map(|record| match record {
            Record::Operation { id, change: Change::Append { group, entries } } => {
                RecordHint::Append { id: *id, group: *group, entries: entries.iter().map(size).collect() }
            }
            Record::Moved { group, entries } => {
                RecordHint::Moved { group: *group, entries: entries.iter().map(size).collect() }
            }
            other => RecordHint::Other(other.clone()),
        });
        Hint { location, records: records.collect() }
    }

    /// Changes the index as the batch would, but caches no entries.
    pub(super) fn apply(self, index: &mut Index) -> Result<(), String> {
        let location = self.location;
        let slot = |(position, bytes): (_, u32)| Slot { position, location, cached: None, bytes: bytes as usize };
        self.records.into_iter().try_for_each(|record| match record {
            RecordHint::Append { id, group, entries } => {
                index.record_operation(id);
                index.append(group, entries.into_iter().map(slot))
            }
            RecordHint::Moved { group, entries } => index.moved(group, entries.into_iter().map(slot)),
            RecordHint::Other(record) => index.apply(record, location),
        })
    }
}

/// The hints of consecutive batches, which are appended to their segment's hint file together.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Chunk {
    /// The segments before this one are no longer needed (LOG-7).
    oldest_segment: u64,
    hints: Vec<Hint>,
}

impl Chunk {
    pub(super) fn write(&self, disk: &mut dyn Disk) {
        let payload = encode(self);
        let header = [&(payload.len() as u64).to_le_bytes()[..], &crc32c::crc32c(&payload).to_le_bytes()].concat();
        disk.append_hints(self.hints[0].location.segment, &[header, payload].concat());
    }

    fn read(file: &mut &[u8]) -> Option<Chunk> {
        let (len, checksum) = (file.try_get_u64_le().ok()?, file.try_get_u32_le().ok()?);
        let payload = file.split_off(..usize::try_from(len).ok()?)?;
        (crc32c::crc32c(payload) == checksum).then(|| decode(payload).ok())?
    }
}

/// The hints that have not been written yet, in the order of their batches.
#[derive(Debug, Default)]
pub(super) struct PendingHints(VecDeque<Hint>);

impl PendingHints {
    pub(super) fn push(&mut self, hint: Hint) {
        self.0.push_back(hint);
    }

    /// Takes the next chunk, once it covers `bytes_min` of the log or the rest of a segment.
    pub(super) fn take(&mut self, segments: &[u64], durable: u64, bytes_min: u64) -> Option<Chunk> {
        let (oldest_segment, open) = (*segments.first()?, *segments.last()?);
        self.0.drain(..self.0.partition_point(|hint| hint.location.segment < oldest_segment));
        let first = self.0.front()?.location;
        // LOG-12
        let durable = durable.saturating_sub(UNHINTED_BATCHES);
        planted!(HintEarly => let durable = u64::MAX);
        let count = self.0.partition_point(|it| it.location.segment == first.segment && it.location.lsn <= durable);
        let bytes = self.0[count.checked_sub(1)?].location.end() - first.offset;
        (first.segment < open || bytes >= bytes_min)
            .then(|| Chunk { oldest_segment, hints: self.0.drain(..count).collect() })
    }
}

/// The hints that a predecessor has left.
#[derive(Default)]
pub(super) struct StoredHints {
    /// The segments before this one are no longer needed.
    pub(super) oldest_segment: u64,
    /// The hints of each segment's first batches, without gaps.
    pub(super) segments: BTreeMap<u64, Vec<Hint>>,
}

impl StoredHints {
    /// Reads the hints of the given segments, which are in ascending order.
    pub(super) fn load(disk: &dyn Disk, segments: &[u64]) -> std::io::Result<StoredHints> {
        let mut stored = StoredHints::default();
        for &segment in segments.iter().rev() {
            if segment < stored.oldest_segment {
                break;
            }
            let (file, segment_bytes) = (disk.read_hints(segment), disk.bytes(segment)?);
            let (mut rest, mut hints) = (&file[..], Vec::<Hint>::new());
            while let Some(chunk) = Chunk::read(&mut rest) {
                stored.oldest_segment = stored.oldest_segment.max(chunk.oldest_segment);
                for hint in chunk.hints {
                    // A chunk that could not be written leaves a gap, which a later one may fill.
                    let (at, last) = (hint.location, hints.last().map(|last| last.location));
                    let next = last.map_or((0, at.lsn), |last| (last.end(), last.lsn + 1));
                    let is_valid = at.segment == segment && at.end() <= segment_bytes && at.lsn < u64::MAX;
                    hints.extend((is_valid && (at.offset, at.lsn) == next).then_some(hint));
                }
            }
            stored.segments.insert(segment, hints);
        }
        Ok(stored)
    }
}
