//! Reads the bodies of requests.

use crate::router::Router;
use crate::service::kv::left_ms;
use axum::body::{Body, Bytes, HttpBody, to_bytes};
use axum::http::{HeaderMap, header};
use http_body_util::LengthLimitError;
use mareedb_api::ApiError;
use std::error::Error;
use tokio::time::{Instant, timeout_at};

/// Reads a body until `deadline`. Returns it with the milliseconds that are left of the request's time.
pub(super) async fn read_body(router: &Router, body: Body, deadline: Instant) -> Result<(Bytes, u64), ApiError> {
    let Ok(result) = timeout_at(deadline, to_bytes(body, router.body_bytes_max())).await else {
        return Err(ApiError::bad_request("the body was not whole within timeout_ms; nothing was done")
            .with_remedy("Send the body sooner, or allow more time with timeout_ms."));
    };
    let body = result.map_err(|error| read_error(router, &error))?;
    Ok((body, left_ms(deadline)))
}

/// Reads a body of at most `bytes_max` bytes. `None`: it is longer, or did not arrive whole before `deadline`.
pub(super) async fn read_short_body(
    body: Body,
    bytes_max: usize,
    deadline: Instant,
) -> Result<Option<Bytes>, ApiError> {
    match timeout_at(deadline, to_bytes(body, bytes_max)).await {
        Ok(Ok(body)) => Ok(Some(body)),
        Ok(Err(error)) => gate_error(&error).map_or(Ok(None), Err),
        Err(_) => Ok(None),
    }
}

/// Length of the body, if the client waits for `100 Continue` before it sends it. Only then is a request refused before its body is read:
/// other clients would see the connection end while they send, and not the answer.
pub(super) fn expected_bytes(headers: &HeaderMap, body: &Body) -> Option<u64> {
    expects_continue(headers).then(|| body.size_hint().lower())
}

/// Whether the client waits for `100 Continue` before it sends the body.
pub(crate) fn expects_continue(headers: &HeaderMap) -> bool {
    headers.get(header::EXPECT).is_some_and(|expect| expect.as_bytes().eq_ignore_ascii_case(b"100-continue"))
}

/// An error and its causes.
fn causes<'a>(error: &'a (dyn Error + 'static)) -> impl Iterator<Item = &'a (dyn Error + 'static)> {
    std::iter::successors(Some(error), |&error| error.source())
}

/// The error with which the gate has ended a body, if it has. It does so when the caller loses its permission, or memory is short.
fn gate_error(error: &(dyn Error + 'static)) -> Option<ApiError> {
    causes(error).find_map(|error| error.downcast_ref::<tonic::Status>().and_then(ApiError::from_status))
}

/// The error for a body that is too large, was refused by the gate, or broke off.
fn read_error(router: &Router, error: &(dyn Error + 'static)) -> ApiError {
    if causes(error).any(<dyn Error>::is::<LengthLimitError>) {
        return router.too_large("body");
    }
    gate_error(error).unwrap_or_else(|| ApiError::bad_request(format!("the body: {error}")))
}
