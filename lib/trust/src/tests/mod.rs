//! The crate's tests, and their shared tree and signer fixtures.

mod evidence;
mod format;
mod notes;
mod transactions;
mod trees;

use crate::checkpoint::{Checkpoint, chain_origin};
use crate::evidence::{Evidence, Prefix, anchor_size};
use crate::hash::Hash;
use crate::keys::Keys;
use crate::leaf::{Kind, Leaf};
use crate::merkle::{consistency_ranges, inclusion_ranges, root_of};
use crate::note::{Note, VerifierKey};
use crate::receipt::{OwnedWrite, Receipt};
use ed25519_dalek::SigningKey;
use proptest::test_runner::{Config, RngSeed};
use std::ops::Range;

/// Returns a proptest configuration that generates the same cases on every run.
fn seeded(cases: u32) -> Config {
    Config { cases, rng_seed: RngSeed::Fixed(6962), failure_persistence: None, ..Config::default() }
}

/// Returns the write of entry `number`.
fn written(number: u64) -> OwnedWrite {
    OwnedWrite { key: format!("key{number}").into(), value: Some(b"value".into()) }
}

fn leaf(number: u64) -> Leaf {
    Leaf { kind: Kind::Write, revision: 1000 + number, outcome: 7, writes: written(number).as_write().hash() }
}

/// Returns the root of a range of leaves in the shared test history.
fn root(range: Range<u64>) -> Hash {
    root_of(range.map(|number| leaf(number).hash()))
}

fn inclusion(leaf: u64, size: u64) -> Vec<Hash> {
    let ranges = inclusion_ranges(leaf, size).unwrap();
    ranges.into_iter().map(root).collect()
}

fn prefix(size: u64, of: u64) -> Prefix {
    let ranges = consistency_ranges(size, of).unwrap();
    Prefix { size, root: root(0..size), path: ranges.into_iter().map(root).collect() }
}

fn checkpoint(size: u64) -> Checkpoint {
    Checkpoint { origin: chain_origin("c1", 1), size, root: root(0..size) }
}

fn secret(node: u8) -> SigningKey {
    SigningKey::from_bytes(&[node; 32])
}

fn key(node: u8) -> VerifierKey {
    let public_key = secret(node).verifying_key().to_bytes();
    VerifierKey::new(&format!("node{node}"), public_key)
}

fn keys(nodes: &[u8]) -> Keys {
    Keys::new(nodes.iter().copied().map(key).collect(), nodes.len())
}

fn signed(checkpoint: Checkpoint, nodes: &[u8]) -> Note {
    let mut note = Note::new(checkpoint);
    for &node in nodes {
        note.add_signature(&key(node), &note.checkpoint.sign(&secret(node)));
    }
    note
}

/// Returns the receipt for an entry, signed by two of three nodes.
fn receipt(number: u64, size: u64) -> Evidence {
    Evidence {
        others: Vec::new(),
        note: signed(checkpoint(size), &[1, 2]),
        keys: Some(keys(&[1, 2, 3])),
        anchor: anchor_size(size).map(|whole| prefix(whole, size)),
        receipt: Some(Receipt {
            revision: leaf(number).revision,
            writes: Some(vec![written(number)]),
            leaf: number,
            data: leaf(number),
            path: inclusion(number, size),
        }),
    }
}
