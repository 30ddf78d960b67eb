//! A certificate authority (CA) stored in a directory, and the certificates that it issues.

use super::files;
use crate::connect::CA_FILE;
use crate::failure::Failure;
use mareedb_client::read_pem_file;
use mareedb_tls::issue::{self, Issued, ORGANIZATION, pem};
use mareedb_tls::{Identity, Kind, PemFile};
use rcgen::{Issuer, KeyPair, PublicKeyData};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};
use x509_parser::parse_x509_certificate;

const KEY_FILE: &str = "ca.key";
const VALIDITY_MAX: Duration = Duration::from_hours(100 * 365 * 24);
/// Loopback addresses, which let local clients reach a node.
const LOOPBACK: [&str; 3] = ["localhost", "127.0.0.1", "::1"];

/// The subject of a certificate.
pub struct Subject {
    pub identity: Identity,
    /// Host names and IP addresses.
    addresses: Vec<String>,
}

fn failed(error: impl std::fmt::Display) -> Failure {
    Failure::Local(format!("cannot create the certificate: {error}"))
}

fn identity(kind: Kind, cluster: &str, name: &str) -> Result<Identity, Failure> {
    for text in [cluster, name] {
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.@".contains(&byte);
        if !(1..=64).contains(&text.len()) || !text.bytes().all(is_allowed) {
            return Err(Failure::Usage(format!(
                "'{text}' is not a valid name: use 1 to 64 letters, digits and - _ . @"
            )));
        }
    }
    Ok(Identity { kind, cluster: cluster.into(), name: name.into() })
}

impl Subject {
    /// Parses a node subject from `NAME=ADDRESS,ADDRESS`. If there are no addresses, the name is also used as the host
    /// name.
    pub fn for_node(cluster: &str, text: &str) -> Result<Subject, Failure> {
        let (name, addresses) = text.split_once('=').unwrap_or((text, text));
        let identity = identity(Kind::Node, cluster, name)?;
        let mut all = Vec::new();
        for address in addresses.split(',').chain(LOOPBACK) {
            // An address may include a port, as in `cluster.peers`.
            let endpoint = crate::config::endpoint(address)?;
            let host = crate::address::bare_host(&endpoint);
            if mareedb_tls::rustls::pki_types::ServerName::try_from(host.trim_start_matches("*.")).is_err() {
                return Err(Failure::Usage(format!("'{address}' is neither a host name nor an IP address")));
            }
            if all.iter().all(|known| known != host) {
                all.push(host.to_owned());
            }
        }
        Ok(Subject { identity, addresses: all })
    }

    pub fn for_user(cluster: &str, name: &str) -> Result<Subject, Failure> {
        Ok(Subject { identity: identity(Kind::User, cluster, name)?, addresses: Vec::new() })
    }

    /// Returns the subject of the certificate in a PEM file.
    pub fn from_file(pem_file: &PemFile, path: &Path) -> Result<Subject, Failure> {
        let invalid = |reason: &dyn std::fmt::Display| Failure::Local(format!("{} {reason}", path.display()));
        let identity = pem_file.certificate().map_err(|reason| invalid(&reason))?.identity.clone();
        Ok(Subject {
            identity: identity
                .ok_or_else(|| invalid(&"does not identify a node or a user: use a file from maree-db-cli cert"))?,
            addresses: pem_file.certificates().next().map(super::show::addresses).unwrap_or_default(),
        })
    }
}

fn validity(valid_for: Duration) -> Result<Range<SystemTime>, Failure> {
    if valid_for.is_zero() || valid_for > VALIDITY_MAX {
        return Err(Failure::Usage("--valid-for must be between 1s and 36500d".into()));
    }
    let now = SystemTime::now();
    Ok(now..now + valid_for)
}

/// Creates a CA and returns the paths of its certificate and private key.
pub fn create(dir: &Path, cluster: &str, valid_for: Duration) -> Result<[PathBuf; 2], Failure> {
    identity(Kind::Node, cluster, "ca")?;
    let paths = [CA_FILE, KEY_FILE].map(|name| dir.join(name));
    for path in &paths {
        files::ensure_absent(
            path,
            "maree-db-cli cert issue uses the existing CA. To create a second one, choose another directory with \
             --dir DIR.",
        )?;
    }
    // Two CAs of the same cluster must have different names.
    let name = format!("CA {:08x}", getrandom::u32().map_err(failed)?);
    let subject = issue::Subject { name: &name, cluster, valid: validity(valid_for)? };
    let Issued { certificate, key } = subject.authority().map_err(failed)?;
    std::fs::create_dir_all(dir).map_err(|error| Failure::file(dir, &error))?;
    files::write(&paths[1], key.as_bytes(), 0o600, None)?;
    files::write(&paths[0], certificate.as_bytes(), 0o644, None)?;
    Ok(paths)
}

/// A CA and its private key.
pub struct Authority {
    issuer: Issuer<'static, KeyPair>,
    /// All CA certificates from the CA file, as PEM. During a rotation, nodes trust both the old and the new CA.
    trusted: String,
    expires_at: SystemTime,
    /// Name of the cluster for which the CA was created.
    pub cluster: String,
}

impl Authority {
    pub fn open(dir: &Path) -> Result<Authority, Failure> {
        let [path, key_path] = [CA_FILE, KEY_FILE].map(|name| dir.join(name));
        let key = std::fs::read(&key_path).map_err(|error| {
            let remedy = "Create a CA with maree-db-cli cert init, or select an existing one with --dir DIR.";
            Failure::Local(format!("{}: {error}\n       {remedy}", key_path.display()))
        })?;
        let invalid = |reason: &dyn std::fmt::Display| Failure::Local(format!("{} {reason}", key_path.display()));
        let key = PemFile::private_key(&key).map_err(|reason| invalid(&reason))?;
        let key = KeyPair::try_from(&key)
            .map_err(|_| invalid(&"contains no supported PKCS #8 signing key: convert the key with openssl pkey"))?;
        let all = read_pem_file(&path)?.0.authorities;
        let parsed = all.iter().filter_map(|der| Some((der, parse_x509_certificate(der).ok()?.1)));
        let mut own =
            parsed.filter(|(_, it)| it.is_ca() && it.public_key().subject_public_key.as_ref() == key.der_bytes());
        let (der, own) = own.next_back().ok_or_else(|| {
            invalid(&format_args!("is not the key of an X.509 version 3 CA in {}: check --dir", path.display()))
        })?;
        let is_ours = own.subject().iter_organization().any(|it| it.as_str() == Ok(ORGANIZATION));
        let cluster = own.subject().iter_organizational_unit().find_map(|it| it.as_str().ok()).filter(|_| is_ours);
        Ok(Authority {
            cluster: cluster.map_or_else(|| mareedb_config::Config::default().cluster.name, str::to_owned),
            expires_at: own.validity().not_after.to_datetime().into(),
            issuer: Issuer::from_ca_cert_der(der, key).map_err(failed)?,
            trusted: pem(&all),
        })
    }

    /// Issues a certificate and returns it as PEM, followed by its key and the trusted CAs. The certificate expires no
    /// later than the CA.
    pub fn issue(&self, subject: &Subject, valid_for: Duration) -> Result<String, Failure> {
        let identity = &subject.identity;
        if self.expires_at <= SystemTime::now() {
            return Err(Failure::Local("the CA has expired: see docs/tls.md for how to replace it".into()));
        }
        let Range { start, end } = validity(valid_for)?;
        let named =
            issue::Subject { name: &identity.name, cluster: &identity.cluster, valid: start..end.min(self.expires_at) };
        let issued = named.issue(subject.addresses.clone(), Some(identity.to_string()), Some(&self.issuer));
        let Issued { certificate, key } = issued.map_err(failed)?;
        Ok(certificate + &key + &self.trusted)
    }
}
