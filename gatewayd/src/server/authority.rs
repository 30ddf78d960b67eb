//! Repairs invalid `:authority` headers sent by gRPC's C core, which the C++, Python, Ruby and PHP clients use.
//!
//! Given several addresses, such a client puts all of them in the header, and hyper rejects the request. The header is
//! unused here, so every potentially invalid character is replaced with a dot. This preserves lengths and thus keeps
//! the HPACK tables in sync. The header is found by its literal name, which only the C core sends. Scanning stops after
//! the first request unless that request lists several addresses.

use crate::grpc::fast_path::frames::{HEADER_BYTES, kind};

/// The header name as a length-prefixed HPACK literal.
const NAME: &[u8; 11] = b"\x0a:authority";

/// Scans the frames that follow the HTTP/2 preface and repairs `:authority`.
#[derive(Debug, Default)]
pub struct Authority {
    header: [u8; HEADER_BYTES],
    /// The number of frame header bytes received so far.
    header_len: usize,
    /// The number of payload bytes remaining in the current frame.
    payload_left: usize,
    field: Field,
    /// Whether `:authority` lists several addresses.
    has_several: bool,
    is_done: bool,
}

/// The scanner's position in an HPACK block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Field {
    /// Matching [`NAME`], with the number of bytes matched so far.
    Name(usize),
    /// Reading the value's length, with the partial length and the shift for the next byte.
    Length(usize, Option<u32>),
    /// Reading the value, with the number of bytes remaining.
    Value(usize),
    Past,
}

impl Default for Field {
    fn default() -> Field {
        Field::Name(0)
    }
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
                self.is_done = self.header[3] == kind::HEADERS && !self.has_several;
            }
        }
    }

    fn next(&mut self, byte: &mut u8) -> Field {
        match self.field {
            Field::Name(len) if *byte == NAME[len] => match len + 1 {
                11 => Field::Length(0, None),
                more => Field::Name(more),
            },
            Field::Name(_) => Field::Name(usize::from(*byte == NAME[0])),
            // The length has a 7-bit prefix, and 127 means that it continues. The high bit marks Huffman coding, which
            // the C core does not use.
            Field::Length(_, None) => match *byte {
                127 => Field::Length(127, Some(0)),
                length @ 1..127 => Field::Value(length.into()),
                _ => Field::Past,
            },
            Field::Length(known, Some(shift)) => {
                let part = usize::from(*byte & 127).checked_shl(shift).unwrap_or(0);
                let length = known.saturating_add(part);
                if *byte & 128 == 0 { Field::Value(length) } else { Field::Length(length, Some(shift + 7)) }
            }
            Field::Value(left) => {
                self.has_several |= *byte == b',';
                if !byte.is_ascii_alphanumeric() && *byte != b'-' {
                    *byte = b'.';
                }
                if left > 1 { Field::Value(left - 1) } else { Field::Past }
            }
            Field::Past => Field::Past,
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
