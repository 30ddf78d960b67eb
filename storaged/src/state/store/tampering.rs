//! Makes a replica's state machine differ from the others, and shows tests what a replica holds. Only with the features `faults` and
//! `simulation`, never in a shipped executable.
//!
//! A replica that differs has one key more, which no client reads. The key goes where the state goes: a crash before the flush loses it, and a
//! snapshot passes it on. So it tells at any time whether a state is right.
//!
//! A real node is asked by the file `odd-outcome` in its data directory, with the word `leaf` or `pair`. It removes the file within a second.

use super::Store;
use crate::state::error::StoreError;
use crate::state::keys;
use crate::state::records::{self, Version};
use crate::state::replica::tampering::{ODD_KEY, OddOutcome};
use mareedb_ipc::wire::GroupId;
use mareedb_ipc::wire::tamperlock::ChainStatus;
use std::path::PathBuf;

impl Store {
    /// Has the next entry of a group differ on this node. Does nothing without a chain, or to a replica that differs already.
    pub fn make_odd(&self, group: GroupId, odd: OddOutcome) {
        if let Ok(replica) = self.replica(group) {
            *replica.next_odd.lock() = Some(odd);
        }
    }

    /// Does what the file `odd-outcome` asks for.
    #[cfg(feature = "faults")]
    pub(super) fn take_odd_request(&self) {
        let file = self.dir().with_file_name("odd-outcome");
        let odd = match std::fs::read_to_string(&file).as_deref().map(str::trim) {
            Ok("leaf") => OddOutcome::Leaf,
            Ok("pair") => OddOutcome::Pair,
            _ => return,
        };
        if std::fs::remove_file(file).is_ok() {
            self.make_odd(mareedb_ipc::wire::FIRST_DATA_GROUP, odd);
        }
    }

    /// The index of the entry from which on a state differs; `None`: it is right. Also answers in quarantine, and never begins one.
    ///
    /// # Errors
    /// No such replica, or its tree cannot be read.
    pub fn odd_since(&self, group: GroupId) -> Result<Option<u64>, StoreError> {
        let pin = self.replica(group)?.tree().pin();
        let Some(version) = pin.get(&keys::current(ODD_KEY))? else {
            return Ok(None);
        };
        let value = Version::decode(&version)?.value;
        value.map(|index| records::read(&index)).transpose()
    }

    /// As [`Store::chain_status`], but it changes nothing. `None`: no such replica.
    pub fn inspect(&self, group: GroupId) -> Option<ChainStatus> {
        let replica = self.replica(group).ok()?;
        let (chain, is_sealing) = replica.chain_state();
        Some(ChainStatus { tree: replica.tree_number, chain, is_sealing, standing: replica.standing.get() })
    }

    /// The files of a replica's tree that are in use, in order.
    pub fn tree_files(&self, group: GroupId) -> Vec<PathBuf> {
        let Ok(replica) = self.replica(group) else {
            return Vec::new();
        };
        let tree = replica.tree();
        let files = tree.files().into_keys();
        files.chain([tree.dir().join("current")]).collect()
    }

    /// Whether damage would put a replica into quarantine, also after a restart. Otherwise it ends the node.
    pub fn survives_damage(&self, group: GroupId) -> bool {
        let manifest = self.0.manifest.lock();
        let mut listed = manifest.replicas.iter();
        listed.any(|listed| listed.group == group && listed.standing.has_peers)
    }
}
