//! Parses a PEM file that contains a private key, its certificate and the CAs, in any order. Using one file means that
//! a renewal is never seen half applied.

use crate::chain::Authorities;
use crate::der::version_1_public_key;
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
    /// The certificate of the private key is of X.509 version 1, which can only be presented to other programs.
    #[error(
        "has an X.509 version 1 certificate, but version 3 is required: issue it again with an extension, as in \
         openssl x509 -req -extfile FILE"
    )]
    Version1,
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
    /// The same in place of `own`, if the certificate is of X.509 version 1.
    version_1: Option<Arc<CertifiedKey>>,
    /// All other certificates.
    pub authorities: Vec<CertificateDer<'static>>,
}

fn public_key_info(der: &CertificateDer<'_>) -> Option<Vec<u8>> {
    match EndEntityCert::try_from(der) {
        Ok(parsed) => Some(parsed.subject_public_key_info().to_vec()),
        Err(_) => version_1_public_key(der).map(<[u8]>::to_vec),
    }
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
            return Ok(PemFile { own: None, version_1: None, authorities });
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
        let completed = |der| load(crate::der::with_public_key(key, &public_key_info(der)?)?);
        let key =
            load(key.clone_key()).or_else(|| authorities.iter().find_map(completed)).ok_or(KeyProblem::Unsupported)?;
        let public_key = key.public_key().map(|it| it.to_vec()).ok_or(KeyProblem::Unsupported)?;
        let own: Vec<_> =
            authorities.extract_if(.., |der| public_key_info(der).as_ref() == Some(&public_key)).collect();
        let with_chain = |der: &CertificateDer<'static>| {
            let intermediates = authorities.iter().filter(|der| !is_root(der));
            Arc::new(CertifiedKey::new([der].into_iter().chain(intermediates).cloned().collect(), key.clone()))
        };
        // The file may contain both the old and the renewed certificate. Use the one that expires last.
        let latest =
            own.iter().filter_map(|der| Some((Certificate::read(der)?, der))).max_by_key(|it| it.0.expires_unix_s);
        let (own, version_1) = match (latest, own.iter().rfind(|der| version_1_public_key(der).is_some())) {
            (Some((certificate, der)), _) => (Some((with_chain(der), certificate)), None),
            (None, Some(der)) => (None, Some(with_chain(der))),
            (None, None) => return Err(KeyProblem::NoCertificate),
        };
        Ok(PemFile { own, version_1, authorities })
    }

    pub(crate) fn own(&self) -> Result<&(Arc<CertifiedKey>, Certificate), PemError> {
        self.own.as_ref().ok_or_else(|| match self.version_1 {
            Some(_) => PemError::Version1,
            None => pem_error("has no private key: concatenate the key and the certificate into one file"),
        })
    }

    /// Like [`PemFile::resolver`], but for a client, whose server may accept a certificate of any version.
    pub(crate) fn client_resolver(&self) -> Result<Arc<SingleCertAndKey>, PemError> {
        self.version_1.clone().map_or_else(|| self.resolver(), |key| Ok(Arc::new(key.into())))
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
    /// Returns an error if the file has no private key, or if that certificate is of X.509 version 1.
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
        let own = self.own.iter().map(|(own, _)| own).chain(&self.version_1);
        own.filter_map(|own| own.cert.first()).chain(&self.authorities)
    }
}
