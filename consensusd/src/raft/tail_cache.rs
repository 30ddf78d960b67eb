//! Bounds the log entries that consensusd keeps in memory.
//!
//! **Invariant.** RAM-2: the groups of a shard share one limit, so their number does not matter. The oldest batch is
//! evicted first, whichever group it belongs to. Evicted entries are read from storaged.

use mareedb_planted::planted;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::{Arc, Weak};

/// The cached entries of one group.
pub(super) trait Tail: Send + Sync {
    /// Drops the entries up to an index.
    fn evict(&self, upto: u64);
}

/// The cached batches of a shard's groups.
pub struct TailCache {
    bytes_max: usize,
    /// The batches from oldest to newest, and their total size. Lock this before any group's log.
    batches: Mutex<(VecDeque<Batch>, usize)>,
}

/// Entries that were appended together. They count until they are evicted, even if their log has dropped them.
struct Batch {
    tail: Weak<dyn Tail>,
    last_index: u64,
    bytes: usize,
}

impl TailCache {
    /// Creates a cache of `bytes_max` bytes. It always keeps the newest batch.
    pub fn new(bytes_max: usize) -> Arc<TailCache> {
        Arc::new(TailCache { bytes_max, batches: Mutex::default() })
    }

    /// Counts a batch that `tail` has cached, and evicts those that no longer fit.
    pub(super) fn add(&self, tail: Weak<dyn Tail>, last_index: u64, bytes: usize) {
        let (batches, total) = &mut *self.batches.lock();
        *total += bytes;
        while let Some(oldest) = batches.pop_front_if(|_| *total > self.bytes_max) {
            *total -= oldest.bytes;
            planted!(TailCachePerGroup if !oldest.tail.ptr_eq(&tail) => continue);
            if let Some(tail) = oldest.tail.upgrade() {
                tail.evict(oldest.last_index);
            }
        }
        batches.push_back(Batch { tail, last_index, bytes });
    }
}
