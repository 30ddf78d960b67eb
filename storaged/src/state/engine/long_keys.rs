//! Stores keys that are too long for lsm-tree, whose limit is 65,535 bytes (ADR 65). Only tables use this form.
//!
//! A long key is stored as its first [`PREFIX_BYTES`] and an ordinal, and the rest of the key precedes its value. The
//! ordinal is the key's position among the table's long keys with that prefix.
//!
//! Invariant SM-15: a table's stored keys have the same order as its whole keys. This holds because a table is written
//! once, in key order.
//!
//! The range of a table consists of whole prefixes, so that no long key stays in memory. All keys of a run that have
//! one prefix are therefore in one table. Those that follow once it is full are its [`Overflow`].

use crate::state::error::StoreError;
use crate::state::keys;
use lsm_tree::{InternalValue, Slice, ValueType};
use mareedb_planted::planted;
use std::ops::Bound;

/// The length up to which a key is stored as it is.
const PREFIX_BYTES: usize = 65_000;
/// The length of a stored long key.
const STORED_BYTES: usize = PREFIX_BYTES + size_of::<u32>();
const _: () =
    assert!(STORED_BYTES < u16::MAX as usize, "lsm-tree panics on a longer key, and a marker has another byte");
const _: () =
    assert!(2 * keys::BOUND_BYTES_MAX + keys::EXTRA_BYTES <= PREFIX_BYTES, "released formats have no long keys");

/// Replaces the prefix in the stored keys of an overflow. It follows every keyspace.
pub(super) const OVERFLOW: &[u8] = b"\xffrest";
/// Follows every stored key.
pub(super) const END: &[u8] = b"\xff\xff";

/// The keys that a full table has to take because they have the prefix of its last key. They are stored without that
/// prefix, which would otherwise make the table's index grow by 65,000 bytes for each block.
pub(super) struct Overflow {
    pub(super) prefix: Slice,
    first_ordinal: u32,
}

impl Overflow {
    /// Returns the overflow that follows a stored key, or `None` if none can.
    pub(super) fn after(stored: &[u8]) -> Option<Overflow> {
        let (prefix, rest) = stored.split_at_checked(PREFIX_BYTES)?;
        let first_ordinal = rest.first_chunk().map_or(Some(0), |last| u32::from_be_bytes(*last).checked_add(1))?;
        Some(Overflow { prefix: prefix.into(), first_ordinal })
    }
}

pub(super) fn is_long(key: &[u8]) -> bool {
    key.len() > PREFIX_BYTES
}

/// Returns the part of a key that decides which table of a run has it.
pub(super) fn prefix(key: &[u8]) -> &[u8] {
    &key[..key.len().min(PREFIX_BYTES)]
}

/// Widens a lower bound on keys to one on their prefixes.
pub(super) fn prefix_bound(from: &Bound<Slice>) -> Bound<Slice> {
    match from {
        Bound::Included(key) | Bound::Excluded(key) if key.len() >= PREFIX_BYTES => Bound::Included(prefix(key).into()),
        _ => from.clone(),
    }
}

/// Creates a value, or a tombstone for `None`. lsm-tree's constructors would reject a long key.
pub(super) fn entry(key: Slice, value: Option<Slice>, seqno: u64) -> InternalValue {
    let kind = if value.is_some() { ValueType::Value } else { ValueType::Tombstone };
    let mut entry = InternalValue::from_components([0_u8], value.unwrap_or_else(Slice::empty), seqno, kind);
    entry.key.user_key = key;
    entry
}

/// Returns the stored key of the long key that has this ordinal and the same prefix as `key`.
pub(super) fn stored_key(key: &[u8], ordinal: u32, overflow: Option<&Overflow>) -> Vec<u8> {
    let overflows = overflow.is_some_and(|it| ordinal >= it.first_ordinal && key.starts_with(&it.prefix));
    [if overflows { OVERFLOW } else { &key[..PREFIX_BYTES] }, &ordinal.to_be_bytes()].concat()
}

/// Splits a stored long key or marker into its prefix and what follows that. Returns `None` for any other key.
fn split<'a>(stored: &'a [u8], overflow: Option<&'a Overflow>) -> Option<(&'a [u8], &'a [u8])> {
    if is_long(stored) {
        return Some(stored.split_at(PREFIX_BYTES));
    }
    Some((&overflow?.prefix[..], stored.strip_prefix(OVERFLOW)?))
}

/// Returns the first ordinal for which `is_before` does not hold. Keys rarely share a prefix, so the search starts at 0.
pub(super) fn search(mut is_before: impl FnMut(u32) -> Result<bool, StoreError>) -> Result<u32, StoreError> {
    let (mut low, mut high) = (0_u32, None);
    while high != Some(low) {
        let probe = high.map_or(low.saturating_mul(2), |high: u32| low.midpoint(high));
        if is_before(probe)? {
            low = probe + 1;
        } else {
            high = Some(probe);
        }
    }
    Ok(low)
}

/// Converts the entries of one table to their stored form.
#[derive(Default)]
pub(super) struct Encoder {
    /// The last prefix of full length, and the number of long keys that have it.
    last: Option<(Slice, u32)>,
    has_marker: bool,
    overflow: Option<Overflow>,
}

impl Encoder {
    /// Returns whether the table has a key with the same prefix, so that it must also get this one.
    pub(super) fn has_prefix_of(&self, key: &[u8]) -> bool {
        self.last.as_ref().is_some_and(|(prefix, _)| key.starts_with(prefix))
    }

    /// Starts the overflow, unless it has started. Only keys with the last prefix may follow.
    pub(super) fn start_overflow(&mut self) {
        if self.overflow.is_none() {
            self.overflow = self.last.clone().map(|(prefix, first_ordinal)| Overflow { prefix, first_ordinal });
        }
    }

    /// Returns the stored form of the next entry, and a marker that must follow it.
    ///
    /// A tombstone of lsm-tree has no value, so that of a long key is stored as a value. The marker is a real tombstone,
    /// without which the table's metadata might report none, and the table might be dropped whole.
    pub(super) fn encode(&mut self, whole: InternalValue) -> (InternalValue, Option<InternalValue>) {
        let (key, seqno, is_tombstone) = (&whole.key.user_key, whole.key.seqno, whole.key.is_tombstone());
        let Some((prefix, rest)) = key.split_at_checked(PREFIX_BYTES) else { return (whole, None) };
        self.last.take_if(|(last, _)| **last != *prefix);
        let (_, count) = self.last.get_or_insert_with(|| (prefix.into(), 0));
        if rest.is_empty() {
            return (whole, None);
        }
        let ordinal = *count;
        *count += 1;
        planted!(LongKeysUnordered => let ordinal = 2 * ordinal);
        let rest_bytes = u32::try_from(rest.len()).expect("a key has at most a few MiB").to_le_bytes();
        let (stored, kind) = (stored_key(key, ordinal, self.overflow.as_ref()), [u8::from(is_tombstone)]);
        let value = [&kind[..], &rest_bytes[..], rest, &whole.value[..]].concat();
        let needs_marker = is_tombstone && !std::mem::replace(&mut self.has_marker, true);
        let marker = needs_marker.then(|| entry([&stored[..], &[0]].concat().into(), None, seqno));
        (entry(stored.into(), Some(value.into()), seqno), marker)
    }
}

/// Returns whether a stored entry is a marker, which readers skip.
pub(super) fn is_marker(stored: &InternalValue, overflow: Option<&Overflow>) -> bool {
    split(&stored.key.user_key, overflow).is_some_and(|(_, ordinal)| ordinal.len() == size_of::<u32>() + 1)
}

/// Converts a stored entry back, or returns `None` if it is invalid.
pub(super) fn decode(stored: InternalValue, overflow: Option<&Overflow>) -> Option<InternalValue> {
    let Some((prefix, ordinal)) = split(&stored.key.user_key, overflow) else { return Some(stored) };
    let (&[is_tombstone @ (0 | 1), rest_bytes @ ..], body) = stored.value.split_first_chunk::<5>()? else {
        return None;
    };
    let (rest, value) = body.split_at_checked(u32::from_le_bytes(rest_bytes) as usize)?;
    // The value is copied, so that it does not keep the large block in memory.
    let (whole, value) = (Slice::from([prefix, rest].concat()), (is_tombstone == 0).then(|| Slice::from(value)));
    (ordinal.len() == size_of::<u32>() && !rest.is_empty()).then(|| entry(whole, value, stored.key.seqno))
}

#[cfg(test)]
mod tests {
    use super::super::Engine;
    use super::super::compaction_horizon::CompactionHorizon;
    use super::super::merge::Direction;
    use super::super::table::{Layout, Table};
    use super::*;
    use bytes::Bytes;
    use mareedb_planted::{Fault, plant};
    use proptest::prelude::*;
    use std::collections::BTreeMap;
    use std::ops::Bound::{Excluded, Included, Unbounded};
    use std::sync::Arc;

    fn key(prefix: u8, rest: &[u8]) -> Vec<u8> {
        [&[b'h'; PREFIX_BYTES - 1][..], &[prefix], rest].concat()
    }

    /// Returns keys and bounds in ascending order. Some have the length of a stored key or of a marker.
    fn sorted_keys() -> Vec<Vec<u8>> {
        let rests: [&[u8]; 8] = [b"", b"\0", b"\0\0\0\0", b"\0\0\0\0\0", b"\0\0\0\x01", b"a", &[b'a'; 9_000], b"\xff"];
        let long = [1, 2].into_iter().flat_map(|prefix| rests.map(|rest| key(prefix, rest)));
        std::iter::once(b"h".to_vec()).chain(long).chain([b"hz".to_vec()]).collect()
    }

    fn write_table(engine: &Engine, changes: Vec<(Vec<u8>, Option<Bytes>)>) {
        let seqno = engine.allocate_seqno();
        engine.write(changes, seqno);
        engine.publish(seqno);
        engine.seal();
        engine.flush(CompactionHorizon::default()).unwrap();
    }

    /// SM-15
    #[test]
    fn tables_with_long_keys_match_a_map() {
        let (dir, keys, mut map) = (tempfile::tempdir().unwrap(), sorted_keys(), BTreeMap::new());
        let open = || Engine::open(dir.path(), Arc::new(lsm_tree::Cache::with_capacity_bytes(32 << 20))).unwrap();
        let index = |key: Vec<u8>| keys.binary_search(&key).unwrap();
        for round in 1..=5_usize {
            let value = |at: usize| (!(at + round).is_multiple_of(3)).then(|| Bytes::from(format!("{at}/{round}")));
            let changes: Vec<_> = (round / 2..keys.len()).step_by(round).map(|at| (at, value(at))).collect();
            write_table(&open(), changes.iter().map(|(at, value)| (keys[*at].clone(), value.clone())).collect());
            map.extend(changes);
            let engine = open();
            while round == 4 && engine.compact().unwrap() {}
            let snapshot = engine.snapshot();
            let live =
                |range: std::ops::Range<usize>| map.range(range).filter_map(|(at, it)| it.as_ref().and(Some(*at)));
            for (at, key) in keys.iter().enumerate() {
                assert_eq!(snapshot.get(key).unwrap(), map[&at], "round {round}, key {at}");
                for (bound, extra) in [(Included(key.clone()), 1), (Excluded(key.clone()), 0)] {
                    let after = snapshot.range(bound.clone(), Unbounded).map(|pair| index(pair.unwrap().0));
                    assert!(after.take(3).eq(live(at + 1 - extra..keys.len()).take(3)), "round {round}, key {at}");
                    let before = snapshot.range_backwards(Vec::new(), bound).map(|pair| index(pair.unwrap().0));
                    assert!(before.take(3).eq(live(0..at + extra).rev().take(3)), "round {round}, key {at}");
                }
            }
        }
    }

    #[test]
    fn the_model_detects_a_planted_fault() {
        plant(Some(Fault::LongKeysUnordered));
        assert!(std::panic::catch_unwind(tables_with_long_keys_match_a_map).is_err());
    }

    #[test]
    fn a_table_with_tombstones_of_long_keys_is_not_dropped_as_expired_history() {
        let dir = tempfile::tempdir().unwrap();
        let engine = Engine::open(dir.path(), Arc::new(lsm_tree::Cache::with_capacity_bytes(1 << 20))).unwrap();
        write_table(&engine, vec![(b"d".to_vec(), Some("".into())), (key(1, b"a"), Some("old".into()))]);
        write_table(&engine, vec![(key(1, b"a"), None)]);
        engine.set_horizon(CompactionHorizon { seqno: u64::MAX, ..CompactionHorizon::default() });
        while engine.compact().unwrap() {}
        assert_eq!(engine.snapshot().get(&key(1, b"a")).unwrap(), None);
    }

    /// In unit tests, each of these keys would fill a table.
    #[test]
    fn compactions_end_and_keep_each_prefix_in_one_table() {
        let dir = tempfile::tempdir().unwrap();
        let engine = Engine::open(dir.path(), Arc::new(lsm_tree::Cache::with_capacity_bytes(1 << 20))).unwrap();
        let keys_of = |round: u8| {
            (1..12).flat_map(move |it| [key(it, &[round]), key(it, b""), key(it, b"")[..usize::from(it)].to_vec()])
        };
        for round in 0..6 {
            write_table(&engine, keys_of(round).map(|key| (key, Some("v".into()))).collect());
            assert!((0..100).any(|_| !engine.compact().unwrap()), "compactions should come to an end");
        }
        let (snapshot, levels) = (engine.snapshot(), engine.levels());
        assert!(levels.compacted.iter().any(|run| run.0.len() >= 11));
        assert!(levels.tables().all(|table| !is_long(table.first_key()) && !is_long(table.last_key())));
        assert!((0..6).flat_map(keys_of).all(|key| snapshot.get(&key).unwrap().is_some()));
        assert_eq!(snapshot.range(Excluded(key(3, b"")), Excluded(key(4, &[2]))).count(), 6 + 1 + 2);
    }

    /// Writes entries to tables that are full at `table_bytes`.
    fn tables(engine: &Engine, entries: impl Iterator<Item = InternalValue>, table_bytes: u64) -> Vec<Table> {
        let layout = Layout { table_bytes, fences: Vec::new(), is_pinned: &|_, _| false };
        engine.tables.write(Box::new(entries.map(Ok)), &layout).unwrap()
    }

    /// SM-15
    #[test]
    fn an_overflow_is_read_like_other_keys_wherever_it_starts() {
        let (dir, bounds) = (tempfile::tempdir().unwrap(), sorted_keys());
        let engine = Engine::open(dir.path(), Arc::new(lsm_tree::Cache::with_capacity_bytes(32 << 20))).unwrap();
        // The table has every other key with the first prefix. The third one is a tombstone.
        let own = [1, 3, 5, 7];
        let index = |it: Result<InternalValue, StoreError>| {
            let it = it.unwrap();
            let at = bounds.binary_search(&it.key.user_key.to_vec()).unwrap();
            assert_eq!(it.key.is_tombstone(), at == 5);
            at
        };
        for before_overflow in 1..=3 {
            let entries = own.iter().map(|at| entry(bounds[*at].clone().into(), (*at != 5).then(|| "v".into()), 1));
            let [table] = &tables(&engine, entries, before_overflow * PREFIX_BYTES as u64)[..] else { panic!() };
            assert!(table.metadata.key_range.max().starts_with(OVERFLOW) && *table.last_key() == bounds[1]);
            assert!(table.read_all().map(index).eq(own));
            for (at, key) in bounds.iter().enumerate() {
                let hash = lsm_tree::table::filter::standard_bloom::Builder::get_hash(key);
                assert_eq!(table.find(key, hash).transpose().map(index), own.contains(&at).then_some(at));
                for (bound, extra) in [(Included(Slice::from(&key[..])), 1), (Excluded(Slice::from(&key[..])), 0)] {
                    let after = table.seek(bound.clone(), Direction::Forward).map(index);
                    assert!(after.eq(own.into_iter().filter(|it| it + extra > at)), "key {at}");
                    let before = table.seek(bound, Direction::Backward).map(index);
                    assert!(before.eq(own.into_iter().rev().filter(|it| *it < at + extra)), "key {at}");
                }
            }
        }
    }

    #[test]
    fn the_index_of_a_full_table_does_not_grow_with_the_prefix_of_further_keys() {
        let dir = tempfile::tempdir().unwrap();
        let engine = Engine::open(dir.path(), Arc::new(lsm_tree::Cache::with_capacity_bytes(1 << 20))).unwrap();
        let entries = (0..500_u32).map(|it| entry(key(1, &it.to_be_bytes()).into(), Some(vec![0; 5_000].into()), 1));
        let [table] = &tables(&engine, entries, 1)[..] else { panic!("the keys should share a table") };
        assert!((table.regions.index.unwrap().size() as usize) < 2 * PREFIX_BYTES);
        assert_eq!(table.read_all().count(), 500);
    }

    #[test]
    fn a_table_keeps_a_small_part_of_its_keys_in_memory_and_does_not_shrink_to_a_small_table() {
        let dir = tempfile::tempdir().unwrap();
        let engine = Engine::open(dir.path(), Arc::new(lsm_tree::Cache::with_capacity_bytes(1 << 20))).unwrap();
        for (key_bytes, total) in
            [(128_usize, 1_usize << 20), (256, 2 << 20), (1_000, 2 << 20), (5_000, 4 << 20), (32_000, 16 << 20)]
        {
            let key = |number: usize| [&vec![b'd'; key_bytes - 8][..], &number.to_be_bytes()].concat();
            let entries = (0..total / key_bytes).map(|it| entry(key(it).into(), Some("".into()), 1));
            let table_bytes = total as u64 / 2;
            let table = tables(&engine, entries, table_bytes).remove(0);
            let (in_memory, on_disk) = (table.pinned_block_index_size(), table.metadata.file_size);
            assert!(in_memory < total / 100, "{in_memory} bytes for keys of {key_bytes}");
            assert!(on_disk > table_bytes / 8, "{on_disk} bytes for keys of {key_bytes}");
        }
    }

    #[test]
    fn the_stored_form_is_frozen() {
        let mut encoder = Encoder::default();
        let mut encode = |key: Vec<u8>, value: Option<&str>| {
            let (stored, marker) = encoder.encode(entry(key.into(), value.map(Slice::from), 7));
            let end = |it: &InternalValue| it.key.user_key[PREFIX_BYTES - 1..].to_vec();
            (end(&stored), stored.value.to_vec(), marker.as_ref().map(end))
        };
        assert_eq!(encode(key(1, b""), Some("v")), (vec![1], b"v".to_vec(), None));
        assert_eq!(encode(key(1, b"ab"), Some("v")), (vec![1, 0, 0, 0, 0], b"\0\x02\0\0\0abv".to_vec(), None));
        let marker = Some(vec![1, 0, 0, 0, 1, 0]);
        assert_eq!(encode(key(1, b"b"), None), (vec![1, 0, 0, 0, 1], b"\x01\x01\0\0\0b".to_vec(), marker));
        assert_eq!(encode(key(2, b"a"), None), (vec![2, 0, 0, 0, 0], b"\x01\x01\0\0\0a".to_vec(), None));
        encoder.start_overflow();
        let (stored, _) = encoder.encode(entry(key(2, b"b").into(), Some("v".into()), 7));
        assert_eq!(stored.key.user_key.to_vec(), b"\xffrest\0\0\0\x01");
        assert_eq!(stored.value.to_vec(), b"\0\x01\0\0\0bv");
    }

    proptest! {
        #[test]
        fn arbitrary_stored_entries_are_decoded_or_rejected(
            ordinal in prop::collection::vec(0..3_u8, 1..7), value in prop::collection::vec(0..3_u8, 0..9),
        ) {
            let decoded = decode(entry(key(1, &ordinal).into(), Some(value.into()), 7), None);
            prop_assert!(decoded.is_none_or(|whole| ordinal.len() == 4 && is_long(&whole.key.user_key)));
        }
    }
}
