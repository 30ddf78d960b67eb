//! Repairs the invalid `:authority` headers of two gRPC clients, which hyper would reject. gRPC does not use the
//! header.
//!
//! - gRPC's C core, which the C++, Python, Ruby and PHP clients use, lists all of its addresses. The header is found by
//!   its literal name, which only the C core sends.
//! - etcd's Go client 3.5.0 sends `#initially=[ADDRESSES]`. The header is found by its position after the path.
//!
//! The value is overwritten in place. It never decodes to more bytes than before, so every entry of the client's HPACK
//! table keeps its index. Scanning stops after the first request unless that request has an invalid header.

use crate::grpc::fast_path::frames::{HEADER_BYTES, kind};

/// The header name as a length-prefixed HPACK literal.
const NAME: &[u8; 11] = b"\x0a:authority";

/// The HPACK encodings of `:method: POST`, and of `:scheme: http` and `https`.
const POST: u8 = 0x83;
const SCHEMES: [u8; 2] = [0x86, 0x87];
/// The first byte of a new table entry for `:authority`, and of one for `:path`.
const NEW_AUTHORITY: u8 = 0x41;
const NEW_PATHS: [u8; 2] = [0x44, 0x45];
/// The first byte of the Huffman code of `#`. No host name starts with it.
const HUFFMAN_PUNCTUATION: u8 = 0xff;
/// The Huffman code of `X`, which takes exactly one byte.
const HUFFMAN_LETTER: u8 = 0xfc;

/// Scans the frames that follow the HTTP/2 preface and repairs `:authority`.
#[derive(Debug, Default)]
pub struct Authority {
    header: [u8; HEADER_BYTES],
    /// The number of frame header bytes received so far.
    header_len: usize,
    /// The number of payload bytes remaining in the current frame.
    payload_left: usize,
    field: Field,
    /// Whether the value is Huffman-coded.
    is_huffman: bool,
    /// Whether `:authority` was invalid in an earlier request.
    is_invalid: bool,
    is_done: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Sender {
    CCore,
    Go,
}

/// The scanner's position in an HPACK block.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Field {
    /// Expecting the first field of a Go client. The next three states follow its order.
    #[default]
    GoMethod,
    GoScheme,
    GoPath,
    GoPathLength,
    /// Skipping this many bytes of the path, which `:authority` follows.
    GoAuthority(u8),
    /// Expecting the first byte of a Go client's value, which has this length.
    GoValue(usize),
    /// Matching [`NAME`], with the number of bytes matched so far.
    Name(usize),
    /// Reading the value's length, with the partial length and the shift for the next byte.
    Length(Sender, usize, Option<u32>),
    /// Reading the value, with the number of bytes remaining.
    Value(usize),
    Past,
}

impl Authority {
    /// Scans the next bytes of the connection and repairs them in place.
    pub fn correct(&mut self, mut bytes: &mut [u8]) {
        while !self.is_done && !bytes.is_empty() {
            if self.header_len < HEADER_BYTES {
                let (byte, rest) = std::mem::take(&mut bytes).split_at_mut(1);
                self.header[self.header_len] = byte[0];
                self.header_len += 1;
                let [high, middle, low, ..] = self.header;
                self.payload_left = usize::from(high) << 16 | usize::from(middle) << 8 | usize::from(low);
                self.field = Field::default();
                bytes = rest;
            } else {
                let here = self.payload_left.min(bytes.len());
                let (frame, rest) = std::mem::take(&mut bytes).split_at_mut(here);
                if self.header[3] == kind::HEADERS {
                    for byte in frame {
                        self.field = self.next(byte);
                    }
                }
                self.payload_left -= here;
                bytes = rest;
            }
            if self.header_len == HEADER_BYTES && self.payload_left == 0 {
                self.header_len = 0;
                self.is_done = self.header[3] == kind::HEADERS && !self.is_invalid;
            }
        }
    }

    fn next(&mut self, byte: &mut u8) -> Field {
        match self.field {
            Field::GoMethod if *byte == POST => Field::GoScheme,
            Field::GoScheme if SCHEMES.contains(byte) => Field::GoPath,
            Field::GoPath if NEW_PATHS.contains(byte) => Field::GoPathLength,
            // An index into the table, which continues in a second byte from 127 on.
            Field::GoPath if *byte & 128 != 0 => Field::GoAuthority((*byte == u8::MAX).into()),
            Field::GoPathLength if *byte & 127 < 127 => Field::GoAuthority(*byte & 127),
            Field::GoAuthority(left @ 1..) => Field::GoAuthority(left - 1),
            Field::GoAuthority(0) if *byte == NEW_AUTHORITY => Field::Length(Sender::Go, 0, None),
            Field::Name(len) if *byte == NAME[len] => match len + 1 {
                11 => Field::Length(Sender::CCore, 0, None),
                more => Field::Name(more),
            },

            Field::Length(sender, known, shift) => {
                // The length has a 7-bit prefix, and 127 means that it continues. The high bit marks Huffman coding.
                let (part, has_flag) = (usize::from(*byte & 127), *byte & 128 != 0);
                let (length, next_shift) = match shift {
                    None => {
                        self.is_huffman = has_flag;
                        (part, (part == 127).then_some(0))
                    }
                    Some(shift) => {
                        (known.saturating_add(part.checked_shl(shift).unwrap_or(0)), has_flag.then_some(shift + 7))
                    }
                };
                match sender {
                    _ if next_shift.is_some() => Field::Length(sender, length, next_shift),
                    Sender::Go if length > 0 => Field::GoValue(length),
                    Sender::CCore if length > 0 && !self.is_huffman => Field::Value(length),
                    _ => Field::Past,
                }
            }
            Field::GoValue(length) if *byte == if self.is_huffman { HUFFMAN_PUNCTUATION } else { b'#' } => {
                (self.field, self.is_invalid) = (Field::Value(length), true);
                self.next(byte)
            }
            Field::Value(left) => {
                self.is_invalid |= *byte == b',';
                if self.is_huffman {
                    *byte = HUFFMAN_LETTER;
                } else if !byte.is_ascii_alphanumeric() && *byte != b'-' {
                    *byte = b'.';
                }
                if left > 1 { Field::Value(left - 1) } else { Field::Past }
            }
            Field::GoValue(_) | Field::Past => Field::Past,
            _ => Field::Name(usize::from(*byte == NAME[0])),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn frame(kind: u8, payload: &[u8]) -> Vec<u8> {
        let length = u32::try_from(payload.len()).unwrap().to_be_bytes();
        [&length[1..], &[kind, 4, 0, 0, 0, 1], payload].concat()
    }

    /// Encodes a HEADERS frame as gRPC's C core does.
    fn headers(authority: &str) -> Vec<u8> {
        let length = match authority.len() {
            length @ ..127 => vec![u8::try_from(length).unwrap()],
            length => vec![127, u8::try_from(length - 127).unwrap()],
        };
        let field = [b"\x40\x0a:authority", &length[..], authority.as_bytes()].concat();
        frame(1, &[b"\x40\x05:path\x02/x", &field[..], b"\x83\x86"].concat())
    }

    fn corrected(sent: &[u8], chunk: usize) -> Vec<u8> {
        let mut authority = Authority::default();
        let mut out = sent.to_vec();
        for chunk in out.chunks_mut(chunk) {
            authority.correct(chunk);
        }
        out
    }

    #[test]
    fn several_addresses_become_one_valid_name_and_nothing_else_changes() {
        let long = ["[2001:db8::1]:7001"; 8].join(",");
        for (original, expected) in [
            ("10.0.0.1:7001,10.0.0.2:7001", "10.0.0.1.7001.10.0.0.2.7001"),
            ("%5B::1%5D:7001,b:1", ".5B..1.5D.7001.b.1"),
            (&long, &long.replace(['[', ':', ']', ','], ".")),
        ] {
            let data = frame(0, &headers(original));
            let of = |name| [frame(4, b""), headers(name), data.clone(), headers(name)].concat();
            for chunk in [1, 2, 13, usize::MAX] {
                assert_eq!(corrected(&of(original), chunk), of(expected), "{original} {chunk}");
            }
            let name: http::uri::Authority = expected.parse().unwrap();
            assert_eq!(name, expected);
        }
    }

    #[test]
    fn the_authority_of_etcds_go_client_becomes_valid_in_every_request() {
        let huffman = |text: &str| {
            let code = crate::grpc::fast_path::huffman::encode(text.as_bytes());
            [&[128 | u8::try_from(code.len()).unwrap()], &code[..]].concat()
        };
        let requests = |authority: &[u8]| {
            let first = [b"\x83\x86\x45", &huffman("/etcdserverpb.KV/Range")[..], b"\x41", authority, b"\x90"].concat();
            [frame(1, &first), frame(1, &[b"\x83\x87\xc0\x41", authority].concat())].concat()
        };
        let invalid = huffman("#initially=[http://a:2379;http://b:2379]");
        for (sent, expected) in [
            (&invalid[..], huffman(&"X".repeat(invalid.len() - 1))),
            (b"\x04#i=[", b"\x04.i..".to_vec()),
            (&huffman("db1:2379"), huffman("db1:2379")),
        ] {
            for chunk in [1, 7, usize::MAX] {
                assert_eq!(corrected(&requests(sent), chunk), requests(&expected));
            }
        }
    }

    #[test]
    fn only_the_first_request_of_other_clients_is_checked() {
        let mut authority = Authority::default();
        authority.correct(&mut frame(1, b"\x82\x86\x41\x04a,:b"));
        assert!(authority.is_done);
        let mut authority = Authority::default();
        authority.correct(&mut headers("db1:7001"));
        assert!(authority.is_done);
    }

    proptest! {
        #[test]
        fn hostile_bytes_never_panic(bytes: Vec<u8>, chunk in 1usize..50, headers_first: bool) {
            let bytes = if headers_first { frame(1, &[&b"\x0a:authority"[..], &bytes].concat()) } else { bytes };
            let out = corrected(&bytes, chunk);
            prop_assert_eq!(out.len(), bytes.len());
        }
    }
}
