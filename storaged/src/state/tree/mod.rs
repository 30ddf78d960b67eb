//! A replica's tree, with atomic batches and reads of pinned versions.
//!
//! The Raft log serves as the write-ahead log: a batch is durable in the tree only after [`Tree::flush`]. A batch
//! becomes visible as a whole, and memtables are sealed only between batches (SM-1).

mod deleted_ranges;
mod large_batch;
mod pin;
mod scan;
pub(super) mod scrub;

pub(super) use large_batch::LargeBatch;
pub(super) use pin::Pin;

use super::engine::compaction_horizon::CompactionHorizon;
use super::engine::{Engine, Urgency, corruption, file_list};
use super::error::StoreError;
use super::values::{UnlistedFile, ValueStore};
use crate::io::sync_dir;
use bytes::Bytes;
use deleted_ranges::Gaps;
use lsm_tree::Cache;
use parking_lot::{Mutex, MutexGuard};
use scrub::Scrub;
use std::collections::BTreeMap;
use std::ops::Bound;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// A key's new value, or its removal.
pub(super) type Change = (Vec<u8>, Option<Bytes>);
/// Changes of one batch.
pub(super) type Changes = BTreeMap<Vec<u8>, Option<Bytes>>;

/// Returns the approximate memory use of a change.
pub(super) fn change_bytes(key: &[u8], value: Option<&[u8]>) -> u64 {
    (key.len() + value.map_or(0, <[u8]>::len) + 64) as u64
}

/// A tree on disk.
pub(super) struct Tree {
    values: ValueStore,
    dir: PathBuf,
    /// Locked during a flush, so that no memtable is sealed concurrently.
    flushing: Mutex<()>,
    /// Locked while a batch is written, and while a memtable is sealed.
    batch: Mutex<()>,
    /// The number of pins at each sequence number. They keep value files from being removed (SM-13).
    pins: Mutex<BTreeMap<u64, usize>>,
    /// Ranges of current versions that were deleted.
    gaps: Mutex<Gaps>,
    scrub: Mutex<Scrub>,
    obsolete: AtomicBool,
}

impl Tree {
    /// Creates an empty tree.
    pub(super) fn create(dir: &Path, cache: Arc<Cache>) -> Result<Arc<Tree>, StoreError> {
        if dir.exists() {
            // A crash left this directory behind before it was added to the manifest.
            std::fs::remove_dir_all(dir)?;
        }
        let created = Engine::open(dir, cache).and_then(|engine| {
            // The engine syncs the directory but not its entry in the parent, which must be durable before the manifest
            // lists it (SM-2).
            if let Some(parent) = dir.parent() {
                sync_dir(parent)?;
            }
            Self::with_engine(engine, dir)
        });
        if created.is_err() {
            // The tree is not in the manifest, so if this fails, the next start removes it.
            let _ = std::fs::remove_dir_all(dir);
        }
        created
    }

    /// Opens a tree that is listed in the manifest.
    ///
    /// # Errors
    /// Returns an error if the tree is missing or damaged. The engine alone would create an empty one (SM-2).
    pub(super) fn open(dir: &Path, cache: Arc<Cache>) -> Result<Arc<Tree>, StoreError> {
        if !dir.join("current").is_file() {
            return Err(StoreError::Damaged(format!("{} has no 'current' file", dir.display())));
        }

        // The previous process may have been killed between a change and its sync. The state read here is reported as
        // persisted, and unlisted files are removed, so a machine crash must not be able to undo that change.
        for synced in [&dir.join("tables"), dir] {
            if synced.is_dir() {
                sync_dir(synced)?;
            }
        }
        Self::with_engine(Engine::open(dir, cache)?, dir)
    }

    /// Clones this tree's on-disk state into `dir`. The two trees share their files, which are immutable.
    pub(super) fn link_into(&self, dir: &Path, cache: Arc<Cache>) -> Result<Arc<Tree>, StoreError> {
        let link = || {
            // The lock prevents the removal of value files that the tables refer to.
            let _no_flush = self.flushing.lock();
            std::fs::create_dir_all(dir.join("tables"))?;
            self.engine().link_into(dir)?;
            self.values.link_into(dir)?;
            Ok(sync_dir(dir.parent().unwrap_or(dir))?)
        };
        link().and_then(|()| Tree::open(dir, cache)).inspect_err(|_| {
            // The tree is not in the manifest, so if this fails, the next start removes it.
            let _ = std::fs::remove_dir_all(dir);
        })
    }

    /// Creates a tree on top of an engine whose files are in `dir`.
    ///
    /// # Errors
    /// Returns an error if disk I/O fails.
    pub(super) fn with_engine(engine: Engine, dir: &Path) -> Result<Arc<Tree>, StoreError> {
        let tree = Tree {
            values: ValueStore::with_engine(engine, dir)?,
            dir: dir.to_owned(),
            flushing: Mutex::default(),
            batch: Mutex::new(()),
            pins: Mutex::default(),
            gaps: Mutex::default(),
            scrub: Mutex::default(),
            obsolete: AtomicBool::new(false),
        };
        *tree.scrub.lock() = Scrub::with_existing(tree.files());
        Ok(Arc::new(tree))
    }

    pub(super) fn dir(&self) -> &Path {
        &self.dir
    }

    /// Verifies that the file list on disk is the current one. The check is skipped if a new list is written
    /// concurrently.
    pub(super) fn check_file_list(&self) -> Result<(), StoreError> {
        let (before, _) = self.engine().file_list();
        let checked = file_list::read(&self.dir);
        match checked {
            _ if self.engine().file_list().0 != before => Ok(()),
            Ok(on_disk) if on_disk.number < before => {
                Err(corruption::damaged(&self.dir.join("current"), "file is an older copy"))
            }
            checked => checked.map(drop),
        }
    }

    fn scrub_state(&self) -> MutexGuard<'_, Scrub> {
        self.scrub.lock()
    }

    /// Registers new files with the scrub, so that later edits are detected. Must be called after files are written.
    fn register_files(&self) {
        self.scrub.lock().update(self);
    }

    fn engine(&self) -> &Engine {
        self.values.engine()
    }

    /// Writes a batch, which is invisible until [`PendingBatch::publish`].
    pub(super) fn write(&self, changes: impl IntoIterator<Item = Change>) -> PendingBatch<'_> {
        self.write_rest(None, changes.into_iter().collect())
    }

    /// Writes a batch that consists of `changes` and of an optional first part with other keys.
    pub(super) fn write_rest(&self, first: Option<LargeBatch>, mut changes: Vec<Change>) -> PendingBatch<'_> {
        let batch = self.batch.lock();
        let (seqno, mut bytes, value_files) =
            first.map_or_else(|| (self.engine().allocate_seqno(), 0, Vec::new()), LargeBatch::write);
        let current = changes.iter().filter(|(key, value)| key.first() == Some(&b'd') && value.is_some());
        // SM-12: split gaps before the batch becomes visible.
        self.gaps.lock().on_batch(seqno, current.map(|(key, _)| key));
        bytes += self.separate_values(&mut changes, seqno);
        self.engine().write(changes, seqno);
        PendingBatch { tree: self, seqno, bytes, value_files, _batch: batch }
    }

    /// Replaces large values with pointers, and returns the number of bytes that will need flushing.
    fn separate_values(&self, changes: &mut [Change], seqno: u64) -> u64 {
        let separate = |(key, value): &mut Change| {
            change_bytes(key, None) + value.as_mut().map_or(0, |value| self.values.separate(key, value, seqno))
        };
        changes.iter_mut().map(separate).sum()
    }

    /// Checks that the disk has space for `bytes` more, beyond the margin that every flush leaves.
    pub(super) fn check_space(&self, bytes: u64) -> Result<(), StoreError> {
        self.engine().check_space(bytes, Urgency::Normal)
    }

    /// Starts a flush, after waiting for any flush in progress.
    pub(super) fn begin_flush(&self) -> Flush<'_> {
        Flush { tree: self, sealed: 0, _guard: self.flushing.lock() }
    }

    /// Flushes all batches. Blocks on disk I/O.
    pub(super) fn flush(&self) -> Result<(), StoreError> {
        let mut flush = self.begin_flush();
        flush.seal();
        flush.write(CompactionHorizon::default(), Urgency::Normal)
    }

    /// Runs one compaction and removes its input files unless a read needs them. Returns `true` if there was work, in
    /// which case more may remain. Blocks on disk I/O.
    pub(super) fn compact(&self) -> Result<bool, StoreError> {
        // Remove value files that reads still needed at the last flush. On a full disk there may be no further flush.
        self.values.remove_unused(0, &self.readers())?;
        let has_compacted = self.engine().compact()?;
        if has_compacted {
            self.register_files();
        }
        Ok(has_compacted)
    }

    /// Returns the ids of all tables, newest first.
    pub(super) fn table_ids(&self) -> Vec<u64> {
        self.engine().table_ids()
    }

    /// See [`Engine::purge`]. Blocks on disk I/O.
    pub(super) fn purge(&self, table: u64, dead_divisor: u64) -> Result<(), StoreError> {
        if self.engine().purge(table, dead_divisor)? {
            self.register_files();
        }
        Ok(())
    }

    /// Returns the size of the tables, excluding value files.
    pub(super) fn table_bytes(&self) -> u64 {
        self.engine().disk_bytes()
    }

    /// Allows compactions to drop the history before `horizon`. All writes below it must already be durable.
    pub(super) fn set_horizon(&self, horizon: CompactionHorizon) {
        self.engine().set_horizon(horizon);
    }

    /// See [`Engine::newly_expired_bytes`].
    pub(super) fn newly_expired_bytes(&self, horizon: CompactionHorizon) -> u64 {
        self.engine().newly_expired_bytes(horizon)
    }

    /// Checks that no gap holds a key (SM-12).
    #[cfg(feature = "simulation")]
    pub(super) fn check_gaps(self: &Arc<Self>) -> Result<(), StoreError> {
        let (pin, gaps) = {
            // Exclude batches, so that the pin and the gaps are consistent.
            let _between_batches = self.batch.lock();
            (self.pin(), self.gaps.lock().all())
        };
        for (from, to) in gaps {
            if pin.range(Bound::Included(from), Bound::Excluded(to)).next().is_some() {
                return Err(StoreError::Damaged("SM-12: a deleted range contains a live key".into()));
            }
        }
        Ok(())
    }

    /// Blocks writes and range reads of current versions until the returned guard is dropped.
    #[cfg(test)]
    pub(super) fn block_range_reads(&self) -> impl Sized {
        self.gaps.lock()
    }

    pub(super) fn disk_bytes(&self) -> u64 {
        self.values.disk_bytes()
    }

    /// Returns the layer that manages the value files.
    pub(super) fn values(&self) -> &ValueStore {
        &self.values
    }

    /// Marks the directory for removal when the last reference is dropped.
    pub(super) fn abandon(&self) {
        self.obsolete.store(true, Ordering::Release);
    }
}

impl Drop for Tree {
    fn drop(&mut self) {
        if self.obsolete.load(Ordering::Acquire)
            && let Err(error) = std::fs::remove_dir_all(&self.dir)
        {
            tracing::warn!(dir = %self.dir.display(), %error, "cannot remove an obsolete tree; it will be removed on the next start");
        }
    }
}

/// A flush in progress. A tree has at most one at a time.
pub(super) struct Flush<'a> {
    tree: &'a Tree,
    /// All batches below this sequence number are in sealed memtables.
    sealed: u64,
    _guard: MutexGuard<'a, ()>,
}

impl Flush<'_> {
    /// Seals the memtable, between batches.
    pub(super) fn seal(&mut self) {
        let _between_batches = self.tree.batch.lock();
        self.tree.values.seal();
        self.sealed = self.tree.engine().snapshot().seqno();
    }

    /// Writes the sealed memtables to files, without the history before `horizon`. Blocks on disk I/O.
    pub(super) fn write(self, horizon: CompactionHorizon, urgency: Urgency) -> Result<(), StoreError> {
        let result = self.tree.values.flush(horizon, urgency);
        self.tree.register_files();
        result?;
        self.tree.values.remove_unused(self.sealed, &self.tree.readers())
    }
}

/// A batch that is written but not yet visible. It blocks other batches until it is published.
#[must_use = "a batch that is never published becomes visible with the next one"]
pub(super) struct PendingBatch<'a> {
    tree: &'a Tree,
    seqno: u64,
    bytes: u64,
    value_files: Vec<UnlistedFile>,
    _batch: MutexGuard<'a, ()>,
}

impl PendingBatch<'_> {
    /// Makes the batch visible and returns its size.
    pub(super) fn publish(self) -> u64 {
        self.tree.engine().publish(self.seqno);
        // SM-13: until now, a check would have found no references to these files.
        self.value_files.into_iter().for_each(|file| self.tree.values.list(file));
        self.bytes
    }
}

/// Returns the exclusive upper bound of the keys that start with `prefix`.
pub(super) fn after_prefix(prefix: &[u8]) -> Bound<Vec<u8>> {
    let mut end = prefix.to_vec();
    while let Some(last) = end.pop() {
        if last < 0xff {
            end.push(last + 1);
            return Bound::Excluded(end);
        }
    }
    Bound::Unbounded
}
