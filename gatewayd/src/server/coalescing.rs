//! Joins the small writes of an HTTP/2 connection.
//!
//! h2 flushes after every data frame of 256 bytes or more, so a gRPC response and its trailers would take two system
//! calls and two packets. Writes are instead collected until the connection has nothing more to do. The frames
//! that [`first_window`] needs are added to them.

use super::first_window;
use crate::tls::Socket;
use bytes::{Buf, BytesMut};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::io::{self, IoSlice};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, Waker, ready};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// Writes wait for the socket once this much has been collected.
const PENDING_BYTES_MAX: usize = 32 << 10;
/// Space for the frames that usually follow a write.
const TRAILER_BYTES: usize = 64;

struct Inner {
    socket: Socket,
    pending: BytesMut,
    is_flushed: bool,
    /// The window to advertise in the first write, until that has happened.
    first_window: Option<u32>,
    /// Whether the output ends with a complete frame or header block. h2 flushes only at such points.
    is_between_frames: bool,
    /// The window increments that have yet to be written, by stream.
    grants: BTreeMap<u32, u32>,
    /// The task that runs [`Coalescing::drive`].
    task: Waker,
}

impl Inner {
    /// Appends the grants to the output if that is possible now. Returns whether there were any.
    fn write_grants(&mut self) -> bool {
        // This limit is higher than that for other frames, so that a long response cannot starve the grants.
        if self.grants.is_empty() || !self.is_between_frames || self.pending.len() >= 2 * PENDING_BYTES_MAX {
            return false;
        }
        for (stream, bytes) in std::mem::take(&mut self.grants) {
            self.pending.extend_from_slice(&first_window::window_update(stream, bytes));
        }
        self.is_flushed = false;
        true
    }

    fn poll_send(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.pending.is_empty() {
            match ready!(Pin::new(&mut self.socket).poll_write(context, &self.pending))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                written => self.pending.advance(written),
            }
        }
        if !self.is_flushed {
            ready!(Pin::new(&mut self.socket).poll_flush(context))?;
            // An idle connection keeps no buffer.
            (self.pending, self.is_flushed) = (BytesMut::new(), true);
        }
        Poll::Ready(Ok(()))
    }
}

/// A socket that ignores flushes. It must be used only by a future that runs in [`Coalescing::drive`].
#[derive(Clone)]
pub(super) struct Coalescing(Arc<Mutex<Inner>>);

impl Coalescing {
    /// Wraps a socket. `first_window` replaces the size of a stream's window in the connection's settings.
    pub(super) fn new(socket: Socket, first_window: Option<u32>) -> Coalescing {
        Coalescing(Arc::new(Mutex::new(Inner {
            socket,
            pending: BytesMut::new(),
            is_flushed: true,
            first_window,
            is_between_frames: false,
            grants: BTreeMap::new(),
            task: Waker::noop().clone(),
        })))
    }

    /// Lets the client send `bytes` more on a stream, without the knowledge of h2. Any task may call this.
    pub(super) fn grant_window(&self, stream: u32, bytes: u32) {
        let mut inner = self.0.lock();
        inner.grants.insert(stream, bytes);
        inner.task.wake_by_ref();
    }

    /// Withdraws a stream's grant unless it has been written.
    pub(super) fn cancel_grant(&self, stream: u32) {
        self.0.lock().grants.remove(&stream);
    }

    /// Runs a connection, and sends what it has written after each poll.
    pub(super) async fn drive<T>(&self, connection: impl Future<Output = T>) -> io::Result<T> {
        let mut connection = pin!(connection);
        poll_fn(|context| {
            let output = connection.as_mut().poll(context);
            let mut inner = self.0.lock();
            inner.task.clone_from(context.waker());
            // If the socket is full, it wakes this task later.
            let _ = inner.poll_send(context)?;
            if inner.write_grants() {
                let _ = inner.poll_send(context)?;
            }
            output.map(Ok)
        })
        .await
    }
}

impl AsyncRead for Coalescing {
    fn poll_read(self: Pin<&mut Self>, context: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0.lock().socket).poll_read(context, buffer)
    }
}

impl AsyncWrite for Coalescing {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(context, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let mut inner = self.0.lock();
        if inner.pending.len() >= PENDING_BYTES_MAX {
            ready!(inner.poll_send(context))?;
        }
        let bytes = slices.iter().map(|slice| slice.len()).sum();
        if inner.pending.is_empty() {
            inner.pending.reserve(bytes + TRAILER_BYTES);
        }
        slices.iter().for_each(|slice| inner.pending.extend_from_slice(slice));
        if let Some(window_bytes) = inner.first_window.take() {
            first_window::advertise(&mut inner.pending, window_bytes);
        }
        (inner.is_flushed, inner.is_between_frames) = (false, false);
        Poll::Ready(Ok(bytes))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut inner = self.0.lock();
        inner.is_between_frames = true;
        inner.write_grants();
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut inner = self.0.lock();
        ready!(inner.poll_send(context))?;
        Pin::new(&mut inner.socket).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;
    use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};

    #[tokio::test]
    async fn writes_are_joined_and_arrive_whole_through_a_slow_socket() {
        let (near, mut far) = duplex(1_000);
        let socket = Coalescing::new(Box::new(near), None);
        let mut writer = socket.clone();
        let small = async {
            writer.write_all(b"a").await.unwrap();
            writer.flush().await.unwrap();
            assert!(far.read_u8().now_or_never().is_none());
            assert_eq!(far.read_u8().await.unwrap(), b'a');
        };
        socket.drive(small).await.unwrap();

        let (sent, mut received): (Vec<u8>, _) = ((0..=250).cycle().take(200_000).collect(), Vec::new());
        let large = async {
            for chunk in sent.chunks(5_000) {
                writer.write_all(chunk).await.unwrap();
                assert!(socket.0.lock().pending.len() < PENDING_BYTES_MAX + chunk.len());
            }
            writer.shutdown().await.unwrap();
        };
        tokio::try_join!(socket.drive(large), far.read_to_end(&mut received)).unwrap();
        assert_eq!(received, sent);
    }

    #[tokio::test]
    async fn a_grant_waits_for_the_end_of_a_frame_and_ends_with_its_stream() {
        let (near, mut far) = duplex(1_000);
        let socket = Coalescing::new(Box::new(near), None);
        let (mut writer, mut received) = (socket.clone(), Vec::new());
        let connection = async {
            writer.write_all(b"fra").await.unwrap();
            [1, 3].into_iter().for_each(|stream| socket.grant_window(stream, 7));
            tokio::task::yield_now().await;
            socket.cancel_grant(1);
            writer.write_all(b"me").await.unwrap();
            writer.flush().await.unwrap();
            writer.shutdown().await.unwrap();
        };
        tokio::try_join!(socket.drive(connection), far.read_to_end(&mut received)).unwrap();
        assert_eq!(received, b"frame\0\0\x04\x08\0\0\0\0\x03\0\0\0\x07");
    }
}
