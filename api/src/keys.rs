//! Key ranges. Keys are ordered bytewise.

use crate::v1::KeyRange;
use bytes::Bytes;

impl KeyRange {
    /// Returns the range of all keys that start with `prefix`.
    pub fn of_prefix(prefix: impl AsRef<[u8]>) -> KeyRange {
        KeyRange { prefix: Some(Bytes::copy_from_slice(prefix.as_ref())), ..KeyRange::default() }
    }

    /// Returns the range that contains only `key`.
    pub fn of_key(key: impl AsRef<[u8]>) -> KeyRange {
        KeyRange { key: Some(Bytes::copy_from_slice(key.as_ref())), ..KeyRange::default() }
    }

    /// Returns the inclusive start and exclusive end of the range. An empty end means the end of the key space.
    ///
    /// Returns `None` if more than one of `key`, `prefix` and `start`/`end` is set.
    pub fn bounds(&self) -> Option<(Bytes, Bytes)> {
        let has_bounds = !self.start.is_empty() || !self.end.is_empty();
        match (&self.key, &self.prefix, has_bounds) {
            (Some(key), None, false) => Some((key.clone(), next_key(key))),
            (None, Some(prefix), false) => Some((prefix.clone(), after_prefix(prefix))),
            (None, None, _) => Some((self.start.clone(), self.end.clone())),
            _ => None,
        }
    }
}

/// A lower bound on lease ids, which are revisions: the first revision of the year 2020.
const LEASE_ID_MIN: u64 = 1_577_836_800_000 << crate::time::COUNTER_BITS;

/// Returns the lease id if `key` is a lock key of the form `NAME/LEASE`.
pub fn lease_in_name(key: &[u8]) -> Option<u64> {
    let digits = &key[key.iter().rposition(|byte| *byte == b'/')? + 1..];
    let lease: u64 = std::str::from_utf8(digits).ok()?.parse().ok()?;
    (lease >= LEASE_ID_MIN && lease.to_string().as_bytes() == digits).then_some(lease)
}

/// Returns the smallest key that is greater than `key`.
pub fn next_key(key: &[u8]) -> Bytes {
    [key, &[0]].concat().into()
}

/// Returns the exclusive end of the range of keys with `prefix`. An empty result means the end of the key space.
pub fn after_prefix(prefix: &[u8]) -> Bytes {
    let last_incrementable = prefix.iter().rposition(|byte| *byte != 0xff);
    last_incrementable.map_or_else(Bytes::new, |at| {
        let mut end = prefix[..=at].to_vec();
        end[at] += 1;
        end.into()
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn after_prefix_returns_the_exclusive_end() {
        assert_eq!(&after_prefix(b"ab")[..], b"ac");
        assert_eq!(&after_prefix(b"a\xff\xff")[..], b"b");
        assert_eq!(&after_prefix(b"\xff")[..], b"");
        assert_eq!(&after_prefix(b"")[..], b"");
    }

    /// Generates strings from a small alphabet, so that keys and prefixes often match.
    fn bytes() -> impl Strategy<Value = Vec<u8>> {
        let byte = prop::sample::select(vec![0u8, 1, 0x7f, 0xfe, 0xff]);
        prop::collection::vec(byte, 0..5)
    }

    proptest! {
        #[test]
        fn prefix_range_contains_exactly_the_matching_keys(prefix in bytes(), key in bytes()) {
            let end = after_prefix(&prefix);
            let within = key >= prefix && (end.is_empty() || key[..] < end[..]);
            prop_assert_eq!(within, key.starts_with(&prefix));
        }
    }
}
