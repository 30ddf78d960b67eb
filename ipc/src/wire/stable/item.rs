//! The key-value item that reads and outcomes return.

use super::expiry::Expiry;
use crate::wire::{Revision, large};
use bytes::Bytes;
use serde::de::{self, SeqAccess, Visitor};
use serde::ser::SerializeTuple;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::fmt;

/// A version that no key has, used as a marker that the real version, the expiry and the user follow. An item without
/// an expiry or user thus keeps the encoding of release 0.1.0.
const EXTENDED: u64 = 0;
/// Maximum number of fields in an encoded item.
const FIELDS_MAX: usize = 8;

/// A key with its value and version metadata.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Item {
    /// The key.
    pub key: Bytes,
    /// The value, which is empty in a keys-only response.
    pub value: Bytes,
    /// Revision that created the key.
    pub create_revision: Revision,
    /// Revision that last wrote the key.
    pub mod_revision: Revision,
    /// Number of writes since the key was created, starting at 1.
    pub version: u64,
    /// The key's expiry, or `None` if it never expires. Since level 3.
    pub expiry: Option<Box<Expiry>>,
    /// The user who last wrote the key, or empty if unknown. Since level 3.
    pub by: String,
}

impl Item {
    /// Returns the combined size of the key, value, expiry and user in bytes.
    pub fn bytes(&self) -> usize {
        self.key.len() + self.value.len() + self.by.len() + self.expiry.as_deref().map_or(0, Expiry::bytes)
    }
}

#[derive(Serialize)]
struct ValueRef<'a>(#[serde(serialize_with = "large::serialize")] &'a Bytes);

#[derive(Deserialize)]
struct Value(#[serde(with = "large")] Bytes);

impl Serialize for Item {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut fields = serializer.serialize_tuple(FIELDS_MAX)?;
        fields.serialize_element(&self.key)?;
        fields.serialize_element(&ValueRef(&self.value))?;
        fields.serialize_element(&self.create_revision)?;
        fields.serialize_element(&self.mod_revision)?;
        if self.expiry.is_none() && self.by.is_empty() && self.version != EXTENDED {
            fields.serialize_element(&self.version)?;
        } else {
            fields.serialize_element(&EXTENDED)?;
            fields.serialize_element(&self.version)?;
            fields.serialize_element(&self.expiry)?;
            fields.serialize_element(&self.by)?;
        }
        fields.end()
    }
}

struct Fields;

fn next<'de, T: Deserialize<'de>, A: SeqAccess<'de>>(fields: &mut A) -> Result<T, A::Error> {
    let field = fields.next_element()?;
    field.ok_or_else(|| de::Error::custom("truncated item"))
}

impl<'de> Visitor<'de> for Fields {
    type Value = Item;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("an item")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut fields: A) -> Result<Item, A::Error> {
        let mut item = Item {
            key: next(&mut fields)?,
            value: next::<Value, _>(&mut fields)?.0,
            create_revision: next(&mut fields)?,
            mod_revision: next(&mut fields)?,
            version: next(&mut fields)?,
            expiry: None,
            by: String::new(),
        };
        if item.version == EXTENDED {
            (item.version, item.expiry) = (next(&mut fields)?, next(&mut fields)?);
            item.by = next(&mut fields)?;
        }
        Ok(item)
    }
}

impl<'de> Deserialize<'de> for Item {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Item, D::Error> {
        deserializer.deserialize_tuple(FIELDS_MAX, Fields)
    }
}
