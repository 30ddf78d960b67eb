//! Wraps a client socket. It adds a header timeout and a lingering close for HTTP/1, and repairs `:authority` for
//! HTTP/2.

use super::authority::Authority;
use bytes::{Buf, BytesMut};
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, Sleep, sleep_until};

/// The time limit for receiving HTTP/1 request headers, measured from their first byte.
const HEADERS_LIMIT: Duration = Duration::from_secs(10);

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
    Http1(HeaderTimer),
    Http2(Option<Authority>),
}

/// Limits the time for the headers of the next request.
struct HeaderTimer {
    requests: Arc<Requests>,
    /// The time when the headers started to arrive, and the number of earlier requests.
    started_at: Option<(Instant, u64)>,
    timer: Option<Pin<Box<Sleep>>>,
}

impl<S> ClientStream<S> {
    /// Wraps an HTTP/1 connection.
    pub fn http1(first_bytes: Vec<u8>, stream: S, requests: Arc<Requests>) -> ClientStream<S> {
        let started_at = Some((Instant::now(), requests.started()));
        let protocol = Protocol::Http1(HeaderTimer { requests, started_at, timer: None });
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
            let read = Pin::new(&mut *stream).poll_read(context, buffer);
            match protocol {
                Protocol::Http1(headers) if read.is_pending() => {
                    ready!(headers.poll_timeouts(context));
                    return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
                }
                Protocol::Http1(headers) => headers.on_bytes(),
                Protocol::Http2(Some(authority)) if buffer.filled().len() > before => {
                    authority.correct(&buffer.filled()[before..], unread);
                    buffer.set_filled(before);
                    continue;
                }
                Protocol::Http2(_) => {}
            }
            return read;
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
            if matches!(&this.protocol, Protocol::Http1(headers) if headers.requests.may_have_unread_body()) {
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
