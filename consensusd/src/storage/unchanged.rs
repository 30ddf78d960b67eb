//! Tracks the latest committed entries of the meta group that leave its records unchanged. Transactions across
//! partitions log rounds faster than the metadata is reloaded, and those must not make it count as outdated.

use parking_lot::Mutex;
use std::sync::Arc;
use tokio::sync::Notify;

/// A range of log indexes at all of which the records are equal. Clones share the same range.
#[derive(Clone, Default)]
pub struct UnchangedRecords(Arc<Shared>);

#[derive(Default)]
struct Shared {
    /// The first and the last index.
    range: Mutex<(u64, u64)>,
    recorded: Notify,
}

impl UnchangedRecords {
    /// Records a committed entry. Any entry that was skipped, as by a snapshot, counts as a change.
    pub fn record(&self, index: u64, keeps_records: bool) {
        let mut range = self.0.range.lock();
        let continues = keeps_records && index == range.1 + 1;
        *range = (if continues { range.0 } else { index }, index);
        drop(range);
        self.0.recorded.notify_waiters();
    }

    /// Whether records that were read at index `read_at` are known to include all changes up to `index`.
    pub fn is_current(&self, read_at: u64, index: u64) -> bool {
        let (first, last) = *self.0.range.lock();
        index <= read_at || (first <= read_at && index <= last)
    }

    /// Waits until the entry at `index`, or a later one, has been recorded.
    pub async fn wait_for(&self, index: u64) {
        loop {
            let recorded = self.0.recorded.notified();
            let last = self.0.range.lock().1;
            if last >= index {
                return;
            }
            recorded.await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mem_8_only_entries_that_are_known_to_keep_the_records_leave_them_current() {
        let unchanged = UnchangedRecords::default();
        for (index, keeps_records) in [(1, true), (2, false), (3, true), (4, true)] {
            unchanged.record(index, keeps_records);
        }
        assert!(unchanged.is_current(2, 4) && unchanged.is_current(9, 9));
        assert!(!unchanged.is_current(1, 4), "entry 2 is a change");
        assert!(!unchanged.is_current(4, 5), "entry 5 is unknown");
        unchanged.record(7, true);
        assert!(!unchanged.is_current(4, 7), "entries 5 and 6 were skipped");
    }
}
