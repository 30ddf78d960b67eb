//! Lets requests wait for a slot in the order of their arrival, for clients that do not retry after a rejection.

use super::{Admission, Kind, Slot};
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;
use tokio::sync::oneshot;

/// The waiting requests.
#[derive(Debug, Default)]
pub(super) struct Queue {
    /// Each waiter receives a message once a slot has been taken for it.
    waiters: Mutex<VecDeque<oneshot::Sender<()>>>,
    /// Lets requests avoid the lock while none waits. It changes only under the lock.
    ///
    /// A waiter sets it and then looks for a free slot, whereas a release frees a slot and then reads it. All four
    /// accesses are sequentially consistent, so at least one side notices the other.
    has_waiters: AtomicBool,
}

/// A place in the queue. Dropping it releases a slot that has been granted but not received.
struct Place<'a>(&'a Admission, oneshot::Receiver<()>);

impl Drop for Place<'_> {
    fn drop(&mut self) {
        self.1.close();
        if self.1.try_recv().is_ok() {
            self.0.release(Instant::now);
        }
    }
}

impl Admission {
    /// Waits for a slot. The caller must limit the time and the number of waiting requests.
    pub async fn acquire(&self, kind: Kind) -> Slot<'_> {
        if let Some(mut place) = self.take_or_enqueue() {
            self.on_rejection(Instant::now());
            // A slot may have been released before this request was in the queue.
            self.admit_waiting();
            (&mut place.1).await.expect("the queue drops only the places that were abandoned");
        }
        Slot { admission: self, kind, started: Instant::now() }
    }

    /// Leaves an eighth of the slots to requests that cannot wait, which a queue would otherwise lock out.
    fn take_for_queue(&self) -> bool {
        let limit = self.limit();
        self.take_below(limit - limit / 8)
    }

    fn take_or_enqueue(&self) -> Option<Place<'_>> {
        if !self.queue.has_waiters.load(Ordering::SeqCst) && self.take_for_queue() {
            return None;
        }
        let mut queue = self.queue.waiters.lock();
        if queue.len() == queue.capacity() {
            queue.retain(|waiter| !waiter.is_closed());
            let len = queue.len();
            queue.reserve(len);
        }
        let (sender, receiver) = oneshot::channel();
        queue.push_back(sender);
        self.queue.has_waiters.store(true, Ordering::SeqCst);
        Some(Place(self, receiver))
    }

    /// Passes the free slots to the requests that have waited longest.
    pub(super) fn admit_waiting(&self) {
        if !self.queue.has_waiters.load(Ordering::SeqCst) {
            return;
        }
        let mut queue = self.queue.waiters.lock();
        while !queue.is_empty() && self.take_for_queue() {
            if queue.pop_front().is_none_or(|waiter| waiter.send(()).is_err()) {
                self.in_use.fetch_sub(1, Ordering::SeqCst);
            }
        }
        self.queue.has_waiters.store(!queue.is_empty(), Ordering::SeqCst);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;
    use std::time::Duration;

    #[test]
    fn slots_pass_to_the_waiters_in_order_and_none_is_lost() {
        let admission = Admission::new(8, Duration::ZERO);
        let mut held: Vec<_> = std::iter::from_fn(|| admission.acquire(Kind::Write).now_or_never()).collect();
        let mut waiters = [(); 4].map(|()| Box::pin(admission.acquire(Kind::Write)));
        assert!(waiters.iter_mut().all(|waiter| waiter.now_or_never().is_none()));
        assert!(admission.try_acquire(Kind::Get).is_some(), "a request that cannot wait should get a slot");
        let [leaves_early, leaves_with_slot, third, mut fourth] = waiters;
        drop((leaves_early, held.pop(), leaves_with_slot));
        assert!(fourth.as_mut().now_or_never().is_none());
        assert!(third.now_or_never().is_some());
        assert!(fourth.now_or_never().is_some());
        drop(held);
        assert_eq!(admission.usage(), (0, 8));
    }

    #[test]
    fn a_release_on_another_thread_always_reaches_a_waiter() {
        let admission = Admission::new(1, Duration::ZERO);
        let take_turns = || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
            runtime.block_on(async {
                for _ in 0..2_000 {
                    let slot = tokio::time::timeout(Duration::from_secs(30), admission.acquire(Kind::Write)).await;
                    assert!(slot.is_ok(), "the waiter was not woken");
                }
            });
        };
        std::thread::scope(|scope| {
            scope.spawn(take_turns);
            take_turns();
        });
        assert_eq!(admission.usage(), (0, 1));
    }
}
