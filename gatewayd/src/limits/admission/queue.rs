//! Lets requests wait for a slot in the order of their arrival, for clients that do not retry after a rejection.

use super::{Admission, Kind, Slot};
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::atomic::Ordering;
use std::time::Instant;
use tokio::sync::oneshot;

/// The waiting requests. Each receives a message once a slot has been taken for it.
pub(super) type Queue = Mutex<VecDeque<oneshot::Sender<()>>>;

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
        let mut queue = self.queue.lock();
        if queue.is_empty() && self.take_for_queue() {
            return None;
        }
        if queue.len() == queue.capacity() {
            queue.retain(|waiter| !waiter.is_closed());
            let len = queue.len();
            queue.reserve(len);
        }
        let (sender, receiver) = oneshot::channel();
        queue.push_back(sender);
        Some(Place(self, receiver))
    }

    /// Passes the free slots to the requests that have waited longest.
    pub(super) fn admit_waiting(&self) {
        let mut queue = self.queue.lock();
        while !queue.is_empty() && self.take_for_queue() {
            if queue.pop_front().is_none_or(|waiter| waiter.send(()).is_err()) {
                self.in_use.fetch_sub(1, Ordering::Relaxed);
            }
        }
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
}
