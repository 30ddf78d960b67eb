//! Key expiry, either after a time to live (TTL) or together with a lease. Since level 3.

use crate::wire::Revision;
use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// The lifetime of a written key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum KeyLifetime {
    /// The key expires after this many milliseconds.
    Ttl(u64),
    /// The key is attached to the lease with this id.
    Lease(u64),
}

/// A put that is executed when a key expires, at the same revision.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OnExpiry {
    /// The key to write. If this is the expiring key, it is overwritten instead of deleted.
    pub key: Bytes,
    /// The value to write.
    pub value: ExpiryValue,
}

/// What the put of an expiring key writes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ExpiryValue {
    /// The value of the expiring key.
    Own,
    /// This value.
    Given(Bytes),
    /// Like `Own`, but if the target exists, the value is written to a [renamed] one instead (TAKE-1). Since level 6.
    PutBack,
}

/// What separates a job's name from the revision that makes it unique.
const RENAMED: &str = "~";

/// Returns the key under which a job is stored if `key` exists. `written_at` is the revision of the job's last write.
pub fn renamed(key: &[u8], written_at: Revision) -> Bytes {
    [key, format!("{RENAMED}{}", written_at.0).as_bytes()].concat().into()
}

impl ExpiryValue {
    /// Returns the value, unless it is that of the expiring key.
    pub fn given(&self) -> Option<&Bytes> {
        if let ExpiryValue::Given(value) = self { Some(value) } else { None }
    }
}

/// The expiry information that is stored with a version of a key.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Expiry {
    /// The lease id, or 0 if the key has its own TTL.
    pub lease: u64,
    /// The deadline on the group's expiry clock, or 0 if the key has a lease.
    pub due_ms: u64,
    /// The earliest time at which the key can expire, in Unix milliseconds. For a leased key this is stored as 0, and
    /// reads fill it in while the lease is live.
    pub unix_ms: u64,
    /// The put to execute when the key expires.
    pub on_expiry: Option<OnExpiry>,
}

impl OnExpiry {
    /// Returns the combined size of the key and value in bytes.
    pub fn bytes(&self) -> usize {
        self.key.len() + self.value.given().map_or(0, Bytes::len)
    }

    /// Returns the prefix of the [renamed] targets, if the put may write one.
    pub fn renamed_prefix(&self) -> Option<Bytes> {
        (self.value == ExpiryValue::PutBack).then(|| [&self.key[..], RENAMED.as_bytes()].concat().into())
    }
}

impl Expiry {
    /// Returns the key that the `on_expiry` put writes, unless that is the expiring `key` itself.
    pub fn target(&self, key: &[u8]) -> Option<&Bytes> {
        self.on_expiry.as_ref().map(|put| &put.key).filter(|target| *target != key)
    }

    /// Returns an upper bound on the encoded size in bytes.
    pub fn bytes(&self) -> usize {
        /// Space for three integers, two length prefixes and the `Option` tags.
        const OVERHEAD_BYTES: usize = 48;
        OVERHEAD_BYTES + self.on_expiry.as_ref().map_or(0, OnExpiry::bytes)
    }
}
