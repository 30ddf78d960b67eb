//! Tests standard HTTP and gRPC behaviour: conditional requests, methods, caching, CORS, health checks, compression and
//! deadlines.

use super::*;
use crate::security::OPEN;
use crate::support::healthy;
use flate2::Compression;
use flate2::write::GzEncoder;
use http::{HeaderMap, Request};
use http_body_util::{BodyExt, Full};
use hyper_util::rt::{TokioExecutor, TokioIo};
use mareedb_api::v1::GetResponse;
use nix::sys::signal::Signal;
use prost::Message;
use std::io::Write;
use std::time::Instant;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

/// Sends `text` over a new connection, and returns everything received until the node closes it.
async fn exchange(node: &Node, addr: String, text: &str) -> String {
    let mut stream = TcpStream::connect(addr).await.unwrap();
    stream.write_all(text.as_bytes()).await.unwrap();
    let mut response = Vec::new();
    tokio::time::timeout(TIMEOUT, stream.read_to_end(&mut response))
        .await
        .unwrap_or_else(|_| panic!("the node did not close the connection: {}", node.log_tail()))
        .unwrap();
    String::from_utf8_lossy(&response).into_owned()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn conditional_requests_work_for_reads_and_writes_in_every_form() {
    let testbed = one_node().await;
    let node = &testbed.cluster.nodes[0];
    let path = "/v1/kv/k";
    let first = call(node, Method::PUT, path, &[("if-match", "*")], b"0").await;
    assert_error(&first, 412, "PRECONDITION_FAILED");
    let put_etag = async |value: &[u8]| {
        let put = call(node, Method::PUT, path, &[], value).await;
        format!("\"{}\"", put.json()["revision"].as_str().unwrap())
    };
    let (old, new) = (put_etag(b"1").await, put_etag(b"2").await);
    let (both, weak) = (format!("{old}, {new}"), format!("W/{new}"));
    for (name, value, status) in [
        ("if-none-match", &*new, 304),
        ("if-none-match", &both, 304),
        ("if-none-match", &weak, 304),
        ("if-none-match", "*", 304),
        ("if-none-match", &old, 200),
        ("if-match", &both, 200),
        ("if-match", "*", 200),
        ("if-match", &old, 412),
        ("if-match", &weak, 200),
    ] {
        let get = call(node, Method::GET, path, &[(name, value)], b"").await;
        assert_eq!(get.status, status, "{name}: {value}: {get:?}");
        if status == 304 {
            assert_eq!(get.headers["etag"], *new);
            assert!(get.body.is_empty());
        }
    }
    // A retry with the same idempotency key gets the original response, although the condition no longer holds.
    let idempotent = [("if-match", &*both), ("idempotency-key", "list")];
    let response = call(node, Method::PUT, path, &idempotent, b"3").await;
    assert_eq!(response.status, 200, "{response:?}");
    let again = call(node, Method::PUT, path, &idempotent, b"3").await;
    assert_eq!(again.body, response.body);
    let late = call(node, Method::PUT, path, &[("if-match", &both)], b"4").await;
    assert_error(&late, 412, "PRECONDITION_FAILED");
    let others = [("if-none-match", &*both)];
    let deleted = call(node, Method::DELETE, path, &others, b"").await;
    assert_eq!(deleted.json()["deleted"], true, "{deleted:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn responses_list_allowed_methods_and_forbid_caching() {
    let testbed = one_node().await;
    let node = &testbed.cluster.nodes[0];
    for (method, path, status, allowed) in [
        (Method::OPTIONS, "/v1/kv/k", 204, "GET,HEAD,PUT,DELETE,OPTIONS"),
        (Method::OPTIONS, "/v1/txn", 204, "POST,OPTIONS"),
        (Method::PATCH, "/v1/txn", 405, "POST,OPTIONS"),
    ] {
        let response = call(node, method, path, &[], b"").await;
        assert_eq!(response.status, status, "{response:?}");
        assert_eq!(response.headers["allow"], allowed);
    }
    for path in ["/v1/kv/nothing", "/v1/kv", "/v1/cluster", "/readyz", "/metrics"] {
        let response = call(node, Method::GET, path, &[], b"").await;
        assert_eq!(response.headers["cache-control"], "no-store", "{path}");
        assert_eq!(response.headers["keep-alive"], "timeout=115", "{path}");
    }
    let put = call(node, Method::PUT, "/v1/kv/k", &[], b"1").await.json();
    let list = call(node, Method::GET, "/v1/kv", &[], b"").await;
    let revision = list.json()["revision"].as_str().unwrap().to_owned();
    assert!(revision.parse::<u64>().unwrap() >= put["revision"].as_str().unwrap().parse().unwrap());
    assert_eq!(list.headers["mareedb-revision"], *revision);
    // An oversized upload is rejected before its body is sent.
    let upload =
        "PUT /v1/kv/big HTTP/1.1\r\nhost: localhost\r\nexpect: 100-continue\r\ncontent-length: 9999999\r\n\r\n";
    let response = exchange(node, node.rest().to_string(), upload).await;
    assert!(response.starts_with("HTTP/1.1 413 "), "{response}");
    let rest = "GET /v1/kv/k HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n\r\n";
    let response = exchange(node, node.grpc(), rest).await;
    assert!(response.starts_with("HTTP/1.1 415 ") && response.contains("port 8080"), "{response}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cross_origin_requests_are_rejected_unless_the_origin_is_allowed() {
    let origin = "https://app.example";
    let testbed = healthy(test_cluster(1, OPEN)).await;
    let node = &testbed.cluster.nodes[0];
    let cross_origin = [("origin", origin), ("content-type", "text/plain")];
    let rejected = call(node, Method::PUT, "/v1/kv/k", &cross_origin, b"1").await;
    assert_error(&rejected, 403, "FORBIDDEN");
    let get = call(node, Method::GET, "/v1/kv/k", &cross_origin, b"").await;
    assert_error(&get, 404, "NOT_FOUND");
    assert!(!get.headers.contains_key("access-control-allow-origin"));
    drop(testbed);

    let testbed = test_cluster(1, OPEN);
    testbed.cluster.nodes[0].add_setting("server", &format!("origins = [\"{origin}\"]")).unwrap();
    let testbed = healthy(testbed).await;
    let node = &testbed.cluster.nodes[0];
    let put = call(node, Method::PUT, "/v1/kv/k", &cross_origin, b"1").await;
    assert_eq!(put.status, 200, "{put:?}");
    assert_eq!(put.headers["access-control-allow-origin"], origin);
    let preflight = [
        ("origin", origin),
        ("access-control-request-method", "PUT"),
        ("access-control-request-headers", "idempotency-key"),
    ];
    let allowed = call(node, Method::OPTIONS, "/v1/kv/k", &preflight, b"").await;
    assert_eq!(allowed.status, 204, "{allowed:?}");
    assert_eq!(allowed.headers["access-control-allow-headers"], "idempotency-key");
    assert_eq!(allowed.headers["access-control-allow-origin"], origin);
}

/// Reads that wait for a revision do not count as requests in flight.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reads_that_wait_for_a_revision_do_not_block_others() {
    let testbed = healthy(test_cluster(1, "[limits]\nrequests_in_flight_max = 8\n")).await;
    let node = &testbed.cluster.nodes[0];
    let newest = put_ok(node, "k", b"1").await;
    let future_read = format!("/v1/kv/k?consistency=stale&timeout_ms=3000&revision={}", newest << 1);
    let mut waits = Vec::new();
    for _ in 0..8 {
        let (mut client, future_read) = (node.client(), future_read.clone());
        waits.push(tokio::spawn(async move {
            loop {
                let response = client.request(Method::GET, &future_read, &[], Bytes::new(), TIMEOUT);
                let response = response.await.unwrap();
                // A read briefly counts as in flight, until the node knows that it has to wait.
                if response.status != 429 {
                    return response;
                }
            }
        }));
    }
    let (start, mut served, mut rejected) = (Instant::now(), 0, 0);
    while start.elapsed() < Duration::from_secs(1) || served + rejected < 100 {
        let get = call(node, Method::GET, "/v1/kv/k", &[], b"").await;
        assert!([200, 429].contains(&get.status.as_u16()), "{get:?}");
        served += u32::from(get.status == 200);
        rejected += u32::from(get.status == 429);
    }
    assert!(rejected < served / 10, "{served} served, {rejected} rejected");
    for wait in waits {
        let response = wait.await.unwrap();
        assert_error(&response, 503, "NOT_READY");
        let message = response.json()["message"].to_string();
        assert!(message.contains("nothing newer than revision"), "{message}");
    }
}

/// Makes a gRPC call without a gRPC library. Returns the response's merged headers and trailers, and its message.
async fn raw_grpc_call(node: &Node, path: &str, headers: &[(&str, &str)], message: &[u8]) -> (HeaderMap, Bytes) {
    let stream = TcpStream::connect(node.grpc()).await.unwrap();
    let handshake = hyper::client::conn::http2::handshake(TokioExecutor::new(), TokioIo::new(stream));
    let (mut sender, connection) = handshake.await.unwrap();
    tokio::spawn(connection);
    let mut request = Request::post(format!("http://{}{path}", node.grpc()))
        .header("content-type", "application/grpc")
        .header("te", "trailers");
    for (name, value) in headers {
        request = request.header(*name, *value);
    }
    let flag = u8::from(headers.iter().any(|(name, _)| *name == "grpc-encoding"));
    let length = u32::try_from(message.len()).unwrap().to_be_bytes();
    let body = [&[flag], &length[..], message].concat();
    let request = request.body(Full::new(Bytes::from(body))).unwrap();
    let response = sender.send_request(request).await.unwrap();
    let mut metadata = response.headers().clone();
    let body = response.into_body().collect().await.unwrap();
    metadata.extend(body.trailers().cloned().unwrap_or_default());
    let mut message = body.to_bytes();
    // Strip the message prefix: a one-byte compression flag and a four-byte length.
    let header = message.len().min(5);
    (metadata, message.split_off(header))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn grpc_accepts_compressed_messages_and_the_clients_deadline() {
    let testbed = one_node().await;
    let node = &testbed.cluster.nodes[0];
    let put = PutRequest { key: "k".into(), value: vec![b'v'; 100_000].into(), ..PutRequest::default() };
    let mut gzip = GzEncoder::new(Vec::new(), Compression::default());
    gzip.write_all(&put.encode_to_vec()).unwrap();
    let (compressed, encoding) = (gzip.finish().unwrap(), [("grpc-encoding", "gzip")]);
    let (metadata, _) = raw_grpc_call(node, "/mareedb.v1.Kv/Put", &encoding, &compressed).await;
    assert_eq!(metadata["grpc-status"], "0", "{metadata:?}");
    let get = GetRequest { key: "k".into(), ..GetRequest::default() };
    let (_, read) = raw_grpc_call(node, "/mareedb.v1.Kv/Get", &[], &get.encode_to_vec()).await;
    let read = GetResponse::decode(read).unwrap();
    assert_eq!(read.item.unwrap().value, put.value);
    let future_read =
        GetRequest { revision: u64::MAX >> 1, consistency: mareedb_api::v1::Consistency::Stale.into(), ..get };
    let (start, short_timeout) = (Instant::now(), [("grpc-timeout", "400m")]);
    let (metadata, _) = raw_grpc_call(node, "/mareedb.v1.Kv/Get", &short_timeout, &future_read.encode_to_vec()).await;
    assert!(start.elapsed() < Duration::from_secs(4), "the node ignored the client's deadline");
    assert_eq!(metadata["mareedb-error-code"], "NOT_READY", "{metadata:?}");
    assert_eq!(metadata["mareedb-error-retryable"], "true");
}

/// A load balancer must see that the node is not ready before connections are refused.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stopping_node_is_not_ready_but_still_serves_while_its_readiness_is_polled() {
    let mut testbed = one_node().await;
    let node = &testbed.cluster.nodes[0];
    let mut persistent_client = node.client();
    assert_eq!(persistent_client.put("k", b"1").await.unwrap().status, 200);
    let ready = async || call(node, Method::GET, "/readyz", &[], b"").await.status;
    assert_eq!(ready().await, 200);
    // A second request some time after the first counts as polling.
    tokio::time::sleep(Duration::from_millis(600)).await;
    assert_eq!(ready().await, 200);
    node.signal(Signal::SIGTERM);
    let start = Instant::now();
    while ready().await == 200 {
        assert!(start.elapsed() < TIMEOUT, "/readyz still reports ready after SIGTERM");
    }
    let put = persistent_client.put("k", b"2").await.unwrap();
    assert_eq!(put.status, 200, "{put:?}");
    assert_eq!(put.headers["connection"], "close");
    let node = &mut testbed.cluster.nodes[0];
    assert_eq!(node.await_exit(TIMEOUT).unwrap(), Some(0));
    let elapsed = start.elapsed();
    assert!(elapsed > Duration::from_secs(4), "the node exited after only {elapsed:?}");
}
