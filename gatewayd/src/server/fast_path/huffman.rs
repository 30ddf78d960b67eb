//! The Huffman code of HPACK (RFC 7541, appendix B).
//!
//! The code is canonical: codes of equal length are consecutive in symbol order, so the lengths define it fully.

/// The code length in bits of each byte value and of the EOS symbol, which must not appear in a string.
#[rustfmt::skip]
const BITS: [u8; 257] = [
    13, 23, 28, 28, 28, 28, 28, 28, 28, 24, 30, 28, 28, 30, 28, 28, 28, 28, 28, 28, 28, 28, 30, 28, 28, 28, 28, 28, 28, 28, 28, 28,
    6, 10, 10, 12, 13, 6, 8, 11, 10, 10, 8, 11, 8, 6, 6, 6, 5, 5, 5, 6, 6, 6, 6, 6, 6, 6, 7, 8, 15, 6, 12, 10,
    13, 6, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 8, 7, 8, 13, 19, 13, 14, 6,
    15, 5, 6, 5, 6, 5, 6, 6, 6, 5, 7, 7, 6, 6, 6, 5, 6, 7, 6, 5, 5, 6, 7, 7, 7, 7, 7, 15, 11, 14, 13, 28,
    20, 22, 20, 20, 22, 22, 22, 23, 22, 23, 23, 23, 23, 23, 24, 23, 24, 24, 22, 23, 24, 23, 23, 23, 23, 21, 22, 23, 22, 23, 23, 24,
    22, 21, 20, 22, 22, 23, 23, 21, 23, 22, 22, 24, 21, 22, 23, 23, 21, 21, 22, 21, 23, 22, 23, 23, 20, 22, 22, 22, 23, 22, 22, 23,
    26, 26, 20, 19, 22, 23, 22, 25, 26, 26, 26, 27, 27, 26, 24, 25, 19, 21, 26, 27, 27, 26, 27, 24, 21, 21, 26, 26, 28, 27, 27, 27,
    20, 24, 20, 21, 22, 21, 21, 23, 22, 22, 25, 25, 24, 24, 26, 23, 26, 27, 26, 26, 27, 27, 27, 27, 27, 28, 27, 27, 27, 27, 27, 26,
    30,
];
const BITS_MAX: usize = 30;
const EOS: u16 = 256;

/// The decoding table, with the symbols sorted by code length and then by code.
struct Codes {
    /// For each code length, the first code, the number of codes and their offset in `symbols`.
    lengths: [(u32, u32, usize); BITS_MAX + 1],
    symbols: [u16; 257],
}

static CODES: Codes = codes();

const fn codes() -> Codes {
    let mut codes = Codes { lengths: [(0, 0, 0); BITS_MAX + 1], symbols: [0; 257] };
    let (mut code, mut next, mut bits) = (0, 0, 1);
    while bits <= BITS_MAX {
        code <<= 1;
        let (first, mut count, mut symbol) = (next, 0u32, 0u16);
        while symbol <= EOS {
            if BITS[symbol as usize] as usize == bits {
                codes.symbols[next] = symbol;
                next += 1;
                count += 1;
            }
            symbol += 1;
        }
        codes.lengths[bits] = (code, count, first);
        code += count;
        bits += 1;
    }
    codes
}

/// Decodes a string. Returns `None` if the encoding is invalid or the result exceeds `max` bytes.
pub fn decode(bytes: &[u8], max: usize) -> Option<Vec<u8>> {
    let mut out = Vec::with_capacity(max.min(bytes.len() * 8 / 5));
    let (mut code, mut bits) = (0u32, 0);
    for at in 0..bytes.len() * 8 {
        code = code << 1 | u32::from(bytes[at / 8] >> (7 - at % 8) & 1);
        bits += 1;
        let (first, count, symbols) = *CODES.lengths.get(bits)?;
        let Some(number) = code.checked_sub(first).filter(|number| *number < count) else {
            continue;
        };
        let symbol = CODES.symbols[symbols + number as usize];
        if symbol == EOS || out.len() == max {
            return None;
        }
        out.push(u8::try_from(symbol).expect("the symbol is not EOS"));
        (code, bits) = (0, 0);
    }
    // The padding must be all ones and shorter than a byte.
    (bits < 8 && code == (1 << bits) - 1).then_some(out)
}

/// Encodes a string.
#[cfg(test)]
pub fn encode(text: &[u8]) -> Vec<u8> {
    let mut bits = Vec::new();
    for byte in text {
        let len = usize::from(BITS[usize::from(*byte)]);
        let (first, _, symbols) = CODES.lengths[len];
        let of_length = &CODES.symbols[symbols..];
        let number = of_length.iter().position(|symbol| *symbol == u16::from(*byte));
        let code = first + u32::try_from(number.unwrap()).unwrap();
        bits.extend((0..len).rev().map(|bit| code >> bit & 1 == 1));
    }
    let byte = |part: &[bool]| {
        let padded = part.iter().copied().chain(std::iter::repeat(true)).take(8);
        padded.fold(0, |byte, bit| byte << 1 | u8::from(bit))
    };
    bits.chunks(8).map(byte).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn the_examples_of_the_standard_are_decoded() {
        let cases: [(&[u8], &str); 4] = [
            (b"\xf1\xe3\xc2\xe5\xf2\x3a\x6b\xa0\xab\x90\xf4\xff", "www.example.com"),
            (b"\xa8\xeb\x10\x64\x9c\xbf", "no-cache"),
            (b"\x25\xa8\x49\xe9\x5b\xa9\x7d\x7f", "custom-key"),
            (
                b"\xd0\x7a\xbe\x94\x10\x54\xd4\x44\xa8\x20\x05\x95\x04\x0b\x81\x66\xe0\x82\xa6\x2d\x1b\xff",
                "Mon, 21 Oct 2013 20:13:21 GMT",
            ),
        ];
        for (code, text) in cases {
            assert_eq!(encode(text.as_bytes()), code);
            assert_eq!(decode(code, 100).unwrap(), text.as_bytes());
            assert_eq!(decode(code, text.len() - 1), None);
        }
        assert_eq!(decode(b"", 0), Some(Vec::new()));
        assert_eq!(decode(b"\xff\xff\xff\xff", 100), None, "EOS is invalid in a string");
        assert_eq!(decode(b"\x00", 100), None, "padding must be all ones");
    }

    proptest! {
        /// Compares the decoder with an independent implementation.
        #[test]
        fn decoder_matches_an_independent_implementation(bytes in prop::collection::vec(any::<u8>(), 0..60)) {
            let other = loona_hpack::huffman::HuffmanDecoder::new().decode(&bytes).ok();
            prop_assert_eq!(decode(&bytes, 1000), other);
        }
    }
}
