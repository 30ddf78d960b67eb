//! Tests unread watches, and watches on a node that is not up to date.

use super::watch::next;
use super::{cluster, rest};
use crate::support::{TIMEOUT, metric, poll_until};
use http::Method;
use mareedb_client::{Client, Connection, ErrorCode, Event, key, v1};
use mareedb_testbed::cluster::Node;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpSocket, TcpStream};

/// Opens a watch over REST and reads only the start of the response.
async fn unread_watch(node: &Node, key: &str) -> TcpStream {
    let socket = TcpSocket::new_v4().unwrap();
    socket.set_recv_buffer_size(4096).unwrap();
    let mut stream = socket.connect(node.rest()).await.unwrap();
    stream.write_all(format!("GET /v1/watch?key={key} HTTP/1.1\r\nHost: localhost\r\n\r\n").as_bytes()).await.unwrap();
    let mut status = [0; 12];
    stream.read_exact(&mut status).await.unwrap();
    assert_eq!(&status, b"HTTP/1.1 200");
    stream
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watch_8_unread_watches_are_evicted_and_never_block_requests() {
    // These limits keep the memory budgets small. The timeout is long enough that no client is disconnected during the
    // test merely for being slow.
    let limits = "[limits]\nvalue_bytes_max = 262144\nrequest_bytes_max = 300000\ntimeout_ms_max = 140000\n";
    let (testbed, db) = cluster(1, limits).await;
    let (node, value) = (&testbed.cluster.nodes[0], vec![b'x'; 250_000]);
    let mut unread = Vec::new();
    for _ in 0..70 {
        unread.push(unread_watch(node, "large").await);
    }
    // These watches fill their flow-control windows, and share a connection with the active watch.
    let mut paused = Vec::new();
    for _ in 0..10 {
        paused.push(db.watch(key("large")).await.unwrap());
    }
    let mut active = db.watch(key("other")).await.unwrap();
    for _ in 0..6 {
        db.put("large", &value).await.unwrap();
        let revision = db.put("other", &value).await.unwrap();
        assert_eq!(next(&mut active).await[0].revision, revision);
        assert_eq!(rest(node, Method::GET, "/v1/kv?prefix=other", "").await.status, 200);
    }
    poll_until(async || (metric(node, "mareedb_watches").await < 81).then_some(()).ok_or("no watch was closed".into()))
        .await;
    // A watch that the node has closed resumes without a gap.
    for version in 1..=6 {
        assert_eq!(next(&mut paused[0]).await[0].item.as_ref().unwrap().version, version);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_without_a_quorum_starts_watches_as_stale_and_rejects_future_revisions() {
    let (mut testbed, db) = cluster(3, "").await;
    let revision = db.put("k", "v").await.unwrap();
    let survivor = Client::from(Connection::new(vec![testbed.cluster.nodes[0].grpc()], Duration::from_secs(3)));
    let from = |from_revision| v1::WatchRequest { ranges: vec![key("k")], from_revision, ..Default::default() };
    let mut before = survivor.watch_by(from(revision)).await.unwrap();
    testbed.cluster.nodes[1..].iter_mut().for_each(|node| node.kill9().unwrap());
    let future =
        survivor.watch_by(from(revision * 2)).await.err().expect("a watch from a future revision should be rejected");
    assert!(future.is_temporary(), "{future}");
    assert!(matches!(before.next().await, Ok(Event::Interrupted(_))));
    drop(before);
    poll_until(async || {
        let metrics = rest(&testbed.cluster.nodes[0], Method::GET, "/metrics", "").await.body;
        String::from_utf8_lossy(&metrics)
            .contains("mareedb_watches 0")
            .then_some(())
            .ok_or("a watch is still open".into())
    })
    .await;
    let mut new = survivor.watch_by(from(revision)).await.unwrap();
    assert!(matches!(futures::FutureExt::now_or_never(new.next()), Some(Ok(Event::Interrupted(_)))));
    testbed.cluster.start_all().unwrap();
    let future = survivor.with_timeout(TIMEOUT).watch_by(from(revision * 2)).await.err();
    assert_eq!(future.and_then(|error| error.code()), Some(ErrorCode::RevisionCompacted));
}
