//! Tiled storage of tree hashes. As in C2SP tlog-tiles, only every eighth height is stored. Every other hash is
//! computed from at most 256 stored ones.

use crate::hash::Hash;
use crate::merkle::Frontier;
use std::ops::Range;

/// Tree height between two stored levels. Hash `n` of level `l` is the root of the `256^l` leaves starting at
/// `n * 256^l`.
pub const HEIGHT: u32 = 8;
/// Number of hashes in a full tile.
pub const WIDTH: u64 = 1 << HEIGHT;

/// Rounds `size` down to a tile boundary. The root at that size can be computed even after the leaves are pruned.
pub fn whole_tiles(size: u64) -> u64 {
    size - size % WIDTH
}

/// Computes the root of `range`, which must be a tree node: the whole tree or a range from a proof. `read` returns the
/// stored hashes of a level by index, and is called once per level.
///
/// # Errors
/// Returns any error from `read`.
pub fn range_root<E>(
    range: &Range<u64>,
    mut read: impl FnMut(u32, Range<u64>) -> Result<Vec<Hash>, E>,
) -> Result<Hash, E> {
    let mut tree = Frontier::default();
    let mut start = range.start;
    while start < range.end {
        let level = (range.end - start).ilog2() / HEIGHT;
        let height = level * HEIGHT;
        let (first, count) = (start >> height, (range.end - start) >> height);
        for hash in read(level, first..first + count)? {
            tree.push_subtree(height, hash, |_, _| {});
        }
        start += count << height;
    }
    Ok(tree.root())
}
