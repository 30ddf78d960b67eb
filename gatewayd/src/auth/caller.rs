//! Who asks: a connection, and what a request brings. Neither holds rights, which may change while an answer lasts.

use super::password::Password;
use crate::text::hex;
use crate::tls::{Plain, PlainConnection, PlainKind};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use http::HeaderMap;
use http::header::AUTHORIZATION;
use mareedb_tls::Certificate;
use mareedb_trust::hash::sha256;
use std::fmt;
use std::net::IpAddr;
use std::sync::{Arc, LazyLock, OnceLock};

/// What each token begins with, so that scanners find one that has leaked.
pub(crate) const TOKEN_PREFIX: &str = "maree_";

/// How a client is connected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Transport {
    /// TCP.
    Plain,
    /// TLS.
    Tls,
    /// TLS with the certificate of a node of this cluster.
    Node,
    /// `admin.sock`
    Socket,
    /// Not at all: it is this node, which ends leases, for example.
    Itself,
}

/// What is known of a connection.
pub struct Client {
    pub(crate) transport: Transport,
    pub(crate) address: Option<IpAddr>,
    /// Whether it comes from this machine.
    pub(crate) is_local: bool,
    /// It is verified.
    pub(crate) certificate: Option<Certificate>,
    /// Of the process at the socket.
    pub(crate) uid: Option<u32>,
    pub(crate) plain: OnceLock<PlainConnection>,
}

impl Client {
    /// One of this machine, without an address.
    pub fn local(transport: Transport) -> Client {
        Client { transport, address: None, is_local: true, certificate: None, uid: None, plain: OnceLock::new() }
    }

    /// Counts the connection if it has no TLS. To be called for each request but a health check.
    pub(crate) fn count_if_plain(&self, plain: &Arc<Plain>) {
        if let (Transport::Plain, Some(address)) = (self.transport, self.address) {
            self.plain.get_or_init(|| plain.open(PlainKind::Client, address));
        }
    }
}

pub(super) enum Secret {
    Token { id: String, hash: String },
    Password(Password),
    Malformed,
}

/// The header `authorization`, not verified yet.
pub struct Credential(pub(super) Secret);

/// SEC-13: without the secret.
impl fmt::Debug for Credential {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("Credential")
    }
}

/// The same header of one connection.
impl PartialEq for Credential {
    fn eq(&self, other: &Credential) -> bool {
        std::ptr::eq(self, other)
    }
}

impl Eq for Credential {}

/// How a token is kept. It has 256 random bits, so that one hash is enough.
pub(crate) fn token_hash(token: &str) -> String {
    hex(&sha256(&[token.as_bytes()]))
}

fn parse(header: &[u8]) -> Option<Secret> {
    let (scheme, rest) = std::str::from_utf8(header).ok()?.trim().split_once(' ')?;
    let rest = rest.trim();
    if scheme.eq_ignore_ascii_case("bearer") {
        let (id, _) = rest.strip_prefix(TOKEN_PREFIX)?.split_once('_')?;
        return Some(Secret::Token { id: id.into(), hash: token_hash(rest) });
    }
    let pair = String::from_utf8(STANDARD.decode(rest).ok()?).ok()?;
    let (user, password) = pair.split_once(':').filter(|_| scheme.eq_ignore_ascii_case("basic"))?;
    Password::new(user, password).map(Secret::Password)
}

impl Credential {
    /// Reads the header's value. One that is malformed is refused only where credentials count.
    pub fn parse(header: &[u8]) -> Credential {
        Credential(parse(header).unwrap_or(Secret::Malformed))
    }

    pub(crate) fn is_token(&self) -> bool {
        matches!(self.0, Secret::Token { .. })
    }

    pub(crate) fn of(headers: &HeaderMap) -> Option<Arc<Credential>> {
        let mut values = headers.get_all(AUTHORIZATION).iter();
        let first = Credential::parse(values.next()?.as_bytes());
        Some(Arc::new(values.next().map_or(first, |_| Credential(Secret::Malformed))))
    }
}

/// What becomes known of an operator's request while it is served.
#[derive(Default)]
pub(crate) struct Act {
    pub(crate) user: OnceLock<String>,
    pub(crate) what: OnceLock<String>,
}

/// The caller of one request.
#[derive(Clone)]
pub struct Who {
    pub(crate) client: Arc<Client>,
    pub(crate) credential: Option<Arc<Credential>>,
    pub(crate) act: Option<Arc<Act>>,
}

impl Who {
    /// The caller of a request over this connection.
    pub fn new(client: Arc<Client>, credential: Option<Arc<Credential>>) -> Who {
        Who { client, credential, act: None }
    }

    /// This node, for what it does by itself.
    pub fn itself() -> &'static Who {
        static ITSELF: LazyLock<Who> = LazyLock::new(|| Who::new(Arc::new(Client::local(Transport::Itself)), None));
        &ITSELF
    }

    /// The user that a password is said to be of.
    pub(crate) fn claimed(&self) -> Option<&str> {
        match &self.credential.as_ref()?.0 {
            Secret::Password(password) => Some(&password.user),
            _ => None,
        }
    }

    /// What the caller has shown, without its secret.
    pub(crate) fn by(&self) -> String {
        match (self.client.uid, self.credential.as_deref(), &self.client.certificate) {
            (Some(uid), ..) => format!("socket, uid {uid}"),
            (_, Some(Credential(Secret::Token { id, .. })), _) if super::change::is_token_id(id) => {
                format!("token {id}")
            }
            (_, Some(Credential(Secret::Password(_))), _) => "password".into(),
            (_, Some(_), _) => "a malformed header".into(),
            (_, None, Some(certificate)) => {
                format!("certificate {}", certificate.fingerprint)
            }
            (_, None, None) => "nothing".into(),
        }
    }

    /// Tells the audit log what an operator's request is about. Returns who asks, for people.
    pub(crate) fn does(&self, what: impl fmt::Display) -> String {
        let Some(act) = &self.act else {
            return String::new();
        };
        act.what.get_or_init(|| what.to_string());
        match (act.user.get().filter(|user| !user.is_empty()), self.client.address) {
            (_, None) => self.by(),
            (None, Some(address)) => format!("anonymous from {address}"),
            (Some(user), Some(address)) => format!("{user} ({}) from {address}", self.by()),
        }
    }
}
