//! Decodes and executes fast-path calls.

use super::headers::{Head, Method};
use crate::auth::Who;
use crate::grpc;
use crate::service::kv::KvService;
use bytes::{Buf, Bytes, BytesMut};
use mareedb_api::{ApiError, v1};
use prost::Message;
use std::sync::Arc;

/// The size of the gRPC message prefix, which holds the compression flag and the length.
pub const PREFIX_BYTES: usize = 5;

/// The response message of a fast-path call.
#[derive(Debug)]
pub enum Answer {
    Put(v1::PutResponse),
    Get(v1::GetResponse),
    Delete(v1::DeleteResponse),
    Txn(v1::TxnResponse),
}

impl Answer {
    pub fn len(&self) -> usize {
        match self {
            Answer::Put(answer) => answer.encoded_len(),
            Answer::Get(answer) => answer.encoded_len(),
            Answer::Delete(answer) => answer.encoded_len(),
            Answer::Txn(answer) => answer.encoded_len(),
        }
    }

    pub fn encode(&self, out: &mut BytesMut) {
        let encoded = match self {
            Answer::Put(answer) => answer.encode(out),
            Answer::Get(answer) => answer.encode(out),
            Answer::Delete(answer) => answer.encode(out),
            Answer::Txn(answer) => answer.encode(out),
        };
        encoded.expect("the buffer grows on demand");
    }
}

impl Method {
    /// Returns the `operation` label of this method in metrics.
    pub fn operation(self) -> &'static str {
        match self {
            Method::Put => "put",
            Method::Get => "get",
            Method::Delete => "delete",
            Method::Txn => "txn",
        }
    }
}

/// Executes a call, given its complete body, and records it in the metrics.
pub async fn carry_out(kv: Arc<KvService>, who: Who, head: Head, mut body: Bytes) -> Result<Answer, ApiError> {
    let next_message = |body: &mut Bytes| {
        take_message(body, kv.router.body_bytes_max()).map_err(|error| match error {
            Unreadable::TooLarge => kv.router.too_large("message"),
            Unreadable::Broken(error) => error,
        })
    };
    let code = |error: &ApiError| error.code.as_str();
    let what = head.method.operation();
    macro_rules! carry_out {
        ($request:ty, $answer:path, $call:ident) => {{
            let mut request: $request = crate::limits::decoding::OF_REQUEST.decode(next_message(&mut body)?)?;
            // Like tonic, this ignores further messages only if they are valid.
            while !body.is_empty() {
                let _: $request = crate::limits::decoding::OF_REQUEST.decode(next_message(&mut body)?)?;
            }
            grpc::fill_timeout(&kv.router, head.timeout_ms, &mut request.timeout_ms);
            let answer = kv.router.metrics.measure(what, kv.$call(&who, request), code).await;
            answer.map($answer)
        }};
    }
    match head.method {
        Method::Put => carry_out!(v1::PutRequest, Answer::Put, put),
        Method::Get => carry_out!(v1::GetRequest, Answer::Get, get),
        Method::Delete => carry_out!(v1::DeleteRequest, Answer::Delete, delete),
        Method::Txn => carry_out!(v1::TxnRequest, Answer::Txn, txn),
    }
}

/// The reason why no message could be read from a request body.
#[derive(Debug)]
enum Unreadable {
    TooLarge,
    Broken(ApiError),
}

impl From<ApiError> for Unreadable {
    fn from(error: ApiError) -> Unreadable {
        Unreadable::Broken(error)
    }
}

/// Removes and returns the first message of `body`, which must not exceed `max` bytes.
fn take_message(body: &mut Bytes, max: usize) -> Result<Bytes, Unreadable> {
    if body.is_empty() {
        return Err(ApiError::bad_request("Missing request message.").into());
    }
    if body.len() < PREFIX_BYTES {
        return Err(cut_short().into());
    }
    match body.get_u8() {
        0 => {}
        1 => {
            return Err(ApiError::bad_request("the message is compressed, but the grpc-encoding header specifies no compression").into());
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
        return Err(Unreadable::TooLarge);
    }
    if body.len() < len {
        return Err(cut_short().into());
    }
    Ok(body.split_to(len))
}

/// Returns the error for a truncated body. Such a request is never executed (BODY-1).
fn cut_short() -> ApiError {
    ApiError::bad_request("the request was not executed because its body is incomplete: the message is truncated")
        .with_remedy("Send the whole request again.")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_body_has_a_whole_message_that_is_not_compressed() {
        let body = |bytes: &[u8]| match take_message(&mut Bytes::copy_from_slice(bytes), 9) {
            Ok(message) => Ok(message),
            Err(Unreadable::TooLarge) => Err("too large".to_owned()),
            Err(Unreadable::Broken(error)) => Err(error.message),
        };
        assert_eq!(body(b"\0\0\0\0\x02ab").unwrap(), "ab");
        assert_eq!(body(b"\0\0\0\0\x02abc").unwrap(), "ab");
        assert_eq!(body(b"\0\0\0\0\0").unwrap(), "");
        for (bytes, why) in [
            (&b""[..], "Missing"),
            (b"\0\0", "body is incomplete"),
            (b"\0\0\0\0\x02a", "body is incomplete"),
            (b"\x01\0\0\0\x01a", "compressed"),
            (b"\x07\0\0\0\x01a", "compression flag 7"),
            (b"\0\xff\0\0\0a", "too large"),
        ] {
            let error = body(bytes).unwrap_err();
            assert!(error.contains(why), "{error}");
        }
    }
}
