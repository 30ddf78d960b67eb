//! Tests REST over HTTP/2, as proxies use it.

use crate::support::{TIMEOUT, healthy, one_node, test_cluster};
use bytes::Bytes;
use http::{Request, StatusCode};
use mareedb_testbed::tls::Protection;
use std::future::poll_fn;
use std::time::{Duration, Instant};
use tokio::net::TcpStream;
use tokio::time::timeout;

/// BODY-1
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn upload_gets_100_continue_unless_rejected_and_is_applied_only_if_complete() {
    let testbed = one_node().await;
    let addr = testbed.cluster.nodes[0].rest();
    let (mut client, connection) = h2::client::handshake(TcpStream::connect(addr).await.unwrap()).await.unwrap();
    tokio::spawn(connection);
    let uri = format!("http://{addr}/v1/kv/large");
    let put = || Request::put(&uri).header("expect", "100-continue");
    // The value is larger than the flow-control windows in both directions.
    let value: Bytes = (0..1_200_000_u32).map(|index| (index % 251) as u8).collect();

    for is_complete in [true, false] {
        let (mut response, mut body) = client.send_request(put().body(()).unwrap(), false).unwrap();
        let interim = timeout(TIMEOUT, poll_fn(|context| response.poll_informational(context))).await;
        assert_eq!(interim.unwrap().unwrap().unwrap().status(), StatusCode::CONTINUE);
        if is_complete {
            body.send_data(value.clone(), true).unwrap();
            assert_eq!(response.await.unwrap().status(), StatusCode::OK);
        } else {
            body.send_data("a part".into(), false).unwrap();
            body.send_reset(h2::Reason::NO_ERROR);
        }
    }

    let too_large = put().header("content-length", 1 << 30).body(()).unwrap();
    let (mut response, _body) = client.send_request(too_large, false).unwrap();
    assert!(poll_fn(|context| response.poll_informational(context)).await.is_none());
    assert_eq!(response.await.unwrap().status(), StatusCode::PAYLOAD_TOO_LARGE);

    let (response, _) = client.send_request(Request::get(&uri).body(()).unwrap(), true).unwrap();
    let (head, mut body) = response.await.unwrap().into_parts();
    assert!(head.headers["content-length"] == "1200000" && head.headers.contains_key("date"), "{head:?}");
    let mut read = Vec::new();
    while let Some(data) = body.data().await.transpose().unwrap() {
        body.flow_control().release_capacity(data.len()).unwrap();
        read.extend(data);
    }
    assert!(read == value);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_head_request_that_is_rejected_before_its_route_gets_no_body() {
    let testbed = healthy(test_cluster(1, "").protected_by(Protection::Tls)).await;
    let addr = testbed.cluster.nodes[0].rest();
    let (mut client, connection) = h2::client::handshake(TcpStream::connect(addr).await.unwrap()).await.unwrap();
    tokio::spawn(connection);
    let without_tls = Request::head(format!("http://{addr}/v1/kv/k")).body(()).unwrap();
    let response = client.send_request(without_tls, true).unwrap().0.await.unwrap();
    assert!(response.status() == StatusCode::BAD_REQUEST && response.body().is_end_stream(), "{response:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rejection_waits_for_the_request_body_for_a_limited_time() {
    let testbed = healthy(test_cluster(1, "").protected_by(Protection::Tls)).await;
    let addr = testbed.cluster.nodes[0].rest();
    let (mut client, connection) = h2::client::handshake(TcpStream::connect(addr).await.unwrap()).await.unwrap();
    tokio::spawn(connection);
    for is_complete in [true, false] {
        let without_tls = Request::put(format!("http://{addr}/v1/kv/k")).body(()).unwrap();
        let started = Instant::now();
        let (response, mut body) = client.send_request(without_tls, false).unwrap();
        body.send_data("value".into(), is_complete).unwrap();
        assert_eq!(timeout(TIMEOUT, response).await.unwrap().unwrap().status(), StatusCode::BAD_REQUEST);
        assert!(is_complete || started.elapsed() >= Duration::from_millis(500), "the stream was reset immediately");
    }
}
