//! A low-overhead path for unary gRPC calls: the native key-value calls, and the small calls of the etcd API.
//!
//! For such a call, hyper, tower and tonic take longer than all other work combined. A dedicated task therefore owns
//! the socket, intercepts these calls ([`connection`]) and relays everything else to hyper over an in-memory pipe. On
//! the etcd port, "hyper" stands for its h2 library. Both paths admit a call through `pipeline::admit`.
//!
//! The fast path does not handle streams of requests, compressed messages, JSON or REST.

mod calls;
pub mod connection;
pub(crate) mod frames;
pub mod headers;
pub(crate) mod huffman;
pub(super) mod relay;
#[cfg(test)]
mod tests;

use crate::auth::Client;
use crate::etcd::{EtcdApi, UnaryBody};
use crate::grpc::PREFIX_BYTES;
use crate::limits::byte_budget::{self, RequestCapacity};
use crate::limits::responses::{self, ClientResponses, OpenRequest, ResponseCapacity, ResponseKind};
use crate::pipeline::{self, Admitted, Rejection};
use crate::service::kv::KvService;
use crate::tls::Socket;
use axum::body::Body;
use bytes::{Buf, Bytes, BytesMut};
use calls::Response;
use connection::{Connection, Event, HELD_MAX, Violation, WAITING_MAX};
use futures::StreamExt;
use futures::future::{AbortHandle, Abortable, Aborted};
use futures::stream::FuturesUnordered;
use headers::Head;
use http::HeaderMap;
use http_body_util::BodyExt;
use hyper::body::Frame;
use mareedb_api::ApiError;
use relay::SocketEnd;
use std::collections::{BTreeMap, VecDeque};
use std::future::poll_fn;
use std::io;
use std::mem::MaybeUninit;
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt, ReadBuf};
use tokio::time::{Instant, Sleep, sleep, timeout};
use tokio_util::io::poll_read_buf;
use tonic::Status;

/// The initial read size, which grows whenever a read fills the buffer.
const READ_BYTES: usize = 4 << 10;
/// The maximum read size.
const READ_BYTES_MAX: usize = 64 << 10;
/// Reading pauses while more than this waits for the client. Large responses and relayed frames stay below it, so they
/// do not delay the client's other requests.
const UNWRITTEN_MAX: usize = 3 * WAITING_MAX;
/// The unit in which relayed frames are charged to a budget while flow control blocks hyper.
const HELD_STEP_BYTES: usize = 64 << 10;
/// The most input that is read ahead for a blocked hyper.
const READ_AHEAD_MAX: usize = 16 << 20;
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
    admitted: Admitted,
    body: BytesMut,
    since: Instant,
}

/// The header block of the native response when all slots are in use. Rejections must be cheap, so it is cached.
static OVERLOADED: OnceLock<Bytes> = OnceLock::new();

/// What a call has produced.
enum Output {
    Response(Result<Response, Status>),
    /// The next frame of a streamed response, and the rest of its body.
    Frame(Option<Frame<Bytes>>, Body),
}

type Outcome = (u32, Result<Output, Aborted>);

/// A client's socket.
pub(super) struct ClientSocket {
    kv: Arc<KvService>,
    /// Set on the etcd port.
    etcd: Option<Arc<EtcdApi>>,
    client: Arc<Client>,
    socket: Socket,
    /// The pipe to hyper, or `None` once hyper has closed the connection.
    hyper: Option<SocketEnd>,
    connection: Connection,
    responses: ClientResponses,
    /// Counts the fast-path calls as an open request until all of their responses are complete.
    open: Option<OpenRequest>,
    incoming: BTreeMap<u32, Incoming>,
    running: FuturesUnordered<Pin<Box<dyn Future<Output = Outcome> + Send>>>,
    aborts: BTreeMap<u32, AbortHandle>,
    /// The rest of each streamed response whose latest part is being sent.
    streamed: BTreeMap<u32, Body>,
    /// The capacity for hyper's frames that are blocked by flow control, in units of [`HELD_STEP_BYTES`].
    held: Vec<ResponseCapacity>,
    /// The capacity for input that has been read ahead for hyper, in the same units.
    read_ahead: Vec<Arc<RequestCapacity>>,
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
    pub(super) fn new(
        kv: Arc<KvService>,
        etcd: Option<Arc<EtcdApi>>,
        client: Arc<Client>,
        socket: Socket,
        hyper: SocketEnd,
        responses: ClientResponses,
    ) -> ClientSocket {
        let limit = Duration::from_millis(kv.router.config.limits.timeout_ms_max);
        let connection =
            etcd.as_ref().map_or_else(Connection::default, |_| Connection::for_etcd(kv.router.budgets.first_window));
        ClientSocket {
            kv,
            etcd,
            client,
            socket,
            hyper: Some(hyper),
            connection,
            responses,
            open: None,
            incoming: BTreeMap::new(),
            running: FuturesUnordered::new(),
            aborts: BTreeMap::new(),
            streamed: BTreeMap::new(),
            held: Vec::new(),
            read_ahead: Vec::new(),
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
    pub(super) async fn run(mut self) -> io::Result<()> {
        self.responses.clone().scope(poll_fn(|context| self.poll(context))).await?;
        if self.hyper.is_none() {
            // The TLS layer waits until the client has taken the data that it has buffered.
            timeout(self.limit, self.socket.shutdown()).await??;
        }
        Ok(())
    }

    fn poll(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        loop {
            let mut made_progress = self.process_events()?;
            while let Poll::Ready(Some((stream, outcome))) = self.running.poll_next_unpin(context) {
                made_progress = true;
                self.aborts.remove(&stream);
                match outcome {
                    Ok(Output::Response(response)) => self.respond(stream, response),
                    Ok(Output::Frame(frame, rest)) => self.send_frame(stream, frame, rest),
                    Err(Aborted) => {}
                }
            }
            made_progress |= self.charge_held();
            made_progress |= self.poll_hyper(context);
            made_progress |= self.poll_write(context)?;
            made_progress |= self.resume_streamed();
            made_progress |= self.charge_read_ahead();
            if !self.connection.has_calls() {
                self.open = None;
                if self.hyper.is_none() && self.is_written() {
                    return Poll::Ready(Ok(()));
                }
            }
            // Read all that has arrived, so that a call's headers are not separated from its body.
            while let Poll::Ready(bytes) = self.poll_read(context)? {
                if bytes == 0 && !made_progress {
                    return Poll::Ready(Ok(()));
                }
                made_progress = true;
                if bytes == 0 || self.connection.from_client.len() >= READ_BYTES_MAX {
                    break;
                }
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
        if connection.out.len() > UNWRITTEN_MAX || connection.to_hyper.len() > connection.to_hyper_max {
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
        }
        if made_progress && self.connection.out.is_empty() {
            // An idle connection keeps no buffer. hyper goes first, because large responses would leave it no space.
            self.connection.out = BytesMut::new();
            self.connection.forward_to_client();
            self.connection.send_waiting();
        }
        if std::mem::take(&mut self.connection.has_sent_data) {
            self.responses.on_progress();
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

    /// Charges the frames that flow control holds back from hyper. If the budget is exhausted, hyper keeps the
    /// following ones. Returns whether more may be held now.
    fn charge_held(&mut self) -> bool {
        let steps = self.connection.held_bytes().min(HELD_MAX).div_ceil(HELD_STEP_BYTES);
        // Until then, the frames may only have moved to the output buffer.
        if self.connection.out.len() <= WAITING_MAX {
            self.held.truncate(steps);
        }
        let (budget, before) = (&self.kv.router.response_bytes, self.held.len());
        self.held.extend((before..steps).map_while(|_| ResponseKind::Read.reserve_for_client(budget, HELD_STEP_BYTES)));
        self.connection.held_max = self.held.len() * HELD_STEP_BYTES;
        self.held.len() > before
    }

    /// Charges the input that hyper has not read, and allows more of it while held frames block hyper's writes. hyper
    /// stops reading when it cannot respond to a ping, and the window update that would unblock it may follow an
    /// upload. Returns whether more may be read now.
    fn charge_read_ahead(&mut self) -> bool {
        let connection = &mut self.connection;
        let is_blocked = connection.held_bytes() > connection.held_max;
        let before = std::mem::replace(&mut connection.to_hyper_max, WAITING_MAX);
        if !is_blocked && self.read_ahead.is_empty() {
            return false;
        }
        let in_pipe = self.hyper.as_ref().map_or(0, SocketEnd::unread_bytes);
        let excess = (in_pipe + connection.to_hyper.len()).saturating_sub(WAITING_MAX);
        let steps = excess.min(READ_AHEAD_MAX).div_ceil(HELD_STEP_BYTES);
        self.read_ahead.truncate(steps);
        if is_blocked {
            let budget = self.etcd.as_ref().map_or(&self.kv.router.request_bytes, |etcd| etcd.waiting_budget());
            let reserve = |_| budget.reserve_request().filter(|capacity| capacity.grow(HELD_STEP_BYTES));
            let missing = self.read_ahead.len()..steps;
            self.read_ahead.extend(missing.map_while(reserve));
            connection.to_hyper_max += (self.read_ahead.len() * HELD_STEP_BYTES).saturating_sub(in_pipe);
        }
        connection.to_hyper_max > before
    }

    /// Exchanges bytes with hyper. Returns whether any progress was made.
    fn poll_hyper(&mut self, context: &Context<'_>) -> bool {
        let connection = &mut self.connection;
        if let Some(made_progress) = self.hyper.as_ref().and_then(|hyper| hyper.exchange(connection, context)) {
            return made_progress;
        }
        // hyper has closed the connection, so only the remaining calls matter.
        connection.stop_accepting();
        connection.forward_to_client();
        if frames::complete_frame_len(&connection.from_hyper).is_none() {
            // hyper stopped in the middle of a frame.
            connection.from_hyper.clear();
        }
        let was_full = !std::mem::take(&mut connection.to_hyper).is_empty();
        self.hyper.take().is_some() || was_full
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
                self.connection.finish(stream, &error_headers(&head.status_of(rejection.into_error(router))));
            }
        }
    }

    /// Fails a call whose body is still arriving.
    fn reject(&mut self, stream: u32, error: ApiError) {
        if let Some(Incoming { head, .. }) = self.incoming.remove(&stream) {
            self.connection.finish(stream, &error_headers(&head.status_of(error)));
        }
    }

    fn on_body(&mut self, stream: u32, bytes: BytesMut, is_end: bool) {
        let Some(incoming) = self.incoming.get_mut(&stream) else {
            return;
        };
        let max = PREFIX_BYTES + self.kv.router.body_bytes_max();
        let error = if incoming.admitted.capacity.as_ref().is_some_and(|capacity| !capacity.grow(bytes.len())) {
            Some(byte_budget::no_capacity())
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

    fn respond(&mut self, stream: u32, response: Result<Response, Status>) {
        self.rapid_resets = self.rapid_resets.saturating_sub(1);
        let capacity = match response {
            Ok(Response::Kv(response)) => {
                let (kind, len) = (response.method().operation().response, response.len());
                let Some(capacity) = self.responses.reserve(kind, &self.kv.router.response_bytes, len) else {
                    return self.connection.finish(stream, &error_headers(&responses::no_capacity().to_status()));
                };
                self.connection.respond(stream, len, |out| response.encode(out));
                capacity
            }
            Ok(Response::Etcd(UnaryBody::Whole(encoded, capacity))) => {
                let message = &encoded[PREFIX_BYTES..];
                self.connection.respond(stream, message.len(), |out| out.extend_from_slice(message));
                capacity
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
    fn send_frame(&mut self, stream: u32, frame: Option<Frame<Bytes>>, rest: Body) {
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
    fn resume_streamed(&mut self) -> bool {
        let sent: Vec<_> = self.streamed.extract_if(.., |stream, _| !self.connection.is_waiting(*stream)).collect();
        let made_progress = !sent.is_empty();
        for (stream, mut body) in sent {
            self.start(stream, async move { Output::Frame(body.frame().await.and_then(Result::ok), body) });
        }
        made_progress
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
            self.streamed.remove(&stream);
            self.connection.reset(stream);
        }
        let incoming = self.incoming.iter();
        let late = incoming.filter(|(_, call)| now >= call.since + self.limit);
        for stream in late.map(|(stream, _)| *stream).collect::<Vec<_>>() {
            self.reject(stream, byte_budget::timed_out());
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
