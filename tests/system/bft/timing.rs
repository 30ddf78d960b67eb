//! Tests BFT mode with wrong clocks and slow links.

use super::{load_on, start_bft};
use crate::support::{
    TIMEOUT, await_json, has_namespaces, poll_until, put_file, run_ok, server_with_faults, stop_and_verify,
    test_cluster_at, test_cluster_of,
};
use http::Method;
use mareedb_testbed::cluster::Node;
use mareedb_testbed::http::json_u64;
use mareedb_testbed::net::Network;
use std::time::{Duration, Instant};

async fn exists(node: &Node, key: &str) -> bool {
    poll_until(async || match node.client().get(&format!("/v1/kv/{key}")).await {
        Ok(response) if [200, 404].contains(&response.status.as_u16()) => Ok(response.status == 200),
        other => Err(format!("{other:?}")),
    })
    .await
}

async fn await_expiry(node: &Node, key: &str) {
    poll_until(async || (!exists(node, key).await).then_some(()).ok_or(format!("{key} has not expired"))).await;
}

/// BFT-22, BFT-23
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "runs in ./test --long"]
async fn writes_expiry_and_seals_are_on_time_when_all_clocks_step_ahead_and_back() {
    let testbed = start_bft(test_cluster_of(server_with_faults(), 7, "")).await;
    let nodes = &testbed.cluster.nodes;
    let load = load_on(&nodes[..5]);
    let block_ms = |status: &serde_json::Value| json_u64(&status["block_unix_ms"]).unwrap();
    let before_ms = block_ms(&await_json(&nodes[0], "/v1/bft", |_| true).await);

    let start = Instant::now();
    run_ok(&nodes[0], &["put", "ahead", "v", "--ttl", "14s"]);
    nodes.iter().for_each(|node| put_file(node, "clock", "3600000"));
    // Block time follows a forward clock step after ten seconds.
    await_json(&nodes[0], "/v1/bft", |status| block_ms(status) > before_ms + 3_600_000).await;

    // Two of the clocks are also a minute behind the others.
    for (index, node) in nodes.iter().enumerate() {
        put_file(node, "clock", if index < 5 { "0" } else { "-60000" });
    }
    run_ok(&nodes[1], &["put", "back", "v", "--ttl", "1s"]);
    await_expiry(&nodes[2], "ahead").await;
    assert!(start.elapsed() >= Duration::from_secs(14), "the key expired early, after {:?}", start.elapsed());
    await_expiry(&nodes[2], "back").await;
    for _ in 0..2 {
        run_ok(&nodes[0], &["tamperlock", "seal"]);
    }
    stop_and_verify(&testbed, load).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_largest_value_crosses_links_of_20_megabits() {
    if !has_namespaces() {
        return;
    }
    let network = Network::new(7).unwrap();
    let testbed = start_bft(test_cluster_at(network.placements())).await;
    for (from, to) in (0..7).flat_map(|from| (0..7).map(move |to| (from, to))) {
        network.switch.change(from, to, |link| link.bytes_per_s = 2_500_000);
    }
    let (nodes, value) = (&testbed.cluster.nodes, bytes::Bytes::from(vec![7; 1_500_000]));
    let put =
        nodes[0].client().request(Method::PUT, "/v1/kv/large?timeout_ms=50000", &[], value.clone(), TIMEOUT).await;
    assert_eq!(put.unwrap().status, 200);
    assert!(exists(&nodes[6], "large").await);
    assert!(nodes[6].client().get("/v1/kv/large").await.unwrap().body == value);
}
