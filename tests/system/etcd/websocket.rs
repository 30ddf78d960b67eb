//! Tests the JSON gateway over WebSockets, and the requests of pages from other origins.

use super::protocol::without_identity;
use super::{EtcdClient, bytes, etcd_cluster, serving_etcd};
use crate::security::{OPEN, command, require_tls, run, run_as_root};
use crate::support::real_etcd::RealEtcd;
use crate::support::{TIMEOUT, poll_until, stop, test_cluster};
use http::Method;
use mareedb_client::read_pem_file;
use mareedb_testbed::http::{Client, Response};
use mareedb_tls::rustls::{ClientConnection, StreamOwned};
use serde_json::{Value, json};
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use tungstenite::Message;
use tungstenite::protocol::frame::Frame;
use tungstenite::protocol::frame::coding::{CloseCode, Data, OpCode};
use tungstenite::protocol::{Role, WebSocket};

/// Writes and watches the key `a`.
const PUT: &str = r#"{"key":"YQ==","value":"dg=="}"#;
const WATCH: &str = r#"{"create_request":{"key":"YQ=="}}"#;
const SITE: &str = "https://app.example";
/// What a browser adds to a handshake from [`SITE`].
const FROM_PAGE: &str = "Origin: https://app.example\r\nUser-Agent: Mozilla/5.0\r\nPragma: no-cache\r\n";

struct Socket<S> {
    inner: WebSocket<S>,
    /// The head of the response to the handshake, in lowercase.
    head: String,
}

fn connect(addr: SocketAddr) -> TcpStream {
    let stream = TcpStream::connect(addr).unwrap();
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    stream
}

fn open(addr: SocketAddr, path: &str, headers: &str) -> Socket<TcpStream> {
    Socket::over(connect(addr), path, headers)
}

fn open_with_tls(
    addr: SocketAddr,
    ca: &Path,
    path: &str,
    headers: &str,
) -> Socket<StreamOwned<ClientConnection, TcpStream>> {
    let mut config = mareedb_tls::client(&read_pem_file(ca).unwrap().0.authorities, None).unwrap();
    config.alpn_protocols.clear();
    let connection = ClientConnection::new(config.into(), addr.ip().into()).unwrap();
    Socket::over(StreamOwned::new(connection, connect(addr)), path, headers)
}

impl<S: Read + Write> Socket<S> {
    /// Performs the handshake that RFC 6455 gives as an example.
    fn over(mut stream: S, path: &str, headers: &str) -> Socket<S> {
        let handshake = format!(
            "GET {path} HTTP/1.1\r\nHost: db.example\r\nUpgrade: websocket\r\nConnection: keep-alive, Upgrade\r\n\
             Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n{headers}\r\n"
        );
        stream.write_all(handshake.as_bytes()).unwrap();
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            let mut byte = [0];
            stream.read_exact(&mut byte).unwrap();
            head.push(byte[0].into());
        }
        assert!(head.starts_with("HTTP/1.1 101") && head.contains("s3pPLMBiTxaQ9kYGzzhZRbK+xOo="), "{head}");
        Socket { inner: WebSocket::from_raw_socket(stream, Role::Client, None), head: head.to_lowercase() }
    }

    fn send(&mut self, text: &str) {
        self.inner.send(Message::text(text)).unwrap();
    }

    fn send_fragment(&mut self, text: &str, kind: Data, is_final: bool) {
        self.inner.send(Message::Frame(Frame::message(bytes(text), OpCode::Data(kind), is_final))).unwrap();
    }

    /// Returns the next message, which must be one JSON document.
    fn receive(&mut self) -> Value {
        match self.inner.read().unwrap() {
            Message::Text(text) => without_identity(serde_json::from_str(&text).unwrap()),
            other => panic!("expected text: {other:?}"),
        }
    }

    fn call(&mut self, text: &str) -> Value {
        self.send(text);
        self.receive()
    }

    #[track_caller]
    fn assert_closed(&mut self, code: CloseCode) {
        let message = self.inner.read().unwrap();
        assert!(matches!(&message, Message::Close(Some(close)) if close.code == code), "{message:?}");
    }
}

/// Makes calls of each kind on an empty store, and returns the responses.
fn converse(addr: SocketAddr) -> Vec<Value> {
    let mut watch = open(addr, "/v3/watch", "");
    let mut responses = vec![watch.call(WATCH), open(addr, "/v3/kv/put", "").call(PUT), watch.receive()];
    watch.inner.send(Message::Ping(bytes("there?"))).unwrap();
    assert_eq!(watch.inner.read().unwrap(), Message::Pong(bytes("there?")));
    watch.inner.send(Message::binary(r#"{"cancel_request":{"watch_id":0}}"#)).unwrap();
    responses.push(watch.receive());
    watch.inner.close(None).unwrap();
    assert!(watch.inner.read().unwrap().is_close());

    responses.push(open(addr, "/v3beta/lease/grant", "").call(r#"{"ID":7,"TTL":600}"#));
    let mut renewals = open(addr, "/v3/lease/keepalive", "Origin: http://localhost/\r\n");
    renewals.send_fragment(r#"{"I"#, Data::Text, false);
    renewals.send_fragment(r#"D":7}{"ID":8}"#, Data::Continue, true);
    responses.extend([renewals.receive(), renewals.receive()]);

    responses.push(open(addr, "/v3/election/campaign", "").call(r#"{"name":"ZQ==","lease":7,"value":"dg=="}"#));
    responses.push(open(addr, "/v3/election/observe", "").call(r#"{"name":"ZQ=="}"#));
    responses.push(open(addr, "/v3/kv/range", "").call(r#"{"key":"YQ==","revision":99}"#)["code"].take());
    responses
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn websockets_carry_the_same_messages_as_with_etcd() {
    let testbed = etcd_cluster(1, OPEN).await;
    let ours = converse(testbed.cluster.nodes[0].etcd());
    assert_eq!(ours[2]["result"]["events"][0]["kv"]["value"], "dg==");
    let Some(real) = RealEtcd::start().await else { return };
    if real.version().await.starts_with("3.5.") {
        assert_eq!(ours, converse(real.addr));
    } else {
        eprintln!("SKIPPED: the comparison needs etcd 3.5, because 3.7 serves no single request over a WebSocket");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn websockets_have_the_limits_and_the_lifetime_of_other_streams() {
    let mut testbed = etcd_cluster(1, &format!("{OPEN}[limits]\ntimeout_ms_max = 8000\n")).await;
    let addr = testbed.cluster.nodes[0].etcd();
    // The key `b` expires after a silence that is longer than the limit for the headers of a request.
    open(addr, "/v3/lease/grant", "").call(r#"{"ID":7,"TTL":11}"#);
    open(addr, "/v3/kv/put", "").call(r#"{"key":"Yg==","lease":7}"#);
    let mut idle = open(addr, "/v3/watch", "");
    idle.call(r#"{"create_request":{"key":"Yg=="}}"#);

    // BODY-1: a message that is cut short has no effect, even if what arrived is a whole request.
    let mut truncated = open(addr, "/v3/kv/put", "");
    truncated.send_fragment(PUT, Data::Text, false);
    truncated.inner.close(None).unwrap();
    truncated.assert_closed(CloseCode::Normal);
    let mut unmasked = open(addr, "/v3/kv/put", "");
    unmasked.inner.get_mut().write_all(b"\x81\x02{}").unwrap();
    unmasked.assert_closed(CloseCode::Protocol);
    let put_of = |size: usize| json!({ "key": "YQ==", "value": "A".repeat(size) }).to_string();
    let oversized = open(addr, "/v3/kv/put", "").call(&put_of(4 << 20));
    assert_eq!(oversized["code"], 8, "{oversized}");
    assert_eq!(EtcdClient::new(addr).get("a").await.unwrap(), None);

    // A response that is produced in parts is still one message.
    let [mut watch, mut stalled] = [(); 2].map(|()| open(addr, "/v3/watch", ""));
    assert_eq!(watch.call(WATCH)["result"]["created"], stalled.call(WATCH)["result"]["created"]);
    open(addr, "/v3/kv/put", "").call(&put_of(1 << 20));
    let size = |kv: &Value| kv["value"].as_str().map(str::len);
    assert_eq!(size(&watch.receive()["result"]["events"][0]["kv"]), Some(1 << 20));
    let mut range = open(addr, "/v3/kv/range", "");
    assert_eq!(size(&range.call(r#"{"key":"YQ=="}"#)["kvs"][0]), Some(1 << 20));
    range.assert_closed(CloseCode::Normal);

    // A client that does not read loses its connection, which its next write reveals.
    poll_until(async || match stalled.inner.send(Message::Pong(bytes(""))) {
        Ok(()) => Err("the stalled client is still connected".to_owned()),
        Err(_) => Ok(()),
    })
    .await;

    assert_eq!(idle.receive()["result"]["events"][0]["type"], "DELETE");
    stop(&mut testbed.cluster.nodes[0]);
    assert_eq!(idle.receive()["error"]["grpc_code"], tonic::Code::Unavailable as i32);
    idle.assert_closed(CloseCode::Normal);
}

/// Sends a request as a page of [`SITE`] does.
async fn fetch(addr: SocketAddr, method: Method, path: &str, headers: &[(&str, &str)], body: &str) -> Response {
    let headers = [&[("origin", SITE)][..], headers].concat();
    Client::new(addr).request(method, path, &headers, bytes(body), TIMEOUT).await.unwrap()
}

fn is_readable(response: &Response) -> bool {
    response.headers.get("access-control-allow-origin").is_some_and(|origin| origin == SITE)
}

#[track_caller]
fn assert_forbidden(error: &Value) {
    assert!(error["code"] == 7 && error["message"].as_str().unwrap().contains("etcd.origins"), "{error}");
}

/// SEC-11
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sec_11_a_page_uses_an_open_etcd_port_only_if_its_origin_is_listed() {
    let testbed = etcd_cluster(1, OPEN).await;
    let addr = testbed.cluster.nodes[0].etcd();
    let rebound = FROM_PAGE.replace(SITE, "http://db.example");
    for headers in [FROM_PAGE, &rebound, &format!("{FROM_PAGE}Sec-WebSocket-Protocol: Bearer, guess\r\n")] {
        assert_forbidden(&open(addr, "/v3/kv/put", headers).call(PUT));
    }
    assert_forbidden(&fetch(addr, Method::POST, "/v3/kv/put", &[("token", "guess")], PUT).await.json());
    let preflight = [("access-control-request-method", "POST")];
    assert!(!is_readable(&fetch(addr, Method::OPTIONS, "/v3/kv/put", &preflight, "").await));
    assert_eq!(EtcdClient::new(addr).get("a").await.unwrap(), None);

    for (section, opens_rest) in [("server", true), ("etcd", false)] {
        let testbed = test_cluster(1, OPEN);
        testbed.cluster.nodes[0].add_setting(section, "origins = ['*']").unwrap();
        let testbed = serving_etcd(testbed).await;
        let (node, addr) = (&testbed.cluster.nodes[0], testbed.cluster.nodes[0].etcd());
        assert_eq!(open(addr, "/v3/kv/put", FROM_PAGE).call(PUT)["header"]["revision"], "2");
        let put = fetch(addr, Method::POST, "/v3/kv/put", &[], PUT).await;
        assert!(put.status == 200 && is_readable(&put), "{put:?}");
        let native = fetch(node.rest(), Method::PUT, "/v1/kv/a", &[], "v").await;
        assert_eq!([native.status.is_success(), is_readable(&native)], [opens_rest; 2], "{native:?}");
    }
}

/// SEC-19
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sec_19_a_page_acts_only_with_its_own_token() {
    let testbed = test_cluster(1, OPEN);
    let ca = require_tls(&testbed).file("ca");
    let testbed = serving_etcd(testbed).await;
    let (node, addr) = (&testbed.cluster.nodes[0], testbed.cluster.nodes[0].etcd());
    assert_eq!(run(&mut command(node, "user add app:anna --etcd-write a"), "correct horse").0, 0);
    assert_eq!(run(&mut command(node, "user add ben --etcd-write a"), "correct horse").0, 0);
    // Anonymous clients may still use all keys.
    run_as_root(node, "auth on");

    let wanted = [("access-control-request-method", "POST"), ("access-control-request-headers", "x-forwarded-host")];
    let preflight = fetch(addr, Method::OPTIONS, "/v3/kv/put", &wanted, "").await;
    let allowed = preflight.headers["access-control-allow-headers"].to_str().unwrap();
    assert!(is_readable(&preflight) && allowed.contains("authorization") && !allowed.contains("forwarded"));
    let login = r#"{"name":"app:anna","password":"correct horse"}"#;
    let login = fetch(addr, Method::POST, "/v3/auth/authenticate", &[], login).await;
    assert!(is_readable(&login), "{login:?}");
    let token = login.json()["token"].as_str().unwrap().to_owned();
    let put = fetch(addr, Method::POST, "/v3/kv/put", &[("authorization", &token)], PUT).await;
    assert!(put.status == 200 && is_readable(&put), "{put:?}");

    // A browser adds a saved password by itself. This one is ben's.
    for headers in [&[][..], &[("authorization", "Basic YmVuOmNvcnJlY3QgaG9yc2U=")]] {
        assert_forbidden(&fetch(addr, Method::POST, "/v3/kv/put", headers, PUT).await.json());
    }
    for (path, body) in [("/v3/kv/put", PUT), ("/v3/cluster/member/list", "{}")] {
        assert_eq!(fetch(addr, Method::POST, path, &[("token", "guess")], body).await.status, 401, "SEC-19");
    }

    assert_forbidden(&open_with_tls(addr, &ca, "/v3/watch", FROM_PAGE).call(WATCH));
    let headers = format!("{FROM_PAGE}Sec-WebSocket-Protocol: Bearer, {}\r\n", token.replace(':', "%3A"));
    let mut watch = open_with_tls(addr, &ca, "/v3/watch", &headers);
    assert!(watch.head.contains("sec-websocket-protocol: bearer\r\n"), "{}", watch.head);
    let canceled = [WATCH, r#"{"create_request":{"key":"Yg=="}}"#]
        .map(|request| watch.call(request)["result"]["canceled"] == true);
    assert_eq!(canceled, [false, true]);
    let plaintext = open(addr, "/v3/kv/put", "").call(PUT);
    assert!(plaintext["message"].as_str().unwrap().contains("requires TLS"), "{plaintext}");
}
