//! The answer of `POST /v1/txn`.

use super::{Decimal, Encoding, Item, TextError};
use crate::v1;
use serde::{Deserialize, Serialize};

/// The result of a transaction.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TxnAnswer {
    /// Whether the comparisons held.
    pub succeeded: bool,
    /// Revision of its writes; the last revision when it wrote nothing.
    pub revision: Decimal,
    /// One result an operation of the list taken, in order.
    pub results: Vec<OpResult>,
}

/// The result of one operation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum OpResult {
    /// Of a put.
    Put {},
    /// Of a get.
    Get {
        /// Null when the key is absent.
        item: Option<Item>,
    },
    /// Of a delete.
    Delete {
        /// Whether the key was there.
        deleted: bool,
    },
    /// Of a range.
    Range {
        /// Items in key order.
        items: Vec<Item>,
        /// Whether the limit cut the answer.
        more: bool,
    },
    /// Of a count.
    Count {
        /// How many keys there are.
        count: u64,
    },
    /// Of the deletion of a range.
    DeleteRange {
        /// How many keys were deleted.
        deleted: u64,
    },
    /// Of a take.
    Take {
        /// The key as it was; null when there was none.
        item: Option<Item>,
        /// The key that it has now; null unless it was moved.
        moved_to: Option<String>,
    },
}

impl TxnAnswer {
    /// Converts the gRPC message; keys and values are written in `encoding`.
    pub fn from_proto(answer: &v1::TxnResponse, encoding: Encoding) -> Result<Self, TextError> {
        Ok(TxnAnswer {
            succeeded: answer.succeeded,
            revision: Decimal(answer.revision),
            results: answer
                .results
                .iter()
                // Results of operations that this version does not know are left out.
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
            Kind::Get(get) => OpResult::Get { item: Item::of(get.item.as_ref(), encoding)? },
            Kind::Delete(delete) => OpResult::Delete { deleted: delete.deleted },
            Kind::Range(range) => OpResult::Range { items: Item::all(&range.items, encoding)?, more: range.more },
            Kind::Count(count) => OpResult::Count { count: count.count },
            Kind::DeleteRange(range) => OpResult::DeleteRange { deleted: range.deleted },
            Kind::Take(take) => OpResult::Take {
                item: Item::of(take.item.as_ref(), encoding)?,
                moved_to: take.moved_to.as_ref().map(|key| encoding.write(key)).transpose()?,
            },
        })
    }
}
