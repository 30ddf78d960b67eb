//! Tests of notes, verifier keys and majority checks.

use super::{checkpoint, key, keys, secret, seeded, signed};
use crate::VerifyError;
use crate::checkpoint::{Checkpoint, seal_origin};
use crate::keys::Keys;
use crate::note::{Note, SIGNATURES_MAX, VerifierKey};
use proptest::prelude::*;
use proptest::sample::{Index, subsequence};

fn no_majority(signed: usize, voters: usize) -> VerifyError {
    VerifyError::NoMajority { signed, voters }
}

#[test]
fn a_key_counts_once() {
    let twice = signed(checkpoint(5), &[1, 1]);
    assert_eq!(keys(&[1, 2, 3]).verify(&twice), Err(no_majority(1, 3)));
    assert_eq!(keys(&[1, 1, 3]).verify(&twice), Err(no_majority(1, 3)));

    let alias = VerifierKey::new("alias", *key(1).public_key());
    let mut note = signed(checkpoint(5), &[1]);
    note.add_signature(&alias, &note.checkpoint.sign(&secret(1)));
    let with_alias = Keys::new(vec![key(1), alias, key(3)], 3);
    assert_eq!(with_alias.verify(&note), Err(no_majority(1, 3)));
    assert!(!with_alias.has_majority_in(&keys(&[1, 1, 4])));
}

#[test]
fn voter_count_is_at_least_the_key_count() {
    let note = signed(checkpoint(5), &[1]);
    let too_few = Keys::new(vec![key(1), key(2), key(3)], 1);
    assert_eq!(too_few.verify(&note), Err(no_majority(1, 3)));
    let unknown_keys = Keys::new(vec![key(1)], 3);
    assert_eq!(unknown_keys.verify(&note), Err(no_majority(1, 3)));
}

#[test]
fn bad_signature_invalidates_a_note_only_if_its_key_is_known() {
    let mut note = signed(checkpoint(5), &[1, 2]);
    let namesake = VerifierKey::new("node3", *key(9).public_key());
    note.add_signature(&namesake, b"of another algorithm");
    assert!(keys(&[1, 2, 3]).verify(&note).is_ok());
    note.add_signature(&key(3), &checkpoint(6).sign(&secret(3)));
    let found = keys(&[1, 2, 3]).verify(&note).unwrap_err();
    assert_eq!(found, VerifyError::BadSignature("node3".into()));
}

#[test]
fn unknown_key_is_not_a_membership_change() {
    let pinned = keys(&[1, 2, 3]);
    assert_eq!(pinned.change_to(&Keys::new(vec![key(2), key(1)], 3)), None);
    assert_eq!(pinned.change_to(&keys(&[1, 2])).unwrap().removed, [key(3)]);
    let change = pinned.change_to(&keys(&[1, 2, 4])).unwrap();
    assert_eq!((change.added, change.removed), (vec![key(4)], vec![key(3)]));
    assert!(pinned.has_majority_in(&keys(&[1, 2, 4])));
    assert!(!pinned.has_majority_in(&keys(&[1, 4, 5])));
    assert!(pinned.has_majority_in(&Keys::new(vec![key(1), key(4)], 3)));
}

#[test]
fn only_the_origin_of_a_chain_names_a_group() {
    let group = |origin: &str| {
        let origin = origin.to_owned();
        Checkpoint { origin, ..checkpoint(0) }.group()
    };
    assert_eq!(group("maree-db/c1/7"), Some(7));
    for other in [&seal_origin("c1", 1), "maree-db/c1/01", "log/c1/1"] {
        assert_eq!(group(other), None, "{other}");
    }
}

#[test]
fn malformed_note_reports_the_cause() {
    let note = signed(checkpoint(5), &[1]).to_string();
    let crowded = signed(checkpoint(5), &[1; SIGNATURES_MAX + 1]).to_string();
    for (text, expected) in [
        (note.replace("\n5\n", "\n05\n"), "size"),
        (note.replace("\n5\n", "\n+5\n"), "size"),
        (note.replace("\n5\n", "\n18446744073709551616\n"), "size"),
        (note.replace("\n5\n", "\n5\nAAAA"), "root"),
        (note.replace("maree-db/c1/1", ""), "origin is empty"),
        (note.replace("\n\n", "\nextension\n\n"), "three lines"),
        (note.replace("\n\n", "\n"), "empty line"),
        (note.replace('\n', "\r\n"), "control character"),
        (note.replace('\u{2014}', "-"), "signature 1"),
        (note.replace("node1", "node+1"), "signature 1"),
        (note.trim_end().to_owned(), "newline"),
        (Note::new(checkpoint(5)).to_string(), "a signature"),
        (crowded, "more than 128"),
    ] {
        let error = text.parse::<Note>().unwrap_err().to_string();
        assert!(error.contains(expected), "{text}: {error}");
    }
}

#[test]
fn malformed_key_reports_the_cause() {
    let key = key(1).to_string();
    for (text, expected) in [
        ("node1".to_owned(), "NAME+ID+KEY"),
        (key.replace("node1", ""), "NAME+ID+KEY"),
        (key.replace("node1", "node 1"), "NAME+ID+KEY"),
        (key.replace("node1", "node2"), "does not match"),
        (key[..key.len() - 4].to_owned(), "not an Ed25519 key"),
    ] {
        let error = text.parse::<VerifierKey>().unwrap_err().to_string();
        assert!(error.contains(expected), "{text}: {error}");
    }
}

proptest! {
    #![proptest_config(seeded(128))]

    #[test]
    fn key_round_trips(name in ".{1,12}", public_key: [u8; 32]) {
        let key = VerifierKey::new(&name, public_key);
        prop_assert_eq!(key.to_string().parse(), Ok(key));
    }

    #[test]
    fn more_than_half_of_the_voters_must_sign(
        voters in 1..=5u8,
        signers in subsequence(vec![1, 2, 3, 4, 5, 6], 1..=6),
    ) {
        let note = signed(checkpoint(3), &signers);
        let read = note.to_string().parse::<Note>();
        prop_assert_eq!(read.as_ref(), Ok(&note));
        let known = signers.iter().filter(|&&node| node <= voters).count();
        let keys = keys(&Vec::from_iter(1..=voters));
        let found = keys.verify(&note).map(|signers| signers.len()).ok();
        prop_assert_eq!(found, (2 * known > voters.into()).then_some(known));
    }

    #[test]
    fn note_with_a_flipped_bit_is_rejected(at: Index, bit in 0..7u8) {
        let mut bytes = signed(checkpoint(300), &[1, 2]).to_string().into_bytes();
        *at.get_mut(&mut bytes) ^= 1 << bit;
        if let Ok(note) = String::from_utf8_lossy(&bytes).parse::<Note>() {
            prop_assert!(keys(&[1, 2, 3]).verify(&note).is_err());
        }
    }
}
