//! A shard: the task that owns a log, and the threads beside it. It runs on an executor over io_uring, or, where the system refuses that,
//! on a thread of its own with others that write.
//!
//! The ring from consensusd is one ordered stream. Operations that came together are written as one batch; the ring's head moves past a
//! message once everything logged before it is durable, which is the acknowledgement. Requests are dispatched when the head reaches
//! them, so that they see, and apply, durable entries only.
//!
//! The task never blocks for the disk and never holds the log's lock across a wait: what blocks is done by the threads, which lock the log
//! only to look something up. So a disk that stalls is reported as such, and is not taken for a daemon that hangs.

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

pub use crate::exit::Ended;
pub use acknowledged::Acknowledged;
pub use responses::Answers;

use crate::io::StdDisk;
use crate::log::Log;
use crate::state::Store;
use futures::channel::mpsc;
use glommio::net::UnixStream;
use glommio::{LocalExecutorBuilder, Placement};
use main_loop::run::{Executor, Runtime, Thread};
use mareedb_config::{Config, StorageIo};
use mareedb_ipc::{Bell, BoardWriter, ExitCode, Gauge, Receiver};
use parking_lot::Mutex;
use std::io::ErrorKind;
use std::os::fd::{FromRawFd, IntoRawFd};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64};
use writer::BatchWriter;

/// The log target under which the executor tells that its probe of a disk has failed, and nothing else. The writer makes it fail.
pub const PROBE_LOG_TARGET: &str = "glommio::reactor";

/// What a shard is started with.
pub struct Parts {
    /// Names its log lane.
    pub number: u16,
    /// The ring from consensusd.
    pub receiver: Receiver,
    /// Answers to consensusd.
    pub answers: Arc<Answers>,
    /// The ringing end of the shard's doorbell, for the threads.
    pub ringer: Arc<Bell>,
    /// State machines, shared by all shards.
    pub store: Store,
    /// The opened log.
    pub log: Log,
    /// The directory of the log's segments.
    pub log_dir: PathBuf,
    /// The node's settings.
    pub config: Config,
    /// Status board.
    pub board: BoardWriter,
    /// How far each log was acknowledged.
    pub acknowledged: Acknowledged,
    /// Counts turns of the main loop, as proof that it runs.
    pub turns: Arc<AtomicU64>,
    /// Set when the shard is to stop.
    pub stop: Arc<AtomicBool>,
}

/// Runs the shard on this thread until it ends. It sleeps on the doorbell `bell`.
pub fn run(parts: Parts, bell: Bell) -> Ended {
    match parts.config.storage.io {
        StorageIo::Threads => on_threads(parts, bell),
        StorageIo::Auto | StorageIo::IoUring => on_io_uring(parts, bell),
    }
}

fn on_io_uring(parts: Parts, bell: Bell) -> Ended {
    let executor = LocalExecutorBuilder::new(Placement::Unbound).io_memory(1 << 20).ring_depth(128).make();
    let executor = match executor {
        Ok(executor) => executor,
        Err(error)
            if parts.config.storage.io == StorageIo::Auto
                && exit_code_without_executor(error.raw_os_error()) == ExitCode::OsUnfit =>
        {
            tracing::warn!(%error, "io_uring was there when the node started, and is not any more: the log is written by threads");
            return on_threads(parts, bell);
        }
        Err(error) => {
            return Ended::Failed(
                exit_code_without_executor(error.raw_os_error()),
                format!("io_uring gives no executor: {error}; see docs/install.md"),
            );
        }
    };
    parts.board.set(Gauge::ByThreads, 0);
    executor.run(async move {
        // Several wake-ups count as one.
        let (wake, woken) = mpsc::channel(1);
        // SAFETY: the bell owned this stream socket, gives it away here, and nobody else uses it.
        let stream = unsafe { UnixStream::from_raw_fd(bell.into_fd().into_raw_fd()) };
        let listener = glommio::spawn_local(listen(stream, wake.clone())).detach();
        let writer = writer::uring::Writer::new(StdDisk::unlocked(&parts.log_dir), wake);
        let ended = run_on(parts, writer, Executor(woken)).await;
        // The supervisor may close the doorbell when the node ends, which would panic there.
        listener.cancel();
        ended
    })
}

fn on_threads(parts: Parts, bell: Bell) -> Ended {
    parts.board.set(Gauge::ByThreads, 1);
    let disk = StdDisk::unlocked(&parts.log_dir);
    match writer::threads::Writer::new(disk, &parts.ringer) {
        // Nothing in it waits for another task.
        Ok(writer) => futures::executor::block_on(run_on(parts, writer, Thread(bell))),
        Err(error) => Ended::no_thread(&error),
    }
}

async fn run_on(parts: Parts, writer: impl BatchWriter, runtime: impl Runtime) -> Ended {
    let shared = threads::Shared {
        store: parts.store,
        log: Arc::new(Mutex::new(parts.log)),
        answers: parts.answers,
        bell: parts.ringer,
        board: parts.board,
        unflushed_bytes_max: parts.config.storage.unflushed_bytes_max,
        disk: disk_at(&parts.log_dir),
        log_dir: parts.log_dir,
        reports: Arc::default(),
    };
    let threads = match threads::start(&shared) {
        Ok(threads) => threads,
        Err(error) => return Ended::no_thread(&error),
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
    main_loop::ShardLoop::new(&shared, loop_parts).run(runtime).await
}

/// The exit code of a shard that got no executor. Memory and descriptors may be there at the next start; only a lasting error makes the
/// machine unfit. After two such starts in a row the supervisor ends the node.
fn exit_code_without_executor(executor_error: Option<i32>) -> ExitCode {
    match executor_error {
        Some(libc::ENOMEM | libc::EMFILE | libc::ENFILE | libc::EAGAIN) => ExitCode::Failed,
        _ => ExitCode::OsUnfit,
    }
}

/// Opens the log's disk for each thread.
fn disk_at(log_dir: &Path) -> threads::Disks {
    let log_dir = log_dir.to_owned();
    Arc::new(move || Box::new(StdDisk::unlocked(&log_dir)))
}

/// Wakes the main loop whenever the doorbell rings.
///
/// # Panics
/// The doorbell cannot be read: the shard would only turn now and then.
async fn listen(mut stream: UnixStream, mut wake: mpsc::Sender<()>) {
    use futures::AsyncReadExt;
    let mut bytes = [0; 512];
    loop {
        match stream.read(&mut bytes).await {
            // The supervisor and the threads here keep the other end open.
            Ok(0) => panic!("a doorbell was closed"),
            Ok(_) => match wake.try_send(()) {
                Err(error) if error.is_disconnected() => return,
                // If the channel is full, the main loop is about to be woken.
                _ => {}
            },
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            Err(error) => panic!("a doorbell cannot be read: {error}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_passing_shortage_makes_no_machine_unfit() {
        for short in [libc::ENOMEM, libc::EMFILE, libc::ENFILE, libc::EAGAIN] {
            assert_eq!(exit_code_without_executor(Some(short)), ExitCode::Failed);
        }
        for lasting in [Some(libc::ENOSYS), Some(libc::EPERM), None] {
            assert_eq!(exit_code_without_executor(lasting), ExitCode::OsUnfit);
        }
    }
}
