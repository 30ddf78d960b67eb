//! The error type of the state machine store.

use mareedb_ipc::wire::GroupId;
use std::io;

/// An error from a store operation.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    /// Disk I/O failed.
    #[error("disk I/O error: {0}")]
    Io(io::Error),
    /// Stored data is corrupt or missing.
    #[error("damaged: {0}")]
    Damaged(String),
    /// The data was written by a newer version.
    #[error("written by a newer version: {0}")]
    Newer(String),
    /// A change was made, but it is unknown whether it is durable. Callers must not rely on either outcome until the
    /// store is reopened.
    #[error("a disk error left the durable state unknown: {0}")]
    DurabilityUnknown(String),
    /// The replica is in quarantine for the given reason.
    #[error("this node's replica is in quarantine: {0}")]
    Quarantined(String),
    /// The group has no replica on this node.
    #[error("{0} has no replica on this node")]
    NoReplica(GroupId),
    /// The entries do not directly follow the last applied entry.
    #[error("SM-3: {group}: expected entry {expected}, got entry {found}")]
    LogGap {
        /// The group that the entries belong to.
        group: GroupId,
        /// The next index to apply.
        expected: u64,
        /// The index that was received.
        found: u64,
    },
    /// The operation was rejected for the given reason.
    #[error("{0}")]
    Rejected(String),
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
