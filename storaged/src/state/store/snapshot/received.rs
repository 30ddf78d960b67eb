//! Tracks whether the log has recorded a received snapshot (SM-9).

use crate::state::error::StoreError;
use crate::state::store::Store;
use mareedb_ipc::wire::GroupId;
use mareedb_ipc::wire::stable::log::SnapshotMeta;

impl Store {
    /// Returns whether a replica's tree is a received snapshot that its log may not have recorded yet.
    ///
    /// # Errors
    /// Returns an error if the replica does not exist, is damaged or cannot be read.
    pub fn is_received_snapshot(&self, group: GroupId) -> Result<bool, StoreError> {
        self.record_damage(self.replica(group)?.is_received_snapshot())
    }

    /// Marks an installed snapshot as durably recorded in the log. From then on, a log that is behind the state counts
    /// as damaged. On a full disk, this is deferred to the next flush.
    ///
    /// # Errors
    /// Returns an error if disk I/O fails.
    pub fn snapshot_logged(&self, group: GroupId, meta: &SnapshotMeta) -> Result<(), StoreError> {
        self.0.check_durability_known()?;
        let Ok(replica) = self.replica(group) else {
            // The replica has been dropped in the meantime.
            return Ok(());
        };
        // A mismatch means that the tree has since been flushed, or holds a newer snapshot that the log has not
        // recorded yet.
        if replica.persisted() != *meta {
            return Ok(());
        }
        match self.record_damage(self.quarantine_on_damage(&replica, replica.rewrite_state_record())) {
            Err(StoreError::Quarantined(_)) => Ok(()),
            Err(error) if error.is_disk_full() => Ok(()),
            result => result,
        }
    }
}
