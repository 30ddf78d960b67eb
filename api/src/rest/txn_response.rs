//! The response of `POST /v1/txn`.

use super::schema;
use super::{Decimal, Encoding, Item, TextError};
use crate::v1;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The result of a transaction.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct TxnAnswer {
    /// Whether the comparisons held.
    pub succeeded: bool,
    /// Revision of the transaction's writes, or the latest revision if it wrote nothing.
    #[schemars(with = "schema::Revision")]
    pub revision: Decimal,
    /// One result per executed operation, in order.
    pub results: Vec<OpResult>,
}

/// The result of one operation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum OpResult {
    /// The result of a put.
    Put {},
    /// The result of a get.
    Get {
        /// The item; null if the key does not exist.
        item: Option<Item>,
    },
    /// The result of a delete.
    Delete {
        /// Whether the key existed.
        deleted: bool,
    },
    /// The result of a range read.
    Range {
        /// Items in key order.
        items: Vec<Item>,
        /// Whether the limit truncated the result.
        more: bool,
    },
    /// The result of a count.
    Count {
        /// Number of keys in the range.
        count: u64,
    },
    /// The result of a range deletion.
    DeleteRange {
        /// Number of keys deleted.
        deleted: u64,
    },
    /// The result of a take.
    Take {
        /// The item before it was taken; null if no key matched.
        item: Option<Item>,
        /// The new key; null unless the item was moved.
        #[schemars(with = "Option<schema::Bytes>")]
        moved_to: Option<String>,
    },
}

impl TxnAnswer {
    /// Converts the gRPC message; keys and values are written in `encoding`.
    pub fn from_proto(response: &v1::TxnResponse, encoding: Encoding) -> Result<Self, TextError> {
        Ok(TxnAnswer {
            succeeded: response.succeeded,
            revision: Decimal(response.revision),
            results: response
                .results
                .iter()
                // Skip the results of operations that this version does not know.
                .filter_map(|result| result.result.as_ref())
                .map(|result| OpResult::from_proto(result, encoding))
                .collect::<Result<_, _>>()?,
        })
    }
}

impl OpResult {
    fn from_proto(result: &v1::op_result::Result, encoding: Encoding) -> Result<OpResult, TextError> {
        use v1::op_result::Result as Kind;
        Ok(match result {
            Kind::Put(_) => OpResult::Put {},
            Kind::Get(get) => OpResult::Get { item: Item::from_optional(get.item.as_ref(), encoding)? },
            Kind::Delete(delete) => OpResult::Delete { deleted: delete.deleted },
            Kind::Range(range) => {
                OpResult::Range { items: Item::from_slice(&range.items, encoding)?, more: range.more }
            }
            Kind::Count(count) => OpResult::Count { count: count.count },
            Kind::DeleteRange(range) => OpResult::DeleteRange { deleted: range.deleted },
            Kind::Take(take) => OpResult::Take {
                item: Item::from_optional(take.item.as_ref(), encoding)?,
                moved_to: take.moved_to.as_ref().map(|key| encoding.write(key)).transpose()?,
            },
        })
    }
}
