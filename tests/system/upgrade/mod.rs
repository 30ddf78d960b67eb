//! Tests compatibility with earlier releases: rolling upgrades and downgrades under load, stored data, and the released
//! CLI. Without the released executables, only the data stored next to this file is tested.

mod contract;
mod data;

use crate::support::releases::{Release, replace, this_server};
use crate::support::{
    TIMEOUT, TestCluster, await_one_leader, block_on, healthy, plain_test_cluster_of, run, run_ok, stop_and_verify,
};
use data::Content;
use mareedb_testbed::cluster::{Cluster, GRPC_PORT, Node, Options};
use mareedb_testbed::load::{Load, Plan};
use mareedb_testbed::tls::Protection;
use nix::sys::signal::Signal;
use serde_json::Value;
use std::collections::BTreeSet;
use std::fs;
use std::net::{Ipv4Addr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::time::{Duration, Instant};

/// Restarts the nodes with `server` one at a time, waiting for a healthy cluster after each.
async fn replace_all(testbed: &mut TestCluster, server: &Path, load: &Load) {
    for index in 0..testbed.cluster.nodes.len() {
        replace(testbed, index, server, load).await;
    }
}

fn load_on(testbed: &TestCluster, prefix: &str) -> Load {
    let targets = testbed.cluster.nodes.iter().map(Node::rest).collect();
    Load::start(Plan { targets, clients: 6, rate: 150, value_bytes: 2_000, prefix: prefix.into() })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_of_the_second_release_with_users_is_upgraded_and_split_under_load() {
    let Some(old) = Release::Second.server() else {
        return;
    };
    let mut testbed = healthy(plain_test_cluster_of(old.clone(), 3, "").protected_by(Protection::Users)).await;
    let load = load_on(&testbed, "second-");
    replace_all(&mut testbed, &this_server(), &load).await;
    // A node can be downgraded until the upgrade is finalized.
    replace(&mut testbed, 1, &old, &load).await;
    run(&testbed.cluster.nodes[0], &["cluster", "finalize"], 1);
    let old_node = &testbed.cluster.nodes[1];
    assert!(run(old_node, &["cluster", "finalize"], 1).contains("still runs the previous release"));
    assert!(run(old_node, &["role", "add", "patroni", "--etcd-read", "/"], 1).contains("finish the upgrade first"));
    replace(&mut testbed, 1, &this_server(), &load).await;
    let node = &testbed.cluster.nodes[0];
    run_ok(node, &["cluster", "finalize"]);
    run_ok(node, &["partition", "split", "second-003"]);
    stop_and_verify(&testbed, load).await;
    run_ok(node, &["tamperlock", "seal"]);
    run_ok(node, &["tamperlock", "verify"]);
}

#[test]
fn a_cluster_is_upgraded_and_downgraded_under_load() {
    let Some(released) = Release::First.dir() else {
        return;
    };
    let old = released.join("maree-db-server");
    block_on(async {
        let mut testbed = healthy(plain_test_cluster_of(old.clone(), 3, "")).await;
        let load = load_on(&testbed, "upgrade-");
        replace_all(&mut testbed, &this_server(), &load).await;
        replace_all(&mut testbed, &old, &load).await;
        stop_and_verify(&testbed, load).await;
    });
}

/// Runs the current CLI against a node, and returns its exit code and combined output.
fn run_cli(node: &Node, arguments: &[&str]) -> (Option<i32>, String) {
    let output = crate::support::cli(&node.grpc(), arguments);
    let text = [&output.stdout[..], &output.stderr[..]].concat();
    let text = String::from_utf8_lossy(&text).into_owned();
    (output.status.code(), text)
}

/// Upgrades three 0.1.0 nodes under load. Once the upgrade is finalized, the membership can change and no node can be
/// downgraded.
#[test]
fn members_can_change_once_the_upgrade_is_finalized() {
    let Some(released) = Release::First.dir() else {
        return;
    };
    let old = released.join("maree-db-server");
    block_on(async {
        let mut testbed = plain_test_cluster_of(old.clone(), 4, "");
        let mut fourth = testbed.cluster.nodes.pop().expect("there should be four nodes");
        let initial_members: Vec<_> = testbed.cluster.nodes.iter().map(|node| node.host).collect();
        for node in testbed.cluster.nodes.iter().chain([&fourth]) {
            node.set_peers(&initial_members).expect("the configuration file should be accessible");
        }
        let mut testbed = healthy(testbed).await;
        let load = load_on(&testbed, "finished-");
        fourth.set_executable(this_server());
        fourth.start().expect("the node should start");
        let addr = format!("{}:{GRPC_PORT}", fourth.host);
        let add = ["cluster", "add-node", &addr];

        replace_all(&mut testbed, &this_server(), &load).await;
        let node = &testbed.cluster.nodes[0];

        let (code, text) = run_cli(node, &add);
        assert_eq!(code, Some(1), "{text}");
        assert!(text.contains("maree-db-cli cluster finalize"), "{text}");
        let can_finalize = |status: &Value| {
            let notices = status["notices"].as_array().into_iter().flatten();
            notices.clone().any(|notice| notice["code"] == "UPGRADE_CAN_BE_FINISHED")
        };

        let status = testbed.cluster.await_status(TIMEOUT, can_finalize).await;
        status.unwrap_or_else(|error| panic!("{error}"));

        let chains = node.get_json("/v1/tamperlock").await.expect("the node should return its status");
        assert_eq!(chains["state"], "off");

        let (code, text) = run_cli(node, &["put", "ends", "v", "--ttl", "1s"]);
        assert!(code == Some(1) && text.contains("cluster finalize"), "{text}");
        let (code, text) = run_cli(node, &["cluster", "finalize"]);
        assert_eq!(code, Some(0), "{text}");
        // The load's writes can be watched starting at the first revision of the new format level.
        let db = mareedb_client::Client::connect([node.grpc()]).await.expect("the client should connect");
        let mut from = mareedb_client::v1::WatchRequest {
            ranges: vec![mareedb_client::prefix("")],
            from_revision: 1,
            ..Default::default()
        };
        let rejected =
            db.watch_by(from.clone()).await.err().expect("revision 1 should be too old to watch").to_string();
        from.from_revision = rejected.split([' ', ',']).find_map(|word| word.parse().ok()).expect(&rejected);
        let changes =
            db.watch_by(from).await.expect("the watch should start").changes().await.expect("a change should arrive");
        assert!(changes[0].key.starts_with(b"finished-"), "{changes:?}");

        let (code, text) = run_cli(node, &add);
        assert_eq!(code, Some(0), "{text}");
        assert!(text.ends_with("joined. Cluster: 4 nodes.\n"), "{text}");
        testbed.cluster.nodes.push(fourth);

        stop_and_verify(&testbed, load).await;
        // All four nodes agree on the root of the data, most of which predates the chain.
        for command in ["seal", "verify"] {
            let (code, text) = run_cli(&testbed.cluster.nodes[0], &["tamperlock", command]);
            assert_eq!(code, Some(0), "{text}");
        }
        // Release 0.1.0 does not open data that this version may have written since finalization.
        let node = &mut testbed.cluster.nodes[1];
        node.signal(Signal::SIGTERM);
        node.await_exit(TIMEOUT).expect("the node should exit");
        node.set_executable(old);
        node.start().expect("the node should start");

        let exit = node.await_exit(TIMEOUT).expect("the node should exit");
        assert_eq!(exit, Some(82), "{}", node.log_tail());
        node.set_executable(this_server());
        node.start().expect("the node should start");

        crate::support::await_healthy(&testbed).await;
    });
}

/// The environment variable that names a file in which the test below archives its data. At each release, such an
/// archive is committed next to this file.
const ARCHIVE_VARIABLE: &str = "MAREEDB_STORE_DATA";

/// Writes the archive that [`assert_archive_opens`] reads.
fn write_archive(testbed: &TestCluster, content: &Content, archive: &Path) {
    let dir = tempfile::tempdir().expect("the temporary directory should be created");
    let expected = serde_json::to_vec(content).expect("the content should serialize");
    fs::write(dir.path().join("expected.json"), expected).expect("the file should be writable");
    for (node, name) in testbed.cluster.nodes.iter().zip(["n1", "n2", "n3"]) {
        std::os::unix::fs::symlink(&node.data, dir.path().join(name)).expect("the symlink should be created");
    }
    let stored = Command::new("tar")
        .args(["--directory", &dir.path().to_string_lossy()])
        .args(["--create", "--gzip", "--dereference", "--owner=0", "--group=0"])
        .args(["--file", &archive.to_string_lossy(), "expected.json", "n1", "n2", "n3"])
        .status();
    assert!(stored.is_ok_and(|status| status.success()));
}

#[test]
fn data_written_by_released_nodes_is_intact_after_an_upgrade() {
    let Some(released) = Release::First.dir() else {
        return;
    };
    block_on(async {
        let old = released.join("maree-db-server");
        let small = "[storage]\nsegment_bytes = 4325376\n";
        let mut testbed = healthy(plain_test_cluster_of(old, 3, small)).await;
        let content = data::fill(&testbed).await;
        // Two nodes stop gracefully, and the third is killed.
        testbed.cluster.nodes[2].signal(Signal::SIGKILL);
        testbed.cluster.stop_all(TIMEOUT).expect("the nodes should stop");
        if let Some(archive) = std::env::var_os(ARCHIVE_VARIABLE) {
            write_archive(&testbed, &content, Path::new(&archive));
        }
        for node in &mut testbed.cluster.nodes {
            node.set_executable(this_server());
        }
        let testbed = healthy(testbed).await;
        data::assert_content(&testbed, &content).await;
    });
}

/// Starts a cluster from an archive and verifies its data. The archive holds the data directories `n1`, `n2` and `n3`,
/// and a [`Content`] in `expected.json`.
fn assert_archive_opens(archive: &Path) {
    let dir = tempfile::tempdir().expect("the temporary directory should be created");
    let extracted = Command::new("tar")
        .args(["--directory", &dir.path().to_string_lossy()])
        .args(["--extract", "--file", &archive.to_string_lossy()])
        .status();
    assert!(extracted.is_ok_and(|status| status.success()), "{}", archive.display());
    let expected = fs::read(dir.path().join("expected.json")).expect("the archive should contain expected.json");
    let expected: Content = serde_json::from_slice(&expected).expect("expected.json should be valid");
    // The data contains the members' addresses, so the nodes must reuse them.
    let host =
        |last: u8| -> Ipv4Addr { format!("{}.{last}", expected.base).parse().expect("the address should be valid") };
    let deadline = Instant::now() + TIMEOUT;
    let _claim = loop {
        match TcpListener::bind((host(254), GRPC_PORT)) {
            Ok(claim) => break claim,
            // Another run of this test on the same machine is using the addresses.
            Err(error) if Instant::now() < deadline => {
                eprintln!("waiting for {}: {error}", host(254));
                std::thread::sleep(Duration::from_millis(200));
            }
            Err(error) => panic!("{}: {error}", host(254)),
        }
    };
    let hosts = vec![host(1), host(2), host(3)];
    let cluster = Cluster::prepare(&Options {
        server: this_server(),
        dir: dir.path().to_owned(),
        hosts: hosts.clone(),
        config: String::new(),
    });
    let cluster = cluster.expect("the configuration files should be writable");
    for (node, name) in cluster.nodes.iter().zip(["n1", "n2", "n3"]) {
        fs::rename(dir.path().join(name), &node.data).expect("the data directory should be writable");
    }
    block_on(async {
        let testbed = healthy(TestCluster::from_parts(cluster, dir)).await;
        data::assert_content(&testbed, &expected).await;
    });
}

#[test]
fn archived_data_of_the_first_release_opens_intact() {
    let here = Path::new(env!("CARGO_MANIFEST_DIR")).join("../tests/system/upgrade");
    assert_archive_opens(&here.join("0.1.0/data.tar.gz"));
    let larger = std::env::var_os(Release::First.variable()).map(|dir| PathBuf::from(dir).join("data.tar.zst"));
    if let Some(larger) = larger.filter(|larger| larger.is_file()) {
        assert_archive_opens(&larger);
    }
}

/// CLI commands of release 0.1.0. The order matters, because later commands use the keys of earlier ones.
const COMMANDS: [&str; 19] = [
    "put k1 v1",
    "put k1 v2",
    "-o json put k2 v",
    "get k1",
    "-o json get k1",
    "get absent",
    "scan k",
    "-o json scan k",
    "scan absent",
    "del k1",
    "del k1",
    "put",
    "cluster status",
    "-o json cluster status",
    "cluster elections",
    "cluster remove-node nobody",
    "cluster transfer-leadership --to nobody",
    "node status",
    "-o json node status",
];

/// Units that are ignored in output, because they vary with the measured value.
const UNITS: [&str; 9] = ["B", "kB", "MB", "GB", "TB", "us", "ms", "s", "min"];

/// Returns a command's exit code and the parts of its output that are stable between runs: the field paths and types of
/// JSON, or the words of text without numbers and units.
fn shape(output: &Output) -> (Option<i32>, BTreeSet<String>) {
    // Compare only the first line of an error. The remedy that follows is meant for people and may change.
    let error = output.stderr.split(|byte| *byte == b'\n').next();
    let text = [&output.stdout[..], error.unwrap_or_default()].concat();
    let text = String::from_utf8_lossy(&text);
    let words = match serde_json::from_str::<Value>(&text) {
        Ok(json) => {
            let mut names = BTreeSet::new();
            collect_fields(&json, "", &mut names);
            names
        }
        Err(_) => text
            .split_whitespace()
            .filter(|word| !word.contains(|c: char| c.is_ascii_digit()))
            .filter(|word| !UNITS.contains(&word.trim_end_matches(',')))
            .map(str::to_owned)
            .collect(),
    };
    (output.status.code(), words)
}

/// Collects the field paths of a JSON document, each with the type of its value.
fn collect_fields(json: &Value, path: &str, names: &mut BTreeSet<String>) {
    match json {
        Value::Object(fields) => {
            for (name, value) in fields {
                collect_fields(value, &format!("{path}.{name}"), names);
            }
        }
        Value::Array(items) => {
            for item in items {
                collect_fields(item, &format!("{path}[]"), names);
            }
        }
        Value::Null => {}
        Value::Bool(_) => drop(names.insert(format!("{path}: bool"))),
        Value::Number(_) => drop(names.insert(format!("{path}: number"))),
        Value::String(_) => drop(names.insert(format!("{path}: string"))),
    }
}

#[test]
fn the_released_cli_works_with_new_nodes() {
    let Some(released) = Release::First.dir() else {
        return;
    };
    // Always query the leader, because the output depends on the node's role and any node may win the election.
    let run = async |testbed: &TestCluster, command: &str| {
        await_one_leader(testbed).await;
        let leader = testbed.cluster.leader().await.unwrap_or_default();
        let output = Command::new(released.join("maree-db-cli"))
            .args(["--endpoint", &testbed.cluster.nodes[leader].grpc()])
            .args(command.split(' '))
            .env_remove("MAREEDB_ENDPOINT")
            .output();
        shape(&output.expect("the released CLI should run"))
    };
    block_on(async {
        let old = plain_test_cluster_of(released.join("maree-db-server"), 3, "");
        let (old, new) = (healthy(old).await, healthy(plain_test_cluster_of(this_server(), 3, "")).await);
        for command in COMMANDS {
            // A new leader reports replication lag only after a short delay.
            let deadline = Instant::now() + TIMEOUT;
            loop {
                let (before, now) = (run(&old, command).await, run(&new, command).await);
                assert_eq!(before.0, now.0, "{command}: {now:?}");
                let missing: Vec<&String> = before.1.difference(&now.1).collect();
                if missing.is_empty() {
                    break;
                }
                assert!(Instant::now() < deadline, "{command}: {missing:?} missing from {:?}", now.1);
            }
        }
    });
}
