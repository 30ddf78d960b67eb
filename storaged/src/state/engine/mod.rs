//! The storage engine: an ordered map with atomic batches and snapshots, stored as an LSM tree (ADR 52).
//!
//! lsm-tree provides the table files, their filters and the block cache. This module decides which tables exist.
//!
//! Invariant SM-4: a [`Snapshot`] holds the memtables and tables that it reads. Flushes and compactions therefore keep
//! only the newest version of a key, and neither reads nor writes wait for their disk I/O.

mod compaction;
pub(super) mod compaction_horizon;
mod compaction_policy;
pub(super) mod corruption;
pub(super) mod file_list;
mod flush;
mod levels;
mod links;
mod long_keys;
mod memtable;
mod merge;
mod snapshot;
mod space;
mod table;

pub(super) use flush::Staged;
pub(super) use links::link;
pub(super) use snapshot::{Pairs, Snapshot};
pub(super) use space::Urgency;

use super::error::StoreError;
use crate::io::free_bytes;
use bytes::Bytes;
use compaction_horizon::CompactionHorizon;
use compaction_policy::Burst;
use levels::{Levels, Run};
use lsm_tree::Cache;
use mareedb_ipc::world::now;
use mareedb_planted::planted;
use memtable::Memtable;
use parking_lot::Mutex;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use table::{Table, TableDir};

/// A raw key with its value.
pub(super) type Pair = (Vec<u8>, Bytes);

/// Free space that flushes and compactions leave for the log, which every write needs.
pub(super) const RESERVE_BYTES: u64 = 16 << 20;

/// Data that the file list does not cover yet.
#[derive(Clone)]
enum Layer {
    Memory(Arc<Memtable>),
    /// Tables of a batch that was too large for memory.
    Staged(Run),
}

/// The memtables and tables of a tree at one time.
#[derive(Clone, Default)]
struct Contents {
    active: Arc<Memtable>,
    /// The immutable layers, oldest first.
    unflushed: Vec<Layer>,
    /// The number of leading layers that the next flush writes.
    sealed: usize,
    levels: Arc<Levels>,
}

impl Contents {
    fn rotate(&mut self) {
        if self.active.bytes() > 0 {
            self.unflushed.push(Layer::Memory(std::mem::take(&mut self.active)));
        }
    }
}

/// One LSM tree. The caller writes one batch at a time, and runs one flush at a time.
pub(super) struct Engine {
    dir: PathBuf,
    tables: TableDir,
    /// This lock is never held during disk I/O.
    contents: Mutex<Arc<Contents>>,
    next_seqno: AtomicU64,
    /// Snapshots see the batches below this sequence number.
    visible: AtomicU64,
    /// Whether a failed write has left it unknown which file list is durable. Locked while a list is written.
    durability_unknown: Mutex<bool>,
    /// Locked during a compaction.
    compacting: Mutex<()>,
    /// Replaced tables that snapshots may still read. Removing a file can take seconds, so readers never do it.
    obsolete: Mutex<Vec<Table>>,
    horizon: Mutex<CompactionHorizon>,
    burst: Mutex<Burst>,
    /// Returns the free space on the directory's disk.
    free_bytes: fn(&Path) -> io::Result<u64>,
}

impl Engine {
    /// Opens the tree in `dir`, or creates an empty one there.
    ///
    /// # Errors
    /// Returns an error if the tree is damaged or disk I/O fails.
    pub(super) fn open(dir: &Path, cache: Arc<Cache>) -> Result<Engine, StoreError> {
        let tables = TableDir::create(dir, cache)?;
        if !dir.join("current").try_exists()? {
            file_list::prepare(dir, &Levels::default())?;
            file_list::activate(dir)?;
        }
        let list = file_list::read(dir)?;
        let levels = Levels::open(&list, &tables)?;
        tables.remove_unlisted(levels.tables())?;
        file_list::remove_others(dir, list.number)?;
        let next_seqno = levels.tables().map(|table| table.get_highest_seqno()).max().unwrap_or(0) + 1;
        Ok(Engine {
            dir: dir.to_owned(),
            tables,
            contents: Mutex::new(Arc::new(Contents { levels: Arc::new(levels), ..Contents::default() })),
            next_seqno: next_seqno.into(),
            visible: next_seqno.into(),
            durability_unknown: Mutex::default(),
            compacting: Mutex::default(),
            obsolete: Mutex::default(),
            horizon: Mutex::default(),
            burst: Mutex::new(Burst::new(now())),
            free_bytes,
        })
    }

    /// Overrides the free disk space in tests.
    #[cfg(test)]
    pub(super) fn with_free_bytes(self, free_bytes: fn(&Path) -> io::Result<u64>) -> Engine {
        Engine { free_bytes, ..self }
    }

    fn levels(&self) -> Arc<Levels> {
        self.contents.lock().levels.clone()
    }

    fn update(&self, change: impl FnOnce(&mut Contents)) {
        let mut contents = self.contents.lock();
        // This reference frees a flushed memtable after the lock has been released.
        let _previous = contents.clone();
        change(Arc::make_mut(&mut contents));
        drop(contents);
    }

    /// Allocates the sequence number of a batch.
    pub(super) fn allocate_seqno(&self) -> u64 {
        self.next_seqno.fetch_add(1, Ordering::Relaxed)
    }

    /// Writes values and tombstones, which are invisible until [`Engine::publish`]. A key must not be empty.
    pub(super) fn write(&self, changes: impl IntoIterator<Item = (Vec<u8>, Option<Bytes>)>, seqno: u64) {
        let active = self.contents.lock().active.clone();
        active.extend(changes, seqno);
    }

    /// Makes a batch visible (SM-1).
    pub(super) fn publish(&self, seqno: u64) {
        assert!(seqno < self.next_seqno.load(Ordering::Relaxed), "SM-1: batch {seqno} was never allocated");
        self.visible.store(seqno + 1, Ordering::Release);
    }

    /// Returns a snapshot of the published batches.
    pub(super) fn snapshot(&self) -> Snapshot {
        // SM-4: under the lock, the contents have every visible batch, and no later batch has replaced any of it.
        let contents = self.contents.lock();
        let visible = self.visible.load(Ordering::Acquire);
        planted!(SnapshotMoves => let visible = u64::MAX);
        Snapshot::new(contents.clone(), visible)
    }

    /// Durably replaces the file list. `added` are its new tables, which hold the first `flushed` layers.
    fn commit(&self, added: &[Table], flushed: usize, change: impl FnOnce(&mut Levels)) -> Result<(), StoreError> {
        let unknown = |reason: &str| StoreError::DurabilityUnknown(format!("{}: {reason}", self.dir.display()));
        let mut durability_unknown = self.durability_unknown.lock();
        if *durability_unknown {
            return Err(unknown("an earlier write failed"));
        }
        let mut levels = Levels::clone(&self.levels());
        change(&mut levels);
        let previous = levels.number;
        levels.number += 1;
        file_list::prepare(&self.dir, &levels)?;
        added.iter().for_each(|table| table.set_temporary(false));
        if let Err(error) = file_list::activate(&self.dir) {
            // Either list may survive a crash, so neither may be overwritten until the tree is reopened. Reopening would
            // not fix a disk fault.
            *durability_unknown = true;
            return Err(if crate::disk_error::is_fault(&error) { error.into() } else { unknown(&error.to_string()) });
        }
        self.update(|contents| {
            contents.unflushed.drain(..flushed);
            contents.sealed -= flushed;
            contents.levels = Arc::new(levels);
        });
        // If the removal fails, the next start cleans up.
        let _ = std::fs::remove_file(file_list::path(&self.dir, previous));
        Ok(())
    }

    /// Removes the replaced tables that no snapshot holds. Blocks on disk I/O.
    fn remove_obsolete(&self) {
        let unused: Vec<_> = self.obsolete.lock().extract_if(.., |table| Arc::strong_count(table) == 1).collect();
        unused.into_iter().for_each(|table| table.set_temporary(true));
    }

    /// Allows compactions to drop the history before `horizon` (SM-6). The horizon never moves backwards.
    pub(super) fn set_horizon(&self, horizon: CompactionHorizon) {
        let mut own = self.horizon.lock();
        *own = CompactionHorizon { revision: own.revision.max(horizon.revision), seqno: own.seqno.max(horizon.seqno) };
    }

    /// Returns the size of the tables whose old versions have all expired at `horizon`, but not at the current horizon.
    pub(super) fn newly_expired_bytes(&self, horizon: CompactionHorizon) -> u64 {
        let now = *self.horizon.lock();
        table::bytes(self.levels().tables().filter(|table| horizon.is_after(table) && !now.is_after(table)))
    }

    /// Returns the total size of the listed tables.
    pub(super) fn disk_bytes(&self) -> u64 {
        table::bytes(self.levels().tables())
    }

    /// Returns the number of the current file list, and the ids and checksums of its tables.
    pub(super) fn file_list(&self) -> (u64, Vec<(u64, u128)>) {
        let levels = self.levels();
        (levels.number, levels.tables().map(|it| (it.id(), it.checksum().into_u128())).collect())
    }
}

#[cfg(test)]
mod tests;
