//! Merkle trees as in RFC 6962 and RFC 9162: roots, inclusion proofs and consistency proofs.
//!
//! A proof is a list of hashes, each the root of a range of leaves. [`inclusion_ranges`] and [`consistency_ranges`]
//! compute the ranges. The prover looks up their roots, and the verifier uses them to decide whether each hash is a
//! left or right sibling.

use crate::hash::{EMPTY, Hash, node_hash};
use serde::{Deserialize, Serialize};
use std::ops::Range;

/// The reason that a Merkle proof is invalid.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProofError {
    /// The leaf or the older tree lies outside the tree.
    #[error("it refers to more leaves than the tree has")]
    Beyond,
    /// The proof has the wrong number of hashes.
    #[error("it has {found} hashes, but needs {expected}")]
    Length {
        /// The required number of hashes.
        expected: usize,
        /// The actual number of hashes.
        found: usize,
    },
    /// The hashes produce a different root.
    #[error("its hashes produce a different root")]
    OtherRoot,
}

/// The right edge of a tree: the roots of its complete subtrees, largest first. This is all the state needed to append
/// leaves.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Frontier {
    size: u64,
    roots: Vec<Hash>,
}

impl Frontier {
    /// Returns the number of leaves.
    pub fn size(&self) -> u64 {
        self.size
    }

    /// Returns whether the roots match the size and a leaf can be appended. Call this after decoding a frontier.
    pub fn is_valid(&self) -> bool {
        self.size < u64::MAX >> 1 && self.roots.len() == self.size.count_ones() as usize
    }

    /// Appends a leaf hash.
    pub fn push(&mut self, leaf: Hash) {
        self.push_subtree(0, leaf, |_, _| {});
    }

    /// Appends a complete subtree of 2^`height` leaves. Calls `completed` with the height and root of each larger
    /// subtree that this completes.
    ///
    /// # Panics
    /// Panics if the current size is not a multiple of 2^`height`.
    pub fn push_subtree(&mut self, height: u32, root: Hash, mut completed: impl FnMut(u32, &Hash)) {
        assert!(
            self.size.trailing_zeros() >= height,
            "cannot append a subtree of height {height} after {} leaves",
            self.size
        );
        let mut root = root;
        for above in 1..=(self.size >> height).trailing_ones() {
            let left = self.roots.pop().expect("there is one root for each set bit of the size");
            root = node_hash(&left, &root);
            completed(height + above, &root);
        }
        self.roots.push(root);
        self.size += 1 << height;
    }

    /// Returns the root of the tree.
    pub fn root(&self) -> Hash {
        let from_right = self.roots.iter().rev().copied();
        let root = from_right.reduce(|right, left| node_hash(&left, &right));
        root.unwrap_or(EMPTY)
    }
}

/// Returns the root of the tree with the given leaf hashes.
pub fn root_of(leaves: impl IntoIterator<Item = Hash>) -> Hash {
    let mut tree = Frontier::default();
    leaves.into_iter().for_each(|leaf| tree.push(leaf));
    tree.root()
}

/// Splits a node of two or more leaves into its children. The left child's size is the largest power of two below the
/// node's size.
fn children(node: &Range<u64>) -> (Range<u64>, Range<u64>) {
    let middle = node.start + (1 << (node.end - node.start - 1).ilog2());
    (node.start..middle, middle..node.end)
}

/// Descends from the root towards `leaf` until `is_target` returns true. Returns that node and the siblings along the
/// path, lowest first.
fn descend(size: u64, leaf: u64, is_target: impl Fn(&Range<u64>) -> bool) -> (Range<u64>, Vec<Range<u64>>) {
    let (mut node, mut siblings) = (0..size, Vec::new());
    while !is_target(&node) {
        let (left, right) = children(&node);
        let (next, sibling) = if leaf < left.end { (left, right) } else { (right, left) };
        siblings.push(sibling);
        node = next;
    }
    siblings.reverse();
    (node, siblings)
}

/// Returns the ranges whose roots prove that `leaf` is in a tree of `size` leaves.
///
/// # Errors
/// Returns an error if `leaf` is not less than `size`.
pub fn inclusion_ranges(leaf: u64, size: u64) -> Result<Vec<Range<u64>>, ProofError> {
    if leaf >= size {
        return Err(ProofError::Beyond);
    }
    Ok(descend(size, leaf, |node| node.end - node.start == 1).1)
}

/// Returns the ranges whose roots prove that the tree of `from` leaves is a prefix of the tree of `to` leaves.
///
/// # Errors
/// Returns an error if `from` is greater than `to`.
pub fn consistency_ranges(from: u64, to: u64) -> Result<Vec<Range<u64>>, ProofError> {
    if from > to {
        return Err(ProofError::Beyond);
    }
    if from == 0 {
        return Ok(Vec::new());
    }
    let (last, mut ranges) = descend(to, from - 1, |node| node.end == from);
    // A range that starts at 0 is the whole older tree, whose root the verifier already has.
    if last.start > 0 {
        ranges.insert(0, last);
    }
    Ok(ranges)
}

fn check_length(ranges: &[Range<u64>], proof: &[Hash]) -> Result<(), ProofError> {
    let (expected, found) = (ranges.len(), proof.len());
    if expected == found { Ok(()) } else { Err(ProofError::Length { expected, found }) }
}

fn check_roots(are_equal: bool) -> Result<(), ProofError> {
    are_equal.then_some(()).ok_or(ProofError::OtherRoot)
}

/// Verifies that `hash` is the leaf at index `leaf` in the tree with the given size and root.
///
/// # Errors
/// Returns an error if the proof is invalid.
pub fn verify_inclusion(
    (leaf, hash): (u64, &Hash),
    (size, root): (u64, &Hash),
    proof: &[Hash],
) -> Result<(), ProofError> {
    let ranges = inclusion_ranges(leaf, size)?;
    check_length(&ranges, proof)?;
    let mut found = *hash;
    for (range, sibling) in ranges.iter().zip(proof) {
        found = if range.start < leaf { node_hash(sibling, &found) } else { node_hash(&found, sibling) };
    }
    check_roots(found == *root)
}

/// Verifies that the older tree is a prefix of the newer one. Each tree is given by its size and root.
///
/// # Errors
/// Returns an error if the proof is invalid.
pub fn verify_consistency(
    (from, old_root): (u64, &Hash),
    (to, new_root): (u64, &Hash),
    proof: &[Hash],
) -> Result<(), ProofError> {
    let ranges = consistency_ranges(from, to)?;
    check_length(&ranges, proof)?;
    if from == 0 {
        return check_roots(*old_root == EMPTY && (to > 0 || *new_root == EMPTY));
    }
    let mut steps = ranges.iter().zip(proof).peekable();
    let last = steps.next_if(|(range, _)| range.end == from);
    let last = last.map_or(*old_root, |(_, hash)| *hash);
    let (mut old, mut new) = (last, last);
    for (range, sibling) in steps {
        if range.start < from {
            (old, new) = (node_hash(sibling, &old), node_hash(sibling, &new));
        } else {
            new = node_hash(&new, sibling);
        }
    }
    check_roots(old == *old_root && new == *new_root)
}
