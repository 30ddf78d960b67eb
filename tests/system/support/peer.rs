//! A fake node that opens a peer stream to port 7001.

use futures::{SinkExt, StreamExt};
use mareedb_gatewayd::peer::frame::{Call, Codec, Frame, MAGIC, Purpose, Reply};
use mareedb_ipc::wire::RandomId;
use mareedb_ipc::wire::stable::hello::{NodeIdentity, PEER_PROTOCOL, PeerHello};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_util::codec::Framed;

/// Returns the identity of a node that belongs to no cluster.
pub fn non_member(name: &str) -> NodeIdentity {
    NodeIdentity {
        name: name.into(),
        id: None,
        incarnation: RandomId(1),
        cluster: None,
        addr: "127.0.0.1:1".into(),
        rest_addr: "127.0.0.1:2".into(),
        version: env!("CARGO_PKG_VERSION").into(),
    }
}

/// A peer stream for calls that has completed its handshake.
pub struct Peer<S> {
    framed: Framed<S, Codec>,
    /// The identity of the remote node.
    pub identity: NodeIdentity,
}

impl<S: AsyncRead + AsyncWrite + Unpin> Peer<S> {
    /// Performs the handshake. If the stream is not accepted, the error describes the reason.
    pub async fn open(stream: S, identity: NodeIdentity) -> Result<Peer<S>, String> {
        let mut framed = Framed::new(stream, Codec::default());
        framed.write_buffer_mut().extend_from_slice(MAGIC);
        let hello = PeerHello { protocol: PEER_PROTOCOL, start: RandomId(1), identity, expected: None };
        let sent = framed.send(Frame::Open(Box::new((Purpose::Client, hello)))).await;
        sent.map_err(|error| error.to_string())?;
        match framed.next().await {
            Some(Ok(Frame::Accept(hello))) => Ok(Peer { framed, identity: hello.identity }),
            other => Err(format!("{other:?}")),
        }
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
