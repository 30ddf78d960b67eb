//! Wraps a client socket. For HTTP/1, it adds a header timeout and a lingering close, and keeps hyper's read buffer
//! within its reservation. For HTTP/2, it repairs `:authority`.

use super::authority::Authority;
use crate::limits::ledger::{FULL, Level, SPARE};
use crate::limits::memory::Reservation;
use bytes::{Buf, BufMut, BytesMut};
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, Sleep, sleep_until};
use tokio_util::io::poll_read_buf;

/// The time limit for receiving HTTP/1 request headers, measured from their first byte.
const HEADERS_LIMIT: Duration = Duration::from_secs(10);

/// The sizes of hyper's read buffer. It doubles whenever one read fills it, and an idle connection keeps it.
const SMALL_BUFFER_BYTES: usize = 8 << 10;
const LARGE_BUFFER_BYTES: usize = 32 << 10;

/// After its last response, an HTTP/1 connection discards input until the client has been silent for this long.
const LINGER_LIMIT: Duration = Duration::from_secs(2);
/// The maximum total linger time. It lets a slow client finish an upload that was rejected based on its headers.
const LINGER_MAX: Duration = Duration::from_secs(30);

/// Counts requests with complete headers.
#[derive(Debug, Default)]
pub struct Requests {
    started: AtomicU64,
    finished: AtomicU64,
    /// Whether the last response was an error, which may have been sent before the request body was read.
    has_failed: AtomicBool,
    /// Whether the connection closes after its first response.
    is_single: AtomicBool,
}

/// Counts a request as open until this is dropped.
#[derive(Debug)]
pub struct RequestGuard(Arc<Requests>);

impl Requests {
    /// Records that a request's headers are complete.
    pub fn open(self: &Arc<Self>) -> RequestGuard {
        self.started.fetch_add(1, Ordering::Relaxed);
        RequestGuard(self.clone())
    }

    /// Records the status of a response.
    pub fn record_response(&self, status: http::StatusCode) {
        self.has_failed.store(!status.is_success(), Ordering::Relaxed);
    }

    /// Closes the connection after its first response.
    pub(super) fn allow_only_one(&self) {
        self.is_single.store(true, Ordering::Relaxed);
    }

    pub(super) fn allows_only_one(&self) -> bool {
        self.is_single.load(Ordering::Relaxed)
    }

    fn may_have_unread_body(&self) -> bool {
        self.has_failed.load(Ordering::Relaxed)
    }

    fn started(&self) -> u64 {
        self.started.load(Ordering::Relaxed)
    }

    fn are_open(&self) -> bool {
        self.started() != self.finished.load(Ordering::Relaxed)
    }
}

impl Drop for RequestGuard {
    fn drop(&mut self) {
        self.0.finished.fetch_add(1, Ordering::Relaxed);
    }
}

/// A connection that replays the bytes already read for protocol detection.
pub struct ClientStream<S> {
    /// Bytes that are returned before any more are read.
    unread: BytesMut,
    stream: S,
    protocol: Protocol,
    /// The idle timer and the final deadline of a lingering close. Set once the write side is shut down.
    lingering: Option<(Pin<Box<Sleep>>, Instant)>,
}

enum Protocol {
    Http1(HeaderTimer, ReadBuffer),
    Http2(Option<Authority>),
}

/// Limits the time for the headers of the next request.
struct HeaderTimer {
    requests: Arc<Requests>,
    /// The time when the headers started to arrive, and the number of earlier requests.
    started_at: Option<(Instant, u64)>,
    timer: Option<Pin<Box<Sleep>>>,
}

/// Limits hyper's read buffer to the memory that the connection has reserved (RAM-1).
struct ReadBuffer {
    /// The connection's memory, or `None` if it is exempt.
    memory: Option<Reservation>,
    bytes: usize,
    /// The number of earlier requests, and the bytes that have arrived of the next one's headers.
    headers: (u64, usize),
}

impl ReadBuffer {
    /// Reads less than would make hyper enlarge its buffer.
    fn poll_read(
        &self,
        stream: &mut (impl AsyncRead + Unpin),
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<usize>> {
        poll_read_buf(Pin::new(stream), context, &mut buffer.limit(self.bytes - 1))
    }

    /// Enlarges the buffer if headers need that, or if a body benefits from it and memory is plentiful.
    fn on_read(&mut self, bytes: usize, requests: &Requests) -> io::Result<()> {
        let earlier = if self.headers.0 == requests.started() { self.headers.1 } else { 0 };
        self.headers = (requests.started(), if requests.are_open() { 0 } else { earlier + bytes });
        if self.headers.1 > self.bytes {
            return self.grow_to(2 * self.headers.1, FULL).ok_or_else(|| io::ErrorKind::OutOfMemory.into());
        }
        if bytes + 1 == self.bytes && self.bytes < LARGE_BUFFER_BYTES {
            self.grow_to(LARGE_BUFFER_BYTES, SPARE);
        }
        Ok(())
    }

    fn grow_to(&mut self, bytes: usize, level: Level) -> bool {
        // hyper may allocate twice the size that it needs.
        let fits = self.memory.as_ref().is_none_or(|memory| memory.try_grow(2 * (bytes - self.bytes), level));
        self.bytes = if fits { bytes } else { self.bytes };
        fits
    }
}

impl<S> ClientStream<S> {
    /// Wraps an HTTP/1 connection, which holds `memory`.
    pub(crate) fn http1(
        first_bytes: Vec<u8>,
        stream: S,
        requests: Arc<Requests>,
        memory: Option<Reservation>,
    ) -> ClientStream<S> {
        let started_at = Some((Instant::now(), requests.started()));
        let buffer = ReadBuffer { memory, bytes: SMALL_BUFFER_BYTES, headers: (0, 0) };
        let protocol = Protocol::Http1(HeaderTimer { requests, started_at, timer: None }, buffer);
        ClientStream { unread: first_bytes[..].into(), stream, protocol, lingering: None }
    }

    /// Wraps an HTTP/2 connection. If `grpc` is set, `:authority` is repaired.
    pub fn http2(first_bytes: Vec<u8>, stream: S, grpc: bool) -> ClientStream<S> {
        let protocol = Protocol::Http2(grpc.then(Authority::default));
        ClientStream { unread: first_bytes[..].into(), stream, protocol, lingering: None }
    }
}

impl HeaderTimer {
    /// Starts the timeout when the first bytes of a new request arrive.
    fn on_bytes(&mut self) {
        if self.started_at.is_none() && !self.requests.are_open() {
            self.started_at = Some((Instant::now(), self.requests.started()));
        }
    }

    /// Returns `Ready` when the headers have timed out.
    fn poll_timeouts(&mut self, context: &mut Context<'_>) -> Poll<()> {
        match self.started_at {
            Some((at, started)) if started == self.requests.started() => {
                let new = || Box::pin(sleep_until(at + HEADERS_LIMIT));
                self.timer.get_or_insert_with(new).as_mut().poll(context)
            }
            // The headers are complete, so further bytes belong to a body or to the next request.
            _ => {
                (self.started_at, self.timer) = (None, None);
                Poll::Pending
            }
        }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for ClientStream<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let ClientStream { unread, stream, protocol, .. } = &mut *self;
        while unread.is_empty() {
            let before = buffer.filled().len();
            match protocol {
                Protocol::Http1(headers, limit) => {
                    let Poll::Ready(bytes) = limit.poll_read(stream, context, buffer)? else {
                        return headers.poll_timeouts(context).map(|()| Err(io::ErrorKind::TimedOut.into()));
                    };
                    headers.on_bytes();
                    return Poll::Ready(limit.on_read(bytes, &headers.requests));
                }
                Protocol::Http2(authority) => {
                    ready!(Pin::new(&mut *stream).poll_read(context, buffer))?;
                    let Some(authority) = authority.as_mut().filter(|_| buffer.filled().len() > before) else {
                        return Poll::Ready(Ok(()));
                    };
                    authority.correct(&buffer.filled()[before..], unread);
                    buffer.set_filled(before);
                }
            }
        }
        let len = unread.len().min(buffer.remaining());
        buffer.put_slice(&unread[..len]);
        unread.advance(len);
        if unread.is_empty() {
            // An idle connection keeps no buffer.
            *unread = BytesMut::new();
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncWrite for ClientStream<S> {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }
    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }
    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = &mut *self;
        let Some((limit, latest)) = &mut this.lingering else {
            ready!(Pin::new(&mut this.stream).poll_shutdown(context))?;
            // RFC 9112, 9.6: data arriving after the close would reset the connection, and the client would lose the
            // response.
            if matches!(&this.protocol, Protocol::Http1(headers, _) if headers.requests.may_have_unread_body()) {
                this.lingering =
                    Some((Box::pin(sleep_until(Instant::now() + LINGER_LIMIT)), Instant::now() + LINGER_MAX));
                return self.poll_shutdown(context);
            }
            return Poll::Ready(Ok(()));
        };
        let mut discarded = [0; 16 << 10];
        while limit.as_mut().poll(context).is_pending() {
            let mut buffer = ReadBuf::new(&mut discarded);
            let read = ready!(Pin::new(&mut this.stream).poll_read(context, &mut buffer));
            if read.is_err() || buffer.filled().is_empty() {
                break;
            }
            limit.as_mut().reset((Instant::now() + LINGER_LIMIT).min(*latest));
        }
        Poll::Ready(Ok(()))
    }
    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(context, bytes)
    }
    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }
}
