//! Tests receipts and checkpoints on real nodes, through the CLI (see docs/receipts.md).

use crate::support::{TIMEOUT, TestCluster, await_json, cli_path, healthy, test_cluster};
use mareedb_testbed::cluster::{DAEMONS, Node};
use mareedb_testbed::http::json_u64;
use nix::sys::signal::Signal;
use serde_json::{Value, json};
use std::fs;
use std::process::Command;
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
pub(crate) async fn start_with_chains(testbed: TestCluster) -> TestCluster {
    let testbed = healthy(testbed).await;
    let has_all_keys = |checkpoint: &Value| checkpoint["keys"][testbed.cluster.nodes.len() - 1].is_string();
    for node in &testbed.cluster.nodes {
        await_json(node, "/v1/tamperlock/1/checkpoint?format=json", has_all_keys).await;
    }
    testbed
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn receipts_and_checkpoints_verify_after_each_daemon_is_killed() {
    let (testbed, auditor) = (start_with_chains(test_cluster(3, "")).await, Auditor::new());
    let nodes = &testbed.cluster.nodes;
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

    for (daemon, contacted) in DAEMONS.into_iter().zip(nodes) {
        for node in nodes {
            let old = node.signal_daemon(daemon, Signal::SIGKILL).unwrap();
            node.await_restart(daemon, old, TIMEOUT).await.unwrap();
        }
        testbed.cluster.await_healthy(TIMEOUT).await.unwrap();
        auditor.run(contacted, &format!("put {daemon} killed --receipt {daemon}"), 0);
        let moved = auditor.run(contacted, "tamperlock verify --since pinned --save pinned", 0);
        assert_eq!(moved["members"], Value::Null, "the signing keys have changed");
        assert!(moved["checkpoint"]["size"].as_u64() > moved["files"][0]["size"].as_u64());
        for receipt in ["put", "txn", "del", "rest", "earlier", daemon] {
            auditor.run(contacted, &format!("tamperlock verify --receipt {receipt}"), 0);
        }
    }
    let sealed = auditor.run(&nodes[0], "tamperlock seal", 0);
    assert_eq!(sealed["groups"][1]["seal"]["agreeing"], 3, "{sealed}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rollback_of_a_data_directory_is_detected() {
    let (mut testbed, auditor) = (start_with_chains(test_cluster(1, "")).await, Auditor::new());
    let (data, copy) = (testbed.cluster.nodes[0].data.clone(), auditor.0.path().join("copy"));
    auditor.run(&testbed.cluster.nodes[0], "put a 1 --receipt before", 0);
    testbed.cluster.stop_all(TIMEOUT).unwrap();
    let copied = Command::new("cp").arg("-a").args([&data, &copy]).status();
    assert!(copied.unwrap().success());

    testbed = start_with_chains(testbed).await;
    for _ in 0..10 {
        auditor.run(&testbed.cluster.nodes[0], "put other 1", 0);
    }
    auditor.run(&testbed.cluster.nodes[0], "put debt 100 --receipt debt", 0);
    testbed.cluster.stop_all(TIMEOUT).unwrap();
    fs::remove_dir_all(&data).unwrap();
    fs::rename(&copy, &data).unwrap();

    testbed = start_with_chains(testbed).await;
    let node = &testbed.cluster.nodes[0];
    for expected in ["history was rolled back", "history was rewritten"] {
        auditor.run(node, "tamperlock verify --receipt before", 0);
        let report = auditor.run(node, "tamperlock verify --receipt debt", 12);
        assert!(report["problem"].to_string().contains(expected), "{report}");
        for _ in 0..20 {
            auditor.run(node, "put other 2", 0);
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_receipt_is_checked_up_to_its_anchor_when_the_leaves_are_pruned() {
    let config = "[storage]\nproofs_bytes = 65536\n";
    let (testbed, auditor) = (start_with_chains(test_cluster(1, config)).await, Auditor::new());
    let node = &testbed.cluster.nodes[0];
    grow(node, 300).await;
    auditor.run(node, "put a 1 --receipt old", 0);
    // Write twice as many leaves as the node retains.
    grow(node, 2 * 65536 / 50).await;
    // Leaves are pruned in the background.
    await_json(node, "/v1/tamperlock", |status| json_u64(&status["groups"][1]["oldest_leaf"]) >= Some(512)).await;
    let report = auditor.run(node, "tamperlock verify --receipt old", 10);
    let file = &report["files"][0];
    let size = file["size"].as_u64().unwrap();
    assert_eq!(file["unchecked_entries"], size - 256, "{report}");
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
