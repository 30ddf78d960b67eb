//! Selects the first keys of a range under a sort order other than the tree's.

use bytes::Bytes;
use mareedb_ipc::wire::Revision;
use mareedb_ipc::wire::stable::command::Order;
use std::collections::BinaryHeap;

/// Collects the first `limit` keys in sort order, up to the first one with which they exceed `bytes_max`. Keys must be
/// added in key order.
pub(crate) struct TopKeys {
    order: Order,
    limit: usize,
    bytes_max: usize,
    /// The size of the selected keys.
    bytes: usize,
    /// If set, only keys that sort after this rank and key are collected.
    after: Option<(u64, Bytes)>,
    /// The selected keys with their ranks. The top of the heap is the one that sorts last.
    first: BinaryHeap<(u64, Bytes)>,
    added: u64,
    more: bool,
}

impl TopKeys {
    /// Creates a collector. `after` is the last key of the previous page, with the revision that it is sorted by.
    pub(crate) fn new(order: Order, limit: usize, bytes_max: usize, after: Option<(Revision, Bytes)>) -> TopKeys {
        let mut keys =
            TopKeys { order, limit, bytes_max, bytes: 0, after: None, first: BinaryHeap::new(), added: 0, more: false };
        keys.after = after.map(|(revision, key)| (keys.rank(revision, revision), key));
        keys
    }

    fn rank(&self, created: Revision, modified: Revision) -> u64 {
        match self.order {
            Order::Key => 0,
            Order::KeyDescending => !self.added,
            Order::Newest => !modified.0,
            Order::Oldest => created.0,
        }
    }

    pub(crate) fn add(&mut self, key: &[u8], created: Revision, modified: Revision) {
        self.added += 1;
        let rank = self.rank(created, modified);
        let is_after = |(other, other_key): &(u64, Bytes)| (rank, key) > (*other, &other_key[..]);
        if !self.after.as_ref().is_none_or(is_after) {
            return;
        }
        if (self.first.len() >= self.limit || self.bytes > self.bytes_max) && self.first.peek().is_none_or(is_after) {
            self.more = true;
            return;
        }
        self.bytes += key.len();
        self.first.push((rank, Bytes::copy_from_slice(key)));
        while let Some(others) = self.first.peek().map(|(_, last)| self.bytes - last.len())
            && (self.first.len() > self.limit || others > self.bytes_max)
        {
            self.first.pop();
            (self.bytes, self.more) = (others, true);
        }
    }

    /// Returns the keys in sort order, and whether there are more.
    pub(crate) fn finish(self) -> (impl Iterator<Item = Bytes>, bool) {
        (self.first.into_sorted_vec().into_iter().map(|(_, key)| key), self.more)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        /// DET-1: a transaction stops at the same size, so the limit on bytes cannot change its outcome.
        #[test]
        fn exactly_the_first_keys_within_both_limits_are_kept(
            all in prop::collection::vec((0..9_u64, 1..9_usize), 0..30), limit in 0..12_usize, bytes_max in 0..40_usize,
        ) {
            let mut all: Vec<_> = (0_u8..).zip(all).map(|(byte, (rank, length))| (rank, vec![byte; length])).collect();
            let mut first = TopKeys::new(Order::Oldest, limit, bytes_max, None);
            for (rank, key) in &all {
                first.add(key, Revision(*rank), Revision(*rank));
                prop_assert!(first.first.iter().map(|(_, key)| key.len()).sum::<usize>() <= bytes_max + 8);
            }
            all.sort();
            let mut bytes = 0;
            let has_room = |key: &Vec<u8>| {
                bytes += key.len();
                bytes - key.len() <= bytes_max
            };
            let expected: Vec<_> = all.iter().map(|(_, key)| key.clone()).take(limit).take_while(has_room).collect();
            let (keys, more) = first.finish();
            prop_assert_eq!(more, expected.len() < all.len());
            prop_assert_eq!(keys.map(|key| key.to_vec()).collect::<Vec<_>>(), expected);
        }
    }
}
