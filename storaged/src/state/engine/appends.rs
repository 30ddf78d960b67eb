//! Tracks appends: writes of a key above all earlier current keys, as in a restore or a sorted import.
//!
//! Every flushed table spans several keyspaces, so its key range does not rule out a lookup of such a key.

use mareedb_ipc::world::now;
use parking_lot::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// Minimum size of the appends in a memtable that indicates a bulk load.
const BULK_BYTES_MIN: u64 = 4 << 20;
/// A bulk load is over when no such memtable has been sealed for this long.
const BULK_PAUSE_MAX: Duration = Duration::from_secs(3);

/// The appends to one tree.
pub(super) struct Appends {
    /// The highest current key ever written, or `None` if the tree had data when it was opened.
    highest: Option<Mutex<Vec<u8>>>,
    /// Size of the appends in the active memtable.
    bytes: AtomicU64,
    /// When the last memtable of a bulk load was sealed.
    last_bulk: Mutex<Option<Instant>>,
}

impl Appends {
    pub(super) fn new(is_tree_empty: bool) -> Appends {
        Appends { highest: is_tree_empty.then(Mutex::default), bytes: AtomicU64::new(0), last_bulk: Mutex::new(None) }
    }

    fn highest_for(&self, key: &[u8]) -> Option<&Mutex<Vec<u8>>> {
        self.highest.as_ref().filter(|_| key.first() == Some(&b'd'))
    }

    /// Records a key that is about to be inserted, and returns whether it is an append.
    pub(super) fn record(&self, key: &[u8]) -> bool {
        let Some(highest) = self.highest_for(key) else {
            return false;
        };
        let mut highest = highest.lock();
        let is_append = key > highest.as_slice();
        if is_append {
            highest.clear();
            highest.extend_from_slice(key);
        }
        is_append
    }

    /// Counts the memtable space that an append uses.
    pub(super) fn add_bytes(&self, bytes: u64) {
        self.bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Records that the active memtable was sealed.
    pub(super) fn on_seal(&self, memtable_bytes: u64) {
        if self.bytes.swap(0, Ordering::Relaxed) >= BULK_BYTES_MIN.max(memtable_bytes / 2) {
            *self.last_bulk.lock() = Some(now());
        }
    }

    /// Returns whether a recent, large memtable consisted mostly of appends.
    pub(super) fn is_bulk_load(&self) -> bool {
        let last = *self.last_bulk.lock();
        last.is_some_and(|at| now().saturating_duration_since(at) < BULK_PAUSE_MAX)
    }

    /// Returns `true` only if the key has never been inserted.
    pub(super) fn is_known_absent(&self, key: &[u8]) -> bool {
        self.highest_for(key).is_some_and(|highest| key > highest.lock().as_slice())
    }
}
