//! Tests the node and cluster status documents, and the gRPC health service.

use super::*;
use mareedb_api::v1::NodeStatusRequest;
use mareedb_api::v1::node_client::NodeClient;
use tonic::transport::Endpoint;
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn status_documents_have_every_field_of_the_contract() {
    let testbed = one_node().await;
    let node = &testbed.cluster.nodes[0];
    let cluster = node.get_json("/v1/cluster").await.unwrap();
    assert_fields(
        &cluster,
        &[
            "schema_version",
            "cluster_id",
            "verdict",
            "reasons",
            "leader",
            "term",
            "members_total",
            "members_online",
            "quorum",
            "failures_tolerated",
            "replication_lag_ms_max",
            "bft_mode",
            "members",
            "groups",
            "observed_by",
        ],
    );
    assert_fields(
        &cluster["members"][0],
        &["name", "id", "addr", "rest_addr", "role", "status", "lag_ms", "last_contact_ms", "version"],
    );
    let kinds: Vec<_> = cluster["groups"].as_array().unwrap().iter().map(|group| &group["kind"]).collect();
    assert_eq!(kinds, ["meta", "data"]);
    assert_fields(
        &cluster["groups"][1],
        &["id", "kind", "start", "end", "epoch", "leader", "term", "commit_index", "replicas"],
    );
    let status = node.get_json("/v1/node").await.unwrap();
    assert_fields(
        &status,
        &[
            "schema_version",
            "name",
            "id",
            "incarnation",
            "cluster_id",
            "version",
            "state",
            "uptime_ms",
            "daemons",
            "links",
            "groups",
            "disk",
        ],
    );
    let daemons = status["daemons"].as_array().unwrap();
    assert_eq!(daemons.len(), 3, "{status}");
    for daemon in daemons {
        assert_fields(
            daemon,
            &[
                "name",
                "state",
                "pid",
                "epoch",
                "uptime_ms",
                "restarts",
                "rss_bytes",
                "heartbeat_age_ms",
                "last_exit",
                "threads",
            ],
        );
        assert_eq!(daemon["state"], "running", "{status}");
        let name = daemon["name"].as_str().unwrap();
        assert_eq!(daemon["pid"].as_u64(), node.daemon_pid(name).map(u64::from));
    }
    assert_fields(&status["links"][0], &["from", "to", "capacity_bytes", "used_bytes"]);
    assert_fields(
        &status["groups"][0],
        &["id", "role", "term", "durable_index", "commit_index", "applied_index", "digest"],
    );
    assert_fields(&status["disk"], &["data_bytes", "free_bytes", "fsync_us_p50", "fsync_us_p99"]);

    for path in ["/healthz", "/readyz", "/metrics", "/openapi.json", "/cluster"] {
        let response = call(node, Method::GET, path, &[], b"").await;
        assert_eq!(response.status, 200, "{path}: {response:?}");
    }
    let mut client = NodeClient::connect(format!("http://{}", node.grpc())).await.unwrap();
    let over_grpc = client.status(NodeStatusRequest {}).await.unwrap().into_inner();
    assert_eq!(over_grpc.name, status["name"].as_str().unwrap());
    assert_eq!(over_grpc.daemons.len(), 3);
}

/// Returns the gRPC health of the whole server and of the `Kv` service, as a load balancer would check it.
async fn health(node: &Node) -> [ServingStatus; 2] {
    let endpoint = Endpoint::from_shared(format!("http://{}", node.grpc())).unwrap();
    let mut client = HealthClient::new(endpoint.connect().await.unwrap());
    let mut statuses = [ServingStatus::Unknown; 2];
    for (status, service) in statuses.iter_mut().zip(["", "mareedb.v1.Kv"]) {
        let service = service.to_owned();
        let response = client.check(HealthCheckRequest { service }).await.unwrap();
        *status = response.into_inner().status();
    }
    statuses
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn grpc_health_shows_whether_a_node_can_serve() {
    let mut testbed = test_cluster(3, "");
    testbed.cluster.nodes[0].start().unwrap();
    await_status(&testbed, |status| status["verdict"] == "forming").await;
    let without_quorum = health(&testbed.cluster.nodes[0]).await;
    assert_eq!(without_quorum, [ServingStatus::NotServing; 2]);
    let testbed = crate::support::healthy(testbed).await;
    let with_quorum = health(&testbed.cluster.nodes[0]).await;
    assert_eq!(with_quorum, [ServingStatus::Serving; 2]);
}
