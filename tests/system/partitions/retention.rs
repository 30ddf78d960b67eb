//! Tests the retention of prefixes that span partitions.

use super::{are_stable, await_partitions, run_ok};
use crate::support::{TIMEOUT, TestCluster, poll_until, test_cluster};
use http::Method;
use mareedb_api::v1;
use mareedb_client::backup::Writer;
use serde_json::json;

/// Starts three nodes. The keys before `k/5` are only on the first one, and the others only on the last one.
async fn two_partitions_apart() -> TestCluster {
    let mut testbed = test_cluster(3, "");
    for node in &testbed.cluster.nodes {
        let text = std::fs::read_to_string(&node.config).unwrap();
        let spread = text.replace("replication_factor = 3", "replication_factor = 1\nplacement = \"spread\"");
        std::fs::write(&node.config, spread).unwrap();
    }
    testbed.cluster.start_all().unwrap();
    let node = &testbed.cluster.nodes[0];
    await_partitions(node, "one replica", |all| matches!(all, [only] if only.voters.len() == 1) && are_stable(all))
        .await;
    let partitions = [("", "node1"), ("k/5", "node3")].map(|(start, name)| v1::BackupPartition {
        start: start.into(),
        voters: vec![name.into()],
        replicas_pinned: true,
        ..Default::default()
    });
    let moment = v1::BackupMoment { id: vec![1; 16].into(), partitions: partitions.to_vec(), ..Default::default() };
    let (file, _) = Writer::new(tempfile::NamedTempFile::new().unwrap(), &moment, None).unwrap().finish().unwrap();
    run_ok(node, &["restore", file.path().to_str().unwrap()]);
    await_partitions(node, "the layout", |all| {
        are_stable(all) && all.iter().map(|it| &it.voters).eq(partitions.iter().map(|it| &it.voters))
    })
    .await;
    testbed
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn part_11_a_change_of_the_retention_reaches_a_partition_that_was_unavailable() {
    let mut testbed = two_partitions_apart().await;
    let [node, _, away] = &mut testbed.cluster.nodes[..] else { unreachable!() };
    run_ok(node, &["retention", "old/", "1d"]);
    away.kill9().unwrap();
    for (method, query) in [
        (Method::PUT, "prefix=k/&history_ms=5000"),
        (Method::DELETE, "prefix=old/"),
        (Method::PUT, "prefix=old/new/&history_ms=7000"),
    ] {
        // The meta group may have to elect a leader first.
        poll_until(async || {
            let path = format!("/v1/retention?{query}&timeout_ms=300");
            let response =
                node.client().request(method.clone(), &path, &[], Default::default(), TIMEOUT).await.unwrap();
            let text = String::from_utf8_lossy(&response.body).into_owned();
            if text.contains("the retention was changed, but") { Ok(()) } else { Err(text) }
        })
        .await;
    }
    away.start().unwrap();
    // The list has the shortest retention among the partitions, and `old/new/` cannot be added beside `old/`.
    poll_until(async || {
        let list = node.get_json("/v1/retention?encoding=utf8").await?;
        let prefixes = list["prefixes"].as_array().into_iter().flatten();
        let periods = Vec::from_iter(prefixes.map(|it| json!([it["prefix"], it["history_ms"]])));
        let is_complete = periods == [json!(["k/", 5_000]), json!(["old/new/", 7_000])];
        if is_complete { Ok(()) } else { Err(list.to_string()) }
    })
    .await;
}
