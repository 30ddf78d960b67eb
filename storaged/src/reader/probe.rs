//! Detects a hung reader (SUP-3), which would otherwise fail all reads of one gateway worker indefinitely.

use mareedb_ipc::Doorbell;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// The time after which a sleeping reader is woken. It then has as long again to run.
const PROBE_INTERVAL: Duration = Duration::from_millis(250);

/// What the serving thread of a reader publishes about itself.
#[derive(Default)]
pub struct Progress {
    pub(super) turns: AtomicU64,
    /// Whether the thread is in the store. It may then be waiting for a stalled disk, so only [`crate::hangs`]
    /// can tell whether it is hung.
    pub(super) is_reading: AtomicBool,
}

/// Watches one reader from another thread.
pub(crate) struct Probe {
    progress: Arc<Progress>,
    ringer: Arc<Doorbell>,
    turns_seen: u64,
    seen_at: Instant,
}

impl Probe {
    /// Creates a probe for the reader that is started with `parts`.
    pub(crate) fn new(parts: &super::Parts) -> Probe {
        let (progress, ringer) = (parts.progress.clone(), parts.ringer.clone());
        Probe { progress, ringer, turns_seen: 0, seen_at: Instant::now() }
    }

    /// Returns whether the reader has run recently. Call this several times per [`PROBE_INTERVAL`].
    pub(crate) fn check(&mut self) -> bool {
        let turns = self.progress.turns.load(Ordering::Relaxed);
        if std::mem::replace(&mut self.turns_seen, turns) != turns || self.progress.is_reading.load(Ordering::Relaxed) {
            self.seen_at = Instant::now();
        }
        let silence = self.seen_at.elapsed();
        if silence > PROBE_INTERVAL {
            self.ringer.ring();
        }
        silence <= 2 * PROBE_INTERVAL
    }
}
