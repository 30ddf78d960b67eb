//! Processes the frames of one connection without doing I/O. It intercepts unary calls and forwards everything else
//! between the client and hyper.
//!
//! hyper still manages the connection: settings, pings, the HPACK dynamic table, errors and shutdown. Three rules keep
//! the intercepted streams from affecting it:
//!
//! - The client's connection window covers data from both the fast path and hyper. A window update is credited to the
//!   fast path's data first.
//! - The last stream ID in a GOAWAY includes intercepted calls, so that the client does not retry them.
//! - The advertised header table size is 0, because hyper's table would miss the entries of intercepted blocks.

use super::frames::{
    self, HEADER_BYTES, Header, PAYLOAD_BYTES_MAX, code, complete_frame_len, data_bytes, flag, kind, setting,
};
use super::headers::{Head, Headers, put_number};
use bytes::{Buf, BufMut, Bytes, BytesMut};
use std::collections::{BTreeMap, VecDeque};
use tokio::time::Instant;

/// The maximum number of open fast-path calls per connection. hyper has the same limit for its streams.
const STREAMS_MAX: usize = crate::limits::STREAMS_MAX as usize;
/// The number of closed streams whose late frames are still forwarded to hyper.
const CLOSED_MAX: usize = STREAMS_MAX;
/// The highest value of [`Connection::held_max`].
pub const HELD_MAX: usize = 1 << 20;
/// The number of frames that are searched for the body of an etcd call.
const LOOKAHEAD_FRAMES: usize = 2 * STREAMS_MAX;
/// Space for the frames around a response message.
const FRAMING_BYTES: usize = 80;
/// The default size of the client's HPACK dynamic table.
const TABLE_BYTES: u32 = 4096;
/// The initial flow control window of a stream or connection.
const WINDOW: i64 = 65_535;
/// The number of received bytes that triggers a WINDOW_UPDATE. It must stay well below the windows of 1 MiB that hyper
/// advertises, because hyper delays its own updates too.
const UNACKNOWLEDGED_MAX: u32 = 256 << 10;
/// The size above which a buffer to the client or to hyper applies backpressure.
pub const WAITING_MAX: usize = 32 << 10;

/// The effect of a client frame on a fast-path call.
#[derive(Debug, PartialEq, Eq)]
pub enum Event {
    /// The client started a call.
    Started {
        /// The stream ID.
        stream: u32,
        /// The parsed request headers.
        head: Head,
    },
    /// A chunk of the request body arrived, or the body ended.
    Body {
        /// The stream ID.
        stream: u32,
        /// The chunk, which may be empty.
        bytes: BytesMut,
        /// Whether this is the last chunk.
        is_end: bool,
    },
    /// The client cancelled a call.
    Reset {
        /// The stream ID.
        stream: u32,
    },
}

/// A protocol violation by the client on a stream that hyper does not see.
#[derive(Debug)]
pub struct Violation(pub &'static str);

/// The state of a connection.
#[derive(Debug)]
pub struct Connection {
    headers: Headers,
    /// The stream window that the etcd port advertises instead of hyper's (ETCD-17).
    first_window: Option<u32>,
    /// Unprocessed bytes from the client.
    pub from_client: BytesMut,
    /// Bytes to forward to hyper.
    pub to_hyper: BytesMut,
    /// Client input pauses when `to_hyper` is longer than this.
    pub to_hyper_max: usize,
    /// Unprocessed bytes from hyper.
    pub from_hyper: BytesMut,
    /// Bytes to write to the client.
    pub out: BytesMut,
    /// Whether all input goes straight to hyper. Set after an oversized frame, for which hyper closes the connection.
    is_passthrough: bool,
    /// The fast-path calls whose responses are not complete yet.
    streams: BTreeMap<u32, Stream>,
    /// The streams whose responses are blocked by flow control.
    waiting: VecDeque<u32>,
    /// The streams forwarded to hyper, and whether each is closed. An open one stays however many others follow it.
    forwarded: BTreeMap<u32, bool>,
    /// The closed streams in `forwarded`, oldest first.
    closed: VecDeque<u32>,
    /// The highest stream ID that the client has opened. `last_intercepted` is the highest on the fast path.
    last: u32,
    last_intercepted: u32,
    /// The highest stream ID that is still accepted, according to hyper's GOAWAY.
    last_allowed: u32,
    /// Whether new streams are accepted, which ends when hyper closes the connection.
    is_accepting: bool,
    /// The remaining send window of the connection, in bytes.
    window: i64,
    /// The initial send window of a new stream, in bytes.
    stream_window: i64,
    /// The DATA bytes sent by the fast path that no window update has covered yet. hyper is unaware of them.
    unreported: u32,
    /// The DATA bytes received by the fast path since its last connection window update.
    unacknowledged: u32,
    /// Frames from hyper that are blocked by flow control.
    held: VecDeque<BytesMut>,
    held_bytes: usize,
    /// Forwarding from hyper pauses when more than this many bytes are held.
    pub held_max: usize,
    /// Whether the fast path has sent data since this was last reset.
    pub has_sent_data: bool,
    /// The time when the held frames last made progress, or when the first one was queued.
    held_since: Instant,
    /// Whether hyper's initial SETTINGS frame has been forwarded.
    has_settings: bool,
    /// Client settings that take effect once hyper acknowledges them.
    settings: VecDeque<Settings>,
    /// The client's reduced header table size, which the next header block must announce.
    smaller_table: Option<u32>,
}

/// The client settings that affect the fast path.
#[derive(Debug, Default)]
struct Settings {
    stream_window: Option<i64>,
    table_bytes: Option<u32>,
}

#[derive(Debug)]
struct Stream {
    window: i64,
    unacknowledged: u32,
    /// The unsent part of the response, and the time when it last made progress.
    response: Option<(Bytes, Instant)>,
    /// Whether the response is sent in parts, so that the stream outlasts `response`.
    is_streamed: bool,
}

/// The header block of a successful response: status 200 and the content type.
const HEADERS: &[u8] = b"\x88\x0f\x10\x10application/grpc";
/// The trailers of a successful response: `grpc-status` 0.
const TRAILERS: &[u8] = b"\x00\x0bgrpc-status\x010";

impl Default for Connection {
    fn default() -> Connection {
        Connection {
            headers: Headers::default(),
            first_window: None,
            from_client: BytesMut::new(),
            to_hyper: BytesMut::new(),
            to_hyper_max: WAITING_MAX,
            from_hyper: BytesMut::new(),
            out: BytesMut::new(),
            is_passthrough: false,
            streams: BTreeMap::new(),
            waiting: VecDeque::new(),
            forwarded: BTreeMap::new(),
            closed: VecDeque::new(),
            last: 0,
            last_intercepted: 0,
            last_allowed: u32::MAX,
            is_accepting: true,
            window: WINDOW,
            stream_window: WINDOW,
            unreported: 0,
            unacknowledged: 0,
            held: VecDeque::new(),
            held_bytes: 0,
            held_max: HELD_MAX,
            has_sent_data: false,
            held_since: Instant::now(),
            has_settings: false,
            settings: VecDeque::new(),
            smaller_table: None,
        }
    }
}

impl Connection {
    /// Creates a connection on the etcd port, whose streams start with a window of `first_window` bytes.
    pub fn for_etcd(first_window: u32) -> Connection {
        Connection { headers: Headers::for_etcd(), first_window: Some(first_window), ..Connection::default() }
    }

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
    fn on_stream_closed(&mut self, stream: u32) {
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
        for mut entry in settings.chunks_exact(6) {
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

    fn on_acknowledged(&mut self) {
        let Some(settings) = self.settings.pop_front() else {
            return;
        };
        if let Some(bytes) = settings.table_bytes.filter(|bytes| *bytes < TABLE_BYTES) {
            self.smaller_table = Some(bytes);
        }
        if let Some(window) = settings.stream_window {
            let more = window - std::mem::replace(&mut self.stream_window, window);
            for open in self.streams.values_mut() {
                open.window += more;
            }
        }
    }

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
        self.out.reserve(FRAMING_BYTES + len.min(PAYLOAD_BYTES_MAX));
        self.put_headers(stream, 0, HEADERS);
        let Some(open) = self.streams.get_mut(&stream) else {
            return;
        };
        let put_message = |out: &mut BytesMut| {
            out.put_u8(0);
            out.put_u32(u32::try_from(len).expect("response sizes are bounded"));
            encode(out);
        };
        let bytes = 5 + len;
        let is_short = bytes <= PAYLOAD_BYTES_MAX;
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

    /// Sends the held frames from hyper as far as the window allows. The first frame that does not fit is split, so
    /// that hyper makes progress with small windows too.
    fn send_held(&mut self) {
        while let Some(mut frame) = self.held.pop_front() {
            let bytes = data_bytes(&frame);
            if bytes > self.window {
                let part = usize::try_from(self.window).unwrap_or(0);
                if part > 0 {
                    self.held_since = Instant::now();
                    let header = Header::parse(&frame).expect("the frame is complete");
                    let rest = frame.split_off(HEADER_BYTES + part);
                    frames::put(&mut self.out, kind::DATA, 0, header.stream, &frame[HEADER_BYTES..]);
                    self.window = 0;
                    self.held_bytes -= part;
                    frame.clear();
                    frames::put(&mut frame, kind::DATA, header.flags, header.stream, &rest);
                }
                self.held.push_front(frame);
                return;
            }
            self.held_since = Instant::now();
            self.held_bytes -= frame.len();
            self.window -= bytes;
            let is_acknowledgement = Header::parse(&frame).is_some_and(|of| of.kind == kind::SETTINGS);
            self.out.unsplit(frame);
            if is_acknowledgement {
                self.on_acknowledged();
            }
        }
    }

    /// Sends blocked data until the windows are exhausted or the output buffer is full.
    pub fn send_waiting(&mut self) {
        self.send_held();
        // Send one frame per stream in round-robin order until no stream can make progress.
        let mut before = None;
        while before != Some(self.out.len()) {
            before = Some(self.out.len());
            for _ in 0..self.waiting.len() {
                if self.out.len() > WAITING_MAX {
                    return;
                }
                self.send_next();
            }
        }
    }

    /// Sends one frame of the next response in round-robin order.
    fn send_next(&mut self) {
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
        let part = data.split_to(data.len().min(window).min(PAYLOAD_BYTES_MAX));
        if !part.is_empty() {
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

    /// Inspects hyper's output and forwards it to the client.
    pub fn forward_to_client(&mut self) {
        while self.out.len() <= WAITING_MAX
            && self.held_bytes <= self.held_max
            && let Some(len) = complete_frame_len(&self.from_hyper)
        {
            let mut frame = self.from_hyper.split_to(len);
            let header = Header::parse(&frame).expect("the frame is complete");
            let has_end = matches!(header.kind, kind::DATA | kind::HEADERS) && header.has(flag::END_STREAM);
            if has_end || header.kind == kind::RST_STREAM {
                self.on_stream_closed(header.stream);
            }
            match header.kind {
                // Held frames were produced under the old settings, so they must precede the acknowledgement.
                kind::SETTINGS if header.has(flag::ACK) && self.held.is_empty() => {
                    self.out.unsplit(frame);
                    self.on_acknowledged();
                    self.send_waiting();
                    continue;
                }
                kind::SETTINGS if header.has(flag::ACK) => {
                    self.held_bytes += frame.len();
                    self.held.push_back(frame);
                    continue;
                }
                kind::SETTINGS if !self.has_settings => {
                    self.has_settings = true;
                    let mut settings = BytesMut::with_capacity(len + 6);
                    frames::put_header(&mut settings, header.len + 6, kind::SETTINGS, 0, 0);
                    for mut entry in frame[HEADER_BYTES..].chunks(6) {
                        match self.first_window {
                            Some(bytes) if entry.starts_with(&setting::INITIAL_WINDOW_SIZE.to_be_bytes()) => {
                                settings.put_u16(entry.get_u16());
                                settings.put_u32(bytes);
                            }
                            _ => settings.put_slice(entry),
                        }
                    }
                    settings.put_u16(setting::HEADER_TABLE_SIZE);
                    settings.put_u32(0);
                    frame = settings;
                }
                kind::GOAWAY if header.len >= 4 => {
                    let last = (&frame[HEADER_BYTES..]).get_u32().max(self.last_intercepted);
                    frame[HEADER_BYTES..HEADER_BYTES + 4].copy_from_slice(&last.to_be_bytes());
                    self.last_allowed = self.last_allowed.min(last);
                }
                kind::DATA | kind::HEADERS | kind::RST_STREAM
                    if !self.held.is_empty() || data_bytes(&frame) > self.window =>
                {
                    if self.held.is_empty() {
                        self.held_since = Instant::now();
                    }
                    self.held_bytes += frame.len();
                    self.held.push_back(frame);
                    self.send_held();
                    continue;
                }
                kind::DATA => {
                    self.window -= data_bytes(&frame);
                    self.out.unsplit(frame);
                    // Interleave fast-path responses, which a steady stream from hyper would otherwise starve.
                    self.send_next();
                    continue;
                }
                // hyper announces the new table size itself.
                kind::HEADERS => self.smaller_table = None,
                _ => {}
            }
            self.out.unsplit(frame);
        }
    }

    /// Returns how many more bytes hyper may start to write. It can always complete a frame.
    pub fn room_for_hyper(&self) -> usize {
        match complete_frame_len(&self.from_hyper) {
            Some(_) => 0,
            None => WAITING_MAX.saturating_sub(self.out.len()).max(1),
        }
    }

    /// Returns the size of the frames from hyper that are blocked by flow control.
    pub fn held_bytes(&self) -> usize {
        self.held_bytes
    }

    /// Returns the time when the held frames from hyper last made progress, or `None` if there are none.
    pub fn held_since(&self) -> Option<Instant> {
        (!self.held.is_empty()).then_some(self.held_since)
    }

    /// Refuses all new streams, regardless of the last stream ID in any GOAWAY, so that the client retries them.
    pub fn stop_accepting(&mut self) {
        self.is_accepting = false;
    }

    /// Returns whether any fast-path call is open.
    pub fn has_calls(&self) -> bool {
        !self.streams.is_empty()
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

#[cfg(test)]
mod tests;
