//! Tests that no acknowledged write is lost when daemons and nodes are killed under load.

use crate::support::elections::Evidence;
use crate::support::{TIMEOUT, TestCluster, await_healthy, healthy_three, light_load, put_ok, stop_and_verify};
use mareedb_testbed::cluster::DAEMONS;
use mareedb_testbed::failover::{Failure, Role, fail_daemon, kill_leader_node};
use mareedb_testbed::load::{Load, Plan};

fn load(testbed: &TestCluster, prefix: &str) -> Load {
    Load::start(Plan { rate: 200, ..light_load(&testbed.cluster.nodes, prefix) })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_daemon_of_leader_and_follower_may_be_killed_under_load() {
    let testbed = healthy_three().await;
    let load = load(&testbed, "kill-");
    let mut moved = Vec::new();
    for daemon in DAEMONS {
        for role in [Role::Leader, Role::Follower] {
            let round = fail_daemon(&testbed.cluster, &load, daemon, role, Failure::Crash)
                .await
                .unwrap_or_else(|error| panic!("{error}"));
            assert!(round.restarts >= 1, "{round:?}");
            let evidence = Evidence::collect(&testbed.cluster, &round).await;
            eprintln!("{daemon} of the {role:?}: {evidence:?}");
            if daemon != "gatewayd" && !round.kept_leader() {
                assert!(evidence.explains_elections(), "the term or leader changed: {round:#?}\n{evidence:#?}");
                moved.push(round);
            }
        }
    }
    stop_and_verify(&testbed, load).await;
    // Two changes in four rounds mean that restarts are slow as a rule.
    assert!(moved.len() <= 1, "terms or leaders changed: {moved:#?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_daemon_that_hangs_is_replaced() {
    let testbed = healthy_three().await;
    let load = load(&testbed, "hang-");
    for daemon in DAEMONS {
        fail_daemon(&testbed.cluster, &load, daemon, Role::Leader, Failure::Hang)
            .await
            .unwrap_or_else(|error| panic!("{error}"));
    }
    stop_and_verify(&testbed, load).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn acknowledged_writes_survive_killing_all_nodes_simultaneously() {
    let mut testbed = healthy_three().await;
    let load = load(&testbed, "all-");
    while load.acknowledged() < 300 {
        assert_eq!(load.failed(), 0);
        tokio::task::yield_now().await;
        tokio::time::sleep(std::time::Duration::from_millis(5)).await;
    }
    for node in &mut testbed.cluster.nodes {
        node.kill9().unwrap();
    }
    testbed.cluster.start_all().unwrap();
    await_healthy(&testbed).await;
    stop_and_verify(&testbed, load).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restarted_storaged_serves_reads_without_a_further_write() {
    let testbed = healthy_three().await;
    let leader = testbed.cluster.leader().await.expect("the cluster should have a leader");
    let node = &testbed.cluster.nodes[leader];
    for number in 0..50 {
        put_ok(node, &format!("k{number}"), b"v").await;
    }
    let pid = node.signal_daemon("storaged", nix::sys::signal::Signal::SIGKILL).expect("the process should be running");
    // LIN-1
    let read = node.client().get("/v1/kv/k49").await.unwrap();
    assert_eq!(read.status, 200, "{read:?}");
    assert_eq!(&read.body[..], b"v");
    node.await_restart("storaged", pid, TIMEOUT).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_leaders_whole_node_may_be_killed_under_load() {
    let mut testbed = healthy_three().await;
    let load = load(&testbed, "node-");
    for _ in 0..2 {
        let round = kill_leader_node(&mut testbed.cluster, &load).await.unwrap_or_else(|error| panic!("{error}"));
        // RAFT-1: a new leader has a new term.
        assert!(round.term.1 > round.term.0 || round.leader.1 == "none", "{round:?}");
    }
    stop_and_verify(&testbed, load).await;
}
