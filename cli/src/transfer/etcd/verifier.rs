//! Verifies the certificate of an etcd, which is often self-signed.
//!
//! Such a certificate is trusted if `--etcd-ca` contains exactly that certificate. The file then identifies the
//! server's key, so the names and dates in the certificate do not matter. `etcd --auto-tls` never renews its
//! certificate, and gives it a P-521 key, which the TLS library cannot verify by itself.

use mareedb_tls::rustls::pki_types::{
    AlgorithmIdentifier, CertificateDer, InvalidSignature, SignatureVerificationAlgorithm, alg_id,
};
use mareedb_tls::rustls::{ClientConfig, SignatureScheme};
use p521::ecdsa::signature::Verifier as _;
use p521::ecdsa::{Signature, VerifyingKey};

const P521_SCHEME: (SignatureScheme, &[&dyn SignatureVerificationAlgorithm]) =
    (SignatureScheme::ECDSA_NISTP521_SHA512, &[&P521]);

#[derive(Debug)]
struct P521;

impl SignatureVerificationAlgorithm for P521 {
    fn verify_signature(&self, public_key: &[u8], message: &[u8], signature: &[u8]) -> Result<(), InvalidSignature> {
        let key = VerifyingKey::from_sec1_bytes(public_key).map_err(|_| InvalidSignature)?;
        let signature = Signature::from_der(signature).map_err(|_| InvalidSignature)?;
        key.verify(message, &signature).map_err(|_| InvalidSignature)
    }

    fn public_key_alg_id(&self) -> AlgorithmIdentifier {
        alg_id::ECDSA_P521
    }

    fn signature_alg_id(&self) -> AlgorithmIdentifier {
        alg_id::ECDSA_SHA512
    }
}

/// Makes a configuration that trusts these certificates as CAs also trust a server that presents one of them.
pub(super) fn install(config: &mut ClientConfig, trusted: Vec<CertificateDer<'static>>) {
    let mut algorithms = config.crypto_provider().signature_verification_algorithms;
    // The library needs a static table, and a command connects to only one etcd.
    algorithms.mapping = Vec::from_iter(algorithms.mapping.iter().copied().chain([P521_SCHEME])).leak();
    mareedb_tls::pin_certificates(config, trusted, algorithms)
        .expect("the configuration was built from these certificates");
}
