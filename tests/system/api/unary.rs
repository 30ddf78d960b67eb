//! Tests that the custom path for unary gRPC calls behaves like hyper, tonic and prost. Padding the HEADERS frame sends
//! a request through those libraries.

use crate::support::{TIMEOUT, one_node};
use mareedb_client::v1;
use mareedb_history::Random;
use mareedb_testbed::cluster::Node;
use prost::Message;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const SETTINGS: u8 = 4;
const GOAWAY: u8 = 7;
const END_STREAM: u8 = 1;
const END_HEADERS: u8 = 4;
const PADDED: u8 = 8;

const FIELDS: [(&str, &str); 22] = [
    (":method", "POST"),
    (":method", "GET"),
    (":scheme", "https"),
    (":scheme", "a b"),
    (":authority", "other"),
    (":authority", "a b"),
    (":status", "200"),
    (":path", "/mareedb.v1.Kv/Put"),
    ("te", "trailers"),
    ("te", "gzip"),
    ("keep-alive", "5"),
    ("proxy-connection", "close"),
    ("content-type", "text/plain"),
    ("grpc-timeout", "20S"),
    ("grpc-encoding", "identity"),
    ("grpc-encoding", "brotli"),
    ("x-note", "fine"),
    ("x-note", "a\r\nb"),
    ("x-note", "\0"),
    ("x note", "a"),
    ("X-Note", "a"),
    ("", "a"),
];
/// Entries of the HPACK static table, and a value with an invalid Huffman code.
const RAW_FIELDS: [&[u8]; 6] = [b"\x81", b"\x83", b"\x88", b"\x90", b"\x9c", b"\0\x01x\x84\xff\xff\xff\xff"];
/// Suffixes for the message: an unknown field, and several kinds of invalid protobuf.
const MESSAGE_SUFFIXES: [&[u8]; 5] = [b"\xf8\x07\x01", b"\x2a\x05ab", b"\0\0", b"\x2a\x02\xff\xfe", b"\x7c"];
/// Suffixes for the body: a second message, and several malformed ones.
const BODY_SUFFIXES: [&[u8]; 5] = [b"\0\0\0\0\0", b"\0\0\0\0\x01\x7c", b"\0\0\0\0\x09ab", b"\x07garbage", b"\0"];

fn field((name, value): (&str, &str)) -> Vec<u8> {
    let len = |text: &str| u8::try_from(text.len()).unwrap();
    [&[0, len(name)], name.as_bytes(), &[len(value)], value.as_bytes()].concat()
}

fn frame(kind: u8, flags: u8, stream: u8, payload: &[u8]) -> Vec<u8> {
    [&u32::try_from(payload.len()).unwrap().to_be_bytes()[1..], &[kind, flags, 0, 0, 0, stream], payload].concat()
}

/// A valid request with up to two random mutations applied.
#[derive(Debug)]
struct Request {
    fields: Vec<Vec<u8>>,
    message_suffix: &'static [u8],
    body_suffix: &'static [u8],
}

impl Request {
    fn random(random: &mut Random) -> Request {
        let valid = [
            (":method", "POST"),
            (":scheme", "http"),
            (":path", "/mareedb.v1.Kv/Put"),
            (":authority", "node"),
            ("content-type", "application/grpc"),
        ];
        let mut request = Request { fields: valid.map(field).into(), message_suffix: b"", body_suffix: b"" };
        for _ in 0..*random.pick(&[0, 1, 1, 1, 2]) {
            let index = *random.pick(&Vec::from_iter(0..request.fields.len()));
            match random.pick(&[0, 1, 2, 3, 3, 4, 5, 6]) {
                0 => drop(request.fields.remove(index)),
                1 => request.fields.swap(0, index),
                2 => request.fields[index] = field(*random.pick(&FIELDS)),
                3 => request.fields.push(field(*random.pick(&FIELDS))),
                4 => request.fields.insert(index + 1, random.pick(&RAW_FIELDS).to_vec()),
                5 => request.message_suffix = *random.pick(&MESSAGE_SUFFIXES),
                _ => request.body_suffix = *random.pick(&BODY_SUFFIXES),
            }
        }
        request
    }

    /// Sends the request. Returns whether the response has a message, and whether the key was written.
    async fn send(&self, node: &Node, key: String, is_padded: bool) -> (bool, bool) {
        let put = v1::PutRequest { key: key.clone().into(), value: "v".into(), ..v1::PutRequest::default() };
        let message = [&put.encode_to_vec(), self.message_suffix].concat();
        let body =
            [&[0], &u32::try_from(message.len()).unwrap().to_be_bytes()[..], &message, self.body_suffix].concat();
        let headers = match is_padded {
            true => frame(HEADERS, END_HEADERS | PADDED, 1, &[vec![0], self.fields.concat()].concat()),
            false => frame(HEADERS, END_HEADERS, 1, &self.fields.concat()),
        };
        let preface = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec();
        let mut stream = TcpStream::connect(node.grpc()).await.unwrap();
        let sent = [preface, frame(SETTINGS, 0, 0, b""), headers, frame(DATA, END_STREAM, 1, &body)].concat();
        stream.write_all(&sent).await.unwrap();
        let (mut head, mut has_message) = ([0; 9], false);
        while stream.read_exact(&mut head).await.is_ok() {
            let mut payload = vec![0; u32::from_be_bytes([0, head[0], head[1], head[2]]) as usize];
            stream.read_exact(&mut payload).await.unwrap();
            has_message |= head[3] == DATA && payload.first() == Some(&0);
            if matches!(head[3], RST_STREAM | GOAWAY) || (head[3] <= HEADERS && head[4] & END_STREAM != 0) {
                break;
            }
        }
        (has_message, node.client().get(&format!("/v1/kv/{key}")).await.unwrap().status == 200)
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn both_paths_accept_and_reject_the_same_requests() {
    const REQUESTS: usize = 400;
    let testbed = one_node().await;
    let (node, mut random, mut written) = (&testbed.cluster.nodes[0], Random::new(1), 0);
    for number in 0..REQUESTS {
        let request = Request::random(&mut random);
        let send =
            |is_padded| tokio::time::timeout(TIMEOUT, request.send(node, format!("{number}/{is_padded}"), is_padded));
        let (custom, via_hyper) = (send(false).await.unwrap(), send(true).await.unwrap());
        assert!(
            custom == via_hyper && custom.0 == custom.1,
            "{custom:?} and {via_hyper:?}: {}, {request:?}",
            request.fields.concat().escape_ascii()
        );
        written += usize::from(custom.1);
    }
    assert!((REQUESTS / 4..REQUESTS * 3 / 4).contains(&written), "{written}");
}
