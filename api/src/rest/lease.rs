//! Documents of leases and locks.

use super::{Decimal, Encoding, Item, TextError};
use crate::v1;
use serde::{Deserialize, Serialize};

/// A lease that lives.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lease {
    /// Its id.
    pub lease: Decimal,
    /// What each renewal gives it.
    pub ttl_ms: u64,
    /// It does not end before this time; left out of the answers to a grant and a renewal.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expires_unix_ms: Option<u64>,
    /// Its first keys, in the answer to a look.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub keys: Vec<String>,
    /// Whether it has more.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub more: bool,
}

impl Lease {
    /// Converts the gRPC message.
    pub fn from_proto(lease: &v1::Lease, encoding: Encoding) -> Result<Self, TextError> {
        Ok(Lease {
            lease: Decimal(lease.lease),
            ttl_ms: lease.ttl_ms,
            expires_unix_ms: (lease.expires_unix_ms != 0).then_some(lease.expires_unix_ms),
            keys: lease.keys.iter().map(|key| encoding.write(key)).collect::<Result<_, _>>()?,
            more: lease.more,
        })
    }
}

/// Response of `GET /v1/leases`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Leases {
    /// In the order of their ids; empty when there are no more.
    pub leases: Vec<Lease>,
}

/// Response of `DELETE /v1/leases/{id}`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RevokeAnswer {
    /// The revision at which its keys were deleted.
    pub revision: Decimal,
}

/// Response of `POST /v1/locks/{name}`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LockAnswer {
    /// The lock's key, in the document's encoding.
    pub key: String,
    /// Its lease.
    pub lease: Decimal,
    /// The fencing token.
    pub token: Decimal,
}

/// Response of `GET /v1/locks/{name}`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Holders {
    /// The key that holds the lock; null when it is free.
    pub holder: Option<Item>,
    /// The keys that wait for it, the next one first.
    pub waiting: Vec<Item>,
    /// The revision that was read.
    pub revision: Decimal,
}

impl Holders {
    /// Converts the gRPC message.
    pub fn from_proto(answer: &v1::HoldersResponse, encoding: Encoding) -> Result<Self, TextError> {
        Ok(Holders {
            holder: Item::of(answer.items.first(), encoding)?,
            waiting: Item::all(answer.items.get(1..).unwrap_or_default(), encoding)?,
            revision: Decimal(answer.revision),
        })
    }
}
