//! The chain: a Merkle tree with one leaf for each applied entry, from level 2 on (docs/formats/tamperlock.md).
//!
//! It follows from the log alone (TL-1). Its right edge is in the state record, and so in the digest and in each snapshot. Leaves are stored 256
//! to a pair; the tile that is not full yet stays in memory, and is written back with the state record (SM-8).

mod new_leaves;
mod proofs;
mod tiles_check;

pub(super) use new_leaves::NewLeaves;
pub(super) use proofs::ChainReader;
pub(super) use tiles_check::TilesCheck;

use super::error::StoreError;
use super::keys;
use super::tree::{Change, Changes, Pin, after_prefix};
use bytes::Bytes;
use mareedb_ipc::wire::Revision;
use mareedb_ipc::wire::lasting::tamperlock::{Head, SealMark};
use mareedb_trust::leaf::LEAF_BYTES;
use mareedb_trust::merkle::Frontier;
use mareedb_trust::tiles::{HEIGHT, WIDTH};
use serde::{Deserialize, Serialize};
use std::ops::Bound;

/// Bytes of a whole tile of leaves.
const TILE_BYTES: usize = LEAF_BYTES << HEIGHT;
/// So many tiles are pruned at once.
const PRUNE_AT_ONCE: u64 = 4096;

/// What the state record says of the chain.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Chain {
    /// The log index of leaf 0.
    pub(super) first_index: u64,
    /// The revision of leaf 0.
    pub(super) since: Revision,
    pub(super) tree: Frontier,
    /// The last seal.
    pub(super) seal: Option<SealMark>,
}

/// What a batch adds to the chain.
#[derive(Default)]
pub(super) struct Added {
    /// Encoded leaves.
    leaves: Vec<u8>,
    /// Roots of the subtrees that they have completed, where those are stored.
    hashes: Vec<Change>,
}

impl Chain {
    /// A chain whose first leaf will be that of this entry.
    pub(super) fn begin(first_index: u64, since: Revision) -> Chain {
        Chain { first_index, since, tree: Frontier::default(), seal: None }
    }

    pub(super) fn head(&self) -> Head {
        Head { size: self.tree.size(), root: self.tree.root() }
    }

    /// Whether it has one leaf for each entry from its first one up to `applied`.
    pub(super) fn is_complete(&self, applied: u64) -> bool {
        let last_leaf = applied.checked_sub(self.first_index);
        self.tree.is_valid() && last_leaf.is_some() && self.tree.size().checked_sub(1) == last_leaf
    }

    /// Adds the leaves of a batch.
    pub(super) fn extend(&mut self, entries: &NewLeaves) -> Added {
        let leaves = entries.leaves();
        let mut added = Added { leaves: Vec::with_capacity(leaves.len() * LEAF_BYTES), hashes: Vec::new() };
        for leaf in leaves {
            let number = self.tree.size();
            added.leaves.extend_from_slice(&leaf.encode());
            self.tree.push_subtree(0, leaf.hash(), |height, root| {
                if height % HEIGHT == 0 {
                    let key = keys::tile(height / HEIGHT, number >> height);
                    added.hashes.push((key, Some(Bytes::copy_from_slice(root))));
                }
            });
        }
        added
    }
}

/// The leaves that a replica has.
#[derive(Clone, Default)]
pub(super) struct Leaves {
    /// Tiles before this one are pruned.
    oldest_tile: u64,
    /// The number of the tile that is not full.
    open_tile: u64,
    /// Its encoded leaves.
    open: Vec<u8>,
}

fn tile_damaged(tile: u64) -> StoreError {
    StoreError::Damaged(format!("tile {tile} of the chain is not what was written"))
}

impl Leaves {
    /// The leaves of a tree with this chain.
    pub(super) fn read(pin: &Pin, chain: Option<&Chain>) -> Result<Leaves, StoreError> {
        let Some(chain) = chain else {
            return Ok(Leaves::default());
        };
        let (open_tile, count) = (chain.tree.size() / WIDTH, chain.tree.size() % WIDTH);
        let open = pin.get(&keys::tile(0, open_tile))?.unwrap_or_default();
        if open.len() as u64 != count * LEAF_BYTES as u64 {
            return Err(tile_damaged(open_tile));
        }
        let mut tiles = pin.range(Bound::Included(keys::tile(0, 0)), after_prefix(b"t\0"));
        let oldest = tiles.next().transpose()?;
        let oldest = oldest.and_then(|(key, _)| keys::parse_tile(&key));
        Ok(Leaves { oldest_tile: oldest.map_or(open_tile, |(_, number)| number), open_tile, open: open.to_vec() })
    }

    /// The changes that take a tree back to a shorter chain.
    pub(super) fn cut_back(pin: &Pin, chain: &Chain) -> Result<Changes, StoreError> {
        let (size, mut changes) = (chain.tree.size(), Changes::new());
        for level in 0..u64::BITS / HEIGHT {
            let first = keys::tile(level, size >> (level.max(1) * HEIGHT));
            for pair in pin.range(Bound::Included(first.clone()), after_prefix(&first[..2])) {
                let (key, value) = pair?;
                let kept = if level == 0 && key == first {
                    usize::try_from(size % WIDTH).expect("a tile's leaves") * LEAF_BYTES
                } else {
                    0
                };
                changes.insert(key, value.get(..kept).filter(|_| kept > 0).map(Bytes::copy_from_slice));
            }
        }
        Ok(changes)
    }

    /// The first leaf that is not pruned.
    pub(super) fn oldest(&self) -> u64 {
        self.oldest_tile * WIDTH
    }

    /// The pairs that a batch has to write for what it adds.
    pub(super) fn changes(&self, added: &Added) -> Vec<Change> {
        let mut changes = added.hashes.clone();
        if self.open.len() + added.leaves.len() >= TILE_BYTES {
            let leaves = Bytes::from([&self.open[..], &added.leaves].concat());
            for (number, tile) in (self.open_tile..).zip(leaves.chunks_exact(TILE_BYTES)) {
                changes.push((keys::tile(0, number), Some(leaves.slice_ref(tile))));
            }
        }
        changes
    }

    /// To be called when those pairs become visible.
    pub(super) fn extend(&mut self, added: &Added) {
        self.open.extend_from_slice(&added.leaves);
        let whole = self.open.len() / TILE_BYTES;
        if whole > 0 {
            self.open.drain(..whole * TILE_BYTES);
            self.open.shrink_to(2 * TILE_BYTES);
            self.open_tile += whole as u64;
        }
    }

    /// The pair of the open tile, which makes the tree complete (SM-8).
    pub(super) fn write_back(&self) -> Option<Change> {
        let key = keys::tile(0, self.open_tile);
        (!self.open.is_empty()).then(|| (key, Some(Bytes::copy_from_slice(&self.open))))
    }

    /// Gives up the oldest tiles, so that about `bytes` stay. Returns their removals.
    pub(super) fn prune(&mut self, bytes: u64) -> Changes {
        let first = self.oldest_tile;
        let kept_from = self.open_tile.saturating_sub(bytes / TILE_BYTES as u64);
        self.oldest_tile = kept_from.clamp(first, first + PRUNE_AT_ONCE);
        let pruned = first..self.oldest_tile;
        pruned.map(|tile| (keys::tile(0, tile), None)).collect()
    }
}
