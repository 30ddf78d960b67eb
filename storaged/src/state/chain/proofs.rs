//! Serves chain queries from the stored hashes: roots at earlier sizes, proofs and tiles.

use super::{Chain, Leaves, TILE_BYTES, tile_damaged};
use crate::state::error::StoreError;
use crate::state::keys;
use crate::state::tree::Pin;
use bytes::Bytes;
use mareedb_ipc::wire::Revision;
use mareedb_ipc::wire::stable::tamperlock::Head;
use mareedb_ipc::wire::tamperlock::{ChainError, ChainQuery, ChainQueryResponse, Inclusion};
use mareedb_trust::Hash;
use mareedb_trust::hash::EMPTY;
use mareedb_trust::hash::leaf_hash;
use mareedb_trust::leaf::{Kind, LEAF_BYTES, Leaf};
use mareedb_trust::merkle::{ProofError, consistency_ranges, inclusion_ranges};
use mareedb_trust::tiles::{HEIGHT, WIDTH, range_root};
use std::ops::{Bound, Range};

/// A point-in-time view of a chain.
pub(crate) struct ChainReader {
    pub(crate) chain: Chain,
    pub(crate) leaves: Leaves,
    pub(crate) pin: Pin,
}

/// The reason why a query failed.
enum Failure {
    Query(ChainError),
    Store(StoreError),
}

impl From<ChainError> for Failure {
    fn from(error: ChainError) -> Failure {
        Failure::Query(error)
    }
}

impl From<StoreError> for Failure {
    fn from(error: StoreError) -> Failure {
        Failure::Store(error)
    }
}

impl From<ProofError> for Failure {
    fn from(error: ProofError) -> Failure {
        ChainError::Invalid(format!("invalid proof request: {error}")).into()
    }
}

impl ChainReader {
    /// Executes a query. The outer error is a storage failure; the inner error is a rejection of the query.
    pub(crate) fn query(&self, query: ChainQuery) -> Result<Result<ChainQueryResponse, ChainError>, StoreError> {
        match self.try_query(query) {
            Ok(response) => Ok(Ok(response)),
            Err(Failure::Query(error)) => Ok(Err(error)),
            Err(Failure::Store(error)) => Err(error),
        }
    }

    fn try_query(&self, query: ChainQuery) -> Result<ChainQueryResponse, Failure> {
        Ok(match query {
            ChainQuery::Newest { min_index } => {
                let size = min_index.saturating_add(1);
                self.check_reached(size.saturating_sub(self.chain.first_index))?;
                ChainQueryResponse::Head(self.chain.head())
            }
            ChainQuery::Head { size } => ChainQueryResponse::Head(self.head(size)?),
            ChainQuery::Find { revision } => ChainQueryResponse::Found(self.find(revision)?),
            ChainQuery::Inclusion { leaf, size } => {
                let ranges = inclusion_ranges(leaf, size)?;
                ChainQueryResponse::Inclusion(Inclusion {
                    leaf,
                    head: self.head(size)?,
                    data: self.read_leaves(leaf..leaf + 1)?,
                    path: self.roots(&ranges)?,
                })
            }
            ChainQuery::Consistency { from, to } => {
                let ranges = consistency_ranges(from, to)?;
                ChainQueryResponse::Consistency {
                    to: self.head(to)?,
                    from: self.head(from)?,
                    path: self.roots(&ranges)?,
                }
            }
            ChainQuery::Hashes { level, tile, width } => {
                let hashes = self.hashes(level, self.tile_range(level, tile, width)?)?;
                ChainQueryResponse::Tile(hashes.concat().into())
            }
            ChainQuery::Leaves { tile, width } => {
                ChainQueryResponse::Tile(self.read_leaves(self.tile_range(0, tile, width)?)?)
            }
        })
    }

    fn check_reached(&self, wanted: u64) -> Result<(), ChainError> {
        let size = self.chain.tree.size();
        if wanted > size {
            return Err(ChainError::NotReached { size });
        }
        Ok(())
    }

    /// Returns the positions of the first `width` hashes of a tile.
    fn tile_range(&self, level: u32, tile: u64, width: u64) -> Result<Range<u64>, ChainError> {
        if !(1..=WIDTH).contains(&width) {
            let reason = format!("tile width must be 1 to {WIDTH}, got {width}");
            return Err(ChainError::Invalid(reason));
        }
        let first = tile.saturating_mul(WIDTH);
        let end = first.saturating_add(width);
        let leaves_each = 1_u64.checked_shl(level.saturating_mul(HEIGHT));
        self.check_reached(end.saturating_mul(leaves_each.unwrap_or(u64::MAX)))?;
        Ok(first..end)
    }

    fn head(&self, size: u64) -> Result<Head, Failure> {
        self.check_reached(size)?;
        if size == self.chain.tree.size() {
            return Ok(self.chain.head());
        }
        let root = self.root(&(0..size))?;
        Ok(Head { size, root })
    }

    fn root(&self, leaves: &Range<u64>) -> Result<Hash, Failure> {
        range_root(leaves, |level, numbers| self.hashes(level, numbers))
    }

    fn roots(&self, ranges: &[Range<u64>]) -> Result<Vec<Hash>, Failure> {
        ranges.iter().map(|range| self.root(range)).collect()
    }

    /// Reads hashes from a single tile. The chain must already cover them.
    fn hashes(&self, level: u32, numbers: Range<u64>) -> Result<Vec<Hash>, Failure> {
        if level == 0 {
            let leaves = self.read_leaves(numbers)?;
            let leaves = leaves.as_chunks::<LEAF_BYTES>().0.iter();
            return Ok(leaves.map(|leaf| leaf_hash(leaf)).collect());
        }
        let from = Bound::Included(keys::tile(level, numbers.start));
        let to = Bound::Excluded(keys::tile(level, numbers.end));
        let mut hashes = Vec::new();
        for pair in self.pin.range(from, to) {
            hashes.extend(Hash::try_from(&pair?.1[..]));
        }
        if hashes.len() as u64 != numbers.end - numbers.start {
            let message = format!("some of hashes {numbers:?} at level {level} of the chain are missing");
            return Err(StoreError::Damaged(message).into());
        }
        Ok(hashes)
    }

    /// Reads encoded leaves from a single tile. The chain must already cover them.
    fn read_leaves(&self, numbers: Range<u64>) -> Result<Bytes, Failure> {
        let tile = numbers.start / WIDTH;
        let offset = |leaf: u64| usize::try_from(leaf - tile * WIDTH).expect("an offset within a tile fits in usize");
        let (from, to) = (offset(numbers.start), offset(numbers.end));
        Ok(self.tile(tile)?.slice(from * LEAF_BYTES..to * LEAF_BYTES))
    }

    fn tile(&self, tile: u64) -> Result<Bytes, Failure> {
        if tile == self.leaves.open_tile {
            return Ok(Bytes::copy_from_slice(&self.leaves.open));
        }
        if tile < self.leaves.oldest_tile {
            let oldest = self.leaves.oldest();
            return Err(ChainError::Pruned { oldest }.into());
        }
        let leaves = self.pin.get(&keys::tile(0, tile))?;
        let leaves = leaves.filter(|leaves| leaves.len() == TILE_BYTES);
        Ok(leaves.ok_or_else(|| tile_damaged(tile))?)
    }

    fn leaf(&self, number: u64) -> Result<Leaf, Failure> {
        let bytes = self.read_leaves(number..number + 1)?;
        Ok(Leaf::decode(&bytes).ok_or_else(|| tile_damaged(number / WIDTH))?)
    }

    /// Finds the leaf of the write with this revision. Revisions never decrease from leaf to leaf (LIN-3), and a
    /// command's leaf is the first with its revision.
    fn find(&self, revision: Revision) -> Result<u64, Failure> {
        let (since, oldest) = (self.chain.since, self.leaves.oldest());
        if revision < since {
            return Err(ChainError::BeforeChain { since }.into());
        }
        let (mut low, mut high) = (oldest, self.chain.tree.size());
        while low < high {
            let middle = low.midpoint(high);
            if self.leaf(middle)?.revision < revision.0 {
                low = middle + 1;
            } else {
                high = middle;
            }
        }
        self.check_reached(low + 1)?;
        let leaf = self.leaf(low)?;
        // In the etcd group, a request that changes no key repeats the revision of a write that may have been pruned.
        let follows_pruned = low == oldest && oldest > 0;
        if leaf.revision == revision.0 && leaf.kind == Kind::Write && !(follows_pruned && leaf.writes == EMPTY) {
            Ok(low)
        } else if follows_pruned {
            Err(ChainError::Pruned { oldest }.into())
        } else {
            Err(ChainError::NoSuchWrite.into())
        }
    }
}
