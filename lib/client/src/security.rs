//! Opens connections with the configured TLS settings and credentials.

use crate::{Credentials, Error};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use futures::FutureExt;
use hyper_util::rt::TokioIo;
use mareedb_tls::rustls::pki_types::ServerName;
use mareedb_tls::rustls::{ClientConfig, ProtocolVersion};
use mareedb_tls::{Cause, FILE_BYTES_MAX, PemError, PemFile};
use std::fs::File;
use std::io::{self, Read};
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncWrite};
use tokio::net::{TcpStream, UnixStream};
use tokio::time::{Instant, timeout};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tonic::body::Body;
use tonic::codegen::http::header::AUTHORIZATION;
use tonic::codegen::http::{HeaderValue, Request, Uri};
use tonic::transport::{self, Endpoint};
use tower::Service;
use tower::util::BoxService;

type Connector = BoxService<Uri, TokioIo<Box<dyn Io>>, io::Error>;

/// Time to wait for the server to accept or reject the client certificate, in addition to two round trips.
const CLIENT_AUTH_WAIT: Duration = Duration::from_millis(500);

/// A bidirectional byte stream.
pub trait Io: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> Io for S {}

/// The TLS settings and credentials for connections. The default has neither.
#[derive(Clone, Default)]
pub struct Security {
    tls: Option<Arc<ClientConfig>>,
    /// Whether to fall back to plaintext if the TLS handshake fails.
    allow_plaintext: bool,
    authorization: Option<HeaderValue>,
    /// An endpoint and the Unix socket through which it is reached.
    socket: Option<Arc<(String, PathBuf)>>,
    tls_remedy: Option<fn(Cause) -> &'static str>,
}

/// A failure to connect that is caused by TLS.
#[derive(Debug, thiserror::Error)]
#[error("{prefix}{reason}", prefix = TLS_FAILS)]
pub struct TlsFailure {
    cause: Cause,
    reason: String,
}

impl TlsFailure {
    /// Searches an error of [`Security::open`] or of a [`Channel`], and its sources, for a TLS failure.
    pub fn find<'a>(error: &'a (dyn std::error::Error + 'static)) -> Option<&'a TlsFailure> {
        let mut chain = std::iter::successors(Some(error), |error| error.source());
        chain.find_map(|error| error.downcast_ref::<io::Error>()?.get_ref()?.downcast_ref())
    }

    /// Returns the kind of failure.
    pub fn kind(&self) -> Cause {
        self.cause
    }
}

/// A gRPC channel that adds the credentials to every request.
#[derive(Clone)]
pub struct Channel {
    inner: transport::Channel,
    authorization: Option<HeaderValue>,
}

impl Service<Request<Body>> for Channel {
    type Response = <transport::Channel as Service<Request<Body>>>::Response;
    type Error = transport::Error;
    type Future = transport::channel::ResponseFuture;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        if let Some(value) = &self.authorization {
            request.headers_mut().insert(AUTHORIZATION, value.clone());
        }
        self.inner.call(request)
    }
}

/// Reads a PEM file and returns its parsed and raw contents.
///
/// # Errors
/// Returns an error that names the file if it cannot be read or parsed.
pub fn read_pem_file(path: &Path) -> Result<(PemFile, Vec<u8>), Error> {
    let mut bytes = Vec::new();
    let read = File::open(path).and_then(|file| file.take(FILE_BYTES_MAX as u64 + 1).read_to_end(&mut bytes));
    read.map_err(|error| Error::Other(format!("{}: {error}", path.display())))?;
    let pem_file = PemFile::parse(&bytes).map_err(|reason| Error::Other(format!("{} {reason}", path.display())))?;
    Ok((pem_file, bytes))
}

fn tls_config(credentials: &Credentials, accepts_version_1: bool) -> Result<ClientConfig, Error> {
    let read = |path: &Option<PathBuf>| path.as_deref().map(|path| Ok::<_, Error>(read_pem_file(path)?.0)).transpose();
    let (ca, identity) = (read(&credentials.ca)?, read(&credentials.cert)?);
    let inline = credentials.ca_pem.as_ref().map(|text| PemFile::parse(text.as_bytes())).transpose();
    let ca = ca.or(inline.map_err(|reason| Error::Other(format!("ca_pem in the credentials file {reason}")))?);
    let name = |path: &Option<PathBuf>| path.as_deref().map_or("this system".into(), |path| path.display().to_string());
    let is_exempt = |it: &&PemFile| accepts_version_1 && it.certificate() == Err(PemError::Version1);
    if let Some(identity) = identity.as_ref().filter(|it| !is_exempt(it)) {
        let cert_error = |reason: &dyn std::fmt::Display| Error::Other(format!("{} {reason}", name(&credentials.cert)));
        let until_ms =
            identity.certificate().map_err(|reason| cert_error(&reason))?.expires_unix_s.saturating_mul(1_000);
        if until_ms < crate::millis(std::time::UNIX_EPOCH.elapsed().unwrap_or_default()) {
            return Err(cert_error(&format_args!(
                "has a certificate that expired at {}: renew it with maree-db-cli cert renew",
                crate::time::show(until_ms)
            )));
        }
    }
    let authorities = match (&ca, &identity) {
        (Some(ca), _) => ca.authorities.clone(),
        (None, Some(identity)) if !identity.authorities.is_empty() => identity.authorities.clone(),
        _ => rustls_native_certs::load_native_certs().certs,
    };
    mareedb_tls::client(&authorities, identity.as_ref())
        .map_err(|reason| Error::Other(format!("{} {reason}", name(&credentials.ca))))
}

fn authorization_header(credentials: &Credentials) -> Result<Option<HeaderValue>, Error> {
    let text = match (&credentials.token, &credentials.user, &credentials.password) {
        (None, None, _) => return Ok(None),
        (Some(token), None, _) => {
            format!("Bearer {}", token.trim_matches(|c: char| c.is_whitespace() || c == '\u{feff}'))
        }
        (None, Some(user), Some(password)) => {
            format!("Basic {}", STANDARD.encode(format!("{user}:{password}")))
        }
        (None, Some(user), None) => {
            return Err(Error::Other(format!("no password was provided for user {user}: set MAREEDB_PASSWORD")));
        }
        (Some(_), Some(_), _) => {
            return Err(Error::Other("both a token and a user were provided: use only one".into()));
        }
    };
    let mut value = HeaderValue::try_from(text)
        .map_err(|_| Error::Other("the token contains a line break or another control character".into()))?;
    value.set_sensitive(true);
    Ok(Some(value))
}

/// Connects to a Unix socket, even if its path exceeds the 107-byte limit of a socket address.
fn connect_unix(path: &Path) -> io::Result<std::os::unix::net::UnixStream> {
    let dir = File::open(path.parent().unwrap_or(path))?;
    let short = PathBuf::from(format!("/proc/self/fd/{}", dir.as_raw_fd()));
    std::os::unix::net::UnixStream::connect(short.join(path.file_name().unwrap_or_default()))
}

async fn connect_tcp(endpoint: &str) -> io::Result<TcpStream> {
    let stream = TcpStream::connect(endpoint).await?;
    stream.set_nodelay(true)?;
    Ok(stream)
}

/// Performs the TLS handshake and waits for the server to accept the client certificate.
///
/// In TLS 1.3, a server rejects a client certificate only after the handshake, so the first request would just see a
/// broken connection. This function therefore waits for the next record, either an alert or a session ticket. The wait
/// is bounded, because a server may send neither.
async fn handshake(
    config: &Arc<ClientConfig>,
    protocol: &[u8],
    name: ServerName<'static>,
    stream: TcpStream,
) -> io::Result<TlsStream<TcpStream>> {
    let (connector, started) = (TlsConnector::from(config.clone()), Instant::now());
    let protocols = [protocol.to_vec()].into_iter().chain(mareedb_tls::address_hint(&name)).collect();
    let mut stream = connector.with_alpn(protocols).connect(name, stream).await?;
    let (tcp, tls) = stream.get_ref();
    if config.client_auth_cert_resolver.has_certs() && tls.protocol_version() == Some(ProtocolVersion::TLSv1_3) {
        let _ = timeout(started.elapsed() * 2 + CLIENT_AUTH_WAIT, tcp.peek(&mut [0])).await;
        stream.fill_buf().now_or_never().transpose()?;
    }
    Ok(stream)
}

impl Security {
    /// Creates settings from `credentials`. TLS is enabled if they include a CA or a certificate.
    ///
    /// # Errors
    /// Returns an error if a file is unusable or the credentials are incomplete.
    pub fn new(credentials: &Credentials) -> Result<Security, Error> {
        if credentials.use_tls() {
            return Security::with_tls(credentials);
        }
        Ok(Security { authorization: authorization_header(credentials)?, ..Security::default() })
    }

    /// Creates settings with TLS enabled. If `credentials` include no CA, the system's CAs are trusted.
    ///
    /// # Errors
    /// Returns the same errors as [`Security::new`].
    pub fn with_tls(credentials: &Credentials) -> Result<Security, Error> {
        Security::with_config(credentials, tls_config(credentials, false)?)
    }

    /// Works like [`Security::with_tls`] for an etcd, which unlike a node accepts a client certificate of X.509
    /// version 1.
    ///
    /// # Errors
    /// Returns the same errors as [`Security::new`].
    pub fn with_tls_for_etcd(credentials: &Credentials) -> Result<Security, Error> {
        Security::with_config(credentials, tls_config(credentials, true)?)
    }

    fn with_config(credentials: &Credentials, config: ClientConfig) -> Result<Security, Error> {
        Ok(Security {
            tls: Some(Arc::new(config)),
            authorization: authorization_header(credentials)?,
            ..Security::default()
        })
    }

    /// Enables a fallback to plaintext if the TLS handshake fails. This is meant for clusters that are migrating to
    /// TLS.
    #[must_use]
    pub fn or_plain(self) -> Security {
        Security { allow_plaintext: true, ..self }
    }

    /// Appends a sentence to the reason for each TLS failure. `remedy` selects it by the cause, which
    /// [`Error::NoConnection`] does not contain.
    #[must_use]
    pub fn with_tls_remedy(self, remedy: fn(Cause) -> &'static str) -> Security {
        Security { tls_remedy: Some(remedy), ..self }
    }

    /// Changes the TLS configuration if TLS is enabled, for example to verify servers differently.
    #[must_use]
    pub fn configure_tls(mut self, configure: impl FnOnce(&mut ClientConfig)) -> Security {
        if let Some(config) = &mut self.tls {
            configure(Arc::make_mut(config));
        }
        self
    }

    fn tls_failure(&self, cause: Cause, reason: &str) -> io::Error {
        let reason = self.tls_remedy.map_or_else(|| reason.to_owned(), |remedy| format!("{reason}. {}", remedy(cause)));
        io::Error::other(TlsFailure { cause, reason })
    }

    /// Routes connections to `endpoint` through a node's `admin.sock`, provided that the socket can be opened now.
    #[must_use]
    pub fn through_socket(self, endpoint: &str, path: PathBuf) -> Security {
        let socket = connect_unix(&path).is_ok().then(|| Arc::new((endpoint.to_owned(), path)));
        Security { socket, ..self }
    }

    /// Returns whether an endpoint is reached through a Unix socket.
    pub fn has_socket(&self) -> bool {
        self.socket.is_some()
    }

    /// Returns the value of the `authorization` header, if any.
    pub fn authorization(&self) -> Option<&HeaderValue> {
        self.authorization.as_ref()
    }

    /// Opens a stream to `endpoint` (`HOST:PORT`) for the given ALPN protocol.
    ///
    /// # Errors
    /// Returns an error if connecting or the TLS handshake fails, or if credentials would leave this machine
    /// unencrypted.
    pub async fn open(&self, endpoint: &str, protocol: &[u8]) -> io::Result<Box<dyn Io>> {
        if let Some((_, path)) = self.socket.as_deref().filter(|(own, _)| own == endpoint) {
            let stream = connect_unix(path)?;
            stream.set_nonblocking(true)?;
            return Ok(Box::new(UnixStream::from_std(stream)?));
        }
        let mut stream = connect_tcp(endpoint).await?;
        if let Some(config) = &self.tls {
            let host = endpoint.rsplit_once(':').map_or(endpoint, |(host, _)| host).trim_matches(['[', ']']);
            let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
            match handshake(config, protocol, name, stream).await {
                Ok(stream) => return Ok(Box::new(stream)),
                Err(_) if self.allow_plaintext => stream = connect_tcp(endpoint).await?,
                Err(error) => {
                    let (cause, reason) = mareedb_tls::tls_error(&error)
                        .map_or_else(|| (Cause::Other, error.to_string()), mareedb_tls::diagnose);
                    return Err(self.tls_failure(cause, &reason));
                }
            }
        }
        let (own, other) = (stream.local_addr()?.ip(), stream.peer_addr()?.ip());
        if self.authorization.is_some() && own != other && !other.to_canonical().is_loopback() {
            let reason = "credentials are not sent to another machine over an unencrypted connection";
            return Err(self.tls_failure(Cause::Other, reason));
        }
        Ok(Box::new(stream))
    }

    /// Creates a channel to `endpoint` (`HOST:PORT`) that connects on first use. `tune` configures its limits.
    ///
    /// # Errors
    /// Returns an error if the endpoint is malformed.
    pub fn channel(
        &self,
        endpoint: &str,
        tune: impl FnOnce(Endpoint) -> Endpoint,
    ) -> Result<Channel, transport::Error> {
        let (tuned, connector) = self.parts(endpoint, tune)?;
        Ok(self.wrap(tuned.connect_with_connector_lazy(connector)))
    }

    /// Creates a channel like [`Security::channel`] and connects it immediately.
    ///
    /// # Errors
    /// Fails for the same reasons as [`Security::open`].
    pub async fn connect(
        &self,
        endpoint: &str,
        tune: impl FnOnce(Endpoint) -> Endpoint,
    ) -> Result<Channel, transport::Error> {
        let (tuned, connector) = self.parts(endpoint, tune)?;
        Ok(self.wrap(tuned.connect_with_connector(connector).await?))
    }

    fn wrap(&self, inner: transport::Channel) -> Channel {
        Channel { inner, authorization: self.authorization.clone() }
    }

    fn parts(
        &self,
        endpoint: &str,
        tune: impl FnOnce(Endpoint) -> Endpoint,
    ) -> Result<(Endpoint, Connector), transport::Error> {
        let mut tuned = tune(Endpoint::from_shared(format!("http://{endpoint}"))?);
        if let Some(origin) = self.tls.as_ref().and_then(|_| format!("https://{endpoint}").parse().ok()) {
            tuned = tuned.origin(origin);
        }
        let shared = Arc::new((self.clone(), endpoint.to_owned()));
        let connect = tower::service_fn(move |_| {
            let shared = shared.clone();
            async move { shared.0.open(&shared.1, b"h2").await.map(TokioIo::new) }
        });
        Ok((tuned, BoxService::new(connect)))
    }
}

/// The prefix of a connection failure's reason when TLS is the cause.
pub const TLS_FAILS: &str = "TLS: ";
