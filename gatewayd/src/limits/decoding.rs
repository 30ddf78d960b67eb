//! Counts the elements of a message before decoding it. Two encoded bytes can expand to a 200-byte struct, so a size
//! limit alone does not bound memory.

use bytes::{Buf, Bytes};
use mareedb_api::{ApiError, ErrorCode};
use prost::Message;
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};
use std::marker::PhantomData;
use tonic::Status;
use tonic::codec::{Codec, DecodeBuf, Decoder};
use tonic_prost::ProstEncoder;

/// A limit on the number of nested messages, strings and lists in a protobuf message, counted down to `depth`.
#[derive(Clone, Copy)]
pub(crate) struct ElementLimit {
    pub(crate) max: usize,
    pub(crate) depth: u32,
    /// The error for a message that exceeds the limit.
    pub(crate) code: ErrorCode,
}

/// The limit for client requests. It exceeds the three lists of the largest transaction, whose items contain no lists.
pub(crate) const REQUEST_LIMIT: ElementLimit = ElementLimit { max: 16_384, depth: 0, code: ErrorCode::BadRequest };
/// The limit for the requests of a backup or restore, which any page of a backup meets. It counts keys and values, but
/// does not look into them. After this error, clients halve their batches.
pub(crate) const BACKUP_LIMIT: ElementLimit = ElementLimit { max: 128 << 10, depth: 2, code: ErrorCode::ValueTooLarge };
/// The limit for a change of users and roles. It exceeds what the largest policy can contain.
pub(crate) const POLICY_LIMIT: ElementLimit =
    ElementLimit { max: JSON_REQUEST_LIMIT, depth: 4, code: ErrorCode::BadRequest };
/// The element limit for JSON requests, in which every field counts.
pub(crate) const JSON_REQUEST_LIMIT: usize = 200_000;

fn too_many(code: ErrorCode, max: usize) -> ApiError {
    ApiError::new(code, format!("the request has more than {max} elements: one of its lists is too long"))
        .with_remedy("Split it into smaller requests.")
}

/// The value of a field in an encoded message.
#[derive(Clone, Copy)]
pub(crate) enum FieldValue<'a> {
    Varint(u64),
    Delimited(&'a [u8]),
}

/// Iterates over the field numbers and values of an encoded message, up to the first malformed field. Fields of other
/// wire types are skipped.
pub(crate) fn fields(mut bytes: &[u8]) -> impl Iterator<Item = (u32, FieldValue<'_>)> {
    std::iter::from_fn(move || {
        loop {
            let (number, wire_type) = (!bytes.is_empty()).then(|| decode_key(&mut bytes))?.ok()?;
            match wire_type {
                WireType::Varint => return Some((number, FieldValue::Varint(decode_varint(&mut bytes).ok()?))),
                WireType::LengthDelimited => {
                    let length = usize::try_from(decode_varint(&mut bytes).ok()?).ok()?;
                    return Some((number, FieldValue::Delimited(bytes.split_off(..length)?)));
                }
                _ => skip_field(wire_type, number, &mut bytes, DecodeContext::default()).ok()?,
            }
        }
    })
}

/// Iterates over the numbers and contents of the length-delimited fields of an encoded message.
pub(crate) fn delimited_fields(bytes: &[u8]) -> impl Iterator<Item = (u32, &[u8])> {
    fields(bytes).filter_map(|(number, value)| match value {
        FieldValue::Delimited(contents) => Some((number, contents)),
        FieldValue::Varint(_) => None,
    })
}

/// Counts length-delimited fields, recursing into each one because it could be a message.
fn count(bytes: &[u8], depth: u32) -> usize {
    delimited_fields(bytes).map(|(_, element)| 1 + depth.checked_sub(1).map_or(0, |depth| count(element, depth))).sum()
}

impl ElementLimit {
    /// Returns whether an encoded message has too many elements.
    pub(crate) fn is_exceeded_by(self, bytes: &[u8]) -> bool {
        bytes.len() / 2 > self.max && count(bytes, self.depth) > self.max
    }

    /// Decodes a message, or rejects it if it exceeds this limit.
    pub(crate) fn decode<M: Message + Default>(self, bytes: Bytes) -> Result<M, ApiError> {
        if self.is_exceeded_by(&bytes) {
            return Err(too_many(self.code, self.max));
        }
        M::decode(bytes).map_err(|error| ApiError::bad_request(error.to_string()))
    }
}

/// Checks that a JSON document has at most `max` objects, arrays and items in total.
pub(crate) fn check_json(json: &[u8], max: usize) -> Result<(), ApiError> {
    let (mut elements, mut in_string, mut bytes) = (0, false, json.iter());
    while let Some(byte) = bytes.next().filter(|_| json.len() > max) {
        match byte {
            b'"' => in_string = !in_string,
            b'\\' => drop(bytes.next()),
            b'{' | b'[' | b',' if !in_string => elements += 1,
            _ => {}
        }
    }
    if elements > max { Err(too_many(ErrorCode::BadRequest, max)) } else { Ok(()) }
}

/// A gRPC codec that encodes `E` and decodes `D` subject to an element limit.
pub(crate) struct LimitedCodec<E, D>(ElementLimit, PhantomData<fn(E) -> D>);

impl<E, D> LimitedCodec<E, D> {
    pub(crate) fn new(limit: ElementLimit) -> Self {
        LimitedCodec(limit, PhantomData)
    }
}

impl<E: Message + 'static, D: Message + Default + 'static> Codec for LimitedCodec<E, D> {
    type Encode = E;
    type Decode = D;
    type Encoder = ProstEncoder<E>;
    type Decoder = Self;

    fn encoder(&mut self) -> ProstEncoder<E> {
        ProstEncoder::new(tonic::codec::BufferSettings::default())
    }

    fn decoder(&mut self) -> Self {
        LimitedCodec::new(self.0)
    }
}

impl<E, D: Message + Default> Decoder for LimitedCodec<E, D> {
    type Item = D;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<D>, Status> {
        Ok(Some(self.0.decode(buffer.copy_to_bytes(buffer.remaining()))?))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use mareedb_api::v1;

    #[test]
    fn bft_14_empty_messages_count_wherever_they_are() {
        let steps = vec![v1::PartStep::default(); 100];
        let stats = v1::VitalsResponse {
            at_unix_ms: 7,
            samples: vec![v1::Sample::default(); 1_000],
            slow: vec![v1::SlowPart { steps, took_us: 1, ..v1::SlowPart::default() }; 10],
            ..v1::VitalsResponse::default()
        };
        assert_eq!([0, 6].map(|depth| count(&stats.encode_to_vec(), depth)), [1_010, 2_010]);
    }

    #[test]
    fn the_largest_transaction_is_decoded_and_a_flood_of_empty_operations_is_not() {
        let decodes = |number| {
            let (compare, ops) = (vec![v1::Compare::default(); number], vec![v1::Op::default(); number]);
            let txn = v1::TxnRequest { compare, success: ops.clone(), failure: ops, ..v1::TxnRequest::default() };
            REQUEST_LIMIT.decode::<v1::TxnRequest>(txn.encode_to_vec().into()).is_ok()
        };
        assert_eq!([4_096, 6_000].map(decodes), [true, false]);
    }

    #[test]
    fn the_longest_page_of_a_backup_is_decoded_whatever_its_values_contain() {
        // This value is a valid message with eight fields.
        let value = Bytes::from([0x0a_u8, 0].repeat(8));
        let on_expiry = Some(v1::OnExpiry::default());
        let item = v1::Item { key: "k".into(), value, by: "u".into(), on_expiry, ..v1::Item::default() };
        let record = v1::BackupRecord { record: Some(v1::backup_record::Record::Item(item)), left_ms: 1 };
        let step = v1::RestoreRequest { records: vec![record; 16 << 10], ..v1::RestoreRequest::default() };
        assert!(BACKUP_LIMIT.decode::<v1::RestoreRequest>(step.encode_to_vec().into()).is_ok());
    }

    #[test]
    fn the_contents_of_json_strings_are_not_counted() {
        assert!(check_json(br#"{"a": "\",,,[[[{{{\\", "b": 1}"#, 2).is_ok());
        assert!(check_json(br#"{"a": "\\", "b": [1]}"#, 2).is_err());
    }
}
