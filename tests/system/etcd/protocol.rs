//! Tests the transport of the etcd API: the JSON gateway, limits, and the lifetime of streams.

use super::{EtcdClient, bytes, etcd_cluster, serving_etcd};
use crate::support::real_etcd::RealEtcd;
use crate::support::{TIMEOUT, metric, poll_until, test_cluster};
use bytes::Bytes;
use flate2::{Compression, write::GzEncoder};
use futures::future::try_join_all;
use futures::stream;
use http::{Method, Request};
use mareedb_api::etcd as pb;
use mareedb_testbed::cluster::Node;
use mareedb_testbed::http::Client;
use mareedb_testbed::tls;
use nix::sys::signal::Signal;
use pb::watch_request::RequestUnion;
use prost::Message;
use serde_json::{Value, json};
use std::io::Write;
use std::net::SocketAddr;
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::time::{sleep, timeout};
use tonic::{Code, Status};

const PUT: &str = "/etcdserverpb.KV/Put";

async fn http(addr: SocketAddr, method: Method, path: &str, headers: &[(&str, &str)], body: &str) -> (u16, Value) {
    let response = Client::new(addr).request(method, path, headers, bytes(body), TIMEOUT).await.unwrap();
    (response.status.as_u16(), response.json())
}

pub(super) async fn post(addr: SocketAddr, path: &str, body: &str) -> (u16, Value) {
    let (status, document) = http(addr, Method::POST, path, &[], body).await;
    (status, without_identity(document))
}

/// Removes the header fields that differ between clusters.
pub(super) fn without_identity(mut document: Value) -> Value {
    for path in ["/header", "/result/header"] {
        if let Some(Value::Object(header)) = document.pointer_mut(path) {
            header.retain(|name, _| name == "revision");
        }
    }
    document
}

/// Starts a JSON stream, and returns its first `count` messages.
async fn json_stream(addr: SocketAddr, path: &str, body: &str, count: usize) -> Vec<Value> {
    let mut socket = tls::security(addr).open(&addr.to_string(), b"http/1.1").await.unwrap();
    let request = format!("POST {path} HTTP/1.1\r\nhost: {addr}\r\ncontent-length: {}\r\n\r\n{body}", body.len());
    socket.write_all(request.as_bytes()).await.unwrap();
    let (mut lines, mut messages) = (BufReader::new(socket).lines(), Vec::new());
    while messages.len() < count {
        let line = timeout(TIMEOUT, lines.next_line()).await.unwrap().unwrap().expect("the stream should be open");
        if line.starts_with('{') {
            messages.push(without_identity(serde_json::from_str(&line).unwrap()));
        }
    }
    messages
}

pub(super) fn framed(flag: u8, message: &[u8]) -> Vec<u8> {
    [&[flag], &u32::try_from(message.len()).unwrap().to_be_bytes()[..], message].concat()
}

/// An HTTP/2 connection for gRPC calls that generated clients cannot make.
pub(super) struct RawGrpc(h2::client::SendRequest<Bytes>);

impl RawGrpc {
    pub(super) async fn connect(addr: SocketAddr) -> RawGrpc {
        let socket = tls::security(addr).open(&addr.to_string(), b"h2").await.unwrap();
        let mut builder = h2::client::Builder::new();
        let (sender, connection) = builder.initial_connection_window_size(1 << 20).handshake(socket).await.unwrap();
        tokio::spawn(connection);
        RawGrpc(sender)
    }

    pub(super) async fn start(&self, path: &str) -> (h2::client::ResponseFuture, h2::SendStream<Bytes>) {
        self.start_with(path, &[]).await
    }

    pub(super) async fn start_with(
        &self,
        path: &str,
        headers: &[(&str, &str)],
    ) -> (h2::client::ResponseFuture, h2::SendStream<Bytes>) {
        let request = Request::post(format!("http://node{path}")).header("content-type", "application/grpc");
        let request = headers.iter().fold(request, |request, (name, value)| request.header(*name, *value));
        let request = request.header("grpc-encoding", "gzip").body(()).unwrap();
        self.0.clone().ready().await.unwrap().send_request(request, false).unwrap()
    }

    async fn call(&self, path: &str, body: Vec<u8>) -> Status {
        let (response, mut request) = self.start(path).await;
        // This fails if the node has already rejected the call.
        let _ = request.send_data(body.into(), true);
        outcome(response.await.unwrap()).await.0
    }
}

/// Reads a gRPC response, and returns its status and its body.
pub(super) async fn outcome(response: http::Response<h2::RecvStream>) -> (Status, Vec<u8>) {
    let ((head, mut stream), mut body) = (response.into_parts(), Vec::new());
    if let Some(status) = Status::from_header_map(&head.headers) {
        return (status, body);
    }
    while let Some(data) = stream.data().await.transpose().unwrap() {
        stream.flow_control().release_capacity(data.len()).unwrap();
        body.extend_from_slice(&data);
    }
    (Status::from_header_map(&stream.trailers().await.unwrap().unwrap()).unwrap(), body)
}

fn put(key: &str, value_bytes: usize) -> Vec<u8> {
    pb::PutRequest { key: bytes(key), value: vec![7; value_bytes].into(), ..Default::default() }.encode_to_vec()
}

async fn json_matches_etcd(ours: SocketAddr, theirs: SocketAddr) {
    let txn = r#"{"compare":[{"key":"YQ==","target":"MOD","result":"GREATER","modRevision":1}],"success":[
        {"request_txn":{"success":[{"request_put":{"key":"Yw=="}}]}},{"requestRange":{"key":"Yw=="}}]}"#;
    let leader = r#"{"leader":{"name":"ZQ==","key":"ZS83","rev":9,"lease":7},"value":"Mg=="}"#;
    for (path, body) in [
        ("/v3/lease/grant", r#"{"TTL":600,"ID":"7"}"#),
        ("/v3/lease/grant", r#"{"TTL":6e2,"ID":7.0}"#),
        ("/v3/kv/put", r#"{"key":"YQ==","value":"+/8=","lease":"7","retry":null}"#),
        ("/v3beta/kv/put", r#"{"key":"YQ==","value":"MQ==","prevKv":true}"#),
        ("/v3/kv/put", r#"{"key":"Yg=="}"#),
        ("/v3/kv/put", r#"{"key":"Yg==","lease":8}"#),
        ("/v3/kv/put", ""),
        ("/v3/kv/txn", txn),
        ("/v3/kv/range", r#"{"key":"AA==","range_end":"AA==","sort_order":"DESCEND","sort_target":3,"limit":2}"#),
        ("/v3/kv/range", r#"{"key":"YQ==","revision":99}"#),
        ("/v3/kv/deleterange", r#"{"key":"YQ==","prev_kv":true}"#),
        ("/v3/kv/compaction", r#"{"revision":2}"#),
        ("/v3/lease/keepalive", r#"{"ID":7}"#),
        ("/v3/lease/keepalive", r#"{"ID":8}"#),
        ("/v3/kv/lease/timetolive", r#"{"ID":8}"#),
        ("/v3/lease/leases", ""),
        ("/v3/lock/lock", r#"{"name":"bA==","lease":7}"#),
        ("/v3/lock/unlock", r#"{"key":"bC83"}"#),
        ("/v3/election/campaign", r#"{"name":"ZQ==","lease":7,"value":"MQ=="}"#),
        ("/v3/election/proclaim", leader),
        ("/v3/election/leader", r#"{"name":"ZQ=="}"#),
        ("/v3/auth/authenticate", r#"{"name":"a","password":"b"}"#),
        ("/v3/maintenance/alarm", "{}"),
    ] {
        let (status, mut expected) = post(theirs, path, body).await;
        if status != 200 {
            // Patroni reads this field. etcd 3.7 and Debian's build of 3.5 omit it.
            expected["error"] = expected["message"].clone();
        }
        assert_eq!(post(ours, path, body).await, (status, expected), "{path} {body}");
    }
    for (path, body, count) in [
        ("/v3/watch", r#"{"create_request":{"key":"YQ==","start_revision":"3","prev_kv":true,"filters":[]}}"#, 2),
        ("/v3/lease/keepalive", r#"{"ID":7}{"ID":-8}"#, 2),
        ("/v3/election/observe", r#"{"name":"ZQ=="}"#, 1),
    ] {
        assert_eq!(json_stream(ours, path, body, count).await, json_stream(theirs, path, body, count).await, "{path}");
    }
}

async fn describes_itself(node: &Node) {
    let addr = node.etcd();
    for (path, expected) in [
        ("/version", json!({"etcdserver": "3.7.5", "etcdcluster": "3.7.0", "storage": "3.7.0"})),
        ("/health?serializable=true", json!({"health": "true", "reason": ""})),
    ] {
        assert_eq!(http(addr, Method::GET, path, &[], "").await, (200, expected));
    }
    for (path, status) in [("/livez", 200), ("/readyz", 200), ("/v2/keys", 404), ("/v3/kv/range", 405)] {
        assert_eq!(http(addr, Method::GET, path, &[], "").await.0, status, "{path}");
    }
    let member = &post(addr, "/v3/cluster/member/list", "").await.1["members"][0];
    assert!(member["clientURLs"][0].as_str().unwrap().ends_with(&format!("://{addr}")), "{member}");
    let status = post(addr, "/v3/maintenance/status", "").await.1;
    let found = ["leader", "version", "storageVersion", "dbSizeQuota", "downgradeInfo"].map(|field| &status[field]);
    assert_eq!(json!(found), json!([member["ID"], "3.7.5", "3.7.0", "1000000000", {}]));
}

async fn reflection_on_the_native_port_lists_no_etcd_service(node: &Node) {
    /// A `ServerReflectionRequest` with the field `list_services`.
    const LIST_SERVICES: &[u8] = b"\x3a\0";
    let raw = RawGrpc::connect(node.grpc().parse().unwrap()).await;
    for version in ["v1", "v1alpha"] {
        let path = format!("/grpc.reflection.{version}.ServerReflection/ServerReflectionInfo");
        let (response, mut request) = raw.start(&path).await;
        request.send_data(framed(0, LIST_SERVICES).into(), true).unwrap();
        let (status, body) = outcome(response.await.unwrap()).await;
        let names = String::from_utf8_lossy(&body);
        assert!(names.contains("mareedb.v1.Kv") && !names.contains("etcdserverpb"), "{status:?}: {names}");
    }
}

/// The Python client etcd3gw parses each HTTP chunk as one document.
async fn a_large_json_event_is_one_chunk(addr: SocketAddr) {
    let value = "A".repeat(200_000);
    let put = post(addr, "/v3/kv/put", &json!({"key": "eg==", "value": value}).to_string()).await.1;
    let create = json!({"create_request": {"key": "eg==", "start_revision": put["header"]["revision"]}});
    let messages = json_stream(addr, "/v3/watch", &create.to_string(), 2).await;
    assert_eq!(messages[1]["result"]["events"][0]["kv"]["value"], value);
}

async fn rejects_in_etcds_terms(node: &Node) {
    let (addr, raw) = (node.etcd(), RawGrpc::connect(node.etcd()).await);
    let mut gzip = GzEncoder::new(Vec::new(), Compression::fast());
    gzip.write_all(&put("compressed", 10_000)).unwrap();
    let flood = pb::TxnRequest { success: vec![pb::RequestOp::default(); 20_000], ..Default::default() };
    let unknown_order = pb::RangeRequest { key: bytes("k"), sort_order: 9, ..Default::default() }.encode_to_vec();
    for (path, body, code, text) in [
        (PUT, framed(1, &gzip.finish().unwrap()), Code::Ok, ""),
        ("/grpc.health.v1.Health/Check", framed(0, b""), Code::Ok, ""),
        (PUT, framed(0, &put("large", 1_700_000)), Code::InvalidArgument, "etcdserver: request is too large"),
        (PUT, framed(0, &put("large", 2 << 20)), Code::ResourceExhausted, "grpc: received message larger than max"),
        (PUT, vec![0, 255, 0, 0, 0], Code::ResourceExhausted, "grpc: received message larger than max"),
        (PUT, framed(0, &put(&"k".repeat(32_000), 1536 << 10)), Code::Ok, ""),
        (PUT, framed(0, &put(&"k".repeat(32_001), 1536 << 10)), Code::InvalidArgument, "request is too large"),
        (PUT, framed(0, &put("cut", 9))[..10].to_vec(), Code::InvalidArgument, "ends inside a message"),
        (PUT, framed(0, &put("twice", 9)).repeat(2), Code::InvalidArgument, "exactly one message"),
        ("/etcdserverpb.KV/Txn", framed(0, &flood.encode_to_vec()), Code::InvalidArgument, "too many operations"),
        ("/etcdserverpb.KV/Range", framed(0, &unknown_order), Code::InvalidArgument, "etcdserver: invalid sort option"),
        ("/etcdserverpb.Maintenance/Downgrade", framed(0, b""), Code::Unimplemented, "docs/members.md"),
        ("/mareedb.v1.Kv/Put", framed(0, b""), Code::Unimplemented, "docs/etcd.md"),
    ] {
        let status = raw.call(path, body).await;
        assert!(status.code() == code && status.message().contains(text), "{path}: {status:?}");
    }
    assert_eq!(metric(node, r#"mareedb_requests_total{operation="etcd_put",code="VALUE_TOO_LARGE"}"#).await, 4);

    let (status, error) = http(addr, Method::POST, "/v3/kv/put", &[("origin", "https://example.com")], "{}").await;
    assert_eq!((status, &error["code"]), (403, &json!(7)));
    let (status, error) = post(addr, "/v3/lease/keepalive", "{").await;
    assert_eq!((status, &error["error"]["grpc_code"]), (400, &json!(3)));
    assert_eq!(post(addr, "/v3/maintenance/downgrade", "{}").await.0, 501);
}

#[tokio::test]
async fn the_etcd_port_speaks_json_and_grpc_like_etcd() {
    let testbed = test_cluster(1, "");
    testbed.cluster.nodes[0].add_setting("etcd", "quota_bytes = 1000000000").unwrap();
    let (testbed, real) = tokio::join!(serving_etcd(testbed), RealEtcd::start());
    let node = &testbed.cluster.nodes[0];
    if let Some(real) = real {
        json_matches_etcd(node.etcd(), real.addr).await;
    }
    describes_itself(node).await;
    reflection_on_the_native_port_lists_no_etcd_service(node).await;
    rejects_in_etcds_terms(node).await;
    a_large_json_event_is_one_chunk(node.etcd()).await;
}

/// These limits make the budget for request bodies 3 MiB, and the one for responses 6 MiB.
const SMALL_LIMITS: &str = "[limits]\nrequest_bytes_max = 65536\nvalue_bytes_max = 50000\ntimeout_ms_max = 5000\n";

async fn a_range_may_exceed_the_response_budget(raw: &RawGrpc) {
    for number in 0..160 {
        assert_eq!(raw.call(PUT, framed(0, &put(&format!("big/{number}"), 50_000))).await.code(), Code::Ok);
    }
    let range = pb::RangeRequest { key: bytes("big/"), range_end: bytes("big0"), ..Default::default() };
    let (response, mut request) = raw.start("/etcdserverpb.KV/Range").await;
    request.send_data(framed(0, &range.encode_to_vec()).into(), true).unwrap();
    let unread = response.await.unwrap();
    assert_eq!(raw.call(PUT, framed(0, &put("meanwhile", 1))).await.code(), Code::Ok);
    let (status, body) = outcome(unread).await;
    assert_eq!(status.code(), Code::Ok, "{status:?}");
    assert_eq!(pb::RangeResponse::decode(&body[5..]).unwrap().kvs.len(), 160);
}

async fn a_stream_may_exceed_the_request_budget(raw: &RawGrpc) {
    // A renewal ignores the value of this message as an unknown field.
    let padded = framed(0, &put("", 100_000));
    assert_eq!(raw.call("/etcdserverpb.Lease/LeaseKeepAlive", padded.repeat(40)).await.code(), Code::Ok);
}

/// ONCE-2
async fn a_write_that_waited_through_a_pause_is_rejected(node: &Node, raw: &RawGrpc) {
    node.signal(Signal::SIGSTOP);
    node.suspend_daemon("gatewayd").unwrap();
    let (response, mut request) = raw.start(PUT).await;
    // The connection must also survive a burst of small frames, as from a client that renews thousands of leases.
    for byte in framed(0, &put("late", 6_000)) {
        request.send_data(vec![byte].into(), false).unwrap();
    }
    request.send_data(Bytes::new(), true).unwrap();
    let (lock, mut request) = raw.start("/v3lockpb.Lock/Lock").await;
    let message = pb::LockRequest { name: bytes("late"), lease: 1 }.encode_to_vec();
    request.send_data(framed(0, &message).into(), true).unwrap();
    sleep(Duration::from_millis(2_200)).await;
    node.signal_daemon("gatewayd", Signal::SIGCONT).unwrap();
    let responses = [("late", response.await), ("late/1", lock.await)];
    node.signal(Signal::SIGCONT);
    for (key, response) in responses {
        let (status, _) = outcome(response.unwrap()).await;
        assert_eq!(status.code(), Code::Unavailable, "{key}: {status:?}");
        assert_eq!(EtcdClient::new(node.etcd()).get(key).await.unwrap(), None);
    }
}

#[tokio::test]
async fn long_lived_etcd_calls_outlast_the_request_limits_and_end_when_the_node_stops() {
    let testbed = etcd_cluster(1, SMALL_LIMITS).await;
    let node = &testbed.cluster.nodes[0];
    let (client, raw) = (EtcdClient::new(node.etcd()), RawGrpc::connect(node.etcd()).await);
    let create = pb::WatchCreateRequest { key: bytes("watched"), ..Default::default() };
    let watches = try_join_all((0..400).map(|_| client.watch(create.clone())));
    let mut watches = timeout(TIMEOUT, watches).await.unwrap().unwrap();
    watches[0].requests.close_channel();
    for id in [1, 2] {
        client.leases().lease_grant(pb::LeaseGrantRequest { id, ttl: 600 }).await.unwrap();
    }
    let renewals = stream::iter([1, 2].map(|id| pb::LeaseKeepAliveRequest { id }));
    let mut renewed = client.leases().lease_keep_alive(renewals).await.unwrap().into_inner();
    for expected in [Some(1), Some(2), None] {
        assert_eq!(renewed.message().await.unwrap().map(|response| response.id), expected);
    }
    let mut locks = pb::lock_client::LockClient::new(client.channel.clone());
    locks.lock(pb::LockRequest { name: bytes("lock"), lease: 1 }).await.unwrap();
    let waiter = tokio::spawn(async move { locks.lock(pb::LockRequest { name: bytes("lock"), lease: 2 }).await });
    poll_until(async || client.get("lock/2").await.unwrap().ok_or("the waiter has no key".into())).await;

    let (unfinished, mut request) = raw.start(PUT).await;
    request.send_data(framed(0, &put("unfinished", 1)).into(), false).unwrap();
    let (stalled, mut renewals) = raw.start("/etcdserverpb.Lease/LeaseKeepAlive").await;
    renewals.send_data(framed(0, &put("", 20_000))[..10_000].to_vec().into(), false).unwrap();
    a_range_may_exceed_the_response_budget(&raw).await;
    a_stream_may_exceed_the_request_budget(&raw).await;
    a_write_that_waited_through_a_pause_is_rejected(node, &raw).await;
    // BODY-1. Once these calls have timed out, the other streams are older than `timeout_ms_max` too.
    for response in [unfinished, stalled] {
        let (status, _) = timeout(TIMEOUT, outcome(response.await.unwrap())).await.unwrap();
        assert!(status.message().contains("did not arrive in time"), "{status:?}");
    }

    // The client has been told to reconnect, while its streams continue on the old connection.
    poll_until(async || client.put("watched", "1").await.map_err(|status| status.to_string())).await;
    for watch in &mut watches {
        assert!(watch.next().await.created);
        assert_eq!(watch.next().await.events.len(), 1);
    }
    watches[1].send(RequestUnion::CreateRequest(create));
    assert!(watches[1].next().await.created);

    node.signal(Signal::SIGTERM);
    for status in [watches[0].responses.message().await.unwrap_err(), waiter.await.unwrap().unwrap_err()] {
        assert!(status.code() == Code::Unavailable && status.message().contains("stop"), "{status:?}");
    }
}
