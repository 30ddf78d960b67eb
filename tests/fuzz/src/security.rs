//! Fuzzes certificate and credential files, key proofs, the `authorization` header, the policy and policy changes.

use mareedb_api::v1;
use mareedb_client::Credentials;
use mareedb_gatewayd::auth::{Credential, Policy, Secrets, apply};
use mareedb_gatewayd::tls::key_proof::{Challenge, PROOF_BYTES};
use mareedb_tls::{Certificate, Identity, NodeCertificate, PemFile};
use prost::Message;
use std::path::Path;

/// Applies each line of `text` as a policy change, skipping those that are rejected.
fn changes(text: &[u8]) {
    let mut policy = v1::Policy { mode: "off".into(), ..v1::Policy::default() };
    for change in text.split(|byte| *byte == b'\n').filter_map(|line| serde_json::from_slice(line).ok()) {
        if let Ok((next, _)) = apply(&policy, &change, &Secrets::default()) {
            policy = next;
            // ACCESS-3
            assert!(!Policy::decode(policy.encode_to_vec().into()).has_anonymous_admin());
        }
    }
}

/// Runs the target. The first byte selects the decoder.
pub fn run(bytes: &[u8]) {
    let Some((selector, bytes)) = bytes.split_first() else {
        return;
    };
    let text = String::from_utf8_lossy(bytes);
    match selector % 8 {
        0 => drop(PemFile::parse(bytes).and_then(|own| NodeCertificate::new(&own, "mareedb", "node1", 1_800_000_000))),
        1 => drop(Certificate::read(&bytes.into())),
        2 => assert!(Identity::parse(&text).is_none_or(|it| it.to_string() == text)),
        3 => drop(Credential::parse(bytes)),
        4 => drop(Credentials::parse(&text, Path::new("/"))),
        5 => drop(Policy::decode(bytes.to_vec().into())),
        6 => changes(bytes),
        _ => drop(Challenge([0; 32]).verify(bytes)),
    }
}

pub fn seeds() -> Vec<Vec<u8>> {
    let user = v1::User { name: "anna".into(), tokens: vec![v1::Token::default()], ..v1::User::default() };
    let policy = v1::Policy { mode: "closed".into(), users: vec![user], ..v1::Policy::default() };
    let changes = [
        r#"{"add_role":{"name":"a","grant":{"powers":["admin"],"read":["a"]}}}"#,
        r#"{"add_user":{"name":"b","grant":{"roles":["a"]}}}"#,
        r#"{"change_role":{"name":"a","revoke":{"powers":["admin"]}}}"#,
        r#"{"close":{"roles":["a"],"powers":["monitor"]}}"#,
        r#"{"close_with_defaults":true}"#,
        r#"{"change_user":{"name":"local","grant":{"roles":["a"]}}}"#,
        r#"{"import":{"mode":"closed","anonymous":{"write":[""]}}}"#,
    ];
    vec![
        b"\0-----BEGIN CERTIFICATE-----\nMAA=\n-----END CERTIFICATE-----\n".to_vec(),
        b"\x02mareedb:node:mareedb:node1".to_vec(),
        b"\x03Basic YW5uYTpzZWNyZXQ=".to_vec(),
        b"\x03Bearer maree_0123456789ab_00".to_vec(),
        b"\x04ca = 'ca.pem'\ntoken = \"maree_\"".to_vec(),
        [vec![5], policy.encode_to_vec()].concat(),
        vec![7; 1 + PROOF_BYTES],
        format!("\x06{}", changes.join("\n")).into(),
    ]
}
