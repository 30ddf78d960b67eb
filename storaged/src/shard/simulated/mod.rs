//! A shard driven by a simulation. It runs the real main loop and the real worker code, one step at a time. Only the
//! executor, the threads and the device are replaced.

mod storage;

pub use storage::SimStorage;

use super::full_disk::FullDisk;
use super::integrity_checks::IntegrityChecker;
use super::main_loop::{IdleTimer, Next, ShardLoop};
use super::maintenance::{self, Maintainer};
use super::threads::{self, CreateReplica, MaintenanceJob, ReadJob, Request, Shared, Threads};
use super::writer::{BatchWriter, InFlight, Written};
use super::{Parts, apply, segment_files};
use crate::exit::ExitReason;
use crate::log::{FileWork, Log, Write};
use crate::state::Store;
use flume::{Receiver, unbounded};
use futures::FutureExt;
use mareedb_ipc::{ExitCode, Gauge};
use parking_lot::MutexGuard;
use std::collections::VecDeque;
use std::io;
use std::time::Duration;

pub use super::threads::Disks;

/// Delay between retries on a full disk.
pub const RETRY_DELAY: Duration = segment_files::FULL_DISK_RETRY;

/// A batch writer that queues writes for the simulation to perform.
#[derive(Default)]
struct SimWriter {
    open: Option<u64>,
    started: Vec<Write>,
    in_flight: InFlight,
    written: VecDeque<Written>,
}

impl BatchWriter for SimWriter {
    fn in_flight(&self) -> &InFlight {
        &self.in_flight
    }

    fn next_written(&mut self) -> Option<Written> {
        let written = self.written.pop_front()?;
        self.in_flight.finish(written.lsn);
        Some(written)
    }

    async fn open(&mut self, segment: u64) -> io::Result<()> {
        self.open = Some(segment);
        Ok(())
    }

    fn segment_name(&self, segment: u64) -> String {
        format!("segment {segment}")
    }

    fn start(&mut self, write: Write) {
        assert_eq!(self.open, Some(write.location.segment), "LOG-2: the batch is not for the open segment");
        self.in_flight.start(write.lsn);
        self.started.push(write);
    }
}

/// A worker thread of the shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Thread {
    /// Applies entries.
    Apply,
    /// Reads logs.
    Read,
    /// Sends and receives snapshots.
    Snapshots,
    /// Flushes the state machines.
    Maintenance,
    /// Creates replicas.
    Create,
    /// Manages segment files.
    Files,
}

impl Thread {
    /// All threads that receive jobs.
    pub const ALL: [Thread; 6] =
        [Thread::Apply, Thread::Read, Thread::Snapshots, Thread::Maintenance, Thread::Create, Thread::Files];
}

/// The outcome of [`SimShard::work`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WorkOutcome {
    /// The thread had no job.
    Idle,
    /// The thread ran one job.
    Worked,
    /// The disk is full. Call [`SimShard::retry_prepare`] after [`RETRY_DELAY`], and do not run this thread until then.
    DiskFull,
}

/// The threads' job queues.
struct Jobs {
    read: Receiver<ReadJob>,
    snapshots: Receiver<Request>,
    maintenance: Receiver<MaintenanceJob>,
    create: Receiver<CreateReplica>,
    files: Receiver<FileWork>,
}

/// A simulated shard that has a log.
pub struct SimShard {
    main_loop: ShardLoop<SimWriter>,
    shared: Shared,
    jobs: Jobs,
    maintainer: Maintainer,
    integrity_checker: IntegrityChecker,
    /// Whether the last attempt to prepare a segment hit a full disk.
    files_full: FullDisk,
    /// Whether the last compaction hit a full disk.
    compaction_full: FullDisk,
    idle: IdleTimer,
}

fn channels() -> (Threads, Jobs) {
    let (read, read_jobs) = unbounded();
    let (snapshots, snapshot_jobs) = unbounded();
    let (maintenance, maintenance_jobs) = unbounded();
    let (create, create_jobs) = unbounded();
    let (files, file_jobs) = unbounded();
    let threads = Threads { read, snapshots, maintenance, periodic: Vec::new(), create, files };
    let jobs = Jobs {
        read: read_jobs,
        snapshots: snapshot_jobs,
        maintenance: maintenance_jobs,
        create: create_jobs,
        files: file_jobs,
    };
    (threads, jobs)
}

impl SimShard {
    fn new(parts: Parts, log: Log) -> SimShard {
        let (shared, (threads, jobs)) = (Shared::new(&parts, log), channels());
        let mut main_loop = ShardLoop::new(&shared, parts, threads, SimWriter::default());
        main_loop.start();
        SimShard {
            main_loop,
            shared,
            jobs,
            maintainer: Maintainer::new(),
            integrity_checker: IntegrityChecker::new(),
            files_full: FullDisk::default(),
            compaction_full: FullDisk::default(),
            idle: IdleTimer::new(),
        }
    }

    /// Runs one iteration of the main loop. Returns `true` if the shard is idle until the doorbell rings.
    ///
    /// # Errors
    /// Returns the exit reason if storaged would exit.
    fn turn(&mut self) -> Result<bool, ExitReason> {
        let next = self.main_loop.turn().now_or_never();
        let next = next.expect("a simulated device opens files immediately")?;
        self.idle.update(&self.shared.log.lock());
        if next == Next::Turn {
            return Ok(false);
        }
        let next = self.main_loop.close_if_idle(&mut self.idle).now_or_never();
        let next = next.expect("a simulated device opens files immediately")?;
        Ok(next == Next::Wait)
    }

    /// Returns the writes that were started since the last call.
    pub fn take_started_writes(&mut self) -> Vec<Write> {
        std::mem::take(&mut self.main_loop.writer.started)
    }

    /// Reports the completion of a write.
    pub fn complete_write(&mut self, lsn: u64, result: io::Result<()>) {
        let writer = &mut self.main_loop.writer;
        let elapsed = writer.in_flight.age(lsn);
        writer.written.push_back(Written { lsn, elapsed, result });
    }

    /// Runs one job of a worker thread.
    ///
    /// # Errors
    /// Returns the exit reason if storaged would exit.
    pub fn work(&mut self, thread: Thread) -> Result<WorkOutcome, ExitReason> {
        let shared = &self.shared;
        match thread {
            Thread::Apply => match shared.applies.pop() {
                Some((group, job)) => apply::serve_one(shared, group, job)?,
                None => return Ok(WorkOutcome::Idle),
            },
            Thread::Read => match self.jobs.read.try_recv() {
                Ok(job) => threads::read_one(shared, &*shared.disk(), job)?,
                Err(_) => return Ok(WorkOutcome::Idle),
            },
            Thread::Snapshots => match self.jobs.snapshots.try_recv() {
                Ok(request) => threads::snapshot_one(shared, request),
                Err(_) => return Ok(WorkOutcome::Idle),
            },
            Thread::Maintenance => match self.jobs.maintenance.try_recv() {
                Ok(job) => {
                    self.maintainer.serve(shared, job)?;
                    self.maintainer.flush_due(shared)?;
                }
                Err(_) => return Ok(WorkOutcome::Idle),
            },
            Thread::Create => match self.jobs.create.try_recv() {
                Ok(job) => {
                    if !threads::create_one(shared, &job, &mut FullDisk::default())? {
                        return Err(ExitReason::internal("the disk that holds the state directory is full"));
                    }
                }
                Err(_) => return Ok(WorkOutcome::Idle),
            },
            Thread::Files => match self.jobs.files.try_recv() {
                Ok(work) => {
                    if segment_files::serve_one(shared, &mut *shared.disk(), work, &mut self.files_full)? {
                        return Ok(WorkOutcome::DiskFull);
                    }
                }
                Err(_) => return Ok(WorkOutcome::Idle),
            },
        }
        Ok(WorkOutcome::Worked)
    }

    /// Returns whether a thread has queued jobs.
    pub fn has_work(&self, thread: Thread) -> bool {
        match thread {
            Thread::Apply => !self.shared.applies.is_empty(),
            Thread::Read => !self.jobs.read.is_empty(),
            Thread::Snapshots => !self.jobs.snapshots.is_empty(),
            Thread::Maintenance => !self.jobs.maintenance.is_empty(),
            Thread::Create => !self.jobs.create.is_empty(),
            Thread::Files => !self.jobs.files.is_empty(),
        }
    }

    /// Lets the log retry preparing a segment after the disk was full.
    pub fn retry_prepare(&self) {
        segment_files::retry(&self.shared);
    }

    /// Runs the flush thread's periodic work.
    ///
    /// # Errors
    /// Returns the exit reason if storaged would exit.
    pub fn flush_due(&mut self) -> Result<(), ExitReason> {
        self.maintainer.flush_due(&self.shared)
    }

    /// Runs the compaction thread's periodic work.
    ///
    /// # Errors
    /// Returns the exit reason if storaged would exit.
    pub fn compact(&mut self) -> Result<(), ExitReason> {
        maintenance::compact_once(&self.shared, &mut self.compaction_full).map(drop)
    }

    /// Runs the integrity thread's periodic work, and returns whether more remains.
    ///
    /// # Errors
    /// Returns the exit reason if storaged would exit.
    pub fn check_integrity(&mut self) -> Result<bool, ExitReason> {
        self.integrity_checker.turn(&self.shared.store)
    }

    /// Counts an I/O error on the status page if the disk caused the exit.
    pub fn record_exit(&self, exit_reason: &ExitReason) {
        if matches!(exit_reason, ExitReason::Failed(ExitCode::Io | ExitCode::DiskFault, _)) {
            self.shared.status_page.add(Gauge::IoErrors, 1);
        }
    }

    /// Returns the state machines.
    pub fn store(&self) -> &Store {
        &self.shared.store
    }

    /// Locks the log.
    pub fn log(&self) -> MutexGuard<'_, Log> {
        self.shared.log.lock()
    }
}

#[cfg(test)]
mod tests;
