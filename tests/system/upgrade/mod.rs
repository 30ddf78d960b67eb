//! Tests compatibility with earlier releases: rolling upgrades and downgrades under load, stored data, and the released
//! CLI. Without the released executables, only the data stored next to this file is tested.

mod contract;
mod data;

use crate::support::releases::{Release, replace, this_server};
use crate::support::{Bed, PATIENCE, await_one_leader, block_on, done, healthy, plain_bed_of, run, settle};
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
async fn replace_all(bed: &mut Bed, server: &Path, load: &Load) {
    for at in 0..bed.cluster.nodes.len() {
        replace(bed, at, server, load).await;
    }
}

fn load_on(bed: &Bed, prefix: &str) -> Load {
    let targets = bed.cluster.nodes.iter().map(Node::rest).collect();
    Load::start(Plan { targets, clients: 6, rate: 150, value_bytes: 2_000, prefix: prefix.into() })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_of_the_second_release_with_users_is_upgraded_and_split_under_load() {
    let Some(old) = Release::Second.server() else {
        return;
    };
    let mut bed = healthy(plain_bed_of(old.clone(), 3, "").protected_by(Protection::Users)).await;
    let load = load_on(&bed, "second-");
    replace_all(&mut bed, &this_server(), &load).await;
    // A node can be downgraded until the upgrade is finalized.
    replace(&mut bed, 1, &old, &load).await;
    run(&bed.cluster.nodes[0], &["cluster", "finalize"], 1);
    replace(&mut bed, 1, &this_server(), &load).await;
    let node = &bed.cluster.nodes[0];
    done(node, &["cluster", "finalize"]);
    done(node, &["partition", "split", "second-003"]);
    settle(&bed, load).await;
    done(node, &["tamperlock", "seal"]);
    done(node, &["tamperlock", "verify"]);
}

#[test]
fn a_cluster_is_upgraded_and_taken_back_under_load() {
    let Some(released) = Release::First.dir() else {
        return;
    };
    let old = released.join("maree-db-server");
    block_on(async {
        let mut bed = healthy(plain_bed_of(old.clone(), 3, "")).await;
        let load = load_on(&bed, "upgrade-");
        replace_all(&mut bed, &this_server(), &load).await;
        replace_all(&mut bed, &old, &load).await;
        settle(&bed, load).await;
    });
}

/// Runs the current CLI against a node, and returns its exit code and combined output.
fn screen(node: &Node, arguments: &[&str]) -> (Option<i32>, String) {
    let output = crate::support::cli(&node.grpc(), arguments);
    let text = [&output.stdout[..], &output.stderr[..]].concat();
    let text = String::from_utf8_lossy(&text).into_owned();
    (output.status.code(), text)
}

/// Upgrades three 0.1.0 nodes under load. Once the upgrade is finalized, the membership can change and no node can be
/// downgraded.
#[test]
fn members_change_once_the_upgrade_is_finished() {
    let Some(released) = Release::First.dir() else {
        return;
    };
    let old = released.join("maree-db-server");
    block_on(async {
        let mut bed = plain_bed_of(old.clone(), 4, "");
        let mut fourth = bed.cluster.nodes.pop().expect("there should be four nodes");
        let founders: Vec<_> = bed.cluster.nodes.iter().map(|node| node.host).collect();
        for node in bed.cluster.nodes.iter().chain([&fourth]) {
            node.set_peers(&founders).expect("the configuration file should be accessible");
        }
        let mut bed = healthy(bed).await;
        let load = load_on(&bed, "finished-");
        fourth.runs(this_server());
        fourth.start().expect("the node should start");
        let addr = format!("{}:{GRPC_PORT}", fourth.host);
        let add = ["cluster", "add-node", &addr];

        replace_all(&mut bed, &this_server(), &load).await;
        let node = &bed.cluster.nodes[0];

        let (code, text) = screen(node, &add);
        assert_eq!(code, Some(1), "{text}");
        assert!(text.contains("maree-db-cli cluster finalize"), "{text}");
        let due = |status: &Value| {
            let notices = status["notices"].as_array().into_iter().flatten();
            notices.clone().any(|notice| notice["code"] == "UPGRADE_CAN_BE_FINISHED")
        };

        let status = bed.cluster.await_status(PATIENCE, due).await;
        status.unwrap_or_else(|why| panic!("{why}"));

        let chains = node.get_json("/v1/tamperlock").await.expect("the node should return its status");
        assert_eq!(chains["state"], "off");

        let (code, text) = screen(node, &["put", "ends", "v", "--ttl", "1s"]);
        assert!(code == Some(1) && text.contains("cluster finalize"), "{text}");
        let (code, text) = screen(node, &["cluster", "finalize"]);
        assert_eq!(code, Some(0), "{text}");
        // The load's writes can be watched starting at the first revision of the new format level.
        let db = mareedb_client::Client::connect([node.grpc()]).await.expect("the client should connect");
        let mut from = mareedb_client::v1::WatchRequest {
            ranges: vec![mareedb_client::prefix("")],
            from_revision: 1,
            ..Default::default()
        };
        let refused = db.watch_by(from.clone()).await.err().expect("revision 1 should be too old to watch").to_string();
        from.from_revision = refused.split([' ', ',']).find_map(|word| word.parse().ok()).expect(&refused);
        let changes = db.watch_by(from).await.expect("the watch should start").changes().await.expect("a change should arrive");
        assert!(changes[0].key.starts_with(b"finished-"), "{changes:?}");

        let (code, text) = screen(node, &add);
        assert_eq!(code, Some(0), "{text}");
        assert!(text.ends_with("joined. Cluster: 4 nodes.\n"), "{text}");
        bed.cluster.nodes.push(fourth);

        settle(&bed, load).await;
        // All four nodes agree on the root of the data, most of which predates the chain.
        for command in ["seal", "verify"] {
            let (code, text) = screen(&bed.cluster.nodes[0], &["tamperlock", command]);
            assert_eq!(code, Some(0), "{text}");
        }
        // Release 0.1.0 does not open data that this version may have written since finalization.
        let node = &mut bed.cluster.nodes[1];
        node.signal(Signal::SIGTERM);
        node.await_exit(PATIENCE).expect("the node should exit");
        node.runs(old);
        node.start().expect("the node should start");

        let exit = node.await_exit(PATIENCE).expect("the node should exit");
        assert_eq!(exit, Some(82), "{}", node.log_tail());
        node.runs(this_server());
        node.start().expect("the node should start");

        crate::support::await_healthy(&bed).await;
    });
}

/// The environment variable that names a file in which the test below archives its data. At each release, such an
/// archive is committed next to this file.
const STORE: &str = "MAREEDB_STORE_DATA";

/// Writes the archive that [`assert_archive_opens`] reads.
fn store(bed: &Bed, content: &Content, archive: &Path) {
    let dir = tempfile::tempdir().expect("the temporary directory should be created");
    let expected = serde_json::to_vec(content).expect("the content should serialize");
    fs::write(dir.path().join("expected.json"), expected).expect("the file should be writable");
    for (node, name) in bed.cluster.nodes.iter().zip(["n1", "n2", "n3"]) {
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
fn the_data_of_released_nodes_opens_whole() {
    let Some(released) = Release::First.dir() else {
        return;
    };
    block_on(async {
        let old = released.join("maree-db-server");
        let small = "[storage]\nsegment_bytes = 4325376\n";
        let mut bed = healthy(plain_bed_of(old, 3, small)).await;
        let content = data::fill(&bed).await;
        // Two nodes stop gracefully, and the third is killed.
        bed.cluster.nodes[2].signal(Signal::SIGKILL);
        bed.cluster.stop_all(PATIENCE).expect("the nodes should stop");
        if let Some(archive) = std::env::var_os(STORE) {
            store(&bed, &content, Path::new(&archive));
        }
        for node in &mut bed.cluster.nodes {
            node.runs(this_server());
        }
        let bed = healthy(bed).await;
        data::expect(&bed, &content).await;
    });
}

/// Starts a cluster from an archive and verifies its data. The archive holds the data directories `n1`, `n2` and `n3`,
/// and a [`Content`] in `expected.json`.
fn opens_whole(archive: &Path) {
    let dir = tempfile::tempdir().expect("the temporary directory should be created");
    let extracted = Command::new("tar")
        .args(["--directory", &dir.path().to_string_lossy()])
        .args(["--extract", "--file", &archive.to_string_lossy()])
        .status();
    assert!(extracted.is_ok_and(|status| status.success()), "{}", archive.display());
    let expected = fs::read(dir.path().join("expected.json")).expect("the archive should contain expected.json");
    let expected: Content = serde_json::from_slice(&expected).expect("expected.json should be valid");
    // The data contains the members' addresses, so the nodes must reuse them.
    let host = |last: u8| -> Ipv4Addr { format!("{}.{last}", expected.base).parse().expect("the address should be valid") };
    let end = Instant::now() + PATIENCE;
    let _claim = loop {
        match TcpListener::bind((host(254), GRPC_PORT)) {
            Ok(claim) => break claim,
            // Another run of this test on the same machine is using the addresses.
            Err(error) if Instant::now() < end => {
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
        let bed = healthy(Bed::over(cluster, dir)).await;
        data::expect(&bed, &expected).await;
    });
}

#[test]
fn the_data_of_the_first_release_opens_whole() {
    let here = Path::new(env!("CARGO_MANIFEST_DIR")).join("../tests/system/upgrade");
    opens_whole(&here.join("0.1.0/data.tar.gz"));
    let larger = std::env::var_os(Release::First.variable()).map(|dir| PathBuf::from(dir).join("data.tar.zst"));
    if let Some(larger) = larger.filter(|larger| larger.is_file()) {
        opens_whole(&larger);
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
            names_of(&json, "", &mut names);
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
fn names_of(json: &Value, at: &str, names: &mut BTreeSet<String>) {
    match json {
        Value::Object(fields) => {
            for (name, value) in fields {
                names_of(value, &format!("{at}.{name}"), names);
            }
        }
        Value::Array(items) => {
            for item in items {
                names_of(item, &format!("{at}[]"), names);
            }
        }
        Value::Null => {}
        Value::Bool(_) => drop(names.insert(format!("{at}: bool"))),
        Value::Number(_) => drop(names.insert(format!("{at}: number"))),
        Value::String(_) => drop(names.insert(format!("{at}: string"))),
    }
}

#[test]
fn the_released_command_line_finds_in_new_nodes_what_it_knows() {
    let Some(released) = Release::First.dir() else {
        return;
    };
    // Always query the leader, because the output depends on the node's role and any node may win the election.
    let run = async |bed: &Bed, command: &str| {
        await_one_leader(bed).await;
        let leader = bed.cluster.leader().await.unwrap_or_default();
        let output = Command::new(released.join("maree-db-cli"))
            .args(["--endpoint", &bed.cluster.nodes[leader].grpc()])
            .args(command.split(' '))
            .env_remove("MAREEDB_ENDPOINT")
            .output();
        shape(&output.expect("the released CLI should run"))
    };
    block_on(async {
        let old = plain_bed_of(released.join("maree-db-server"), 3, "");
        let (old, new) = (healthy(old).await, healthy(plain_bed_of(this_server(), 3, "")).await);
        for command in COMMANDS {
            // A new leader reports replication lag only after a short delay.
            let end = Instant::now() + PATIENCE;
            loop {
                let (before, now) = (run(&old, command).await, run(&new, command).await);
                assert_eq!(before.0, now.0, "{command}: {now:?}");
                let missing: Vec<&String> = before.1.difference(&now.1).collect();
                if missing.is_empty() {
                    break;
                }
                assert!(Instant::now() < end, "{command}: {missing:?} missing from {:?}", now.1);
            }
        }
    });
}
