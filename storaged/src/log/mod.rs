//! The segmented log of a shard. All of the shard's groups share it, so that one device write serves many groups
//! (docs/formats/log.md).
//!
//! Invariants:
//!
//! - LOG-1: only the contiguous prefix of durable batches is acknowledged.
//! - LOG-2: a block that holds acknowledged bytes is never rewritten.
//! - LOG-3: missing acknowledged data is reported as corruption.
//! - LOG-4: the end of the log is sealed before any request is served.
//! - LOG-5: no write of a predecessor can reach the disk after recovery has read the log.
//! - LOG-6: each operation is logged only once.
//! - LOG-7: a segment is recycled only when nothing in it is needed.
//! - LOG-8: an entry is read from disk only after its batch is durable.
//!
//! The shard implements LOG-9, the deferred logging of commit positions.
//!
//! [`Log`] performs no I/O. It returns the writes to make, and the caller reports their completion. It knows nothing
//! about state machines, or about which entries may be purged.

pub mod batch;
mod hints;
pub mod index;
mod live_bytes;
mod open;
mod read;
pub mod recover;

pub use open::Unsealed;
pub use read::Plan;

use crate::io::Disk;
use batch::{LogBatch, Record};
use hints::{Chunk, Hint, PendingHints};
use index::{Index, Location};
use mareedb_ipc::wire::stable::log::LogEntry;
use mareedb_ipc::wire::{GroupId, LogPosition, OperationId};
use mareedb_planted::planted;
use read::Pins;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

/// Size limit for the records of one batch.
pub const BATCH_BYTES_MAX: usize = 2 << 20;
/// Maximum size of the entries that are moved forward in one step.
const MOVE_BYTES_MAX: usize = 256 << 10;
/// Maximum number of old segment files that are kept for recycling.
const SPARES_MAX: usize = 4;
/// Amount of log whose hints are written together. A restart reads about this much of the last segment.
const HINTED_BYTES: u64 = if cfg!(test) { 16 << 10 } else { 512 << 10 };

/// A batch to be written.
#[derive(Clone, Debug)]
pub struct Write {
    /// The LSN to pass to [`Log::written`].
    pub lsn: u64,
    /// The location to write to.
    pub location: Location,
    /// The encoded batch.
    pub bytes: Vec<u8>,
}

/// An operation on segment files. Operations must run in the order in which the log returned them. Otherwise the old
/// files could have a gap, and recovery would treat some of them as leftovers (LOG-11).
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FileWork {
    /// Prepares the next segment's file.
    Prepare {
        /// Number of the next segment.
        number: u64,
        /// The old segment whose file is recycled, if any.
        from: Option<u64>,
        /// Size of the file.
        bytes: u64,
    },
    /// Deletes a surplus file.
    Delete {
        /// Number of the old segment.
        number: u64,
    },
    /// Updates the `end` file once the open segment holds more than its checkpoint.
    Begun {
        /// A durable batch after the checkpoint. Its absence reveals a copy that is missing the open segment (LOG-10).
        batch: u64,
    },
    /// Appends to a hint file.
    Hints(Chunk),
}

impl FileWork {
    /// Performs the operation, durably unless it writes hints.
    ///
    /// # Errors
    /// Returns any I/O error from `disk`.
    pub fn run(&self, disk: &mut dyn Disk) -> std::io::Result<()> {
        match *self {
            FileWork::Prepare { number, from: Some(from), bytes } => {
                if disk.bytes(from)? == bytes {
                    return disk.rename(from, number);
                }
                // The configured segment size has changed.
                disk.create(number, bytes)?;
                disk.delete(from)
            }
            FileWork::Prepare { number, from: None, bytes } => disk.create(number, bytes),
            FileWork::Delete { number } => disk.delete(number),
            FileWork::Begun { batch } => disk.save_end(batch),
            FileWork::Hints(ref chunk) => {
                chunk.write(disk);
                Ok(())
            }
        }
    }
}

fn batch_bytes(records: usize) -> u64 {
    (batch::HEADER_BYTES + records).next_multiple_of(batch::BLOCK) as u64
}

/// The state of the next segment's file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum NextSegment {
    Missing,
    /// The file is being prepared. Holds its number, and the old segment that is being recycled, if any.
    Requested(u64, Option<u64>),
    Ready(u64),
}

/// The log of a shard.
#[derive(Debug)]
pub struct Log {
    /// The log's content, including in-flight batches.
    pub index: Index,
    segment_bytes: u64,
    key: u64,
    writer: u64,
    /// Segments in use, ascending; the last one is open.
    segments: Vec<u64>,
    /// File size of each segment in use.
    sizes: BTreeMap<u64, u64>,
    /// Files available for recycling, oldest first.
    spare: VecDeque<u64>,
    /// Spare files whose size differs from the segment size. They are deleted early, because on a full disk they would
    /// block the usable files behind them.
    wrong_size: BTreeSet<u64>,
    next: NextSegment,
    next_bytes: u64,
    next_number: u64,
    offset: u64,
    next_lsn: u64,
    /// The LSN up to which all batches are durable.
    durable: u64,
    /// LSNs above `durable` whose writes have already completed.
    written: BTreeSet<u64>,
    /// Whether the last batch is a mark or checkpoint, whose loss would be harmless.
    closed: bool,
    /// LSN of the checkpoint that starts the open segment.
    first: u64,
    /// The oldest segment, once it has no live entries, and the last LSN that was issued at that time.
    obsolete: Option<(u64, u64)>,
    pins: Arc<Pins>,
    hints: PendingHints,
    /// The last segment for which [`Log::segment_start_work`] has returned work.
    last_started: Option<u64>,
}

/// Options for opening a log.
#[derive(Clone, Copy, Debug)]
pub struct LogOptions {
    /// Size of a new segment.
    pub segment_bytes: u64,
    /// Capacity of the entry cache, in bytes.
    pub cache_bytes_max: usize,
    /// The attachment number of the log ring, which identifies this run of storaged.
    pub writer: u64,
    /// The last acknowledged batch according to the status page, or 0 if the whole node is starting. In that case,
    /// recovery ignores the hints and verifies every batch.
    pub acknowledged: u64,
}

impl Log {
    /// Returns the number of batches that are not durable yet.
    pub fn in_flight(&self) -> u64 {
        self.next_lsn - 1 - self.durable
    }

    /// Returns the LSN up to which all batches are durable (LOG-1).
    pub fn durable(&self) -> u64 {
        self.durable
    }

    /// Returns the LSN of the last batch, whether or not it is durable.
    pub fn issued(&self) -> u64 {
        self.next_lsn - 1
    }

    /// Returns whether an operation is already in the log (LOG-6).
    pub fn has(&self, id: OperationId) -> bool {
        self.index.last.is_some_and(|last| last.generation == id.generation && id.position <= last.position)
    }

    /// Returns the total size of the segments in use.
    pub fn file_bytes(&self) -> u64 {
        self.sizes.values().sum()
    }

    /// Returns the number of bytes used in the open segment.
    pub fn used_bytes(&self) -> u64 {
        self.offset
    }

    /// Returns the size of the open segment, which may be smaller than usual if it was started on a full disk.
    fn open_bytes(&self) -> u64 {
        let open = self.segments.last();
        open.and_then(|open| self.sizes.get(open)).copied().unwrap_or(0)
    }

    /// Returns whether a batch with `bytes` bytes of records fits into the open segment.
    pub fn fits(&self, bytes: usize) -> bool {
        self.offset + batch_bytes(bytes) <= self.open_bytes()
    }

    /// Returns whether a batch with `bytes` bytes of records fits into a segment that holds only its checkpoint.
    pub fn fits_empty(&self, bytes: usize) -> bool {
        self.checkpoint_bytes() + batch_bytes(bytes) <= self.segment_bytes
    }

    /// Returns the size of the checkpoint batch that starts a segment.
    fn checkpoint_bytes(&self) -> u64 {
        let checkpoint = mareedb_ipc::wire::encode(&self.index.checkpoint()).len();
        batch_bytes(checkpoint + 2 * batch::RECORD_EXTRA_BYTES)
    }

    /// Returns the work that prepares the next segment's file, unless it was already requested. Report the result with
    /// [`Log::prepared`] or [`Log::prepare_failed`].
    pub fn prepare(&mut self) -> Option<FileWork> {
        self.prepare_sized(self.segment_bytes)
    }

    fn prepare_sized(&mut self, bytes: u64) -> Option<FileWork> {
        if self.next != NextSegment::Missing {
            return None;
        }
        let number = self.next_number;
        self.next_number += 1;
        // LOG-7: a pinned file must not be recycled. Only the oldest file is eligible, so that the rest have no gap.
        let usable = self.spare.front().is_some_and(|oldest| !self.pins.is_pinned(*oldest));
        planted!(PinnedRecycled => let usable = true);
        let from = if usable { self.spare.pop_front() } else { None };
        self.next = NextSegment::Requested(number, from);
        self.next_bytes = bytes;
        Some(FileWork::Prepare { number, from, bytes })
    }

    /// Reports that the work from [`Log::prepare`] has succeeded.
    pub fn prepared(&mut self) {
        if let NextSegment::Requested(number, _) = self.next {
            self.next = NextSegment::Ready(number);
        }
    }

    /// Returns the work that is due, once per segment, when a durable batch follows the open segment's checkpoint.
    pub fn segment_start_work(&mut self) -> Option<FileWork> {
        let open = *self.segments.last()?;
        if self.last_started == Some(open) || self.durable <= self.first {
            return None;
        }
        self.last_started = Some(open);
        Some(FileWork::Begun { batch: self.first + 1 })
    }

    /// Returns the next hints to write, if enough have accumulated.
    pub fn hint_work(&mut self) -> Option<FileWork> {
        self.hints.take(&self.segments, self.durable, HINTED_BYTES).map(FileWork::Hints)
    }

    /// Reports that the work from [`Log::prepare`] has failed. The file that was to be recycled becomes the oldest
    /// spare again.
    pub fn prepare_failed(&mut self) {
        if let NextSegment::Requested(_, from) = self.next {
            self.next = NextSegment::Missing;
            if let Some(from) = from {
                self.spare.push_front(from);
            }
        }
    }

    /// Returns work that deletes the oldest spare file, if there are too many spares or it has the wrong size.
    pub fn delete_surplus(&mut self) -> Option<FileWork> {
        let oldest = *self.spare.front()?;
        // An older file that is being recycled returns to the queue if that work fails.
        let in_use = matches!(self.next, NextSegment::Requested(_, Some(_)));
        let is_wanted = self.spare.len() <= SPARES_MAX && !self.wrong_size.contains(&oldest);
        if in_use || is_wanted || self.pins.is_pinned(oldest) {
            return None;
        }
        self.wrong_size.retain(|segment| *segment > oldest);
        self.spare.pop_front();
        Some(FileWork::Delete { number: oldest })
    }

    /// Starts the next segment with a checkpoint, or returns `None` if its file is not ready. No other batch may be
    /// written until the checkpoint is durable, because recovery treats a segment without its first batch as corrupt.
    ///
    /// # Panics
    /// Panics if a batch is still in flight.
    pub fn begin_segment(&mut self) -> Option<Write> {
        assert_eq!(self.in_flight(), 0, "LOG-4: a segment was started while a batch was in flight");
        let NextSegment::Ready(number) = self.next else {
            return None;
        };
        self.next = NextSegment::Missing;
        self.segments.push(number);
        self.sizes.insert(number, self.next_bytes);
        self.offset = 0;
        self.first = self.next_lsn;
        let (write, _) = self.batch(self.index.checkpoint());
        Some(write)
    }

    /// Returns whether the open segment's checkpoint is still in flight. No other batch may be written until it is
    /// durable.
    pub fn is_checkpoint_in_flight(&self) -> bool {
        self.first > self.durable
    }

    /// Encodes the next batch, and returns the write together with the records.
    fn batch(&mut self, records: Vec<Record>) -> (Write, Vec<Record>) {
        assert!(
            self.first == self.next_lsn || !self.is_checkpoint_in_flight(),
            "LOG-4: a batch was issued before the segment's checkpoint was durable"
        );
        let segment = *self.segments.last().expect("a segment should be open");
        let lsn = self.next_lsn;
        self.next_lsn += 1;
        self.closed = matches!(records[..], [Record::Mark | Record::Checkpoint(_), ..]);
        let batch = LogBatch { segment, lsn, durable: self.durable, writer: self.writer, key: self.key, records };
        let bytes = batch.encode();
        let location = Location { segment, offset: self.offset, bytes: bytes.len(), lsn };
        self.offset += bytes.len() as u64;
        assert!(self.offset <= self.open_bytes(), "LOG-2: batch {lsn} extends past the end of segment {segment}");
        assert!(bytes.len().is_multiple_of(batch::BLOCK), "LOG-2: batch {lsn} would share a block with the next one");
        self.hints.push(Hint::of(&batch, location));
        let write = Write { lsn, location, bytes };
        (write, batch.records)
    }

    /// Appends records as one batch, and returns the write to make. The caller must check [`Log::fits`] first.
    ///
    /// # Errors
    /// Returns an error if a record contradicts the log, which means that consensusd violated an invariant.
    pub fn append(&mut self, records: Vec<Record>) -> Result<Write, String> {
        let (write, records) = self.batch(records);
        for record in records {
            self.index.apply(record, write.location)?;
        }
        Ok(write)
    }

    /// Returns a batch that records how far the log is durable, unless the last batch already does (LOG-3). It is a
    /// mark, or the next segment's checkpoint if the open segment is full and the next file is ready.
    pub fn closing_batch(&mut self) -> Option<Write> {
        if self.in_flight() > 0 || self.closed {
            None
        } else if self.fits(batch::RECORD_EXTRA_BYTES) {
            let (write, _) = self.batch(vec![Record::Mark]);
            Some(write)
        } else {
            self.begin_segment()
        }
    }

    /// Reports that a batch is on disk, and returns the LSN up to which the log is now durable (LOG-1).
    ///
    /// # Panics
    /// Panics if the batch was never issued.
    pub fn written(&mut self, lsn: u64) -> u64 {
        assert!(lsn <= self.issued(), "LOG-1: batch {lsn} was written, but never issued");
        self.written.insert(lsn);
        planted!(GapAcknowledged => self.durable = self.durable.max(lsn));
        while self.written.remove(&(self.durable + 1)) {
            self.durable += 1;
        }
        self.index.set_durable(self.durable);
        self.durable
    }

    /// Turns the oldest segments into spares if they have no live entries and the batch that made them obsolete is
    /// durable (LOG-7).
    pub fn recycle(&mut self) {
        // Keep the previous segment, which has the same metadata, while the open segment holds only its checkpoint. If
        // that checkpoint were corrupted, recovery would mistake the segment for a spare file and lose all metadata.
        let kept = 1 + usize::from(self.durable <= self.first);
        while self.segments.len() > kept && self.index.live_in(self.segments[0]) == 0 {
            let oldest = self.segments[0];
            let since = match self.obsolete {
                Some((segment, since)) if segment == oldest => since,
                _ => self.issued(),
            };
            self.obsolete = Some((oldest, since));
            planted!(RecycledEarly => let since = 0);
            if self.durable < since {
                return;
            }
            self.segments.remove(0);
            if self.sizes.remove(&oldest) != Some(self.segment_bytes) {
                self.wrong_size.insert(oldest);
            }
            self.spare.push_back(oldest);
        }
    }

    /// Plans to read some entries of the oldest segment for [`Log::moved`], if much of the log's disk space is garbage.
    pub fn plan_cold_moves(&self) -> Vec<Plan> {
        let live = self.index.live_bytes() as u64;
        // Allow for the segment being written, one that is filling with moved entries, and the space that this rule
        // bounds.
        let allowed = 2 * live + 3 * self.segment_bytes;
        let used = self.file_bytes();
        if used <= allowed {
            return Vec::new();
        }
        self.index
            .entries_in(self.segments[0], MOVE_BYTES_MAX)
            .into_iter()
            .map(|(group, indexes)| self.plan_of(group, &indexes))
            .collect()
    }

    /// Returns the record that removes the entries covered by an installed snapshot, or `None` if they are already
    /// purged. The record must be appended before any other change, and be durable before anything depends on it.
    pub fn installed(&self, group: GroupId, upto: LogPosition) -> Option<Record> {
        let state = self.index.groups.get(&group)?;
        if state.purged.is_some_and(|purged| purged.index >= upto.index) {
            return None;
        }
        // RAFT-2: if the snapshot conflicts with an entry, all later entries belong to a divergent history.
        let known = state.entries.get(&upto.index).map(|slot| slot.position);
        Some(Record::Installed { group, upto, discard_later: known.is_some_and(|known| known != upto) })
    }

    /// Returns the record that moves entries forward so that their segment can be recycled, or `None` if all were
    /// purged or replaced since they were read. The record must be appended before any other change.
    pub fn moved(&self, group: GroupId, mut entries: Vec<LogEntry>) -> Option<Record> {
        let state = self.index.groups.get(&group)?;
        entries.retain(|entry| {
            let slot = state.entries.get(&entry.position.index);
            slot.is_some_and(|slot| slot.position == entry.position)
        });
        (!entries.is_empty()).then_some(Record::Moved { group, entries })
    }
}

#[cfg(test)]
pub(crate) mod tests;
