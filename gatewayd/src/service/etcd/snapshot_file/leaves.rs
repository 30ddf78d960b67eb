//! Determines where the leaf of each key lies in the file, without reading the values.

use crate::bolt::node_pages;
use crate::service::etcd::replica_keys::ReplicaKeys;
use crate::service::etcd::{EtcdError, convert};
use bytes::Bytes;
use prost::Message;
use prost::encoding::encoded_len_varint;
use std::collections::BinaryHeap;

const REVISION_KEY_BYTES: usize = 17;

/// Returns etcd's encoding of a revision, and of a number that orders the changes within it.
pub(super) fn revision_key(revision: u64, number: u64) -> Vec<u8> {
    [&revision.to_be_bytes()[..], b"_", &number.to_be_bytes()].concat()
}

/// The leaf of one key. Leaves compare as their records do in etcd's bucket.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Leaf {
    pub(super) revision: u64,
    pub(super) page: u64,
}

impl Leaf {
    /// Returns the key of the record. The page is unique, so it also serves as the number within the revision.
    pub(super) fn key(self) -> Vec<u8> {
        revision_key(self.revision, self.page)
    }
}

/// What one pass over the keys has found.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Totals {
    pub(super) keys: u64,
    pub(super) pages: u64,
    /// A hash of the revisions and sizes in key order.
    fingerprint: u64,
}

impl Totals {
    pub(super) fn add(&mut self, revision: u64, pages: u64) {
        (self.keys, self.pages) = (self.keys + 1, self.pages + pages);
        let numbers = [revision, pages].map(u64::to_le_bytes);
        self.fingerprint = xxhash_rust::xxh3::xxh3_64_with_seed(numbers.as_flattened(), self.fingerprint);
    }

    /// ETCD-30: the passes differ if the replica was replaced between them, and the file would then be inconsistent.
    pub(super) fn check(self, first: Totals) -> Result<(), EtcdError> {
        if self == first { Ok(()) } else { Err(EtcdError::Compacted) }
    }
}

/// A pass that visits the leaves in key order.
pub(super) struct Survey<'a> {
    keys: &'a ReplicaKeys,
    /// The page at which the leaves start.
    first_page: u64,
    next: Option<Bytes>,
    pub(super) totals: Totals,
}

impl<'a> Survey<'a> {
    pub(super) fn new(keys: &'a ReplicaKeys, first_page: u64) -> Survey<'a> {
        Survey { keys, first_page, next: Some(Bytes::new()), totals: Totals::default() }
    }

    /// Visits the leaves of the next page of keys. Returns whether there are more.
    pub(super) async fn advance(&mut self, mut visit: impl FnMut(Leaf)) -> Result<bool, EtcdError> {
        let Some(start) = self.next.take() else { return Ok(false) };
        let (found, _memory) = self.keys.page(start, u64::MAX, true).await?;
        for (item, value_bytes) in found.page.items.into_iter().zip(found.value_bytes) {
            let revision = item.mod_revision.0;
            let value_field = match value_bytes {
                0 => 0,
                bytes => 1 + encoded_len_varint(bytes.into()) + bytes as usize,
            };
            let record_bytes = REVISION_KEY_BYTES + convert::key_value(item).encoded_len() + value_field;
            visit(Leaf { revision, page: self.first_page + self.totals.pages });
            self.totals.add(revision, node_pages(1, record_bytes));
        }
        self.next = found.page.next;
        Ok(self.next.is_some())
    }

    /// Visits all remaining leaves.
    pub(super) async fn finish(mut self, mut visit: impl FnMut(Leaf)) -> Result<Totals, EtcdError> {
        while self.advance(&mut visit).await? {}
        Ok(self.totals)
    }
}

/// Selects a fixed number of the lowest leaves that follow a given one.
pub(super) struct Lowest {
    leaves: BinaryHeap<Leaf>,
    count: usize,
    after: Option<Leaf>,
}

impl Lowest {
    pub(super) fn new(count: usize, after: Option<Leaf>) -> Lowest {
        Lowest { leaves: BinaryHeap::with_capacity(count), count, after }
    }

    pub(super) fn offer(&mut self, leaf: Leaf) {
        if Some(leaf) <= self.after {
            return;
        }
        if self.leaves.len() < self.count {
            self.leaves.push(leaf);
        } else if let Some(mut highest) = self.leaves.peek_mut()
            && leaf < *highest
        {
            *highest = leaf;
        }
    }

    pub(super) fn into_sorted(self) -> Vec<Leaf> {
        let mut leaves = self.leaves.into_vec();
        leaves.sort_unstable();
        leaves
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn passes_of_any_size_find_each_leaf_once_in_the_order_of_the_records() {
        let leaves = Vec::from_iter((0..300).map(|page| Leaf { revision: page * 37 % 11 * 100, page }));
        let mut expected = leaves.clone();
        expected.sort_by_key(|leaf| leaf.key());
        for count in [1, 7, 300] {
            let mut found: Vec<Leaf> = Vec::new();
            for _ in 0..leaves.len().div_ceil(count) {
                let mut lowest = Lowest::new(count, found.last().copied());
                leaves.iter().for_each(|leaf| lowest.offer(*leaf));
                found.extend(lowest.into_sorted());
            }
            assert_eq!(found, expected);
        }
    }
}
