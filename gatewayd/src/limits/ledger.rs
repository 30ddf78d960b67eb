//! Counts reserved bytes, and queues the reservations that do not fit.
//!
//! Each reservation names the limit that the total must stay within. Those with the same limit are served in the order
//! of their arrival, and those with a higher limit go first. Callers give small messages a higher limit, so that they
//! pass large ones (BODY-2). Released bytes are handed to the next waiter, so a task that is not being polled delays no
//! other.

use mareedb_planted::planted;
use parking_lot::Mutex;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use tokio::sync::oneshot;

/// A waiter's limit and its number in the order of arrival.
type Place = (Reverse<usize>, u64);

#[derive(Debug, Default)]
struct Queue {
    arrivals: u64,
    waiters: BTreeMap<Place, (usize, oneshot::Sender<()>)>,
}

/// A number of reserved bytes, and the reservations that wait.
#[derive(Debug, Default)]
pub(crate) struct Ledger {
    reserved: AtomicUsize,
    /// The limit of the first waiter, or 0 if there is none. A waiter stores this and then reads `reserved`, and
    /// `release` does the opposite, so one of them sees the other.
    first_limit: AtomicUsize,
    queue: Mutex<Queue>,
}

/// Bytes that are reserved or awaited, and are given up on drop.
pub(crate) struct Claim<'a> {
    ledger: &'a Ledger,
    bytes: usize,
    place: Option<Place>,
}

impl Claim<'_> {
    /// Leaves it to the caller to [release](Ledger::release) the bytes.
    pub(crate) fn keep(mut self) {
        self.bytes = 0;
    }
}

impl Drop for Claim<'_> {
    fn drop(&mut self) {
        if self.place.is_some_and(|place| self.ledger.queue.lock().waiters.remove(&place).is_some()) {
            self.ledger.serve_waiters();
        } else {
            self.ledger.release(self.bytes);
        }
    }
}

impl Ledger {
    /// Returns the number of reserved bytes.
    pub(crate) fn reserved(&self) -> usize {
        self.reserved.load(Ordering::Relaxed)
    }

    #[cfg(test)]
    pub(crate) fn has_waiters(&self) -> bool {
        self.first_limit.load(Ordering::SeqCst) > 0
    }

    /// Reserves `bytes` regardless of any limit.
    pub(crate) fn add(&self, bytes: usize) {
        self.reserved.fetch_add(bytes, Ordering::SeqCst);
    }

    /// Reserves `bytes` regardless of the waiters, unless more than `reserved_max` are already reserved.
    pub(crate) fn add_unless_above(&self, bytes: usize, reserved_max: usize) -> bool {
        let add = |reserved: usize| reserved.checked_add(bytes).filter(|_| reserved <= reserved_max);
        self.reserved.try_update(Ordering::SeqCst, Ordering::SeqCst, add).is_ok()
    }

    /// Reserves `bytes` if they fit. Any size fits while three quarters of the limit are free, so nobody waits forever.
    fn add_if_fits(&self, bytes: usize, limit: usize) -> bool {
        self.add_unless_above(bytes, limit.saturating_sub(bytes).max(limit / 4))
    }

    /// Reserves `bytes` if they fit within `limit` and no waiter goes first.
    pub(crate) fn try_reserve(&self, bytes: usize, limit: usize) -> bool {
        planted!(MemoryQueueSkipped => return self.add_if_fits(bytes, limit));
        limit > self.first_limit.load(Ordering::SeqCst) && self.add_if_fits(bytes, limit)
    }

    /// Waits until `bytes` fit within `limit` and no waiter goes first, and reserves them.
    pub(crate) async fn reserve_in_turn(&self, bytes: usize, limit: usize) -> Claim<'_> {
        if self.try_reserve(bytes, limit) {
            return Claim { ledger: self, bytes, place: None };
        }
        let (sender, served) = oneshot::channel();
        let place = {
            let mut queue = self.queue.lock();
            queue.arrivals += 1;
            let place = (Reverse(limit), queue.arrivals);
            queue.waiters.insert(place, (bytes, sender));
            place
        };
        let mut claim = Claim { ledger: self, bytes, place: Some(place) };
        self.serve_waiters();
        served.await.expect("a waiter leaves the queue only when it is served or dropped");
        claim.place = None;
        claim
    }

    /// Releases reserved bytes.
    pub(crate) fn release(&self, bytes: usize) {
        if bytes == 0 {
            return;
        }
        self.reserved.fetch_sub(bytes, Ordering::SeqCst);
        if self.first_limit.load(Ordering::SeqCst) > 0 {
            self.serve_waiters();
        }
    }

    /// Changes a reservation from one size to another, regardless of any limit.
    pub(crate) fn resize(&self, from: usize, to: usize) {
        if to > from { self.add(to - from) } else { self.release(from - to) }
    }

    fn serve_waiters(&self) {
        let mut served = Vec::new();
        let mut queue = self.queue.lock();
        while let Some(first) = queue.waiters.first_entry() {
            let (Reverse(limit), _) = *first.key();
            self.first_limit.store(limit, Ordering::SeqCst);
            if !self.add_if_fits(first.get().0, limit) {
                break;
            }
            served.push(first.remove().1);
        }
        if queue.waiters.is_empty() {
            self.first_limit.store(0, Ordering::SeqCst);
        }
        drop(queue);
        for waiter in served {
            // If the waiter is gone, its claim has released the bytes.
            let _ = waiter.send(());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;
    use futures::executor::block_on;
    use mareedb_planted::{Fault, plant};

    #[test]
    fn body_2_only_a_higher_limit_passes_a_waiter() {
        let is_passed = || {
            let ledger = Ledger::default();
            ledger.add(60);
            let mut first = Box::pin(ledger.reserve_in_turn(50, 100));
            assert!(first.as_mut().now_or_never().is_none());
            assert!(ledger.reserve_in_turn(10, 150).now_or_never().is_some());
            ledger.reserve_in_turn(10, 100).now_or_never().is_some()
        };
        assert!(!is_passed());
        plant(Some(Fault::MemoryQueueSkipped));
        assert!(is_passed());
    }

    #[test]
    fn a_waiter_that_is_cancelled_or_not_polled_delays_no_other() {
        let ledger = Ledger::default();
        ledger.add(60);
        let mut waiters = [50, 20, 30, 30].map(|bytes| Box::pin(ledger.reserve_in_turn(bytes, 100)));
        assert!(waiters.iter_mut().all(|waiter| waiter.now_or_never().is_none()));
        let [cancelled, unpolled, mut next, last] = waiters;
        drop(cancelled);
        assert_eq!(ledger.reserved(), 80);
        ledger.release(10);
        let claim = next.as_mut().now_or_never().expect("the bytes fit");
        drop((unpolled, last, claim));
        assert_eq!(ledger.reserved(), 50);
        assert!(ledger.try_reserve(50, 100), "nobody waits any longer");
    }

    #[test]
    fn a_reservation_above_the_limit_is_served_once_little_else_is_reserved() {
        let ledger = Ledger::default();
        ledger.add(26);
        let mut huge = Box::pin(ledger.reserve_in_turn(500, 100));
        assert!(huge.as_mut().now_or_never().is_none());
        ledger.release(1);
        assert!(huge.now_or_never().is_some());
    }

    #[test]
    fn threads_that_wait_for_each_other_are_all_served_within_the_limit() {
        let ledger = Ledger::default();
        std::thread::scope(|scope| {
            for bytes in [30, 40, 60, 70] {
                let ledger = &ledger;
                scope.spawn(move || {
                    for _ in 0..5_000 {
                        let _claim = block_on(ledger.reserve_in_turn(bytes, 100));
                        assert!(ledger.reserved() <= 100);
                    }
                });
            }
        });
        assert_eq!(ledger.reserved(), 0);
    }
}
