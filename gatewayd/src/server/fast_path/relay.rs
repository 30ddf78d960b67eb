//! The in-memory pipe between the fast path and hyper.
//!
//! It accepts from hyper only what the connection can send on, so a slow client's responses stay with hyper, where they
//! are charged to their budgets. Buffers are handed over instead of copied, and an idle pipe has none.

use super::connection::{Connection, WAITING_MAX};
use super::frames::{self, kind};
use bytes::{Buf, BytesMut};
use parking_lot::Mutex;
use std::io::{self, IoSlice};
use std::mem::take;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// Space for the frames that usually follow a write.
const TRAILER_BYTES: usize = 64;

#[derive(Default)]
struct Shared {
    to_hyper: BytesMut,
    /// Whether the fast path waits for `to_hyper` to become empty.
    has_more_input: bool,
    from_hyper: BytesMut,
    /// hyper may write while `from_hyper` is shorter than this.
    room: usize,
    /// WINDOW_UPDATE frames for the client. A stream has at most one.
    grants: BytesMut,
    is_hyper_closed: bool,
    is_socket_closed: bool,
    reader: Option<Waker>,
    writer: Option<Waker>,
    fast_path: Option<Waker>,
}

fn wake(task: &mut Option<Waker>) {
    if let Some(task) = task.take() {
        task.wake();
    }
}

/// The fast path's end of the pipe.
pub(in crate::server) struct SocketEnd(Arc<Mutex<Shared>>);

/// The end of the pipe that hyper uses as its socket.
pub(in crate::server) struct HyperEnd(Arc<Mutex<Shared>>);

/// Enlarges the windows of streams without the knowledge of hyper.
#[derive(Clone)]
pub(in crate::server) struct Grants(Arc<Mutex<Shared>>);

pub(in crate::server) fn pipe() -> (SocketEnd, HyperEnd) {
    let shared = Arc::new(Mutex::new(Shared { room: WAITING_MAX, ..Shared::default() }));
    (SocketEnd(shared.clone()), HyperEnd(shared))
}

impl SocketEnd {
    /// Exchanges bytes between hyper and a connection. Returns whether there were any, or `None` once hyper has closed
    /// the connection and all of its output has been taken.
    pub(super) fn exchange(&self, connection: &mut Connection, context: &Context<'_>) -> Option<bool> {
        let shared = &mut *self.0.lock();
        shared.fast_path = Some(context.waker().clone());
        let has_output = !shared.from_hyper.is_empty();
        connection.from_hyper.unsplit(take(&mut shared.from_hyper));
        connection.forward_to_client();
        if !shared.grants.is_empty() {
            connection.out.unsplit(take(&mut shared.grants));
        }
        shared.room = connection.room_for_hyper();
        if shared.room > 0 {
            wake(&mut shared.writer);
        }
        let has_input = shared.to_hyper.is_empty() && !connection.to_hyper.is_empty();
        if has_input {
            shared.to_hyper = take(&mut connection.to_hyper);
            wake(&mut shared.reader);
        }
        shared.has_more_input = !connection.to_hyper.is_empty();
        (!shared.is_hyper_closed).then_some(has_input || has_output)
    }

    /// Returns the number of bytes in the pipe that hyper has not read.
    pub(super) fn unread_bytes(&self) -> usize {
        self.0.lock().to_hyper.len()
    }
}

impl Drop for SocketEnd {
    fn drop(&mut self) {
        let shared = &mut *self.0.lock();
        shared.is_socket_closed = true;
        wake(&mut shared.reader);
        wake(&mut shared.writer);
    }
}

impl Grants {
    /// Lets the client send `bytes` more on a stream.
    pub(in crate::server) fn grant(&self, stream: u32, bytes: u32) {
        let shared = &mut *self.0.lock();
        frames::put_number(&mut shared.grants, kind::WINDOW_UPDATE, stream, bytes);
        wake(&mut shared.fast_path);
    }
}

impl HyperEnd {
    pub(in crate::server) fn grants(&self) -> Grants {
        Grants(self.0.clone())
    }

    fn close(&self) {
        let shared = &mut *self.0.lock();
        shared.is_hyper_closed = true;
        wake(&mut shared.fast_path);
    }
}

impl Drop for HyperEnd {
    fn drop(&mut self) {
        self.close();
    }
}

impl AsyncRead for HyperEnd {
    fn poll_read(self: Pin<&mut Self>, context: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let shared = &mut *self.0.lock();
        if shared.to_hyper.is_empty() && !shared.is_socket_closed {
            shared.reader = Some(context.waker().clone());
            return Poll::Pending;
        }
        let len = shared.to_hyper.len().min(buffer.remaining());
        buffer.put_slice(&shared.to_hyper[..len]);
        shared.to_hyper.advance(len);
        if shared.to_hyper.is_empty() {
            shared.to_hyper = BytesMut::new();
            if shared.has_more_input {
                wake(&mut shared.fast_path);
            }
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for HyperEnd {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(context, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let shared = &mut *self.0.lock();
        if shared.is_socket_closed {
            return Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()));
        }
        if shared.from_hyper.len() >= shared.room {
            shared.writer = Some(context.waker().clone());
            return Poll::Pending;
        }
        let bytes = slices.iter().map(|slice| slice.len()).sum();
        shared.from_hyper.reserve(bytes + TRAILER_BYTES);
        slices.iter().for_each(|slice| shared.from_hyper.extend_from_slice(slice));
        wake(&mut shared.fast_path);
        Poll::Ready(Ok(bytes))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.close();
        Poll::Ready(Ok(()))
    }
}
