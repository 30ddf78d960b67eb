//! Divides the memory for buffered changes among the feeds and the stored encodings of their changes.

use parking_lot::Mutex;
use std::sync::Arc;

/// The encodings may take the budget divided by this number.
const ENCODED_DIVISOR: usize = 3;

/// The memory for the buffers of all feeds.
pub(super) struct BufferBudget {
    bytes_max: usize,
    totals: Mutex<Totals>,
}

#[derive(Default)]
struct Totals {
    feeds: usize,
    used: usize,
    /// The memory of the encodings, which is not available to the feeds.
    encoded: usize,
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

    pub(super) fn encoded_bytes_max(&self) -> usize {
        self.bytes_max / ENCODED_DIVISOR
    }

    /// Records the memory of the encodings, which must not exceed [`Self::encoded_bytes_max`].
    pub(super) fn set_encoded(&self, bytes: usize) {
        self.totals.lock().encoded = bytes;
    }
}

impl BufferShare {
    /// Returns what the other feeds leave unused, but at least an equal part. They shrink at their next poll.
    pub(super) fn capacity(&self) -> usize {
        let totals = self.budget.totals.lock();
        let bytes_max = self.budget.bytes_max - totals.encoded;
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
