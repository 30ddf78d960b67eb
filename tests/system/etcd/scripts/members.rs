//! Changes the leader and the members with etcdctl and the JSON gateway.

use super::Etcdctl;
use crate::cluster::members::{await_members, form_cluster, with_spares};
use crate::etcd::{await_etcd, bytes};
use crate::security::{add_user, run_as_root};
use crate::support::{TIMEOUT, await_json, poll_until, run_ok};
use http::Method;
use mareedb_testbed::cluster::{Node, Placement};
use mareedb_testbed::http::{Client, json_u64};
use mareedb_testbed::tls::{self, Protection};
use serde_json::{Value, json};

/// Makes a call over JSON with all permissions.
async fn call(node: &Node, route: &str, request: Value) -> Value {
    let (path, body, headers) = (format!("/v3/{route}"), bytes(&request.to_string()), [("grpc-timeout", "50S")]);
    Client::new(node.etcd()).request(Method::POST, &path, &headers, body, TIMEOUT).await.unwrap().json()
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
    let taken = format!("member update {id:x} --peer-urls=http://{}", nodes[0].peer_addr());
    client.fails(&taken, "etcdserver: Peer URLs already exists");
    let response = call(&nodes[0], "cluster/member/add", json!({"peerURLs": ["node4"]})).await;
    assert!(response["error"].as_str().is_some_and(|error| error.contains("member URLs are invalid")), "{response}");

    // A member that is never started affects no quorum, and can be removed.
    let unstarted = add(&client, &format!("--peer-urls={spare}"));
    assert!(client.ok("member list").contains(&format!("{unstarted:x}, unstarted, , ")));
    client.ok("put k v");
    client.ok(&format!("member remove {unstarted:x}"));
    assert_eq!(client.ok("member list").lines().count(), 3);
}

/// Adds a member, and returns its id.
fn add(client: &Etcdctl, options: &str) -> u64 {
    let added: Value = serde_json::from_str(&client.ok(&format!("member add node4 {options} -w json"))).unwrap();
    json_u64(&added["member"]["ID"]).unwrap()
}

async fn a_learner_is_added_started_and_promoted(nodes: &mut [Node]) {
    let client = etcdctl(&nodes[0]).unwrap();
    let id = add(&client, &format!("--learner --peer-urls=http://{}", nodes[3].peer_addr()));
    client.fails(&format!("member promote {id:x}"), "which is in sync with leader");
    nodes[3].start().unwrap();
    let (first, new) = (&nodes[0], &nodes[3]);
    await_json(first, "/v1/cluster", |status| status["members"][3]["name"] == "node4").await;
    await_json(first, "/v1/cluster/jobs", |jobs| jobs["jobs"].as_array().is_none_or(Vec::is_empty)).await;
    // Scripts search the list for the learners that they have to promote.
    poll_until(async || {
        let (list, status) = (call(first, "cluster/member/list", json!({})).await, status_of(new).await);
        let is_learner = list["members"][3]["isLearner"] == true && status["isLearner"] == true;
        let has_id = [&list["members"][3]["ID"], &status["header"]["member_id"]].map(json_u64) == [Some(id); 2];
        if is_learner && has_id { Ok(()) } else { Err(format!("{list} {status}")) }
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
    a_learner_is_added_started_and_promoted(nodes).await;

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

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_is_found_at_the_address_that_was_announced_for_it() {
    let mut testbed = with_spares(4);
    let Some(client) = Etcdctl::new(&testbed.cluster.nodes[0]) else { return };
    testbed.cluster.enable_etcd().unwrap();
    form_cluster(&mut testbed).await;
    await_etcd(&testbed).await;
    let nodes = &mut testbed.cluster.nodes;
    // No node has this address in its `cluster.peers`.
    let (id, host, addr) = (id_of(&nodes[2]).await, nodes[3].host, nodes[3].peer_addr());
    client.ok(&format!("member update {id:x} --peer-urls=http://{addr}"));
    assert!(client.ok("member list").contains(&format!("node3, http://{addr}, ")));
    nodes[2].kill9().unwrap();
    nodes[2].move_to(&Placement::on(host)).unwrap();
    nodes[2].start().unwrap();
    await_json(&nodes[0], "/v1/cluster", |status| status["verdict"] == "healthy" && status.to_string().contains(&addr))
        .await;
    etcdctl(&nodes[2]).unwrap().ok("put k v");
}
