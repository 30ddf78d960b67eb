//! Tests receipts and checkpoints on real nodes, through the CLI (see docs/receipts.md).

use crate::support::{Bed, PATIENCE, bed, cli_path, healthy};
use mareedb_testbed::cluster::{DAEMONS, Node};
use mareedb_testbed::http::json_u64;
use nix::sys::signal::Signal;
use serde_json::{Value, json};
use std::fs;
use std::process::Command;
use std::time::Duration;
use tempfile::TempDir;

/// A CLI user with a directory for receipts and checkpoints.
struct Auditor(TempDir);

impl Auditor {
    fn new() -> Auditor {
        Auditor(tempfile::tempdir().unwrap())
    }

    /// Runs a CLI command with `-o json`, checks its exit code, and returns the parsed output.
    #[track_caller]
    fn run(&self, node: &Node, line: &str, code: i32) -> Value {
        let output = Command::new(cli_path())
            .args(["--endpoint", &node.grpc(), "--timeout", "30s", "-o", "json"])
            .args(line.split(' '))
            .current_dir(&self.0)
            .output()
            .unwrap();
        assert_eq!(output.status.code(), Some(code), "{line}: {output:?}");
        serde_json::from_slice(&output.stdout).unwrap()
    }

    fn save(&self, name: &str, document: &Value) {
        fs::write(self.0.path().join(name), document.to_string()).unwrap();
    }
}

/// Starts the nodes and waits until each has the data group's chain. A new cluster becomes healthy slightly earlier.
async fn chained(bed: Bed) -> Bed {
    let bed = healthy(bed).await;
    let all_sign = async {
        for node in &bed.cluster.nodes {
            let checkpoint = "/v1/tamperlock/1/checkpoint?format=json";
            while !node
                .get_json(checkpoint)
                .await
                .is_ok_and(|answer| answer["keys"][bed.cluster.nodes.len() - 1].is_string())
            {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        }
    };
    let signed = tokio::time::timeout(PATIENCE, all_sign).await;
    signed.expect("all nodes should have a chain");
    bed
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn receipts_and_checkpoints_hold_after_each_daemon_was_killed() {
    let (bed, auditor) = (chained(bed(3, "")).await, Auditor::new());
    let nodes = &bed.cluster.nodes;
    let put = |key| json!({"put": {"key": key, "value": "2"}});
    let delete = |key| json!({"delete": {"key": key}});
    let ops = [put("c"), delete("absent"), delete("a"), put("b")];
    auditor.save("ops", &json!({"compare": [], "success": ops, "failure": []}));
    auditor.run(&nodes[0], "tamperlock checkpoint pinned", 0);
    let written = auditor.run(&nodes[0], "put a 1 --receipt put", 0);
    auditor.run(&nodes[1], "txn ops --receipt txn", 0);
    auditor.run(&nodes[2], "del b --receipt del", 0);
    let revision = written["revision"].as_str().unwrap();
    let path = format!("/v1/tamperlock/1/receipt?revision={revision}");
    auditor.save("rest", &nodes[1].get_json(&path).await.unwrap());
    let earlier = format!("tamperlock receipt earlier --key a --revision {revision}");
    auditor.run(&nodes[2], &earlier, 0);

    for (daemon, asked) in DAEMONS.into_iter().zip(nodes) {
        for node in nodes {
            let old = node.signal_daemon(daemon, Signal::SIGKILL).unwrap();
            node.await_restart(daemon, old, PATIENCE).await.unwrap();
        }
        bed.cluster.await_healthy(PATIENCE).await.unwrap();
        auditor.run(asked, &format!("put {daemon} killed --receipt {daemon}"), 0);
        let moved = auditor.run(asked, "tamperlock verify --since pinned --save pinned", 0);
        assert_eq!(moved["members"], Value::Null, "the signing keys have changed");
        assert!(moved["checkpoint"]["size"].as_u64() > moved["files"][0]["size"].as_u64());
        for receipt in ["put", "txn", "del", "rest", "earlier", daemon] {
            auditor.run(asked, &format!("tamperlock verify --receipt {receipt}"), 0);
        }
    }
    let sealed = auditor.run(&nodes[0], "tamperlock seal", 0);
    assert_eq!(sealed["groups"][1]["seal"]["agreeing"], 3, "{sealed}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_is_put_back_to_a_copy_of_its_files_is_found_out() {
    let (mut bed, auditor) = (chained(bed(1, "")).await, Auditor::new());
    let (data, copy) = (bed.cluster.nodes[0].data.clone(), auditor.0.path().join("copy"));
    auditor.run(&bed.cluster.nodes[0], "put a 1 --receipt before", 0);
    bed.cluster.stop_all(PATIENCE).unwrap();
    let copied = Command::new("cp").arg("-a").args([&data, &copy]).status();
    assert!(copied.unwrap().success());

    bed = chained(bed).await;
    for _ in 0..10 {
        auditor.run(&bed.cluster.nodes[0], "put other 1", 0);
    }
    auditor.run(&bed.cluster.nodes[0], "put debt 100 --receipt debt", 0);
    bed.cluster.stop_all(PATIENCE).unwrap();
    fs::remove_dir_all(&data).unwrap();
    fs::rename(&copy, &data).unwrap();

    bed = chained(bed).await;
    let node = &bed.cluster.nodes[0];
    for expected in ["history was rolled back", "history was rewritten"] {
        auditor.run(node, "tamperlock verify --receipt before", 0);
        let found = auditor.run(node, "tamperlock verify --receipt debt", 12);
        assert!(found["problem"].to_string().contains(expected), "{found}");
        for _ in 0..20 {
            auditor.run(node, "put other 2", 0);
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_receipt_is_checked_up_to_its_anchor_when_the_leaves_are_pruned() {
    let config = "[storage]\nproofs_bytes = 65536\n";
    let (bed, auditor) = (chained(bed(1, config)).await, Auditor::new());
    let node = &bed.cluster.nodes[0];
    grow(node, 300).await;
    auditor.run(node, "put a 1 --receipt old", 0);
    // Write twice as many leaves as the node retains.
    grow(node, 2 * 65536 / 50).await;
    // Leaves are pruned in the background.
    let pruned = async {
        let oldest = |status: Value| json_u64(&status["groups"][1]["oldest_leaf"]);
        while oldest(node.get_json("/v1/tamperlock").await.unwrap()) < Some(512) {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    let pruned = tokio::time::timeout(PATIENCE, pruned).await;
    pruned.expect("the receipt's tile should be pruned");
    let found = auditor.run(node, "tamperlock verify --receipt old", 10);
    let file = &found["files"][0];
    let size = file["size"].as_u64().unwrap();
    assert_eq!(file["unchecked_entries"], size - 256, "{found}");
}

/// Grows the chain by performing at least `writes` writes.
async fn grow(node: &Node, writes: usize) {
    const WRITERS: usize = 20;
    let writer = async |_| {
        let mut client = node.client();
        for _ in 0..writes.div_ceil(WRITERS) {
            assert_eq!(client.put("filler", b"").await.unwrap().status, 200);
        }
    };
    futures::future::join_all((0..WRITERS).map(writer)).await;
}
