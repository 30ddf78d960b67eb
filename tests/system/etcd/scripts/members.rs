//! Changes the leader and the members with etcdctl and the JSON gateway.

use super::Etcdctl;
use crate::cluster::members::{await_members, form_cluster, with_spares};
use crate::etcd::{await_etcd, bytes};
use crate::security::{add_user, run_as_root};
use crate::support::{TIMEOUT, await_json, poll_until, run_ok};
use http::Method;
use mareedb_testbed::cluster::Node;
use mareedb_testbed::http::{Client, json_u64};
use mareedb_testbed::tls::{self, Protection};
use serde_json::{Value, json};

/// Makes a call over JSON with all permissions. `timeout` has the form of `grpc-timeout`.
async fn call_within(node: &Node, route: &str, request: Value, timeout: &str) -> Value {
    let (path, body, headers) = (format!("/v3/{route}"), bytes(&request.to_string()), [("grpc-timeout", timeout)]);
    Client::new(node.etcd()).request(Method::POST, &path, &headers, body, TIMEOUT).await.unwrap().json()
}

async fn call(node: &Node, route: &str, request: Value) -> Value {
    call_within(node, route, request, "50S").await
}

/// Returns a node's member id, after checking that the header, its own entry in the member list and Status agree.
async fn id_of(node: &Node) -> u64 {
    let (list, status) = (call(node, "cluster/member/list", json!({})).await, status_of(node).await);
    let members = list["members"].as_array().unwrap();
    let own = members.iter().find(|member| member["name"] == node.name.as_str()).unwrap();
    assert_eq!([&list["header"]["member_id"], &status["header"]["member_id"]], [&own["ID"]; 2]);
    assert!(members.iter().any(|member| member["ID"] == status["leader"]), "{status} {list}");
    json_u64(&own["ID"]).unwrap()
}

async fn status_of(node: &Node) -> Value {
    call(node, "maintenance/status", json!({})).await
}

/// Returns a client with all permissions.
fn etcdctl(node: &Node) -> Option<Etcdctl> {
    let client = Etcdctl::new(node)?;
    Some(match tls::credentials(node).token {
        Some(token) => client.logged_in(&format!("{}:{token}", tls::USER)),
        None => client,
    })
}

/// Makes `to` the leader through a member that need not be the leader.
async fn move_leader(through: &Node, to: &Node) {
    let id = id_of(to).await;
    let response = call(through, "maintenance/transfer-leadership", json!({"targetID": id})).await;
    assert!(response["header"].is_object(), "{response}");
    assert_eq!(json_u64(&status_of(through).await["leader"]), Some(id));
}

async fn the_leader_moves(nodes: &[Node]) {
    move_leader(&nodes[2], &nodes[0]).await;
    let (first, second) = (etcdctl(&nodes[0]).unwrap(), id_of(&nodes[1]).await);
    poll_until(async || match status_of(&nodes[0]).await {
        status if status["leader"] == status["header"]["member_id"] => Ok(()),
        status => Err(status.to_string()),
    })
    .await;
    first.fails("move-leader ff", "etcdserver: bad leader transferee");
    first.ok(&format!("move-leader {second:x}"));
    assert_eq!(json_u64(&status_of(&nodes[0]).await["leader"]), Some(second));
    // After a split, the etcd group no longer follows the cluster's leader.
    run_ok(&nodes[0], &["partition", "split", "m"]);
    await_json(&nodes[1], "/v1/cluster/partitions", |list| list["partitions"][1].is_object()).await;
    move_leader(&nodes[1], &nodes[2]).await;
    move_leader(&nodes[1], &nodes[0]).await;
}

async fn invalid_changes_are_explained(nodes: &[Node]) {
    let (client, id) = (etcdctl(&nodes[0]).unwrap(), id_of(&nodes[1]).await);
    let [member, spare] = [&nodes[1], &nodes[3]].map(|node| format!("http://{}", node.peer_addr()));
    client.fails(&format!("member add again --peer-urls={member}"), "etcdserver: Peer URLs already exists");
    client.fails("member remove ff", "etcdserver: member not found");
    client.fails(&format!("member promote {id:x}"), "etcdserver: can only promote a learner member");
    client.ok(&format!("member update {id:x} --peer-urls={member}"));
    client.fails(&format!("member update {id:x} --peer-urls={spare}"), "server.advertise_addr");
    for (url, reason) in [("node4", "given member URLs are invalid"), (spare.as_str(), "Start the node")] {
        let response = call_within(&nodes[0], "cluster/member/add", json!({"peerURLs": [url]}), "3S").await;
        assert!(response["error"].as_str().is_some_and(|error| error.contains(reason)), "{response}");
    }
}

async fn a_learner_joins_and_is_promoted(first: &Node, new: &Node) {
    let client = etcdctl(first).unwrap();
    let added = client.ok(&format!("member add node4 --learner --peer-urls=http://{} -w json", new.peer_addr()));
    let added: Value = serde_json::from_str(&added).unwrap();
    assert_eq!((&added["member"]["name"], &added["member"]["isLearner"]), (&json!("node4"), &json!(true)));
    let id = json_u64(&added["member"]["ID"]).unwrap();
    // Clients drop learners from their endpoints, and release 0.3.0 lets them use a member that never votes.
    poll_until(async || {
        let (list, status) = (call(first, "cluster/member/list", json!({})).await, status_of(new).await);
        let is_usable = |member: &Value| member["name"] == "node4" && member["isLearner"].is_null();
        let is_listed = list["members"].as_array().is_some_and(|members| members.iter().any(is_usable));
        let has_joined = status["header"].is_object() && status["isLearner"].is_null();
        if is_listed && has_joined { Ok(()) } else { Err(format!("{list} {status}")) }
    })
    .await;
    let promoted = poll_until(async || {
        let response = call(first, "cluster/member/promote", json!({"ID": id})).await;
        let Some(error) = response["error"].as_str() else { return Ok(response) };
        assert!(error.ends_with("which is in sync with leader"), "{error}");
        Err(error.into())
    })
    .await;
    let members = promoted["members"].as_array().unwrap();
    assert!(members.len() == 4 && members.iter().all(|member| member["isLearner"].is_null()), "{promoted}");
}

async fn change_members(protection: Protection) {
    let mut testbed = with_spares(4).protected_by(protection);
    let Some(anonymous) = Etcdctl::new(&testbed.cluster.nodes[0]) else { return };
    testbed.cluster.enable_etcd().unwrap();
    form_cluster(&mut testbed).await;
    await_etcd(&testbed).await;
    let nodes = &mut testbed.cluster.nodes;
    let [second, third] = [id_of(&nodes[1]).await, id_of(&nodes[2]).await];
    if protection == Protection::Users {
        let user = anonymous.logged_in(&format!("app:{}", add_user(&nodes[0], "app", "--etcd-write= --power monitor")));
        user.fails(&format!("member remove {third:x}"), "etcdserver: permission denied");
        anonymous.fails(&format!("member remove {third:x}"), "etcdserver: user name is empty");
    }
    the_leader_moves(nodes).await;
    invalid_changes_are_explained(nodes).await;
    nodes[3].start().unwrap();
    a_learner_joins_and_is_promoted(&nodes[0], &nodes[3]).await;

    // A member responds to its own removal.
    etcdctl(&nodes[1]).unwrap().ok(&format!("member remove {second:x}"));
    await_members(&testbed, 0, &["node1", "node3", "node4"]).await;
    let nodes = &mut testbed.cluster.nodes;
    let fourth = id_of(&nodes[3]).await;
    nodes[2].kill9().unwrap();
    await_json(&nodes[0], "/v1/cluster", |status| status["members"][1]["status"] == "down").await;
    let client = etcdctl(&nodes[0]).unwrap();
    client.fails(&format!("member remove {fourth:x}"), "would leave no quorum");
    client.ok(&format!("member remove {third:x}"));
    assert_eq!(client.ok("member list").lines().count(), 2);
    assert!(run_as_root(&nodes[0], "auth log").contains("remove node3 by force"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_maintenance_script_changes_the_leader_and_the_members_with_tls_and_users() {
    change_members(Protection::Users).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "runs in ./test --long"]
async fn a_maintenance_script_changes_the_leader_and_the_members_of_an_open_cluster() {
    change_members(Protection::Open).await;
}
