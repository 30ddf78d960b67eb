//! Tests that replicas converge to the same state, even if their settings differ or one was down for a long time.

use crate::support::{
    TIMEOUT, await_healthy, healthy, healthy_three, one_node, poll_until, put_ok, stop, test_cluster,
};
use http::Method;
use mareedb_testbed::cluster::Cluster;
use mareedb_testbed::http::json_u64;

/// Settings that retain only two log segments.
const SMALL_LOG: &str = "[storage]\nsegment_bytes = 8388608\nlog_retain_bytes = 16777216\n";

/// Returns each node's applied index and digest for the data group.
async fn digests(cluster: &Cluster) -> Vec<(u64, String)> {
    let mut digests = Vec::new();
    for node in &cluster.nodes {
        let status = node.get_json("/v1/node").await.unwrap();
        let group = &status["groups"][1];
        digests.push((
            json_u64(&group["applied_index"]).unwrap_or(0),
            group["digest"].as_str().unwrap_or_default().to_owned(),
        ));
    }
    digests
}

/// DET-1: waits until all nodes have the same applied index and digest.
async fn await_same_state(cluster: &Cluster) {
    poll_until(async || match digests(cluster).await {
        digests if digests.iter().all(|digest| *digest == digests[0]) => Ok(()),
        digests => Err(format!("DET-1: {digests:?}\n{}", cluster.nodes[0].log_tail())),
    })
    .await;
}

/// Waits until all nodes have the same election history and `leader` won the latest election of both groups. Returns
/// that history.
async fn elections(cluster: &Cluster, leader: &str) -> serde_json::Value {
    poll_until(async || {
        let mut lists = Vec::new();
        for node in &cluster.nodes {
            lists.push(node.get_json("/v1/cluster/elections").await.unwrap());
        }
        let newest = |group: &str| {
            let items = lists[0]["items"].as_array().unwrap();
            items.iter().find(|item| item["group"] == group).cloned()
        };
        let known = ["0", "1"].iter().all(|group| newest(group).is_some_and(|item| item["leader"] == leader));
        let is_agreed = known && lists.iter().all(|list| *list == lists[0]);
        if is_agreed { Ok(lists.swap_remove(0)) } else { Err(format!("{lists:#?}")) }
    })
    .await
}

/// Transfers the leadership of all groups to a node.
pub(super) async fn make_leader(cluster: &Cluster, name: &str) {
    let path = format!("/v1/cluster/transfer-leadership?to={name}");
    poll_until(async || {
        let response = cluster.nodes[0].client().request(Method::POST, &path, &[], "".into(), TIMEOUT).await.unwrap();
        let status = cluster.nodes[0].get_json("/v1/cluster").await.unwrap();
        let leads_all = status["groups"].as_array().unwrap().iter().all(|group| group["leader"] == name);
        leads_all.then_some(()).ok_or(format!("{name} did not become leader: {response:?}"))
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_leaders_settings_apply_on_all_nodes_until_another_leads() {
    let testbed = test_cluster(3, "");
    // Only the second node has a small quota.
    testbed.cluster.nodes[1].add_setting("storage", "quota_bytes = 1000").unwrap();
    let testbed = healthy(testbed).await;
    let large = vec![b'v'; 2000];
    for (leader, status) in [("node1", 200), ("node2", 507), ("node3", 200)] {
        make_leader(&testbed.cluster, leader).await;
        for (index, node) in testbed.cluster.nodes.iter().enumerate() {
            let key = format!("{leader}-{index}");
            let response = node.client().put(&key, &large).await.unwrap();
            assert_eq!(response.status, status, "with {leader} as leader: {response:?}");
        }
        await_same_state(&testbed.cluster).await;
    }
    // The election history includes these transfers.
    let elections_before = elections(&testbed.cluster, "node3").await;
    let items = elections_before["items"].as_array().unwrap();
    for group in ["0", "1"] {
        let history: Vec<_> = items.iter().filter(|item| item["group"] == group).collect();
        assert_eq!(history[0]["leader"], "node3", "{elections_before:#}");
        assert_eq!(history[0]["reason"], "node2 handed over", "{elections_before:#}");
        assert_eq!(history[1]["leader"], "node2", "{elections_before:#}");
        let first = history.last().unwrap();
        assert_eq!(first["reason"], "no leader was known", "{elections_before:#}");
    }
    // RAFT-3: a leader returns after a restart of its consensusd with one election in each group.
    let leader = &testbed.cluster.nodes[2];
    let before = leader.signal_daemon("consensusd", nix::sys::signal::Signal::SIGKILL).unwrap();
    leader.await_restart("consensusd", before, TIMEOUT).await.unwrap();
    put_ok(leader, "after", b"v").await;
    let added = poll_until(async || {
        let after = elections(&testbed.cluster, "node3").await;
        let added = after["items"].as_array().unwrap().strip_suffix(&items[..]).filter(|added| added.len() == 2);
        added.map(<[_]>::to_vec).ok_or_else(|| format!("{after:#}"))
    });
    for election in added.await {
        assert!(election["leader"] == "node3" && election["reason"] == "its consensusd restarted", "{election:#}");
    }
}

/// A follower does not accept leadership until it has appended an entry since it started.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leadership_is_transferred_to_a_node_that_has_just_started() {
    let mut testbed = healthy_three().await;
    make_leader(&testbed.cluster, "node1").await;
    let node = &mut testbed.cluster.nodes[1];
    stop(node);
    node.start().unwrap();
    testbed.cluster.await_healthy(TIMEOUT).await.unwrap();
    make_leader(&testbed.cluster, "node2").await;
    let elections = elections(&testbed.cluster, "node2").await;
    let items = elections["items"].as_array().unwrap();
    for group in ["0", "1"] {
        let history: Vec<_> = items.iter().filter(|item| item["group"] == group).collect();
        let predecessor = history[1]["leader"].as_str().unwrap();
        assert_eq!(history[0]["leader"], "node2", "{elections:#}");
        assert_eq!(history[0]["reason"], format!("{predecessor} handed over"), "{elections:#}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_data_directory_without_its_log_is_damaged_not_new() {
    let mut testbed = one_node().await;
    put_ok(&testbed.cluster.nodes[0], "k", b"v").await;
    // A graceful stop flushes the state to disk.
    testbed.cluster.stop_all(TIMEOUT).unwrap();
    let node = &mut testbed.cluster.nodes[0];
    std::fs::remove_dir_all(node.data.join("log")).unwrap();
    node.start().unwrap();
    // DUR-2
    let code = node.await_exit(TIMEOUT).unwrap();
    let log = node.log_tail();
    assert_eq!(code, Some(81), "{log}");
    assert!(log.contains("but its log is missing"), "{log}");
    // The message must not suggest emptying the directory, because the node could not rejoin.
    assert!(!log.contains("empty"), "{log}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_was_down_for_too_long_catches_up_by_a_snapshot() {
    let mut testbed = healthy(test_cluster(3, SMALL_LOG)).await;
    let leader = testbed.cluster.leader().await.unwrap();
    let (down, writer) = ((leader + 1) % 3, &testbed.cluster.nodes[leader]);
    let addr = writer.rest();
    testbed.cluster.nodes[down].kill9().unwrap();
    let mut client = mareedb_testbed::http::Client::new(addr);
    let value = vec![b'v'; 512 << 10];
    for round in 0..120u32 {
        // Overwrite ten keys, so that the log grows but the state does not.
        let response = client.put(&format!("large-{}", round % 10), &value).await.unwrap();
        assert_eq!(response.status, 200, "{response:?}");
    }
    testbed.cluster.nodes[down].start().unwrap();
    await_healthy(&testbed).await;
    await_same_state(&testbed.cluster).await;
    let log = std::fs::read_to_string(&testbed.cluster.nodes[down].log).unwrap();
    assert!(
        log.contains("snapshot installed"),
        "the node caught up without a snapshot:\n{}",
        testbed.cluster.nodes[down].log_tail()
    );
    let read = testbed.cluster.nodes[down].client().get("/v1/kv/large-9?consistency=stale").await.unwrap();
    assert_eq!(read.body.len(), value.len());
}
