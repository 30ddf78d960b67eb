//! The shard's worker threads, which do all blocking work. There is one thread for each of these tasks:
//!
//! - applying entries ([`apply`]), with further threads during a long job
//! - reading the log
//! - transferring snapshots
//! - flushing trees ([`maintenance`])
//! - compacting files ([`maintenance`])
//! - computing seals and scrubbing files ([`integrity_checks`]), in the first shard for all of them
//! - creating replicas
//! - managing segment files ([`segment_files`])
//!
//! The threads respond to consensusd directly, and leave [`Reports`] for the main loop.
//!
//! The queues are flume channels, on which a waiting thread sleeps immediately. The std and crossbeam channels spin
//! first, which cost a sixth of a put's CPU time.

use super::apply_queue::ApplyQueue;
use super::full_disk::FullDisk;
use super::responses::Responder;
use super::set::{FIRST_SHARD, ShardSet};
use super::{Parts, apply, integrity_checks, maintenance, segment_files};
use crate::exit::ExitReason;
use crate::hangs;
use crate::io::Disk;
use crate::log::{FileWork, Log, Plan};
use crate::state::{Selection, Store, StoreError};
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

/// A job for the read thread.
pub(super) enum ReadJob {
    Request(Request),
    /// Reads entries that are to be moved to a later segment.
    Cold(Vec<Plan>),
}

/// Ends the pause of the compaction or integrity thread, which find their work by themselves.
pub(super) struct Wake;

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
    /// The shards whose logs the first shard is to list (LOG-14).
    pub(super) logs_to_list: Vec<u16>,
    /// Whether the first shard has durably listed this shard's log.
    pub(super) is_listed: bool,
    /// Number of requests that the apply threads have completed and reported.
    pub(super) applies_done: u64,
    /// Whether to wake the main loop when an apply thread completes its next request.
    pub(super) ring_after_apply: bool,
    /// The exit reason of the first thread that failed.
    pub(super) failed: Option<ExitReason>,
}

/// The worker threads' job queues. The number of outstanding consensusd requests bounds their length.
pub(super) struct Threads {
    pub(super) read: Sender<ReadJob>,
    pub(super) snapshots: Sender<Request>,
    pub(super) maintenance: Sender<MaintenanceJob>,
    /// The compaction and integrity threads exit when these senders are dropped.
    #[allow(dead_code, reason = "held only to keep the threads running")]
    pub(super) periodic: Vec<Sender<Wake>>,
    pub(super) create: Sender<CreateReplica>,
    pub(super) files: Sender<FileWork>,
}

/// A factory that gives each thread its own handle to a log's disk.
pub type Disks = Arc<dyn Fn() -> Box<dyn Disk> + Send + Sync>;

/// State shared by the worker threads and the main loop.
#[derive(Clone)]
pub(super) struct Shared {
    pub(super) shard: u16,
    pub(super) set: Arc<ShardSet>,
    pub(super) applies: Arc<ApplyQueue>,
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
    pub(super) fn new(parts: &Parts, log: Log) -> Shared {
        let (source, mailbox) = (&parts.source, parts.set.mailbox(parts.source.shard));
        Shared {
            shard: source.shard,
            set: parts.set.clone(),
            applies: Arc::default(),
            store: parts.store.clone(),
            log: Arc::new(Mutex::new(log)),
            responder: parts.responder.clone(),
            doorbell: mailbox.doorbell.clone(),
            status_page: parts.status_page.clone(),
            unflushed_bytes_max: parts.config.storage.unflushed_bytes_max,
            disk: source.disk.clone(),
            log_dir: source.dir.clone(),
            reports: mailbox.reports.clone(),
        }
    }

    /// Returns the replicas in this shard's log.
    pub(super) fn replicas(&self) -> Selection {
        let log = self.log.lock();
        self.store.select(|group, replica| log.index.groups.get(&group).is_some_and(|it| it.replica == replica))
    }

    pub(super) fn report(&self, change: impl FnOnce(&mut Reports)) {
        self.set.report(self.shard, change);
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
    fn with_queue<T: Send + 'static>(
        name: &'static str,
        shared: &Shared,
        serve: fn(&Shared, &Receiver<T>) -> Result<(), ExitReason>,
    ) -> io::Result<Sender<T>> {
        let (queue, jobs) = unbounded();
        spawn(name, shared, move |shared| serve(shared, &jobs))?;
        Ok(queue)
    }
    start_apply(shared)?;
    let mut periodic = vec![with_queue("merge", shared, maintenance::compact)?];
    if shared.shard == FIRST_SHARD {
        let audit = with_queue("audit", shared, integrity_checks::run)?;
        // The store must not keep the thread running.
        let wake = audit.downgrade();
        shared.store.set_seal_listener(Arc::new(move || {
            if let Some(audit) = wake.upgrade() {
                // The thread has exited if storaged is failing.
                let _ = audit.send(Wake);
            }
        }));
        periodic.push(audit);
    }
    Ok(Threads {
        read: with_queue("read", shared, read)?,
        snapshots: with_queue("snapshots", shared, snapshots)?,
        maintenance: with_queue("maintenance", shared, maintenance::run)?,
        periodic,
        create: with_queue("make", shared, create)?,
        files: with_queue("files", shared, segment_files::serve)?,
    })
}

/// Starts a thread that serves the shard's [`ApplyQueue`].
pub(super) fn start_apply(shared: &Shared) -> io::Result<()> {
    spawn("apply", shared, apply::serve)
}

/// Starts a thread whose failure is reported to the main loop. In a further shard, its name ends in the shard's number.
fn spawn(
    name: &'static str,
    shared: &Shared,
    serve: impl FnOnce(&Shared) -> Result<(), ExitReason> + Send + 'static,
) -> io::Result<()> {
    let full_name = if shared.shard == FIRST_SHARD { name.to_owned() } else { format!("{name}-{}", shared.shard) };
    let shared = shared.clone();
    let thread = std::thread::Builder::new().name(full_name).spawn(move || {
        hangs::register_thread();
        let run = std::panic::AssertUnwindSafe(|| serve(&shared));
        let result = std::panic::catch_unwind(run).unwrap_or_else(|payload| Err(ExitReason::panicked(name, &*payload)));
        if let Err(reason) = result {
            shared.report(|reports| {
                reports.failed.get_or_insert(reason);
            });
        }
    });
    thread.map(drop)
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
    jobs.iter().try_for_each(|job| hangs::watched(|| read_one(shared, &*disk, job)))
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
                StorageRequest::Decisions { after } => {
                    let page = shared.store.decisions(after);
                    shared.respond(
                        number,
                        page.map(|(applied, decisions)| StorageResponse::Decisions { applied, decisions }),
                    );
                    return Ok(());
                }
                StorageRequest::Holds { group } => {
                    shared.respond(number, shared.store.open_holds(group).map(StorageResponse::Holds));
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
        StorageRequest::InstallChunk { install, number, chunk } => match store.install_chunk(install, number, &chunk) {
            Err(error) if error.is_disk_full() => StorageResponse::DiskFull,
            result => result.map(|()| StorageResponse::Done)?,
        },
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
        | StorageRequest::Decisions { .. }
        | StorageRequest::Holds { .. }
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
