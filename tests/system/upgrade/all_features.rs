//! Tests the rolling upgrade from the latest release, and the files of earlier ones, with all features in use.

use super::{load_on, replace_all};
use crate::etcd::{EtcdClient, await_etcd, serving_etcd};
use crate::support::releases::{executables, replace, run_released, this_server};
use crate::support::{TestCluster, plain_test_cluster_of, poll_until, run_ok, stop_and_verify, test_cluster};
use mareedb_client::{Client, v1};
use mareedb_testbed::release::Release;
use mareedb_testbed::tls::Protection;
use std::path::Path;

/// Starts released nodes with two partitions and the etcd API.
async fn released_cluster(released: &Path, count: u8, protection: Protection) -> TestCluster {
    let testbed = plain_test_cluster_of(released.join("maree-db-server"), count, "");
    let testbed = serving_etcd(testbed.protected_by(protection)).await;
    run_released(released, &testbed.cluster.nodes[0], &["partition", "split", "load-003"]);
    testbed
}

/// Moves a job across the boundary, and returns whether it has the `put_back` of format level 6.
async fn is_taken_safely(client: &Client, job: &'static str) -> bool {
    client.put(job, "job").await.unwrap();
    let (prefix, to) = (job.into(), Some("z/".into()));
    let take = v1::op::Take { prefix, to, ttl_ms: 600_000, put_back: true, ..Default::default() };
    client.txn().then(v1::op::Op::Take(take)).await.unwrap();
    let item = client.get("z/").await.unwrap().unwrap();
    client.delete("z/").await.unwrap();
    item.on_expiry.unwrap().put_back
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_with_partitions_etcd_keys_and_users_is_upgraded_under_load() {
    let Some(released) = executables(Release::latest().version) else { return };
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
    client.txn().put("a", "1").put("z", "1").await.unwrap();
    // Release 0.4.0 could not decode a job that is safe to put back.
    assert!(!is_taken_safely(&client, "a/1").await);
    run_ok(node, &["cluster", "finalize", "--stay-open"]);
    poll_until(async || is_taken_safely(&client, "a/2").await.then_some(()).ok_or("TAKE-1".to_owned())).await;
    stop_and_verify(&testbed, load).await;
    crate::partitions::order::check_real_time_order(&testbed.cluster.nodes).await;
    let item = EtcdClient::new(node.etcd()).get("k").await.unwrap().unwrap();
    assert_eq!((item.version, &item.value[..]), (4, &b"node3"[..]));
    run_ok(node, &["tamperlock", "seal"]);
    run_released(&released, node, &["tamperlock", "verify"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backups_and_exports_of_a_release_stay_usable() {
    for release in Release::all().filter(|release| release.has_partitions_and_etcd()) {
        let Some(released) = executables(release.version) else { continue };
        let clusters =
            (released_cluster(&released, 1, Protection::Open).await, serving_etcd(test_cluster(1, "")).await);
        let (old, new) = (&clusters.0.cluster.nodes[0], &clusters.1.cluster.nodes[0]);
        let dir = tempfile::tempdir().unwrap();
        let [backup, export] = ["backup", "keys.jsonl"].map(|name| dir.path().join(name).display().to_string());
        EtcdClient::new(old.etcd()).put("k", "etcd").await.unwrap();
        run_released(&released, old, &["put", "k", "native"]);
        run_released(&released, old, &["backup", &backup]);
        run_released(&released, old, &["put", "z", "exported"]);
        run_released(&released, old, &["export", &export]);

        run_ok(new, &["restore", &backup]);
        assert_eq!(run_ok(new, &["get", "k"]).trim_end(), "native");
        assert_eq!(EtcdClient::new(new.etcd()).get("k").await.unwrap().unwrap().value, "etcd");
        run_ok(new, &["import", &export]);
        assert_eq!(run_ok(new, &["get", "z"]).trim_end(), "exported");
    }
}
