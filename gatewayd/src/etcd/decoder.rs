//! Splits a request body into messages, and returns each in protobuf encoding.

use super::nested_txn::{self, DEPTH_MAX, Size};
use super::{Format, json};
use crate::grpc::PREFIX_BYTES;
use crate::grpc::decompression::{Encoding, decompress};
use crate::limits::decoding::REQUEST_LIMIT;
use crate::limits::memory::SMALL_BYTES;
use crate::rest::convert;
use crate::service::etcd::EtcdError;
use bytes::{Bytes, BytesMut};
use std::mem::take;
use tonic::Code;

/// The only method whose request has lists of messages.
pub const TXN: &str = "/etcdserverpb.KV/Txn";
/// The methods whose request has one range of keys.
const RANGES: [&str; 3] = ["/etcdserverpb.KV/Range", "/etcdserverpb.KV/DeleteRange", "/etcdserverpb.KV/RangeStream"];
/// The memory of a condition or an operation as a message, a step and a result.
const ELEMENT_BYTES: usize = 512;
/// The most conditions and operations in a transaction, which bounds its memory in storaged on every member.
const ELEMENTS_MAX: usize = 1 << 17;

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

/// Decodes the request body of one call.
pub struct Decoder {
    format: Format,
    method: &'static str,
    encoding: Option<Encoding>,
    message_bytes_max: usize,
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
        let elements_max = REQUEST_LIMIT.max;
        Decoder { format, method, encoding, message_bytes_max, elements_max, buffer, objects, element_bytes: 0 }
    }

    /// Allows as many elements in a transaction as fit in a budget for requests. One request may take three quarters of
    /// that, and each of its bytes stands for two in memory.
    pub(super) fn within_budget(self, request_bytes: usize) -> Decoder {
        let elements_max = (2 * (request_bytes / 4 * 3) / ELEMENT_BYTES).clamp(REQUEST_LIMIT.max, ELEMENTS_MAX);
        Decoder { elements_max, ..self }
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
            let mut size = Size::default();
            if self.method == TXN {
                size.add_txn(message, self.elements_max, DEPTH_MAX).ok_or(DecodeError::TooManyOperations)?;
            } else if REQUEST_LIMIT.is_exceeded_by(message) {
                return Err(DecodeError::Malformed(format!("it has more than {} elements", REQUEST_LIMIT.max)));
            } else if message.len() > SMALL_BYTES && RANGES.contains(&self.method) {
                size.add_key(message, nested_txn::KEY);
            }
            self.element_bytes = size.elements * ELEMENT_BYTES + size.key_bytes;
        }
        Ok(message)
    }

    /// Returns [`Decoder::next_message`], but parses large JSON on another thread. This is not cancellation safe.
    pub(super) async fn next_offloaded(&mut self) -> Result<Option<Bytes>, DecodeError> {
        if self.format == Format::Grpc {
            return self.next_message();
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
        let allowed = &self.buffer[..self.buffer.len().min(self.message_bytes_max)];
        match self.objects.find_end(allowed).map_err(DecodeError::Malformed)? {
            Some(end) => json::parse_request(self.method, &self.buffer.split_to(end))
                .map(|message| Some(message.into()))
                .map_err(DecodeError::Malformed),
            None if self.buffer.len() > self.message_bytes_max => Err(DecodeError::TooLarge),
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
        let flood = pb::TxnRequest { success: vec![pb::RequestOp::default(); 2_000], ..Default::default() };
        let put = pb::PutRequest { value: flood.encode_to_vec().into(), ..Default::default() };
        let is_wide = |request| nested_txn::is_wide(&txn_of(request).encode_to_vec());
        assert_eq!([Request::RequestPut(put), Request::RequestTxn(flood)].map(is_wide), [false, true]);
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
