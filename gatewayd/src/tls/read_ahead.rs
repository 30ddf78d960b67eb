//! Reduces the system calls of a TLS connection. rustls reads as little as 4 KiB at a time.

use bytes::{Buf, BytesMut};
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_util::io::poll_read_buf;

const BUFFER_BYTES: usize = 32 << 10;

/// A stream that reads ahead while more data arrives than its caller requests. Unlike `BufReader`, it has no buffer
/// while it is idle.
pub(super) struct ReadAhead<S> {
    stream: S,
    buffered: BytesMut,
    /// Whether the last read from `stream` filled its buffer.
    expects_more: bool,
}

impl<S> ReadAhead<S> {
    pub(super) fn new(stream: S) -> ReadAhead<S> {
        ReadAhead { stream, buffered: BytesMut::new(), expects_more: false }
    }

    pub(super) fn get_ref(&self) -> &S {
        &self.stream
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for ReadAhead<S> {
    fn poll_read(self: Pin<&mut Self>, context: &mut Context<'_>, out: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        if this.buffered.is_empty() {
            if !std::mem::take(&mut this.expects_more) {
                ready!(Pin::new(&mut this.stream).poll_read(context, out))?;
                this.expects_more = out.remaining() == 0;
                return Poll::Ready(Ok(()));
            }
            let mut buffer = BytesMut::with_capacity(BUFFER_BYTES);
            let bytes = ready!(poll_read_buf(Pin::new(&mut this.stream), context, &mut buffer))?;
            (this.buffered, this.expects_more) = (buffer, bytes == BUFFER_BYTES);
        }
        let bytes = this.buffered.len().min(out.remaining());
        out.put_slice(&this.buffered[..bytes]);
        this.buffered.advance(bytes);
        if this.buffered.is_empty() {
            this.buffered = BytesMut::new();
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for ReadAhead<S> {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, bytes)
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

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::AsyncReadExt;

    #[tokio::test]
    async fn reads_ahead_in_order_and_frees_its_buffer() {
        let sent: Vec<u8> = (0..251_u8).cycle().take(3 * BUFFER_BYTES).collect();
        let mut stream = ReadAhead::new(&sent[..]);
        let mut received = vec![0_u8; 200];
        for part in received.chunks_mut(100) {
            stream.read_exact(part).await.unwrap();
        }
        assert_eq!(stream.buffered.len(), BUFFER_BYTES - 100);
        stream.read_to_end(&mut received).await.unwrap();
        assert_eq!(received, sent);
        assert_eq!(stream.buffered.capacity(), 0);
    }
}
