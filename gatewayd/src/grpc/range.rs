//! Serves `Kv.Range`. Each page is read only when the client's window has space, so a stalled client holds one page and
//! no slot. A stream that waits for memory holds nothing.

use super::{Handlers, append_message, read_request, stream_response, trailers};
use crate::auth::Caller;
use crate::limits::responses::Charged;
use crate::pipeline::deadline::{client_timeout_ms, fill_timeout};
use crate::pipeline::operation;
use crate::service::kv::{KvService, continue_at};
use axum::extract::Request;
use axum::response::Response;
use bytes::Bytes;
use hyper::body::Frame;
use mareedb_api::{ApiError, v1};
use tonic::Status;

pub(super) const PATH: &str = "/mareedb.v1.Kv/Range";

/// The part of a range that is still to be sent.
struct RemainingRange {
    caller: Caller,
    request: v1::RangeRequest,
    /// The maximum number of items still to be sent, which is 0 after the last page.
    left: u64,
}

impl RemainingRange {
    /// Reads the next page, and returns its message.
    async fn next_page(&mut self, kv: &KvService) -> Result<Charged<Bytes>, ApiError> {
        let mut pending = kv.router.pending_response(self.request.timeout_ms)?;
        let page = kv.page_in_turn(&self.caller, &self.request, kv.router.page_items(self.left), &mut pending).await?;
        let mixed_revisions = page.is_mixed();
        self.left = self.left.saturating_sub(page.items.len() as u64);
        match page.next {
            Some(next) => continue_at(&mut self.request, page.next_revision, next),
            None => self.left = 0,
        }
        let response =
            v1::RangeResponse { items: page.items, revision: page.revision, age_ms: page.age_ms, mixed_revisions };
        let mut encoded = Vec::new();
        append_message(&response, &mut encoded);
        Ok(pending.finish(encoded.into()))
    }

    /// Returns the next frame, and whether another one follows.
    async fn next_frame(&mut self, handlers: &Handlers) -> (Frame<Bytes>, bool) {
        if self.left == 0 {
            return (Frame::trailers(trailers(Status::ok(""))), false);
        }
        match handlers.measure(&operation::RANGE, Box::pin(self.next_page(&handlers.services.kv))).await {
            Ok(page) => {
                let Charged(message, capacity) = page.into_inner();
                if let Some(capacity) = capacity {
                    capacity.pass_to_next_frame();
                }
                (Frame::data(message), true)
            }
            Err(status) => (Frame::trailers(trailers(status)), false),
        }
    }
}

pub(super) async fn serve(handlers: Handlers, request: Request) -> Response {
    let timeout_ms = client_timeout_ms(request.headers());
    let (caller, mut request) = match read_request::<v1::RangeRequest>(&handlers.router, request).await {
        Ok(request) => request,
        Err(status) => return status.into_http(),
    };
    fill_timeout(&handlers.router, timeout_ms, &mut request.timeout_ms);
    let left = if request.limit == 0 { u64::MAX } else { request.limit };
    let first = (RemainingRange { caller, request, left }, handlers);
    stream_response(futures::stream::unfold(Some(first), |state| async move {
        let (mut range, handlers) = state?;
        let (frame, continues) = range.next_frame(&handlers).await;
        Some((frame, continues.then_some((range, handlers))))
    }))
}
