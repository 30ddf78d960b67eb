//! The thread that computes seals and compares files with their checksums. It takes processor time after writes, as merges do.

use super::full_disk::FullDisk;
use super::maintenance::yield_to_writes;
use super::threads::{Never, Shared};
use crate::exit::Ended;
use crate::state::Store;
use flume::{Receiver, RecvTimeoutError};
use mareedb_ipc::world::now;
use std::time::{Duration, Instant};

/// How often it looks for a seal to compute, and at the files.
const INTERVAL: Duration = Duration::from_secs(1);

pub(super) fn run(shared: &Shared, jobs: &Receiver<Never>) -> Result<(), Ended> {
    yield_to_writes();
    let mut auditor = Auditor::new();
    let mut pause = INTERVAL;
    loop {
        match jobs.recv_timeout(pause) {
            Ok(never) => match never {},
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => return Ok(()),
        }
        let has_more = auditor.turn(&shared.store)?;
        pause = if has_more { Duration::ZERO } else { INTERVAL };
    }
}

pub(super) struct Auditor {
    last_scrub: Instant,
    full: FullDisk,
}

impl Auditor {
    pub(super) fn new() -> Auditor {
        Auditor { last_scrub: now(), full: FullDisk::default() }
    }

    /// Does what is due. Returns whether a seal has more steps.
    pub(super) fn turn(&mut self, store: &Store) -> Result<bool, Ended> {
        let mut scrubbed = Ok(());
        if now().saturating_duration_since(self.last_scrub) >= INTERVAL {
            self.last_scrub = now();
            scrubbed = store.scrub();
        }
        let sealed = store.compute_seals();
        let has_more = matches!(sealed, Ok(true));
        match sealed.and(scrubbed) {
            // The standings hold in memory, and the next scrub saves them.
            Err(error) if error.is_disk_full() => {
                self.full.report(true, format_args!("manifest: {error}"));
            }
            done => {
                done?;
                self.full.report(false, format_args!("manifest"));
            }
        }
        Ok(has_more)
    }
}
