//! Tests the pins and ids that a restore leaves behind.

use super::{await_partitions, client_at, run_ok};
use crate::support::{TestCluster, await_json, healthy, poll_until, run, test_cluster};
use mareedb_api::v1;
use mareedb_client::{Connection, Repeat};
use mareedb_testbed::cluster::Node;

async fn spread_node() -> TestCluster {
    let testbed = test_cluster(1, "");
    testbed.cluster.nodes[0].add_setting("cluster", "placement = \"spread\"").unwrap();
    let testbed = healthy(testbed).await;
    let node = &testbed.cluster.nodes[0];
    await_json(node, "/v1/cluster/partitions", |list| list["partitions"][0]["preferred_leader"].is_string()).await;
    testbed
}

/// Sends the first or the last step of an empty backup, whose `layout` has the start and the node of each partition.
/// Returns whether each partition is pinned afterwards.
async fn restore(node: &Node, layout: &[(&'static str, &str)], last: bool) -> Result<Vec<bool>, String> {
    let partitions = layout.iter().map(|(start, voter)| v1::BackupPartition {
        start: (*start).into(),
        voters: vec![(*voter).into()],
        replicas_pinned: true,
        ..Default::default()
    });
    let moment = v1::BackupMoment { id: vec![1; 16].into(), partitions: partitions.collect(), ..Default::default() };
    send_step(node, v1::RestoreRequest { moment: Some(moment), last, ..Default::default() }).await?;
    Ok(pins(node).await)
}

/// Repeats a step of a restore until no change of the partitions is pending.
async fn send_step(node: &Node, request: v1::RestoreRequest) -> Result<(), String> {
    let client = client_at(node);
    let call = |channel, _| {
        let request = request.clone();
        async move { Connection::backups(channel).restore(request).await }
    };
    poll_until(async || match client.connection().call(Repeat::Harmless, call).await {
        Ok(response) if response.get_ref().pending > 0 => Err(format!("{response:?}")),
        result => Ok(result.map(drop).map_err(|error| error.to_string())),
    })
    .await
}

async fn pins(node: &Node) -> Vec<bool> {
    await_partitions(node, "a list", |_| true).await.iter().map(|it| it.replicas_pinned || it.leader_pinned).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_only_partition_gets_its_pin_when_its_restore_completes() {
    let testbed = spread_node().await;
    let (node, layout) = (&testbed.cluster.nodes[0], [("", "node1")]);
    restore(node, &layout, false).await.unwrap();
    // The restore could be abandoned at any moment, so it must not pin the partition even briefly.
    let log = std::fs::read_to_string(&node.log).unwrap();
    assert!(!log.contains("unpin partition"), "{log}");
    assert!(run(node, &["partition", "split", "m"], 1).contains("in progress; nothing was split at the key 'm'"));
    run_ok(node, &["restore", "--abandon"]);
    assert_eq!(pins(node).await, [false]);

    restore(node, &layout, false).await.unwrap();
    assert_eq!(restore(node, &layout, true).await.unwrap(), [true]);
    // Rejected splits use no id.
    assert_eq!(run_ok(node, &["partition", "split", "m"]), "Partition 2 begins at m.\n");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_pins_partitions_only_to_their_own_nodes_and_until_it_is_abandoned() {
    let testbed = spread_node().await;
    let node = &testbed.cluster.nodes[0];
    let layout = [("", "node1"), ("m", "node1"), ("t", "gone")];
    assert_eq!(restore(node, &layout, false).await.unwrap(), [true, true, false]);
    // With --single-partition, the CLI sends no layout.
    assert!(restore(node, &[], false).await.unwrap_err().contains("this restore has several partitions"));
    // The last step pins the leaders before it completes the restore.
    run_ok(node, &["partition", "move", "3", "--leader", "node1"]);
    run_ok(node, &["restore", "--abandon"]);
    assert_eq!(pins(node).await, [false; 3]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_split_by_size_waits_for_a_restore_and_wastes_no_id() {
    let testbed = test_cluster(1, "");
    testbed.cluster.nodes[0].add_setting("cluster", "split_bytes = 100000").unwrap();
    let testbed = healthy(testbed).await;
    let node = &testbed.cluster.nodes[0];
    let moment = Some(v1::BackupMoment { id: vec![1; 16].into(), ..Default::default() });
    let step = v1::RestoreRequest { moment, ..Default::default() };
    // The second key exceeds the limit. Each further one awaits another report, which could contain a split key.
    for (first, key) in (0..).zip(["a", "b", "c", "d"]) {
        let (key, value) = (key.into(), vec![0; 60_000].into());
        let item = v1::Item { key, value, create_revision: 1, mod_revision: 1, version: 1, ..Default::default() };
        let record = v1::BackupRecord { record: Some(v1::backup_record::Record::Item(item)), ..Default::default() };
        send_step(node, v1::RestoreRequest { first, records: vec![record], ..step.clone() }).await.unwrap();
        await_partitions(node, "the size", |all| all[0].bytes > Some((first + 1) * 60_000)).await;
    }
    send_step(node, v1::RestoreRequest { first: 4, last: true, ..step }).await.unwrap();
    let all = await_partitions(node, "the split", |all| all.len() > 1).await;
    assert!(all.iter().any(|it| it.id == 2), "{all:?}");
}
