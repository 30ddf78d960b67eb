//! The error type of the state machine store.

use mareedb_ipc::wire::GroupId;
use std::io;

/// Why a call of the store failed.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    /// The disk failed.
    #[error("disk: {0}")]
    Io(io::Error),
    /// Files hold what was never written.
    #[error("damaged: {0}")]
    Damaged(String),
    /// A newer version wrote it.
    #[error("written by a newer version: {0}")]
    Newer(String),
    /// A change was made, but it is unknown whether it is durable: nothing may rest on it, or on its absence, before the store is opened
    /// anew.
    #[error("disk: nobody knows what is durable after: {0}")]
    Unsettled(String),
    /// The replica is in quarantine, for this reason.
    #[error("this node's copy is in quarantine: {0}")]
    Quarantined(String),
    /// The group has no replica on this node.
    #[error("{0} has no replica here")]
    NoReplica(GroupId),
    /// Entries do not follow the last applied one.
    #[error("SM-3: {group}: entry {found} came, entry {expected} is due")]
    Hole {
        /// Their group.
        group: GroupId,
        /// The next index.
        expected: u64,
        /// The index that came.
        found: u64,
    },
    /// The call is not possible, for this reason.
    #[error("{0}")]
    Refused(String),
}

impl StoreError {
    /// Whether the operation failed because the disk or the quota is full.
    pub fn is_disk_full(&self) -> bool {
        matches!(self, StoreError::Io(error) if crate::disk_error::is_full(error))
    }
}

impl From<io::Error> for StoreError {
    fn from(error: io::Error) -> StoreError {
        crate::disk_error::record_fault(&error);
        StoreError::Io(error)
    }
}
