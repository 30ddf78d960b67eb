//! The gateway daemon, which handles all of a node's network traffic.
//!
//! gatewayd deliberately does not use the data directory. State that must survive its restart is held by the client
//! (idempotency keys), the state machine (sessions) or consensusd.

pub mod auth;
pub mod bolt;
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
mod when_woken;
pub mod workers;

use console::Console;
use daemons::{Pump, StatusPages};
use discovery::{Discovery, SearchContext};
use etcd::EtcdApi;
use futures::FutureExt;
use futures::future::OptionFuture;
use mareedb_config::Config;
use mareedb_ipc::once::Sessions;
use mareedb_ipc::{
    Cell, DaemonError, Doorbell, ExitCode, Gauge, Inheritance, Role, StatusPageWriter, WithheldHeartbeats,
};
use router::Router;
use server::middleware::{Api, Gate};
use server::{ServerContext, admin_socket, serve};
use service::{Services, security};
use stats::NodeStats;
use std::convert::Infallible;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::signal::unix::{SignalKind, signal};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, sleep_until};
use workers::{Progress, Workers};

/// Maximum time between iterations of the main loop, and therefore between heartbeats.
const TICK: Duration = Duration::from_millis(40);
/// Maximum time between the turns of a pump. It is longer, because idle workers should cost little.
const PUMP_TICK: Duration = Duration::from_millis(250);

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
    let (mut pump, worker_pumps) = Pump::attach(&mut inheritance);
    // consensusd prepares its first view while this thread sets up the services.
    pump.announce()?;
    let mut workers = Workers::on_this_thread();
    for mut pump in worker_pumps {
        pump.announce()?;
        let doorbell = inheritance.doorbell(pump.waiter());
        let work = move |progress| run_pump(pump, doorbell, progress).map(|Err(error)| error);
        workers.add(work).map_err(workers::start_failed)?;
    }
    let (calls, peers, workers) = (pump.calls.clone(), pump.peers.clone(), Arc::new(workers));
    peers.tls.start_threads(&config).map_err(workers::start_failed)?;
    peers.workers.get_or_init(|| workers.clone());
    // The background tasks that are spawned from here on run on the first worker.
    let on_first_worker = workers.first().enter();
    let status_page = inheritance.status_page();
    let router = Router::new(calls.clone(), peers.clone(), Sessions::resume(status_page.clone()), config);
    security::start(router.clone())?;
    router.pauses.count_from(status_page.reader().get(Gauge::AwakeUs));
    #[cfg(feature = "faults")]
    router.pauses.ignore_by_file_in(&router.config.server.data_dir);
    tokio::spawn(router.clone().follow_policy());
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
    let search = SearchContext { discovery, peers: peers.clone(), calls, config: router.config.clone() };
    let (stop, stopping) = tokio::sync::watch::channel(false);
    let context = ServerContext {
        router: router.clone(),
        kv: services.kv.clone(),
        peers,
        workers: workers.clone(),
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
        let calls = EtcdApi::new(router.clone(), services.etcd.clone(), status_pages.clone());
        let health = grpc::health_routes(&router).into_axum_router();
        serve(context.clone(), listener, Gate::new(Api::Etcd { calls, health }, router.clone()))
    }));
    let searching = discovery::search(Arc::new(search), context.stop.clone());
    let sampling = stats.run(context.stop.clone());
    let diagnosing = console.run(context.stop.clone());
    services.spawn_tasks();
    tokio::spawn(router.clone().measure_age());
    let administering = admin_socket::serve(context, status_pages, [rest_gate, grpc_gate]);
    let background = tokio::spawn(async move { tokio::join!(sampling, diagnosing, administering, searching) });
    drop(on_first_worker);
    let serving = tokio::spawn(async move { drop(tokio::join!(background, rest, grpc, etcd)) });
    let doorbell = inheritance.doorbell(pump.waiter());
    inheritance.ring_all_doorbells();
    // The runtime makes a system call before each poll of this future, but not before that of a task. Only the main
    // thread's pump is a task, because a worker's must not queue behind thousands of clients.
    let pumping = tokio::spawn(run_pump(pump, doorbell, Progress::default()).map(|Err(error)| error));
    let result = main_loop(&workers, &router, &status_page, stop, pumping, serving).await;
    workers.stop();
    router.audit.flush_aggregates();
    result
}

/// Moves a thread's messages until a ring is corrupt.
async fn run_pump(mut pump: Pump, doorbell: Doorbell, progress: Progress) -> Result<Infallible, DaemonError> {
    let mut wake_ups = pump.start(doorbell, PUMP_TICK).map_err(DaemonError::with(ExitCode::Failed))?;
    loop {
        progress.record(pump.check_time());
        match pump.turn()? {
            true => wake_ups.next().await.map_err(DaemonError::with(ExitCode::Failed))?,
            false => tokio::task::yield_now().await,
        }
    }
}

/// Publishes heartbeats and readiness, and handles signals. Returns once all connections have closed at shutdown.
async fn main_loop(
    workers: &Workers,
    router: &Router,
    status_page: &StatusPageWriter,
    stop: tokio::sync::watch::Sender<bool>,
    mut pumping: JoinHandle<DaemonError>,
    mut serving: JoinHandle<()>,
) -> Result<(), DaemonError> {
    let mut views = router.calls().watch_view();
    let mut terminate = signal(SignalKind::terminate()).map_err(DaemonError::with(ExitCode::Failed))?;
    let mut drain_signal = signal(SignalKind::user_defined1()).map_err(DaemonError::with(ExitCode::Failed))?;
    let drain = Duration::from_millis(router.config.server.drain_ms);
    let mut drain_deadline = None;
    let mut is_drained = false;
    let (mut leaders, mut last_view) = (0, None);
    let (mut last_reason, mut last_progress_us) = (None, 0);
    let mut withheld = WithheldHeartbeats::new(router.config.server.hang_limit_ms);
    loop {
        let view = router.view();
        if view.as_ref().map(Arc::as_ptr) != last_view.as_ref().map(Arc::as_ptr) {
            last_view = view;
            let leaders_now = router.leaders_hash();
            if std::mem::replace(&mut leaders, leaders_now) != leaders_now {
                router.admission.reset_latencies();
            }
        }
        let awake_us = router.pauses.check();
        // SUP-3: one hung worker or key exchange stops the heartbeats, but slow ones need not all be on time at once.
        let (exchange_us, exchange_thread) = router.peers().tls.oldest_exchange();
        let progress_us = workers.slowest_progress_us()?.min(exchange_us);
        let are_on_time = Duration::from_micros(awake_us.saturating_sub(progress_us)) <= PUMP_TICK + TICK;
        if std::mem::replace(&mut last_progress_us, progress_us) != progress_us || are_on_time {
            status_page.heartbeat();
            withheld.end();
        } else {
            withheld.record(|| {
                if progress_us == exchange_us { exchange_thread.to_owned() } else { workers.slowest_name() }
            });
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
        tokio::select! {
            () = sleep(TICK) => {}
            Ok(()) = views.changed() => {}
            failure = &mut pumping => return Err(failure.map_err(DaemonError::with(ExitCode::Internal))?),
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
