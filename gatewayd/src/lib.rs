//! The gateway daemon, which handles all of a node's network traffic.
//!
//! gatewayd deliberately does not use the data directory. State that must survive its restart is held by the client
//! (idempotency keys), the state machine (sessions) or consensusd.

pub mod auth;
pub mod console;
pub mod daemons;
mod diagnostics;
pub mod discovery;
pub mod grpc;
pub mod limits;
pub mod peer;
pub mod rest;
pub mod router;
pub mod server;
pub mod service;
pub mod stats;
pub mod status;
pub mod telemetry;
mod text;
pub mod tls;
mod view;

use console::Console;
use daemons::{Boards, Calls, Lanes, Pump};
use discovery::{Discovery, SearchContext};
use mareedb_config::Config;
use mareedb_ipc::{
    Bell, BoardWriter, Cell, DaemonError, ExitCode, Gauge, Inheritance, Lane, Outbox, Role, Sender, Waiter,
};
use peer::Peers;
use router::Router;
use router::session::Sessions;
use server::{Port, ServerContext, admin_socket, serve};
use service::{Services, security};
use stats::Vitals;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::net::TcpListener;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep_until};

/// Maximum time between iterations of the main loop, and therefore between heartbeats.
const TICK: Duration = Duration::from_millis(40);
/// Interval at which expired calls are dropped.
const TIDY_INTERVAL_US: u64 = 250_000;

fn listener(fd: OwnedFd) -> Result<TcpListener, DaemonError> {
    let listener = std::net::TcpListener::from(fd);
    listener
        .set_nonblocking(true)
        .and_then(|()| TcpListener::from_std(listener))
        .map_err(DaemonError::with(ExitCode::Failed))
}

/// Runs gatewayd until it has received SIGTERM and all connections have closed.
///
/// # Errors
/// Returns an error if startup or the main loop fails.
pub async fn run(mut inheritance: Inheritance, config: Config, manual: rest::Manual) -> Result<(), DaemonError> {
    let listeners = inheritance
        .listeners()
        .ok_or_else(|| DaemonError::Failed(ExitCode::Internal, "no listening sockets were inherited".into()))?;
    let (rest, grpc) = (listener(listeners.rest)?, listener(listeners.grpc)?);
    let wake = Arc::new(Notify::new());
    let mut reader_lanes = Vec::new();
    for number in 0..inheritance.topology().readers {
        let lane = Lane::Read(number);
        reader_lanes.push((inheritance.sender(Role::Storage, lane), inheritance.receiver(Role::Storage, lane)));
    }
    let lanes = Lanes {
        to_client: inheritance.sender(Role::Consensus, Lane::Client),
        from_client: inheritance.receiver(Role::Consensus, Lane::Client),
        to_peer: inheritance.sender(Role::Consensus, Lane::Peer),
        from_peer: inheritance.receiver(Role::Consensus, Lane::Peer),
        to_bulk: inheritance.sender(Role::Consensus, Lane::Bulk),
        from_bulk: inheritance.receiver(Role::Consensus, Lane::Bulk),
        readers: reader_lanes,
    };
    let outbox = |sender: &Sender| {
        let wake = wake.clone();
        Outbox::before(sender, move || wake.notify_one())
    };
    let (client, peer, bulk) = (outbox(&lanes.to_client), outbox(&lanes.to_peer), outbox(&lanes.to_bulk));
    let readers: Vec<_> = lanes.readers.iter().map(|(sender, _)| outbox(sender)).collect();
    let calls = Calls::new(client.clone(), readers.clone());
    let peers = Peers::new(inheritance.start(), peer.clone(), bulk.clone());
    let router = Router::new(calls.clone(), peers.clone(), Sessions::new(), config);
    security::start(router.clone())?;
    tokio::spawn(router.clone().follow_policy());
    let board = inheritance.board();
    router.pauses.count_from(board.reader().get(Gauge::AwakeUs));
    #[cfg(feature = "faults")]
    router.pauses.ignore_by_file_in(&router.config.server.data_dir);
    let boards = Arc::new(Boards {
        supervisor: inheritance.peer_board(Role::Supervisor),
        storage: inheritance.peer_board(Role::Storage),
    });
    let samples = inheritance.samples().ok_or_else(|| {
        let what = "no shared memory for samples was inherited";
        DaemonError::Failed(ExitCode::Internal, what.into())
    })?;
    let vitals = Vitals::new(router.clone(), boards.clone(), samples);
    let services = Services::new(&router);
    let discovery = Arc::new(Discovery::new(&router.config));
    let console = Console::new(
        router.clone(),
        services.clone(),
        discovery.clone(),
        boards.clone(),
        vitals.clone(),
        board.clone(),
    );
    let search = SearchContext { discovery, peers: peers.clone(), calls: calls.clone(), config: router.config.clone() };
    let pump = Pump { lanes, calls, peers: peers.clone(), client, peer, bulk, readers };
    let (stop, stopping) = tokio::sync::watch::channel(false);
    let context = ServerContext {
        router: router.clone(),
        kv: services.kv.clone(),
        peers,
        stop: stopping,
        clients: Arc::default(),
    };
    let rest_routes = rest::routes(rest::App {
        router: router.clone(),
        services: services.clone(),
        boards: boards.clone(),
        console: console.clone(),
        manual,
    });
    let grpc_routes = grpc::routes(&router, &services, &boards, &console).into_axum_router();
    let searching = discovery::search(Arc::new(search), context.stop.clone());
    let looking = vitals.run(context.stop.clone());
    let judging = console.run(context.stop.clone());
    services.spawn_tasks();
    tokio::spawn(router.clone().measure_age());
    let serving = tokio::spawn(async move {
        tokio::join!(
            looking,
            judging,
            admin_socket::serve(context.clone(), boards, rest_routes.clone(), grpc_routes.clone()),
            serve(context.clone(), rest, rest_routes, Port::Rest),
            serve(context, grpc, grpc_routes, Port::Grpc),
            searching,
        );
    });
    let bell = inheritance.bell(Waiter::Gateway);
    inheritance.ring_all_bells();
    let ended = main_loop(pump, bell, &wake, &router, &board, stop, serving).await;
    router.audit.write_sums();
    ended
}

/// Moves messages, publishes heartbeats and handles signals. Returns once all connections have closed at shutdown.
async fn main_loop(
    mut pump: Pump,
    bell: Bell,
    wake: &Notify,
    router: &Router,
    board: &BoardWriter,
    stop: tokio::sync::watch::Sender<bool>,
    mut serving: tokio::task::JoinHandle<()>,
) -> Result<(), DaemonError> {
    // SAFETY: the doorbell owns its descriptor and neither replaces nor closes it while `AsyncFd` owns the doorbell.
    let bell = unsafe { AsyncFd::register_with_interest(bell, Interest::READABLE) }
        .map_err(DaemonError::with(ExitCode::Failed))?;
    let mut terminate = signal(SignalKind::terminate()).map_err(DaemonError::with(ExitCode::Failed))?;
    let mut drain_signal = signal(SignalKind::user_defined1()).map_err(DaemonError::with(ExitCode::Failed))?;
    pump.send_hello();
    let drain = Duration::from_millis(router.config.server.drain_ms);
    let mut drain_ends = None;
    let mut is_drained = false;
    let (mut leaders, mut last_view) = (0, None);
    let mut last_reason = None;
    let mut tidy_at_us = 0;
    loop {
        let view = router.view();
        if view.as_ref().map(Arc::as_ptr) != last_view.as_ref().map(Arc::as_ptr) {
            last_view = view;
            let leaders_now = router.leaders_hash();
            if std::mem::replace(&mut leaders, leaders_now) != leaders_now {
                router.admission.forget_latencies();
            }
        }
        board.beat();
        let awake_us = router.pauses.check();
        if awake_us >= tidy_at_us {
            pump.calls.forget_late();
            tidy_at_us = awake_us + TIDY_INTERVAL_US;
        }
        // ONCE-2: connections that arrive after the stop are queued for the next gatewayd, which measures their wait
        // from this timestamp.
        if !*stop.borrow() {
            board.set(Gauge::AwakeUs, awake_us);
        }
        // Report readiness as soon as there is a status to serve. A node that is waiting for its peers must not appear
        // dead to systemd.
        board.set(Gauge::Ready, u64::from(router.view().is_some() && !is_drained));
        let not_ready_reason = router.not_ready_reason();
        if last_reason.as_ref() != Some(&not_ready_reason) {
            board.put(Cell::Unready, &not_ready_reason);
            last_reason = Some(not_ready_reason);
        }
        if !pump.turn()? {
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
            // The timer restarts on every iteration, whatever triggered it.
            () = tokio::time::sleep(TICK) => {}
            // Start draining. SIGTERM follows once the status page shows that the drain is complete.
            _ = drain_signal.recv() => {
                let drain = if router.shutdown.begin_drain() { drain } else { Duration::ZERO };
                tracing::info!(drain_ms = drain.as_millis(), "stopping: /readyz now reports not ready");
                drain_ends = Some(Instant::now() + drain);
            }
            () = sleep_until(drain_ends.unwrap_or_else(Instant::now)), if drain_ends.is_some() => {
                (drain_ends, is_drained) = (None, true);
            }
            _ = terminate.recv() => {
                tracing::info!("stopping: accepting no new connections, finishing requests in flight");
                router.shutdown.stop();
                stop.send_replace(true);
            }
            ended = &mut serving => {
                return ended.map_err(DaemonError::with(ExitCode::Internal));
            }
        }
    }
}
