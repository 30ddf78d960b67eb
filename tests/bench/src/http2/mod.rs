//! A minimal gRPC client over HTTP/2 (RFC 9113), without I/O. A call costs a microsecond: load generators share the machine with the servers.
//!
//! Two things make it cheap: the headers of a method's calls are the same bytes, and SETTINGS_HEADER_TABLE_SIZE 0 forbids the server a dynamic table, so
//! that equal answers are equal bytes, which are decoded once.

use crate::outcome::Outcome;
use bytes::{Buf, BufMut, Bytes, BytesMut};
use prost::Message;
use std::collections::{HashMap, VecDeque};
use std::net::SocketAddr;
use std::time::Instant;

const FRAME_HEADER: usize = 9;
/// The largest frame, which is the default of SETTINGS_MAX_FRAME_SIZE.
const FRAME_MAX: usize = 16 << 10;
/// What the server may send on the connection beyond the first 64 KiB. It must never wait for a client in the middle of an answer: other clients let it
/// send megabytes, too.
const WINDOW_MORE: u32 = 1 << 30;
/// Received data is acknowledged with WINDOW_UPDATE when it is this much.
const UNACKNOWLEDGED_MAX: u32 = 1 << 20;
/// Decoded answers that are kept; a date makes them different each second.
const DECODED_MAX: usize = 64;
/// Bytes before a gRPC message: whether it is compressed, and its length.
const MESSAGE_HEADER: usize = 5;
/// The smallest dynamic table in which the headers of some methods fit.
const TABLE_MIN: u32 = 1 << 10;

/// The code of RST_STREAM for a stream that is no longer needed.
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
    /// In DATA and HEADERS.
    pub const END_STREAM: u8 = 1;
    /// In SETTINGS and PING.
    pub const ACK: u8 = 1;
    pub const END_HEADERS: u8 = 4;
    pub const PADDED: u8 = 8;
    pub const PRIORITY: u8 = 32;
}

/// A connection's state: takes received bytes, and has those to be sent.
pub struct Http2 {
    /// Bytes to be sent.
    pub out: BytesMut,
    input: BytesMut,
    headers: RequestHeaders,
    /// When each call from stream `first` on was started; `None`: it was answered.
    in_flight: VecDeque<Option<Instant>>,
    first: u32,
    outstanding: usize,
    streams_max: usize,
    /// Flow control window of the connection: bytes that may still be sent.
    window: i64,
    /// Flow control window of a new stream.
    stream_window: i64,
    /// The rest of the last call's message, which waits for a window.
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

/// Encodes the headers of requests (HPACK). What they have in common is sent once, and then stands in the server's dynamic table.
struct RequestHeaders {
    authority: String,
    /// The paths that the table has, each with the number of its entry.
    paths: Vec<(&'static str, usize)>,
    /// Entries of the table.
    entries: usize,
    /// The server has no table: blocks without references to it, by path.
    whole: Option<Vec<(&'static str, Vec<u8>)>>,
    /// The server has to be told that the table is empty now.
    is_dropped: bool,
}

impl RequestHeaders {
    /// Names in the static table, with the bits of a literal that is added to the dynamic one.
    const PATH: u8 = 0x40 | 4;
    const AUTHORITY: u8 = 0x40 | 1;
    const CONTENT_TYPE: u8 = 0x40 | 31;
    const NEW_NAME: u8 = 0x40;

    /// From now on the server has no table.
    fn drop_table(&mut self) {
        (self.whole, self.is_dropped) = (Some(Vec::new()), true);
    }

    fn encode(&mut self, path: &'static str) -> Vec<u8> {
        let Some(whole) = &mut self.whole else {
            return self.encode_with_table(path);
        };
        if let Some((_, block)) = whole.iter().find(|(known, _)| *known == path) {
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
        if std::mem::take(&mut self.is_dropped) {
            // An update of the table's size to 0, once.
            return [&[0x20], &block[..]].concat();
        }
        whole.push((path, block.clone()));
        block
    }

    fn encode_with_table(&mut self, path: &'static str) -> Vec<u8> {
        // `:method: POST` and `:scheme: http`, from the static table.
        let mut block = vec![0x83, 0x86];
        // Names with a colon come first. The entries are 0: authority, 1: the first path, 2 and 3: the other two fields, then more paths.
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

    /// A reference to an entry. The newest one has the lowest index, after the 61 of the static table.
    fn indexed(&self, number: usize) -> u8 {
        0x80 | u8::try_from(61 + self.entries - number).expect("a few methods")
    }
}

fn put_text(block: &mut Vec<u8>, text: &str) {
    // Longer ones would need more than one byte of length.
    assert!(text.len() < 127, "{text} is too long");
    block.push(u8::try_from(text.len()).expect("just checked"));
    block.extend_from_slice(text.as_bytes());
}

impl Http2 {
    /// A new connection to `addr`.
    pub fn new(addr: SocketAddr) -> Http2 {
        let mut http2 = Http2 {
            out: BytesMut::from(&b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"[..]),
            input: BytesMut::new(),
            headers: RequestHeaders {
                authority: addr.to_string(),
                paths: Vec::new(),
                entries: 0,
                whole: None,
                is_dropped: false,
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
        // No table for headers, and windows for answers of any length: only the connection's is updated later.
        let settings = [0, 1, 0, 0, 0, 0, 0, 4, 0x7f, 0xff, 0xff, 0xff];
        http2.frame(kind::SETTINGS, 0, 0, &settings);
        http2.frame(kind::WINDOW_UPDATE, 0, 0, &WINDOW_MORE.to_be_bytes());
        http2
    }

    /// Calls without an answer.
    pub fn outstanding(&self) -> usize {
        self.outstanding
    }

    /// When the oldest call without an answer was started.
    pub fn oldest(&self) -> Option<Instant> {
        self.in_flight.front().copied().flatten()
    }

    /// Whether the server's limits allow another call now. Its message may be larger than the windows: then the rest is sent as they open.
    pub fn can_start(&self) -> bool {
        !self.going_away && self.outstanding < self.streams_max && self.window > 0 && self.unsent.is_none()
    }

    /// Whether no more calls are possible: the server closes the connection, or stream ids run out.
    pub fn is_exhausted(&self) -> bool {
        self.going_away || self.next() > u32::MAX / 4
    }

    fn next(&self) -> u32 {
        self.first + 2 * u32::try_from(self.in_flight.len()).expect("bounded by streams")
    }

    /// Starts a call of the method with this path.
    ///
    /// # Panics
    /// The last call's message still waits for a window: [`Http2::can_start`] says so.
    pub fn call(&mut self, path: &'static str, message: &impl Message, now: Instant) {
        assert!(self.unsent.is_none(), "a message waits for a window");
        let len = message.encoded_len();
        let mut body = BytesMut::with_capacity(MESSAGE_HEADER + len);
        body.put_u8(0);
        body.put_u32(u32::try_from(len).unwrap_or(u32::MAX));
        message.encode(&mut body).expect("it has room");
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
            let is_whole = unsent.rest.is_empty();
            let flags = if is_whole { flag::END_STREAM } else { 0 };
            self.frame(kind::DATA, flags, unsent.stream, &part);
            let bytes = i64::try_from(part.len()).expect("a frame is short");
            self.window -= bytes;
            unsent.window -= bytes;
            if !is_whole {
                self.unsent = Some(unsent);
            }
        }
    }

    /// Forgets the rest of a message that the server no longer wants; whether there was one.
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

    /// Processes received bytes; calls `ended` for each call that they end, with the time of its start.
    ///
    /// # Errors
    /// The server breaks the protocol, or uses a part that is missing here; the connection must be closed.
    pub fn take(&mut self, bytes: &[u8], mut ended: impl FnMut(Instant, Outcome)) -> Result<(), String> {
        self.input.extend_from_slice(bytes);
        while self.input.len() >= FRAME_HEADER {
            let len = usize::try_from((&self.input[..3]).get_uint(3)).expect("three bytes");
            if len > FRAME_MAX {
                return Err(format!("a frame of {len} bytes"));
            }
            if self.input.len() < FRAME_HEADER + len {
                break;
            }
            let mut payload = self.input.split_to(FRAME_HEADER + len);
            let (kind, flags) = (payload[3], payload[4]);
            let stream = (&payload[5..9]).get_u32() & 0x7fff_ffff;
            payload.advance(FRAME_HEADER);
            self.handle(kind, flags, stream, &payload, &mut ended)?;
        }
        Ok(())
    }

    fn handle(
        &mut self,
        kind: u8,
        flags: u8,
        stream: u32,
        payload: &[u8],
        ended: &mut impl FnMut(Instant, Outcome),
    ) -> Result<(), String> {
        match kind {
            kind::DATA => {
                self.unacknowledged += u32::try_from(payload.len()).expect("a frame is short");
                if self.unacknowledged >= UNACKNOWLEDGED_MAX {
                    let unacknowledged = std::mem::take(&mut self.unacknowledged).to_be_bytes();
                    self.frame(kind::WINDOW_UPDATE, 0, 0, &unacknowledged);
                }
                if flags & flag::END_STREAM != 0 {
                    self.end(stream, Outcome::Other("no trailers".into()), ended);
                }
            }
            kind::HEADERS if flags & flag::END_HEADERS == 0 => {
                return Err("headers in several frames".into());
            }
            // Only the trailers have the status, not the headers before a message.
            kind::HEADERS if flags & flag::END_STREAM != 0 => {
                let outcome = self.outcome(without_padding(flags, payload)?);
                self.end(stream, outcome, ended);
            }
            kind::RST_STREAM => {
                self.drop_rest(stream);
                self.end(stream, Outcome::Other("stream reset".into()), ended);
            }
            kind::SETTINGS if flags & flag::ACK == 0 => {
                for setting in payload.chunks_exact(6) {
                    let value = (&setting[2..]).get_u32();
                    match setting[..2] {
                        [0, 1] if value < TABLE_MIN => self.headers.drop_table(),
                        [0, 3] => self.streams_max = usize::try_from(value).unwrap_or(usize::MAX),
                        [0, 4] => {
                            let more = i64::from(value) - self.stream_window;
                            self.stream_window += more;
                            // It counts for open streams, too.
                            if let Some(unsent) = &mut self.unsent {
                                unsent.window += more;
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
                let more = i64::from(payload.get_u32() & 0x7fff_ffff);
                match &mut self.unsent {
                    _ if stream == 0 => self.window += more,
                    Some(unsent) if unsent.stream == stream => unsent.window += more,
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

    fn end(&mut self, stream: u32, outcome: Outcome, ended: &mut impl FnMut(Instant, Outcome)) {
        // A stream may be reset after its end.
        let at = stream.checked_sub(self.first).map(|past| past / 2);
        let at = at.and_then(|at| self.in_flight.get_mut(at as usize));
        let Some(began) = at.and_then(Option::take) else {
            return;
        };
        self.outstanding -= 1;
        if self.drop_rest(stream) {
            // The server has answered before it had the whole message, and would wait for the rest.
            self.frame(kind::RST_STREAM, 0, stream, &CANCEL.to_be_bytes());
        }
        ended(began, outcome);
        while self.in_flight.front().is_some_and(Option::is_none) {
            self.in_flight.pop_front();
            self.first += 2;
        }
    }

    /// Ends all calls without an answer, because the connection is lost.
    pub fn fail_all(&mut self, mut ended: impl FnMut(Instant, Outcome)) {
        self.going_away = true;
        self.outstanding = 0;
        self.unsent = None;
        for began in self.in_flight.drain(..).flatten() {
            ended(began, Outcome::Other("connection lost".into()));
        }
    }
}

fn without_padding(flags: u8, mut payload: &[u8]) -> Result<&[u8], String> {
    let short = || "a short frame of headers".to_owned();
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
