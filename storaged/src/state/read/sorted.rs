//! Selects the first keys of a range under a sort order other than the tree's.

use bytes::Bytes;
use mareedb_ipc::wire::Revision;
use mareedb_ipc::wire::stable::command::Order;
use std::collections::BinaryHeap;

/// Collects the first `limit` keys in sort order. Keys must be added in key order.
pub(crate) struct TopKeys {
    order: Order,
    limit: usize,
    /// If set, only keys that sort after this rank and key are collected.
    after: Option<(u64, Bytes)>,
    /// The selected keys with their ranks. The top of the heap is the one that sorts last.
    first: BinaryHeap<(u64, Bytes)>,
    added: u64,
    more: bool,
}

impl TopKeys {
    /// Creates a collector. `after` is the last key of the previous page, with the revision that it is sorted by.
    pub(crate) fn new(order: Order, limit: usize, after: Option<(Revision, Bytes)>) -> TopKeys {
        let mut keys = TopKeys { order, limit, after: None, first: BinaryHeap::new(), added: 0, more: false };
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
        if self.first.len() >= self.limit {
            self.more = true;
            if self.first.peek().is_none_or(is_after) {
                return;
            }
            self.first.pop();
        }
        self.first.push((rank, Bytes::copy_from_slice(key)));
    }

    /// Returns the keys in sort order, and whether there are more.
    pub(crate) fn finish(self) -> (impl Iterator<Item = Bytes>, bool) {
        (self.first.into_sorted_vec().into_iter().map(|(_, key)| key), self.more)
    }
}
