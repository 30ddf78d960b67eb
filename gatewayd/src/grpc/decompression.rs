//! Decompresses gRPC request messages before anything else reads them. Responses are never compressed.
//!
//! **Invariant.** A decompressed message counts against the memory budget and never exceeds the maximum message
//! size, because a small input can expand to gigabytes.

use crate::grpc::PREFIX_BYTES;
use crate::limits::ledger::FULL;
use crate::limits::memory::Reservation;
use bytes::{Buf, Bytes, BytesMut};
use flate2::read::{GzDecoder, ZlibDecoder};
use http::{HeaderMap, HeaderValue};
use hyper::body::{Body, Frame, SizeHint};
use mareedb_api::ApiError;
use std::io::Read;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

/// The number of bytes decompressed per step.
const STEP_BYTES: usize = 16 << 10;

/// The compression algorithm of a request's messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Encoding {
    /// The gzip format (RFC 1952).
    Gzip,
    /// The zlib format (RFC 1950).
    Deflate,
}

impl Encoding {
    /// Removes and returns a supported `grpc-encoding` header, since the handlers see decompressed messages.
    pub fn take(headers: &mut HeaderMap) -> Option<Encoding> {
        const NAME: &str = "grpc-encoding";
        let named = |value: &HeaderValue| match value.as_bytes() {
            b"gzip" => Some(Encoding::Gzip),
            b"deflate" => Some(Encoding::Deflate),
            _ => None,
        };
        let encoding = headers.get(NAME).and_then(named)?;
        headers.remove(NAME);
        Some(encoding)
    }
}

/// Decompresses a message. Returns an error if it is corrupt or expands to more than `max` bytes.
pub fn decompress(encoding: Encoding, message: &[u8], max: usize) -> Result<Vec<u8>, ApiError> {
    inflate(encoding, message, |bytes, _| bytes <= max)
}

fn inflate(
    encoding: Encoding,
    message: &[u8],
    mut has_capacity: impl FnMut(usize, usize) -> bool,
) -> Result<Vec<u8>, ApiError> {
    let mut reader: Box<dyn Read + '_> = match encoding {
        Encoding::Gzip => Box::new(GzDecoder::new(message)),
        Encoding::Deflate => Box::new(ZlibDecoder::new(message)),
    };
    let mut plain = Vec::new();
    let mut step = [0; STEP_BYTES];
    loop {
        let bytes = reader.read(&mut step).map_err(|error| {
            ApiError::bad_request(format!("the message cannot be decompressed: {error}"))
                .with_remedy("Compress the message as the grpc-encoding header says, or send it uncompressed.")
        })?;
        if bytes == 0 {
            return Ok(plain);
        }
        if !has_capacity(plain.len() + bytes, bytes) {
            return Err(ApiError::bad_request("the message is too large after decompression")
                .with_remedy("Send a smaller message, or raise limits.request_bytes_max on all nodes."));
        }
        plain.extend_from_slice(&step[..bytes]);
    }
}

/// A body whose compressed messages are decompressed.
pub(crate) struct Inflated<B> {
    body: B,
    encoding: Encoding,
    capacity: Option<Arc<Reservation>>,
    /// The maximum message size, in bytes.
    max: usize,
    /// The buffered bytes of incomplete messages.
    buffer: BytesMut,
    /// The number of bytes remaining in a message that is passed through unchanged.
    unchanged_left: usize,
}

impl<B> Inflated<B> {
    /// Decompresses the messages of this body.
    pub(crate) fn new(body: B, encoding: Encoding, capacity: Option<Arc<Reservation>>, max: usize) -> Inflated<B> {
        Inflated { body, encoding, capacity, max, buffer: BytesMut::new(), unchanged_left: 0 }
    }

    /// Returns the next decompressed message, or the available part of a message that is passed through.
    fn next(&mut self) -> Result<Option<Bytes>, tonic::Status> {
        if self.unchanged_left > 0 && !self.buffer.is_empty() {
            let len = self.unchanged_left.min(self.buffer.len());
            self.unchanged_left -= len;
            return Ok(Some(self.buffer.split_to(len).freeze()));
        }
        let Some((header, rest)) = self.buffer.split_first_chunk::<PREFIX_BYTES>() else {
            return Ok(None);
        };
        let [flag, length @ ..] = *header;
        let length = usize::try_from(u32::from_be_bytes(length)).unwrap_or(usize::MAX);
        // Invalid messages are also passed through, so that the decoder reports the error.
        if flag != 1 || length > self.max {
            self.unchanged_left = PREFIX_BYTES.saturating_add(length);
            return self.next();
        }
        if rest.len() < length {
            return Ok(None);
        }
        let (capacity, max) = (&self.capacity, self.max);
        let mut full = false;
        let message = inflate(self.encoding, &rest[..length], |bytes, more| {
            full = !capacity.as_ref().is_none_or(|capacity| capacity.try_grow(more, FULL));
            !full && bytes <= max
        });
        let message = match message {
            Ok(message) => message,
            Err(_) if full => return Err(crate::limits::requests::no_capacity().to_status()),
            Err(error) => return Err(error.to_status()),
        };
        self.buffer.advance(PREFIX_BYTES + length);
        let length = u32::try_from(message.len()).unwrap_or(u32::MAX);
        let mut plain = BytesMut::with_capacity(PREFIX_BYTES + message.len());
        plain.extend_from_slice(&[0]);
        plain.extend_from_slice(&length.to_be_bytes());
        plain.extend_from_slice(&message);
        Ok(Some(plain.freeze()))
    }
}

impl<B> Body for Inflated<B>
where
    B: Body<Data = Bytes, Error = tonic::Status> + Unpin,
{
    type Data = Bytes;
    type Error = tonic::Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, tonic::Status>>> {
        loop {
            match self.next() {
                Ok(Some(message)) => return Poll::Ready(Some(Ok(Frame::data(message)))),
                Ok(None) => {}
                Err(status) => return Poll::Ready(Some(Err(status))),
            }
            let Some(frame) = ready!(Pin::new(&mut self.body).poll_frame(context)) else {
                // Pass an incomplete message through, so that the decoder reports the error.
                let left = self.buffer.split().freeze();
                return Poll::Ready((!left.is_empty()).then(|| Ok(Frame::data(left))));
            };
            match frame?.into_data() {
                Ok(data) => self.buffer.extend_from_slice(&data),
                Err(other) => return Poll::Ready(Some(Ok(other))),
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        self.buffer.is_empty() && self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::limits::memory::Budget;
    use axum::body::to_bytes;
    use flate2::Compression;
    use flate2::write::{GzEncoder, ZlibEncoder};
    use futures::stream;
    use http_body_util::StreamBody;
    use std::io::Write;

    const MAX: usize = 1 << 20;

    fn compressed(encoding: Encoding, message: &[u8]) -> Vec<u8> {
        let fast = Compression::fast();
        match encoding {
            Encoding::Gzip => {
                let mut writer = GzEncoder::new(Vec::new(), fast);
                writer.write_all(message).unwrap();
                writer.finish().unwrap()
            }
            Encoding::Deflate => {
                let mut writer = ZlibEncoder::new(Vec::new(), fast);
                writer.write_all(message).unwrap();
                writer.finish().unwrap()
            }
        }
    }

    fn framed(flag: u8, message: &[u8]) -> Vec<u8> {
        let length = u32::try_from(message.len()).unwrap().to_be_bytes();
        [&[flag], &length[..], message].concat()
    }

    /// Feeds `sent` to the decompressor in chunks of the given size and returns the output.
    async fn read(
        encoding: Encoding,
        sent: &[u8],
        chunk: usize,
        capacity: Option<Arc<Reservation>>,
    ) -> Result<Bytes, axum::Error> {
        let chunks: Vec<_> = sent.chunks(chunk).map(Bytes::copy_from_slice).collect();
        let chunks = chunks.into_iter().map(|chunk| Ok(Frame::data(chunk)));
        let body = StreamBody::new(stream::iter(chunks));
        let body = Inflated::new(body, encoding, capacity, MAX);
        to_bytes(axum::body::Body::new(body), usize::MAX).await
    }

    #[tokio::test]
    async fn compressed_messages_are_decompressed_and_others_pass_unchanged() {
        let message = b"one bell ".repeat(1000);
        for encoding in [Encoding::Gzip, Encoding::Deflate] {
            let sent = [framed(1, &compressed(encoding, &message)), framed(1, &compressed(encoding, b""))].concat();
            let expected = [framed(0, &message), framed(0, b"")].concat();
            for chunk in [1, 7, usize::MAX] {
                let read = read(encoding, &sent, chunk, None).await.unwrap();
                assert_eq!(read, expected, "{encoding:?} {chunk}");
            }
        }
        // This payload looks like the prefix of a compressed message.
        let plain = [framed(0, &[1, 0, 0, 0, 1].repeat(50)), framed(0, b"")].concat();
        for as_is in [plain, framed(0, &message), framed(7, b"x"), b"\x01\0\0\0\x09ab".to_vec()] {
            let read = read(Encoding::Gzip, &as_is, 3, None).await.unwrap();
            assert_eq!(read, as_is);
        }
        let nonsense = framed(1, b"no gzip");
        assert!(read(Encoding::Gzip, &nonsense, 99, None).await.is_err());
    }

    #[tokio::test]
    async fn decompression_bombs_are_rejected() {
        let gzip = |bytes: usize| framed(1, &compressed(Encoding::Gzip, &vec![0; bytes]));
        assert!(read(Encoding::Gzip, &gzip(MAX), 9999, None).await.is_ok());
        assert!(read(Encoding::Gzip, &gzip(MAX + 1), 9999, None).await.is_err());
        let budget = Budget::of_size(MAX / 2);
        let capacity = budget.reserve_request();
        assert!(read(Encoding::Gzip, &gzip(MAX), 9999, capacity).await.is_err());
        assert!(budget.reserve_request().is_some(), "the request's capacity is released");
    }
}
