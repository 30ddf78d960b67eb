//! Tests that revisions follow real time across partitions, although the nodes' clocks differ (PART-6).

use super::{are_stable, await_partitions, client_at, run_ok};
use crate::support::{
    TIMEOUT, TestCluster, healthy, healthy_three, poll_until, put_file, run, server_with_faults, test_cluster,
    test_cluster_of,
};
use futures::future::{join, join_all};
use mareedb_api::v1;
use mareedb_client::{Client, Event, prefix};
use mareedb_ipc::wire::Revision;
use mareedb_ipc::world::wall_ms;
use mareedb_testbed::cluster::Node;
use mareedb_testbed::http::json_u64;
use mareedb_testbed::tls::Protection;
use nix::sys::signal::Signal;
use std::cell::Cell;
use std::collections::BTreeSet;
use tokio::time::{Instant, timeout};

async fn list_at(client: &Client, prefix: &'static str, revision: u64) -> (u64, Vec<u64>) {
    let mut request = v1::RangeRequest { prefix: Some(prefix.into()), revision, ..Default::default() };
    let page = client.next_page(&mut request).await.unwrap();
    (page.revision, page.items.iter().map(|item| item.mod_revision).collect())
}

/// Writes the keys "a" and "z" through different nodes, and checks the revisions of the writes and of lists. Returns
/// the revisions of the writes.
pub async fn check_real_time_order(nodes: &[Node]) -> Vec<u64> {
    let (clients, mut written) = (Vec::from_iter(nodes.iter().map(client_at)), Vec::new());
    for round in 0..3 {
        let [first, second, reader] = [0, 1, 2].map(|at| &clients[(round + at) % 3]);
        let (cause, effect) = (first.put("a", "1").await.unwrap(), second.put("z", "1").await.unwrap());
        assert!(written.last() < Some(&cause) && cause < effect, "PART-6: {written:?}, {cause}, {effect}");
        assert_eq!(list_at(reader, "a", effect).await, (effect, vec![cause]));
        let (listed, _) = list_at(first, "a", 0).await;
        assert_eq!(list_at(reader, "z", listed).await, (listed, vec![effect]), "a list covers other partitions");
        written.extend([cause, effect]);
    }
    written
}

async fn commit_index(node: &Node, group: u64) -> u64 {
    let status = node.get_json("/v1/cluster").await.unwrap();
    let group = status["groups"].as_array().unwrap().iter().find(|it| json_u64(&it["id"]) == Some(group)).unwrap();
    json_u64(&group["commit_index"]).unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn part_6_revisions_follow_real_time_whatever_the_clocks_say() {
    let testbed = healthy(test_cluster_of(server_with_faults(), 3, "").protected_by(Protection::Users)).await;
    let nodes = &testbed.cluster.nodes;
    put_file(&nodes[0], "clock", "300");
    let client = client_at(&nodes[2]);
    run_ok(&nodes[0], &["partition", "split", "m", "t"]);
    for (partition, leader) in [("1", "node1"), ("2", "node3"), ("3", "node2")] {
        run_ok(&nodes[0], &["partition", "move", partition, "--leader", leader]);
    }
    let is_placed = |all: &[v1::PartitionStatus]| {
        all.iter().map(|it| it.leader.as_deref()).eq(["node1", "node3", "node2"].map(Some))
    };
    await_partitions(&nodes[2], "the leaders", |all| are_stable(all) && is_placed(all)).await;

    // A watch delivers the writes in their order, and makes the idle partition log nothing for them.
    let mut watch = client.watch(prefix("")).await.unwrap();
    let (before, mut written, mut delivered) = (commit_index(&nodes[2], 2).await, Vec::new(), Vec::new());
    for _ in 0..3 {
        written.extend(check_real_time_order(nodes).await);
    }
    while delivered.len() < written.len() {
        delivered.extend(timeout(TIMEOUT, watch.changes()).await.unwrap().unwrap().iter().map(|it| it.revision));
    }
    assert_eq!(delivered, written);
    // The new leader may log its first entries and a seal.
    assert!(commit_index(&nodes[2], 2).await <= before + 4);

    // The watch of an idle partition reaches the revision of a list on another node.
    let request = v1::WatchRequest { ranges: vec![prefix("n")], progress_ms: 100, ..Default::default() };
    let mut idle = client.watch_by(request).await.unwrap();
    let (listed, _) = list_at(&client_at(&nodes[0]), "n", 0).await;
    let reached = async { while !matches!(idle.next().await.unwrap(), Event::Progress(at) if at >= listed) {} };
    timeout(TIMEOUT, reached).await.expect("WATCH-7");

    // Neither a restarted issuer of tickets nor a new one repeats a ticket.
    let leader = &nodes[testbed.cluster.leader().await.unwrap()];
    let killed = leader.signal_daemon("consensusd", Signal::SIGKILL).unwrap();
    leader.await_restart("consensusd", killed, TIMEOUT).await.unwrap();
    written.extend(check_real_time_order(nodes).await);
    crate::support::await_healthy(&testbed).await;
    run_ok(leader, &["cluster", "transfer-leadership"]);
    written.extend(check_real_time_order(nodes).await);
    assert!(written.is_sorted(), "{written:?}");
    run_ok(&nodes[1], &["tamperlock", "verify"]);
    let log = std::fs::read_to_string(&nodes[2].log).unwrap();
    assert!(log.lines().any(|line| line.contains("became the leader") && line.contains("partition 2")), "{log}");
}

/// Splits the keys at "m". The first partition stays with the meta leader, whose index is returned, and the next node
/// leads the second.
async fn split_with_two_leaders(testbed: &TestCluster) -> usize {
    let (nodes, first) = (&testbed.cluster.nodes, testbed.cluster.leader().await.unwrap());
    run_ok(&nodes[0], &["partition", "split", "m"]);
    let leaders = [first, (first + 1) % 3].map(|at| nodes[at].name.as_str());
    for (partition, leader) in ["1", "2"].into_iter().zip(leaders) {
        run_ok(&nodes[0], &["partition", "move", partition, "--leader", leader]);
    }
    let is_placed = |all: &[v1::PartitionStatus]| all.iter().map(|it| it.leader.as_deref()).eq(leaders.map(Some));
    await_partitions(&nodes[0], "the leaders", |all| are_stable(all) && is_placed(all)).await;
    first
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lin_5_a_get_includes_every_write_up_to_the_revision_of_an_earlier_list() {
    let testbed = healthy_three().await;
    let first = split_with_two_leaders(&testbed).await;
    let (clients, is_done) = (Vec::from_iter(testbed.cluster.nodes.iter().map(client_at)), Cell::new(false));
    let write = async {
        let mut written = BTreeSet::new();
        while written.len() < 100 {
            written.insert(clients[(first + 1) % 3].put("z", "1").await.unwrap());
        }
        is_done.set(true);
        written
    };
    let read = async |client: &Client| {
        let mut seen = Vec::new();
        while !is_done.get() {
            let (listed, _) = list_at(client, "a", 0).await;
            seen.push((listed, client.get("z").await.unwrap().map_or(0, |item| item.mod_revision)));
        }
        seen
    };
    let (written, seen) = Box::pin(join(write, join_all(clients.iter().map(|client| Box::pin(read(client)))))).await;
    for (listed, got) in seen.into_iter().flatten() {
        let missed = written.range(got + 1..).next().filter(|revision| **revision <= listed);
        assert_eq!(missed, None, "LIN-5: a list at {listed} was followed by a get of {got}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lin_6_the_clock_of_a_node_that_leads_nothing_has_no_effect_on_revisions() {
    let testbed = healthy(test_cluster_of(server_with_faults(), 3, "")).await;
    let first = split_with_two_leaders(&testbed).await;
    let (leader, follower) = (&testbed.cluster.nodes[first], &testbed.cluster.nodes[(first + 2) % 3]);
    client_at(leader).put("a", "1").await.unwrap();
    // A new process follows its clock until it has compared that with the others.
    put_file(follower, "clock", "86400000");
    let killed = follower.signal_daemon("consensusd", Signal::SIGKILL).unwrap();
    follower.await_restart("consensusd", killed, TIMEOUT).await.unwrap();
    for _ in 0..3 {
        let request = v1::RangeRequest { at_unix_ms: wall_ms(), ..Default::default() };
        assert_eq!(client_at(follower).read_range(request).await.unwrap().list.items.len(), 1);
    }
    let written_ms = Revision(client_at(leader).put("a", "2").await.unwrap()).unix_ms();
    assert!(written_ms.abs_diff(wall_ms()) < 60_000, "LIN-6: {written_ms}");
}

/// LIN-4
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn part_6_without_a_quorum_a_range_with_bounded_staleness_is_a_snapshot() {
    let mut testbed = healthy_three().await;
    let [node, others @ ..] = &mut testbed.cluster.nodes[..] else { unreachable!() };
    run_ok(node, &["partition", "split", "m"]);
    await_partitions(node, "the split", |all| all.len() == 2 && are_stable(all)).await;
    let client = client_at(node);
    let bounded = v1::RangeRequest { max_staleness_ms: 3_600_000, ..Default::default() };
    let stale = v1::RangeRequest { consistency: v1::Consistency::Stale.into(), ..Default::default() };
    let read = async |request: &v1::RangeRequest| client.next_page(&mut request.clone()).await.unwrap();
    let write_and_apply = async |key: &'static str| {
        client.put(key, "1").await.unwrap();
        poll_until(async || {
            let response = node.client().get(&format!("/v1/kv/{key}?consistency=stale")).await.unwrap();
            (response.status == 200).then_some(()).ok_or(format!("{response:?}"))
        })
        .await;
    };
    write_and_apply("a").await;
    write_and_apply("z").await;
    assert_eq!(read(&bounded).await.items.len(), 2);
    assert!(age_ms(node, "consistency=stale").await.is_some());
    assert!(!is_mixed(node, "consistency=stale").await);
    let listed = Instant::now();
    // The node has these writes, but cannot know whether it has all earlier ones.
    write_and_apply("b").await;
    write_and_apply("y").await;
    others.iter_mut().for_each(|node| node.kill9().unwrap());

    let mut request = v1::RangeRequest { limit: 1, ..bounded };
    let pages = [client.next_page(&mut request).await.unwrap(), client.next_page(&mut request).await.unwrap()];
    assert_eq!(pages.map(|page| page.items[0].key.clone()), ["a", "z"]);
    let elapsed_ms = u64::try_from(listed.elapsed().as_millis()).unwrap();
    let age = age_ms(node, "max_staleness_ms=3600000").await.unwrap();
    assert!((elapsed_ms..3_600_000).contains(&age), "{age}");
    let rejected = node.client().get("/v1/kv?max_staleness_ms=1&timeout_ms=300").await.unwrap().json();
    assert_eq!(rejected["code"], "NOT_READY", "{rejected}");
    // The write to y is left out, because the node cannot know whether partition 1 had a write before it.
    let snapshot = client.read_range(stale).await.unwrap();
    assert_eq!(Vec::from_iter(snapshot.list.items.iter().map(|item| item.key.clone())), ["a", "b", "z"]);
    assert!(!snapshot.mixed_revisions && snapshot.age.unwrap().as_millis() >= elapsed_ms.into(), "{snapshot:?}");
    for query in ["consistency=stale", "consistency=stale&count=true", "max_staleness_ms=3600000"] {
        assert!(age_ms(node, query).await.is_some() && !is_mixed(node, query).await, "{query}");
    }
    assert!(!run_ok(node, &["scan", "--stale", "-o", "json"]).contains("mixed_revisions"));
    for command in [&["scan"][..], &["scan", "--count"]] {
        assert!(run_ok(node, &[command, &["--max-staleness", "1h"]].concat()).contains("note: the data is at most"));
    }
    for command in [&["scan"][..], &["scan", "--count"], &["get", "a"]] {
        let text = run(node, &[command, &["--max-staleness", "1ms", "--timeout", "1s"]].concat(), 1);
        assert!(text.contains("replace it with --stale") && !text.contains("max_staleness_ms"), "{text}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stale_range_whose_partitions_retain_no_common_revision_is_marked() {
    let mut testbed = healthy(test_cluster(3, "[storage]\nhistory_ms = 1000\n")).await;
    let [node, others @ ..] = &mut testbed.cluster.nodes[..] else { unreachable!() };
    run_ok(node, &["partition", "split", "m"]);
    await_partitions(node, "the split", |all| all.len() == 2 && are_stable(all)).await;
    let client = client_at(node);
    client.put("z", "1").await.unwrap();
    let revision = client.put("a", "1").await.unwrap();
    // Partition 2 stays idle until partition 1 has dropped a later revision.
    poll_until(async || {
        client.put("a", "2").await.unwrap();
        let read = node.client().get(&format!("/v1/kv/a?consistency=stale&revision={revision}")).await.unwrap();
        (read.status == 410).then_some(()).ok_or(format!("{read:?}"))
    })
    .await;
    others.iter_mut().for_each(|node| node.kill9().unwrap());

    let stale = v1::RangeRequest { consistency: v1::Consistency::Stale.into(), ..Default::default() };
    poll_until(async || {
        let read = client.read_range(stale.clone()).await.map_err(|error| error.to_string())?;
        (read.mixed_revisions && read.list.items.len() == 2).then_some(()).ok_or(format!("{read:?}"))
    })
    .await;
    assert!(is_mixed(node, "consistency=stale").await && is_mixed(node, "consistency=stale&count=true").await);
    for (options, marks) in [(&[][..], 2), (&["--count"], 1)] {
        let text = run_ok(node, &[&["scan", "--stale", "-o", "json"], options].concat());
        assert!(text.contains("not a snapshot") && text.matches("mixed_revisions").count() == marks, "{text}");
    }
}

/// Returns whether a range of all keys reports that it is not a snapshot.
async fn is_mixed(node: &Node, query: &str) -> bool {
    let response = node.client().get(&format!("/v1/kv?{query}")).await.unwrap();
    assert_eq!(response.status, 200, "{response:?}");
    response.headers.contains_key("mareedb-mixed-revisions")
}

/// Returns the age that a range of all keys reports.
async fn age_ms(node: &Node, query: &str) -> Option<u64> {
    let response = node.client().get(&format!("/v1/kv?{query}")).await.unwrap();
    assert_eq!(response.status, 200, "{response:?}");
    Some(response.headers.get("mareedb-age-ms")?.to_str().unwrap().parse().unwrap())
}
