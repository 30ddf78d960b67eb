//! A fake node that opens a peer stream to port 7001.

use futures::{SinkExt, StreamExt};
use mareedb_consensusd::bootstrap::NodeKey;
use mareedb_gatewayd::peer::frame::{Call, Codec, Frame, MAGIC, Purpose, Reply};
use mareedb_gatewayd::tls::key_proof::{Challenge, PROOF_BYTES};
use mareedb_ipc::wire::RandomId;
use mareedb_ipc::wire::stable::hello::{NodeIdentity, PEER_PROTOCOL, PeerHello, incarnation_of};
use mareedb_testbed::cluster::Node;
use mareedb_tls::{PeerConfigs, PemFile};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_rustls::client::TlsStream;
use tokio_util::codec::Framed;

/// The key of a node that belongs to no cluster.
pub const STRANGER: NodeKey = NodeKey { secret: [7; 32], first_level: 0 };

/// Finds a node's key in its log, as someone with a copy of its disk could.
pub fn key_of(node: &Node) -> NodeKey {
    const RECORD: &[u8] = b"\x03key\x21";
    let files = std::fs::read_dir(node.data.join("log/shard-0")).unwrap();
    let secret = files.filter_map(|file| std::fs::read(file.unwrap().path()).ok()).find_map(|bytes| {
        let at = bytes.windows(RECORD.len()).position(|window| window == RECORD)?;
        bytes[at + RECORD.len()..].first_chunk().copied()
    });
    NodeKey { secret: secret.expect("the log should have the key"), ..STRANGER }
}

/// Performs the TLS handshake of a peer. Returns the stream, and what the dialler has to sign.
pub async fn handshake(node: &Node) -> (TlsStream<TcpStream>, Challenge) {
    let any = rcgen::generate_simple_self_signed(["any".into()]).unwrap();
    let any = PemFile::parse((any.cert.pem() + &any.signing_key.serialize_pem()).as_bytes()).unwrap();
    let connector = tokio_rustls::TlsConnector::from(PeerConfigs::for_keys(&any).unwrap().dial);
    let stream = TcpStream::connect(node.grpc()).await.unwrap();
    let mut stream = connector.connect(std::net::IpAddr::from(node.host).into(), stream).await.unwrap();
    stream.read_exact(&mut [0; PROOF_BYTES]).await.unwrap();
    let [own, _] = Challenge::of(stream.get_ref().1).unwrap();
    (stream, own)
}

/// Opens a peer stream that proves `key` and claims to be `identity`.
pub async fn open_with_key(
    node: &Node,
    key: &NodeKey,
    identity: NodeIdentity,
) -> Result<Peer<TlsStream<TcpStream>>, String> {
    let (mut stream, challenge) = handshake(node).await;
    stream.write_all(&challenge.prove(&key.link_key())).await.unwrap();
    Peer::open(stream, identity).await
}

/// Returns the identity that a node presents to anyone.
pub async fn identity_of(node: &Node) -> NodeIdentity {
    open_with_key(node, &STRANGER, non_member("stranger")).await.unwrap().identity
}

/// Returns the identity of the node with the key [`STRANGER`].
pub fn non_member(name: &str) -> NodeIdentity {
    NodeIdentity {
        name: name.into(),
        id: None,
        incarnation: incarnation_of(&STRANGER.link_key().node_key),
        cluster: None,
        addr: "127.0.0.1:1".into(),
        rest_addr: "127.0.0.1:2".into(),
        version: env!("CARGO_PKG_VERSION").into(),
    }
}

/// A peer stream that has completed its handshake.
pub struct Peer<S> {
    framed: Framed<S, Codec>,
    /// The identity of the remote node.
    pub identity: NodeIdentity,
    /// Its run.
    pub start: RandomId,
}

impl<S: AsyncRead + AsyncWrite + Unpin> Peer<S> {
    /// Performs the handshake. If the stream is not accepted, the error describes the reason.
    pub async fn open(stream: S, identity: NodeIdentity) -> Result<Peer<S>, String> {
        Peer::open_for(Purpose::Client, stream, RandomId(1), identity).await
    }

    /// Like [`Peer::open`], but for any purpose, and as the run `start`.
    pub async fn open_for(
        purpose: Purpose,
        stream: S,
        start: RandomId,
        identity: NodeIdentity,
    ) -> Result<Peer<S>, String> {
        let mut framed = Framed::new(stream, Codec::default());
        framed.write_buffer_mut().extend_from_slice(MAGIC);
        let hello = PeerHello { protocol: PEER_PROTOCOL, start, identity, expected: None };
        let sent = framed.send(Frame::Open(Box::new((purpose, hello)))).await;
        sent.map_err(|error| error.to_string())?;
        match framed.next().await {
            Some(Ok(Frame::Accept(hello))) => Ok(Peer { framed, start: hello.start, identity: hello.identity }),
            other => Err(format!("{other:?}")),
        }
    }

    /// Sends a frame to the node's consensusd.
    pub async fn send(&mut self, frame: &mareedb_consensusd::rpc::frame::Frame) {
        self.framed.send(Frame::Peer(mareedb_ipc::wire::encode(frame).into())).await.unwrap();
    }

    /// Sends a call and returns the reply, or `None` if the stream has closed.
    pub async fn call(&mut self, call: Call) -> Option<Reply> {
        self.framed.send(Frame::Call(1, 5_000, Box::new(call))).await.ok()?;
        match self.framed.next().await?.ok()? {
            Frame::Reply(1, reply) => Some(*reply),
            other => panic!("{other:?}"),
        }
    }
}
