//! Counts the live bytes of each segment.

use super::index::Slot;
use std::collections::BTreeMap;

/// The size of the live entries, per segment and in total.
#[derive(Clone, Debug, Default)]
pub(super) struct LiveBytes {
    segments: BTreeMap<u64, usize>,
    total: usize,
}

impl LiveBytes {
    pub(super) fn add(&mut self, segment: u64, bytes: usize) {
        *self.segments.entry(segment).or_default() += bytes;
        self.total += bytes;
    }

    pub(super) fn remove(&mut self, segment: u64, bytes: usize) {
        let left = self.segments.entry(segment).or_default();
        *left -= bytes;
        if *left == 0 {
            self.segments.remove(&segment);
        }
        self.total -= bytes;
    }

    /// Subtracts entries that were purged or truncated.
    pub(super) fn remove_all(&mut self, slots: BTreeMap<u64, Slot>) {
        for slot in slots.into_values() {
            self.remove(slot.location.segment, slot.bytes);
        }
    }

    pub(super) fn in_segment(&self, segment: u64) -> usize {
        self.segments.get(&segment).copied().unwrap_or(0)
    }

    pub(super) fn total(&self) -> usize {
        self.total
    }

    /// Returns the live bytes, per segment and in total.
    #[cfg(test)]
    pub(super) fn counted(&self) -> (BTreeMap<u64, usize>, usize) {
        (self.segments.clone(), self.total)
    }
}
