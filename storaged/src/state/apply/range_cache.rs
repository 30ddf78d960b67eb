//! Keeps the range that a batch has last read in full. Each take of a queue sorts the same range.

use crate::state::engine::Pair;
use crate::state::error::StoreError;
use crate::state::tree::Pin;
use std::ops::Bound;

/// Size of the keys and values of the largest range that is kept.
const BYTES_MAX: usize = if cfg!(test) { 2_000 } else { 1 << 20 };

/// A range of current versions in a batch's base, which never changes.
pub(super) struct RangeCache {
    from: Vec<u8>,
    to: Bound<Vec<u8>>,
    /// `None` if the range is too large.
    pairs: Option<Vec<Pair>>,
}

impl RangeCache {
    pub(super) fn read(base: &Pin, from: Vec<u8>, to: Bound<Vec<u8>>) -> Result<RangeCache, StoreError> {
        let (mut pairs, mut bytes) = (Vec::new(), 0);
        for pair in base.current_range(from.clone(), to.clone()) {
            let (key, value) = pair?;
            bytes += key.len() + value.len();
            if bytes > BYTES_MAX {
                break;
            }
            pairs.push((key, value));
        }
        Ok(RangeCache { from, to, pairs: (bytes <= BYTES_MAX).then_some(pairs) })
    }

    pub(super) fn is_of(&self, from: &[u8], to: &Bound<Vec<u8>>) -> bool {
        self.from == from && self.to == *to
    }

    pub(super) fn pairs(&self, from: &[u8], to: &Bound<Vec<u8>>) -> Option<&[Pair]> {
        self.pairs.as_deref().filter(|_| self.is_of(from, to))
    }
}
