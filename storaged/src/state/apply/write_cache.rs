//! A cache of recently written or read pairs, which lets a write find the version that it supersedes without a tree
//! lookup.
//!
//! Invariant SM-11: the cache is consistent with the tree. It therefore changes only with batches, and is discarded
//! when a snapshot replaces the tree.

use bytes::Bytes;
use foldhash::HashMap;

/// Approximate memory overhead of a pair beyond its key and value.
const PAIR_EXTRA_BYTES: usize = 128;
/// Values larger than `1 / VALUE_DIVISOR` of a generation are not cached.
const VALUE_DIVISOR: usize = 64;

type Pairs = HashMap<Vec<u8>, Option<Bytes>>;

/// A cache with two generations. When the young generation is full, the old one is evicted.
pub(crate) struct WriteCache {
    young: Pairs,
    old: Pairs,
    /// Size of `young`.
    bytes: usize,
    bytes_max: usize,
    is_used: bool,
}

impl WriteCache {
    /// Creates a cache that holds up to `bytes_max` bytes.
    pub(crate) fn new(bytes_max: usize) -> WriteCache {
        WriteCache {
            young: Pairs::default(),
            old: Pairs::default(),
            bytes: 0,
            bytes_max: bytes_max / 2,
            is_used: false,
        }
    }

    /// Returns whether the key is in a cached keyspace: current versions, idempotency keys or leases.
    pub(super) fn is_cacheable(key: &[u8]) -> bool {
        matches!(key.first(), Some(b'd' | b'i' | b'l'))
    }

    /// Looks up a key. Returns `None` on a cache miss, and `Some(None)` if the key is known to be absent.
    pub(crate) fn get(&mut self, key: &[u8]) -> Option<Option<Bytes>> {
        if let Some(value) = self.young.get(key) {
            return Some(value.clone());
        }
        let (key, value) = self.old.remove_entry(key)?;
        self.put(key, value.clone());
        Some(value)
    }

    /// Caches the current value of a key.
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
            self.rotate();
        }
    }

    pub(super) fn clear(&mut self) {
        self.rotate();
        self.rotate();
    }

    fn rotate(&mut self) {
        self.old = std::mem::take(&mut self.young);
        self.bytes = 0;
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.young.is_empty() && self.old.is_empty()
    }

    /// Sets the capacity, and evicts one generation if the cache was not updated since the last call.
    pub(crate) fn shrink(&mut self, bytes_max: usize) {
        self.bytes_max = bytes_max / 2;
        if !std::mem::take(&mut self.is_used) {
            self.rotate();
        }
    }

    /// Returns all cached pairs, for [`crate::state::store::Store::recount`].
    #[cfg(feature = "simulation")]
    pub(crate) fn pairs(&self) -> impl Iterator<Item = (&Vec<u8>, &Option<Bytes>)> {
        // If a key is in both generations, the young one takes precedence.
        let old = self.old.iter();
        self.young.iter().chain(old.filter(|(key, _)| !self.young.contains_key(*key)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recently_used_pairs_stay_cached_and_memory_is_bounded() {
        let mut cache = WriteCache::new(64 << 10);
        let value = Bytes::from(vec![7; 100]);
        for number in 0..10_000u32 {
            let key = number.to_be_bytes().to_vec();
            assert_eq!(cache.get(&key), None);
            cache.put(key, Some(value.clone()));
            assert_eq!(cache.get(&0u32.to_be_bytes()), Some(Some(value.clone())));
            let kept = cache.young.len() + cache.old.len();
            assert!(kept * (100 + 4 + PAIR_EXTRA_BYTES) <= 65 << 10);
        }
        for _ in 0..3 {
            cache.shrink(64 << 10);
        }
        assert_eq!((cache.young.len(), cache.old.len(), cache.bytes), (0, 0, 0));
    }

    #[test]
    fn sm_11_a_put_replaces_the_value_in_either_generation() {
        let mut cache = WriteCache::new(64 << 10);
        let (key, small, large) = (b"key", Bytes::from("value"), Bytes::from(vec![0; 1000]));
        for is_old in [false, true] {
            for value in [None, Some(small.clone()), Some(large.clone())] {
                cache.put(key.to_vec(), Some(small.clone()));
                if is_old {
                    cache.rotate();
                }
                cache.put(key.to_vec(), value.clone());
                // Oversized values are not cached.
                let known = value != Some(large.clone());
                assert_eq!(cache.get(key), known.then_some(value));
            }
        }
    }
}
