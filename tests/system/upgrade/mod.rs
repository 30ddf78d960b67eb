//! Released nodes beside those of this version: rolling upgrades and downgrades under load, stored data, and the released
//! command line. Without the released executables, only the data that is stored beside this file is tested.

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

/// Replaces the nodes one by one, each as soon as the cluster is healthy with the one before.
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
    // Until the upgrade is finished, a node can go back.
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

/// Runs a command of this release at a node, and returns what it prints.
fn screen(node: &Node, arguments: &[&str]) -> (Option<i32>, String) {
    let output = crate::support::cli(&node.grpc(), arguments);
    let text = [&output.stdout[..], &output.stderr[..]].concat();
    let text = String::from_utf8_lossy(&text).into_owned();
    (output.status.code(), text)
}

/// Three nodes of the first release are upgraded under load; the members change once the upgrade is finished, and no node goes back from then on.
#[test]
fn members_change_once_the_upgrade_is_finished() {
    let Some(released) = Release::First.dir() else {
        return;
    };
    let old = released.join("maree-db-server");
    block_on(async {
        let mut bed = plain_bed_of(old.clone(), 4, "");
        let mut fourth = bed.cluster.nodes.pop().expect("four");
        let founders: Vec<_> = bed.cluster.nodes.iter().map(|node| node.host).collect();
        for node in bed.cluster.nodes.iter().chain([&fourth]) {
            node.set_peers(&founders).expect("a configuration");
        }
        let mut bed = healthy(bed).await;
        let load = load_on(&bed, "finished-");
        fourth.runs(this_server());
        fourth.start().expect("it starts");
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

        let chains = node.get_json("/v1/tamperlock").await.expect("a status");
        assert_eq!(chains["state"], "off");

        let (code, text) = screen(node, &["put", "ends", "v", "--ttl", "1s"]);
        assert!(code == Some(1) && text.contains("cluster finalize"), "{text}");
        let (code, text) = screen(node, &["cluster", "finalize"]);
        assert_eq!(code, Some(0), "{text}");
        // What the load writes is watched from the first revision of the new level on.
        let db = mareedb_client::Client::connect([node.grpc()]).await.expect("a client");
        let mut from = mareedb_client::v1::WatchRequest {
            ranges: vec![mareedb_client::prefix("")],
            from_revision: 1,
            ..Default::default()
        };
        let refused = db.watch_by(from.clone()).await.err().expect("that is before it").to_string();
        from.from_revision = refused.split([' ', ',']).find_map(|word| word.parse().ok()).expect(&refused);
        let changes = db.watch_by(from).await.expect("a watch").changes().await.expect("a change");
        assert!(changes[0].key.starts_with(b"finished-"), "{changes:?}");

        let (code, text) = screen(node, &add);
        assert_eq!(code, Some(0), "{text}");
        assert!(text.ends_with("joined. Cluster: 4 nodes.\n"), "{text}");
        bed.cluster.nodes.push(fourth);

        settle(&bed, load).await;
        // All four have one root of the data, most of which is older than the chain.
        for command in ["seal", "verify"] {
            let (code, text) = screen(&bed.cluster.nodes[0], &["tamperlock", command]);
            assert_eq!(code, Some(0), "{text}");
        }
        // The first release does not open what this one may have written since.
        let node = &mut bed.cluster.nodes[1];
        node.signal(Signal::SIGTERM);
        node.await_exit(PATIENCE).expect("it ends");
        node.runs(old);
        node.start().expect("it starts");

        let exit = node.await_exit(PATIENCE).expect("it ends");
        assert_eq!(exit, Some(82), "{}", node.log_tail());
        node.runs(this_server());
        node.start().expect("it starts");

        crate::support::await_healthy(&bed).await;
    });
}

/// Where to put an archive with the data that the next test makes, to be kept beside this file when a release is made.
const STORE: &str = "MAREEDB_STORE_DATA";

/// Writes what [`opens_whole`] reads.
fn store(bed: &Bed, content: &Content, archive: &Path) {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let expected = serde_json::to_vec(content).expect("JSON");
    fs::write(dir.path().join("expected.json"), expected).expect("a file");
    for (node, name) in bed.cluster.nodes.iter().zip(["n1", "n2", "n3"]) {
        std::os::unix::fs::symlink(&node.data, dir.path().join(name)).expect("a link");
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
        // Two stop as they are told, and the third one has no time to.
        bed.cluster.nodes[2].signal(Signal::SIGKILL);
        bed.cluster.stop_all(PATIENCE).expect("they end");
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

/// The data of a stopped cluster, as a test finds it: `n1`, `n2`, `n3`, and `expected.json` with a [`Content`].
fn opens_whole(archive: &Path) {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let extracted = Command::new("tar")
        .args(["--directory", &dir.path().to_string_lossy()])
        .args(["--extract", "--file", &archive.to_string_lossy()])
        .status();
    assert!(extracted.is_ok_and(|status| status.success()), "{}", archive.display());
    let expected = fs::read(dir.path().join("expected.json")).expect("what is expected");
    let expected: Content = serde_json::from_slice(&expected).expect("what is expected");
    // The members' addresses are in the data.
    let host = |last: u8| -> Ipv4Addr { format!("{}.{last}", expected.base).parse().expect("an address") };
    let end = Instant::now() + PATIENCE;
    let _claim = loop {
        match TcpListener::bind((host(254), GRPC_PORT)) {
            Ok(claim) => break claim,
            // Another run of this test on this machine has them.
            Err(error) if Instant::now() < end => {
                eprintln!("waits for {}: {error}", host(254));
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
    let cluster = cluster.expect("configurations can be written");
    for (node, name) in cluster.nodes.iter().zip(["n1", "n2", "n3"]) {
        fs::rename(dir.path().join(name), &node.data).expect("a data directory");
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

/// Commands of release 0.1.0, in an order in which each finds what it needs.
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

/// Units of figures, which depend on the figure.
const UNITS: [&str; 9] = ["B", "kB", "MB", "GB", "TB", "us", "ms", "s", "min"];

/// What is the same whenever it is said: digits, sizes of columns and what a version adds to a JSON document are not.
fn shape(output: &Output) -> (Option<i32>, BTreeSet<String>) {
    // After an error's first line comes the way out. That is for people, and may be corrected.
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

/// The names in a JSON document, with the kinds of their values.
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
    // The leaders are asked: what a node says depends on its role, and any may win.
    let run = async |bed: &Bed, command: &str| {
        await_one_leader(bed).await;
        let leader = bed.cluster.leader().await.unwrap_or_default();
        let output = Command::new(released.join("maree-db-cli"))
            .args(["--endpoint", &bed.cluster.nodes[leader].grpc()])
            .args(command.split(' '))
            .env_remove("MAREEDB_ENDPOINT")
            .output();
        shape(&output.expect("it runs"))
    };
    block_on(async {
        let old = plain_bed_of(released.join("maree-db-server"), 3, "");
        let (old, new) = (healthy(old).await, healthy(plain_bed_of(this_server(), 3, "")).await);
        for command in COMMANDS {
            // The leader tells the lags a moment after it leads.
            let end = Instant::now() + PATIENCE;
            loop {
                let (before, now) = (run(&old, command).await, run(&new, command).await);
                assert_eq!(before.0, now.0, "{command}: {now:?}");
                let missing: Vec<&String> = before.1.difference(&now.1).collect();
                if missing.is_empty() {
                    break;
                }
                assert!(Instant::now() < end, "{command}: {missing:?} of {:?}", now.1);
            }
        }
    });
}
