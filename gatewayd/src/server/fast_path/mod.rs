//! A low-overhead path for unary gRPC calls: the native key-value calls, and the small calls of the etcd API.
//!
//! For such a call, hyper, tower and tonic take longer than all other work combined. A dedicated task therefore owns
//! the socket, intercepts these calls ([`connection`]) and relays everything else to hyper over an in-memory pipe. On
//! the etcd port, "hyper" stands for its h2 library. Both paths admit a call through `pipeline::admit`.
//!
//! The fast path does not handle streams of requests, compressed messages, JSON or REST.

mod calls;
mod charges;
pub mod connection;
pub(crate) mod frames;
pub mod headers;
pub(crate) mod huffman;
pub(super) mod relay;
mod streams;
#[cfg(test)]
mod tests;

use crate::auth::Client;
use crate::etcd::EtcdApi;
use crate::limits::memory::Reservation;
use crate::limits::requests;
use crate::limits::responses::{self, OpenRequest};
use crate::service::kv::KvService;
use crate::tls::Socket;
use axum::body::Body;
use bytes::{Buf, BytesMut};
use connection::{Connection, WAITING_MAX};
use futures::StreamExt;
use futures::future::{AbortHandle, Aborted};
use futures::stream::FuturesUnordered;
use relay::SocketEnd;
use std::collections::{BTreeMap, VecDeque};
use std::future::poll_fn;
use std::io;
use std::mem::MaybeUninit;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use streams::{Incoming, Outcome, Output};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt, ReadBuf};
use tokio::time::{Instant, Sleep, sleep, timeout};
use tokio_util::io::poll_read_buf;

/// The initial read size, which grows whenever a read fills the buffer.
const READ_BYTES: usize = 4 << 10;
/// The maximum read size.
const READ_BYTES_MAX: usize = 64 << 10;
/// Reading pauses while more than this waits for the client. Large responses and relayed frames stay below it, so they
/// do not delay the client's other requests.
const UNWRITTEN_MAX: usize = 3 * WAITING_MAX;
/// The number of timeout checks per timeout period.
const CHECKS_PER_TIMEOUT: u32 = 16;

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
    responses: Arc<responses::Connection>,
    /// Counts the fast-path calls as an open request until all of their responses are complete.
    open: Option<OpenRequest>,
    incoming: BTreeMap<u32, Incoming>,
    running: FuturesUnordered<Pin<Box<dyn Future<Output = Outcome> + Send>>>,
    aborts: BTreeMap<u32, AbortHandle>,
    /// The rest of each streamed response whose latest part is being sent.
    streamed: BTreeMap<u32, Body>,
    /// The capacity for hyper's frames that are blocked by flow control, in units of `HELD_STEP_BYTES`.
    held: Vec<Reservation>,
    /// The capacity for input that has been read ahead for hyper, in the same units.
    read_ahead: Vec<Reservation>,
    /// The capacity held by responses that are blocked by flow control.
    waiting: BTreeMap<u32, Reservation>,
    /// The capacity held by fully buffered responses, each with the value of `written` at which it is released.
    unwritten: VecDeque<(u64, Reservation)>,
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
        responses: Arc<responses::Connection>,
    ) -> ClientSocket {
        let limit = Duration::from_millis(kv.router.config.limits.timeout_ms_max);
        let connection = etcd
            .as_ref()
            .map_or_else(Connection::default, |_| Connection::for_etcd(kv.router.memory.sizes.first_window));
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
            self.reject(stream, requests::timed_out());
        }
        Ok(Poll::Ready(()))
    }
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
