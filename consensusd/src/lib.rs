//! The consensus daemon: replication groups, bootstrap of the cluster, the view of it.
//!
//! Deliberately absent: sockets and files. All input and output passes the rings, so that a simulation can replace their other ends.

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

use host::{Host, Lanes};
use mareedb_config::Config;
use mareedb_ipc::{DaemonError, ExitCode, Gauge, Inheritance, Lane, Role, Waiter};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::Notify;

/// The main loop turns at least so often, and gives a sign of life on the status board each time.
const TICK: Duration = Duration::from_millis(20);
/// How long a graceful stop waits for others to take over leadership.
const HAND_OVER: Duration = Duration::from_millis(600);

/// Runs consensusd until it gets SIGTERM.
///
/// # Errors
/// What ended it before.
pub async fn run(mut inheritance: Inheritance, config: Config) -> Result<(), DaemonError> {
    let name = config.node_name();
    let wake = Arc::new(Notify::new());
    let bell = inheritance.bell(Waiter::Consensus);
    let lanes = Lanes::take(&mut inheritance);
    let mut host = Host::new(
        config,
        name,
        inheritance.board(),
        inheritance.peer_board(Role::Storage),
        lanes,
        inheritance.sender(Role::Storage, Lane::Log(0)),
        wake.clone(),
    );
    // SAFETY: the bell owns its descriptor and neither replaces nor closes it while `AsyncFd` owns the bell.
    let bell = unsafe { AsyncFd::register_with_interest(bell, Interest::READABLE) }
        .map_err(DaemonError::with(ExitCode::Failed))?;
    let mut terminate = signal(SignalKind::terminate()).map_err(DaemonError::with(ExitCode::Failed))?;
    let mut hand_over = signal(SignalKind::user_defined1()).map_err(DaemonError::with(ExitCode::Failed))?;
    let board = inheritance.board();
    inheritance.ring_all_bells();
    host.hello();
    let mut stop_at: Option<Instant> = None;
    let mut handing_over = false;
    loop {
        let quiet = host.turn()?;
        if stop_at.is_some_and(|at| rt::now() >= at || !host.leads()) {
            return Ok(());
        }
        if handing_over && !host.leads() {
            // The supervisor waits for this, for a bounded time.
            board.set(Gauge::Ready, 0);
            handing_over = false;
        }
        if !quiet {
            // Lets woken tasks run before more messages are taken.
            tokio::task::yield_now().await;
            continue;
        }
        tokio::select! {
            ready = bell.readable() => {
                let mut ready = ready.map_err(DaemonError::with(ExitCode::Failed))?;
                bell.get_ref().drain();
                ready.clear_ready();
            }
            () = wake.notified() => {}
            // Counted from the last turn, whatever caused that one.
            () = rt::sleep(TICK) => {}
            // Comes before SIGTERM, while gatewayd still carries the messages of a leadership transfer.
            _ = hand_over.recv() => {
                handing_over = host.leave();
                if !handing_over {
                    board.set(Gauge::Ready, 0);
                }
            }
            _ = terminate.recv(), if stop_at.is_none() => {
                let wait = if host.leave() { HAND_OVER } else { Duration::ZERO };
                stop_at = Some(rt::now() + wait);
            }
        }
    }
}
