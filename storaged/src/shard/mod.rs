//! A shard consists of the task that owns a log, and its worker threads. The task runs on an io_uring executor. If
//! io_uring is unavailable, it runs on a dedicated thread and delegates writes to other threads.
//!
//! The ring from consensusd is one ordered stream. Operations that arrive together are written as one batch. The ring's
//! head acknowledges a message by moving past it, once everything logged up to that message is durable. Requests are
//! dispatched when the head reaches them, so that they see and apply only durable entries.
//!
//! The task never blocks on the disk, and never holds the log's lock while it waits. Blocking work runs on the worker
//! threads, which lock the log only for lookups. A stalled disk is therefore reported as such, and is not mistaken for
//! a hung daemon.

mod acknowledged;
mod apply;
mod full_disk;
mod integrity_checks;
mod main_loop;
mod maintenance;
pub(super) mod open;
mod responses;
mod segment_files;
#[cfg(any(test, feature = "simulation"))]
pub mod simulated;
mod threads;
mod writer;

pub use crate::exit::ExitReason;
pub use acknowledged::Acknowledged;
pub use responses::Responder;

use crate::io::StdDisk;
use crate::log::Log;
use crate::state::Store;
use futures::channel::mpsc;
use glommio::{LocalExecutorBuilder, Placement};
use main_loop::run::{Executor, Runtime, Thread};
use mareedb_config::{Config, StorageIo};
use mareedb_ipc::{Doorbell, ExitCode, Gauge, Receiver, StatusPageWriter};
use parking_lot::Mutex;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64};
use writer::BatchWriter;

/// The log target that the executor uses only to report a failed disk probe. The writer makes that probe fail on
/// purpose.
pub const PROBE_LOG_TARGET: &str = "glommio::reactor";

/// The resources that a shard is started with.
pub struct Parts {
    /// The shard's number, which identifies its log channel.
    pub number: u16,
    /// The ring from consensusd.
    pub receiver: Receiver,
    /// Sends responses to consensusd.
    pub responder: Arc<Responder>,
    /// The ringing end of the shard's doorbell, for the threads.
    pub ringer: Arc<Doorbell>,
    /// State machines, shared by all shards.
    pub store: Store,
    /// The opened log.
    pub log: Log,
    /// The directory of the log's segments.
    pub log_dir: PathBuf,
    /// The node's settings.
    pub config: Config,
    /// The status page of this process.
    pub status_page: StatusPageWriter,
    /// The last acknowledged batch of each log.
    pub acknowledged: Acknowledged,
    /// Number of main loop iterations, which serves as proof of liveness.
    pub turns: Arc<AtomicU64>,
    /// Set to request that the shard stops.
    pub stop: Arc<AtomicBool>,
}

/// Runs the shard on this thread until it exits. The shard sleeps on `doorbell` when idle.
pub fn run(parts: Parts, doorbell: Doorbell) -> ExitReason {
    match parts.config.storage.io {
        StorageIo::Threads => on_threads(parts, doorbell),
        StorageIo::Auto | StorageIo::IoUring => on_io_uring(parts, doorbell),
    }
}

fn on_io_uring(parts: Parts, doorbell: Doorbell) -> ExitReason {
    let executor = LocalExecutorBuilder::new(Placement::Unbound).io_memory(1 << 20).ring_depth(128).make();
    let executor = match executor {
        Ok(executor) => executor,
        Err(error)
            if parts.config.storage.io == StorageIo::Auto
                && exit_code_without_executor(error.raw_os_error()) == ExitCode::OsUnfit =>
        {
            tracing::warn!(%error, "io_uring has become unavailable since the node started; \
                 falling back to threads for log writes");
            return on_threads(parts, doorbell);
        }
        Err(error) => {
            return ExitReason::Failed(
                exit_code_without_executor(error.raw_os_error()),
                format!("cannot create an io_uring executor: {error}; see docs/install.md"),
            );
        }
    };
    parts.status_page.set(Gauge::UsesIoThreads, 0);
    executor.run(async move {
        // Multiple wake-ups are coalesced.
        let (wake, written) = mpsc::channel(1);
        let writer = writer::uring::Writer::new(StdDisk::unlocked(&parts.log_dir), wake);
        run_on(parts, writer, Executor { doorbell, written, is_fast: false }).await
    })
}

fn on_threads(parts: Parts, doorbell: Doorbell) -> ExitReason {
    parts.status_page.set(Gauge::UsesIoThreads, 1);
    let disk = StdDisk::unlocked(&parts.log_dir);
    match writer::threads::Writer::new(disk, &parts.ringer) {
        // The future never waits for another task, so `block_on` is sufficient.
        Ok(writer) => futures::executor::block_on(run_on(parts, writer, Thread(doorbell))),
        Err(error) => ExitReason::spawn_failed(&error),
    }
}

async fn run_on(parts: Parts, writer: impl BatchWriter, runtime: impl Runtime) -> ExitReason {
    let shared = threads::Shared {
        store: parts.store,
        log: Arc::new(Mutex::new(parts.log)),
        responder: parts.responder,
        doorbell: parts.ringer,
        status_page: parts.status_page,
        unflushed_bytes_max: parts.config.storage.unflushed_bytes_max,
        disk: disk_at(&parts.log_dir),
        log_dir: parts.log_dir,
        reports: Arc::default(),
    };
    let threads = match threads::start(&shared) {
        Ok(threads) => threads,
        Err(error) => return ExitReason::spawn_failed(&error),
    };
    let loop_parts = main_loop::ShardLoopParts {
        number: parts.number,
        receiver: parts.receiver,
        config: parts.config,
        acknowledged: parts.acknowledged,
        turns: parts.turns,
        stop: parts.stop,
        threads,
        writer,
    };
    let exit_reason = main_loop::ShardLoop::new(&shared, loop_parts).run(runtime).await;
    if matches!(exit_reason, ExitReason::Stopped | ExitReason::Failed(ExitCode::LogDamaged, _)) {
        // The next storaged must find any damage at startup (LOG-3), and an earlier release would never remove hints.
        let _ = StdDisk::unlocked(&shared.log_dir).remove_hints();
    }
    exit_reason
}

/// Returns the exit code for a failure to create the executor. A shortage of memory or descriptors may be transient, so
/// only other errors mark the system as unsupported. After two such startups in a row, the supervisor stops the node.
fn exit_code_without_executor(executor_error: Option<i32>) -> ExitCode {
    match executor_error {
        Some(libc::ENOMEM | libc::EMFILE | libc::ENFILE | libc::EAGAIN) => ExitCode::Failed,
        _ => ExitCode::OsUnfit,
    }
}

/// Returns a factory that gives each thread its own handle to the log's disk.
fn disk_at(log_dir: &Path) -> threads::Disks {
    let log_dir = log_dir.to_owned();
    Arc::new(move || Box::new(StdDisk::unlocked(&log_dir)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_transient_shortage_does_not_mark_the_system_unsupported() {
        for transient in [libc::ENOMEM, libc::EMFILE, libc::ENFILE, libc::EAGAIN] {
            assert_eq!(exit_code_without_executor(Some(transient)), ExitCode::Failed);
        }
        for permanent in [Some(libc::ENOSYS), Some(libc::EPERM), None] {
            assert_eq!(exit_code_without_executor(permanent), ExitCode::OsUnfit);
        }
    }
}
