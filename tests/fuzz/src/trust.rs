//! Fuzzes notes, verifier keys, leaves, and checkpoint and receipt files. Each must round-trip or be rejected with a
//! message. No proof may make a verifier panic.

use mareedb_trust::evidence::Evidence;
use mareedb_trust::leaf::Leaf;
use mareedb_trust::note::{Note, VerifierKey};
use std::fmt::Display;
use std::str::FromStr;

const RECEIPT: &[u8] = include_bytes!("../../../lib/trust/src/tests/receipt-v1.json");

/// Checks that a value has only one text form, because signatures are verified against the re-encoded text.
fn assert_canonical<T: FromStr<Err: Display> + Display>(text: &str) {
    match text.parse::<T>() {
        Ok(value) => assert_eq!(value.to_string(), text),
        Err(reason) => assert!(!reason.to_string().is_empty()),
    }
}

pub fn run(bytes: &[u8]) {
    if let Ok(text) = str::from_utf8(bytes) {
        assert_canonical::<Note>(text);
        assert_canonical::<VerifierKey>(text);
    }
    if let Some(leaf) = Leaf::decode(bytes) {
        assert_eq!(leaf.encode(), bytes);
    }
    let mut evidence = match Evidence::from_file(bytes) {
        Ok(evidence) => evidence,
        Err(reason) => return assert!(!reason.to_string().is_empty()),
    };
    if let Some(keys) = &evidence.keys {
        let again = Evidence::from_file(evidence.to_file().as_bytes());
        assert_eq!(again.as_ref(), Ok(&evidence));
        if let Ok(signers) = evidence.verify() {
            assert!(2 * signers.len() > keys.all().len());
        }
    }
    // Removing the keys skips the signature check, so that arbitrary sizes and roots reach the proof verification.
    evidence.keys = None;
    let _ = evidence.verify();
}

pub fn seeds() -> Vec<Vec<u8>> {
    let mut evidence = Evidence::from_file(RECEIPT).expect("the sample file should parse");
    let receipt = evidence.receipt.take().expect("the sample file should have a receipt");
    let part = Evidence { receipt: Some(receipt.clone()), ..evidence.clone() };
    let keys = evidence.keys.as_ref().expect("the sample file should have keys");
    vec![
        RECEIPT.into(),
        evidence.to_file().into(),
        Evidence { others: vec![evidence.clone()], ..evidence.clone() }.to_file().into(),
        Evidence { others: vec![part.clone()], ..part }.to_file().into(),
        evidence.note.to_string().into(),
        keys.all()[0].to_string().into(),
        receipt.data.encode().into(),
    ]
}
