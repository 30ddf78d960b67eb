//! Files of certificates, whom they name, and every configuration of TLS that nodes and clients use. The manual is docs/tls.md.
//!
//! Deliberately absent: sockets, files and clocks. Callers bring bytes and the time.

mod chain;
mod der;
mod identity;
mod node;
mod pem_file;
#[cfg(test)]
mod tests;
mod verify;

pub use chain::Validity;
pub use identity::{Certificate, Identity, Kind};
pub use node::{Expiring, GRACE_S, NodeTls, PEER_PROTOCOL};
pub use pem_file::{FILE_BYTES_MAX, PemFile, Unfit};
pub use rustls;

use rustls::ClientConnection;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::CertificateDer;
use rustls::{AlertDescription, CertificateError, ClientConfig, Error, RootCertStore};
use std::io::{self, Read, Write};
use std::sync::Arc;

/// The cryptography. It is named everywhere: with two providers in a program rustls has no default.
#[expect(deprecated, reason = "ring has no post-quantum key exchange: docs/adr/0043")]
fn provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::ring::default_provider())
}

/// The configuration of a client that trusts these CAs, and shows the certificate of `own`. It speaks HTTP/2.
///
/// # Errors
/// None of the CAs can be read, or `own` has no key.
pub fn client(authorities: &[CertificateDer<'static>], own: Option<&PemFile>) -> Result<ClientConfig, Unfit> {
    let builder = ClientConfig::builder_with_provider(provider()).with_safe_default_protocol_versions()?;
    let builder = builder.with_root_certificates(roots(authorities)?);
    let mut config = match own {
        Some(own) => builder.with_client_cert_resolver(own.resolver()?),
        None => builder.with_no_client_auth(),
    };
    config.alpn_protocols = vec![b"h2".to_vec()];
    Ok(config)
}

/// The certificates that a server shows, its own first. They are not verified, and the handshake ends there.
///
/// # Errors
/// It shows none.
pub fn shown_by(stream: &mut (impl Read + Write), host: &str) -> io::Result<Vec<CertificateDer<'static>>> {
    let onlooker = Arc::new(verify::Onlooker::default());
    let builder = ClientConfig::builder_with_provider(provider()).with_safe_default_protocol_versions();
    let config = builder
        .map_err(io::Error::other)?
        .dangerous()
        .with_custom_certificate_verifier(onlooker.clone())
        .with_no_client_auth();
    let name = host.to_owned().try_into().map_err(io::Error::other)?;
    let ended = ClientConnection::new(config.into(), name).map_err(io::Error::other)?.complete_io(stream);
    onlooker.0.get().cloned().ok_or_else(|| ended.err().unwrap_or(io::ErrorKind::UnexpectedEof.into()))
}

/// SEC-5: there is no TLS without a CA.
fn roots(authorities: &[CertificateDer<'static>]) -> Result<Arc<RootCertStore>, Unfit> {
    let mut roots = RootCertStore::empty();
    match roots.add_parsable_certificates(authorities.iter().cloned()) {
        (0, _) => Err(Unfit::NoAuthority),
        _ => Ok(Arc::new(roots)),
    }
}

/// The error of TLS in an error of a stream, if it has one.
pub fn failure(error: &io::Error) -> Option<&Error> {
    error.get_ref()?.downcast_ref()
}

/// Whether the other end has answered a handshake with something else.
pub fn is_plain(error: &Error) -> bool {
    matches!(error, Error::InvalidMessage(_))
}

/// Why a handshake has failed, for people. "It" is the other end.
pub fn explain(error: &Error) -> String {
    use AlertDescription::{
        AccessDenied, BadCertificate, CertificateExpired, CertificateUnknown, DecryptError, UnknownCA,
        UnsupportedCertificate,
    };
    match error {
        _ if is_plain(error) => "it speaks no TLS".into(),
        Error::InvalidCertificate(CertificateError::UnknownIssuer | CertificateError::BadSignature) => {
            "its certificate is of a CA that is not trusted here".into()
        }
        Error::InvalidCertificate(CertificateError::ApplicationVerificationFailure) => {
            "its certificate names no node of this cluster".into()
        }
        Error::InvalidCertificate(why) => format!("its certificate does not hold: {why}"),
        Error::NoCertificatesPresented => "it shows no certificate".into(),
        Error::AlertReceived(UnknownCA | DecryptError) => {
            "it does not trust the CA of the certificate that it was shown".into()
        }
        Error::AlertReceived(CertificateExpired) => {
            "by its clock the certificate that it was shown has expired, or is not valid yet".into()
        }
        Error::AlertReceived(AccessDenied) => "the certificate that it was shown names no node of its cluster".into(),
        Error::AlertReceived(BadCertificate | CertificateUnknown | UnsupportedCertificate) => {
            "it refuses the certificate that it was shown".into()
        }
        other => other.to_string(),
    }
}
