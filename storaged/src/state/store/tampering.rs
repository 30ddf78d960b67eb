//! Test hooks that make a replica diverge and inspect its state. They require the `faults` or `simulation` feature and
//! are never shipped.
//!
//! A diverged replica has one extra key, which no client reads. The key follows the state: a crash before the flush
//! loses it, and a snapshot propagates it. It therefore always indicates whether a state is correct.
//!
//! To trigger this on a real node, write `leaf` or `pair` to the file `odd-outcome` in its data directory. The node
//! removes the file within a second.

use super::Store;
use crate::state::error::StoreError;
use crate::state::keys;
use crate::state::records::{self, Version};
use crate::state::replica::tampering::{DIVERGENT_KEY, Divergence};
use mareedb_ipc::wire::GroupId;
use mareedb_ipc::wire::tamperlock::ChainStatus;
use std::path::PathBuf;

impl Store {
    /// Makes a group's next entry diverge on this node. Does nothing if there is no chain or the replica has already
    /// diverged.
    pub fn inject_divergence(&self, group: GroupId, divergence: Divergence) {
        if let Ok(replica) = self.replica(group) {
            *replica.next_divergence.lock() = Some(divergence);
        }
    }

    /// Injects the divergence requested by the file `odd-outcome`, if it exists.
    #[cfg(feature = "faults")]
    pub(super) fn poll_divergence_file(&self) {
        use mareedb_ipc::wire::{ETCD_GROUP, FIRST_DATA_GROUP};
        let file = self.dir().with_file_name("odd-outcome");
        let (group, divergence) = match std::fs::read_to_string(&file).as_deref().map(str::trim) {
            Ok("leaf") => (FIRST_DATA_GROUP, Divergence::Leaf),
            Ok("pair") => (FIRST_DATA_GROUP, Divergence::Pair),
            Ok("etcd leaf") => (ETCD_GROUP, Divergence::Leaf),
            _ => return,
        };
        if std::fs::remove_file(file).is_ok() {
            self.inject_divergence(group, divergence);
        }
    }

    /// Returns the index of the entry at which the state diverged, or `None` if it is correct. This works in quarantine
    /// and never triggers one.
    ///
    /// # Errors
    /// Returns an error if the replica does not exist or its tree cannot be read.
    pub fn diverged_since(&self, group: GroupId) -> Result<Option<u64>, StoreError> {
        let pin = self.replica(group)?.tree().pin();
        let Some(version) = pin.get(&keys::current(DIVERGENT_KEY))? else {
            return Ok(None);
        };
        let value = Version::decode(&version)?.value;
        value.map(|index| records::read(&index)).transpose()
    }

    /// Like [`Store::chain_status`], but without side effects. Returns `None` if the replica does not exist.
    pub fn inspect(&self, group: GroupId) -> Option<ChainStatus> {
        let replica = self.replica(group).ok()?;
        let (chain, is_sealing) = replica.chain_state();
        let (lacks_space, integrity) = (replica.lacks_space(), replica.integrity.get());
        Some(ChainStatus { tree: replica.tree_number, chain, is_sealing, lacks_space, integrity })
    }

    /// Returns the live files of a replica's tree, in order.
    pub fn tree_files(&self, group: GroupId) -> Vec<PathBuf> {
        let Ok(replica) = self.replica(group) else {
            return Vec::new();
        };
        let tree = replica.tree();
        let files = tree.files().into_iter().map(|file| tree.path(file));
        files.chain([tree.dir().join("current")]).collect()
    }

    /// Returns whether damage would quarantine the replica, even after a restart, rather than stop the node.
    pub fn survives_damage(&self, group: GroupId) -> bool {
        let manifest = self.0.manifest.lock();
        let mut listed = manifest.replicas.iter();
        listed.any(|listed| listed.group == group && listed.integrity.has_peers)
    }
}
