//! Tests the etcd group through the life of a cluster: creation, leadership, membership changes, TamperLock and
//! recovery.

use super::{EtcdClient, await_etcd, bytes, etcd_cluster, serving_etcd};
use crate::cluster::healing::quarantine_all_nodes;
use crate::cluster::members::{await_members, form_cluster, restart_empty, with_spares};
use crate::support::releases::this_server;
use crate::support::{
    TIMEOUT, TestCluster, await_json, await_one_leader, cli_path, healthy_three, plain_test_cluster_of, poll_until,
    put_file, recover, run, run_ok, stop, stop_and_verify_data,
};
use mareedb_api::etcd as pb;
use mareedb_client::Credentials;
use mareedb_ipc::wire::ETCD_GROUP;
use mareedb_testbed::cluster::{DAEMONS, Node};
use mareedb_testbed::tls::Authority;
use nix::sys::signal::Signal;
use serde_json::{Value, json};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use tonic::Code;

const PARTITIONS: &str = "/v1/cluster/partitions";

async fn put(node: &Node, key: &str, value: &str) -> i64 {
    EtcdClient::new(node.etcd()).put(key, value).await.unwrap()
}

async fn range(node: &Node, key: &str, revision: i64) -> Result<pb::RangeResponse, tonic::Status> {
    let request = pb::RangeRequest { key: bytes(key), revision, ..Default::default() };
    Ok(EtcdClient::new(node.etcd()).kv().range(request).await?.into_inner())
}

/// Connects to the etcd port, and sends the HTTP/2 preface with empty settings.
async fn open_http2(node: &Node) -> impl AsyncRead + Unpin + use<> {
    let security = mareedb_testbed::tls::security(node.rest());
    let mut stream = security.open(&node.etcd().to_string(), b"h2").await.unwrap();
    stream.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0").await.unwrap();
    stream
}

/// Waits until the etcd group has a leader and exactly these voters.
async fn await_voters(node: &Node, names: &[&str]) {
    await_json(node, PARTITIONS, |list| list["etcd"]["voters"] == json!(names) && list["etcd"]["leader"].is_string())
        .await;
}

/// Waits until the TamperLock status of the etcd group satisfies `predicate`.
async fn await_chain(node: &Node, predicate: impl Fn(&Value) -> bool) {
    let matches = |chain: &Value| chain["group"] == ETCD_GROUP.0 && predicate(chain);
    await_json(node, "/v1/tamperlock", |status| status["groups"].as_array().is_some_and(|all| all.iter().any(matches)))
        .await;
}

/// Waits until the member list of `node` has the URLs of exactly the `serving` nodes.
async fn await_urls(node: &Node, serving: &[Node]) {
    let expected = Vec::from_iter(serving.iter().map(|node| format!("http://{}", node.etcd())));
    await_listed(&EtcdClient::new(node.etcd()), &expected).await;
}

/// Waits until the member list that `client` receives has exactly the `expected` URLs.
async fn await_listed(client: &EtcdClient, expected: &[String]) {
    poll_until(async || {
        let mut client = pb::cluster_client::ClusterClient::new(client.channel.clone());
        let list = client.member_list(pb::MemberListRequest::default()).await.map_err(|error| error.to_string())?;
        let mut urls = Vec::from_iter(list.into_inner().members.into_iter().flat_map(|member| member.client_ur_ls));
        urls.sort_by_key(|url| expected.iter().position(|other| other == url));
        if urls == expected { Ok(()) } else { Err(format!("{urls:?}")) }
    })
    .await;
}

/// Kills all nodes and recovers the first, which has the key `k` and `revision` as its latest revision.
async fn check_recovery(testbed: &mut TestCluster, revision: i64) {
    let before = range(&testbed.cluster.nodes[0], "k", revision).await.unwrap().kvs;
    testbed.cluster.nodes.iter_mut().for_each(|node| node.kill9().unwrap());
    recover(&mut testbed.cluster.nodes[0]);
    await_members(testbed, 0, &["node1"]).await;
    let survivor = &testbed.cluster.nodes[0];
    await_voters(survivor, &["node1"]).await;
    assert_eq!(range(survivor, "k", 0).await.unwrap().kvs, before);
    assert_eq!(range(survivor, "k", revision).await.unwrap_err().code(), Code::OutOfRange);
    assert!(put(survivor, "after", "recovery").await > revision + 1_000_000_000);
}

/// Checks the receipt for revision 2, which put `k`.
fn check_receipts(node: &Node) {
    let dir = tempfile::tempdir().unwrap();
    let [history, receipt] = ["history", "receipt"].map(|name| dir.path().join(name).display().to_string());
    let fetch = |value| ["tamperlock", "receipt", &receipt, "--etcd", "--revision", "2", "--put", "k", value];
    run(node, &fetch("-forged"), 13);
    run_ok(node, &fetch("etcd"));
    assert!(run_ok(node, &["tamperlock", "checkpoint", &history]).contains("and 1 more with"));
    run_ok(node, &["tamperlock", "verify", "--receipt", &receipt, "--since", &history]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_group_follows_the_leader_and_outlives_a_split_and_a_recovery() {
    let mut testbed = etcd_cluster(3, "").await;
    let nodes = &testbed.cluster.nodes;
    let first = &nodes[0];
    assert_eq!(put(first, "k", "etcd").await, 2);
    await_urls(&nodes[2], nodes).await;
    run_ok(first, &["cluster", "transfer-leadership", "--to", "node2"]);
    let list = first.get_json(PARTITIONS).await.unwrap();
    assert_eq!([&list["etcd"]["leader"], &list["partitions"][0]["leader"]], ["node2"; 2]);
    check_receipts(first);

    // ETCD-8
    assert_eq!(run_ok(first, &["partition", "split", "j"]), "Partition 2 begins at j.\n");
    run_ok(first, &["put", "k", "native"]);
    assert_eq!(range(first, "k", 0).await.unwrap().kvs[0].value, "etcd");
    assert_eq!(put(first, "z", "etcd").await, 3);
    let table = run_ok(first, &["partition", "list"]);
    assert!(table.lines().filter_map(|line| line.split(' ').next()).take(4).eq(["ID", "1", "2", "etcd"]), "{table}");

    check_recovery(&mut testbed, 3).await;
    let survivor = &mut testbed.cluster.nodes[0];
    assert_eq!(run_ok(survivor, &["partition", "split", "m"]), "Partition 3 begins at m.\n");
    stop_and_verify_data(survivor);
}

/// Calls Status, AuthStatus and LeaseLeases, none of which reads a key. Returns the status.
async fn query_without_keys(client: &EtcdClient) -> Result<pb::StatusResponse, tonic::Status> {
    let mut maintenance = pb::maintenance_client::MaintenanceClient::new(client.channel.clone());
    let status = maintenance.status(pb::StatusRequest::default()).await?.into_inner();
    assert!(status.header.is_some_and(|header| header.revision > 1), "{status:?}");
    pb::auth_client::AuthClient::new(client.channel.clone()).auth_status(pb::AuthStatusRequest::default()).await?;
    client.leases().lease_leases(pb::LeaseLeasesRequest::default()).await?;
    Ok(status)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "runs in ./test --long"]
async fn a_leader_serves_status_auth_and_lease_calls_while_another_group_is_quarantined() {
    let mut testbed = etcd_cluster(3, "").await;
    put(&testbed.cluster.nodes[0], "k", "v").await;
    // A quarantined node keeps its leadership only if no other node can take over.
    quarantine_all_nodes(&mut testbed).await;
    for node in &testbed.cluster.nodes {
        let client = EtcdClient::new(node.etcd());
        poll_until(async || {
            let status = query_without_keys(&client).await.map_err(|error| error.to_string())?;
            status.errors.first().map(drop).ok_or("the status does not report the quarantine".into())
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_joining_node_serves_status_auth_and_lease_calls_through_the_leader() {
    let mut testbed = with_spares(4);
    testbed.cluster.enable_etcd().unwrap();
    form_cluster(&mut testbed).await;
    await_etcd(&testbed).await;
    let nodes = &mut testbed.cluster.nodes;
    put(&nodes[0], "k", "v").await;
    nodes[3].start().unwrap();
    let (first, new) = (&nodes[0], &nodes[3]);
    let runtime = tokio::runtime::Handle::current();
    let call_until_joined = async {
        // The node forwards writes as soon as it has been accepted, long before a seal has confirmed its replicas.
        let client = EtcdClient::new(new.etcd());
        poll_until(async || client.put("k", "v").await.map_err(|error| error.to_string())).await;
        let is_joining = async || query_without_keys(&client).await.unwrap().is_learner;
        poll_until(async || if is_joining().await { Err("still joining".into()) } else { Ok(()) }).await;
    };
    tokio::task::block_in_place(|| {
        std::thread::scope(|scope| {
            scope.spawn(|| run_ok(first, &["cluster", "add-node", &new.peer_addr()]));
            runtime.block_on(call_until_joined);
        });
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "runs in ./test --long"]
async fn the_group_follows_membership_changes() {
    let mut testbed = with_spares(4);
    testbed.cluster.enable_etcd().unwrap();
    form_cluster(&mut testbed).await;
    await_etcd(&testbed).await;
    put(&testbed.cluster.nodes[0], "k", "etcd").await;
    check_recovery(&mut testbed, 2).await;

    let nodes = &mut testbed.cluster.nodes;
    nodes[3].start().unwrap();
    nodes[1..3].iter_mut().for_each(restart_empty);
    for node in &nodes[1..] {
        run_ok(&nodes[0], &["cluster", "add-node", &node.peer_addr()]);
    }
    let mut connection = open_http2(&nodes[0]).await;
    assert!(connection.read(&mut [0]).await.unwrap() > 0);
    run_ok(&nodes[1], &["cluster", "remove-node", "node1"]);
    // Clients avoid a removed node only if it closes their connections and accepts no new ones. The time limit is below
    // the one for unanswered pings.
    let closed = tokio::time::timeout(Duration::from_secs(15), connection.read_to_end(&mut Vec::new())).await.is_ok();
    assert!(closed, "the removed node should close the connection");
    assert_eq!(open_http2(&nodes[0]).await.read(&mut [0]).await.unwrap_or(0), 0);
    await_voters(&nodes[3], &["node2", "node3", "node4"]).await;
    await_urls(&nodes[3], &nodes[1..]).await;
    assert_eq!(range(&nodes[3], "k", 0).await.unwrap().kvs[0].value, "etcd");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "runs in ./test --long"]
async fn killing_the_daemons_of_the_leader_keeps_it_in_place() {
    let testbed = etcd_cluster(3, "").await;
    await_one_leader(&testbed).await;
    let (nodes, leader) = (&testbed.cluster.nodes, testbed.cluster.leader().await.unwrap());
    let (leader, follower) = (&nodes[leader], &nodes[(leader + 1) % 3]);
    let term = async || range(follower, "k", 0).await.unwrap().header.unwrap().raft_term;
    let mut expected = term().await;
    for (daemon, revision) in DAEMONS.into_iter().zip(2..) {
        let pid = leader.signal_daemon(daemon, Signal::SIGKILL).unwrap();
        assert_eq!(put(follower, "k", daemon).await, revision);
        leader.await_restart(daemon, pid, TIMEOUT).await.unwrap();
        await_json(follower, PARTITIONS, |list| list["etcd"]["state"] == "asleep").await;
        // RAFT-3
        expected += u64::from(daemon == "consensusd");
        assert_eq!(term().await, expected, "{daemon}");
        assert_eq!(follower.get_json(PARTITIONS).await.unwrap()["etcd"]["leader"], leader.name, "{daemon}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "runs in ./test --long"]
async fn one_member_enables_the_api_while_another_is_down() {
    let mut testbed = healthy_three().await;
    let nodes = &mut testbed.cluster.nodes;
    // The chain starts when the cluster reaches its format level, for which it needs all members.
    await_json(&nodes[0], "/v1/tamperlock", |status| status["state"] == "on").await;
    nodes[1..].iter_mut().for_each(stop);
    nodes[1].enable_etcd().unwrap();
    nodes[1].add_setting("etcd", "quota_bytes = 1048576").unwrap();
    nodes[1].start().unwrap();
    await_voters(&nodes[1], &["node1", "node2", "node3"]).await;
    assert_eq!(put(&nodes[1], "k", "etcd").await, 2);
    await_urls(&nodes[1], &nodes[1..2]).await;

    nodes[2].start().unwrap();
    await_chain(&nodes[1], |chain| chain["agreeing"] == 3).await;
    let moved = run_ok(&nodes[1], &["partition", "move", "etcd", "--leader", "node3"]);
    assert_eq!(moved, "node3 leads partition etcd.\n");
    // The quota still applies, although the leader's configuration has none.
    let large = "v".repeat(600_000);
    put(&nodes[1], "first", &large).await;
    let rejected = EtcdClient::new(nodes[1].etcd()).put("second", &large).await.unwrap_err();
    assert_eq!(rejected.code(), Code::ResourceExhausted, "{rejected}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "runs in ./test --long"]
async fn a_divergent_replica_is_rebuilt_with_its_history() {
    let testbed = etcd_cluster(3, "").await;
    let (first, divergent) = (&testbed.cluster.nodes[0], &testbed.cluster.nodes[2]);
    put(first, "k", "etcd").await;
    put_file(divergent, "odd-outcome", "etcd leaf");
    let is_injected = || !divergent.data.join("odd-outcome").exists();
    poll_until(async || is_injected().then_some(()).ok_or("the fault is not injected yet".into())).await;
    put(first, "k", "later").await;
    await_chain(first, |chain| chain["agreeing"] == 3 && chain["nodes"][2]["last_rebuild"]["cause"] == "outvoted")
        .await;
    assert_eq!(range(divergent, "k", 2).await.unwrap().kvs[0].value, "etcd");
    check_receipts(divergent);

    assert!(run_ok(first, &["tamperlock", "seal", "--limit", "1m"]).contains("Group etcd: root"));
    // TL-3: the rebuilt replica is a source for another only once it has seen that the others confirm the seal.
    await_chain(first, |chain| chain["agreeing"] == 3 && chain["nodes"][2]["is_unconfirmed"] != true).await;
    let rebuilt = run_ok(first, &["tamperlock", "rebuild", "node2", "--group", "etcd", "--limit", "1m"]);
    assert!(rebuilt.contains("Group etcd: node2 was rebuilt"), "{rebuilt}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "runs in ./test --long"]
async fn revisions_are_skipped_although_the_survivor_never_had_the_group() {
    let mut testbed = healthy_three().await;
    let nodes = &mut testbed.cluster.nodes;
    await_json(&nodes[0], "/v1/tamperlock", |status| status["state"] == "on").await;
    nodes[..2].iter_mut().for_each(stop);
    nodes[1].enable_etcd().unwrap();
    nodes[1].start().unwrap();
    await_voters(&nodes[1], &["node1", "node2", "node3"]).await;
    assert_eq!(put(&nodes[1], "k", "lost").await, 2);
    nodes[1..].iter_mut().for_each(|node| node.kill9().unwrap());
    recover(&mut nodes[0]);
    await_members(&testbed, 0, &["node1"]).await;

    // Only the last node serves the API, so the group is created with several replicas.
    let nodes = &mut testbed.cluster.nodes;
    for index in [2, 1] {
        restart_empty(&mut nodes[index]);
        run_ok(&nodes[0], &["cluster", "add-node", &nodes[index].peer_addr()]);
    }
    await_chain(&nodes[1], |chain| chain["agreeing"] == 3).await;
    assert_eq!(range(&nodes[1], "k", 2).await.unwrap_err().code(), Code::OutOfRange);
    assert_eq!(put(&nodes[1], "k", "new").await, 1_000_000_002);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_member_list_keeps_a_tls_client_on_tls() {
    let testbed = plain_test_cluster_of(this_server(), 3, "");
    let ca = Authority::new(cli_path(), &testbed.cluster.nodes[0].config.with_file_name("ca")).unwrap();
    for node in &testbed.cluster.nodes[..2] {
        ca.install(node, "permissive", &[]).unwrap();
    }
    let testbed = serving_etcd(testbed).await;
    let nodes = &testbed.cluster.nodes;
    await_urls(&nodes[0], nodes).await;
    let client = EtcdClient::secured(nodes[0].etcd(), &ca.security(Credentials::default()).unwrap());
    await_listed(&client, &[0, 1].map(|at| format!("https://{}", nodes[at].etcd()))).await;
}
