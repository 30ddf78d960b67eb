//! Tests membership changes and recoveries that involve drained, removed, quarantined or outdated nodes.

use super::members::{await_members, form_cluster, restart_empty, with_spares};
use crate::support::{
    await_json, await_reason, healthy_three, one_node, poll_until, recover, run, run_ok, run_recover, stop,
};
use mareedb_testbed::cluster::{Node, Placement};
use nix::sys::signal::Signal;
use std::process::Command;

/// Runs `recover`, and returns whether it succeeded and its combined output.
fn try_recover(node: &Node, arguments: &[&str]) -> (bool, String) {
    let output = run_recover(node, arguments);
    (output.status.success(), String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rec_4_recovery_is_rejected_with_an_unresponsive_member_or_on_a_removed_node() {
    let mut testbed = healthy_three().await;
    let [first, second, third] = &mut testbed.cluster.nodes[..] else { unreachable!() };
    let id = first.get_json("/v1/cluster").await.unwrap()["cluster_id"].as_str().unwrap().to_owned();
    run_ok(first, &["cluster", "drain", "node2"]);
    assert!(run(first, &["cluster", "remove-node", "node3"], 1).contains("node2 is drained"));
    run_ok(first, &["cluster", "undrain", "node2"]);
    run_ok(first, &["cluster", "remove-node", "node3"]);
    await_reason(third, "REMOVED").await;
    assert!(run(third, &["cluster", "status"], 11).starts_with("Cluster: UNKNOWN"));
    stop(third);
    let (succeeds, text) = try_recover(third, &["plan"]);
    assert!(!succeeds && text.contains("was removed"), "{text}");

    stop(first);
    // The second node's ports still accept connections, but the node does not respond.
    second.signal(Signal::SIGSTOP);
    second.suspend_daemon("gatewayd").unwrap();
    let (succeeds, text) = try_recover(first, &["apply", "--cluster", &id]);
    assert!(!succeeds && text.contains("--assume-lost") && text.contains(&second.rest().to_string()), "{text}");
    assert!(try_recover(first, &["apply", "--cluster", &id, "--assume-lost"]).0);
}

/// REC-1
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lost_members_learn_of_the_recovery_even_if_the_survivor_was_replaced() {
    let mut testbed = with_spares(4);
    form_cluster(&mut testbed).await;
    let [first, second, third, fourth] = &mut testbed.cluster.nodes[..] else { unreachable!() };
    [&mut *first, &mut *second, &mut *third].into_iter().for_each(|node| node.kill9().unwrap());
    recover(first);
    await_json(first, "/v1/cluster", |status| status["verdict"] == "healthy").await;
    fourth.start().unwrap();
    run_ok(first, &["cluster", "add-node", &fourth.peer_addr(), "--replace", "node1"]);
    await_reason(first, "REMOVED").await;
    restart_empty(first);
    // FORM-7
    assert!(crate::support::run(fourth, &["cluster", "add-node", &first.peer_addr()], 1).contains("to cluster.peers"));
    stop(first);
    first.set_peers(&[second.host, third.host, fourth.host]).unwrap();
    first.start().unwrap();
    await_members(&testbed, 0, &["node4", "node1"]).await;
    testbed.cluster.start_all().unwrap();
    for lost in &testbed.cluster.nodes[1..3] {
        await_reason(lost, "RECOVERED").await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn mem_9_a_member_on_an_older_copy_of_its_directory_catches_up() {
    let mut testbed = healthy_three().await;
    let [first, second, third] = &mut testbed.cluster.nodes[..] else { unreachable!() };
    run_ok(first, &["cluster", "transfer-leadership", "--to", "node1"]);
    stop(third);
    let old = third.data.with_extension("old");
    assert!(Command::new("cp").arg("-a").args([&third.data, &old]).status().unwrap().success());
    third.start().unwrap();
    run_ok(first, &["put", "k", "acknowledged"]);
    let has_key = async |node: &Node| {
        poll_until(async || match node.client().get("/v1/kv/k?consistency=stale").await {
            Ok(response) if response.status == 200 => Ok(()),
            other => Err(format!("{other:?}")),
        })
        .await;
    };
    has_key(third).await;
    stop(third);
    std::fs::remove_dir_all(&third.data).unwrap();
    std::fs::rename(&old, &third.data).unwrap();
    third.start().unwrap();
    has_key(third).await;
    assert!(first.log_tail().contains("older copy of its directory"), "{}", first.log_tail());
    stop(second);
    run_ok(first, &["put", "k", "with the third node"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn single_node_clusters_can_swap_their_addresses() {
    let mut testbeds = [one_node().await, one_node().await];
    let [one, other] = testbeds.each_mut().map(|testbed| &mut testbed.cluster.nodes[0]);
    let placements = [Placement::on(other.host), Placement::on(one.host)];
    [&mut *one, &mut *other].into_iter().for_each(stop);
    for (node, placement) in [&mut *one, &mut *other].into_iter().zip(&placements) {
        node.move_to(placement).unwrap();
        node.start().unwrap();
    }
    // Each node dials its former address to check whether a clone of itself is running there.
    for node in [&*one, &*other] {
        poll_until(async || {
            node.log_tail().contains("rejected a peer connection").then_some(()).ok_or(node.log_tail())
        })
        .await;
    }
    for node in [one, other] {
        await_json(node, "/v1/cluster", |status| status["verdict"] == "healthy").await;
        run_ok(node, &["put", "k", "v"]);
        run_ok(node, &["cluster", "status"]);
    }
}
