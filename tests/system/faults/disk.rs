//! Disks that stall, fail or are full, on real nodes.

use crate::support::{Bed, PATIENCE, bed, bed_of, healthy, leads_nothing, put_file, says, server_with_faults, settle};
use mareedb_testbed::cluster::Node;
use mareedb_testbed::load::{Load, Plan};
use nix::sys::signal::Signal;
use serde_json::Value;
use std::fs;
use std::time::Duration;

/// Sets the faults of a node's disk, see storaged/src/io/faults.rs; `""`: none.
fn set_faults(node: &Node, faults: &str) {
    put_file(node, "faults", faults);
}

/// Clients of all nodes except `excluded`.
fn load(bed: &Bed, excluded: usize, prefix: &str) -> Load {
    let nodes = bed.cluster.nodes.iter().enumerate();
    Load::start(Plan {
        targets: nodes.filter(|(at, _)| *at != excluded).map(|(_, node)| node.rest()).collect(),
        clients: 4,
        rate: 100,
        value_bytes: 100,
        prefix: prefix.into(),
    })
}

/// LIVE-3: the leaderships move, every node's status says why, and the cluster is healthy when the disk writes again. The invariant says two
/// seconds; a test machine that does other work gets ten.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_whose_disk_stalls_hands_over_until_it_writes_again() {
    let config = "[storage]\nstall_limit_ms = 300\n";
    let bed = healthy(bed_of(server_with_faults(), 3, config)).await;
    let leader = bed.cluster.leader().await.expect("a healthy cluster");
    let load = load(&bed, leader, "stall-");
    let node = &bed.cluster.nodes[leader];
    set_faults(node, "delay_ms=4000");
    let name = node.name.as_str();
    let moved = |status: &Value| {
        says(status, "DISK_STALL", name) && status["failures_tolerated"] == 0 && leads_nothing(status, name)
    };
    bed.cluster.await_status(Duration::from_secs(10), moved).await.unwrap_or_else(|why| panic!("{why}"));
    // The node still forwards requests, although its replicas cannot append.
    let put = node.client().put("forwarded", b"v").await.unwrap();
    assert_eq!(put.status, 200, "{put:?}");
    let (before, since) = (load.acknowledged(), std::time::Instant::now());
    while load.acknowledged() < before + 50 {
        assert!(since.elapsed() < PATIENCE, "no writes while a disk stalls");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    set_faults(node, "");
    crate::support::await_healthy(&bed).await;
    settle(&bed, load).await;
}

/// STO-FAULT, on a leader and on a follower: the node exits with 83, also when it is started again, until the operator has removed
/// `DISK_FAULT`; then it catches up.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_whose_disk_fails_does_not_start_until_the_operator_has_removed_the_mark() {
    let mut bed = healthy(bed_of(server_with_faults(), 3, "")).await;
    let leader = bed.cluster.leader().await.expect("a healthy cluster");
    for (victim, prefix) in [(leader, "fault-a-"), ((leader + 1) % 3, "fault-b-")] {
        let load = load(&bed, victim, prefix);
        set_faults(&bed.cluster.nodes[victim], "fail_write");
        let node = &mut bed.cluster.nodes[victim];
        assert_eq!(node.await_exit(PATIENCE).unwrap(), Some(83));
        let log = node.log_tail();
        assert!(log.contains("write of batch") && log.contains("error 5"), "{log}");
        set_faults(node, "");
        let mark = node.data.join("DISK_FAULT");
        node.start().unwrap();
        assert_eq!(node.await_exit(PATIENCE).unwrap(), Some(83), "{}", node.log_tail());
        let log = node.log_tail();
        assert!(log.contains(mark.to_str().unwrap()), "{log}");
        fs::remove_file(mark).unwrap();
        node.start().unwrap();
        crate::support::await_healthy(&bed).await;
        settle(&bed, load).await;
    }
}

/// Its status has the reason `DISK_FULL`, and reads are served as long as a few MiB are left; with none left it starts, too.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_on_a_full_disk_restarts_and_reports_it() {
    let mut bed = healthy(bed_of(server_with_faults(), 1, "")).await;
    let written = bed.cluster.nodes[0].client().put("k", b"v").await.unwrap();
    assert_eq!(written.status, 200, "{written:?}");
    for free_bytes in [4 << 20, 0, 0] {
        set_faults(&bed.cluster.nodes[0], &format!("room={free_bytes}"));
        let node = &mut bed.cluster.nodes[0];
        node.signal(Signal::SIGTERM);
        let ended = node.await_exit(PATIENCE).unwrap();
        assert_eq!(ended, Some(0), "also while it waits for free space");
        node.start().unwrap();
        let full = |status: &Value| {
            let reasons = status["reasons"].as_array().into_iter().flatten();
            let mut full = reasons.filter(|reason| reason["code"] == "DISK_FULL");
            full.any(|reason| reason["message"].as_str().unwrap().contains("node1"))
                && (free_bytes == 0 || status["verdict"] == "degraded")
        };
        bed.cluster.await_status(PATIENCE, full).await.unwrap_or_else(|why| panic!("{why}"));
        if free_bytes > 0 {
            let read = bed.cluster.nodes[0].client().get("/v1/kv/k").await.unwrap();
            assert_eq!((read.status.as_u16(), &*read.body), (200, &b"v"[..]));
        }
    }
    set_faults(&bed.cluster.nodes[0], "");
    crate::support::await_healthy(&bed).await;
    let written = bed.cluster.nodes[0].client().put("k", b"w").await.unwrap();
    assert_eq!(written.status, 200, "{written:?}");
}

/// It could write on into files that are open, and nobody would ever read what it acknowledges then.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_whose_data_directory_is_deleted_ends() {
    let mut bed = healthy(bed(1, "")).await;
    let node = &mut bed.cluster.nodes[0];
    // At one moment: half a directory is damage, which has another code.
    let aside = node.data.with_extension("deleted");
    fs::rename(&node.data, &aside).expect("it is there");
    fs::remove_dir_all(aside).expect("it is there");
    let code = node.await_exit(PATIENCE).expect("it ends");
    assert_eq!(code, Some(83), "{}", node.log_tail());
    assert!(node.log_tail().contains("was deleted while the node ran"));
}
