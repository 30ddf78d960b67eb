//! Parses a PEM file that contains a private key, its certificate and the CAs, in any order. Using one file means that
//! a renewal is never seen half applied.

use crate::chain::Authorities;
use crate::{Certificate, Validity, provider};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use std::sync::Arc;
use webpki::{EndEntityCert, KeyUsage};

/// Maximum file size in bytes. It is large enough for a system's full CA bundle.
pub const FILE_BYTES_MAX: usize = 1 << 20;

/// The reason that a PEM file is unusable. The message is worded to follow the file name.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PemError {
    /// The file contains no CA to verify peers with.
    #[error("has no CA to verify peers with: append the CA certificate to the file")]
    NoAuthority,
    /// Any other problem.
    #[error("{0}")]
    Other(String),
}

impl From<rustls::Error> for PemError {
    fn from(error: rustls::Error) -> PemError {
        PemError::Other(format!("cannot be used: {error}"))
    }
}

pub(crate) fn pem_error(reason: impl Into<String>) -> PemError {
    PemError::Other(reason.into())
}

/// The reason why a private key cannot be paired with a certificate.
#[derive(Clone, Copy)]
pub(crate) enum KeyProblem {
    Unsupported,
    NoCertificate,
}

impl From<KeyProblem> for PemError {
    fn from(problem: KeyProblem) -> PemError {
        pem_error(match problem {
            KeyProblem::Unsupported => {
                "has a key that is not P-256, P-384, Ed25519, or RSA of 2,048 to 4,096 bits, \
                 or one that lacks both its public part and its certificate"
            }
            KeyProblem::NoCertificate => {
                "has no certificate that matches its private key: put both in one file. A CA bundle must not \
                 contain a key"
            }
        })
    }
}

/// The parsed contents of a PEM file.
pub struct PemFile {
    /// The private key with its certificate and the intermediate CAs.
    own: Option<(Arc<CertifiedKey>, Certificate)>,
    /// All other certificates.
    pub authorities: Vec<CertificateDer<'static>>,
}

fn is_root(der: &CertificateDer<'_>) -> bool {
    !EndEntityCert::try_from(der).is_ok_and(|it| it.issuer() != it.subject())
}

/// Repairs common damage from editors and YAML: byte-order marks, indentation, and a missing newline between
/// concatenated files.
fn normalise(bytes: &[u8]) -> Result<String, PemError> {
    if bytes.len() > FILE_BYTES_MAX {
        return Err(pem_error(format!("is larger than {FILE_BYTES_MAX} bytes")));
    }
    if bytes.starts_with(b"\xff\xfe") || bytes.starts_with(b"\xfe\xff") {
        return Err(pem_error("is saved as UTF-16: save it as UTF-8"));
    }
    let text = String::from_utf8_lossy(bytes).replace('\u{feff}', "").replace("-----BEGIN", "\n-----BEGIN");
    if !text.contains("-----BEGIN") {
        return Err(pem_error(
            "is not a PEM file: no line starts with -----BEGIN. Convert it with openssl x509 or openssl pkcs12",
        ));
    }
    if text.contains("ENCRYPTED") {
        return Err(pem_error("has a passphrase-protected key: decrypt it with openssl pkey -in FILE"));
    }
    Ok(text.split(['\n', '\r']).map(str::trim).collect::<Vec<_>>().join("\n"))
}

/// Returns the sections of one type in a normalised file.
fn sections<T: PemObject>(text: &str) -> Result<Vec<T>, PemError> {
    // Discard the library's error message, because it may quote a line of the private key.
    let sections: Result<_, _> = T::pem_slice_iter(text.as_bytes()).collect();
    sections.map_err(|_| pem_error("is truncated or contains invalid base64"))
}

impl PemFile {
    /// Parses a PEM file. The private key is optional.
    ///
    /// # Errors
    /// Returns an error if the file is not PEM, is truncated, or contains a key without its certificate.
    pub fn parse(bytes: &[u8]) -> Result<PemFile, PemError> {
        let text = normalise(bytes)?;
        let (authorities, mut keys) = (sections(&text)?, sections::<PrivateKeyDer<'static>>(&text)?);
        let Some(key) = keys.pop() else {
            return Ok(PemFile { own: None, authorities });
        };
        if !keys.is_empty() {
            return Err(pem_error("has multiple private keys: keep only one"));
        }
        Ok(PemFile::with_key(authorities, &key)?)
    }

    /// Returns the certificates in a PEM file, and ignores any key.
    pub(crate) fn all_certificates(bytes: &[u8]) -> Result<Vec<CertificateDer<'static>>, PemError> {
        sections(&normalise(bytes)?)
    }

    /// Pairs a private key with its certificate, which is one of `authorities`.
    pub(crate) fn with_key(
        mut authorities: Vec<CertificateDer<'static>>,
        key: &PrivateKeyDer<'_>,
    ) -> Result<PemFile, KeyProblem> {
        let load = |key| provider().key_provider.load_private_key(key).ok();
        let completed = |der| {
            let public_key_info = EndEntityCert::try_from(der).ok()?.subject_public_key_info();
            load(crate::der::with_public_key(key, &public_key_info)?)
        };
        let key =
            load(key.clone_key()).or_else(|| authorities.iter().find_map(completed)).ok_or(KeyProblem::Unsupported)?;
        let matches_key =
            |der: &CertificateDer<'static>| CertifiedKey::new(vec![der.clone()], key.clone()).keys_match().is_ok();
        let own: Vec<_> = authorities.extract_if(.., |der| matches_key(der)).collect();
        // The file may contain both the old and the renewed certificate. Use the one that expires last.
        let own = own.into_iter().filter_map(|der| Some((Certificate::read(&der)?, der)));
        let (certificate, der) = own.max_by_key(|(it, _)| it.expires_unix_s).ok_or(KeyProblem::NoCertificate)?;
        let intermediates = authorities.iter().filter(|der| !is_root(der)).cloned();
        let chain = [der].into_iter().chain(intermediates).collect();
        Ok(PemFile { own: Some((Arc::new(CertifiedKey::new(chain, key)), certificate)), authorities })
    }

    pub(crate) fn own(&self) -> Result<&(Arc<CertifiedKey>, Certificate), PemError> {
        self.own
            .as_ref()
            .ok_or_else(|| pem_error("has no private key: concatenate the key and the certificate into one file"))
    }

    /// Returns the validity of the server certificate, or of the CA in its chain that expires before it.
    pub(crate) fn server_validity(&self) -> Result<Validity, PemError> {
        let (key, certificate) = self.own()?;
        let first = Authorities::new(&self.authorities).first_to_expire(&key.cert, KeyUsage::server_auth());
        Ok(first.unwrap_or(certificate.validity()))
    }

    pub(crate) fn resolver(&self) -> Result<Arc<SingleCertAndKey>, PemError> {
        Ok(Arc::new(self.own()?.0.clone().into()))
    }

    /// Returns the certificate that matches the private key.
    ///
    /// # Errors
    /// Returns an error if the file has no private key.
    pub fn certificate(&self) -> Result<&Certificate, PemError> {
        Ok(&self.own()?.1)
    }

    /// Extracts the private key from a PEM file, for signing.
    ///
    /// # Errors
    /// Returns an error if the file is malformed (see [`PemFile::parse`]) or has no private key.
    pub fn private_key(bytes: &[u8]) -> Result<PrivateKeyDer<'static>, PemError> {
        PrivateKeyDer::from_pem_slice(normalise(bytes)?.as_bytes()).map_err(|_| pem_error("has no private key"))
    }

    /// Returns all certificates, starting with the one that matches the private key.
    pub fn certificates(&self) -> impl Iterator<Item = &CertificateDer<'static>> {
        self.own.iter().filter_map(|(own, _)| own.cert.first()).chain(&self.authorities)
    }
}
