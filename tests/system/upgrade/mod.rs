//! Tests compatibility with the releases. The latest one is upgraded and rolled back under load, and its CLI and API
//! keep working. The data of every release opens. Without the released executables, only the archives are tested.

mod all_features;
mod archive;
mod cli;
mod contract;
mod data;
mod etcd_values;
mod migration;
mod stored;

use crate::support::elections::Evidence;
use crate::support::releases::{released_server, replace, this_server};
use crate::support::{TestCluster, healthy, plain_test_cluster_of, run_ok, stop_and_verify};
use mareedb_testbed::cluster::Node;
use mareedb_testbed::failover::{Failure, Role, fail_daemon};
use mareedb_testbed::load::{Load, Plan};
use mareedb_testbed::release::Release;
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
async fn raft_3_a_restarted_leader_returns_among_followers_of_an_earlier_release() {
    let Some(old) = released_server(Release::latest().version) else {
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

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_is_upgraded_and_downgraded_under_load() {
    let Some(old) = released_server(Release::latest().version) else { return };
    let mut testbed = healthy(plain_test_cluster_of(old.clone(), 3, "")).await;
    let load = load_on(&testbed, "upgrade-");
    replace_all(&mut testbed, &this_server(), &load).await;
    replace_all(&mut testbed, &old, &load).await;
    stop_and_verify(&testbed, load).await;
}
