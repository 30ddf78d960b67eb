//! Holds recent writes in key order, with every version that a snapshot may need.

use super::long_keys;
use super::merge::{Direction, Entries};
use crate::hangs;
use bytes::Bytes;
use lsm_tree::{InternalValue, Slice};
use parking_lot::RwLock;
use std::borrow::Borrow;
use std::collections::VecDeque;
use std::collections::btree_map::{BTreeMap, Entry};
use std::ops::Bound;
use std::sync::atomic::{AtomicU64, Ordering};

/// Maximum number of entries that a scan copies while it holds the lock.
const SCAN_BATCH_MAX: usize = 128;

/// The number of leading words of a key that are stored in the map's nodes.
const HEAD_WORDS: usize = 4;

/// A key whose first bytes are stored inline, so that an insertion compares most keys without following a pointer.
///
/// The derived order is that of `bytes`, because the head is big-endian and padded with zeros.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Key {
    head: [u64; HEAD_WORDS],
    bytes: Slice,
}

impl Key {
    fn new(bytes: Slice) -> Key {
        let mut head = [[0_u8; 8]; HEAD_WORDS];
        let (padded, len) = (head.as_flattened_mut(), bytes.len().min(8 * HEAD_WORDS));
        padded[..len].copy_from_slice(&bytes[..len]);
        Key { head: head.map(u64::from_be_bytes), bytes }
    }
}

impl Borrow<[u8]> for Key {
    fn borrow(&self) -> &[u8] {
        &self.bytes
    }
}

/// A sequence number with a value, or with `None` for a tombstone.
type Write = (u64, Option<Slice>);

struct Writes {
    newest: Write,
    /// The earlier writes in ascending order.
    older: Vec<Write>,
}

impl Writes {
    fn below(&self, key: &Slice, seqno: u64) -> Option<InternalValue> {
        let older = || self.older[..self.older.partition_point(|(at, _)| *at < seqno)].last();
        let (at, value) = Some(&self.newest).filter(|(at, _)| *at < seqno).or_else(older)?;
        Some(long_keys::entry(key.clone(), value.clone(), *at))
    }
}

#[derive(Default)]
pub(super) struct Memtable {
    pairs: RwLock<BTreeMap<Key, Writes>>,
    bytes: AtomicU64,
}

impl Memtable {
    /// Returns an upper estimate of the memtable's size as a table.
    pub(super) fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }

    pub(super) fn extend(&self, changes: impl IntoIterator<Item = (Vec<u8>, Option<Bytes>)>, seqno: u64) {
        for (key, value) in changes {
            hangs::progress();
            self.bytes
                .fetch_add(super::table::pair_bytes(&key, value.as_deref().unwrap_or_default()), Ordering::Relaxed);
            let (key, newest) = (Key::new(Slice::from(key)), (seqno, value.as_deref().map(Slice::from)));
            match self.pairs.write().entry(key) {
                Entry::Vacant(entry) => drop(entry.insert(Writes { newest, older: Vec::new() })),
                Entry::Occupied(entry) => {
                    let writes = entry.into_mut();
                    writes.older.push(std::mem::replace(&mut writes.newest, newest));
                }
            }
        }
    }

    /// Returns the newest write of a key below `seqno`.
    pub(super) fn get(&self, key: &[u8], seqno: u64) -> Option<InternalValue> {
        self.pairs.read().get_key_value(key).and_then(|(key, writes)| writes.below(&key.bytes, seqno))
    }

    /// Returns the newest write below `seqno` of each key, starting at `from`.
    pub(super) fn scan(&self, mut from: Bound<Slice>, direction: Direction, seqno: u64) -> Entries<'_> {
        let (mut batch, mut size) = (VecDeque::new(), 1);
        Box::new(std::iter::from_fn(move || {
            while batch.is_empty() {
                size = SCAN_BATCH_MAX.min(2 * size);
                let pairs = self.pairs.read();
                let (start, end) = direction.bounds(from.clone());
                let range = direction.walk(pairs.range::<Key, _>((start.map(Key::new), end.map(Key::new))));
                let (last, _) =
                    range.take(size).inspect(|(key, writes)| batch.extend(writes.below(&key.bytes, seqno))).last()?;
                from = Bound::Excluded(last.bytes.clone());
            }
            batch.pop_front().map(Ok)
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn keys_are_ordered_like_their_bytes(
            shared in prop::collection::vec(0_u8..2, 0..40),
            a in prop::collection::vec(0_u8..2, 0..4),
            b in prop::collection::vec(0_u8..2, 0..4),
        ) {
            let [a, b] = [a, b].map(|end| [shared.clone(), end].concat());
            prop_assert_eq!(Key::new(Slice::from(&a)).cmp(&Key::new(Slice::from(&b))), a.cmp(&b));
        }
    }
}
