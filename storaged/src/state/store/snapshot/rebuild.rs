//! Replaces the tree of a replica in quarantine by a copy from another node, and keeps the old one for whoever investigates.

use super::{Purpose, not_begun};
use crate::state::error::StoreError;
use crate::state::replica::Replica;
use crate::state::store::{Store, tree_dir};
use mareedb_ipc::wire::lasting::log::SnapshotMeta;
use mareedb_ipc::wire::lasting::tamperlock::{Head, Rebuilt, Standing};
use mareedb_ipc::wire::{GroupId, NodeId, RandomId};
use mareedb_ipc::world::wall_ms;
use std::path::{Path, PathBuf};

fn suspect_dir(dir: &Path, tree: u64) -> PathBuf {
    dir.join(format!("suspect-{tree}"))
}

/// The standing of a received tree that replaces `old`.
pub(super) fn standing_of_copy(old: &Replica, has_chain: bool, from: Option<NodeId>) -> Standing {
    let mut standing = old.standing.get();
    // An operator who names the source vouches for it.
    let order = standing.quarantine.as_ref().and_then(|it| it.order);
    let named = order.and_then(|order| order.from);
    standing.is_unconfirmed = has_chain && (named.is_none() || from != named);
    standing.seal = None;
    if let Some(quarantine) = standing.quarantine.take() {
        standing.rebuilt = Some(Rebuilt { quarantine, unix_ms: wall_ms(), from, suspect: old.tree_number });
    }
    standing
}

/// Renames the directory of a tree that no manifest names any more, so that no start removes it. Returns whether it did.
pub(crate) fn keep_suspect(dir: &Path, tree: u64) -> bool {
    let suspect = suspect_dir(dir, tree);
    // It fails if the tree was deleted, or is kept already.
    let is_kept = std::fs::rename(tree_dir(dir, tree), &suspect).is_ok();
    if is_kept {
        tracing::warn!(dir = %suspect.display(), "the files of the old copy are kept; delete them when they are examined");
    }
    is_kept
}

/// Removes the suspect before the one that is kept now: each takes as much room as the data.
pub(super) fn remove_suspect(dir: &Path, tree: u64) {
    // An operator may have done so.
    let _ = std::fs::remove_dir_all(suspect_dir(dir, tree));
}

impl Store {
    /// [`Store::begin_install`] for a rebuild. It leaves a snapshot alone that the leader sends meanwhile.
    ///
    /// # Errors
    /// No such replica, or the disk.
    pub fn begin_rebuild(&self, group: GroupId, install: RandomId) -> Result<(), StoreError> {
        self.begin_receiving(group, install, Purpose::Rebuild, None)
    }

    /// The head of the chain in a copy, whose leaves and pairs fit it.
    ///
    /// # Errors
    /// The copy is not begun, not whole, or has no chain.
    pub fn received_head(&self, install: RandomId) -> Result<Head, StoreError> {
        let received = self.0.incoming.lock().get(&install).cloned();
        let state = received.ok_or_else(|| not_begun(install))?.lock().check()?;
        let head = state.chain.map(|chain| chain.head());
        head.ok_or_else(|| StoreError::Refused("the copy has no chain".into()))
    }

    /// Makes a received copy the state of a replica in quarantine, whatever that has applied. The caller sees to it that the log has the entries
    /// after the copy, and that nobody takes the replica for as far as it was.
    ///
    /// # Errors
    /// As [`Store::finish_install`]; also if the replica is not in quarantine any more.
    pub fn finish_rebuild(
        &self,
        group: GroupId,
        install: RandomId,
        meta: &SnapshotMeta,
        from: NodeId,
    ) -> Result<(), StoreError> {
        let old = self.replica(group)?;
        let is_due = |old: &Replica| old.standing.is_quarantined();
        if self.replace_tree(&old, install, (meta, Some(from)), is_due)? {
            return Ok(());
        }
        Err(StoreError::Refused("it is not in quarantine".into()))
    }
}
