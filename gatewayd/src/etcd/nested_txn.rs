//! Measures and decodes a transaction, which may be nested more deeply than prost allows.

use crate::limits::decoding::delimited_fields;
use bytes::{Buf, Bytes};
use mareedb_api::etcd as pb;
use pb::request_op::Request;
use prost::Message;
use prost::encoding::{self, DecodeContext, WireType, decode_key};

/// The maximum nesting depth. Each level but the last uses up one of etcd's 128 operations.
pub(super) const DEPTH_MAX: usize = 129;
/// A transaction with more conditions and operations is wide.
const INLINE_ELEMENTS_MAX: usize = 4096;
/// The field numbers of `TxnRequest`.
const COMPARE: u32 = 1;
const SUCCESS: u32 = 2;
const FAILURE: u32 = 3;
/// The field numbers of `RequestOp`.
const RANGE: u32 = 1;
const DELETE: u32 = 3;
const NESTED: u32 = 4;
/// The field number of `Compare.key`.
const COMPARED_KEY: u32 = 3;
/// The field number of the key in `RangeRequest` and `DeleteRangeRequest`.
pub(super) const KEY: u32 = 1;

/// What a request needs beyond its own bytes once it is decoded.
#[derive(Default)]
pub(super) struct Size {
    /// The number of conditions and operations.
    pub(super) elements: usize,
    /// The size of the keys that are compared, read or deleted. Their spans may copy them.
    pub(super) key_bytes: usize,
}

impl Size {
    /// Adds the key in the field `number` of an encoded message.
    pub(super) fn add_key(&mut self, message: &[u8], number: u32) {
        self.key_bytes += delimited_fields(message).filter(|it| it.0 == number).map(|it| it.1.len()).sum::<usize>();
    }

    /// Adds an encoded transaction. Returns `None` if it has over `elements_max` elements or `depth` levels. Two encoded
    /// bytes can become a large struct, so this precedes decoding.
    pub(super) fn add_txn(&mut self, txn: &[u8], elements_max: usize, depth: usize) -> Option<()> {
        let depth = depth.checked_sub(1)?;
        for (number, element) in delimited_fields(txn) {
            self.elements = Some(self.elements + 1).filter(|elements| *elements <= elements_max)?;
            if number == COMPARE {
                self.add_key(element, COMPARED_KEY);
            } else if number == SUCCESS || number == FAILURE {
                for (kind, request) in delimited_fields(element) {
                    match kind {
                        RANGE | DELETE => self.add_key(request, KEY),
                        NESTED => self.add_txn(request, elements_max, depth)?,
                        _ => {}
                    }
                }
            }
        }
        Some(())
    }
}

/// Returns whether an encoded transaction is too wide to be executed on a worker.
pub(super) fn is_wide(txn: &[u8]) -> bool {
    txn.len() / 2 > INLINE_ELEMENTS_MAX && Size::default().add_txn(txn, INLINE_ELEMENTS_MAX, DEPTH_MAX).is_none()
}

/// Decodes a transaction as prost does, but with `DEPTH_MAX` in place of its recursion limit.
///
/// # Errors
/// Returns the reason why the message is invalid.
pub fn decode(message: Bytes) -> Result<pb::TxnRequest, String> {
    let mut txn = pb::TxnRequest::default();
    merge_txn(&mut txn, message, DEPTH_MAX).map(|()| txn)
}

/// Merges fields into `message` up to the next length-delimited one with one of `numbers`, and returns that.
fn merge_until(message: &mut impl Message, rest: &mut Bytes, numbers: &[u32]) -> Result<Option<(u32, Bytes)>, String> {
    let mut merge = || {
        while rest.has_remaining() {
            let ((number, wire_type), mut contents) = (decode_key(rest)?, Bytes::new());
            if numbers.contains(&number) && wire_type == WireType::LengthDelimited {
                encoding::bytes::merge(wire_type, &mut contents, rest, DecodeContext::default())?;
                return Ok(Some((number, contents)));
            }
            message.merge_field(number, wire_type, rest, DecodeContext::default())?;
        }
        Ok(None)
    };
    merge().map_err(|error: prost::DecodeError| error.to_string())
}

fn merge_txn(txn: &mut pb::TxnRequest, mut rest: Bytes, depth: usize) -> Result<(), String> {
    let depth = depth.checked_sub(1).ok_or("the transaction is nested too deeply")?;
    while let Some((branch, mut encoded)) = merge_until(txn, &mut rest, &[SUCCESS, FAILURE])? {
        let mut op = pb::RequestOp::default();
        while let Some((_, contents)) = merge_until(&mut op, &mut encoded, &[NESTED])? {
            // In protobuf, a field that occurs twice is merged.
            let mut nested = match op.request.take() {
                Some(Request::RequestTxn(earlier)) => earlier,
                _ => pb::TxnRequest::default(),
            };
            merge_txn(&mut nested, contents, depth)?;
            op.request = Some(Request::RequestTxn(nested));
        }
        // A list has room for at least four elements, but its memory is counted by those that it has.
        if let Some(Request::RequestTxn(nested)) = &mut op.request {
            nested.compare.shrink_to_fit();
            nested.success.shrink_to_fit();
            nested.failure.shrink_to_fit();
        }
        if branch == SUCCESS { txn.success.push(op) } else { txn.failure.push(op) }
    }
    Ok(())
}
