//! The certificate verifiers. A node verifies a peer on either side of a connection by the identity in its certificate,
//! never by its address.

use crate::chain::Authorities;
use crate::{CREDENTIAL_ISSUER, Certificate, GRACE_S, Kind, PemError, provider};
use mareedb_planted::planted;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{WebPkiServerVerifier, verify_server_cert_signed_by_trust_anchor};
use rustls::crypto::WebPkiSupportedAlgorithms;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use rustls::{CertificateError, DigitallySignedStruct, DistinguishedName, Error, RootCertStore, SignatureScheme};
use std::sync::Arc;
use std::time::Duration;
use webpki::KeyUsage;

#[derive(Debug)]
pub(crate) struct NodeVerifier {
    roots: Arc<RootCertStore>,
    pub(crate) authorities: Authorities,
    /// The verifier for client certificates.
    pub(crate) clients: Arc<dyn ClientCertVerifier>,
    algorithms: WebPkiSupportedAlgorithms,
    cluster: String,
}

/// Returns a verifier that accepts clients with a certificate from one of `authorities`, and clients without any.
pub(crate) fn client_verifier(
    authorities: &[CertificateDer<'static>],
) -> Result<Arc<dyn ClientCertVerifier>, PemError> {
    let builder = WebPkiClientVerifier::builder_with_provider(crate::roots(authorities)?, provider());
    builder.allow_unauthenticated().build().map_err(|_| PemError::NoAuthority)
}

impl NodeVerifier {
    pub(crate) fn new(authorities: &[CertificateDer<'static>], cluster: &str) -> Result<NodeVerifier, PemError> {
        Ok(NodeVerifier {
            clients: client_verifier(authorities)?,
            roots: crate::roots(authorities)?,
            authorities: Authorities::new(authorities),
            algorithms: provider().signature_verification_algorithms,
            cluster: cluster.into(),
        })
    }

    fn verify<T>(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
        usage: KeyUsage,
        verify_at: impl Fn(UnixTime) -> Result<T, Error>,
    ) -> Result<T, Error> {
        let verified = match verify_at(now) {
            // SEC-8: node certificates are issued together, so without a grace period the whole cluster would fail on
            // the same day.
            Err(Error::InvalidCertificate(CertificateError::ExpiredContext { not_after, .. }))
                if now.as_secs().saturating_sub(not_after.as_secs()) <= GRACE_S =>
            {
                planted!(NoGracePeriod => return verify_at(now));
                verify_at(not_after)
            }
            verified => verified,
        }?;
        // SEC-17: a CA that has expired has the same grace period.
        let chain: Vec<_> =
            std::iter::once(end_entity).chain(intermediates).map(|der| CertificateDer::from(&der[..])).collect();
        let until_unix_s =
            self.authorities.first_to_expire(&chain, usage).ok_or(CertificateError::Expired)?.until_unix_s;
        if now.as_secs().saturating_sub(until_unix_s) > GRACE_S {
            let not_after = UnixTime::since_unix_epoch(Duration::from_secs(until_unix_s));
            return Err(CertificateError::ExpiredContext { time: now, not_after }.into());
        }
        planted!(AnyIdentity if Certificate::read(end_entity).is_some() => return Ok(verified));
        // SEC-4: check the identity, because the CA also signs for users and possibly for other clusters.
        match Certificate::read(end_entity) {
            Some(it) if it.name_of(Kind::Node, &self.cluster).is_some() => Ok(verified),
            _ => Err(CertificateError::ApplicationVerificationFailure.into()),
        }
    }

    /// Verifies the peer of an outgoing connection.
    pub(crate) fn verify_server(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<(), Error> {
        let parsed = ParsedCertificate::try_from(end_entity)?;
        self.verify(end_entity, intermediates, now, KeyUsage::server_auth(), |at| {
            verify_server_cert_signed_by_trust_anchor(&parsed, &self.roots, intermediates, at, self.algorithms.all)
        })
    }
}

/// Implements the signature methods that the client and server verifier traits share, with the field `algorithms`.
macro_rules! handshake_signatures {
    () => {
        fn verify_tls12_signature(
            &self,
            message: &[u8],
            end_entity: &CertificateDer<'_>,
            signature: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            rustls::crypto::verify_tls12_signature(message, end_entity, signature, &self.algorithms)
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            end_entity: &CertificateDer<'_>,
            signature: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            rustls::crypto::verify_tls13_signature(message, end_entity, signature, &self.algorithms)
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            self.algorithms.supported_schemes()
        }
    };
}

impl ServerCertVerifier for NodeVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _address: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.verify_server(end_entity, intermediates, now).map(|()| ServerCertVerified::assertion())
    }

    handshake_signatures!();
}

impl ClientCertVerifier for NodeVerifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.verify(end_entity, intermediates, now, KeyUsage::client_auth(), |at| {
            self.clients.verify_client_cert(end_entity, intermediates, at)
        })
    }

    handshake_signatures!();
}

/// The verifier of a client's handshake. It accepts no certificate, one from a trusted CA, or any credential, whose
/// fingerprint is checked with each request.
#[derive(Debug)]
pub(crate) struct ClientVerifier {
    authorities: Option<Arc<dyn ClientCertVerifier>>,
    /// The issuers that are named to clients. A browser would offer all of its certificates if there were none.
    issuers: Vec<DistinguishedName>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl ClientVerifier {
    pub(crate) fn trusting(authorities: &[CertificateDer<'static>]) -> Result<Arc<dyn ClientCertVerifier>, PemError> {
        let authorities = (!authorities.is_empty()).then(|| client_verifier(authorities)).transpose()?;
        let issuers = authorities.iter().flat_map(|it| it.root_hint_subjects()).cloned();
        let issuers = issuers.chain(crate::der::distinguished_name(CREDENTIAL_ISSUER).map(Into::into)).collect();
        Ok(Arc::new(ClientVerifier { authorities, issuers, algorithms: provider().signature_verification_algorithms }))
    }
}

impl ClientCertVerifier for ClientVerifier {
    fn client_auth_mandatory(&self) -> bool {
        false
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &self.issuers
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        if Certificate::read(end_entity).is_some_and(|it| it.is_credential) {
            return Ok(ClientCertVerified::assertion());
        }
        let authorities = self.authorities.as_ref().ok_or(CertificateError::UnknownIssuer)?;
        authorities.verify_client_cert(end_entity, intermediates, now)
    }

    handshake_signatures!();
}

/// A verifier that accepts any server, because that has to prove its key after the handshake.
#[derive(Debug)]
pub(crate) struct UnverifiedServer {
    pub(crate) algorithms: WebPkiSupportedAlgorithms,
}

impl ServerCertVerifier for UnverifiedServer {
    fn verify_server_cert(
        &self,
        _end_entity: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        _address: &ServerName<'_>,
        _ocsp: &[u8],
        _now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        Ok(ServerCertVerified::assertion())
    }

    handshake_signatures!();
}

/// A verifier that accepts a server with one of the trusted certificates, or with a chain that leads to one.
#[derive(Debug)]
pub(crate) struct PinningVerifier {
    trusted: Vec<CertificateDer<'static>>,
    chains: Arc<WebPkiServerVerifier>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl PinningVerifier {
    pub(crate) fn new(
        trusted: Vec<CertificateDer<'static>>,
        algorithms: WebPkiSupportedAlgorithms,
    ) -> Result<PinningVerifier, PemError> {
        let chains = WebPkiServerVerifier::builder_with_provider(crate::roots(&trusted)?, provider());
        Ok(PinningVerifier { chains: chains.build().map_err(|_| PemError::NoAuthority)?, trusted, algorithms })
    }
}

impl ServerCertVerifier for PinningVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        address: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        if self.trusted.iter().any(|trusted| trusted[..] == end_entity[..]) {
            return Ok(ServerCertVerified::assertion());
        }
        self.chains.verify_server_cert(end_entity, intermediates, address, ocsp, now)
    }

    handshake_signatures!();
}

/// A verifier that records the server's certificate chain and then rejects it.
#[derive(Debug, Default)]
pub(crate) struct ChainRecorder(pub(crate) std::sync::OnceLock<Vec<CertificateDer<'static>>>);

impl ServerCertVerifier for ChainRecorder {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _address: &ServerName<'_>,
        _ocsp: &[u8],
        _now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.0.get_or_init(|| {
            [end_entity].into_iter().chain(intermediates).map(|der| der.clone().into_owned()).collect()
        });
        Err(CertificateError::UnknownIssuer.into())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Err(CertificateError::BadSignature.into())
    }

    fn verify_tls13_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Err(CertificateError::BadSignature.into())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        provider().signature_verification_algorithms.supported_schemes()
    }
}
