//! Selects a lease's first keys from the pages of its partitions as they arrive, in the memory of about one page.

use bytes::Bytes;
use mareedb_api::keys::next_key;
use std::collections::BTreeSet;

/// Maximum total size of the keys. One partition returns about as much.
const BYTES_MAX: usize = 4 << 20;

/// The first keys of the pages so far.
#[derive(Default)]
pub(super) struct FirstKeys {
    keys: BTreeSet<Bytes>,
    bytes: usize,
    /// The key from which some have been omitted.
    end: Option<Bytes>,
}

impl FirstKeys {
    /// Adds the page of the partition that starts at `start`, and keeps up to `limit` keys. A page may be added again.
    pub(super) fn add(&mut self, start: &Bytes, (keys, has_more): (Vec<Bytes>, bool), limit: usize) {
        let page_end = has_more.then(|| keys.last().map_or_else(|| start.clone(), |last| next_key(last)));
        self.end = self.end.take().into_iter().chain(page_end).min();
        for key in keys {
            let bytes = key.len();
            if self.keys.insert(key) {
                self.bytes += bytes;
            }
        }
        while let Some(last) = self.keys.pop_last() {
            let is_known = self.end.as_ref().is_none_or(|end| last < *end);
            if is_known && self.keys.len() < limit && self.bytes <= BYTES_MAX {
                self.keys.insert(last);
                break;
            }
            self.bytes -= last.len();
            if is_known {
                self.end = Some(last);
            }
        }
    }

    /// Returns the keys, and whether there are more.
    pub(super) fn finish(self) -> (Vec<Bytes>, bool) {
        (self.keys.into_iter().collect(), self.end.is_some())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn first(pages: &[(&[u8], bool)], key_bytes: usize, limit: usize) -> (Vec<u8>, bool) {
        let mut first = FirstKeys::default();
        for (names, has_more) in pages {
            let keys = names.iter().map(|name| Bytes::from(vec![*name; key_bytes])).collect();
            first.add(&Bytes::new(), (keys, *has_more), limit);
        }
        let (keys, has_more) = first.finish();
        (keys.iter().map(|key| key[0]).collect(), has_more)
    }

    #[test]
    fn the_keys_end_at_the_first_gap_or_limit_in_whatever_order_the_pages_arrive() {
        let (low, high): (&[u8], &[u8]) = (&[1, 2], &[7, 8]);
        assert_eq!(first(&[(high, false), (low, false), (low, false)], 1, 4), (vec![1, 2, 7, 8], false));
        assert_eq!(first(&[(high, false), (low, false)], 1, 3), (vec![1, 2, 7], true));
        assert_eq!(first(&[(high, false), (low, true)], 1, 9), (vec![1, 2], true));
        assert_eq!(first(&[(low, true), (high, false)], 1, 9), (vec![1, 2], true));
        assert_eq!(first(&[(low, false), (high, false)], BYTES_MAX / 3, 9), (vec![1, 2, 7], true));
    }
}
