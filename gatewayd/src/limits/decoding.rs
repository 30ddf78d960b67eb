//! Counts the elements of a message before decoding it. Two encoded bytes can expand to a 200-byte struct, so a size
//! limit alone does not bound memory.

use bytes::{Buf, Bytes};
use mareedb_api::ApiError;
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
}

/// The limit for client requests. It exceeds the three lists of the largest transaction, whose items contain no lists.
pub(crate) const REQUEST_LIMIT: ElementLimit = ElementLimit { max: 16_384, depth: 0 };
/// The element limit for JSON requests, in which every field counts.
pub(crate) const JSON_REQUEST_LIMIT: usize = 200_000;

fn too_many(max: usize) -> ApiError {
    ApiError::bad_request(format!("the request has more than {max} elements: one of its lists is too long"))
        .with_remedy("Split it into smaller requests.")
}

/// Counts length-delimited fields, recursing into each one because it could be a message.
fn count(mut bytes: &[u8], depth: u32) -> usize {
    let mut elements = 0;
    while let Ok((tag, wire_type)) = decode_key(&mut bytes) {
        if wire_type != WireType::LengthDelimited {
            match skip_field(wire_type, tag, &mut bytes, DecodeContext::default()) {
                Ok(()) => continue,
                Err(_) => break,
            }
        }
        let length = decode_varint(&mut bytes).ok().and_then(|length| usize::try_from(length).ok());
        let Some((element, rest)) = length.and_then(|length| bytes.split_at_checked(length)) else { break };
        elements += 1 + depth.checked_sub(1).map_or(0, |depth| count(element, depth));
        bytes = rest;
    }
    elements
}

impl ElementLimit {
    /// Decodes a message, or rejects it if it exceeds this limit.
    pub(crate) fn decode<M: Message + Default>(self, bytes: Bytes) -> Result<M, ApiError> {
        if bytes.len() / 2 > self.max && count(&bytes, self.depth) > self.max {
            return Err(too_many(self.max));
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
    if elements > max { Err(too_many(max)) } else { Ok(()) }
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
    fn the_contents_of_json_strings_are_not_counted() {
        assert!(check_json(br#"{"a": "\",,,[[[{{{\\", "b": 1}"#, 2).is_ok());
        assert!(check_json(br#"{"a": "\\", "b": [1]}"#, 2).is_err());
    }
}
