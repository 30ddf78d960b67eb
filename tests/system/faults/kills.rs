//! Tests that no acknowledged write is lost when daemons and nodes are killed under load.

use crate::support::{Bed, PATIENCE, healthy_three, settle};
use mareedb_testbed::cluster::DAEMONS;
use mareedb_testbed::failover::{Failure, Role, fail_daemon, kill_leader_node};
use mareedb_testbed::load::{Load, Plan};

fn load(bed: &Bed, prefix: &str) -> Load {
    Load::start(Plan {
        targets: bed.cluster.nodes.iter().map(|node| node.rest()).collect(),
        clients: 6,
        rate: 200,
        value_bytes: 100,
        prefix: prefix.into(),
    })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_daemon_of_leader_and_follower_may_be_killed_under_load() {
    let bed = healthy_three().await;
    let load = load(&bed, "kill-");
    let mut moved = Vec::new();
    for daemon in DAEMONS {
        for role in [Role::Leader, Role::Follower] {
            let round = fail_daemon(&bed.cluster, &load, daemon, role, Failure::Crash)
                .await
                .unwrap_or_else(|why| panic!("{why}"));
            assert!(round.restarts >= 1, "{round:?}");
            if daemon != "gatewayd" && !round.kept_leader() {
                moved.push(round);
            }
        }
    }
    settle(&bed, load).await;
    // On a busy machine, a follower may occasionally time out before the daemon restarts. Two changes in four rounds
    // mean that the leader fails to resume.
    assert!(moved.len() <= 1, "terms or leaders changed: {moved:#?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_daemon_that_hangs_is_replaced() {
    let bed = healthy_three().await;
    let load = load(&bed, "hang-");
    for daemon in DAEMONS {
        fail_daemon(&bed.cluster, &load, daemon, Role::Leader, Failure::Hang)
            .await
            .unwrap_or_else(|why| panic!("{why}"));
    }
    settle(&bed, load).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_nodes_killed_at_once_come_back_with_every_acknowledged_write() {
    let mut bed = healthy_three().await;
    let load = load(&bed, "all-");
    while load.acknowledged() < 300 {
        assert_eq!(load.failed(), 0);
        tokio::task::yield_now().await;
        tokio::time::sleep(std::time::Duration::from_millis(5)).await;
    }
    for node in &mut bed.cluster.nodes {
        node.kill9().unwrap();
    }
    bed.cluster.start_all().unwrap();
    crate::support::await_healthy(&bed).await;
    settle(&bed, load).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restarted_storaged_serves_reads_without_a_further_write() {
    let bed = healthy_three().await;
    let leader = bed.cluster.leader().await.expect("the cluster should have a leader");
    let node = &bed.cluster.nodes[leader];
    for number in 0..50 {
        let written = node.client().put(&format!("k{number}"), b"v").await.unwrap();
        assert_eq!(written.status, 200, "{written:?}");
    }
    let pid = node.signal_daemon("storaged", nix::sys::signal::Signal::SIGKILL).expect("the process should be running");
    // LIN-1
    let read = node.client().get("/v1/kv/k49").await.unwrap();
    assert_eq!(read.status, 200, "{read:?}");
    assert_eq!(&read.body[..], b"v");
    node.await_restart("storaged", pid, PATIENCE).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_leaders_whole_node_may_be_killed_under_load() {
    let mut bed = healthy_three().await;
    let load = load(&bed, "node-");
    for _ in 0..2 {
        let round = kill_leader_node(&mut bed.cluster, &load).await.unwrap_or_else(|why| panic!("{why}"));
        // RAFT-1: a new leader has a new term.
        assert!(round.term.1 > round.term.0 || round.leader.1 == "none", "{round:?}");
    }
    settle(&bed, load).await;
}
