//! Which hashes of a tree are stored: those of every eighth height, as in C2SP's tlog-tiles. All others follow from at most 256 of them.

use crate::hash::Hash;
use crate::merkle::Frontier;
use std::ops::Range;

/// Heights between two levels. Hash `n` of level `l` is the root of the leaves from `n * 256^l` on.
pub const HEIGHT: u32 = 8;
/// Hashes of a whole tile.
pub const WIDTH: u64 = 1 << HEIGHT;

/// The largest size up to this one that ends with a whole tile. Its root can be computed for ever, also when the leaves are pruned.
pub fn whole_tiles(size: u64) -> u64 {
    size - size % WIDTH
}

/// The root of a range that is a node of a tree: the tree itself, or a range of a proof. `read` gives the stored hashes of a level, by number: it is called once for each level.
///
/// # Errors
/// Those of `read`.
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
