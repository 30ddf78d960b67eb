//! The threads that flush trees, garbage-collect old versions and compact files. They retry on a full disk. No data is
//! lost meanwhile, because it is still in the log.

use super::full_disk::FullDisk;
use super::threads::{Installed, MaintenanceJob, Request, Shared, Wake};
use crate::exit::ExitReason;
use flume::{Receiver, RecvTimeoutError};
use mareedb_ipc::wire::storage::{StorageRequest, StorageResponse};
use mareedb_ipc::world::now;
use nix::libc;
use std::time::{Duration, Instant};

/// Interval at which the trees are flushed if they hold enough data for a file. A restart reapplies the rest from the
/// log.
const FLUSH_INTERVAL: Duration = Duration::from_secs(2);
/// The work since the last flush, which a restart would repeat, that triggers the next flush (LIVE-1).
pub(super) const REPLAY_TIME_MAX: Duration = Duration::from_millis(50);
/// Replaces [`REPLAY_TIME_MAX`] in an idle shard, where a flush delays no write.
const IDLE_REPLAY_TIME_MAX: Duration = Duration::from_millis(5);
/// A shard is idle if it does less than this work in a [`FLUSH_INTERVAL`]. Even then, its groups may log the time.
const IDLE_WORK_MAX: Duration = Duration::from_millis(1);
/// Replaces [`CHECK_INTERVAL`] while entries are being applied.
const BUSY_CHECK_INTERVAL: Duration = Duration::from_millis(20);
/// Interval at which the amount of unflushed data is checked.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// Interval between rounds of garbage collection and compaction. There is no pause while work remains, because flushes
/// keep pace with writes.
const COMPACTION_INTERVAL: Duration = Duration::from_secs(1);

pub(super) fn run(shared: &Shared, jobs: &Receiver<MaintenanceJob>) -> Result<(), ExitReason> {
    let (mut maintainer, mut replay_time) = (Maintainer::new(), Duration::ZERO);
    loop {
        let is_busy = std::mem::replace(&mut replay_time, shared.replicas().replay_time()) != replay_time;
        match jobs.recv_timeout(if is_busy { BUSY_CHECK_INTERVAL } else { CHECK_INTERVAL }) {
            Ok(job) => maintainer.serve(shared, job)?,
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => return Ok(()),
        }
        maintainer.flush_due(shared)?;
    }
}

/// Flushes trees on request, and when enough unflushed data has accumulated.
pub(super) struct Maintainer {
    last_flush: Instant,
    last_flush_duration: Duration,
    /// The start of the current interval in which idleness is measured, and the replay time at that start.
    idle_window: (Instant, Duration),
    flush_full: FullDisk,
    /// `BuildSnapshot` requests that await a response.
    requests: Vec<Request>,
    requests_full: FullDisk,
}

impl Maintainer {
    pub(super) fn new() -> Maintainer {
        Maintainer {
            last_flush: now(),
            last_flush_duration: Duration::ZERO,
            idle_window: (now(), Duration::ZERO),
            flush_full: FullDisk::default(),
            requests: Vec::new(),
            requests_full: FullDisk::default(),
        }
    }

    pub(super) fn serve(&mut self, shared: &Shared, job: MaintenanceJob) -> Result<(), ExitReason> {
        match job {
            MaintenanceJob::BuildSnapshot(request) => self.requests.push(request),
            MaintenanceJob::Installed(Installed { request, group, meta }) => {
                // SM-9: record this before the installation, or anything after it, is acknowledged.
                shared.store.snapshot_logged(group, &meta)?;
                if let Some(request) = request {
                    let body = StorageResponse::Snapshot(meta);
                    shared.responder.respond(request, body);
                }
            }
            MaintenanceJob::Finish => {
                match shared.store.flush_selected(shared.replicas()) {
                    // The next startup reapplies the unflushed entries from the log.
                    Err(error) if error.is_disk_full() => {
                        self.flush_full.report(true, format_args!("final flush: {error}"));
                    }
                    result => result?,
                }
                shared.report(|reports| reports.finished = true);
            }
        }
        Ok(())
    }

    /// Returns the replay time above which a flush is due.
    fn replay_time_max(&mut self, replay_time: Duration, now: Instant) -> Duration {
        let (since, before) = self.idle_window;
        if now.saturating_duration_since(since) < FLUSH_INTERVAL {
            return REPLAY_TIME_MAX;
        }
        self.idle_window = (now, replay_time);
        if replay_time.abs_diff(before) < IDLE_WORK_MAX && self.last_flush < since {
            IDLE_REPLAY_TIME_MAX
        } else {
            REPLAY_TIME_MAX
        }
    }

    /// Runs the flushes that are requested or due. Call this every [`CHECK_INTERVAL`], and after each
    /// [`Maintainer::serve`].
    pub(super) fn flush_due(&mut self, shared: &Shared) -> Result<(), ExitReason> {
        for request in std::mem::take(&mut self.requests) {
            let StorageRequest::BuildSnapshot { group } = request.body else {
                return Err(ExitReason::internal("the flush thread received an unexpected request"));
            };
            match shared.store.flush(group) {
                // Delay the response until there is space, because an error would stop the group repeatedly. The log is
                // retained meanwhile.
                Err(error) if error.is_disk_full() => {
                    self.requests_full.report(true, format_args!("snapshot of {group}: {error}"));
                    self.requests.push(request);
                }
                result => shared.respond(request.number, result.map(StorageResponse::Snapshot)),
            }
        }
        if self.requests.is_empty() {
            self.requests_full.report(false, format_args!("snapshots"));
        }
        let replicas = shared.replicas();
        let (unflushed, share) = (replicas.unflushed_bytes(), shared.unflushed_bytes_max / shared.store.logs());
        let elapsed = now().saturating_duration_since(self.last_flush);
        let due = elapsed > FLUSH_INTERVAL && unflushed > share / 8;
        // A shard may use the budget that the others leave.
        let is_over_budget = unflushed > share && shared.store.unflushed_bytes() > shared.unflushed_bytes_max;
        let replay_time = replicas.replay_time();
        // Flushing hundreds of trees takes long, and must leave the disk to the log at least half of the time.
        let is_slow_to_replay =
            replay_time > self.replay_time_max(replay_time, now()) && elapsed > 2 * self.last_flush_duration;
        if due || is_slow_to_replay || is_over_budget {
            self.last_flush = now();
            let flushed = shared.store.flush_selected(replicas);
            self.last_flush_duration = now().saturating_duration_since(self.last_flush);
            match flushed {
                // The status page reports the free space, and the next call retries.
                Err(error) if error.is_disk_full() => {
                    self.flush_full.report(true, format_args!("flush: {error}"));
                }
                result => {
                    result?;
                    self.flush_full.report(false, format_args!("flush"));
                }
            }
        }
        Ok(())
    }
}

/// Lowers this thread's priority. A compaction occupies a CPU for seconds, whereas a write needs one for only
/// microseconds in each daemon. When all CPUs are busy, compactions still get a third of a normal thread's share.
pub(super) fn yield_to_writes() {
    const NICE: libc::c_int = 5;
    // SAFETY: the call only changes the scheduling priority of the calling thread, which the id 0 denotes on Linux.
    let failed = unsafe { libc::setpriority(libc::PRIO_PROCESS, 0, NICE) };
    if failed != 0 {
        tracing::debug!("cannot lower the thread priority; compactions run at the same priority as writes");
    }
}

/// Garbage-collects old versions and compacts files. This has its own thread, so that flushes never wait for a large
/// compaction.
pub(super) fn compact(shared: &Shared, jobs: &Receiver<Wake>) -> Result<(), ExitReason> {
    yield_to_writes();
    let mut full = FullDisk::default();
    let mut pause = COMPACTION_INTERVAL;
    loop {
        if matches!(jobs.recv_timeout(pause), Err(RecvTimeoutError::Disconnected)) {
            return Ok(());
        }
        pause = if compact_once(shared, &mut full)? { Duration::ZERO } else { COMPACTION_INTERVAL };
    }
}

/// Runs one round of compaction, and returns whether there was any work.
pub(super) fn compact_once(shared: &Shared, full: &mut FullDisk) -> Result<bool, ExitReason> {
    match shared.store.maintain_selected(|| shared.replicas()) {
        Err(error) if error.is_disk_full() => {
            full.report(true, format_args!("maintenance: {error}"));
            Ok(false)
        }
        result => {
            // A cleanup that pauses between its attempts has not recovered.
            if !shared.store.is_cleanup_short_of_space() {
                full.report(false, format_args!("maintenance"));
            }
            Ok(result?)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// LIVE-1
    #[test]
    fn a_shard_that_has_become_idle_flushes_what_a_restart_would_repeat() {
        let (mut maintainer, start) = (Maintainer::new(), now());
        let mut is_due = |(seconds, micros)| {
            let replay_time = Duration::from_micros(micros);
            replay_time > maintainer.replay_time_max(replay_time, start + Duration::from_secs(seconds))
        };
        let samples = [(2, 4_000), (4, 4_000), (6, 20_000), (8, 40_000), (9, 40_000), (10, 40_200)];
        assert_eq!(samples.map(&mut is_due), [false, false, false, false, false, true]);
    }
}
