//! Documents of changes: the events of a watch, and the versions of a key.

use super::{Decimal, Encoding, Item, TextError};
use crate::v1;
use serde::{Deserialize, Serialize};

/// What a change has done to its key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ChangeKind {
    /// It was written.
    Put,
    /// It was deleted.
    Delete,
}

/// The change of one key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Change {
    /// Its revision.
    pub revision: Decimal,
    /// What was done.
    pub kind: ChangeKind,
    /// The key, in the document's encoding.
    pub key: String,
    /// An expiry made the change; left out otherwise.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub expired: bool,
    /// The user who made it; left out if none is known.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub by: String,
    /// What a put has written.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub item: Option<Item>,
    /// What the key held before, if that was asked for and it existed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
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
            item: Item::of(change.item.as_ref(), encoding)?,
            previous: Item::of(change.previous.as_ref(), encoding)?,
        })
    }

    /// [`Change::from_proto`] of several.
    pub fn all(changes: &[v1::Change], encoding: Encoding) -> Result<Vec<Self>, TextError> {
        changes.iter().map(|change| Change::from_proto(change, encoding)).collect()
    }
}

/// The data of an event of `GET /v1/watch`: the changes of one revision, or progress without any.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Changes {
    /// The revision.
    pub revision: Decimal,
    /// In key order.
    pub changes: Vec<Change>,
    /// The next event has more of this revision; left out otherwise.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub more: bool,
    /// The node is not up to date; left out otherwise.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub stale: bool,
}

/// Response of `GET /v1/kv/{key}?history=N`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Versions {
    /// Newest first.
    pub changes: Vec<Change>,
    /// Whether older ones are kept.
    pub more: bool,
}
