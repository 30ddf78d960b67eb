//! A replica's unfinished seal, and its place among those of the other replicas (LIVE-20).

use super::Replica;
use super::compaction::cleanup::bookkeeping_bytes;
use crate::state::error::StoreError;
use crate::state::seal::{STEP_BYTES, Sealed, Sealing};
use mareedb_ipc::world::now;
use parking_lot::MutexGuard;
use std::sync::Arc;
use std::time::Instant;

/// The number of steps below which the sizes of seals are not distinguished.
const SMALL_STEPS: u64 = 16;
/// The ratio between the sizes of two neighbouring classes.
const CLASS_RATIO: u64 = 4;

/// The state of seal computation.
#[derive(Default)]
pub(super) struct Seals {
    /// The most recently applied seal, which replaces an unfinished one. It is also `None` while a step is running.
    next: Option<Sealing>,
    is_stepping: bool,
    applied_at: Option<Instant>,
    /// An estimate that omits the history, although a seal also reads that.
    expected_steps: u64,
    steps: u64,
}

impl Seals {
    /// Reports a seal as in progress before [`Replica::start_seal`].
    pub(super) fn announce(&mut self) {
        self.is_stepping = true;
    }

    pub(super) fn is_in_progress(&self) -> bool {
        self.is_stepping || self.next.is_some()
    }

    /// Returns the order of magnitude of the seal's work. It is coarse, so that all nodes arrive at the same class. A
    /// seal moves to a higher class only if its estimate was far too low, or many would yield just before their end.
    fn size_class(&self) -> u32 {
        self.expected_steps.max(self.steps / CLASS_RATIO).max(SMALL_STEPS).ilog(CLASS_RATIO)
    }
}

impl Replica {
    /// Queues a seal of the current state. The tree must be complete (SM-8).
    pub(super) fn start_seal(&self) {
        let state = self.state.read().clone();
        let bytes = state.data_bytes + bookkeeping_bytes(&state, &self.leaves.lock());
        let next = Some(Sealing::new(Arc::new(self.tree.pin()), state));
        let seals = &mut *self.seals.lock();
        let replaced = std::mem::replace(&mut seals.next, next);
        // A seal keeps the place of the one that it replaces.
        seals.applied_at = seals.applied_at.filter(|_| replaced.is_some()).or(Some(now()));
        (seals.expected_steps, seals.steps) = (bytes / STEP_BYTES as u64, 0);
    }

    /// Returns the size class of the seal that waits for its next step, and since when it has been unfinished.
    pub(in crate::state) fn pending_seal(&self) -> Option<(u32, Instant)> {
        let seals = self.seals.lock();
        seals.next.as_ref().and(seals.applied_at).map(|at| (seals.size_class(), at))
    }

    /// Runs one step of the seal computation, and calls `on_done` after the last one. Returns whether steps remain.
    pub(in crate::state) fn seal_step(
        &self,
        on_done: impl FnOnce(Sealed) -> Result<(), StoreError>,
    ) -> Result<bool, StoreError> {
        let mut seals = self.seals.lock();
        let Some(mut sealing) = seals.next.take() else {
            return Ok(false);
        };
        seals.is_stepping = true;
        seals.steps += 1;
        let left = MutexGuard::unlocked(&mut seals, || {
            self.integrity.check()?;
            match sealing.step(&self.range)? {
                Some(sealed) => on_done(sealed).map(|()| None),
                None => Ok(Some(sealing)),
            }
        });
        seals.is_stepping = false;
        let left = left?;
        if seals.next.is_none() {
            seals.next = left;
        }
        Ok(seals.next.is_some())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_seal_that_far_exceeds_its_estimate_changes_its_class() {
        let class = |expected_steps, steps| Seals { expected_steps, steps, ..Seals::default() }.size_class();
        assert_eq!([class(0, 0), class(63, 0), class(63, 200)], [2; 3]);
        assert_eq!([class(64, 0), class(0, 256)], [3; 2]);
    }
}
