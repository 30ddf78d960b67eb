//! TLS for all ports and for connections to other nodes (docs/tls.md). The supervisor reads and validates the
//! certificate files, and this module holds the active configuration.

mod key_exchange;
mod plaintext;
mod read_ahead;

pub(crate) use plaintext::{PlaintextConnection, PlaintextKind, PlaintextStats};

use crate::limits::rate::{RateLimit, network};
use crate::workers::MovableStream;
use key_exchange::KeyExchanges;
use mareedb_api::ApiError;
use mareedb_config::{Config, TlsMode};
use mareedb_ipc::file_broker::Certificates;
use mareedb_ipc::world::wall_ms;
use mareedb_planted::planted;
use mareedb_tls::rustls::pki_types::ServerName;
use mareedb_tls::rustls::server::Acceptor;
use mareedb_tls::{Certificate, FileError, Kind, NodeTls, PEER_PROTOCOL};
use read_ahead::ReadAhead;
use socket2::SockRef;
use std::collections::BTreeSet;
use std::io;
use std::mem::MaybeUninit;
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
/// SEC-6: the handshake rate limit per address, as a burst size and the interval between further handshakes. Handshakes
/// from nodes are counted separately.
const HANDSHAKES: (u32, Duration) = (256, Duration::from_millis(4));
/// A handshake that the rate limit would delay for longer than this is rejected.
const HANDSHAKE_WAIT_MAX: Duration = Duration::from_secs(5);
/// The limit on the encrypted bytes that wait for a client. They count as the memory of its connection.
const UNSENT_BYTES_MAX: usize = 32 << 10;
/// The time before the expiry of its certificate at which an etcd client is asked to reconnect.
const RECONNECT_MARGIN: Duration = Duration::from_secs(5);

/// A bidirectional byte stream.
pub trait Io: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> Io for S {}

/// A connection, encrypted or not.
pub type Socket = Box<dyn Io>;

/// A connection after its handshake.
pub(crate) struct Secured {
    pub(crate) socket: Socket,
    /// The remote end's verified certificate.
    pub(crate) certificate: Option<Certificate>,
    /// Whether the certificate was verified as belonging to a node of this cluster.
    pub(crate) is_node: bool,
}

#[derive(Default)]
struct State {
    mode: TlsMode,
    cluster: String,
    files: Certificates,
    /// The active configuration, or `None` if TLS is off.
    node: Option<Arc<NodeTls>>,
    /// Number of certificate reloads, and how many of them removed a CA.
    renewals: (u64, u64),
    /// Fingerprints of the certificates that the policy denies.
    denied: BTreeSet<String>,
    has_users: bool,
}

impl State {
    fn required_reason(&self, has_other_members: bool) -> Option<&'static str> {
        match self {
            State { mode: TlsMode::Required, .. } => Some("tls.mode is required"),
            // ACCESS-3
            State { has_users: true, .. } if has_other_members => Some("the cluster has users"),
            _ => None,
        }
    }

    fn denies(&self, certificate: &Certificate) -> bool {
        certificate.fingerprints().any(|fingerprint| self.denied.contains(fingerprint))
    }
}

/// The reload counters at the time a connection was established.
#[derive(Clone, Copy)]
pub(crate) struct Renewals((u64, u64));

/// This node's TLS state.
pub struct Tls {
    state: watch::Sender<State>,
    handshakes: RateLimit<(IpAddr, bool)>,
    client_exchanges: KeyExchanges,
    /// Nodes have their own queue, so that they can reconnect while thousands of clients do.
    node_exchanges: KeyExchanges,
    pub(crate) failed_handshakes: AtomicU64,
    pub(crate) plain: Arc<PlaintextStats>,
}

impl Default for Tls {
    fn default() -> Tls {
        Tls {
            state: watch::Sender::default(),
            handshakes: RateLimit::new(HANDSHAKES.0, HANDSHAKES.1),
            client_exchanges: KeyExchanges::default(),
            node_exchanges: KeyExchanges::default(),
            failed_handshakes: AtomicU64::new(0),
            plain: Arc::default(),
        }
    }
}

impl Tls {
    /// Starts the threads for key exchanges if TLS is enabled.
    pub(crate) fn start_threads(&self, config: &Config) -> io::Result<()> {
        if config.tls.mode == TlsMode::Off {
            return Ok(());
        }
        self.client_exchanges.start("tls-clients", config.server.gateway_workers.max(1))?;
        self.node_exchanges.start("tls-nodes", 1)
    }

    /// Returns the time since which key exchanges have been stuck, or `u64::MAX`, and the name of their threads.
    pub(crate) fn oldest_exchange(&self) -> (u64, &'static str) {
        let clients = (self.client_exchanges.oldest_start_us(), "tls-clients");
        clients.min((self.node_exchanges.oldest_start_us(), "tls-nodes"))
    }

    /// Sets the TLS mode and the cluster name.
    pub(crate) fn configure(&self, config: &Config) {
        self.state.send_modify(|state| {
            state.mode = config.tls.mode;
            state.cluster.clone_from(&config.cluster.name);
        });
    }

    /// Installs the certificates that the supervisor has published.
    pub(crate) fn install(&self, files: Certificates) -> Result<(), FileError> {
        let node = match &*self.state.borrow() {
            state if state.files == files => return Ok(()),
            state if state.files.files == files.files => None,
            state => Some(NodeTls::from_files(&files.files, &state.cluster, &files.node, files.checked_unix_s)?),
        };
        self.state.send_modify(|state| {
            state.files = files;
            let Some(node) = node else { return };
            let until = mareedb_api::time::show(node.certificate.expires_unix_s.saturating_mul(1_000));
            tracing::info!(certificate = node.certificate.fingerprint, until, "TLS is {}", state.mode.as_str());
            let removed_ca = state.node.as_ref().is_some_and(|before| {
                before.authorities.iter().any(|it| !node.authorities.contains(it))
                    || before.etcd_authorities().iter().any(|it| !node.etcd_authorities().contains(it))
            });
            state.renewals = (state.renewals.0 + 1, state.renewals.1 + u64::from(removed_ca));
            state.node = Some(Arc::new(node));
        });
        Ok(())
    }

    /// Applies the parts of the access policy that affect TLS.
    pub(crate) fn set_rules(&self, has_users: bool, denied: &[String]) {
        self.state.send_modify(|state| (state.has_users, state.denied) = (has_users, denied.iter().cloned().collect()));
    }

    pub(crate) fn mode(&self) -> TlsMode {
        self.state.borrow().mode
    }

    /// Returns the active configuration, or `None` if TLS is off.
    pub(crate) fn node(&self) -> Option<Arc<NodeTls>> {
        self.state.borrow().node.clone()
    }

    /// Returns the reason why the certificate file on disk was rejected, if it was.
    pub(crate) fn problem(&self) -> Option<String> {
        self.state.borrow().files.problem.clone()
    }

    /// Returns the reason why this node requires TLS on peer streams, or `None` if plaintext is allowed.
    pub(crate) fn required_reason(&self) -> Option<&'static str> {
        self.state.borrow().required_reason(true)
    }

    /// Returns whether this node rejects plaintext clients. The rule is that for peers, except that a single node may
    /// have users without TLS. `has_other_members` is called only if it can matter.
    pub(crate) fn is_required_of_clients(&self, has_other_members: impl FnOnce() -> bool) -> bool {
        self.required_reason().is_some() && {
            let has_other_members = has_other_members();
            self.state.borrow().required_reason(has_other_members).is_some()
        }
    }

    /// Returns a reason if a verified certificate is not valid for the named node.
    pub(crate) fn node_certificate_problem(&self, certificate: &Certificate, name: &str) -> Option<String> {
        let state = self.state.borrow();
        // SEC-7
        if state.denies(certificate) {
            return Some(format!(
                "the certificate of {name} is on the cluster's revocation list (see maree-db-cli auth show)"
            ));
        }
        // SEC-4
        let named = certificate.name_of(Kind::Node, &state.cluster);
        (named != Some(name))
            .then(|| format!("{name} presented a certificate that belongs to {}", named.unwrap_or("no node")))
    }

    /// Returns the reload counters. Read them before starting a handshake.
    pub(crate) fn renewals(&self) -> Renewals {
        Renewals(self.state.borrow().renewals)
    }

    /// Completes when a connection must be re-established, because its certificate is denied, may come from a removed
    /// CA, or [is about to expire](time_to_reconnect). For a peer connection without a certificate, completes when
    /// plaintext becomes forbidden or TLS may now work.
    pub(crate) async fn outdated(&self, Renewals(since): Renewals, certificate: Option<&Certificate>) {
        // A client stays connected and gets an error on its next request instead.
        let closes_if_denied =
            certificate.is_some_and(|it| it.identity.as_ref().is_some_and(|it| it.kind == Kind::Node));
        let is_outdated = |state: &State| match certificate {
            Some(it) => state.renewals.1 != since.1 || (closes_if_denied && state.denies(it)),
            None => state.renewals.0 != since.0 || state.required_reason(true).is_some(),
        };
        let mut states = self.state.subscribe();
        let expiry = certificate.filter(|it| it.user_by_common_name().is_some()).and_then(time_to_reconnect);
        tokio::select! {
            // The sender lives in `self`.
            _ = states.wait_for(is_outdated) => {}
            () = tokio::time::sleep(expiry.unwrap_or_default()), if expiry.is_some() => {}
        }
    }

    /// Performs the server side of a TLS handshake. The caller must enforce a timeout.
    pub(crate) async fn accept(&self, stream: MovableStream, from: IpAddr, is_etcd_port: bool) -> io::Result<Secured> {
        let handshake = LazyConfigAcceptor::new(Acceptor::default(), ReadAhead::new(stream)).await?;
        let protocols = handshake.client_hello().alpn();
        let is_node = protocols.is_some_and(|mut all| all.any(|one| one == PEER_PROTOCOL));
        // SEC-6: up to this point, a silent client has cost nothing and holds no shared resource. Nodes are limited by
        // address, because they share their network with other hosts.
        let caller = (if is_node { from } else { network(from) }, is_node);
        let count_failure = |_: &io::Error| {
            self.failed_handshakes.fetch_add(1, Ordering::Relaxed);
        };
        check_connected(handshake.io.get_ref()).inspect_err(count_failure)?;
        let wait = self.handshakes.wait(&caller);
        if wait > HANDSHAKE_WAIT_MAX {
            return Err(io::Error::other("too many TLS handshakes from one address"));
        }
        self.handshakes.charge(caller);
        if !wait.is_zero() {
            tokio::time::sleep(wait).await;
        }
        let node = self.node().ok_or(io::ErrorKind::Unsupported)?;
        // SEC-18: the CAs of etcd clients apply on no other port, and to no peer.
        let is_etcd_client = is_etcd_port && !is_node;
        let config = match (is_node, is_etcd_client) {
            (true, _) => node.peers.clone(),
            (_, true) => node.for_etcd_client(&handshake.client_hello()),
            _ => node.for_client(&handshake.client_hello()),
        };
        let exchanges = if is_node { &self.node_exchanges } else { &self.client_exchanges };
        let exchange = move || check_connected(handshake.io.get_ref()).map(|()| handshake.into_stream(config));
        let mut stream = async { exchanges.run(exchange).await??.await }.await.inspect_err(count_failure)?;
        if !is_node {
            stream.get_mut().1.set_buffer_limit(Some(UNSENT_BYTES_MAX));
        }
        let certificate = stream.get_ref().1.peer_certificates().and_then(|chain| match is_etcd_client {
            true => node.etcd_client_certificate(chain, wall_ms() / 1_000),
            false => node.client_certificate(chain),
        });
        Ok(Secured { socket: Box::new(stream), certificate, is_node })
    }

    /// Performs the TLS handshake with another node. Only the first read reveals whether the peer accepted this node's
    /// certificate.
    pub(crate) async fn connect(&self, stream: TcpStream) -> io::Result<(Socket, Certificate)> {
        let node = self.node().ok_or(io::ErrorKind::Unsupported)?;
        let address = ServerName::from(stream.peer_addr()?.ip());
        let stream = TlsConnector::from(node.dial.clone()).connect(address, ReadAhead::new(stream)).await?;
        let presented = stream.get_ref().1.peer_certificates().and_then(<[_]>::first);
        let certificate = presented.and_then(Certificate::read).ok_or(io::ErrorKind::InvalidData)?;
        Ok((Box::new(stream), certificate))
    }
}

/// Returns the time after which a client that is named by its common name must reconnect. etcd's clients present a
/// renewed certificate only on a new connection, and would get errors on the old one from the expiry on.
fn time_to_reconnect(certificate: &Certificate) -> Option<Duration> {
    let valid_until_ms = certificate.expires_unix_s.saturating_add(1).saturating_mul(1_000);
    let left = Duration::from_millis(valid_until_ms.saturating_sub(wall_ms()));
    // A client that comes back with the same certificate stays until it has expired.
    (!left.is_zero()).then(|| left.checked_sub(RECONNECT_MARGIN).unwrap_or(left))
}

/// SEC-6: fails if the client has closed the connection. On an overloaded node, clients time out and reconnect. Key
/// exchanges for their earlier connections would take the CPU time that the current ones need.
fn check_connected(stream: &MovableStream) -> io::Result<()> {
    let is_closed = match SockRef::from(&stream.fd()?).peek(&mut [MaybeUninit::uninit()]) {
        Ok(bytes) => bytes == 0,
        Err(error) => error.kind() != io::ErrorKind::WouldBlock,
    };
    planted!(AbandonedHandshakeContinued => return Ok(()));
    if is_closed { Err(io::ErrorKind::ConnectionAborted.into()) } else { Ok(()) }
}

pub(crate) fn needs_tls() -> ApiError {
    ApiError::bad_request("the request was not executed because this node requires TLS: use https:// on the same port")
        .with_remedy("Pass the CA certificate with --ca ca.pem (maree-db-cli) or --cacert ca.pem (curl, etcdctl).")
}
