//! JSON documents for reading and writing keys.

use super::number::{Decimal, lenient_u64};
use super::schema;
use super::text::{Encoding, TextError};
use crate::v1;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// A key with its value and metadata.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Item {
    /// The key, in the document's encoding.
    #[schemars(with = "schema::Bytes")]
    pub key: String,
    /// The value, in the document's encoding; empty if only keys were requested.
    #[schemars(with = "schema::Bytes")]
    pub value: String,
    /// Revision that created the key.
    #[schemars(with = "schema::Revision")]
    pub create_revision: Decimal,
    /// Revision that last modified the key.
    #[schemars(with = "schema::Revision")]
    pub mod_revision: Decimal,
    /// Number of writes since the key was created, starting at 1.
    #[serde(deserialize_with = "lenient_u64")]
    #[schemars(range(min = 1))]
    pub version: u64,
    /// Earliest time at which the key can expire; omitted if it has neither a TTL nor a live lease.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "u64")]
    pub expires_unix_ms: Option<u64>,
    /// The lease that the key is attached to, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Decimal")]
    pub lease: Option<Decimal>,
    /// The put to execute when the key expires.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "OnExpiry")]
    pub on_expiry: Option<OnExpiry>,
    /// The user who last wrote the key; omitted if unknown.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub by: String,
}

/// A put of up to 16384 bytes that is executed in the revision in which a key expires. Not available in BFT mode.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct OnExpiry {
    /// The key to write. If this is the expiring key, it is overwritten instead of deleted.
    #[schemars(with = "schema::Bytes")]
    pub key: String,
    /// The value to write; defaults to the value of the expiring key.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "schema::Bytes")]
    pub value: Option<String>,
    /// If the key exists, writes KEY~REVISION instead of overwriting it. Cannot be combined with `value`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[schemars(with = "schema::Flag")]
    pub put_back: bool,
}

impl OnExpiry {
    fn from_proto(put: &v1::OnExpiry, encoding: Encoding) -> Result<Self, TextError> {
        let value = put.value.as_ref().map(|value| encoding.write(value));
        Ok(OnExpiry { key: encoding.write(&put.key)?, value: value.transpose()?, put_back: put.put_back })
    }

    pub(super) fn to_proto(&self, encoding: Encoding) -> Result<v1::OnExpiry, TextError> {
        let value = self.value.as_ref().map(|value| encoding.read(value));
        Ok(v1::OnExpiry { key: encoding.read(&self.key)?, value: value.transpose()?, put_back: self.put_back })
    }
}

/// Sort order: ascending by key, descending by key, descending by `mod_revision`, or ascending by `create_revision`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum Order {
    /// By key, ascending.
    #[default]
    Key,
    /// By key, descending.
    KeyDescending,
    /// By last modification, newest first.
    Newest,
    /// By creation, oldest first.
    Oldest,
}

impl From<Order> for i32 {
    fn from(order: Order) -> i32 {
        match order {
            Order::Key => v1::Order::Key,
            Order::KeyDescending => v1::Order::KeyDescending,
            Order::Newest => v1::Order::Newest,
            Order::Oldest => v1::Order::Oldest,
        }
        .into()
    }
}

impl std::str::FromStr for Order {
    type Err = String;

    fn from_str(text: &str) -> Result<Order, String> {
        let order = serde_json::from_value(text.replace('-', "_").into());
        order.map_err(|_| format!("invalid order '{text}': use key, key_descending, newest or oldest"))
    }
}

impl Item {
    /// Converts the gRPC message; key and value are written in `encoding`.
    pub fn from_proto(item: &v1::Item, encoding: Encoding) -> Result<Self, TextError> {
        Ok(Item {
            key: encoding.write(&item.key)?,
            value: encoding.write(&item.value)?,
            create_revision: Decimal(item.create_revision),
            mod_revision: Decimal(item.mod_revision),
            version: item.version,
            by: item.by.clone(),
            expires_unix_ms: (item.expires_unix_ms != 0).then_some(item.expires_unix_ms),
            lease: (item.lease != 0).then_some(Decimal(item.lease)),
            on_expiry: item.on_expiry.as_ref().map(|put| OnExpiry::from_proto(put, encoding)).transpose()?,
        })
    }

    /// Converts to the gRPC message; key and value are read in `encoding`.
    pub fn to_proto(&self, encoding: Encoding) -> Result<v1::Item, TextError> {
        Ok(v1::Item {
            key: encoding.read(&self.key)?,
            value: encoding.read(&self.value)?,
            create_revision: self.create_revision.0,
            mod_revision: self.mod_revision.0,
            version: self.version,
            by: self.by.clone(),
            expires_unix_ms: self.expires_unix_ms.unwrap_or(0),
            lease: self.lease.unwrap_or_default().0,
            on_expiry: self.on_expiry.as_ref().map(|put| put.to_proto(encoding)).transpose()?,
        })
    }

    /// Applies [`Item::from_proto`] to an optional item.
    pub(super) fn from_optional(item: Option<&v1::Item>, encoding: Encoding) -> Result<Option<Self>, TextError> {
        item.map(|item| Item::from_proto(item, encoding)).transpose()
    }

    /// Applies [`Item::from_proto`] to each item.
    pub(super) fn from_slice(items: &[v1::Item], encoding: Encoding) -> Result<Vec<Self>, TextError> {
        items.iter().map(|item| Item::from_proto(item, encoding)).collect()
    }
}

/// Response of `PUT /v1/kv/{key}`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct PutAnswer {
    /// The key, in the document's encoding.
    #[schemars(with = "schema::Bytes")]
    pub key: String,
    /// Revision of the write.
    #[schemars(with = "schema::Revision")]
    pub revision: Decimal,
}

/// Response of `DELETE /v1/kv/{key}`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct DeleteAnswer {
    /// Whether the key existed.
    pub deleted: bool,
    /// Revision of the deletion; omitted if the key did not exist.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "schema::Revision")]
    pub revision: Option<Decimal>,
}

impl From<&v1::DeleteResponse> for DeleteAnswer {
    fn from(response: &v1::DeleteResponse) -> Self {
        DeleteAnswer {
            deleted: response.deleted,
            revision: response.revision.filter(|_| response.deleted).map(Decimal),
        }
    }
}

/// Response of `DELETE /v1/kv`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct DeleteRangeAnswer {
    /// Number of keys deleted.
    pub deleted: u64,
    /// Revision of the last deletions.
    #[schemars(with = "schema::Revision")]
    pub revision: Decimal,
}

impl From<v1::DeleteRangeResponse> for DeleteRangeAnswer {
    fn from(response: v1::DeleteRangeResponse) -> Self {
        DeleteRangeAnswer { deleted: response.deleted, revision: Decimal(response.revision) }
    }
}

/// Response of `GET /v1/kv?count=true`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct CountAnswer {
    /// Number of keys in the range.
    pub count: u64,
    /// The revision that was read.
    #[schemars(with = "schema::Revision")]
    pub revision: Decimal,
}

impl From<v1::CountResponse> for CountAnswer {
    fn from(response: v1::CountResponse) -> Self {
        CountAnswer { count: response.count, revision: Decimal(response.revision) }
    }
}

/// Response of `/v1/retention`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Retention {
    /// The oldest revision at which all keys can be read.
    #[schemars(with = "schema::Revision")]
    pub oldest_revision: Decimal,
    /// The prefixes with extended history retention.
    pub prefixes: Vec<RetainedPrefix>,
}

/// A prefix with extended history retention.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct RetainedPrefix {
    /// The prefix, in the document's encoding.
    #[schemars(with = "schema::Bytes")]
    pub prefix: String,
    /// The retention period.
    pub history_ms: u64,
    /// The oldest revision at which the prefix can be read.
    #[schemars(with = "schema::Revision")]
    pub oldest_revision: Decimal,
}

impl Retention {
    /// Converts the gRPC message.
    pub fn from_proto(response: &v1::RetentionResponse, encoding: Encoding) -> Result<Self, TextError> {
        let prefixes = response.prefixes.iter().map(|it| {
            Ok(RetainedPrefix {
                prefix: encoding.write(&it.prefix)?,
                history_ms: it.history_ms,
                oldest_revision: Decimal(it.oldest_revision),
            })
        });
        Ok(Retention {
            oldest_revision: Decimal(response.oldest_revision),
            prefixes: prefixes.collect::<Result<_, _>>()?,
        })
    }
}

/// Response of `GET /v1/kv`: one page of a range.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct RangeAnswer {
    /// The items, in the requested order.
    pub items: Vec<Item>,
    /// Value of `?page_token=` for the next page; null on the last one.
    pub next_page_token: Option<String>,
    /// The revision that was read, which is the same for all pages.
    #[serde(default)]
    #[schemars(with = "schema::Revision")]
    pub revision: Decimal,
}

impl RangeAnswer {
    /// Converts items to a page; keys and values are written in `encoding`.
    pub fn from_proto(
        items: &[v1::Item],
        revision: u64,
        next_page_token: Option<String>,
        encoding: Encoding,
    ) -> Result<Self, TextError> {
        Ok(RangeAnswer { items: Item::from_slice(items, encoding)?, next_page_token, revision: Decimal(revision) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use serde_json::json;

    fn item() -> v1::Item {
        v1::Item {
            key: "k".into(),
            value: "v".into(),
            create_revision: u64::MAX,
            mod_revision: 1 << 60,
            version: 3,
            ..v1::Item::default()
        }
    }

    #[test]
    fn json_matches_the_contract() {
        let page = RangeAnswer::from_proto(&[item()], 9, Some("t".into()), Encoding::Base64).unwrap();
        assert_eq!(
            serde_json::to_value(page).unwrap(),
            json!({"items": [{"key": "aw==", "value": "dg==", "create_revision": "18446744073709551615",
                "mod_revision": "1152921504606846976", "version": 3}], "next_page_token": "t", "revision": "9"})
        );
        let deleted = v1::DeleteResponse { deleted: true, revision: Some(7) };
        assert_eq!(
            serde_json::to_value(DeleteAnswer::from(&deleted)).unwrap(),
            json!({"deleted": true, "revision": "7"})
        );
        let absent = v1::DeleteResponse { deleted: false, revision: None };
        assert_eq!(serde_json::to_value(DeleteAnswer::from(&absent)).unwrap(), json!({"deleted": false}));
    }

    #[test]
    fn utf8_encoding_rejects_binary_data() {
        let plain = Item::from_proto(&item(), Encoding::Utf8).unwrap();
        assert_eq!((plain.key.as_str(), plain.value.as_str()), ("k", "v"));
        let mut binary = item();
        binary.value = vec![0xff].into();
        assert_eq!(Item::from_proto(&binary, Encoding::Utf8), Err(TextError::NotUtf8));
    }

    proptest! {
        #[test]
        fn items_round_trip(key: Vec<u8>, value: Vec<u8>, create: u64, modified: u64, version: u64) {
            let item = v1::Item {
                key: key.into(), value: value.into(), create_revision: create, mod_revision: modified, version, ..v1::Item::default() };
            let json = serde_json::to_string(&Item::from_proto(&item, Encoding::Base64).unwrap()).unwrap();
            let decoded: Item = serde_json::from_str(&json).unwrap();
            prop_assert_eq!(decoded.to_proto(Encoding::Base64).unwrap(), item);
        }
    }
}
