//! Tracks the batches for which a partition's reads have to wait (LIN-5).
//!
//! A batch's place among the revisions is fixed when the meta leader issues its ticket, long before it commits. A
//! client may see a higher revision elsewhere in between, and its next read must then include the batch. The leader
//! cannot know when a ticket is issued, so a batch is *pending* from before its request until it has its outcomes. One
//! that requests its ticket after a read has arrived gets revisions above all that the reader has seen.

use futures::future::{Either, select};
use mareedb_planted::planted;
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::pin::pin;
use std::sync::Arc;
use tokio::sync::Notify;

/// The pending batches of a partition. Clones refer to the same batches.
#[derive(Clone, Default)]
pub(in crate::replica) struct PendingBatches(Arc<Shared>);

#[derive(Default)]
struct Shared {
    state: Mutex<State>,
    /// Notified when a batch is no longer pending.
    left: Notify,
}

#[derive(Default)]
struct State {
    /// The numbers of the pending batches, and that of the next one.
    pending: BTreeSet<u64>,
    next: u64,
    /// The number of reads that have arrived.
    reads: u64,
}

/// Keeps a batch pending until it is dropped.
pub(super) struct Pending {
    batches: PendingBatches,
    number: u64,
    reads_before: u64,
}

impl Drop for Pending {
    fn drop(&mut self) {
        self.batches.0.state.lock().pending.remove(&self.number);
        self.batches.0.left.notify_waiters();
    }
}

impl PendingBatches {
    fn enter(&self) -> Pending {
        let mut state = self.0.state.lock();
        let number = state.next;
        state.next += 1;
        state.pending.insert(number);
        Pending { batches: self.clone(), number, reads_before: state.reads }
    }

    /// Takes a ticket for a batch with `request`, and makes the batch pending.
    ///
    /// Reads must not depend on the meta group, so they stop waiting once `patience` has ended. If one of them may have
    /// passed the batch, its ticket is discarded. Reads wait for the second one, because the meta group has just
    /// responded, and because they could otherwise starve the writes.
    pub(super) async fn take_ticket<T, E, F: Future<Output = Result<T, E>>>(
        &self,
        request: impl Fn() -> F,
        patience: impl Future<Output = ()>,
    ) -> Result<(T, Pending), E> {
        let pending = self.enter();
        let mut first = pin!(request());
        if let Either::Left((ticket, _)) = select(first.as_mut(), pin!(patience)).await {
            return Ok((ticket?, pending));
        }
        let reads_before = pending.reads_before;
        drop(pending);
        let ticket = first.await?;
        let pending = self.enter();
        let is_passed = pending.reads_before != reads_before;
        planted!(SlowTicketUsed => let is_passed = false);
        Ok((if is_passed { request().await? } else { ticket }, pending))
    }

    /// Records that a read has arrived, and returns whether it has to wait for [`PendingBatches::completed`].
    pub(in crate::replica) fn on_read(&self) -> bool {
        planted!(ReadSkipsBatches => return false);
        let mut state = self.0.state.lock();
        state.reads += 1;
        !state.pending.is_empty()
    }

    /// Waits for the batches that are pending now, but not for later ones.
    pub(in crate::replica) async fn completed(&self) {
        let next = self.0.state.lock().next;
        loop {
            let left = self.0.left.notified();
            if self.0.state.lock().pending.range(..next).next().is_none() {
                return;
            }
            left.await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;
    use std::cell::Cell;
    use std::future::{pending, poll_fn, ready};
    use std::task::Poll;

    /// A meta leader whose responses a test lets through one by one.
    #[derive(Default)]
    struct Issuer {
        issued: Cell<u64>,
        delivered: Cell<u64>,
    }

    impl Issuer {
        fn request(&self) -> impl Future<Output = Result<u64, ()>> {
            let ticket = self.issued.get() + 1;
            self.issued.set(ticket);
            poll_fn(move |_| if self.delivered.get() >= ticket { Poll::Ready(Ok(ticket)) } else { Poll::Pending })
        }
    }

    #[test]
    fn lin_5_a_read_waits_for_the_batches_that_have_requested_their_tickets() {
        let (batches, issuer) = (PendingBatches::default(), Issuer::default());
        assert!(!batches.on_read());
        let mut taking = pin!(batches.take_ticket(|| issuer.request(), pending()));
        assert!(taking.as_mut().now_or_never().is_none());
        assert!(batches.on_read(), "LIN-5");
        let mut read = pin!(batches.completed());
        assert!(read.as_mut().now_or_never().is_none());
        issuer.delivered.set(1);
        let (ticket, first) = taking.now_or_never().unwrap().unwrap();
        let _later = batches.enter();
        assert_eq!((ticket, read.as_mut().now_or_never()), (1, None));
        drop(first);
        assert!(read.now_or_never().is_some(), "the later batch writes above all that the reader has seen");
    }

    #[test]
    fn lin_5_a_slow_ticket_is_replaced_if_a_read_has_passed_it() {
        for (has_read, expected) in [(false, 1), (true, 2)] {
            let (batches, issuer) = (PendingBatches::default(), Issuer::default());
            let mut taking = pin!(batches.take_ticket(|| issuer.request(), ready(())));
            assert!(taking.as_mut().now_or_never().is_none());
            assert!(!(has_read && batches.on_read()), "a read does not wait for a slow ticket");
            issuer.delivered.set(2);
            let (ticket, _pending) = taking.now_or_never().unwrap().unwrap();
            assert_eq!(ticket, expected, "LIN-5");
            assert!(batches.on_read());
        }
    }
}
