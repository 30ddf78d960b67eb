//! Tests upgrades from the releases that have partitions and the etcd API, with all features in use.

use super::{load_on, replace_all};
use crate::etcd::{EtcdClient, await_etcd, serving_etcd};
use crate::support::releases::{executables, replace, this_server};
use crate::support::{TestCluster, code_and_text, plain_test_cluster_of, run_ok, stop_and_verify, test_cluster};
use mareedb_testbed::cluster::Node;
use mareedb_testbed::release::Release;
use mareedb_testbed::tls::{self, Protection};
use std::path::Path;
use std::process::Command;

/// Runs a command of the CLI in the directory `released`, and asserts that it succeeds.
fn run_released(released: &Path, node: &Node, arguments: &[&str]) {
    let mut command = Command::new(released.join("maree-db-cli"));
    command.env_clear().envs(tls::variables(node)).args(["--endpoint", &node.grpc()]).args(arguments);
    let (code, text) = code_and_text(command.output().expect("the released CLI should run"));
    assert_eq!(code, 0, "{arguments:?}: {text}");
}

/// Starts released nodes with two partitions and the etcd API.
async fn released_cluster(released: &Path, count: u8, protection: Protection) -> TestCluster {
    let testbed = plain_test_cluster_of(released.join("maree-db-server"), count, "");
    let testbed = serving_etcd(testbed.protected_by(protection)).await;
    run_released(released, &testbed.cluster.nodes[0], &["partition", "split", "load-003"]);
    testbed
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_with_partitions_etcd_keys_and_users_is_upgraded_under_load() {
    for release in Release::all().filter(|release| release.has_partitions_and_etcd()) {
        let Some(released) = executables(release.version) else { continue };
        let mut testbed = released_cluster(&released, 3, Protection::Users).await;
        let load = load_on(&testbed, "load-");
        EtcdClient::new(testbed.cluster.nodes[0].etcd()).put("k", "before").await.unwrap();
        replace_all(&mut testbed, &this_server(), &load).await;

        // Both versions serve every feature while one node is rolled back.
        replace(&mut testbed, 1, &released.join("maree-db-server"), &load).await;
        await_etcd(&testbed).await;
        run_released(&released, &testbed.cluster.nodes[0], &["partition", "split", "load-005"]);
        for node in &testbed.cluster.nodes {
            EtcdClient::new(node.etcd()).put("k", &node.name).await.unwrap();
        }
        run_ok(&testbed.cluster.nodes[1], &["tamperlock", "seal"]);
        replace(&mut testbed, 1, &this_server(), &load).await;

        let node = &testbed.cluster.nodes[0];
        let client = crate::partitions::client_at(node);
        let across = || client.txn().put("a", "1").put("z", "1");
        let rejected = across().await.unwrap_err();
        assert_eq!(rejected.code(), Some(mareedb_api::ErrorCode::TxnSpansPartitions), "{rejected}");
        let crossing = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&crossing, r#"{"key":"a","value":"1","ttl_ms":600000,"on_expiry":{"key":"z"}}"#).unwrap();
        let (code, text) = crate::support::cli_at(node, &["import", crossing.path().to_str().unwrap()]);
        assert!(code != 0 && text.contains(":1: on_expiry must write to the same partition"), "{text}");
        run_ok(node, &["cluster", "finalize"]);
        across().await.unwrap();
        stop_and_verify(&testbed, load).await;
        crate::partitions::order::check_real_time_order(&testbed.cluster.nodes).await;
        let item = EtcdClient::new(node.etcd()).get("k").await.unwrap().unwrap();
        assert_eq!((item.version, &item.value[..]), (4, &b"node3"[..]));
        run_ok(node, &["tamperlock", "seal"]);
        run_released(&released, node, &["tamperlock", "verify"]);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backups_exports_receipts_and_checkpoints_of_a_release_stay_usable() {
    for release in Release::all().filter(|release| release.has_partitions_and_etcd()) {
        let Some(released) = executables(release.version) else { continue };
        let clusters =
            (released_cluster(&released, 1, Protection::Open).await, serving_etcd(test_cluster(1, "")).await);
        let (old, new) = (&clusters.0.cluster.nodes[0], &clusters.1.cluster.nodes[0]);
        let dir = tempfile::tempdir().unwrap();
        let [backup, export, receipt, checkpoint] =
            ["backup", "keys.jsonl", "receipt", "checkpoint"].map(|name| dir.path().join(name).display().to_string());
        EtcdClient::new(old.etcd()).put("k", "etcd").await.unwrap();
        run_released(&released, old, &["put", "k", "native", "--receipt", &receipt]);
        run_released(&released, old, &["tamperlock", "verify", "--save", &checkpoint]);
        run_released(&released, old, &["backup", &backup]);
        run_released(&released, old, &["put", "z", "exported"]);
        run_released(&released, old, &["export", &export]);

        run_ok(old, &["tamperlock", "verify", "--since", &checkpoint, "--receipt", &receipt]);
        run_ok(new, &["restore", &backup]);
        assert_eq!(run_ok(new, &["get", "k"]).trim_end(), "native");
        assert_eq!(EtcdClient::new(new.etcd()).get("k").await.unwrap().unwrap().value, "etcd");
        run_ok(new, &["import", &export]);
        assert_eq!(run_ok(new, &["get", "z"]).trim_end(), "exported");
    }
}
