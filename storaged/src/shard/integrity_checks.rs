//! The thread that computes seals and verifies file checksums. Like compaction, it runs at a lower priority than
//! writes.

use super::full_disk::FullDisk;
use super::maintenance::yield_to_writes;
use super::threads::{Shared, Wake};
use crate::exit::ExitReason;
use crate::state::Store;
use flume::{Receiver, RecvTimeoutError};
use mareedb_ipc::world::now;
use std::time::{Duration, Instant};

/// Interval at which the thread scrubs files. A new seal wakes it earlier.
const INTERVAL: Duration = Duration::from_secs(1);

pub(super) fn run(shared: &Shared, jobs: &Receiver<Wake>) -> Result<(), ExitReason> {
    yield_to_writes();
    let mut integrity_checker = IntegrityChecker::new();
    let mut pause = INTERVAL;
    loop {
        if matches!(jobs.recv_timeout(pause), Err(RecvTimeoutError::Disconnected)) {
            return Ok(());
        }
        let has_more = integrity_checker.turn(&shared.store)?;
        pause = if has_more { Duration::ZERO } else { integrity_checker.until_scrub() };
    }
}

pub(super) struct IntegrityChecker {
    last_scrub: Instant,
    full: FullDisk,
}

impl IntegrityChecker {
    pub(super) fn new() -> IntegrityChecker {
        IntegrityChecker { last_scrub: now(), full: FullDisk::default() }
    }

    /// Returns the time until the next scrub is due. A seal that wakes the thread earlier does not postpone it.
    fn until_scrub(&self) -> Duration {
        (self.last_scrub + INTERVAL).saturating_duration_since(now())
    }

    /// Runs the scrub and seal steps that are due. Returns whether a seal has more steps.
    pub(super) fn turn(&mut self, store: &Store) -> Result<bool, ExitReason> {
        let mut scrubbed = Ok(());
        if self.until_scrub().is_zero() {
            scrubbed = store.scrub();
            // The interval starts now, or a slow scrub would run again after each step of the seals.
            self.last_scrub = now();
        }
        let sealed = store.compute_seals();
        let has_more = matches!(sealed, Ok(true));
        match sealed.and(scrubbed) {
            // The integrity statuses remain in effect in memory, and the next scrub saves them.
            Err(error) if error.is_disk_full() => {
                self.full.report(true, format_args!("manifest: {error}"));
            }
            result => {
                result?;
                self.full.report(false, format_args!("manifest"));
            }
        }
        Ok(has_more)
    }
}
