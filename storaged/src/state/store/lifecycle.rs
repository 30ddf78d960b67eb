//! Creates and drops replicas. Each replica has a manifest entry and a tree directory.

use super::snapshot::discard::is_discarded;
use super::snapshot::rebuild::preserve_suspect;
use super::{Store, tree_dir};
use crate::state::error::StoreError;
use crate::state::manifest::ListedReplica;
use crate::state::replica::Replica;
use crate::state::tree::Tree;
use mareedb_ipc::wire::stable::log::KeyRange;
use mareedb_ipc::wire::stable::tamperlock::IntegrityStatus;
use mareedb_ipc::wire::{GroupId, ReplicaId};
use std::sync::Arc;

/// A dropped replica whose files have not been removed yet.
pub(super) struct Dropped {
    replica: Arc<Replica>,
    /// Whether the manifest on disk reflects the drop.
    is_saved: bool,
}

impl Store {
    /// Durably creates an empty replica. Does nothing if it already exists.
    ///
    /// # Errors
    /// Returns an error if the group has a different replica on this node (RAFT-5), or if disk I/O fails.
    pub fn create_replica(&self, group: GroupId, id: ReplicaId, range: KeyRange) -> Result<(), StoreError> {
        let mut manifest = self.0.manifest.lock();
        if let Some(listed) = manifest.replicas.iter().find(|listed| listed.group == group) {
            return if listed.replica == id {
                Ok(())
            } else {
                Err(StoreError::Rejected(format!(
                    "RAFT-5: {group} has replica {} on this node, not {id}",
                    listed.replica
                )))
            };
        }
        let mut next = manifest.clone();
        let number = next.allocate_tree_number()?;
        let listed = ListedReplica { group, replica: id, range, tree: number, integrity: IntegrityStatus::default() };
        next.replicas.push(listed.clone());
        let dir = tree_dir(self.dir(), number);
        let created = Tree::create(&dir, self.0.cache.clone()).and_then(|tree| {
            self.0.replace_manifest(&mut manifest, next)?;
            Ok(tree)
        });
        if let Err(StoreError::Io(_)) = &created {
            // The tree number will be allocated again.
            let _ = std::fs::remove_dir_all(&dir);
        }
        let tree = created?;
        let replica = Replica::new(&listed, tree, &self.0.options)?;
        self.0.replicas.write().insert(group, Arc::new(replica));
        Ok(())
    }

    /// Drops a replica that the log does not know or has recorded as dropped. Does nothing if it does not exist.
    /// Removing its files can take seconds, so that is left to the next [`Store::maintain`].
    ///
    /// # Errors
    /// Returns an error if disk I/O fails. A full disk is not an error: the manifest is written later, and a restart
    /// before then drops the replica again.
    pub fn drop_replica(&self, group: GroupId, id: ReplicaId) -> Result<(), StoreError> {
        let Some(replica) = self.replica(group).ok().filter(|replica| replica.id == id) else {
            return Ok(());
        };
        self.drop_incoming_of(group);
        let mut manifest = self.0.manifest.lock();
        // From here on no entry is applied to the replica.
        let mut writer = replica.lock_writer();
        let mut next = manifest.clone();
        next.replicas.retain(|listed| listed.group != group);
        let is_saved = match self.0.replace_manifest(&mut manifest, next.clone()) {
            Ok(()) => true,
            Err(error) if error.is_disk_full() => false,
            Err(error) => return Err(error),
        };
        *manifest = next;
        self.0.replicas.write().remove(&group);
        writer.replaced = true;
        drop(writer);
        self.0.dropped.lock().push(Dropped { replica, is_saved });
        Ok(())
    }

    /// Removes the files of the replicas that were dropped, once no manifest lists them. Those of a quarantined
    /// replica are preserved as evidence.
    pub(super) fn remove_dropped(&self) -> Result<(), StoreError> {
        if self.0.dropped.lock().is_empty() {
            return Ok(());
        }
        let mut manifest = self.0.manifest.lock();
        if self.0.dropped.lock().iter().any(|it| !it.is_saved) {
            let same = manifest.clone();
            match self.0.replace_manifest(&mut manifest, same) {
                Err(error) if error.is_disk_full() => return Ok(()),
                result => result?,
            }
        }
        let dropped = std::mem::take(&mut *self.0.dropped.lock());
        drop(manifest);
        for Dropped { replica, .. } in dropped {
            let is_suspect = replica.integrity.is_quarantined() && !is_discarded(&replica);
            let is_kept = is_suspect && preserve_suspect(self.dir(), replica.tree_number);
            let listed = tree_dir(self.dir(), replica.tree_number);
            if replica.tree().dir() != listed {
                replica.abandon();
                // The tree was unreadable and replaced by a placeholder. If the removal fails, the next start cleans
                // up.
                let _ = std::fs::remove_dir_all(listed);
            } else if !is_kept {
                replica.abandon();
            }
        }
        Ok(())
    }
}
