//! Shared-memory status pages. Each process has one memfd that it writes and the other processes read. A page outlives
//! its process.
//!
//! Invariants (docs/formats/ring.md):
//! - BOARD-1: only the owner writes to a page.
//! - BOARD-2: a reader gets either the latest value or the previous one, never a torn one, and never waits for a
//!   writer.
//!
//! A cell has two slots that are written alternately. A writer that crashes mid-write tears one slot, while the other
//! still holds the previous value. A reader retries a bounded number of times and then reports no value.
//!
//! Status pages keep no history and do not survive the supervisor.

use crate::exit::ExitCode;
use crate::mapping::Mapping;
use crate::ring::RingError;
use crate::status::CorruptLink;
use crate::topology::Role;
use crate::wire::{decode, encode};
use serde::{Serialize, de::DeserializeOwned};
use std::sync::atomic::{Ordering, fence};
use std::sync::{Arc, Mutex, PoisonError, TryLockError};

/// A numeric value on a status page.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[repr(usize)]
pub enum Gauge {
    /// 1 if the daemon is serving.
    Ready,
    /// 1 if a flush is taking longer than `storage.stall_limit_ms`.
    DiskStalled,
    /// Median duration of recent log flushes, in microseconds.
    FsyncUsP50,
    /// 99th percentile duration of recent log flushes, in microseconds.
    FsyncUsP99,
    /// On-disk size of the state machines, in bytes.
    DataBytes,
    /// Free bytes on the file system that holds the data directory.
    FreeBytes,
    /// I/O errors since the daemon started.
    IoErrors,
    /// Entries applied since the daemon started.
    Applied,
    /// Bytes written to the log since the daemon started.
    LogBytes,
    /// Log flushes since the daemon started.
    Flushes,
    /// Total size of the log files, in bytes.
    LogFileBytes,
    /// Milliseconds by which the wall clock is ahead of the revision clock. consensusd sets this and resumes from it
    /// after a restart.
    ClockHeldMs,
    /// 1 if the disk has failed (STO-FAULT). The gauge stays set for the lifetime of the supervisor, which treats any
    /// later exit code of the process as [`crate::ExitCode::DiskFault`].
    DiskFault,
    /// The command size limit in bytes, derived from what the other members accept, or 0 if unknown. consensusd sets
    /// this and resumes from it after a restart.
    CommandBytes,
    /// 1 if the disk has no space for the next log segment.
    LogFull,
    /// The time at which gatewayd last ran, in microseconds since boot. After a restart, gatewayd uses it to compute
    /// how long connections may have been waiting.
    AwakeUs,
    /// 1 if the log is written by I/O threads instead of io_uring.
    UsesIoThreads,
    /// 1 if an operator has drained the node, or 2 if its replicas should move too. Set by consensusd.
    Draining,
    /// The free space in bytes below which writes that add data are rejected. Set by storaged.
    PutReserveBytes,
    /// The free space in bytes below which deletes must wait for the cleanup of earlier deletes. Set by storaged.
    DeleteReserveBytes,
    /// The highest revision in a response of the etcd API. gatewayd sets this and resumes from it after a restart.
    /// On storaged's page, it is the value that had been saved when storaged started.
    EtcdRevision,
}

/// Identifies a small record on a status page.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Cell {
    /// The most recently recorded exit reason, as a `String`.
    ExitReason,
    /// A [`crate::CorruptLink`] report.
    CorruptLink,
    /// A [`crate::DaemonStatus`], written by the supervisor.
    Daemon(Role),
    /// The [`crate::NodeStatus`], written by the supervisor.
    Node,
    /// A `Vec` of [`crate::GroupDigest`], written by storaged.
    Digests,
    /// A `Vec` of [`crate::LinkUsage`], written by the supervisor.
    Links,
    /// A `Vec` of [`crate::LogEnd`], written by storaged.
    LogEnds,
    /// A [`crate::HistogramSnapshot`] of the latency of durable log writes, written by storaged.
    LogWrites,
    /// The reason why the node is not ready for requests, as a `String` that is empty if it is ready. Written by
    /// gatewayd.
    Unready,
    /// The current findings as a `Vec<((String, String), u64)>` of code, node and start time in Unix milliseconds.
    /// Written by gatewayd.
    Findings,
    /// An `Option` of [`crate::EtcdUsage`], written by storaged.
    EtcdUsage,
    /// The size of each shard's log files in bytes, as a `Vec<u64>`. Written by storaged.
    LogSizes,
    /// The open [`crate::once::Sessions`], which gatewayd writes for its successor.
    Sessions,
}

impl Cell {
    fn index(self) -> usize {
        match self {
            Cell::ExitReason => 0,
            Cell::CorruptLink => 1,
            Cell::Daemon(role) => 2 + role as usize,
            Cell::Node => 6,
            Cell::Digests => 7,
            Cell::Links => 8,
            Cell::LogEnds => 9,
            Cell::LogWrites => 10,
            Cell::Unready => 11,
            Cell::Findings => 12,
            Cell::EtcdUsage => 13,
            Cell::LogSizes => 14,
            Cell::Sessions => 15,
        }
    }
}

const CELLS: usize = 16;
const GAUGES: usize = 64;
pub(crate) const SLOT_BYTES: usize = 4096;
/// Maximum size of a cell's record, in bytes.
pub const CELL_BYTES_MAX: usize = SLOT_BYTES - SLOT_HEADER;
/// Size of a slot header: sequence number (`u64`), length (`u32`) and CRC (`u32`).
const SLOT_HEADER: usize = 16;
const AT_HEARTBEATS: usize = 0;
const AT_GAUGES: usize = 64;
const AT_CELLS: usize = 4096;
pub(crate) const STATUS_PAGE_BYTES: usize = AT_CELLS + CELLS * 2 * SLOT_BYTES;
const _: () = assert!(AT_GAUGES + GAUGES * 8 <= AT_CELLS);

pub(crate) fn slot_at(cell: usize, sequence: u64) -> usize {
    let slot = usize::from(!sequence.is_multiple_of(2));
    AT_CELLS + (cell * 2 + slot) * SLOT_BYTES
}

fn slot_crc(sequence: u64, payload: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(&sequence.to_le_bytes()), payload)
}

/// Returns the longest prefix of `text` that fits into a cell.
fn truncate_to_cell(text: &str) -> &str {
    // The length prefix needs at most two bytes.
    &text[..text.floor_char_boundary(CELL_BYTES_MAX - 2)]
}

/// Number of lock attempts after which [`StatusPageWriter::set_exit_reason`] gives up.
const LOCK_ATTEMPTS_MAX: usize = 100;

type Sequences = [u64; CELLS];

/// The owner's write handle to a status page.
#[derive(Clone)]
pub struct StatusPageWriter {
    map: Arc<Mapping>,
    /// The sequence number of each cell. The lock prevents concurrent writes to a cell.
    sequences: Arc<Mutex<Sequences>>,
}

impl StatusPageWriter {
    pub(crate) fn new(map: Mapping) -> StatusPageWriter {
        let mut sequences = [0; CELLS];
        for (cell, sequence) in sequences.iter_mut().enumerate() {
            // At most one slot is torn. Continuing from the highest intact sequence number overwrites the other slot,
            // so the last value stays readable until the next one is complete (BOARD-2).
            *sequence = [0, 1]
                .into_iter()
                .filter_map(|slot| {
                    let at = slot_at(cell, slot);
                    let sequence = map.word(at).load(Ordering::Acquire);
                    (slot_at(cell, sequence) == at).then(|| read_slot(&map, sequence, at)).flatten().map(|_| sequence)
                })
                .max()
                .unwrap_or(0);
        }
        StatusPageWriter { map: Arc::new(map), sequences: Arc::new(Mutex::new(sequences)) }
    }

    /// Returns a reader for this page. It sees the previous run's values until this process overwrites them.
    pub fn reader(&self) -> StatusPageReader {
        StatusPageReader { map: self.map.clone() }
    }

    /// Increments the heartbeat counter to show that the main loop is running.
    pub fn heartbeat(&self) {
        self.map.word(AT_HEARTBEATS).fetch_add(1, Ordering::Release);
    }

    /// Sets a gauge.
    pub fn set(&self, gauge: Gauge, value: u64) {
        self.map.word(AT_GAUGES + gauge as usize * 8).store(value, Ordering::Release);
    }

    /// Adds to a gauge.
    pub fn add(&self, gauge: Gauge, value: u64) {
        self.map.word(AT_GAUGES + gauge as usize * 8).fetch_add(value, Ordering::AcqRel);
    }

    /// Records the exit reason, truncated to fit its cell.
    ///
    /// This never blocks on the lock, because a panicking thread may already hold it. In that case the reason appears
    /// only in the system journal.
    pub fn set_exit_reason(&self, text: &str) {
        for _ in 0..LOCK_ATTEMPTS_MAX {
            let mut sequences = match self.sequences.try_lock() {
                Ok(sequences) => sequences,
                Err(TryLockError::Poisoned(poisoned)) => poisoned.into_inner(),
                Err(TryLockError::WouldBlock) => {
                    std::thread::yield_now();
                    continue;
                }
            };
            self.write(&mut sequences, Cell::ExitReason, &encode(&truncate_to_cell(text)));
            return;
        }
    }

    /// Logs `reason`, records it as this process's exit reason and returns `exit`.
    pub fn report_exit(&self, exit: ExitCode, reason: &str) -> ExitCode {
        tracing::error!("{reason}");
        self.put(Cell::ExitReason, truncate_to_cell(reason));
        exit
    }

    /// Calls [`StatusPageWriter::report_exit`] for a ring error. A corrupt link is also recorded on the page so that
    /// the supervisor replaces it.
    pub fn report_ring_error(&self, error: &RingError) -> ExitCode {
        let RingError::Corrupt { link, blame, message } = error else {
            return self.report_exit(ExitCode::Internal, &error.to_string());
        };
        let (link, blame, message) = (*link, *blame, message.clone());
        self.put(Cell::CorruptLink, &CorruptLink { link, blame, message });
        self.report_exit(ExitCode::LinkCorrupt, &error.to_string())
    }

    /// Writes a record to a cell. A record larger than [`CELL_BYTES_MAX`] is dropped with a warning, so callers should
    /// truncate long strings.
    pub fn put<T: Serialize + ?Sized>(&self, cell: Cell, value: &T) {
        let payload = encode(&value);
        if payload.len() > CELL_BYTES_MAX {
            tracing::warn!(?cell, bytes = payload.len(), "record is too large for the status page");
            return;
        }
        // A poisoned lock means that a thread panicked mid-write. Readers detect the torn slot that it left.
        let mut sequences = self.sequences.lock().unwrap_or_else(PoisonError::into_inner);
        self.write(&mut sequences, cell, &payload);
    }

    fn write(&self, sequences: &mut Sequences, cell: Cell, payload: &[u8]) {
        // 0 marks a slot that is being written.
        let sequence = sequences[cell.index()].wrapping_add(1).max(1);
        sequences[cell.index()] = sequence;
        let at = slot_at(cell.index(), sequence);
        self.map.word(at).store(0, Ordering::Release);
        fence(Ordering::SeqCst);
        let len = u32::try_from(payload.len()).expect("the payload should fit into a cell");
        self.map.write(at + 8, &len.to_le_bytes());
        self.map.write(at + 12, &slot_crc(sequence, payload).to_le_bytes());
        self.map.write(at + SLOT_HEADER, payload);
        self.map.word(at).store(sequence, Ordering::Release);
    }
}

/// A read-only handle to a status page.
#[derive(Clone)]
pub struct StatusPageReader {
    map: Arc<Mapping>,
}

impl StatusPageReader {
    pub(crate) fn new(map: Mapping) -> StatusPageReader {
        StatusPageReader { map: Arc::new(map) }
    }

    /// Returns the heartbeat count of the owner's main loop, accumulated across restarts.
    pub fn heartbeats(&self) -> u64 {
        self.map.load(AT_HEARTBEATS)
    }

    /// Returns the value of a gauge, or 0 if it was never set.
    pub fn get(&self, gauge: Gauge) -> u64 {
        self.map.load(AT_GAUGES + gauge as usize * 8)
    }

    /// Returns the latest intact record in a cell, if there is one (BOARD-2).
    pub fn read<T: DeserializeOwned>(&self, cell: Cell) -> Option<T> {
        // Retries are bounded so that a fast writer cannot stall the reader.
        for _ in 0..8 {
            let mut slots = [0u64, 1].map(|slot| {
                let at = slot_at(cell.index(), slot);
                (self.map.load(at), at)
            });
            slots.sort_unstable_by_key(|(sequence, _)| std::cmp::Reverse(*sequence));
            if slots[0].0 == 0 {
                return None;
            }
            for (sequence, at) in slots {
                if let Some(payload) = read_slot(&self.map, sequence, at) {
                    return decode(&payload).ok();
                }
            }
        }
        None
    }
}

/// Returns the payload of a slot, or `None` if the slot is torn or was overwritten during the read.
fn read_slot(map: &Mapping, sequence: u64, at: usize) -> Option<Vec<u8>> {
    if sequence == 0 {
        return None;
    }
    let mut word = [0; 4];
    map.read(at + 8, &mut word);
    let len = u32::from_le_bytes(word) as usize;
    map.read(at + 12, &mut word);
    let crc = u32::from_le_bytes(word);
    if len > CELL_BYTES_MAX {
        return None;
    }
    let mut payload = vec![0; len];
    map.read(at + SLOT_HEADER, &mut payload);
    // Pairs with the SeqCst fence in `StatusPageWriter::write`: a reader that saw any byte of the next value also sees
    // that the sequence number has changed.
    fence(Ordering::SeqCst);
    let unchanged = map.load(at) == sequence;
    (unchanged && slot_crc(sequence, &payload) == crc).then_some(payload)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::NodeInProcess;

    /// The panic hook records the exit reason, and it may run on a thread that panicked while holding the lock.
    #[test]
    fn an_exit_reason_never_waits_for_the_lock() {
        let status_page = NodeInProcess::small("{}").memory().status_page();
        status_page.set_exit_reason("before");
        let held = status_page.sequences.lock().unwrap();
        status_page.set_exit_reason("meanwhile");
        drop(held);
        let read = || status_page.reader().read::<String>(Cell::ExitReason);
        assert_eq!(read().as_deref(), Some("before"));
        status_page.set_exit_reason("after");
        assert_eq!(read().as_deref(), Some("after"));
    }
}
