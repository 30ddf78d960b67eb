//! Reads request bodies.

use crate::router::Router;
use crate::service::kv::remaining_ms;
use axum::body::{Body, Bytes, HttpBody, to_bytes};
use axum::http::{HeaderMap, header};
use http_body_util::LengthLimitError;
use mareedb_api::ApiError;
use std::error::Error;
use tokio::time::{Instant, timeout_at};

/// Reads a body before `deadline`. Returns the body and the remaining time in milliseconds.
pub(super) async fn read_body(router: &Router, body: Body, deadline: Instant) -> Result<(Bytes, u64), ApiError> {
    let Ok(result) = timeout_at(deadline, to_bytes(body, router.body_bytes_max())).await else {
        return Err(ApiError::bad_request("the request was not executed: its body did not arrive within timeout_ms")
            .with_remedy("Send the body faster, or increase timeout_ms."));
    };
    let body = result.map_err(|error| read_error(router, &error))?;
    Ok((body, remaining_ms(deadline)))
}

/// Reads a body of at most `bytes_max` bytes. Returns `None` if it is longer or is incomplete at `deadline`.
pub(super) async fn read_short_body(
    body: Body,
    bytes_max: usize,
    deadline: Instant,
) -> Result<Option<Bytes>, ApiError> {
    match timeout_at(deadline, to_bytes(body, bytes_max)).await {
        Ok(Ok(body)) => Ok(Some(body)),
        Ok(Err(error)) => middleware_error(&error).map_or(Ok(None), Err),
        Err(_) => Ok(None),
    }
}

/// Returns the declared body length if the client waits for `100 Continue`. Only such requests are rejected before
/// their body is read, because other clients would see the connection close mid-upload and miss the response.
pub(super) fn expected_bytes(headers: &HeaderMap, body: &Body) -> Option<u64> {
    expects_continue(headers).then(|| body.size_hint().lower())
}

/// Returns whether the client waits for `100 Continue` before sending the body.
pub(crate) fn expects_continue(headers: &HeaderMap) -> bool {
    headers.get(header::EXPECT).is_some_and(|expect| expect.as_bytes().eq_ignore_ascii_case(b"100-continue"))
}

/// Iterates over an error and its sources.
fn causes<'a>(error: &'a (dyn Error + 'static)) -> impl Iterator<Item = &'a (dyn Error + 'static)> {
    std::iter::successors(Some(error), |&error| error.source())
}

/// Returns the error with which the middleware aborted a body, if any. This happens when the caller loses its
/// permission or the byte budget is exhausted.
fn middleware_error(error: &(dyn Error + 'static)) -> Option<ApiError> {
    causes(error).find_map(|error| error.downcast_ref::<tonic::Status>().and_then(ApiError::from_status))
}

/// Returns the API error for a body that was too large, rejected by the middleware or truncated.
fn read_error(router: &Router, error: &(dyn Error + 'static)) -> ApiError {
    if causes(error).any(<dyn Error>::is::<LengthLimitError>) {
        return router.too_large("body");
    }
    middleware_error(error).unwrap_or_else(|| {
        ApiError::bad_request(format!("cannot read the request body: {error}"))
            .with_remedy("The request was not executed. Send the whole request again.")
    })
}
