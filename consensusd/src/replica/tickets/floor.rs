//! Closes revisions in a partition without logging anything (PART-10).
//!
//! The leader stamps no batch below its *floor*, the highest revision that it has closed or stamped. The floor is kept
//! only in memory, because a later leader or process requests its tickets later, and therefore gets higher ones.

use mareedb_ipc::wire::Revision;
use mareedb_planted::planted;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use tokio::sync::Notify;

#[derive(Default)]
pub(in crate::replica) struct Floor {
    state: Mutex<State>,
    /// Notified when a batch has completed.
    completed: Notify,
}

#[derive(Default)]
struct State {
    floor: Revision,
    /// The number of batches without an outcome, by the revision that they were stamped with.
    in_flight: BTreeMap<Revision, usize>,
}

/// A batch whose writes get revisions above `revision`. Drop it when it is applied or can no longer be in this term.
pub(in crate::replica) struct StampedBatch {
    pub(in crate::replica) revision: Revision,
    floor: Arc<Floor>,
}

impl Drop for StampedBatch {
    fn drop(&mut self) {
        let in_flight = &mut self.floor.state.lock().in_flight;
        let count = in_flight.remove(&self.revision).expect("PART-10: a stamped batch is counted until it completes");
        if count > 1 {
            in_flight.insert(self.revision, count - 1);
        }
        self.floor.completed.notify_waiters();
    }
}

impl Floor {
    /// Returns the highest revision that was closed or stamped.
    pub(in crate::replica) fn get(&self) -> Revision {
        self.state.lock().floor
    }

    /// Stamps a batch with a ticket, or with the floor if that is higher. The stamp becomes the floor, because
    /// concurrent requests can get their tickets in any order.
    pub(in crate::replica) fn stamp(self: &Arc<Self>, ticket: Revision) -> StampedBatch {
        let mut state = self.state.lock();
        let revision = ticket.max(state.floor);
        planted!(FloorIgnored => let revision = ticket);
        state.floor = state.floor.max(revision);
        *state.in_flight.entry(revision).or_default() += 1;
        StampedBatch { revision, floor: self.clone() }
    }

    /// Raises the floor to `revision`, and waits for the batches that may still write at or below it.
    pub(in crate::replica) async fn close(&self, revision: Revision) {
        loop {
            let completed = self.completed.notified();
            {
                let mut state = self.state.lock();
                state.floor = state.floor.max(revision);
                planted!(FloorIgnored => return);
                if state.in_flight.range(..revision).next().is_none() {
                    return;
                }
            }
            completed.await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;
    use std::pin::pin;

    #[test]
    fn part_10_a_closed_revision_waits_for_earlier_batches_and_lifts_later_ones() {
        let floor = Arc::new(Floor::default());
        let (first, second) = (floor.stamp(Revision(10)), floor.stamp(Revision(10)));
        let mut closed = pin!(floor.close(Revision(20)));
        assert_eq!(closed.as_mut().now_or_never(), None);
        let late = floor.stamp(Revision(10));
        assert_eq!((late.revision, floor.stamp(Revision(30)).revision), (Revision(20), Revision(30)));
        drop(first);
        assert_eq!(closed.as_mut().now_or_never(), None);
        drop(second);
        assert_eq!(closed.now_or_never(), Some(()), "the late batch writes above the revision");
        assert_eq!(floor.stamp(Revision(25)).revision, Revision(30), "the state machine would reject a lower stamp");
    }
}
