//! Selects the certificate and the key exchange for a client from its hello.

use crate::node::requested_name;
use crate::{PemError, PemFile, provider};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::server::ClientHello;
use rustls::server::danger::ClientCertVerifier;
use rustls::{NamedGroup, ServerConfig};
use std::sync::Arc;
use webpki::EndEntityCert;

/// The configurations for the clients of a port.
pub(crate) struct PortConfigs {
    own: Option<ClientConfigs>,
    public: Option<ClientConfigs>,
}

impl PortConfigs {
    pub(crate) fn new(
        own: Option<&PemFile>,
        public: Option<&PemFile>,
        verifier: &Arc<dyn ClientCertVerifier>,
    ) -> Result<PortConfigs, PemError> {
        let build = |file: Option<&PemFile>| file.map(|file| ClientConfigs::new(file, verifier)).transpose();
        Ok(PortConfigs { own: build(own)?, public: build(public)? })
    }

    /// Returns the configuration with the public certificate, unless only the other is valid for the requested name.
    pub(crate) fn select(&self, hello: &ClientHello<'_>) -> Option<Arc<ServerConfig>> {
        let own = self.own.as_ref()?;
        let is_preferred = |public: &&ClientConfigs| {
            requested_name(hello).is_none_or(|name| public.covers(&name) || !own.covers(&name))
        };
        Some(self.public.as_ref().filter(is_preferred).unwrap_or(own).select(hello))
    }
}

/// The configurations that present one certificate to clients.
struct ClientConfigs {
    certificate: CertificateDer<'static>,
    all_groups: Arc<ServerConfig>,
    without_p384: Arc<ServerConfig>,
}

impl ClientConfigs {
    fn new(file: &PemFile, verifier: &Arc<dyn ClientCertVerifier>) -> Result<ClientConfigs, PemError> {
        let build = |provider: Arc<CryptoProvider>| {
            let mut config = ServerConfig::builder_with_provider(provider)
                .with_safe_default_protocol_versions()?
                .with_client_cert_verifier(verifier.clone())
                .with_cert_resolver(file.resolver()?);
            config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec(), b"http/1.0".to_vec()];
            Ok::<_, PemError>(Arc::new(config))
        };
        let mut without_p384 = Arc::unwrap_or_clone(provider());
        without_p384.kx_groups.retain(|group| group.name() != NamedGroup::secp384r1);
        Ok(ClientConfigs {
            certificate: file.own()?.0.end_entity_cert()?.clone().into_owned(),
            all_groups: build(provider())?,
            without_p384: build(without_p384.into())?,
        })
    }

    /// Returns whether the certificate is valid for `name`.
    fn covers(&self, name: &ServerName<'_>) -> bool {
        EndEntityCert::try_from(&self.certificate)
            .is_ok_and(|parsed| parsed.verify_is_valid_for_subject_name(name).is_ok())
    }

    /// Returns a configuration that selects the client's preferred group, for which the client has sent a key share.
    /// rustls would select P-384 whenever the client supports it, at the cost of another round trip.
    fn select(&self, hello: &ClientHello<'_>) -> Arc<ServerConfig> {
        let supported = &self.all_groups.crypto_provider().kx_groups;
        let mut offered = hello.named_groups().into_iter().flatten();
        match offered.find(|name| supported.iter().any(|group| group.name() == **name)) {
            None | Some(NamedGroup::secp384r1) => self.all_groups.clone(),
            Some(_) => self.without_p384.clone(),
        }
    }
}
