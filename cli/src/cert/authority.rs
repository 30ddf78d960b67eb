//! A certificate authority (CA) stored in a directory, and the certificates that it issues. Keys use P-256, which
//! browsers support.

use super::files;
use crate::connect::CA_FILE;
use crate::failure::Failure;
use mareedb_client::read_pem_file;
use mareedb_tls::rustls::pki_types::CertificateDer;
use mareedb_tls::{Identity, Kind, PemFile};
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose,
};
use rcgen::{PublicKeyData, SanType};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};
use x509_parser::parse_x509_certificate;

const KEY_FILE: &str = "ca.key";
const ORGANIZATION: &str = "Maree-DB";
/// How far certificates are backdated to allow for clock skew.
const CLOCK_SKEW_ALLOWANCE: Duration = Duration::from_hours(1);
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

/// Generates a P-256 key pair. With the library's default, P-384, the handshakes of a restarted gatewayd delay writes
/// by 100 ms.
fn new_key() -> Result<KeyPair, Failure> {
    KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).map_err(failed)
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

fn params(
    addresses: Vec<String>,
    common_name: &str,
    cluster: &str,
    valid_for: Duration,
) -> Result<CertificateParams, Failure> {
    if valid_for.is_zero() || valid_for > VALIDITY_MAX {
        return Err(Failure::Usage("--valid-for must be between 1s and 36500d".into()));
    }
    let mut params = CertificateParams::new(addresses).map_err(failed)?;
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::OrganizationName, ORGANIZATION);
    params.distinguished_name.push(DnType::OrganizationalUnitName, cluster);
    params.distinguished_name.push(DnType::CommonName, common_name);
    let now = SystemTime::now();
    (params.not_before, params.not_after) = ((now - CLOCK_SKEW_ALLOWANCE).into(), (now + valid_for).into());
    Ok(params)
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
    let (mut params, key) = (params(Vec::new(), &name, cluster, valid_for)?, new_key()?);
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    let certificate = params.self_signed(&key).map_err(failed)?;
    std::fs::create_dir_all(dir).map_err(|error| Failure::file(dir, &error))?;
    files::write(&paths[1], key.serialize_pem().as_bytes(), 0o600, None)?;
    files::write(&paths[0], certificate.pem().as_bytes(), 0o644, None)?;
    Ok(paths)
}

/// Encodes certificates as PEM.
pub fn pem<'a>(all: impl IntoIterator<Item = &'a CertificateDer<'static>>) -> String {
    let config = pem::EncodeConfig::new().set_line_ending(pem::LineEnding::LF);
    all.into_iter().map(|der| pem::encode_config(&pem::Pem::new("CERTIFICATE", der.to_vec()), config)).collect()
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
        let mut params = params(subject.addresses.clone(), &identity.name, &identity.cluster, valid_for)?;
        params.not_after = params.not_after.min(self.expires_at.into());
        params.subject_alt_names.push(SanType::URI(identity.to_string().try_into().map_err(failed)?));
        (params.is_ca, params.use_authority_key_identifier_extension) = (IsCa::ExplicitNoCa, true);
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        params.extended_key_usages.extend((identity.kind == Kind::Node).then_some(ExtendedKeyUsagePurpose::ServerAuth));
        let key = new_key()?;
        let certificate = params.signed_by(&key, &self.issuer).map_err(failed)?;
        Ok(certificate.pem() + &key.serialize_pem() + &self.trusted)
    }
}
