//! Serves the calls that have one request and one response, within the node's limits on load, memory and time.

use super::calls::UnaryHandler;
use super::decoder::DecodeError;
use super::format::Reply;
use super::{Exchange, Format, Response};
use crate::grpc::{fill_timeout, parse_timeout_ms};
use crate::limits::byte_budget::{Metered, RequestCapacity};
use crate::limits::responses::{ResponseBody, ResponseCapacity, ResponseKind};
use crate::rest::convert;
use crate::service::etcd::EtcdError;
use axum::extract::Request;
use bytes::Bytes;
use http::{HeaderMap, StatusCode};
use http_body_util::BodyExt;
use mareedb_api::ApiError;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// The timeout of a request without `grpc-timeout`, as in an etcd with default settings.
const DEFAULT_TIMEOUT_MS: u64 = 7_000;
/// Larger responses are charged to the budget for large responses.
const SMALL_RESPONSE_BYTES_MAX: usize = 64 << 10;
/// Larger gRPC responses are encoded on another thread. JSON is slower, so only its small responses are encoded inline.
const INLINE_GRPC_BYTES_MAX: usize = 2 << 20;

/// Converts the error of a [`Metered`] body.
fn body_error(status: tonic::Status) -> EtcdError {
    ApiError::from_status(&status).map_or_else(|| EtcdError::Other(status.code(), status.message().into()), Into::into)
}

impl Exchange<'_> {
    pub(super) fn unary(
        &self,
        kind: ResponseKind,
        handler: UnaryHandler,
        request: Request,
    ) -> impl Future<Output = Result<Response, EtcdError>> {
        let response = async move {
            if kind != ResponseKind::Status {
                self.shed_load()?;
            }
            let deadline = self.deadline(request.headers());
            let _place = self.enter(kind, request.headers()).await?;
            let (message, _capacity) = self.read_message(request).await?;
            let reply = self.execute(handler, message, deadline).await?;
            self.respond(kind, reply).await
        };
        self.api.router.metrics.measure(self.call.operation, response, EtcdError::label)
    }

    /// Rejects a request before its body is read if even an empty response would not fit.
    fn shed_load(&self) -> Result<(), EtcdError> {
        self.reserve(ResponseKind::Read, 0).map(drop)
    }

    pub(super) fn deadline(&self, headers: &HeaderMap) -> Instant {
        let router = &self.api.router;
        let given = headers.get("grpc-timeout").and_then(|text| parse_timeout_ms(text.to_str().ok()?));
        let mut timeout_ms = 0;
        fill_timeout(router, given.or(Some(DEFAULT_TIMEOUT_MS)), &mut timeout_ms);
        Instant::now() + Duration::from_millis(timeout_ms)
    }

    /// Reads a body to its end (BODY-1). Returns its only message, and the capacity that the message holds.
    pub(super) async fn read_message(&self, mut request: Request) -> Result<(Bytes, Arc<RequestCapacity>), EtcdError> {
        let router = &self.api.router;
        let not_one = || DecodeError::Malformed("this call needs exactly one message".into());
        let capacity = router.request_bytes.reserve_request().ok_or(EtcdError::TooManyRequests)?;
        let until = Instant::now() + Duration::from_millis(router.config.limits.timeout_ms_max);
        let (mut decoder, mut found, mut received) = (self.decoder(&mut request), None, 0);
        let mut body = Metered::request(request, Some(capacity.clone()), until).into_body();
        while let Some(frame) = body.frame().await {
            let data = frame.map_err(body_error)?.into_data().unwrap_or_default();
            received += data.len();
            decoder.push(&data);
            while let Some(message) = decoder.next_offloaded().await? {
                // A compressed message is larger than the body that has been charged.
                if message.len() > received && !capacity.grow(message.len()) {
                    return Err(EtcdError::TooManyRequests);
                }
                if found.replace(message).is_some() {
                    return Err(not_one().into());
                }
            }
        }
        decoder.finish()?;
        // In JSON, an empty body stands for a message without fields.
        let message = found.or_else(|| (self.format == Format::Json).then(Bytes::new));
        Ok((message.ok_or_else(not_one)?, capacity))
    }

    /// Encodes a response, which holds capacity until the client has read it.
    pub(super) async fn respond(&self, kind: ResponseKind, reply: Reply) -> Result<Response, EtcdError> {
        let (format, method, bytes) = (self.format, self.call.method, reply.encoded_len());
        let encode = move || {
            let mut encoded = Vec::new();
            format.encode(method, reply, &mut encoded);
            encoded
        };
        let (inline_bytes_max, expected_bytes) = match format {
            Format::Grpc => (INLINE_GRPC_BYTES_MAX, bytes),
            Format::Json => (SMALL_RESPONSE_BYTES_MAX, 2 * bytes),
        };
        let encoded = if bytes <= inline_bytes_max {
            encode()
        } else {
            // The other thread holds the capacity, because it continues if the client cancels the call.
            let capacity = self.reserve(kind, expected_bytes)?;
            convert(bytes, move || (encode(), capacity)).await.0
        };
        let capacity = self.reserve(kind, encoded.len())?;
        Ok(format.response(StatusCode::OK, ResponseBody::reserved(format.unary_body(encoded), capacity)))
    }

    fn reserve(&self, kind: ResponseKind, bytes: usize) -> Result<ResponseCapacity, EtcdError> {
        let budget = &self.api.router.response_bytes;
        let capacity = if bytes <= SMALL_RESPONSE_BYTES_MAX {
            kind.reserve_for_client(budget, bytes)
        } else {
            ResponseKind::Large.reserve_for_client(&self.api.large_responses, bytes)
        };
        capacity.ok_or_else(|| {
            budget.count_rejection();
            // A write has already taken effect, so it must not be reported as rejected.
            if kind == ResponseKind::Written { EtcdError::TimedOut } else { EtcdError::TooManyRequests }
        })
    }
}
