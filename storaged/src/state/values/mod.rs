//! Key-value separation: large values are stored in value files, so that compactions do not rewrite them. The tree
//! holds pointers to them.
//!
//! A value is buffered in memory, and written to its file just before the memtable with its pointer is flushed. When a
//! version is superseded, only the pointer moves to the history. Usage counters suggest which files to reclaim
//! (`super::replica::compaction::large_values`), but the references in the tree are authoritative.
//!
//! Invariant SM-13: a file is removed only when neither the durable tree nor a pinned version refers to it.

mod file;
mod files;
mod handle;
mod pointer;

pub(super) use files::UnlistedFile;
pub(super) use pointer::ValuePointer;

use super::engine::compaction_horizon::CompactionHorizon;
use super::engine::{Engine, Snapshot, Urgency};
use super::error::StoreError;
use super::keys;
use super::legacy::Legacy;
use crate::io::sync_dir;
use bytes::Bytes;
use files::ValueFiles;
use mareedb_ipc::wire::{Revision, decode_first};
use mareedb_ipc::world::is_simulated;
use mareedb_planted::planted;
use std::collections::BTreeMap;
use std::ops::Bound;
use std::path::Path;
use std::sync::atomic::{AtomicU32, Ordering};

/// Returns the size at which a version counts as large. It is lower in tests, which mostly write small values.
pub(super) fn large_bytes() -> usize {
    if cfg!(test) {
        24
    } else if is_simulated() {
        1000
    } else {
        4096
    }
}

/// The keys of the versions that refer to a value file, each with the size of its value.
pub(super) type References = Vec<(Vec<u8>, u64)>;

/// Missing value files by number, each with the error from reading it.
pub(super) type Missing = BTreeMap<u64, StoreError>;

/// An engine combined with the value files for its large values.
pub(super) struct ValueStore {
    engine: Engine,
    files: ValueFiles,
    /// The group's format level, which determines what the oldest release that may open the tree can read.
    level: AtomicU32,
}

/// Returns whether the value of `key` may go to a value file. Only versions qualify, except those that compaction
/// drops, because the usage counters would miss the drop.
fn is_separable(key: &[u8]) -> bool {
    matches!(key.first(), Some(b'd' | b'h')) && keys::superseded_at(key).is_none()
}

/// Returns the value pointer of a stored pair, if it has one.
pub(super) fn pointer_in(key: &[u8], stored: &[u8]) -> Option<ValuePointer> {
    ValuePointer::decode(stored).filter(|_| is_separable(key))
}

impl ValueStore {
    /// Wraps an engine whose files are in `dir`.
    ///
    /// # Errors
    /// Returns an error if disk I/O fails.
    pub(super) fn with_engine(engine: Engine, dir: &Path) -> Result<ValueStore, StoreError> {
        Ok(ValueStore { engine, files: ValueFiles::open(dir.join("values"))?, level: AtomicU32::new(0) })
    }

    /// Returns the underlying engine.
    pub(super) fn engine(&self) -> &Engine {
        &self.engine
    }

    /// Returns whether large values go to value files.
    pub(super) fn separates(&self) -> bool {
        !self.legacy().keeps_large_values_in_tree()
    }

    fn legacy(&self) -> Legacy {
        Legacy::at(self.level.load(Ordering::Relaxed))
    }

    /// Stores values as a format level allows from now on.
    pub(super) fn set_level(&self, level: u32) {
        self.level.store(level, Ordering::Relaxed);
    }

    /// Replaces a large value that batch `seqno` writes with its pointer. Returns the number of value bytes that now
    /// need flushing.
    pub(super) fn separate(&self, key: &[u8], value: &mut Bytes, seqno: u64) -> u64 {
        let is_large = value.len() >= large_bytes() && self.separates() && is_separable(key);
        let Some((pointer, is_buffered)) = is_large.then(|| self.assign_pointer(key, value, seqno)).flatten() else {
            return value.len() as u64;
        };
        let has_summary = !self.legacy().omits_value_summaries();
        *value = if has_summary { pointer.encode_with_summary(value) } else { pointer.encode().into() }.into();
        if is_buffered { pointer.bytes.into() } else { 0 }
    }

    /// Like [`ValueStore::separate`] for current versions of format level 5, but writes their values to a file at once.
    pub(super) fn separate_to_disk(
        &self,
        versions: &mut [(Vec<u8>, Option<Bytes>)],
        seqno: u64,
    ) -> Result<Option<UnlistedFile>, StoreError> {
        let mut pending = None;
        for (key, version) in versions {
            let Some(version) = version.as_mut().filter(|version| version.len() >= large_bytes()) else { continue };
            let Ok(((_created, revision), _)) = decode_first::<(Revision, Revision)>(version) else { continue };
            let file = pending.get_or_insert_with(|| self.files.start_unlisted());
            let pointer = file.add(keys::history(&key[1..], revision), revision, version, seqno);
            *version = pointer.encode_with_summary(version).into();
        }
        let Some(pending) = pending else { return Ok(None) };
        self.engine.check_space(pending.end, Urgency::Normal)?;
        self.files.write(&pending).map(Some)
    }

    /// Adds a file to the store, once the batch that refers to it is visible.
    pub(super) fn list(&self, file: UnlistedFile) {
        self.files.state.lock().list(file);
    }

    /// Returns the pointer for a version being written, and whether its value was newly buffered. Returns `None` if
    /// `value` is not an encoded version.
    fn assign_pointer(&self, key: &[u8], value: &Bytes, seqno: u64) -> Option<(ValuePointer, bool)> {
        if let Some(older) = keys::parse_history(key) {
            // If the version was current until this batch, reuse its pointer.
            let current = self.engine.snapshot().get(&keys::current(&older.key));
            let pointer = current.ok().flatten().and_then(|raw| ValuePointer::decode(&raw));
            if let Some(pointer) = pointer.filter(|pointer| pointer.revision == older.revision) {
                return Some((pointer, false));
            }
            return Some((self.files.add(key.to_vec(), older.revision, value, seqno), true));
        }
        let ((_created, revision), _) = decode_first::<(Revision, Revision)>(value).ok()?;
        let version = keys::history(&key[1..], revision);
        Some((self.files.add(version, revision, value, seqno), true))
    }

    /// Reads a value. The caller must keep its file from being removed.
    pub(super) fn read(&self, pointer: &ValuePointer) -> Result<Bytes, StoreError> {
        self.files.read(pointer)
    }

    /// Searches for value files that the tree refers to but that did not exist when it was opened. No file list covers
    /// value files, so this scans about `bytes_max` of pairs starting at `from`.
    ///
    /// Returns an error for each such file, and the key at which to resume.
    ///
    /// # Errors
    /// Fails if a table is damaged or cannot be read.
    pub(super) fn find_missing(
        &self,
        from: Vec<u8>,
        bytes_max: u64,
        snapshot: &Snapshot,
    ) -> Result<(Missing, Option<Vec<u8>>), StoreError> {
        let (mut missing, mut bytes) = (BTreeMap::new(), 0);
        for pair in snapshot.range(Bound::Included(from), Bound::Unbounded) {
            let (key, value) = pair?;
            if bytes >= bytes_max {
                return Ok((missing, Some(key)));
            }
            bytes += (key.len() + value.len()) as u64;
            let pointer = pointer_in(&key, &value);
            if let Some(pointer) = pointer.filter(|pointer| !self.files.preexisting.contains(&pointer.file)) {
                // A file with that number may have been written since. The checksum shows whether it is the right one.
                bytes += u64::from(pointer.bytes);
                if let Err(error) = self.files.read(&pointer) {
                    missing.entry(pointer.file).or_insert(error);
                }
            }
        }
        Ok((missing, None))
    }

    /// Like [`Engine::seal`], but also seals the pending value file. Must not be called during a flush, which would
    /// then write pointers without their values.
    pub(super) fn seal(&self) {
        self.files.seal();
        self.engine.seal();
    }

    /// Like [`Engine::flush`], but writes the value files first.
    pub(super) fn flush(&self, horizon: CompactionHorizon, urgency: Urgency) -> Result<(), StoreError> {
        // Check the space for both steps first. A partial flush would not let the log purge anything, and would use
        // space that the log may need.
        self.engine.check_flush(horizon, self.files.sealed_bytes(), urgency)?;
        self.files.flush()?;
        self.engine.flush(horizon)
    }

    /// Returns whether the disk has space for a flush of `bytes` that replaces a value file.
    pub(super) fn can_rewrite(&self, file: u64, bytes: u64) -> bool {
        self.engine.can_flush_for_cleanup(bytes, &file::path(&self.files.dir, file))
    }

    /// Closes a file's cached handle, so that the next read reopens it.
    pub(super) fn close(&self, file: u64) {
        self.files.close(file);
    }

    /// Counts a value as dead once no version refers to it.
    pub(super) fn release(&self, pointer: &ValuePointer) {
        self.files.release(pointer);
    }

    /// Sets whether disk space is scarce, in which case files are rewritten for a smaller gain.
    pub(super) fn set_space_scarce(&self, is_scarce: bool) {
        self.files.state.lock().is_space_scarce = is_scarce;
    }

    /// Schedules all files for a usage check. Needed after values were removed without [`ValueStore::release`].
    pub(super) fn reset_usage(&self) {
        self.files.reset_usage();
    }

    /// Returns the next file to check or rewrite. With `include_unknown`, files of unknown usage come first.
    pub(super) fn next_due(&self, include_unknown: bool) -> Option<u64> {
        self.files.next_due(include_unknown)
    }

    /// Returns the versions that refer to a file, and whether the file should be rewritten.
    pub(super) fn references(&self, file: u64, snapshot: &Snapshot) -> Result<(References, bool), StoreError> {
        let mut references = Vec::new();
        let (mut total, mut used) = (0, 0);
        for entry in self.files.index(file)? {
            let version = entry.version.to_vec();
            let user_key =
                keys::parse_history(&version).ok_or_else(|| StoreError::Damaged("invalid history key".into()))?.key;
            let bytes = u64::from(entry.bytes);
            total += bytes;
            for key in [keys::current(&user_key), version] {
                let pointer = snapshot.get(&key)?.and_then(|stored| ValuePointer::decode(&stored));
                if pointer.is_some_and(|at| (at.file, at.offset) == (file, entry.offset)) {
                    references.push((key, bytes));
                    used += bytes;
                }
            }
        }
        let is_due = self.files.set_used(file, total, used);
        Ok((references, is_due))
    }

    /// Records that no read at `seqno` or later needs the file.
    pub(super) fn set_unused(&self, file: u64, seqno: u64) -> Result<(), StoreError> {
        self.files.set_unused(file, seqno);
        planted!(ValuesEarly => return self.remove_unused(seqno, &[]));
        Ok(())
    }

    /// Returns the size of the unreferenced files that none of `readers` needs, which the next flush removes.
    pub(super) fn unused_bytes(&self, readers: &[u64]) -> u64 {
        let state = self.files.state.lock();
        let unused = state.unused.iter();
        let unused = unused.filter(|(_, needed)| !readers.iter().any(|at| needed.contains(at)));
        let bytes = unused.map(|(file, _)| state.files.get(file).map_or(0, |file| file.bytes));
        bytes.sum()
    }

    /// Removes the files that neither the durable tree nor `readers` need. All batches below `durable` must be durable.
    pub(super) fn remove_unused(&self, durable: u64, readers: &[u64]) -> Result<(), StoreError> {
        Ok(self.files.remove_unused(durable, readers)?)
    }

    /// Returns the numbers of the live files.
    pub(super) fn files(&self) -> Vec<u64> {
        self.files.state.lock().live_files().map(|(number, _)| number).collect()
    }

    /// Durably hard-links the files into another tree's directory. This includes files scheduled for removal, because
    /// the durable tree may still refer to them.
    pub(super) fn link_into(&self, dir: &Path) -> std::io::Result<()> {
        let (numbers, dir): (Vec<u64>, _) =
            (self.files.state.lock().files.keys().copied().collect(), dir.join("values"));
        if numbers.is_empty() {
            return Ok(());
        }
        std::fs::create_dir(&dir)?;
        for number in numbers {
            let linked = super::engine::link(&file::path(&self.files.dir, number), &dir);
            if self.files.state.lock().files.contains_key(&number) {
                linked?;
            }
        }
        sync_dir(&dir)
    }

    /// Like [`Engine::disk_bytes`], but includes the value files.
    pub(super) fn disk_bytes(&self) -> u64 {
        let state = self.files.state.lock();
        let files = state.files.values().map(|file| file.bytes);
        self.engine.disk_bytes() + files.sum::<u64>()
    }
}

#[cfg(test)]
mod tests;
