//! Tests that native reads and watches wait for memory instead of failing (BODY-2, BODY-3, WATCH-9).

use super::cluster;
use crate::security::audit::await_line;
use crate::support::{TIMEOUT, call, metric, poll_until};
use futures::future::join_all;
use http::Method;
use mareedb_client::{Client, Connection, key, v1};
use tonic::transport::Endpoint;
use v1::kv_client::KvClient;

/// The budgets for responses and for watches then have about 4 and 6 MiB.
const LIMITS: &str = "[limits]\nmemory_bytes = 67108864\nvalue_bytes_max = 400000\nrequest_bytes_max = 450000\n";
const VALUE_BYTES: usize = 300_000;

async fn write_large_values(db: &Client) {
    for name in ["a1", "a2", "z1", "z2"] {
        db.put(name, vec![b'v'; VALUE_BYTES]).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn body_2_large_reads_of_every_kind_wait_for_unread_responses_while_small_ones_pass() {
    let dir = tempfile::tempdir().unwrap();
    let audit = dir.path().join("audit.jsonl");
    let (testbed, db) = cluster(1, &format!("{LIMITS}[audit]\nfile = '{}'\nprefixes = ['z']\n", audit.display())).await;
    let node = &testbed.cluster.nodes[0];
    write_large_values(&db).await;
    db.put("small", "1").await.unwrap();
    super::run_ok(node, &["partition", "split", "m"]);

    // Clients whose flow-control windows are closed fill the budget, and queue for more.
    let mut stalled = tokio::task::JoinSet::new();
    for _ in 0..8 {
        let endpoint = Endpoint::new(format!("http://{}", node.grpc())).unwrap().initial_stream_window_size(0_u32);
        let mut client = KvClient::new(endpoint.connect().await.unwrap());
        stalled.spawn(async move {
            let request = v1::RangeRequest { timeout_ms: 60_000, ..Default::default() };
            client.range(request).await?.into_inner().message().await
        });
    }
    let get = async |path: &str| call(node, Method::GET, path, &[], b"").await;
    poll_until(async || {
        let late = get("/v1/kv/a1?timeout_ms=200").await;
        (late.status == 429).then_some(()).ok_or(format!("the budget is not full: {}", late.status))
    })
    .await;
    let refused = metric(node, "mareedb_answers_refused_total").await;

    let txn = async |ops: &str| {
        let body = format!(r#"{{"success":[{ops}]}}"#);
        call(node, Method::POST, "/v1/txn?encoding=utf8&timeout_ms=50000", &[], body.as_bytes()).await
    };
    let paths = ["/v1/kv?", "/v1/kv?order=newest&", "/v1/kv?encoding=utf8&", "/v1/kv/a1?", "/v1/kv/a1?history=1&"];
    let paths = paths.map(|path| format!("{path}timeout_ms=50000"));
    let (range, put) = (r#"{"range":{"prefix":"a"}}"#, r#"{"put":{"key":"b","value":"1"}}"#);
    let txns = [range.to_owned(), format!("{put},{range}")];
    let patient = Client::from(Connection::new(vec![node.grpc()], TIMEOUT));
    let large = async {
        tokio::join!(
            join_all(paths.iter().cycle().take(20).map(|path| get(path))),
            join_all(txns.iter().map(|ops| txn(ops))),
            join_all((0..8).map(|_| patient.list_by(v1::RangeRequest::default()))),
            join_all((0..8).map(|_| patient.get("z1"))),
        )
    };
    let small = async {
        for _ in 0..5 {
            for path in ["/v1/kv/small", "/v1/kv?prefix=s", "/v1/kv?keys_only=true", "/v1/kv?count=true"] {
                assert_eq!(get(path).await.status, 200, "{path}");
            }
            assert_eq!(txn(r#"{"range":{"prefix":"s"}}"#).await.status, 200);
            assert_eq!(get("/v1/kv/b").await.status, 404, "the transaction should not have been executed yet");
        }
        stalled.shutdown().await;
    };
    let ((reads, txns, lists, gets), ()) = tokio::join!(Box::pin(large), Box::pin(small));
    for response in reads.iter().chain(&txns) {
        assert!(response.status == 200 && response.body.len() >= VALUE_BYTES, "{}", response.status);
    }
    assert!(lists.into_iter().all(|list| list.unwrap().items.len() >= 5));
    assert!(gets.into_iter().all(|item| item.unwrap().is_some()));
    assert_eq!(metric(node, "mareedb_answers_refused_total").await, refused, "a client has had to retry");

    db.delete("z2").await.unwrap();
    let lines = await_line(&audit, &[("call", "delete"), ("what", "z2")]).await;
    let gets = lines.iter().filter(|line| line["call"] == "get");
    assert_eq!(gets.count(), 8, "a get that is repeated should be audited once");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn body_3_a_burst_of_writes_gets_results_that_exceed_the_budget_and_each_is_applied_once() {
    const WRITES: usize = 100;
    let (testbed, db) = cluster(1, LIMITS).await;
    let node = &testbed.cluster.nodes[0];
    write_large_values(&db).await;
    // The node cannot know the size of these results in advance.
    let txn = async |key: String| {
        let put = format!(r#"{{"put":{{"key":"{key}","value":"1"}}}}"#);
        let body = format!(r#"{{"success":[{put},{{"range":{{"prefix":"a","limit":1}}}}]}}"#);
        let response = call(node, Method::POST, "/v1/txn?encoding=utf8&timeout_ms=50000", &[], body.as_bytes()).await;
        assert!(response.status == 200 && response.body.len() >= VALUE_BYTES, "{}", response.status);
        assert_eq!(db.get(&key).await.unwrap().unwrap().version, 1);
    };
    join_all((0..WRITES).map(|number| txn(format!("b{number}")))).await;
    // These transactions span two partitions.
    super::run_ok(node, &["partition", "split", "m"]);
    join_all((0..WRITES).map(|number| txn(format!("y{number}")))).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lists_of_a_lock_s_large_queue_take_turns_up_to_a_limit() {
    let (testbed, db) = cluster(1, LIMITS).await;
    let node = &testbed.cluster.nodes[0];
    let mut leases = Vec::new();
    for (contenders, status) in [(5, 200), (15, 413)] {
        while leases.len() < contenders {
            let lease = db.lease(TIMEOUT).await.unwrap();
            let path = format!("/v1/kv/queue/{0}?lease={0}", lease.id());
            assert_eq!(call(node, Method::PUT, &path, &[], &vec![b'v'; VALUE_BYTES]).await.status, 200);
            leases.push(lease);
        }
        let list = || call(node, Method::GET, "/v1/locks/queue?timeout_ms=50000", &[], b"");
        for response in join_all((0..6).map(|_| list())).await {
            assert_eq!(response.status, status);
            assert_eq!(response.body.len() > 5 * VALUE_BYTES, status == 200);
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watch_9_events_that_exceed_the_budget_together_reach_every_watch() {
    let (testbed, db) = cluster(1, LIMITS).await;
    let address = format!("http://{}", testbed.cluster.nodes[0].grpc());
    let mut watches = Vec::new();
    for _ in 0..40 {
        // This client does not resume a watch that has ended.
        let mut client = KvClient::connect(address.clone()).await.unwrap();
        let request = v1::WatchRequest { ranges: vec![key("a1")], previous: true, ..Default::default() };
        watches.push(client.watch(request).await.unwrap().into_inner());
    }
    let received = join_all(watches.iter_mut().map(async |watch| {
        let mut changes = 0;
        while changes < 2 {
            changes += watch.message().await.unwrap().unwrap().changes.len();
        }
    }));
    let written = async {
        write_large_values(&db).await;
        write_large_values(&db).await;
    };
    let both = tokio::time::timeout(TIMEOUT, async { tokio::join!(received, written) });
    Box::pin(both).await.expect("all events should arrive");
}
