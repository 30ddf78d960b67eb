//! Tests restart and single-node recovery after all nodes are killed during partition splits.

use super::{are_stable, await_partitions, client_at};
use crate::support::{
    TestCluster, healthy, healthy_three, recover, run_ok, run_recover, stop_and_verify_data, test_cluster,
};
use mareedb_client::prefix;
use mareedb_testbed::cluster::Node;

const KEYS: usize = 40;

fn key(number: usize) -> String {
    format!("k/{number:02}")
}

/// Writes the keys, splits at each key in turn, and kills all nodes once the partition count reaches `partitions`.
async fn killed_while_splitting(partitions: usize) -> TestCluster {
    let mut testbed = healthy_three().await;
    let nodes = &mut testbed.cluster.nodes;
    let client = client_at(&nodes[0]);
    for number in 0..KEYS {
        client.put(key(number), "1").await.unwrap();
    }
    let mut rest = nodes[0].client();
    let splits = async {
        for number in 1..KEYS {
            let path = format!("/v1/cluster/partitions/split?key={}", key(number));
            let limit = crate::support::TIMEOUT;
            let _ = rest.request(http::Method::POST, &path, &[], bytes::Bytes::new(), limit).await;
        }
    };
    tokio::select! {
        _ = await_partitions(&nodes[1], "splits", |all| all.len() >= partitions) => {}
        () = splits => {}
    }
    nodes.iter_mut().for_each(|node| node.kill9().unwrap());
    testbed
}

/// Asserts that every key exists and can be written.
async fn check_keys(node: &Node) {
    let client = client_at(node);
    assert_eq!(client.count(prefix("k/")).await.unwrap(), KEYS as u64);
    for number in 0..KEYS {
        client.put(key(number), "2").await.unwrap();
    }
}

/// LIVE-8: the cluster has more partitions than a node campaigns for concurrently.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_partitions_elect_leaders_after_a_restart_of_all_nodes() {
    let mut testbed = killed_while_splitting(KEYS / 2).await;
    testbed.cluster.start_all().unwrap();
    check_keys(&testbed.cluster.nodes[2]).await;
    let sleep =
        |all: &[mareedb_api::v1::PartitionStatus]| are_stable(all) && all[1..].iter().all(|it| it.state == "asleep");
    await_partitions(&testbed.cluster.nodes[2], "sleep", sleep).await;
}

/// REC-3
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_survivor_completes_its_pending_splits() {
    let mut testbed = killed_while_splitting(4).await;
    // A node may know of a partition that it has not yet cloned from the parent.
    let has_all = |node: &&mut Node| run_recover(node, &["plan"]).status.success();
    let node = testbed.cluster.nodes.iter_mut().find(has_all).expect("at least one node should have all partitions");
    recover(node);
    let name = node.name.clone();
    await_partitions(node, "one voter", |all| are_stable(all) && all.iter().all(|it| it.voters == [name.clone()]))
        .await;
    check_keys(node).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_data_directory_with_writes_across_partitions_passes_verification() {
    let mut testbed = healthy(test_cluster(1, "")).await;
    let node = &mut testbed.cluster.nodes[0];
    run_ok(node, &["partition", "split", &key(KEYS / 2)]);
    let client = client_at(node);
    // Writes alternate between the partitions, and a read across both advances their clocks.
    for number in 0..KEYS / 2 {
        client.put(key(number), "1").await.unwrap();
        client.put(key(KEYS - 1 - number), "1").await.unwrap();
        assert_eq!(client.count(prefix("k/")).await.unwrap(), 2 * number as u64 + 2);
    }
    stop_and_verify_data(node);
}
