//! Converts history calls to transactions, and transaction results to history outcomes.

use super::request::WriteResult;
use bytes::Bytes;
use mareedb_history::{Call, Outcome, Response};
use mareedb_ipc::wire::stable::command::{Compare, CompareOp, CompareTarget, Op, OpResult, Txn};

/// Builds the transaction for a single-key write.
pub(super) fn txn_of(call: &Call) -> Txn {
    let bytes = |text: &str| Bytes::copy_from_slice(text.as_bytes());
    match call {
        Call::Put { key, value } => {
            Txn { success: vec![Op::Put { key: bytes(key), value: bytes(value) }], ..Txn::default() }
        }
        Call::Delete { key } => Txn { success: vec![Op::Delete { key: bytes(key) }], ..Txn::default() },
        Call::CompareAndSwap { key, expected, new } => Txn {
            compare: vec![Compare {
                key: bytes(key),
                target: match expected {
                    Some(value) => CompareTarget::Value(bytes(value)),
                    None => CompareTarget::Version(0),
                },
                op: CompareOp::Equal,
            }],
            success: vec![Op::Put { key: bytes(key), value: bytes(new) }],
            failure: Vec::new(),
        },
        other => unreachable!("{other:?} is not a single-key write"),
    }
}

/// Converts the result of a single-key write to its outcome.
pub(super) fn outcome_of(call: &Call, result: WriteResult) -> Outcome {
    let result = match result {
        WriteResult::Done(result) => result,
        WriteResult::Rejected(reason) => return Outcome::Failed(reason),
        WriteResult::Unknown(reason) => return Outcome::Unknown(reason),
    };
    let revision = Some(result.revision.0);
    Outcome::Ok(match call {
        Call::Delete { .. } => {
            Response::Deleted { deleted: matches!(result.results[..], [OpResult::Delete { deleted: true }]), revision }
        }
        Call::CompareAndSwap { .. } => Response::Swapped { succeeded: result.succeeded, revision },
        _ => Response::Written { revision },
    })
}
