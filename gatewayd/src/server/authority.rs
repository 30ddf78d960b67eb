//! Corrects the `:authority` header of gRPC's C core, where it is not valid in HTTP/2.
//!
//! C++, Python, Ruby and PHP have that core. Given several addresses, such a client puts all of them into the header, and hyper refuses the
//! request. Nobody here reads the header, so each character that could be invalid becomes a dot: lengths stay, and with them HPACK's
//! tables. Only that core writes the header's name out, which is how it is found. Of other connections, and of its own with one address,
//! only the first request is checked.

const HEADER_BYTES: usize = 9;
/// Type of the frame that begins a request.
const HEADERS: u8 = 1;
/// HPACK's literal name, with its length before it.
const NAME: &[u8; 11] = b"\x0a:authority";

/// Parses the frames of a connection, after the preface of HTTP/2.
#[derive(Debug, Default)]
pub struct Authority {
    header: [u8; HEADER_BYTES],
    /// Bytes of the frame's header that have come.
    header_len: usize,
    /// Bytes of the frame's payload that are still to come.
    payload_left: usize,
    field: Field,
    /// The header names several addresses.
    has_several: bool,
    is_done: bool,
}

/// Where in the HPACK block the next byte is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Field {
    /// In [`NAME`], of which so many bytes have come.
    Name(usize),
    /// In the length of the value: the part that is known, and the shift of the next one.
    Length(usize, Option<u32>),
    /// In the value, of which so many bytes are still to come.
    Value(usize),
    Past,
}

impl Default for Field {
    fn default() -> Field {
        Field::Name(0)
    }
}

impl Authority {
    /// Takes the next bytes of the connection, and corrects them in place.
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
                if self.header[3] == HEADERS {
                    for byte in frame {
                        self.field = self.next(byte);
                    }
                }
                self.payload_left -= here;
                bytes = rest;
            }
            if self.header_len == HEADER_BYTES && self.payload_left == 0 {
                self.header_len = 0;
                self.is_done = self.header[3] == HEADERS && !self.has_several;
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
            // Seven bits; the eighth means a Huffman code, which that core does not use. All ones: more follows.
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

    /// As gRPC's C core writes them.
    fn headers(authority: &str) -> Vec<u8> {
        let length = match authority.len() {
            length @ ..127 => vec![u8::try_from(length).unwrap()],
            length => vec![127, u8::try_from(length - 127).unwrap()],
        };
        let field = [b"\x40\x0a:authority", &length[..], authority.as_bytes()].concat();
        frame(1, &[b"\x40\x05:path\x02/x", &field[..], b"\x83\x86"].concat())
    }

    fn corrected(sent: &[u8], piece: usize) -> Vec<u8> {
        let mut authority = Authority::default();
        let mut out = sent.to_vec();
        for piece in out.chunks_mut(piece) {
            authority.correct(piece);
        }
        out
    }

    #[test]
    fn several_addresses_become_one_valid_name_and_nothing_else_changes() {
        let long = ["[2001:db8::1]:7001"; 8].join(",");
        for (named, becomes) in [
            ("10.0.0.1:7001,10.0.0.2:7001", "10.0.0.1.7001.10.0.0.2.7001"),
            ("%5B::1%5D:7001,b:1", ".5B..1.5D.7001.b.1"),
            (&long, &long.replace(['[', ':', ']', ','], ".")),
        ] {
            let data = frame(0, &headers(named));
            let of = |name| [frame(4, b""), headers(name), data.clone(), headers(name)].concat();
            for piece in [1, 2, 13, usize::MAX] {
                assert_eq!(corrected(&of(named), piece), of(becomes), "{named} {piece}");
            }
            let name: http::uri::Authority = becomes.parse().unwrap();
            assert_eq!(name, becomes);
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
        fn hostile_bytes_never_panic(bytes: Vec<u8>, piece in 1usize..50, headers_first: bool) {
            let bytes = if headers_first { frame(1, &[&b"\x0a:authority"[..], &bytes].concat()) } else { bytes };
            let out = corrected(&bytes, piece);
            prop_assert_eq!(out.len(), bytes.len());
        }
    }
}
