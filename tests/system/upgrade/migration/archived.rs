//! Opens the archives of crashed clusters: with all nodes, with one missing, and with a crash after each step.

use super::assert_waits;
use super::crashed::{Crashed, Mode};
use crate::etcd::{EtcdClient, serving_etcd};
use crate::support::{await_healthy, await_json, kill_and_await_daemons, poll_until, put_file, put_ok};
use crate::support::{code_and_text, recover, run_ok, server_with_faults, test_cluster};
use crate::upgrade::data;
use mareedb_ipc::wire::stable::command::MIN_LEVEL;
use mareedb_testbed::cluster::Node;
use std::process::Command;

/// The file that makes consensusd stop after a step, and what it then logs.
const STOP_FILE: &str = "stop-migration-after";
const STOPPED: &str = "stopped after a step of the migration";

fn check_warns(node: &Node) -> bool {
    let mut check = Command::new(env!("CARGO_BIN_EXE_maree-db-server"));
    let (code, text) = code_and_text(check.arg("--check").arg("--config").arg(&node.config).output().unwrap());
    assert_eq!(code, 0, "{text}");
    text.contains("with no rollback")
}

/// The nodes with the shortest logs start first, so the node with the unconfirmed entry misses the migration.
async fn with_a_missing_node(crashed: Crashed) {
    let (mut unpacked, is_old) = (crashed.unpack(), crashed.release.level < MIN_LEVEL);
    let (order, nodes) = (&unpacked.content.crash_order, &mut unpacked.testbed.cluster.nodes);
    assert_eq!(check_warns(&nodes[order[0]]), is_old);
    for (count, index) in order[..crashed.quorum()].iter().enumerate() {
        if is_old && count == crashed.quorum() - 1 {
            // MIG-1
            assert_waits(&nodes[order[0]], "Start at least 1 of these").await;
        }
        nodes[*index].start().unwrap();
    }
    let lagging = &nodes[order[0]];
    await_json(lagging, "/v1/kv?limit=1", |_| true).await;
    assert!(data::read(lagging).await.items == unpacked.content.items, "the keys differ");
    run_ok(lagging, &["put", "expiring", "v", "--ttl", "1h"]);
    run_ok(lagging, &["del", "expiring"]);
    assert!(!check_warns(lagging));
    crashed.assert_migrates(&mut unpacked).await;
}

/// Kills all nodes as soon as one has completed `step`.
async fn with_a_crash_after(crashed: Crashed, step: &str) {
    eprintln!("crashing after the step '{step}'");
    let mut unpacked = crashed.unpack();
    let cluster = &mut unpacked.testbed.cluster;
    cluster.allow_faults().unwrap();
    for node in &mut cluster.nodes {
        node.set_executable(server_with_faults());
        put_file(node, STOP_FILE, step);
    }
    cluster.start_all().unwrap();
    poll_until(async || {
        let has_stopped = |node: &Node| std::fs::read_to_string(&node.log).unwrap().contains(STOPPED);
        cluster.nodes.iter().any(has_stopped).then_some(()).ok_or(cluster.nodes[0].log_tail())
    })
    .await;
    for node in &mut cluster.nodes {
        kill_and_await_daemons(node);
        put_file(node, STOP_FILE, "");
    }
    crashed.assert_migrates(&mut unpacked).await;
}

async fn opens(version: &str, mode: Mode) {
    let crashed = Crashed::of(version, mode).await;
    crashed.assert_migrates(&mut crashed.unpack()).await;
    with_a_missing_node(crashed).await;
    if crashed.release.level < MIN_LEVEL {
        let steps: &[&str] = match mode {
            Mode::Bft => &["saved", "metadata"],
            Mode::Raft if crashed.is_split() => &["saved", "metadata", "group", "partition"],
            Mode::Raft => &["saved", "metadata", "group"],
        };
        for step in steps {
            with_a_crash_after(crashed, step).await;
        }
    }
    if mode == Mode::Raft {
        a_survivor_recovers(crashed).await;
    }
    if !crashed.release.is_first() {
        the_backup_restores(crashed).await;
    }
}

/// MIG-1: the recovery of a lost majority also migrates the survivor.
async fn a_survivor_recovers(crashed: Crashed) {
    let mut unpacked = crashed.unpack();
    let survivor = unpacked.testbed.cluster.nodes.swap_remove(unpacked.content.crash_order[2]);
    unpacked.testbed.cluster.nodes = vec![survivor];
    recover(&mut unpacked.testbed.cluster.nodes[0]);
    let node = &unpacked.testbed.cluster.nodes[0];
    await_json(node, "/v1/kv?limit=1", |_| true).await;
    assert!(data::read(node).await.items == unpacked.content.items, "the keys differ");
    put_ok(node, "a", b"1").await;
    run_ok(node, &["put", "z", "1", "--ttl", "1h"]);
}

async fn the_backup_restores(crashed: Crashed) {
    let (unpacked, testbed) = (crashed.unpack(), serving_etcd(test_cluster(1, "")).await);
    let node = &testbed.cluster.nodes[0];
    run_ok(node, &["restore", &unpacked.file("backup")]);
    await_healthy(&testbed).await;
    let (mut expected, restored) = (unpacked.content.items.clone(), data::read(node).await.items);
    // The last writes followed the backup.
    expected.retain(|key, _| restored.contains_key(key));
    assert_eq!(unpacked.content.items.len() - expected.len(), super::crashed::MISSED_WRITES);
    assert!(restored == expected, "the keys differ");
    for (key, (value, _)) in &unpacked.content.etcd {
        assert_eq!(EtcdClient::new(node.etcd()).get(key).await.unwrap().unwrap().value, value);
    }
}

/// Defines one test for each archive, because all uses of an archive need the same addresses.
macro_rules! archives {
    ($($name:ident: $version:literal, $mode:ident;)*) => {
        $(
            #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
            async fn $name() {
                Box::pin(opens($version, Mode::$mode)).await;
            }
        )*

        #[test]
        fn each_release_has_a_test_for_each_of_its_modes() {
            let tested = [$(($version, Mode::$mode)),*];
            for release in mareedb_testbed::release::Release::all() {
                assert!(tested.contains(&(release.version, Mode::Raft)), "{release}");
                assert!(tested.contains(&(release.version, Mode::Bft)) || release.is_first(), "{release}");
            }
        }
    };
}

archives! {
    a_crashed_cluster_of_0_1_opens: "0.1.0", Raft;
    a_crashed_cluster_of_0_2_opens: "0.2.0", Raft;
    a_crashed_cluster_of_0_3_opens: "0.3.0", Raft;
    a_crashed_cluster_of_0_4_opens: "0.4.0", Raft;
    crashed_validators_of_0_2_open: "0.2.0", Bft;
    crashed_validators_of_0_3_open: "0.3.0", Bft;
    crashed_validators_of_0_4_open: "0.4.0", Bft;
}
