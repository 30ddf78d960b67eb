//! Opens the trees that the manifest names, and removes the others.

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

fn stand_in_dir(options: &StoreOptions, group: GroupId) -> PathBuf {
    options.dir.join(format!("stand-in-{group}"))
}

/// A replica in quarantine with an empty tree, in the place of one that is of no use for this reason.
fn stand_in(
    mut listed: ListedReplica,
    why: &str,
    cache: &Arc<Cache>,
    options: &StoreOptions,
) -> Result<Replica, StoreError> {
    quarantine::quarantine(listed.group, &mut listed.standing, quarantine::damaged(why));
    let tree = Tree::create(&stand_in_dir(options, listed.group), cache.clone())?;
    tree.abandon();
    Replica::new(&listed, tree, options)
}

/// Opens a replica. If its tree is damaged and others can heal it, it is in quarantine, with an empty tree in its place.
pub(super) fn replica(
    listed: &ListedReplica,
    cache: &Arc<Cache>,
    options: &StoreOptions,
) -> Result<Replica, StoreError> {
    let left = stand_in_dir(options, listed.group);
    if left.exists() {
        std::fs::remove_dir_all(&left)?;
    }
    let opened = Tree::open(&tree_dir(&options.dir, listed.tree), cache.clone())
        .and_then(|tree| Replica::new(listed, tree, options))
        // The comparison with the log asks for it.
        .and_then(|replica| replica.is_received_snapshot().map(|_| replica));
    match opened {
        Err(StoreError::Damaged(what)) if listed.standing.has_peers => stand_in(listed.clone(), &what, cache, options),
        opened => opened,
    }
}

/// Removes trees that the manifest does not name: a crash has left them. One that a rebuild had just replaced is kept as its suspect.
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
            let rebuilt = listed.standing.rebuilt.as_ref();
            rebuilt.is_some_and(|rebuilt| rebuilt.suspect == number)
        });
        let is_kept = is_listed || is_suspect && rebuild::keep_suspect(dir, number);
        if !is_kept {
            std::fs::remove_dir_all(entry.path())?;
        }
    }
    Ok(())
}

impl Store {
    /// To be called at a start, with the last entry that a group's log has purged. A tree that lacks entries up to there is an older copy
    /// (SM-10): if others can heal the replica, it goes into quarantine as one that cannot be opened.
    ///
    /// # Errors
    /// The disk.
    pub fn resume(&self, group: GroupId, purged: Option<LogPosition>) -> Result<(), StoreError> {
        self.resume_unreadable(group, purged);
        let (Ok(replica), Some(purged)) = (self.replica(group), purged) else {
            return Ok(());
        };
        let persisted = replica.persisted().last_applied;
        if replica.standing.has_peers() && persisted.is_none_or(|at| at.index < purged.index) {
            let listed = ListedReplica {
                group,
                replica: replica.id,
                range: replica.range.clone(),
                tree: replica.tree_number,
                standing: replica.standing.get(),
            };
            let dir = replica.tree().dir().display();
            let why = format!("{dir}: is an older copy: it lacks entries up to {purged}, which the log has let go");
            let empty = stand_in(listed, &why, &self.0.cache, &self.0.options)?;
            empty.assume_applied(purged);
            self.0.replicas.write().insert(group, Arc::new(empty));
        }
        Ok(())
    }

    /// Has a replica whose tree could not be opened pass for one that has applied all that its log has purged, or is to purge. So its group can start, vote and
    /// store the log until it is rebuilt. Does nothing to others.
    pub fn resume_unreadable(&self, group: GroupId, purged: Option<LogPosition>) {
        if let (Ok(replica), Some(purged)) = (self.replica(group), purged)
            && replica.tree().dir() != tree_dir(self.dir(), replica.tree_number)
            && replica.applied().last_applied < Some(purged)
        {
            replica.assume_applied(purged);
        }
    }
}
