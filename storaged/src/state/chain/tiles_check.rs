//! Verifies that the stored leaves and hashes of a chain match the root in the state record.

use super::{Chain, TILE_BYTES};
use crate::state::keys;
use mareedb_trust::Hash;
use mareedb_trust::leaf::{LEAF_BYTES, Leaf};
use mareedb_trust::merkle::{Frontier, root_of};
use mareedb_trust::tiles::{HEIGHT, WIDTH};
use std::collections::BTreeMap;

/// A verifier that consumes the pairs of a chain in key order: first the leaves, then the hashes of each level.
#[derive(Clone, Default)]
pub(crate) struct TilesCheck {
    /// The last tile of leaves seen, if any. The first one need not be tile 0, because of pruning.
    last_tile: Option<u64>,
    /// Leaf hashes of the partial tile.
    open: Vec<Hash>,
    /// Hashes computed from the level below that have not been seen yet, by level and number.
    expected: BTreeMap<(u32, u64), Hash>,
    /// The Merkle tree built from the level 1 hashes.
    tree: Frontier,
}

impl TilesCheck {
    /// Verifies the next pair.
    ///
    /// # Errors
    /// Returns a description of the problem if the pair is invalid.
    pub(crate) fn add(&mut self, key: &[u8], value: &[u8]) -> Result<(), String> {
        let (level, number) = keys::parse_tile(key).ok_or("invalid chain key")?;
        let is_valid = match (level, Hash::try_from(value)) {
            (0, _) => self.add_leaves(number, value),
            (1, Ok(root)) => self.add_tile_root(number, root),
            (_, Ok(root)) => self.expected.remove(&(level, number)) == Some(root),
            (_, Err(_)) => false,
        };
        match (is_valid, level) {
            (true, _) => Ok(()),
            (false, 0) => Err(format!("tile {number} of the chain is invalid")),
            (false, _) => Err(format!("hash {number} at level {level} of the chain does not match the level below")),
        }
    }

    fn add_leaves(&mut self, tile: u64, leaves: &[u8]) -> bool {
        let follows = self.last_tile.is_none_or(|last| last + 1 == tile) && self.open.is_empty();
        let hashes = leaves.chunks(LEAF_BYTES);
        let hashes = hashes.map(|leaf| Some(Leaf::decode(leaf)?.hash()));
        let Some(hashes) = hashes.collect::<Option<Vec<Hash>>>() else {
            return false;
        };
        self.last_tile = Some(tile);
        if leaves.len() == TILE_BYTES {
            self.expected.insert((1, tile), root_of(hashes));
        } else {
            self.open = hashes;
        }
        follows && tile < u64::MAX && (1..=TILE_BYTES).contains(&leaves.len())
    }

    fn add_tile_root(&mut self, tile: u64, root: Hash) -> bool {
        let follows = tile == self.tree.size() / WIDTH;
        let of_leaves = self.expected.remove(&(1, tile));
        self.tree.push_subtree(HEIGHT, root, |height, above| {
            if height % HEIGHT == 0 {
                let number = tile >> (height - HEIGHT);
                self.expected.insert((height / HEIGHT, number), *above);
            }
        });
        follows && of_leaves.is_none_or(|expected| expected == root)
    }

    /// Returns whether the pairs seen so far form exactly `chain`, apart from pruned leaves.
    pub(crate) fn matches_chain(&self, chain: Option<&Chain>) -> bool {
        let mut tree = self.tree.clone();
        self.open.iter().for_each(|leaf| tree.push(*leaf));
        let newest = tree.size().checked_sub(1).map(|leaf| leaf / WIDTH);
        self.expected.is_empty()
            && (self.last_tile.is_none() || self.last_tile == newest)
            && tree == chain.map(|chain| chain.tree.clone()).unwrap_or_default()
    }
}
