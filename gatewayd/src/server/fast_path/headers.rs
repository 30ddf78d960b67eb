//! Recognises the headers of the calls that the fast path serves (HPACK, RFC 7541) without a dynamic table.
//!
//! hyper owns the connection's dynamic table. A block is recognised only if it neither references nor modifies that
//! table, so that hyper does not need to see it. Clients send such blocks once they learn that the server's table size
//! is 0. hyper handles earlier requests and anything unusual.

use super::huffman;
use crate::auth::Credential;
use crate::etcd::{CallOptions, UnaryCall};
use crate::pipeline::deadline::parse_timeout_ms;
use bytes::{BufMut, BytesMut};
use http::HeaderValue;
use std::sync::Arc;

/// The maximum number of cached header blocks. A client typically sends one distinct block per method.
const CACHED_MAX: usize = 8;
/// The maximum size of a header block that the fast path parses.
const BLOCK_BYTES_MAX: usize = 1 << 10;
/// The maximum length of a header name that the fast path decodes.
const NAME_BYTES_MAX: usize = 64;
/// The maximum length of an `authorization` value on the fast path.
const TOKEN_BYTES_MAX: usize = 128;
/// The number of entries in the HPACK static table.
pub(crate) const STATIC_MAX: usize = 61;
/// The HPACK instruction that sets the dynamic table size to 0.
const NO_TABLE: u8 = 0x20;

/// A native gRPC method that the fast path serves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Method {
    /// Writes a key.
    Put,
    /// Reads a key.
    Get,
    /// Deletes a key.
    Delete,
    /// Executes a transaction.
    Txn,
}

/// The headers of a call. Calls with credentials other than a token go to hyper, because the fast path caches header
/// blocks and must not retain passwords.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Head {
    /// A call on the gRPC port.
    Kv {
        /// The method being called.
        method: Method,
        /// The client's deadline (`grpc-timeout`).
        timeout_ms: Option<u64>,
        /// The bearer token.
        token: Option<Arc<Credential>>,
    },
    /// A call on the etcd port.
    Etcd {
        /// The method being called.
        call: UnaryCall,
        /// The client's deadline, and whether it requires a leader.
        options: CallOptions,
        /// The `token` header, which is marked as sensitive (SEC-13).
        token: Option<HeaderValue>,
    },
}

/// The header decoding state of one connection.
#[derive(Debug, Default)]
pub struct Headers {
    /// Whether the connection belongs to the etcd port.
    is_etcd: bool,
    /// Whether the client has set its table size to 0, so that no entries can be added.
    has_no_table: bool,
    cache: Vec<(Vec<u8>, Head)>,
    /// The index of the cache entry to evict next.
    next: usize,
}

impl Headers {
    pub(super) fn for_etcd() -> Headers {
        Headers { is_etcd: true, ..Headers::default() }
    }

    /// Parses a complete header block. Returns `None` if the call must go to hyper.
    pub fn recognise(&mut self, block: &[u8]) -> Option<Head> {
        if let Some((_, head)) = self.cache.iter().find(|(known, _)| known == block) {
            return Some(head.clone());
        }
        if block.first().is_some_and(|first| first & 0xe0 == 0x20) {
            self.has_no_table = block[0] == NO_TABLE && block.get(1).is_none_or(|b| b & 0xe0 != 0x20);
            self.cache.clear();
            return None;
        }
        let head = self.parse(block)?;
        if self.cache.len() < CACHED_MAX {
            self.cache.push((block.to_vec(), head.clone()));
        } else {
            self.cache[self.next] = (block.to_vec(), head.clone());
            self.next = (self.next + 1) % CACHED_MAX;
        }
        Some(head)
    }

    /// Records that a block starting with the byte `first` was forwarded to hyper.
    pub fn on_forwarded(&mut self, first: u8) {
        if first & 0xe0 == 0x20 {
            self.has_no_table = false;
            self.cache.clear();
        }
    }

    /// Returns whether a block neither references nor modifies the dynamic table.
    pub fn is_stateless(&self, block: &[u8]) -> bool {
        let mut rest = Reader(block);
        while !rest.0.is_empty() {
            if self.next_field(&mut rest).is_none() {
                return false;
            }
        }
        true
    }

    /// Reads the next field of a block. Returns `None` if the field is malformed or involves the dynamic table.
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

    /// Parses a block that is clearly well-formed. Anything else is left to hyper, which enforces all of RFC 9113.
    fn parse(&self, block: &[u8]) -> Option<Head> {
        if block.len() > BLOCK_BYTES_MAX {
            return None;
        }
        let (mut method, mut timeout_ms, mut token) = (None, None, None);
        let (mut etcd_call, mut needs_leader, mut etcd_token) = (None, false, None);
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
            let is_out_of_order = name.is_pseudo() && seen.last().is_some_and(|last: &Name| !last.is_pseudo());
            let is_repeated = name != Name::Other && seen.contains(&name);
            if is_out_of_order || is_repeated || !value.iter().all(|byte| (b' '..=b'~').contains(byte)) {
                return None;
            }
            seen.push(name);
            match (name, &value[..]) {
                (Name::Path, path) if self.is_etcd => etcd_call = Some(UnaryCall::find(path)?),
                (Name::Path, path) => method = Some(method_of(path)?),
                (Name::Timeout, text) => timeout_ms = Some(parse_timeout_ms(str::from_utf8(text).ok()?)?),
                (Name::HasLeader, text) => needs_leader = text == b"true",
                // A space would follow a scheme such as `Basic`.
                (Name::Token, text) if !text.contains(&b' ') => {
                    etcd_token.insert(HeaderValue::from_bytes(text).ok()?).set_sensitive(true);
                }
                (Name::Authorization, text) if !self.is_etcd && text.len() <= TOKEN_BYTES_MAX => {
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
        let head = match etcd_call {
            Some(call) => Head::Etcd { call, options: CallOptions { timeout_ms, needs_leader }, token: etcd_token },
            None => Head::Kv { method: method?, timeout_ms, token },
        };
        [Name::Method, Name::Scheme, Name::ContentType].iter().all(|name| seen.contains(name)).then_some(head)
    }
}

/// A field in a header block.
enum Field<'a> {
    /// An entry of the static table.
    Indexed(usize),
    Literal(Name, Text<'a>),
}

/// The classification of a header name.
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
    Token,
    HasLeader,
    Encoding,
    /// A header that hyper must handle.
    Unusual,
    /// A header that does not affect fast-path calls.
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
            b"token" => Name::Token,
            b"hasleader" => Name::HasLeader,
            b"origin" | b"grpc-metadata-hasleader" => Name::Unusual,
            name if crate::rest::is_proxy_header(name) => Name::Unusual,
            b"grpc-encoding" => Name::Encoding,
            b"content-length" | b"content-encoding" | b"connection" | b"keep-alive" | b"proxy-connection"
            | b"transfer-encoding" | b"upgrade" | b"host" | b"expect" => Name::Unusual,
            name if !name.is_empty() && name.iter().all(is_plain) => Name::Other,
            _ => Name::Unusual,
        }
    }

    /// Classifies the name of a static table entry.
    fn indexed(index: usize) -> Name {
        match index {
            1 => Name::Authority,
            2 | 3 => Name::Method,
            4 | 5 => Name::Path,
            6 | 7 => Name::Scheme,
            23 => Name::Authorization,
            31 => Name::ContentType,
            // :status, content-encoding, content-length, expect, host, transfer-encoding, via.
            8..=14 | 26 | 28 | 35 | 38 | 57 | 60 => Name::Unusual,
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

/// A cursor over the unread part of a header block.
pub(crate) struct Reader<'a>(pub(crate) &'a [u8]);

/// An HPACK string literal in its wire encoding.
pub(crate) struct Text<'a> {
    bytes: &'a [u8],
    is_huffman: bool,
}

impl Text<'_> {
    /// Decodes the string. Returns `None` if its Huffman code is invalid or it exceeds `bytes_max`.
    pub(crate) fn decode(&self, bytes_max: usize) -> Option<Vec<u8>> {
        if self.is_huffman {
            huffman::decode(self.bytes, bytes_max)
        } else {
            (self.bytes.len() <= bytes_max).then(|| self.bytes.to_vec())
        }
    }
}

impl<'a> Reader<'a> {
    /// Reads an HPACK integer with a `prefix`-bit prefix. Returns `None` if it is truncated or longer than three bytes.
    pub(crate) fn number(&mut self, prefix: u8) -> Option<usize> {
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

    pub(crate) fn text(&mut self) -> Option<Text<'a>> {
        let is_huffman = self.0.first()? & 0x80 != 0;
        let len = self.number(7)?;
        let (bytes, rest) = self.0.split_at_checked(len)?;
        self.0 = rest;
        Some(Text { bytes, is_huffman })
    }
}

/// Appends an HPACK integer with a `prefix`-bit prefix. `first` supplies the other bits of the first byte.
pub fn put_number(block: &mut BytesMut, first: u8, prefix: u8, mut number: usize) {
    let mask = (1u8 << prefix) - 1;
    match u8::try_from(number) {
        Ok(number) if number < mask => block.put_u8(first | number),
        _ => {
            block.put_u8(first | mask);
            number -= usize::from(mask);
            while number >= 128 {
                block.put_u8(0x80 | u8::try_from(number % 128).expect("the value fits in seven bits"));
                number /= 128;
            }
            block.put_u8(u8::try_from(number).expect("the value fits in seven bits"));
        }
    }
}

/// Appends a literal header field without indexing.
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
        Some(Head::Kv { method, timeout_ms, token: None })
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
            assert_eq!(headers.recognise(&block), expected, "cached result");
        }
    }

    #[test]
    fn the_etcd_port_recognises_only_its_own_unary_calls() {
        let put = "/etcdserverpb.KV/Put";
        let more = [("token", "secret"), ("hasleader", "true"), ("grpc-timeout", "2S"), ("client-api-version", "3.5")];
        let head = Headers::for_etcd().recognise(&block(put, &more)).unwrap();
        let options = CallOptions { timeout_ms: Some(2_000), needs_leader: true };
        let (call, token) = (UnaryCall::find(put.as_bytes()).unwrap(), Some(HeaderValue::from_static("secret")));
        assert_eq!(head, Head::Etcd { call, options, token });
        assert!(!format!("{head:?}").contains("secret"), "SEC-13");
        assert_eq!(Headers::default().recognise(&block(put, &[])), None);
        for block in [
            block("/mareedb.v1.Kv/Put", &[]),
            block("/etcdserverpb.Watch/Watch", &[]),
            block("/v3lockpb.Lock/Lock", &[]),
            block(put, &[("origin", "http://example.com")]),
            block(put, &[("token", "Basic YTpi")]),
            block(put, &[("authorization", "Bearer maree_a_b")]),
        ] {
            assert_eq!(Headers::for_etcd().recognise(&block), None, "{}", block.escape_ascii());
        }
    }

    /// A block that would modify the dynamic table must be forwarded to hyper.
    #[test]
    fn blocks_that_change_the_table_are_recognised_only_without_one() {
        let mut adds = block("/mareedb.v1.Kv/Put", &[]);
        adds.extend_from_slice(b"\x40\x01a\x01b");
        let mut headers = Headers::default();
        assert_eq!(headers.recognise(&adds), None);
        let with_update = |update: &[u8]| [update, &adds].concat();
        assert_eq!(headers.recognise(&with_update(&[NO_TABLE])), None, "hyper must see the size update");
        assert_eq!(headers.recognise(&adds), head(Method::Put, None));
        assert_eq!(headers.recognise(&with_update(&[NO_TABLE, 0x3f, 0x01])), None);
        assert_eq!(headers.recognise(&adds), None, "the table is enabled again");
    }

    #[test]
    fn huffman_codes_are_read() {
        // This is how nghttp2 encodes `:path: /mareedb.v1.Kv/Get` and `content-type: application/grpc`.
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
