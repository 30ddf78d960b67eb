//! Tests how peers are authenticated as nodes and authorised as members.

use super::*;
use crate::support::peer::{Peer, non_member};
use crate::support::{healthy, test_cluster};
use futures::{SinkExt, StreamExt};
use mareedb_client::read_pem_file;
use mareedb_gatewayd::peer::frame::{Call, Codec, Frame, Reply};
use mareedb_ipc::wire::FIRST_DATA_GROUP;
use mareedb_ipc::wire::RandomId;
use mareedb_ipc::wire::stable::forwarded::ConsensusError;
use mareedb_ipc::wire::stable::hello::{self, NodeIdentity, PeerHello};
use mareedb_tls::{NodeTls, PEER_PROTOCOL};
use tokio::io::AsyncReadExt;
use tokio_util::codec::Framed;

/// Opens a peer stream that presents the certificate of `holder`, negotiates `protocol` and claims to be `identity`.
async fn open(
    node: &Node,
    ca: &Authority,
    holder: &str,
    protocol: &[u8],
    identity: &NodeIdentity,
) -> Result<Peer<Box<dyn mareedb_client::Io>>, String> {
    let security = ca.security(Credentials { cert: Some(ca.file(holder)), ..Credentials::default() });
    let stream = security.unwrap().open(&node.grpc(), protocol).await;
    Peer::open(stream.map_err(|error| error.to_string())?, identity.clone()).await
}

/// Returns whether a call reached the node's consensusd, regardless of whether the node is the leader.
fn is_served(reply: Option<&Reply>) -> bool {
    !matches!(reply, None | Some(Reply::Index(Err(ConsensusError::NotReady))))
}

/// SEC-7
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sec_4_only_a_member_with_its_own_certificate_is_served_as_a_node() {
    let mut testbed = test_cluster(4, "");
    let ca = require_tls(&testbed);
    let initial_members: Vec<_> = testbed.cluster.nodes[..3].iter().map(|node| node.host).collect();
    for node in &testbed.cluster.nodes {
        node.set_peers(&initial_members).unwrap();
    }
    let mut fourth = testbed.cluster.nodes.pop().unwrap();
    let testbed = healthy(testbed).await;
    require_auth(&testbed);
    let (node, call) = (&testbed.cluster.nodes[0], || Call::ReadIndex { group: FIRST_DATA_GROUP });

    let config = std::fs::read_to_string(&fourth.config).unwrap();
    std::fs::write(&fourth.config, config.replace("required", "off")).unwrap();
    fourth.start().unwrap();
    await_cli_output(&fourth, "cluster status", "its TLS connection with node4 is failing").await;
    stop(&mut fourth);
    std::fs::write(&fourth.config, config).unwrap();
    fourth.start().unwrap();
    run_as_root(node, &format!("cluster add-node {}", fourth.peer_addr()));
    // The new member receives the users before it has any keys to serve.
    assert_fails(&mut command(&fourth, "get k --stale"), "UNAUTHENTICATED");
    let identity = open(&fourth, &ca, "node1", PEER_PROTOCOL, &non_member("node1")).await.unwrap().identity;
    let mut stream = open(node, &ca, "node4", PEER_PROTOCOL, &identity).await.unwrap();
    assert!(is_served(stream.call(call()).await.as_ref()));

    ca.run(&["issue", "--user", "anna"]).unwrap();
    std::fs::rename(ca.file("node4"), ca.file("own")).unwrap();
    ca.run(&["issue", "node4", "--cluster", "staging"]).unwrap();
    for (holder, protocol) in
        [("anna", PEER_PROTOCOL), ("anna", b"h2"), ("node4", PEER_PROTOCOL), ("node3", PEER_PROTOCOL), ("own", b"h2")]
    {
        assert!(open(node, &ca, holder, protocol, &identity).await.is_err(), "{holder}");
    }
    let plain = tokio::net::TcpStream::connect(node.grpc()).await.unwrap();
    assert!(Peer::open(plain, identity.clone()).await.err().unwrap().contains("TLS"));
    // A node certificate does not authenticate a user.
    assert_fails(command(node, "get k --cert").arg(ca.file("own")), "UNAUTHENTICATED");

    let sha256 = read_pem_file(&ca.file("own")).unwrap().0.certificate().unwrap().fingerprint.clone();
    assert_fails(&mut command(node, &format!("cert refuse {sha256}")), "the certificate is in use by member node4");
    run_as_root(node, "cluster remove-node node4");
    poll_until(async || {
        (!is_served(stream.call(call()).await.as_ref())).then_some(()).ok_or("the removed node is still served".into())
    })
    .await;
    run_as_root(node, &format!("cert refuse {sha256}"));
    assert!(stream.call(Call::Clock).await.is_none());
    assert!(open(node, &ca, "own", PEER_PROTOCOL, &identity).await.err().unwrap().contains("revocation list"));
}

/// Listens on `addr` with the certificate of `holder`, and sends `response` to each node that connects. Returns after
/// 20 responses.
async fn run_fake_peer(addr: &str, ca: &Authority, holder: &str, response: Frame) {
    let file = read_pem_file(&ca.file(holder)).unwrap().0;
    let tls = NodeTls::new(&file, None, "mareedb", holder, std::time::UNIX_EPOCH.elapsed().unwrap().as_secs()).unwrap();
    let (listener, acceptor) =
        (tokio::net::TcpListener::bind(addr).await.unwrap(), tokio_rustls::TlsAcceptor::from(tls.peers));
    let mut connections = Vec::new();
    while connections.len() < 20 {
        let accepted = tokio::time::timeout(TIMEOUT, listener.accept()).await.expect("the members should reconnect");
        let Ok(mut stream) = acceptor.accept(accepted.unwrap().0).await else {
            continue;
        };
        if stream.read_u64().await.is_ok() {
            let mut framed = Framed::new(stream, Codec::default());
            framed.next().await;
            let _ = framed.send(response.clone()).await;
            connections.push(framed);
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sec_4_impostor_at_a_members_address_is_rejected_and_cannot_stop_members() {
    let testbed = test_cluster(3, "");
    let ca = require_tls(&testbed);
    let mut testbed = healthy(testbed).await;
    ca.run(&["issue", "node4"]).unwrap();
    let third = &mut testbed.cluster.nodes[2];
    let mut identity = open(third, &ca, "node1", PEER_PROTOCOL, &non_member("node1")).await.unwrap().identity;
    identity.name = "node4".into();
    let (hello, addr) =
        (PeerHello { protocol: hello::PEER_PROTOCOL, start: RandomId(1), identity, expected: None }, third.grpc());
    stop(third);
    run_fake_peer(&addr, &ca, "node4", Frame::Accept(Box::new(hello))).await;
    run_fake_peer(&addr, &ca, "node4", Frame::Reject("RECOVERED: it goes on without you".into())).await;
    for node in &testbed.cluster.nodes[..2] {
        run_as_root(node, "put k v");
        assert!(
            std::fs::read_to_string(&node.log).unwrap().contains("node3 presented a certificate that belongs to node4")
        );
    }
}
