//! Tests membership changes under load, using the commands and output of docs/members.md, and recovery from the loss of
//! a majority.

use crate::support::{
    TIMEOUT, TestCluster, await_json, await_reason, cli, healthy, kill_and_await_daemons, light_load, poll_until,
    put_file, recover, run_recover, server_with_faults, test_cluster, test_cluster_of,
};
use mareedb_testbed::cluster::{GRPC_PORT, Node, Placement};
use mareedb_testbed::load::{Load, Plan, check};
use std::fs;

/// The number of nodes that form the cluster.
const INITIAL_MEMBERS: usize = 3;

/// Prepares `count` nodes whose peer lists contain only the initial members.
pub fn with_spares(count: u8) -> TestCluster {
    let testbed = test_cluster(count, "");
    let nodes = &testbed.cluster.nodes;
    let initial_members: Vec<_> = nodes[..INITIAL_MEMBERS].iter().map(|node| node.host).collect();
    for node in nodes {
        node.set_peers(&initial_members).expect("the configuration file should be accessible");
    }
    testbed
}

/// Starts the initial members and waits until they have formed a healthy cluster.
pub async fn form_cluster(testbed: &mut TestCluster) {
    for node in &mut testbed.cluster.nodes[..INITIAL_MEMBERS] {
        node.start().expect("the node should start");
    }
    await_members(testbed, 0, &["node1", "node2", "node3"]).await;
    testbed.enable_auth();
}

pub async fn await_members(testbed: &TestCluster, index: usize, names: &[&str]) {
    await_json(&testbed.cluster.nodes[index], "/v1/cluster", |status| {
        let members = status["members"].as_array().into_iter().flatten();
        status["verdict"] == "healthy" && members.filter_map(|member| member["name"].as_str()).eq(names.iter().copied())
    })
    .await;
}

/// Waits until a node reports that it was removed, then asserts that it is not ready and rejects even stale reads.
async fn await_removed(node: &Node) {
    await_reason(node, "REMOVED").await;
    for path in ["/v1/kv?consistency=stale", "/readyz"] {
        let response = node.get_json(path).await;
        assert!(response.is_err(), "{path}: {response:?}");
    }
}

/// Runs a command that must succeed against the first node, and returns its output lines.
fn lines(testbed: &TestCluster, arguments: &[&str]) -> Vec<String> {
    let output = cli(&testbed.cluster.nodes[0].grpc(), arguments);
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    assert!(output.status.success(), "{arguments:?}: {}{}", text(&output.stdout), text(&output.stderr));
    text(&output.stdout).lines().map(str::to_owned).collect()
}

/// Runs a command against the first node, and asserts that it fails with an error that contains `expected`.
fn assert_rejected(testbed: &TestCluster, arguments: &[&str], expected: &str) {
    let output = cli(&testbed.cluster.nodes[0].grpc(), arguments);
    let text = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(1), "{arguments:?}: {text}");
    assert!(text.contains(expected), "{arguments:?}: {text}");
}

/// Adds a running node to the cluster, and checks that the output matches docs/members.md.
fn add(testbed: &TestCluster, index: usize, options: &[&str], members: usize) {
    let node = &testbed.cluster.nodes[index];
    let (host, addr) = (node.host, format!("{}:{GRPC_PORT}", node.host));
    let arguments = [&["cluster", "add-node", &addr], options].concat();
    let output = lines(testbed, &arguments);
    assert_eq!(output[0], format!("Node {host} joining cluster..."));
    let size = output[1].strip_prefix("Syncing data (");
    assert!(size.is_some_and(|size| size.ends_with("B)...")), "{output:?}");
    let joined = format!("Node {} ({host}) joined. Cluster: {members} nodes.", node.name);
    assert_eq!(output[2], joined);
}

pub fn restart_empty(node: &mut Node) {
    kill_and_await_daemons(node);
    fs::remove_dir_all(&node.data).expect("the data directory should exist");
    node.start().expect("the node should start");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_are_added_and_removed_under_load() {
    let mut testbed = with_spares(5);
    form_cluster(&mut testbed).await;
    let plan = light_load(&testbed.cluster.nodes[..2], "members-");
    let load = Load::start(Plan { clients: 8, rate: 400, value_bytes: 500, ..plan });
    testbed.cluster.nodes[3].start().expect("the node should start");
    add(&testbed, 3, &[], 4);
    testbed.cluster.nodes[4].start().expect("the node should start");
    add(&testbed, 4, &[], 5);
    let names = ["node1", "node2", "node3", "node4", "node5"];
    await_members(&testbed, 4, &names).await;
    let output = lines(&testbed, &["cluster", "remove-node", "node3"]);
    let removed = ["Draining node3... reassigning partitions...", "node3 removed. Cluster: 4 nodes."];
    assert_eq!(output, removed);
    await_removed(&testbed.cluster.nodes[2]).await;
    // A client that lists the removed node alongside a member still gets the cluster's status.
    let endpoints = [2, 0].map(|index: usize| testbed.cluster.nodes[index].grpc()).join(",");
    let status = cli(&endpoints, &["cluster", "status"]).stdout;
    let status = String::from_utf8_lossy(&status);
    assert!(status.contains("node4"), "{status}");
    let addr = testbed.cluster.nodes[2].peer_addr();
    assert_rejected(&testbed, &["cluster", "add-node", &addr], "was removed from");
    // A drained node transfers its leadership and remains a member.
    lines(&testbed, &["cluster", "drain", "node1"]);
    let to_node1 = ["cluster", "transfer-leadership", "--to", "node1"];
    assert_rejected(&testbed, &to_node1, "cluster undrain node1");
    lines(&testbed, &["cluster", "undrain", "node1"]);
    // One node loses its disk, and another fails permanently.
    restart_empty(&mut testbed.cluster.nodes[4]);
    add(&testbed, 4, &["--replace", "node5"], 4);
    testbed.cluster.nodes[3].kill9().expect("the node should be killed");
    // Until the node is reported as down, it can be removed without `--force`.
    await_reason(&testbed.cluster.nodes[0], "MEMBER_DOWN").await;
    assert_rejected(&testbed, &["cluster", "remove-node", "node4"], "--force");
    assert_rejected(&testbed, &["cluster", "drain", "node4"], "is not reachable");
    let output = lines(&testbed, &["cluster", "remove-node", "node4", "--force"]);
    assert_eq!(output[0], "node4 forcefully removed from cluster membership.");
    assert!(output[1].starts_with("Warning: Forcing removal"), "{output:?}");
    // The node was down during its removal, and learns of it when it restarts.
    testbed.cluster.nodes[3].start().expect("the node should start");
    await_removed(&testbed.cluster.nodes[3]).await;
    // A removed machine rejoins as a new node.
    restart_empty(&mut testbed.cluster.nodes[2]);
    add(&testbed, 2, &[], 4);
    await_members(&testbed, 2, &["node1", "node2", "node5", "node3"]).await;
    let plan = load.plan().clone();
    let summary = load.stop().await;
    assert_eq!(summary.failures, Vec::<String>::new(), "failed requests");
    for index in [0, 1, 2, 4] {
        let node = &testbed.cluster.nodes[index];
        let verdict = check(&plan, &summary, node.rest()).await.expect("the keys should be readable");
        assert_eq!(verdict.lost, Vec::<String>::new(), "writes lost on {}", node.name);
        assert_eq!(verdict.twice, Vec::<String>::new(), "writes applied twice on {}", node.name);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_only_node_moves_to_another_machine() {
    let mut testbed = healthy(with_spares(3)).await;
    lines(&testbed, &["put", "kept", "1"]);
    for name in ["node3", "node2"] {
        lines(&testbed, &["cluster", "remove-node", name]);
    }
    restart_empty(&mut testbed.cluster.nodes[1]);
    let new = testbed.cluster.nodes[1].peer_addr();
    // The node that receives the command leaves the cluster while the command runs.
    let output = lines(&testbed, &["cluster", "add-node", &new, "--replace", "node1"]);
    assert!(output[2].ends_with("joined. Cluster: 1 node."), "{output:?}");
    await_reason(&testbed.cluster.nodes[0], "REMOVED").await;
    let kept = cli(&testbed.cluster.nodes[1].grpc(), &["get", "kept"]);
    assert_eq!(String::from_utf8_lossy(&kept.stdout).trim(), "1");
}

/// Neither `drain` nor `recover` lets an operator stop or abandon nodes that a working cluster needs.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_healthy_cluster_rejects_recovery_and_draining_a_majority() {
    let mut testbed = healthy(with_spares(3)).await;
    let drained: Vec<bool> = std::thread::scope(|scope| {
        let drain = |node: &Node| {
            let (name, addr) = (node.name.clone(), node.grpc());
            scope.spawn(move || cli(&addr, &["cluster", "drain", &name]).status.success())
        };
        let all: Vec<_> = testbed.cluster.nodes.iter().map(drain).collect();
        all.into_iter().map(|one| one.join().unwrap()).collect()
    });
    let count = drained.iter().filter(|is_drained| **is_drained).count();
    assert!(count <= 1, "more than one node was drained: {drained:?}");
    for node in &testbed.cluster.nodes {
        lines(&testbed, &["cluster", "undrain", &node.name]);
    }
    let status = cli(&testbed.cluster.nodes[0].grpc(), &["cluster", "status", "-o", "json"]);
    let status: serde_json::Value = serde_json::from_slice(&status.stdout).expect("the output should be JSON");
    let id = status["cluster_id"].as_str().expect("the cluster id should be present");
    testbed.cluster.nodes[2].kill9().expect("the node should be killed");
    for arguments in [&["plan"][..], &["apply", "--cluster", id]] {
        let output = run_recover(&testbed.cluster.nodes[2], arguments);
        let text = String::from_utf8_lossy(&output.stderr);
        assert!(text.contains("are still serving this cluster"), "{output:?}");
    }
    testbed.cluster.nodes[2].start().expect("the node should start");
    await_members(&testbed, 2, &["node1", "node2", "node3"]).await;
}

/// MEM-1: an unreachable member knows neither the current leader nor the latest writes.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_at_an_unknown_address_serves_no_requests() {
    let mut testbed = with_spares(4);
    form_cluster(&mut testbed).await;
    let new_host = testbed.cluster.nodes[3].host;
    let moved = &mut testbed.cluster.nodes[2];
    moved.kill9().expect("the node should be killed");
    moved.move_to(&Placement::on(new_host)).expect("the configuration file should be accessible");
    moved.start().expect("the node should start");
    let moved = &testbed.cluster.nodes[2];
    await_reason(moved, "MEMBER_MOVED").await;
    let status = moved.get_json("/v1/cluster").await.expect("the node should return its status");
    assert_ne!(status["verdict"], "healthy", "{status}");
    for path in ["/v1/kv?consistency=stale", "/readyz"] {
        let response = moved.get_json(path).await;
        assert!(response.is_err(), "{path}: {response:?}");
    }
    let drain = ["cluster", "drain", "node2", "--dry-run"];
    assert!(!cli(&moved.grpc(), &drain).status.success());
    // Configure the other nodes with the new address.
    let hosts: Vec<_> = testbed.cluster.nodes[..3].iter().map(|node| node.host).collect();
    for node in &mut testbed.cluster.nodes[..2] {
        node.set_peers(&hosts).expect("the configuration file should be accessible");
        node.kill9().expect("the node should be killed");
        node.start().expect("the node should start");
    }
    await_members(&testbed, 2, &["node1", "node2", "node3"]).await;
}

/// REC-2: recovery makes the learner a voter, and the cluster can grow again.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_is_recovered_from_a_learner() {
    let mut testbed = with_spares(5);
    form_cluster(&mut testbed).await;
    testbed.cluster.nodes[3].start().expect("the node should start");
    add(&testbed, 3, &["--reads-only"], 4);
    testbed.cluster.nodes[4].start().expect("the node should start");
    add(&testbed, 4, &[], 5);
    lines(&testbed, &["put", "kept", "1"]);
    await_members(&testbed, 3, &["node1", "node2", "node3", "node4", "node5"]).await;
    for node in &mut testbed.cluster.nodes {
        node.kill9().expect("the node should be killed");
    }
    recover(&mut testbed.cluster.nodes[3]);
    await_members(&testbed, 3, &["node4"]).await;
    // This module's helpers send their commands to the first node.
    testbed.cluster.nodes.swap(0, 3);
    assert_eq!(lines(&testbed, &["get", "kept"]), ["1"]);
    let hosts = Vec::from_iter(testbed.cluster.nodes[..3].iter().map(|node| node.host));
    for (index, members) in [(1, 2), (2, 3)] {
        testbed.cluster.nodes[index].set_peers(&hosts).expect("the configuration should be writable");
        restart_empty(&mut testbed.cluster.nodes[index]);
        add(&testbed, index, &[], members);
    }
    await_members(&testbed, 2, &["node4", "node2", "node3"]).await;
    lines(&testbed, &["put", "kept", "2"]);
}

/// REC-1, REC-2
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_is_recovered_after_losing_its_majority() {
    let mut testbed = healthy(with_spares(3)).await;
    lines(&testbed, &["put", "kept", "before"]);
    for node in &mut testbed.cluster.nodes {
        node.kill9().expect("the node should be killed");
    }
    recover(&mut testbed.cluster.nodes[0]);
    await_members(&testbed, 0, &["node1"]).await;
    assert_eq!(lines(&testbed, &["get", "kept"]), ["before"]);
    // REC-1: the lost members now belong to a different cluster, and are notified of the recovery.
    for index in [1, 2] {
        testbed.cluster.nodes[index].start().expect("the node should start");
    }
    lines(&testbed, &["put", "kept", "after"]);
    for node in &testbed.cluster.nodes[1..] {
        await_reason(node, "RECOVERED").await;
        // The lost members are a majority of the old cluster, but must not acknowledge writes.
        let response = node.client().put("kept", b"elsewhere").await;
        assert!(response.is_ok_and(|response| response.status != 200));
    }
    // The lost members still reject writes after a restart, when the survivor is down and cannot notify them again.
    for node in &mut testbed.cluster.nodes {
        node.kill9().expect("the node should be killed");
    }
    for node in &mut testbed.cluster.nodes[1..] {
        node.start().expect("the node should start");
    }
    for node in &testbed.cluster.nodes[1..] {
        await_reason(node, "RECOVERED").await;
        let response = node.client().put("kept", b"elsewhere").await;
        assert!(response.is_ok_and(|response| response.status != 200));
    }
    testbed.cluster.nodes[0].start().expect("the node should start");
    await_members(&testbed, 0, &["node1"]).await;
    for index in [1, 2] {
        restart_empty(&mut testbed.cluster.nodes[index]);
        add(&testbed, index, &[], index + 1);
    }
    assert_eq!(lines(&testbed, &["get", "kept"]), ["after"]);
    // A restart does not repeat the recovery.
    testbed.cluster.nodes[0].kill9().expect("the node should be killed");
    testbed.cluster.nodes[0].start().expect("the node should start");
    await_members(&testbed, 2, &["node1", "node2", "node3"]).await;
}

/// LEASE-5: revisions that are ahead of the wall clock, as after a restore, increase by only one per write. The
/// survivor must still not reuse any of them.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_survivor_does_not_reuse_the_revisions_of_lost_writes() {
    let mut testbed = healthy(test_cluster_of(server_with_faults(), 3, "")).await;
    let put = |testbed: &TestCluster| {
        lines(testbed, &["put", "k", "v"])[0].rsplit(' ').next().unwrap().parse::<u64>().unwrap()
    };
    put(&testbed);
    testbed.cluster.stop_all(TIMEOUT).unwrap();
    testbed.cluster.nodes.iter().for_each(|node| put_file(node, "clock", "3600000"));
    let mut testbed = healthy(testbed).await;
    put(&testbed);
    testbed.cluster.nodes.iter().for_each(|node| put_file(node, "clock", "0"));
    let ahead = put(&testbed);
    poll_until(async || testbed.cluster.nodes[2].get_json(&format!("/v1/kv?consistency=stale&revision={ahead}")).await)
        .await;
    testbed.cluster.nodes[2].kill9().unwrap();
    // Lose more writes than the number of entries that the survivor will append itself.
    let lost = (0..30).map(|_| put(&testbed)).max().unwrap();
    testbed.cluster.nodes[..2].iter_mut().for_each(|node| node.kill9().unwrap());
    testbed.cluster.nodes.swap(0, 2);
    recover(&mut testbed.cluster.nodes[0]);
    await_members(&testbed, 0, &["node3"]).await;
    assert!(put(&testbed) > lost);
}
