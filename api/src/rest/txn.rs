//! Documents of `POST /v1/txn`.

use super::kv::{OnExpiry, Order};
use super::number::{Decimal, Scalar, lenient_u64, parse_decimal};
use super::text::{Encoding, TextError};
use crate::v1;
use serde::{Deserialize, Serialize};

/// A transaction. Lists that are left out are empty.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TxnBody {
    /// All must hold for `success` to be carried out.
    #[serde(default)]
    pub compare: Vec<Compare>,
    /// Carried out when all comparisons hold.
    #[serde(default)]
    pub success: Vec<Op>,
    /// Carried out when one does not.
    #[serde(default)]
    pub failure: Vec<Op>,
}

/// A comparison of a key's state with a constant.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Compare {
    /// The key whose state is compared.
    pub key: String,
    /// What is compared.
    pub target: CompareTarget,
    /// The operator between state and constant.
    pub op: CompareOp,
    /// The constant: a byte string when `target` is `value`, else a decimal string or a number.
    pub value: Scalar,
    /// The comparison also holds if the key is absent.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub or_absent: bool,
}

/// What is compared.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CompareTarget {
    /// The value, bytewise.
    Value,
    /// Number of writes since the key was created.
    Version,
    /// Revision of its creation.
    CreateRevision,
    /// Revision of its last write.
    ModRevision,
}

/// A comparison operator: state, operator, constant.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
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
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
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
    /// Deletes the keys of a range.
    DeleteRange(KeysOp),
    /// Reads the first key with a prefix, and deletes or moves it.
    Take(TakeOp),
}

/// Fields of `put`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PutOp {
    /// The key.
    pub key: String,
    /// The value.
    pub value: String,
    /// The key ends so long after this write.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ttl_ms: Option<Decimal>,
    /// The key ends with this lease.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lease: Option<Decimal>,
    /// What is written when it ends.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub on_expiry: Option<OnExpiry>,
}

/// Fields of `get`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct GetOp {
    /// The key.
    pub key: String,
    /// Reads as of this revision.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revision: Option<Decimal>,
    /// Reads as of this time, such as `2026-12-18T10:00Z`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub at: Option<String>,
}

/// Fields of `take`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TakeOp {
    /// All keys that begin with it.
    pub prefix: String,
    /// Which key is the first.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub order: Option<Order>,
    /// Moves the key: this replaces its prefix.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub to: Option<String>,
    /// The key ends so long after this write.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ttl_ms: Option<Decimal>,
    /// The key ends with this lease.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lease: Option<Decimal>,
    /// When the moved key ends, its value is put under the old key again.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub put_back: bool,
}

/// Fields of `count` and `delete_range`: either `prefix`, or `start` and `end`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct KeysOp {
    /// All keys that begin with it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub prefix: Option<String>,
    /// First key; left out: from the beginning.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub start: Option<String>,
    /// First key beyond; left out: to the end.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub end: Option<String>,
}

/// Fields of `delete`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct KeyOp {
    /// The key.
    pub key: String,
}

/// Fields of `range`: either `prefix`, or `start` and `end`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RangeOp {
    /// All keys that begin with it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub prefix: Option<String>,
    /// First key; left out: from the beginning.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub start: Option<String>,
    /// First key beyond; left out: to the end.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub end: Option<String>,
    /// At most so many items; left out or 0: as many as a page may hold.
    #[serde(default, deserialize_with = "lenient_u64")]
    pub limit: u64,
    /// Left out: by key.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub order: Option<Order>,
    /// Reads as of this revision.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revision: Option<Decimal>,
    /// Reads as of this time, such as `2026-12-18T10:00Z`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub at: Option<String>,
}

/// An error in a transaction that is well-formed JSON. `at` is the path of the field, such as `compare[2].value`.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TxnError {
    /// A byte string that the encoding cannot read.
    #[error("{at}: {source}")]
    Text {
        /// Where.
        at: String,
        /// Why.
        source: TextError,
    },
    /// A time that is none.
    #[error("{at}: {source}")]
    Time {
        /// Where.
        at: String,
        /// Why.
        source: crate::time::NoTime,
    },
    /// A constant of the wrong kind.
    #[error("{at}: must be {expected}")]
    Constant {
        /// Where.
        at: String,
        /// What was expected.
        expected: &'static str,
    },
    /// `prefix` together with `start` or `end`.
    #[error("{at}: give either prefix, or start and end")]
    PrefixAndBounds {
        /// Where.
        at: String,
    },
}

impl TxnBody {
    /// Parses a document, also with the byte-order mark that some editors write.
    pub fn from_json(bytes: &[u8]) -> serde_json::Result<TxnBody> {
        let mark = "\u{feff}".as_bytes();
        serde_json::from_slice(bytes.strip_prefix(mark).unwrap_or(bytes))
    }

    /// Converts to the gRPC message. `idempotency_key` and `timeout_ms` are not part of the document and are left empty.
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
                        expected: "a string, as the target is the value",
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

/// `revision` and `at` of a read, as the gRPC message has them.
fn past(revision: Option<Decimal>, time: Option<&str>, at: &str) -> Result<(u64, u64), TxnError> {
    let unix_ms =
        time.map(crate::time::parse).transpose().map_err(|source| TxnError::Time { at: format!("{at}.at"), source })?;
    Ok((revision.unwrap_or_default().0, unix_ms.unwrap_or(0)))
}

/// `ttl_ms` and `lease` of a write, as the gRPC message has them. There 0 is none, and would make a key that never ends.
fn life(ttl_ms: Option<Decimal>, lease: Option<Decimal>, at: &str) -> Result<(u64, u64), TxnError> {
    let number = |given: Option<Decimal>, field| match given {
        Some(Decimal(0)) => {
            Err(TxnError::Constant { at: format!("{at}.{field}"), expected: "more than 0, or left out" })
        }
        given => Ok(given.unwrap_or_default().0),
    };
    Ok((number(ttl_ms, "ttl_ms")?, number(lease, "lease")?))
}

/// `prefix`, `start` and `end` of an operation.
fn keys([prefix, start, end]: [&Option<String>; 3], encoding: Encoding, at: &str) -> Result<v1::KeyRange, TxnError> {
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
        let keys_of = |op: &KeysOp, name| keys([&op.prefix, &op.start, &op.end], encoding, &format!("{at}.{name}"));
        let op = match self {
            Op::Put(put) => {
                let (ttl_ms, lease) = life(put.ttl_ms, put.lease, &format!("{at}.put"))?;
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
                let (revision, at_unix_ms) = past(get.revision, get.at.as_deref(), &format!("{at}.get"))?;
                op::Op::Get(op::Get { key: read(encoding, &get.key, at, "get.key")?, revision, at_unix_ms })
            }
            Op::Delete(delete) => op::Op::Delete(op::Delete { key: read(encoding, &delete.key, at, "delete.key")? }),
            Op::Range(range) => {
                let at = format!("{at}.range");
                let v1::KeyRange { start, end, prefix, .. } =
                    keys([&range.prefix, &range.start, &range.end], encoding, &at)?;
                let (revision, at_unix_ms) = past(range.revision, range.at.as_deref(), &at)?;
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
                let (ttl_ms, lease) = life(take.ttl_ms, take.lease, &format!("{at}.take"))?;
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
