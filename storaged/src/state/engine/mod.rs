//! The adapter to the storage engine lsm-tree, of which it uses an ordered map with numbered versions (sequence numbers), and merges that
//! leave out what nobody reads any more ([`compaction_horizon`]).
//!
//! lsm-tree numbers its file lists from the counter that it is configured with, and a read at number S sees the newest list
//! numbered below S. Batches therefore take their numbers from that same counter (SM-4): with numbers of their own, a tree
//! that was flushed and merged more often than written showed an old list, without what was applied since.
//! `drop_range` brings deleted keys back when it drops their tombstones: so it gets only tables whose tombstones are not needed.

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
use bytes::Bytes;
use compaction_horizon::{Horizon, SharedHorizon};
use compaction_policy::{L0_RUNS, L1_BYTES, Level, postponed_bytes};
use lsm_tree::compaction::{Choice, CompactionStrategy, Leveled, MoveDown, PullDown};
use lsm_tree::config::PinningPolicy;
use lsm_tree::{AbstractTree, AnyTree, Cache, Guard, Memtable, SequenceNumberCounter};
use obsolete_files::ReplacedFiles;
use parking_lot::{Mutex, MutexGuard};
use std::collections::BTreeSet;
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

/// What a read of one moment sees: the pairs between two bounds.
pub(super) type Held = Box<dyn Fn(Bound<Vec<u8>>, Bound<Vec<u8>>) -> Pairs + Send + Sync>;

/// From so many runs of level 0 on a flush merges first. Each flush makes one, merges may come later than flushes, and with 256 runs the
/// engine would write a file list that cannot be read: it stores their number as one byte.
const RUNS_MAX: usize = 128;
/// Bytes of the longest key that the engine takes.
pub(super) const KEY_BYTES_MAX: usize = u16::MAX as usize;
// With a longer key, whether it is written, read or only a bound, the engine panics.
const _: () = assert!(2 * keys::BOUND_BYTES_MAX + keys::EXTRA_BYTES <= KEY_BYTES_MAX);

/// Free bytes that flushes and merges leave to the log, since no write succeeds without it.
pub(super) const RESERVE_BYTES: u64 = 16 << 20;
/// What the store needs of an engine. A read at a number sees only versions below it.
pub(super) trait Engine: Send + Sync {
    /// Takes the next number from the counter.
    fn take_number(&self) -> u64;
    /// The number that [`Engine::take_number`] would return.
    fn next_number(&self) -> u64;
    /// Writes a version into the memtable. The key has 1 to [`KEY_BYTES_MAX`] bytes.
    fn insert(&self, key: Vec<u8>, value: &[u8], number: u64);
    /// Writes a deletion into the memtable.
    fn remove(&self, key: Vec<u8>, number: u64);
    /// The newest version below `number`. The value may keep the whole block in memory that it was read from.
    fn get(&self, key: &[u8], number: u64) -> Result<Option<Bytes>, StoreError>;
    /// The number of the newest version below `number`.
    fn written_at(&self, key: &[u8], number: u64) -> Result<Option<u64>, StoreError>;
    /// The newest versions below `number`, in key order.
    fn range(&self, from: Bound<Vec<u8>>, to: Bound<Vec<u8>>, number: u64) -> Pairs;
    /// Their keys, the last one first.
    fn keys_backwards(&self, from: Vec<u8>, to: Bound<Vec<u8>>, number: u64) -> Keys;
    /// Keeps what a read at `number` sees, whatever watermarks are given later.
    fn hold(&self, number: u64) -> Held;
    /// Seals the memtable and begins a new one.
    fn rotate(&self);
    /// Checks that the disk has room for a flush, and for so many bytes besides.
    fn check_flush(&self, more: u64) -> Result<(), StoreError>;
    /// Writes sealed memtables to files, durably; on an error they stay in memory. No read will come below `watermark`.
    fn flush(&self, watermark: u64) -> Result<(), StoreError>;
    /// Merges files; returns whether there was anything to merge. No read will come below `watermark`.
    fn compact(&self, watermark: u64) -> Result<bool, StoreError>;
    /// Writes a new list of the same files. That removes the lists that are older than the newest one below `watermark`, and the files that
    /// only they name.
    fn renew_list(&self, watermark: u64) -> Result<(), StoreError>;
    /// Whether there are files that only older lists name, or large memtables that only they hold.
    fn has_replaced(&self) -> bool;
    /// From here on merges may drop what is behind this horizon (SM-6).
    fn set_horizon(&self, horizon: Horizon);
    /// Bytes of the files whose old versions may all be dropped with this horizon, and not yet with the present one.
    fn more_expired(&self, horizon: Horizon) -> u64;
    /// Bytes of the tree's files.
    fn disk_bytes(&self) -> u64;
    /// The number of the present list of files, and its tables, each with the checksum of its file.
    fn list(&self) -> (u64, Vec<(PathBuf, u128)>);
    /// Links the present tables into another tree's directory, with their list.
    fn link_into(&self, dir: &Path) -> Result<(), StoreError>;
    /// The underlying tree, for the operations of [`super::replica::compaction::cleanup`].
    fn lsm(&self) -> &Lsm;
}

/// Gives a file a second name, or copies it durably where the file system allows none.
pub(super) fn link(file: &Path, dir: &Path) -> io::Result<()> {
    let to = dir.join(file.file_name().unwrap_or_default());
    std::fs::hard_link(file, &to).or_else(|error| {
        tracing::warn!(%error, file = %file.display(), "a file cannot be linked, and is copied: writes wait meanwhile");
        write_file(&to, &mut std::fs::File::open(file)?)
    })
}

fn write_file(path: &Path, content: &mut impl io::Read) -> io::Result<()> {
    let mut file = std::fs::File::create_new(path)?;
    io::copy(content, &mut file)?;
    file.sync_all()
}

/// Keeps other merges out, and counts them.
type Merges<'a> = MutexGuard<'a, u64>;

/// An lsm-tree.
pub(super) struct Lsm {
    tree: AnyTree,
    numbers: SequenceNumberCounter,
    dir: PathBuf,
    /// It is unknown which list of files is durable.
    unsettled: AtomicBool,
    /// How many merges have begun. Locked during a merge.
    merging: Mutex<u64>,
    replaced: ReplacedFiles,
    horizon: SharedHorizon,
    /// Merges would drop nothing of tables of the last level that are numbered below this.
    renewed: AtomicU64,
    /// Whether an older list holds a large memtable that is in a file by now.
    holds_flushed: AtomicBool,
    /// The sealed memtables, which lsm-tree does not expose.
    sealed: Mutex<Vec<Arc<Memtable>>>,
    /// Bytes of the open memtable at the last look.
    last_active: AtomicU64,
    /// Gives the free bytes of the directory's disk.
    free_bytes: fn(&Path) -> io::Result<u64>,
    /// The first damage that was found.
    damage: Arc<OnceLock<String>>,
}

fn unsettled(dir: &Path, what: &str) -> StoreError {
    StoreError::Unsettled(format!("{}: {what}", dir.display()))
}

impl Lsm {
    /// Lets a test set the free bytes of the disk.
    #[cfg(test)]
    pub(super) fn with_free_bytes(mut self, free_bytes: fn(&Path) -> io::Result<u64>) -> Lsm {
        self.free_bytes = free_bytes;
        self
    }

    /// Opens the tree in `dir`, or creates an empty one there.
    ///
    /// # Errors
    /// The disk, or damage.
    pub(super) fn open(dir: &Path, cache: Arc<Cache>) -> Result<Lsm, StoreError> {
        corruption::check_section_counts(dir)?;
        let numbers = SequenceNumberCounter::new(1);
        // lsm-tree's own visible number is not used (SM-1).
        let unused = SequenceNumberCounter::default();
        let horizon = SharedHorizon::default();
        let tree = lsm_tree::Config::new(dir, numbers.clone(), unused)
            .use_cache(cache)
            // The cache has four shards a core, and does not keep a block that is larger than a shard: so filters and indexes are
            // partitioned, too. Those of level 0 are small and stay in memory, as do unpartitioned ones that an earlier version wrote.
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
        Ok(Lsm {
            tree,
            numbers,
            dir,
            unsettled: AtomicBool::new(false),
            merging: Mutex::default(),
            replaced: ReplacedFiles::default(),
            horizon,
            renewed: AtomicU64::new(0),
            holds_flushed: AtomicBool::new(false),
            sealed: Mutex::default(),
            last_active: AtomicU64::new(u64::MAX),
            free_bytes,
            damage: Arc::default(),
        })
    }

    /// Runs a call that writes files. If it fails after `current` names the new list, the engine still goes on from the list before, and
    /// would write the next one over the file that is named. So nothing is written any more until the tree is opened anew.
    fn write(&self, write: impl FnOnce(&AnyTree) -> lsm_tree::Result<()>) -> Result<(), StoreError> {
        if self.unsettled.load(Ordering::Acquire) {
            return Err(unsettled(&self.dir, "an earlier write"));
        }
        let Err(error) = self.map_error(write(&self.tree)) else {
            return Ok(());
        };
        let held = self.tree.current_version().id();
        if corruption::named(&self.dir).is_ok_and(|(named, _)| named == held) {
            return Err(error);
        }
        self.unsettled.store(true, Ordering::Release);
        // A fault of the disk stays when the tree is opened again.
        if matches!(&error, StoreError::Io(error) if disk_error::is_fault(error)) {
            return Err(error);
        }
        Err(unsettled(&self.dir, &error.to_string()))
    }

    /// Checks before a write that the disk has room for so many bytes: a write that fails half-way leaves files, which take the room that is
    /// missing.
    ///
    /// # Errors
    /// There is no room, or the disk.
    fn check_room(&self, bytes: u64) -> Result<(), StoreError> {
        self.check_free(bytes.saturating_add(RESERVE_BYTES))
    }

    /// Checks the free space for a step of a cleanup. A small step may use the log's reserve, because it frees space.
    fn check_cleanup_space(&self, bytes: u64) -> Result<(), StoreError> {
        let margin = RESERVE_BYTES.min((1 << 20) + bytes / 4);
        self.check_free(bytes.saturating_add(margin))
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
        let merges = self.merging.try_lock().map(|merges| *merges);
        let result = self.write(flush);
        if result.is_ok() {
            self.sealed.lock().clear();
        } else if let Some(now) = self.merging.try_lock()
            // The input tables of a merge that ran meanwhile are no longer listed, but may still be read.
            && merges == Some(*now)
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

    /// The number of tables of each level.
    #[cfg(test)]
    pub(super) fn tables(&self) -> Vec<usize> {
        self.levels().iter().map(|level| level.tables).collect()
    }

    /// Removes the tables that a failed flush or merge has left, numbered from `first` on. The caller makes sure that nobody else has made a
    /// table since, or makes one now.
    fn remove_partial_tables(&self, first: u64) {
        if self.unsettled.load(Ordering::Acquire) {
            // The list that is durable may name them.
            return;
        }
        let version = self.tree.current_version();
        let named: BTreeSet<u64> = version.iter_tables().map(|table| table.id()).collect();
        for table in (first..self.tree.next_table_id()).filter(|table| !named.contains(table)) {
            // If that fails, the next start removes it.
            let _ = std::fs::remove_file(self.dir.join("tables").join(table.to_string()));
        }
    }

    fn merge(&self, merges: &mut Merges<'_>, watermark: u64) -> Result<bool, StoreError> {
        // First, since a full disk may need their room.
        self.replaced.remove_unlisted(&self.tree);
        // A small merge is not postponed if there may be no space for it later, when it is half as large again.
        if let Some(bytes) = postponed_bytes(&self.levels())
            && (self.check_room(2 * bytes).is_ok() || self.check_room(bytes).is_err())
        {
            return Ok(false);
        }
        match self.merge_leveled(merges, Leveled::default(), watermark) {
            // Level 0 must not pile up behind a merge that is too large for the disk: flushes would stop, and with them all cleanups.
            Err(error) if error.is_disk_full() && self.tree.l0_run_count() >= L0_RUNS => {
                self.check_room(self.levels()[0].bytes)?;
                if self.merge_level_zero(merges, watermark)? { Ok(true) } else { Err(error) }
            }
            merged => merged,
        }
    }

    /// Runs the merge that `strategy` chooses, at whatever level, if the disk has space for a copy of its input.
    fn merge_leveled(&self, merges: &mut Merges<'_>, strategy: Leveled, watermark: u64) -> Result<bool, StoreError> {
        let version = self.tree.current_version();
        // The last argument lists the tables of running merges, and `merges` guarantees that there are none.
        match strategy.choose(&version, self.tree.tree_config(), &Default::default()) {
            Choice::DoNothing => return Ok(false),
            Choice::Merge(input) => {
                let tables = version.iter_tables().filter(|table| input.table_ids.contains(&table.id()));
                self.check_room(tables.map(|table| table.metadata.file_size).sum())?;
            }
            Choice::Move(_) | Choice::Drop(_) => {}
        }
        self.merge_by(merges, Arc::new(strategy), watermark)
    }

    fn merge_by(
        &self,
        merges: &mut Merges<'_>,
        strategy: Arc<dyn CompactionStrategy>,
        watermark: u64,
    ) -> Result<bool, StoreError> {
        self.merge_with(merges, |tree| tree.compact(strategy, watermark))
    }

    fn merge_with(
        &self,
        merges: &mut Merges<'_>,
        merge: impl FnOnce(&AnyTree) -> lsm_tree::Result<()>,
    ) -> Result<bool, StoreError> {
        **merges += 1;
        let first = self.tree.next_table_id();
        let merge = || self.write(merge);
        let merged = self.replaced.keep_during(&self.tree, merge);
        if merged.is_err() {
            let _no_flush = self.tree.get_flush_lock();
            self.remove_partial_tables(first);
        }
        merged
    }

    /// Drops a table that holds nothing but what is behind the horizon. Returns whether there was one.
    fn drop_expired(&self, merges: &mut Merges<'_>) -> Result<bool, StoreError> {
        // A flush could add a table within the range.
        let _no_flush = self.tree.get_flush_lock();
        let version = self.tree.current_version();
        let tables: Vec<_> = version.iter_tables().cloned().collect();
        let Some(range) = self.horizon.get().droppable(&tables) else {
            return Ok(false);
        };
        **merges += 1;
        let range = range.min().clone()..=range.max().clone();
        let dropping = || self.write(|tree| tree.drop_range(range));
        self.replaced.keep_during(&self.tree, dropping)
    }

    /// Writes the last level anew if it is small and merges would drop something of it: while nothing is written none would come. Returns
    /// whether it did.
    fn renew_last(&self, merges: &mut Merges<'_>, watermark: u64) -> Result<bool, StoreError> {
        let horizon = self.horizon.get();
        let version = self.tree.current_version();
        let Some((last, level)) = (0..).zip(version.iter_levels()).last() else {
            return Ok(false);
        };
        let tables: Vec<_> = level.iter().flat_map(|run| run.iter()).collect();
        let end = tables.iter().map(|table| table.id() + 1).max().unwrap_or(0);
        let is_due = end > self.renewed.load(Ordering::Relaxed)
            && level.size() <= L1_BYTES
            && tables.iter().all(|table| horizon.is_after(table));
        if !is_due {
            return Ok(false);
        }
        for table in tables {
            if self.map_error(horizon.would_drop(table))? {
                self.check_room(level.size())?;
                return self.merge_by(merges, Arc::new(PullDown(last, last)), watermark);
            }
        }
        self.renewed.store(end, Ordering::Relaxed);
        Ok(false)
    }

    fn map_error<T>(&self, done: lsm_tree::Result<T>) -> Result<T, StoreError> {
        done.map_err(|error| corruption::tree_error(error, &self.tree, &self.dir, &self.damage))
    }
}

impl Engine for Lsm {
    fn take_number(&self) -> u64 {
        self.numbers.next()
    }

    fn next_number(&self) -> u64 {
        self.numbers.get()
    }

    fn insert(&self, key: Vec<u8>, value: &[u8], number: u64) {
        self.tree.insert(key, value, number);
    }

    fn remove(&self, key: Vec<u8>, number: u64) {
        self.tree.remove(key, number);
    }

    fn get(&self, key: &[u8], number: u64) -> Result<Option<Bytes>, StoreError> {
        let value = self.map_error(self.tree.get(key, number))?;
        Ok(value.map(Bytes::from_owner))
    }

    fn written_at(&self, key: &[u8], number: u64) -> Result<Option<u64>, StoreError> {
        let version = self.map_error(self.tree.get_internal_entry(key, number))?;
        Ok(version.map(|version| version.key.seqno))
    }

    fn range(&self, from: Bound<Vec<u8>>, to: Bound<Vec<u8>>, number: u64) -> Pairs {
        let (tree, dir, first) = (self.tree.clone(), self.dir.clone(), self.damage.clone());
        Box::new(self.tree.range((from, to), number, None).map(move |item| {
            let (key, value) = item.into_inner().map_err(|error| corruption::tree_error(error, &tree, &dir, &first))?;
            Ok((key.to_vec(), Bytes::from_owner(value)))
        }))
    }

    fn keys_backwards(&self, from: Vec<u8>, to: Bound<Vec<u8>>, number: u64) -> Keys {
        let (tree, dir, first) = (self.tree.clone(), self.dir.clone(), self.damage.clone());
        let pairs = self.tree.range((Bound::Included(from), to), number, None);
        Box::new(pairs.rev().map(move |item| {
            let key = item.key().map_err(|error| corruption::tree_error(error, &tree, &dir, &first))?;
            Ok(key.to_vec())
        }))
    }

    fn hold(&self, number: u64) -> Held {
        let version = {
            let versions = self.tree.get_version_history_lock();
            versions.get_version_for_snapshot(number)
        };
        let files = self.replaced.hold(&self.tree);
        let (tree, dir, first) = (self.tree.clone(), self.dir.clone(), self.damage.clone());
        Box::new(move |from, to| {
            let _held = &files;
            let (tree, dir, first) = (tree.clone(), dir.clone(), first.clone());
            let pairs = lsm_tree::Tree::create_internal_range(version.clone(), &(from, to), number, None);
            Box::new(pairs.map(move |pair| {
                let pair = pair.map_err(|error| corruption::tree_error(error, &tree, &dir, &first))?;
                Ok((pair.key.user_key.to_vec(), Bytes::from_owner(pair.value)))
            }))
        })
    }

    fn rotate(&self) {
        const LARGE_BYTES: u64 = 256 << 10;
        if let Some(memtable) = self.tree.rotate_memtable() {
            self.holds_flushed.fetch_or(memtable.size() > LARGE_BYTES, Ordering::Relaxed);
            self.sealed.lock().push(memtable);
        }
    }

    fn check_flush(&self, more: u64) -> Result<(), StoreError> {
        let bytes = self.sealed.lock().iter().map(|memtable| memtable.size()).sum::<u64>() + more;
        if self.check_room(bytes).is_err() {
            self.replaced.remove_unlisted(&self.tree);
            self.check_room(bytes)?;
        }
        Ok(())
    }

    fn flush(&self, watermark: u64) -> Result<(), StoreError> {
        while self.tree.l0_run_count() >= RUNS_MAX {
            let mut merges = self.merging.lock();
            // Whoever held the lock has merged them.
            if self.tree.l0_run_count() < RUNS_MAX {
                break;
            }
            if !self.merge(&mut merges, watermark)? {
                return Err(StoreError::Refused(format!(
                    "{}: {} runs wait to be merged, and are not",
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
        let merges = &mut self.merging.lock();
        // First, since it needs no room.
        Ok(self.drop_expired(merges)? || self.merge(merges, watermark)? || self.renew_last(merges, watermark)?)
    }

    fn renew_list(&self, watermark: u64) -> Result<(), StoreError> {
        // Moves an empty level to itself: that changes nothing and writes a list. Without an empty level the next flush writes one. Not
        // level 0: flushes may fill it before it is moved, with tables that overlap, which a move does not allow. To the levels below
        // only merges add tables, and the lock keeps those out.
        self.holds_flushed.fetch_and(self.tree.sealed_memtable_count() > 0, Ordering::Relaxed);
        let _one = self.merging.lock();
        let version = self.tree.current_version();
        let mut levels = (0u8..).zip(version.iter_levels()).skip(1);
        let Some((empty, _)) = levels.find(|(_, level)| level.is_empty()) else {
            return Ok(());
        };
        self.write(|tree| tree.compact(Arc::new(MoveDown(empty, empty)), watermark))?;
        self.replaced.remove_unlisted(&self.tree);
        Ok(())
    }

    fn has_replaced(&self) -> bool {
        // Only once nothing is written: the next flush frees it anyway, and a new list holds writes up.
        let active = self.tree.active_memtable().size();
        let is_idle = self.last_active.swap(active, Ordering::Relaxed) == active;
        !self.replaced.is_empty()
            || is_idle && self.holds_flushed.load(Ordering::Relaxed) && self.tree.sealed_memtable_count() == 0
    }

    fn set_horizon(&self, horizon: Horizon) {
        self.horizon.advance(horizon);
    }

    fn more_expired(&self, horizon: Horizon) -> u64 {
        let now = self.horizon.get();
        let version = self.tree.current_version();
        let tables = version.iter_tables();
        let more = tables.filter(|table| horizon.is_after(table) && !now.is_after(table));
        more.map(|table| table.metadata.file_size).sum()
    }

    fn disk_bytes(&self) -> u64 {
        self.tree.disk_space()
    }

    fn list(&self) -> (u64, Vec<(PathBuf, u128)>) {
        corruption::tables_of(&self.tree)
    }

    fn link_into(&self, dir: &Path) -> Result<(), StoreError> {
        // A merge may take minutes, and is not waited for. It replaces the list in a moment, and no table goes while `version` names it.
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
                let _no_merge = self.merging.lock();
                read()?.ok_or_else(|| {
                    StoreError::Refused(format!("{}: its list of files is not the present one", self.dir.display()))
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
