//! The configurations of a node, for clients and for other nodes. SEC-7: both ports use these, and no others.

use crate::chain::Authorities;
use crate::pem_file::unfit;
use crate::verify::NodeVerifier;
use crate::{Certificate, Kind, PemFile, Unfit, Validity, provider};
use rustls::client::Resumption;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::danger::ClientCertVerifier;
use rustls::version::TLS13;
use rustls::{CertificateError, ClientConfig, Error, ServerConfig};
use std::sync::Arc;
use std::time::Duration;
use webpki::KeyUsage;

/// The protocol (ALPN) by which a node asks for the certificate that nodes verify, and offers its own.
pub const PEER_PROTOCOL: &[u8] = b"mareedb-peer";
/// Between nodes a certificate holds for so many seconds after its end.
pub const GRACE_S: u64 = 30 * 86_400;

/// A certificate that a node needs, and that has to be replaced before it expires.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Expiring {
    /// The node's own.
    Node,
    /// A CA above that, which expires before it.
    Authority,
    /// That of `tls.public_file`, or a CA above it.
    Public,
}

/// A node's files, checked and ready for use.
pub struct NodeTls {
    /// Accepts clients, with or without a certificate.
    pub clients: Arc<ServerConfig>,
    /// Accepts nodes.
    pub peers: Arc<ServerConfig>,
    /// Dials nodes.
    pub dial: Arc<ClientConfig>,
    /// The node's own.
    pub certificate: Certificate,
    /// When the first certificate ends that the node needs, in seconds since 1970.
    pub expires_unix_s: u64,
    /// The certificates that it needs.
    pub expiring: Vec<(Expiring, Validity)>,
    /// The CAs that it trusts.
    pub authorities: Vec<CertificateDer<'static>>,
    verifier: Arc<NodeVerifier>,
}

fn own_problem(error: Error) -> Unfit {
    use CertificateError::{
        BadSignature, ExpiredContext, InvalidPurpose, InvalidPurposeContext, NotValidYetContext, UnknownIssuer,
    };
    let Error::InvalidCertificate(why) = error else {
        return error.into();
    };
    unfit(match why {
        UnknownIssuer | BadSignature => {
            "has a certificate that none of its CAs has issued: append its issuer, and all CAs above that".into()
        }
        ExpiredContext { .. } => {
            "has a certificate that expired more than 30 days ago, or one whose CA did: maree-db-cli cert renew makes a new one".into()
        }
        NotValidYetContext { .. } => {
            "has a certificate that is not valid yet: check the clocks here and where it was issued".into()
        }
        InvalidPurpose | InvalidPurposeContext { .. } => {
            "has a certificate that is not for both uses, serverAuth and clientAuth: nodes dial each other".into()
        }
        why => format!("has a certificate that does not hold: {why}"),
    })
}

impl NodeTls {
    /// Checks the file of the node `name`, as other nodes will. `public`: another certificate, which clients are shown.
    ///
    /// # Errors
    /// Why `own` is unfit, or that `public` has no key.
    pub fn new(
        own: &PemFile,
        public: Option<&PemFile>,
        cluster: &str,
        name: &str,
        now_unix_s: u64,
    ) -> Result<NodeTls, Unfit> {
        let (key, certificate) = own.own()?;
        let verifier = Arc::new(NodeVerifier::new(&own.authorities, cluster)?);
        if certificate.name_of(Kind::Node, cluster) != Some(name) {
            let named = certificate.identity.as_ref().map_or("no node or several".into(), ToString::to_string);
            return Err(unfit(format!(
                "has a certificate that names {named}, and this is mareedb:node:{cluster}:{name} (cluster.name, cluster.node_id)"
            )));
        }
        let now = UnixTime::since_unix_epoch(Duration::from_secs(now_unix_s));
        let (first, between) = key.cert.split_first().expect("a key has its certificate");
        verifier.server(first, between, now).map_err(own_problem)?;
        verifier.verify_client_cert(first, between, now).map_err(own_problem)?;

        let shown = public.unwrap_or(own);
        let mut clients = ServerConfig::builder_with_provider(provider())
            .with_safe_default_protocol_versions()?
            .with_client_cert_verifier(verifier.clients.clone())
            .with_cert_resolver(shown.resolver()?);
        clients.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec(), b"http/1.0".to_vec()];
        let mut peers = ServerConfig::builder_with_provider(provider())
            .with_protocol_versions(&[&TLS13])?
            .with_client_cert_verifier(verifier.clone())
            .with_cert_resolver(own.resolver()?);
        (peers.alpn_protocols, peers.send_tls13_tickets) = (vec![PEER_PROTOCOL.to_vec()], 0);
        let mut dial = ClientConfig::builder_with_provider(provider())
            .with_protocol_versions(&[&TLS13])?
            .dangerous()
            .with_custom_certificate_verifier(verifier.clone())
            .with_client_cert_resolver(own.resolver()?);
        dial.alpn_protocols = vec![PEER_PROTOCOL.to_vec()];
        (dial.resumption, dial.enable_sni) = (Resumption::disabled(), false);

        let mut expiring = vec![(Expiring::Node, certificate.validity())];
        let first = verifier.authorities.first_to_expire(&key.cert, KeyUsage::client_auth());
        expiring
            .extend(first.filter(|first| *first != certificate.validity()).map(|first| (Expiring::Authority, first)));
        if let Some(public) = public {
            let (key, certificate) = public.own()?;
            let first = Authorities::new(&public.authorities).first_to_expire(&key.cert, KeyUsage::server_auth());
            expiring.push((Expiring::Public, first.unwrap_or(certificate.validity())));
        }
        Ok(NodeTls {
            clients: Arc::new(clients),
            peers: Arc::new(peers),
            dial: Arc::new(dial),
            certificate: certificate.clone(),
            expires_unix_s: expiring.iter().map(|(_, it)| it.until_unix_s).min().unwrap_or_default(),
            expiring,
            authorities: own.authorities.clone(),
            verifier,
        })
    }

    /// Reads the certificate of a client whose handshake has succeeded. SEC-17: it expires with the first CA above it, at the latest.
    pub fn client_certificate(&self, chain: &[CertificateDer<'_>]) -> Option<Certificate> {
        let mut certificate = Certificate::read(chain.first()?)?;
        let first = self.verifier.authorities.first_to_expire(chain, KeyUsage::client_auth());
        certificate.expires_unix_s = first.map_or(0, |first| first.until_unix_s);
        Some(certificate)
    }
}
