//! Tests what operators see of the etcd API: its port, the cluster status, the console's documents and the metrics.

use super::{EtcdClient, bytes, pb, serving_etcd};
use crate::support::{TIMEOUT, await_json, metric, poll_until, run_ok, test_cluster};
use mareedb_testbed::cluster::Node;
use nix::sys::signal::Signal;
use serde_json::Value;
use std::net::TcpStream;

/// Returns one field of each element of a JSON array.
fn column<'a>(rows: &'a Value, field: &str) -> Vec<&'a str> {
    rows.as_array().into_iter().flatten().filter_map(|row| row[field].as_str()).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn operators_see_the_etcd_key_space_and_its_requests() {
    let testbed = serving_etcd(test_cluster(1, "[etcd]\nquota_bytes = 10000\n")).await;
    let node = &testbed.cluster.nodes[0];
    let client = EtcdClient::new(node.etcd());
    let mut watch = client.watch(pb::WatchCreateRequest { key: bytes("idle"), ..Default::default() }).await.unwrap();
    assert!(watch.next().await.created);
    client.leases().lease_grant(pb::LeaseGrantRequest { ttl: 600, id: 0 }).await.unwrap();
    let revision = client.put("app/small", "value").await.unwrap();
    client.kv().compact(pb::CompactionRequest { revision, physical: false }).await.unwrap();
    client.put("app/large", &"x".repeat(9_000)).await.unwrap();
    client.put("app/excess", &"x".repeat(9_000)).await.unwrap_err();
    client.get("app/small").await.unwrap();

    check_status(node).await;
    check_metrics(node).await;
    check_console(node).await;

    // SUP-1: the supervisor holds the port while gatewayd restarts.
    let killed = node.signal_daemon("gatewayd", Signal::SIGKILL).unwrap();
    poll_until(async || {
        TcpStream::connect(node.etcd()).expect("the connection should not be refused");
        node.daemon_pid("gatewayd").filter(|pid| *pid != killed).ok_or_else(|| "gatewayd has not restarted".into())
    })
    .await;
    node.await_restart("gatewayd", killed, TIMEOUT).await.unwrap();
    assert!(EtcdClient::new(node.etcd()).get("app/small").await.unwrap().is_some());
}

async fn check_status(node: &Node) {
    let status = await_json(node, "/v1/cluster", |status| status["etcd"]["usage"]["revision"] == "3").await;
    // ETCD-8: clients route native keys to the groups of the kind `data`.
    assert_eq!(column(&status["groups"], "kind"), ["meta", "data", "etcd"]);
    assert_eq!(status["etcd"]["state"], "serving");
    let text = run_ok(node, &["cluster", "status"]);
    for part in [
        "etcd API: serving, leader node1, revision 3, 9 kB of data, 1 lease\n",
        &format!("://{}\n", node.etcd()),
        "ETCD_QUOTA_LOW: ",
    ] {
        assert!(text.contains(part), "{part} is not in\n{text}");
    }
}

async fn check_metrics(node: &Node) {
    for (series, expected) in [
        ("mareedb_etcd_revision", 3),
        ("mareedb_etcd_compact_revision", 2),
        ("mareedb_etcd_quota_bytes", 10_000),
        ("mareedb_etcd_leases", 1),
        ("mareedb_watches", 1),
        (r#"mareedb_requests_total{operation="etcd_put",code="OK"}"#, 2),
        (r#"mareedb_requests_total{operation="etcd_put",code="QUOTA_EXCEEDED"}"#, 1),
    ] {
        assert_eq!(metric(node, series).await, expected, "{series}");
    }
}

async fn check_console(node: &Node) {
    let overview = node.get_json("/v1/cluster/overview").await.unwrap();
    assert_eq!(overview["partitions"]["items"].as_array().unwrap().len(), 1);
    assert_eq!(overview["partitions"]["etcd"]["leader"], "node1");
    let latencies = &overview["write_path"]["nodes"][0];
    assert!(latencies["write_us"].is_u64() && latencies["read_us"].is_u64(), "{latencies}");
    let history = node.get_json("/v1/cluster/history").await.unwrap();
    let slowest = column(&history["slow"]["items"], "operation");
    assert!(slowest.iter().any(|operation| operation.starts_with("etcd_")), "{slowest:?}");
}
