//! The frames of one connection, without I/O: takes out the unary calls for keys, and passes everything else between client and hyper.
//!
//! hyper keeps the connection: settings, pings, the table of headers, errors, and its end. It must not notice what it does not see:
//!
//! - The client's window for the whole connection counts what both send. An update is first taken for what was sent here.
//! - The last stream in a GOAWAY covers calls that were taken here, so that no client sends them again.
//! - A client is told that there is no table for headers: blocks that are taken out would be missing in hyper's.

use super::frames::{
    self, HEADER_BYTES, Header, PAYLOAD_BYTES_MAX, code, data_bytes, flag, kind, setting, whole_frames,
};
use super::headers::{Head, Headers, put_number};
use bytes::{Buf, BufMut, Bytes, BytesMut};
use std::collections::{BTreeMap, VecDeque};
use tokio::time::Instant;

/// Open calls of a connection, as many as hyper allows its own.
const STREAMS_MAX: usize = 256;
/// Streams that are remembered as hyper's, of which it has ended most.
const PASSED_MAX: usize = 4 * STREAMS_MAX;
/// Bytes of hyper's data that wait for the client's window before nothing more of hyper's is passed on.
const HELD_MAX: usize = 1 << 20;
/// The size of a client's table for headers before it names another one.
const TABLE_BYTES: u32 = 4096;
/// The window of a stream or connection before anybody changes it.
const WINDOW: i64 = 65_535;
/// Received bytes are acknowledged when they are this many.
const UNACKNOWLEDGED_MAX: u32 = 32 << 10;
/// Bytes that wait to be written, or to be read by hyper, before nothing more is taken for them.
pub const WAITING_MAX: usize = 64 << 10;

/// What a frame of the client means for the calls that are taken here.
#[derive(Debug, PartialEq, Eq)]
pub enum Event {
    /// A call begins.
    Begun {
        /// Its stream.
        stream: u32,
        /// Its headers.
        head: Head,
    },
    /// A part of its message, or its end.
    Body {
        /// Its stream.
        stream: u32,
        /// The part.
        bytes: BytesMut,
        /// Whether nothing follows.
        is_end: bool,
    },
    /// The client has given it up.
    Reset {
        /// Its stream.
        stream: u32,
    },
}

/// The client breaks the protocol where hyper does not see it.
#[derive(Debug)]
pub struct Violation(pub &'static str);

/// The state of a connection.
#[derive(Debug)]
pub struct Connection {
    headers: Headers,
    /// From the client, not looked into yet.
    pub from_client: BytesMut,
    /// For hyper.
    pub to_hyper: BytesMut,
    /// From hyper, not looked into yet.
    pub from_hyper: BytesMut,
    /// For the client.
    pub out: BytesMut,
    /// Hyper gets all that comes: it ends the connection for something that is not understood here.
    is_given_up: bool,
    /// The calls that were taken here, until they are answered.
    streams: BTreeMap<u32, Stream>,
    /// Those of them whose answers wait for a window.
    waiting: VecDeque<u32>,
    /// The last streams that hyper has got, each with whether that is over.
    passed: BTreeMap<u32, bool>,
    /// The last stream that the client has begun, and the last one that was taken here.
    last: u32,
    last_taken: u32,
    /// Later ones are refused: hyper has said so.
    last_allowed: u32,
    /// How many bytes of data the client takes on all streams.
    window: i64,
    /// The same for a new stream.
    stream_window: i64,
    /// Bytes of data that were sent here and not acknowledged: hyper does not know of them.
    unreported: u32,
    /// Bytes of data that were received here and not acknowledged.
    unacknowledged: u32,
    /// Hyper's frames that wait for a window.
    held: VecDeque<BytesMut>,
    held_bytes: usize,
    /// When the client took some of them last, or the first one began to wait.
    held_since: Instant,
    /// Whether hyper's settings have gone out.
    has_settings: bool,
    /// The client's settings that hyper has not acknowledged: they count from then on.
    settings: VecDeque<Settings>,
    /// The client has made its table for headers smaller, which the next block has to name.
    smaller_table: Option<u32>,
}

/// The parts of a client's settings that matter here.
#[derive(Debug, Default)]
struct Settings {
    stream_window: Option<i64>,
    table_bytes: Option<u32>,
}

#[derive(Debug)]
struct Stream {
    window: i64,
    unacknowledged: u32,
    /// The rest of the answer's data, and when the client took some of it last.
    answer: Option<(Bytes, Instant)>,
}

/// The headers of an answer with a message: status 200, and its content type.
const HEADERS: &[u8] = b"\x88\x0f\x10\x10application/grpc";
/// Its end: `grpc-status` 0.
const TRAILERS: &[u8] = b"\x00\x0bgrpc-status\x010";

impl Default for Connection {
    fn default() -> Connection {
        Connection {
            headers: Headers::default(),
            from_client: BytesMut::new(),
            to_hyper: BytesMut::new(),
            from_hyper: BytesMut::new(),
            out: BytesMut::new(),
            is_given_up: false,
            streams: BTreeMap::new(),
            waiting: VecDeque::new(),
            passed: BTreeMap::new(),
            last: 0,
            last_taken: 0,
            last_allowed: u32::MAX,
            window: WINDOW,
            stream_window: WINDOW,
            unreported: 0,
            unacknowledged: 0,
            held: VecDeque::new(),
            held_bytes: 0,
            held_since: Instant::now(),
            has_settings: false,
            settings: VecDeque::new(),
            smaller_table: None,
        }
    }
}

impl Connection {
    /// Looks into what the client has sent, up to the next event. `None`: the next frame has not come as a whole, or hyper has much to read.
    ///
    /// # Errors
    /// The connection must be closed.
    pub fn next_event(&mut self) -> Result<Option<Event>, Violation> {
        loop {
            if self.is_given_up {
                self.to_hyper.unsplit(self.from_client.split());
                return Ok(None);
            }
            let Some(header) = Header::of(&self.from_client) else {
                return Ok(None);
            };
            if header.len > PAYLOAD_BYTES_MAX {
                self.is_given_up = true;
                continue;
            }
            let end = HEADER_BYTES + header.len;
            if self.from_client.len() < end || self.to_hyper.len() > WAITING_MAX {
                return Ok(None);
            }
            let frame = self.from_client.split_to(end);
            if let Some(event) = self.take(header, frame)? {
                return Ok(Some(event));
            }
        }
    }

    fn take(&mut self, header: Header, mut frame: BytesMut) -> Result<Option<Event>, Violation> {
        let stream = header.stream;
        match header.kind {
            kind::HEADERS if self.streams.contains_key(&stream) => {
                // Trailers say nothing, but end the body.
                let whole = flag::END_HEADERS | flag::END_STREAM;
                if header.flags != whole || !self.headers.is_plain(&frame[HEADER_BYTES..]) {
                    return Err(Violation("trailers of a request that hyper would have to see"));
                }
                return Ok(Some(Event::Body { stream, bytes: BytesMut::new(), is_end: true }));
            }
            kind::HEADERS => {
                let is_new = stream > self.last;
                self.last = self.last.max(stream);
                let plain = flag::END_HEADERS | flag::PADDED | flag::END_STREAM;
                let block = frames::block(header, &frame[HEADER_BYTES..]);
                if is_new && stream % 2 == 1 && header.flags & plain == flag::END_HEADERS {
                    if let Some(head) = self.headers.recognise(block) {
                        return Ok(self.begin(stream, head));
                    }
                } else if let Some(first) = block.first() {
                    self.headers.pass(*first);
                }
                self.passed.entry(stream).or_insert(false);
                self.forget_passed();
            }
            kind::DATA if self.streams.contains_key(&stream) => {
                self.acknowledge(stream, header);
                frame.advance(HEADER_BYTES);
                let bytes = frames::without_padding(header, frame);
                return Ok(Some(Event::Body {
                    stream,
                    bytes: bytes.ok_or(Violation("padding that is longer than its frame"))?,
                    is_end: header.has(flag::END_STREAM),
                }));
            }
            kind::RST_STREAM if self.streams.remove(&stream).is_some() => {
                return Ok(Some(Event::Reset { stream }));
            }
            kind::RST_STREAM => self.on_ended(stream),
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
            kind::SETTINGS if !header.has(flag::ACK) => self.learn(&frame[HEADER_BYTES..]),
            _ => {}
        }
        let is_over = stream != 0
            && stream <= self.last
            && !self.passed.contains_key(&stream)
            && !matches!(header.kind, kind::HEADERS | kind::CONTINUATION);
        if !is_over {
            self.to_hyper.unsplit(frame);
            return Ok(None);
        }
        // A frame that crossed the end of its stream, which hyper has never seen.
        if header.kind == kind::DATA {
            self.acknowledge(stream, header);
            if !header.has(flag::END_STREAM) {
                frames::put_number(&mut self.out, kind::RST_STREAM, stream, code::NO_ERROR);
            }
        }
        Ok(None)
    }

    fn begin(&mut self, stream: u32, head: Head) -> Option<Event> {
        if stream > self.last_allowed {
            // The client knows that it has to ask again, elsewhere.
            return None;
        }
        if self.streams.len() >= STREAMS_MAX {
            frames::put_number(&mut self.out, kind::RST_STREAM, stream, code::REFUSED_STREAM);
            return None;
        }
        self.last_taken = stream;
        let open = Stream { window: self.stream_window, unacknowledged: 0, answer: None };
        self.streams.insert(stream, open);
        Some(Event::Begun { stream, head })
    }

    /// Counts received data, and lets the client send as much again.
    fn acknowledge(&mut self, stream: u32, header: Header) {
        let len = u32::try_from(header.len).expect("a frame is short");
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

    /// hyper is done with a stream, or the client is.
    fn on_ended(&mut self, stream: u32) {
        if let Some(is_over) = self.passed.get_mut(&stream) {
            *is_over = true;
        }
    }

    /// Forgets the first stream that is over. One that lasts is hyper's, however many follow.
    fn forget_passed(&mut self) {
        if self.passed.len() > PASSED_MAX {
            let over = self.passed.iter().find(|(_, is_over)| **is_over);
            if let Some(stream) = over.map(|(stream, _)| *stream) {
                self.passed.remove(&stream);
            }
        }
    }

    /// The client's settings. They count once hyper has acknowledged them.
    fn learn(&mut self, settings: &[u8]) {
        let mut learnt = Settings::default();
        for mut entry in settings.chunks_exact(6) {
            match (entry.get_u16(), entry.get_u32()) {
                (setting::INITIAL_WINDOW_SIZE, bytes) => {
                    learnt.stream_window = Some(i64::from(bytes & (u32::MAX >> 1)));
                }
                (setting::HEADER_TABLE_SIZE, bytes) => learnt.table_bytes = Some(bytes),
                _ => {}
            }
        }
        self.settings.push_back(learnt);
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

    /// Sends a block of headers.
    fn put_headers(&mut self, stream: u32, flags: u8, block: &[u8]) {
        let flags = flag::END_HEADERS | flags;
        match self.smaller_table.take() {
            None => frames::put(&mut self.out, kind::HEADERS, flags, stream, block),
            Some(bytes) => {
                // The same size as hyper will name, so that both keep the same entries.
                let mut with_size = BytesMut::new();
                put_number(&mut with_size, 0x20, 5, bytes as usize);
                with_size.put_slice(block);
                frames::put(&mut self.out, kind::HEADERS, flags, stream, &with_size);
            }
        }
    }

    /// Answers a call with a message of `len` bytes, which `encode` appends. Nothing happens if the client has given it up.
    pub fn answer(&mut self, stream: u32, len: usize, encode: impl FnOnce(&mut BytesMut)) {
        if !self.streams.contains_key(&stream) {
            return;
        }
        self.put_headers(stream, 0, HEADERS);
        let Some(open) = self.streams.get_mut(&stream) else {
            return;
        };
        let put_message = |out: &mut BytesMut| {
            out.put_u8(0);
            out.put_u32(u32::try_from(len).expect("an answer has a limit"));
            encode(out);
        };
        let bytes = 5 + len;
        let is_short = bytes <= PAYLOAD_BYTES_MAX;
        let bytes = i64::try_from(bytes).expect("an answer has a limit");
        if is_short && bytes <= open.window && bytes <= self.window && self.waiting.is_empty() {
            frames::put_header(&mut self.out, 5 + len, kind::DATA, 0, stream);
            put_message(&mut self.out);
            self.count_sent(5 + len);
            self.end(stream);
        } else {
            let mut data = BytesMut::with_capacity(5 + len);
            put_message(&mut data);
            open.answer = Some((data.freeze(), Instant::now()));
            self.waiting.push_back(stream);
            self.send_waiting();
        }
    }

    /// Answers a call with an error, whose block of headers this is.
    pub fn fail(&mut self, stream: u32, block: &[u8]) {
        if self.streams.remove(&stream).is_some() {
            self.put_headers(stream, flag::END_STREAM, block);
        }
    }

    /// Ends a call whose client does not take its answer.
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
        self.window -= i64::try_from(bytes).expect("a frame is short");
        self.unreported += u32::try_from(bytes).expect("a frame is short");
    }

    /// Sends hyper's frames that waited for a window, and a part of the first one that does not fit: small windows must do for it, too.
    fn send_held(&mut self) {
        while let Some(mut frame) = self.held.pop_front() {
            let bytes = data_bytes(&frame);
            if bytes > self.window {
                let part = usize::try_from(self.window).unwrap_or(0);
                if part > 0 {
                    self.held_since = Instant::now();
                    let header = Header::of(&frame).expect("it is whole");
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
            let is_acknowledgement = Header::of(&frame).is_some_and(|of| of.kind == kind::SETTINGS);
            self.out.unsplit(frame);
            if is_acknowledgement {
                self.on_acknowledged();
            }
        }
    }

    /// Sends what waits for a window, as far as there is one and the client reads.
    pub fn send_waiting(&mut self) {
        self.send_held();
        // One frame of each in turn, until no window is left.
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

    /// Sends a part of the answer whose turn it is.
    fn send_next(&mut self) {
        if let Some(stream) = self.waiting.pop_front()
            && self.send_part(stream)
        {
            self.waiting.push_back(stream);
        }
    }

    /// Sends a part of an answer. `false`: nothing is left of it.
    fn send_part(&mut self, stream: u32) -> bool {
        let Some(open) = self.streams.get_mut(&stream) else {
            return false;
        };
        let Some((data, progress)) = &mut open.answer else {
            return false;
        };
        let window = usize::try_from(open.window.min(self.window)).unwrap_or(0);
        let part = data.split_to(data.len().min(window).min(PAYLOAD_BYTES_MAX));
        if !part.is_empty() {
            *progress = Instant::now();
            open.window -= i64::try_from(part.len()).expect("a frame is short");
            let is_whole = data.is_empty();
            frames::put(&mut self.out, kind::DATA, 0, stream, &part);
            self.count_sent(part.len());
            if is_whole {
                self.end(stream);
                return false;
            }
        }
        true
    }

    /// Looks into what hyper has sent, and passes it on.
    pub fn pass_on(&mut self) {
        while self.out.len() <= WAITING_MAX
            && self.held_bytes <= HELD_MAX
            && let Some(len) = whole_frames(&self.from_hyper)
        {
            let mut frame = self.from_hyper.split_to(len);
            let header = Header::of(&frame).expect("it is whole");
            let has_end = matches!(header.kind, kind::DATA | kind::HEADERS) && header.has(flag::END_STREAM);
            if has_end || header.kind == kind::RST_STREAM {
                self.on_ended(header.stream);
            }
            match header.kind {
                // Hyper made the frames that wait under the old settings: so the client has to get those first.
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
                    settings.put_slice(&frame[HEADER_BYTES..]);
                    settings.put_u16(setting::HEADER_TABLE_SIZE);
                    settings.put_u32(0);
                    frame = settings;
                }
                kind::GOAWAY if header.len >= 4 => {
                    let last = (&frame[HEADER_BYTES..]).get_u32().max(self.last_taken);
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
                    // Hyper may always have more.
                    self.send_next();
                    continue;
                }
                // It names the size of the table itself.
                kind::HEADERS => self.smaller_table = None,
                _ => {}
            }
            self.out.unsplit(frame);
        }
    }

    /// Since when the client has taken nothing of hyper's data that waits for it; `None`: none does.
    pub fn held_since(&self) -> Option<Instant> {
        (!self.held.is_empty()).then_some(self.held_since)
    }

    /// No more calls begin, whatever GOAWAY has said.
    pub fn take_no_more(&mut self) {
        self.last_allowed = self.last_allowed.min(self.last_taken);
    }

    /// Whether calls are open.
    pub fn has_calls(&self) -> bool {
        !self.streams.is_empty()
    }

    /// Whether a part of a call's answer waits for the client.
    pub fn is_waiting(&self, stream: u32) -> bool {
        let open = self.streams.get(&stream);
        open.is_some_and(|open| open.answer.is_some())
    }

    /// The answers that wait for the client, each with the time since when.
    pub fn waiting(&self) -> impl Iterator<Item = (u32, Instant)> {
        let since = |stream: &u32| Some((*stream, self.streams.get(stream)?.answer.as_ref()?.1));
        self.waiting.iter().filter_map(since)
    }
}

#[cfg(test)]
mod tests;
