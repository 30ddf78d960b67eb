//! Computes the effective expiry of a certificate, taking its issuing CAs into account.
//!
//! The TLS library trusts a configured CA indefinitely, because a trust anchor has no validity period.

use crate::{Certificate, provider};
use rustls::pki_types::{CertificateDer, UnixTime};
use std::time::Duration;
use webpki::{EndEntityCert, KeyUsage, anchor_from_trusted_cert};

/// The validity period of a certificate, in Unix seconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Validity {
    /// Start of the period, inclusive.
    pub from_unix_s: u64,
    /// End of the period, inclusive.
    pub until_unix_s: u64,
}

#[derive(Debug)]
struct Authority {
    der: CertificateDer<'static>,
    /// The validity period, or `None` if it cannot be parsed, as for an X.509 version 1 CA.
    validity: Option<Validity>,
    /// Whether this CA was not issued by another CA in the file.
    is_top: bool,
}

/// The CA certificates in a PEM file.
#[derive(Debug)]
pub(crate) struct Authorities(Vec<Authority>);

fn validity(der: &CertificateDer<'_>) -> Option<Validity> {
    Certificate::read(der).map(|certificate| certificate.validity())
}

impl Authorities {
    pub(crate) fn new(all: &[CertificateDer<'static>]) -> Authorities {
        let parsed: Vec<_> = all.iter().filter_map(|der| EndEntityCert::try_from(der).ok()).collect();
        let has_issuer_here = |certificate: EndEntityCert<'_>| {
            certificate.issuer() != certificate.subject()
                && parsed.iter().any(|other| other.subject() == certificate.issuer())
        };
        let authority = |der: &CertificateDer<'static>| Authority {
            der: der.clone(),
            validity: validity(der),
            is_top: !EndEntityCert::try_from(der).is_ok_and(has_issuer_here),
        };
        Authorities(all.iter().map(authority).collect())
    }

    /// Returns the validity of the first certificate to expire in `chain`, which starts with the end-entity
    /// certificate. If there are several paths to a CA, uses the longest-lived one. Returns `None` if no path is valid
    /// at any time.
    pub(crate) fn first_to_expire(&self, chain: &[CertificateDer<'_>], usage: KeyUsage) -> Option<Validity> {
        let (own, presented) = chain.split_first()?;
        let leaf_validity = validity(own)?;
        let all = self.0.iter().filter_map(|it| it.validity).chain(presented.iter().filter_map(validity));
        let mut expiries: Vec<Validity> = all.filter(|it| it.until_unix_s < leaf_validity.until_unix_s).collect();
        if expiries.is_empty() {
            return Some(leaf_validity);
        }
        expiries.push(leaf_validity);
        expiries.sort_by_key(|it| std::cmp::Reverse(it.until_unix_s));
        let (own, algorithms) = (EndEntityCert::try_from(own).ok()?, provider().signature_verification_algorithms.all);
        let lower = self.0.iter().filter(|it| !it.is_top).map(|it| &it.der);
        let intermediates: Vec<CertificateDer<'_>> =
            presented.iter().map(|der| &der[..]).chain(lower.map(|der| &der[..])).map(CertificateDer::from).collect();
        let last_valid = |only_top: bool| {
            expiries.iter().copied().find(|expiry| {
                let is_valid = |it: &&Authority| it.validity.is_none_or(|own| own.until_unix_s >= expiry.until_unix_s);
                let anchors = self.0.iter().filter(|it| it.is_top || !only_top).filter(is_valid);
                let anchors: Vec<_> = anchors.filter_map(|it| anchor_from_trusted_cert(&it.der).ok()).collect();
                // A CA may have issued the certificate after the CA itself expired.
                let at =
                    UnixTime::since_unix_epoch(Duration::from_secs(expiry.until_unix_s.max(leaf_validity.from_unix_s)));
                own.verify_for_usage(algorithms, &anchors, &intermediates, at, usage, None, None).is_ok()
            })
        };
        // Fall back to all CAs as anchors: a CA in the file may have the name of an intermediate's issuer but a
        // different key.
        last_valid(true).or_else(|| last_valid(false))
    }
}
