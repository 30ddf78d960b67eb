//! The pairs that were written or read last, so that the next write of a key finds the version that it supersedes without the tree.
//!
//! Invariant SM-11: what is here is what the tree has. So it changes only with batches, and goes when a snapshot replaces the tree.

use bytes::Bytes;
use std::collections::HashMap;

/// Bytes that a pair takes besides key and value, about.
const PAIR_EXTRA_BYTES: usize = 128;
/// A value may take such a part of all.
const VALUE_DIVISOR: usize = 64;

type Pairs = HashMap<Vec<u8>, Option<Bytes>>;

/// Pairs in two generations. When the younger one is full, the older one is forgotten.
pub(crate) struct Recent {
    young: Pairs,
    old: Pairs,
    /// Bytes of `young`.
    bytes: usize,
    bytes_max: usize,
    is_used: bool,
}

impl Recent {
    /// Holds up to so many bytes.
    pub(crate) fn new(bytes_max: usize) -> Recent {
        Recent { young: Pairs::new(), old: Pairs::new(), bytes: 0, bytes_max: bytes_max / 2, is_used: false }
    }

    /// Whether pairs of the key's keyspace are kept: current versions, idempotency keys and leases.
    pub(super) fn keeps(key: &[u8]) -> bool {
        matches!(key.first(), Some(b'd' | b'i' | b'l'))
    }

    /// The value of a key, which `Some(None)` has not; `None`: that is unknown.
    pub(crate) fn get(&mut self, key: &[u8]) -> Option<Option<Bytes>> {
        if let Some(value) = self.young.get(key) {
            return Some(value.clone());
        }
        let (key, value) = self.old.remove_entry(key)?;
        self.put(key, value.clone());
        Some(value)
    }

    /// Notes the value that a key has now.
    pub(crate) fn put(&mut self, key: Vec<u8>, value: Option<Bytes>) {
        self.is_used = true;
        let size = |value: &Option<Bytes>| value.as_ref().map_or(0, Bytes::len);
        if size(&value) > self.bytes_max / VALUE_DIVISOR {
            self.old.remove(&key);
            if let Some(before) = self.young.remove(&key) {
                self.bytes -= key.len() + size(&before) + PAIR_EXTRA_BYTES;
            }
            return;
        }
        self.bytes += size(&value);
        if let Some(before) = self.young.get_mut(&key) {
            self.bytes -= size(before);
            *before = value;
        } else {
            self.bytes += key.len() + PAIR_EXTRA_BYTES;
            self.young.insert(key, value);
        }
        if self.bytes > self.bytes_max {
            self.forget_old();
        }
    }

    fn forget_old(&mut self) {
        self.old = std::mem::take(&mut self.young);
        self.bytes = 0;
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.young.is_empty() && self.old.is_empty()
    }

    /// Gives memory back when nothing was written for some calls, and holds up to so many bytes from now on.
    pub(crate) fn shrink(&mut self, bytes_max: usize) {
        self.bytes_max = bytes_max / 2;
        if !std::mem::take(&mut self.is_used) {
            self.forget_old();
        }
    }

    /// All pairs, for [`crate::state::store::Store::recount`].
    #[cfg(feature = "simulation")]
    pub(crate) fn pairs(&self) -> impl Iterator<Item = (&Vec<u8>, &Option<Bytes>)> {
        // A pair may be in both: the younger one counts.
        let old = self.old.iter();
        self.young.iter().chain(old.filter(|(key, _)| !self.young.contains_key(*key)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_was_used_last_is_kept_and_memory_is_bounded() {
        let mut recent = Recent::new(64 << 10);
        let value = Bytes::from(vec![7; 100]);
        for number in 0..10_000u32 {
            let key = number.to_be_bytes().to_vec();
            assert_eq!(recent.get(&key), None);
            recent.put(key, Some(value.clone()));
            assert_eq!(recent.get(&0u32.to_be_bytes()), Some(Some(value.clone())));
            let kept = recent.young.len() + recent.old.len();
            assert!(kept * (100 + 4 + PAIR_EXTRA_BYTES) <= 65 << 10);
        }
        for _ in 0..3 {
            recent.shrink(64 << 10);
        }
        assert_eq!((recent.young.len(), recent.old.len(), recent.bytes), (0, 0, 0));
    }

    #[test]
    fn sm_11_a_later_value_replaces_an_earlier_one_wherever_that_is() {
        let mut recent = Recent::new(64 << 10);
        let (key, small, large) = (b"key", Bytes::from("value"), Bytes::from(vec![0; 1000]));
        for is_old in [false, true] {
            for value in [None, Some(small.clone()), Some(large.clone())] {
                recent.put(key.to_vec(), Some(small.clone()));
                if is_old {
                    recent.forget_old();
                }
                recent.put(key.to_vec(), value.clone());
                // Those that are too large are not kept.
                let known = value != Some(large.clone());
                assert_eq!(recent.get(key), known.then_some(value));
            }
        }
    }
}
