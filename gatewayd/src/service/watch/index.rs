//! Finds the watches that a key may concern, without a look at each.

use bytes::Bytes;
use mareedb_api::keys::after_prefix;
use std::collections::{BTreeMap, BTreeSet};

/// Watches by the prefix that all keys of a range share. Keys and prefixes are found at once; ranges that share little are all looked at.
#[derive(Default)]
pub(super) struct RangeIndex {
    /// Not a hash map, which would stop all watches while it grows in one step.
    by_prefix: BTreeMap<Bytes, BTreeSet<u64>>,
    /// How many prefixes have each length.
    lengths: BTreeMap<usize, usize>,
}

fn shared_prefix((start, end): &(Bytes, Bytes)) -> Bytes {
    if after_prefix(start) == end {
        return start.clone();
    }
    start.slice(..start.iter().zip(end).take_while(|(a, b)| a == b).count())
}

impl RangeIndex {
    pub(super) fn add(&mut self, id: u64, ranges: &[(Bytes, Bytes)]) {
        for prefix in ranges.iter().map(shared_prefix) {
            let length = prefix.len();
            let ids = self.by_prefix.entry(prefix).or_default();
            if ids.is_empty() {
                *self.lengths.entry(length).or_default() += 1;
            }
            ids.insert(id);
        }
    }

    pub(super) fn remove(&mut self, id: u64, ranges: &[(Bytes, Bytes)]) {
        for prefix in ranges.iter().map(shared_prefix) {
            if self.by_prefix.get_mut(&prefix).is_some_and(|ids| ids.remove(&id) && ids.is_empty()) {
                self.by_prefix.remove(&prefix);
                *self.lengths.entry(prefix.len()).or_default() -= 1;
                self.lengths.retain(|_, count| *count > 0);
            }
        }
    }

    /// All watches that have one of the keys, and some others: sets of them, each with the numbers of its keys in order. One may be in several.
    pub(super) fn candidates<'a>(
        &'a self,
        keys: impl Iterator<Item = &'a [u8]>,
    ) -> impl Iterator<Item = (&'a BTreeSet<u64>, Vec<usize>)> {
        let mut found = BTreeMap::new();
        for (number, key) in keys.enumerate() {
            for (prefix, ids) in
                self.lengths.range(..=key.len()).filter_map(|(length, _)| self.by_prefix.get_key_value(&key[..*length]))
            {
                found.entry(prefix).or_insert((ids, Vec::new())).1.push(number);
            }
        }
        found.into_values()
    }
}
