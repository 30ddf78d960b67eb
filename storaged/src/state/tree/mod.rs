//! A replica's tree, with atomic batches and reads of pinned versions.
//!
//! The Raft log serves as the write-ahead log: a batch is durable in the tree only after [`Tree::flush`]. The engine's
//! own visible sequence number can expose half a batch if a flush intervenes. Readers therefore use a separate one that
//! is published after each whole batch, and memtables are sealed only between batches (SM-1).

mod cleanup;
mod deleted_ranges;
mod scan;
pub(super) mod scrub;

use super::engine::compaction_horizon::CompactionHorizon;
use super::engine::{self, Engine, Lsm, Pair, corruption};
use super::error::StoreError;
use super::values::{ValuePointer, ValueStore};
use crate::io::sync_dir;
use bytes::Bytes;
use deleted_ranges::Gaps;
use lsm_tree::Cache;
use parking_lot::{Mutex, MutexGuard};
use scrub::{Content, Scrub};
use std::collections::BTreeMap;
use std::ops::Bound;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

/// A key's new value, or its removal.
pub(super) type Change = (Vec<u8>, Option<Bytes>);
/// Changes of one batch.
pub(super) type Changes = BTreeMap<Vec<u8>, Option<Bytes>>;

/// Returns the approximate memory use of a change.
pub(super) fn change_bytes(key: &[u8], value: Option<&[u8]>) -> u64 {
    (key.len() + value.map_or(0, <[u8]>::len) + 64) as u64
}

/// The number of readers at each sequence number.
type Readers = BTreeMap<u64, usize>;

#[derive(Default)]
struct Pins {
    /// Short-lived reads. The engine retains every file list since the oldest one, including its memtables.
    reads: Readers,
    /// Long-lived snapshots. Each retains only its own file list, which does not cover value files.
    snapshots: Readers,
}

/// Removes one reader at `seqno`.
fn unpin(readers: &mut Readers, seqno: u64) {
    if let Some(count) = readers.get_mut(&seqno) {
        *count -= 1;
        if *count == 0 {
            readers.remove(&seqno);
        }
    }
}

/// A tree on disk.
pub(super) struct Tree {
    values: ValueStore,
    dir: PathBuf,
    /// Locked during a flush, so that no memtable is sealed concurrently.
    flushing: Mutex<()>,
    /// Locked while a batch is written, and while a memtable is sealed.
    batch: Mutex<()>,
    /// Readers see the batches below this sequence number.
    visible: AtomicU64,
    pins: Mutex<Pins>,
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
        let created = Lsm::open(dir, cache).and_then(|lsm| {
            // The engine syncs the directory but not its entry in the parent, which must be durable before the manifest
            // lists it (SM-2).
            if let Some(parent) = dir.parent() {
                sync_dir(parent)?;
            }
            Self::with_engine(Box::new(lsm), dir)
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
    /// Returns an error if the tree is missing or damaged. lsm-tree alone would silently open an empty one (SM-2).
    pub(super) fn open(dir: &Path, cache: Arc<Cache>) -> Result<Arc<Tree>, StoreError> {
        if !dir.join("current").is_file() {
            return Err(StoreError::Damaged(format!("{} has no 'current' file", dir.display())));
        }
        corruption::check_file_list(dir)?;
        // The previous process may have been killed between a change and its sync. The state read here is reported as
        // persisted, and unlisted files are removed, so a machine crash must not be able to undo that change.
        for synced in [&dir.join("tables"), dir] {
            if synced.is_dir() {
                sync_dir(synced)?;
            }
        }
        Self::with_engine(Box::new(Lsm::open(dir, cache)?), dir)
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
    pub(super) fn with_engine(engine: Box<dyn Engine>, dir: &Path) -> Result<Arc<Tree>, StoreError> {
        let visible = AtomicU64::new(engine.next_seqno());
        let tree = Tree {
            values: ValueStore::with_engine(engine, dir)?,
            dir: dir.to_owned(),
            flushing: Mutex::default(),
            batch: Mutex::new(()),
            visible,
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

    /// Returns the live tables and value files.
    pub(super) fn files(&self) -> BTreeMap<PathBuf, Content> {
        let tables = self.engine().file_list().1.into_iter();
        let tables = tables.map(|(path, checksum)| (path, Content::Table(checksum)));
        let values = self.values.files().into_iter();
        let values = values.map(|(path, seqno)| (path, Content::Values(seqno)));
        tables.chain(values).collect()
    }

    /// Verifies that the file list on disk is the current one. The check is skipped if a new list is written
    /// concurrently.
    pub(super) fn check_file_list(&self) -> Result<(), StoreError> {
        let (before, _) = self.engine().file_list();
        let checked = corruption::check_file_list(&self.dir).and_then(|()| corruption::read_current(&self.dir));
        match checked {
            _ if self.engine().file_list().0 != before => Ok(()),
            Ok((on_disk, _)) if on_disk < before => {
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
        let mut scrub = self.scrub.lock();
        scrub.update(&self.files());
    }

    fn engine(&self) -> &dyn Engine {
        self.values.engine()
    }

    /// Enables separate files for large values, which releases before format level 1 cannot read.
    pub(super) fn separate_values(&self) {
        self.values.separate();
    }

    /// Writes a batch, which is invisible until [`PendingBatch::publish`].
    pub(super) fn write(&self, changes: impl IntoIterator<Item = Change>) -> PendingBatch<'_> {
        let batch = self.batch.lock();
        let seqno = self.engine().allocate_seqno();
        let visible = self.visible.load(Ordering::Acquire);
        assert!(seqno >= visible, "SM-4: batch {seqno} is below the visible sequence number {visible}");
        let changes: Vec<Change> = changes.into_iter().collect();
        let current = changes.iter().filter(|(key, value)| key.first() == Some(&b'd') && value.is_some());
        // SM-12: split gaps before the batch becomes visible.
        self.gaps.lock().on_batch(seqno, current.map(|(key, _)| key));
        let mut bytes = 0;
        for (key, value) in changes {
            bytes += change_bytes(&key, None);
            match value {
                Some(value) => bytes += self.values.insert(key, &value, seqno),
                None => self.engine().remove(key, seqno),
            }
        }
        PendingBatch { tree: self, seqno, bytes, _batch: batch }
    }

    /// Pins the newest visible version for reads.
    pub(super) fn pin(self: &Arc<Self>) -> Pin {
        let mut pins = self.pins.lock();
        let seqno = self.visible.load(Ordering::Acquire);
        *pins.reads.entry(seqno).or_default() += 1;
        Pin { tree: self.clone(), seqno }
    }

    /// Returns the sequence numbers of all active readers. Any later reader sees everything that is visible now.
    pub(super) fn readers(&self) -> Vec<u64> {
        let pins = self.pins.lock();
        let numbers = pins.reads.keys().chain(pins.snapshots.keys());
        numbers.copied().collect()
    }

    /// Returns the sequence number below which no read goes through the engine.
    fn watermark(&self) -> u64 {
        let pins = self.pins.lock();
        let oldest = pins.reads.keys().next().copied();
        let oldest = oldest.unwrap_or_else(|| self.visible.load(Ordering::Acquire));
        oldest.saturating_sub(1)
    }

    /// Makes the newest file list visible, so that older ones can be removed even if no batch is written.
    fn publish_files(&self) {
        // Under this lock, every allocated sequence number belongs to a complete batch or a file list.
        let _between_batches = self.batch.lock();
        self.visible.store(self.engine().next_seqno(), Ordering::Release);
    }

    /// Starts a flush, after waiting for any flush in progress.
    pub(super) fn begin_flush(&self) -> Flush<'_> {
        Flush { tree: self, sealed: 0, _guard: self.flushing.lock() }
    }

    /// Flushes all batches. Blocks on disk I/O.
    pub(super) fn flush(&self) -> Result<(), StoreError> {
        let mut flush = self.begin_flush();
        flush.seal();
        flush.write()
    }

    /// Runs one compaction and removes its input files unless a read needs them. Returns `true` if there was work, in
    /// which case more may remain. Blocks on disk I/O.
    pub(super) fn compact(&self) -> Result<bool, StoreError> {
        // Remove value files that reads still needed at the last flush. On a full disk there may be no further flush.
        self.values.remove_unused(0, &self.readers())?;
        // Remove tables that reads still needed after an earlier compaction.
        if self.engine().has_obsolete() && self.pins.lock().reads.is_empty() {
            self.remove_obsolete()?;
        }
        self.finish_compaction(self.engine().compact(self.watermark()))
    }

    /// Publishes the result of a compaction and removes the files that it replaced. Returns whether a compaction ran.
    fn finish_compaction(&self, compacted: Result<bool, StoreError>) -> Result<bool, StoreError> {
        self.publish_files();
        if compacted? {
            self.register_files();
            self.remove_obsolete()?;
            return Ok(true);
        }
        Ok(false)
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

    /// Removes obsolete files. The engine does so only when it writes a new file list, which an idle tree never would.
    fn remove_obsolete(&self) -> Result<(), StoreError> {
        // Skip one sequence number, so that the compaction's file list is below the version that readers will see.
        {
            let _between_batches = self.batch.lock();
            self.engine().allocate_seqno();
        }
        self.publish_files();
        let renewed = self.engine().rewrite_file_list(self.watermark());
        self.publish_files();
        renewed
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

    #[cfg(test)]
    pub(super) fn visible(&self) -> u64 {
        self.visible.load(Ordering::Acquire)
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
        self.tree.values.rotate();
        self.sealed = self.tree.engine().next_seqno();
    }

    /// Writes sealed memtables to files. Blocks on disk I/O.
    pub(super) fn write(self) -> Result<(), StoreError> {
        self.finish(self.tree.values.flush(self.tree.watermark()))
    }

    /// Writes sealed memtables to files, without the history before `horizon` if the disk has no space for it.
    pub(super) fn write_for_cleanup(self, horizon: CompactionHorizon) -> Result<(), StoreError> {
        let (values, watermark) = (&self.tree.values, self.tree.watermark());
        self.finish(match values.flush(watermark) {
            Err(error) if error.is_disk_full() => values.flush_for_cleanup(horizon, watermark),
            result => result,
        })
    }

    fn finish(&self, result: Result<(), StoreError>) -> Result<(), StoreError> {
        let tree = self.tree;
        tree.publish_files();
        tree.register_files();
        result?;
        tree.values.remove_unused(self.sealed, &tree.readers())
    }
}

/// A batch that is written but not yet visible. It blocks other batches until it is published.
#[must_use = "a batch that is never published becomes visible with the next one"]
pub(super) struct PendingBatch<'a> {
    tree: &'a Tree,
    seqno: u64,
    bytes: u64,
    _batch: MutexGuard<'a, ()>,
}

impl PendingBatch<'_> {
    /// Makes the batch visible and returns its size.
    pub(super) fn publish(self) -> u64 {
        self.tree.visible.store(self.seqno + 1, Ordering::Release);
        self.bytes
    }
}

/// A pinned version of a tree.
pub(super) struct Pin {
    tree: Arc<Tree>,
    seqno: u64,
}

impl Pin {
    pub(super) fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        self.tree.values.get(key, self.seqno)
    }

    /// Returns the sequence number of the batch that wrote a key's value.
    pub(super) fn written_at(&self, key: &[u8]) -> Result<Option<u64>, StoreError> {
        self.tree.engine().written_at(key, self.seqno)
    }

    /// Returns the pairs from `from` to `to`, in key order.
    pub(super) fn range(
        &self,
        from: Bound<Vec<u8>>,
        to: Bound<Vec<u8>>,
    ) -> impl Iterator<Item = Result<Pair, StoreError>> + '_ {
        self.tree.values.range(from, to, self.seqno)
    }

    /// Returns the keys from `from` to `to`, in descending order.
    pub(super) fn keys_backwards(
        &self,
        from: Vec<u8>,
        to: Bound<Vec<u8>>,
    ) -> impl Iterator<Item = Result<Vec<u8>, StoreError>> + '_ {
        self.tree.engine().keys_backwards(from, to, self.seqno)
    }

    /// Like [`Pin::range`], but skips the keys that `is_wanted` rejects, without loading their values.
    pub(super) fn filtered_range(
        &self,
        from: Bound<Vec<u8>>,
        to: Bound<Vec<u8>>,
        is_wanted: impl FnMut(&[u8]) -> bool + 'static,
    ) -> impl Iterator<Item = Result<Pair, StoreError>> + '_ {
        self.tree.values.filtered_range(from, to, self.seqno, is_wanted)
    }

    /// Returns a version's value pointer, or `None` if the value is inline or the version does not exist.
    pub(super) fn pointer_of(&self, key: &[u8]) -> Result<Option<ValuePointer>, StoreError> {
        self.tree.values.pointer_of(key, self.seqno)
    }

    /// Returns the sequence number of the first batch that this pin does not see.
    pub(super) fn seqno(&self) -> u64 {
        self.seqno
    }

    /// Returns a long-lived snapshot of this version. Unlike a pin, it does not keep later memtables alive.
    pub(super) fn snapshot(&self) -> TreeSnapshot {
        let seqno = self.seqno;
        *self.tree.pins.lock().snapshots.entry(seqno).or_default() += 1;
        TreeSnapshot { pairs: self.tree.values.snapshot(seqno), tree: self.tree.clone(), seqno }
    }
}

/// A long-lived view of a tree, created by [`Pin::snapshot`].
pub(super) struct TreeSnapshot {
    pairs: engine::EngineSnapshot,
    tree: Arc<Tree>,
    seqno: u64,
}

impl TreeSnapshot {
    /// Returns the pairs from `from` to `to`, in key order.
    pub(super) fn range(
        &self,
        from: Bound<Vec<u8>>,
        to: Bound<Vec<u8>>,
    ) -> impl Iterator<Item = Result<Pair, StoreError>> + '_ {
        (self.pairs)(from, to)
    }
}

impl Drop for TreeSnapshot {
    fn drop(&mut self) {
        unpin(&mut self.tree.pins.lock().snapshots, self.seqno);
    }
}

impl Drop for Pin {
    fn drop(&mut self) {
        unpin(&mut self.tree.pins.lock().reads, self.seqno);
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
