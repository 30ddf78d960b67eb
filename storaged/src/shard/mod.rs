//! A shard consists of the task that owns a log, and its worker threads. The task runs on an io_uring executor. If
//! io_uring is unavailable, it runs on a dedicated thread and delegates writes to other threads.
//!
//! Each replica belongs to the shard whose log holds it, and only that shard applies its entries, flushes it and compacts
//! it (ADR 62). The shards share the store, so any of them can read any replica.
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
mod apply_queue;
mod full_disk;
mod gauges;
mod integrity_checks;
mod main_loop;
mod maintenance;
pub(super) mod open;
mod responses;
mod segment_files;
pub(super) mod set;
#[cfg(any(test, feature = "simulation"))]
pub mod simulated;
mod threads;
mod unused;
mod writer;

pub use crate::exit::ExitReason;

use crate::io::StdDisk;
use crate::log::Log;
use crate::state::Store;
use futures::channel::mpsc;
use glommio::{LocalExecutorBuilder, Placement};
use main_loop::ShardLoop;
use main_loop::run::{Executor, Runtime, Thread};
use mareedb_config::{Config, StorageIo};
use mareedb_ipc::wire::storage::FromStorage;
use mareedb_ipc::{Doorbell, ExitCode, Gauge, Receiver, StatusPageWriter};
use nix::sched::{CpuSet, sched_setaffinity};
use nix::unistd::Pid;
use open::LogSource;
use responses::Responder;
use set::{FIRST_SHARD, ShardSet};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use threads::Shared;
use writer::BatchWriter;

/// The log target that the executor uses only to report a failed disk probe. The writer makes that probe fail on
/// purpose.
pub const PROBE_LOG_TARGET: &str = "glommio::reactor";

/// The size of an executor's registered buffers. Larger batches are written from the heap. The kernel counts this once
/// for each of the executor's three rings, and the supervisor allows 1 MiB of locked memory for each shard.
const IO_MEMORY_BYTES: usize = 256 << 10;

/// The resources that a shard is started with.
pub(crate) struct Parts {
    pub(crate) source: LogSource,
    /// The ring from consensusd.
    receiver: Receiver,
    responder: Arc<Responder>,
    store: Store,
    config: Config,
    status_page: StatusPageWriter,
    set: Arc<ShardSet>,
    /// Number of main loop iterations, which serves as proof of liveness.
    pub(crate) turns: Arc<AtomicU64>,
}

impl Parts {
    /// Tells consensusd that this run of the shard has started.
    fn announce(&self) {
        self.responder.send(&FromStorage::Up { attachment: self.responder.attachment() });
    }
}

/// Runs the shard on this thread until it exits. `log` is `None` if the shard has none yet. The shard sleeps on
/// `doorbell` when idle.
pub(crate) fn run(mut parts: Parts, log: Option<Log>, doorbell: Doorbell) -> ExitReason {
    let shard = parts.source.shard;
    pin(&parts.config, shard);
    parts.announce();
    let log = match log.map_or_else(|| unused::await_log(&mut parts, &doorbell), Ok) {
        Ok(log) => log,
        Err(exit_reason) => return exit_reason,
    };
    // An executor locks memory and starts a thread, so a shard without a log has none.
    let executor = match make_executor(parts.config.storage.io, shard) {
        Ok(executor) => executor,
        Err(exit_reason) => return exit_reason,
    };
    if shard == FIRST_SHARD {
        parts.status_page.set(Gauge::UsesIoThreads, u64::from(executor.is_none()));
    }
    let disk = StdDisk::unlocked(&parts.source.dir);
    if let Some(executor) = executor {
        return executor.run(async move {
            // Multiple wake-ups are coalesced.
            let (wake, written) = mpsc::channel(1);
            let writer = writer::uring::Writer::new(disk, wake);
            run_on(parts, log, writer, Executor { doorbell, written, is_fast: false }).await
        });
    }
    let writer = writer::threads::Writer::new(disk, &parts.set.mailbox(shard).doorbell);
    match writer {
        // The future never waits for another task, so `block_on` is sufficient.
        Ok(writer) => futures::executor::block_on(run_on(parts, log, writer, Thread(doorbell))),
        Err(error) => ExitReason::spawn_failed(&error),
    }
}

/// Pins this thread to the shard's core, if it has one. The shard's other threads inherit that.
fn pin(config: &Config, shard: u16) {
    let Some(core) = config.shard_core(shard) else {
        return;
    };
    let mut cores = CpuSet::new();
    // The supervisor has checked the core, but the node's cpuset may have changed since.
    if let Err(error) = cores.set(core).and_then(|()| sched_setaffinity(Pid::from_raw(0), &cores)) {
        tracing::warn!(shard, core, %error, "cannot pin the shard to its core in storage.shard_cores; it runs unpinned");
    }
}

/// Creates the shard's io_uring executor, or returns `None` if threads write the log.
fn make_executor(io: StorageIo, shard: u16) -> Result<Option<glommio::LocalExecutor>, ExitReason> {
    if io == StorageIo::Threads {
        return Ok(None);
    }
    let error = match LocalExecutorBuilder::new(Placement::Unbound).io_memory(IO_MEMORY_BYTES).ring_depth(128).make() {
        Ok(executor) => return Ok(Some(executor)),
        Err(error) => error,
    };
    let exit = exit_code_without_executor(error.raw_os_error());
    // All processes of a user share the limit on locked memory, so it may suffice for only some of the shards.
    if io == StorageIo::Auto && (exit == ExitCode::OsUnfit || shard != FIRST_SHARD) {
        tracing::warn!(shard, %error, "io_uring has become unavailable since the node started; \
             falling back to threads for log writes");
        return Ok(None);
    }
    Err(ExitReason::Failed(exit, format!("cannot create an io_uring executor: {error}; see docs/install.md")))
}

async fn run_on(parts: Parts, log: Log, writer: impl BatchWriter, runtime: impl Runtime) -> ExitReason {
    let shared = Shared::new(&parts, log);
    let threads = match threads::start(&shared) {
        Ok(threads) => threads,
        Err(error) => return ExitReason::spawn_failed(&error),
    };
    let exit_reason = ShardLoop::new(&shared, parts, threads, writer).run(runtime, &shared).await;
    shared.applies.close();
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
