//! Tests compatibility with earlier releases: rolling upgrades and downgrades under load, stored data, and the released
//! CLI. Without the released executables, only the data stored next to this file is tested.

mod all_features;
mod cli;
mod contract;
mod data;
mod etcd_values;
mod stored;

use crate::support::elections::Evidence;
use crate::support::releases::{executables, released_server, replace, this_server};
use crate::support::{TIMEOUT, TestCluster, block_on, healthy, plain_test_cluster_of, run, run_ok, stop_and_verify};
use mareedb_testbed::cluster::{GRPC_PORT, Node};
use mareedb_testbed::failover::{Failure, Role, fail_daemon};
use mareedb_testbed::load::{Load, Plan};
use mareedb_testbed::tls::Protection;
use nix::sys::signal::Signal;
use serde_json::Value;
use std::path::Path;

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
    let Some(old) = released_server("0.2.0") else {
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

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn raft_3_a_restarted_leader_returns_among_followers_of_an_earlier_release() {
    let Some(old) = released_server("0.3.0") else {
        return;
    };
    // A leader that waited for its followers' leases would lose its place, or use up further terms.
    let mut testbed = healthy(plain_test_cluster_of(old, 3, "")).await;
    let load = load_on(&testbed, "return-");
    replace(&mut testbed, 0, &this_server(), &load).await;
    if testbed.cluster.leader().await != Some(0) {
        run_ok(&testbed.cluster.nodes[0], &["cluster", "transfer-leadership", "--to", "node1"]);
    }
    let round = fail_daemon(&testbed.cluster, &load, "consensusd", Role::Leader, Failure::Crash).await.unwrap();
    assert_eq!(round.node, "node1");
    let evidence = Evidence::collect(&testbed.cluster, &round).await;
    assert!(round.kept_leader() || evidence.explains_elections(), "{round:#?}\n{evidence:#?}");
    stop_and_verify(&testbed, load).await;
}

#[test]
fn a_cluster_is_upgraded_and_downgraded_under_load() {
    let Some(released) = executables("0.1.0") else {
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
    let Some(released) = executables("0.1.0") else {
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
