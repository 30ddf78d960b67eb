//! Counts reserved bytes or slots, and queues the reservations that do not fit.
//!
//! Each reservation names a *level*, the percentage of the ledger's size that the total must stay within. Those with
//! the same level are served in the order of their arrival, and those with a higher level go first. Callers give small
//! messages a higher level, so that they pass large ones (BODY-2). A release is handed to the next waiter, so a task
//! that is not being polled delays no other.

use mareedb_planted::planted;
use parking_lot::Mutex;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use tokio::sync::oneshot;

/// A percentage of a ledger's size.
pub(crate) type Level = usize;

pub(crate) const FULL: Level = 100;
/// The level of memory that is useful but not needed. It never exceeds half of the size.
pub(crate) const SPARE: Level = 50;

/// A waiter's level and its number in the order of arrival.
type QueuePosition = (Reverse<Level>, u64);

#[derive(Debug, Default)]
struct Queue {
    arrivals: u64,
    waiters: BTreeMap<QueuePosition, (usize, oneshot::Sender<()>)>,
}

/// A reserved amount, and the reservations that wait.
#[derive(Debug, Default)]
pub(crate) struct Ledger {
    size: AtomicUsize,
    reserved: AtomicUsize,
    /// The level of the first waiter, or 0 if there is none. A waiter stores this and then reads `reserved` and `size`.
    /// Those who change them do the opposite, so one side sees the other.
    first_level: AtomicUsize,
    queue: Mutex<Queue>,
}

/// An amount that is reserved or awaited, and is given up on drop.
pub(crate) struct LedgerEntry<'a> {
    ledger: &'a Ledger,
    amount: usize,
    position: Option<QueuePosition>,
}

impl LedgerEntry<'_> {
    /// Leaves it to the caller to [release](Ledger::release) the amount.
    pub(crate) fn keep(mut self) {
        self.amount = 0;
    }
}

impl Drop for LedgerEntry<'_> {
    fn drop(&mut self) {
        if self.position.is_some_and(|position| self.ledger.queue.lock().waiters.remove(&position).is_some()) {
            self.ledger.serve_waiters();
        } else {
            self.ledger.resize(self.amount, 0);
        }
    }
}

impl Ledger {
    pub(crate) fn new(size: usize) -> Ledger {
        Ledger { size: size.into(), ..Ledger::default() }
    }

    pub(crate) fn size(&self) -> usize {
        self.size.load(Ordering::SeqCst)
    }

    /// Changes the size. Reservations beyond a smaller size stay until they are released.
    pub(crate) fn set_size(&self, size: usize) {
        if self.size() != size && self.size.swap(size, Ordering::SeqCst) < size && self.has_waiters() {
            self.serve_waiters();
        }
    }

    pub(crate) fn reserved(&self) -> usize {
        self.reserved.load(Ordering::Relaxed)
    }

    pub(crate) fn has_waiters(&self) -> bool {
        self.first_level.load(Ordering::SeqCst) > 0
    }

    /// Reserves `amount` if it fits. Unless it is spare, any amount fits while three quarters of its level are free, so
    /// nobody waits forever.
    fn add_if_fits(&self, amount: usize, level: Level) -> bool {
        let limit = self.size().saturating_mul(level).div_ceil(FULL);
        let add = |reserved: usize| {
            reserved.checked_add(amount).filter(|total| *total <= limit || (level > SPARE && reserved <= limit / 4))
        };
        self.reserved.try_update(Ordering::SeqCst, Ordering::SeqCst, add).is_ok()
    }

    /// Reserves `amount` if it fits within `level` and no waiter goes first.
    pub(crate) fn try_reserve(&self, amount: usize, level: Level) -> bool {
        planted!(MemoryQueueSkipped => return self.add_if_fits(amount, level));
        level > self.first_level.load(Ordering::SeqCst) && self.add_if_fits(amount, level)
    }

    /// Waits until `amount` fits within `level` and no waiter goes first, and reserves it.
    pub(crate) async fn reserve(&self, amount: usize, level: Level) -> LedgerEntry<'_> {
        if self.try_reserve(amount, level) {
            return LedgerEntry { ledger: self, amount, position: None };
        }
        let (sender, served) = oneshot::channel();
        let position = {
            let mut queue = self.queue.lock();
            queue.arrivals += 1;
            let position = (Reverse(level), queue.arrivals);
            queue.waiters.insert(position, (amount, sender));
            position
        };
        let mut entry = LedgerEntry { ledger: self, amount, position: Some(position) };
        self.serve_waiters();
        served.await.expect("a waiter leaves the queue only when it is served or dropped");
        entry.position = None;
        entry
    }

    /// Releases an amount, and returns the total before that.
    pub(crate) fn release(&self, amount: usize) -> usize {
        let before = self.reserved.fetch_sub(amount, Ordering::SeqCst);
        if self.has_waiters() {
            self.serve_waiters();
        }
        before
    }

    /// Changes a reservation from one amount to another, regardless of the size.
    pub(crate) fn resize(&self, from: usize, to: usize) {
        if to > from {
            self.reserved.fetch_add(to - from, Ordering::SeqCst);
        } else if to < from {
            self.release(from - to);
        }
    }

    fn serve_waiters(&self) {
        let mut served = Vec::new();
        let mut queue = self.queue.lock();
        while let Some(first) = queue.waiters.first_entry() {
            let (Reverse(level), _) = *first.key();
            self.first_level.store(level, Ordering::SeqCst);
            if !self.add_if_fits(first.get().0, level) {
                break;
            }
            served.push(first.remove().1);
        }
        if queue.waiters.is_empty() {
            self.first_level.store(0, Ordering::SeqCst);
        }
        drop(queue);
        for waiter in served {
            // If the waiter is gone, its entry has released the amount.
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
    fn body_2_only_a_higher_level_passes_a_waiter() {
        let is_passed = || {
            let ledger = Ledger::new(100);
            ledger.resize(0, 60);
            let mut first = Box::pin(ledger.reserve(50, 100));
            assert!(first.as_mut().now_or_never().is_none());
            assert!(ledger.reserve(10, 150).now_or_never().is_some());
            ledger.reserve(10, 100).now_or_never().is_some()
        };
        assert!(!is_passed());
        plant(Some(Fault::MemoryQueueSkipped));
        assert!(is_passed());
    }

    #[test]
    fn a_waiter_that_is_cancelled_or_not_polled_delays_no_other() {
        let ledger = Ledger::new(100);
        ledger.resize(0, 60);
        let mut waiters = [50, 20, 30, 30].map(|bytes| Box::pin(ledger.reserve(bytes, 100)));
        assert!(waiters.iter_mut().all(|waiter| waiter.now_or_never().is_none()));
        let [cancelled, unpolled, mut next, last] = waiters;
        drop(cancelled);
        assert_eq!(ledger.reserved(), 80);
        ledger.release(10);
        let entry = next.as_mut().now_or_never().expect("the bytes fit");
        drop((unpolled, last, entry));
        assert_eq!(ledger.reserved(), 50);
        assert!(ledger.try_reserve(50, 100), "nobody waits any longer");
    }

    #[test]
    fn a_reservation_above_the_limit_is_served_once_little_else_is_reserved() {
        let ledger = Ledger::new(100);
        ledger.resize(0, 26);
        let mut huge = Box::pin(ledger.reserve(500, 100));
        assert!(huge.as_mut().now_or_never().is_none());
        ledger.release(1);
        assert!(huge.now_or_never().is_some());
    }

    #[test]
    fn a_larger_size_serves_the_waiters() {
        let ledger = Ledger::new(100);
        ledger.resize(0, 60);
        let mut waiter = Box::pin(ledger.reserve(50, FULL));
        assert!(waiter.as_mut().now_or_never().is_none());
        ledger.set_size(110);
        assert!(waiter.now_or_never().is_some());
    }

    #[test]
    fn threads_that_wait_for_each_other_are_all_served_within_the_limit() {
        let ledger = Ledger::new(100);
        std::thread::scope(|scope| {
            for bytes in [30, 40, 60, 70] {
                let ledger = &ledger;
                scope.spawn(move || {
                    for _ in 0..5_000 {
                        let _entry = block_on(ledger.reserve(bytes, 100));
                        assert!(ledger.reserved() <= 100);
                    }
                });
            }
        });
        assert_eq!(ledger.reserved(), 0);
    }
}
