//! Tests of roots, proofs, tiles and leaves.

use super::{inclusion, leaf, prefix, root, seeded};
use crate::hash::{EMPTY, Hash, leaf_hash};
use crate::leaf::{Kind, Leaf, Write, writes_root};
use crate::merkle::{ProofError, consistency_ranges, inclusion_ranges, root_of, verify_consistency, verify_inclusion};
use crate::tiles::{WIDTH, range_root, whole_tiles};
use ct_merkle::mem_backed_tree::MemoryBackedTree;
use proptest::collection::{btree_map, vec};
use proptest::prelude::*;
use std::ops::Range;
use std::sync::LazyLock;

/// Size of a tree that has stored hashes on three levels.
const LARGE: u64 = WIDTH * WIDTH + 3 * WIDTH + 5;

/// The stored hashes of the tree of `LARGE` leaves, by level.
static LEVELS: LazyLock<[Vec<Hash>; 3]> = LazyLock::new(|| {
    let above = |level: &[Hash]| -> Vec<Hash> {
        let tiles = level.as_chunks::<256>().0;
        tiles.iter().copied().map(root_of).collect()
    };
    let hash = |number: u64| leaf_hash(&number.to_be_bytes());
    let leaves: Vec<Hash> = (0..LARGE).map(hash).collect();
    let tiles = above(&leaves);
    let top = above(&tiles);
    [leaves, tiles, top]
});

fn stored(level: u32, numbers: Range<u64>) -> Vec<Hash> {
    let at = |number| usize::try_from(number).unwrap();
    LEVELS[level as usize][at(numbers.start)..at(numbers.end)].to_vec()
}

/// Generates `(index, size)` pairs with `index < size`.
fn within(sizes: Range<u64>) -> impl Strategy<Value = (u64, u64)> {
    sizes.prop_flat_map(|size| (0..size, Just(size)))
}

/// Returns variants of `proof` with one bit flipped in a hash, one hash added or one hash removed.
fn tampered(proof: &[Hash], bit: u8) -> Vec<Vec<Hash>> {
    let mut all = vec![[proof, &[EMPTY]].concat()];
    for at in 0..proof.len() {
        let (mut changed, mut shorter) = (proof.to_vec(), proof.to_vec());
        changed[at] = flipped(proof[at], bit);
        shorter.remove(at);
        all.extend([changed, shorter]);
    }
    all
}

fn flipped(mut hash: Hash, bit: u8) -> Hash {
    hash[usize::from(bit / 8)] ^= 1 << (bit % 8);
    hash
}

#[test]
fn another_implementation_has_the_same_roots_and_proofs() {
    let mut theirs = MemoryBackedTree::<sha2::Sha256, Vec<u8>>::new();
    assert_eq!(theirs.root().as_bytes()[..], root(0..0));
    for size in 1..=40 {
        theirs.push(leaf(size - 1).encode().into());
        assert_eq!(theirs.root().as_bytes()[..], root(0..size));
        for (at, number) in (0..size).enumerate() {
            let ours = inclusion(number, size).concat();
            assert_eq!(theirs.prove_inclusion(at).as_bytes(), ours);
            let ours = prefix(size - number, size).path.concat();
            assert_eq!(theirs.prove_consistency(at).as_bytes(), ours);
        }
    }
}

#[test]
fn out_of_range_proofs_are_rejected() {
    let (hash, out_of_range) = (leaf(0).hash(), Err(ProofError::Beyond));
    assert_eq!(verify_inclusion((1, &hash), (1, &hash), &[]), out_of_range);
    assert_eq!(verify_inclusion((0, &EMPTY), (0, &EMPTY), &[]), out_of_range);
    assert_eq!(verify_consistency((2, &hash), (1, &hash), &[]), out_of_range);
    assert_eq!(inclusion_ranges(0, u64::MAX).unwrap().len(), 64);
}

proptest! {
    #![proptest_config(seeded(64))]

    #[test]
    fn inclusion_proof_detects_tampering((number, size) in within(1..600), bit: u8) {
        let (hash, root, proof) = (leaf(number).hash(), root(0..size), inclusion(number, size));
        let verifies = |number, hash, root, proof: &[Hash]| {
            verify_inclusion((number, &hash), (size, &root), proof).is_ok()
        };
        prop_assert!(verifies(number, hash, root, &proof));
        prop_assert!(!verifies(number ^ 1, hash, root, &proof));
        prop_assert!(!verifies(number, flipped(hash, bit), root, &proof));
        prop_assert!(!verifies(number, hash, flipped(root, bit), &proof));
        for proof in tampered(&proof, bit) {
            prop_assert!(!verifies(number, hash, root, &proof));
        }
    }

    #[test]
    fn consistency_proof_detects_tampering((added, to) in within(1..600), bit: u8) {
        for from in [0, to - added, to] {
            let (old, new) = (prefix(from, to), root(0..to));
            let verifies = |old, new, proof: &[Hash]| {
                verify_consistency((from, &old), (to, &new), proof).is_ok()
            };
            prop_assert!(verifies(old.root, new, &old.path));
            prop_assert!(!verifies(flipped(old.root, bit), new, &old.path));
            // The empty tree is a prefix of every tree.
            prop_assert_eq!(verifies(old.root, flipped(new, bit), &old.path), from == 0);
            for proof in tampered(&old.path, bit) {
                prop_assert!(!verifies(old.root, new, &proof));
            }
        }
    }

    #[test]
    fn leaf_round_trips(kind in 0..4usize, revision: u64, outcome: u64, writes: Hash) {
        let kind = [Kind::Blank, Kind::Membership, Kind::Write, Kind::Other][kind];
        let leaf = Leaf { kind, revision, outcome, writes };
        let bytes = leaf.encode();
        prop_assert_eq!(Leaf::decode(&bytes), Some(leaf));
        prop_assert_eq!(Leaf::decode(&bytes[..49]), None);
        prop_assert_eq!(Leaf::decode(&[&bytes[..], &[0]].concat()), None);
        prop_assert_eq!(Leaf::decode(&[&[2], &bytes[1..]].concat()), None);
        prop_assert_eq!(Leaf::decode(&[&[1, 4], &bytes[2..]].concat()), None);
    }

    #[test]
    fn writes_root_depends_on_content_but_not_order(
        pairs in btree_map(vec(any::<u8>(), 1..4), any::<Option<Vec<u8>>>(), 1..9),
    ) {
        let writes = pairs.iter().map(|(key, value)| Write { key, value: value.as_deref() });
        let writes: Vec<Write<'_>> = writes.collect();
        let root = writes_root(writes.clone());
        prop_assert_eq!(root, root_of(writes.iter().map(Write::hash)));
        prop_assert_eq!(root, writes_root(writes.iter().rev().copied()));
        for at in 0..writes.len() {
            let mut other = writes.clone();
            // An empty value must hash differently from a deletion.
            other[at].value = other[at].value.xor(Some(b""));
            prop_assert_ne!(root, writes_root(other.clone()));
            other.remove(at);
            prop_assert_ne!(root, writes_root(other));
        }
    }
}

proptest! {
    #![proptest_config(seeded(12))]

    #[test]
    fn roots_from_tiles_match_roots_from_leaves(
        (number, size) in prop_oneof![within(1..2_000), within(WIDTH * WIDTH..LARGE + 1)],
    ) {
        let mut ranges = inclusion_ranges(number, size).unwrap();
        ranges.extend(consistency_ranges(number, size).unwrap());
        ranges.push(0..size);
        for range in ranges {
            let read = |level, numbers| Ok::<_, ()>(stored(level, numbers));
            prop_assert_eq!(range_root(&range, read), Ok(root_of(stored(0, range))));
        }
    }

    #[test]
    fn whole_tiles_are_proved_without_older_leaves((from, to) in within(1..LARGE + 1)) {
        let from = whole_tiles(from);
        let pruned = |level, numbers: Range<u64>| match level {
            0 if numbers.start < whole_tiles(to) => Err("pruned"),
            _ => Ok(stored(level, numbers)),
        };
        let root = |range| range_root(&range, pruned).unwrap();
        let proof: Vec<Hash> = consistency_ranges(from, to).unwrap().into_iter().map(root).collect();
        let proved = verify_consistency((from, &root(0..from)), (to, &root(0..to)), &proof);
        prop_assert_eq!(proved, Ok(()));
    }
}
