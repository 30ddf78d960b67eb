//! Tests wall clock jumps on real nodes.

use crate::cluster::healing::quarantine_all_nodes;
use crate::support::{
    TIMEOUT, TestCluster, await_healthy, await_status, call, healthy, is_degraded_by, leads_nothing, poll_until,
    put_file, run_ok, server_with_faults, test_cluster_of,
};
use bytes::Bytes;
use http::Method;
use mareedb_testbed::cluster::Node;
use nix::sys::signal::Signal;
use serde_json::Value;
use std::time::Duration;

const DAY_MS: u64 = 86_400_000;

/// Writes a key, using its name as the idempotency key, and returns the revision.
async fn put(node: &Node, key: &str) -> u64 {
    let response = call(node, Method::PUT, &format!("/v1/kv/{key}"), &[("idempotency-key", key)], b"value").await;
    let body: Value = response.json();
    let revision = body["revision"].as_str().and_then(|text| text.parse().ok());
    revision.unwrap_or_else(|| panic!("{key}: {} {body}", response.status))
}

/// Transfers leadership of all groups to the node at `index`, retrying until that node is the leader.
async fn make_leader(testbed: &TestCluster, index: usize) {
    let name = &testbed.cluster.nodes[index].name;
    let path = format!("/v1/cluster/transfer-leadership?to={name}");
    let started = std::time::Instant::now();
    while testbed.cluster.leader().await != Some(index) {
        assert!(started.elapsed() < TIMEOUT, "{name} did not become leader");
        let mut client = testbed.cluster.nodes[index].client();
        // The request may be rejected temporarily. The loop checks the resulting leader instead.
        let _ = client.request(Method::POST, &path, &[], Bytes::new(), Duration::from_secs(5)).await;
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

/// Waits until a node's `mareedb_clock_ahead` metric equals `ahead`.
async fn await_clock_metric(node: &Node, ahead: u8) {
    let line = format!("\nmareedb_clock_ahead {ahead}\n");
    poll_until(async || {
        let page = node.client().request(Method::GET, "/metrics", &[], Bytes::new(), TIMEOUT).await;
        let has_line = page.is_ok_and(|page| String::from_utf8_lossy(&page.body).contains(&line));
        has_line.then_some(()).ok_or(format!("{}: mareedb_clock_ahead did not become {ahead}", node.name))
    })
    .await;
}

/// LIN-3: a node whose clock is known to be ahead can become leader, but its clock never affects revisions. This holds
/// after the period in which the node distrusts a jump, and also when its consensusd has just started and has seen no
/// other clock.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_whose_clock_is_known_to_be_ahead_uses_its_peers_time() {
    let testbed = healthy(test_cluster_of(server_with_faults(), 3, "")).await;
    let leader = testbed.cluster.leader().await.expect("the cluster should have a leader");
    let victim = (leader + 1) % 3;
    let node = &testbed.cluster.nodes[victim];
    let name = node.name.as_str();
    let first = put(node, "first").await;
    put_file(node, "clock", &DAY_MS.to_string());
    let ahead = |status: &Value| is_degraded_by(status, "CLOCK_AHEAD", name);
    for round in ["patience", "restart"] {
        if round == "restart" {
            node.signal_daemon("consensusd", Signal::SIGKILL);
        }
        await_status(&testbed, ahead).await;
        // After this delay the node would follow a jump that it did not know to be wrong. Nothing should happen, so
        // there is no event to wait for.
        tokio::time::sleep(Duration::from_secs(11)).await;
        make_leader(&testbed, victim).await;
        let revision = put(node, round).await;
        let hour = (DAY_MS / 24) << 18;
        assert!(revision < first + hour, "{round}: {first}, {revision}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_quarantined_partition_does_not_keep_the_meta_group_on_a_clock_that_is_ahead() {
    let mut testbed = healthy(test_cluster_of(server_with_faults(), 3, "")).await;
    run_ok(&testbed.cluster.nodes[0], &["partition", "split", "p"]);
    quarantine_all_nodes(&mut testbed).await;
    // Returns the number of failed transfers that a node has reported since its last successful one for this cause.
    let warnings = |node: &Node, cause: &str| {
        let log = std::fs::read_to_string(&node.log).unwrap();
        let recent = log.rsplit(&format!("{cause}: transferring leadership")).next().unwrap();
        recent.matches(&format!("{cause}, but leadership cannot be transferred")).count()
    };
    let (leader, causes) = (2, ["a replica is in quarantine", "the clock is ahead"]);
    let node = &testbed.cluster.nodes[leader];
    poll_until(async || (warnings(node, causes[0]) > 0).then_some(()).ok_or(node.log_tail())).await;
    make_leader(&testbed, leader).await;
    put_file(node, "clock", &DAY_MS.to_string());
    poll_until(async || testbed.cluster.leader().await.filter(|now| *now != leader).ok_or("it still leads".into()))
        .await;
    // The node keeps the quarantined partition, so both kinds of transfer fail until its clock is correct again.
    poll_until(async || (warnings(node, causes[1]) > 0).then_some(()).ok_or(node.log_tail())).await;
    put_file(node, "clock", "0");
    await_clock_metric(node, 0).await;
    assert_eq!(causes.map(|cause| warnings(node, cause)), [1, 1], "{}", node.log_tail());
}

/// ONCE-1, LIN-3: a leader whose clock jumps a day ahead transfers its leadership. Neither revisions nor expiry follow
/// its clock.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_whose_clock_jumps_ahead_transfers_leadership_and_nothing_expires() {
    let config = "[limits]\nidempotency_ttl_ms = 600000\n";
    let testbed = healthy(test_cluster_of(server_with_faults(), 3, config)).await;
    let leader = testbed.cluster.leader().await.expect("the cluster should have a leader");
    let node = &testbed.cluster.nodes[leader];
    let name = node.name.as_str();
    let first = put(node, "before").await;
    put_file(node, "clock", &DAY_MS.to_string());
    // The node may still be the leader here. The request is repeated below, after the transfer.
    assert_eq!(put(node, "before").await, first);
    await_status(&testbed, |status| is_degraded_by(status, "CLOCK_AHEAD", name) && leads_nothing(status, name)).await;
    await_clock_metric(node, 1).await;
    assert_eq!(put(node, "before").await, first, "the write was applied twice");
    let later = put(node, "after").await;
    let hour = (DAY_MS / 24) << 18;
    assert!(later > first && later < first + hour, "{first}, {later}");
    put_file(node, "clock", "0");
    await_healthy(&testbed).await;
    await_clock_metric(node, 0).await;
    // When all clocks jump, no clock is ahead of the majority, so revisions follow the jump.
    for node in &testbed.cluster.nodes {
        put_file(node, "clock", &DAY_MS.to_string());
    }
    let mut number = 0;
    let started = std::time::Instant::now();
    while put(node, &format!("all-{number}")).await < first + hour {
        number += 1;
        assert!(started.elapsed() < TIMEOUT, "revisions did not follow the clocks");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    assert_eq!(put(node, "before").await, first, "the write was applied twice");
}
