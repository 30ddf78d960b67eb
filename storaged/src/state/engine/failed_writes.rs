//! Runs the engine calls that write files, and keeps the tree consistent with its files if one fails.

use super::{CompactionGuard, Lsm, corruption};
use crate::disk_error;
use crate::state::error::StoreError;
use lsm_tree::{AbstractTree, AnyTree};
use std::collections::BTreeSet;
use std::path::Path;
use std::sync::atomic::Ordering;

fn durability_unknown(dir: &Path, message: &str) -> StoreError {
    StoreError::DurabilityUnknown(format!("{}: {message}", dir.display()))
}

impl Lsm {
    /// Runs an engine call that writes files.
    ///
    /// If the call fails after `current` refers to the new file list, the engine continues from the previous list and
    /// would overwrite the referenced file. All further writes therefore fail until the tree is reopened.
    pub(super) fn write(&self, write: impl FnOnce(&AnyTree) -> lsm_tree::Result<()>) -> Result<(), StoreError> {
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

    /// Runs a flush of all sealed memtables, and removes its tables if it fails. The caller holds the flush lock.
    pub(super) fn flush_with(&self, flush: impl FnOnce(&AnyTree) -> lsm_tree::Result<()>) -> Result<(), StoreError> {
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

    pub(super) fn run_compaction(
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
}
