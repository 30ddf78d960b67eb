//! Removes files that merges have replaced.
//!
//! lsm-tree removes a file when the last reference to it is dropped. Mostly that is the tree's own, under the lock that each read and write
//! takes, and a disk may need seconds for it (ext4 with `discard`). So the last reference is kept here, and dropped without that lock.

use lsm_tree::{AbstractTree, AnyTree, Table};
use parking_lot::Mutex;
use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

/// Files that merges have replaced and that reads may still need, with the number of the first list that does not name them; oldest first.
#[derive(Default)]
pub(super) struct ReplacedFiles(Arc<Mutex<Queue>>);

type Queue = VecDeque<(u64, Vec<Table>)>;

/// The files of an open snapshot. Whoever closes it may not wait for the disk: so the last references go to the replaced files.
pub(super) struct HeldFiles {
    files: Vec<Table>,
    replaced: Arc<Mutex<Queue>>,
}

impl Drop for HeldFiles {
    fn drop(&mut self) {
        let files = std::mem::take(&mut self.files);
        self.replaced.lock().push_front((0, files));
    }
}

impl ReplacedFiles {
    /// Merges, and keeps references to the replaced files. Returns whether the list of files has changed.
    pub(super) fn keep_during<E>(&self, tree: &AnyTree, merge: impl FnOnce() -> Result<(), E>) -> Result<bool, E> {
        let before = tree.current_version();
        let merged = merge();
        let after = tree.current_version();
        let named: BTreeSet<u64> = after.iter_tables().map(|table| table.id()).collect();
        let files = before.iter_tables();
        let files: Vec<Table> = files.filter(|table| !named.contains(&table.id())).cloned().collect();
        if !files.is_empty() {
            self.0.lock().push_back((after.id(), files));
        }
        merged.map(|()| after.id() != before.id())
    }

    /// Keeps references to the present files.
    pub(super) fn hold(&self, tree: &AnyTree) -> HeldFiles {
        HeldFiles { files: tree.current_version().iter_tables().cloned().collect(), replaced: self.0.clone() }
    }

    /// Whether no file waits for a new list.
    pub(super) fn is_empty(&self) -> bool {
        self.0.lock().back().is_none_or(|(from, _)| *from == 0)
    }

    /// Removes the files that no list of the tree names any more. Blocks for the disk.
    pub(super) fn remove_unlisted(&self, tree: &AnyTree) {
        // Lists are numbered one by one. If one is made between these two calls, the oldest one seems older than it is, which is safe.
        let newest = tree.current_version().id();
        let oldest = newest.saturating_sub(tree.version_free_list_len() as u64);
        let unlisted: Vec<_> = {
            let mut replaced = self.0.lock();
            let count = replaced.partition_point(|(from, _)| *from <= oldest);
            replaced.drain(..count).collect()
        };
        drop(unlisted);
    }
}
