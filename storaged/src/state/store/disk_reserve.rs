//! Computes the free disk space that deletes and their cleanup need. gatewayd rejects writes that would use it up.
//!
//! A delete takes space before it frees any: it is logged, a small value is copied into the history, and the cleanup
//! writes new tables.

use super::Store;
use crate::io::free_bytes;
use crate::state::replica::compaction::Pressure;
use crate::state::replica::compaction::cleanup::Cleanup;
use mareedb_config::bounds::{
    DISK_RESERVE_BYTES, DISK_RESERVE_FACTOR, DISK_RESERVE_STORED_MIN, DISK_RESERVE_TABLES_MAX,
};
use std::sync::atomic::Ordering;

/// Space for a log segment, a flush, and the bytes that flushes leave free.
const WORKING_BYTES: u64 = DISK_RESERVE_BYTES / 2;
/// Space for a segment of each further log.
const SEGMENT_BYTES: u64 = 16 << 20;

/// The free space thresholds below which writes are rejected.
#[derive(Debug, Default)]
pub(crate) struct Reserve {
    /// The limit for writes that add data.
    pub(crate) puts: u64,
    /// The limit for deletes. It is 0 unless the space of earlier deletes is about to be reclaimed.
    pub(crate) deletes: u64,
}

impl Store {
    /// Returns the free space that the logs and flushes need to continue.
    pub(super) fn working_bytes(&self) -> u64 {
        WORKING_BYTES + (self.logs() - 1) * SEGMENT_BYTES
    }

    /// Computes the reserve for the data that is stored now.
    pub(crate) fn reserve(&self) -> Reserve {
        let (mut tables, mut live_tables, mut is_pending) = (0, 0, false);
        for replica in self.all_replicas().iter().filter(|replica| !replica.integrity.is_quarantined()) {
            let (bytes, disk_bytes) = (replica.tree().table_bytes(), replica.disk_bytes());
            tables += bytes;
            live_tables = bytes.min(replica.with_state(|state| state.data_bytes)).max(live_tables);
            is_pending |= replica.cleanup.lock().is_pending(disk_bytes);
        }
        let unflushed = self.unflushed_bytes();
        let stored = self.data_bytes() + unflushed;
        if stored < DISK_RESERVE_STORED_MIN {
            return Reserve::default();
        }
        let working = self.working_bytes();
        let puts = (2 * working + tables.min(DISK_RESERVE_TABLES_MAX)).min(DISK_RESERVE_FACTOR * stored);
        let deletes = (working + live_tables.min(DISK_RESERVE_TABLES_MAX) / 2).min(puts / 2);
        Reserve { puts: puts + unflushed, deletes: if is_pending { deletes + unflushed } else { 0 } }
    }

    /// Whether the unflushed bytes have changed by a few MiB since this last returned `true`.
    pub(crate) fn take_space_changed(&self, unflushed: u64) -> bool {
        const STEP_BYTES: u64 = 2 << 20;
        let update = |last: u64| (last.abs_diff(unflushed) >= STEP_BYTES).then_some(unflushed);
        self.0.reported_unflushed.try_update(Ordering::Relaxed, Ordering::Relaxed, update).is_ok()
    }

    /// Whether the last cleanup of any replica failed for lack of disk space.
    pub(crate) fn is_cleanup_short_of_space(&self) -> bool {
        self.any_cleanup(Cleanup::is_out_of_space)
    }

    /// Whether `condition` holds for the cleanup of any replica that is not in quarantine.
    pub(super) fn any_cleanup(&self, condition: fn(&Cleanup) -> bool) -> bool {
        let replicas = self.all_replicas();
        replicas.iter().any(|replica| !replica.integrity.is_quarantined() && condition(&replica.cleanup.lock()))
    }

    /// Compares the free space with the reserve for puts.
    pub(super) fn pressure(&self) -> Pressure {
        let reserve = self.reserve().puts;
        match free_bytes(self.dir()) {
            Ok(free) if free < reserve => Pressure::Full,
            Ok(free) if free < 2 * reserve => Pressure::Scarce,
            _ => Pressure::None,
        }
    }
}
