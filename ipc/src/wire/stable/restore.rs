//! Backup records, and the steps that restore them through the log. Since level 3.

use super::item::Item;
use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// A record in a backup. Expiry times are relative to the time of the backup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Record {
    /// A key. The `due_ms` of its expiry is relative to the time of the backup.
    Item(Item),
    /// A lease. Leases precede all keys.
    Lease {
        /// The lease id.
        id: u64,
        /// The TTL that each renewal grants.
        ttl_ms: u64,
        /// The remaining TTL at the time of the backup.
        remaining_ms: u64,
        /// The user who granted the lease, or empty if unknown.
        by: String,
    },
    /// A client's idempotency key, so that retries are still deduplicated after a restore.
    IdempotencyKey {
        /// The client-supplied key.
        key: String,
        /// The fingerprint of the original request.
        fingerprint: u128,
        /// The encoded outcome.
        outcome: Bytes,
    },
    /// A prefix with extended history retention.
    Retention {
        /// The prefix.
        prefix: Bytes,
        /// The retention period.
        history_ms: u64,
    },
}

impl Record {
    /// Returns the size of the record's keys and values in bytes.
    pub fn bytes(&self) -> usize {
        match self {
            Record::Item(item) => item.bytes(),
            Record::Lease { by, .. } => by.len(),
            Record::IdempotencyKey { key, outcome, .. } => key.len() + outcome.len(),
            Record::Retention { prefix, .. } => prefix.len(),
        }
    }
}

/// An idempotent step of a restore. The first step starts the restore and requires a group that has never been written
/// to.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoreStep {
    /// The backup id.
    pub backup: u128,
    /// An upper bound on the old cluster's revisions, in Unix milliseconds. The group's revisions continue above it.
    pub above_unix_ms: u64,
    /// The index within the backup of this step's first record.
    pub first: u64,
    /// The next records. Any that have already been restored are skipped.
    pub records: Vec<Record>,
    /// Whether these are the last records of the backup.
    pub is_last: bool,
}

/// Starts a restore in a group that may have data. The group stops serving at once, and the operation is repeated while
/// its result is `OpResult::Expire`, until the data and its history are deleted. Since level 5.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Replacement {
    /// The id of the new restore. If that restore has already started, nothing more is deleted.
    pub backup: u128,
    /// Whether data that clients can see may be deleted. Otherwise, only an unfinished restore is replaced.
    pub deletes_data: bool,
}

/// A change to an unfinished import of the etcd key space. Since level 5.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Update {
    /// Adds or overwrites a key or a lease.
    Put(Record),
    /// Deletes a key if it exists.
    DeleteKey(Bytes),
    /// Deletes a lease if it exists and has no keys.
    DeleteLease(u64),
}
