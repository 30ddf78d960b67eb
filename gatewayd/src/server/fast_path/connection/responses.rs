//! Writes the responses of intercepted calls within the client's flow control windows.

use super::{Connection, WAITING_MAX};
use crate::server::fast_path::frames::{self, PAYLOAD_BYTES_MAX, code, flag, kind};
use crate::server::fast_path::headers::put_number;
use bytes::{BufMut, Bytes, BytesMut};
use tokio::time::Instant;

/// Space for the frames around a response message.
const FRAMING_BYTES: usize = 80;
/// The header block of a successful response: status 200 and the content type.
const HEADERS: &[u8] = b"\x88\x0f\x10\x10application/grpc";
/// The trailers of a successful response: `grpc-status` 0.
pub(super) const TRAILERS: &[u8] = b"\x00\x0bgrpc-status\x010";

/// The size up to which large responses fill the output buffer. Smaller writes cost noticeably more CPU time. The
/// responses stay charged to their budget until they are written.
const WRITE_BYTES: usize = 2 * WAITING_MAX;

impl Connection {
    /// Sends a header block.
    fn put_headers(&mut self, stream: u32, flags: u8, block: &[u8]) {
        match self.smaller_table.take() {
            None => frames::put_block(&mut self.out, flags, stream, block),
            Some(bytes) => {
                // Announce the same size as hyper will, so that the client and hyper retain the same entries.
                let mut with_size = BytesMut::new();
                put_number(&mut with_size, 0x20, 5, bytes as usize);
                with_size.put_slice(block);
                frames::put_block(&mut self.out, flags, stream, &with_size);
            }
        }
    }

    /// Responds to a call with a message of `len` bytes, which `encode` appends. Does nothing if the client has
    /// cancelled the call.
    pub fn respond(&mut self, stream: u32, len: usize, encode: impl FnOnce(&mut BytesMut)) {
        if !self.streams.contains_key(&stream) {
            return;
        }
        let bytes = 5 + len;
        let is_short = bytes <= PAYLOAD_BYTES_MAX;
        self.out.reserve(FRAMING_BYTES + if is_short { len } else { 0 });
        self.put_headers(stream, 0, HEADERS);
        let Some(open) = self.streams.get_mut(&stream) else {
            return;
        };
        let put_message = |out: &mut BytesMut| {
            out.put_u8(0);
            out.put_u32(u32::try_from(len).expect("response sizes are bounded"));
            encode(out);
        };
        let bytes = i64::try_from(bytes).expect("response sizes are bounded");
        if is_short && bytes <= open.window && bytes <= self.window && self.waiting.is_empty() {
            frames::put_header(&mut self.out, 5 + len, kind::DATA, 0, stream);
            put_message(&mut self.out);
            self.count_sent(5 + len);
            self.end(stream);
        } else {
            let mut data = BytesMut::with_capacity(5 + len);
            put_message(&mut data);
            open.response = Some((data.freeze(), Instant::now()));
            self.waiting.push_back(stream);
            self.send_waiting();
        }
    }

    /// Sends a part of a response, which [`Connection::finish`] ends. The previous part must no longer be waiting.
    pub fn respond_in_part(&mut self, stream: u32, part: Bytes) {
        let Some(open) = self.streams.get_mut(&stream) else { return };
        assert!(open.response.is_none(), "the parts of a response are sent one at a time");
        let is_first = !std::mem::replace(&mut open.is_streamed, true);
        if !part.is_empty() {
            open.response = Some((part, Instant::now()));
            self.waiting.push_back(stream);
        }
        if is_first {
            self.put_headers(stream, 0, HEADERS);
        }
        self.send_waiting();
    }

    /// Ends a call with the status encoded in the header block `block`.
    pub fn finish(&mut self, stream: u32, block: &[u8]) {
        if self.streams.remove(&stream).is_some() {
            self.put_headers(stream, flag::END_STREAM, block);
        }
    }

    /// Resets a call whose response the client is not reading.
    pub fn reset(&mut self, stream: u32) {
        if self.streams.remove(&stream).is_some() {
            frames::put_number(&mut self.out, kind::RST_STREAM, stream, code::CANCEL);
        }
    }

    fn end(&mut self, stream: u32) {
        self.put_headers(stream, flag::END_STREAM, TRAILERS);
        self.streams.remove(&stream);
    }

    fn count_sent(&mut self, bytes: usize) {
        self.has_sent_data = true;
        self.window -= i64::try_from(bytes).expect("frame lengths are bounded");
        self.unreported += u32::try_from(bytes).expect("frame lengths are bounded");
    }

    /// Sends blocked data until the windows are exhausted or the output buffer is full.
    pub fn send_waiting(&mut self) {
        self.send_held();
        // Send one frame per stream in round-robin order until no stream can make progress.
        let mut before = None;
        while before != Some(self.out.len()) {
            before = Some(self.out.len());
            for _ in 0..self.waiting.len() {
                if self.out.len() > WRITE_BYTES {
                    return;
                }
                self.send_next();
            }
        }
    }

    /// Sends one frame of the next response in round-robin order.
    pub(super) fn send_next(&mut self) {
        if let Some(stream) = self.waiting.pop_front()
            && self.send_part(stream)
        {
            self.waiting.push_back(stream);
        }
    }

    /// Sends up to one frame of a response. Returns whether more data remains.
    fn send_part(&mut self, stream: u32) -> bool {
        let Some(open) = self.streams.get_mut(&stream) else {
            return false;
        };
        let Some((data, progress)) = &mut open.response else {
            return false;
        };
        let window = usize::try_from(open.window.min(self.window)).unwrap_or(0);
        let sendable = data.len().min(window);
        let part = data.split_to(sendable.min(PAYLOAD_BYTES_MAX));
        if !part.is_empty() {
            // Growing a buffer of this size frame by frame costs copies and system calls.
            if self.out.capacity() - self.out.len() < FRAMING_BYTES + part.len() {
                let room = (WRITE_BYTES + PAYLOAD_BYTES_MAX).saturating_sub(self.out.len());
                self.out.reserve(2 * FRAMING_BYTES + sendable.min(room));
            }
            *progress = Instant::now();
            open.window -= i64::try_from(part.len()).expect("frame lengths are bounded");
            let (is_complete, is_streamed) = (data.is_empty(), open.is_streamed);
            if is_complete {
                open.response = None;
            }
            frames::put(&mut self.out, kind::DATA, 0, stream, &part);
            self.count_sent(part.len());
            if is_complete && !is_streamed {
                self.end(stream);
            }
            return !is_complete;
        }
        true
    }

    /// Returns whether part of the stream's response is blocked on the client.
    pub fn is_waiting(&self, stream: u32) -> bool {
        let open = self.streams.get(&stream);
        open.is_some_and(|open| open.response.is_some())
    }

    /// Returns the streams whose responses are blocked on the client, each with the time of its last progress.
    pub fn waiting(&self) -> impl Iterator<Item = (u32, Instant)> {
        let since = |stream: &u32| Some((*stream, self.streams.get(stream)?.response.as_ref()?.1));
        self.waiting.iter().filter_map(since)
    }
}
