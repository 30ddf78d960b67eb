//! Merkle trees of RFC 6962 and RFC 9162: roots, and proofs of inclusion and of consistency.
//!
//! A proof is a list of roots of ranges of leaves. [`inclusion_ranges`] and [`consistency_ranges`] say of which ones: the prover looks them up,
//! and the verifier learns from them on which side each hash stands.

use crate::hash::{EMPTY, Hash, node_hash};
use serde::{Deserialize, Serialize};
use std::ops::Range;

/// Why a proof does not hold.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProofError {
    /// The leaf, or the older tree, is not within the tree.
    #[error("it is about more leaves than the tree has")]
    Beyond,
    /// It has more or fewer hashes than such a proof has.
    #[error("it has {found} hashes, and needs {expected}")]
    Length {
        /// Hashes of such a proof.
        expected: usize,
        /// Hashes of this one.
        found: usize,
    },
    /// The hashes lead to another root.
    #[error("its hashes lead to another root")]
    OtherRoot,
}

/// The right edge of a tree, which is all that is needed to add leaves: the roots of its complete subtrees, the largest first.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Frontier {
    size: u64,
    roots: Vec<Hash>,
}

impl Frontier {
    /// The number of leaves.
    pub fn size(&self) -> u64 {
        self.size
    }

    /// Whether the roots fit the size, and a leaf can be added. To be asked of one that was decoded.
    pub fn is_valid(&self) -> bool {
        self.size < u64::MAX >> 1 && self.roots.len() == self.size.count_ones() as usize
    }

    /// Adds a leaf's hash.
    pub fn push(&mut self, leaf: Hash) {
        self.push_subtree(0, leaf, |_, _| {});
    }

    /// Adds a complete subtree of 2^`height` leaves. `completed` gets height and root of each larger subtree that is complete by it.
    ///
    /// # Panics
    /// The size is no multiple of 2^`height`.
    pub fn push_subtree(&mut self, height: u32, root: Hash, mut completed: impl FnMut(u32, &Hash)) {
        assert!(self.size.trailing_zeros() >= height, "a subtree of height {height} after {} leaves", self.size);
        let mut root = root;
        for above in 1..=(self.size >> height).trailing_ones() {
            let left = self.roots.pop().expect("a root for each bit of the size");
            root = node_hash(&left, &root);
            completed(height + above, &root);
        }
        self.roots.push(root);
        self.size += 1 << height;
    }

    /// The root of the tree.
    pub fn root(&self) -> Hash {
        let from_right = self.roots.iter().rev().copied();
        let root = from_right.reduce(|right, left| node_hash(&left, &right));
        root.unwrap_or(EMPTY)
    }
}

/// The root of a tree with these leaf hashes.
pub fn root_of(leaves: impl IntoIterator<Item = Hash>) -> Hash {
    let mut tree = Frontier::default();
    leaves.into_iter().for_each(|leaf| tree.push(leaf));
    tree.root()
}

/// The children of a node with two leaves or more: the left one has the largest power of two that leaves some for the right one.
fn children(node: &Range<u64>) -> (Range<u64>, Range<u64>) {
    let middle = node.start + (1 << (node.end - node.start - 1).ilog2());
    (node.start..middle, middle..node.end)
}

/// Goes down from the root towards `leaf` until `is_there`. Returns that node, and the siblings on the way, the lowest first.
fn descend(size: u64, leaf: u64, is_there: impl Fn(&Range<u64>) -> bool) -> (Range<u64>, Vec<Range<u64>>) {
    let (mut node, mut siblings) = (0..size, Vec::new());
    while !is_there(&node) {
        let (left, right) = children(&node);
        let (next, sibling) = if leaf < left.end { (left, right) } else { (right, left) };
        siblings.push(sibling);
        node = next;
    }
    siblings.reverse();
    (node, siblings)
}

/// The ranges whose roots prove that a leaf is in the tree of `size` leaves.
///
/// # Errors
/// The tree has no such leaf.
pub fn inclusion_ranges(leaf: u64, size: u64) -> Result<Vec<Range<u64>>, ProofError> {
    if leaf >= size {
        return Err(ProofError::Beyond);
    }
    Ok(descend(size, leaf, |node| node.end - node.start == 1).1)
}

/// The ranges whose roots prove that the tree of `to` leaves begins with the tree of `from` leaves.
///
/// # Errors
/// `from` is larger.
pub fn consistency_ranges(from: u64, to: u64) -> Result<Vec<Range<u64>>, ProofError> {
    if from > to {
        return Err(ProofError::Beyond);
    }
    if from == 0 {
        return Ok(Vec::new());
    }
    let (last, mut ranges) = descend(to, from - 1, |node| node.end == from);
    // Otherwise it is the older tree, whose root the verifier has.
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

/// Verifies that the tree of `size` leaves with this root has `hash` as its leaf number `leaf`.
///
/// # Errors
/// The proof does not show it.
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

/// Verifies that the newer tree begins with the older one. Each is given by size and root.
///
/// # Errors
/// The proof does not show it.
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
