//! Removes the files that compactions have made obsolete.
//!
//! lsm-tree deletes a file when its last reference is dropped. That usually happens under the lock that every read and
//! write acquires, and can take seconds (ext4 with `discard`). This module therefore holds the last reference and drops
//! it outside that lock.

use lsm_tree::{AbstractTree, AnyTree, Table};
use parking_lot::Mutex;
use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

/// Obsolete files that reads may still need, oldest first, each with the number of the first file list that omits them.
#[derive(Default)]
pub(super) struct ObsoleteFiles(Arc<Mutex<Queue>>);

type Queue = VecDeque<(u64, Vec<Table>)>;

/// The files of an open snapshot. Closing a snapshot must not block on disk I/O, so the references move to
/// [`ObsoleteFiles`] on drop.
pub(super) struct HeldFiles {
    files: Vec<Table>,
    obsolete: Arc<Mutex<Queue>>,
}

impl Drop for HeldFiles {
    fn drop(&mut self) {
        let files = std::mem::take(&mut self.files);
        self.obsolete.lock().push_front((0, files));
    }
}

impl ObsoleteFiles {
    /// Runs a compaction and retains references to the files that it replaces. Returns whether the file list changed.
    pub(super) fn retain_during<E>(&self, tree: &AnyTree, compact: impl FnOnce() -> Result<(), E>) -> Result<bool, E> {
        let before = tree.current_version();
        let compacted = compact();
        let after = tree.current_version();
        let listed: BTreeSet<u64> = after.iter_tables().map(|table| table.id()).collect();
        let files = before.iter_tables();
        let files: Vec<Table> = files.filter(|table| !listed.contains(&table.id())).cloned().collect();
        if !files.is_empty() {
            self.0.lock().push_back((after.id(), files));
        }
        compacted.map(|()| after.id() != before.id())
    }

    /// Retains references to the current files.
    pub(super) fn hold(&self, tree: &AnyTree) -> HeldFiles {
        HeldFiles { files: tree.current_version().iter_tables().cloned().collect(), obsolete: self.0.clone() }
    }

    /// Returns `true` if no file is waiting for a new file list before it can be removed.
    pub(super) fn is_empty(&self) -> bool {
        self.0.lock().back().is_none_or(|(from, _)| *from == 0)
    }

    /// Removes the files that no file list refers to any more. Blocks on disk I/O.
    pub(super) fn remove_unlisted(&self, tree: &AnyTree) {
        // File lists are numbered consecutively. If one is created between these two calls, `oldest` is underestimated,
        // which is safe.
        let newest = tree.current_version().id();
        let oldest = newest.saturating_sub(tree.version_free_list_len() as u64);
        let unlisted: Vec<_> = {
            let mut obsolete = self.0.lock();
            let count = obsolete.partition_point(|(from, _)| *from <= oldest);
            obsolete.drain(..count).collect()
        };
        drop(unlisted);
    }
}
