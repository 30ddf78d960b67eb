//! Decodes and executes fast-path calls.

use super::headers::{Head, Method};
use crate::auth::Caller;
use crate::grpc::PREFIX_BYTES;
use crate::pipeline::{Operation, deadline, operation};
use crate::service::kv::KvService;
use bytes::{Buf, Bytes, BytesMut};
use mareedb_api::{ApiError, v1};
use prost::Message;
use std::sync::Arc;

/// The response message of a fast-path call.
#[derive(Debug)]
pub enum KvResponse {
    Put(v1::PutResponse),
    Get(v1::GetResponse),
    Delete(v1::DeleteResponse),
    Txn(v1::TxnResponse),
}

impl KvResponse {
    pub fn method(&self) -> Method {
        match self {
            KvResponse::Put(_) => Method::Put,
            KvResponse::Get(_) => Method::Get,
            KvResponse::Delete(_) => Method::Delete,
            KvResponse::Txn(_) => Method::Txn,
        }
    }

    pub fn len(&self) -> usize {
        match self {
            KvResponse::Put(response) => response.encoded_len(),
            KvResponse::Get(response) => response.encoded_len(),
            KvResponse::Delete(response) => response.encoded_len(),
            KvResponse::Txn(response) => response.encoded_len(),
        }
    }

    pub fn encode(&self, out: &mut BytesMut) {
        let encoded = match self {
            KvResponse::Put(response) => response.encode(out),
            KvResponse::Get(response) => response.encode(out),
            KvResponse::Delete(response) => response.encode(out),
            KvResponse::Txn(response) => response.encode(out),
        };
        encoded.expect("the buffer grows on demand");
    }
}

impl Method {
    /// Returns the method's operation. Its service must authorize it, because the fast path does not.
    pub(super) fn operation(self) -> &'static Operation {
        match self {
            Method::Put => &operation::PUT,
            Method::Get => &operation::GET,
            Method::Delete => &operation::DELETE,
            Method::Txn => &operation::TXN,
        }
    }
}

/// Executes a call, given its complete body, and records it in the metrics.
pub async fn execute(kv: Arc<KvService>, caller: Caller, head: Head, mut body: Bytes) -> Result<KvResponse, ApiError> {
    let next_message = |body: &mut Bytes| {
        take_message(body, kv.router.body_bytes_max()).map_err(|error| match error {
            MessageError::TooLarge => kv.router.too_large("message"),
            MessageError::Malformed(error) => error,
        })
    };
    let code = |error: &ApiError| error.code.as_str();
    let label = head.method.operation().label();
    macro_rules! carry_out {
        ($request:ty, $answer:path, $call:ident) => {{
            let mut request: $request = crate::limits::decoding::REQUEST_LIMIT.decode(next_message(&mut body)?)?;
            // Like tonic, this ignores further messages only if they are valid.
            while !body.is_empty() {
                let _: $request = crate::limits::decoding::REQUEST_LIMIT.decode(next_message(&mut body)?)?;
            }
            deadline::fill_timeout(&kv.router, head.timeout_ms, &mut request.timeout_ms);
            let response = kv.router.metrics.measure(label, kv.$call(&caller, request), code).await;
            response.map($answer)
        }};
    }
    match head.method {
        Method::Put => carry_out!(v1::PutRequest, KvResponse::Put, put),
        Method::Get => carry_out!(v1::GetRequest, KvResponse::Get, get),
        Method::Delete => carry_out!(v1::DeleteRequest, KvResponse::Delete, delete),
        Method::Txn => carry_out!(v1::TxnRequest, KvResponse::Txn, txn),
    }
}

/// The reason why no message could be read from a request body.
#[derive(Debug)]
enum MessageError {
    TooLarge,
    Malformed(ApiError),
}

impl From<ApiError> for MessageError {
    fn from(error: ApiError) -> MessageError {
        MessageError::Malformed(error)
    }
}

/// Removes and returns the first message of `body`, which must not exceed `max` bytes.
fn take_message(body: &mut Bytes, max: usize) -> Result<Bytes, MessageError> {
    if body.is_empty() {
        return Err(ApiError::bad_request("Missing request message.").into());
    }
    if body.len() < PREFIX_BYTES {
        return Err(truncated().into());
    }
    match body.get_u8() {
        0 => {}
        1 => {
            return Err(ApiError::bad_request(
                "the message is compressed, but the grpc-encoding header specifies no compression",
            )
            .into());
        }
        other => {
            return Err(ApiError::bad_request(format!(
                "invalid compression flag {other} in the message prefix: expected 0 or 1"
            ))
            .into());
        }
    }
    let len = usize::try_from(body.get_u32()).unwrap_or(usize::MAX);
    if len > max {
        return Err(MessageError::TooLarge);
    }
    if body.len() < len {
        return Err(truncated().into());
    }
    Ok(body.split_to(len))
}

/// Returns the error for a truncated body. Such a request is never executed (BODY-1).
fn truncated() -> ApiError {
    ApiError::bad_request("the request was not executed because its body is incomplete: the message is truncated")
        .with_remedy("Send the whole request again.")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn body_must_hold_a_complete_uncompressed_message() {
        let body = |bytes: &[u8]| match take_message(&mut Bytes::copy_from_slice(bytes), 9) {
            Ok(message) => Ok(message),
            Err(MessageError::TooLarge) => Err("too large".to_owned()),
            Err(MessageError::Malformed(error)) => Err(error.message),
        };
        assert_eq!(body(b"\0\0\0\0\x02ab").unwrap(), "ab");
        assert_eq!(body(b"\0\0\0\0\x02abc").unwrap(), "ab");
        assert_eq!(body(b"\0\0\0\0\0").unwrap(), "");
        for (bytes, expected) in [
            (&b""[..], "Missing"),
            (b"\0\0", "body is incomplete"),
            (b"\0\0\0\0\x02a", "body is incomplete"),
            (b"\x01\0\0\0\x01a", "compressed"),
            (b"\x07\0\0\0\x01a", "compression flag 7"),
            (b"\0\xff\0\0\0a", "too large"),
        ] {
            let error = body(bytes).unwrap_err();
            assert!(error.contains(expected), "{error}");
        }
    }
}
