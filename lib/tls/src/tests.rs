//! Tests of PEM file parsing and of in-memory handshakes.

use super::*;
use rcgen::ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};
use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DnType, ExtendedKeyUsagePurpose, IsCa, KeyPair, SanType,
};
use rustls::pki_types::UnixTime;
use rustls::{ClientConnection, Connection, ServerConnection};
use std::time::Duration;

const DAY_S: u64 = 86_400;
const NODE1: &str = "mareedb:node:prod:node1";

type Authority = CertifiedIssuer<'static, KeyPair>;

fn now() -> u64 {
    UnixTime::now().as_secs()
}

fn authority_params(name: &str) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, name);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params
}

fn authority(name: &str) -> Authority {
    CertifiedIssuer::self_signed(authority_params(name), KeyPair::generate().unwrap()).unwrap()
}

/// Returns a private key, its certificate and the CA certificate, each in PEM format.
fn parts(issuer: &Authority, uris: &[&str], uses: &[ExtendedKeyUsagePurpose], until: u64) -> [String; 3] {
    let (key, mut params) =
        (KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap(), CertificateParams::default());
    params.subject_alt_names = uris.iter().map(|uri| SanType::URI((*uri).try_into().unwrap())).collect();
    params.extended_key_usages = uses.to_vec();
    params.not_after = rcgen::date_time_ymd(1970, 1, 1) + Duration::from_secs(until);
    [key.serialize_pem(), params.signed_by(&key, issuer).unwrap().pem(), issuer.pem()]
}

fn file(issuer: &Authority, uri: &str, until: u64) -> String {
    parts(issuer, &[uri], &[ServerAuth, ClientAuth], until).concat()
}

fn node_at(text: &str, now: u64) -> Result<NodeCertificate, PemError> {
    NodeCertificate::new(&PemFile::parse(text.as_bytes())?, "prod", "node1", now)
}

fn error_message(text: &str) -> String {
    node_at(text, now()).err().expect("the file should be rejected").to_string()
}

/// Runs a peer handshake with `server`, presenting the PEM file `text` without validating it first.
fn handshake(server: &NodeCertificate, text: &str) -> Result<(), Error> {
    let mut dial = (*server.peers.dial).clone();
    dial.client_auth_cert_resolver = PemFile::parse(text.as_bytes()).unwrap().resolver().unwrap();
    let mut ends: [Connection; 2] = [
        ClientConnection::new(dial.into(), "any".try_into().unwrap())?.into(),
        ServerConnection::new(server.peers.accept.clone())?.into(),
    ];
    while ends.iter().any(|end| end.is_handshaking()) {
        let mut bytes = Vec::new();
        while ends[0].wants_write() {
            ends[0].write_tls(&mut bytes).unwrap();
        }
        let mut rest = &bytes[..];
        while !rest.is_empty() {
            ends[1].read_tls(&mut rest).unwrap();
            ends[1].process_new_packets()?;
        }
        ends.swap(0, 1);
    }
    Ok(())
}

#[test]
fn pem_order_and_whitespace_are_tolerated() {
    let until = now() + DAY_S;
    let [key, own, ca] = parts(&authority("ca"), &[NODE1], &[ServerAuth, ClientAuth], until);
    let whole = format!("{key}{own}{ca}");
    for text in [
        format!("{ca}{own}{key}"),
        format!("\u{feff}{}", whole.replace('\n', "\r\n")),
        format!("{}{}{}", key.trim(), own.trim(), ca.trim()),
        format!("Bag Attributes\n    {}", whole.replace('\n', " \n    ")),
    ] {
        assert_eq!(node_at(&text, now()).unwrap().expires_unix_s(), until);
    }
}

#[test]
fn sec_5_unusable_file_is_rejected_with_the_cause() {
    assert!(matches!(crate::client(&[], None), Err(PemError::NoAuthority)));
    let (ca, until) = (authority("ca"), now() + DAY_S);
    let [key, own, root] = parts(&ca, &[NODE1], &[ServerAuth, ClientAuth], until);
    let other_key = KeyPair::generate().unwrap().serialize_pem();
    for (text, cause) in [
        (format!("{key}{own}"), "has no CA"),
        (format!("{own}{root}"), "no private key"),
        (format!("{other_key}{own}{root}"), "no certificate that matches its private key"),
        (format!("{key}{own}{}", authority("other").pem()), "not issued by any CA in the file"),
        (format!("{key}{own}{}", &root[..200]), "truncated"),
        (String::new(), "not a PEM"),
        (parts(&ca, &[NODE1], &[ServerAuth], until).concat(), "both serverAuth and clientAuth"),
        (parts(&ca, &[NODE1, "mareedb:user:prod:anna"], &[], until).concat(), "no identity or multiple identities"),
        (file(&ca, "mareedb:node:prod:node2", until), "names mareedb:node:prod:node2"),
    ] {
        assert!(error_message(&text).contains(cause), "{cause}: {}", error_message(&text));
    }
}

#[test]
fn sec_4_only_nodes_of_the_cluster_are_accepted_as_peers() {
    let (ca, until) = (authority("ca"), now() + DAY_S);
    let server = node_at(&file(&ca, NODE1, until), now()).unwrap();
    handshake(&server, &file(&ca, "mareedb:node:prod:node2", until)).unwrap();
    for (issuer, uri) in [
        (&ca, "mareedb:user:prod:node2"),
        (&ca, "mareedb:node:staging:node2"),
        (&ca, "spiffe://prod/node2"),
        (&authority("ca"), "mareedb:node:prod:node2"),
    ] {
        assert!(handshake(&server, &file(issuer, uri, until)).is_err(), "{uri}");
    }
}

#[test]
fn sec_8_peers_accept_a_certificate_for_30_days_after_expiry() {
    let ca = authority("ca");
    let [late, too_late] = [29, 31].map(|days| file(&ca, NODE1, now() - days * DAY_S));
    let server = node_at(&late, now()).unwrap();
    handshake(&server, &late).unwrap();
    assert!(handshake(&server, &too_late).is_err());
    assert!(error_message(&too_late).contains("expired"));
}

#[test]
fn intermediate_ca_is_sent_in_the_chain() {
    let (root, until) = (authority("root"), now() + DAY_S);
    let intermediate =
        CertifiedIssuer::signed_by(authority_params("between"), KeyPair::generate().unwrap(), &root).unwrap();
    let server = node_at(&file(&root, NODE1, until), now()).unwrap();
    handshake(&server, &(file(&intermediate, NODE1, until) + &root.pem())).unwrap();
}

/// Creates a CA that expires at `until`. It is a root CA if there is no `issuer`.
fn authority_until(name: &str, issuer: Option<&Authority>, until: u64) -> Authority {
    let (mut params, key) = (authority_params(name), KeyPair::generate().unwrap());
    params.not_after = rcgen::date_time_ymd(1970, 1, 1) + Duration::from_secs(until);
    match issuer {
        Some(issuer) => CertifiedIssuer::signed_by(params, key, issuer).unwrap(),
        None => CertifiedIssuer::self_signed(params, key).unwrap(),
    }
}

fn certificates(text: &str) -> Vec<CertificateDer<'static>> {
    PemFile::parse(text.as_bytes()).unwrap().certificates().cloned().collect()
}

#[test]
fn sec_17_certificate_expiry_is_capped_by_its_ca_chain() {
    let [soon, year, later] = [3, 365, 3_000].map(|days| now() + days * DAY_S);
    for (root_until, intermediate_until) in [(later, soon), (soon, later)] {
        let root = authority_until("root", None, root_until);
        let intermediate = authority_until("between", Some(&root), intermediate_until);
        let unrelated = authority_until("unrelated", None, now() + DAY_S);
        let text = [file(&intermediate, NODE1, year), root.pem(), unrelated.pem()].concat();
        let node = node_at(&text, now()).unwrap();
        let expiries: Vec<_> = node.expiring.iter().map(|(kind, it)| (*kind, it.until_unix_s)).collect();
        assert_eq!(
            (node.expires_unix_s(), expiries),
            (soon, vec![(Expiring::Node, year), (Expiring::Authority, soon)])
        );
        assert!(node_at(&text, soon + GRACE_S).is_ok() && node_at(&text, soon + GRACE_S + 1).is_err());
        for (issuer, until) in [(&intermediate, soon), (&unrelated, now() + DAY_S)] {
            let user = certificates(&file(issuer, "mareedb:user:prod:anna", year));
            assert!(node.client_certificate(&user[..1]).unwrap().expires_unix_s.abs_diff(until) < 60);
        }
    }
}

#[test]
fn sec_17_a_ca_that_has_expired_issues_nothing_valid() {
    let expired_at = now() - DAY_S;
    let root = authority_until("root", None, expired_at);
    let (key, mut params) = (KeyPair::generate().unwrap(), CertificateParams::default());
    params.subject_alt_names = vec![SanType::URI(NODE1.try_into().unwrap())];
    params.not_before = rcgen::date_time_ymd(1970, 1, 1) + Duration::from_secs(expired_at + 60);
    let text = [key.serialize_pem(), params.signed_by(&key, &root).unwrap().pem(), root.pem()].concat();
    assert_eq!(node_at(&text, now()).unwrap().expires_unix_s(), expired_at);
    assert!(node_at(&text, expired_at + GRACE_S + 1).is_err());
}

#[test]
fn sec_7_both_encodings_of_a_signature_are_one_certificate() {
    for algorithm in [&rcgen::PKCS_ECDSA_P256_SHA256, &rcgen::PKCS_ECDSA_P384_SHA384].repeat(16) {
        let ca =
            CertifiedIssuer::self_signed(authority_params("ca"), KeyPair::generate_for(algorithm).unwrap()).unwrap();
        let text = file(&ca, NODE1, now() + DAY_S);
        let (node, own) = (node_at(&text, now()).unwrap(), certificates(&text).remove(0));
        let verifier = verify::NodeVerifier::new(&node.authorities, "prod").unwrap();
        let mut others = der::other_encodings(&own).into_iter().map(CertificateDer::from);
        let other = others
            .find(|other| verifier.verify_server(other, &[], UnixTime::now()).is_ok())
            .expect("one alternative encoding should verify");
        let other = Certificate::read(&other).unwrap();
        assert_ne!(other.fingerprint, node.certificate.fingerprint);
        assert!(other.fingerprints().any(|it| *it == node.certificate.fingerprint));
    }
}

#[test]
fn ec_key_without_public_part_is_accepted() {
    let [key, certificate, ca] = parts(&authority("ca"), &[NODE1], &[ServerAuth, ClientAuth], now() + DAY_S);
    let pkcs8 = KeyPair::from_pem(&key).unwrap().serialize_der();
    // Keep only the version and the private key fields of RFC 5915.
    let start = pkcs8.windows(5).position(|bytes| bytes == [2, 1, 1, 4, 32]).unwrap();
    let bare = [&[0x30, 37], &pkcs8[start..start + 37]].concat();
    let base64 = |bits: &[u8]| {
        let digits = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/";
        let group = usize::from(bits[0]) << 16 | usize::from(bits[1]) << 8 | usize::from(bits[2]);
        [18, 12, 6, 0].map(|shift| char::from(digits[group >> shift & 63]))
    };
    let bare: String = bare.chunks(3).flat_map(base64).collect();
    let key = format!("-----BEGIN EC PRIVATE KEY-----\n{bare}\n-----END EC PRIVATE KEY-----\n");
    assert!(node_at(&[&key[..], &ca, &certificate].concat(), now()).is_ok());
    assert!(error_message(&[key, ca].concat()).contains("public part"));
}

#[test]
fn a_server_without_tls_is_detected() {
    let (mut client, mut server) = std::os::unix::net::UnixStream::pair().unwrap();
    server.write_all(b"HTTP/1.1 400 Bad Request\r\n\r\n").unwrap();
    let error = server_certificates(&mut client, "node1").unwrap_err();
    assert!(tls_error(&error).is_some_and(is_plaintext), "{error}");
}

#[test]
fn handshake_errors_have_a_cause() {
    for (error, cause) in [
        (Error::InvalidMessage(rustls::InvalidMessage::InvalidContentType), Cause::PlaintextPeer),
        (Error::AlertReceived(AlertDescription::CertificateExpired), Cause::OwnCertificateRejected),
        (CertificateError::NotValidForName.into(), Cause::WrongName),
        (CertificateError::Expired.into(), Cause::Other),
    ] {
        assert_eq!(diagnose(&error).0, cause, "{error}");
    }
}

fn files(all: &[(&str, &str)]) -> Files {
    all.iter().map(|(setting, text)| ((*setting).to_owned(), text.as_bytes().to_vec())).collect()
}

/// Returns a client certificate with the given common names and URIs.
fn client_certificate(issuer: &Authority, names: &[&str], uris: &[&str]) -> CertificateDer<'static> {
    let mut params = CertificateParams::default();
    params.distinguished_name = rcgen::DistinguishedName::new();
    params.distinguished_name.push(DnType::OrganizationName, "system:masters");
    // A type can be pushed only once, so a second name uses the number of the same type.
    for (kind, name) in [DnType::CommonName, DnType::CustomDnType(vec![2, 5, 4, 3])].into_iter().zip(names) {
        params.distinguished_name.push(kind, *name);
    }
    params.subject_alt_names = uris.iter().map(|uri| SanType::URI((*uri).try_into().unwrap())).collect();
    params.signed_by(&KeyPair::generate().unwrap(), issuer).unwrap().der().clone()
}

/// SEC-18
#[test]
fn sec_18_the_ca_of_etcd_clients_names_users_by_common_name_and_admits_no_node() {
    let (ours, theirs, until) = (authority("ours"), authority("etcd-ca"), now() + DAY_S);
    let files = files(&[("tls.file", &file(&ours, NODE1, until)), ("etcd.client_ca_file", &theirs.pem())]);
    let node = NodeTls::from_files(&files, None, "prod", "node1", now()).unwrap();
    assert_eq!(handshake(node.own.as_ref().unwrap(), &file(&ours, "mareedb:node:prod:node2", until)), Ok(()));
    let forged = handshake(node.own.as_ref().unwrap(), &file(&theirs, "mareedb:node:prod:node2", until));
    assert_eq!(forged, Err(CertificateError::UnknownIssuer.into()), "SEC-18");

    let names = |issuer: &Authority, names: &[&str], uris: &[&str]| {
        let read = node.etcd_client_certificate(&[client_certificate(issuer, names, uris)], now()).unwrap();
        (read.user_by_common_name().map(str::to_owned), read.identity.map(|identity| identity.name))
    };
    assert_eq!(names(&theirs, &["system:kube"], &[]), (Some("system:kube".into()), None));
    assert_eq!(names(&theirs, &["kube"], &["mareedb:user:prod:anna"]), (Some("kube".into()), None));
    assert_eq!(names(&theirs, &[], &[NODE1]), (None, None));
    assert_eq!(names(&theirs, &["kube", "anna"], &[]), (None, None));
    assert_eq!(names(&ours, &["kube"], &["mareedb:user:prod:anna"]), (None, Some("anna".into())));
    assert_eq!(names(&ours, &["kube"], &[]), (None, None));
}

#[test]
fn an_error_in_separate_files_names_the_setting() {
    let [key, own, ca] = parts(&authority("ca"), &[NODE1], &[ServerAuth, ClientAuth], now() + DAY_S);
    let (other_key, other_ca) = (KeyPair::generate().unwrap().serialize_pem(), authority("other").pem());
    // The CA in `tls.file` must not count as trusted.
    let chain = format!("{own}{ca}");
    let load = |change: &[(&str, &str)]| {
        let mut all = files(&[("tls.file", &chain), ("tls.key_file", &key), ("tls.ca_file", &ca)]);
        all.extend(files(change));
        NodeTls::from_files(&all, None, "prod", "node1", now()).map(drop)
    };
    assert_eq!(load(&[]), Ok(()));
    for (changed, text, blamed, cause) in [
        ("tls.key_file", &other_key, "tls.file", "matches the key in tls.key_file"),
        ("tls.key_file", &own, "tls.key_file", "has no private key"),
        ("tls.ca_file", &other_ca, "tls.file", "not issued by any CA"),
        ("tls.ca_file", &String::new(), "tls.ca_file", "not a PEM"),
        ("etcd.cert_file", &own, "etcd.cert_file", "set etcd.key_file"),
        ("etcd.client_ca_file", &format!("{key}{own}"), "etcd.client_ca_file", "has no CA"),
    ] {
        let error = load(&[(changed, text)]).unwrap_err();
        assert!(error.setting == blamed && error.reason.to_string().contains(cause), "{cause}: {error:?}");
    }
}
