//! Reads the client's frames, and decides which of them belong to the fast path.

use super::{Connection, Event, Settings, Stream, Violation};
use crate::server::fast_path::frames::{self, HEADER_BYTES, Header, PAYLOAD_BYTES_MAX, code, flag, kind, setting};
use crate::server::fast_path::headers::Head;
use bytes::{Buf, BufMut, BytesMut};

/// The maximum number of open fast-path calls per connection. hyper has the same limit for its streams.
pub(super) const STREAMS_MAX: usize = crate::limits::STREAMS_MAX as usize;
/// The number of closed streams whose late frames are still forwarded to hyper.
pub(super) const CLOSED_MAX: usize = STREAMS_MAX;
/// The number of frames that are searched for the body of an etcd call.
const LOOKAHEAD_FRAMES: usize = 2 * STREAMS_MAX;
/// The number of received bytes that triggers a WINDOW_UPDATE. It must stay well below the windows of 1 MiB that hyper
/// advertises, because hyper delays its own updates too.
pub(super) const UNACKNOWLEDGED_MAX: u32 = 256 << 10;

impl Connection {
    /// Processes client input up to the next event. Returns `None` if the next frame is incomplete or the buffer to
    /// hyper is full.
    ///
    /// # Errors
    /// Returns an error if the client violated the protocol. The caller must close the connection.
    pub fn next_event(&mut self) -> Result<Option<Event>, Violation> {
        loop {
            if self.is_passthrough {
                self.to_hyper.unsplit(self.from_client.split());
                return Ok(None);
            }
            let Some(header) = Header::parse(&self.from_client) else {
                return Ok(None);
            };
            if header.len > PAYLOAD_BYTES_MAX {
                self.is_passthrough = true;
                continue;
            }
            let end = HEADER_BYTES + header.len;
            if self.from_client.len() < end || self.to_hyper.len() > self.to_hyper_max {
                return Ok(None);
            }
            let frame = self.from_client.split_to(end);
            if let Some(event) = self.handle_frame(header, frame)? {
                return Ok(Some(event));
            }
        }
    }

    fn handle_frame(&mut self, header: Header, mut frame: BytesMut) -> Result<Option<Event>, Violation> {
        let stream = header.stream;
        match header.kind {
            kind::HEADERS if self.streams.contains_key(&stream) => {
                // The content of trailers is ignored, but they end the body.
                let whole = flag::END_HEADERS | flag::END_STREAM;
                if header.flags != whole || !self.headers.is_stateless(&frame[HEADER_BYTES..]) {
                    return Err(Violation("the request has trailers that the fast path does not support"));
                }
                return Ok(Some(Event::Body { stream, bytes: BytesMut::new(), is_end: true }));
            }
            kind::HEADERS => {
                let is_new = stream > self.last;
                self.last = self.last.max(stream);
                if is_new && !self.is_accepting {
                    frames::put_number(&mut self.out, kind::RST_STREAM, stream, code::REFUSED_STREAM);
                    return Ok(None);
                }
                let plain = flag::END_HEADERS | flag::PADDED | flag::END_STREAM;
                let block = frames::block(header, &frame[HEADER_BYTES..]);
                if is_new && stream % 2 == 1 && header.flags & plain == flag::END_HEADERS {
                    if let Some(head) = self.headers.recognise(block).filter(|_| self.may_intercept(stream)) {
                        return Ok(self.start_call(stream, head));
                    }
                } else if let Some(first) = block.first() {
                    self.headers.on_forwarded(*first);
                }
                self.forwarded.entry(stream).or_insert(false);
            }
            kind::DATA if self.streams.contains_key(&stream) => {
                self.acknowledge(stream, header);
                frame.advance(HEADER_BYTES);
                let bytes = frames::without_padding(header, frame);
                return Ok(Some(Event::Body {
                    stream,
                    bytes: bytes.ok_or(Violation("the padding is longer than its frame"))?,
                    is_end: header.has(flag::END_STREAM),
                }));
            }
            kind::RST_STREAM if self.streams.remove(&stream).is_some() => {
                return Ok(Some(Event::Reset { stream }));
            }
            kind::RST_STREAM => self.on_stream_closed(stream),
            kind::WINDOW_UPDATE if header.len == 4 => {
                let more = (&frame[HEADER_BYTES..]).get_u32() & (u32::MAX >> 1);
                if stream == 0 {
                    let own = self.unreported.min(more);
                    self.unreported -= own;
                    self.window += i64::from(more);
                    if more > 0 && more == own {
                        self.send_waiting();
                        return Ok(None);
                    }
                    frame.truncate(HEADER_BYTES);
                    frame.put_u32(more - own);
                    self.send_waiting();
                } else if let Some(open) = self.streams.get_mut(&stream) {
                    open.window += i64::from(more);
                    self.send_waiting();
                    return Ok(None);
                }
            }
            kind::SETTINGS if !header.has(flag::ACK) => self.queue_settings(&frame[HEADER_BYTES..]),
            _ => {}
        }
        let is_closed = stream != 0
            && stream <= self.last
            && !self.forwarded.contains_key(&stream)
            && !matches!(header.kind, kind::HEADERS | kind::CONTINUATION);
        if !is_closed {
            self.to_hyper.unsplit(frame);
            return Ok(None);
        }
        // The frame was in flight when its stream closed, and hyper does not know that stream.
        if header.kind == kind::DATA {
            self.acknowledge(stream, header);
            if !header.has(flag::END_STREAM) {
                frames::put_number(&mut self.out, kind::RST_STREAM, stream, code::NO_ERROR);
            }
        }
        Ok(None)
    }

    /// ETCD-17: an etcd call is intercepted only if its whole body has arrived within the first window. hyper serves
    /// the others, whose bodies stay with the client until there is memory for them.
    fn may_intercept(&self, stream: u32) -> bool {
        let Some(first_window) = self.first_window else { return true };
        if self.streams.len() >= STREAMS_MAX {
            return false;
        }
        let (mut rest, mut bytes) = (&self.from_client[..], 0);
        for _ in 0..LOOKAHEAD_FRAMES {
            let Some(header) = Header::parse(rest) else { break };
            let Some(after) = rest.get(HEADER_BYTES + header.len..) else { break };
            if header.stream == stream && header.kind != kind::WINDOW_UPDATE {
                bytes += header.len;
                if header.kind != kind::DATA || header.has(flag::END_STREAM) {
                    return header.kind == kind::DATA && bytes <= first_window as usize;
                }
            }
            rest = after;
        }
        false
    }

    fn start_call(&mut self, stream: u32, head: Head) -> Option<Event> {
        if stream > self.last_allowed {
            // The GOAWAY tells the client to retry this call on another connection.
            return None;
        }
        if self.streams.len() >= STREAMS_MAX {
            frames::put_number(&mut self.out, kind::RST_STREAM, stream, code::REFUSED_STREAM);
            return None;
        }
        self.last_intercepted = stream;
        let open = Stream { window: self.stream_window, unacknowledged: 0, response: None, is_streamed: false };
        self.streams.insert(stream, open);
        Some(Event::Started { stream, head })
    }

    /// Accounts for received data and replenishes the client's send windows.
    fn acknowledge(&mut self, stream: u32, header: Header) {
        let len = u32::try_from(header.len).expect("frame lengths are bounded");
        self.unacknowledged += len;
        if self.unacknowledged >= UNACKNOWLEDGED_MAX {
            let bytes = std::mem::take(&mut self.unacknowledged);
            frames::put_number(&mut self.out, kind::WINDOW_UPDATE, 0, bytes);
        }
        if let Some(open) = self.streams.get_mut(&stream)
            && !header.has(flag::END_STREAM)
        {
            open.unacknowledged += len;
            if open.unacknowledged >= UNACKNOWLEDGED_MAX {
                let bytes = std::mem::take(&mut open.unacknowledged);
                frames::put_number(&mut self.out, kind::WINDOW_UPDATE, stream, bytes);
            }
        }
    }

    /// Records that hyper or the client has closed a forwarded stream.
    pub(super) fn on_stream_closed(&mut self, stream: u32) {
        let Some(is_closed) = self.forwarded.get_mut(&stream).filter(|is_closed| !**is_closed) else { return };
        *is_closed = true;
        self.closed.push_back(stream);
        if self.closed.len() > CLOSED_MAX
            && let Some(oldest) = self.closed.pop_front()
        {
            self.forwarded.remove(&oldest);
        }
    }

    /// Queues the client's settings, which take effect once hyper acknowledges them.
    fn queue_settings(&mut self, settings: &[u8]) {
        let mut parsed = Settings::default();
        for mut entry in settings.as_chunks::<6>().0.iter().map(|entry| &entry[..]) {
            match (entry.get_u16(), entry.get_u32()) {
                (setting::INITIAL_WINDOW_SIZE, bytes) => {
                    parsed.stream_window = Some(i64::from(bytes & (u32::MAX >> 1)));
                }
                (setting::HEADER_TABLE_SIZE, bytes) => parsed.table_bytes = Some(bytes),
                _ => {}
            }
        }
        self.settings.push_back(parsed);
    }
}
