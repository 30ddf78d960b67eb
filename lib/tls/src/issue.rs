//! Creates CAs and certificates. All keys use P-256, which browsers support.

use crate::CREDENTIAL_ISSUER;
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, SanType,
};
use rustls::pki_types::CertificateDer;
use std::ops::Range;
use std::time::{Duration, SystemTime};

pub use rcgen::Error;

/// The organization in every subject.
pub const ORGANIZATION: &str = "Maree-DB";
/// How far certificates are backdated to allow for clock skew.
const CLOCK_SKEW_ALLOWANCE: Duration = Duration::from_hours(1);

/// A certificate and its private key, both as PEM.
#[derive(Clone, PartialEq, Eq)]
pub struct Issued {
    /// The certificate.
    pub certificate: String,
    /// The private key.
    pub key: String,
}

impl Issued {
    /// Prepares a CA for signing.
    ///
    /// # Errors
    /// Returns an error if the certificate or the key is malformed.
    pub fn issuer(&self) -> Result<Issuer<'static, KeyPair>, Error> {
        Issuer::from_ca_cert_pem(&self.certificate, KeyPair::from_pem(&self.key)?)
    }
}

/// What a certificate says.
pub struct Subject<'a> {
    /// The common name.
    pub name: &'a str,
    /// The cluster's name.
    pub cluster: &'a str,
    /// The period of validity.
    pub valid: Range<SystemTime>,
}

/// With the library's default, P-384, the handshakes of a restarted gatewayd delay writes by 100 ms.
fn new_key() -> Result<KeyPair, Error> {
    KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)
}

impl Subject<'_> {
    fn params(&self, addresses: Vec<String>) -> Result<CertificateParams, Error> {
        let mut params = CertificateParams::new(addresses)?;
        params.distinguished_name = DistinguishedName::new();
        params.distinguished_name.push(DnType::OrganizationName, ORGANIZATION);
        params.distinguished_name.push(DnType::OrganizationalUnitName, self.cluster);
        params.distinguished_name.push(DnType::CommonName, self.name);
        (params.not_before, params.not_after) =
            ((self.valid.start - CLOCK_SKEW_ALLOWANCE).into(), self.valid.end.into());
        Ok(params)
    }

    /// Creates a CA.
    ///
    /// # Errors
    /// Returns an error if no key can be generated.
    pub fn authority(&self) -> Result<Issued, Error> {
        let (mut params, key) = (self.params(Vec::new())?, new_key()?);
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        Ok(Issued { certificate: params.self_signed(&key)?.pem(), key: key.serialize_pem() })
    }

    /// Issues a certificate. It is valid for a server at `addresses`, if there are any, and for a client with the
    /// identity `uri`, if that is given. Without an issuer, it is self-signed.
    ///
    /// # Errors
    /// Returns an error if an address or the URI is not ASCII, or if no key can be generated.
    pub fn issue(
        &self,
        addresses: Vec<String>,
        uri: Option<String>,
        issuer: Option<&Issuer<'_, KeyPair>>,
    ) -> Result<Issued, Error> {
        let is_server = !addresses.is_empty();
        let (mut params, key) = (self.params(addresses)?, new_key()?);
        (params.is_ca, params.use_authority_key_identifier_extension) = (IsCa::ExplicitNoCa, true);
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages.extend((uri.is_some() || !is_server).then_some(ExtendedKeyUsagePurpose::ClientAuth));
        params.extended_key_usages.extend(is_server.then_some(ExtendedKeyUsagePurpose::ServerAuth));
        params.subject_alt_names.extend(uri.map(TryInto::try_into).transpose()?.map(SanType::URI));
        let certificate = issuer.map_or_else(|| params.self_signed(&key), |issuer| params.signed_by(&key, issuer))?;
        Ok(Issued { certificate: certificate.pem(), key: key.serialize_pem() })
    }

    /// Creates a client certificate that no CA vouches for. A cluster knows it by its fingerprint.
    ///
    /// # Errors
    /// Returns an error if no key can be generated.
    pub fn credential(&self) -> Result<Issued, Error> {
        let mut issuer = CertificateParams::default();
        issuer.distinguished_name = DistinguishedName::new();
        issuer.distinguished_name.push(DnType::CommonName, CREDENTIAL_ISSUER);
        self.issue(Vec::new(), None, Some(&Issuer::new(issuer, new_key()?)))
    }
}

/// Encodes certificates as PEM.
pub fn pem<'a>(all: impl IntoIterator<Item = &'a CertificateDer<'static>>) -> String {
    let config = pem::EncodeConfig::new().set_line_ending(pem::LineEnding::LF);
    all.into_iter().map(|der| pem::encode_config(&pem::Pem::new("CERTIFICATE", der.to_vec()), config)).collect()
}
