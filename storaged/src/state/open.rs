//! Opens the trees that the manifest names, and removes the others.

use super::manifest::{ListedReplica, Manifest};
use super::replica::Replica;
use super::tree::Tree;
use super::{Store, StoreError, StoreOptions, rebuild, standing, tree_dir};
use lsm_tree::Cache;
use mareedb_ipc::wire::{GroupId, LogPosition};
use std::path::Path;
use std::sync::Arc;

/// Begins the name of an empty tree that stands in for one that cannot be opened.
const STAND_IN: &str = "stand-in-";

/// Opens a replica. If its tree is damaged and others can heal it, it is in quarantine, with an empty tree in its place.
pub(super) fn replica(
    listed: &ListedReplica,
    cache: &Arc<Cache>,
    options: &StoreOptions,
) -> Result<Replica, StoreError> {
    let stand_in = options.dir.join(format!("{STAND_IN}{}", listed.group));
    if stand_in.exists() {
        std::fs::remove_dir_all(&stand_in)?;
    }
    let opened = Tree::open(&tree_dir(&options.dir, listed.tree), cache.clone())
        .and_then(|tree| Replica::new(listed, tree, options))
        // The comparison with the log asks for it.
        .and_then(|replica| replica.is_received_snapshot().map(|_| replica));
    match opened {
        Err(StoreError::Damaged(what)) if listed.standing.has_peers => {
            let mut listed = listed.clone();
            standing::quarantine(listed.group, &mut listed.standing, standing::damaged(&what));
            let tree = Tree::create(&stand_in, cache.clone())?;
            tree.abandon();
            Replica::new(&listed, tree, options)
        }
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
