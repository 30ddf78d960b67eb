//! Status boards: one memfd per process, which only that process writes and the others read. It outlives the process.
//!
//! Invariants (docs/formats/ring.md): BOARD-1, only the owner writes; BOARD-2, a reader gets a whole value or the whole one
//! before it, and never waits for a writer. Non-goals: history, and anything that must survive the supervisor.
//!
//! A cell has two slots, written in turn. A writer that dies in the middle spoils the slot that it writes, and the other
//! one still holds the value before. A reader never waits for a writer: it tries a few times, then says that there is
//! nothing.

use crate::exit::ExitCode;
use crate::mapping::Mapping;
use crate::ring::RingError;
use crate::status::CorruptLink;
use crate::topology::Role;
use crate::wire::{decode, encode};
use serde::{Serialize, de::DeserializeOwned};
use std::sync::atomic::{Ordering, fence};
use std::sync::{Arc, Mutex, PoisonError, TryLockError};

/// A number on a status board.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[repr(usize)]
pub enum Gauge {
    /// 1: the daemon serves.
    Ready,
    /// 1: a flush takes longer than `storage.stall_limit_ms`.
    DiskStalled,
    /// Median duration of recent log flushes, microseconds.
    FsyncUsP50,
    /// 99th percentile of recent log flushes, microseconds.
    FsyncUsP99,
    /// Bytes of the state machines on the disk.
    DataBytes,
    /// Free bytes on the file system of the data.
    FreeBytes,
    /// I/O errors since the daemon started.
    IoErrors,
    /// Entries applied since the daemon started.
    Applied,
    /// Bytes written to the log since the daemon started.
    LogBytes,
    /// Log flushes since the daemon started.
    Flushes,
    /// Bytes of the files that the log takes.
    LogFileBytes,
    /// Milliseconds by which the wall clock is ahead of the clock that revisions follow, on consensusd's board: its next run goes
    /// on from there.
    ClockHeldMs,
    /// 1: the disk failed (STO-FAULT). Stays 1 while the supervisor lives: whatever exit code the process still gives, it counts
    /// as [`crate::ExitCode::DiskFault`].
    DiskFault,
    /// The command limit by what the other members take, in bytes, on consensusd's board: its next run goes on from there. 0: not
    /// known.
    CommandBytes,
    /// 1: the disk has no room for the log's next segment.
    LogFull,
    /// When gatewayd last ran, in microseconds since the machine was started: its next run computes from it how long connections
    /// may have waited.
    AwakeUs,
    /// 1: the log is written by threads, and not over io_uring.
    ByThreads,
    /// consensusd: 1 if an operator has drained the node.
    Draining,
    /// storaged: with fewer free bytes than this, writes that add data are rejected.
    PutReserveBytes,
    /// storaged: with fewer free bytes than this, deletes have to wait for the cleanup of earlier ones.
    DeleteReserveBytes,
}

/// A small record on a status board.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Cell {
    /// `String`: the exit reason of the last process that left one.
    ExitReason,
    /// [`crate::CorruptLink`]
    CorruptLink,
    /// [`crate::DaemonStatus`] on the supervisor's board.
    Daemon(Role),
    /// [`crate::NodeStatus`] on the supervisor's board.
    Node,
    /// `Vec<`[`crate::GroupDigest`]`>` on storaged's board.
    Digests,
    /// `Vec<`[`crate::LinkUsage`]`>` on the supervisor's board.
    Links,
    /// `Vec<`[`crate::LogEnd`]`>` on storaged's board.
    LogEnds,
    /// [`crate::Counted`] on storaged's board: durations of durable log writes.
    LogWrites,
    /// `String` on gatewayd's board: why the node is not ready for requests; empty: it is.
    Unready,
    /// `Vec<((String, String), u64)>` on gatewayd's board: code and node of what is wrong with the cluster, and since when, in milliseconds
    /// since 1970.
    Findings,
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
        }
    }
}

const CELLS: usize = 16;
const GAUGES: usize = 64;
pub(crate) const SLOT_BYTES: usize = 4096;
/// The largest record of a cell.
pub const CELL_BYTES_MAX: usize = SLOT_BYTES - SLOT_HEADER;
/// sequence u64, length u32, crc u32
const SLOT_HEADER: usize = 16;
const AT_BEATS: usize = 0;
const AT_GAUGES: usize = 64;
const AT_CELLS: usize = 4096;
pub(crate) const BOARD_BYTES: usize = AT_CELLS + CELLS * 2 * SLOT_BYTES;
const _: () = assert!(AT_GAUGES + GAUGES * 8 <= AT_CELLS);

pub(crate) fn slot_at(cell: usize, sequence: u64) -> usize {
    let slot = usize::from(!sequence.is_multiple_of(2));
    AT_CELLS + (cell * 2 + slot) * SLOT_BYTES
}

fn slot_crc(sequence: u64, payload: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(&sequence.to_le_bytes()), payload)
}

/// The beginning of a text that fits into a cell.
fn cut_to_cell(text: &str) -> &str {
    // Its length takes two bytes at most in front of it.
    &text[..text.floor_char_boundary(CELL_BYTES_MAX - 2)]
}

/// Attempts to take the lock before [`BoardWriter::leave_exit_reason`] gives up.
const LOCK_ATTEMPTS_MAX: usize = 100;

type Sequences = [u64; CELLS];

/// The owner's end of a board.
#[derive(Clone)]
pub struct BoardWriter {
    map: Arc<Mapping>,
    /// Sequence numbers of the cells. The lock keeps threads from writing a cell at the same time.
    sequences: Arc<Mutex<Sequences>>,
}

impl BoardWriter {
    pub(crate) fn new(map: Mapping) -> BoardWriter {
        let mut sequences = [0; CELLS];
        for (cell, sequence) in sequences.iter_mut().enumerate() {
            // Both slots may be whole, or one torn. Continuing above the highest whole sequence overwrites the other slot, so
            // that the last value stays readable until the next one is whole (BOARD-2).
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
        BoardWriter { map: Arc::new(map), sequences: Arc::new(Mutex::new(sequences)) }
    }

    /// A reader of this board. Until this process writes, it reads what the previous run left.
    pub fn reader(&self) -> BoardReader {
        BoardReader { map: self.map.clone() }
    }

    /// Counts a heartbeat, which proves that the main loop runs.
    pub fn beat(&self) {
        self.map.word(AT_BEATS).fetch_add(1, Ordering::Release);
    }

    /// Sets a gauge.
    pub fn set(&self, gauge: Gauge, value: u64) {
        self.map.word(AT_GAUGES + gauge as usize * 8).store(value, Ordering::Release);
    }

    /// Adds to a gauge.
    pub fn add(&self, gauge: Gauge, value: u64) {
        self.map.word(AT_GAUGES + gauge as usize * 8).fetch_add(value, Ordering::AcqRel);
    }

    /// Writes the exit reason, cut to what fits. Never waits for the lock, which a thread that panics may hold itself: then the
    /// reason is only in the journal.
    pub fn leave_exit_reason(&self, text: &str) {
        for _ in 0..LOCK_ATTEMPTS_MAX {
            let mut sequences = match self.sequences.try_lock() {
                Ok(sequences) => sequences,
                Err(TryLockError::Poisoned(poisoned)) => poisoned.into_inner(),
                Err(TryLockError::WouldBlock) => {
                    std::thread::yield_now();
                    continue;
                }
            };
            self.write(&mut sequences, Cell::ExitReason, &encode(&cut_to_cell(text)));
            return;
        }
    }

    /// Logs why this process ends, writes it as exit reason, and returns `exit`.
    pub fn ended(&self, exit: ExitCode, why: &str) -> ExitCode {
        tracing::error!("{why}");
        self.put(Cell::ExitReason, cut_to_cell(why));
        exit
    }

    /// [`BoardWriter::ended`] after an error of a ring. A corrupt link is reported on the board, so that the supervisor replaces
    /// it.
    pub fn ended_by(&self, error: &RingError) -> ExitCode {
        let RingError::Corrupt { link, blame, what } = error else {
            return self.ended(ExitCode::Internal, &error.to_string());
        };
        let (link, blame, what) = (*link, *blame, what.clone());
        self.put(Cell::CorruptLink, &CorruptLink { link, blame, what });
        self.ended(ExitCode::LinkCorrupt, &error.to_string())
    }

    /// Writes a record. One that is larger than [`CELL_BYTES_MAX`] is dropped with a warning: cut texts before.
    pub fn put<T: Serialize + ?Sized>(&self, cell: Cell, value: &T) {
        let payload = encode(&value);
        if payload.len() > CELL_BYTES_MAX {
            tracing::warn!(?cell, bytes = payload.len(), "too large for the status board");
            return;
        }
        // A poisoned lock means that a thread panicked while it wrote; the torn slot that it left is recognised by readers.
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
        let len = u32::try_from(payload.len()).expect("bounded above");
        self.map.write(at + 8, &len.to_le_bytes());
        self.map.write(at + 12, &slot_crc(sequence, payload).to_le_bytes());
        self.map.write(at + SLOT_HEADER, payload);
        self.map.word(at).store(sequence, Ordering::Release);
    }
}

/// Another process's board, read-only.
#[derive(Clone)]
pub struct BoardReader {
    map: Arc<Mapping>,
}

impl BoardReader {
    pub(crate) fn new(map: Mapping) -> BoardReader {
        BoardReader { map: Arc::new(map) }
    }

    /// Heartbeats of the owner's main loop, counted over all runs.
    pub fn beats(&self) -> u64 {
        self.map.load(AT_BEATS)
    }

    /// The value of a gauge; 0 until it is set.
    pub fn get(&self, gauge: Gauge) -> u64 {
        self.map.load(AT_GAUGES + gauge as usize * 8)
    }

    /// The last whole record of a cell (BOARD-2); `None`: there is none.
    pub fn read<T: DeserializeOwned>(&self, cell: Cell) -> Option<T> {
        // Bounded: a fast writer must not keep a reader here.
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

/// The payload of a slot; `None`: it is torn, or was written meanwhile.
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
    // Pairs with the fence in `put`: whoever saw a byte of the next value sees the sequence gone, too.
    fence(Ordering::SeqCst);
    let unchanged = map.load(at) == sequence;
    (unchanged && slot_crc(sequence, &payload) == crc).then_some(payload)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::NodeInProcess;

    /// The panic hook writes the exit reason, also of a thread that panics while it writes a record.
    #[test]
    fn an_exit_reason_never_waits_for_the_lock() {
        let board = NodeInProcess::small("{}").memory().board();
        board.leave_exit_reason("before");
        let held = board.sequences.lock().unwrap();
        board.leave_exit_reason("meanwhile");
        drop(held);
        let read = || board.reader().read::<String>(Cell::ExitReason);
        assert_eq!(read().as_deref(), Some("before"));
        board.leave_exit_reason("after");
        assert_eq!(read().as_deref(), Some("after"));
    }
}
