//! A client's socket: limits the time for headers and closes gently over HTTP/1, and corrects `:authority` over HTTP/2.

use super::authority::Authority;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, Sleep, sleep_until};

/// Time limit for the headers of a request over HTTP/1, from their first byte.
const HEADERS_LIMIT: Duration = Duration::from_secs(10);

/// After its last answer a connection of HTTP/1 discards what the client still sends, until the client is silent for this long.
const LINGER_LIMIT: Duration = Duration::from_secs(2);
/// It does so for this long at most, which lets a slow link finish an upload that was rejected at its headers.
const LINGER_MAX: Duration = Duration::from_secs(30);

/// Counts requests with complete headers.
#[derive(Debug, Default)]
pub struct Requests {
    begun: AtomicU64,
    ended: AtomicU64,
    /// Whether the last answer is an error, which may have come before the body.
    has_failed: AtomicBool,
}

/// Counts a request as open until this is dropped.
#[derive(Debug)]
pub struct RequestGuard(Arc<Requests>);

impl Requests {
    /// The headers of a request are complete.
    pub fn open(self: &Arc<Self>) -> RequestGuard {
        self.begun.fetch_add(1, Ordering::Relaxed);
        RequestGuard(self.clone())
    }

    /// Notes the status of an answer.
    pub fn answered(&self, status: http::StatusCode) {
        self.has_failed.store(!status.is_success(), Ordering::Relaxed);
    }

    fn may_have_unread_body(&self) -> bool {
        self.has_failed.load(Ordering::Relaxed)
    }

    fn begun(&self) -> u64 {
        self.begun.load(Ordering::Relaxed)
    }

    fn are_open(&self) -> bool {
        self.begun() != self.ended.load(Ordering::Relaxed)
    }
}

impl Drop for RequestGuard {
    fn drop(&mut self) {
        self.0.ended.fetch_add(1, Ordering::Relaxed);
    }
}

/// A connection whose first bytes were read already.
pub struct ClientStream<S> {
    first_bytes: Vec<u8>,
    stream: S,
    protocol: Protocol,
    /// Set once it is closed for writing: the timer of the client's silence, and the latest end.
    lingering: Option<(Pin<Box<Sleep>>, Instant)>,
}

enum Protocol {
    Http1(HeaderTimer),
    Http2(Option<Authority>),
}

/// Limits the time for the headers of the next request.
struct HeaderTimer {
    requests: Arc<Requests>,
    /// When they began, and the number of requests before.
    began: Option<(Instant, u64)>,
    timer: Option<Pin<Box<Sleep>>>,
}

impl<S> ClientStream<S> {
    /// Over HTTP/1.
    pub fn http1(first_bytes: Vec<u8>, stream: S, requests: Arc<Requests>) -> ClientStream<S> {
        let began = Some((Instant::now(), requests.begun()));
        let protocol = Protocol::Http1(HeaderTimer { requests, began, timer: None });
        ClientStream { first_bytes, stream, protocol, lingering: None }
    }

    /// Over HTTP/2; `grpc`: with a corrected `:authority`.
    pub fn http2(first_bytes: Vec<u8>, stream: S, grpc: bool) -> ClientStream<S> {
        let protocol = Protocol::Http2(grpc.then(Authority::default));
        ClientStream { first_bytes, stream, protocol, lingering: None }
    }
}

impl HeaderTimer {
    /// The client has sent bytes.
    fn on_bytes(&mut self) {
        if self.began.is_none() && !self.requests.are_open() {
            self.began = Some((Instant::now(), self.requests.begun()));
        }
    }

    /// Ready when the headers take too long.
    fn poll_late(&mut self, context: &mut Context<'_>) -> Poll<()> {
        match self.began {
            Some((at, begun)) if begun == self.requests.begun() => {
                let new = || Box::pin(sleep_until(at + HEADERS_LIMIT));
                self.timer.get_or_insert_with(new).as_mut().poll(context)
            }
            // They are complete: what follows is a body, or the next request.
            _ => {
                (self.began, self.timer) = (None, None);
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
        if !self.first_bytes.is_empty() {
            let len = self.first_bytes.len().min(buffer.remaining());
            buffer.put_slice(&self.first_bytes[..len]);
            self.first_bytes.drain(..len);
            return Poll::Ready(Ok(()));
        }
        let before = buffer.filled().len();
        let read = Pin::new(&mut self.stream).poll_read(context, buffer);
        match &mut self.protocol {
            Protocol::Http1(headers) if read.is_pending() => {
                ready!(headers.poll_late(context));
                return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
            }
            Protocol::Http1(headers) => headers.on_bytes(),
            Protocol::Http2(Some(authority)) => authority.correct(&mut buffer.filled_mut()[before..]),
            Protocol::Http2(None) => {}
        }
        read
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
            // RFC 9112, 9.6: bytes that come after the close would reset the connection, and the client would lose the answer.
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
