//! Upgrades a running cluster below format level 5 one node at a time, as an operator who missed the notes would.

use super::assert_waits;
use crate::support::releases::{released_server, this_server};
use crate::support::{TIMEOUT, TestCluster, await_healthy, await_json, await_reason, healthy, plain_test_cluster_of};
use crate::support::{cli, kill_and_await_daemons, put_ok, run, run_ok, stop};
use crate::upgrade::data;
use mareedb_testbed::cluster::Node;
use mareedb_testbed::release::Release;
use mareedb_testbed::tls::Protection;
use std::path::Path;

fn restart(node: &mut Node, server: &Path) {
    if node.is_running() {
        stop(node);
    }
    node.set_executable(server.to_owned());
    node.start().unwrap();
}

async fn restart_all(testbed: &mut TestCluster, server: &Path) {
    testbed.cluster.nodes.iter_mut().for_each(|node| restart(node, server));
    await_healthy(testbed).await;
}

/// MIG-1, MIG-2. The cluster is created by one release, and runs another one without being finalized.
async fn waits_and_then_migrates(created_by: &str, runs: &str, protection: Protection) {
    let (Some(first), Some(old)) = (released_server(created_by), released_server(runs)) else { return };
    let (release, new): (Release, _) = (created_by.parse().unwrap(), this_server());
    let mut testbed = healthy(plain_test_cluster_of(first.clone(), 3, "").protected_by(protection)).await;
    let content = data::fill(&testbed, release, false).await;
    restart_all(&mut testbed, &old).await;

    let nodes = &mut testbed.cluster.nodes;
    restart(&mut nodes[0], &new);
    assert_waits(&nodes[0], &format!("Upgrade or stop node2 ({runs}), node3 ({runs})")).await;
    await_json(&nodes[1], "/v1/cluster", |status| status["members_online"] == 2).await;
    restart(&mut nodes[1], &new);
    for node in &nodes[..2] {
        assert_waits(node, &format!("Upgrade or stop node3 ({runs})")).await;
    }
    for command in [&["cluster", "status"][..], &["cluster", "wait", "--limit", "1s"]] {
        assert!(run(&nodes[0], command, 11).contains("Upgrade or stop node3"));
    }
    // A member that is briefly away still counts.
    kill_and_await_daemons(&mut nodes[2]);
    await_json(&nodes[0], "/v1/cluster", |it| it["reasons"].to_string().contains("a response from node3")).await;
    nodes[2].start().unwrap();
    assert_waits(&nodes[0], &format!("Upgrade or stop node3 ({runs})")).await;

    // Nothing has changed, so even the first release opens the data.
    testbed.cluster.stop_all(TIMEOUT).unwrap();
    restart_all(&mut testbed, &first).await;
    data::assert_content(&testbed, &content).await;

    testbed.cluster.stop_all(TIMEOUT).unwrap();
    let nodes = &mut testbed.cluster.nodes;
    nodes[..2].iter_mut().for_each(|node| restart(node, &new));
    await_json(&nodes[0], "/v1/kv?limit=1", |_| true).await;
    run_ok(&nodes[0], &["put", "expiring", "v", "--ttl", "1h"]);
    run_ok(&nodes[0], &["del", "expiring"]);

    // The node that missed the migration returns with its release, receives nothing, and therefore keeps running.
    restart(&mut nodes[2], &first);
    await_reason(&nodes[0], "RELEASE_TOO_OLD").await;
    put_ok(&nodes[1], "later", b"v").await;
    run_ok(&nodes[1], &["del", "later"]);
    stop(&mut nodes[2]);
    restart(&mut nodes[2], &new);
    await_healthy(&testbed).await;
    data::assert_content(&testbed, &content).await;

    let node = &mut testbed.cluster.nodes[2];
    restart(node, &first);
    // Release 0.1.0 has no exit code for newer data.
    let code = if release.is_first() { 82 } else { 84 };
    assert_eq!(node.await_exit(TIMEOUT).unwrap(), Some(code), "{}", node.log_tail());
    restart(node, &new);
    await_healthy(&testbed).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_wait_beside_release_0_1() {
    waits_and_then_migrates("0.1.0", "0.1.0", Protection::Open).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_with_tls_and_users_wait_beside_release_0_2() {
    waits_and_then_migrates("0.2.0", "0.2.0", Protection::Users).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_wait_beside_release_0_4_if_its_upgrade_was_not_finalized() {
    waits_and_then_migrates("0.3.0", "0.4.0", Protection::Open).await;
}

/// MIG-1: as a member, the new node would migrate the cluster.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_node_joins_a_cluster_only_after_it_is_finalized() {
    let (Some(first), Some(old)) = (released_server("0.3.0"), released_server("0.4.0")) else { return };
    let mut testbed = plain_test_cluster_of(first.clone(), 4, "");
    let hosts: Vec<_> = testbed.cluster.nodes[..3].iter().map(|node| node.host).collect();
    testbed.cluster.nodes.iter().for_each(|node| node.set_peers(&hosts).unwrap());
    let mut fourth = testbed.cluster.nodes.pop().unwrap();
    let mut testbed = healthy(testbed).await;
    await_json(&testbed.cluster.nodes[0], "/v1/tamperlock", |status| status["state"] == "on").await;
    restart_all(&mut testbed, &old).await;
    restart(&mut fourth, &this_server());
    let (node, addr) = (&testbed.cluster.nodes[0], fourth.peer_addr());
    let (endpoint, first_addr) = (node.grpc(), addr.clone());
    let first_attempt = std::thread::spawn(move || cli(&endpoint, &["cluster", "add-node", &first_addr]));
    await_reason(&fourth, "RELEASE_TOO_OLD").await;
    run_ok(node, &["cluster", "add-node", "--cancel", "node4"]);
    assert!(!first_attempt.join().unwrap().status.success());
    run_ok(node, &["cluster", "finalize", "--stay-open"]);
    stop(&mut fourth);
    std::fs::remove_dir_all(&fourth.data).unwrap();
    fourth.start().unwrap();
    await_reason(&fourth, "WAITING_FOR_ADD_NODE").await;
    run_ok(node, &["cluster", "add-node", &addr]);
    testbed.cluster.nodes.push(fourth);
    await_healthy(&testbed).await;
}

/// MIG-1: the state that the first node has flushed lists no other member.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_killed_node_waits_for_the_members_that_only_its_log_lists() {
    let Some(old) = released_server("0.3.0") else { return };
    let mut testbed = plain_test_cluster_of(old.clone(), 2, "");
    let nodes = &mut testbed.cluster.nodes;
    nodes[0].set_peers(&[]).unwrap();
    nodes[0].start().unwrap();
    await_json(&nodes[0], "/v1/tamperlock", |status| status["state"] == "on").await;
    restart(&mut nodes[0], &old);
    nodes[1].start().unwrap();
    await_reason(&nodes[1], "WAITING_FOR_ADD_NODE").await;
    run_ok(&nodes[0], &["cluster", "add-node", &nodes[1].peer_addr()]);
    nodes.iter_mut().for_each(kill_and_await_daemons);
    restart(&mut nodes[0], &this_server());
    assert_waits(&nodes[0], "node2").await;
}
