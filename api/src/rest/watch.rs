//! JSON documents for watch events and for the version history of a key.

use super::schema;
use super::{Decimal, Encoding, Item, TextError};
use crate::v1;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The type of a change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum ChangeKind {
    /// The key was written.
    Put,
    /// The key was deleted.
    Delete,
}

/// A change to one key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Change {
    /// Revision of the change.
    #[schemars(with = "schema::Revision")]
    pub revision: Decimal,
    /// Whether the key was written or deleted.
    pub kind: ChangeKind,
    /// The key, in the document's encoding.
    #[schemars(with = "schema::Bytes")]
    pub key: String,
    /// Set if the expiry of a TTL or lease caused the change; omitted otherwise.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub expired: bool,
    /// The user who made the change; omitted if unknown.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub by: String,
    /// The item that was written; omitted for a deletion.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Item")]
    pub item: Option<Item>,
    /// The previous item, if it was requested and the key existed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Item")]
    pub previous: Option<Item>,
}

impl Change {
    /// Converts the gRPC message.
    pub fn from_proto(change: &v1::Change, encoding: Encoding) -> Result<Self, TextError> {
        Ok(Change {
            revision: Decimal(change.revision),
            kind: if change.item.is_some() { ChangeKind::Put } else { ChangeKind::Delete },
            key: encoding.write(&change.key)?,
            expired: change.expired,
            by: change.by.clone(),
            item: Item::from_optional(change.item.as_ref(), encoding)?,
            previous: Item::from_optional(change.previous.as_ref(), encoding)?,
        })
    }

    /// Applies [`Change::from_proto`] to each change.
    pub fn all(changes: &[v1::Change], encoding: Encoding) -> Result<Vec<Self>, TextError> {
        changes.iter().map(|change| Change::from_proto(change, encoding)).collect()
    }
}

/// The data of a `GET /v1/watch` event: the changes of one revision, or a progress notification if there are none.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Changes {
    /// The revision.
    #[schemars(with = "schema::Revision")]
    pub revision: Decimal,
    /// The changes at this revision, in key order; empty in a progress event.
    pub changes: Vec<Change>,
    /// Set if the revision continues in the next event, in which case this event has no id; omitted otherwise.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub more: bool,
    /// Set if the node has not been up to date for five seconds; omitted otherwise.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub stale: bool,
}

/// Response of `GET /v1/kv/{key}?history=N`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Versions {
    /// The changes, newest first. `previous` and `expired` are not set.
    pub changes: Vec<Change>,
    /// Whether older changes are available.
    pub more: bool,
}
