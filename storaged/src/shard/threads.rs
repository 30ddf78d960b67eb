//! The shard's worker threads, which do all blocking work. There is one thread for each of these tasks:
//!
//! - applying entries ([`apply`])
//! - reading the log
//! - transferring snapshots
//! - flushing trees ([`maintenance`])
//! - compacting files ([`maintenance`])
//! - computing seals and scrubbing files ([`integrity_checks`])
//! - creating replicas
//! - managing segment files ([`segment_files`])
//!
//! The threads respond to consensusd directly, and leave [`Reports`] for the main loop.
//!
//! The queues are flume channels, on which a waiting thread sleeps immediately. The std and crossbeam channels spin
//! first, which cost a sixth of a put's CPU time.

use super::full_disk::FullDisk;
use super::responses::Responder;
use super::{apply, integrity_checks, maintenance, segment_files};
use crate::exit::ExitReason;
use crate::io::Disk;
use crate::log::{FileWork, Log, Plan};
use crate::state::{Store, StoreError};
use flume::{Receiver, Sender, unbounded};
use mareedb_ipc::wire::stable::log::{KeyRange, LogEntry, SnapshotMeta};
use mareedb_ipc::wire::storage::{StorageRequest, StorageResponse};
use mareedb_ipc::wire::{GroupId, ReplicaId};
use mareedb_ipc::{Doorbell, StatusPageWriter};
use parking_lot::Mutex;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

/// A request from consensusd.
pub(super) struct Request {
    pub(super) number: u64,
    pub(super) body: StorageRequest,
}

/// A job for the apply thread.
pub(super) enum ApplyJob {
    Request(Request),
    /// Removes the state of a replica that the log has dropped.
    Drop(GroupId, ReplicaId),
}

/// A job for the read thread.
pub(super) enum ReadJob {
    Request(Request),
    /// Reads entries that are to be moved to a later segment.
    Cold(Vec<Plan>),
}

/// The job type of the compaction and integrity threads, which receive no jobs.
pub(super) enum Never {}

/// A job for the flush thread.
pub(super) enum MaintenanceJob {
    BuildSnapshot(Request),
    /// Records in the tree that an installed snapshot is logged (SM-9), and then responds.
    Installed(Installed),
    /// Flushes everything before the process exits.
    Finish,
}

/// A job that creates a replica, which takes about ten syncs.
pub(super) struct CreateReplica {
    pub(super) group: GroupId,
    pub(super) replica: ReplicaId,
    pub(super) range: KeyRange,
}

/// A snapshot that has become a group's state.
pub(super) struct Installed {
    /// The request to respond to, or `None` after a restart.
    pub(super) request: Option<u64>,
    pub(super) group: GroupId,
    pub(super) meta: SnapshotMeta,
}

/// Results that the worker threads report to the main loop.
#[derive(Default)]
pub(super) struct Reports {
    pub(super) installed: Vec<Installed>,
    pub(super) moved: Option<Vec<(GroupId, Vec<LogEntry>)>>,
    pub(super) finished: bool,
    pub(super) replica_created: bool,
    pub(super) replica_dropped: bool,
    /// Number of requests that the apply thread has completed and reported.
    pub(super) applies_done: u64,
    /// Whether to wake the main loop when the apply thread completes its next request.
    pub(super) ring_after_apply: bool,
    /// The exit reason of the first thread that failed.
    pub(super) failed: Option<ExitReason>,
}

/// The worker threads' job queues. The number of outstanding consensusd requests bounds their length.
pub(super) struct Threads {
    pub(super) apply: Sender<ApplyJob>,
    pub(super) read: Sender<ReadJob>,
    pub(super) snapshots: Sender<Request>,
    pub(super) maintenance: Sender<MaintenanceJob>,
    /// The compaction and integrity threads exit when these senders are dropped.
    #[allow(dead_code, reason = "held only to keep the threads running")]
    pub(super) periodic: Vec<Sender<Never>>,
    pub(super) create: Sender<CreateReplica>,
    pub(super) files: Sender<FileWork>,
}

/// A factory that gives each thread its own handle to the log's disk.
pub(super) type Disks = Arc<dyn Fn() -> Box<dyn Disk> + Send + Sync>;

/// State shared by the worker threads and the main loop.
#[derive(Clone)]
pub(super) struct Shared {
    pub(super) store: Store,
    pub(super) log: Arc<Mutex<Log>>,
    pub(super) responder: Arc<Responder>,
    /// Wakes the main loop.
    pub(super) doorbell: Arc<Doorbell>,
    pub(super) status_page: StatusPageWriter,
    pub(super) unflushed_bytes_max: u64,
    pub(super) disk: Disks,
    pub(super) log_dir: PathBuf,
    pub(super) reports: Arc<Mutex<Reports>>,
}

impl Shared {
    pub(super) fn report(&self, change: impl FnOnce(&mut Reports)) {
        change(&mut self.reports.lock());
        self.doorbell.ring();
    }

    pub(super) fn disk(&self) -> Box<dyn Disk> {
        (self.disk)()
    }

    pub(super) fn respond(&self, request: u64, result: Result<StorageResponse, StoreError>) {
        let body = result.unwrap_or_else(|error| StorageResponse::Failed { message: error.to_string() });
        self.responder.respond(request, body);
    }
}

/// Starts the worker threads, which exit when their queues are dropped.
///
/// # Errors
/// Returns an error if a thread cannot be spawned.
pub(super) fn start(shared: &Shared) -> io::Result<Threads> {
    fn spawn<T: Send + 'static>(
        name: &'static str,
        shared: &Shared,
        serve: fn(&Shared, &Receiver<T>) -> Result<(), ExitReason>,
    ) -> io::Result<Sender<T>> {
        let (queue, jobs) = unbounded();
        let shared = shared.clone();
        std::thread::Builder::new().name(name.into()).spawn(move || {
            let run = std::panic::AssertUnwindSafe(|| serve(&shared, &jobs));
            let exit_reason =
                std::panic::catch_unwind(run).unwrap_or_else(|payload| Err(ExitReason::panicked(name, &*payload)));
            if let Err(reason) = exit_reason {
                shared.report(|reports| {
                    reports.failed.get_or_insert(reason);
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
        periodic: vec![spawn("merge", shared, maintenance::compact)?, spawn("audit", shared, integrity_checks::run)?],
        create: spawn("make", shared, create)?,
        files: spawn("files", shared, segment_files::serve)?,
    })
}

fn create(shared: &Shared, jobs: &Receiver<CreateReplica>) -> Result<(), ExitReason> {
    let mut full = FullDisk::default();
    for job in jobs {
        // Meanwhile, later messages wait and the status page reports a stalled disk.
        while !create_one(shared, &job, &mut full)? {
            std::thread::sleep(segment_files::FULL_DISK_RETRY);
        }
    }
    Ok(())
}

/// Creates a replica. Returns `false` if the disk is full.
pub(super) fn create_one(shared: &Shared, job: &CreateReplica, full: &mut FullDisk) -> Result<bool, ExitReason> {
    let created = shared.store.create_replica(job.group, job.replica, job.range.clone());
    let is_disk_full = created.as_ref().is_err_and(StoreError::is_disk_full);
    full.report(is_disk_full, format_args!("creating a replica of {}", job.group));
    if is_disk_full {
        return Ok(false);
    }
    created?;
    shared.report(|reports| reports.replica_created = true);
    Ok(true)
}

fn read(shared: &Shared, jobs: &Receiver<ReadJob>) -> Result<(), ExitReason> {
    let disk = shared.disk();
    jobs.iter().try_for_each(|job| read_one(shared, &*disk, job))
}

pub(super) fn read_one(shared: &Shared, disk: &dyn Disk, job: ReadJob) -> Result<(), ExitReason> {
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
                    StorageResponse::Log { entries }
                }
                StorageRequest::Read(request) => StorageResponse::Read(shared.store.read(&request)),
                StorageRequest::Partitions => StorageResponse::Partitions(shared.store.partitions()),
                StorageRequest::Chain { group, query } => {
                    StorageResponse::Chain(shared.store.query_chain(group, query))
                }
                StorageRequest::ChainStatus { group, has_peers } => {
                    let status = shared.store.chain_status(group, has_peers).map(Box::new);
                    shared.respond(number, status.map(StorageResponse::ChainStatus));
                    return Ok(());
                }
                _ => return Err(ExitReason::internal("the read thread received an unexpected request")),
            };
            shared.responder.respond(number, body);
        }
    }
    Ok(())
}

fn snapshots(shared: &Shared, requests: &Receiver<Request>) -> Result<(), ExitReason> {
    for request in requests {
        snapshot_one(shared, request);
    }
    Ok(())
}

pub(super) fn snapshot_one(shared: &Shared, request: Request) {
    shared.respond(request.number, snapshot(&shared.store, request.body));
}

fn snapshot(store: &Store, body: StorageRequest) -> Result<StorageResponse, StoreError> {
    Ok(match body {
        StorageRequest::CurrentSnapshot { group } => {
            StorageResponse::MaybeSnapshot(store.persisted(group).filter(|meta| meta.last_applied.is_some()))
        }
        StorageRequest::OpenSnapshot { group } => {
            let (snapshot, meta) = store.open_snapshot(group)?;
            StorageResponse::Opened { snapshot, meta }
        }
        StorageRequest::ReadSnapshot { snapshot, cursor, max_bytes } => {
            StorageResponse::Chunk(store.read_snapshot(snapshot, &cursor, max_bytes)?)
        }
        StorageRequest::CloseSnapshot { snapshot } => {
            store.close_snapshot(snapshot);
            StorageResponse::Done
        }
        StorageRequest::BeginInstall { group, install } => {
            store.begin_install(group, install)?;
            StorageResponse::Done
        }
        StorageRequest::InstallChunk { install, number, chunk } => {
            store.install_chunk(install, number, &chunk)?;
            StorageResponse::Done
        }
        StorageRequest::BeginRebuild { group, install } => {
            store.begin_rebuild(group, install)?;
            StorageResponse::Done
        }
        StorageRequest::OpenSealed { group } => {
            let (snapshot, meta) = store.open_sealed(group)?;
            StorageResponse::Opened { snapshot, meta }
        }
        StorageRequest::HashSnapshot { snapshot } => StorageResponse::Hashed(store.hash_snapshot(snapshot)?),
        StorageRequest::BeginSealed { group, install, seal } => {
            store.begin_sealed(group, install, seal)?;
            StorageResponse::Done
        }
        StorageRequest::ReceivedHead { install } => StorageResponse::Head(store.received_head(install)?),
        StorageRequest::ChangeIntegrity { group, tree, change } => {
            store.change_integrity(group, tree, change)?;
            StorageResponse::Done
        }
        StorageRequest::Measure { group, from, bytes } => {
            StorageResponse::Measured(store.measure(group, &from, bytes)?)
        }
        StorageRequest::Apply { .. }
        | StorageRequest::Partitions
        | StorageRequest::CloneFromParent { .. }
        | StorageRequest::ChainStatus { .. }
        | StorageRequest::Chain { .. }
        | StorageRequest::FinishRebuild { .. }
        | StorageRequest::ReadLog { .. }
        | StorageRequest::Read(_)
        | StorageRequest::BuildSnapshot { .. }
        | StorageRequest::FinishInstall { .. } => {
            return Err(StoreError::Rejected("the snapshot thread received an unexpected request".into()));
        }
    })
}
