//! LIVE-25: slows down a replica that catches up from the log on a nearly full disk.
//!
//! The leader sends entries faster than they can be applied and their garbage collected. A log that has filled the disk
//! can never be purged, because that needs a flush.

use crate::rt;
use mareedb_ipc::{Gauge, StatusPageReader};
use mareedb_planted::planted;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// The time for each byte while a cleanup is pending, which allows 8 MB a second. Entries must not stop meanwhile,
/// because history expires in logged time.
const CLEANUP_TIME_PER_BYTE: Duration = Duration::from_nanos(125);
const CHECK_INTERVAL: Duration = Duration::from_millis(10);

/// The reasons for which a replica's missed entries have to wait.
#[derive(Default)]
pub struct CatchUpPace {
    awaits_apply: AtomicBool,
    awaits_cleanup: AtomicBool,
}

impl CatchUpPace {
    /// Adapts the pace to the disk space on storaged's status page. `has_backlog` is true while the replica is applying
    /// committed entries.
    pub fn update(&self, disk: &StatusPageReader, has_backlog: bool) {
        planted!(CatchUpFillsDisk => return);
        // The free space is 0 until storaged has measured it.
        let is_below = |reserve| (1..disk.get(reserve)).contains(&disk.get(Gauge::FreeBytes));
        self.awaits_apply.store(has_backlog && is_below(Gauge::PutReserveBytes), Ordering::Relaxed);
        self.awaits_cleanup.store(is_below(Gauge::DeleteReserveBytes), Ordering::Relaxed);
    }

    /// Waits until the replica may store `bytes` of entries that were committed without it. Returns `false` if their
    /// stream is closed meanwhile.
    pub(super) async fn admits(&self, bytes: usize, is_closed: impl Fn() -> bool) -> bool {
        if self.awaits_cleanup.load(Ordering::Relaxed) {
            rt::sleep(CLEANUP_TIME_PER_BYTE.saturating_mul(u32::try_from(bytes).unwrap_or(u32::MAX))).await;
        }
        while self.awaits_apply.load(Ordering::Relaxed) {
            if is_closed() {
                return false;
            }
            rt::sleep(CHECK_INTERVAL).await;
        }
        true
    }
}
