//! Documents of `POST /v1/txn`.

use super::kv::{OnExpiry, Order};
use super::number::{Decimal, Scalar, lenient_u64, parse_decimal};
use super::schema;
use super::text::{Encoding, TextError};
use crate::v1;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// A transaction. Each list is limited to `limits.txn_operations_max` entries (128) and must not write a key twice. At
/// least one of the three lists must be non-empty.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(rename = "Txn")]
pub struct TxnBody {
    /// Comparisons that must all hold for `success` to be executed. An empty list always holds.
    #[serde(default)]
    pub compare: Vec<Compare>,
    /// Operations to execute if all comparisons hold. They run in order, and each sees the effects of the earlier ones.
    #[serde(default)]
    pub success: Vec<Op>,
    /// Operations to execute if any comparison fails.
    #[serde(default)]
    pub failure: Vec<Op>,
}

/// A comparison of a key's state with a constant.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Compare {
    /// The key whose state is compared.
    pub key: String,
    /// The attribute to compare.
    pub target: CompareTarget,
    /// The comparison operator.
    pub op: CompareOp,
    /// The constant: a byte string when `target` is `value`, else a decimal string or a number.
    pub value: Scalar,
    /// The comparison also holds if the key is absent.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub or_absent: bool,
}

/// The attribute of a key that a comparison tests.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CompareTarget {
    /// The value, compared bytewise.
    Value,
    /// Number of writes since the key was created.
    Version,
    /// Revision that created the key.
    CreateRevision,
    /// Revision that last modified the key.
    ModRevision,
}

/// A comparison operator. The key's state is the left operand, and the constant is the right one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum CompareOp {
    /// `==`
    #[serde(rename = "==")]
    Equal,
    /// `!=`
    #[serde(rename = "!=")]
    NotEqual,
    /// `<`
    #[serde(rename = "<")]
    Less,
    /// `>`
    #[serde(rename = ">")]
    Greater,
}

/// One operation: `{"put": {..}}`, `{"get": {..}}` and so on.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum Op {
    /// Writes a key.
    Put(PutOp),
    /// Reads a key.
    Get(GetOp),
    /// Deletes a key.
    Delete(KeyOp),
    /// Reads a range.
    Range(RangeOp),
    /// Counts the keys of a range.
    Count(KeysOp),
    /// Deletes a range of up to 4096 keys. The range must not cover the whole key space. Keys that a later operation
    /// writes are skipped.
    DeleteRange(KeysOp),
    /// Reads the first key with a prefix, and deletes or moves it.
    Take(TakeOp),
}

/// Fields of `put`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct PutOp {
    /// The key.
    #[schemars(with = "schema::Bytes")]
    pub key: String,
    /// The value.
    #[schemars(with = "schema::Bytes")]
    pub value: String,
    /// Time to live, counted from this write. The minimum is 100 ms.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "schema::Integer")]
    pub ttl_ms: Option<Decimal>,
    /// Attaches the key to this lease. Cannot be combined with `ttl_ms`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "schema::Integer")]
    pub lease: Option<Decimal>,
    /// The put to execute when the key expires.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "OnExpiry")]
    pub on_expiry: Option<OnExpiry>,
}

/// Fields of `get`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct GetOp {
    /// The key.
    #[schemars(with = "schema::Bytes")]
    pub key: String,
    /// Revision to read at.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "schema::Integer")]
    pub revision: Option<Decimal>,
    /// Time to read at, such as `2026-12-18T10:00Z`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "String")]
    pub at: Option<String>,
}

/// Fields of `take`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct TakeOp {
    /// The prefix to take a key from.
    #[schemars(with = "schema::Bytes")]
    pub prefix: String,
    /// Sort order that determines the first key.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Order")]
    pub order: Option<Order>,
    /// Moves the key by replacing its prefix with this one. If omitted, the key is deleted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "schema::Bytes")]
    pub to: Option<String>,
    /// Time to live, counted from this write. The minimum is 100 ms.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "schema::Integer")]
    pub ttl_ms: Option<Decimal>,
    /// Attaches the key to this lease. Cannot be combined with `ttl_ms`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "schema::Integer")]
    pub lease: Option<Decimal>,
    /// Restores the value under the original key when the moved key expires. Neither the move nor the return
    /// overwrites a key: ~REVISION is appended to a name that is in use.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[schemars(with = "schema::Flag")]
    pub put_back: bool,
}

/// Fields of `count` and `delete_range`: either `prefix`, or `start` and `end`. With neither, the range covers all
/// keys.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(rename = "KeyRange")]
pub struct KeysOp {
    /// Selects all keys with this prefix.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "schema::Bytes")]
    pub prefix: Option<String>,
    /// Inclusive start of the range; defaults to the start of the key space.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "schema::Bytes")]
    pub start: Option<String>,
    /// Exclusive end of the range; defaults to the end of the key space.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "schema::Bytes")]
    pub end: Option<String>,
}

/// Fields of `delete`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct KeyOp {
    /// The key.
    #[schemars(with = "schema::Bytes")]
    pub key: String,
}

/// Fields of `range`: either `prefix`, or `start` and `end`. With neither, the range covers all keys. The result is
/// truncated once its keys and values exceed 1048576 bytes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct RangeOp {
    /// Selects all keys with this prefix.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "schema::Bytes")]
    pub prefix: Option<String>,
    /// Inclusive start of the range; defaults to the start of the key space.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "schema::Bytes")]
    pub start: Option<String>,
    /// Exclusive end of the range; defaults to the end of the key space.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "schema::Bytes")]
    pub end: Option<String>,
    /// Maximum number of items. 0 means `limits.page_items_max`, which is also the upper limit.
    #[serde(default, deserialize_with = "lenient_u64")]
    #[schemars(with = "schema::Integer")]
    pub limit: u64,
    /// Sort order; defaults to ascending key order.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Order")]
    pub order: Option<Order>,
    /// Revision to read at.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "schema::Integer")]
    pub revision: Option<Decimal>,
    /// Time to read at, such as `2026-12-18T10:00Z`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "String")]
    pub at: Option<String>,
}

/// An error in a transaction that is well-formed JSON. `at` is the path of the field, such as `compare[2].value`.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TxnError {
    /// A byte string is not valid in the chosen encoding.
    #[error("{at}: {source}")]
    Text {
        /// Path of the invalid field.
        at: String,
        /// The underlying error.
        source: TextError,
    },
    /// A timestamp is invalid.
    #[error("{at}: {source}")]
    Time {
        /// Path of the invalid field.
        at: String,
        /// The underlying error.
        source: crate::time::NoTime,
    },
    /// A constant has the wrong type or value.
    #[error("{at}: must be {expected}")]
    Constant {
        /// Path of the invalid field.
        at: String,
        /// Description of the expected value.
        expected: &'static str,
    },
    /// `prefix` is combined with `start` or `end`.
    #[error("{at}: specify either prefix, or start and end")]
    PrefixAndBounds {
        /// Path of the invalid field.
        at: String,
    },
}

impl TxnBody {
    /// Parses a JSON document, skipping the byte-order mark that some editors write.
    pub fn from_json(bytes: &[u8]) -> serde_json::Result<TxnBody> {
        let mark = "\u{feff}".as_bytes();
        serde_json::from_slice(bytes.strip_prefix(mark).unwrap_or(bytes))
    }

    /// Converts to the gRPC message. `idempotency_key` and `timeout_ms` are not part of the document and are left
    /// empty.
    pub fn to_proto(&self, encoding: Encoding) -> Result<v1::TxnRequest, TxnError> {
        let ops = |list: &[Op], name: &str| {
            list.iter()
                .enumerate()
                .map(|(i, op)| op.to_proto(encoding, &format!("{name}[{i}]")))
                .collect::<Result<Vec<_>, _>>()
        };
        Ok(v1::TxnRequest {
            compare: self
                .compare
                .iter()
                .enumerate()
                .map(|(i, compare)| compare.to_proto(encoding, &format!("compare[{i}]")))
                .collect::<Result<_, _>>()?,
            success: ops(&self.success, "success")?,
            failure: ops(&self.failure, "failure")?,
            idempotency_key: String::new(),
            timeout_ms: 0,
            signature: String::new(),
        })
    }
}

fn read(encoding: Encoding, text: &str, at: &str, field: &str) -> Result<bytes::Bytes, TxnError> {
    encoding.read(text).map_err(|source| TxnError::Text { at: format!("{at}.{field}"), source })
}

impl Compare {
    fn to_proto(&self, encoding: Encoding, at: &str) -> Result<v1::Compare, TxnError> {
        use v1::compare::{Operator, Target};
        let number = || match &self.value {
            Scalar::Number(n) => Ok(*n),
            Scalar::Text(text) => parse_decimal(text).ok_or(TxnError::Constant {
                at: format!("{at}.value"),
                expected: "an integer below 2^64, as a decimal string or a number",
            }),
        };
        let target = match self.target {
            CompareTarget::Value => match &self.value {
                Scalar::Text(text) => Target::Value(read(encoding, text, at, "value")?),
                Scalar::Number(_) => {
                    return Err(TxnError::Constant {
                        at: format!("{at}.value"),
                        expected: "a string when the target is value",
                    });
                }
            },
            CompareTarget::Version => Target::Version(number()?),
            CompareTarget::CreateRevision => Target::CreateRevision(number()?),
            CompareTarget::ModRevision => Target::ModRevision(number()?),
        };
        let op = match self.op {
            CompareOp::Equal => Operator::Equal,
            CompareOp::NotEqual => Operator::NotEqual,
            CompareOp::Less => Operator::Less,
            CompareOp::Greater => Operator::Greater,
        };
        Ok(v1::Compare {
            key: read(encoding, &self.key, at, "key")?,
            op: op.into(),
            target: Some(target),
            or_absent: self.or_absent,
        })
    }
}

/// Converts the `revision` and `at` fields of a read to their gRPC form.
fn revision_and_time(revision: Option<Decimal>, time: Option<&str>, at: &str) -> Result<(u64, u64), TxnError> {
    let unix_ms =
        time.map(crate::time::parse).transpose().map_err(|source| TxnError::Time { at: format!("{at}.at"), source })?;
    Ok((revision.unwrap_or_default().0, unix_ms.unwrap_or(0)))
}

/// Converts the `ttl_ms` and `lease` fields of a write to their gRPC form. An explicit 0 is rejected, because gRPC
/// treats it as unset and the key would never expire.
fn ttl_and_lease(ttl_ms: Option<Decimal>, lease: Option<Decimal>, at: &str) -> Result<(u64, u64), TxnError> {
    let number = |given: Option<Decimal>, field| match given {
        Some(Decimal(0)) => {
            Err(TxnError::Constant { at: format!("{at}.{field}"), expected: "greater than 0 or omitted" })
        }
        given => Ok(given.unwrap_or_default().0),
    };
    Ok((number(ttl_ms, "ttl_ms")?, number(lease, "lease")?))
}

/// Converts the `prefix`, `start` and `end` fields of an operation to a key range.
fn key_range(
    [prefix, start, end]: [&Option<String>; 3],
    encoding: Encoding,
    at: &str,
) -> Result<v1::KeyRange, TxnError> {
    if prefix.is_some() && (start.is_some() || end.is_some()) {
        return Err(TxnError::PrefixAndBounds { at: at.to_owned() });
    }
    let bound = |text: &Option<String>, field| text.as_ref().map(|text| read(encoding, text, at, field)).transpose();
    Ok(v1::KeyRange {
        start: bound(start, "start")?.unwrap_or_default(),
        end: bound(end, "end")?.unwrap_or_default(),
        prefix: bound(prefix, "prefix")?,
        key: None,
    })
}

impl Op {
    fn to_proto(&self, encoding: Encoding, at: &str) -> Result<v1::Op, TxnError> {
        use v1::op;
        let keys_of =
            |op: &KeysOp, name| key_range([&op.prefix, &op.start, &op.end], encoding, &format!("{at}.{name}"));
        let op = match self {
            Op::Put(put) => {
                let (ttl_ms, lease) = ttl_and_lease(put.ttl_ms, put.lease, &format!("{at}.put"))?;
                let on_expiry = put.on_expiry.as_ref().map(|put| put.to_proto(encoding)).transpose();
                op::Op::Put(op::Put {
                    key: read(encoding, &put.key, at, "put.key")?,
                    value: read(encoding, &put.value, at, "put.value")?,
                    ttl_ms,
                    lease,
                    on_expiry: on_expiry
                        .map_err(|source| TxnError::Text { at: format!("{at}.put.on_expiry"), source })?,
                })
            }
            Op::Get(get) => {
                let (revision, at_unix_ms) = revision_and_time(get.revision, get.at.as_deref(), &format!("{at}.get"))?;
                op::Op::Get(op::Get { key: read(encoding, &get.key, at, "get.key")?, revision, at_unix_ms })
            }
            Op::Delete(delete) => op::Op::Delete(op::Delete { key: read(encoding, &delete.key, at, "delete.key")? }),
            Op::Range(range) => {
                let at = format!("{at}.range");
                let v1::KeyRange { start, end, prefix, .. } =
                    key_range([&range.prefix, &range.start, &range.end], encoding, &at)?;
                let (revision, at_unix_ms) = revision_and_time(range.revision, range.at.as_deref(), &at)?;
                op::Op::Range(op::Range {
                    start,
                    end,
                    prefix,
                    limit: range.limit,
                    revision,
                    at_unix_ms,
                    order: range.order.unwrap_or_default().into(),
                })
            }
            Op::Count(count) => op::Op::Count(keys_of(count, "count")?),
            Op::DeleteRange(range) => op::Op::DeleteRange(keys_of(range, "delete_range")?),
            Op::Take(take) => {
                let (ttl_ms, lease) = ttl_and_lease(take.ttl_ms, take.lease, &format!("{at}.take"))?;
                op::Op::Take(op::Take {
                    prefix: read(encoding, &take.prefix, at, "take.prefix")?,
                    order: take.order.unwrap_or_default().into(),
                    to: take.to.as_ref().map(|to| read(encoding, to, at, "take.to")).transpose()?,
                    ttl_ms,
                    lease,
                    put_back: take.put_back,
                })
            }
        };
        Ok(v1::Op { op: Some(op) })
    }
}

#[cfg(test)]
#[path = "txn_tests.rs"]
mod tests;
