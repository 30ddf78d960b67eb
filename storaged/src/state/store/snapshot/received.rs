//! Tracks whether the log has recorded a received snapshot (SM-9).

use crate::state::error::StoreError;
use crate::state::store::Store;
use mareedb_ipc::wire::GroupId;
use mareedb_ipc::wire::lasting::log::SnapshotMeta;

impl Store {
    /// Whether a replica's tree is a received snapshot that its log may not have yet.
    ///
    /// # Errors
    /// No such replica, damage, or the disk.
    pub fn is_received_snapshot(&self, group: GroupId) -> Result<bool, StoreError> {
        self.keep_damage(self.replica(group)?.is_received_snapshot())
    }

    /// To be called when the log durably has the record of an installed snapshot: from then on a log that lacks something is damaged. On a
    /// full disk that is left to the next flush.
    ///
    /// # Errors
    /// The disk.
    pub fn snapshot_logged(&self, group: GroupId, meta: &SnapshotMeta) -> Result<(), StoreError> {
        self.0.check_settled()?;
        let Ok(replica) = self.replica(group) else {
            // It was dropped since.
            return Ok(());
        };
        // Otherwise the tree was flushed since, or has the next snapshot, which the log does not have yet.
        if replica.persisted() != *meta {
            return Ok(());
        }
        match self.keep_damage(self.contain(&replica, replica.rewrite_state_record())) {
            Err(StoreError::Quarantined(_)) => Ok(()),
            Err(error) if error.is_disk_full() => Ok(()),
            done => done,
        }
    }
}
