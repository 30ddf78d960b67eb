//! Tests membership changes under load, using the commands and output of docs/members.md, and recovery from the loss of
//! a majority.

use crate::support::{Bed, await_reason, bed, cli, recover, run_recover};
use mareedb_testbed::cluster::{GRPC_PORT, Node, Placement};
use mareedb_testbed::load::{Load, Plan, check};
use std::fs;

/// The number of nodes that form the cluster.
const FOUNDERS: usize = 3;

/// Prepares `count` nodes whose peer lists contain only the initial members.
pub fn with_spares(count: u8) -> Bed {
    let bed = bed(count, "");
    let nodes = &bed.cluster.nodes;
    let founders: Vec<_> = nodes[..FOUNDERS].iter().map(|node| node.host).collect();
    for node in nodes {
        node.set_peers(&founders).expect("the configuration file should be accessible");
    }
    bed
}

/// Starts the initial members and waits until they have formed a healthy cluster.
pub async fn found(bed: &mut Bed) {
    for node in &mut bed.cluster.nodes[..FOUNDERS] {
        node.start().expect("the node should start");
    }
    await_members(bed, 0, &["node1", "node2", "node3"]).await;
    bed.close();
}

pub async fn await_members(bed: &Bed, asked: usize, names: &[&str]) {
    crate::support::shown(&bed.cluster.nodes[asked], "/v1/cluster", |status| {
        let members = status["members"].as_array().into_iter().flatten();
        status["verdict"] == "healthy" && members.filter_map(|member| member["name"].as_str()).eq(names.iter().copied())
    })
    .await;
}

/// Waits until a node reports that it was removed, then asserts that it is not ready and rejects even stale reads.
async fn await_out(node: &Node) {
    await_reason(node, "REMOVED").await;
    for path in ["/v1/kv?consistency=stale", "/readyz"] {
        let answer = node.get_json(path).await;
        assert!(answer.is_err(), "{path}: {answer:?}");
    }
}

/// Runs a command that must succeed against the first node, and returns its output lines.
fn lines(bed: &Bed, arguments: &[&str]) -> Vec<String> {
    let output = cli(&bed.cluster.nodes[0].grpc(), arguments);
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    assert!(output.status.success(), "{arguments:?}: {}{}", text(&output.stdout), text(&output.stderr));
    text(&output.stdout).lines().map(str::to_owned).collect()
}

/// Runs a command against the first node, and asserts that it fails with an error that contains `expected`.
fn refused(bed: &Bed, arguments: &[&str], why: &str) {
    let output = cli(&bed.cluster.nodes[0].grpc(), arguments);
    let text = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(1), "{arguments:?}: {text}");
    assert!(text.contains(why), "{arguments:?}: {text}");
}

/// Adds a running node to the cluster, and checks that the output matches docs/members.md.
fn add(bed: &Bed, at: usize, more: &[&str], members: usize) {
    let node = &bed.cluster.nodes[at];
    let (host, addr) = (node.host, format!("{}:{GRPC_PORT}", node.host));
    let arguments = [&["cluster", "add-node", &addr], more].concat();
    let screen = lines(bed, &arguments);
    assert_eq!(screen[0], format!("Node {host} joining cluster..."));
    let size = screen[1].strip_prefix("Syncing data (");
    assert!(size.is_some_and(|size| size.ends_with("B)...")), "{screen:?}");
    let joined = format!("Node {} ({host}) joined. Cluster: {members} nodes.", node.name);
    assert_eq!(screen[2], joined);
}

pub fn restart_empty(node: &mut Node) {
    node.kill9().expect("the node should be killed");
    fs::remove_dir_all(&node.data).expect("the data directory should exist");
    node.start().expect("the node should start");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_come_and_go_under_load() {
    let mut bed = with_spares(5);
    found(&mut bed).await;
    let stays = [0, 1].map(|at: usize| bed.cluster.nodes[at].rest());
    let load = Load::start(Plan {
        targets: stays.to_vec(),
        clients: 8,
        rate: 400,
        value_bytes: 500,
        prefix: "members-".into(),
    });
    bed.cluster.nodes[3].start().expect("the node should start");
    add(&bed, 3, &[], 4);
    bed.cluster.nodes[4].start().expect("the node should start");
    add(&bed, 4, &[], 5);
    let names = ["node1", "node2", "node3", "node4", "node5"];
    await_members(&bed, 4, &names).await;
    let screen = lines(&bed, &["cluster", "remove-node", "node3"]);
    let removed = ["Draining node3... reassigning partitions...", "node3 removed. Cluster: 4 nodes."];
    assert_eq!(screen, removed);
    await_out(&bed.cluster.nodes[2]).await;
    // A client that lists the removed node alongside a member still gets the cluster's status.
    let endpoints = [2, 0].map(|at: usize| bed.cluster.nodes[at].grpc()).join(",");
    let status = cli(&endpoints, &["cluster", "status"]).stdout;
    let status = String::from_utf8_lossy(&status);
    assert!(status.contains("node4"), "{status}");
    let addr = bed.cluster.nodes[2].peer_addr();
    refused(&bed, &["cluster", "add-node", &addr], "was removed from");
    // A drained node transfers its leadership and remains a member.
    lines(&bed, &["cluster", "drain", "node1"]);
    let to_node1 = ["cluster", "transfer-leadership", "--to", "node1"];
    refused(&bed, &to_node1, "cluster undrain node1");
    lines(&bed, &["cluster", "undrain", "node1"]);
    // One node loses its disk, and another fails permanently.
    restart_empty(&mut bed.cluster.nodes[4]);
    add(&bed, 4, &["--replace", "node5"], 4);
    bed.cluster.nodes[3].kill9().expect("the node should be killed");
    // Until the node is reported as down, it can be removed without `--force`.
    await_reason(&bed.cluster.nodes[0], "MEMBER_DOWN").await;
    refused(&bed, &["cluster", "remove-node", "node4"], "--force");
    refused(&bed, &["cluster", "drain", "node4"], "is not reachable");
    let screen = lines(&bed, &["cluster", "remove-node", "node4", "--force"]);
    assert_eq!(screen[0], "node4 forcefully removed from cluster membership.");
    assert!(screen[1].starts_with("Warning: Forcing removal"), "{screen:?}");
    // The node was down during its removal, and learns of it when it restarts.
    bed.cluster.nodes[3].start().expect("the node should start");
    await_out(&bed.cluster.nodes[3]).await;
    // A removed machine rejoins as a new node.
    restart_empty(&mut bed.cluster.nodes[2]);
    add(&bed, 2, &[], 4);
    await_members(&bed, 2, &["node1", "node2", "node5", "node3"]).await;
    let plan = load.plan().clone();
    let summary = load.stop().await;
    assert_eq!(summary.failures, Vec::<String>::new(), "failed requests");
    for at in [0, 1, 2, 4] {
        let node = &bed.cluster.nodes[at];
        let verdict = check(&plan, &summary, node.rest()).await.expect("the keys should be readable");
        assert_eq!(verdict.lost, Vec::<String>::new(), "writes lost on {}", node.name);
        assert_eq!(verdict.twice, Vec::<String>::new(), "writes applied twice on {}", node.name);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_only_node_moves_to_another_machine() {
    let mut bed = crate::support::healthy(with_spares(3)).await;
    lines(&bed, &["put", "kept", "1"]);
    for name in ["node3", "node2"] {
        lines(&bed, &["cluster", "remove-node", name]);
    }
    restart_empty(&mut bed.cluster.nodes[1]);
    let new = bed.cluster.nodes[1].peer_addr();
    // The node that receives the command leaves the cluster while the command runs.
    let screen = lines(&bed, &["cluster", "add-node", &new, "--replace", "node1"]);
    assert!(screen[2].ends_with("joined. Cluster: 1 node."), "{screen:?}");
    await_reason(&bed.cluster.nodes[0], "REMOVED").await;
    let kept = cli(&bed.cluster.nodes[1].grpc(), &["get", "kept"]);
    assert_eq!(String::from_utf8_lossy(&kept.stdout).trim(), "1");
}

/// Neither `drain` nor `recover` lets an operator stop or abandon nodes that a working cluster needs.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_that_works_is_neither_drained_away_nor_recovered() {
    let mut bed = crate::support::healthy(with_spares(3)).await;
    let drained: Vec<bool> = std::thread::scope(|scope| {
        let drain = |node: &Node| {
            let (name, addr) = (node.name.clone(), node.grpc());
            scope.spawn(move || cli(&addr, &["cluster", "drain", &name]).status.success())
        };
        let all: Vec<_> = bed.cluster.nodes.iter().map(drain).collect();
        all.into_iter().map(|one| one.join().unwrap()).collect()
    });
    let count = drained.iter().filter(|is_drained| **is_drained).count();
    assert!(count <= 1, "more than one node was drained: {drained:?}");
    for node in &bed.cluster.nodes {
        lines(&bed, &["cluster", "undrain", &node.name]);
    }
    let status = cli(&bed.cluster.nodes[0].grpc(), &["cluster", "status", "-o", "json"]);
    let status: serde_json::Value = serde_json::from_slice(&status.stdout).expect("the output should be JSON");
    let id = status["cluster_id"].as_str().expect("the cluster id should be present");
    bed.cluster.nodes[2].kill9().expect("the node should be killed");
    for arguments in [&["plan"][..], &["apply", "--cluster", id]] {
        let output = run_recover(&bed.cluster.nodes[2], arguments);
        let text = String::from_utf8_lossy(&output.stderr);
        assert!(text.contains("are still serving this cluster"), "{output:?}");
    }
    bed.cluster.nodes[2].start().expect("the node should start");
    await_members(&bed, 2, &["node1", "node2", "node3"]).await;
}

/// MEM-1: an unreachable member knows neither the current leader nor the latest writes.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_that_the_others_do_not_find_serves_nothing() {
    let mut bed = with_spares(4);
    found(&mut bed).await;
    let place = bed.cluster.nodes[3].host;
    let moved = &mut bed.cluster.nodes[2];
    moved.kill9().expect("the node should be killed");
    moved.move_to(&Placement::on(place)).expect("the configuration file should be accessible");
    moved.start().expect("the node should start");
    let moved = &bed.cluster.nodes[2];
    await_reason(moved, "MEMBER_MOVED").await;
    let status = moved.get_json("/v1/cluster").await.expect("the node should return its status");
    assert_ne!(status["verdict"], "healthy", "{status}");
    for path in ["/v1/kv?consistency=stale", "/readyz"] {
        let answer = moved.get_json(path).await;
        assert!(answer.is_err(), "{path}: {answer:?}");
    }
    let drain = ["cluster", "drain", "node2", "--dry-run"];
    assert!(!cli(&moved.grpc(), &drain).status.success());
    // Configure the other nodes with the new address.
    let hosts: Vec<_> = bed.cluster.nodes[..3].iter().map(|node| node.host).collect();
    for at in 0..2 {
        bed.cluster.nodes[at].set_peers(&hosts).expect("the configuration file should be accessible");
        bed.cluster.nodes[at].kill9().expect("the node should be killed");
        bed.cluster.nodes[at].start().expect("the node should start");
    }
    await_members(&bed, 2, &["node1", "node2", "node3"]).await;
}

/// REC-2: recovery makes the learner a voter, and the cluster can grow again.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_goes_on_from_a_node_that_never_voted() {
    let mut bed = with_spares(5);
    found(&mut bed).await;
    bed.cluster.nodes[3].start().expect("the node should start");
    add(&bed, 3, &["--reads-only"], 4);
    bed.cluster.nodes[4].start().expect("the node should start");
    add(&bed, 4, &[], 5);
    lines(&bed, &["put", "kept", "1"]);
    await_members(&bed, 3, &["node1", "node2", "node3", "node4", "node5"]).await;
    for node in &mut bed.cluster.nodes {
        node.kill9().expect("the node should be killed");
    }
    recover(&mut bed.cluster.nodes[3]);
    await_members(&bed, 3, &["node4"]).await;
    // This module's helpers send their commands to the first node.
    bed.cluster.nodes.swap(0, 3);
    assert_eq!(lines(&bed, &["get", "kept"]), ["1"]);
    for (at, members) in [(1, 2), (2, 3)] {
        restart_empty(&mut bed.cluster.nodes[at]);
        add(&bed, at, &[], members);
    }
    await_members(&bed, 2, &["node4", "node2", "node3"]).await;
    lines(&bed, &["put", "kept", "2"]);
}

/// REC-1, REC-2
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_goes_on_without_its_majority() {
    let mut bed = crate::support::healthy(with_spares(3)).await;
    lines(&bed, &["put", "kept", "before"]);
    for node in &mut bed.cluster.nodes {
        node.kill9().expect("the node should be killed");
    }
    recover(&mut bed.cluster.nodes[0]);
    await_members(&bed, 0, &["node1"]).await;
    assert_eq!(lines(&bed, &["get", "kept"]), ["before"]);
    // REC-1: the lost members now belong to a different cluster, and are notified of the recovery.
    for at in [1, 2] {
        bed.cluster.nodes[at].start().expect("the node should start");
    }
    lines(&bed, &["put", "kept", "after"]);
    for node in &bed.cluster.nodes[1..] {
        await_reason(node, "RECOVERED").await;
        // The lost members are a majority of the old cluster, but must not acknowledge writes.
        let written = node.client().put("kept", b"elsewhere").await;
        assert!(written.is_ok_and(|written| written.status != 200));
    }
    // The lost members still reject writes after a restart, when the survivor is down and cannot notify them again.
    for node in &mut bed.cluster.nodes {
        node.kill9().expect("the node should be killed");
    }
    for node in &mut bed.cluster.nodes[1..] {
        node.start().expect("the node should start");
    }
    for node in &bed.cluster.nodes[1..] {
        await_reason(node, "RECOVERED").await;
        let written = node.client().put("kept", b"elsewhere").await;
        assert!(written.is_ok_and(|written| written.status != 200));
    }
    bed.cluster.nodes[0].start().expect("the node should start");
    await_members(&bed, 0, &["node1"]).await;
    for at in [1, 2] {
        restart_empty(&mut bed.cluster.nodes[at]);
        add(&bed, at, &[], at + 1);
    }
    assert_eq!(lines(&bed, &["get", "kept"]), ["after"]);
    // A restart does not repeat the recovery.
    bed.cluster.nodes[0].kill9().expect("the node should be killed");
    bed.cluster.nodes[0].start().expect("the node should start");
    await_members(&bed, 2, &["node1", "node2", "node3"]).await;
}

/// LEASE-5: revisions that are ahead of the wall clock, as after a restore, increase by only one per write. The
/// survivor must still not reuse any of them.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_survivor_gives_out_no_revision_of_the_lost_writes() {
    let mut bed = crate::support::healthy(crate::support::bed_of(crate::support::server_with_faults(), 3, "")).await;
    let put = |bed: &Bed| lines(bed, &["put", "k", "v"])[0].rsplit(' ').next().unwrap().parse::<u64>().unwrap();
    put(&bed);
    bed.cluster.stop_all(crate::support::PATIENCE).unwrap();
    bed.cluster.nodes.iter().for_each(|node| crate::support::put_file(node, "clock", "3600000"));
    let mut bed = crate::support::healthy(bed).await;
    put(&bed);
    bed.cluster.nodes.iter().for_each(|node| crate::support::put_file(node, "clock", "0"));
    let ahead = put(&bed);
    crate::support::until(async || {
        bed.cluster.nodes[2].get_json(&format!("/v1/kv?consistency=stale&revision={ahead}")).await
    })
    .await;
    bed.cluster.nodes[2].kill9().unwrap();
    // Lose more writes than the number of entries that the survivor will append itself.
    let lost = (0..30).map(|_| put(&bed)).max().unwrap();
    bed.cluster.nodes[..2].iter_mut().for_each(|node| node.kill9().unwrap());
    bed.cluster.nodes.swap(0, 2);
    recover(&mut bed.cluster.nodes[0]);
    await_members(&bed, 0, &["node3"]).await;
    assert!(put(&bed) > lost);
}
