//! The configurations of connections between nodes that have no certificates from a CA. TLS only encrypts these. Each
//! end then proves its key by signing a secret of the session, which no relay in between can share (ADR 85).

use crate::verify::UnverifiedServer;
use crate::{PemError, PemFile, provider};
use rustls::client::Resumption;
use rustls::version::TLS13;
use rustls::{ClientConfig, NamedGroup, ServerConfig};
use std::sync::Arc;

/// The ALPN protocol with which both ends prove their keys.
pub const KEY_PROTOCOL: &[u8] = b"mareedb-key";
/// The ALPN protocol with which both ends present their node certificates, and prove their keys.
pub const CERTIFICATE_AND_KEY_PROTOCOL: &[u8] = b"mareedb-peer-key";
/// The ALPN protocol of release 0.4, with which both ends only present their node certificates.
pub const PEER_PROTOCOL: &[u8] = b"mareedb-peer";

/// The configurations of both ends of a peer connection.
#[derive(Clone)]
pub struct PeerConfigs {
    /// The configuration for incoming connections.
    pub accept: Arc<ServerConfig>,
    /// The configuration for outgoing connections.
    pub dial: Arc<ClientConfig>,
}

impl PeerConfigs {
    pub(crate) fn new(mut accept: ServerConfig, mut dial: ClientConfig, protocols: &[&[u8]]) -> PeerConfigs {
        let protocols = Vec::from_iter(protocols.iter().map(|name| name.to_vec()));
        (accept.alpn_protocols, accept.send_tls13_tickets) = (protocols.clone(), 0);
        (dial.alpn_protocols, dial.resumption, dial.enable_sni) = (protocols, Resumption::disabled(), false);
        PeerConfigs { accept: Arc::new(accept), dial: Arc::new(dial) }
    }

    /// Builds the configurations for [`KEY_PROTOCOL`]. TLS needs a server certificate, but any will do.
    ///
    /// # Errors
    /// Returns an error if `certificate` has no private key.
    pub fn for_keys(certificate: &PemFile) -> Result<PeerConfigs, PemError> {
        let mut provider = Arc::unwrap_or_clone(provider());
        provider.kx_groups.retain(|group| group.name() == NamedGroup::X25519);
        let verifier = Arc::new(UnverifiedServer { algorithms: provider.signature_verification_algorithms });
        let provider = Arc::new(provider);
        let accept = ServerConfig::builder_with_provider(provider.clone())
            .with_protocol_versions(&[&TLS13])?
            .with_no_client_auth()
            .with_cert_resolver(certificate.resolver()?);
        let dial = ClientConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&TLS13])?
            .dangerous()
            .with_custom_certificate_verifier(verifier)
            .with_no_client_auth();
        Ok(PeerConfigs::new(accept, dial, &[KEY_PROTOCOL]))
    }
}
