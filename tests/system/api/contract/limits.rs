//! Tests the limits that apply to clients, and the resulting errors.

use super::*;
use crate::support::{healthy, healthy_three, metric};
use mareedb_api::v1::GetResponse;
use mareedb_api::{ApiError, ErrorCode};
use std::net::SocketAddr;
use std::time::Instant;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpSocket, TcpStream};
use tonic::transport::{Channel, Endpoint};

async fn node_with(config: &str) -> TestCluster {
    healthy(test_cluster(1, config)).await
}

fn message(response: &Response) -> String {
    response.json()["message"].as_str().unwrap().to_owned()
}

/// Opens a connection to the REST port and sends `bytes`.
async fn connect_and_send(node: &Node, bytes: &[u8]) -> TcpStream {
    let mut stream = TcpStream::connect(node.rest()).await.unwrap();
    stream.write_all(bytes).await.unwrap();
    stream
}

/// Reads the next bytes from a connection. Returns an empty string if the connection is closed.
async fn read_some(stream: &mut TcpStream, within: Duration) -> String {
    let mut bytes = vec![0; 4096];
    let count = tokio::time::timeout(within, stream.read(&mut bytes))
        .await
        .expect("the node should send data or close the connection")
        .unwrap_or_default();
    String::from_utf8_lossy(&bytes[..count]).into_owned()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_transaction_whose_response_cannot_be_encoded_reports_whether_it_was_applied() {
    let testbed = one_node().await;
    let node = &testbed.cluster.nodes[0];
    let put = call(node, Method::PUT, "/v1/kv/%FF?encoding=utf8", &[], b"1").await;
    assert_error(&put, 400, "BAD_REQUEST");
    let get = call(node, Method::GET, "/v1/kv/%FF", &[], b"").await;
    assert_error(&get, 404, "NOT_FOUND");
    assert!(message(&get).contains(r"'\xff'"), "{get:?}");

    put_ok(node, "binary", &[0xff]).await;
    let only_read = br#"{"success":[{"get":{"key":"binary"}}]}"#;
    let writes = br#"{"success":[{"get":{"key":"binary"}},{"put":{"key":"x","value":"1"}}]}"#;
    let path = "/v1/txn?encoding=utf8";
    let read = call(node, Method::POST, path, &[], only_read).await;
    assert_error(&read, 400, "BAD_REQUEST");
    let wrote = call(node, Method::POST, path, &[], writes).await;
    assert_error(&wrote, 504, "OUTCOME_UNKNOWN");
    let get = call(node, Method::GET, "/v1/kv/x", &[], b"").await;
    let revision = get.headers["mareedb-revision"].to_str().unwrap();
    assert!(message(&wrote).contains(&format!("applied at revision {revision}")), "{wrote:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn errors_name_the_field_of_the_request_and_the_key() {
    let testbed = one_node().await;
    let node = &testbed.cluster.nodes[0];
    let (long, oversized_bound) = ("k".repeat(4097), "k".repeat(32_002));
    let get = r#"{"get":{"key":"a"}}"#;
    for (body, code, field) in [
        (
            format!(r#"{{"success":[{get},{{"put":{{"key":"{long}","value":""}}}}]}}"#),
            "KEY_TOO_LARGE",
            "success[1].put.key",
        ),
        (
            format!(r#"{{"failure":[{get},{get},{{"range":{{"end":"{oversized_bound}"}}}}]}}"#),
            "KEY_TOO_LARGE",
            "the end of failure[2].range",
        ),
        (
            r#"{"compare":[{"key":"","target":"version","op":"==","value":1}]}"#.to_owned(),
            "BAD_REQUEST",
            "compare[0].key is empty",
        ),
        (
            format!(r#"{{"success":[{{"delete":{{"key":"a"}}}},{get},{{"delete":{{"key":"a"}}}}]}}"#),
            "BAD_REQUEST",
            "success[0] and success[2] write the same key",
        ),
    ] {
        let path = "/v1/txn?encoding=utf8";
        let response = call(node, Method::POST, path, &[], body.as_bytes()).await;
        assert_error(&response, 400, code);
        assert!(message(&response).contains(field), "{}", message(&response));
    }
    // A range bound may exceed this node's key size limit, but not the largest configurable limit.
    let path = format!("/v1/kv?start={}", "k".repeat(32_001));
    let passed = call(node, Method::GET, &path, &[], b"").await;
    assert_eq!(passed.status, 200, "{passed:?}");
    let path = format!("/v1/kv?start={}", "k".repeat(32_100));
    let response = call(node, Method::GET, &path, &[], b"").await;
    assert_error(&response, 400, "KEY_TOO_LARGE");
    assert!(message(&response).contains("the start of the range"), "{}", message(&response));
    let unmet = call(node, Method::DELETE, "/v1/kv/a%0A", &[("if-match", "7")], b"").await;
    assert_error(&unmet, 412, "PRECONDITION_FAILED");
    assert!(message(&unmet).contains(r"'a\n' is not 7"), "{unmet:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_request_accepts_a_timeout_and_an_encoding() {
    let testbed = one_node().await;
    let node = &testbed.cluster.nodes[0];
    put_ok(node, "a", b"1").await;
    for (method, path) in [
        (Method::GET, "/v1/kv/a"),
        (Method::GET, "/v1/kv"),
        (Method::GET, "/v1/cluster"),
        (Method::GET, "/v1/cluster/elections"),
        (Method::GET, "/v1/node"),
        (Method::DELETE, "/v1/kv/a"),
    ] {
        for query in ["timeout_ms=2000", "encoding=utf8", "timeout_ms=60000&encoding=base64"] {
            let path = format!("{path}?{query}");
            let response = call(node, method.clone(), &path, &[], b"").await;
            assert_eq!(response.status, 200, "{path}: {response:?}");
        }
        for query in ["timeout_ms=60001", "timeout_ms=0", "encoding=utf16"] {
            let path = format!("{path}?{query}");
            let response = call(node, method.clone(), &path, &[], b"").await;
            assert_error(&response, 400, "BAD_REQUEST");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stale_read_of_a_future_revision_is_retryable() {
    let testbed = one_node().await;
    let node = &testbed.cluster.nodes[0];
    let path = format!("/v1/kv/a?revision={}", u64::MAX);
    let fresh = call(node, Method::GET, &path, &[], b"").await;
    assert_error(&fresh, 400, "BAD_REQUEST");
    let stale = call(node, Method::GET, &format!("{path}&consistency=stale&timeout_ms=200"), &[], b"").await;
    assert_error(&stale, 503, "NOT_READY");
    assert_eq!(stale.json()["retryable"], true);
    // A stale read that times out is also retryable. It needs no leader, so the error must not mention one.
    node.suspend_daemon("storaged").unwrap();
    let path = "/v1/kv/a?consistency=stale&timeout_ms=100";
    let slow = call(node, Method::GET, path, &[], b"").await;
    assert!(!message(&slow).contains("leader"), "{slow:?}");
    assert_error(&slow, 503, "NOT_READY");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_scan_continues_after_the_longest_key_and_waits_for_a_slow_reader() {
    let testbed = node_with("[limits]\npage_items_max = 1\n").await;
    let node = &testbed.cluster.nodes[0];
    let longest = "k".repeat(4096);
    let value = vec![b'v'; 1 << 20];
    let keys = ["a", &longest, "l", "m", "n", "o", "p", "q"];
    for key in keys {
        put_ok(node, key, &value).await;
    }
    let (mut seen, mut token) = (0, String::new());
    loop {
        let path = format!("/v1/kv?prefix=&keys_only=true&page_token={token}");
        let page = call(node, Method::GET, &path, &[], b"").await;
        assert_eq!(page.status, 200, "{page:?}");
        let page = page.json();
        seen += page["items"].as_array().unwrap().len();
        match page["next_page_token"].as_str() {
            Some(next) => token = next.to_owned(),
            None => break,
        }
    }
    assert_eq!(seen, keys.len());

    let before = pages_read(node).await;
    let small_window = Endpoint::new(format!("http://{}", node.grpc()))
        .unwrap()
        .initial_stream_window_size(64 << 10)
        .connect()
        .await
        .unwrap();
    let mut client = KvClient::new(small_window);
    let mut pages = client
        .range(RangeRequest { prefix: Some(Bytes::new()), ..RangeRequest::default() })
        .await
        .unwrap()
        .into_inner();
    tokio::time::sleep(Duration::from_secs(1)).await;
    let read = pages_read(node).await - before;
    assert!(read <= 2, "the node read {read} pages of 1 MiB ahead of the client");
    let mut scan = Vec::new();
    while let Some(page) = pages.message().await.unwrap() {
        scan.extend(page.items.into_iter().map(|item| item.key));
    }
    assert_eq!(scan, keys);
}

/// Returns the number of scan pages that the node has read for clients, according to its metrics.
async fn pages_read(node: &Node) -> u64 {
    metric(node, r#"mareedb_requests_total{operation="range",code="OK"}"#).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn idle_connections_do_not_block_others_and_are_closed() {
    let testbed = node_with("[limits]\nconnections_max = 3\n").await;
    let node = &testbed.cluster.nodes[0];
    let mut idle = Vec::new();
    for bytes in [&b""[..], b"GET", b"PRI * HTTP/2.0", b"", b"P"] {
        idle.push(connect_and_send(node, bytes).await);
    }
    // This request's headers are incomplete.
    idle.push(connect_and_send(node, b"GET /v1/cluster HTTP/1.1\r\nhost:").await);
    tokio::time::sleep(Duration::from_millis(200)).await;
    put_ok(node, "a", b"1").await;
    let deadline = Instant::now() + Duration::from_secs(20);
    for stream in &mut idle {
        let left = deadline.saturating_duration_since(Instant::now());
        read_some(stream, left).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn request_bodies_are_limited_in_time_and_memory() {
    let small = "[limits]\nrequest_bytes_max = 131072\nvalue_bytes_max = 65536\n";
    let testbed = node_with(small).await;
    let node = &testbed.cluster.nodes[0];
    let head = |path: &str, length: usize| {
        format!("PUT {path} HTTP/1.1\r\nhost: localhost\r\ncontent-length: {length}\r\n\r\n")
    };
    let start = Instant::now();
    let mut slow = connect_and_send(node, head("/v1/kv/a?timeout_ms=200", 10).as_bytes()).await;
    slow.write_all(b"12345").await.unwrap();
    let response = read_some(&mut slow, TIMEOUT).await;
    assert!(response.starts_with("HTTP/1.1 400") && response.contains("timeout_ms"), "{response}");
    assert!(start.elapsed() < Duration::from_secs(5));

    // Each connection sends all but one byte of a maximum-size body. The memory budget holds sixteen such bodies.
    let mut held = Vec::new();
    let body = vec![b'v'; 2 * 131_072];
    for number in 0..24 {
        let path = format!("/v1/kv/{number}?timeout_ms=30000");
        let mut stream = connect_and_send(node, head(&path, body.len() + 1).as_bytes()).await;
        // The node may reject the request and close the connection during the write.
        let _ = stream.write_all(&body).await;
        held.push(stream);
    }
    let rejected = futures::future::join_all(held.iter_mut().map(|stream| async {
        let response = tokio::time::timeout(Duration::from_secs(1), read_some(stream, TIMEOUT));
        response.await.is_ok_and(|text| text.contains("HTTP/1.1 429") && text.contains("retry-after: 1"))
    }))
    .await;
    let rejected = rejected.into_iter().filter(|rejected| *rejected).count();
    assert!((1..=12).contains(&rejected), "{rejected} of 24 requests were rejected");
    drop(held);
    poll_until(async || {
        let put = call(node, Method::PUT, "/v1/kv/a", &[], &[b'v'; 65_536]).await;
        if put.status == 200 {
            return Ok(());
        }
        assert_error(&put, 429, "OVERLOADED");
        Err("the memory of rejected bodies was not released".into())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn responses_that_are_not_read_are_limited_in_memory_and_time() {
    // With these settings, responses may use 18 MiB and are dropped if they stay unread for five seconds.
    let small = "[limits]\nrequest_bytes_max = 270336\nvalue_bytes_max = 262144\ntimeout_ms_max = 5000\n";
    let testbed = node_with(small).await;
    let node = &testbed.cluster.nodes[0];
    for (key, bytes) in [("large", VALUE_BYTES), ("small", 1)] {
        put_ok(node, key, &vec![b'v'; bytes]).await;
    }
    let streams = async {
        let mut clients = vec![client_without_window(node).await; 256];
        let gets = clients.iter_mut().map(|client| get(client, b"large"));
        let results = tokio::time::timeout(TIMEOUT, futures::future::join_all(gets)).await;
        let results = results.expect("the node should close unread streams");
        let rejected = results.iter().filter(|result| {
            let error = result.as_ref().err().and_then(ApiError::from_status);
            error.is_some_and(|error| error.code == ErrorCode::Overloaded && error.message.contains("not read"))
        });
        let rejected = rejected.count();
        // One connection may use a quarter of the memory budget. The other requests wait in vain.
        assert!((224..=246).contains(&rejected), "{rejected} requests were rejected");
        assert!(results.iter().all(Result::is_err), "a response arrived although the flow-control window was zero");
    };
    // A small response completes its stream, but remains buffered in the connection.
    let small_response = async {
        let mut client = client_without_window(node).await;
        let result = tokio::time::timeout(TIMEOUT, get(&mut client, b"small")).await;
        let result = result.expect("the node should close an unread connection");
        assert!(result.is_err(), "{result:?}");
    };
    let http1 = async {
        const REQUESTS: usize = 64;
        let socket = TcpSocket::new_v4().unwrap();
        socket.set_recv_buffer_size(4096).unwrap();
        let mut stream = socket.connect(node.rest()).await.unwrap();
        let requests = "GET /v1/kv/large HTTP/1.1\r\nhost: localhost\r\n\r\n".repeat(REQUESTS);
        stream.write_all(requests.as_bytes()).await.unwrap();
        await_closed_by_peer(&stream).await;
        let mut received = Vec::new();
        // The connection may be reset.
        let _ = stream.read_to_end(&mut received).await;
        assert!(received.len() < REQUESTS * VALUE_BYTES, "no response was dropped");
    };
    tokio::join!(streams, small_response, http1);
    let read = call(node, Method::GET, "/v1/kv/large", &[], b"").await;
    assert_eq!((read.status.as_u16(), read.body.len()), (200, VALUE_BYTES));
}

const VALUE_BYTES: usize = 256 << 10;

/// Returns a gRPC client whose flow-control window is zero, so that it cannot receive a response body.
async fn client_without_window(node: &Node) -> KvClient<Channel> {
    let endpoint = Endpoint::new(format!("http://{}", node.grpc())).unwrap();
    let endpoint = endpoint.initial_stream_window_size(0_u32);
    KvClient::new(endpoint.connect().await.unwrap())
}

async fn get(
    client: &mut KvClient<Channel>,
    key: &'static [u8],
) -> Result<tonic::Response<GetResponse>, tonic::Status> {
    let request = GetRequest { key: Bytes::from_static(key), ..GetRequest::default() };
    client.get(request).await
}

/// Waits until the peer has closed the connection, even if unread data remains.
async fn await_closed_by_peer(stream: &TcpStream) {
    let in_proc = |addr: SocketAddr| match addr {
        SocketAddr::V4(addr) => {
            let ip = u32::from_ne_bytes(addr.ip().octets());
            format!("{ip:08X}:{:04X}", addr.port())
        }
        SocketAddr::V6(_) => panic!("{addr}"),
    };
    let (own, other) = (stream.local_addr().unwrap(), stream.peer_addr().unwrap());
    let established = format!("{} {} 01", in_proc(other), in_proc(own));
    let is_open = || std::fs::read_to_string("/proc/net/tcp").unwrap().contains(&established);
    poll_until(async || (!is_open()).then_some(()).ok_or("the node did not close an unread connection".into())).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_grpc_message_that_is_too_large_to_be_read_gets_the_same_error_code() {
    let testbed = one_node().await;
    let node = &testbed.cluster.nodes[0];
    let mut client = KvClient::connect(format!("http://{}", node.grpc())).await.unwrap();
    for bytes in [(1536 << 10) + 1, 3 << 20, 6 << 20] {
        let put = PutRequest { key: "k".into(), value: vec![0; bytes].into(), ..PutRequest::default() };
        let large = client.put(put).await.unwrap_err();
        let error = ApiError::from_status(&large);
        let code = error.as_ref().map(|error| error.code);
        assert_eq!(code, Some(ErrorCode::ValueTooLarge), "{bytes}: {large:?}");
        assert_eq!(large.code(), tonic::Code::InvalidArgument, "{large:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_request_with_too_many_elements_is_rejected_before_it_is_decoded() {
    use mareedb_api::v1::{self, backups_client::BackupsClient};
    const COUNT: usize = 140_000;
    let testbed = one_node().await;
    let mut client = BackupsClient::connect(format!("http://{}", testbed.cluster.nodes[0].grpc())).await.unwrap();
    let partition = v1::BackupPartition { voters: vec![String::new(); COUNT], ..Default::default() };
    let moment = Some(v1::BackupMoment { partitions: vec![partition], ..Default::default() });
    let (records, updates) = (vec![v1::BackupRecord::default(); COUNT], vec![v1::EtcdUpdate::default(); COUNT]);
    let mut failures = vec![client.read(v1::ReadBackupRequest { moment, ..Default::default() }).await.unwrap_err()];
    for step in [
        v1::RestoreRequest { records, ..Default::default() },
        v1::RestoreRequest { updates: Some(v1::EtcdUpdates { updates }), ..Default::default() },
    ] {
        failures.push(client.restore(step).await.unwrap_err());
    }
    for failure in failures {
        let code = ApiError::from_status(&failure).map(|error| error.code);
        assert!(code == Some(ErrorCode::ValueTooLarge) && failure.message().contains("elements"), "{failure:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_admin_request_with_too_many_elements_is_rejected_before_it_is_decoded() {
    use mareedb_api::v1::{self, cluster_client::ClusterClient, partitioning_client::PartitioningClient};
    let testbed = one_node().await;
    let url = format!("http://{}", testbed.cluster.nodes[0].grpc());
    let guard = v1::GuardRequest { keys: vec![Vec::<u8>::new().into(); 20_000], ..Default::default() };
    let recovery = v1::MoveRequest { lost: vec![String::new(); 20_000], ..Default::default() };
    for failure in [
        ClusterClient::connect(url.clone()).await.unwrap().set_guard(guard).await.unwrap_err(),
        PartitioningClient::connect(url).await.unwrap().r#move(recovery).await.unwrap_err(),
    ] {
        assert!(failure.message().contains("16384 elements"), "{failure:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leadership_transfer_completes_before_it_responds() {
    let testbed = healthy_three().await;
    let transfer = async |index: usize, query: &str| {
        let path = format!("/v1/cluster/transfer-leadership{query}");
        call(&testbed.cluster.nodes[index], Method::POST, &path, &[], b"").await
    };
    let leaders_of = async |index: usize| {
        let status = testbed.cluster.nodes[index].get_json("/v1/cluster").await.unwrap();
        let groups = status["groups"].as_array().unwrap().clone();
        let leaders: Vec<_> = groups.iter().map(|group| group["leader"].clone()).collect();
        (status["leader"].as_str().map(str::to_owned), leaders)
    };
    let mut moved = 0;
    for index in [0, 1, 2] {
        let (before, _) = leaders_of(index).await;
        let response = transfer(index, "").await;
        if response.status != 200 {
            // No follower was up to date at this moment.
            assert_error(&response, 503, "NOT_READY");
            continue;
        }
        let name = response.json()["leader"].as_str().unwrap().to_owned();
        assert_eq!(leaders_of(index).await.0.as_ref(), Some(&name), "{response:?}");
        assert_ne!(Some(&name), before.as_ref());
        moved += 1;
    }
    assert!(moved > 0);
    // A transfer to a named node moves all groups.
    for index in [0, 1, 2] {
        let name = testbed.cluster.nodes[index].name.clone();
        let response = poll_until(async || match transfer(0, &format!("?to={name}")).await {
            response if response.status == 200 => Ok(response),
            response => Err(format!("{response:?}")),
        })
        .await;
        assert_eq!(response.json()["leader"], name.as_str());
        let (_, leaders) = leaders_of(0).await;
        assert!(leaders.iter().all(|leader| *leader == name.as_str()), "{leaders:?}");
        // A transfer to the current leader succeeds.
        let again = transfer(0, &format!("?to={name}")).await;
        assert_eq!(again.status, 200, "{again:?}");
    }
    let unknown_node = transfer(0, "?to=nobody").await;
    assert_error(&unknown_node, 404, "NOT_FOUND");
    // The request respects its timeout even if the leader hangs.
    let leader = testbed.cluster.leader().await.unwrap();
    testbed.cluster.nodes[leader].suspend_daemon("consensusd").unwrap();
    let start = Instant::now();
    let late = transfer((leader + 1) % 3, "?timeout_ms=300").await;
    assert!(start.elapsed() < Duration::from_secs(2), "{late:?}");
    assert_error(&late, 504, "OUTCOME_UNKNOWN");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn single_node_cannot_transfer_leadership() {
    let testbed = one_node().await;
    let node = &testbed.cluster.nodes[0];
    let path = "/v1/cluster/transfer-leadership";
    let alone = call(node, Method::POST, path, &[], b"").await;
    assert_error(&alone, 412, "PRECONDITION_FAILED");
    let itself = call(node, Method::POST, &format!("{path}?to={}", node.name), &[], b"").await;
    assert_eq!(itself.status, 200, "{itself:?}");
    assert_error(&call(node, Method::POST, path, &[], b"any text").await, 412, "PRECONDITION_FAILED");

    // Admin calls over REST are counted like those over gRPC.
    call(node, Method::POST, "/v1/cluster/partitions/split", &[], b"").await;
    call(node, Method::DELETE, "/v1/cluster/nodes/absent", &[], b"").await;
    for (operation, code) in
        [("transfer_leadership", "OK"), ("split_partition", "BAD_REQUEST"), ("remove_node", "NOT_FOUND")]
    {
        let series = format!(r#"mareedb_requests_total{{operation="{operation}",code="{code}"}}"#);
        assert_eq!(metric(node, &series).await, 1, "{series}");
    }
    assert_eq!(call(node, Method::POST, path, &[], br#"{"to": "node1"}"#).await.status, 200);
}
