//! Tests nodes that are paused (SIGSTOP) and resumed while requests are waiting.

use crate::support::{TIMEOUT, healthy, healthy_three, put_file, put_ok, server_with_faults, test_cluster_of};
use mareedb_api::v1::PutRequest;
use mareedb_api::v1::kv_client::KvClient;
use mareedb_history::check::late;
use mareedb_history::{Call, Consistency, Outcome, Recorder, Response, Verdict};
use mareedb_testbed::cluster::{DAEMONS, Node};
use mareedb_testbed::process::suspend;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Duration;

/// A pause that exceeds the gateway's detection threshold.
const PAUSE: Duration = Duration::from_millis(2_500);

/// Signals all four processes of a node. The supervisor is last, because it would otherwise miss the daemons'
/// heartbeats.
fn signal_all(node: &Node, signal: Signal) {
    let mut pids: Vec<u32> = DAEMONS.iter().filter_map(|daemon| node.daemon_pid(daemon)).collect();
    pids.extend(node.pid());
    assert_eq!(pids.len(), 4);
    for pid in pids {
        match signal {
            Signal::SIGSTOP => suspend(pid).expect("the process should stop"),
            _ => kill(Pid::from_raw(pid.cast_signed()), signal).expect("the process should be running"),
        }
    }
}

fn connect(node: &Node) -> TcpStream {
    let stream = TcpStream::connect(node.rest()).expect("the node should accept the connection");
    stream.set_read_timeout(Some(TIMEOUT)).expect("the read timeout should be set");
    stream
}

fn send_put(mut stream: &TcpStream, key: &str, value: &str) {
    let length = value.len();
    let request = format!("PUT /v1/kv/{key} HTTP/1.1\r\nhost: localhost\r\ncontent-length: {length}\r\n\r\n{value}");
    stream.write_all(request.as_bytes()).expect("the request should be sent");
}

/// ONCE-2: the waiting writes get a 503 response with the reason, and their connections are closed. Requests on new
/// connections are served.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_that_waited_while_their_node_was_paused_are_not_applied() {
    let testbed = healthy_three().await;
    let leader = testbed.cluster.leader().await.expect("the cluster should have a leader");
    for frozen in [(leader + 1) % 3, leader] {
        let node = &testbed.cluster.nodes[frozen];
        let other = &testbed.cluster.nodes[(leader + 2) % 3];
        // One connection is in use before the pause, and the kernel accepts the other during the pause.
        let before = connect(node);
        send_put(&before, "before", "first");
        let mut response = [0; 12];
        (&before).read_exact(&mut response).expect("the node should respond");
        assert_eq!(&response, b"HTTP/1.1 200");
        put_ok(other, "meanwhile", b"first").await;
        signal_all(node, Signal::SIGSTOP);
        let meanwhile = connect(node);
        send_put(&before, "before", "old");
        send_put(&meanwhile, "meanwhile", "old");
        tokio::time::sleep(PAUSE).await;
        for key in ["before", "meanwhile"] {
            put_ok(other, key, b"new").await;
        }
        signal_all(node, Signal::SIGCONT);
        for mut waited in [before, meanwhile] {
            let mut response = String::new();
            waited.read_to_string(&mut response).expect("the node should close the connection");
            assert!(response.contains("HTTP/1.1 503"), "{response}");
            assert!(response.contains("this node was paused"), "{response}");
            assert!(response.contains("\"retryable\":true"), "{response}");
        }
        for key in ["before", "meanwhile"] {
            let response = other.client().get(&format!("/v1/kv/{key}")).await.unwrap();
            assert_eq!(response.body, "new", "{key}");
        }
        put_ok(node, "after", b"it serves").await;
    }
}

/// The gateway asks the client to reconnect immediately.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_grpc_client_gets_few_rejections_after_a_pause() {
    let testbed = healthy_three().await;
    let node = &testbed.cluster.nodes[0];
    let url = format!("http://{}", node.grpc());
    let mut client = KvClient::connect(url).await.expect("the node should accept the connection");
    let request = || PutRequest { key: b"key".to_vec().into(), ..PutRequest::default() };
    client.put(request()).await.expect("the write should succeed");
    signal_all(node, Signal::SIGSTOP);
    let pause = async {
        tokio::time::sleep(PAUSE).await;
        signal_all(node, Signal::SIGCONT);
    };
    let (waited, ()) = tokio::join!(client.put(request()), pause);
    let rejection = waited.expect_err("a write that waited through the pause should be rejected");
    assert!(rejection.message().contains("this node was paused"), "{rejection}");
    // No further write is rejected if the client has already reconnected.
    let mut rejected = 0;
    while let Err(status) = client.put(request()).await {
        rejected += u32::from(status.message().contains("this node was paused"));
    }
    assert!(rejected < 10, "{rejected} writes were rejected");
}

/// Sends writes to a paused node, abandons them, and overwrites the keys through another node before the paused node
/// resumes. Returns the `late` checker's verdict on that history.
async fn overwrite_during_pause(frozen: &Node, other: &Node, keys: &[String]) -> Verdict {
    let recorder = Recorder::in_memory();
    let call = |key: &String, value: &str| Call::Put { key: key.clone(), value: value.to_owned() };
    for key in keys {
        put_ok(frozen, key, b"first").await;
    }
    signal_all(frozen, Signal::SIGSTOP);
    // The connections stay open, so that the node cannot see that the clients have given up.
    let mut connections = Vec::new();
    for (process, key) in (0..).zip(keys) {
        let abandoned = recorder.start(process, "frozen", call(key, "old"));
        let connection = connect(frozen);
        send_put(&connection, key, "old");
        connections.push(connection);
        abandoned.finish(Outcome::Unknown("given up".into()));
    }
    tokio::time::sleep(Duration::from_nanos(late::ALLOWED_NS) + PAUSE).await;
    let revision = |text: Option<&str>| text.and_then(|text| text.parse().ok());
    for (process, key) in (0..).zip(keys) {
        let newer = recorder.start(process, "other", call(key, "new"));
        let response = other.client().put(key, b"new").await.expect("the node should respond");
        let revision = revision(response.json()["revision"].as_str());
        newer.finish(Outcome::Ok(Response::Written { revision }));
    }
    signal_all(frozen, Signal::SIGCONT);
    // Give the node time to apply or reject the waiting writes.
    tokio::time::sleep(PAUSE).await;
    for (process, key) in (0..).zip(keys) {
        let read =
            recorder.start(process, "other", Call::Get { key: key.clone(), consistency: Consistency::Linearizable });
        let path = format!("/v1/kv/{key}");
        let response = other.client().get(&path).await.expect("the node should respond");
        let header = response.headers.get("mareedb-revision");
        read.finish(Outcome::Ok(Response::Value {
            value: Some(String::from_utf8_lossy(&response.body).into_owned()),
            revision: revision(header.and_then(|value| value.to_str().ok())),
        }));
    }
    late::check(&recorder.take().expect("the history should be recorded")).verdict()
}

/// ONCE-2: the `late` checker finds late writes when pause detection is disabled, and none when it is enabled.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_write_that_is_applied_late_is_detected() {
    let testbed = healthy(test_cluster_of(server_with_faults(), 3, "")).await;
    let leader = testbed.cluster.leader().await.expect("the cluster should have a leader");
    let frozen = &testbed.cluster.nodes[(leader + 1) % 3];
    let other = &testbed.cluster.nodes[(leader + 2) % 3];
    let keys = |round: usize| (0..20).map(|n| format!("k{round}.{n}")).collect::<Vec<_>>();
    assert_eq!(overwrite_during_pause(frozen, other, &keys(0)).await, Verdict::Holds);
    put_file(frozen, "pauses-overlooked", "");
    for round in 1..=8 {
        if overwrite_during_pause(frozen, other, &keys(round)).await == Verdict::Violated {
            return;
        }
    }
    panic!("no late write was detected");
}
