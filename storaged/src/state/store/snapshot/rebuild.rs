//! Replaces the tree of a quarantined replica with a snapshot from another node, and preserves the old tree for
//! investigation.

use super::{Purpose, not_started};
use crate::state::error::StoreError;
use crate::state::replica::Replica;
use crate::state::store::{Store, tree_dir};
use mareedb_ipc::wire::stable::log::SnapshotMeta;
use mareedb_ipc::wire::stable::tamperlock::{Head, IntegrityStatus, QuarantineCause, Rebuilt};
use mareedb_ipc::wire::{GroupId, NodeId, RandomId};
use mareedb_ipc::world::wall_ms;
use std::path::{Path, PathBuf};

fn suspect_dir(dir: &Path, tree: u64) -> PathBuf {
    dir.join(format!("suspect-{tree}"))
}

/// Returns the integrity status of a received tree that replaces `old`.
pub(super) fn integrity_after_install(old: &Replica, has_chain: bool, from: Option<NodeId>) -> IntegrityStatus {
    let mut integrity = old.integrity.get();
    // An operator who names the source vouches for it.
    let order = integrity.quarantine.as_ref().and_then(|it| it.order);
    let named = order.and_then(|order| order.from);
    integrity.is_unconfirmed = has_chain && (named.is_none() || from != named);
    integrity.seal = None;
    // A discarded replica was only behind, and has no files to preserve.
    if let Some(quarantine) = integrity.quarantine.take()
        && (quarantine.cause != QuarantineCause::Discarded || order.is_some())
    {
        integrity.rebuilt = Some(Rebuilt { quarantine, unix_ms: wall_ms(), from, suspect: old.tree_number });
    }
    integrity
}

/// Renames the directory of a tree that is no longer in the manifest, so that startup does not remove it. Returns
/// whether it was renamed.
pub(crate) fn preserve_suspect(dir: &Path, tree: u64) -> bool {
    let suspect = suspect_dir(dir, tree);
    // The rename fails if the tree was deleted or has already been preserved.
    let is_kept = std::fs::rename(tree_dir(dir, tree), &suspect).is_ok();
    if is_kept {
        tracing::warn!(dir = %suspect.display(), "preserved the files of the old replica; delete them after examining them");
    }
    is_kept
}

/// Removes the previously preserved tree, because each one uses as much space as the data.
pub(super) fn remove_suspect(dir: &Path, tree: u64) {
    // An operator may already have removed it.
    let _ = std::fs::remove_dir_all(suspect_dir(dir, tree));
}

impl Store {
    /// Like [`Store::begin_install`], but for a rebuild. A concurrent snapshot from the leader is not affected.
    ///
    /// # Errors
    /// Returns an error if the replica does not exist or disk I/O fails.
    pub fn begin_rebuild(&self, group: GroupId, install: RandomId) -> Result<(), StoreError> {
        self.begin_receiving(group, install, Purpose::Rebuild, None)
    }

    /// Returns the chain head of a received snapshot, after verifying its leaves and pairs.
    ///
    /// # Errors
    /// Returns an error if the transfer was not started, or if the snapshot is incomplete or has no chain.
    pub fn received_head(&self, install: RandomId) -> Result<Head, StoreError> {
        let received = self.0.incoming.lock().get(&install).cloned();
        let state = received.ok_or_else(|| not_started(install))?.lock().check()?;
        let head = state.chain.map(|chain| chain.head());
        head.ok_or_else(|| StoreError::Rejected("the received snapshot has no chain".into()))
    }

    /// Installs a received snapshot on a quarantined replica, regardless of its applied position. The caller must
    /// ensure that the log has the entries after the snapshot, and that nothing relies on the replica's previous
    /// position.
    ///
    /// # Errors
    /// Fails like [`Store::finish_install`], and also if the replica is no longer in quarantine.
    pub fn finish_rebuild(
        &self,
        group: GroupId,
        install: RandomId,
        meta: &SnapshotMeta,
        from: NodeId,
    ) -> Result<(), StoreError> {
        let old = self.replica(group)?;
        let is_needed = |old: &Replica| old.integrity.is_quarantined();
        if self.replace_tree(&old, install, (meta, Some(from)), is_needed)? {
            return Ok(());
        }
        Err(StoreError::Rejected("the replica is not in quarantine".into()))
    }
}
