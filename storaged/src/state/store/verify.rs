//! Verifies the state of a stopped node without modifying it. Opening a tree removes crash leftovers, so trees are
//! opened through a directory of symlinks.

use super::{Store, tree_dir};
use crate::state::chain::expected_leaf::may_be_leaf_of;
use crate::state::engine::{corruption, file_list};
use crate::state::error::StoreError;
use crate::state::manifest::Manifest;
use crate::state::options::StoreOptions;
use crate::state::records::StateRecord;
use crate::state::replica::Replica;
use crate::state::seal::Sealing;
use crate::state::tree::scrub::Content;
use mareedb_ipc::wire::stable::log::LogEntry;
use mareedb_ipc::wire::tamperlock::{ChainQuery, ChainQueryResponse};
use mareedb_ipc::wire::{GroupId, RandomId};
use mareedb_trust::leaf::{LEAF_BYTES, Leaf};
use mareedb_trust::tiles::WIDTH;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

/// A temporary directory of symlinks to the state files. It is removed on drop.
pub struct SymlinkDir {
    dir: PathBuf,
    target: PathBuf,
}

impl SymlinkDir {
    fn create(state: &Path) -> io::Result<SymlinkDir> {
        let name = format!("maree-db-verify-{}", RandomId::generate());
        let links = SymlinkDir { dir: std::env::temp_dir().join(name), target: std::path::absolute(state)? };
        link(&links.target, &links.dir)?;
        Ok(links)
    }

    /// Replaces the symlink paths in `text` with the real paths.
    pub fn resolve_paths(&self, text: &str) -> String {
        text.replace(&*self.dir.to_string_lossy(), &self.target.to_string_lossy())
    }
}

impl Drop for SymlinkDir {
    fn drop(&mut self) {
        // A failure is harmless, because it leaves only symlinks in the temporary directory.
        let _ = fs::remove_dir_all(&self.dir);
    }
}

fn link(from: &Path, to: &Path) -> io::Result<()> {
    fs::create_dir(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let (from, to) = (entry.path(), to.join(entry.file_name()));
        if from.is_dir() {
            link(&from, &to)?;
        } else {
            std::os::unix::fs::symlink(from, to)?;
        }
    }
    Ok(())
}

/// Verifies the checksum of every listed table, and returns all problems found. `on_file` is called before each file is
/// read.
///
/// # Errors
/// Returns an error if the manifest cannot be read.
pub fn verify_tables(dir: &Path, on_file: &dyn Fn(&Path)) -> Result<Vec<StoreError>, StoreError> {
    let manifest = dir.join("manifest");
    if !manifest.try_exists()? {
        return Err(corruption::damaged(&manifest, "file is missing"));
    }
    let mut found = Vec::new();
    for listed in Manifest::load(dir)?.replicas {
        match file_list::listed_tables(&tree_dir(dir, listed.tree)) {
            Ok(tables) => found.extend(tables.iter().filter_map(|(path, checksum)| {
                on_file(path);
                corruption::check_table(path, *checksum).err()
            })),
            Err(error) => found.push(error),
        }
    }
    Ok(found)
}

impl Store {
    /// Opens a store for reading only. The returned directory must outlive the store.
    ///
    /// # Errors
    /// Fails like [`Store::open`].
    pub fn open_linked(options: StoreOptions) -> Result<(Store, SymlinkDir), StoreError> {
        let links = SymlinkDir::create(&options.dir)?;
        let dir = links.dir.clone();
        match Store::open(StoreOptions { dir, ..options }) {
            Ok(store) => Ok((store, links)),
            Err(StoreError::Damaged(message)) => Err(StoreError::Damaged(links.resolve_paths(&message))),
            Err(error) => Err(error),
        }
    }

    /// Verifies a replica's value files, and returns an error for each damaged or missing one.
    ///
    /// # Errors
    /// Fails if a table is damaged or cannot be read.
    pub fn verify_values(&self, group: GroupId) -> Result<Vec<StoreError>, StoreError> {
        let replica = self.replica(group)?;
        let (tree, pin) = (replica.tree(), replica.tree().pin());
        let files = tree.files().into_iter();
        let files = files.filter(|content| matches!(content, Content::Values(_)));
        let damaged = files.filter_map(|content| tree.check_file(content).err());
        let (missing, _) = tree.values().find_missing(Vec::new(), u64::MAX, pin.stored())?;
        Ok(damaged.chain(missing.into_values()).collect())
    }

    /// Reads all pairs of a replica, and verifies the digest, counts and chain root against its state record.
    ///
    /// # Errors
    /// Returns an error on a mismatch, a damaged file or an I/O failure.
    pub fn verify_pairs(&self, group: GroupId) -> Result<(), StoreError> {
        let replica = self.replica(group)?;
        let tree = replica.tree();
        let (pin, state) = replica.pin();
        let mut sealing = Sealing::new(std::sync::Arc::new(pin), state);
        loop {
            if let Some(sealed) = sealing.step(&replica.range)? {
                let inconsistency =
                    sealed.inconsistency.map(|inconsistency| corruption::damaged(tree.dir(), &inconsistency));
                return inconsistency.map_or(Ok(()), Err);
            }
        }
    }

    /// Verifies log entries against their leaves. Returns the number of entries for which the chain has a leaf.
    ///
    /// # Errors
    /// Returns an error if an entry cannot have produced its leaf.
    pub fn verify_leaves(&self, group: GroupId, entries: &[LogEntry]) -> Result<u64, StoreError> {
        let replica = self.replica(group)?;
        let follows_clock = replica.with_state(StateRecord::follows_leader_clock);
        let mut compared = 0;
        for entry in entries {
            let Some((number, leaf)) = leaf_of(&replica, entry.position.index)? else {
                continue;
            };
            if !may_be_leaf_of(&leaf, follows_clock, entry) {
                let (index, revision) = (entry.position.index, leaf.revision);
                let message =
                    format!("leaf {number} of the chain (revision {revision}) does not match entry {index} of the log");
                return Err(corruption::damaged(replica.tree().dir(), &message));
            }
            compared += 1;
        }
        Ok(compared)
    }
}

/// Returns the leaf number and leaf of an entry, or `None` if the chain does not have it.
pub(in crate::state) fn leaf_of(replica: &Replica, index: u64) -> Result<Option<(u64, Leaf)>, StoreError> {
    let Some(reader) = replica.chain_reader() else {
        return Ok(None);
    };
    let Some(number) = index.checked_sub(reader.chain.first_index) else {
        return Ok(None);
    };
    let (tile, width) = (number / WIDTH, number % WIDTH + 1);
    let Ok(ChainQueryResponse::Tile(leaves)) = reader.query(ChainQuery::Leaves { tile, width })? else {
        return Ok(None);
    };
    let leaf = leaves.last_chunk::<LEAF_BYTES>();
    Ok(leaf.and_then(|leaf| Some((number, Leaf::decode(leaf)?))))
}
