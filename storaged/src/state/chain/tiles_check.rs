//! Checks that the stored leaves and hashes of a chain lead to the root that the state record has.

use super::{Chain, TILE_BYTES};
use crate::state::keys;
use mareedb_trust::Hash;
use mareedb_trust::leaf::{LEAF_BYTES, Leaf};
use mareedb_trust::merkle::{Frontier, root_of};
use mareedb_trust::tiles::{HEIGHT, WIDTH};
use std::collections::BTreeMap;

/// Takes the pairs of a chain in key order: leaves, then the hashes of each level.
#[derive(Clone, Default)]
pub(crate) struct TilesCheck {
    /// `None`: no leaves have come; the first ones may be pruned.
    last_tile: Option<u64>,
    /// Hashes of the leaves of a tile that is not full.
    open: Vec<Hash>,
    /// By level and number: hashes that follow from the level below, and have not come yet.
    expected: BTreeMap<(u32, u64), Hash>,
    /// The tree of the hashes of level 1.
    tree: Frontier,
}

impl TilesCheck {
    /// # Errors
    /// What is wrong with the pair.
    pub(crate) fn add(&mut self, key: &[u8], value: &[u8]) -> Result<(), String> {
        let (level, number) = keys::parse_tile(key).ok_or("a key of the chain is invalid")?;
        let is_right = match (level, Hash::try_from(value)) {
            (0, _) => self.add_leaves(number, value),
            (1, Ok(root)) => self.add_tile_root(number, root),
            (_, Ok(root)) => self.expected.remove(&(level, number)) == Some(root),
            (_, Err(_)) => false,
        };
        match (is_right, level) {
            (true, _) => Ok(()),
            (false, 0) => Err(format!("tile {number} of the chain is invalid")),
            (false, _) => {
                Err(format!("hash {number} of level {level} of the chain does not follow from what lies below it"))
            }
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

    /// Whether the pairs that have come are all of this chain, but for pruned leaves.
    pub(crate) fn is_chain(&self, chain: Option<&Chain>) -> bool {
        let mut tree = self.tree.clone();
        self.open.iter().for_each(|leaf| tree.push(*leaf));
        let newest = tree.size().checked_sub(1).map(|leaf| leaf / WIDTH);
        self.expected.is_empty()
            && (self.last_tile.is_none() || self.last_tile == newest)
            && tree == chain.map(|chain| chain.tree.clone()).unwrap_or_default()
    }
}
