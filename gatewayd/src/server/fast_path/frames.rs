//! HTTP/2 framing (RFC 9113).

use bytes::{Buf, BufMut, BytesMut};

/// The size of a frame header.
pub const HEADER_BYTES: usize = 9;
/// The maximum payload size. This is the default SETTINGS_MAX_FRAME_SIZE, which neither side raises here.
pub const PAYLOAD_BYTES_MAX: usize = 16 << 10;

pub mod kind {
    pub const DATA: u8 = 0;
    pub const HEADERS: u8 = 1;
    pub const RST_STREAM: u8 = 3;
    pub const SETTINGS: u8 = 4;
    pub const GOAWAY: u8 = 7;
    pub const WINDOW_UPDATE: u8 = 8;
    pub const CONTINUATION: u8 = 9;
}
pub mod flag {
    /// Valid on DATA and HEADERS frames.
    pub const END_STREAM: u8 = 1;
    /// Valid on SETTINGS frames.
    pub const ACK: u8 = 1;
    pub const END_HEADERS: u8 = 4;
    pub const PADDED: u8 = 8;
    pub const PRIORITY: u8 = 32;
}
/// Setting identifiers.
pub mod setting {
    pub const HEADER_TABLE_SIZE: u16 = 1;
    pub const INITIAL_WINDOW_SIZE: u16 = 4;
}
/// Error codes for RST_STREAM and GOAWAY.
pub mod code {
    pub const NO_ERROR: u32 = 0;
    pub const REFUSED_STREAM: u32 = 7;
    pub const CANCEL: u32 = 8;
}

/// The header of a frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Header {
    pub len: usize,
    pub kind: u8,
    pub flags: u8,
    /// The stream ID, or 0 for the connection itself.
    pub stream: u32,
}

impl Header {
    /// Parses the frame header at the start of `bytes`. Returns `None` if it is incomplete.
    pub fn parse(mut bytes: &[u8]) -> Option<Header> {
        if bytes.len() < HEADER_BYTES {
            return None;
        }
        let len = usize::try_from(bytes.get_uint(3)).expect("the length has 24 bits");
        Some(Header { len, kind: bytes.get_u8(), flags: bytes.get_u8(), stream: bytes.get_u32() & (u32::MAX >> 1) })
    }

    pub fn has(&self, flag: u8) -> bool {
        self.flags & flag != 0
    }
}

/// Appends the header of a frame.
pub fn put_header(out: &mut BytesMut, len: usize, kind: u8, flags: u8, stream: u32) {
    out.put_uint(len as u64, 3);
    out.put_u8(kind);
    out.put_u8(flags);
    out.put_u32(stream);
}

/// Appends a frame.
pub fn put(out: &mut BytesMut, kind: u8, flags: u8, stream: u32, payload: &[u8]) {
    put_header(out, payload.len(), kind, flags, stream);
    out.put_slice(payload);
}

/// Appends a header block as a HEADERS frame with `flags`, and as many CONTINUATION frames as it needs.
pub fn put_block(out: &mut BytesMut, mut flags: u8, stream: u32, block: &[u8]) {
    let (mut parts, mut kind) = (block.chunks(PAYLOAD_BYTES_MAX), kind::HEADERS);
    while let Some(part) = parts.next() {
        put(out, kind, if parts.len() == 0 { flags | flag::END_HEADERS } else { flags }, stream, part);
        (kind, flags) = (kind::CONTINUATION, 0);
    }
}

/// Appends a WINDOW_UPDATE or an RST_STREAM.
pub fn put_number(out: &mut BytesMut, kind: u8, stream: u32, number: u32) {
    put(out, kind, 0, stream, &number.to_be_bytes());
}

/// Returns the header block of a HEADERS frame, skipping the pad length and priority fields. Trailing padding is not
/// removed.
pub fn block(header: Header, payload: &[u8]) -> &[u8] {
    let at = usize::from(header.has(flag::PADDED)) + 5 * usize::from(header.has(flag::PRIORITY));
    payload.get(at..).unwrap_or_default()
}

/// Strips the padding from a DATA payload. Returns `None` if the padding is longer than the frame.
pub fn without_padding(header: Header, mut payload: BytesMut) -> Option<BytesMut> {
    if header.has(flag::PADDED) {
        if payload.is_empty() {
            return None;
        }
        let padding = usize::from(payload.get_u8());
        payload.truncate(payload.len().checked_sub(padding)?);
    }
    Some(payload)
}

/// Returns the number of bytes in a frame that count towards flow control.
pub fn data_bytes(frame: &[u8]) -> i64 {
    let header = Header::parse(frame).expect("the frame is complete");
    match header.kind {
        kind::DATA => i64::try_from(header.len).expect("the length has 24 bits"),
        _ => 0,
    }
}

/// Returns the length of the next frame, or `None` if it is incomplete. A HEADERS frame and its CONTINUATION frames
/// count as one, because no other frame may come between them.
pub fn complete_frame_len(bytes: &[u8]) -> Option<usize> {
    let mut header = Header::parse(bytes)?;
    let mut end = HEADER_BYTES + header.len;
    while matches!(header.kind, kind::HEADERS | kind::CONTINUATION) && !header.has(flag::END_HEADERS) {
        header = Header::parse(bytes.get(end..)?)?;
        if header.kind != kind::CONTINUATION {
            break;
        }
        end += HEADER_BYTES + header.len;
    }
    (bytes.len() >= end).then_some(end)
}
