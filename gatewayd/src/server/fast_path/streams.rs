//! Takes each intercepted call from its admission through its request body to its response.

use super::ClientSocket;
use super::calls::Response;
use super::connection::{Event, Violation};
use super::headers::{self, Head};
use crate::etcd::UnaryBody;
use crate::grpc::PREFIX_BYTES;
use crate::limits::ledger::FULL;
use crate::limits::responses::Charged;
use crate::limits::{requests, responses};
use crate::pipeline::{self, Admitted, Rejection};
use axum::body::Body;
use bytes::{Buf, Bytes, BytesMut};
use futures::future::{AbortHandle, Abortable, Aborted};
use http::HeaderMap;
use http_body_util::BodyExt;
use hyper::body::Frame;
use mareedb_api::ApiError;
use std::io;
use std::sync::OnceLock;
use std::time::Duration;
use tokio::time::Instant;
use tonic::Status;

/// The limit on rapid resets (calls that arrive together with their cancellation) in excess of completed calls. They
/// cost work but do not count as in flight. The limit is high because, after a network stall, every call whose deadline
/// has expired arrives this way.
pub(super) const RAPID_RESETS_MAX: usize = if cfg!(test) { 1000 } else { 100_000 };
/// The rapid reset count restarts after this long without a rapid reset.
const RAPID_RESET_EXPIRY: Duration = Duration::from_secs(10);

/// A call whose request body is still arriving.
pub(super) struct Incoming {
    head: Head,
    admitted: Admitted,
    pub(super) body: BytesMut,
    pub(super) since: Instant,
}

/// The header block of the native response when all slots are in use. Rejections must be cheap, so it is cached.
static OVERLOADED: OnceLock<Bytes> = OnceLock::new();

/// What a call has produced.
pub(super) enum Output {
    Response(Result<Response, Status>),
    /// The next frame of a streamed response, and the rest of its body.
    Frame(Option<Frame<Bytes>>, Body),
}

pub(super) type Outcome = (u32, Result<Output, Aborted>);

impl ClientSocket {
    /// Processes buffered client input. Returns whether it produced any events.
    pub(super) fn process_events(&mut self) -> io::Result<bool> {
        let mut made_progress = false;
        let mut first = None;
        while let Some(event) = self.next_event()? {
            made_progress = true;
            match event {
                Event::Started { stream, head } => {
                    first.get_or_insert(stream);
                    self.start_call(stream, head);
                }
                Event::Body { stream, bytes, is_end } => self.on_body(stream, bytes, is_end),
                Event::Reset { stream } => {
                    if first.is_some_and(|first| stream >= first) {
                        let is_recent =
                            std::mem::replace(&mut self.last_cancelled, Instant::now()).elapsed() < RAPID_RESET_EXPIRY;
                        self.rapid_resets = if is_recent { self.rapid_resets + 1 } else { 1 };
                    }
                    if self.rapid_resets > RAPID_RESETS_MAX {
                        return Err(io::Error::other(
                            "the client cancelled too many calls immediately after starting them",
                        ));
                    }
                    self.incoming.remove(&stream);
                    self.waiting.remove(&stream);
                    self.streamed.remove(&stream);
                    if let Some(abort) = self.aborts.remove(&stream) {
                        abort.abort();
                    }
                }
            }
        }
        Ok(made_progress)
    }

    fn next_event(&mut self) -> io::Result<Option<Event>> {
        let event = self.connection.next_event();
        event.map_err(|Violation(reason)| io::Error::other(reason))
    }

    /// Admits a new call, or rejects it before reading its body if there is no capacity.
    fn start_call(&mut self, stream: u32, head: Head) {
        // The body of an etcd call queues for memory later.
        let (router, is_native) = (&self.kv.router, self.etcd.is_none());
        match pipeline::admit(router, &self.client, head.operation(), is_native) {
            Ok(admitted) => {
                self.open.get_or_insert_with(|| self.responses.open_request());
                let incoming = Incoming { head, admitted, body: BytesMut::new(), since: Instant::now() };
                self.incoming.insert(stream, incoming);
            }
            Err(Rejection::NoSlot) if is_native => {
                let overloaded = OVERLOADED.get_or_init(|| error_headers(&router.overloaded().to_status()).freeze());
                self.connection.finish(stream, overloaded);
            }
            Err(rejection) => {
                self.connection.finish(stream, &error_headers(&head.status_of(router, rejection.into_error(router))));
            }
        }
    }

    /// Fails a call whose body is still arriving.
    pub(super) fn reject(&mut self, stream: u32, error: ApiError) {
        if let Some(Incoming { head, .. }) = self.incoming.remove(&stream) {
            self.connection.finish(stream, &error_headers(&head.status_of(&self.kv.router, error)));
        }
    }

    fn on_body(&mut self, stream: u32, bytes: BytesMut, is_end: bool) {
        let Some(incoming) = self.incoming.get_mut(&stream) else {
            return;
        };
        let max = PREFIX_BYTES + self.kv.router.body_bytes_max();
        let error = if incoming.admitted.capacity.as_ref().is_some_and(|capacity| !capacity.try_grow(bytes.len(), FULL))
        {
            Some(requests::no_capacity())
        } else if incoming.body.len() + bytes.len() > max {
            Some(self.kv.router.too_large("message"))
        } else {
            None
        };
        if let Some(error) = error {
            pipeline::count_rejection(&self.kv.router, incoming.head.operation(), error.code);
            return self.reject(stream, error);
        }
        if is_end && incoming.body.is_empty() && self.etcd.is_none() {
            incoming.body = bytes;
        } else {
            // Copy the chunk, so that a slow or queued request does not pin a much larger receive buffer.
            append_chunk(&mut incoming.body, &bytes);
        }
        if is_end && let Some(Incoming { head, admitted, body, .. }) = self.incoming.remove(&stream) {
            let response = head.execute(&self.kv, self.etcd.as_ref(), self.client.clone(), body.freeze());
            self.start(stream, async move {
                let _held = admitted;
                Output::Response(response.await)
            });
        }
    }

    /// Runs the next step of a call, unless the client cancels the call first.
    fn start(&mut self, stream: u32, step: impl Future<Output = Output> + Send + 'static) {
        let (abort, registration) = AbortHandle::new_pair();
        self.aborts.insert(stream, abort);
        self.running.push(Box::pin(async move { (stream, Abortable::new(step, registration).await) }));
    }

    pub(super) fn respond(&mut self, stream: u32, response: Result<Response, Status>) {
        self.rapid_resets = self.rapid_resets.saturating_sub(1);
        let capacity = match response {
            Ok(Response::Kv(Charged(response, reserved))) => {
                let (budget, len) = (&self.kv.router.memory, response.len());
                let reserve = || budget.try_response(response.method().operation().response, len);
                let Some(capacity) = reserved.or_else(reserve).map(|capacity| capacity.into_response(len)) else {
                    budget.count_rejected_response();
                    return self.connection.finish(stream, &error_headers(&responses::no_capacity().to_status()));
                };
                self.connection.respond(stream, len, |out| response.encode(out));
                capacity
            }
            Ok(Response::Etcd(UnaryBody::Whole(encoded, capacity))) => {
                let message = &encoded[PREFIX_BYTES..];
                self.connection.respond(stream, message.len(), |out| out.extend_from_slice(message));
                capacity.into_response(encoded.len())
            }
            Ok(Response::Etcd(UnaryBody::Streamed(body))) => {
                return self.send_frame(stream, Some(Frame::data(Bytes::new())), body);
            }
            Err(status) => return self.connection.finish(stream, &error_headers(&status)),
        };
        if self.connection.is_waiting(stream) {
            self.waiting.insert(stream, capacity);
        } else {
            self.unwritten.push_back((self.queued(), capacity));
        }
    }

    /// Sends a frame of a streamed response. Such a response ends with trailers, even after an error.
    pub(super) fn send_frame(&mut self, stream: u32, frame: Option<Frame<Bytes>>, rest: Body) {
        match frame.map(|frame| frame.into_data().map_err(Frame::into_trailers)) {
            Some(Ok(part)) => {
                self.connection.respond_in_part(stream, part);
                self.streamed.insert(stream, rest);
            }
            Some(Err(Ok(trailers))) => self.connection.finish(stream, &header_block(BytesMut::new(), &trailers)),
            Some(Err(Err(_))) | None => self.connection.reset(stream),
        }
    }

    /// Requests the next frame of each streamed response whose latest part has been sent. Returns whether any was.
    pub(super) fn resume_streamed(&mut self) -> bool {
        let sent: Vec<_> = self.streamed.extract_if(.., |stream, _| !self.connection.is_waiting(*stream)).collect();
        let made_progress = !sent.is_empty();
        for (stream, mut body) in sent {
            self.start(stream, async move { Output::Frame(body.frame().await.and_then(Result::ok), body) });
        }
        made_progress
    }
}

/// Appends a chunk to a request body. The buffer grows to the declared message size in one step, but only once
/// half has arrived, because the memory budget covers only received bytes.
pub(super) fn append_chunk(body: &mut BytesMut, chunk: &[u8]) {
    let received = body.len() + chunk.len();
    let start = if body.is_empty() { chunk } else { &body[..] };
    let declared = start.get(1..PREFIX_BYTES).map_or(0, |mut len| len.get_u32() as usize);
    let total = declared.saturating_add(PREFIX_BYTES);
    if received > body.capacity() && (received..=2 * received).contains(&total) {
        let mut whole = BytesMut::with_capacity(total);
        whole.extend_from_slice(&body[..]);
        *body = whole;
    }
    body.extend_from_slice(chunk);
}

/// Encodes an error as a trailers-only header block.
fn error_headers(status: &Status) -> BytesMut {
    let mut headers = HeaderMap::new();
    // This cannot fail, because the message is percent-encoded.
    let _ = status.add_header(&mut headers);
    let mut block = BytesMut::from(&b"\x88"[..]);
    headers::put_field(&mut block, b"content-type", b"application/grpc");
    header_block(block, &headers)
}

/// Appends fields to a header block without using the dynamic table.
fn header_block(mut block: BytesMut, fields: &HeaderMap) -> BytesMut {
    for (name, value) in fields {
        headers::put_field(&mut block, name.as_str().as_bytes(), value.as_bytes());
    }
    block
}
