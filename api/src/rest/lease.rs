//! JSON documents for leases and locks.

use super::schema;
use super::{Decimal, Encoding, Item, TextError};
use crate::v1;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// A live lease.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Lease {
    /// Lease id.
    pub lease: Decimal,
    /// Time to live that each renewal restores.
    pub ttl_ms: u64,
    /// Earliest time at which the lease can expire; omitted from grant and renewal responses.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "u64")]
    pub expires_unix_ms: Option<u64>,
    /// The first keys attached to the lease. Included only when a single lease is read and it has keys.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(with = "Vec<schema::Bytes>")]
    pub keys: Vec<String>,
    /// Whether the lease has more keys than are listed.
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
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Leases {
    /// Leases, sorted by id. An empty page marks the end of the list.
    pub leases: Vec<Lease>,
}

/// Response of `DELETE /v1/leases/{id}`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct RevokeAnswer {
    /// Revision at which the lease ended and its keys in all partitions were deleted. If they do not fit into one
    /// revision, the rest are deleted immediately afterwards, or beforehand if the lease spans partitions.
    #[schemars(with = "schema::Revision")]
    pub revision: Decimal,
}

/// Response of `POST /v1/locks/{name}`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct LockAnswer {
    /// The lock's key, in the document's encoding.
    #[schemars(with = "schema::Bytes")]
    pub key: String,
    /// The lease that holds the lock.
    pub lease: Decimal,
    /// The fencing token, which is the key's `create_revision`. It is larger than the token of every previous holder.
    #[schemars(with = "schema::Revision")]
    pub token: Decimal,
}

/// Response of `GET /v1/locks/{name}`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Holders {
    /// The key that holds the lock; null when it is free.
    pub holder: Option<Item>,
    /// The keys of the waiters, in queue order.
    pub waiting: Vec<Item>,
    /// The revision that was read.
    #[schemars(with = "schema::Revision")]
    pub revision: Decimal,
}

impl Holders {
    /// Converts the gRPC message.
    pub fn from_proto(response: &v1::HoldersResponse, encoding: Encoding) -> Result<Self, TextError> {
        Ok(Holders {
            holder: Item::from_optional(response.items.first(), encoding)?,
            waiting: Item::from_slice(response.items.get(1..).unwrap_or_default(), encoding)?,
            revision: Decimal(response.revision),
        })
    }
}
