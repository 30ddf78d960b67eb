//! The certificates that only the etcd port uses, so that clients can keep those of their etcd cluster (ADR 68).

use crate::chain::Authorities;
use crate::client_configs::PortConfigs;
use crate::verify::{ClientVerifier, client_verifier};
use crate::{Certificate, NodeTls, PemError, PemFile, Validity};
use rustls::ServerConfig;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::ClientHello;
use rustls::server::danger::ClientCertVerifier;
use std::sync::Arc;
use std::time::Duration;
use webpki::KeyUsage;

/// The validity of a CA whose own cannot be parsed. It ends with the year 9999, which in X.509 means no expiry.
const UNLIMITED: Validity = Validity { from_unix_s: 0, until_unix_s: 253_402_300_799 };

/// A certificate that only the etcd port depends on, and that must be replaced before it expires.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum EtcdExpiring {
    /// The certificate in `etcd.cert_file`, or a CA in its chain.
    Server,
    /// The CA in `etcd.client_ca_file` that expires first.
    ClientCa,
}

/// The CAs in `etcd.client_ca_file`.
struct ClientCas {
    all: Vec<CertificateDer<'static>>,
    authorities: Authorities,
    verifier: Arc<dyn ClientCertVerifier>,
}

/// The configurations of an etcd port that has its own certificate or client CAs.
pub(crate) struct EtcdPort {
    configs: PortConfigs,
    client_cas: Option<ClientCas>,
    pub(crate) expiring: Vec<(EtcdExpiring, Validity)>,
}

impl EtcdPort {
    /// Builds the configurations. They present `for_etcd` if it is given, and otherwise the same certificates as the
    /// other ports. They accept clients from the node's CAs and from `client_cas`.
    pub(crate) fn new(
        (own, public): (Option<&PemFile>, Option<&PemFile>),
        authorities: &[CertificateDer<'static>],
        for_etcd: Option<&PemFile>,
        client_cas: Option<Vec<CertificateDer<'static>>>,
    ) -> Result<EtcdPort, PemError> {
        let trusted: Vec<_> = authorities.iter().chain(client_cas.iter().flatten()).cloned().collect();
        let verifier = ClientVerifier::trusting(&trusted)?;
        let mut expiring = Vec::new();
        let configs = match for_etcd {
            Some(file) => {
                expiring.push((EtcdExpiring::Server, file.server_validity()?));
                PortConfigs::new(Some(file), None, &verifier)?
            }
            None => PortConfigs::new(own, public, &verifier)?,
        };
        let validities =
            client_cas.iter().flatten().map(|der| Certificate::read(der).map_or(UNLIMITED, |it| it.validity()));
        expiring.extend(validities.min_by_key(|it| it.until_unix_s).map(|first| (EtcdExpiring::ClientCa, first)));
        let client_cas = match client_cas {
            Some(all) => Some(ClientCas { authorities: Authorities::new(&all), verifier: client_verifier(&all)?, all }),
            None => None,
        };
        Ok(EtcdPort { configs, client_cas, expiring })
    }
}

impl NodeTls {
    fn etcd_client_cas(&self) -> Option<&ClientCas> {
        self.etcd.as_ref()?.client_cas.as_ref()
    }

    /// Returns the CAs in `etcd.client_ca_file`.
    pub fn etcd_authorities(&self) -> &[CertificateDer<'static>] {
        self.etcd_client_cas().map_or(&[], |cas| &cas.all)
    }

    /// Returns the certificates that only the etcd port depends on, with their validity periods.
    pub fn etcd_expiring(&self) -> &[(EtcdExpiring, Validity)] {
        self.etcd.as_ref().map_or(&[], |port| &port.expiring)
    }

    /// Like [`NodeTls::for_client`], but for a client of the etcd port.
    pub fn for_etcd_client(&self, hello: &ClientHello<'_>) -> Option<Arc<ServerConfig>> {
        self.etcd.as_ref().map_or_else(|| self.for_client(hello), |port| port.configs.select(hello))
    }

    /// Like [`NodeTls::client_certificate`], but after a handshake with [`NodeTls::for_etcd_client`].
    ///
    /// That handshake does not reveal which CA it relied on, so the chain is verified again. SEC-18: an identity counts
    /// only if one of the node's CAs vouches for it, and a common name only if one in `etcd.client_ca_file` does.
    pub fn etcd_client_certificate(&self, chain: &[CertificateDer<'_>], now_unix_s: u64) -> Option<Certificate> {
        let Some(cas) = self.etcd_client_cas() else { return self.client_certificate(chain) };
        let (first, intermediates) = chain.split_first()?;
        let now = UnixTime::since_unix_epoch(Duration::from_secs(now_unix_s));
        let is_trusted_by = |by: &dyn ClientCertVerifier| by.verify_client_cert(first, intermediates, now).is_ok();
        let mut certificate = Certificate::read(first)?;
        if certificate.identity.take().is_some()
            && self.own.as_ref().is_some_and(|own| is_trusted_by(&*own.verifier.clients))
        {
            return self.client_certificate(chain);
        }
        if is_trusted_by(&*cas.verifier) {
            certificate.is_from_etcd_ca = true;
            // SEC-17
            let first = cas.authorities.first_to_expire(chain, KeyUsage::client_auth());
            certificate.expires_unix_s = first.map_or(0, |first| first.until_unix_s);
        }
        Some(certificate)
    }
}
