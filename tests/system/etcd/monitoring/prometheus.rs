//! Lets a real Prometheus scrape the etcd port of three nodes, and causes the condition of each alert in `alerts.yml`.

use super::get;
use crate::etcd::{EtcdClient, bytes, serving_etcd};
use crate::support::{TIMEOUT, are_installed, poll_until, put_file, run_ok, server_with_faults, test_cluster_of};
use http::Method;
use mareedb_testbed::cluster::Node;
use mareedb_testbed::http::Client;
use mareedb_testbed::process::spawn_child;
use serde_json::{Value, json};
use std::net::SocketAddr;
use std::process::{Child, Command, Stdio};
use tempfile::TempDir;

/// A Prometheus server, which is killed when this is dropped.
struct Prometheus {
    addr: SocketAddr,
    child: Child,
    _dir: TempDir,
}

impl Prometheus {
    /// Starts Prometheus on the first node's address, and waits until it has scraped all nodes.
    async fn start(nodes: &[Node]) -> Prometheus {
        let (addr, dir) = (SocketAddr::from((nodes[0].host, 19090)), tempfile::tempdir().unwrap());
        let targets = Vec::from_iter(nodes.iter().map(|node| node.etcd().to_string()));
        let config = json!({
            "global": {"scrape_interval": "2s", "evaluation_interval": "1s"},
            "rule_files": ["alerts.yml"],
            "scrape_configs": [{"job_name": "etcd", "static_configs": [{"targets": targets}]}],
        });
        std::fs::write(dir.path().join("prometheus.yml"), config.to_string()).unwrap();
        std::fs::write(dir.path().join("alerts.yml"), include_str!("alerts.yml")).unwrap();
        let mut command = Command::new("prometheus");
        command.args(["--config.file=prometheus.yml", "--storage.tsdb.path=data", "--log.level=warn"]);
        command.arg(format!("--web.listen-address={addr}")).current_dir(&dir).stdin(Stdio::null());
        let prometheus = Prometheus { addr, child: spawn_child(command).unwrap(), _dir: dir };
        poll_until(async || match prometheus.data("query?query=sum(etcd_server_has_leader)").await? {
            data if data["result"][0]["value"][1] == "3" => Ok(()),
            data => Err(data.to_string()),
        })
        .await;
        prometheus
    }

    async fn data(&self, path: &str) -> Result<Value, String> {
        let response = Client::new(self.addr).get(&format!("/api/v1/{path}")).await;
        let response = response.map_err(|error| error.to_string())?;
        if response.status.is_success() { Ok(response.json()["data"].clone()) } else { Err(format!("{response:?}")) }
    }

    async fn is_firing(&self, name: &str) -> bool {
        let data = self.data("alerts").await.unwrap();
        let is_match = |alert: &Value| alert["labels"]["alertname"] == name && alert["state"] == "firing";
        data["alerts"].as_array().unwrap().iter().any(is_match)
    }

    async fn assert_silent(&self, names: &[&str]) {
        for name in names {
            assert!(!self.is_firing(name).await, "{name} fires without its cause");
        }
    }

    /// Keeps writing through `node` until an alert fires.
    async fn await_alert(&self, name: &str, node: &Node) {
        poll_until(async || {
            let (mut client, body) = (Client::new(node.etcd()), bytes(r#"{"key":"aw=="}"#));
            client.request(Method::POST, "/v3/kv/put", &[("grpc-timeout", "2S")], body, TIMEOUT).await.unwrap();
            self.is_firing(name).await.then_some(()).ok_or(format!("{name} does not fire"))
        })
        .await;
    }
}

impl Drop for Prometheus {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "runs in ./test --long"]
async fn alerts_on_etcds_metric_names_fire_in_prometheus() {
    if !are_installed(&["prometheus"]) {
        return;
    }
    let mut testbed = serving_etcd(test_cluster_of(server_with_faults(), 3, "[etcd]\nquota_bytes = 100000\n")).await;
    let nodes = &mut testbed.cluster.nodes;
    run_ok(&nodes[0], &["cluster", "transfer-leadership", "--to", "node2"]);
    let prometheus = Prometheus::start(nodes).await;
    prometheus.assert_silent(&["QuotaFull", "SlowFsync"]).await;

    EtcdClient::new(nodes[0].etcd()).put("large", &"v".repeat(99_500)).await.unwrap();
    prometheus.await_alert("QuotaFull", &nodes[0]).await;
    assert_eq!(get(&nodes[2], "/health").await.0, 503, "a node that has rejected no put has the alarm too");

    prometheus.assert_silent(&["SlowFsync"]).await;
    put_file(&nodes[2], "faults", "delay_ms=700");
    prometheus.await_alert("SlowFsync", &nodes[0]).await;
    put_file(&nodes[2], "faults", "");

    run_ok(&nodes[0], &["cluster", "transfer-leadership", "--to", "node1"]);
    prometheus.await_alert("LeaderChanged", &nodes[0]).await;

    let outage = ["NoLeader", "RequestsFail", "ProposalsFail"];
    prometheus.assert_silent(&outage).await;
    nodes[1..].iter_mut().for_each(|node| node.kill9().unwrap());
    for name in outage {
        prometheus.await_alert(name, &nodes[0]).await;
    }
    let (status, report) = get(&nodes[0], "/readyz").await;
    assert!(status == 503 && report.contains("[+]serializable_read ok\n[-]linearizable_read failed: "), "{report}");
    assert_eq!(get(&nodes[0], "/readyz?exclude=linearizable_read").await.0, 200);
}
