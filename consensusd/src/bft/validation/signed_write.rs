//! Verifies a client's signature of a write. The signed text is defined in `mareedb_trust`, which clients use for
//! signing.

use mareedb_ipc::wire::RandomId;
use mareedb_ipc::wire::stable::command::{ClientSignature, CompareOp, CompareTarget, Op, Txn};
use mareedb_ipc::wire::stable::expiry::KeyLifetime;
use mareedb_trust::signed_write::{Branch, Operand, Operator, SignedText};

/// Returns the text that a client signs for this write, or `None` if the format cannot express the transaction.
pub(crate) fn text(cluster: RandomId, idempotency_key: &str, txn: &Txn, expires_unix_ms: u64) -> Option<SignedText> {
    let mut text = SignedText::new(&cluster.to_string(), idempotency_key, expires_unix_ms);
    for compare in &txn.compare {
        let operator = match compare.op {
            CompareOp::Equal => Operator::Equal,
            CompareOp::NotEqual => Operator::NotEqual,
            CompareOp::Less => Operator::Less,
            CompareOp::Greater => Operator::Greater,
            _ => return None,
        };
        let operand = match &compare.target {
            CompareTarget::Value(value) => Operand::Value(value),
            CompareTarget::Version(number) => Operand::Version(*number),
            CompareTarget::CreateRevision(number) => Operand::CreateRevision(*number),
            CompareTarget::ModRevision(number) => Operand::ModRevision(*number),
        };
        text.compare(&compare.key, operator, operand);
    }
    for (branch, ops) in [(Branch::Success, &txn.success), (Branch::Failure, &txn.failure)] {
        for op in ops {
            match op {
                Op::Put { key, value } => text.put(branch, key, value),
                Op::Delete { key } => text.delete(branch, key),
                Op::Get { key } => text.get(branch, key),
                Op::Range { start, end, limit } => text.range(branch, start, end, *limit),
                Op::PutExpiring { key, value, lifetime: KeyLifetime::Ttl(ttl_ms), on_expiry: None } => {
                    text.put(branch, key, value);
                    text.ttl(branch, *ttl_ms);
                }
                _ => return None,
            }
        }
    }
    Some(text)
}

pub(crate) fn is_signed(cluster: RandomId, idempotency_key: &str, txn: &Txn, signature: &ClientSignature) -> bool {
    let text = text(cluster, idempotency_key, txn, signature.expires_unix_ms);
    text.is_some_and(|text| text.is_signed_by(&signature.public_key, &signature.signature))
}
