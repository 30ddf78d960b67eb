//! Tests that the licence is displayed and does not affect the cluster's operation.

use crate::support::{await_status, block_on, cli, healthy_three, licence_tool};
use mareedb_testbed::cluster::Node;
use std::fs;
use std::path::Path;
use std::process::Command;

/// The development key, which signs test licences until the vendor has its own key.
const KEY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../lib/licence/development.key");

fn issue(extra_args: &[&str]) -> String {
    let issued = Command::new(licence_tool())
        .args(["issue", "--key", KEY, "--id", "17", "--holder", "Somebody"])
        .args(extra_args)
        .output()
        .expect("failed to run the licence tool");
    assert!(issued.status.success(), "{issued:?}");
    String::from_utf8(issued.stdout).expect("the output should be UTF-8")
}

/// Asserts that `cluster status` reports a healthy cluster, and returns the last line of its output.
fn last_line(node: &Node) -> String {
    let status = cli(&node.grpc(), &["cluster", "status"]);
    let text = String::from_utf8(status.stdout).expect("the output should be UTF-8");
    assert!(text.starts_with("Cluster: HEALTHY\n"), "{text}");
    assert!(status.status.success());
    text.lines().last().unwrap_or_default().to_owned()
}

#[test]
fn licence_is_shown_by_all_nodes_and_never_blocks_writes() {
    if !Path::new(KEY).exists() {
        eprintln!("SKIPPED: there is no key to issue licences with");
        return;
    }
    block_on(async {
        let testbed = healthy_three().await;
        let nodes = &testbed.cluster.nodes;
        assert_eq!(last_line(&nodes[0]), "Licence: evaluation");
        let dir = tempfile::tempdir().expect("failed to create a temporary directory");
        let file = dir.path().join("licence.txt");
        let install = |text: &str| {
            fs::write(&file, text).expect("failed to write the licence file");
            let path = file.to_str().expect("the path should be UTF-8");
            cli(&nodes[1].grpc(), &["licence", "install", path])
        };
        let valid = issue(&["--nodes", "3", "--expires", "2999-12-31"]);
        for (text, shown) in [
            // Add a byte order mark and CRLF line endings, as a Windows editor would.
            (format!("\u{feff}{}\r\n\r\n", valid.replace('\n', "\r\n")), "Licence: Somebody, valid until 2999-12-31"),
            (issue(&["--nodes", "2"]), "Licence: Somebody, for 2 nodes, but the cluster has 3"),
            (issue(&["--issued", "2000-01-02", "--expires", "2001-01-01"]), "Licence: Somebody, expired on 2001-01-01"),
        ] {
            let installed = install(&text);
            assert!(installed.status.success(), "{installed:?}");
            let screen = String::from_utf8_lossy(&installed.stdout);
            assert!(screen.starts_with(shown), "{screen}");
            let summary = shown.strip_prefix("Licence: ").expect("the line should start with its label");
            let shows =
                |status: &serde_json::Value| status["licence"]["summary"] == summary && status["verdict"] == "healthy";
            await_status(&testbed, shows).await;
            assert_eq!(last_line(&nodes[2]), shown);
            let written = nodes[0].client().put("key", b"value").await;
            assert_eq!(written.expect("the request failed").status, 200);
        }
        let changed = install(&valid.replace("Somebody", "Somebodv"));
        let reason = String::from_utf8_lossy(&changed.stderr);
        assert!(!changed.status.success());
        assert!(reason.contains("was changed after it was issued"), "{reason}");
        assert!(last_line(&nodes[0]).contains("2001"), "the previous licence should remain installed");
    });
}
