//! Minimal DER support for the tasks that the libraries do not cover: deriving the alternative encodings of a
//! signature, adding the public key to a private key, finding a subject's common name, and finding the public key of a
//! version 1 certificate.

use rustls::pki_types::{PrivateKeyDer, PrivateSec1KeyDer};

const INTEGER: u8 = 0x02;
const BIT_STRING: u8 = 0x03;
const SEQUENCE: u8 = 0x30;
/// The tag of the public key in an EC private key (RFC 5915).
const PUBLIC_KEY: u8 = 0xa1;
/// The encoded object identifier of a common name, 2.5.4.3.
const COMMON_NAME: &[u8] = &[0x06, 3, 0x55, 4, 3];
/// The tags of the string types that agree with UTF-8 on ASCII: UTF8, printable, Teletex and IA5.
const STRINGS: [u8; 4] = [0x0c, 0x13, 0x14, 0x16];

/// The group orders of P-256 and P-384 (FIPS 186-4), in 128-bit words. The CA may sign with either curve.
const ORDERS: [&[u128]; 2] = [
    &[0xffff_ffff_0000_0000_ffff_ffff_ffff_ffff, 0xbce6_faad_a717_9e84_f3b9_cac2_fc63_2551],
    &[u128::MAX, 0xffff_ffff_ffff_ffff_c763_4d81_f437_2ddf, 0x581a_0db2_48b0_a77a_ecec_196a_ccc5_2973],
];

/// A DER-encoded value.
#[derive(Clone, Copy)]
struct Element<'a> {
    /// The full encoding, including the tag and length.
    encoded: &'a [u8],
    content: &'a [u8],
}

/// Splits off the first element. Returns `None` if `bytes` does not start with one.
fn split_element(bytes: &[u8]) -> Option<(Element<'_>, &[u8])> {
    let (length, header) = match *bytes.get(1)? {
        short @ ..=0x7f => (usize::from(short), 2),
        0x81 => (usize::from(*bytes.get(2)?), 3),
        0x82 => (usize::from(u16::from_be_bytes([*bytes.get(2)?, *bytes.get(3)?])), 4),
        _ => return None,
    };
    let (encoded, rest) = bytes.split_at_checked(header + length)?;
    Some((Element { encoded, content: &encoded[header..] }, rest))
}

/// Returns the elements at the start of `bytes`.
fn elements(mut bytes: &[u8]) -> impl Iterator<Item = Element<'_>> {
    std::iter::from_fn(move || {
        let (element, rest) = split_element(bytes)?;
        bytes = rest;
        Some(element)
    })
}

/// Returns the first `N` elements of a sequence.
fn fields<const N: usize>(sequence: &[u8]) -> Option<[Element<'_>; N]> {
    let content = split_element(sequence).filter(|(element, _)| element.encoded[0] == SEQUENCE)?.0.content;
    elements(content).take(N).collect::<Vec<_>>().try_into().ok()
}

/// Returns the common name in the content of a subject. Returns `None` if there are several, because other programs
/// disagree on which one counts.
pub(crate) fn common_name(subject: &[u8]) -> Option<&str> {
    let attributes = elements(subject).flat_map(|set| elements(set.content)).filter_map(|it| fields(it.encoded));
    let mut names = attributes.filter_map(|[kind, value]| (kind.encoded == COMMON_NAME).then_some(value));
    let name = names.next().filter(|name| names.next().is_none() && STRINGS.contains(&name.encoded[0]))?;
    str::from_utf8(name.content).ok()
}

/// Encodes a distinguished name that consists of a common name.
pub(crate) fn distinguished_name(common_name: &str) -> Option<Vec<u8>> {
    const SET: u8 = 0x31;
    let attribute = encode(SEQUENCE, &[COMMON_NAME, &encode(STRINGS[0], &[common_name.as_bytes()])?])?;
    encode(SEQUENCE, &[&encode(SET, &[&attribute])?])
}

/// Returns the `SubjectPublicKeyInfo` of a certificate if it is of X.509 version 1, which has no version field.
pub(crate) fn version_1_public_key(certificate: &[u8]) -> Option<&[u8]> {
    let [signed] = fields(certificate)?;
    let [serial, _algorithm, _issuer, _validity, _subject, public_key_info] = fields(signed.encoded)?;
    (serial.encoded[0] == INTEGER).then_some(public_key_info.encoded)
}

fn encode(tag: u8, parts: &[&[u8]]) -> Option<Vec<u8>> {
    let content = parts.concat();
    let header: &[u8] = match u16::try_from(content.len()).ok()?.to_be_bytes() {
        [0, short @ ..=0x7f] => &[tag, short],
        [0, low] => &[tag, 0x81, low],
        [high, low] => &[tag, 0x82, high, low],
    };
    Some([header, &content].concat())
}

/// Returns `order - number` as the content of a DER integer, or `None` if the result is not positive.
fn negate(number: &[u8], order: &[u128]) -> Option<Vec<u8>> {
    // The leading zero keeps the result positive.
    let mut result: Vec<u8> = [0].into_iter().chain(order.iter().flat_map(|word| word.to_be_bytes())).collect();
    let mut digits = number.iter().rev();
    let mut borrows = false;
    for byte in result.iter_mut().rev() {
        (*byte, borrows) = byte.borrowing_sub(digits.next().copied().unwrap_or(0), borrows);
    }
    let start = result.iter().position(|byte| *byte != 0).filter(|_| !borrows && digits.next().is_none())?;
    Some(result.split_off(start.checked_sub(usize::from(result[start] >= 0x80))?))
}

/// Returns the alternative encodings of a certificate that may also pass verification.
///
/// ECDSA signatures are malleable: anyone can turn (r, s) into the equally valid (r, n - s). There are no other
/// variants, because the verifier accepts only strict DER and only one form of RSA and Ed25519 signatures.
pub(crate) fn other_encodings(certificate: &[u8]) -> Vec<Vec<u8>> {
    let with_order = |order: &[u128]| {
        let [signed, algorithm, signature] = fields(certificate)?;
        let [r, s] = fields(signature.content.get(1..)?)?;
        let pair = encode(SEQUENCE, &[r.encoded, &encode(INTEGER, &[&negate(s.content, order)?])?])?;
        encode(SEQUENCE, &[signed.encoded, algorithm.encoded, &encode(BIT_STRING, &[&[0], &pair])?])
    };
    ORDERS.into_iter().filter_map(with_order).collect()
}

/// Adds a certificate's public key, given as its `SubjectPublicKeyInfo`, to an EC private key. The public key is
/// optional in a key file, but ring requires it and checks that the two match.
pub(crate) fn with_public_key(key: &PrivateKeyDer<'_>, public_key_info: &[u8]) -> Option<PrivateKeyDer<'static>> {
    let inner = match key {
        PrivateKeyDer::Pkcs8(key) => fields::<3>(key.secret_pkcs8_der())?[2].content,
        other => other.secret_der(),
    };
    let ([version, secret], [_, public]) = (fields(inner)?, fields(public_key_info)?);
    let encoded = encode(SEQUENCE, &[version.encoded, secret.encoded, &encode(PUBLIC_KEY, &[public.encoded])?])?;
    Some(PrivateSec1KeyDer::from(encoded).into())
}
