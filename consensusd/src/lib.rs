//! The consensus daemon, which runs the replication groups, bootstraps the cluster and maintains the cluster view.
//!
//! This crate deliberately uses no sockets or files. All I/O goes through the rings, so that a simulation can replace
//! their other ends.

pub mod bft;
pub mod bft_types;
pub mod bootstrap;
pub mod clock;
pub mod gateway_replies;
pub mod group;
pub mod host;
pub mod members;
pub mod messages;
pub mod migrate;
pub mod partitions;
pub mod raft;
pub mod replica;
pub mod rpc;
pub mod rt;
pub mod storage;
pub mod tamperlock;
mod tasks;
#[cfg(test)]
mod testing;

use host::{Host, ShardLoop};
use mareedb_config::Config;
use mareedb_ipc::{DaemonError, Doorbell, ExitCode, Gauge, Inheritance, Waiter};
use rt::Thread;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::{Notify, mpsc};

/// The maximum interval between iterations of the main loop. Each iteration writes a heartbeat to the status page.
const TICK: Duration = Duration::from_millis(20);
/// How long a graceful shutdown waits for leadership transfers to complete.
const TRANSFER_TIMEOUT: Duration = Duration::from_millis(600);

/// Starts a thread for each shard but the first.
fn start_threads(shards: u16) -> Result<Vec<Thread>, DaemonError> {
    (1..shards).map(Thread::start).collect::<Result<_, _>>().map_err(|error| {
        let reason = format!(
            "cannot start a thread: {error}. Raise the process limit (the unit's TasksMax, the container's pids limit, \
             ulimit -u) or the memory limit (MemoryMax, ulimit -d), or lower storage.shards"
        );
        DaemonError::Failed(ExitCode::Failed, reason)
    })
}

/// Registers a doorbell with the calling thread. The registration is edge-triggered, so the doorbell need not be drained.
fn register(doorbell: Doorbell) -> Result<AsyncFd<Doorbell>, DaemonError> {
    // SAFETY: the doorbell owns its file descriptor and neither replaces nor closes it while `AsyncFd` owns the
    // doorbell.
    unsafe { AsyncFd::register_with_interest(doorbell, Interest::READABLE) }
        .map_err(DaemonError::with(ExitCode::Failed))
}

/// Runs the loop of a shard other than the first, until it fails.
async fn run_shard(mut shard: ShardLoop, doorbell: Doorbell) -> Result<Infallible, DaemonError> {
    let (doorbell, wake) = (register(doorbell)?, shard.wake());
    loop {
        if !shard.turn()? {
            tokio::task::yield_now().await;
            continue;
        }
        tokio::select! {
            ready = doorbell.readable() => ready.map_err(DaemonError::with(ExitCode::Failed))?.clear_ready(),
            () = wake.notified() => {}
            () = rt::sleep(ShardLoop::TICK) => {}
        }
    }
}

/// Runs consensusd until it receives SIGTERM.
///
/// # Errors
/// Returns the fatal error that stopped the daemon early.
pub async fn run(mut inheritance: Inheritance, config: Config) -> Result<(), DaemonError> {
    let name = config.node_name();
    let wake = Arc::new(Notify::new());
    let doorbell = register(inheritance.doorbell(Waiter::Consensus))?;
    let threads = start_threads(inheritance.topology().shards)?;
    let (mut host, shards) = Host::new(config, name, &mut inheritance, threads, wake.clone());
    let (failed, mut failures) = mpsc::unbounded_channel();
    for shard in shards {
        let (doorbell, failed) = (inheritance.doorbell(Waiter::Groups(shard.number())), failed.clone());
        shard.thread().clone().spawn(async move {
            let Err(error) = run_shard(shard, doorbell).await;
            let _ = failed.send(error);
        });
    }
    let mut terminate = signal(SignalKind::terminate()).map_err(DaemonError::with(ExitCode::Failed))?;
    let mut transfer_signal = signal(SignalKind::user_defined1()).map_err(DaemonError::with(ExitCode::Failed))?;
    let status_page = inheritance.status_page();
    inheritance.ring_all_doorbells();
    host.hello();
    let mut stop_at: Option<Instant> = None;
    let mut transferring = false;
    loop {
        if let Ok(error) = failures.try_recv() {
            return Err(error);
        }
        let idle = host.turn()?;
        if stop_at.is_some_and(|at| rt::now() >= at || !host.leads()) {
            return Ok(());
        }
        if transferring && !host.leads() {
            // The supervisor waits, with a timeout, for this gauge to be cleared.
            status_page.set(Gauge::Ready, 0);
            transferring = false;
        }
        if !idle {
            // Let woken tasks run before receiving more messages.
            tokio::task::yield_now().await;
            continue;
        }
        tokio::select! {
            ready = doorbell.readable() => ready.map_err(DaemonError::with(ExitCode::Failed))?.clear_ready(),
            () = wake.notified() => {}
            // The tick is measured from the last iteration, whatever triggered it.
            () = rt::sleep(TICK) => {}
            // This signal precedes SIGTERM, while gatewayd can still forward the messages of a leadership transfer.
            _ = transfer_signal.recv() => {
                transferring = host.leave();
                if !transferring {
                    status_page.set(Gauge::Ready, 0);
                }
            }
            _ = terminate.recv(), if stop_at.is_none() => {
                let wait = if host.leave() { TRANSFER_TIMEOUT } else { Duration::ZERO };
                stop_at = Some(rt::now() + wait);
            }
        }
    }
}
