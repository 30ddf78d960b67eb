//! Replaces every `:authority` that is not a valid URI authority, because hyper would reject the request. gRPC does not
//! use the header, and its clients send URLs, socket paths, lists of addresses or nothing.
//!
//! The replacement has one byte and is indexed in the same way as the original. hyper's HPACK table (RFC 7541) therefore
//! keeps the entries of the client's table at the same indexes, unless an empty value is indexed in a
//! completely full table. Malformed input is passed on for hyper to reject.

use crate::server::fast_path::frames::{self, HEADER_BYTES, Header, PAYLOAD_BYTES_MAX, flag, kind};
use crate::server::fast_path::headers::{Reader, STATIC_MAX};
use bytes::{Buf, BytesMut};
use std::borrow::Cow;

const NAME: &[u8] = b":authority";
/// The index of `:authority` in the static table, where its value is empty.
const STATIC_INDEX: u8 = 1;
/// The replacement as an HPACK string.
const VALUE: &[u8] = b"\x01x";
/// The maximum size of the frames of one header block. It is twice as much as hyper accepts.
const BLOCK_BYTES_MAX: usize = 32 << 10;

/// Filters the frames that follow the HTTP/2 preface.
#[derive(Debug, Default)]
pub struct Authority {
    /// An incomplete frame header or header block.
    held: BytesMut,
    /// The number of following bytes that need no inspection.
    passing: usize,
    /// Whether each entry of the dynamic table is an `:authority`, with the newest in the lowest bit. The table has
    /// 4 KiB, and an entry takes at least 32 bytes.
    entries: u128,
}

impl Authority {
    /// Takes the next bytes of the connection, and appends to `out` those that hyper can have now.
    pub fn correct(&mut self, bytes: &[u8], out: &mut BytesMut) {
        let mut held = std::mem::take(&mut self.held);
        if held.is_empty() {
            self.held = self.filter(bytes, out).into();
            return;
        }
        held.extend_from_slice(bytes);
        let left = self.filter(&held, out).len();
        if left > 0 {
            held.advance(held.len() - left);
            self.held = held;
        }
    }

    /// Returns the end of `input` that has to wait for more bytes.
    fn filter<'a>(&mut self, mut input: &'a [u8], out: &mut BytesMut) -> &'a [u8] {
        out.reserve(input.len());
        loop {
            let passed = self.passing.min(input.len());
            out.extend_from_slice(&input[..passed]);
            (input, self.passing) = (&input[passed..], self.passing - passed);
            let Some(header) = Header::parse(input) else { return input };
            if header.kind != kind::HEADERS || header.len > PAYLOAD_BYTES_MAX {
                self.passing = HEADER_BYTES + header.len;
                continue;
            }
            match frames::complete_frame_len(&input[..input.len().min(BLOCK_BYTES_MAX)]) {
                Some(len) => match block_of(header, &input[..len]).and_then(|block| self.replace(&block)) {
                    Some(block) => {
                        frames::put_block(out, header.flags & flag::END_STREAM, header.stream, &block);
                        input = &input[len..];
                    }
                    None => self.passing = len,
                },
                None if input.len() < BLOCK_BYTES_MAX => return input,
                None => self.passing = usize::MAX,
            }
        }
    }

    fn is_authority(&self, index: usize) -> bool {
        match index.checked_sub(STATIC_MAX + 1) {
            Some(age) => age < u128::BITS as usize && self.entries >> age & 1 == 1,
            None => index == usize::from(STATIC_INDEX),
        }
    }

    /// Tracks the table entries that a block adds. Returns a new block if this one has an invalid `:authority`.
    fn replace(&mut self, block: &[u8]) -> Option<Vec<u8>> {
        let (mut rest, mut out, mut copied) = (Reader(block), Vec::new(), 0);
        while let Some(&first) = rest.0.first() {
            let (start, adds_entry) = (block.len() - rest.0.len(), first & 0xc0 == 0x40);
            let is_invalid = match first {
                0x80.. => rest.number(7)? == usize::from(STATIC_INDEX),
                // A change of the table's size.
                0x20..0x40 => rest.number(5).map(|_| false)?,
                _ => {
                    let is_authority = match rest.number(if adds_entry { 6 } else { 4 })? {
                        0 => rest.text()?.decode(NAME.len()).is_some_and(|name| name == NAME),
                        index => self.is_authority(index),
                    };
                    if adds_entry {
                        self.entries = self.entries << 1 | u128::from(is_authority);
                    }
                    let value = rest.text()?;
                    is_authority && http::uri::Authority::try_from(value.decode(BLOCK_BYTES_MAX)?).is_err()
                }
            };
            if is_invalid {
                out.extend([&block[copied..start], &[u8::from(adds_entry) << 6 | STATIC_INDEX], VALUE].concat());
                copied = block.len() - rest.0.len();
            }
        }
        (copied > 0).then(|| [&out, &block[copied..]].concat())
    }
}

/// Joins the header block of a HEADERS frame and its CONTINUATION frames. Returns `None` if they are malformed.
fn block_of(first: Header, all: &[u8]) -> Option<Cow<'_, [u8]>> {
    let (payload, mut rest) = all[HEADER_BYTES..].split_at(first.len);
    let padding = if first.has(flag::PADDED) { *payload.first()? } else { 0 };
    let padded = frames::block(first, payload);
    let (mut block, mut last) = (Cow::from(&padded[..padded.len().checked_sub(padding.into())?]), first);
    while !last.has(flag::END_HEADERS) {
        last = Header::parse(rest).filter(|next| next.stream == first.stream)?;
        block.to_mut().extend_from_slice(&rest[HEADER_BYTES..][..last.len]);
        rest = &rest[HEADER_BYTES + last.len..];
    }
    Some(block)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::server::fast_path::headers::put_number;
    use crate::server::fast_path::huffman;
    use proptest::prelude::*;
    use tokio::io::AsyncWriteExt;

    fn string(text: &str, is_huffman: bool) -> Vec<u8> {
        let (mut length, bytes) =
            (BytesMut::new(), if is_huffman { huffman::encode(text.as_bytes()) } else { text.into() });
        put_number(&mut length, u8::from(is_huffman) << 7, 7, bytes.len());
        [&length[..], &bytes].concat()
    }

    fn corrected(sent: &[u8], chunk: usize) -> BytesMut {
        let (mut authority, mut out) = (Authority::default(), BytesMut::new());
        sent.chunks(chunk).for_each(|chunk| authority.correct(chunk, &mut out));
        out
    }

    /// Sends a request with each field, split across two frames, and returns the authorities that h2 accepts.
    async fn accepted(fields: &[Vec<u8>], chunk: usize) -> Vec<String> {
        let mut sent = BytesMut::new();
        frames::put(&mut sent, kind::SETTINGS, 0, 0, b"");
        for (field, stream) in fields.iter().zip((1..).step_by(2)) {
            let (start, end) = field.split_at(field.len() / 2);
            let payload = [b"\x02\0\0\0\0\0\x83\x86\x84", start, b"\0\0"].concat();
            frames::put(&mut sent, kind::HEADERS, flag::PADDED | flag::PRIORITY | flag::END_STREAM, stream, &payload);
            frames::put(&mut sent, kind::CONTINUATION, flag::END_HEADERS, stream, end);
        }
        let (mut client, server) = tokio::io::duplex(1 << 20);
        client.write_all(&[&super::super::PREFACE[..], &corrected(&sent, chunk)].concat()).await.unwrap();
        let (mut server, mut all) = (h2::server::handshake(server).await.unwrap(), Vec::new());
        while let Some(Some(request)) = futures::FutureExt::now_or_never(tokio::task::unconstrained(server.accept())) {
            all.push(request.unwrap().0.uri().authority().unwrap().to_string());
        }
        all
    }

    #[tokio::test]
    async fn any_invalid_authority_is_replaced_in_any_encoding() {
        let long = ["[2001:db8::1]:7001"; 20].join(",");
        for invalid in ["http://a:2379", "#initially=[a:1;b:1]", "a:1,b:1", "/run/etcd.sock", "bücher", "", &long] {
            for (is_huffman, chunk) in [(false, 1), (true, 7), (true, usize::MAX)] {
                let field = |name: &[u8], value| [name, &string(value, is_huffman)].concat();
                let (fields, expected): (Vec<_>, Vec<_>) = [
                    (field(b"\x41", "db:2379"), "db:2379"),
                    (field(b"\x01", invalid), "x"),
                    (field(&field(b"\x40", ":authority"), invalid), "x"),
                    // These refer to the newest table entry, to its name, to the oldest entry and to the static table.
                    (vec![0xbe], "x"),
                    (field(b"\x7e", invalid), "x"),
                    (vec![0xc0], "db:2379"),
                    (vec![0x81], "x"),
                ]
                .into_iter()
                .unzip();
                assert_eq!(accepted(&fields, chunk).await, expected, "{invalid}");
            }
        }
    }

    #[test]
    fn other_fields_and_frames_are_unchanged() {
        let mut sent = BytesMut::new();
        frames::put(&mut sent, kind::HEADERS, flag::END_HEADERS, 1, b"\x41\x01a\x44\x02/x\x7e\x02/y");
        frames::put(&mut sent, kind::DATA, 0, 1, b"\0\0\x01\x01\x04\0\0\0\x01\x81");
        frames::put(&mut sent, kind::HEADERS, 0, 3, b"\x81");
        (0..4).for_each(|_| frames::put(&mut sent, kind::CONTINUATION, 0, 3, &[0; PAYLOAD_BYTES_MAX]));
        assert_eq!(corrected(&sent, 5), sent);
    }

    proptest! {
        #[test]
        fn the_result_does_not_depend_on_the_chunk_size(block: Vec<u8>, flags: u8, chunk in 1usize..50) {
            let mut sent = BytesMut::new();
            frames::put(&mut sent, kind::HEADERS, flags, 1, &block);
            sent.extend_from_slice(&block);
            prop_assert_eq!(corrected(&sent, chunk), corrected(&sent, usize::MAX));
        }
    }
}
