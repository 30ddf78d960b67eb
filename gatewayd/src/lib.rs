//! The gateway daemon, which handles all of a node's network traffic.
//!
//! gatewayd deliberately does not use the data directory. State that must survive its restart is held by the client
//! (idempotency keys), the state machine (sessions) or consensusd.

pub mod auth;
pub mod console;
pub mod daemons;
mod diagnostics;
pub mod discovery;
pub mod etcd;
pub mod grpc;
pub mod limits;
pub mod peer;
mod pipeline;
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
use daemons::{Calls, Channels, Pump, StatusPages};
use discovery::{Discovery, SearchContext};
use etcd::EtcdApi;
use futures::future::OptionFuture;
use mareedb_config::Config;
use mareedb_ipc::once::Sessions;
use mareedb_ipc::{
    Cell, Channel, DaemonError, Doorbell, ExitCode, Gauge, Inheritance, Outbox, Role, Sender, StatusPageWriter, Waiter,
};
use peer::Peers;
use router::Router;
use server::middleware::{Api, Gate};
use server::{ServerContext, admin_socket, serve};
use service::{Services, security};
use stats::NodeStats;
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
const EXPIRY_INTERVAL_US: u64 = 250_000;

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
    let etcd = listeners.etcd.map(listener).transpose()?;
    let wake = Arc::new(Notify::new());
    let mut reader_channels = Vec::new();
    for number in 0..inheritance.topology().readers {
        let channel = Channel::Read(number);
        reader_channels
            .push((inheritance.sender(Role::Storage, channel), inheritance.receiver(Role::Storage, channel)));
    }
    let channels = Channels {
        to_client: inheritance.sender(Role::Consensus, Channel::Client),
        from_client: inheritance.receiver(Role::Consensus, Channel::Client),
        to_peer: inheritance.sender(Role::Consensus, Channel::Peer),
        from_peer: inheritance.receiver(Role::Consensus, Channel::Peer),
        to_bulk: inheritance.sender(Role::Consensus, Channel::Bulk),
        from_bulk: inheritance.receiver(Role::Consensus, Channel::Bulk),
        readers: reader_channels,
    };
    let outbox = |sender: &Sender| {
        let wake = wake.clone();
        Outbox::for_sender(sender, move || wake.notify_one())
    };
    let (client, peer, bulk) = (outbox(&channels.to_client), outbox(&channels.to_peer), outbox(&channels.to_bulk));
    let readers: Vec<_> = channels.readers.iter().map(|(sender, _)| outbox(sender)).collect();
    let calls = Calls::new(client.clone(), readers.clone());
    let peers = Peers::new(inheritance.start(), peer.clone(), bulk.clone());
    let router = Router::new(calls.clone(), peers.clone(), Sessions::new(), config);
    security::start(router.clone())?;
    tokio::spawn(router.clone().follow_policy());
    let status_page = inheritance.status_page();
    router.pauses.count_from(status_page.reader().get(Gauge::AwakeUs));
    #[cfg(feature = "faults")]
    router.pauses.ignore_by_file_in(&router.config.server.data_dir);
    let status_pages = Arc::new(StatusPages {
        supervisor: inheritance.peer_status_page(Role::Supervisor),
        storage: inheritance.peer_status_page(Role::Storage),
    });
    let samples = inheritance.samples().ok_or_else(|| {
        let message = "no shared memory for samples was inherited";
        DaemonError::Failed(ExitCode::Internal, message.into())
    })?;
    let stats = NodeStats::new(router.clone(), status_pages.clone(), samples);
    let services = Services::new(&router);
    services.etcd.share_revisions(status_page.clone(), status_pages.storage.clone());
    let discovery = Arc::new(Discovery::new(&router.config));
    let console = Console::new(
        router.clone(),
        services.clone(),
        discovery.clone(),
        status_pages.clone(),
        stats.clone(),
        status_page.clone(),
    );
    let search = SearchContext { discovery, peers: peers.clone(), calls: calls.clone(), config: router.config.clone() };
    let pump = Pump { channels, calls, peers: peers.clone(), client, peer, bulk, readers };
    let (stop, stopping) = tokio::sync::watch::channel(false);
    let context = ServerContext {
        router: router.clone(),
        kv: services.kv.clone(),
        peers,
        stop: stopping,
        blocked: server::watch_blocked(&router),
        clients: Arc::default(),
    };
    let app = rest::App {
        router: router.clone(),
        services: services.clone(),
        status_pages: status_pages.clone(),
        console: console.clone(),
        manual,
    };
    let rest_gate = Gate::new(Api::Rest(Arc::new(rest::RestApi::new(app))), router.clone());
    let grpc_routes = grpc::routes(&router, &services, &status_pages, &console).into_axum_router();
    let grpc_gate = Gate::new(Api::Grpc(grpc_routes), router.clone());
    let rest = serve(context.clone(), rest, rest_gate.clone());
    let grpc = serve(context.clone(), grpc, grpc_gate.clone());
    let etcd = OptionFuture::from(etcd.map(|listener| {
        let calls = EtcdApi::new(router.clone(), services.etcd.clone());
        let health = grpc::health_routes(&router).into_axum_router();
        serve(context.clone(), listener, Gate::new(Api::Etcd { calls, health }, router.clone()))
    }));
    let searching = discovery::search(Arc::new(search), context.stop.clone());
    let sampling = stats.run(context.stop.clone());
    let diagnosing = console.run(context.stop.clone());
    services.spawn_tasks();
    tokio::spawn(router.clone().measure_age());
    let serving = tokio::spawn(async move {
        tokio::join!(
            sampling,
            diagnosing,
            admin_socket::serve(context, status_pages, [rest_gate, grpc_gate]),
            rest,
            grpc,
            etcd,
            searching,
        );
    });
    let doorbell = inheritance.doorbell(Waiter::Gateway);
    inheritance.ring_all_doorbells();
    let result = main_loop(pump, doorbell, &wake, &router, &status_page, stop, serving).await;
    router.audit.flush_aggregates();
    result
}

/// Moves messages, publishes heartbeats and handles signals. Returns once all connections have closed at shutdown.
async fn main_loop(
    mut pump: Pump,
    doorbell: Doorbell,
    wake: &Notify,
    router: &Router,
    status_page: &StatusPageWriter,
    stop: tokio::sync::watch::Sender<bool>,
    mut serving: tokio::task::JoinHandle<()>,
) -> Result<(), DaemonError> {
    // SAFETY: the doorbell owns its descriptor and neither replaces nor closes it while `AsyncFd` owns the doorbell.
    let doorbell = unsafe { AsyncFd::register_with_interest(doorbell, Interest::READABLE) }
        .map_err(DaemonError::with(ExitCode::Failed))?;
    let mut terminate = signal(SignalKind::terminate()).map_err(DaemonError::with(ExitCode::Failed))?;
    let mut drain_signal = signal(SignalKind::user_defined1()).map_err(DaemonError::with(ExitCode::Failed))?;
    pump.send_hello();
    let drain = Duration::from_millis(router.config.server.drain_ms);
    let mut drain_deadline = None;
    let mut is_drained = false;
    let (mut leaders, mut last_view) = (0, None);
    let mut last_reason = None;
    let mut next_expiry_us = 0;
    loop {
        let view = router.view();
        if view.as_ref().map(Arc::as_ptr) != last_view.as_ref().map(Arc::as_ptr) {
            last_view = view;
            let leaders_now = router.leaders_hash();
            if std::mem::replace(&mut leaders, leaders_now) != leaders_now {
                router.admission.reset_latencies();
            }
        }
        status_page.heartbeat();
        let awake_us = router.pauses.check();
        if awake_us >= next_expiry_us {
            pump.calls.drop_expired();
            next_expiry_us = awake_us + EXPIRY_INTERVAL_US;
        }
        // ONCE-2: connections that arrive after the stop are queued for the next gatewayd, which measures their wait
        // from this timestamp.
        if !*stop.borrow() {
            status_page.set(Gauge::AwakeUs, awake_us);
        }
        // Report readiness as soon as there is a status to serve. A node that is waiting for its peers must not appear
        // dead to systemd.
        status_page.set(Gauge::Ready, u64::from(router.view().is_some() && !is_drained));
        let not_ready_reason = router.not_ready_reason();
        if last_reason.as_ref() != Some(&not_ready_reason) {
            status_page.put(Cell::Unready, &not_ready_reason);
            last_reason = Some(not_ready_reason);
        }
        if !pump.turn()? {
            tokio::task::yield_now().await;
            continue;
        }
        tokio::select! {
            ready = doorbell.readable() => {
                // The registration is edge-triggered, so the doorbell need not be drained.
                ready.map_err(DaemonError::with(ExitCode::Failed))?.clear_ready();
            }
            () = wake.notified() => {}
            // The timer restarts on every iteration, whatever triggered it.
            () = tokio::time::sleep(TICK) => {}
            // Start draining. SIGTERM follows once the status page shows that the drain is complete.
            _ = drain_signal.recv() => {
                let drain = if router.shutdown.start_drain() { drain } else { Duration::ZERO };
                tracing::info!(drain_ms = drain.as_millis(), "stopping: /readyz now reports not ready");
                drain_deadline = Some(Instant::now() + drain);
            }
            () = sleep_until(drain_deadline.unwrap_or_else(Instant::now)), if drain_deadline.is_some() => {
                (drain_deadline, is_drained) = (None, true);
            }
            _ = terminate.recv() => {
                tracing::info!("stopping: accepting no new connections, finishing requests in flight");
                router.shutdown.stop();
                stop.send_replace(true);
            }
            result = &mut serving => {
                return result.map_err(DaemonError::with(ExitCode::Internal));
            }
        }
    }
}
