//! Reads a tree as of one batch, including its large values.

use super::Tree;
use crate::state::engine::{Pair, Snapshot};
use crate::state::error::StoreError;
use crate::state::values::{ValuePointer, pointer_in};
use bytes::Bytes;
use std::ops::Bound;
use std::sync::Arc;

/// A pinned version of a tree. It keeps its own memtables and files alive, but no later ones.
pub(crate) struct Pin {
    snapshot: Snapshot,
    pub(super) tree: Arc<Tree>,
}

impl Tree {
    /// Pins the newest visible version for reads.
    pub(crate) fn pin(self: &Arc<Self>) -> Pin {
        let mut pins = self.pins.lock();
        let snapshot = self.engine().snapshot();
        *pins.entry(snapshot.seqno()).or_default() += 1;
        Pin { snapshot, tree: self.clone() }
    }

    /// Returns the sequence numbers of all pins. Any later pin sees everything that is visible now.
    pub(crate) fn readers(&self) -> Vec<u64> {
        self.pins.lock().keys().copied().collect()
    }
}

impl Pin {
    /// Returns the pairs as they are stored, with pointers in place of large values.
    pub(crate) fn stored(&self) -> &Snapshot {
        &self.snapshot
    }

    /// Returns the sequence number of the first batch that this pin does not see.
    pub(crate) fn seqno(&self) -> u64 {
        self.snapshot.seqno()
    }

    /// Reads a large value that this pin refers to.
    pub(crate) fn read(&self, pointer: &ValuePointer) -> Result<Bytes, StoreError> {
        self.tree.values.read(pointer)
    }

    /// Returns the value of a stored pair.
    pub(crate) fn resolve(&self, key: &[u8], stored: Bytes) -> Result<Bytes, StoreError> {
        pointer_in(key, &stored).map_or(Ok(stored), |pointer| self.read(&pointer))
    }

    pub(crate) fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        self.snapshot.get(key)?.map(|stored| self.resolve(key, stored)).transpose()
    }

    /// Returns the pairs from `from` to `to`, in key order.
    pub(crate) fn range(
        &self,
        from: Bound<Vec<u8>>,
        to: Bound<Vec<u8>>,
    ) -> impl Iterator<Item = Result<Pair, StoreError>> + '_ {
        self.snapshot
            .range(from, to)
            .map(|pair| pair.and_then(|(key, stored)| self.resolve(&key, stored).map(|value| (key, value))))
    }

    /// Returns the keys from `from` to `to`, in descending order.
    pub(crate) fn keys_backwards(
        &self,
        from: Vec<u8>,
        to: Bound<Vec<u8>>,
    ) -> impl Iterator<Item = Result<Vec<u8>, StoreError>> + '_ {
        self.snapshot.range_backwards(from, to).map(|pair| Ok(pair?.0))
    }

    /// Returns a version's value pointer, or `None` if the value is inline or the version does not exist.
    pub(crate) fn pointer_of(&self, key: &[u8]) -> Result<Option<ValuePointer>, StoreError> {
        Ok(self.snapshot.get(key)?.and_then(|stored| pointer_in(key, &stored)))
    }

    /// Counts the value of `key` as unreferenced if it is in a value file. This only brings the file's next check
    /// forward.
    pub(crate) fn release_value(&self, key: &[u8]) -> Result<(), StoreError> {
        if let Some(pointer) = self.pointer_of(key)? {
            self.tree.values().release(&pointer);
        }
        Ok(())
    }
}

impl Drop for Pin {
    fn drop(&mut self) {
        let mut pins = self.tree.pins.lock();
        let count = pins.get_mut(&self.seqno()).expect("the pin is registered");
        *count -= 1;
        if *count == 0 {
            pins.remove(&self.seqno());
        }
    }
}
