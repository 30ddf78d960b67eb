//! Whom a certificate names: a node or a user of one cluster, by a URI among its alternative names.

use crate::Validity;
use rustls::pki_types::{CertificateDer, UnixTime};
use std::fmt::{self, Write};
use std::time::Duration;
use webpki::{EndEntityCert, KeyUsage};

/// What a name is of.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// A node.
    Node,
    /// A user.
    User,
}

/// A node or a user. It is shown as its URI, `mareedb:node:CLUSTER:NAME`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Identity {
    /// Which of the two.
    pub kind: Kind,
    /// `cluster.name`
    pub cluster: String,
    /// `cluster.node_id`, or the user's name.
    pub name: String,
}

impl Identity {
    /// `None`: the URI is of something else.
    pub fn parse(uri: &str) -> Option<Identity> {
        let parts: Vec<&str> = uri.split(':').collect();
        let (kind, cluster, name) = match parts[..] {
            ["mareedb", "node", cluster, name] => (Kind::Node, cluster, name),
            ["mareedb", "user", cluster, name] => (Kind::User, cluster, name),
            _ => return None,
        };
        let is_name = |text: &str| !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_graphic());
        (is_name(cluster) && is_name(name)).then(|| Identity { kind, cluster: cluster.into(), name: name.into() })
    }

    /// Its name, if it is of this kind and cluster.
    pub fn name_of(&self, kind: Kind, cluster: &str) -> Option<&str> {
        (self.kind == kind && self.cluster == cluster).then_some(&self.name)
    }
}

impl fmt::Display for Identity {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kind = match self.kind {
            Kind::Node => "node",
            Kind::User => "user",
        };
        write!(out, "mareedb:{kind}:{}:{}", self.cluster, self.name)
    }
}

/// What a certificate says. Nothing of it is verified.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Certificate {
    /// `None`: it names nobody, or several.
    pub identity: Option<Identity>,
    /// Its SHA-256, in hexadecimal.
    pub fingerprint: String,
    /// The SHA-256 of each other encoding that its holder can make of it without the CA's key.
    other_fingerprints: Vec<String>,
    begins_unix_s: u64,
    /// Its last second, since 1970.
    pub expires_unix_s: u64,
}

fn fingerprint(der: &[u8]) -> String {
    let digest = ring::digest::digest(&ring::digest::SHA256, der);
    digest.as_ref().iter().fold(String::new(), |mut text, byte| {
        // Writing to a string cannot fail.
        let _ = write!(text, "{byte:02x}");
        text
    })
}

impl Certificate {
    /// `None`: the bytes are none.
    pub fn read(der: &CertificateDer<'_>) -> Option<Certificate> {
        let parsed = EndEntityCert::try_from(der).ok()?;
        // SEC-4: one name.
        let mut names = parsed.valid_uri_names().filter_map(Identity::parse);
        let identity = names.next().filter(|_| names.next().is_none());
        // The library tells the end only of a certificate that has expired, and the beginning of one that is not valid yet.
        let error_at = |unix_s| {
            let at = UnixTime::since_unix_epoch(Duration::from_secs(unix_s));
            parsed.verify_for_usage(&[], &[], &[], at, KeyUsage::server_auth(), None, None).err()
        };
        let Some(webpki::Error::CertExpired { not_after, .. }) = error_at(u64::MAX) else {
            return None;
        };
        let begins_unix_s = match error_at(0) {
            Some(webpki::Error::CertNotValidYet { not_before, .. }) => not_before.as_secs(),
            _ => 0,
        };
        Some(Certificate {
            identity,
            fingerprint: fingerprint(der),
            other_fingerprints: crate::der::other_encodings(der).iter().map(|other| fingerprint(other)).collect(),
            begins_unix_s,
            expires_unix_s: not_after.as_secs(),
        })
    }

    /// SEC-7: the SHA-256 of each of its encodings. It is refused if any of them is.
    pub fn fingerprints(&self) -> impl Iterator<Item = &String> {
        std::iter::once(&self.fingerprint).chain(&self.other_fingerprints)
    }

    pub(crate) fn validity(&self) -> Validity {
        Validity { from_unix_s: self.begins_unix_s, until_unix_s: self.expires_unix_s }
    }

    /// Its name, if it is of this kind and cluster.
    pub fn name_of(&self, kind: Kind, cluster: &str) -> Option<&str> {
        self.identity.as_ref()?.name_of(kind, cluster)
    }
}
