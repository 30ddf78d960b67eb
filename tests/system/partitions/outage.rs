//! Tests what a spread cluster serves while groups have lost their majority, and how they are recovered.

use super::leases::{grant, put_with};
use super::{are_stable, await_partitions, cli, client_at, run_ok};
use crate::cluster::healing::await_success;
use crate::support::{TIMEOUT, TestCluster, healthy, poll_until, test_cluster, test_cluster_at};
use mareedb_api::v1::{self, PartitionStatus};
use mareedb_client::backup::Writer;
use mareedb_client::{prefix, time};
use mareedb_testbed::cluster::Node;
use mareedb_testbed::net::Network;
use mareedb_testbed::tls::Protection;
use std::collections::BTreeSet;

/// The start and nodes of each partition. No node has all of them.
const LAYOUT: [(&str, [u8; 3]); 3] = [("", [1, 2, 4]), ("m", [3, 4, 5]), ("t", [1, 2, 3])];

/// Forms a cluster of five nodes, and restores an empty backup with [`LAYOUT`].
async fn restored_layout(testbed: TestCluster) -> TestCluster {
    for node in &testbed.cluster.nodes {
        node.add_setting("cluster", "placement = \"spread\"").unwrap();
        node.add_setting("cluster", &format!("zone = \"{}-rack\"", node.name)).unwrap();
    }
    let testbed = healthy(testbed).await;
    let node = &testbed.cluster.nodes[0];
    await_partitions(node, "spread placement", |all| all[0].voters.len() == 3).await;
    let partitions = LAYOUT.map(|(start, nodes)| v1::BackupPartition {
        start: start.into(),
        voters: nodes.map(|number| format!("node{number}")).into(),
        replicas_pinned: start != "t",
        ..Default::default()
    });
    let moment = v1::BackupMoment { id: vec![1; 16].into(), partitions: partitions.to_vec(), ..Default::default() };
    let (file, _) = Writer::new(tempfile::NamedTempFile::new().unwrap(), &moment, None).unwrap().finish().unwrap();
    run_ok(node, &["restore", file.path().to_str().unwrap()]);
    let is_like = |(it, wanted): (&PartitionStatus, &v1::BackupPartition)| {
        BTreeSet::from_iter(&it.voters) == BTreeSet::from_iter(&wanted.voters)
            && it.replicas_pinned == wanted.replicas_pinned
    };
    await_partitions(node, "the layout", |all| all.len() == 3 && all.iter().zip(&partitions).all(is_like)).await;
    testbed
}

/// Runs a command until its output contains `expected`, and returns that output.
async fn await_output(node: &Node, arguments: &[&str], expected: &str) -> String {
    poll_until(async || {
        let (_, text) = cli(node, arguments);
        if text.contains(expected) { Ok(text) } else { Err(format!("{arguments:?}: {text}")) }
    })
    .await
}

/// Reads a key at a revision from a node's own replica, and returns the body of the response.
async fn stale_read(node: &Node, key: &str, revision: u64) -> Result<String, String> {
    let path = format!("/v1/kv/{key}?consistency=stale&revision={revision}&timeout_ms=500");
    let response = node.client().get(&path).await.unwrap();
    let body = String::from_utf8_lossy(&response.body).into_owned();
    if response.status == 200 { Ok(body) } else { Err(body) }
}

/// Checks that node1 shows partition 2, of which it has no replica.
async fn check_screens(node: &Node) {
    assert!(run_ok(node, &["cluster", "status"]).contains("any one zone is tolerated (zone node1-rack: node1;"));
    for (path, field) in [("/v1/cluster/history", "leader_changes"), ("/v1/cluster/overview", "chains")] {
        poll_until(async || {
            let rows = node.get_json(path).await.unwrap()[field].take();
            rows.as_array().unwrap().iter().any(|row| row["group"] == 2).then_some(()).ok_or(rows.to_string())
        })
        .await;
    }
}

/// PART-9: checks what node3 serves while partition 2 has no majority.
async fn check_other_partitions(node: &Node) {
    let expected = "except the following.\nUnavailable: partition 2 (keys from m and before t)\nNO_QUORUM";
    await_output(node, &["cluster", "status"], expected).await;
    let client = client_at(node);
    let lease = client.lease(TIMEOUT).await.unwrap();
    client.put("y", "1").lease(&lease).await.unwrap();
    lease.revoke().await.unwrap();
    assert_eq!(client.get("y").await.unwrap(), None);

    // The key is newer than anything in partition 2, so a stale list that includes that partition leaves it out.
    let revision = client.put("u", "1").await.unwrap();
    poll_until(async || {
        let error = stale_read(node, "n", revision).await.unwrap_err();
        (error.contains("NO_QUORUM") && error.contains("needs the leader of partition 2")).then_some(()).ok_or(error)
    })
    .await;
    let watch = v1::WatchRequest { ranges: vec![prefix("n")], from_revision: revision, ..Default::default() };
    drop(client.watch_by(watch).await.unwrap());
    poll_until(async || {
        let consistency = v1::Consistency::Stale.into();
        let mut request = v1::RangeRequest { start: "o".into(), consistency, limit: 1, ..Default::default() };
        let pages = [client.next_page(&mut request).await.unwrap(), client.next_page(&mut request).await.unwrap()];
        let keys = pages.each_ref().map(|page| page.items.first().map(|item| item.key.clone()));
        let is_snapshot = pages[0].revision == pages[1].revision && pages[0].revision < revision;
        (is_snapshot && keys[0] == Some("o".into()) && keys[1] != Some("u".into()))
            .then_some(())
            .ok_or(format!("{pages:?}"))
    })
    .await;

    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("backup").to_string_lossy().into_owned();
    let text = run_ok(node, &["backup", "--partial", &file]);
    assert!(text.contains(" 4 keys") && text.contains("PARTIAL: it lacks keys from m and before t"), "{text}");
    assert!(cli(node, &["backup", "--partial", &file]).1.contains("never replaces"));
    assert!(cli(node, &["restore", &file]).1.contains("the backup is partial"));
}

/// LEASE-8: checks that a lease does not end while partition 2, which has adopted it, cannot close it.
async fn check_shared_lease(node: &Node, lease: &str) {
    let path = format!("/v1/leases/{lease}?timeout_ms=1000");
    let revoked = node.client().request(http::Method::DELETE, &path, &[], Default::default(), TIMEOUT).await.unwrap();
    assert!(String::from_utf8_lossy(&revoked.body).contains("OUTCOME_UNKNOWN"), "LEASE-8: {revoked:?}");
    let late = node.client().put(&format!("c?lease={lease}&timeout_ms=1000"), b"1").await.unwrap();
    assert_eq!(late.status, 503, "LEASE-8: {late:?}");
    assert!(client_at(node).get("b").await.unwrap().is_some(), "LEASE-8");
}

/// REC-5
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_that_loses_three_of_five_nodes_is_recovered_group_by_group() {
    let testbed = test_cluster(5, "[audit]\nprefixes = [\"billing/\"]").protected_by(Protection::Users);
    let before_restore = time::show(mareedb_ipc::world::wall_ms());
    let mut testbed = restored_layout(testbed).await;
    let nodes = &mut testbed.cluster.nodes;
    let client = client_at(&nodes[2]);
    let shared = grant(&nodes[0], "10m");
    assert_eq!([put_with(&nodes[0], "b", &shared).await, put_with(&nodes[0], "o", &shared).await], [200; 2]);
    for key in ["a", "n", "z"] {
        client.put(key, "kept").await.unwrap();
    }
    await_output(&nodes[2], &["get", "n", "--stale"], "kept").await;
    check_screens(&nodes[0]).await;

    nodes[3..].iter_mut().for_each(|node| node.kill9().unwrap());
    check_other_partitions(&nodes[2]).await;
    // These nodes have no replica of partition 2.
    for node in &nodes[..2] {
        await_output(node, &["get", "n", "--stale"], "kept").await;
        await_output(node, &["scan", "", "--stale", "--keys-only"], "a\nb\nn\no\n").await;
    }
    check_shared_lease(&nodes[2], &shared).await;
    await_output(&nodes[2], &["partition", "recover", "meta"], "a majority of the voters").await;
    await_output(&nodes[0], &["partition", "recover", "2"], "partition recover 2 --lost node4,node5").await;
    run_ok(&nodes[0], &["partition", "recover", "2", "--lost", "node4,node5"]);
    let is_healed = |all: &[PartitionStatus]| all[1].failures_tolerated == 1 && all[1].arriving.is_empty();
    for node in &nodes[..3] {
        await_partitions(node, "three new replicas", is_healed).await;
    }
    for key in ["b", "o"] {
        poll_until(async || client.get(key).await.unwrap().map_or(Ok(()), |_| Err(format!("{key} remains")))).await;
    }

    let revision = client_at(&nodes[1]).put("z", "later").await.unwrap();
    await_output(&nodes[2], &["get", "z", "--stale"], "later").await;
    nodes[0].kill9().unwrap();
    for node in &nodes[1..3] {
        await_output(node, &["cluster", "status"], "2/5 online").await;
    }
    // Another partition's revision is read without the meta group.
    assert_eq!(poll_until(async || stale_read(&nodes[2], "n", revision).await).await, "kept");
    let plan = await_output(&nodes[2], &["partition", "recover", "meta"], "--lost node1,node4,node5").await;
    let best = nodes.iter().find(|node| plan.contains(&format!("from {}", node.name))).unwrap();
    run_ok(best, &["partition", "recover", "meta", "--lost", "node1,node4,node5"]);
    await_output(&nodes[2], &["cluster", "status"], "2/2 online").await;
    await_output(best, &["auth", "log"], "recover the meta group without node1, node4, node5").await;
    let recovered = client_at(&nodes[1]).put("z", "recovered").await.unwrap();
    assert!(recovered - revision > mareedb_ipc::wire::Revision::from_unix_ms(8_000).0, "REC-8");

    // A time is resolved without the first partition. No history precedes the restore.
    let (_, text) = cli(&nodes[2], &["get", "z", "--at", &before_restore]);
    assert!(text.contains("compacted"), "{text}");
    // A recovery is rejected until the last report of the former leader has expired.
    await_output(&nodes[2], &["partition", "recover", "1"], "partition recover 1 --lost removed").await;
    run_ok(&nodes[2], &["partition", "recover", "1", "--lost", "removed"]);
    await_output(&nodes[2], &["cluster", "status"], "REPLICAS_MISSING").await;
    assert_eq!(client.delete_range(prefix("n")).await.unwrap(), 1);
    assert_eq!(client.count(prefix("")).await.unwrap(), 3);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn transactions_that_wait_for_a_lost_partition_are_shown_and_finished_when_it_returns() {
    const WRITERS: usize = 16;
    let mut testbed = restored_layout(test_cluster(5, "").protected_by(Protection::Users)).await;
    let nodes = &mut testbed.cluster.nodes;
    run_ok(&nodes[0], &["partition", "move", "2", "--leader", "node4"]);
    let (client, (committed, mut commits)) = (client_at(&nodes[0]), tokio::sync::mpsc::unbounded_channel());
    // A round deletes only decisions that have been applied, and adds others, so some are always undelivered.
    let mut writers = tokio::task::JoinSet::new();
    for writer in 0..WRITERS {
        let (client, committed) = (client.clone(), committed.clone());
        writers.spawn(async move {
            for value in (0..u32::MAX).map(|value| value.to_string()) {
                let txn = client.txn().put(format!("n{writer}"), value.clone()).put(format!("u{writer}"), value);
                let _ = committed.send(txn.await.map(drop).map_err(|error| error.to_string()));
            }
        });
    }
    for _ in 0..4 * WRITERS {
        assert_eq!(commits.recv().await, Some(Ok(())));
    }
    nodes[3..].iter_mut().for_each(|node| node.kill9().unwrap());
    writers.shutdown().await;

    await_output(&nodes[1], &["cluster", "status"], "TRANSACTIONS_WAITING").await;
    await_partitions(&nodes[1], "waiting", |all| all[1].waiting_transactions > 0).await;
    await_output(&nodes[1], &["partition", "recover", "2"], "Any transaction across partitions after revision").await;
    client.put("z", "other keys are not held").await.unwrap();

    nodes[3].start().unwrap();
    let is_resolved =
        |all: &[PartitionStatus]| all.iter().all(|it| it.leader.is_some() && it.waiting_transactions == 0);
    await_partitions(&nodes[1], "no waiting transaction", is_resolved).await;
    for writer in 0..WRITERS {
        let items = [client.get(format!("n{writer}")).await, client.get(format!("u{writer}")).await];
        let [lost, other] = items.map(|item| item.unwrap().map(|item| item.mod_revision));
        assert_eq!(lost, other, "TXN-1");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn transactions_that_wait_for_the_meta_group_are_shown() {
    const WRITERS: usize = 16;
    let mut testbed = healthy(test_cluster(3, "")).await;
    let nodes = &mut testbed.cluster.nodes;
    run_ok(&nodes[0], &["partition", "split", "m"]);
    let (client, (committed, mut commits)) = (client_at(&nodes[0]), tokio::sync::mpsc::unbounded_channel());
    // Each ticket that finishes a writer's parts is taken for the holds of another, so there are always some.
    let mut writers = tokio::task::JoinSet::new();
    for writer in 0..WRITERS {
        let (client, committed) = (client.clone(), committed.clone());
        writers.spawn(async move {
            for value in (0..u32::MAX).map(|value| value.to_string()) {
                let txn = client.txn().put(format!("a{writer}"), value.clone()).put(format!("u{writer}"), value);
                let _ = committed.send(txn.await.map(drop).map_err(|error| error.to_string()));
            }
        });
    }
    for _ in 0..4 * WRITERS {
        assert_eq!(commits.recv().await, Some(Ok(())));
    }
    nodes[1..].iter_mut().for_each(|node| node.kill9().unwrap());
    await_output(&nodes[0], &["cluster", "status"], "hold keys until the meta group is available").await;
    await_output(&nodes[0], &["cluster", "status"], "on node1 wait for a leader of").await;
    writers.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn part_9_a_follower_shows_no_leader_that_has_lost_its_majority() {
    let mut testbed = healthy(test_cluster(5, "")).await;
    let nodes = &mut testbed.cluster.nodes;
    run_ok(&nodes[0], &["partition", "split", "m"]);
    run_ok(&nodes[0], &["partition", "move", "2", "--leader", "node1"]);
    let is_placed =
        |all: &[PartitionStatus]| all.len() == 2 && are_stable(all) && all[1].leader.as_deref() == Some("node1");
    await_partitions(&nodes[1], "the leader", is_placed).await;
    // The write wakes the follower, which then has a view of its own.
    client_at(&nodes[1]).put("z", "kept").await.unwrap();
    await_output(&nodes[1], &["get", "z", "--stale"], "kept").await;
    nodes[2..].iter_mut().for_each(|node| node.kill9().unwrap());
    await_partitions(&nodes[1], "no leader", |all| all[1].state == "no_leader").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "runs in ./test --long"]
async fn rec_7_a_split_that_the_survivors_of_the_meta_group_have_missed_is_completed() {
    if !Network::is_available() {
        eprintln!("SKIPPED: network namespaces need root, ip and nsenter");
        return;
    }
    let network = Network::new(5).unwrap();
    let mut testbed = restored_layout(test_cluster_at(network.placements())).await;
    let nodes = &mut testbed.cluster.nodes;
    await_success(&nodes[0], &["cluster", "transfer-leadership", "--to", "node1"]).await;
    run_ok(&nodes[0], &["partition", "move", "2", "--leader", "node3"]);
    for node in &nodes[3..] {
        await_partitions(node, "the last change before the split", |all| all.len() == 3 && all[1].leader_pinned).await;
    }
    for key in ["n", "s"] {
        client_at(&nodes[0]).put(key, "kept").await.unwrap();
    }
    // node4 and node5 receive the split from the partition's leader, but not its record from the meta group's.
    for (from, to) in [(0, 3), (0, 4), (3, 0), (4, 0)] {
        network.switch.change(from, to, |link| link.cut = true);
    }
    // The request never completes, because only node3 can start the new partition.
    let split = async {
        loop {
            let (mut client, path) = (nodes[0].client(), "/v1/cluster/partitions/split?key=p");
            let response = client.request(http::Method::POST, path, &[], Default::default(), TIMEOUT).await.unwrap();
            assert_ne!(response.status, 200, "the survivors have received the record");
        }
    };
    let has_committed = |node: &Node| std::fs::read_to_string(&node.log).unwrap().contains("at=p");
    tokio::select! {
        () = split => {}
        () = poll_until(async || nodes[2..].iter().any(has_committed).then_some(()).ok_or(nodes[2].log_tail())) => {}
    }
    nodes[..3].iter_mut().for_each(|node| node.kill9().unwrap());

    let plan = await_output(&nodes[3], &["partition", "recover", "meta"], "--lost node1,node2,node3").await;
    let best = nodes.iter().find(|node| plan.contains(&format!("from {}", node.name))).unwrap();
    await_success(best, &["partition", "recover", "meta", "--lost", "node1,node2,node3"]).await;
    for key in ["n", "s"] {
        await_output(best, &["get", key], "kept").await;
        client_at(best).put(key, "written").await.unwrap();
    }
}
