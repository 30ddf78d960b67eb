//! Key expiry, either after a time to live (TTL) or together with a lease. Since level 3.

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
    /// The value to write, or `None` to use the value of the expiring key.
    pub value: Option<Bytes>,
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
        self.key.len() + self.value.as_ref().map_or(0, Bytes::len)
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
