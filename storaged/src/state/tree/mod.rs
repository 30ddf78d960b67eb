//! One replica's tree: atomic batches, and reads of a pinned version.
//!
//! The raft log is the tree's write-ahead log: a batch is durable only after [`Tree::flush`]. The engine's own visible number can show half
//! a batch when a flush comes in between; so readers use the one here, which is published after a whole batch, and a memtable is sealed
//! only between batches (SM-1).

mod cleanup;
mod deleted_ranges;
mod scan;
pub(super) mod scrub;

use super::engine::compaction_horizon::Horizon;
use super::engine::{self, Engine, Lsm, Pair, corruption};
use super::error::StoreError;
use super::values::{Place, WithValues};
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

/// About how many bytes a change takes in memory.
pub(super) fn change_bytes(key: &[u8], value: Option<&[u8]>) -> u64 {
    (key.len() + value.map_or(0, <[u8]>::len) + 64) as u64
}

/// Numbers that are read at, each with how many readers there are.
type Readers = BTreeMap<u64, usize>;

#[derive(Default)]
struct Pins {
    /// The engine keeps each list of files since the first of them, with its memtables.
    reads: Readers,
    /// Open for long. Each keeps the one list that it needs, but not the files of values.
    snapshots: Readers,
}

/// Counts a reader less.
fn unpin(readers: &mut Readers, number: u64) {
    if let Some(count) = readers.get_mut(&number) {
        *count -= 1;
        if *count == 0 {
            readers.remove(&number);
        }
    }
}

/// A tree on disk.
pub(super) struct Tree {
    values: WithValues,
    dir: PathBuf,
    /// Locked during a flush: no memtable is sealed meanwhile.
    flushing: Mutex<()>,
    /// Locked while a batch is written, and while a memtable is sealed.
    batch: Mutex<()>,
    /// Readers see batches numbered below this.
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
            // A crash left it before the manifest named it.
            std::fs::remove_dir_all(dir)?;
        }
        let made = Lsm::open(dir, cache).and_then(|lsm| {
            // The engine syncs the directory, not its name in the parent. That must be durable before a manifest names it (SM-2).
            if let Some(parent) = dir.parent() {
                sync_dir(parent)?;
            }
            Self::over(Box::new(lsm), dir)
        });
        if made.is_err() {
            // No manifest names it: if this fails, the next start removes it.
            let _ = std::fs::remove_dir_all(dir);
        }
        made
    }

    /// Opens a tree that the manifest names.
    ///
    /// # Errors
    /// It is not there, or damaged: lsm-tree itself would answer with an empty one (SM-2).
    pub(super) fn open(dir: &Path, cache: Arc<Cache>) -> Result<Arc<Tree>, StoreError> {
        if !dir.join("current").is_file() {
            return Err(StoreError::Damaged(format!("{} has no 'current' file", dir.display())));
        }
        corruption::check_list(dir)?;
        // A predecessor may have been killed between a change and its sync. What is read here is reported as persisted, and files that the
        // list does not name are removed: so a crash of the machine must not undo the change.
        for synced in [&dir.join("tables"), dir] {
            if synced.is_dir() {
                sync_dir(synced)?;
            }
        }
        Self::over(Box::new(Lsm::open(dir, cache)?), dir)
    }

    /// A tree in another directory with what this one has on disk. They share their files, none of which ever changes.
    pub(super) fn link_into(&self, dir: &Path, cache: Arc<Cache>) -> Result<Arc<Tree>, StoreError> {
        let link = || {
            // Meanwhile no file of values goes that the tables refer to.
            let _no_flush = self.flushing.lock();
            std::fs::create_dir_all(dir.join("tables"))?;
            self.engine().link_into(dir)?;
            self.values.link_into(dir)?;
            Ok(sync_dir(dir.parent().unwrap_or(dir))?)
        };
        link().and_then(|()| Tree::open(dir, cache)).inspect_err(|_| {
            // No manifest names it: if this fails, the next start removes it.
            let _ = std::fs::remove_dir_all(dir);
        })
    }

    /// A tree over an engine whose files are in `dir`.
    ///
    /// # Errors
    /// The disk.
    pub(super) fn over(engine: Box<dyn Engine>, dir: &Path) -> Result<Arc<Tree>, StoreError> {
        let visible = AtomicU64::new(engine.next_number());
        let tree = Tree {
            values: WithValues::over(engine, dir)?,
            dir: dir.to_owned(),
            flushing: Mutex::default(),
            batch: Mutex::new(()),
            visible,
            pins: Mutex::default(),
            gaps: Mutex::default(),
            scrub: Mutex::default(),
            obsolete: AtomicBool::new(false),
        };
        *tree.scrub.lock() = Scrub::of_old(tree.files());
        Ok(Arc::new(tree))
    }

    pub(super) fn dir(&self) -> &Path {
        &self.dir
    }

    /// The tables and files of values that are in use.
    pub(super) fn files(&self) -> BTreeMap<PathBuf, Content> {
        let tables = self.engine().list().1.into_iter();
        let tables = tables.map(|(path, checksum)| (path, Content::Table(checksum)));
        let values = self.values.files().into_iter();
        let values = values.map(|(path, number)| (path, Content::Values(number)));
        tables.chain(values).collect()
    }

    /// Checks that the list of files on disk is the present one, unless a new one is written meanwhile.
    pub(super) fn check_list(&self) -> Result<(), StoreError> {
        let (before, _) = self.engine().list();
        let checked = corruption::check_list(&self.dir).and_then(|()| corruption::named(&self.dir));
        match checked {
            _ if self.engine().list().0 != before => Ok(()),
            Ok((named, _)) if named < before => Err(corruption::damaged(&self.dir.join("current"), "is an older copy")),
            checked => checked.map(drop),
        }
    }

    fn scrub_state(&self) -> MutexGuard<'_, Scrub> {
        self.scrub.lock()
    }

    /// To be called when files were written: an edit of them shows from then on.
    fn note_files(&self) {
        let mut scrub = self.scrub.lock();
        scrub.update(&self.files());
    }

    fn engine(&self) -> &dyn Engine {
        self.values.engine()
    }

    /// Large values are kept apart from here on, which releases before level 1 do not know.
    pub(super) fn separate_values(&self) {
        self.values.separate();
    }

    /// Writes a batch, which is invisible until [`Written::publish`].
    pub(super) fn write(&self, changes: impl IntoIterator<Item = Change>) -> Written<'_> {
        let batch = self.batch.lock();
        let number = self.engine().take_number();
        let visible = self.visible.load(Ordering::Acquire);
        assert!(number >= visible, "SM-4: batch {number} where readers see all below {visible}");
        let changes: Vec<Change> = changes.into_iter().collect();
        let current = changes.iter().filter(|(key, value)| key.first() == Some(&b'd') && value.is_some());
        // SM-12: before it is visible.
        self.gaps.lock().on_batch(number, current.map(|(key, _)| key));
        let mut bytes = 0;
        for (key, value) in changes {
            bytes += change_bytes(&key, None);
            match value {
                Some(value) => bytes += self.values.insert(key, &value, number),
                None => self.engine().remove(key, number),
            }
        }
        Written { tree: self, number, bytes, _batch: batch }
    }

    /// Pins the newest visible version for reads.
    pub(super) fn pin(self: &Arc<Self>) -> Pin {
        let mut pins = self.pins.lock();
        let number = self.visible.load(Ordering::Acquire);
        *pins.reads.entry(number).or_default() += 1;
        Pin { tree: self.clone(), number }
    }

    /// The numbers at which reads are under way. A later one sees all that is visible now.
    pub(super) fn readers(&self) -> Vec<u64> {
        let pins = self.pins.lock();
        let numbers = pins.reads.keys().chain(pins.snapshots.keys());
        numbers.copied().collect()
    }

    /// No read through the engine needs versions below this number.
    fn watermark(&self) -> u64 {
        let pins = self.pins.lock();
        let oldest = pins.reads.keys().next().copied();
        let oldest = oldest.unwrap_or_else(|| self.visible.load(Ordering::Acquire));
        oldest.saturating_sub(1)
    }

    /// Makes the newest file list visible, so that older ones can be removed although no batch is written.
    fn publish_files(&self) {
        // No batch is half written: every number so far belongs to a whole batch or to a file list.
        let _between_batches = self.batch.lock();
        self.visible.store(self.engine().next_number(), Ordering::Release);
    }

    /// Begins a flush. Waits for the one that is under way.
    pub(super) fn begin_flush(&self) -> Flush<'_> {
        Flush { tree: self, sealed: 0, _one: self.flushing.lock() }
    }

    /// Writes all batches to files. Blocks for the disk.
    pub(super) fn flush(&self) -> Result<(), StoreError> {
        let mut flush = self.begin_flush();
        flush.seal();
        flush.write()
    }

    /// Merges files, and removes the old ones unless a read needs them. Returns whether there was anything to merge: then there may be more.
    /// Blocks for the disk.
    pub(super) fn compact(&self) -> Result<bool, StoreError> {
        // Files of values that reads needed at the last flush. On a full disk there may be no next one.
        self.values.remove_unused(0, &self.readers())?;
        // Files of an earlier merge that reads needed at that time.
        if self.engine().has_replaced() && self.pins.lock().reads.is_empty() {
            self.drop_replaced()?;
        }
        self.finish_merge(self.engine().compact(self.watermark()))
    }

    /// Publishes the result of a merge, and removes the files that it has replaced. Passes on whether there was a merge.
    fn finish_merge(&self, merged: Result<bool, StoreError>) -> Result<bool, StoreError> {
        self.publish_files();
        if merged? {
            self.note_files();
            self.drop_replaced()?;
            return Ok(true);
        }
        Ok(false)
    }

    /// Bytes of the tables, without the files of large values.
    pub(super) fn table_bytes(&self) -> u64 {
        self.engine().disk_bytes()
    }

    /// From here on merges may drop what is behind this horizon. To be called when all that was written below it is on disk.
    pub(super) fn set_horizon(&self, horizon: Horizon) {
        self.engine().set_horizon(horizon);
    }

    /// [`Engine::more_expired`]
    pub(super) fn more_expired(&self, horizon: Horizon) -> u64 {
        self.engine().more_expired(horizon)
    }

    /// The engine removes files that no read can reach when it writes its next list, which an idle tree would not.
    fn drop_replaced(&self) -> Result<(), StoreError> {
        // The list of the merge must be numbered below the version that readers see by then, so one number is skipped.
        {
            let _between_batches = self.batch.lock();
            self.engine().take_number();
        }
        self.publish_files();
        let renewed = self.engine().renew_list(self.watermark());
        self.publish_files();
        renewed
    }

    /// Checks that no gap holds a key (SM-12).
    #[cfg(feature = "simulation")]
    pub(super) fn check_gaps(self: &Arc<Self>) -> Result<(), StoreError> {
        let (pin, gaps) = {
            // Between batches, so that both are of the same moment.
            let _between_batches = self.batch.lock();
            (self.pin(), self.gaps.lock().all())
        };
        for (from, to) in gaps {
            if pin.range(Bound::Included(from), Bound::Excluded(to)).next().is_some() {
                return Err(StoreError::Damaged("SM-12: a gap holds a key".into()));
            }
        }
        Ok(())
    }

    /// Ranges of current versions are not read, and nothing is written, until it is dropped.
    #[cfg(test)]
    pub(super) fn hold_ranges(&self) -> impl Sized {
        self.gaps.lock()
    }

    #[cfg(test)]
    pub(super) fn visible(&self) -> u64 {
        self.visible.load(Ordering::Acquire)
    }

    pub(super) fn disk_bytes(&self) -> u64 {
        self.values.disk_bytes()
    }

    /// The files of large values.
    pub(super) fn values(&self) -> &WithValues {
        &self.values
    }

    /// Removes the directory when the last reference is dropped.
    pub(super) fn abandon(&self) {
        self.obsolete.store(true, Ordering::Release);
    }
}

impl Drop for Tree {
    fn drop(&mut self) {
        if self.obsolete.load(Ordering::Acquire)
            && let Err(error) = std::fs::remove_dir_all(&self.dir)
        {
            tracing::warn!(dir = %self.dir.display(), %error, "an old tree stays; the next start removes it");
        }
    }
}

/// A flush of a tree, the only one at a time.
pub(super) struct Flush<'a> {
    tree: &'a Tree,
    /// All batches below are in sealed memtables.
    sealed: u64,
    _one: MutexGuard<'a, ()>,
}

impl Flush<'_> {
    /// Seals the memtable, between batches.
    pub(super) fn seal(&mut self) {
        let _between_batches = self.tree.batch.lock();
        self.tree.values.rotate();
        self.sealed = self.tree.engine().next_number();
    }

    /// Writes sealed memtables to files. Blocks for the disk.
    pub(super) fn write(self) -> Result<(), StoreError> {
        self.finish(self.tree.values.flush(self.tree.watermark()))
    }

    /// Writes sealed memtables to files, without the history before `horizon` if the disk has no space for it.
    pub(super) fn write_for_cleanup(self, horizon: Horizon) -> Result<(), StoreError> {
        let (values, watermark) = (&self.tree.values, self.tree.watermark());
        self.finish(match values.flush(watermark) {
            Err(error) if error.is_disk_full() => values.flush_for_cleanup(horizon, watermark),
            result => result,
        })
    }

    fn finish(&self, done: Result<(), StoreError>) -> Result<(), StoreError> {
        let tree = self.tree;
        tree.publish_files();
        tree.note_files();
        done?;
        tree.values.remove_unused(self.sealed, &tree.readers())
    }
}

/// A batch that is not visible yet; no other begins before it is.
#[must_use = "a batch that is never published becomes visible with the next one"]
pub(super) struct Written<'a> {
    tree: &'a Tree,
    number: u64,
    bytes: u64,
    _batch: MutexGuard<'a, ()>,
}

impl Written<'_> {
    /// Makes it visible. Returns its bytes.
    pub(super) fn publish(self) -> u64 {
        self.tree.visible.store(self.number + 1, Ordering::Release);
        self.bytes
    }
}

/// A pinned version of a tree.
pub(super) struct Pin {
    tree: Arc<Tree>,
    number: u64,
}

impl Pin {
    pub(super) fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        self.tree.values.get(key, self.number)
    }

    /// The number of the batch that wrote a key's value.
    pub(super) fn written_at(&self, key: &[u8]) -> Result<Option<u64>, StoreError> {
        self.tree.engine().written_at(key, self.number)
    }

    /// The pairs from `from` to `to`, in key order.
    pub(super) fn range(
        &self,
        from: Bound<Vec<u8>>,
        to: Bound<Vec<u8>>,
    ) -> impl Iterator<Item = Result<Pair, StoreError>> + '_ {
        self.tree.values.range(from, to, self.number)
    }

    /// Their keys, the last one first.
    pub(super) fn keys_backwards(
        &self,
        from: Vec<u8>,
        to: Bound<Vec<u8>>,
    ) -> impl Iterator<Item = Result<Vec<u8>, StoreError>> + '_ {
        self.tree.engine().keys_backwards(from, to, self.number)
    }

    /// [`Pin::range`] without the pairs whose key is not wanted, whose values are not read.
    pub(super) fn range_of(
        &self,
        from: Bound<Vec<u8>>,
        to: Bound<Vec<u8>>,
        is_wanted: impl FnMut(&[u8]) -> bool + 'static,
    ) -> impl Iterator<Item = Result<Pair, StoreError>> + '_ {
        self.tree.values.range_of(from, to, self.number, is_wanted)
    }

    /// The place of a version's value; `None`: it is in the tree, or the version is not there.
    pub(super) fn place_of(&self, key: &[u8]) -> Result<Option<Place>, StoreError> {
        self.tree.values.place_of(key, self.number)
    }

    /// The number of the first batch that it does not show.
    pub(super) fn number(&self) -> u64 {
        self.number
    }

    /// Keeps what it shows for long: a pin would also keep all memtables since.
    pub(super) fn hold(&self) -> Held {
        let number = self.number;
        *self.tree.pins.lock().snapshots.entry(number).or_default() += 1;
        Held { pairs: self.tree.values.hold(number), tree: self.tree.clone(), number }
    }
}

/// See [`Pin::hold`].
pub(super) struct Held {
    pairs: engine::Held,
    tree: Arc<Tree>,
    number: u64,
}

impl Held {
    /// [`Pin::range`]
    pub(super) fn range(
        &self,
        from: Bound<Vec<u8>>,
        to: Bound<Vec<u8>>,
    ) -> impl Iterator<Item = Result<Pair, StoreError>> + '_ {
        (self.pairs)(from, to)
    }
}

impl Drop for Held {
    fn drop(&mut self) {
        unpin(&mut self.tree.pins.lock().snapshots, self.number);
    }
}

impl Drop for Pin {
    fn drop(&mut self) {
        unpin(&mut self.tree.pins.lock().reads, self.number);
    }
}

/// First key after all keys with this prefix.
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
