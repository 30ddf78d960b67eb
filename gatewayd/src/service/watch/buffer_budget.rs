//! Divides the memory for buffered changes among the feeds.

use parking_lot::Mutex;
use std::sync::Arc;

/// The memory for the buffers of all feeds.
pub(super) struct BufferBudget {
    bytes_max: usize,
    totals: Mutex<Totals>,
}

#[derive(Default)]
struct Totals {
    feeds: usize,
    used: usize,
}

/// One feed's use of the budget, released on drop.
pub(super) struct BufferShare {
    budget: Arc<BufferBudget>,
    used: usize,
}

impl BufferBudget {
    pub(super) fn new(bytes_max: usize) -> Arc<BufferBudget> {
        Arc::new(BufferBudget { bytes_max, totals: Mutex::default() })
    }

    pub(super) fn share(self: &Arc<Self>) -> BufferShare {
        self.totals.lock().feeds += 1;
        BufferShare { budget: self.clone(), used: 0 }
    }
}

impl BufferShare {
    /// Returns what the other feeds leave unused, but at least an equal part. They shrink at their next poll.
    pub(super) fn capacity(&self) -> usize {
        let (bytes_max, totals) = (self.budget.bytes_max, self.budget.totals.lock());
        bytes_max.saturating_sub(totals.used - self.used).max(bytes_max / totals.feeds)
    }

    pub(super) fn set_used(&mut self, bytes: usize) {
        let mut totals = self.budget.totals.lock();
        totals.used = totals.used - std::mem::replace(&mut self.used, bytes) + bytes;
    }
}

impl Drop for BufferShare {
    fn drop(&mut self) {
        self.set_used(0);
        self.budget.totals.lock().feeds -= 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn busy_feeds_share_the_budget_and_idle_ones_take_none() {
        let budget = BufferBudget::new(1_000);
        let mut shares: Vec<_> = (0..10).map(|_| budget.share()).collect();
        assert_eq!(shares[0].capacity(), 1_000);
        for _ in 0..2 {
            shares.iter_mut().for_each(|share| share.set_used(share.capacity()));
        }
        assert!(shares.iter().all(|share| share.used == 100));
        shares.truncate(2);
        assert_eq!(shares[0].capacity(), 900);
    }
}
