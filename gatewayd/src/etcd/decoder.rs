//! Splits a request body into messages, and returns each in protobuf encoding.

use super::nested_txn::{self, DEPTH_MAX, Size};
use super::{Format, json};
use crate::grpc::PREFIX_BYTES;
use crate::grpc::decompression::{Encoding, decompress};
use crate::limits::decoding::REQUEST_LIMIT;
use crate::limits::memory::{ELEMENT_BYTES, SMALL_BYTES};
use crate::limits::offloading::offload;
use crate::rest::convert;
use crate::service::etcd::EtcdError;
use bytes::{Bytes, BytesMut};
use std::mem::take;
use tonic::Code;

/// The only method whose request has lists of messages.
pub const TXN: &str = "/etcdserverpb.KV/Txn";
/// The methods whose request has one range of keys.
const RANGES: [&str; 3] = ["/etcdserverpb.KV/Range", "/etcdserverpb.KV/DeleteRange", "/etcdserverpb.KV/RangeStream"];
/// The JSON that a transaction may have for each element that it may have. Field names make it several times as large
/// as its message.
const JSON_ELEMENT_BYTES: usize = 64;

/// The reason why a request was not decoded.
#[derive(Debug, PartialEq, Eq)]
pub enum DecodeError {
    /// A message exceeds the size limit.
    TooLarge,
    /// A transaction has too many elements, or is nested too deeply.
    TooManyOperations,
    /// The bytes are not a valid message, for the given reason.
    Malformed(String),
}

impl From<DecodeError> for EtcdError {
    fn from(error: DecodeError) -> EtcdError {
        match error {
            DecodeError::TooLarge => EtcdError::MessageTooLarge,
            DecodeError::TooManyOperations => EtcdError::TooManyOperations,
            DecodeError::Malformed(reason) => {
                EtcdError::Other(Code::InvalidArgument, format!("invalid request: {reason}"))
            }
        }
    }
}

/// Returns the memory that a message needs beyond its own bytes once it is decoded.
fn measure(method: &str, message: &[u8], elements_max: usize) -> Result<usize, DecodeError> {
    let mut size = Size::default();
    if method == TXN {
        size.add_txn(message, elements_max, DEPTH_MAX).ok_or(DecodeError::TooManyOperations)?;
    } else if REQUEST_LIMIT.is_exceeded_by(message) {
        return Err(DecodeError::Malformed(format!("it has more than {} elements", REQUEST_LIMIT.max)));
    } else if message.len() > SMALL_BYTES && RANGES.contains(&method) {
        size.add_key(message, nested_txn::KEY);
    }
    Ok(size.elements * ELEMENT_BYTES + size.key_bytes)
}

/// Decodes the request body of one call.
pub struct Decoder {
    format: Format,
    method: &'static str,
    encoding: Option<Encoding>,
    message_bytes_max: usize,
    /// The maximum size of a message before it is converted from JSON.
    encoded_bytes_max: usize,
    elements_max: usize,
    buffer: BytesMut,
    objects: json::ObjectScanner,
    /// The memory that the last message needs beyond its own bytes.
    element_bytes: usize,
}

impl Decoder {
    /// Creates a decoder for the requests of `method`, which must be one of [`json::methods`].
    pub fn new(format: Format, method: &'static str, encoding: Option<Encoding>, message_bytes_max: usize) -> Decoder {
        let (buffer, objects) = Default::default();
        let (encoded_bytes_max, elements_max, element_bytes) = (message_bytes_max, REQUEST_LIMIT.max, 0);
        Decoder {
            format,
            method,
            encoding,
            message_bytes_max,
            encoded_bytes_max,
            elements_max,
            buffer,
            objects,
            element_bytes,
        }
    }

    /// Raises the limit on the conditions and operations of a transaction.
    pub(super) fn with_elements_max(mut self, elements_max: usize) -> Decoder {
        self.elements_max = self.elements_max.max(elements_max);
        if self.format == Format::Json && self.method == TXN {
            self.encoded_bytes_max = self.encoded_bytes_max.max(self.elements_max * JSON_ELEMENT_BYTES);
        }
        self
    }

    /// Returns the maximum size of a message in the body.
    pub(super) fn encoded_bytes_max(&self) -> usize {
        self.encoded_bytes_max
    }

    /// Appends a part of the body.
    pub fn push(&mut self, data: &[u8]) {
        self.buffer.extend_from_slice(data);
    }

    /// Returns the number of bytes that have not been decoded yet.
    pub(super) fn buffered_bytes(&self) -> usize {
        self.buffer.len()
    }

    /// Returns the size of the incomplete gRPC message with its prefix, if that has arrived.
    pub(super) fn announced_bytes(&self) -> Option<usize> {
        let [_, length @ ..] = self.buffer.first_chunk::<PREFIX_BYTES>().filter(|_| self.format == Format::Grpc)?;
        Some(PREFIX_BYTES + u32::from_be_bytes(*length) as usize)
    }

    /// Allocates the buffer for an incomplete message of `bytes` at once, because growing could double it.
    pub(super) fn expect(&mut self, bytes: usize) {
        self.buffer.reserve(bytes.saturating_sub(self.buffer.len()));
    }

    /// Returns the memory that the elements of the last message need once they are decoded.
    pub(super) fn element_bytes(&self) -> usize {
        self.element_bytes
    }

    /// Frees the memory of the messages that have been decoded.
    pub(super) fn shrink(&mut self) {
        self.buffer = BytesMut::from(&self.buffer[..]);
    }

    /// Returns the next message, or `None` if it is not complete yet.
    pub fn next_message(&mut self) -> Result<Option<Bytes>, DecodeError> {
        let message = match self.format {
            Format::Grpc => self.next_grpc()?,
            Format::Json => self.next_json()?,
        };
        if let Some(message) = &message {
            self.element_bytes = measure(self.method, message, self.elements_max)?;
        }
        Ok(message)
    }

    /// Returns [`Decoder::next_message`], but parses large JSON and measures a wide transaction on another thread. This
    /// is not cancellation safe.
    pub(super) async fn next_offloaded(&mut self) -> Result<Option<Bytes>, DecodeError> {
        if self.format == Format::Grpc {
            let Some(message) = self.next_grpc()? else { return Ok(None) };
            let (method, elements_max) = (self.method, self.elements_max);
            self.element_bytes = if method == TXN && nested_txn::is_wide(&message) {
                let message = message.clone();
                Box::pin(offload(move || measure(method, &message, elements_max))).await?
            } else {
                measure(method, &message, elements_max)?
            };
            return Ok(Some(message));
        }
        let mut moved = Decoder { buffer: take(&mut self.buffer), objects: take(&mut self.objects), ..*self };
        let message;
        (message, *self) = Box::pin(convert(moved.buffered_bytes(), move || (moved.next_message(), moved))).await;
        message
    }

    /// Checks that the body has not ended inside a message.
    pub fn finish(&self) -> Result<(), DecodeError> {
        if self.buffer.is_empty() || (self.format == Format::Json && self.buffer.trim_ascii().is_empty()) {
            return Ok(());
        }
        Err(DecodeError::Malformed("the body ends inside a message".into()))
    }

    fn next_grpc(&mut self) -> Result<Option<Bytes>, DecodeError> {
        let Some(&[flag, ref length @ ..]) = self.buffer.first_chunk::<PREFIX_BYTES>() else { return Ok(None) };
        let length = u32::from_be_bytes(*length) as usize;
        if length > self.message_bytes_max {
            return Err(DecodeError::TooLarge);
        }
        if self.buffer.len() < PREFIX_BYTES + length {
            return Ok(None);
        }
        let message = self.buffer.split_to(PREFIX_BYTES + length).freeze().slice(PREFIX_BYTES..);
        match (flag, self.encoding) {
            (0, _) => Ok(Some(message)),
            (1, Some(encoding)) => decompress(encoding, &message, self.message_bytes_max)
                .map(|plain| Some(plain.into()))
                .map_err(|error| DecodeError::Malformed(error.message)),
            _ => Err(DecodeError::Malformed("a compressed message needs the grpc-encoding gzip or deflate".into())),
        }
    }

    fn next_json(&mut self) -> Result<Option<Bytes>, DecodeError> {
        let bytes_max = self.encoded_bytes_max;
        let allowed = &self.buffer[..self.buffer.len().min(bytes_max)];
        match self.objects.find_end(allowed).map_err(DecodeError::Malformed)? {
            Some(end) => match json::parse_request(self.method, &self.buffer.split_to(end)) {
                Ok(message) if message.len() > self.message_bytes_max => Err(DecodeError::TooLarge),
                Ok(message) => Ok(Some(message.into())),
                Err(reason) => Err(DecodeError::Malformed(reason)),
            },
            None if self.buffer.len() > bytes_max => Err(DecodeError::TooLarge),
            None => Ok(None),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use mareedb_api::etcd as pb;
    use pb::request_op::Request;
    use prost::Message;

    fn txn_of(request: Request) -> pb::TxnRequest {
        pb::TxnRequest { failure: vec![pb::RequestOp { request: Some(request) }], ..Default::default() }
    }

    fn check(txn: &pb::TxnRequest) -> Result<(), DecodeError> {
        let (mut decoder, mut body) = (Decoder::new(Format::Grpc, TXN, None, 1 << 20), Vec::new());
        crate::grpc::append_message(txn, &mut body);
        decoder.push(&body);
        assert_eq!(nested_txn::decode(decoder.next_message()?.unwrap()).as_ref(), Ok(txn));
        Ok(())
    }

    #[test]
    fn nested_operations_are_counted_but_values_that_resemble_them_are_not() {
        let flood = pb::TxnRequest { success: vec![pb::RequestOp::default(); REQUEST_LIMIT.max], ..Default::default() };
        let put = pb::PutRequest { value: flood.encode_to_vec().into(), ..Default::default() };
        assert_eq!(check(&flood), Ok(()));
        assert_eq!(check(&txn_of(Request::RequestPut(put))), Ok(()));
        assert_eq!(check(&txn_of(Request::RequestTxn(flood))), Err(DecodeError::TooManyOperations));
    }

    #[test]
    fn the_elements_of_other_requests_are_counted_too() {
        for (count, is_accepted) in [(REQUEST_LIMIT.max, true), (REQUEST_LIMIT.max + 1, false)] {
            let mut decoder = Decoder::new(Format::Grpc, "/etcdserverpb.Cluster/MemberAdd", None, 1 << 20);
            // Each pair of bytes is an empty URL.
            decoder.push(&[0]);
            decoder.push(&u32::try_from(2 * count).unwrap().to_be_bytes());
            decoder.push(&[0x0a_u8, 0].repeat(count));
            assert_eq!(decoder.next_message().is_ok(), is_accepted);
        }
    }

    #[test]
    fn a_transaction_is_wide_because_of_its_operations_and_not_its_values() {
        let flood = pb::TxnRequest { success: vec![pb::RequestOp::default(); 5_000], ..Default::default() };
        let put = pb::PutRequest { value: flood.encode_to_vec().into(), ..Default::default() };
        let is_wide = |request| nested_txn::is_wide(&txn_of(request).encode_to_vec());
        assert_eq!([Request::RequestPut(put), Request::RequestTxn(flood)].map(is_wide), [false, true]);
    }

    #[test]
    fn the_json_of_a_transaction_may_grow_with_its_elements() {
        let decode = |elements_max, operations| {
            let mut decoder = Decoder::new(Format::Json, TXN, None, 1 << 20).with_elements_max(elements_max);
            let operations = vec![r#"{"request_txn": {}}"#; operations].join(",");
            decoder.push(format!(r#"{{"success":[{operations}]}}"#).as_bytes());
            decoder.next_message().map(|message| message.unwrap().len())
        };
        assert_eq!(decode(100_000, 100_000), Ok(400_000));
        assert_eq!(decode(100_000, 100_001), Err(DecodeError::TooManyOperations));
        assert_eq!(decode(20_000, 100_000), Err(DecodeError::TooLarge));
    }

    #[test]
    fn the_nesting_depth_is_limited() {
        let nested = |depth| (1..depth).fold(pb::TxnRequest::default(), |inner, _| txn_of(Request::RequestTxn(inner)));
        assert_eq!(check(&nested(DEPTH_MAX)), Ok(()));
        assert_eq!(check(&nested(DEPTH_MAX + 1)), Err(DecodeError::TooManyOperations));
        assert!(nested_txn::decode(nested(DEPTH_MAX + 1).encode_to_vec().into()).is_err());
    }

    /// Large JSON is converted on threads that have the default stack of 2 MiB.
    #[test]
    fn the_deepest_json_is_converted_within_half_of_a_stack() {
        let parse = |json: String| {
            let mut decoder = Decoder::new(Format::Json, TXN, None, 4 << 20);
            decoder.push(json.as_bytes());
            decoder.next_message().map(drop)
        };
        let nested = |open: &str, close: &str, depth| format!("{}{{}}{}", open.repeat(depth), close.repeat(depth));
        let convert = move || {
            let txn = |depth: usize| parse(nested(r#"{"success":[{"request_txn":"#, "}]}", depth - 1));
            assert_eq!([DEPTH_MAX, DEPTH_MAX + 1].map(txn), [Ok(()), Err(DecodeError::TooManyOperations)]);
            assert_eq!(parse(nested(r#"{"a":"#, "}", 399)), Ok(()));
            for json in [nested(r#"{"a":"#, "}", 400), format!(r#"{{"a":{}}}"#, nested("[", "]", 50_000))] {
                assert!(matches!(parse(json), Err(DecodeError::Malformed(reason)) if reason.contains("nested")));
            }
            let wrap = |inner, _| {
                let response = Some(pb::response_op::Response::ResponseTxn(inner));
                pb::TxnResponse { responses: vec![pb::ResponseOp { response }], ..Default::default() }
            };
            let response = (1..DEPTH_MAX).fold(pb::TxnResponse::default(), wrap);
            json::print_response(TXN, &response.encode_to_vec(), &mut Vec::new());
        };
        std::thread::Builder::new().stack_size(1 << 20).spawn(convert).unwrap().join().unwrap();
    }

    #[test]
    fn an_oversized_message_is_rejected_before_it_is_complete() {
        for (format, start) in [(Format::Grpc, &b"\0\0\0\0\x09"[..]), (Format::Json, br#"{"compare""#)] {
            let mut decoder = Decoder::new(format, TXN, None, 8);
            decoder.push(start);
            assert_eq!(decoder.next_message(), Err(DecodeError::TooLarge));
        }
    }
}
