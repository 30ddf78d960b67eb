//! Certificate identities. A URI among the subject alternative names identifies a node or user of one cluster.

use crate::Validity;
use mareedb_planted::planted;
use rustls::pki_types::{CertificateDer, UnixTime};
use std::fmt::{self, Write};
use std::time::Duration;
use webpki::{EndEntityCert, KeyUsage};

/// The kind of an identity.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// A node.
    Node,
    /// A user.
    User,
}

/// The identity of a node or user. It is displayed as a URI, such as `mareedb:node:CLUSTER:NAME`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Identity {
    /// Whether this is a node or a user.
    pub kind: Kind,
    /// The cluster's name (`cluster.name`).
    pub cluster: String,
    /// `cluster.node_id`, or the user's name.
    pub name: String,
}

impl Identity {
    /// Parses an identity URI. Returns `None` for any other URI.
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

    /// Returns the name if the identity has the given kind and cluster.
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

/// The parsed, unverified contents of a certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Certificate {
    /// The identity, or `None` unless the certificate contains exactly one.
    pub identity: Option<Identity>,
    /// Whether the certificate claims no CA, so that only its fingerprint can identify a user.
    pub is_credential: bool,
    /// SHA-256 of the certificate, in hexadecimal.
    pub fingerprint: String,
    /// SHA-256 of each alternative encoding that the holder can derive without the CA's key.
    other_fingerprints: Vec<String>,
    /// The subject's common name, or `None` unless it has exactly one.
    common_name: Option<String>,
    /// Whether a CA in `etcd.client_ca_file` has issued the certificate.
    pub is_from_etcd_ca: bool,
    not_before_unix_s: u64,
    /// Last second of validity, in Unix time.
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
    /// Parses a certificate. Returns `None` if it is malformed.
    pub fn read(der: &CertificateDer<'_>) -> Option<Certificate> {
        let parsed = EndEntityCert::try_from(der).ok()?;
        // SEC-4: a certificate must contain exactly one identity.
        let mut names = parsed.valid_uri_names().filter_map(Identity::parse);
        let is_credential = crate::der::common_name(parsed.issuer()) == Some(crate::CREDENTIAL_ISSUER);
        let identity = names.next().filter(|_| names.next().is_none() && !is_credential);
        // webpki exposes the validity period only through its errors, so verify at times after and before the period.
        let error_at = |unix_s| {
            let at = UnixTime::since_unix_epoch(Duration::from_secs(unix_s));
            parsed.verify_for_usage(&[], &[], &[], at, KeyUsage::server_auth(), None, None).err()
        };
        let Some(webpki::Error::CertExpired { not_after, .. }) = error_at(u64::MAX) else {
            return None;
        };
        let not_before_unix_s = match error_at(0) {
            Some(webpki::Error::CertNotValidYet { not_before, .. }) => not_before.as_secs(),
            _ => 0,
        };
        Some(Certificate {
            identity,
            is_credential,
            fingerprint: fingerprint(der),
            other_fingerprints: crate::der::other_encodings(der).iter().map(|other| fingerprint(other)).collect(),
            common_name: crate::der::common_name(parsed.subject()).map(str::to_owned),
            is_from_etcd_ca: false,
            not_before_unix_s,
            expires_unix_s: not_after.as_secs(),
        })
    }

    /// Returns the SHA-256 of every encoding. SEC-7: the certificate is rejected if any of them is revoked.
    pub fn fingerprints(&self) -> impl Iterator<Item = &String> {
        let others = self.other_fingerprints.iter();
        planted!(OneEncoding => let others = [].iter());
        std::iter::once(&self.fingerprint).chain(others)
    }

    pub(crate) fn validity(&self) -> Validity {
        Validity { from_unix_s: self.not_before_unix_s, until_unix_s: self.expires_unix_s }
    }

    /// Returns the user that the common name stands for. Only a result of [`crate::NodeTls::etcd_client_certificate`]
    /// can have one.
    pub fn user_by_common_name(&self) -> Option<&str> {
        self.common_name.as_deref().filter(|_| self.is_from_etcd_ca)
    }

    /// Returns the name in the certificate if its identity has the given kind and cluster.
    pub fn name_of(&self, kind: Kind, cluster: &str) -> Option<&str> {
        self.identity.as_ref()?.name_of(kind, cluster)
    }
}
