//! Deletes a replica's outdated state when the snapshot that replaces it does not fit beside it (ADR 81).
//!
//! TL-10: consensusd decides, once a majority holds a newer state. One manifest update then replaces the tree with a
//! stub and quarantines the replica, so a crash leaves either the old state or the quarantine. The stub holds only the
//! applied position and the membership, with which the replica keeps its vote and its log.

use crate::state::engine::Urgency;
use crate::state::engine::compaction_horizon::CompactionHorizon;
use crate::state::error::StoreError;
use crate::state::keys;
use crate::state::records::StateRecord;
use crate::state::replica::Replica;
use crate::state::store::{Store, tree_dir};
use crate::state::tree::{Changes, Tree};
use mareedb_ipc::wire::GroupId;
use mareedb_ipc::wire::stable::tamperlock::{IntegrityStatus, Quarantine, QuarantineCause};
use mareedb_ipc::world::wall_ms;
use mareedb_planted::planted;

/// Whether a replica's state was discarded and has not been replaced yet.
pub(in crate::state::store) fn is_discarded(replica: &Replica) -> bool {
    replica.integrity.is_quarantined() && replica.integrity.get().is_quarantined_as(&QuarantineCause::Discarded)
}

/// Whether a replica still waits for space, with the chain of `size` leaves that the decision was based on.
fn is_unchanged(replica: &Replica, size: u64) -> bool {
    planted!(DiscardsNewer => return true);
    replica.lacks_space() && replica.chain_state().0.is_some_and(|chain| chain.head.size == size)
}

impl Store {
    /// Records the result of a step of a transfer, after which `bytes` have been received.
    pub(super) fn record_space(&self, group: GroupId, bytes: u64, error: Option<&StoreError>) {
        let Ok(replica) = self.replica(group) else {
            return;
        };
        let before = replica.lacks_space();
        match error {
            None => replica.record_received(bytes),
            Some(error) if error.is_disk_full() => replica.record_shortage(bytes),
            Some(_) => {}
        }
        if replica.lacks_space() != before {
            self.mark_chain_changed(group);
        }
    }

    /// Replaces the replica's tree with a stub. A transfer in progress continues. Blocks on disk I/O.
    pub(in crate::state::store) fn discard(&self, old: &Replica, size: u64) -> Result<(), StoreError> {
        let (group, applied) = (old.group, old.applied());
        // The files of a quarantined replica are evidence, and the meta group's are needed to find the other nodes.
        let is_needed = |old: &Replica| {
            !group.is_meta()
                && !old.integrity.is_quarantined()
                && old.applied() == applied
                && is_unchanged(old, size)
                && self.replica(group).is_ok_and(|current| current.tree_number == old.tree_number)
        };
        let rejected = || StoreError::Rejected("the replica's state cannot be discarded now".into());
        if !is_needed(old) {
            return Err(rejected());
        }
        let number = self.allocate_tree_number()?;
        let stub = Tree::create(&tree_dir(self.dir(), number), self.0.cache.clone())?;
        let record = StateRecord { meta: applied.clone(), ..StateRecord::initial(&self.0.options.initial_rules) };
        let mut changes = Changes::new();
        changes.insert(keys::STATE_RECORD.to_vec(), Some(record.encode().into()));
        stub.write(changes).publish();
        let mut flush = stub.begin_flush();
        flush.seal();
        flush.write(CompactionHorizon::default(), Urgency::Cleanup).inspect_err(|_| stub.abandon())?;
        let quarantine = Some(Quarantine { cause: QuarantineCause::Discarded, since_unix_ms: wall_ms(), order: None });
        let integrity =
            |_: &Replica| IntegrityStatus { quarantine, seal: None, has_peers: true, ..old.integrity.get() };
        if !self.activate(old, (number, &stub), integrity, is_needed)? {
            return Err(rejected());
        }
        tracing::warn!(%group, "discarded this node's outdated replica, because its snapshot does not fit beside it");
        // These would keep the old files on the disk.
        self.drop_clones_of(group);
        self.0.open_snapshots.lock().retain(|_, open| open.replica.group != group);
        Ok(())
    }
}
