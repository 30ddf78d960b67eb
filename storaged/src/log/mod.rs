//! One segmented log a shard, shared by its groups, so that one device write serves many (docs/formats/log.md).
//!
//! Invariants: LOG-1 only the contiguous prefix of batches is acknowledged; LOG-2 a block with acknowledged bytes is never
//! rewritten; LOG-3 what is missing of it is damage; LOG-4 the end is sealed before anything is answered; LOG-5 no write of a
//! predecessor can land after recovery has read; LOG-6 an operation is taken once; LOG-7 a segment is used again only when
//! nothing in it is needed; LOG-8 an entry is read from its batch only when that is durable. LOG-9, late commit positions, is the
//! shard's.
//!
//! [`Log`] does no input and output: it returns what to write, and its caller reports what was written. Non-goals: it knows nothing of
//! state machines, nor of who may purge what.

pub mod batch;
pub(crate) mod failpoint;
pub mod index;
mod live_bytes;
mod open;
mod read;
pub mod recover;

pub use open::Unsealed;
pub use read::Plan;

use crate::io::Disk;
use batch::{LogBatch, Record};
use failpoint::{Failpoint, failpoint};
use index::{Index, Location};
use mareedb_ipc::wire::lasting::log::LogEntry;
use mareedb_ipc::wire::{GroupId, LogPosition, OperationId};
use read::Pins;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

/// Bytes of records after which a batch ends.
pub const BATCH_BYTES_MAX: usize = 2 << 20;
/// Bytes of entries that are moved forward at once.
const MOVE_BYTES_MAX: usize = 256 << 10;
/// Old files that are kept for new segments.
const SPARES_MAX: usize = 4;

/// A batch to be written.
#[derive(Clone, Debug)]
pub struct Write {
    /// LSN, for [`Log::written`].
    pub lsn: u64,
    /// Where to write.
    pub location: Location,
    /// The encoded batch.
    pub bytes: Vec<u8>,
}

/// Work on segment files, to be done in the order in which the log returned it: the old files must stay a gapless run, or recovery would
/// take some for left over (LOG-11).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FileWork {
    /// Make the next segment's file.
    Prepare {
        /// Number of the next segment.
        number: u64,
        /// The old segment whose file is used again.
        from: Option<u64>,
        /// Size of the file.
        bytes: u64,
    },
    /// Delete a file that is not needed.
    Delete {
        /// Number of the old segment.
        number: u64,
    },
    /// The open segment holds more than its checkpoint.
    Begun {
        /// The full segment before, to be read ahead: a successor reads it, and writes bypass the page cache.
        before: Option<u64>,
        /// A durable batch after the checkpoint: a copy without the open segment lacks it (LOG-10).
        batch: u64,
    },
}

impl FileWork {
    /// Does the work, durably.
    ///
    /// # Errors
    /// The disk.
    pub fn run(self, disk: &mut dyn Disk) -> std::io::Result<()> {
        match self {
            FileWork::Prepare { number, from: Some(from), bytes } => {
                if disk.bytes(from)? == bytes {
                    return disk.rename(from, number);
                }
                // The setting has changed.
                disk.create(number, bytes)?;
                disk.delete(from)
            }
            FileWork::Prepare { number, from: None, bytes } => disk.create(number, bytes),
            FileWork::Delete { number } => disk.delete(number),
            FileWork::Begun { before, batch } => {
                if let Some(before) = before {
                    disk.expect_read(before);
                }
                disk.remember(batch)
            }
        }
    }
}

fn batch_bytes(records: usize) -> u64 {
    (batch::HEADER_BYTES + records).next_multiple_of(batch::BLOCK) as u64
}

/// The file of the next segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum NextSegment {
    Missing,
    /// With the old segment whose file is used again.
    Requested(u64, Option<u64>),
    Ready(u64),
}

/// The log of a shard.
#[derive(Debug)]
pub struct Log {
    /// Content of the log, batches in flight included.
    pub index: Index,
    segment_bytes: u64,
    key: u64,
    writer: u64,
    /// Segments in use, ascending; the last one is open.
    segments: Vec<u64>,
    /// Bytes of the segments in use.
    sizes: BTreeMap<u64, u64>,
    /// Files to be used again, oldest first.
    spare: VecDeque<u64>,
    /// Those of them that have not the size of a segment. They are deleted first: on a full disk they would stand before those that can be used.
    misfits: BTreeSet<u64>,
    next: NextSegment,
    next_bytes: u64,
    next_number: u64,
    offset: u64,
    next_lsn: u64,
    /// Every batch up to this one is durable.
    durable: u64,
    /// Batches above that are written already.
    written: BTreeSet<u64>,
    /// Whether the last batch holds nothing that would be missed.
    closed: bool,
    /// The checkpoint that begins the open segment.
    first: u64,
    /// The oldest segment when nothing in it is needed any more, and the last batch then.
    unneeded: Option<(u64, u64)>,
    pins: Arc<Pins>,
    /// The last segment for which [`Log::begun`] has returned work.
    begun: Option<u64>,
}

/// How a log is opened.
#[derive(Clone, Copy, Debug)]
pub struct LogOptions {
    /// Size of a new segment.
    pub segment_bytes: u64,
    /// Bytes of entries that are cached.
    pub cache_bytes_max: usize,
    /// This run's attachment to the log ring.
    pub writer: u64,
    /// The last acknowledged batch, as the board has it; 0: unknown.
    pub acknowledged: u64,
}

impl Log {
    /// How many batches are not durable yet.
    pub fn in_flight(&self) -> u64 {
        self.next_lsn - 1 - self.durable
    }

    /// Every batch up to this one is durable (LOG-1).
    pub fn durable(&self) -> u64 {
        self.durable
    }

    /// The last batch, durable or not.
    pub fn issued(&self) -> u64 {
        self.next_lsn - 1
    }

    /// Whether an operation is in the log already (LOG-6).
    pub fn has(&self, id: OperationId) -> bool {
        self.index.last.is_some_and(|last| last.generation == id.generation && id.position <= last.position)
    }

    /// Bytes of the segments in use.
    pub fn file_bytes(&self) -> u64 {
        self.sizes.values().sum()
    }

    /// Bytes of the open segment that are taken.
    pub fn used_bytes(&self) -> u64 {
        self.offset
    }

    /// Size of the open segment: smaller than others if it was begun on a full disk.
    fn open_bytes(&self) -> u64 {
        let open = self.segments.last();
        open.and_then(|open| self.sizes.get(open)).copied().unwrap_or(0)
    }

    /// Whether a batch with so many bytes of records fits into the open segment.
    pub fn fits(&self, bytes: usize) -> bool {
        self.offset + batch_bytes(bytes) <= self.open_bytes()
    }

    /// Whether a batch with so many bytes of records fits into a segment that holds nothing but its checkpoint.
    pub fn fits_empty(&self, bytes: usize) -> bool {
        self.checkpoint_bytes() + batch_bytes(bytes) <= self.segment_bytes
    }

    /// Bytes that a segment begins with.
    fn checkpoint_bytes(&self) -> u64 {
        let checkpoint = mareedb_ipc::wire::encode(&self.index.checkpoint()).len();
        batch_bytes(checkpoint + 2 * batch::RECORD_EXTRA_BYTES)
    }

    /// Work for the next segment's file, unless it is under way. Ends with [`Log::prepared`] or [`Log::prepare_failed`].
    pub fn prepare(&mut self) -> Option<FileWork> {
        self.prepare_sized(self.segment_bytes)
    }

    fn prepare_sized(&mut self, bytes: u64) -> Option<FileWork> {
        if self.next != NextSegment::Missing {
            return None;
        }
        let number = self.next_number;
        self.next_number += 1;
        // LOG-7: a file that nobody reads. The oldest one, or none, so that the others have no gap.
        let usable = self.spare.front().is_some_and(|oldest| !self.pins.holds(*oldest) || failpoint(Failpoint::Pinned));
        let from = if usable { self.spare.pop_front() } else { None };
        self.next = NextSegment::Requested(number, from);
        self.next_bytes = bytes;
        Some(FileWork::Prepare { number, from, bytes })
    }

    /// [`Log::prepare`]'s work is done.
    pub fn prepared(&mut self) {
        if let NextSegment::Requested(number, _) = self.next {
            self.next = NextSegment::Ready(number);
        }
    }

    /// Work that is due once something follows the checkpoint of the open segment.
    pub fn begun(&mut self) -> Option<FileWork> {
        let mut newest = self.segments.iter().rev().copied();
        let open = newest.next()?;
        if self.begun == Some(open) || self.durable <= self.first {
            return None;
        }
        self.begun = Some(open);
        Some(FileWork::Begun { before: newest.next(), batch: self.first + 1 })
    }

    /// [`Log::prepare`]'s work has failed. The old file that was to be used is the oldest one again.
    pub fn prepare_failed(&mut self) {
        if let NextSegment::Requested(_, from) = self.next {
            self.next = NextSegment::Missing;
            if let Some(from) = from {
                self.spare.push_front(from);
            }
        }
    }

    /// Deletes a file when too many wait to be used again, or the oldest one cannot be.
    pub fn surplus(&mut self) -> Option<FileWork> {
        let oldest = *self.spare.front()?;
        // An older one comes back if the work fails.
        let in_use = matches!(self.next, NextSegment::Requested(_, Some(_)));
        let is_wanted = self.spare.len() <= SPARES_MAX && !self.misfits.contains(&oldest);
        if in_use || is_wanted || self.pins.holds(oldest) {
            return None;
        }
        self.misfits.retain(|misfit| *misfit > oldest);
        self.spare.pop_front();
        Some(FileWork::Delete { number: oldest })
    }

    /// Begins the next segment with a checkpoint; `None`: its file is not ready. No other batch may be written until the checkpoint is
    /// durable: recovery takes a segment whose first batch is missing for damaged.
    ///
    /// # Panics
    /// A batch is still being written.
    pub fn begin_segment(&mut self) -> Option<Write> {
        assert_eq!(self.in_flight(), 0, "LOG-4: a segment is begun with a batch in flight");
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

    /// Whether the checkpoint of the open segment is not durable yet: until it is, no other batch may be written.
    pub fn is_beginning(&self) -> bool {
        self.first > self.durable
    }

    /// Encodes the next batch, and gives the records back.
    fn batch(&mut self, records: Vec<Record>) -> (Write, Vec<Record>) {
        assert!(
            self.first == self.next_lsn || !self.is_beginning(),
            "LOG-4: a batch follows the beginning of a segment that is not durable"
        );
        let segment = *self.segments.last().expect("a segment is open");
        let lsn = self.next_lsn;
        self.next_lsn += 1;
        self.closed = matches!(records[..], [Record::Mark | Record::Checkpoint(_), ..]);
        let batch = LogBatch { segment, lsn, durable: self.durable, writer: self.writer, key: self.key, records };
        let bytes = batch.encode();
        let location = Location { segment, offset: self.offset, bytes: bytes.len(), lsn };
        self.offset += bytes.len() as u64;
        assert!(self.offset <= self.open_bytes(), "LOG-2: batch {lsn} reaches beyond segment {segment}");
        let write = Write { lsn, location, bytes };
        (write, batch.records)
    }

    /// Adds records as one batch, and returns what to write. The caller has checked [`Log::fits`].
    ///
    /// # Errors
    /// A record contradicts the log: a broken invariant of consensusd.
    pub fn take(&mut self, records: Vec<Record>) -> Result<Write, String> {
        let (write, records) = self.batch(records);
        for record in records {
            self.index.take(record, write.location)?;
        }
        Ok(write)
    }

    /// A batch that records how far the log is durable, if none does so yet (LOG-3): a mark, or the checkpoint of the next segment if
    /// this one is full and the next one's file is ready.
    pub fn closing(&mut self) -> Option<Write> {
        if self.in_flight() > 0 || self.closed {
            None
        } else if self.fits(batch::RECORD_EXTRA_BYTES) {
            let (write, _) = self.batch(vec![Record::Mark]);
            Some(write)
        } else {
            self.begin_segment()
        }
    }

    /// A batch is on disk. Returns how far the log is durable now (LOG-1).
    pub fn written(&mut self, lsn: u64) -> u64 {
        self.written.insert(lsn);
        if failpoint(Failpoint::Prefix) {
            self.durable = self.durable.max(lsn);
        }
        while self.written.remove(&(self.durable + 1)) {
            self.durable += 1;
        }
        self.index.set_durable(self.durable);
        self.durable
    }

    /// Releases the oldest segments while nothing in them is needed, once the batch that made them unneeded is durable (LOG-7).
    pub fn recycle(&mut self) {
        // While the open segment holds only its checkpoint, recovery would take it for a spare file if that were damaged, and all small
        // state would be lost: until then the segment before, which has the same state, is kept.
        let kept = 1 + usize::from(self.durable <= self.first);
        while self.segments.len() > kept && self.index.live_in(self.segments[0]) == 0 {
            let oldest = self.segments[0];
            let since = match self.unneeded {
                Some((segment, since)) if segment == oldest => since,
                _ => self.issued(),
            };
            self.unneeded = Some((oldest, since));
            if self.durable < since && !failpoint(Failpoint::Unneeded) {
                return;
            }
            self.segments.remove(0);
            if self.sizes.remove(&oldest) != Some(self.segment_bytes) {
                self.misfits.insert(oldest);
            }
            self.spare.push_back(oldest);
        }
    }

    /// Some entries of the oldest segment, for [`Log::moved`], when much of the log's files is not needed any more.
    pub fn cold(&self) -> Vec<Plan> {
        let live = self.index.live_bytes() as u64;
        // One to write to, one that is being filled up with moved entries, and what this rule bounds.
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

    /// The record that removes the entries that an installed snapshot covers; `None`: there are none. To be taken before anything else
    /// changes, and durable before anything rests on it.
    pub fn installed(&self, group: GroupId, upto: LogPosition) -> Option<Record> {
        let state = self.index.groups.get(&group)?;
        if state.purged.is_some_and(|purged| purged.index >= upto.index) {
            return None;
        }
        // RAFT-2: what follows an entry that the snapshot contradicts is of another history.
        let known = state.entries.get(&upto.index).map(|slot| slot.position);
        Some(Record::Installed { group, upto, alone: known.is_some_and(|known| known != upto) })
    }

    /// The record that keeps entries when their segment is used again; `None`: all were purged or replaced since they were read. To be taken
    /// before anything else changes.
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
