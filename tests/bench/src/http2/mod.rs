//! A minimal sans-I/O gRPC client over HTTP/2 (RFC 9113).
//!
//! Load generators share the machine with the servers, so calls must be cheap. A call costs about a microsecond, for
//! two reasons. All calls to a method send the same header bytes. And setting SETTINGS_HEADER_TABLE_SIZE to 0 disables
//! the server's dynamic table, so identical responses have identical bytes and are decoded only once.

use crate::outcome::Outcome;
use bytes::{Buf, BufMut, Bytes, BytesMut};
use prost::Message;
use std::collections::{HashMap, VecDeque};
use std::net::SocketAddr;
use std::time::Instant;

const FRAME_HEADER: usize = 9;
/// Maximum frame size, which is the default of SETTINGS_MAX_FRAME_SIZE.
const FRAME_MAX: usize = 16 << 10;
/// Increment of the connection's receive window beyond the initial 64 KiB. The server must never block on flow control
/// in the middle of a response, since other clients also grant it megabytes.
const WINDOW_INCREMENT: u32 = 1 << 30;
/// Number of received bytes after which the client sends a WINDOW_UPDATE.
const UNACKNOWLEDGED_MAX: u32 = 1 << 20;
/// Maximum number of cached decoded responses. The date header changes their bytes every second.
const DECODED_MAX: usize = 64;
/// Size of the gRPC message prefix, which holds the compression flag and the length.
pub const MESSAGE_HEADER: usize = 5;
/// Minimum dynamic table size that holds the headers of a few methods.
const TABLE_MIN: u32 = 1 << 10;

/// RST_STREAM error code for a stream that is no longer needed.
const CANCEL: u32 = 8;

mod kind {
    pub const DATA: u8 = 0;
    pub const HEADERS: u8 = 1;
    pub const RST_STREAM: u8 = 3;
    pub const SETTINGS: u8 = 4;
    pub const PING: u8 = 6;
    pub const GOAWAY: u8 = 7;
    pub const WINDOW_UPDATE: u8 = 8;
}
mod flag {
    /// Valid in DATA and HEADERS frames.
    pub const END_STREAM: u8 = 1;
    /// Valid in SETTINGS and PING frames.
    pub const ACK: u8 = 1;
    pub const END_HEADERS: u8 = 4;
    pub const PADDED: u8 = 8;
    pub const PRIORITY: u8 = 32;
}

/// The state of one connection. It consumes received bytes and buffers outgoing bytes.
pub struct Http2 {
    /// Bytes to be sent.
    pub out: BytesMut,
    /// If set, collects the bodies of all responses. Otherwise they are discarded.
    pub bodies: Option<BytesMut>,
    input: BytesMut,
    headers: RequestHeaders,
    /// Start time of each call, beginning with stream `first`. Completed calls are `None`.
    in_flight: VecDeque<Option<Instant>>,
    first: u32,
    outstanding: usize,
    streams_max: usize,
    /// Flow control window of the connection: bytes that may still be sent.
    window: i64,
    /// Flow control window of a new stream.
    stream_window: i64,
    /// The unsent part of the last call's message, which is blocked by flow control.
    unsent: Option<Unsent>,
    unacknowledged: u32,
    going_away: bool,
    decoded: HashMap<Vec<u8>, Outcome>,
}

struct Unsent {
    stream: u32,
    /// Flow control window of the stream.
    window: i64,
    rest: Bytes,
}

/// HPACK encoder for request headers. Common fields are sent once and then referenced in the server's dynamic table.
struct RequestHeaders {
    authority: String,
    /// The paths in the dynamic table, with their entry numbers.
    paths: Vec<(&'static str, usize)>,
    /// Number of entries in the dynamic table.
    entries: usize,
    /// Header blocks without dynamic table references, by path. Set only when the dynamic table is disabled.
    literal_blocks: Option<Vec<(&'static str, Vec<u8>)>>,
    /// Whether the next block must notify the server that the table size is now 0.
    size_update_pending: bool,
}

impl RequestHeaders {
    /// Static table index of the header name, with the prefix of a literal with incremental indexing.
    const PATH: u8 = 0x40 | 4;
    const AUTHORITY: u8 = 0x40 | 1;
    const CONTENT_TYPE: u8 = 0x40 | 31;
    const NEW_NAME: u8 = 0x40;

    /// Stops using the server's dynamic table.
    fn drop_table(&mut self) {
        (self.literal_blocks, self.size_update_pending) = (Some(Vec::new()), true);
    }

    fn encode(&mut self, path: &'static str) -> Vec<u8> {
        let Some(literal_blocks) = &mut self.literal_blocks else {
            return self.encode_with_table(path);
        };
        if let Some((_, block)) = literal_blocks.iter().find(|(known, _)| *known == path) {
            return block.clone();
        }
        let mut block = vec![0x83, 0x86];
        for (name, value) in [
            (":authority", self.authority.as_str()),
            (":path", path),
            ("content-type", "application/grpc"),
            ("te", "trailers"),
        ] {
            block.push(0);
            put_text(&mut block, name);
            put_text(&mut block, value);
        }
        if std::mem::take(&mut self.size_update_pending) {
            // Prepend a one-time update of the table size to 0.
            return [&[0x20], &block[..]].concat();
        }
        literal_blocks.push((path, block.clone()));
        block
    }

    fn encode_with_table(&mut self, path: &'static str) -> Vec<u8> {
        // `:method: POST` and `:scheme: http`, from the static table.
        let mut block = vec![0x83, 0x86];
        // Pseudo-headers must come first. Entry 0 is the authority, 1 is the first path, 2 and 3 are the other two
        // fields, and later entries are additional paths.
        let new = self.entries == 0;
        if new {
            block.push(Self::AUTHORITY);
            put_text(&mut block, &self.authority);
            self.entries = 1;
        } else {
            block.push(self.indexed(0));
        }
        if let Some((_, number)) = self.paths.iter().find(|(known, _)| *known == path) {
            block.push(self.indexed(*number));
        } else {
            block.push(Self::PATH);
            put_text(&mut block, path);
            self.paths.push((path, self.entries));
            self.entries += 1;
        }
        if new {
            block.push(Self::CONTENT_TYPE);
            put_text(&mut block, "application/grpc");
            block.push(Self::NEW_NAME);
            put_text(&mut block, "te");
            put_text(&mut block, "trailers");
            self.entries += 2;
        } else {
            block.extend([2, 3].map(|number| self.indexed(number)));
        }
        block
    }

    /// Encodes a reference to a dynamic table entry. The newest entry has the lowest index after the 61 static entries.
    fn indexed(&self, number: usize) -> u8 {
        0x80 | u8::try_from(61 + self.entries - number).expect("only a few methods are called")
    }
}

fn put_text(block: &mut Vec<u8>, text: &str) {
    // Longer strings would need a multi-byte length.
    assert!(text.len() < 127, "{text} is too long");
    block.push(u8::try_from(text.len()).expect("just checked"));
    block.extend_from_slice(text.as_bytes());
}

impl Http2 {
    /// Creates the state of a new connection to `addr`.
    pub fn new(addr: SocketAddr) -> Http2 {
        let mut http2 = Http2 {
            out: BytesMut::from(&b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"[..]),
            bodies: None,
            input: BytesMut::new(),
            headers: RequestHeaders {
                authority: addr.to_string(),
                paths: Vec::new(),
                entries: 0,
                literal_blocks: None,
                size_update_pending: false,
            },
            in_flight: VecDeque::new(),
            first: 1,
            outstanding: 0,
            streams_max: usize::MAX,
            window: 65_535,
            stream_window: 65_535,
            unsent: None,
            unacknowledged: 0,
            going_away: false,
            decoded: HashMap::new(),
        };
        // Disable the dynamic header table, and make stream windows large enough for any response. Only the connection
        // window needs updates later.
        let settings = [0, 1, 0, 0, 0, 0, 0, 4, 0x7f, 0xff, 0xff, 0xff];
        http2.frame(kind::SETTINGS, 0, 0, &settings);
        http2.frame(kind::WINDOW_UPDATE, 0, 0, &WINDOW_INCREMENT.to_be_bytes());
        http2
    }

    /// Returns the number of calls that await a response.
    pub fn outstanding(&self) -> usize {
        self.outstanding
    }

    /// Returns the start time of the oldest outstanding call.
    pub fn oldest(&self) -> Option<Instant> {
        self.in_flight.front().copied().flatten()
    }

    /// Returns whether the server's limits allow another call now. If its message exceeds the flow control windows, the
    /// remainder is sent as they open.
    pub fn can_start(&self) -> bool {
        !self.going_away && self.outstanding < self.streams_max && self.window > 0 && self.unsent.is_none()
    }

    /// Returns whether the connection can start no more calls, because the server is closing it or stream ids are
    /// running out.
    pub fn is_exhausted(&self) -> bool {
        self.going_away || self.next() > u32::MAX / 4
    }

    fn next(&self) -> u32 {
        self.first + 2 * u32::try_from(self.in_flight.len()).expect("bounded by streams")
    }

    /// Starts a call to the method at `path`.
    ///
    /// # Panics
    /// Panics if the previous message is still blocked by flow control. Check [`Http2::can_start`] first.
    pub fn call(&mut self, path: &'static str, message: &impl Message, now: Instant) {
        assert!(self.unsent.is_none(), "the previous message is still blocked by flow control");
        let len = message.encoded_len();
        let mut body = BytesMut::with_capacity(MESSAGE_HEADER + len);
        body.put_u8(0);
        body.put_u32(u32::try_from(len).unwrap_or(u32::MAX));
        message.encode(&mut body).expect("the buffer has enough capacity");
        let stream = self.next();
        let headers = self.headers.encode(path);
        self.frame(kind::HEADERS, flag::END_HEADERS, stream, &headers);
        self.unsent = Some(Unsent { stream, window: self.stream_window, rest: body.freeze() });
        self.send_rest();
        self.in_flight.push_back(Some(now));
        self.outstanding += 1;
    }

    /// Sends as much of the last message as the windows of its stream and of the connection allow.
    fn send_rest(&mut self) {
        while let Some(mut unsent) = self.unsent.take() {
            let window = usize::try_from(unsent.window.min(self.window)).unwrap_or(0);
            let part = unsent.rest.len().min(window).min(FRAME_MAX);
            if part == 0 {
                self.unsent = Some(unsent);
                return;
            }
            let part = unsent.rest.split_to(part);
            let is_last = unsent.rest.is_empty();
            let flags = if is_last { flag::END_STREAM } else { 0 };
            self.frame(kind::DATA, flags, unsent.stream, &part);
            let bytes = i64::try_from(part.len()).expect("the frame size is bounded");
            self.window -= bytes;
            unsent.window -= bytes;
            if !is_last {
                self.unsent = Some(unsent);
            }
        }
    }

    /// Discards the unsent part of a message that the server no longer needs. Returns whether there was one.
    fn drop_rest(&mut self, stream: u32) -> bool {
        let rest = self.unsent.take_if(|unsent| unsent.stream == stream);
        rest.is_some()
    }

    fn frame(&mut self, kind: u8, flags: u8, stream: u32, payload: &[u8]) {
        self.out.put_uint(payload.len() as u64, 3);
        self.out.put_u8(kind);
        self.out.put_u8(flags);
        self.out.put_u32(stream);
        self.out.put_slice(payload);
    }

    /// Processes received bytes. Calls `on_complete` with the start time and outcome of each call that completes.
    ///
    /// # Errors
    /// Returns an error if the server violates the protocol or uses an unsupported feature. The caller must then close
    /// the connection.
    pub fn receive(&mut self, bytes: &[u8], mut on_complete: impl FnMut(Instant, Outcome)) -> Result<(), String> {
        self.input.extend_from_slice(bytes);
        while self.input.len() >= FRAME_HEADER {
            let len = usize::try_from((&self.input[..3]).get_uint(3)).expect("three bytes");
            if len > FRAME_MAX {
                return Err(format!("frame of {len} bytes exceeds the maximum size"));
            }
            if self.input.len() < FRAME_HEADER + len {
                break;
            }
            let mut payload = self.input.split_to(FRAME_HEADER + len);
            let (kind, flags) = (payload[3], payload[4]);
            let stream = (&payload[5..9]).get_u32() & 0x7fff_ffff;
            payload.advance(FRAME_HEADER);
            self.handle(kind, flags, stream, &payload, &mut on_complete)?;
        }
        Ok(())
    }

    fn handle(
        &mut self,
        kind: u8,
        flags: u8,
        stream: u32,
        payload: &[u8],
        on_complete: &mut impl FnMut(Instant, Outcome),
    ) -> Result<(), String> {
        match kind {
            kind::DATA => {
                if let Some(bodies) = &mut self.bodies {
                    bodies.extend_from_slice(without_padding(flags & flag::PADDED, payload)?);
                }
                self.unacknowledged += u32::try_from(payload.len()).expect("the frame size is bounded");
                if self.unacknowledged >= UNACKNOWLEDGED_MAX {
                    let unacknowledged = std::mem::take(&mut self.unacknowledged).to_be_bytes();
                    self.frame(kind::WINDOW_UPDATE, 0, 0, &unacknowledged);
                }
                if flags & flag::END_STREAM != 0 {
                    self.complete(stream, Outcome::Other("no trailers".into()), on_complete);
                }
            }
            kind::HEADERS if flags & flag::END_HEADERS == 0 => {
                return Err("header blocks that span several frames are not supported".into());
            }
            // The status is in the trailers, not in the headers that precede a message.
            kind::HEADERS if flags & flag::END_STREAM != 0 => {
                let outcome = self.outcome(without_padding(flags, payload)?);
                self.complete(stream, outcome, on_complete);
            }
            kind::RST_STREAM => {
                self.drop_rest(stream);
                self.complete(stream, Outcome::Other("stream reset".into()), on_complete);
            }
            kind::SETTINGS if flags & flag::ACK == 0 => {
                for setting in payload.as_chunks::<6>().0 {
                    let value = (&setting[2..]).get_u32();
                    match setting[..2] {
                        [0, 1] if value < TABLE_MIN => self.headers.drop_table(),
                        [0, 3] => self.streams_max = usize::try_from(value).unwrap_or(usize::MAX),
                        [0, 4] => {
                            let increment = i64::from(value) - self.stream_window;
                            self.stream_window += increment;
                            // The setting also applies to open streams.
                            if let Some(unsent) = &mut self.unsent {
                                unsent.window += increment;
                            }
                        }
                        _ => {}
                    }
                }
                self.frame(kind::SETTINGS, flag::ACK, 0, &[]);
                self.send_rest();
            }
            kind::PING if flags & flag::ACK == 0 => self.frame(kind::PING, flag::ACK, 0, payload),
            kind::GOAWAY => self.going_away = true,
            kind::WINDOW_UPDATE if payload.len() == 4 => {
                let mut payload = payload;
                let increment = i64::from(payload.get_u32() & 0x7fff_ffff);
                match &mut self.unsent {
                    _ if stream == 0 => self.window += increment,
                    Some(unsent) if unsent.stream == stream => unsent.window += increment,
                    _ => {}
                }
                self.send_rest();
            }
            _ => {}
        }
        Ok(())
    }

    fn outcome(&mut self, block: &[u8]) -> Outcome {
        if let Some(outcome) = self.decoded.get(block) {
            return outcome.clone();
        }
        let outcome = Outcome::decode(block);
        if self.decoded.len() >= DECODED_MAX {
            self.decoded.clear();
        }
        self.decoded.insert(block.to_vec(), outcome.clone());
        outcome
    }

    fn complete(&mut self, stream: u32, outcome: Outcome, on_complete: &mut impl FnMut(Instant, Outcome)) {
        // A stream may be reset after it has completed.
        let at = stream.checked_sub(self.first).map(|past| past / 2);
        let at = at.and_then(|at| self.in_flight.get_mut(at as usize));
        let Some(started) = at.and_then(Option::take) else {
            return;
        };
        self.outstanding -= 1;
        if self.drop_rest(stream) {
            // The server responded before it received the whole message, and would otherwise wait for the rest.
            self.frame(kind::RST_STREAM, 0, stream, &CANCEL.to_be_bytes());
        }
        on_complete(started, outcome);
        while self.in_flight.front().is_some_and(Option::is_none) {
            self.in_flight.pop_front();
            self.first += 2;
        }
    }

    /// Fails all outstanding calls after the connection is lost.
    pub fn fail_all(&mut self, mut on_complete: impl FnMut(Instant, Outcome)) {
        self.going_away = true;
        self.outstanding = 0;
        self.unsent = None;
        for started in self.in_flight.drain(..).flatten() {
            on_complete(started, Outcome::Other("connection lost".into()));
        }
    }
}

fn without_padding(flags: u8, mut payload: &[u8]) -> Result<&[u8], String> {
    let short = || "truncated frame".to_owned();
    if flags & flag::PADDED != 0 {
        let (padding, rest) = payload.split_first().ok_or_else(short)?;
        let len = rest.len().checked_sub(usize::from(*padding));
        payload = &rest[..len.ok_or_else(short)?];
    }
    if flags & flag::PRIORITY != 0 {
        payload = payload.get(5..).ok_or_else(short)?;
    }
    Ok(payload)
}

#[cfg(test)]
mod tests;
