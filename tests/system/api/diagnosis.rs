//! Tests the CLI's troubleshooting output: `doctor`, the debug bundle, and the remedy below each status reason.

use crate::support::{await_status, cli, healthy_three, is_degraded_by};
use flate2::read::GzDecoder;
use mareedb_testbed::cluster::Node;
use serde_json::Value;
use std::io::Read;
use std::path::Path;
use std::process::Output;

/// A key that must not appear in a debug bundle. `HIDDEN` lists parts of it and of `VALUE`, as text and in base64.
const KEY: &str = "orders/magnolia";
const VALUE: &str = "seventeen-bells";
const HIDDEN: [&str; 4] = ["magnolia", "seventeen-bells", "b3JkZXJz", "c2V2ZW50"];

/// Runs `doctor` on a node's machine. Returns its output and its findings, each formatted as `check: level: what`.
fn doctor(node: &Node) -> (Output, Vec<String>) {
    let config = node.config.to_str().expect("the path should be UTF-8");
    let output = cli(&node.grpc(), &["--config", config, "doctor", "-o", "json"]);
    let report: Value = serde_json::from_slice(&output.stdout).expect("the report should be JSON");
    let text = |finding: &Value| {
        let field = |name: &str| finding[name].as_str().expect("the field should be a string").to_owned();
        format!("{}: {}: {}", field("check"), field("level"), field("what"))
    };
    let findings = report["findings"].as_array().expect("findings");
    let findings = findings.iter().map(text).collect();
    (output, findings)
}

/// Returns the name and contents of each file in a debug bundle.
fn unpack_bundle(path: &Path) -> Vec<(String, String)> {
    let file = std::fs::File::open(path).expect("failed to open the bundle");
    let mut archive = tar::Archive::new(GzDecoder::new(file));
    let entries = archive.entries().expect("failed to read the archive");
    let files = entries.map(|entry| {
        let mut entry = entry.expect("failed to read an archive entry");
        let name = entry.path().expect("the entry should have a path").display().to_string();
        let (_, name) = name.split_once('/').expect("the entry should be in a directory");
        let name = name.to_owned();
        let mut text = String::new();
        entry.read_to_string(&mut text).expect("failed to read the entry as text");
        (name, text)
    });
    files.collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn down_node_is_reported_with_a_remedy() {
    let mut testbed = healthy_three().await;
    let first = &testbed.cluster.nodes[0];
    let put = cli(&first.grpc(), &["put", KEY, VALUE]);
    assert!(put.status.success(), "{put:?}");

    let (_, findings) = doctor(first);
    let assert_finding = |findings: &[String], prefix: &str, suffix: &str| {
        let is_match = |finding: &String| finding.starts_with(prefix) && finding.ends_with(suffix);
        assert!(findings.iter().any(is_match), "{prefix} ... {suffix}: {findings:#?}");
    };
    assert_finding(&findings, "ports: ok: ", ":8080 is held by this node");
    assert_finding(&findings, "ports: ok: ", ":7001 is held by this node");
    assert_finding(&findings, "clock: ok: differs from ", " ms");
    assert_finding(&findings, "versions: ok: node1, node2, node3 run ", "");
    assert_finding(&findings, "cluster: ok: node1 reports the status healthy", "");

    testbed.cluster.nodes[2].kill9().expect("failed to kill node3");
    let is_down = |status: &Value| is_degraded_by(status, "MEMBER_DOWN", "node3");
    await_status(&testbed, is_down).await;
    let (output, findings) = doctor(&testbed.cluster.nodes[0]);
    assert_eq!(output.status.code(), Some(12));
    assert_finding(
        &findings,
        "other nodes: warn: ",
        "refused the connection: the host is up, but no node is listening",
    );
    assert_finding(&findings, "cluster: warn: ", "");

    let first = &testbed.cluster.nodes[0];
    let status = cli(&first.grpc(), &["cluster", "status"]);
    let text = String::from_utf8(status.stdout).expect("the output should be UTF-8");
    let (_, below) = text.split_once("\nMEMBER_DOWN: ").expect("the status should report MEMBER_DOWN");
    assert!(below.contains(":\n    systemctl start mareedb\n"), "{text}");

    let dir = tempfile::tempdir().expect("failed to create a temporary directory");
    let path = dir.path().join("bundle.tar.gz");
    let bundle = ["debug", "bundle", path.to_str().expect("the path should be UTF-8")];
    let output = cli(&first.grpc(), &bundle);
    assert!(output.status.success(), "{output:?}");
    let files = unpack_bundle(&path);
    for name in [
        "cluster/status.json",
        "cluster/overview.json",
        "cluster/tamperlock.json",
        "cluster/history-10m.json",
        "cluster/history-7d.json",
        "nodes/node1/node.json",
        "nodes/node2/elections.json",
        "nodes/node2/metrics.txt",
    ] {
        assert!(files.iter().any(|(known, _)| known == name), "{name}");
    }
    let (first_name, missing) = &files[0];
    assert_eq!(first_name, "missing.json");
    assert!(missing.contains("nodes/node3/"), "{missing}");
    for (name, text) in &files {
        let leaked = HIDDEN.iter().find(|hidden| text.contains(*hidden));
        assert_eq!(leaked, None, "{name}");
    }

    let wait = |limit: &str| {
        let wait = ["cluster", "wait", "--healthy", "--timeout", limit];
        cli(&first.grpc(), &wait).status.code()
    };
    assert_eq!(wait("300ms"), Some(10), "the exit code should match that of cluster status");
    testbed.cluster.start_all().expect("failed to restart node3");
    let first = &testbed.cluster.nodes[0];
    let wait = ["cluster", "wait", "--healthy", "--timeout", "60s"];
    let output = cli(&first.grpc(), &wait);
    assert_eq!(output.status.code(), Some(0), "{output:?}");
    assert_eq!(output.stdout, b"Cluster: HEALTHY\n");
}
