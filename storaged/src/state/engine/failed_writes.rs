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

/// Tells the tables of a failed flush from those of concurrent compactions, which take their ids from the same counter.
///
/// The current file list is not enough for that: a table that a compaction has replaced may still be read.
#[derive(Default)]
pub(super) struct FailedFlushes {
    /// The tables that compactions have completed since the last flush started.
    compacted: BTreeSet<u64>,
    /// The tables that belong either to a failed flush or to the running compaction.
    candidates: BTreeSet<u64>,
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
        self.failed_flushes.lock().compacted.clear();
        let first = self.tree.next_table_id();
        let result = self.write(flush);
        if result.is_ok() {
            self.sealed.lock().clear();
            return result;
        }
        {
            let FailedFlushes { compacted, candidates } = &mut *self.failed_flushes.lock();
            candidates.extend((first..self.tree.next_table_id()).filter(|table| !compacted.contains(table)));
        }
        // Waiting could deadlock, because compactions take the flush lock. The compaction thread tries again.
        if let Some(compactions) = self.compaction_lock.try_lock() {
            self.remove_failed_flushes(&compactions);
        }
        result
    }

    /// Removes the tables that failed flushes have left.
    pub(super) fn remove_failed_flushes(&self, _no_compaction: &CompactionGuard<'_>) {
        let tables = std::mem::take(&mut self.failed_flushes.lock().candidates);
        if !tables.is_empty() {
            self.remove_partial_tables(tables);
        }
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
            self.remove_partial_tables(first..self.tree.next_table_id());
        }
        let version = self.tree.current_version();
        let mut flushes = self.failed_flushes.lock();
        for table in version.iter_tables().map(|table| table.id()).filter(|table| *table >= first) {
            flushes.candidates.remove(&table);
            flushes.compacted.insert(table);
        }
        drop(flushes);
        self.remove_failed_flushes(compactions);
        compacted
    }

    /// Removes those of `tables` that are not in the file list. The caller must ensure that none of them is being
    /// written or has been replaced by a compaction.
    fn remove_partial_tables(&self, tables: impl IntoIterator<Item = u64>) {
        if self.durability_unknown.load(Ordering::Acquire) {
            // The durable file list may refer to these tables.
            return;
        }
        let version = self.tree.current_version();
        let listed: BTreeSet<u64> = version.iter_tables().map(|table| table.id()).collect();
        for table in tables.into_iter().filter(|table| !listed.contains(table)) {
            // If the removal fails, the next start cleans up.
            let _ = std::fs::remove_file(self.dir.join("tables").join(table.to_string()));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::engine::Engine;
    use lsm_tree::{Cache, InternalValue, ValueType};
    use std::sync::Arc;

    fn tree_with_table_0(dir: &Path) -> Lsm {
        let lsm = Lsm::open(dir, Arc::new(Cache::with_capacity_bytes(1 << 20))).unwrap();
        lsm.insert(b"key".to_vec(), b"value", lsm.allocate_seqno());
        lsm.rotate();
        lsm.flush(0).unwrap();
        lsm
    }

    fn write_table_and_fail(tree: &AnyTree) -> lsm_tree::Result<()> {
        let pair = InternalValue::from_components("other", "value", 0, ValueType::Value);
        tree.flush_to_tables([Ok(pair)].into_iter())?;
        Err(std::io::Error::from_raw_os_error(libc::ENOSPC).into())
    }

    fn tables_on_disk(lsm: &Lsm) -> Vec<u64> {
        (0..lsm.tree.next_table_id()).filter(|table| lsm.dir.join(format!("tables/{table}")).exists()).collect()
    }

    #[test]
    fn a_failed_flush_removes_its_table_but_not_those_that_were_compacted_meanwhile() {
        let dir = tempfile::tempdir().unwrap();
        let lsm = tree_with_table_0(dir.path());
        let flush = |tree: &AnyTree| {
            assert!(lsm.compact_all(0).unwrap() && lsm.compact_all(0).unwrap());
            write_table_and_fail(tree)
        };
        assert!(lsm.flush_with(flush).unwrap_err().is_disk_full());
        assert_eq!((tables_on_disk(&lsm), lsm.tree.next_table_id()), (vec![0, 1, 2], 4));
    }

    #[test]
    fn a_flush_that_fails_during_a_compaction_is_removed_when_that_ends() {
        let dir = tempfile::tempdir().unwrap();
        let lsm = tree_with_table_0(dir.path());
        let compact = |_: &AnyTree| {
            let flushed = lsm.flush_with(|tree| tree.major_compact(1 << 20, 0).and(write_table_and_fail(tree)));
            assert!(flushed.unwrap_err().is_disk_full());
            Ok(())
        };
        lsm.run_compaction(&mut lsm.compaction_lock.lock(), compact).unwrap();
        assert_eq!((tables_on_disk(&lsm), lsm.tree.next_table_id()), (vec![0, 1], 3));
    }

    /// A round of compaction starts with either step, and ends there if the disk is full.
    #[test]
    fn a_flush_that_fails_while_compactions_are_locked_is_removed_in_the_next_round() {
        let steps: [fn(&Lsm); 2] = [|lsm| lsm.rewrite_file_list(0).unwrap(), |lsm| _ = lsm.compact(0).unwrap()];
        for step in steps {
            let dir = tempfile::tempdir().unwrap();
            let lsm = tree_with_table_0(dir.path());
            let compactions = lsm.compaction_lock.lock();
            assert!(lsm.flush_with(write_table_and_fail).unwrap_err().is_disk_full());
            drop(compactions);
            assert_eq!(tables_on_disk(&lsm), [0, 1]);
            step(&lsm);
            assert_eq!(tables_on_disk(&lsm), [0]);
        }
    }
}
