//! Tests how peers are authenticated as nodes and authorised as members.

use super::*;
use crate::support::peer::{Peer, STRANGER, key_of, non_member, open_with_key};
use crate::support::{healthy, test_cluster};
use futures::{SinkExt, StreamExt};
use mareedb_client::read_pem_file;
use mareedb_consensusd::bootstrap::NodeKey;
use mareedb_gatewayd::peer::frame::{Call, Codec, Frame, Reply};
use mareedb_gatewayd::tls::key_proof::{Challenge, PROOF_BYTES};
use mareedb_ipc::wire::FIRST_DATA_GROUP;
use mareedb_ipc::wire::RandomId;
use mareedb_ipc::wire::stable::forwarded::ConsensusError;
use mareedb_ipc::wire::stable::hello::{self, NodeIdentity, PeerHello};
use mareedb_tls::{CERTIFICATE_AND_KEY_PROTOCOL as WITH_KEY, NodeCertificate, PEER_PROTOCOL};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_rustls::client::TlsStream;
use tokio_util::codec::Framed;

/// Opens a peer stream that presents the certificate of `holder`, negotiates `protocol`, proves `key` if that protocol
/// asks for it, and claims to be `identity`.
async fn open(
    node: &Node,
    (ca, holder): (&Authority, &str),
    protocol: &[u8],
    (key, identity): (&NodeKey, &NodeIdentity),
) -> Result<Peer<TlsStream<TcpStream>>, String> {
    let security = ca.security(Credentials { cert: Some(ca.file(holder)), ..Credentials::default() }).unwrap();
    let mut config = None;
    drop(security.configure_tls(|own| config = Some(own.clone())));
    let mut config = config.unwrap();
    config.alpn_protocols = vec![protocol.into()];
    let (name, stream) = (std::net::IpAddr::from(node.host).into(), TcpStream::connect(node.grpc()).await.unwrap());
    let connected = tokio_rustls::TlsConnector::from(std::sync::Arc::new(config)).connect(name, stream).await;
    let mut stream = connected.map_err(|error| error.to_string())?;
    if protocol == WITH_KEY {
        stream.read_exact(&mut [0; PROOF_BYTES]).await.map_err(|error| error.to_string())?;
        let [challenge, _] = Challenge::of(stream.get_ref().1).unwrap();
        stream.write_all(&challenge.prove(&key.link_key())).await.unwrap();
    }
    Peer::open(stream, identity.clone()).await
}

/// Returns the identity that a node presents to the holder of a certificate.
async fn identity_of(node: &Node, ca: &Authority) -> NodeIdentity {
    open(node, (ca, "node1"), WITH_KEY, (&STRANGER, &non_member("node1"))).await.unwrap().identity
}

/// Returns whether a call reached the node's consensusd, regardless of whether the node is the leader.
pub(super) fn is_served(reply: Option<&Reply>) -> bool {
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
    let (key, identity) = (key_of(&fourth), identity_of(&fourth, &ca).await);
    let mut stream = open(node, (&ca, "node4"), WITH_KEY, (&key, &identity)).await.unwrap();
    assert!(is_served(stream.call(call()).await.as_ref()));

    ca.run(&["issue", "--user", "anna"]).unwrap();
    std::fs::rename(ca.file("node4"), ca.file("own")).unwrap();
    ca.run(&["issue", "node4", "--cluster", "staging"]).unwrap();
    for (holder, protocol) in [
        ("anna", WITH_KEY),
        ("anna", b"h2"),
        ("node4", WITH_KEY),
        ("node3", WITH_KEY),
        ("own", b"h2"),
        ("own", PEER_PROTOCOL),
    ] {
        assert!(open(node, (&ca, holder), protocol, (&key, &identity)).await.is_err(), "{holder}");
    }
    let plain = TcpStream::connect(node.grpc()).await.unwrap();
    assert!(Peer::open(plain, identity.clone()).await.err().unwrap().contains("TLS"));
    assert!(open_with_key(node, &key, identity.clone()).await.err().unwrap().contains("needs a certificate"));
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
    assert!(open(node, (&ca, "own"), WITH_KEY, (&key, &identity)).await.err().unwrap().contains("revocation list"));
}

/// Listens on `addr` with the certificate of `holder`, and sends `response` to each node that connects. Returns after
/// 20 responses.
async fn run_fake_peer(addr: &str, ca: &Authority, holder: &str, response: Frame) {
    let file = read_pem_file(&ca.file(holder)).unwrap().0;
    let tls =
        NodeCertificate::new(&file, "mareedb", holder, std::time::UNIX_EPOCH.elapsed().unwrap().as_secs()).unwrap();
    let (listener, acceptor) =
        (tokio::net::TcpListener::bind(addr).await.unwrap(), tokio_rustls::TlsAcceptor::from(tls.peers.accept));
    let mut connections = Vec::new();
    while connections.len() < 20 {
        let accepted = tokio::time::timeout(TIMEOUT, listener.accept()).await.expect("the members should reconnect");
        let Ok(mut stream) = acceptor.accept(accepted.unwrap().0).await else {
            continue;
        };
        let [_, challenge] = Challenge::of(stream.get_ref().1).unwrap();
        let is_proved = stream.write_all(&challenge.prove(&STRANGER.link_key())).await.is_ok();
        if is_proved && stream.read_exact(&mut [0; PROOF_BYTES + 8]).await.is_ok() {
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
    let mut identity = identity_of(third, &ca).await;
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
