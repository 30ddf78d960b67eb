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

mod from_client;
mod from_hyper;
mod responses;
#[cfg(test)]
mod tests;

use super::headers::{Head, Headers};
use bytes::{Bytes, BytesMut};
use std::collections::{BTreeMap, VecDeque};
use tokio::time::Instant;

/// The highest value of [`Connection::held_max`].
pub const HELD_MAX: usize = 1 << 20;
/// The initial flow control window of a stream or connection.
const WINDOW: i64 = 65_535;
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

    /// Refuses all new streams, regardless of the last stream ID in any GOAWAY, so that the client retries them.
    pub fn stop_accepting(&mut self) {
        self.is_accepting = false;
    }

    /// Returns whether any fast-path call is open.
    pub fn has_calls(&self) -> bool {
        !self.streams.is_empty()
    }
}
