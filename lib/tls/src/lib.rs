//! Certificate files, certificate identities, and all TLS configurations of nodes and clients. See docs/tls.md.
//!
//! This crate deliberately opens no sockets or files and reads no clock. Callers supply the bytes and the time.

mod chain;
mod client_configs;
mod der;
mod etcd_port;
mod files;
mod identity;
#[cfg(feature = "issue")]
pub mod issue;
mod node;
mod peers;
mod pem_file;
#[cfg(test)]
mod tests;
mod verify;

pub use chain::Validity;
pub use etcd_port::EtcdExpiring;
pub use files::{FileError, Files};
pub use identity::{Certificate, Identity, Kind};
pub use node::{Expiring, GRACE_S, NodeCertificate, NodeTls, address_hint};
pub use peers::{CERTIFICATE_AND_KEY_PROTOCOL, KEY_PROTOCOL, PEER_PROTOCOL, PeerConfigs};
pub use pem_file::{FILE_BYTES_MAX, PemError, PemFile};
pub use rustls;

use mareedb_planted::planted;
use rustls::ClientConnection;
use rustls::crypto::{CryptoProvider, WebPkiSupportedAlgorithms};
use rustls::pki_types::CertificateDer;
use rustls::{AlertDescription, CertificateError, ClientConfig, Error, RootCertStore};
use std::io::{self, Read, Write};
use std::sync::Arc;

/// The common name of the issuer of every [credential](Certificate::is_credential).
const CREDENTIAL_ISSUER: &str = "Maree-DB credential";

/// Returns the crypto provider. It is always passed explicitly, because rustls has no default if a program links two.
#[expect(deprecated, reason = "ring has no post-quantum key exchange: docs/adr/0043")]
fn provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::ring::default_provider())
}

/// Builds an HTTP/2 client configuration that trusts `authorities` and presents the certificate in `own`, if given.
///
/// # Errors
/// Returns an error if none of the CAs can be parsed, or if `own` has no private key.
pub fn client(authorities: &[CertificateDer<'static>], own: Option<&PemFile>) -> Result<ClientConfig, PemError> {
    let builder = ClientConfig::builder_with_provider(provider()).with_safe_default_protocol_versions()?;
    let builder = builder.with_root_certificates(roots(authorities)?);
    let mut config = match own {
        Some(own) => builder.with_client_cert_resolver(own.client_resolver()?),
        None => builder.with_no_client_auth(),
    };
    config.alpn_protocols = vec![b"h2".to_vec()];
    Ok(config)
}

/// Makes a client trust these certificates as CAs, and also a server that presents one of them, whatever its names and
/// dates are. The server's signature in the handshake must use one of `algorithms`.
///
/// # Errors
/// Returns an error if none of the certificates can be parsed.
pub fn pin_certificates(
    config: &mut ClientConfig,
    trusted: Vec<CertificateDer<'static>>,
    algorithms: WebPkiSupportedAlgorithms,
) -> Result<(), PemError> {
    config.dangerous().set_certificate_verifier(Arc::new(verify::PinningVerifier::new(trusted, algorithms)?));
    Ok(())
}

/// Returns the certificate chain that a server presents, end-entity certificate first. The chain is not verified, and
/// the handshake is aborted once it has been received.
///
/// # Errors
/// Returns an error if the server presents no certificate.
pub fn server_certificates(stream: &mut (impl Read + Write), host: &str) -> io::Result<Vec<CertificateDer<'static>>> {
    let recorder = Arc::new(verify::ChainRecorder::default());
    let builder = ClientConfig::builder_with_provider(provider()).with_safe_default_protocol_versions();
    let mut config = builder
        .map_err(io::Error::other)?
        .dangerous()
        .with_custom_certificate_verifier(recorder.clone())
        .with_no_client_auth();
    let name = host.to_owned().try_into().map_err(io::Error::other)?;
    if let Some(hint) = address_hint(&name) {
        // A server rejects a list in which it knows no protocol.
        config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec(), hint];
    }
    let result = ClientConnection::new(config.into(), name).map_err(io::Error::other)?.complete_io(stream);
    recorder.0.get().cloned().ok_or_else(|| result.err().unwrap_or(io::ErrorKind::UnexpectedEof.into()))
}

/// Builds the root store. SEC-5: TLS always requires a CA.
fn roots(authorities: &[CertificateDer<'static>]) -> Result<Arc<RootCertStore>, PemError> {
    let mut roots = RootCertStore::empty();
    match roots.add_parsable_certificates(authorities.iter().cloned()) {
        (0, _) => {
            planted!(CaOptional => return Ok(Arc::new(roots)));
            Err(PemError::NoAuthority)
        }
        _ => Ok(Arc::new(roots)),
    }
}

/// Returns the TLS error that an I/O error wraps, if any.
pub fn tls_error(error: &io::Error) -> Option<&Error> {
    error.get_ref()?.downcast_ref()
}

/// Returns whether the peer responded to the handshake with data that is not TLS.
pub fn is_plaintext(error: &Error) -> bool {
    matches!(error, Error::InvalidMessage(_))
}

/// Returns whether the peer does not support the kind of connection that was offered.
pub fn is_unsupported(error: &Error) -> bool {
    is_plaintext(error) || *error == Error::AlertReceived(AlertDescription::NoApplicationProtocol)
}

/// The cause of a failed handshake, as far as it determines the remedy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Cause {
    /// The peer does not use TLS.
    PlaintextPeer,
    /// The peer rejected the certificate of this side.
    OwnCertificateRejected,
    /// The peer's certificate is not valid for the name or address that was dialled.
    WrongName,
    /// Any other cause, such as an untrusted CA.
    Other,
}

/// Returns a human-readable reason for a failed handshake.
pub fn explain(error: &Error) -> String {
    diagnose(error).1
}

/// Returns the cause of a failed handshake, and a human-readable reason.
pub fn diagnose(error: &Error) -> (Cause, String) {
    use AlertDescription::{
        AccessDenied, BadCertificate, CertificateExpired, CertificateUnknown, DecryptError, UnknownCA,
        UnsupportedCertificate,
    };
    use CertificateError::{
        ApplicationVerificationFailure, BadSignature, NotValidForName, NotValidForNameContext, UnknownIssuer,
    };
    let rejected = |reason: &str| (Cause::OwnCertificateRejected, reason.to_owned());
    let other = |reason: &str| (Cause::Other, reason.to_owned());
    match error {
        _ if is_plaintext(error) => (Cause::PlaintextPeer, "the peer does not use TLS".into()),
        Error::InvalidCertificate(UnknownIssuer | BadSignature) => {
            other("the peer's certificate was issued by an untrusted CA")
        }
        Error::InvalidCertificate(ApplicationVerificationFailure) => {
            other("the peer's certificate does not identify a node of this cluster")
        }
        Error::InvalidCertificate(CertificateError::Other(reason))
            if reason.0.downcast_ref() == Some(&webpki::Error::UnsupportedCertVersion) =>
        {
            other("the peer's certificate is of X.509 version 1, but version 3 is required")
        }
        Error::InvalidCertificate(reason) => {
            let is_name = matches!(reason, NotValidForName | NotValidForNameContext { .. });
            (
                if is_name { Cause::WrongName } else { Cause::Other },
                format!("the peer's certificate is invalid: {reason}"),
            )
        }
        Error::NoCertificatesPresented => other("the peer presented no certificate"),
        Error::AlertReceived(UnknownCA | DecryptError) => {
            rejected("the peer does not trust the CA of the certificate that it was shown")
        }
        Error::AlertReceived(CertificateExpired) => {
            rejected("according to the peer's clock, the certificate that it was shown has expired or is not valid yet")
        }
        Error::AlertReceived(AccessDenied) => {
            rejected("the peer reports that the certificate that it was shown does not identify a node of its cluster")
        }
        Error::AlertReceived(BadCertificate | CertificateUnknown | UnsupportedCertificate) => {
            rejected("the peer rejected the certificate that it was shown")
        }
        _ => (Cause::Other, error.to_string()),
    }
}
