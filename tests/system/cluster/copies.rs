//! Tests nodes that start from a copy of their data directory (MEM-13), and a majority that was rolled back (TL-9).

use crate::support::{
    await_healthy, await_json, await_reason, cli_at, healthy_three, one_node, poll_until, recover, run_ok, run_recover,
    stop,
};
use mareedb_testbed::cluster::Node;
use serde_json::Value;
use std::path::PathBuf;
use std::process::Command;

/// Copies the data directory of a stopped node.
fn copy_data(node: &Node) -> PathBuf {
    let copy = node.data.with_extension("copy");
    assert!(Command::new("cp").arg("-a").args([&node.data, &copy]).status().unwrap().success());
    copy
}

fn restore(node: &Node, copy: PathBuf) {
    std::fs::remove_dir_all(&node.data).unwrap();
    std::fs::rename(copy, &node.data).unwrap();
}

fn move_to_new_disk(node: &mut Node) {
    stop(node);
    restore(node, copy_data(node));
}

/// Runs a command until it succeeds, and returns its output.
async fn eventually(node: &Node, arguments: &[&str]) -> String {
    poll_until(async || match cli_at(node, arguments) {
        (0, text) => Ok(text),
        (_, text) => Err(text),
    })
    .await
}

/// Waits until a node's status has a reason that contains `text`.
async fn await_message(node: &Node, text: &str) -> Value {
    await_json(node, "/v1/cluster", |status| status["reasons"].to_string().contains(text)).await
}

/// Lets node1 and node2 acknowledge a write, stops all nodes, and gives node2 an older copy of its directory.
async fn roll_back_second_node(nodes: &mut [Node]) {
    let [first, second, third] = nodes else { unreachable!() };
    run_ok(first, &["cluster", "transfer-leadership", "--to", "node1"]);
    stop(second);
    let copy = copy_data(second);
    second.start().unwrap();
    await_json(second, "/v1/cluster", |status| status["verdict"] == "healthy").await;
    stop(third);
    eventually(first, &["put", "k", "acknowledged"]).await;
    stop(second);
    stop(first);
    restore(second, copy);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn mem_13_an_older_copy_waits_for_the_node_that_has_the_acknowledged_writes() {
    let mut testbed = healthy_three().await;
    roll_back_second_node(&mut testbed.cluster.nodes).await;
    let [first, second, third] = &mut testbed.cluster.nodes[..] else { unreachable!() };
    let waits = "node2 is a copy, so it does not vote in 2 groups until it has heard from node1";
    second.start().unwrap();
    third.start().unwrap();
    await_message(third, waits).await;
    stop(second);
    second.start().unwrap();
    assert_eq!(await_message(second, waits).await["verdict"], "no_quorum");
    first.start().unwrap();
    assert!(eventually(third, &["get", "k"]).await.contains("acknowledged"));
    await_healthy(&testbed).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn moved_directories_need_no_operator_and_recover_overrides_the_wait() {
    let (mut single, mut three) = (one_node().await, healthy_three().await);
    eventually(&three.cluster.nodes[0], &["partition", "split", "m"]).await;
    for testbed in [&mut single, &mut three] {
        run_ok(&testbed.cluster.nodes[0], &["put", "z", "kept"]);
        testbed.cluster.nodes.iter_mut().for_each(move_to_new_disk);
        testbed.cluster.start_all().unwrap();
        await_healthy(testbed).await;
        eventually(&testbed.cluster.nodes[0], &["put", "a", "new"]).await;
    }
    three.cluster.nodes.iter_mut().for_each(move_to_new_disk);
    let survivor = &mut three.cluster.nodes[0];
    survivor.start().unwrap();
    await_reason(survivor, "DATA_COPIED").await;
    stop(survivor);
    recover(survivor);
    assert!(eventually(survivor, &["get", "z"]).await.contains("kept"));
    await_json(survivor, "/v1/cluster", |status| status["verdict"] == "healthy").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tl_9_the_writes_that_a_rolled_back_majority_has_lost_can_be_recovered() {
    let mut testbed = healthy_three().await;
    roll_back_second_node(&mut testbed.cluster.nodes).await;
    let [first, second, third] = &mut testbed.cluster.nodes[..] else { unreachable!() };
    // Like a block-level snapshot, a directory without this file passes for the original.
    std::fs::remove_file(second.data.join("log/shard-0/origin")).unwrap();
    second.start().unwrap();
    third.start().unwrap();
    eventually(third, &["put", "other", "branch"]).await;
    first.start().unwrap();
    let status = await_message(third, "the replica on node1 has committed entries that the other replicas lack").await;
    assert!(!status["reasons"].to_string().contains("tamperlock rebuild"), "{status}");

    // Follow the steps of the finding.
    [&mut *first, second, third].into_iter().for_each(stop);
    let applied =
        run_recover(first, &["apply", "--cluster", status["cluster_id"].as_str().unwrap(), "--accept-damage"]);
    assert!(applied.status.success(), "{applied:?}");
    first.start().unwrap();
    eventually(first, &["tamperlock", "release", "node1"]).await;
    assert!(eventually(first, &["get", "k"]).await.contains("acknowledged"));
}
