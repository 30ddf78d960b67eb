//! A node's TLS configurations for clients and peers. SEC-7: all ports use only these configurations.

use crate::client_configs::PortConfigs;
use crate::etcd_port::EtcdPort;
use crate::pem_file::pem_error;
use crate::verify::NodeVerifier;
use crate::{CERTIFICATE_AND_KEY_PROTOCOL, PEER_PROTOCOL, PeerConfigs};
use crate::{Certificate, Kind, PemError, PemFile, Validity, provider};
use mareedb_planted::planted;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ClientHello;
use rustls::server::danger::ClientCertVerifier;
use rustls::version::TLS13;
use rustls::{CertificateError, ClientConfig, Error, ServerConfig};
use std::sync::Arc;
use std::time::Duration;
use webpki::KeyUsage;

/// The start of an [`address_hint`].
const ADDRESS_PREFIX: &str = "mareedb-ip=";
/// Grace period, in seconds, during which nodes still accept each other's expired certificates.
pub const GRACE_S: u64 = 30 * 86_400;

/// A certificate that a node depends on and that must be replaced before it expires.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Expiring {
    /// The node's own certificate.
    Node,
    /// A CA in the node's chain that expires before the node's certificate.
    Authority,
    /// The certificate in `tls.public_file`, or a CA in its chain.
    Public,
}

/// A node's validated certificate from the operator's CA.
pub struct NodeCertificate {
    /// The configurations for peers, which need such a certificate too.
    pub peers: PeerConfigs,
    /// The certificate.
    pub certificate: Certificate,
    /// The certificate, and any CA in its chain that expires before it.
    pub(crate) expiring: Vec<(Expiring, Validity)>,
    /// The CAs that the node trusts.
    pub authorities: Vec<CertificateDer<'static>>,
    pub(crate) verifier: Arc<NodeVerifier>,
}

/// The TLS configurations built from a node's validated certificate files.
pub struct NodeTls {
    /// The certificate in `tls.file`, if that is used.
    pub own: Option<NodeCertificate>,
    /// The validity of `tls.public_file`.
    pub(crate) public: Option<Validity>,
    pub(crate) configs: PortConfigs,
    /// The configurations of the etcd port, if they differ from those of the other ports.
    pub(crate) etcd: Option<EtcdPort>,
}

/// Returns the ALPN name with which a client says that it verifies an IP address, because SNI cannot carry one. A node
/// never selects this name.
pub fn address_hint(name: &ServerName<'_>) -> Option<Vec<u8>> {
    matches!(name, ServerName::IpAddress(_)).then(|| format!("{ADDRESS_PREFIX}{}", name.to_str()).into_bytes())
}

/// Returns the name or address that a client verifies. Proxies often send neither, although they verify the public name.
pub(crate) fn requested_name<'a>(hello: &'a ClientHello<'_>) -> Option<ServerName<'a>> {
    let hinted = || hello.alpn()?.find_map(|name| str::from_utf8(name).ok()?.strip_prefix(ADDRESS_PREFIX));
    ServerName::try_from(hello.server_name().or_else(hinted)?).ok()
}

fn own_certificate_error(error: Error) -> PemError {
    use CertificateError::{
        BadSignature, ExpiredContext, InvalidPurpose, InvalidPurposeContext, NotValidYetContext, UnknownIssuer,
    };
    let Error::InvalidCertificate(reason) = error else {
        return error.into();
    };
    pem_error(match reason {
        UnknownIssuer | BadSignature => {
            "has a certificate that was not issued by any CA in the file: append the issuer's full CA chain, \
             to tls.ca_file if that is set"
                .into()
        }
        ExpiredContext { .. } => {
            "has a certificate or issuing CA that expired more than 30 days ago: issue a new certificate with \
             maree-db-cli cert renew"
                .into()
        }
        NotValidYetContext { .. } => {
            "has a certificate that is not valid yet: check the clocks of this machine and the issuing machine".into()
        }
        InvalidPurpose | InvalidPurposeContext { .. } => {
            "has a certificate that does not allow both serverAuth and clientAuth: nodes need both to connect to \
             each other"
                .into()
        }
        reason => format!("has an invalid certificate: {reason}"),
    })
}

impl NodeCertificate {
    /// Validates the certificate file of node `name` as its peers will.
    ///
    /// # Errors
    /// Returns an error if the file is unusable.
    pub fn new(own: &PemFile, cluster: &str, name: &str, now_unix_s: u64) -> Result<NodeCertificate, PemError> {
        let (key, certificate) = own.own()?;
        let verifier = Arc::new(NodeVerifier::new(&own.authorities, cluster)?);
        if certificate.name_of(Kind::Node, cluster) != Some(name) {
            let named =
                certificate.identity.as_ref().map_or("no identity or multiple identities".into(), ToString::to_string);
            return Err(pem_error(format!(
                "has a certificate that names {named}, but this node is mareedb:node:{cluster}:{name} \
                 (cluster.name, cluster.node_id)"
            )));
        }
        let now = UnixTime::since_unix_epoch(Duration::from_secs(now_unix_s));
        let (first, intermediates) = key.cert.split_first().expect("a certified key has at least one certificate");
        verifier.verify_server(first, intermediates, now).map_err(own_certificate_error)?;
        verifier.verify_client_cert(first, intermediates, now).map_err(own_certificate_error)?;

        let accept = ServerConfig::builder_with_provider(provider())
            .with_protocol_versions(&[&TLS13])?
            .with_client_cert_verifier(verifier.clone())
            .with_cert_resolver(own.resolver()?);
        let dial = ClientConfig::builder_with_provider(provider())
            .with_protocol_versions(&[&TLS13])?
            .dangerous()
            .with_custom_certificate_verifier(verifier.clone())
            .with_client_cert_resolver(own.resolver()?);
        let peers = PeerConfigs::new(accept, dial, &[CERTIFICATE_AND_KEY_PROTOCOL, PEER_PROTOCOL]);

        let mut expiring = vec![(Expiring::Node, certificate.validity())];
        let first = verifier.authorities.first_to_expire(&key.cert, KeyUsage::client_auth());
        expiring
            .extend(first.filter(|first| *first != certificate.validity()).map(|first| (Expiring::Authority, first)));
        let (certificate, authorities) = (certificate.clone(), own.authorities.clone());
        Ok(NodeCertificate { peers, certificate, expiring, authorities, verifier })
    }

    /// Returns when the certificate or a CA in its chain expires, in Unix seconds.
    pub fn expires_unix_s(&self) -> u64 {
        self.expiring.iter().map(|(_, it)| it.until_unix_s).min().unwrap_or_default()
    }

    /// Parses a client's certificate after a successful handshake. SEC-17: its expiry is capped at that of the first CA
    /// in its chain to expire.
    pub fn client_certificate(&self, chain: &[CertificateDer<'_>]) -> Option<Certificate> {
        let mut certificate = Certificate::read(chain.first()?)?;
        let first = self.verifier.authorities.first_to_expire(chain, KeyUsage::client_auth());
        planted!(CaExpiryIgnored => let first = Some(certificate.validity()));
        certificate.expires_unix_s = first.map_or(0, |first| first.until_unix_s);
        Some(certificate)
    }
}

impl NodeTls {
    /// Returns the configuration for the client that sent `hello`, or `None` if the node has no certificate. It presents
    /// the public one, unless only the node's own is valid for the name or the [`address_hint`] that the client sent.
    pub fn for_client(&self, hello: &ClientHello<'_>) -> Option<Arc<ServerConfig>> {
        self.configs.select(hello)
    }

    /// Parses a client's certificate after a successful handshake.
    pub fn client_certificate(&self, chain: &[CertificateDer<'_>]) -> Option<Certificate> {
        let credential = Certificate::read(chain.first()?).filter(|it| it.is_credential);
        credential.or_else(|| self.own.as_ref()?.client_certificate(chain))
    }

    /// Returns the operator's CAs for nodes and users.
    pub fn authorities(&self) -> &[CertificateDer<'static>] {
        self.own.as_ref().map_or(&[], |own| &own.authorities)
    }

    /// Returns the certificates in files that all ports depend on, with their validity periods.
    pub fn expiring(&self) -> impl Iterator<Item = (Expiring, Validity)> {
        let own = self.own.iter().flat_map(|own| &own.expiring).copied();
        own.chain(self.public.map(|validity| (Expiring::Public, validity)))
    }

    /// Returns the earliest expiry of any certificate in a file, in Unix seconds.
    pub fn expires_unix_s(&self) -> Option<u64> {
        let etcd = self.etcd_expiring().iter().map(|(_, it)| it.until_unix_s);
        self.expiring().map(|(_, it)| it.until_unix_s).chain(etcd).min()
    }
}
