//! Tests watches over gRPC, REST and the CLI.

use super::{ChildProcess, client_at, cluster, kill_daemons_then_node, rest};
use crate::support::{TIMEOUT, cli_path};
use http::Method;
use mareedb_client::{Connection, ErrorCode, Event, Repeat, Watch, key, prefix, v1};
use mareedb_testbed::cluster::Node;
use serde_json::Value;
use std::process::Command;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::time::timeout;

pub async fn next(watch: &mut Watch) -> Vec<v1::Change> {
    timeout(TIMEOUT, watch.changes()).await.expect("timed out waiting for a change").unwrap()
}

/// A stream of server-sent events. It uses HTTP/1.0 to avoid chunked encoding.
struct Events(BufReader<TcpStream>);

impl Events {
    async fn open(node: &Node, query: &str, header: &str) -> Events {
        let mut stream = TcpStream::connect(node.rest()).await.unwrap();
        stream
            .write_all(format!("GET /v1/watch?encoding=utf8&{query} HTTP/1.0\r\n{header}\r\n").as_bytes())
            .await
            .unwrap();
        Events(BufReader::new(stream))
    }

    /// Returns the name, id and data of the next event.
    async fn next(&mut self) -> (String, String, Value) {
        let (mut name, mut id) = (String::new(), String::new());
        loop {
            let mut line = String::new();
            assert!(timeout(TIMEOUT, self.0.read_line(&mut line)).await.unwrap().unwrap() > 0);
            match line.trim_end().split_once(": ") {
                Some(("event", text)) => name = text.into(),
                Some(("id", text)) => id = text.into(),
                Some(("data", text)) => return (name, id, serde_json::from_str(text).unwrap()),
                _ => {}
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_change_is_missed_when_daemons_nodes_and_leaders_die() {
    let (mut testbed, writer) = cluster(3, "").await;
    let from = writer.put("other", "").await.unwrap();
    let mut command = ChildProcess::start(
        Command::new(cli_path()).args(["watch", "--key", "a/1", "--from", &from.to_string()]),
        &testbed,
    );
    let mut watches = Vec::new();
    for index in 0..3 {
        let request =
            v1::WatchRequest { ranges: vec![prefix("a/"), key("b")], previous: true, ..v1::WatchRequest::default() };
        watches.push(client_at(&testbed, index).watch_by(request).await.unwrap());
    }
    let mut revisions = Vec::new();
    for _ in 0..2 {
        let leader = testbed.cluster.leader().await.unwrap();
        let write = async || {
            for _ in 0..10 {
                let value = revisions.len().to_string();
                revisions.push(writer.txn().put("b", &value).put("c", "").put("a/1", &value).await.unwrap().revision);
            }
        };
        kill_daemons_then_node(&mut testbed.cluster, leader, write).await;
    }
    for watch in &mut watches {
        for (number, revision) in revisions.iter().enumerate() {
            let changes = next(watch).await;
            let received: Vec<_> = changes
                .iter()
                .map(|it| (it.revision, &it.key[..], it.previous.as_ref().map(|it| it.value.to_vec())))
                .collect();
            let before = number.checked_sub(1).map(|before| before.to_string().into_bytes());
            assert_eq!(received, [(*revision, &b"a/1"[..], before.clone()), (*revision, b"b", before)]);
        }
    }
    for (number, revision) in revisions.iter().enumerate() {
        assert!(command.next_line().ends_with(&format!("\t{revision}\tput\ta/1\t{number}")));
    }
    assert_eq!(command.child.try_wait().unwrap(), None);
    // A node that loses its quorum notifies its watchers.
    let mut survivor_watch =
        mareedb_client::Client::from(Connection::new(vec![testbed.cluster.nodes[0].grpc()], TIMEOUT))
            .watch(key("b"))
            .await
            .unwrap();
    testbed.cluster.nodes[1..].iter_mut().for_each(|node| node.kill9().unwrap());
    while !matches!(timeout(TIMEOUT, survivor_watch.next()).await.unwrap().unwrap(), Event::Interrupted(_)) {}
    let stale = rest(&testbed.cluster.nodes[0], Method::GET, "/v1/kv/b?consistency=stale", "").await;
    assert!(stale.headers["mareedb-age-ms"].to_str().unwrap().parse::<u64>().unwrap() >= 5_000);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn events_resume_from_their_id_and_compacted_revisions_are_rejected() {
    let (testbed, db) = cluster(1, "[storage]\nhistory_ms = 1000\n").await;
    let node = &testbed.cluster.nodes[0];
    let from = rest(node, Method::GET, "/v1/kv?prefix=a", "").await.json()["revision"].as_str().unwrap().to_owned();
    db.put("a1", "x").await.unwrap();
    db.delete("a1").await.unwrap();
    let query = format!("prefix=a&key=z&previous=true&progress_ms=100&from={from}");
    let mut events = Events::open(node, &query, "").await;
    assert_eq!(events.next().await.0, "progress");
    let (name, id, put) = events.next().await;
    assert_eq!((&*name, &put["changes"][0]["item"]["value"]), ("change", &"x".into()));
    let mut resumed = Events::open(node, &query, &format!("last-event-id: {id}\r\n")).await;
    assert_eq!(resumed.next().await.1, id);
    let deletion = resumed.next().await.2["changes"][0].clone();
    assert_eq!((&deletion["kind"], &deletion["previous"]["value"]), (&"delete".into(), &"x".into()));
    // WATCH-1: an idle watch stays within the retained history, while an old revision is compacted.
    let late = format!("/v1/kv/a1?revision={from}");
    while rest(node, Method::GET, &late, "").await.status != 410 {
        db.put("other", "").await.unwrap();
        assert_eq!(resumed.next().await.0, "progress");
    }
    db.put("z", "").await.unwrap();
    while resumed.next().await.0 != "change" {}
    for (query, status) in [
        (format!("from={from}"), 410),
        (format!("from={}", u64::MAX), 410),
        ("from=1@ffffffff".into(), 410),
        ("from=x".into(), 400),
    ] {
        assert_eq!(rest(node, Method::GET, &format!("/v1/watch?{query}"), "").await.status, status, "{query}");
    }
    let request = v1::WatchRequest { ranges: vec![key("a")], from_revision: 1, ..v1::WatchRequest::default() };
    assert_eq!(db.watch_by(request).await.err().unwrap().code(), Some(ErrorCode::RevisionCompacted));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_transactions_arrive_complete_and_a_stalled_watcher_blocks_no_others() {
    let (_testbed, db) = cluster(1, "").await;
    let request = v1::WatchRequest { ranges: vec![prefix("")], previous: true, ..v1::WatchRequest::default() };
    let (mut slow, mut quick) =
        (db.watch_by(request.clone()).await.unwrap(), db.watch_by(request.clone()).await.unwrap());
    let raw =
        db.connection().call(Repeat::Read, async |channel, _| Connection::kv(channel).watch(request.clone()).await);
    let mut raw = raw.await.unwrap().into_inner();
    let value = vec![b'v'; 900_000];
    // Write more than the shared buffer holds.
    for _ in 0..8 {
        db.txn().put("a", &value).put("b", &value).await.unwrap();
        assert_eq!(next(&mut quick).await.len(), 2);
    }
    raw.message().await.unwrap();
    assert!(raw.message().await.unwrap().unwrap().more);
    for version in 1..=8 {
        let changes = next(&mut slow).await;
        let received: Vec<_> = changes
            .iter()
            .map(|it| (it.item.as_ref().unwrap().version, it.previous.as_ref().map(|it| it.value.len())))
            .collect();
        assert_eq!(received, [(version, (version > 1).then_some(value.len())); 2]);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stalled_lagging_watches_do_not_block_other_lagging_watches() {
    let (testbed, db) = cluster(1, "").await;
    let from_revision = db.put("first", "").await.unwrap();
    // Write more than a client's flow-control window holds, in messages so small that the server polls for the next one
    // before it sends any.
    let writes = 400;
    futures::future::try_join_all((0..writes).map(async |number| db.put(format!("k/{number}"), vec![0; 13_000]).await))
        .await
        .unwrap();
    let request = v1::WatchRequest { ranges: vec![prefix("k/")], from_revision, ..v1::WatchRequest::default() };
    let mut stopped = Vec::new();
    for _ in 0..4 {
        let mut watch = client_at(&testbed, 0).watch_by(request.clone()).await.unwrap();
        for _ in 0..writes {
            next(&mut watch).await;
        }
        stopped.push(client_at(&testbed, 0).watch_by(request.clone()).await.unwrap());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_lagging_watches_each_receive_their_own_changes() {
    let (_testbed, db) = cluster(1, "").await;
    let mut revisions = Vec::new();
    for number in 0..60 {
        // One revision is larger than a page.
        let value = vec![0; if number == 30 { 700_000 } else { 2_000 }];
        revisions.push(
            db.txn()
                .put(format!("k/{}", number % 3), &value)
                .put("k/x", &value)
                .put("z", &value[..1_000])
                .await
                .unwrap()
                .revision,
        );
    }
    let (db, revisions) = (&db, &revisions);
    let watches = (0..200).map(async |number: usize| {
        let (own, from, keys_only) = (number % 3, number % 50, number.is_multiple_of(5));
        let mut ranges = vec![key(format!("k/{own}"))];
        ranges.extend((number.is_multiple_of(2)).then(|| key("k/x")));
        let keys = ranges.len();
        let request = v1::WatchRequest {
            ranges,
            from_revision: revisions[from],
            keys_only,
            previous: number.is_multiple_of(7),
            ..v1::WatchRequest::default()
        };
        let mut watch = db.watch_by(request).await.unwrap();
        for (index, revision) in revisions.iter().enumerate().skip(from + 1) {
            let count = keys - usize::from(index % 3 != own);
            if count > 0 {
                let changes = next(&mut watch).await;
                assert_eq!((changes[0].revision, changes.len()), (*revision, count), "WATCH-4");
                assert_eq!(changes[0].item.as_ref().unwrap().value.is_empty(), keys_only);
                assert!(number.is_multiple_of(7) || changes[0].previous.is_none());
            }
        }
    });
    futures::future::join_all(watches).await;
}
