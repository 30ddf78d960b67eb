//! Tests that a group with a working majority serves, and that the status shows one that does not (ADR 79).

use crate::cluster::healing::await_success;
use crate::etcd::{EtcdClient, serving_etcd};
use crate::support::{
    TestCluster, await_healthy, await_json, await_one_leader, await_status, has_namespaces, healthy, is_degraded_by,
    leads_nothing, poll_until, put_file, put_ok, run_ok, server_with_faults, test_cluster_at, test_cluster_of,
};
use mareedb_testbed::cluster::Node;
use mareedb_testbed::net::{Link, Network};
use serde_json::Value;
use std::time::{Duration, Instant};

/// LIVE-2 allows 2.5 s. Like the chaos tests, these allow twice as much, because the machine may be busy.
const RESUME_LIMIT: Duration = Duration::from_secs(5);
/// The limit of HEALTH-1.
const NOTICE_LIMIT: Duration = Duration::from_secs(5);
/// This is longer than a leader waits before it transfers leadership to the preferred one.
const HAND_BACK: Duration = Duration::from_secs(3);

/// Makes a node's applies of a group, or of `all`, wait until [`release`] (see storaged/src/hangs/injected.rs).
fn block_applies(node: &Node, group: &str) {
    put_file(node, "stuck", &format!("{group} {}", u64::MAX));
}

fn release(node: &Node) {
    put_file(node, "stuck", "");
}

/// Returns whether a node acknowledges a write within a second.
async fn writes(node: &Node, key: &str) -> bool {
    node.client().put(&format!("{key}?timeout_ms=1000"), b"v").await.is_ok_and(|response| response.status == 200)
}

/// Writes until an attempt fails, and returns when that attempt started.
async fn await_failed_write(mut write: impl AsyncFnMut() -> bool) -> Instant {
    poll_until(async || {
        let started = Instant::now();
        if write().await { Err("writes still succeed".into()) } else { Ok(started) }
    })
    .await
}

async fn assert_writes_resume(node: &Node, key: &str, since: Instant) {
    while !writes(node, key).await {
        assert!(since.elapsed() < RESUME_LIMIT, "writes through {} do not resume\n{}", node.name, node.log_tail());
    }
}

async fn is_ready(node: &Node) -> bool {
    node.client().get("/readyz").await.unwrap().status == 200
}

/// Returns the leader and the term of each group.
async fn leaders(node: &Node) -> Vec<(Value, Value)> {
    let status = node.get_json("/v1/cluster").await.unwrap();
    status["groups"].as_array().unwrap().iter().map(|it| (it["leader"].clone(), it["term"].clone())).collect()
}

/// LIVE-23
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn live_23_a_leader_that_commits_but_does_not_apply_is_replaced() {
    let testbed = healthy(test_cluster_of(server_with_faults(), 3, "")).await;
    await_one_leader(&testbed).await;
    let leader = testbed.cluster.leader().await.unwrap();
    let (stuck, other) = (&testbed.cluster.nodes[leader], &testbed.cluster.nodes[(leader + 1) % 3]);
    block_applies(stuck, "1");
    let since = await_failed_write(async || writes(other, "k").await).await;
    assert_writes_resume(other, "k", since).await;
    await_status(&testbed, |status| {
        is_degraded_by(
            status,
            "REPLICA_STALLED",
            &format!("{} has applied no committed write of partition 1", stuck.name),
        ) && status["failures_tolerated"] == 0
            && leads_nothing(status, &stuck.name)
    })
    .await;
    assert!(!is_ready(stuck).await && is_ready(other).await);
    release(stuck);
    await_healthy(&testbed).await;
    assert!(is_ready(stuck).await);
}

/// HEALTH-1, and LIVE-23: a new leader would not help.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn health_1_every_node_names_a_group_that_no_replica_applies() {
    let testbed = healthy(test_cluster_of(server_with_faults(), 3, "")).await;
    await_one_leader(&testbed).await;
    let nodes = &testbed.cluster.nodes;
    let before = leaders(&nodes[0]).await;
    for node in nodes {
        block_applies(node, "1");
    }
    // Each node reads the file within a quarter of a second, and no event shows that.
    tokio::time::sleep(Duration::from_millis(500)).await;
    let since = await_failed_write(async || writes(&nodes[0], "k").await).await;
    tokio::time::sleep_until((since + NOTICE_LIMIT).into()).await;
    for node in nodes {
        let status = node.get_json("/v1/cluster").await.unwrap();
        assert!(is_degraded_by(&status, "GROUP_STALLED", "partition 1"), "HEALTH-1: {status}");
        assert!(!is_ready(node).await);
    }
    assert_eq!(leaders(&nodes[0]).await, before);
    nodes.iter().for_each(release);
    put_ok(&nodes[0], "k", b"v").await;
    await_healthy(&testbed).await;
}

/// HEALTH-1
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn health_1_a_single_node_names_its_stalled_etcd_group() {
    let testbed = serving_etcd(test_cluster_of(server_with_faults(), 1, "")).await;
    let node = &testbed.cluster.nodes[0];
    let client = EtcdClient::new(node.etcd());
    block_applies(node, &mareedb_ipc::wire::ETCD_GROUP.0.to_string());
    await_failed_write(async || tokio::time::timeout(Duration::from_secs(1), client.put("k", "v")).await.is_ok()).await;
    await_json(node, "/v1/cluster", |status| is_degraded_by(status, "GROUP_STALLED", "the etcd group")).await;
    assert!(!is_ready(node).await);
    release(node);
    await_healthy(&testbed).await;
}

/// HEALTH-1
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "runs in ./test --long"]
async fn health_1_validators_report_blocks_that_are_not_applied() {
    let testbed = test_cluster_of(server_with_faults(), 7, "");
    testbed.cluster.set_bft_mode().unwrap();
    let testbed = healthy(testbed).await;
    let nodes = &testbed.cluster.nodes;
    block_applies(&nodes[0], "all");
    await_failed_write(async || writes(&nodes[0], "k").await).await;
    await_status(&testbed, |status| is_degraded_by(status, "REPLICA_STALLED", "node1")).await;
    assert!(!is_ready(&nodes[0]).await && is_ready(&nodes[1]).await);
    for node in nodes {
        block_applies(node, "all");
    }
    for node in nodes {
        await_failed_write(async || writes(node, "k").await).await;
    }
    await_status(&testbed, |status| is_degraded_by(status, "GROUP_STALLED", "partition 1")).await;
    nodes.iter().for_each(release);
    await_healthy(&testbed).await;
}

/// Makes one node lead the meta group, and pins the leadership of the second partition to another.
async fn arrange(testbed: &TestCluster, meta_leader: &Node, pinned: &Node) {
    await_success(meta_leader, &["partition", "move", "2", "--leader", &pinned.name]).await;
    await_success(meta_leader, &["cluster", "transfer-leadership", "--to", &meta_leader.name]).await;
    await_status(testbed, |it| it["leader"] == *meta_leader.name && it["groups"][2]["leader"] == *pinned.name).await;
}

/// LIVE-23: two links are cut, so that no node reaches more members than another.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn live_23_a_leader_that_gets_no_tickets_is_replaced() {
    if !has_namespaces() {
        return;
    }
    let network = Network::new(4).unwrap();
    let testbed = healthy(test_cluster_at(network.placements())).await;
    let nodes = &testbed.cluster.nodes;
    let is_learner = |member: &Value| member["role"] == "learner";
    let learner = |status: &Value| status["members"].as_array().unwrap().iter().find(|it| is_learner(it)).cloned();
    let status = await_json(&nodes[0], "/v1/cluster", |status| learner(status).is_some()).await;
    let mut order = [0, 1, 2, 3];
    order.sort_by_key(|at| learner(&status).unwrap()["name"] == *nodes[*at].name);
    let [meta_leader, pinned, third, fourth] = order;
    run_ok(&nodes[0], &["partition", "split", "m"]);
    arrange(&testbed, &nodes[meta_leader], &nodes[pinned]).await;
    for (from, to) in [(meta_leader, pinned), (pinned, meta_leader), (third, fourth), (fourth, third)] {
        network.switch.change(from, to, |link| link.cut = true);
    }
    assert_writes_resume(&nodes[third], "z", Instant::now()).await;
    let term = async || leaders(&nodes[third]).await.swap_remove(2);
    let settled = term().await;
    tokio::time::sleep(HAND_BACK).await;
    assert_eq!(term().await, settled, "leadership was handed back");
    assert!(!is_ready(&nodes[pinned]).await);
}

/// LIVE-24: the cut is between the leader of the meta group and the pinned leader of a partition.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn live_24_all_nodes_serve_all_partitions_while_a_link_is_cut() {
    if !has_namespaces() {
        return;
    }
    let network = Network::new(3).unwrap();
    let testbed = healthy(test_cluster_at(network.placements())).await;
    let nodes = &testbed.cluster.nodes;
    run_ok(&nodes[0], &["partition", "split", "m"]);
    type Cut = fn(&mut Link);
    let cuts: [(Cut, bool); 2] = [(|link| link.cut = true, true), (|link| link.drop_initiated = true, false)];
    for (round, (cut, is_both_ways)) in cuts.into_iter().enumerate() {
        // The same node is in the middle both times, because the ends are on probation afterwards.
        let [one, other, middle] = if round == 0 { [0, 1, 2] } else { [1, 0, 2] };
        arrange(&testbed, &nodes[one], &nodes[other]).await;
        network.switch.change(one, other, cut);
        if is_both_ways {
            network.switch.change(other, one, cut);
        }
        let since = Instant::now();
        for node in [middle, one, other].map(|at| &nodes[at]) {
            assert_writes_resume(node, "z", since).await;
            assert_writes_resume(node, "a", since).await;
        }
        // Writes may resume as soon as one end has yielded. The other end notices the cut independently.
        let settled = poll_until(async || match leaders(&nodes[middle]).await {
            all if all.iter().all(|(leader, _)| *leader == *nodes[middle].name) => Ok(all),
            all => Err(format!("{all:?}")),
        })
        .await;
        tokio::time::sleep(HAND_BACK).await;
        assert_eq!(leaders(&nodes[middle]).await, settled, "leadership was handed back");
        for node in nodes {
            assert!(is_ready(node).await, "{}", node.name);
        }

        network.switch.heal();
        await_healthy(&testbed).await;
    }
}
