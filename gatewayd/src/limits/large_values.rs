//! Remembers which native keys have large values, so that a transaction that gets one can wait for the memory of its
//! result before it is proposed (ADR 64). The sizes are only hints, which may be missing or outdated.

use mareedb_ipc::wire::stable::command::{Op, OpResult, Txn, TxnResult};
use std::sync::atomic::{AtomicU64, Ordering};
use xxhash_rust::xxh3::xxh3_64;

const SLOTS: u64 = 4096;
/// The size up to which a value is not remembered.
const SMALL_VALUE_BYTES: usize = 8 << 10;
/// The bits of a slot that hold the size. The others are from the key's hash.
const SIZE_MASK: u64 = 0xffff_ffff;

/// The sizes of the large values that this node's transactions have last written or returned.
pub(crate) struct LargeValues(Vec<AtomicU64>);

impl Default for LargeValues {
    fn default() -> LargeValues {
        LargeValues((0..SLOTS).map(|_| AtomicU64::new(0)).collect())
    }
}

impl LargeValues {
    /// Returns the slot of a key, and the bits that identify the key in it.
    fn slot(&self, key: &[u8]) -> (&AtomicU64, u64) {
        let hash = xxh3_64(key);
        (&self.0[usize::try_from(hash % SLOTS).unwrap_or(0)], hash & !SIZE_MASK)
    }

    /// Returns the size of a key's value, or 0 if it is not known to be large.
    pub(crate) fn bytes(&self, key: &[u8]) -> usize {
        let (slot, tag) = self.slot(key);
        let entry = slot.load(Ordering::Relaxed);
        if (entry & !SIZE_MASK) == tag { usize::try_from(entry & SIZE_MASK).unwrap_or(0) } else { 0 }
    }

    pub(crate) fn set(&self, key: &[u8], bytes: usize) {
        let (slot, tag) = self.slot(key);
        if bytes > SMALL_VALUE_BYTES {
            slot.store(tag | (bytes as u64).min(SIZE_MASK), Ordering::Relaxed);
        } else if (slot.load(Ordering::Relaxed) & !SIZE_MASK) == tag {
            slot.store(0, Ordering::Relaxed);
        }
    }

    /// Records the values that an executed transaction has written or returned.
    pub(crate) fn observe(&self, txn: &Txn, result: &TxnResult) {
        let executed = if result.succeeded { &txn.success } else { &txn.failure };
        for pair in executed.iter().zip(&result.results) {
            match pair {
                (Op::Put { key, value } | Op::PutExpiring { key, value, .. }, _) => self.set(key, value.len()),
                (Op::Get { key }, OpResult::Get { item }) => {
                    self.set(key, item.as_ref().map_or(0, |it| it.value.len()))
                }
                _ => {}
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use mareedb_ipc::wire::Revision;

    #[test]
    fn a_size_is_known_only_for_its_key_and_until_the_value_is_seen_to_be_small() {
        let values = LargeValues::default();
        let observe = |op: Op, result: OpResult| {
            let result = TxnResult { succeeded: true, revision: Revision(1), results: vec![result] };
            values.observe(&Txn::from(op), &result);
        };
        observe(Op::Put { key: "large".into(), value: vec![0; 20_000].into() }, OpResult::Put);
        for other in (0..10 * SLOTS).map(u64::to_be_bytes) {
            assert_eq!(values.bytes(&other), 0);
            values.set(&other, 1);
        }
        assert_eq!(values.bytes(b"large"), 20_000);
        observe(Op::Get { key: "large".into() }, OpResult::Get { item: None });
        assert_eq!(values.bytes(b"large"), 0);
    }
}
