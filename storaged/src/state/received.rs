//! Recognises a received snapshot that the log may not have yet (SM-9).
//!
//! A state machine is ahead of its log after a crash in the middle of an installation, but also when the end of the log is lost and
//! acknowledged writes are missing. The sequence numbers in the tree tell the two apart: a received snapshot is written in key order, so
//! that no election has a lower number than the state record, while a flush writes the record after all elections. The first flush comes
//! when the log has the snapshot. This holds for directories of version 0.1, too.

use super::tree::{Pin, after_prefix};
use super::{Store, StoreError, keys};
use mareedb_ipc::wire::GroupId;
use mareedb_ipc::wire::lasting::log::SnapshotMeta;
use std::ops::Bound;

/// Whether a tree is a received snapshot that was not flushed since. Also `true` for any state without an election: it is from before the
/// first leader, when nothing was acknowledged.
pub(super) fn is_received_snapshot(pin: &Pin) -> Result<bool, StoreError> {
    let Some(state) = pin.written_at(keys::STATE_RECORD)? else {
        return Ok(false);
    };
    let mut elections = pin.range(Bound::Included(b"v".to_vec()), after_prefix(b"v"));
    let Some((election, _)) = elections.next().transpose()? else {
        return Ok(true);
    };
    Ok(pin.written_at(&election)? >= Some(state))
}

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
