//! Finds the watches that may match a key without scanning all of them.

use bytes::Bytes;
use mareedb_api::keys::after_prefix;
use std::collections::{BTreeMap, BTreeSet};

/// Indexes watches by the common prefix of each range. Key and prefix watches are found directly, whereas ranges with a
/// short common prefix must all be checked.
#[derive(Default)]
pub(super) struct RangeIndex {
    /// The watch ids by prefix. A hash map would stall all watches while it resizes.
    by_prefix: BTreeMap<Bytes, BTreeSet<u64>>,
    /// The number of prefixes of each length.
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

    /// Returns a superset of the watches that match any of `keys`, as sets of ids, each with the ascending indices of
    /// its keys. A watch may appear in several sets.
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
