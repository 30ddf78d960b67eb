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
pub(super) mod compaction_horizon;
mod compaction_policy;
pub(super) mod corruption;
mod evacuation;
mod forced_compaction;
mod obsolete_files;

use super::error::StoreError;
use super::keys;
use crate::disk_error;
use crate::io::free_bytes;
use appends::Appends;
use bytes::Bytes;
use compaction_horizon::{CompactionHorizon, SharedHorizon};
use compaction_policy::{L0_RUNS, L1_BYTES, Level, bulk_postponed_bytes, postponed_bytes, raised_l0_threshold};
use lsm_tree::compaction::{Choice, CompactionStrategy, Leveled, MoveDown, PullDown};
use lsm_tree::config::PinningPolicy;
use lsm_tree::{AbstractTree, AnyTree, Cache, Guard, Memtable, SequenceNumberCounter};
use obsolete_files::ObsoleteFiles;
use parking_lot::{Mutex, MutexGuard};
use std::collections::BTreeSet;
use std::io;
use std::ops::Bound;
use std::os::unix::fs::MetadataExt;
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

/// Hard-links `file` into `dir`, or copies it durably if the file system does not allow the link.
pub(super) fn link(file: &Path, dir: &Path) -> io::Result<()> {
    let to = dir.join(file.file_name().unwrap_or_default());
    std::fs::hard_link(file, &to).or_else(|error| {
        tracing::warn!(%error, file = %file.display(), "cannot hard-link the file; copying it instead, which blocks writes");
        write_file(&to, &mut std::fs::File::open(file)?)
    })
}

fn write_file(path: &Path, content: &mut impl io::Read) -> io::Result<()> {
    let mut file = std::fs::File::create_new(path)?;
    io::copy(content, &mut file)?;
    file.sync_all()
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

fn durability_unknown(dir: &Path, message: &str) -> StoreError {
    StoreError::DurabilityUnknown(format!("{}: {message}", dir.display()))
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

    /// Runs an engine call that writes files.
    ///
    /// If the call fails after `current` refers to the new file list, the engine continues from the previous list and
    /// would overwrite the referenced file. All further writes therefore fail until the tree is reopened.
    fn write(&self, write: impl FnOnce(&AnyTree) -> lsm_tree::Result<()>) -> Result<(), StoreError> {
        if self.durability_unknown.load(Ordering::Acquire) {
            return Err(durability_unknown(&self.dir, "an earlier write failed"));
        }
        let Err(error) = self.map_error(write(&self.tree)) else {
            return Ok(());
        };
        let in_memory = self.tree.current_version().id();
        if corruption::read_current(&self.dir).is_ok_and(|(listed, _)| listed == in_memory) {
            return Err(error);
        }
        self.durability_unknown.store(true, Ordering::Release);
        // Reopening the tree would not fix a disk fault.
        if matches!(&error, StoreError::Io(error) if disk_error::is_fault(error)) {
            return Err(error);
        }
        Err(durability_unknown(&self.dir, &error.to_string()))
    }

    /// Checks that the disk has space for a write of `bytes`. A write that fails halfway leaves partial files, which
    /// use up the remaining space.
    ///
    /// # Errors
    /// Returns an error if free space is insufficient or cannot be determined.
    fn check_space(&self, bytes: u64) -> Result<(), StoreError> {
        self.check_free(bytes.saturating_add(RESERVE_BYTES))
    }

    /// Checks the free space for a step of a cleanup. A small step may use the log's reserve, because it frees space.
    fn check_cleanup_space(&self, bytes: u64) -> Result<(), StoreError> {
        let margin = RESERVE_BYTES.min((1 << 20) + bytes / 4);
        self.check_free(bytes.saturating_add(margin))
    }

    /// Checks the free space for a cleanup that copies `bytes` out of `files`.
    ///
    /// After a split, a shared file is freed only when every tree has rewritten it, so the log's reserve is used only
    /// if all the copies fit.
    fn check_rewrite_space<'a>(&self, bytes: u64, files: impl Iterator<Item = &'a Path>) -> Result<(), StoreError> {
        self.check_space(bytes).or_else(|_| {
            let links = files.filter_map(|file| Some(file.metadata().ok()?.nlink())).max();
            self.check_cleanup_space(bytes.saturating_mul(links.unwrap_or(1)))
        })
    }

    fn sealed_bytes(&self) -> u64 {
        self.sealed.lock().iter().map(|memtable| memtable.size()).sum()
    }

    fn check_free(&self, bytes: u64) -> Result<(), StoreError> {
        if (self.free_bytes)(&self.dir)? < bytes {
            return Err(io::Error::from(io::ErrorKind::StorageFull).into());
        }
        Ok(())
    }

    /// Runs a flush of all sealed memtables, and removes its tables if it fails. The caller holds the flush lock.
    fn flush_with(&self, flush: impl FnOnce(&AnyTree) -> lsm_tree::Result<()>) -> Result<(), StoreError> {
        let first = self.tree.next_table_id();
        let compactions = self.compaction_lock.try_lock().map(|compactions| *compactions);
        let result = self.write(flush);
        if result.is_ok() {
            self.sealed.lock().clear();
        } else if let Some(now) = self.compaction_lock.try_lock()
            // The input tables of a concurrent compaction are no longer listed, but may still be read.
            && compactions == Some(*now)
        {
            self.remove_partial_tables(first);
        }
        result
    }

    fn levels(&self) -> Vec<Level> {
        let version = self.tree.current_version();
        let levels = version.iter_levels().map(|level| Level {
            tables: level.table_count(),
            runs: level.run_count(),
            bytes: level.size(),
        });
        levels.collect()
    }

    /// Returns the number of tables in each level.
    #[cfg(test)]
    pub(super) fn tables(&self) -> Vec<usize> {
        self.levels().iter().map(|level| level.tables).collect()
    }

    /// Removes the tables left by a failed flush or compaction, starting at id `first`. The caller must ensure that no
    /// other thread has created a table since, or is creating one.
    fn remove_partial_tables(&self, first: u64) {
        if self.durability_unknown.load(Ordering::Acquire) {
            // The durable file list may refer to these tables.
            return;
        }
        let version = self.tree.current_version();
        let listed: BTreeSet<u64> = version.iter_tables().map(|table| table.id()).collect();
        for table in (first..self.tree.next_table_id()).filter(|table| !listed.contains(table)) {
            // If the removal fails, the next start cleans up.
            let _ = std::fs::remove_file(self.dir.join("tables").join(table.to_string()));
        }
    }

    fn compact_by_policy(&self, compactions: &mut CompactionGuard<'_>, watermark: u64) -> Result<bool, StoreError> {
        // Remove obsolete files first, because a full disk may need their space.
        self.obsolete.remove_unlisted(&self.tree);
        if self.appends.is_bulk_load()
            && bulk_postponed_bytes(&self.levels()).is_some_and(|bytes| self.check_space(2 * bytes).is_ok())
        {
            return Ok(false);
        }
        // Do not postpone a small compaction if it may no longer fit on the disk once it has grown by half.
        if let Some(bytes) = postponed_bytes(&self.levels())
            && (self.check_space(2 * bytes).is_ok() || self.check_space(bytes).is_err())
        {
            return Ok(false);
        }
        match self.compact_leveled(compactions, self.strategy(), watermark) {
            // Level 0 must not pile up behind a compaction that is too large for the disk: flushes would stop, and with
            // them all cleanups.
            Err(error) if error.is_disk_full() && self.tree.l0_run_count() >= L0_RUNS => {
                self.check_space(self.levels()[0].bytes)?;
                if self.compact_level_zero(compactions, Lsm::check_space, watermark)? { Ok(true) } else { Err(error) }
            }
            compacted => compacted,
        }
    }

    /// Returns the strategy for the next compaction. The caller holds the compaction lock.
    fn strategy(&self) -> Leveled {
        let Some(tables) = raised_l0_threshold(&self.levels()) else {
            return Leveled::default();
        };
        let raised = Leveled::default().with_l0_threshold(tables).with_table_target_size(L1_BYTES / u64::from(tables));
        let version = self.tree.current_version();
        let choice = raised.choose(&version, self.tree.tree_config(), &Default::default());
        if choice == Choice::DoNothing { Leveled::default() } else { raised }
    }

    /// Runs the compaction that `strategy` chooses, at any level, if the disk has space for a copy of its input.
    fn compact_leveled(
        &self,
        compactions: &mut CompactionGuard<'_>,
        strategy: Leveled,
        watermark: u64,
    ) -> Result<bool, StoreError> {
        let version = self.tree.current_version();
        // The last argument lists the tables of running compactions, and the guard ensures that there are none.
        match strategy.choose(&version, self.tree.tree_config(), &Default::default()) {
            Choice::DoNothing => return Ok(false),
            Choice::Merge(input) => {
                let tables = version.iter_tables().filter(|table| input.table_ids.contains(&table.id()));
                self.check_space(tables.map(|table| table.metadata.file_size).sum())?;
            }
            Choice::Move(_) | Choice::Drop(_) => {}
        }
        self.compact_with_strategy(compactions, Arc::new(strategy), watermark)
    }

    fn compact_with_strategy(
        &self,
        compactions: &mut CompactionGuard<'_>,
        strategy: Arc<dyn CompactionStrategy>,
        watermark: u64,
    ) -> Result<bool, StoreError> {
        self.run_compaction(compactions, |tree| tree.compact(strategy, watermark))
    }

    fn run_compaction(
        &self,
        compactions: &mut CompactionGuard<'_>,
        compact: impl FnOnce(&AnyTree) -> lsm_tree::Result<()>,
    ) -> Result<bool, StoreError> {
        **compactions += 1;
        let first = self.tree.next_table_id();
        let compact = || self.write(compact);
        let compacted = self.obsolete.retain_during(&self.tree, compact);
        if compacted.is_err() {
            let _no_flush = self.tree.get_flush_lock();
            self.remove_partial_tables(first);
        }
        compacted
    }

    /// Drops a table that contains only expired history. Returns whether there was one.
    fn drop_expired(&self, compactions: &mut CompactionGuard<'_>) -> Result<bool, StoreError> {
        // A flush could add a table within the range.
        let _no_flush = self.tree.get_flush_lock();
        let version = self.tree.current_version();
        let tables: Vec<_> = version.iter_tables().cloned().collect();
        let Some(range) = self.horizon.get().droppable(&tables) else {
            return Ok(false);
        };
        **compactions += 1;
        let range = range.min().clone()..=range.max().clone();
        let dropping = || self.write(|tree| tree.drop_range(range));
        self.obsolete.retain_during(&self.tree, dropping)
    }

    /// Rewrites the last level if it is small and contains expired history, since an idle tree never compacts it.
    /// Returns whether it was rewritten.
    fn rewrite_last_level(&self, compactions: &mut CompactionGuard<'_>, watermark: u64) -> Result<bool, StoreError> {
        let horizon = self.horizon.get();
        let version = self.tree.current_version();
        let Some((last, level)) = (0..).zip(version.iter_levels()).last() else {
            return Ok(false);
        };
        let tables: Vec<_> = level.iter().flat_map(|run| run.iter()).collect();
        let end = tables.iter().map(|table| table.id() + 1).max().unwrap_or(0);
        let is_due = end > self.clean_below_id.load(Ordering::Relaxed)
            && level.size() <= L1_BYTES
            && tables.iter().all(|table| horizon.is_after(table));
        if !is_due {
            return Ok(false);
        }
        for table in tables {
            if self.map_error(horizon.would_drop(table))? {
                self.check_space(level.size())?;
                return self.compact_with_strategy(compactions, Arc::new(PullDown(last, last)), watermark);
            }
        }
        self.clean_below_id.store(end, Ordering::Relaxed);
        Ok(false)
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
        let _guard = self.compaction_lock.lock();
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
        // Avoid waiting for a compaction, which can take minutes. It swaps the file list quickly, and no table is
        // deleted while `version` refers to it.
        let read = || -> Result<_, StoreError> {
            let version = self.tree.current_version();
            let name = format!("v{}", version.id());
            let (current, list) = (std::fs::read(self.dir.join("current"))?, std::fs::read(self.dir.join(&name)).ok());
            Ok(list
                .filter(|_| current.starts_with(&version.id().to_le_bytes()))
                .map(|list| (version, [(name, list), ("current".into(), current)])))
        };
        let (version, lists) = match read()? {
            Some(read) => read,
            None => {
                let _no_compaction = self.compaction_lock.lock();
                read()?.ok_or_else(|| {
                    StoreError::Rejected(format!(
                        "{}: the file list on disk is not the current one",
                        self.dir.display()
                    ))
                })?
            }
        };
        for table in version.iter_tables() {
            link(&table.path, &dir.join("tables"))?;
        }
        for (name, bytes) in lists {
            write_file(&dir.join(name), &mut &bytes[..])?;
        }
        Ok(())
    }

    fn lsm(&self) -> &Lsm {
        self
    }
}

#[cfg(test)]
mod tests;
