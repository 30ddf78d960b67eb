//! End-to-end tests of the main request paths in a three-node cluster, over REST and the CLI.

use crate::support::{
    TIMEOUT, await_one_leader, await_status, call, cli, healthy, healthy_three, metric, one_node, put_ok, test_cluster,
};
use http::Method;
use mareedb_testbed::http::json_u64;
use serde_json::json;
use std::time::Duration;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_write_through_one_node_is_read_through_every_other() {
    let testbed = healthy_three().await;
    let nodes = &testbed.cluster.nodes;
    for (index, node) in nodes.iter().enumerate() {
        let key = format!("k{index}");
        let revision = put_ok(node, &key, b"value").await;
        for reader in nodes {
            // LIN-1: every node returns the write immediately after it is acknowledged.
            let read = reader.client().get(&format!("/v1/kv/{key}")).await.unwrap();
            assert_eq!(read.status, 200, "{read:?}");
            assert_eq!(&read.body[..], b"value");
            assert_eq!(read.headers["mareedb-revision"].to_str().unwrap(), revision.to_string());
        }
    }
    let absent = nodes[0].client().get("/v1/kv/absent").await.unwrap();
    assert_eq!(absent.status, 404);
    assert_eq!(absent.json()["code"], "NOT_FOUND");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn retry_with_the_same_idempotency_key_gets_the_original_response_from_any_node() {
    let testbed = healthy_three().await;
    let nodes = &testbed.cluster.nodes;
    let mut revisions = Vec::new();
    for node in nodes {
        // ONCE-1
        let response = call(node, Method::PUT, "/v1/kv/once", &[("idempotency-key", "order-17")], b"v").await;
        assert_eq!(response.status, 200, "{response:?}");
        revisions.push(json_u64(&response.json()["revision"]).unwrap());
    }
    assert_eq!(revisions[0], revisions[1]);
    assert_eq!(revisions[0], revisions[2]);
    let other =
        call(&nodes[1], Method::PUT, "/v1/kv/once", &[("idempotency-key", "order-17")], b"something else").await;
    assert_eq!(other.status, 422, "{other:?}");
    assert_eq!(other.json()["code"], "IDEMPOTENCY_KEY_REUSED");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn preconditions_transactions_and_scans_hold_through_followers() {
    let testbed = healthy_three().await;
    let nodes = &testbed.cluster.nodes;
    let first = nodes[1].client().put("a", b"1").await.unwrap();
    let revision = first.json()["revision"].as_str().unwrap().to_owned();
    let stale = call(&nodes[2], Method::PUT, "/v1/kv/a", &[("if-none-match", "*")], b"2").await;
    assert_eq!(stale.status, 412, "{stale:?}");
    let matched = call(&nodes[2], Method::PUT, "/v1/kv/a", &[("if-match", &revision)], b"2").await;
    assert_eq!(matched.status, 200, "{matched:?}");
    let txn = br#"{"compare":[{"key":"a","target":"version","op":"==","value":"2"}],
            "success":[{"put":{"key":"b","value":"3"}},{"range":{"prefix":"","limit":10}}],"failure":[]}"#;
    let response =
        call(&nodes[0], Method::POST, "/v1/txn?encoding=utf8", &[("content-type", "application/json")], txn).await;
    assert_eq!(response.status, 200, "{response:?}");
    let response = response.json();
    assert_eq!(response["succeeded"], true, "{response}");
    assert_eq!(
        response["results"][1]["range"]["items"].as_array().unwrap().len(),
        2,
        "a later operation should see the earlier write: {response}"
    );
    let page = nodes[2].client().get("/v1/kv?prefix=&limit=1&encoding=utf8").await.unwrap();
    let page = page.json();
    assert_eq!(page["items"][0]["key"], "a", "{page}");
    assert!(page["next_page_token"].is_string(), "{page}");
    let deleted = call(&nodes[1], Method::DELETE, "/v1/kv/a", &[], b"").await;
    assert_eq!(deleted.json()["deleted"], true, "{deleted:?}");
    let historical = nodes[0].client().get(&format!("/v1/kv/a?revision={revision}")).await.unwrap();
    assert_eq!(&historical.body[..], b"1", "the old version should still be readable: {historical:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn long_scan_continues_on_the_leader() {
    let testbed = healthy(test_cluster(3, "[limits]\npage_items_max = 10\n")).await;
    await_one_leader(&testbed).await;
    let leader = testbed.cluster.leader().await.unwrap();
    let (leader, follower) = (&testbed.cluster.nodes[leader], &testbed.cluster.nodes[(leader + 1) % 3]);
    let keys: Vec<String> = (0..5_000).map(|index| format!("k{index:04}")).collect();
    for keys in keys.chunks(100) {
        let puts: Vec<_> = keys.iter().map(|key| json!({"put": {"key": key, "value": ""}})).collect();
        let body = json!({"success": puts}).to_string();
        assert_eq!(call(leader, Method::POST, "/v1/txn?encoding=utf8", &[], body.as_bytes()).await.status, 200);
    }
    let output = cli(&follower.grpc(), &["scan", "k", "--keys-only"]);
    let scanned = String::from_utf8_lossy(&output.stdout);
    assert!(scanned.lines().eq(&keys), "{output:?}");
    let pages = metric(leader, r#"mareedb_requests_total{operation="range",code="OK"}"#).await;
    assert!(pages > 0, "the leader received no range request");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_command_line_shows_the_status_as_in_the_guide() {
    let testbed = healthy_three().await;
    let node = &testbed.cluster.nodes[0];
    // Wait until the leader has measured the replication lag.
    await_status(&testbed, |status| status["replication_lag_ms_max"].is_u64()).await;
    let output = cli(&node.grpc(), &["cluster", "status"]);
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    assert_eq!(output.status.code(), Some(0), "{output:?}");
    let leader = &testbed.cluster.nodes[testbed.cluster.leader().await.unwrap()];
    let lines: Vec<&str> = text.lines().collect();
    assert_eq!(lines[0], "Cluster: HEALTHY", "{text}");
    assert_eq!(lines[1], format!("Leader: {} ({})", leader.name, leader.host), "{text}");
    assert_eq!(lines[2], "Members: 3/3 online", "{text}");
    assert!(text.contains(&format!("★ {}", leader.name)), "{text}");
    assert!(text.contains("Replication lag: max "), "{text}");
    assert!(text.contains("Cluster operational. Quorum: 2/3."), "{text}");
    assert!(text.contains("Can still lose: 1 node."), "{text}");

    for (arguments, expected) in [
        (&["put", "color", "blue"][..], ""),
        (&["get", "color"][..], "blue"),
        (&["scan", "co"][..], "color"),
        (&["del", "color"][..], ""),
    ] {
        let output = cli(&node.grpc(), arguments);
        assert_eq!(output.status.code(), Some(0), "{arguments:?}: {output:?}");
        let text = String::from_utf8_lossy(&output.stdout);
        assert!(text.contains(expected), "{arguments:?}: {text}");
    }
    assert_eq!(cli(&node.grpc(), &["get", "color"]).status.code(), Some(1));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn heartbeats_do_not_interrupt_a_stream_of_appends() {
    let testbed = healthy(test_cluster(3, "[log]\nlevel = \"info,consensusd::replica=debug\"\n")).await;
    // A leadership transfer would open new streams.
    await_one_leader(&testbed).await;
    let cluster = &testbed.cluster;
    let leader = cluster.leader().await.unwrap();
    let streams_opened = || -> usize {
        let logs = cluster.nodes.iter().map(|node| {
            let log = std::fs::read_to_string(&node.log).unwrap();
            log.matches("opened an append stream").count()
        });
        logs.sum()
    };
    // The first write opens the streams.
    let mut client = cluster.nodes[leader].client();
    client.put("k", b"first").await.unwrap();
    let before = streams_opened();
    assert!(before > 0, "the nodes do not log their streams");
    // Heartbeats are sent every 100 ms, so these writes interleave with them.
    let mut ticks = tokio::time::interval(Duration::from_millis(30));
    for _ in 0..70 {
        ticks.tick().await;
        let written = client.put("k", b"again").await.unwrap();
        assert_eq!(written.status, 200, "{written:?}");
    }
    assert_eq!(streams_opened(), before, "{}", cluster.nodes[leader].log_tail());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_single_node_forms_a_cluster_and_keeps_its_data() {
    let mut testbed = one_node().await;
    let node = &testbed.cluster.nodes[0];
    put_ok(node, "k", b"v").await;
    let read = node.client().get("/v1/kv/k").await.unwrap();
    assert_eq!(&read.body[..], b"v");
    testbed.cluster.stop_all(TIMEOUT).unwrap();
    testbed.cluster.start_all().unwrap();
    testbed.cluster.await_healthy(TIMEOUT).await.unwrap();
    let read = testbed.cluster.nodes[0].client().get("/v1/kv/k").await.unwrap();
    assert_eq!(&read.body[..], b"v", "the value should survive a graceful restart");
}
