//! Opens the trees listed in the manifest, and removes the others.

use super::snapshot::rebuild;
use super::{Store, quarantine, tree_dir};
use crate::state::error::StoreError;
use crate::state::manifest::{ListedReplica, Manifest};
use crate::state::options::StoreOptions;
use crate::state::replica::Replica;
use crate::state::tree::Tree;
use lsm_tree::Cache;
use mareedb_ipc::wire::{GroupId, LogPosition};
use std::path::{Path, PathBuf};
use std::sync::Arc;

fn placeholder_dir(options: &StoreOptions, group: GroupId) -> PathBuf {
    options.dir.join(format!("stand-in-g{}", group.0))
}

/// Creates a quarantined replica with an empty placeholder tree. `reason` explains why the real tree is unusable.
fn placeholder(
    mut listed: ListedReplica,
    reason: &str,
    cache: &Arc<Cache>,
    options: &StoreOptions,
) -> Result<Replica, StoreError> {
    quarantine::quarantine(listed.group, &mut listed.integrity, quarantine::damaged(reason));
    let tree = Tree::create(&placeholder_dir(options, listed.group), cache.clone())?;
    tree.abandon();
    Replica::new(&listed, tree, options)
}

/// Opens a replica. If its tree is damaged and peers can rebuild it, the replica is quarantined with an empty
/// placeholder tree.
pub(super) fn replica(
    listed: &ListedReplica,
    cache: &Arc<Cache>,
    options: &StoreOptions,
) -> Result<Replica, StoreError> {
    let leftover = placeholder_dir(options, listed.group);
    if leftover.exists() {
        std::fs::remove_dir_all(&leftover)?;
    }
    let opened = Tree::open(&tree_dir(&options.dir, listed.tree), cache.clone())
        .and_then(|tree| Replica::new(listed, tree, options))
        // The consistency check against the log will make this read, so detect any damage now.
        .and_then(|replica| replica.is_received_snapshot().map(|_| replica));
    match opened {
        Err(StoreError::Damaged(message)) if listed.integrity.has_peers => {
            placeholder(listed.clone(), &message, cache, options)
        }
        opened => opened,
    }
}

/// Removes the unlisted trees that a crash has left behind. A tree that a rebuild had just replaced is preserved as a
/// suspect.
pub(super) fn remove_leftovers(dir: &Path, manifest: &Manifest) -> Result<(), StoreError> {
    for entry in std::fs::read_dir(dir)? {
        let entry = entry?;
        let name = entry.file_name();
        let number = name.to_str().and_then(|name| name.strip_prefix("tree-"));
        let Some(number) = number.and_then(|number| number.parse::<u64>().ok()) else {
            continue;
        };
        let mut listed = manifest.replicas.iter();
        let is_listed = listed.clone().any(|listed| listed.tree == number);
        let is_suspect = listed.any(|listed| {
            let rebuilt = listed.integrity.rebuilt.as_ref();
            rebuilt.is_some_and(|rebuilt| rebuilt.suspect == number)
        });
        let is_kept = is_listed || is_suspect && rebuild::preserve_suspect(dir, number);
        if !is_kept {
            std::fs::remove_dir_all(entry.path())?;
        }
    }
    Ok(())
}

impl Store {
    /// Checks a group's tree at startup against the last entry that its log has purged.
    ///
    /// A tree that is missing purged entries is an outdated copy (SM-10). If peers can rebuild the replica, it is
    /// quarantined like one that cannot be opened.
    ///
    /// # Errors
    /// Returns an error if disk I/O fails.
    pub fn resume(&self, group: GroupId, purged: Option<LogPosition>) -> Result<(), StoreError> {
        self.resume_unreadable(group, purged);
        let (Ok(replica), Some(purged)) = (self.replica(group), purged) else {
            return Ok(());
        };
        let persisted = replica.persisted().last_applied;
        if replica.integrity.has_peers() && persisted.is_none_or(|at| at.index < purged.index) {
            let listed = ListedReplica {
                group,
                replica: replica.id,
                range: replica.range.clone(),
                tree: replica.tree_number,
                integrity: replica.integrity.get(),
            };
            let dir = replica.tree().dir().display();
            let reason = format!(
                "{dir}: the tree is an older copy that is missing entries up to {purged}, which the log has already \
                 purged"
            );
            let empty = placeholder(listed, &reason, &self.0.cache, &self.0.options)?;
            empty.assume_applied(purged);
            self.0.replicas.write().insert(group, Arc::new(empty));
        }
        Ok(())
    }

    /// Makes a replica with a placeholder tree report as applied all entries that its log has purged or will purge. Its
    /// group can then start, vote and store the log until the replica is rebuilt. Has no effect on other replicas.
    pub fn resume_unreadable(&self, group: GroupId, purged: Option<LogPosition>) {
        if let (Ok(replica), Some(purged)) = (self.replica(group), purged)
            && replica.tree().dir() != tree_dir(self.dir(), replica.tree_number)
            && replica.applied().last_applied < Some(purged)
        {
            replica.assume_applied(purged);
        }
    }
}
