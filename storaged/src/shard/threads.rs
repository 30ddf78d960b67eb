//! Threads beside the main loop, for everything that may block: one applies entries ([`apply`]), one reads logs, one moves snapshots, one
//! flushes trees and one merges their files ([`maintenance`]), one computes seals and checks files ([`integrity_checks`]), one creates replicas, one works on segment files ([`segment_files`]). They answer
//! consensusd themselves, and leave [`Reports`] for the main loop.
//!
//! Their queues are flume's, since a thread that waits there sleeps at once. Those of std and crossbeam look again and again before, which
//! took a sixth of a put's CPU.

use super::full_disk::FullDisk;
use super::responses::Answers;
use super::{apply, integrity_checks, maintenance, segment_files};
use crate::exit::Ended;
use crate::io::Disk;
use crate::log::{FileWork, Log, Plan};
use crate::state::{Store, StoreError};
use flume::{Receiver, Sender, unbounded};
use mareedb_ipc::wire::lasting::log::{KeyRange, LogEntry, SnapshotMeta};
use mareedb_ipc::wire::storage::{StorageAnswer, StorageRequest};
use mareedb_ipc::wire::{GroupId, ReplicaId};
use mareedb_ipc::{Bell, BoardWriter};
use parking_lot::Mutex;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

/// A request of consensusd.
pub(super) struct Request {
    pub(super) number: u64,
    pub(super) body: StorageRequest,
}

/// A job of the applying thread.
pub(super) enum ApplyJob {
    Request(Request),
    /// Removes the state of a replica that the log has dropped.
    Drop(GroupId, ReplicaId),
}

/// A job of the reading thread.
pub(super) enum ReadJob {
    Request(Request),
    /// Reads entries that are to be moved to a later segment.
    Cold(Vec<Plan>),
}

/// The merging and the auditing thread get no jobs.
pub(super) enum Never {}

/// A job of the flushing thread.
pub(super) enum MaintenanceJob {
    BuildSnapshot(Request),
    /// The log has the record of a snapshot: record that in the tree (SM-9), then answer.
    Installed(Installed),
    /// Flush everything before the process ends.
    Finish,
}

/// A replica that is to be created, which takes about ten syncs.
pub(super) struct CreateReplica {
    pub(super) group: GroupId,
    pub(super) replica: ReplicaId,
    pub(super) range: KeyRange,
}

/// A snapshot that has become a group's state.
pub(super) struct Installed {
    /// `None` after a restart.
    pub(super) request: Option<u64>,
    pub(super) group: GroupId,
    pub(super) meta: SnapshotMeta,
}

/// What threads report to the main loop.
#[derive(Default)]
pub(super) struct Reports {
    pub(super) installed: Vec<Installed>,
    pub(super) moved: Option<Vec<(GroupId, Vec<LogEntry>)>>,
    pub(super) finished: bool,
    pub(super) replica_created: bool,
    pub(super) replica_dropped: bool,
    /// Requests of the applying thread whose reports are here.
    pub(super) applies_done: u64,
    /// The main loop waits for the next of them.
    pub(super) ring_after_apply: bool,
    /// Why a thread ended.
    pub(super) failed: Option<Ended>,
}

/// The threads' job queues, bounded by how many requests consensusd has open.
pub(super) struct Threads {
    pub(super) apply: Sender<ApplyJob>,
    pub(super) read: Sender<ReadJob>,
    pub(super) snapshots: Sender<Request>,
    pub(super) maintenance: Sender<MaintenanceJob>,
    /// The merging and the auditing thread end when these are dropped.
    #[allow(dead_code, reason = "they are held")]
    pub(super) periodic: Vec<Sender<Never>>,
    pub(super) create: Sender<CreateReplica>,
    pub(super) files: Sender<FileWork>,
}

/// Opens the disk of the log, once for each thread.
pub(super) type Disks = Arc<dyn Fn() -> Box<dyn Disk> + Send + Sync>;

/// What threads and main loop share.
#[derive(Clone)]
pub(super) struct Shared {
    pub(super) store: Store,
    pub(super) log: Arc<Mutex<Log>>,
    pub(super) answers: Arc<Answers>,
    /// Wakes the main loop.
    pub(super) bell: Arc<Bell>,
    pub(super) board: BoardWriter,
    pub(super) unflushed_bytes_max: u64,
    pub(super) disk: Disks,
    pub(super) log_dir: PathBuf,
    pub(super) reports: Arc<Mutex<Reports>>,
}

impl Shared {
    pub(super) fn report(&self, change: impl FnOnce(&mut Reports)) {
        change(&mut self.reports.lock());
        self.bell.ring();
    }

    pub(super) fn disk(&self) -> Box<dyn Disk> {
        (self.disk)()
    }

    pub(super) fn answer(&self, request: u64, done: Result<StorageAnswer, StoreError>) {
        let body = done.unwrap_or_else(|error| StorageAnswer::Failed { message: error.to_string() });
        self.answers.answer(request, body);
    }
}

/// Starts the threads. They end when their queues are dropped.
///
/// # Errors
/// The system gives no thread.
pub(super) fn start(shared: &Shared) -> io::Result<Threads> {
    fn spawn<T: Send + 'static>(
        name: &'static str,
        shared: &Shared,
        serve: fn(&Shared, &Receiver<T>) -> Result<(), Ended>,
    ) -> io::Result<Sender<T>> {
        let (queue, jobs) = unbounded();
        let shared = shared.clone();
        std::thread::Builder::new().name(name.into()).spawn(move || {
            let run = std::panic::AssertUnwindSafe(|| serve(&shared, &jobs));
            let ended = std::panic::catch_unwind(run).unwrap_or_else(|payload| Err(Ended::panicked(name, &*payload)));
            if let Err(why) = ended {
                shared.report(|reports| {
                    reports.failed.get_or_insert(why);
                });
            }
        })?;
        Ok(queue)
    }
    Ok(Threads {
        apply: spawn("apply", shared, apply::serve)?,
        read: spawn("read", shared, read)?,
        snapshots: spawn("snapshots", shared, snapshots)?,
        maintenance: spawn("maintenance", shared, maintenance::run)?,
        periodic: vec![spawn("merge", shared, maintenance::merge)?, spawn("audit", shared, integrity_checks::run)?],
        create: spawn("make", shared, create)?,
        files: spawn("files", shared, segment_files::serve)?,
    })
}

fn create(shared: &Shared, jobs: &Receiver<CreateReplica>) -> Result<(), Ended> {
    let mut full = FullDisk::default();
    for job in jobs {
        // Nothing after it is taken meanwhile, and the board shows a stalled disk.
        while !create_one(shared, &job, &mut full)? {
            std::thread::sleep(segment_files::FULL_DISK_RETRY);
        }
    }
    Ok(())
}

/// `Ok(false)`: the disk is full.
pub(super) fn create_one(shared: &Shared, job: &CreateReplica, full: &mut FullDisk) -> Result<bool, Ended> {
    let created = shared.store.create_replica(job.group, job.replica, job.range.clone());
    let has_no_room = created.as_ref().is_err_and(StoreError::is_disk_full);
    full.report(has_no_room, format_args!("a new replica of {}", job.group));
    if has_no_room {
        return Ok(false);
    }
    created?;
    shared.report(|reports| reports.replica_created = true);
    Ok(true)
}

fn read(shared: &Shared, jobs: &Receiver<ReadJob>) -> Result<(), Ended> {
    let disk = shared.disk();
    jobs.iter().try_for_each(|job| read_one(shared, &*disk, job))
}

pub(super) fn read_one(shared: &Shared, disk: &dyn Disk, job: ReadJob) -> Result<(), Ended> {
    match job {
        ReadJob::Cold(plans) => {
            let mut moved = Vec::new();
            for plan in plans {
                moved.push((plan.group(), plan.fetch(disk)?));
            }
            shared.report(|reports| reports.moved = Some(moved));
        }
        ReadJob::Request(Request { number, body }) => {
            let body = match body {
                StorageRequest::ReadLog { group, from, to, max_bytes } => {
                    let plan = shared.log.lock().plan(group, from, to, max_bytes as usize);
                    let entries = plan.fetch(disk)?;
                    StorageAnswer::Log { entries }
                }
                StorageRequest::Read(request) => StorageAnswer::Read(shared.store.read(&request)),
                StorageRequest::Partitions => StorageAnswer::Partitions(shared.store.partitions()),
                StorageRequest::Chain { group, query } => StorageAnswer::Chain(shared.store.ask_chain(group, query)),
                StorageRequest::ChainStatus { group, has_peers } => {
                    let status = shared.store.chain_status(group, has_peers).map(Box::new);
                    shared.answer(number, status.map(StorageAnswer::ChainStatus));
                    return Ok(());
                }
                _ => return Err(Ended::broken("a request that reads nothing")),
            };
            shared.answers.answer(number, body);
        }
    }
    Ok(())
}

fn snapshots(shared: &Shared, requests: &Receiver<Request>) -> Result<(), Ended> {
    for request in requests {
        snapshot_one(shared, request);
    }
    Ok(())
}

pub(super) fn snapshot_one(shared: &Shared, request: Request) {
    shared.answer(request.number, snapshot(&shared.store, request.body));
}

fn snapshot(store: &Store, body: StorageRequest) -> Result<StorageAnswer, StoreError> {
    Ok(match body {
        StorageRequest::CurrentSnapshot { group } => {
            StorageAnswer::MaybeSnapshot(store.persisted(group).filter(|meta| meta.last_applied.is_some()))
        }
        StorageRequest::OpenSnapshot { group } => {
            let (snapshot, meta) = store.open_snapshot(group)?;
            StorageAnswer::Opened { snapshot, meta }
        }
        StorageRequest::ReadSnapshot { snapshot, cursor, max_bytes } => {
            StorageAnswer::Chunk(store.read_snapshot(snapshot, &cursor, max_bytes)?)
        }
        StorageRequest::CloseSnapshot { snapshot } => {
            store.close_snapshot(snapshot);
            StorageAnswer::Done
        }
        StorageRequest::BeginInstall { group, install } => {
            store.begin_install(group, install)?;
            StorageAnswer::Done
        }
        StorageRequest::InstallChunk { install, number, chunk } => {
            store.install_chunk(install, number, &chunk)?;
            StorageAnswer::Done
        }
        StorageRequest::BeginRebuild { group, install } => {
            store.begin_rebuild(group, install)?;
            StorageAnswer::Done
        }
        StorageRequest::OpenSealed { group } => {
            let (snapshot, meta) = store.open_sealed(group)?;
            StorageAnswer::Opened { snapshot, meta }
        }
        StorageRequest::HashSnapshot { snapshot } => StorageAnswer::Hashed(store.hash_snapshot(snapshot)?),
        StorageRequest::BeginSealed { group, install, seal } => {
            store.begin_sealed(group, install, seal)?;
            StorageAnswer::Done
        }
        StorageRequest::ReceivedHead { install } => StorageAnswer::Head(store.received_head(install)?),
        StorageRequest::ChangeStanding { group, tree, change } => {
            store.change_standing(group, tree, change)?;
            StorageAnswer::Done
        }
        StorageRequest::Measure { group, from, bytes } => StorageAnswer::Measured(store.measure(group, &from, bytes)?),
        StorageRequest::Apply { .. }
        | StorageRequest::Partitions
        | StorageRequest::Cut { .. }
        | StorageRequest::ChainStatus { .. }
        | StorageRequest::Chain { .. }
        | StorageRequest::FinishRebuild { .. }
        | StorageRequest::ReadLog { .. }
        | StorageRequest::Read(_)
        | StorageRequest::BuildSnapshot { .. }
        | StorageRequest::FinishInstall { .. } => {
            return Err(StoreError::Refused("no request about snapshots".into()));
        }
    })
}
