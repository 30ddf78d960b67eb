//! Recognises the headers of unary calls for keys (HPACK, RFC 7541), without a table of its own.
//!
//! hyper keeps the connection's dynamic table. A block is recognised only if it neither needs that table nor changes it, so that hyper need
//! not see it. Clients write such blocks once they know that the server has no table; until then, and for whatever is unusual, hyper does.

use super::huffman;
use crate::auth::Credential;
use bytes::{BufMut, BytesMut};
use std::sync::Arc;

/// Blocks that are remembered: a client has one for each method.
const KNOWN_MAX: usize = 8;
/// The longest block that is looked into.
const BLOCK_BYTES_MAX: usize = 1 << 10;
/// The longest name that is looked into.
const NAME_BYTES_MAX: usize = 64;
/// The longest header with a token.
const TOKEN_BYTES_MAX: usize = 128;
/// Entries of the static table.
const STATIC_MAX: usize = 61;
/// An update of the table's size to 0.
const NO_TABLE: u8 = 0x20;

/// A method that is served here.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Method {
    /// Writes a key.
    Put,
    /// Reads a key.
    Get,
    /// Deletes a key.
    Delete,
    /// Carries out a transaction.
    Txn,
}

/// The headers of a call.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Head {
    /// What is called.
    pub method: Method,
    /// The client's deadline (`grpc-timeout`).
    pub timeout_ms: Option<u64>,
    /// Its token. Other credentials are for hyper: blocks are remembered here, and a password is not to be.
    pub token: Option<Arc<Credential>>,
}

/// What is known of a connection's headers.
#[derive(Debug, Default)]
pub struct Headers {
    /// The client has emptied its table, so that nothing can be added to it.
    has_no_table: bool,
    known: Vec<(Vec<u8>, Head)>,
    /// Which of them is replaced next.
    next: usize,
}

impl Headers {
    /// The call that a whole block of headers begins. `None`: it is for hyper.
    pub fn recognise(&mut self, block: &[u8]) -> Option<Head> {
        if let Some((_, head)) = self.known.iter().find(|(known, _)| known == block) {
            return Some(head.clone());
        }
        if block.first().is_some_and(|first| first & 0xe0 == 0x20) {
            self.has_no_table = block[0] == NO_TABLE && block.get(1).is_none_or(|b| b & 0xe0 != 0x20);
            self.known.clear();
            return None;
        }
        let head = self.parse(block)?;
        if self.known.len() < KNOWN_MAX {
            self.known.push((block.to_vec(), head.clone()));
        } else {
            self.known[self.next] = (block.to_vec(), head.clone());
            self.next = (self.next + 1) % KNOWN_MAX;
        }
        Some(head)
    }

    /// hyper gets a block that begins with this byte.
    pub fn pass(&mut self, first: u8) {
        if first & 0xe0 == 0x20 {
            self.has_no_table = false;
            self.known.clear();
        }
    }

    /// Whether a block neither needs the table nor changes it.
    pub fn is_plain(&self, block: &[u8]) -> bool {
        let mut rest = Reader(block);
        while !rest.0.is_empty() {
            if self.next_field(&mut rest).is_none() {
                return false;
            }
        }
        true
    }

    /// The next field of a block. `None`: it needs the table or changes it, or is none.
    fn next_field<'a>(&self, rest: &mut Reader<'a>) -> Option<Field<'a>> {
        let prefix = match rest.0.first()? {
            0x80.. => {
                let index = rest.number(7)?;
                return (1..=STATIC_MAX).contains(&index).then_some(Field::Indexed(index));
            }
            0x40.. if !self.has_no_table => return None,
            0x40.. => 6,
            0x20.. => return None,
            _ => 4,
        };
        let name = match rest.number(prefix)? {
            0 => Name::of(&rest.text()?.decode(NAME_BYTES_MAX).unwrap_or_default()),
            index @ 1..=STATIC_MAX => Name::indexed(index),
            _ => return None,
        };
        Some(Field::Literal(name, rest.text()?))
    }

    /// Whatever is not plainly well-formed is left to hyper, which knows all rules of RFC 9113.
    fn parse(&self, block: &[u8]) -> Option<Head> {
        if block.len() > BLOCK_BYTES_MAX {
            return None;
        }
        let (mut method, mut timeout_ms, mut token) = (None, None, None);
        let (mut seen, mut rest) = (Vec::new(), Reader(block));
        while !rest.0.is_empty() {
            let (name, value) = match self.next_field(&mut rest)? {
                Field::Indexed(3) => (Name::Method, b"POST".to_vec()),
                Field::Indexed(6 | 7) => (Name::Scheme, b"http".to_vec()),
                // `accept-encoding: gzip, deflate`
                Field::Indexed(16) => (Name::Other, Vec::new()),
                Field::Indexed(_) => return None,
                Field::Literal(name, value) => (name, value.decode(BLOCK_BYTES_MAX)?),
            };
            let is_late = name.is_pseudo() && seen.last().is_some_and(|last: &Name| !last.is_pseudo());
            let is_repeated = name != Name::Other && seen.contains(&name);
            if is_late || is_repeated || !value.iter().all(|byte| (b' '..=b'~').contains(byte)) {
                return None;
            }
            seen.push(name);
            match (name, &value[..]) {
                (Name::Path, path) => method = Some(method_of(path)?),
                (Name::Timeout, text) => timeout_ms = Some(crate::grpc::parse_timeout_ms(str::from_utf8(text).ok()?)?),
                (Name::Authorization, text) if text.len() <= TOKEN_BYTES_MAX => {
                    token = Some(Arc::new(Some(Credential::parse(text)).filter(Credential::is_token)?));
                }
                (Name::Authority, text) if http::uri::Authority::try_from(text).is_ok() => {}
                (Name::Method, b"POST")
                | (Name::Scheme, b"http" | b"https")
                | (Name::ContentType, b"application/grpc" | b"application/grpc+proto")
                | (Name::Te, b"trailers")
                | (Name::Encoding, b"identity")
                | (Name::Other, _) => {}
                _ => return None,
            }
        }
        let head = Head { method: method?, timeout_ms, token };
        [Name::Method, Name::Scheme, Name::ContentType].iter().all(|name| seen.contains(name)).then_some(head)
    }
}

/// A field of a block.
enum Field<'a> {
    /// An entry of the static table.
    Indexed(usize),
    Literal(Name, Text<'a>),
}

/// What a header is about.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Name {
    Method,
    Scheme,
    Authority,
    Path,
    Te,
    ContentType,
    Timeout,
    Authorization,
    Encoding,
    /// hyper knows what to do with it.
    Unusual,
    /// It does not matter to these calls.
    Other,
}

impl Name {
    fn of(name: &[u8]) -> Name {
        let is_plain = |byte: &u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || b"-_.".contains(byte);
        match name {
            b":method" => Name::Method,
            b":scheme" => Name::Scheme,
            b":authority" => Name::Authority,
            b":path" => Name::Path,
            b"te" => Name::Te,
            b"content-type" => Name::ContentType,
            b"grpc-timeout" => Name::Timeout,
            b"authorization" => Name::Authorization,
            b"grpc-encoding" => Name::Encoding,
            b"content-length" | b"content-encoding" | b"connection" | b"keep-alive" | b"proxy-connection"
            | b"transfer-encoding" | b"upgrade" | b"host" | b"expect" => Name::Unusual,
            name if !name.is_empty() && name.iter().all(is_plain) => Name::Other,
            _ => Name::Unusual,
        }
    }

    /// The name of an entry of the static table.
    fn indexed(index: usize) -> Name {
        match index {
            1 => Name::Authority,
            2 | 3 => Name::Method,
            4 | 5 => Name::Path,
            6 | 7 => Name::Scheme,
            23 => Name::Authorization,
            31 => Name::ContentType,
            // :status, content-encoding, content-length, expect, host, transfer-encoding.
            8..=14 | 26 | 28 | 35 | 38 | 57 => Name::Unusual,
            _ => Name::Other,
        }
    }

    fn is_pseudo(self) -> bool {
        matches!(self, Name::Method | Name::Scheme | Name::Authority | Name::Path)
    }
}

fn method_of(path: &[u8]) -> Option<Method> {
    match path.strip_prefix(b"/mareedb.v1.Kv/")? {
        b"Put" => Some(Method::Put),
        b"Get" => Some(Method::Get),
        b"Delete" => Some(Method::Delete),
        b"Txn" => Some(Method::Txn),
        _ => None,
    }
}

/// The rest of a block.
struct Reader<'a>(&'a [u8]);

/// A string as it was sent.
struct Text<'a> {
    bytes: &'a [u8],
    is_huffman: bool,
}

impl Text<'_> {
    /// `None`: its code is invalid, or it is longer than `bytes_max`.
    fn decode(&self, bytes_max: usize) -> Option<Vec<u8>> {
        if self.is_huffman {
            huffman::decode(self.bytes, bytes_max)
        } else {
            (self.bytes.len() <= bytes_max).then(|| self.bytes.to_vec())
        }
    }
}

impl<'a> Reader<'a> {
    /// A number that begins in the last `prefix` bits of the next byte. `None`: it is cut short, or large.
    fn number(&mut self, prefix: u8) -> Option<usize> {
        let mask = (1 << prefix) - 1;
        let (first, mut rest) = self.0.split_first()?;
        let mut number = usize::from(*first) & mask;
        if number == mask {
            for shift in [0, 7] {
                let (byte, after) = rest.split_first()?;
                rest = after;
                number += usize::from(byte & 0x7f) << shift;
                if byte & 0x80 == 0 {
                    self.0 = rest;
                    return Some(number);
                }
            }
            return None;
        }
        self.0 = rest;
        Some(number)
    }

    fn text(&mut self) -> Option<Text<'a>> {
        let is_huffman = self.0.first()? & 0x80 != 0;
        let len = self.number(7)?;
        let (bytes, rest) = self.0.split_at_checked(len)?;
        self.0 = rest;
        Some(Text { bytes, is_huffman })
    }
}

/// Appends a number that begins in the last `prefix` bits of a byte, whose other bits are `first`.
pub fn put_number(block: &mut BytesMut, first: u8, prefix: u8, mut number: usize) {
    let mask = (1u8 << prefix) - 1;
    match u8::try_from(number) {
        Ok(number) if number < mask => block.put_u8(first | number),
        _ => {
            block.put_u8(first | mask);
            number -= usize::from(mask);
            while number >= 128 {
                block.put_u8(0x80 | u8::try_from(number % 128).expect("seven bits"));
                number /= 128;
            }
            block.put_u8(u8::try_from(number).expect("seven bits"));
        }
    }
}

/// Appends a header field to a block, without a reference to a table.
pub fn put_field(block: &mut BytesMut, name: &[u8], value: &[u8]) {
    block.put_u8(0);
    for text in [name, value] {
        put_number(block, 0, 7, text.len());
        block.put_slice(text);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn literal(block: &mut Vec<u8>, name: &str, value: &str) {
        block.push(0);
        for text in [name, value] {
            block.push(u8::try_from(text.len()).unwrap());
            block.extend_from_slice(text.as_bytes());
        }
    }

    fn block(path: &str, more: &[(&str, &str)]) -> Vec<u8> {
        let mut block = vec![0x83, 0x86];
        literal(&mut block, ":path", path);
        literal(&mut block, ":authority", "db:7001");
        literal(&mut block, "content-type", "application/grpc");
        for (name, value) in more {
            literal(&mut block, name, value);
        }
        block
    }

    fn head(method: Method, timeout_ms: Option<u64>) -> Option<Head> {
        Some(Head { method, timeout_ms, token: None })
    }

    #[test]
    fn unary_calls_for_keys_are_recognised_and_nothing_else() {
        let put = "/mareedb.v1.Kv/Put";
        let cases = [
            (block(put, &[("te", "trailers")]), head(Method::Put, None)),
            (block("/mareedb.v1.Kv/Get", &[("grpc-timeout", "2S")]), head(Method::Get, Some(2000))),
            (block("/mareedb.v1.Kv/Delete", &[("x-trace", "1")]), head(Method::Delete, None)),
            (block("/mareedb.v1.Kv/Txn", &[("grpc-encoding", "identity")]), head(Method::Txn, None)),
            (block("/mareedb.v1.Kv/Range", &[]), None),
            (block("/mareedb.v1.Cluster/Status", &[]), None),
            (block(put, &[("grpc-encoding", "gzip")]), None),
            (block(put, &[("grpc-timeout", "soon")]), None),
            (block(put, &[("content-length", "5")]), None),
            (block(put, &[("Te", "trailers")]), None),
            (block(put, &[(":path", put)]), None),
            (block(put, &[(":protocol", "websocket")]), None),
            (block(put, &[])[1..].to_vec(), None),
            ([block(put, &[]), vec![0x80 | 62]].concat(), None),
        ];
        for (block, expected) in cases {
            let mut headers = Headers::default();
            assert_eq!(headers.recognise(&block), expected, "{}", block.escape_ascii());
            assert_eq!(headers.recognise(&block), expected, "when it is known");
        }
    }

    /// A block that would change hyper's table has to reach it.
    #[test]
    fn blocks_that_change_the_table_are_recognised_only_without_one() {
        let mut adds = block("/mareedb.v1.Kv/Put", &[]);
        adds.extend_from_slice(b"\x40\x01a\x01b");
        let mut headers = Headers::default();
        assert_eq!(headers.recognise(&adds), None);
        let with_update = |update: &[u8]| [update, &adds].concat();
        assert_eq!(headers.recognise(&with_update(&[NO_TABLE])), None, "hyper has to know");
        assert_eq!(headers.recognise(&adds), head(Method::Put, None));
        assert_eq!(headers.recognise(&with_update(&[NO_TABLE, 0x3f, 0x01])), None);
        assert_eq!(headers.recognise(&adds), None, "there is one again");
    }

    #[test]
    fn huffman_codes_are_read() {
        // As nghttp2 writes `:path: /mareedb.v1.Kv/Get` and `content-type: application/grpc`.
        let text = |code: &[u8]| [&[0x80 | u8::try_from(code.len()).unwrap()], code].concat();
        let path = b"/mareedb.v1.Kv/Get";
        let block = [
            &[0x83, 0x86, 0x04],
            &text(&huffman::encode(path))[..],
            &[0x0f, 0x10],
            &text(&huffman::encode(b"application/grpc")),
        ]
        .concat();
        assert_eq!(Headers::default().recognise(&block), head(Method::Get, None));
    }

    proptest! {
        #[test]
        fn hostile_blocks_never_panic(blocks: Vec<Vec<u8>>, cut in 0usize..100) {
            let mut headers = Headers::default();
            for block in &blocks {
                headers.recognise(block);
            }
            let known = block("/mareedb.v1.Kv/Put", &[("grpc-timeout", "1S")]);
            headers.recognise(&known[..cut.min(known.len())]);
        }
    }
}
