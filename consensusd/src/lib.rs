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

use host::{Channels, Host};
use mareedb_config::Config;
use mareedb_ipc::{Channel, DaemonError, Doorbell, ExitCode, Gauge, Inheritance, Role, Waiter};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::Notify;

/// The number of tasks that run before the loop gets a turn. It suffices for each group to take several steps, so that
/// the frames of a wave leave together.
pub const EVENT_INTERVAL: u32 = 256;
/// The maximum interval between iterations of the main loop. Each iteration writes a heartbeat to the status page.
const TICK: Duration = Duration::from_millis(20);
/// How long a graceful shutdown waits for leadership transfers to complete.
const TRANSFER_TIMEOUT: Duration = Duration::from_millis(600);

/// Wakes storaged once the tasks that are ready have run, so that the groups of a wave share one log write.
fn ring_after_ready_tasks(doorbell: &Arc<Doorbell>) {
    let doorbell = doorbell.clone();
    rt::spawn(async move { doorbell.ring() });
}

/// Runs consensusd until it receives SIGTERM.
///
/// # Errors
/// Returns the fatal error that stopped the daemon early.
pub async fn run(mut inheritance: Inheritance, config: Config) -> Result<(), DaemonError> {
    let name = config.node_name();
    let wake = Arc::new(Notify::new());
    let doorbell = inheritance.doorbell(Waiter::Consensus);
    let channels = Channels::take(&mut inheritance);
    let mut host = Host::new(
        config,
        name,
        inheritance.status_page(),
        inheritance.peer_status_page(Role::Storage),
        channels,
        inheritance.sender(Role::Storage, Channel::Log(0)).with_wake_up(ring_after_ready_tasks),
        wake.clone(),
    );
    // SAFETY: the doorbell owns its file descriptor and neither replaces nor closes it while `AsyncFd` owns the
    // doorbell.
    let doorbell = unsafe { AsyncFd::register_with_interest(doorbell, Interest::READABLE) }
        .map_err(DaemonError::with(ExitCode::Failed))?;
    let mut terminate = signal(SignalKind::terminate()).map_err(DaemonError::with(ExitCode::Failed))?;
    let mut transfer_signal = signal(SignalKind::user_defined1()).map_err(DaemonError::with(ExitCode::Failed))?;
    let status_page = inheritance.status_page();
    inheritance.ring_all_doorbells();
    host.hello();
    let mut stop_at: Option<Instant> = None;
    let mut transferring = false;
    loop {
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
            ready = doorbell.readable() => {
                // The registration is edge-triggered, so the doorbell need not be drained.
                ready.map_err(DaemonError::with(ExitCode::Failed))?.clear_ready();
            }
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
