//! Serves the unary calls for keys over gRPC with next to nothing between socket and request.
//!
//! hyper, tower and tonic take longer for such a call than all else together. So a task of its own reads and writes the socket, takes these
//! calls out of the connection ([`connection`]), and has hyper serve everything else over a pipe, as if that was the client. All rules of the
//! [gate](crate::server::middleware) hold here, too.
//!
//! Non-goals: calls that stream, messages that are compressed, REST.

mod calls;
pub mod connection;
mod frames;
pub mod headers;
mod huffman;
#[cfg(test)]
mod tests;

use crate::auth::{Client, Who};
use crate::limits::byte_budget::{self, RequestCapacity};
use crate::limits::responses::{self, AnswerCapacity, AnswerKind, ClientAnswers, OpenRequest};
use crate::service::kv::KvService;
use crate::tls::Socket;
use bytes::{Buf, Bytes, BytesMut};
use calls::{Answer, carry_out};
use connection::{Connection, Event, Violation, WAITING_MAX};
use futures::StreamExt;
use futures::future::{AbortHandle, Abortable, Aborted};
use futures::stream::FuturesUnordered;
use headers::{Head, Method};
use http::HeaderMap;
use mareedb_api::{ApiError, ErrorCode};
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

/// Bytes that are read at once, unless there was more the last time.
const READ_BYTES: usize = 4 << 10;
/// Bytes that are read at once from a client that sends much.
const READ_BYTES_MAX: usize = 64 << 10;
/// Calls that may come together with their cancellation, beyond those that are answered. They take no place among those in flight, and
/// cost work. After a stall of the network all calls that have passed their deadline meanwhile come like that.
const CANCELLED_AT_ONCE_MAX: usize = if cfg!(test) { 1000 } else { 100_000 };
/// After this long without such a call they are counted anew.
const CANCELLED_MEMORY: Duration = Duration::from_secs(10);
/// Parts of a client's time after which it is looked whether it is over.
const CHECKS: u32 = 16;

/// A call whose message has not come as a whole.
struct Incoming {
    head: Head,
    capacity: Arc<RequestCapacity>,
    body: BytesMut,
    since: Instant,
    _open: Option<OpenRequest>,
}

/// The headers of the answer when all slots are taken: refusing must take little.
static OVERLOADED: OnceLock<Bytes> = OnceLock::new();

type Outcome = (u32, Result<Result<Answer, ApiError>, Aborted>);

/// A client's socket.
pub struct ClientSocket {
    kv: Arc<KvService>,
    client: Arc<Client>,
    socket: Socket,
    /// hyper is at the other end; `None`: it has closed the connection.
    hyper: Option<DuplexStream>,
    connection: Connection,
    answers: ClientAnswers,
    incoming: BTreeMap<u32, Incoming>,
    running: FuturesUnordered<Pin<Box<dyn Future<Output = Outcome> + Send>>>,
    aborts: BTreeMap<u32, AbortHandle>,
    /// Capacity of answers of which a part waits for the client's window.
    waiting: BTreeMap<u32, AnswerCapacity>,
    /// Capacity of the others, each until so many bytes are written.
    unwritten: VecDeque<(u64, AnswerCapacity)>,
    /// Bytes that were written so far.
    written: u64,
    /// Calls that came together with their cancellation, less those that were answered since.
    cancelled_at_once: usize,
    last_cancelled: Instant,
    /// When the client read something last, or there was nothing to read.
    progress: Instant,
    /// How long a client may take for a body, and to read an answer.
    limit: Duration,
    timer: Option<Pin<Box<Sleep>>>,
    /// Bytes to read at once.
    read_bytes: usize,
}

impl ClientSocket {
    /// Serves `socket`, whose preface was read, and leaves to hyper, at the other end of the pipe, what is not served here.
    pub fn new(
        kv: Arc<KvService>,
        client: Arc<Client>,
        socket: Socket,
        hyper: DuplexStream,
        answers: ClientAnswers,
    ) -> ClientSocket {
        let limit = Duration::from_millis(kv.router.config.limits.timeout_ms_max);
        ClientSocket {
            kv,
            client,
            socket,
            hyper: Some(hyper),
            connection: Connection::default(),
            answers,
            incoming: BTreeMap::new(),
            running: FuturesUnordered::new(),
            aborts: BTreeMap::new(),
            waiting: BTreeMap::new(),
            unwritten: VecDeque::new(),
            written: 0,
            cancelled_at_once: 0,
            last_cancelled: Instant::now(),
            progress: Instant::now(),
            limit,
            timer: None,
            read_bytes: READ_BYTES,
        }
    }

    /// Serves until the client has gone, or hyper has closed the connection and all calls are answered.
    ///
    /// # Errors
    /// The connection is lost, the client breaks the protocol, or does not read.
    pub async fn run(mut self) -> io::Result<()> {
        poll_fn(|context| self.poll(context)).await
    }

    fn poll(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        loop {
            let mut has_moved = self.take_events()?;
            while let Poll::Ready(Some((stream, outcome))) = self.running.poll_next_unpin(context) {
                has_moved = true;
                self.aborts.remove(&stream);
                if let Ok(outcome) = outcome {
                    self.answer(stream, outcome);
                }
            }
            has_moved |= self.poll_hyper(context)?;
            has_moved |= self.poll_write(context)?;
            if self.hyper.is_none() && !self.connection.has_calls() && self.is_written() {
                return Pin::new(&mut self.socket).poll_shutdown(context);
            }
            match self.poll_read(context)? {
                Poll::Ready(0) => return Poll::Ready(Ok(())),
                Poll::Ready(_) => has_moved = true,
                Poll::Pending => {}
            }
            if !has_moved && self.poll_late(context)?.is_pending() {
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
            // Once that is written, or read by hyper, this is asked again.
            return Ok(Poll::Pending);
        }
        let (socket, buffer) = (Pin::new(&mut self.socket), &mut connection.from_client);
        let read = if self.read_bytes > READ_BYTES {
            buffer.reserve(self.read_bytes);
            poll_read_buf(socket, context, buffer)
        } else {
            poll_read_few(socket, context, buffer)
        };
        let Poll::Ready(bytes) = read? else {
            if buffer.is_empty() {
                // An idle connection takes no memory.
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

    /// Writes as much as the socket takes. Returns whether it took anything.
    fn poll_write(&mut self, context: &mut Context<'_>) -> io::Result<bool> {
        let mut has_moved = false;
        while !self.connection.out.is_empty() {
            let out = &mut self.connection.out;
            match Pin::new(&mut self.socket).poll_write(context, out)? {
                Poll::Ready(bytes) => {
                    out.advance(bytes);
                    self.written += bytes as u64;
                    self.progress = Instant::now();
                    has_moved = true;
                }
                Poll::Pending => break,
            }
            if self.connection.out.is_empty() {
                self.connection.send_waiting();
            }
        }
        // TLS may have kept some of it.
        let _ = Pin::new(&mut self.socket).poll_flush(context)?;
        if has_moved {
            self.release_written();
        }
        Ok(has_moved)
    }

    /// Releases the capacity of answers that are written.
    fn release_written(&mut self) {
        if !self.waiting.is_empty() {
            let (connection, end) = (&self.connection, self.queued());
            let gone = self.waiting.extract_if(.., |stream, _| !connection.is_waiting(*stream));
            self.unwritten.extend(gone.map(|(_, capacity)| (end, capacity)));
        }
        while self.unwritten.front().is_some_and(|(end, _)| *end <= self.written) {
            self.unwritten.pop_front();
        }
    }

    /// Bytes that were written, and those that are about to be.
    fn queued(&self) -> u64 {
        self.written + self.connection.out.len() as u64
    }

    /// Exchanges bytes with hyper. Returns whether there were any.
    fn poll_hyper(&mut self, context: &mut Context<'_>) -> io::Result<bool> {
        let mut has_moved = false;
        let connection = &mut self.connection;
        let Some(hyper) = &mut self.hyper else {
            // Only the calls that are left still matter.
            connection.pass_on();
            if frames::whole_frames(&connection.from_hyper).is_none() {
                // It ended in the middle of a frame.
                connection.from_hyper.clear();
            }
            let was_full = !connection.to_hyper.is_empty();
            connection.to_hyper.clear();
            return Ok(was_full);
        };
        // Also what came before: it may have waited for room behind large answers.
        connection.pass_on();
        while !connection.to_hyper.is_empty() {
            match Pin::new(&mut *hyper).poll_write(context, &connection.to_hyper) {
                Poll::Ready(Ok(bytes)) if bytes > 0 => {
                    connection.to_hyper.advance(bytes);
                    has_moved = true;
                }
                // It is closing the connection, and reads no more.
                Poll::Ready(_) => connection.to_hyper.clear(),
                Poll::Pending => break,
            }
        }
        while connection.from_hyper.len() <= WAITING_MAX {
            let buffer = &mut connection.from_hyper;
            let Poll::Ready(bytes) = poll_read_few(Pin::new(&mut *hyper), context, buffer) else {
                if buffer.is_empty() {
                    *buffer = BytesMut::new();
                }
                break;
            };
            has_moved = true;
            if bytes? == 0 {
                self.hyper = None;
                connection.take_no_more();
                break;
            }
            connection.pass_on();
        }
        Ok(has_moved)
    }

    /// Looks into what the client has sent. Returns whether there was anything.
    fn take_events(&mut self) -> io::Result<bool> {
        let mut has_moved = false;
        let mut first = None;
        while let Some(event) = self.next_event()? {
            has_moved = true;
            match event {
                Event::Begun { stream, head } => {
                    first.get_or_insert(stream);
                    self.begin(stream, head);
                }
                Event::Body { stream, bytes, is_end } => self.take_body(stream, bytes, is_end),
                Event::Reset { stream } => {
                    if first.is_some_and(|first| stream >= first) {
                        let is_recent =
                            std::mem::replace(&mut self.last_cancelled, Instant::now()).elapsed() < CANCELLED_MEMORY;
                        self.cancelled_at_once = if is_recent { self.cancelled_at_once + 1 } else { 1 };
                    }
                    if self.cancelled_at_once > CANCELLED_AT_ONCE_MAX {
                        return Err(io::Error::other("the client only begins calls and cancels them"));
                    }
                    self.incoming.remove(&stream);
                    self.waiting.remove(&stream);
                    if let Some(abort) = self.aborts.remove(&stream) {
                        abort.abort();
                    }
                }
            }
        }
        Ok(has_moved)
    }

    fn next_event(&mut self) -> io::Result<Option<Event>> {
        let event = self.connection.next_event();
        event.map_err(|Violation(what)| io::Error::other(what))
    }

    /// A call begins: it is refused before its message is read if there is no place for it.
    fn begin(&mut self, stream: u32, head: Head) {
        self.client.count_if_plain(&self.kv.router.peers().tls.plain);
        if self.kv.router.admission.is_full() {
            let overloaded = OVERLOADED.get_or_init(|| error_headers(&self.kv.router.overloaded()).freeze());
            let (what, code) = (head.method.operation(), ErrorCode::Overloaded.as_str());
            self.kv.router.metrics.count_request(what, code, Duration::ZERO);
            return self.connection.fail(stream, overloaded);
        }
        let refused = if head.method == Method::Txn && self.kv.router.answer_bytes_are_full() {
            Some(responses::no_capacity())
        } else {
            None
        };
        let capacity = match refused {
            Some(error) => Err(error),
            None => {
                let capacity = self.kv.router.request_bytes.take_request();
                capacity.ok_or_else(byte_budget::no_capacity)
            }
        };
        match capacity {
            Ok(capacity) => {
                let incoming = Incoming {
                    head,
                    capacity,
                    body: BytesMut::new(),
                    since: Instant::now(),
                    _open: Some(self.answers.open_request()),
                };
                self.incoming.insert(stream, incoming);
            }
            Err(error) => self.refuse(stream, &head, &error),
        }
    }

    /// Answers a call that was not carried out, and counts it.
    fn refuse(&mut self, stream: u32, head: &Head, error: &ApiError) {
        let (what, code) = (head.method.operation(), error.code.as_str());
        self.kv.router.metrics.count_request(what, code, Duration::ZERO);
        self.connection.fail(stream, &error_headers(error));
    }

    fn take_body(&mut self, stream: u32, bytes: BytesMut, is_end: bool) {
        let Some(incoming) = self.incoming.get_mut(&stream) else {
            return;
        };
        let max = calls::PREFIX_BYTES + self.kv.router.body_bytes_max();
        let error = if !incoming.capacity.grow(bytes.len()) {
            Some(byte_budget::no_capacity())
        } else if incoming.body.len() + bytes.len() > max {
            Some(self.kv.router.too_large("message"))
        } else {
            None
        };
        if let Some(error) = error {
            if let Some(incoming) = self.incoming.remove(&stream) {
                self.refuse(stream, &incoming.head, &error);
            }
            return;
        }
        if is_end && incoming.body.is_empty() {
            incoming.body = bytes;
        } else {
            // Copied: the buffer that it came in may be much larger, and its end may take long.
            incoming.body.extend_from_slice(&bytes);
        }
        if !is_end {
            return;
        }
        let Some(incoming) = self.incoming.remove(&stream) else {
            return;
        };
        let Incoming { mut head, capacity, body, _open, .. } = incoming;
        let who = Who::new(self.client.clone(), head.token.take());
        let (kv, body) = (self.kv.clone(), body.freeze());
        let (abort, registration) = AbortHandle::new_pair();
        self.aborts.insert(stream, abort);
        self.running.push(Box::pin(async move {
            let outcome = Abortable::new(carry_out(kv, who, head, body), registration).await;
            drop((capacity, _open));
            (stream, outcome)
        }));
    }

    fn answer(&mut self, stream: u32, outcome: Result<Answer, ApiError>) {
        self.cancelled_at_once = self.cancelled_at_once.saturating_sub(1);
        let answer = match outcome {
            Ok(answer) => answer,
            Err(error) => return self.connection.fail(stream, &error_headers(&error)),
        };
        let kind = match answer {
            Answer::Get(_) => AnswerKind::Read,
            Answer::Put(_) | Answer::Delete(_) | Answer::Txn(_) => AnswerKind::Written,
        };
        let len = answer.len();
        let Some(capacity) = self.answers.take(kind, &self.kv.router.answer_bytes, len) else {
            let error = responses::no_capacity();
            return self.connection.fail(stream, &error_headers(&error));
        };
        self.connection.answer(stream, len, |out| answer.encode(out));
        if self.connection.is_waiting(stream) {
            self.waiting.insert(stream, capacity);
        } else {
            self.unwritten.push_back((self.queued(), capacity));
        }
    }

    /// Ends calls whose message does not come, and answers that nobody reads. Ready: there was one.
    fn poll_late(&mut self, context: &mut Context<'_>) -> io::Result<Poll<()>> {
        let now = Instant::now();
        let unwritten_since = (!self.connection.out.is_empty()).then_some(self.progress);
        // A client may read, and still open no window for hyper's data.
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
        let pause = (self.limit / CHECKS).max(Duration::from_millis(1));
        let timer = self.timer.get_or_insert_with(|| Box::pin(sleep(pause)));
        if timer.as_mut().poll(context).is_pending() {
            return Ok(Poll::Pending);
        }
        self.timer = None;
        if unread_since.is_some_and(|since| now >= since + self.limit) {
            return Err(io::Error::other("the client does not read what it has asked for"));
        }
        let late = |(stream, since)| (now >= responses::late_at(since, self.progress, self.limit)).then_some(stream);
        let unread: Vec<u32> = self.connection.waiting().filter_map(late).collect();
        for stream in unread {
            tracing::debug!("a stream is reset whose client does not read");
            self.waiting.remove(&stream);
            self.connection.reset(stream);
        }
        let incoming = self.incoming.iter();
        let late = incoming.filter(|(_, call)| now >= call.since + self.limit);
        for stream in late.map(|(stream, _)| *stream).collect::<Vec<_>>() {
            self.incoming.remove(&stream);
            let error = byte_budget::late();
            self.connection.fail(stream, &error_headers(&error));
        }
        Ok(Poll::Ready(()))
    }
}

/// Reads up to [`READ_BYTES`] to the end of a buffer, which takes no memory for what does not come.
fn poll_read_few(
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

/// An error as a block of headers that ends a stream, without references to a table.
fn error_headers(error: &ApiError) -> BytesMut {
    let mut headers = HeaderMap::new();
    // Its text is encoded for a header.
    let _ = error.to_status().add_header(&mut headers);
    let mut block = BytesMut::from(&b"\x88"[..]);
    headers::put_field(&mut block, b"content-type", b"application/grpc");
    for (name, value) in &headers {
        headers::put_field(&mut block, name.as_str().as_bytes(), value.as_bytes());
    }
    block
}
