//! The chain: a Merkle tree with one leaf per applied entry, from format level 2 on (docs/formats/tamperlock.md).
//!
//! The chain depends only on the log (TL-1). Its right edge is part of the state record, and therefore of the digest
//! and of every snapshot. Leaves are stored in tiles of 256. The last, partial tile stays in memory and is written back
//! with the state record (SM-8).

pub(super) mod expected_leaf;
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
use mareedb_ipc::wire::stable::tamperlock::{Head, SealMark};
use mareedb_trust::leaf::LEAF_BYTES;
use mareedb_trust::merkle::Frontier;
use mareedb_trust::tiles::{HEIGHT, WIDTH};
use serde::{Deserialize, Serialize};
use std::ops::Bound;

/// Size of a full tile of leaves.
const TILE_BYTES: usize = LEAF_BYTES << HEIGHT;
/// Maximum number of tiles pruned per call.
const PRUNE_BATCH_SIZE: u64 = 4096;

/// The part of the chain that is stored in the state record.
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

/// The leaves and hashes that a batch appends to the chain.
#[derive(Default)]
pub(super) struct ChainDelta {
    /// Encoded leaves.
    leaves: Vec<u8>,
    /// Roots of the newly completed subtrees, for the heights that are stored.
    hashes: Vec<Change>,
}

impl Chain {
    /// Starts a chain whose first leaf will belong to the entry at `first_index`.
    pub(super) fn begin(first_index: u64, since: Revision) -> Chain {
        Chain { first_index, since, tree: Frontier::default(), seal: None }
    }

    pub(super) fn head(&self) -> Head {
        Head { size: self.tree.size(), root: self.tree.root() }
    }

    /// Returns whether the chain has exactly one leaf for each entry from `first_index` to `applied`.
    pub(super) fn is_complete(&self, applied: u64) -> bool {
        let last_leaf = applied.checked_sub(self.first_index);
        self.tree.is_valid() && last_leaf.is_some() && self.tree.size().checked_sub(1) == last_leaf
    }

    /// Adds the leaves of a batch.
    pub(super) fn extend(&mut self, entries: &NewLeaves) -> ChainDelta {
        let leaves = entries.leaves();
        let mut added = ChainDelta { leaves: Vec::with_capacity(leaves.len() * LEAF_BYTES), hashes: Vec::new() };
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

/// The leaves that a replica stores.
#[derive(Clone, Default)]
pub(super) struct Leaves {
    /// Tiles before this one are pruned.
    oldest_tile: u64,
    /// The number of the last, partial tile.
    open_tile: u64,
    /// The encoded leaves of the open tile.
    open: Vec<u8>,
}

fn tile_damaged(tile: u64) -> StoreError {
    StoreError::Damaged(format!("tile {tile} of the chain is corrupt"))
}

impl Leaves {
    /// Loads the open tile of `chain` from the tree, and finds the oldest tile.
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

    /// Returns the changes that truncate the stored tiles to the shorter `chain`.
    pub(super) fn truncate(pin: &Pin, chain: &Chain) -> Result<Changes, StoreError> {
        let (size, mut changes) = (chain.tree.size(), Changes::new());
        for level in 0..u64::BITS / HEIGHT {
            let first = keys::tile(level, size >> (level.max(1) * HEIGHT));
            for pair in pin.range(Bound::Included(first.clone()), after_prefix(&first[..2])) {
                let (key, value) = pair?;
                let kept = if level == 0 && key == first {
                    usize::try_from(size % WIDTH).expect("the leaf count of a tile fits in usize") * LEAF_BYTES
                } else {
                    0
                };
                changes.insert(key, value.get(..kept).filter(|_| kept > 0).map(Bytes::copy_from_slice));
            }
        }
        Ok(changes)
    }

    /// Returns the first leaf that has not been pruned.
    pub(super) fn oldest(&self) -> u64 {
        self.oldest_tile * WIDTH
    }

    /// Returns the size of the full tiles that have not been pruned.
    pub(super) fn stored_bytes(&self) -> u64 {
        (self.open_tile - self.oldest_tile) * TILE_BYTES as u64
    }

    /// Returns the pairs that a batch must write to store `added`.
    pub(super) fn changes(&self, added: &ChainDelta) -> Vec<Change> {
        let mut changes = added.hashes.clone();
        if self.open.len() + added.leaves.len() >= TILE_BYTES {
            let leaves = Bytes::from([&self.open[..], &added.leaves].concat());
            for (number, tile) in (self.open_tile..).zip(leaves.as_chunks::<TILE_BYTES>().0) {
                changes.push((keys::tile(0, number), Some(leaves.slice_ref(tile))));
            }
        }
        changes
    }

    /// Appends the leaves. Must be called when the pairs from [`Leaves::changes`] become visible.
    pub(super) fn extend(&mut self, added: &ChainDelta) {
        self.open.extend_from_slice(&added.leaves);
        let full_tiles = self.open.len() / TILE_BYTES;
        if full_tiles > 0 {
            self.open.drain(..full_tiles * TILE_BYTES);
            self.open.shrink_to(2 * TILE_BYTES);
            self.open_tile += full_tiles as u64;
        }
    }

    /// Returns the pair for the open tile, which a complete tree must contain (SM-8).
    pub(super) fn write_back(&self) -> Option<Change> {
        let key = keys::tile(0, self.open_tile);
        (!self.open.is_empty()).then(|| (key, Some(Bytes::copy_from_slice(&self.open))))
    }

    /// Prunes the oldest tiles so that about `bytes` remain. Returns the removals to write.
    pub(super) fn prune(&mut self, bytes: u64) -> Changes {
        let first = self.oldest_tile;
        let kept_from = self.open_tile.saturating_sub(bytes / TILE_BYTES as u64);
        self.oldest_tile = kept_from.clamp(first, first + PRUNE_BATCH_SIZE);
        let pruned = first..self.oldest_tile;
        pruned.map(|tile| (keys::tile(0, tile), None)).collect()
    }
}
