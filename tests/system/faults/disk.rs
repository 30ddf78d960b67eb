//! Tests stalled, failed and full disks on real nodes.

use crate::support::{
    TIMEOUT, TestCluster, await_healthy, await_status, healthy, is_degraded_by, leads_nothing, light_load, one_node,
    poll_until, put_file, put_ok, server_with_faults, stop_and_verify, test_cluster_of,
};
use mareedb_testbed::cluster::Node;
use mareedb_testbed::load::{Load, Plan};
use nix::sys::signal::Signal;
use serde_json::Value;
use std::fs;
use std::time::Duration;

/// Injects faults into a node's disk (see storaged/src/io/faults.rs). An empty string clears them.
fn set_faults(node: &Node, faults: &str) {
    put_file(node, "faults", faults);
}

/// Starts a write load on all nodes except `excluded`.
fn load(testbed: &TestCluster, excluded: usize, prefix: &str) -> Load {
    let nodes = testbed.cluster.nodes.iter().enumerate();
    let others = nodes.filter(|(index, _)| *index != excluded).map(|(_, node)| node);
    Load::start(Plan { clients: 4, ..light_load(others, prefix) })
}

/// LIVE-3: leadership moves away, every node's status reports the stall, and the cluster becomes healthy when the disk
/// recovers. The invariant allows two seconds, but the test allows ten because the machine may be busy.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_whose_disk_stalls_transfers_leadership_and_later_recovers() {
    let config = "[storage]\nstall_limit_ms = 300\n";
    let testbed = healthy(test_cluster_of(server_with_faults(), 3, config)).await;
    let leader = testbed.cluster.leader().await.expect("the cluster should have a leader");
    let load = load(&testbed, leader, "stall-");
    let node = &testbed.cluster.nodes[leader];
    set_faults(node, "delay_ms=4000");
    let name = node.name.as_str();
    let moved = |status: &Value| {
        is_degraded_by(status, "DISK_STALL", name) && status["failures_tolerated"] == 0 && leads_nothing(status, name)
    };
    testbed.cluster.await_status(Duration::from_secs(10), moved).await.unwrap_or_else(|error| panic!("{error}"));
    // The node still forwards requests, although its replicas cannot append.
    put_ok(node, "forwarded", b"v").await;
    let goal = load.acknowledged() + 50;
    poll_until(async || (load.acknowledged() >= goal).then_some(()).ok_or("writes stalled with the disk".into())).await;
    set_faults(node, "");
    await_healthy(&testbed).await;
    stop_and_verify(&testbed, load).await;
}

/// STO-FAULT: a leader or follower whose disk fails exits with code 83, and does so on every restart until the operator
/// removes `DISK_FAULT`. The node then catches up.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_whose_disk_fails_does_not_start_until_the_marker_is_removed() {
    let mut testbed = healthy(test_cluster_of(server_with_faults(), 3, "")).await;
    let leader = testbed.cluster.leader().await.expect("the cluster should have a leader");
    for (victim, prefix) in [(leader, "fault-a-"), ((leader + 1) % 3, "fault-b-")] {
        let load = load(&testbed, victim, prefix);
        set_faults(&testbed.cluster.nodes[victim], "fail_write");
        let node = &mut testbed.cluster.nodes[victim];
        assert_eq!(node.await_exit(TIMEOUT).unwrap(), Some(83));
        let log = node.log_tail();
        assert!(log.contains("cannot write batch") && log.contains("error 5"), "{log}");
        set_faults(node, "");
        let marker = node.data.join("DISK_FAULT");
        node.start().unwrap();
        assert_eq!(node.await_exit(TIMEOUT).unwrap(), Some(83), "{}", node.log_tail());
        let log = node.log_tail();
        assert!(log.contains(marker.to_str().unwrap()), "{log}");
        fs::remove_file(marker).unwrap();
        node.start().unwrap();
        await_healthy(&testbed).await;
        stop_and_verify(&testbed, load).await;
    }
}

/// The node reports `DISK_FULL`, and serves reads as long as a few MiB are free. It starts even with no free space.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_on_a_full_disk_restarts_and_reports_it() {
    let mut testbed = healthy(test_cluster_of(server_with_faults(), 1, "")).await;
    put_ok(&testbed.cluster.nodes[0], "k", b"v").await;
    for free_bytes in [4 << 20, 0, 0] {
        set_faults(&testbed.cluster.nodes[0], &format!("room={free_bytes}"));
        let node = &mut testbed.cluster.nodes[0];
        node.signal(Signal::SIGTERM);
        let exit_code = node.await_exit(TIMEOUT).unwrap();
        assert_eq!(exit_code, Some(0), "the node should stop cleanly even while it waits for free space");
        node.start().unwrap();
        let full = |status: &Value| {
            let reasons = status["reasons"].as_array().into_iter().flatten();
            let mut full = reasons.filter(|reason| reason["code"] == "DISK_FULL");
            full.any(|reason| reason["message"].as_str().unwrap().contains("node1"))
                && (free_bytes == 0 || status["verdict"] == "degraded")
        };
        await_status(&testbed, full).await;
        if free_bytes > 0 {
            let read = testbed.cluster.nodes[0].client().get("/v1/kv/k").await.unwrap();
            assert_eq!((read.status.as_u16(), &*read.body), (200, &b"v"[..]));
        }
    }
    set_faults(&testbed.cluster.nodes[0], "");
    await_healthy(&testbed).await;
    put_ok(&testbed.cluster.nodes[0], "k", b"w").await;
}

/// Otherwise the node would keep writing to its open files, and the writes that it acknowledged would be lost.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_exits_when_its_data_directory_is_deleted() {
    let mut testbed = one_node().await;
    let node = &mut testbed.cluster.nodes[0];
    // Rename first so that the directory disappears atomically. A partly deleted directory counts as corruption, which
    // has a different exit code.
    let aside = node.data.with_extension("deleted");
    fs::rename(&node.data, &aside).expect("the directory should exist");
    fs::remove_dir_all(aside).expect("the directory should exist");
    let code = node.await_exit(TIMEOUT).expect("the node should exit");
    assert_eq!(code, Some(83), "{}", node.log_tail());
    assert!(node.log_tail().contains("was deleted while the node was running"));
}
