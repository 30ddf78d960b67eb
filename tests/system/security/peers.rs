//! Tests how peers are authenticated as nodes and authorised as members.

use super::*;
use crate::support::peer::{Peer, stranger};
use crate::support::{bed, healthy};
use futures::{SinkExt, StreamExt};
use mareedb_client::read_pem_file;
use mareedb_gatewayd::peer::frame::{Call, Codec, Frame, Reply};
use mareedb_ipc::wire::FIRST_DATA_GROUP;
use mareedb_ipc::wire::RandomId;
use mareedb_ipc::wire::lasting::forwarded::ConsensusError;
use mareedb_ipc::wire::lasting::hello::{self, NodeIdentity, PeerHello};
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
    let mut bed = bed(4, "");
    let ca = secure(&bed);
    let founders: Vec<_> = bed.cluster.nodes[..3].iter().map(|node| node.host).collect();
    for node in &bed.cluster.nodes {
        node.set_peers(&founders).unwrap();
    }
    let mut fourth = bed.cluster.nodes.pop().unwrap();
    let bed = healthy(bed).await;
    close(&bed);
    let (node, call) = (&bed.cluster.nodes[0], || Call::ReadIndex { group: FIRST_DATA_GROUP });

    let config = std::fs::read_to_string(&fourth.config).unwrap();
    std::fs::write(&fourth.config, config.replace("required", "off")).unwrap();
    fourth.start().unwrap();
    until_says(&fourth, "cluster status", "its TLS connection with node4 is failing").await;
    stop(&mut fourth);
    std::fs::write(&fourth.config, config).unwrap();
    fourth.start().unwrap();
    root(node, &format!("cluster add-node {}", fourth.peer_addr()));
    // The new member receives the users before it has any keys to serve.
    fails(&mut command(&fourth, "get k --stale"), "UNAUTHENTICATED");
    let identity = open(&fourth, &ca, "node1", PEER_PROTOCOL, &stranger("node1")).await.unwrap().identity;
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
    fails(command(node, "get k --cert").arg(ca.file("own")), "UNAUTHENTICATED");

    let sha256 = read_pem_file(&ca.file("own")).unwrap().0.certificate().unwrap().fingerprint.clone();
    fails(&mut command(node, &format!("cert refuse {sha256}")), "the certificate is in use by member node4");
    root(node, "cluster remove-node node4");
    until(async || {
        (!is_served(stream.call(call()).await.as_ref())).then_some(()).ok_or("the removed node is still served".into())
    })
    .await;
    root(node, &format!("cert refuse {sha256}"));
    assert!(stream.call(Call::Clock).await.is_none());
    assert!(open(node, &ca, "own", PEER_PROTOCOL, &identity).await.err().unwrap().contains("list of refused certificates"));
}

/// Listens on `addr` with the certificate of `holder`, and sends `response` to each node that connects. Returns after
/// 20 responses.
async fn answer_at(addr: &str, ca: &Authority, holder: &str, answer: Frame) {
    let file = read_pem_file(&ca.file(holder)).unwrap().0;
    let tls = NodeTls::new(&file, None, "mareedb", holder, std::time::UNIX_EPOCH.elapsed().unwrap().as_secs()).unwrap();
    let (listener, acceptor) =
        (tokio::net::TcpListener::bind(addr).await.unwrap(), tokio_rustls::TlsAcceptor::from(tls.peers));
    let mut answered = Vec::new();
    while answered.len() < 20 {
        let accepted = tokio::time::timeout(PATIENCE, listener.accept()).await.expect("the members should reconnect");
        let Ok(mut stream) = acceptor.accept(accepted.unwrap().0).await else {
            continue;
        };
        if stream.read_u64().await.is_ok() {
            let mut framed = Framed::new(stream, Codec::default());
            framed.next().await;
            let _ = framed.send(answer.clone()).await;
            answered.push(framed);
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sec_4_another_node_at_a_members_address_gets_nothing_and_stops_nobody() {
    let bed = bed(3, "");
    let ca = secure(&bed);
    let mut bed = healthy(bed).await;
    ca.run(&["issue", "node4"]).unwrap();
    let third = &mut bed.cluster.nodes[2];
    let mut identity = open(third, &ca, "node1", PEER_PROTOCOL, &stranger("node1")).await.unwrap().identity;
    identity.name = "node4".into();
    let (hello, addr) =
        (PeerHello { protocol: hello::PEER_PROTOCOL, start: RandomId(1), identity, expected: None }, third.grpc());
    stop(third);
    answer_at(&addr, &ca, "node4", Frame::Accept(Box::new(hello))).await;
    answer_at(&addr, &ca, "node4", Frame::Reject("RECOVERED: it goes on without you".into())).await;
    for node in &bed.cluster.nodes[..2] {
        root(node, "put k v");
        assert!(std::fs::read_to_string(&node.log).unwrap().contains("node3 presented a certificate that belongs to node4"));
    }
}
