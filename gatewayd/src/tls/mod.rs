//! TLS on both ports, and to other nodes (docs/tls.md). The supervisor reads and checks the files; this is what is in use.

mod plaintext;

pub(crate) use plaintext::{Plain, PlainConnection, PlainKind};

use crate::limits::rate::{RateLimit, network};
use mareedb_api::ApiError;
use mareedb_config::{Config, TlsMode};
use mareedb_ipc::posted::Certificates;
use mareedb_tls::rustls::pki_types::ServerName;
use mareedb_tls::rustls::server::Acceptor;
use mareedb_tls::{Certificate, Kind, NodeTls, PEER_PROTOCOL, PemFile, Unfit};
use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio_rustls::{LazyConfigAcceptor, TlsConnector};

/// The first byte of a handshake.
pub(crate) const HANDSHAKE: u8 = 0x16;
/// SEC-6: handshakes of one address at once, and the time between further ones. Those of nodes are counted apart.
const HANDSHAKES: (u32, Duration) = (256, Duration::from_millis(4));
/// One that would have to wait longer is ended.
const HANDSHAKE_WAIT_MAX: Duration = Duration::from_secs(5);

/// Bytes in both directions.
pub trait Io: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> Io for S {}

/// A connection, encrypted or not.
pub type Socket = Box<dyn Io>;

/// A connection after its handshake.
pub(crate) struct Secured {
    pub(crate) socket: Socket,
    /// The other end's. It is verified.
    pub(crate) certificate: Option<Certificate>,
    /// Whether it was verified as that of a node of this cluster.
    pub(crate) is_node: bool,
}

#[derive(Default)]
struct State {
    mode: TlsMode,
    cluster: String,
    files: Certificates,
    /// `None`: the mode is off.
    node: Option<Arc<NodeTls>>,
    /// How often the files were replaced, and how often by ones that lack a CA.
    renewals: (u64, u64),
    /// Fingerprints.
    refused: BTreeSet<String>,
    has_users: bool,
}

impl State {
    fn refuses(&self, certificate: &Certificate) -> bool {
        certificate.fingerprints().any(|fingerprint| self.refused.contains(fingerprint))
    }
}

/// What a connection was accepted under.
#[derive(Clone, Copy)]
pub(crate) struct Renewals((u64, u64));

/// This node's TLS.
pub struct Tls {
    state: watch::Sender<State>,
    handshakes: RateLimit<(IpAddr, bool)>,
    pub(crate) failed_handshakes: AtomicU64,
    pub(crate) plain: Arc<Plain>,
}

impl Default for Tls {
    fn default() -> Tls {
        Tls {
            state: watch::Sender::default(),
            handshakes: RateLimit::new(HANDSHAKES.0, HANDSHAKES.1),
            failed_handshakes: AtomicU64::new(0),
            plain: Arc::default(),
        }
    }
}

impl Tls {
    /// Takes the mode and the cluster's name.
    pub(crate) fn configure(&self, config: &Config) {
        self.state.send_modify(|state| {
            state.mode = config.tls.mode;
            state.cluster.clone_from(&config.cluster.name);
        });
    }

    /// Takes what the supervisor has posted.
    pub(crate) fn take(&self, files: Certificates) -> Result<(), Unfit> {
        let node = match &*self.state.borrow() {
            state if state.files == files => return Ok(()),
            state if (&state.files.own, &state.files.public) == (&files.own, &files.public) => None,
            state => {
                let (own, public) =
                    (PemFile::parse(&files.own)?, files.public.as_deref().map(PemFile::parse).transpose()?);
                Some(NodeTls::new(&own, public.as_ref(), &state.cluster, &files.node, files.checked_unix_s)?)
            }
        };
        self.state.send_modify(|state| {
            state.files = files;
            let Some(node) = node else { return };
            let until = mareedb_api::time::show(node.expires_unix_s.saturating_mul(1_000));
            tracing::info!(certificate = node.certificate.fingerprint, until, "TLS is {}", state.mode.as_str());
            let mut before = state.node.iter().flat_map(|before| &before.authorities);
            let lacks_one = before.any(|authority| !node.authorities.contains(authority));
            state.renewals = (state.renewals.0 + 1, state.renewals.1 + u64::from(lacks_one));
            state.node = Some(Arc::new(node));
        });
        Ok(())
    }

    /// Takes what the policy says.
    pub(crate) fn set_rules(&self, has_users: bool, refused: &[String]) {
        self.state
            .send_modify(|state| (state.has_users, state.refused) = (has_users, refused.iter().cloned().collect()));
    }

    pub(crate) fn mode(&self) -> TlsMode {
        self.state.borrow().mode
    }

    /// `None`: the mode is off.
    pub(crate) fn node(&self) -> Option<Arc<NodeTls>> {
        self.state.borrow().node.clone()
    }

    /// Why the file on the disk is not taken.
    pub(crate) fn problem(&self) -> Option<String> {
        self.state.borrow().files.problem.clone()
    }

    /// Why this node has no stream without TLS; `None`: it may.
    pub(crate) fn why_not_plain(&self) -> Option<&'static str> {
        match *self.state.borrow() {
            State { mode: TlsMode::Required, .. } => Some("tls.mode is required"),
            // ACCESS-3
            State { has_users: true, .. } => Some("the cluster has users"),
            _ => None,
        }
    }

    /// Why a verified certificate is not that of the node with this name; `None`: it is.
    pub(crate) fn why_not_of(&self, certificate: &Certificate, name: &str) -> Option<String> {
        let state = self.state.borrow();
        // SEC-7
        if state.refuses(certificate) {
            return Some(format!("the certificate of {name} is refused (maree-db-cli auth show)"));
        }
        // SEC-4
        let named = certificate.name_of(Kind::Node, &state.cluster);
        (named != Some(name)).then(|| format!("{name} shows the certificate of {}", named.unwrap_or("no node")))
    }

    /// To be read before a handshake.
    pub(crate) fn renewals(&self) -> Renewals {
        Renewals(self.state.borrow().renewals)
    }

    /// Completes when a connection has to be made anew: its certificate is refused, or may be of a CA that is gone. One between nodes that has no
    /// certificate: when that is forbidden, or TLS may work now.
    pub(crate) async fn outdated(&self, Renewals(since): Renewals, certificate: Option<&Certificate>) {
        // A client is told so at its next request.
        let ends_if_refused =
            certificate.is_some_and(|it| it.identity.as_ref().is_some_and(|it| it.kind == Kind::Node));
        let is_outdated = |state: &State| match certificate {
            Some(it) => state.renewals.1 != since.1 || (ends_if_refused && state.refuses(it)),
            None => state.renewals.0 != since.0 || state.has_users,
        };
        // The sender lives in `self`.
        let _ = self.state.subscribe().wait_for(is_outdated).await;
    }

    /// Makes the handshake of a connection that begins with one. The caller limits the time.
    pub(crate) async fn accept(&self, stream: TcpStream, from: IpAddr) -> io::Result<Secured> {
        let begun = LazyConfigAcceptor::new(Acceptor::default(), stream).await?;
        let protocols = begun.client_hello().alpn();
        let is_node = protocols.is_some_and(|mut all| all.any(|one| one == PEER_PROTOCOL));
        // SEC-6: who sends nothing has cost nothing so far, and holds nothing that others need.
        // Nodes share their network with others.
        let caller = (if is_node { from } else { network(from) }, is_node);
        let wait = self.handshakes.wait(&caller);
        if wait > HANDSHAKE_WAIT_MAX {
            return Err(io::Error::other("too many handshakes of one address"));
        }
        self.handshakes.charge(caller);
        if !wait.is_zero() {
            tokio::time::sleep(wait).await;
        }
        let node = self.node().ok_or(io::ErrorKind::Unsupported)?;
        let config = if is_node { &node.peers } else { &node.clients };
        let stream = begun.into_stream(config.clone()).await.inspect_err(|_| {
            self.failed_handshakes.fetch_add(1, Ordering::Relaxed);
        })?;
        let certificate = stream.get_ref().1.peer_certificates().and_then(|chain| node.client_certificate(chain));
        Ok(Secured { socket: Box::new(stream), certificate, is_node })
    }

    /// Makes the handshake with another node. Whether that takes this one's certificate, the first read shows.
    pub(crate) async fn connect(&self, stream: TcpStream) -> io::Result<(Socket, Certificate)> {
        let node = self.node().ok_or(io::ErrorKind::Unsupported)?;
        let address = ServerName::from(stream.peer_addr()?.ip());
        let stream = TlsConnector::from(node.dial.clone()).connect(address, stream).await?;
        let shown = stream.get_ref().1.peer_certificates().and_then(<[_]>::first);
        let certificate = shown.and_then(Certificate::read).ok_or(io::ErrorKind::InvalidData)?;
        Ok((Box::new(stream), certificate))
    }
}

pub(crate) fn needs_tls() -> ApiError {
    ApiError::bad_request("this node takes only TLS: use https:// on the same port; nothing was done")
        .with_remedy("maree-db-cli and curl need the CA: --ca ca.pem, --cacert ca.pem.")
}
