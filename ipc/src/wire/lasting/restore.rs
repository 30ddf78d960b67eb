//! What a backup holds, and the steps by which it comes back through the log. Since level 3.

use super::item::Item;
use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// One thing in a backup. Times are what was left when it was taken.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Record {
    /// A key. The `due_ms` of its expiry counts from the backup on.
    Item(Item),
    /// A lease, before all keys.
    Lease {
        /// Its id.
        id: u64,
        /// What each renewal gives it.
        ttl_ms: u64,
        /// What was left of that.
        left_ms: u64,
        /// The user who has granted it; empty: none is known.
        by: String,
    },
    /// A client's idempotency key, so that a repeat stays one.
    IdempotencyKey {
        /// The client's text.
        key: String,
        /// Of its request.
        fingerprint: u128,
        /// The encoded outcome.
        outcome: Bytes,
    },
    /// A prefix whose history is kept longer.
    Retention {
        /// The prefix.
        prefix: Bytes,
        /// For how long.
        history_ms: u64,
    },
}

impl Record {
    /// Bytes of its keys and values.
    pub fn bytes(&self) -> usize {
        match self {
            Record::Item(item) => item.bytes(),
            Record::Lease { by, .. } => by.len(),
            Record::IdempotencyKey { key, outcome, .. } => key.len() + outcome.len(),
            Record::Retention { prefix, .. } => prefix.len(),
        }
    }
}

/// A step of a restore. Each may be repeated. The first one begins the restore, in a group that was never written to.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoreStep {
    /// Names the backup.
    pub backup: u128,
    /// The group's revisions go on above this time, in milliseconds since 1970: the old cluster has given out none that is later.
    pub above_unix_ms: u64,
    /// How many records of the backup come before these.
    pub first: u64,
    /// The next records; those that are there already are passed over.
    pub records: Vec<Record>,
    /// Whether the backup ends with them.
    pub is_last: bool,
}
