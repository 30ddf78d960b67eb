//! Serves the calls that have one request and one response, within the node's limits on load, memory and time.

use super::calls::UnaryHandler;
use super::decoder::{DecodeError, TXN};
use super::format::Reply;
use super::measurement::measure;
use super::{Exchange, Format, Response, nested_txn};
use crate::limits::memory::{Class, Reservation, SMALL_BYTES};
use crate::limits::requests::{Metered, Need, Uploads};
use crate::limits::responses::{ResponseBody, ResponseKind};
use crate::rest::convert;
use crate::service::etcd::{EtcdError, Listed};
use axum::extract::Request;
use bytes::Bytes;
use http::StatusCode;
use http_body_util::BodyExt;
use hyper::body::Body;
use mareedb_api::ApiError;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Converts the error of a [`Metered`] body.
fn body_error(status: tonic::Status) -> EtcdError {
    ApiError::from_status(&status).map_or_else(|| EtcdError::Other(status.code(), status.message().into()), Into::into)
}

/// The response to a successful unary call.
pub(crate) enum UnaryBody {
    /// An encoded message, with the capacity that it holds until the client has read it.
    Whole(Vec<u8>, Reservation),
    /// A message that is read while it is sent. Its frames hold their own memory.
    Streamed(axum::body::Body),
}

impl Exchange<'_> {
    pub(super) fn unary(
        &self,
        handler: UnaryHandler,
        request: Request,
    ) -> impl Future<Output = Result<UnaryBody, EtcdError>> {
        let response = async move {
            let (kind, deadline) = (self.call.operation.response, self.deadlines.waiting);
            let (message, capacity) = self.read_message(request).await?;
            self.check().await?;
            let mut expected_bytes = 0;
            loop {
                let room = self.wait_for_room(kind, expected_bytes, deadline).await?.filter(|_| expected_bytes > 0);
                let Listed { message: reply, lists } = if self.call.method == TXN && nested_txn::is_wide(&message) {
                    Box::pin(self.execute_wide(handler, message.clone(), capacity.clone())).await?
                } else {
                    self.execute(handler, message.clone()).await?
                };
                if let Some(lists) = lists {
                    drop(room);
                    // Boxed, because it would make the future of every call larger.
                    return Box::pin(self.encode_in_parts(reply, lists, capacity)).await.map(UnaryBody::Streamed);
                }
                // A read is repeated when its response fits, so that it holds no memory while it waits.
                expected_bytes = if kind == ResponseKind::Read { 2 * reply.encoded_len() } else { 0 };
                match self.encode_within(reply, room).await {
                    Err(_) if kind == ResponseKind::Read && Instant::now() < deadline => {}
                    response => return response,
                }
            }
        };
        measure(&self.api.router, self.call, response)
    }

    /// Waits until a response of `bytes` fits beside the unread ones. That of a write is then never rejected.
    async fn wait_for_room(
        &self,
        kind: ResponseKind,
        bytes: usize,
        deadline: Instant,
    ) -> Result<Option<Reservation>, EtcdError> {
        if kind == ResponseKind::Status {
            return Ok(None);
        }
        let budget = &self.api.router.memory;
        let room = budget.wait_for_read(bytes, deadline).await;
        room.map(Some).ok_or(EtcdError::TooManyRequests).inspect_err(|_| budget.count_rejected_response())
    }

    /// Reads a body to its end (BODY-1). Returns its only message, and the capacity that the message holds.
    pub(super) async fn read_message(&self, mut request: Request) -> Result<(Bytes, Arc<Reservation>), EtcdError> {
        let (router, deadline) = (&self.api.router, self.deadlines.waiting);
        let not_one = || DecodeError::Malformed("this call needs exactly one message".into());
        let (memory, length) = (&router.memory, request.body().size_hint().exact());
        let length = length.and_then(|length| usize::try_from(length).ok());
        let capacity = memory.empty(Class::Requests);
        let until = Instant::now() + Duration::from_millis(router.config.limits.timeout_ms_max);
        let uploads = request.extensions_mut().remove::<Uploads>().unwrap_or_default();
        let (mut decoder, mut found, mut received) = (self.decoder(&mut request), None, 0);
        let mut body = Metered::request(request, None, until).into_body();
        let (first_window, stream_window) = (memory.sizes.first_window as usize, memory.sizes.stream_window as usize);
        for frames in 0_u64.. {
            // A compressed message is larger than its body.
            let held = received.max(found.as_ref().map_or(0, Bytes::len));
            let expected = match decoder.announced_bytes().or(length) {
                Some(bytes) => bytes.min(decoder.encoded_bytes_max()),
                None if found.is_none() && received > SMALL_BYTES => router.body_bytes_max(),
                None => 0,
            };
            let bytes = expected.max(held) + decoder.element_bytes();
            // Reading beyond the first frame lets the client send a whole window.
            let window = if frames <= 1 && held <= first_window { first_window } else { held + stream_window };
            let waiting_bytes = if bytes == 0 { window } else { bytes.min(window) };
            let (need, started) = (Need { bytes, waiting_bytes, is_complete: found.is_some() }, Instant::now());
            tokio::select! {
                biased;
                fits = memory.cover_request(&capacity, need, deadline) => fits.ok_or(EtcdError::TooManyRequests)?,
                () = self.leader_absent() => return Err(EtcdError::NoLeader),
            }
            body.postpone(started.elapsed());
            if found.is_none() {
                decoder.expect(expected);
            }
            let frame = match bytes > SMALL_BYTES {
                true => uploads.next(body.frame()).await.ok_or(EtcdError::TimedOut)?,
                false => body.frame().await,
            };
            let Some(frame) = frame else { break };
            let data = frame.map_err(body_error)?.into_data().unwrap_or_default();
            received += data.len();
            if received > first_window {
                uploads.on_progress();
            }
            decoder.push(&data);
            while let Some(message) = decoder.next_offloaded().await? {
                if found.replace(message).is_some() {
                    return Err(not_one().into());
                }
            }
        }
        decoder.finish()?;
        // In JSON, an empty body stands for a message without fields.
        let message = found.or_else(|| (self.format == Format::Json).then(Bytes::new));
        Ok((message.ok_or_else(not_one)?, Arc::new(capacity)))
    }

    /// Encodes a message as a whole.
    pub(super) async fn encode(&self, reply: Reply) -> Result<UnaryBody, EtcdError> {
        self.encode_within(reply, None).await
    }

    /// Encodes a message in the capacity for which it has waited, if that suffices.
    async fn encode_within(&self, reply: Reply, room: Option<Reservation>) -> Result<UnaryBody, EtcdError> {
        let kind = self.call.operation.response;
        let (format, method, bytes) = (self.format, self.call.method, reply.encoded_len());
        let encode = move || {
            let mut encoded = Vec::new();
            format.encode(method, reply, &mut encoded);
            encoded
        };
        let room = room.filter(|room| room.covers_response(2 * bytes));
        let (encoded, room) = if format == Format::Grpc || bytes <= SMALL_BYTES {
            (encode(), room)
        } else {
            // The other thread holds the capacity, because it continues if the client cancels the call.
            let room = room.map_or_else(|| self.reserve(kind, 2 * bytes), Ok)?;
            convert(bytes, move || (encode(), Some(room))).await
        };
        let capacity =
            room.map_or_else(|| self.reserve(kind, encoded.len()), |room| Ok(room.into_response(encoded.len())))?;
        Ok(UnaryBody::Whole(encoded, capacity))
    }

    pub(super) fn response(&self, body: UnaryBody) -> Response {
        let budget = &self.api.router.memory;
        let body = match body {
            UnaryBody::Whole(encoded, capacity) => {
                ResponseBody::reserved(self.format.unary_body(encoded), budget, capacity)
            }
            UnaryBody::Streamed(body) => ResponseBody::streamed(body, budget),
        };
        self.format.response(StatusCode::OK, body)
    }

    fn reserve(&self, kind: ResponseKind, bytes: usize) -> Result<Reservation, EtcdError> {
        let budget = &self.api.router.memory;
        budget.try_response(kind, bytes).ok_or(EtcdError::TooManyRequests).inspect_err(|_| {
            if kind == ResponseKind::Status {
                budget.count_rejected_response();
            }
        })
    }
}
