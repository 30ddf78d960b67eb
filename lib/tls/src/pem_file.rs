//! A PEM file with a key, its certificate and the CAs, in any order. They are one file, so that a renewal never meets halves.

use crate::{Certificate, provider};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use std::sync::Arc;
use webpki::EndEntityCert;

/// Bytes of the largest file: the CAs of a whole system fit.
pub const FILE_BYTES_MAX: usize = 1 << 20;

/// Why a file cannot be used. The text follows its name.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Unfit {
    /// Nobody could be verified.
    #[error("has no CA, so nobody could be verified: append the CA's certificate to it")]
    NoAuthority,
    /// Anything else.
    #[error("{0}")]
    Other(String),
}

impl From<rustls::Error> for Unfit {
    fn from(error: rustls::Error) -> Unfit {
        Unfit::Other(format!("cannot be used: {error}"))
    }
}

pub(crate) fn unfit(why: impl Into<String>) -> Unfit {
    Unfit::Other(why.into())
}

/// The content of a file.
pub struct PemFile {
    /// The key with its certificate, and the CAs that are no roots.
    own: Option<(Arc<CertifiedKey>, Certificate)>,
    /// All other certificates.
    pub authorities: Vec<CertificateDer<'static>>,
}

fn is_root(der: &CertificateDer<'_>) -> bool {
    !EndEntityCert::try_from(der).is_ok_and(|it| it.issuer() != it.subject())
}

/// The lines of a file, without what editors and YAML add: byte-order marks, indentation, a missing line end between two files.
fn lines(bytes: &[u8]) -> Result<String, Unfit> {
    if bytes.len() > FILE_BYTES_MAX {
        return Err(unfit(format!("has more than {FILE_BYTES_MAX} bytes")));
    }
    if bytes.starts_with(b"\xff\xfe") || bytes.starts_with(b"\xfe\xff") {
        return Err(unfit("is saved as UTF-16: save it as UTF-8"));
    }
    let text = String::from_utf8_lossy(bytes).replace('\u{feff}', "").replace("-----BEGIN", "\n-----BEGIN");
    if !text.contains("-----BEGIN") {
        return Err(unfit(
            "is no PEM file: it has no line that begins with -----BEGIN. openssl x509 and openssl pkcs12 convert others",
        ));
    }
    if text.contains("ENCRYPTED") {
        return Err(unfit("has a key with a passphrase: openssl pkey -in FILE writes it without"));
    }
    Ok(text.split(['\n', '\r']).map(str::trim).collect::<Vec<_>>().join("\n"))
}

impl PemFile {
    /// Reads a file. It need not have a key.
    ///
    /// # Errors
    /// It is no PEM, is cut short, or has a key without its certificate.
    pub fn parse(bytes: &[u8]) -> Result<PemFile, Unfit> {
        let text = lines(bytes)?;
        // The library's text may quote a line of the key.
        let broken = |_| unfit("is cut short, or has a line that is no base64");
        let certificates: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(text.as_bytes()).collect();
        let keys: Result<Vec<_>, _> = PrivateKeyDer::pem_slice_iter(text.as_bytes()).collect();
        let (mut authorities, mut keys) = (certificates.map_err(broken)?, keys.map_err(broken)?);
        let Some(key) = keys.pop() else {
            return Ok(PemFile { own: None, authorities });
        };
        if !keys.is_empty() {
            return Err(unfit("has several keys: one is wanted"));
        }
        let load = |key| provider().key_provider.load_private_key(key).ok();
        let completed = |der| {
            let public_key_info = EndEntityCert::try_from(der).ok()?.subject_public_key_info();
            load(crate::der::with_public_key(&key, &public_key_info)?)
        };
        let key = load(key.clone_key()).or_else(|| authorities.iter().find_map(completed)).ok_or_else(|| {
            unfit(
                "has a key that is not P-256, P-384, Ed25519, or RSA of 2,048 to 4,096 bits, \
                 or one that lacks both its public part and its certificate",
            )
        })?;
        let fits =
            |der: &CertificateDer<'static>| CertifiedKey::new(vec![der.clone()], key.clone()).keys_match().is_ok();
        let own: Vec<_> = authorities.extract_if(.., |der| fits(der)).collect();
        // A renewed certificate may stand beside the old one.
        let own = own.into_iter().filter_map(|der| Some((Certificate::read(&der)?, der)));
        let (certificate, der) = own
            .max_by_key(|(it, _)| it.expires_unix_s)
            .ok_or_else(|| unfit("has no certificate of its key: both go into one file. A file of CAs has no key"))?;
        let between = authorities.iter().filter(|der| !is_root(der)).cloned();
        let chain = [der].into_iter().chain(between).collect();
        Ok(PemFile { own: Some((Arc::new(CertifiedKey::new(chain, key)), certificate)), authorities })
    }

    pub(crate) fn own(&self) -> Result<&(Arc<CertifiedKey>, Certificate), Unfit> {
        self.own
            .as_ref()
            .ok_or_else(|| unfit("has no private key: key and certificate go into one file, for example by cat"))
    }

    pub(crate) fn resolver(&self) -> Result<Arc<SingleCertAndKey>, Unfit> {
        Ok(Arc::new(self.own()?.0.clone().into()))
    }

    /// The certificate of its key.
    ///
    /// # Errors
    /// It has no key.
    pub fn certificate(&self) -> Result<&Certificate, Unfit> {
        Ok(&self.own()?.1)
    }

    /// Its key, for who signs with it.
    ///
    /// # Errors
    /// As [`PemFile::parse`], or it has none.
    pub fn key_of(bytes: &[u8]) -> Result<PrivateKeyDer<'static>, Unfit> {
        PrivateKeyDer::from_pem_slice(lines(bytes)?.as_bytes()).map_err(|_| unfit("has no private key"))
    }

    /// All certificates, that of its key first.
    pub fn certificates(&self) -> impl Iterator<Item = &CertificateDer<'static>> {
        self.own.iter().filter_map(|(own, _)| own.cert.first()).chain(&self.authorities)
    }
}
