//! TLS for all ports and for connections to other nodes (docs/tls.md). The supervisor reads and validates the
//! certificate files, and this module holds the active configuration.

mod key_exchange;
pub mod key_proof;
mod peers;
mod plaintext;
mod read_ahead;
mod server_certificate;

pub(crate) use peers::{Method, Proven};
pub(crate) use plaintext::{PlaintextConnection, PlaintextKind, PlaintextStats};
pub(crate) use server_certificate::{Order, own_names};

use crate::limits::rate::{RateLimit, network};
use crate::workers::MovableStream;
use key_exchange::KeyExchanges;
use key_proof::{Challenge, PROOF_BYTES};
use mareedb_api::ApiError;
use mareedb_config::{Config, TlsMode};
use mareedb_ipc::file_broker::Certificates;
use mareedb_ipc::wire::RandomId;
use mareedb_ipc::wire::keyring::{Keyring, LinkKey};
use mareedb_ipc::wire::stable::hello::PublicKey;
use mareedb_ipc::world::wall_ms;
use mareedb_planted::planted;
use mareedb_tls::rustls::pki_types::ServerName;
use mareedb_tls::rustls::server::Acceptor;
use mareedb_tls::{CERTIFICATE_AND_KEY_PROTOCOL, KEY_PROTOCOL, PEER_PROTOCOL, PeerConfigs};
use mareedb_tls::{Certificate, FileError, Kind, NodeTls};
use read_ahead::ReadAhead;
use server_certificate::ServerCertificate;
use socket2::SockRef;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::mem::MaybeUninit;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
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
    pub(crate) proven: Proven,
    /// Whether the other end has connected as a node.
    pub(crate) is_node: bool,
}

#[derive(Default)]
struct State {
    mode: TlsMode,
    cluster: String,
    files: Certificates,
    generated: Option<ServerCertificate>,
    /// The active configuration, or `None` until the first certificate has been generated.
    node: Option<Arc<NodeTls>>,
    /// The configurations for peers without certificates.
    for_keys: Option<PeerConfigs>,
    /// Whether the generated certificate is known to come from the right CA, or no longer worth waiting for.
    is_settled: bool,
    keyring: Keyring,
    /// The incarnation and the key of the node at each dialled address, while keys are trusted on first use.
    dialled: BTreeMap<String, (RandomId, PublicKey)>,
    /// Number of certificate reloads, and how many of them removed a CA.
    renewals: (u64, u64),
    /// Fingerprints of the certificates that the policy denies.
    denied: BTreeSet<String>,
    /// Whether the policy has users, and is one that release 0.4 can have written.
    has_users: bool,
}

impl State {
    fn build(&self, files: &Certificates) -> Result<Arc<NodeTls>, FileError> {
        let generated = self.generated.as_ref().map(|it| &it.file);
        NodeTls::from_files(&files.files, generated, &self.cluster, &files.node, files.checked_unix_s).map(Arc::new)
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
    /// Starts the threads for key exchanges.
    pub(crate) fn start_threads(&self, config: &Config) -> io::Result<()> {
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
            state => Some(state.build(&files)?),
        };
        self.state.send_modify(|state| {
            state.files = files;
            let Some(node) = node else { return };
            if let Some(own) = node.own.as_ref().map(|own| &own.certificate) {
                let until = mareedb_api::time::show(own.expires_unix_s.saturating_mul(1_000));
                tracing::info!(certificate = own.fingerprint, until, "TLS is {}", state.mode.as_str());
            }
            let removed_ca = state.node.as_ref().is_some_and(|before| {
                before.authorities().iter().any(|it| !node.authorities().contains(it))
                    || before.etcd_authorities().iter().any(|it| !node.etcd_authorities().contains(it))
            });
            state.renewals = (state.renewals.0 + 1, state.renewals.1 + u64::from(removed_ca));
            state.node = Some(node);
        });
        Ok(())
    }

    /// Issues this node's certificate, unless the current one will do. Clients wait until one `is_settled`.
    pub(crate) fn renew(&self, order: Order, is_settled: bool) {
        self.state.send_if_modified(|state| {
            let now = SystemTime::UNIX_EPOCH + Duration::from_millis(wall_ms());
            let is_due = state.generated.as_ref().is_none_or(|it| it.is_due(&order, now));
            let issue = || -> Result<(), Box<dyn std::error::Error>> {
                let generated = state.generated.insert(ServerCertificate::issue(order, &state.cluster, now)?);
                state.for_keys = Some(PeerConfigs::for_keys(&generated.file)?);
                state.node = Some(state.build(&state.files).map_err(|error| error.reason)?);
                Ok(())
            };
            if let Some(Err(error)) = is_due.then(issue) {
                tracing::error!(%error, "cannot issue the node's certificate");
            }
            std::mem::replace(&mut state.is_settled, is_settled) != is_settled || is_due
        });
    }

    /// Applies the parts of the access policy that affect TLS.
    pub(crate) fn set_rules(&self, has_users: bool, denied: &[String]) {
        self.state.send_modify(|state| (state.has_users, state.denied) = (has_users, denied.iter().cloned().collect()));
    }

    pub(crate) fn mode(&self) -> TlsMode {
        self.state.borrow().mode
    }

    /// Returns the active configuration.
    pub(crate) fn node(&self) -> Option<Arc<NodeTls>> {
        self.state.borrow().node.clone()
    }

    /// Returns the reason why the certificate file on disk was rejected, if it was.
    pub(crate) fn problem(&self) -> Option<String> {
        self.state.borrow().files.problem.clone()
    }

    /// Returns the reload counters. Read them before starting a handshake.
    pub(crate) fn renewals(&self) -> Renewals {
        Renewals(self.state.borrow().renewals)
    }

    /// Completes when a connection must be re-established, because its certificate is denied, may come from a removed
    /// CA, or [is about to expire](time_to_reconnect). For a peer connection without a certificate, completes when
    /// one may now work.
    pub(crate) async fn outdated(&self, Renewals(since): Renewals, certificate: Option<&Certificate>) {
        // A client stays connected and gets an error on its next request instead.
        let closes_if_denied =
            certificate.is_some_and(|it| it.identity.as_ref().is_some_and(|it| it.kind == Kind::Node));
        let is_outdated = |state: &State| match certificate {
            Some(it) => state.renewals.1 != since.1 || (closes_if_denied && state.denies(it)),
            None => state.renewals.0 != since.0,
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
        let offers =
            |names: &[&[u8]]| handshake.client_hello().alpn().is_some_and(|mut all| all.any(|it| names.contains(&it)));
        let has_certificate = offers(&[CERTIFICATE_AND_KEY_PROTOCOL, PEER_PROTOCOL]);
        let is_node = has_certificate || offers(&[KEY_PROTOCOL]);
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
        // The cluster's CA is in the policy, which a restarted gatewayd does not know at once.
        let is_ready = |state: &State| is_node || state.is_settled || state.mode != TlsMode::Off;
        let _ = self.state.subscribe().wait_for(is_ready).await;
        let node = self.node().ok_or(io::ErrorKind::Unsupported)?;
        // SEC-18: the CAs of etcd clients apply on no other port, and to no peer.
        let is_etcd_client = is_etcd_port && !is_node;
        let config = match (is_node, is_etcd_client) {
            // A peer that offers only a certificate is told that this node has none.
            (true, _) if has_certificate && node.own.is_some() => {
                self.peer_configs(Method::Certificate).map(|it| it.accept)
            }
            (true, _) => self.peer_configs(Method::Key).map(|it| it.accept),
            (_, true) => node.for_etcd_client(&handshake.client_hello()),
            _ => node.for_client(&handshake.client_hello()),
        };
        let config = config.ok_or(io::ErrorKind::Unsupported)?;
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
        let mut key = None;
        if is_node && stream.get_ref().1.alpn_protocol() != Some(PEER_PROTOCOL) {
            let [theirs, own] = Challenge::of(stream.get_ref().1)?;
            stream.write_all(&own.prove(&self.link_key().await)).await?;
            stream.flush().await?;
            key = Some(read_proof(&mut stream, &theirs).await.inspect_err(count_failure)?);
        }
        Ok(Secured { socket: Box::new(stream), proven: Proven { certificate, key }, is_node })
    }

    fn peer_configs(&self, method: Method) -> Option<PeerConfigs> {
        let state = self.state.borrow();
        match method {
            Method::Certificate => Some(state.node.as_ref()?.own.as_ref()?.peers.clone()),
            Method::Key => state.for_keys.clone(),
            Method::Plain => None,
        }
    }

    /// Waits until consensusd has reported this node's key.
    async fn link_key(&self) -> LinkKey {
        let mut states = self.state.subscribe();
        let state = states.wait_for(|state| state.keyring.own.is_some()).await.ok();
        state.and_then(|state| state.keyring.own.clone()).expect("the sender lives in `self`")
    }

    /// Sets up a connection to another node, and sends `first`, which anyone may read. That is one write together with
    /// the proof, because a second one would hit the reset of a peer that rejects the certificate, and hide the reason.
    pub(crate) async fn connect(
        &self,
        mut stream: TcpStream,
        method: Method,
        first: &[u8],
    ) -> io::Result<(Socket, Proven)> {
        if method == Method::Plain {
            stream.write_all(first).await?;
            return Ok((Box::new(stream), Proven::default()));
        }
        let config = self.peer_configs(method).ok_or(io::ErrorKind::Unsupported)?.dial;
        let address = ServerName::from(stream.peer_addr()?.ip());
        let mut stream = TlsConnector::from(config).connect(address, ReadAhead::new(stream)).await?;
        let (mut proven, session) = (Proven::default(), stream.get_ref().1);
        if method == Method::Certificate {
            let presented = session.peer_certificates().and_then(<[_]>::first);
            proven.certificate = Some(presented.and_then(Certificate::read).ok_or(io::ErrorKind::InvalidData)?);
        }
        let has_keys = session.alpn_protocol() != Some(PEER_PROTOCOL);
        let [own, theirs] = Challenge::of(session)?;
        let proof = if has_keys { own.prove(&self.link_key().await) } else { Vec::new() };
        stream.write_all(&[&proof, first].concat()).await?;
        stream.flush().await?;
        if has_keys {
            proven.key = Some(read_proof(&mut stream, &theirs).await?);
        }
        Ok((Box::new(stream), proven))
    }
}

async fn read_proof(stream: &mut (impl AsyncRead + Unpin), challenge: &Challenge) -> io::Result<PublicKey> {
    let mut proof = [0; PROOF_BYTES];
    stream.read_exact(&mut proof).await?;
    challenge
        .verify(&proof)
        .ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, "the peer's key proof is invalid"))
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
