//! A low-overhead path for unary key-value calls over gRPC.
//!
//! For such a call, hyper, tower and tonic take longer than all other work combined. A dedicated task therefore owns
//! the socket, intercepts these calls ([`connection`]) and proxies everything else to hyper over an in-memory pipe.
//! Both paths admit a call through `pipeline::admit`.
//!
//! The fast path does not handle streaming calls, compressed messages or REST.

mod calls;
pub mod connection;
pub(crate) mod frames;
pub mod headers;
pub(crate) mod huffman;
#[cfg(test)]
mod tests;

use crate::auth::{Caller, Client};
use crate::grpc::PREFIX_BYTES;
use crate::limits::byte_budget::{self, RequestCapacity};
use crate::limits::responses::{self, ClientResponses, OpenRequest, ResponseCapacity};
use crate::pipeline::{self, Rejection};
use crate::service::kv::KvService;
use crate::tls::Socket;
use bytes::{Buf, Bytes, BytesMut};
use calls::{KvResponse, execute};
use connection::{Connection, Event, Violation, WAITING_MAX};
use futures::StreamExt;
use futures::future::{AbortHandle, Abortable, Aborted};
use futures::stream::FuturesUnordered;
use headers::Head;
use http::HeaderMap;
use mareedb_api::ApiError;
use std::collections::{BTreeMap, VecDeque};
use std::future::poll_fn;
use std::io;
use std::mem::MaybeUninit;
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, DuplexStream, ReadBuf};
use tokio::time::{Instant, Sleep, sleep};
use tokio_util::io::poll_read_buf;

/// The initial read size, which grows whenever a read fills the buffer.
const READ_BYTES: usize = 4 << 10;
/// The maximum read size.
const READ_BYTES_MAX: usize = 64 << 10;
/// The limit on rapid resets (calls that arrive together with their cancellation) in excess of completed calls. They
/// cost work but do not count as in flight. The limit is high because, after a network stall, every call whose deadline
/// has expired arrives this way.
const RAPID_RESETS_MAX: usize = if cfg!(test) { 1000 } else { 100_000 };
/// The rapid reset count restarts after this long without a rapid reset.
const RAPID_RESET_EXPIRY: Duration = Duration::from_secs(10);
/// The number of timeout checks per timeout period.
const CHECKS_PER_TIMEOUT: u32 = 16;

/// A call whose request body is still arriving.
struct Incoming {
    head: Head,
    capacity: Arc<RequestCapacity>,
    body: BytesMut,
    since: Instant,
    _open: Option<OpenRequest>,
}

/// The header block of the response when all slots are in use. It is cached because rejections must be cheap.
static OVERLOADED: OnceLock<Bytes> = OnceLock::new();

type Outcome = (u32, Result<Result<KvResponse, ApiError>, Aborted>);

/// A client's socket.
pub struct ClientSocket {
    kv: Arc<KvService>,
    client: Arc<Client>,
    socket: Socket,
    /// The pipe to hyper, or `None` once hyper has closed the connection.
    hyper: Option<DuplexStream>,
    connection: Connection,
    responses: ClientResponses,
    incoming: BTreeMap<u32, Incoming>,
    running: FuturesUnordered<Pin<Box<dyn Future<Output = Outcome> + Send>>>,
    aborts: BTreeMap<u32, AbortHandle>,
    /// The capacity held by responses that are blocked by flow control.
    waiting: BTreeMap<u32, ResponseCapacity>,
    /// The capacity held by fully buffered responses, each with the value of `written` at which it is released.
    unwritten: VecDeque<(u64, ResponseCapacity)>,
    /// The total number of bytes written to the socket.
    written: u64,
    /// The number of calls that arrived together with their cancellation, minus the calls completed since.
    rapid_resets: usize,
    last_cancelled: Instant,
    /// The last time that the client read data or had nothing to read.
    progress: Instant,
    /// The time limit for the client to send a request body or to read a response.
    limit: Duration,
    timer: Option<Pin<Box<Sleep>>>,
    /// The current read size.
    read_bytes: usize,
}

impl ClientSocket {
    /// Wraps `socket`, whose HTTP/2 preface has already been read. Traffic that the fast path does not serve goes
    /// through the `hyper` pipe.
    pub fn new(
        kv: Arc<KvService>,
        client: Arc<Client>,
        socket: Socket,
        hyper: DuplexStream,
        responses: ClientResponses,
    ) -> ClientSocket {
        let limit = Duration::from_millis(kv.router.config.limits.timeout_ms_max);
        ClientSocket {
            kv,
            client,
            socket,
            hyper: Some(hyper),
            connection: Connection::default(),
            responses,
            incoming: BTreeMap::new(),
            running: FuturesUnordered::new(),
            aborts: BTreeMap::new(),
            waiting: BTreeMap::new(),
            unwritten: VecDeque::new(),
            written: 0,
            rapid_resets: 0,
            last_cancelled: Instant::now(),
            progress: Instant::now(),
            limit,
            timer: None,
            read_bytes: READ_BYTES,
        }
    }

    /// Runs until the client disconnects, or until hyper has closed the connection and all calls have completed.
    ///
    /// # Errors
    /// Returns an error if the connection is lost, or if the client violates the protocol or stops reading.
    pub async fn run(mut self) -> io::Result<()> {
        poll_fn(|context| self.poll(context)).await
    }

    fn poll(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        loop {
            let mut made_progress = self.process_events()?;
            while let Poll::Ready(Some((stream, outcome))) = self.running.poll_next_unpin(context) {
                made_progress = true;
                self.aborts.remove(&stream);
                if let Ok(outcome) = outcome {
                    self.respond(stream, outcome);
                }
            }
            made_progress |= self.poll_hyper(context)?;
            made_progress |= self.poll_write(context)?;
            if self.hyper.is_none() && !self.connection.has_calls() && self.is_written() {
                return Pin::new(&mut self.socket).poll_shutdown(context);
            }
            match self.poll_read(context)? {
                Poll::Ready(0) => return Poll::Ready(Ok(())),
                Poll::Ready(_) => made_progress = true,
                Poll::Pending => {}
            }
            if !made_progress && self.poll_timeouts(context)?.is_pending() {
                return Poll::Pending;
            }
        }
    }

    fn is_written(&self) -> bool {
        self.connection.out.is_empty()
            && self.connection.from_hyper.is_empty()
            && self.connection.held_since().is_none()
    }

    fn poll_read(&mut self, context: &mut Context<'_>) -> io::Result<Poll<usize>> {
        let connection = &mut self.connection;
        if connection.out.len() > WAITING_MAX || connection.to_hyper.len() > WAITING_MAX {
            // Apply backpressure. This is polled again once the client or hyper has drained the buffer.
            return Ok(Poll::Pending);
        }
        let (socket, buffer) = (Pin::new(&mut self.socket), &mut connection.from_client);
        let read = if self.read_bytes > READ_BYTES {
            buffer.reserve(self.read_bytes);
            poll_read_buf(socket, context, buffer)
        } else {
            poll_read_small(socket, context, buffer)
        };
        let Poll::Ready(bytes) = read? else {
            if buffer.is_empty() {
                // Free the buffer while the connection is idle.
                *buffer = BytesMut::new();
                self.read_bytes = READ_BYTES;
            }
            return Ok(Poll::Pending);
        };
        if bytes >= self.read_bytes {
            self.read_bytes = (4 * self.read_bytes).min(READ_BYTES_MAX);
        }
        Ok(Poll::Ready(bytes))
    }

    /// Writes as much as the socket accepts. Returns whether anything was written.
    fn poll_write(&mut self, context: &mut Context<'_>) -> io::Result<bool> {
        let mut made_progress = false;
        while !self.connection.out.is_empty() {
            let out = &mut self.connection.out;
            match Pin::new(&mut self.socket).poll_write(context, out)? {
                Poll::Ready(bytes) => {
                    out.advance(bytes);
                    self.written += bytes as u64;
                    self.progress = Instant::now();
                    made_progress = true;
                }
                Poll::Pending => break,
            }
            if self.connection.out.is_empty() {
                self.connection.send_waiting();
            }
        }
        // The TLS layer may have buffered some data.
        let _ = Pin::new(&mut self.socket).poll_flush(context)?;
        if made_progress {
            self.release_written();
        }
        Ok(made_progress)
    }

    /// Releases the capacity of responses that have been fully written.
    fn release_written(&mut self) {
        if !self.waiting.is_empty() {
            let (connection, end) = (&self.connection, self.queued());
            let unblocked = self.waiting.extract_if(.., |stream, _| !connection.is_waiting(*stream));
            self.unwritten.extend(unblocked.map(|(_, capacity)| (end, capacity)));
        }
        while self.unwritten.front().is_some_and(|(end, _)| *end <= self.written) {
            self.unwritten.pop_front();
        }
    }

    /// Returns the total number of bytes written or buffered for writing.
    fn queued(&self) -> u64 {
        self.written + self.connection.out.len() as u64
    }

    /// Exchanges bytes with hyper. Returns whether any progress was made.
    fn poll_hyper(&mut self, context: &mut Context<'_>) -> io::Result<bool> {
        let mut made_progress = false;
        let connection = &mut self.connection;
        let Some(hyper) = &mut self.hyper else {
            // hyper has closed the connection, so only the remaining calls matter.
            connection.forward_to_client();
            if frames::complete_frame_len(&connection.from_hyper).is_none() {
                // hyper stopped in the middle of a frame.
                connection.from_hyper.clear();
            }
            let was_full = !connection.to_hyper.is_empty();
            connection.to_hyper.clear();
            return Ok(was_full);
        };
        // Forward earlier output first. Large responses may have left no buffer space for it.
        connection.forward_to_client();
        while !connection.to_hyper.is_empty() {
            match Pin::new(&mut *hyper).poll_write(context, &connection.to_hyper) {
                Poll::Ready(Ok(bytes)) if bytes > 0 => {
                    connection.to_hyper.advance(bytes);
                    made_progress = true;
                }
                // hyper is closing the connection and has stopped reading.
                Poll::Ready(_) => connection.to_hyper.clear(),
                Poll::Pending => break,
            }
        }
        while connection.from_hyper.len() <= WAITING_MAX {
            let buffer = &mut connection.from_hyper;
            let Poll::Ready(bytes) = poll_read_small(Pin::new(&mut *hyper), context, buffer) else {
                if buffer.is_empty() {
                    *buffer = BytesMut::new();
                }
                break;
            };
            made_progress = true;
            if bytes? == 0 {
                self.hyper = None;
                connection.stop_accepting();
                break;
            }
            connection.forward_to_client();
        }
        Ok(made_progress)
    }

    /// Processes buffered client input. Returns whether it produced any events.
    fn process_events(&mut self) -> io::Result<bool> {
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
        let router = &self.kv.router;
        match pipeline::admit(router, &self.client, head.method.operation(), true) {
            Ok(capacity) => {
                let incoming = Incoming {
                    head,
                    capacity: capacity.expect("capacity was requested for the body"),
                    body: BytesMut::new(),
                    since: Instant::now(),
                    _open: Some(self.responses.open_request()),
                };
                self.incoming.insert(stream, incoming);
            }
            Err(Rejection::NoSlot) => {
                let overloaded = OVERLOADED.get_or_init(|| error_headers(&router.overloaded()).freeze());
                self.connection.fail(stream, overloaded);
            }
            Err(Rejection::Other(error)) => self.connection.fail(stream, &error_headers(&error)),
        }
    }

    fn on_body(&mut self, stream: u32, bytes: BytesMut, is_end: bool) {
        let Some(incoming) = self.incoming.get_mut(&stream) else {
            return;
        };
        let max = PREFIX_BYTES + self.kv.router.body_bytes_max();
        let error = if !incoming.capacity.grow(bytes.len()) {
            Some(byte_budget::no_capacity())
        } else if incoming.body.len() + bytes.len() > max {
            Some(self.kv.router.too_large("message"))
        } else {
            None
        };
        if let Some(error) = error {
            if let Some(incoming) = self.incoming.remove(&stream) {
                pipeline::count_rejection(&self.kv.router, incoming.head.method.operation(), error.code);
                self.connection.fail(stream, &error_headers(&error));
            }
            return;
        }
        if is_end && incoming.body.is_empty() {
            incoming.body = bytes;
        } else {
            // Copy the chunk, so that a slow request does not pin a much larger receive buffer.
            append_chunk(&mut incoming.body, &bytes);
        }
        if !is_end {
            return;
        }
        let Some(incoming) = self.incoming.remove(&stream) else {
            return;
        };
        let Incoming { mut head, capacity, body, _open, .. } = incoming;
        let caller = Caller::new(self.client.clone(), head.token.take());
        let (kv, body) = (self.kv.clone(), body.freeze());
        let (abort, registration) = AbortHandle::new_pair();
        self.aborts.insert(stream, abort);
        self.running.push(Box::pin(async move {
            let outcome = Abortable::new(execute(kv, caller, head, body), registration).await;
            drop((capacity, _open));
            (stream, outcome)
        }));
    }

    fn respond(&mut self, stream: u32, outcome: Result<KvResponse, ApiError>) {
        self.rapid_resets = self.rapid_resets.saturating_sub(1);
        let response = match outcome {
            Ok(response) => response,
            Err(error) => return self.connection.fail(stream, &error_headers(&error)),
        };
        let kind = response.method().operation().response;
        let len = response.len();
        let Some(capacity) = self.responses.reserve(kind, &self.kv.router.response_bytes, len) else {
            let error = responses::no_capacity();
            return self.connection.fail(stream, &error_headers(&error));
        };
        self.connection.respond(stream, len, |out| response.encode(out));
        if self.connection.is_waiting(stream) {
            self.waiting.insert(stream, capacity);
        } else {
            self.unwritten.push_back((self.queued(), capacity));
        }
    }

    /// Times out incomplete requests and unread responses. Returns `Ready` after each periodic check.
    fn poll_timeouts(&mut self, context: &mut Context<'_>) -> io::Result<Poll<()>> {
        let now = Instant::now();
        let unwritten_since = (!self.connection.out.is_empty()).then_some(self.progress);
        // A client may read from the socket without ever opening the window for hyper's data.
        let held_since = self.connection.held_since();
        let unread_since = unwritten_since.into_iter().chain(held_since).min();
        let has_unread = unread_since.is_some() || self.connection.waiting().next().is_some();
        if !has_unread {
            self.progress = now;
            if self.incoming.is_empty() {
                self.timer = None;
                return Ok(Poll::Pending);
            }
        }
        let pause = (self.limit / CHECKS_PER_TIMEOUT).max(Duration::from_millis(1));
        let timer = self.timer.get_or_insert_with(|| Box::pin(sleep(pause)));
        if timer.as_mut().poll(context).is_pending() {
            return Ok(Poll::Pending);
        }
        self.timer = None;
        if unread_since.is_some_and(|since| now >= since + self.limit) {
            return Err(io::Error::other("the client is not reading its responses"));
        }
        let late =
            |(stream, since)| (now >= responses::stall_deadline(since, self.progress, self.limit)).then_some(stream);
        let unread: Vec<u32> = self.connection.waiting().filter_map(late).collect();
        for stream in unread {
            tracing::debug!("resetting a stream because the client is not reading it");
            self.waiting.remove(&stream);
            self.connection.reset(stream);
        }
        let incoming = self.incoming.iter();
        let late = incoming.filter(|(_, call)| now >= call.since + self.limit);
        for stream in late.map(|(stream, _)| *stream).collect::<Vec<_>>() {
            self.incoming.remove(&stream);
            let error = byte_budget::timed_out();
            self.connection.fail(stream, &error_headers(&error));
        }
        Ok(Poll::Ready(()))
    }
}

/// Appends a chunk to a request body. The buffer grows to the declared message size in one step, but only once
/// half has arrived, because the byte budget covers only received bytes.
fn append_chunk(body: &mut BytesMut, chunk: &[u8]) {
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

/// Appends up to [`READ_BYTES`] to `buffer`, allocating only for the bytes that actually arrive.
fn poll_read_small(
    source: Pin<&mut impl AsyncRead>,
    context: &mut Context<'_>,
    buffer: &mut BytesMut,
) -> Poll<io::Result<usize>> {
    let mut bytes = [MaybeUninit::uninit(); READ_BYTES];
    let mut bytes = ReadBuf::uninit(&mut bytes);
    ready!(source.poll_read(context, &mut bytes))?;
    buffer.extend_from_slice(bytes.filled());
    Poll::Ready(Ok(bytes.filled().len()))
}

/// Encodes an error as a trailers-only header block that does not use the dynamic table.
fn error_headers(error: &ApiError) -> BytesMut {
    let mut headers = HeaderMap::new();
    // This cannot fail, because the message is percent-encoded.
    let _ = error.to_status().add_header(&mut headers);
    let mut block = BytesMut::from(&b"\x88"[..]);
    headers::put_field(&mut block, b"content-type", b"application/grpc");
    for (name, value) in &headers {
        headers::put_field(&mut block, name.as_str().as_bytes(), value.as_bytes());
    }
    block
}
