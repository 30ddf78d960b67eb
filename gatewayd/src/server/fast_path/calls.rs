//! Decodes and executes fast-path calls.

use super::headers::{Head, Method};
use crate::auth::{Caller, Client, Credential};
use crate::etcd::{EtcdApi, UnaryBody};
use crate::grpc::PREFIX_BYTES;
use crate::limits::responses::Charged;
use crate::pipeline::{Operation, deadline, operation};
use crate::router::Router;
use crate::service::kv::KvService;
use bytes::{Buf, Bytes, BytesMut};
use futures::future::{BoxFuture, FutureExt};
use mareedb_api::{ApiError, v1};
use prost::Message;
use std::sync::Arc;
use tonic::Status;

/// The response to a successful call.
pub(super) enum Response {
    Kv(Charged<KvResponse>),
    Etcd(UnaryBody),
}

/// The response message of a native call.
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

impl Head {
    pub(super) fn operation(&self) -> &'static Operation {
        match self {
            Head::Kv { method, .. } => method.operation(),
            Head::Etcd { call, .. } => call.operation(),
        }
    }

    /// Expresses a rejection in the terms of the call's API.
    pub(super) fn status_of(&self, router: &Router, error: ApiError) -> Status {
        match self {
            Head::Kv { .. } => error.to_status(),
            Head::Etcd { call, .. } => call.rejected(router, error),
        }
    }

    /// Executes the call, given its complete body.
    pub(super) fn execute(
        self,
        kv: &Arc<KvService>,
        etcd: Option<&Arc<EtcdApi>>,
        client: Arc<Client>,
        body: Bytes,
    ) -> BoxFuture<'static, Result<Response, Status>> {
        match self {
            Head::Kv { method, timeout_ms, token } => {
                let response = execute_kv(kv.clone(), Caller::new(client, token), method, timeout_ms, body);
                response.map(|response| response.map(Response::Kv).map_err(|error| error.to_status())).boxed()
            }
            Head::Etcd { call, options, token } => {
                let api = etcd.expect("only the etcd port recognises etcd calls").clone();
                let caller = Caller::new(client, token.and_then(|it| Credential::from_etcd_token(it.as_bytes())));
                async move { api.serve_unary(call, options, caller, body).await.map(Response::Etcd) }.boxed()
            }
        }
    }
}

/// Executes a native call, and records it in the metrics.
async fn execute_kv(
    kv: Arc<KvService>,
    caller: Caller,
    method: Method,
    timeout_ms: Option<u64>,
    mut body: Bytes,
) -> Result<Charged<KvResponse>, ApiError> {
    let message = take_message(&mut body, kv.router.body_bytes_max()).map_err(|error| match error {
        MessageError::TooLarge => kv.router.too_large("message"),
        MessageError::Malformed(error) => error,
    })?;
    if !body.is_empty() {
        return Err(ApiError::bad_request("the request has more than one message"));
    }
    let code = |error: &ApiError| error.code.as_str();
    let label = method.operation().label();
    macro_rules! carry_out {
        ($request:ty, $call:ident) => {{
            let mut request: $request = crate::limits::decoding::REQUEST_LIMIT.decode(message)?;
            deadline::fill_timeout(&kv.router, timeout_ms, &mut request.timeout_ms);
            kv.router.metrics.measure(label, kv.$call(&caller, request), code).await?
        }};
    }
    Ok(match method {
        Method::Put => Charged(KvResponse::Put(carry_out!(v1::PutRequest, put)), None),
        Method::Get => carry_out!(v1::GetRequest, get_in_turn).map(KvResponse::Get),
        Method::Delete => Charged(KvResponse::Delete(carry_out!(v1::DeleteRequest, delete)), None),
        Method::Txn => carry_out!(v1::TxnRequest, txn_in_turn).map(KvResponse::Txn),
    })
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
