//! Tests that peers without certificates authenticate each other by their keys.

use super::peers::is_served;
use super::*;
use crate::support::peer::{Peer, STRANGER, handshake, identity_of, key_of, non_member, open_with_key};
use crate::support::releases::{released_server, replace, this_server};
use crate::support::{healthy, healthy_three, plain_test_cluster_of, stop_and_verify, test_cluster};
use mareedb_consensusd::bootstrap::{Message, NodeKey};
use mareedb_consensusd::members::NodeInfo;
use mareedb_consensusd::messages::node_report::NodeReport;
use mareedb_consensusd::rpc::frame::Frame;
use mareedb_gatewayd::peer::frame::{Call, Purpose};
use mareedb_ipc::wire::stable::hello::NodeIdentity;
use mareedb_ipc::wire::{FIRST_DATA_GROUP, RandomId, encode};
use mareedb_testbed::release::Release;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio_rustls::client::TlsStream;

const CALL: Call = Call::ReadIndex { group: FIRST_DATA_GROUP };

/// Checks that `node` serves only the holder of the key of `member` as that member.
async fn assert_key_is_needed(node: &Node, member: &Node) {
    let (key, identity) = (key_of(member), identity_of(member).await);
    let mut genuine = open_with_key(node, &key, identity.clone()).await.unwrap();
    assert!(is_served(genuine.call(CALL).await.as_ref()));
    let mut stranger = open_with_key(node, &STRANGER, non_member("stranger")).await.unwrap();
    assert!(!is_served(stranger.call(CALL).await.as_ref()), "SEC-21");
    assert!(open_with_key(node, &STRANGER, identity.clone()).await.is_err(), "SEC-21: another key");
    let plain = TcpStream::connect(node.grpc()).await.unwrap();
    assert!(Peer::open(plain, identity.clone()).await.is_err(), "SEC-21: plaintext");
    // A host in between has the member's proof for another session.
    let ((_, earlier), (mut stream, _)) = (handshake(node).await, handshake(node).await);
    stream.write_all(&earlier.prove(&key.link_key())).await.unwrap();
    assert!(Peer::open(stream, identity).await.is_err(), "SEC-21: a relayed proof");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sec_21_a_peer_needs_the_key_of_the_member_that_it_claims_to_be() {
    let testbed = healthy_three().await;
    let nodes = &testbed.cluster.nodes;
    assert_key_is_needed(&nodes[0], &nodes[1]).await;
    let status = run_as_root(&nodes[0], "node status");
    let fingerprint = status.lines().find(|line| line.contains("Keys of all members")).unwrap();
    assert!(nodes.iter().all(|node| run_as_root(node, "node status").contains(fingerprint)));
}

/// SEC-22: node3 misses the addition, and then node4 is the only node with which it can form a quorum.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sec_21_a_removed_node_gets_no_service_with_its_key() {
    let mut testbed = test_cluster(4, "");
    let initial_members = Vec::from_iter(testbed.cluster.nodes[..3].iter().map(|node| node.host));
    testbed.cluster.nodes.iter().for_each(|node| node.set_peers(&initial_members).unwrap());
    let mut fourth = testbed.cluster.nodes.pop().unwrap();
    let mut testbed = healthy(testbed).await;
    let [first, second, third] = &mut testbed.cluster.nodes[..] else { unreachable!() };
    let (key, identity) = (key_of(second), identity_of(second).await);
    stop(third);
    fourth.start().unwrap();
    run_as_root(first, &format!("cluster add-node {} --replace node2", fourth.peer_addr()));
    run_as_root(first, "put k written");
    stop(first);
    stop(second);
    third.start().unwrap();
    await_cli_output(third, "get k", "written").await;
    for node in [&*third, &fourth] {
        poll_until(async || {
            let reply = open_with_key(node, &key, identity.clone()).await?.call(CALL).await;
            (!is_served(reply.as_ref())).then_some(()).ok_or(format!("SEC-21: {} serves a removed node", node.name))
        })
        .await;
    }
    // It asks for the notice of its removal to be sent to a member.
    let info = NodeInfo {
        name: "node2".into(),
        incarnation: identity.incarnation,
        addr: third.peer_addr(),
        rest_addr: String::new(),
    };
    let hello = Message::Hello { info, met: [].into(), peers: Vec::new(), cluster: identity.cluster, min_members: 3 };
    let mut stream = open_as(&fourth, &key, RandomId(1), identity).await;
    for _ in 0..20 {
        stream.send(&Frame::Bootstrap(encode(&hello).into())).await;
        let (code, text) = run(&mut command(third, "put k v"), "");
        assert_eq!(code, 0, "SEC-21: {text}");
    }
}

/// Opens a stream for consensusd's frames.
async fn open_as(node: &Node, key: &NodeKey, start: RandomId, identity: NodeIdentity) -> Peer<TlsStream<TcpStream>> {
    let (mut stream, challenge) = handshake(node).await;
    stream.write_all(&challenge.prove(&key.link_key())).await.unwrap();
    Peer::open_for(Purpose::Peer, stream, start, identity).await.unwrap()
}

/// A report has the key that the leader pins. This one has a drain instead, which the console shows at once.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sec_21_a_stranger_cannot_report_for_a_member() {
    let testbed = healthy_three().await;
    let [first, second, _] = &testbed.cluster.nodes[..] else { unreachable!() };
    let start = open_with_key(second, &STRANGER, non_member("stranger")).await.unwrap().start;
    let identity = NodeIdentity { addr: second.peer_addr(), ..non_member("stranger") };
    let mut stream = open_as(first, &STRANGER, start, identity).await;
    let report = Frame::Report(NodeReport { is_draining: true, ..NodeReport::default() }.encode());
    for _ in 0..500 {
        stream.send(&report).await;
        let headline = first.get_json("/v1/cluster/overview").await.unwrap()["headline"].to_string();
        assert!(!headline.contains("drained"), "SEC-21: {headline}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn directories_that_an_earlier_release_has_only_created_form_a_closed_cluster() {
    let Some(old) = released_server(Release::latest().version) else { return };
    let mut testbed = plain_test_cluster_of(old, 3, "");
    for node in &mut testbed.cluster.nodes {
        node.start().unwrap();
        await_cli_output(node, "cluster status", "waiting for").await;
        stop(node);
        node.set_executable(this_server());
    }
    for node in &healthy(testbed).await.cluster.nodes {
        assert_eq!(super::defaults::relayed_status(node, "/v1/kv/k").await, 401);
        await_cli_output(node, "node status", "Keys of all members").await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_open_cluster_is_upgraded_and_closed_only_by_choice() {
    let Some(old) = released_server(Release::latest().version) else { return };
    let mut testbed = healthy(plain_test_cluster_of(old, 3, "")).await;
    let load = load(&testbed);
    for index in 0..3 {
        replace(&mut testbed, index, &this_server(), &load).await;
        await_cli_output(&testbed.cluster.nodes[index], "cluster status", "Anonymous clients in the last hour: 127.")
            .await;
    }
    let nodes = &testbed.cluster.nodes;
    assert_fails(&mut command(&nodes[0], "cluster finalize"), "--stay-open");
    assert_fails(&mut command(&nodes[0], "user credentials shop --write shop/"), "cluster finalize");
    assert_eq!(super::defaults::relayed_status(&nodes[1], "/v1/kv/k").await, 404);
    run_as_root(&nodes[0], "cluster finalize --close");
    for node in nodes {
        assert_eq!(super::defaults::relayed_status(node, "/v1/kv/k").await, 401);
        await_cli_output(node, "node status", "Keys of all members").await;
    }
    assert_key_is_needed(&nodes[0], &nodes[1]).await;
    stop_and_verify(&testbed, load).await;
}
