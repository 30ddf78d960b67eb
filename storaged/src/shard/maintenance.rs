//! The threads that flush trees, collect old versions and merge files. On a full disk they try again: nothing is lost meanwhile, since
//! the log has it.

use super::full_disk::FullDisk;
use super::threads::{Installed, MaintenanceJob, Never, Request, Shared};
use crate::exit::Ended;
use flume::{Receiver, RecvTimeoutError};
use mareedb_ipc::wire::storage::{StorageAnswer, StorageRequest};
use mareedb_ipc::world::now;
use nix::libc;
use std::time::{Duration, Instant};

/// How often trees with enough for a file are flushed: a restart applies the rest again.
const FLUSH_INTERVAL: Duration = Duration::from_secs(2);
/// How often unflushed bytes are checked.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// How often old versions are collected and files merged, unless there is more to merge: flushes come as fast as writes do.
const MERGE_INTERVAL: Duration = Duration::from_secs(1);

pub(super) fn run(shared: &Shared, jobs: &Receiver<MaintenanceJob>) -> Result<(), Ended> {
    let mut maintainer = Maintainer::new();
    loop {
        match jobs.recv_timeout(CHECK_INTERVAL) {
            Ok(job) => maintainer.serve(shared, job)?,
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => return Ok(()),
        }
        maintainer.flush_due(shared)?;
    }
}

/// Flushes trees for requests, and when there is enough to flush.
pub(super) struct Maintainer {
    last_flush: Instant,
    flush_full: FullDisk,
    /// `BuildSnapshot` requests without an answer.
    requests: Vec<Request>,
    requests_full: FullDisk,
}

impl Maintainer {
    pub(super) fn new() -> Maintainer {
        Maintainer {
            last_flush: now(),
            flush_full: FullDisk::default(),
            requests: Vec::new(),
            requests_full: FullDisk::default(),
        }
    }

    pub(super) fn serve(&mut self, shared: &Shared, job: MaintenanceJob) -> Result<(), Ended> {
        match job {
            MaintenanceJob::BuildSnapshot(request) => self.requests.push(request),
            MaintenanceJob::Installed(Installed { request, group, meta }) => {
                // SM-9: before the installation, or anything after it, is acknowledged.
                shared.store.snapshot_logged(group, &meta)?;
                if let Some(request) = request {
                    let body = StorageAnswer::Snapshot(meta);
                    shared.answers.answer(request, body);
                }
            }
            MaintenanceJob::Finish => {
                match shared.store.flush_all() {
                    // The next start applies it from the log.
                    Err(error) if error.is_disk_full() => {
                        self.flush_full.report(true, format_args!("the last flush: {error}"));
                    }
                    done => done?,
                }
                shared.report(|reports| reports.finished = true);
            }
        }
        Ok(())
    }

    /// To be called every [`CHECK_INTERVAL`], and after each [`Maintainer::serve`].
    pub(super) fn flush_due(&mut self, shared: &Shared) -> Result<(), Ended> {
        for request in std::mem::take(&mut self.requests) {
            let StorageRequest::BuildSnapshot { group } = request.body else {
                return Err(Ended::broken("a request that flushes nothing"));
            };
            match shared.store.flush(group) {
                // The answer waits for room, since an error would end the group, again and again. Until then the log is kept.
                Err(error) if error.is_disk_full() => {
                    self.requests_full.report(true, format_args!("a snapshot of {group}: {error}"));
                    self.requests.push(request);
                }
                done => shared.answer(request.number, done.map(StorageAnswer::Snapshot)),
            }
        }
        if self.requests.is_empty() {
            self.requests_full.report(false, format_args!("snapshots"));
        }
        let unflushed = shared.store.unflushed_bytes();
        let passed = now().saturating_duration_since(self.last_flush);
        let due = passed > FLUSH_INTERVAL && unflushed > shared.unflushed_bytes_max / 8;
        if due || unflushed > shared.unflushed_bytes_max {
            self.last_flush = now();
            match shared.store.flush_all() {
                // The board shows the free bytes, and the next call tries again.
                Err(error) if error.is_disk_full() => {
                    self.flush_full.report(true, format_args!("flush: {error}"));
                }
                done => {
                    done?;
                    self.flush_full.report(false, format_args!("flush"));
                }
            }
        }
        Ok(())
    }
}

/// Lowers this thread's priority: a merge takes a processor for seconds, and a write that is under way needs one for microseconds in each daemon. Where all
/// processors are busy, merges still get a third of what another thread does.
pub(super) fn yield_to_writes() {
    const NICE: libc::c_int = 5;
    // SAFETY: it only changes how the calling thread, which 0 means on Linux, is scheduled.
    let failed = unsafe { libc::setpriority(libc::PRIO_PROCESS, 0, NICE) };
    if failed != 0 {
        tracing::debug!("merges run at the priority of writes");
    }
}

/// Collects old versions and merges files; the flushing thread must not wait for a large merge.
pub(super) fn merge(shared: &Shared, jobs: &Receiver<Never>) -> Result<(), Ended> {
    yield_to_writes();
    let mut full = FullDisk::default();
    let mut pause = MERGE_INTERVAL;
    loop {
        match jobs.recv_timeout(pause) {
            Ok(never) => match never {},
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => return Ok(()),
        }
        pause = if merge_once(shared, &mut full)? { Duration::ZERO } else { MERGE_INTERVAL };
    }
}

/// Returns whether there was anything to merge.
pub(super) fn merge_once(shared: &Shared, full: &mut FullDisk) -> Result<bool, Ended> {
    match shared.store.maintain() {
        Err(error) if error.is_disk_full() => {
            full.report(true, format_args!("maintenance: {error}"));
            Ok(false)
        }
        done => {
            // A cleanup that pauses between its attempts has not recovered.
            if !shared.store.is_cleanup_short_of_space() {
                full.report(false, format_args!("maintenance"));
            }
            Ok(done?)
        }
    }
}
