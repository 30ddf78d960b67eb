//! How keys end: after a time to live (TTL), or with a lease. Since level 3.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// How long a key that is written lives.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Life {
    /// So many milliseconds.
    Ttl(u64),
    /// As long as the lease with this id.
    Lease(u64),
}

/// A put that is made when a key ends, in the same revision.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OnExpiry {
    /// The key that is written. If it is the one that ends, that is overwritten and not deleted.
    pub key: Bytes,
    /// `None`: the value of the key that ends.
    pub value: Option<Bytes>,
}

/// The end of a key, as its version has it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Expiry {
    /// Its lease; 0: it has a TTL of its own.
    pub lease: u64,
    /// The end by the group's expiry clock; 0 with a lease.
    pub due_ms: u64,
    /// It does not end before this time, in milliseconds since 1970. With a lease it is stored as 0, and reads fill it in while the lease lives.
    pub unix_ms: u64,
    /// What is written then.
    pub on_expiry: Option<OnExpiry>,
}

impl OnExpiry {
    /// Bytes of its key and value.
    pub fn bytes(&self) -> usize {
        self.key.len() + self.value.as_ref().map_or(0, Bytes::len)
    }
}

impl Expiry {
    /// The most bytes of its encoding.
    pub fn bytes(&self) -> usize {
        /// Three numbers, two lengths, and what says which fields are there.
        const NUMBERS: usize = 48;
        NUMBERS + self.on_expiry.as_ref().map_or(0, OnExpiry::bytes)
    }
}
