//! Truncated uploads, as sent by a client that crashes. The whole value is sent, but the request is never completed.
//! The value must never become visible (BODY-1).

use super::{Api, TIMEOUT_MS, Target, etcd};
use mareedb_api::rest::encode_key;
use mareedb_api::v1::PutRequest;
use mareedb_history::Random;
use prost::Message;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;
use tokio::io::AsyncWriteExt;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug)]
enum Upload {
    /// An HTTP/1.1 request whose connection closes before `content-length` bytes are sent.
    Length,
    /// A chunked HTTP/1.1 request without the final chunk.
    Chunks,
    /// A REST request over HTTP/2 without END_STREAM.
    Rest,
    /// A complete gRPC message without END_STREAM.
    Grpc,
    /// A complete message of the etcd API without END_STREAM.
    Etcd,
}

/// Sends a truncated put to a node. The request is never completed, whatever happens to the connection.
pub(super) async fn put(api: Api, target: Target, key: &str, value: &str, random: &mut Random) {
    let upload = match api {
        Api::Etcd => Upload::Etcd,
        Api::Rest | Api::Grpc => *random.pick(&[Upload::Length, Upload::Chunks, Upload::Rest, Upload::Grpc]),
    };
    let addr = match upload {
        Upload::Grpc => target.grpc,
        Upload::Etcd => target.etcd,
        Upload::Length | Upload::Chunks | Upload::Rest => target.rest,
    };
    let start = match upload {
        Upload::Length => http1(addr, key, "content-length: 1000", value),
        Upload::Chunks => {
            let chunk = format!("{:x}\r\n{value}\r\n", value.len());
            http1(addr, key, "transfer-encoding: chunked", &chunk)
        }
        Upload::Rest => http2(&rest_headers(addr, key), value.as_bytes()),
        Upload::Grpc => {
            let (key, value) = (key.to_owned().into(), value.to_owned().into());
            grpc(
                addr,
                "/mareedb.v1.Kv/Put",
                &PutRequest { key, value, timeout_ms: TIMEOUT_MS, ..PutRequest::default() },
            )
        }
        Upload::Etcd => grpc(addr, "/etcdserverpb.KV/Put", &etcd::put_request(key.into(), value.into())),
    };
    let trailer = match upload {
        Upload::Length | Upload::Chunks => Vec::new(),
        // Reset the stream with NO_ERROR or CANCEL, or just close the connection.
        Upload::Rest | Upload::Grpc | Upload::Etcd => match random.below(3) {
            0 => frame(RST_STREAM, 0, 1, &[0, 0, 0, 0]),
            1 => frame(RST_STREAM, 0, 1, &[0, 0, 0, 8]),
            _ => Vec::new(),
        },
    };
    // A random delay aborts the upload before, while or after the node reads the value.
    let pause = Duration::from_millis(random.below(20));
    // An error only means that the put was not sent.
    let _ = send(addr, &start, pause, &trailer).await;
}

async fn send(addr: SocketAddr, start: &[u8], pause: Duration, trailer: &[u8]) -> io::Result<()> {
    let (security, endpoint) = (mareedb_testbed::tls::security(addr), addr.to_string());
    let protocol: &[u8] = if start.starts_with(b"PRI") { b"h2" } else { b"http/1.1" };
    let mut stream = tokio::time::timeout(CONNECT_TIMEOUT, security.open(&endpoint, protocol)).await??;
    stream.write_all(start).await?;
    tokio::time::sleep(pause).await;
    stream.write_all(trailer).await?;
    stream.shutdown().await
}

fn path(key: &str) -> String {
    let key = encode_key(key.as_bytes());
    format!("/v1/kv/{key}?timeout_ms={TIMEOUT_MS}")
}

/// Returns the value of the `authorization` header, or `None` if the cluster has no users.
fn authorization(addr: SocketAddr) -> Option<String> {
    Some(mareedb_testbed::tls::security(addr).authorization()?.to_str().ok()?.to_owned())
}

fn http1(addr: SocketAddr, key: &str, length: &str, body: &str) -> Vec<u8> {
    let path = path(key);
    let credentials = authorization(addr).map(|value| format!("authorization: {value}\r\n")).unwrap_or_default();
    format!("PUT {path} HTTP/1.1\r\nhost: {addr}\r\n{credentials}{length}\r\n\r\n{body}").into_bytes()
}

const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const SETTINGS: u8 = 4;
const END_HEADERS: u8 = 4;

/// Encodes the start of an HTTP/2 connection, followed by a request with the given headers and partial body.
fn http2(headers: &[u8], body: &[u8]) -> Vec<u8> {
    [
        b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec(),
        frame(SETTINGS, 0, 0, &[]),
        frame(HEADERS, END_HEADERS, 1, headers),
        frame(DATA, 0, 1, body),
    ]
    .concat()
}

fn frame(kind: u8, flags: u8, stream: u8, payload: &[u8]) -> Vec<u8> {
    let [.., high, low] = payload.len().to_be_bytes();
    let header = [0, high, low, kind, flags, 0, 0, 0, stream];
    [&header[..], payload].concat()
}

/// Encodes header fields in HPACK, without the dynamic table or Huffman coding. Each field is a literal or indexed name
/// followed by the value.
fn fields(addr: SocketAddr, fields: &[(&[u8], &str)]) -> Vec<u8> {
    // :scheme http
    let mut block = vec![0x86];
    let credentials = authorization(addr);
    for (name, value) in fields.iter().copied().chain(credentials.as_deref().map(|value| (AUTHORIZATION, value))) {
        block.extend_from_slice(name);
        block.push(u8::try_from(value.len()).expect("keys are short"));
        block.extend_from_slice(value.as_bytes());
    }
    block
}

const METHOD: &[u8] = &[2];
const PATH: &[u8] = &[4];
const AUTHORITY: &[u8] = &[1];
const AUTHORIZATION: &[u8] = &[0x0f, 0x08];
const CONTENT_TYPE: &[u8] = &[0x0f, 0x10];
const TE: &[u8] = &[0, 2, b't', b'e'];

fn rest_headers(addr: SocketAddr, key: &str) -> Vec<u8> {
    fields(addr, &[(METHOD, "PUT"), (PATH, &path(key)), (AUTHORITY, &addr.to_string())])
}

fn grpc_headers(addr: SocketAddr, path: &str) -> Vec<u8> {
    fields(
        addr,
        &[
            (METHOD, "POST"),
            (PATH, path),
            (AUTHORITY, &addr.to_string()),
            (CONTENT_TYPE, "application/grpc"),
            (TE, "trailers"),
        ],
    )
}

/// Encodes the start of a gRPC call with one uncompressed, length-prefixed message.
fn grpc(addr: SocketAddr, path: &str, request: &impl Message) -> Vec<u8> {
    let message = request.encode_to_vec();
    let length = u32::try_from(message.len()).expect("keys are short");
    http2(&grpc_headers(addr, path), &[&[0], &length.to_be_bytes()[..], &message].concat())
}
