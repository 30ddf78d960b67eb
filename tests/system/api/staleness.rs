//! Tests reads with `max_staleness_ms` on a node that has lost its peers, its network or a daemon.

use crate::support::{
    TIMEOUT, block_on, cli, has_namespaces, healthy, healthy_three, metric, poll_until, put_ok, test_cluster_at,
};
use mareedb_testbed::cluster::Node;
use mareedb_testbed::http::Response;
use mareedb_testbed::net::Network;
use nix::sys::signal::Signal;
use std::time::{Duration, Instant};

const HOUR_MS: u64 = 3_600_000;

/// Reads the key `k` with a staleness limit.
async fn read(node: &Node, max_staleness_ms: u64, extra_query: &str) -> Response {
    let path = format!("/v1/kv/k?max_staleness_ms={max_staleness_ms}{extra_query}");
    node.client().get(&path).await.expect("the request failed")
}

/// Makes `node` obtain a read index, then writes `value` and waits until the node has applied the write, and therefore
/// the read index too. Returns the write's revision.
async fn prepare(node: &Node, max_staleness_ms: u64, leader: &Node, value: &str) -> u64 {
    let before = read(node, max_staleness_ms, "").await;
    assert_eq!(before.status, 404, "{before:?}");
    let revision = put_ok(leader, "k", value.as_bytes()).await;
    let path = format!("/v1/kv/k?consistency=stale&revision={revision}");
    let applied = node.client().get(&path).await.unwrap();
    assert_eq!(applied.body, value.as_bytes());
    revision
}

/// Returns the number of requests that the node has forwarded to other nodes.
async fn forwarded(node: &Node) -> u64 {
    metric(node, r#"mareedb_hop_seconds_count{hop="forward"}"#).await
}

fn value(read: &Response) -> &str {
    assert_eq!(read.status, 200, "{read:?}");
    std::str::from_utf8(&read.body).expect("text")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn last_surviving_node_serves_reads_within_the_staleness_limit() {
    let mut testbed = healthy_three().await;
    let leader = testbed.cluster.leader().await.unwrap();
    let survivor = (leader + 1) % 3;
    let nodes = &testbed.cluster.nodes;
    let revision = prepare(&nodes[survivor], HOUR_MS, &nodes[leader], "v").await;
    // After one slow local read, the node forwards all reads for a second. The measurement is then repeated.
    poll_until(async || {
        let before = forwarded(&nodes[survivor]).await;
        for _ in 0..100 {
            assert_eq!(value(&read(&nodes[survivor], HOUR_MS, "").await), "v");
        }
        let count = forwarded(&nodes[survivor]).await - before;
        (count < 50).then_some(()).ok_or(format!("{count} of 100 reads were forwarded"))
    })
    .await;
    for index in (0..3).filter(|index| *index != survivor) {
        testbed.cluster.nodes[index].kill9().unwrap();
    }
    let node = &testbed.cluster.nodes[survivor];
    assert_eq!(value(&read(node, HOUR_MS, "").await), "v");
    let past = format!("&revision={revision}");
    assert_eq!(value(&read(node, 1, &past).await), "v");
    let from_cli = cli(&node.grpc(), &["get", "k", "--max-staleness", "1h"]);
    assert_eq!(from_cli.stdout, b"v", "{from_cli:?}");
    let rejected = read(node, 1, "&timeout_ms=300").await;
    assert_eq!(rejected.status, 503, "{rejected:?}");
    let rejected = rejected.json();
    assert_eq!(rejected["code"], "NOT_READY", "{rejected}");
    let message = rejected["message"].as_str().unwrap();
    assert!(message.contains("max_staleness_ms"), "{rejected}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_leader_serves_for_a_node_whose_storaged_hangs() {
    let testbed = healthy_three().await;
    let leader = &testbed.cluster.nodes[testbed.cluster.leader().await.unwrap()];
    let mut others = testbed.cluster.nodes.iter();
    let hung_node = others.find(|node| node.name != leader.name).unwrap();
    prepare(hung_node, HOUR_MS, leader, "1").await;
    hung_node.suspend_daemon("storaged").unwrap();
    put_ok(leader, "k", b"2").await;
    assert_eq!(value(&read(hung_node, HOUR_MS, "").await), "2");
    hung_node.signal_daemon("storaged", Signal::SIGKILL).unwrap();
    assert!(["1", "2"].contains(&value(&read(hung_node, HOUR_MS, "").await)));
}

/// LIN-4: a follower without a leader serves reads only within the staleness limit. It measures the limit with its own
/// clock, which this process shares.
#[test]
fn lin_4_isolated_node_never_exceeds_the_staleness_limit() {
    if !has_namespaces() {
        return;
    }
    const LIMIT: Duration = Duration::from_secs(3);
    let network = Network::new(3).expect("failed to create the network namespaces");
    block_on(async {
        let testbed = healthy(test_cluster_at(network.placements())).await;
        let leader = testbed.cluster.leader().await.unwrap();
        let isolated = (leader + 1) % 3;
        let (leader, node) = (&testbed.cluster.nodes[leader], &testbed.cluster.nodes[isolated]);
        let limit_ms = u64::try_from(LIMIT.as_millis()).unwrap();
        prepare(node, limit_ms, leader, "old").await;
        for other in (0..3).filter(|other| *other != isolated) {
            network.switch.change(isolated, other, |link| link.cut = true);
            network.switch.change(other, isolated, |link| link.cut = true);
        }
        assert_eq!(value(&read(node, limit_ms, "").await), "old", "the node should serve reads within the limit");
        put_ok(leader, "k", b"new").await;
        let written = Instant::now();
        let rejected = loop {
            let start = Instant::now();
            let read = read(node, limit_ms, "&timeout_ms=200").await;
            if read.status != 200 {
                break read.json();
            }
            // The isolated node cannot have received the new value.
            assert_eq!(value(&read), "old");
            assert!(start < written + LIMIT, "{:?}", start - written);
        };
        assert_eq!(rejected["code"], "NOT_READY", "{rejected}");
        network.switch.heal();
        let deadline = Instant::now() + TIMEOUT;
        while read(node, limit_ms, "").await.body != "new" {
            assert!(Instant::now() < deadline, "the node did not serve the new value after reconnecting");
        }
    });
}
