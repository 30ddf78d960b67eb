//! Tracks the last acknowledged batch of each log.

use mareedb_ipc::{Cell, LogEnd, StatusPageWriter};
use parking_lot::Mutex;

/// The last acknowledged batch of each log. It is stored on the status page, which outlives this process, so that a
/// successor that recovers fewer batches detects the loss (LOG-3).
pub(super) struct Acknowledged {
    status_page: StatusPageWriter,
    batches: Mutex<Vec<LogEnd>>,
}

impl Acknowledged {
    /// Loads the values that a predecessor left on the status page.
    pub(super) fn new(status_page: StatusPageWriter) -> Acknowledged {
        let batches = status_page.reader().read(Cell::LogEnds).unwrap_or_default();
        Acknowledged { status_page, batches: Mutex::new(batches) }
    }

    /// Returns a shard's last acknowledged batch, or 0 if unknown.
    pub(super) fn get(&self, shard: u16) -> u64 {
        let batches = self.batches.lock();
        batches.iter().find(|end| end.shard == shard).map_or(0, |end| end.batch)
    }

    /// Records a batch as acknowledged. Call this before the ring's head moves past the batch.
    pub(super) fn set(&self, shard: u16, batch: u64) {
        let mut batches = self.batches.lock();
        match batches.iter_mut().find(|end| end.shard == shard) {
            Some(end) if end.batch >= batch => return,
            Some(end) => end.batch = batch,
            None => batches.push(LogEnd { shard, batch }),
        }
        self.status_page.put(Cell::LogEnds, &*batches);
    }
}
