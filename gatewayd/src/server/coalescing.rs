//! Joins the small writes of an HTTP/2 connection.
//!
//! h2 flushes after every data frame of 256 bytes or more, so a gRPC response and its trailers would take two system
//! calls and two packets. Writes are instead collected until the connection has nothing more to do.

use crate::tls::Socket;
use bytes::{Buf, BytesMut};
use parking_lot::Mutex;
use std::future::poll_fn;
use std::io::{self, IoSlice};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// Writes wait for the socket once this much has been collected.
const PENDING_BYTES_MAX: usize = 32 << 10;
/// Space for the frames that usually follow a write.
const TRAILER_BYTES: usize = 64;

struct Inner {
    socket: Socket,
    pending: BytesMut,
    is_flushed: bool,
}

impl Inner {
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
    pub(super) fn new(socket: Socket) -> Coalescing {
        Coalescing(Arc::new(Mutex::new(Inner { socket, pending: BytesMut::new(), is_flushed: true })))
    }

    /// Runs a connection, and sends what it has written after each poll.
    pub(super) async fn drive<T>(&self, connection: impl Future<Output = T>) -> io::Result<T> {
        let mut connection = pin!(connection);
        poll_fn(|context| {
            let output = connection.as_mut().poll(context);
            // If the socket is full, it wakes this task later.
            let _ = self.0.lock().poll_send(context)?;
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
        inner.is_flushed = false;
        Poll::Ready(Ok(bytes))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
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
        let socket = Coalescing::new(Box::new(near));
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
}
