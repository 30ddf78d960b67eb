//! Identifies a caller by its connection and the credentials of its request. Neither stores permissions, because those
//! may change while a response is in progress.

use super::Policy;
use super::login::LoginToken;
use super::password::Password;
use crate::text::hex;
use crate::tls::{PlaintextConnection, PlaintextKind, PlaintextStats, Proven};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use http::HeaderMap;
use http::header::AUTHORIZATION;
use mareedb_ipc::wire::stable::hello::PublicKey;
use mareedb_ipc::world::wall_ms;
use mareedb_tls::Certificate;
use mareedb_trust::hash::sha256;
use std::fmt;
use std::net::IpAddr;
use std::sync::atomic::Ordering;
use std::sync::{Arc, LazyLock, OnceLock};

/// The prefix of every token, which lets secret scanners detect leaked tokens.
pub(crate) const TOKEN_PREFIX: &str = "maree_";
/// The length of a token's id. That of a client certificate is the start of its fingerprint.
pub(crate) const TOKEN_ID_DIGITS: usize = 12;

/// The transport over which a client is connected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Transport {
    /// Plaintext TCP.
    Plain,
    /// TLS.
    Tls,
    /// TLS with the key or the certificate of a node, which need not be a member.
    Node,
    /// The local admin socket, `admin.sock`.
    Socket,
    /// No connection: this node issued the request itself, for example to expire leases.
    Internal,
}

/// How close to the node a caller is. This decides what it may do without credentials.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Locality {
    /// Another machine, a service on this one, or anyone behind a proxy.
    Remote,
    /// A login user of this machine.
    Login,
    /// Root or the node's user, who can read the data files anyway.
    Owner,
}

/// The properties of a client connection.
pub struct Client {
    pub(crate) transport: Transport,
    pub(crate) address: Option<IpAddr>,
    /// Whether the connection comes from this machine.
    pub(crate) is_local: bool,
    /// The verified client certificate.
    pub(crate) certificate: Option<Certificate>,
    /// The key that a node has proved.
    pub(crate) node_key: Option<PublicKey>,
    pub(crate) locality: Locality,
    /// The user of this machine who has connected.
    pub(crate) uid: Option<u32>,
    pub(crate) plain: OnceLock<PlaintextConnection>,
}

impl Client {
    /// Creates a local client without an address.
    pub fn local(transport: Transport) -> Client {
        Client { is_local: true, locality: Locality::Owner, ..Client::remote(transport) }
    }

    /// Creates a client on another machine, without an address.
    pub fn remote(transport: Transport) -> Client {
        let (address, certificate, node_key, uid, plain) = Default::default();
        Client { transport, address, is_local: false, certificate, node_key, locality: Locality::Remote, uid, plain }
    }

    pub(crate) fn proven(&self) -> Proven {
        Proven { certificate: self.certificate.clone(), key: self.node_key }
    }

    /// Whether credentials can be sent over the connection without exposing them to the network.
    pub(crate) fn is_confidential(&self) -> bool {
        self.transport != Transport::Plain || self.is_local
    }

    /// Counts the connection if it is plaintext. Call this for every request except health checks.
    pub(crate) fn count_if_plain(&self, plain: &Arc<PlaintextStats>) {
        if let (Transport::Plain, Some(address)) = (self.transport, self.address) {
            self.plain.get_or_init(|| plain.open(PlaintextKind::Client, address));
        }
    }
}

pub(super) enum Secret {
    Token { id: String, hash: String },
    Password(Password),
    Login(LoginToken),
    Malformed,
}

/// A parsed but unverified `authorization` header.
pub struct Credential(pub(super) Secret);

/// Omits the secret (SEC-13).
impl fmt::Debug for Credential {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("Credential")
    }
}

/// Compares by identity: credentials are equal only if they are the same header of one connection.
impl PartialEq for Credential {
    fn eq(&self, other: &Credential) -> bool {
        std::ptr::eq(self, other)
    }
}

impl Eq for Credential {}

/// Hashes a token for storage. A single hash is sufficient because a token has 256 random bits.
pub(crate) fn token_hash(token: &str) -> String {
    hex(&sha256(&[token.as_bytes()]))
}

fn parse_token(text: &str) -> Option<Secret> {
    let (id, _) = text.strip_prefix(TOKEN_PREFIX)?.split_once('_')?;
    Some(Secret::Token { id: id.into(), hash: token_hash(text) })
}

/// Parses a header of the etcd API, which also accepts login tokens and does not require the `Bearer` scheme.
fn parse_etcd(header: &[u8]) -> Option<Secret> {
    let text = std::str::from_utf8(header).ok()?.trim();
    let token = match text.split_once(' ') {
        None => text,
        Some((scheme, token)) if scheme.eq_ignore_ascii_case("bearer") => token.trim(),
        Some(_) => return parse(header),
    };
    parse_token(token).or_else(|| LoginToken::parse(token, wall_ms()).map(Secret::Login))
}

fn parse(header: &[u8]) -> Option<Secret> {
    let (scheme, rest) = std::str::from_utf8(header).ok()?.trim().split_once(' ')?;
    let rest = rest.trim();
    if scheme.eq_ignore_ascii_case("bearer") {
        return parse_token(rest);
    }
    let pair = String::from_utf8(STANDARD.decode(rest).ok()?).ok()?;
    let (user, password) = pair.split_once(':').filter(|_| scheme.eq_ignore_ascii_case("basic"))?;
    Password::new(user, password).map(Secret::Password)
}

impl Credential {
    /// Parses the header value. A malformed value is rejected later, and only where credentials are checked.
    pub fn parse(header: &[u8]) -> Credential {
        Credential(parse(header).unwrap_or(Secret::Malformed))
    }

    pub(crate) fn is_token(&self) -> bool {
        matches!(self.0, Secret::Token { .. })
    }

    pub(crate) fn from_headers(headers: &HeaderMap) -> Option<Arc<Credential>> {
        let mut values = headers.get_all(AUTHORIZATION).iter();
        let first = Credential::parse(values.next()?.as_bytes());
        Some(Arc::new(values.next().map_or(first, |_| Credential(Secret::Malformed))))
    }

    /// Returns the credential of a request to the etcd API. As in etcd, the first token counts, because some clients
    /// send theirs twice.
    pub(crate) fn from_etcd_headers(headers: &HeaderMap) -> Option<Arc<Credential>> {
        Credential::from_etcd_token(headers.get("token").or_else(|| headers.get(AUTHORIZATION))?.as_bytes())
    }

    /// Parses the token of one etcd request. Requests cannot share the result, which records when it was presented.
    pub(crate) fn from_etcd_token(token: &[u8]) -> Option<Arc<Credential>> {
        (!token.is_empty()).then(|| Arc::new(Credential(parse_etcd(token).unwrap_or(Secret::Malformed))))
    }

    /// Returns the credential of a login to the etcd API. The password counts as a token if it has the id of one of the
    /// user's tokens.
    pub(crate) fn from_login(user: &str, password: &str, policy: &Policy) -> Credential {
        let is_own = |id: &str| policy.token(id).is_some_and(|(_, grant)| grant.user == user);
        Credential(match parse_token(password) {
            Some(Secret::Token { id, hash }) if is_own(&id) => Secret::Token { id, hash },
            _ => Password::new(user, password).map_or(Secret::Malformed, Secret::Password),
        })
    }
}

/// The audit details of an administrative request, filled in while the request is served.
#[derive(Default)]
pub(crate) struct AuditContext {
    pub(crate) user: OnceLock<String>,
    pub(crate) action: OnceLock<String>,
}

/// The caller of one request.
#[derive(Clone)]
pub struct Caller {
    pub(crate) client: Arc<Client>,
    pub(crate) credential: Option<Arc<Credential>>,
    pub(crate) audit_context: Option<Arc<AuditContext>>,
    /// Whether the request belongs to the etcd API, which may have its own accounts.
    pub(crate) is_on_etcd_port: bool,
    /// That of the connection, unless the request shows that it was relayed.
    pub(crate) locality: Locality,
}

impl Caller {
    /// Creates the caller of a request on the given connection.
    pub fn new(client: Arc<Client>, credential: Option<Arc<Credential>>) -> Caller {
        Caller { locality: client.locality, client, credential, audit_context: None, is_on_etcd_port: false }
    }

    /// Marks the request as one of the etcd API.
    pub(crate) fn on_etcd_port(self) -> Caller {
        Caller { is_on_etcd_port: true, ..self }
    }

    /// Returns the caller for requests that this node issues itself.
    pub fn internal() -> &'static Caller {
        static INTERNAL: LazyLock<Caller> =
            LazyLock::new(|| Caller::new(Arc::new(Client::local(Transport::Internal)), None));
        &INTERNAL
    }

    /// Lets this request use an expired login token. Lease renewals need this, because Patroni does not log in again
    /// when one is rejected, and would lose its leader lock.
    pub(crate) fn accept_expired_login(&self) {
        if let Some(Credential(Secret::Login(token))) = self.credential.as_deref() {
            token.may_be_expired.store(true, Ordering::Relaxed);
        }
    }

    /// Whether the request has neither a header nor a certificate that may name a user.
    pub(crate) fn is_unnamed(&self) -> bool {
        self.credential.is_none() && self.client.certificate.is_none()
    }

    /// Whether the request has a credential other than a password, which a browser may have added by itself.
    pub(crate) fn has_token(&self) -> bool {
        self.credential.as_deref().is_some_and(|it| !matches!(it.0, Secret::Password(_)))
    }

    /// Returns the unverified user name that was sent with a password or in a login token.
    pub(crate) fn claimed_user(&self) -> Option<&str> {
        match &self.credential.as_ref()?.0 {
            Secret::Password(password) => Some(&password.user),
            Secret::Login(token) => Some(&token.user),
            _ => None,
        }
    }

    /// Describes the credentials that the caller presented, without the secret.
    pub(crate) fn describe_credentials(&self) -> String {
        match (self.client.uid, self.credential.as_deref(), &self.client.certificate) {
            (Some(uid), ..) if self.client.transport == Transport::Socket => format!("socket, uid {uid}"),
            (_, Some(Credential(Secret::Token { id, .. })), _) if super::change::is_token_id(id) => {
                format!("token {id}")
            }
            (_, Some(Credential(Secret::Password(_))), _) => "password".into(),
            (_, Some(Credential(Secret::Login(_))), _) => "login token".into(),
            (_, Some(_), _) => "a malformed header".into(),
            (_, None, Some(certificate)) => {
                format!("certificate {}", certificate.fingerprint)
            }
            (Some(uid), None, None) if self.locality != Locality::Remote => format!("local, uid {uid}"),
            (_, None, None) => "nothing".into(),
        }
    }

    /// Records the action of an administrative request for the audit log. Returns a human-readable description of the
    /// caller.
    pub(crate) fn record_action(&self, action: impl fmt::Display) -> String {
        let Some(audit_context) = &self.audit_context else {
            return String::new();
        };
        audit_context.action.get_or_init(|| action.to_string());
        match (audit_context.user.get().filter(|user| !user.is_empty()), self.client.address) {
            (_, None) => self.describe_credentials(),
            (None, Some(address)) if self.locality != Locality::Remote => {
                format!("{} from {address}", self.describe_credentials())
            }
            (None, Some(address)) => format!("anonymous from {address}"),
            (Some(user), Some(address)) => format!("{user} ({}) from {address}", self.describe_credentials()),
        }
    }
}
