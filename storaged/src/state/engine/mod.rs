//! The adapter to the lsm-tree storage engine. The store uses it as an ordered map versioned by sequence numbers, with
//! a compaction filter that drops expired history ([`compaction_horizon`]).
//!
//! lsm-tree numbers its file lists from the counter that it is configured with, and a read at sequence number S uses
//! the newest list numbered below S. Batches must therefore use the same counter (SM-4). With a separate one, a tree
//! that is flushed and compacted more often than it is written would serve an old list and miss recent writes.
//!
//! `drop_range` resurrects deleted keys if it drops their tombstones, so it is used only on tables whose tombstones are
//! not needed.

mod appends;
mod cleanup_flush;
mod compaction;
pub(super) mod compaction_horizon;
mod compaction_policy;
pub(super) mod corruption;
mod evacuation;
mod failed_writes;
mod forced_compaction;
mod links;
mod obsolete_files;
mod space;

pub(super) use links::link;

use super::error::StoreError;
use super::keys;
use crate::io::free_bytes;
use appends::Appends;
use bytes::Bytes;
use compaction_horizon::{CompactionHorizon, SharedHorizon};
use failed_writes::FailedFlushes;
use lsm_tree::compaction::MoveDown;
use lsm_tree::config::PinningPolicy;
use lsm_tree::{AbstractTree, AnyTree, Cache, Guard, Memtable, SequenceNumberCounter};
use obsolete_files::ObsoleteFiles;
use parking_lot::{Mutex, MutexGuard};
use std::io;
use std::ops::Bound;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

/// A raw key with its value.
pub(super) type Pair = (Vec<u8>, Bytes);
/// Raw pairs in key order.
pub(super) type Pairs = Box<dyn Iterator<Item = Result<Pair, StoreError>>>;
/// Raw keys.
pub(super) type Keys = Box<dyn Iterator<Item = Result<Vec<u8>, StoreError>>>;

/// A point-in-time view that returns the pairs between two bounds.
pub(super) type EngineSnapshot = Box<dyn Fn(Bound<Vec<u8>>, Bound<Vec<u8>>) -> Pairs + Send + Sync>;

/// Number of level 0 runs at which a flush compacts first. Each flush adds a run, and compaction can lag behind. The
/// engine stores the run count in one byte, so 256 runs would make its file list unreadable.
const RUNS_MAX: usize = 128;
/// Maximum key length that the engine accepts.
pub(super) const KEY_BYTES_MAX: usize = u16::MAX as usize;
// The engine panics on a longer key, whether it is written, read or used as a bound.
const _: () = assert!(2 * keys::BOUND_BYTES_MAX + keys::EXTRA_BYTES <= KEY_BYTES_MAX);

/// Free space that flushes and compactions leave for the log, which every write needs.
pub(super) const RESERVE_BYTES: u64 = 16 << 20;

/// The storage engine interface. A read at a sequence number sees only the versions below it.
pub(super) trait Engine: Send + Sync {
    /// Allocates the next sequence number.
    fn allocate_seqno(&self) -> u64;
    /// Returns the sequence number that [`Engine::allocate_seqno`] would allocate next.
    fn next_seqno(&self) -> u64;
    /// Writes a version into the memtable. The key has 1 to [`KEY_BYTES_MAX`] bytes.
    fn insert(&self, key: Vec<u8>, value: &[u8], seqno: u64);
    /// Writes a tombstone into the memtable.
    fn remove(&self, key: Vec<u8>, seqno: u64);
    /// Returns the newest version below `seqno`. The value may keep its whole block in memory.
    fn get(&self, key: &[u8], seqno: u64) -> Result<Option<Bytes>, StoreError>;
    /// Returns the sequence number of the newest version below `seqno`.
    fn written_at(&self, key: &[u8], seqno: u64) -> Result<Option<u64>, StoreError>;
    /// Returns the newest version below `seqno` of each key in the range, in key order.
    fn range(&self, from: Bound<Vec<u8>>, to: Bound<Vec<u8>>, seqno: u64) -> Pairs;
    /// Returns the keys in the range that are visible at `seqno`, in descending order.
    fn keys_backwards(&self, from: Vec<u8>, to: Bound<Vec<u8>>, seqno: u64) -> Keys;
    /// Returns a view at `seqno` that stays valid regardless of later watermarks.
    fn snapshot(&self, seqno: u64) -> EngineSnapshot;
    /// Seals the active memtable and starts a new one.
    fn rotate(&self);
    /// Checks that the disk has space for a flush plus `extra_bytes`.
    fn check_flush(&self, extra_bytes: u64) -> Result<(), StoreError>;
    /// Durably writes the sealed memtables to tables. On error they stay in memory. No later read may be below
    /// `watermark`.
    fn flush(&self, watermark: u64) -> Result<(), StoreError>;
    /// Runs one compaction and returns whether there was any work. No later read may be below `watermark`.
    fn compact(&self, watermark: u64) -> Result<bool, StoreError>;
    /// Writes a new file list with unchanged content. This removes the lists older than the newest one below
    /// `watermark`, and the files that only they refer to.
    fn rewrite_file_list(&self, watermark: u64) -> Result<(), StoreError>;
    /// Returns whether any files or large memtables are kept alive only by older file lists.
    fn has_obsolete(&self) -> bool;
    /// Allows compactions to drop the history before `horizon` (SM-6).
    fn set_horizon(&self, horizon: CompactionHorizon);
    /// Returns the size of the tables whose old versions have all expired at `horizon`, but not at the current horizon.
    fn newly_expired_bytes(&self, horizon: CompactionHorizon) -> u64;
    /// Returns the total size of the tree's files.
    fn disk_bytes(&self) -> u64;
    /// Returns the number of the current file list, and its tables with their checksums.
    fn file_list(&self) -> (u64, Vec<(PathBuf, u128)>);
    /// Hard-links the current tables into another tree's directory, and copies the file list.
    fn link_into(&self, dir: &Path) -> Result<(), StoreError>;
    /// Returns the underlying tree, for the operations of [`super::replica::compaction::cleanup`].
    fn lsm(&self) -> &Lsm;
}

/// A guard that excludes other compactions and holds the compaction counter.
type CompactionGuard<'a> = MutexGuard<'a, u64>;

/// The [`Engine`] implementation backed by lsm-tree.
pub(super) struct Lsm {
    tree: AnyTree,
    numbers: SequenceNumberCounter,
    dir: PathBuf,
    /// Set when a failed write has left it unknown which file list is durable.
    durability_unknown: AtomicBool,
    /// The number of compactions started. Locked during a compaction.
    compaction_lock: Mutex<u64>,
    failed_flushes: Mutex<FailedFlushes>,
    obsolete: ObsoleteFiles,
    appends: Appends,
    horizon: SharedHorizon,
    /// Last-level tables with a lower id contain nothing that a compaction would drop.
    clean_below_id: AtomicU64,
    /// Whether an older file list keeps a large, already flushed memtable alive.
    holds_flushed: AtomicBool,
    /// The sealed memtables, which lsm-tree does not expose.
    sealed: Mutex<Vec<Arc<Memtable>>>,
    /// Size of the active memtable at the last check.
    last_active_bytes: AtomicU64,
    /// Returns the free space on the directory's disk.
    free_bytes: fn(&Path) -> io::Result<u64>,
    /// The first damage that was found.
    damage: Arc<OnceLock<String>>,
}

impl Lsm {
    /// Overrides the free disk space in tests.
    #[cfg(test)]
    pub(super) fn with_free_bytes(mut self, free_bytes: fn(&Path) -> io::Result<u64>) -> Lsm {
        self.free_bytes = free_bytes;
        self
    }

    /// Opens the tree in `dir`, or creates an empty one there.
    ///
    /// # Errors
    /// Returns an error if the tree is damaged or disk I/O fails.
    pub(super) fn open(dir: &Path, cache: Arc<Cache>) -> Result<Lsm, StoreError> {
        corruption::check_section_counts(dir)?;
        let numbers = SequenceNumberCounter::new(1);
        // lsm-tree's own visible sequence number is not used (SM-1).
        let unused = SequenceNumberCounter::default();
        let horizon = SharedHorizon::default();
        let tree = lsm_tree::Config::new(dir, numbers.clone(), unused)
            .use_cache(cache)
            // The cache has four shards per core and rejects blocks larger than a shard, so filters and indexes are
            // partitioned. Those of level 0 are small and stay pinned in memory, as do unpartitioned ones written by an
            // earlier version.
            .filter_block_partitioning_policy(PinningPolicy::new([false, true]))
            .index_block_partitioning_policy(PinningPolicy::new([false, true]))
            .filter_block_pinning_policy(PinningPolicy::all(true))
            .index_block_pinning_policy(PinningPolicy::all(true))
            .with_compaction_filter_factory(Some(Arc::new(horizon.clone())))
            .open()
            .map_err(|error| corruption::open_error(corruption::store_error(error, dir), dir))?;
        if let Some(highest) = tree.get_highest_persisted_seqno() {
            numbers.fetch_max(highest + 1);
        }
        let dir = dir.to_owned();
        let appends = Appends::new(tree.get_highest_persisted_seqno().is_none());
        Ok(Lsm {
            tree,
            appends,
            numbers,
            dir,
            durability_unknown: AtomicBool::new(false),
            compaction_lock: Mutex::default(),
            failed_flushes: Mutex::default(),
            obsolete: ObsoleteFiles::default(),
            horizon,
            clean_below_id: AtomicU64::new(0),
            holds_flushed: AtomicBool::new(false),
            sealed: Mutex::default(),
            last_active_bytes: AtomicU64::new(u64::MAX),
            free_bytes,
            damage: Arc::default(),
        })
    }

    /// Returns the number of tables in each level.
    #[cfg(test)]
    pub(super) fn tables(&self) -> Vec<usize> {
        self.levels().iter().map(|level| level.tables).collect()
    }

    fn map_error<T>(&self, result: lsm_tree::Result<T>) -> Result<T, StoreError> {
        result.map_err(|error| corruption::tree_error(error, &self.tree, &self.dir, &self.damage))
    }
}

impl Engine for Lsm {
    fn allocate_seqno(&self) -> u64 {
        self.numbers.next()
    }

    fn next_seqno(&self) -> u64 {
        self.numbers.get()
    }

    fn insert(&self, key: Vec<u8>, value: &[u8], seqno: u64) {
        let is_append = self.appends.record(&key);
        let (bytes, _) = self.tree.insert(key, value, seqno);
        if is_append {
            self.appends.add_bytes(bytes);
        }
    }

    fn remove(&self, key: Vec<u8>, seqno: u64) {
        self.tree.remove(key, seqno);
    }

    fn get(&self, key: &[u8], seqno: u64) -> Result<Option<Bytes>, StoreError> {
        if self.appends.is_known_absent(key) {
            return Ok(None);
        }
        let value = self.map_error(self.tree.get(key, seqno))?;
        Ok(value.map(Bytes::from_owner))
    }

    fn written_at(&self, key: &[u8], seqno: u64) -> Result<Option<u64>, StoreError> {
        let version = self.map_error(self.tree.get_internal_entry(key, seqno))?;
        Ok(version.map(|version| version.key.seqno))
    }

    fn range(&self, from: Bound<Vec<u8>>, to: Bound<Vec<u8>>, seqno: u64) -> Pairs {
        let (tree, dir, first_damage) = (self.tree.clone(), self.dir.clone(), self.damage.clone());
        Box::new(self.tree.range((from, to), seqno, None).map(move |item| {
            let (key, value) =
                item.into_inner().map_err(|error| corruption::tree_error(error, &tree, &dir, &first_damage))?;
            Ok((key.to_vec(), Bytes::from_owner(value)))
        }))
    }

    fn keys_backwards(&self, from: Vec<u8>, to: Bound<Vec<u8>>, seqno: u64) -> Keys {
        let (tree, dir, first_damage) = (self.tree.clone(), self.dir.clone(), self.damage.clone());
        let pairs = self.tree.range((Bound::Included(from), to), seqno, None);
        Box::new(pairs.rev().map(move |item| {
            let key = item.key().map_err(|error| corruption::tree_error(error, &tree, &dir, &first_damage))?;
            Ok(key.to_vec())
        }))
    }

    fn snapshot(&self, seqno: u64) -> EngineSnapshot {
        let version = {
            let versions = self.tree.get_version_history_lock();
            versions.get_version_for_snapshot(seqno)
        };
        let files = self.obsolete.hold(&self.tree);
        let (tree, dir, first_damage) = (self.tree.clone(), self.dir.clone(), self.damage.clone());
        Box::new(move |from, to| {
            let _held = &files;
            let (tree, dir, first_damage) = (tree.clone(), dir.clone(), first_damage.clone());
            let pairs = lsm_tree::Tree::create_internal_range(version.clone(), &(from, to), seqno, None);
            Box::new(pairs.map(move |pair| {
                let pair = pair.map_err(|error| corruption::tree_error(error, &tree, &dir, &first_damage))?;
                Ok((pair.key.user_key.to_vec(), Bytes::from_owner(pair.value)))
            }))
        })
    }

    fn rotate(&self) {
        const LARGE_BYTES: u64 = 256 << 10;
        if let Some(memtable) = self.tree.rotate_memtable() {
            self.holds_flushed.fetch_or(memtable.size() > LARGE_BYTES, Ordering::Relaxed);
            self.appends.on_seal(memtable.size());
            self.sealed.lock().push(memtable);
        }
    }

    fn check_flush(&self, extra_bytes: u64) -> Result<(), StoreError> {
        let bytes = self.sealed_bytes() + extra_bytes;
        if self.check_space(bytes).is_err() {
            self.obsolete.remove_unlisted(&self.tree);
            self.check_space(bytes)?;
        }
        Ok(())
    }

    fn flush(&self, watermark: u64) -> Result<(), StoreError> {
        while self.tree.l0_run_count() >= RUNS_MAX {
            let mut compactions = self.compaction_lock.lock();
            // The previous lock holder may have compacted the runs already.
            if self.tree.l0_run_count() < RUNS_MAX {
                break;
            }
            if !self.compact_by_policy(&mut compactions, watermark)? {
                return Err(StoreError::Rejected(format!(
                    "{}: compaction is making no progress, with {} runs waiting in level 0",
                    self.dir.display(),
                    self.tree.l0_run_count()
                )));
            }
        }
        let lock = self.tree.get_flush_lock();
        if self.tree.sealed_memtable_count() > 0 {
            self.check_flush(0)?;
        }
        self.flush_with(|tree| tree.flush(&lock, watermark).map(drop))
    }

    fn compact(&self, watermark: u64) -> Result<bool, StoreError> {
        let compactions = &mut self.compaction_lock.lock();
        self.remove_failed_flushes(compactions);
        // Drop expired tables first, because that needs no free space.
        Ok(self.drop_expired(compactions)?
            || self.compact_by_policy(compactions, watermark)?
            || self.rewrite_last_level(compactions, watermark)?)
    }

    fn rewrite_file_list(&self, watermark: u64) -> Result<(), StoreError> {
        // Moving an empty level onto itself changes nothing but writes a file list. If no level is empty, the next
        // flush writes one. Level 0 is unsuitable: concurrent flushes could fill it with overlapping tables, which
        // cannot be moved. Only compactions add tables to lower levels, and the lock excludes them.
        self.holds_flushed.fetch_and(self.tree.sealed_memtable_count() > 0, Ordering::Relaxed);
        let compactions = self.compaction_lock.lock();
        // A failed flush may have taken the space for the new list.
        self.remove_failed_flushes(&compactions);
        let version = self.tree.current_version();
        let mut levels = (0u8..).zip(version.iter_levels()).skip(1);
        let Some((empty, _)) = levels.find(|(_, level)| level.is_empty()) else {
            return Ok(());
        };
        self.write(|tree| tree.compact(Arc::new(MoveDown(empty, empty)), watermark))?;
        self.obsolete.remove_unlisted(&self.tree);
        Ok(())
    }

    fn has_obsolete(&self) -> bool {
        // Report a flushed memtable only when idle. Otherwise the next flush frees it anyway, and writing a file list
        // stalls writes.
        let active = self.tree.active_memtable().size();
        let is_idle = self.last_active_bytes.swap(active, Ordering::Relaxed) == active;
        !self.obsolete.is_empty()
            || is_idle && self.holds_flushed.load(Ordering::Relaxed) && self.tree.sealed_memtable_count() == 0
    }

    fn set_horizon(&self, horizon: CompactionHorizon) {
        self.horizon.advance(horizon);
    }

    fn newly_expired_bytes(&self, horizon: CompactionHorizon) -> u64 {
        let now = self.horizon.get();
        let version = self.tree.current_version();
        let tables = version.iter_tables();
        let more = tables.filter(|table| horizon.is_after(table) && !now.is_after(table));
        more.map(|table| table.metadata.file_size).sum()
    }

    fn disk_bytes(&self) -> u64 {
        self.tree.disk_space()
    }

    fn file_list(&self) -> (u64, Vec<(PathBuf, u128)>) {
        corruption::tables_of(&self.tree)
    }

    fn link_into(&self, dir: &Path) -> Result<(), StoreError> {
        self.link_tables(dir)
    }

    fn lsm(&self) -> &Lsm {
        self
    }
}

#[cfg(test)]
mod tests;
