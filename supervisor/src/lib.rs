//! The supervisor spawns, monitors and restarts the daemons of a node.
//!
//! **Purpose.** The supervisor owns the resources that must outlive a daemon: listening sockets, rings, status pages
//! and the data directory lock. It keeps the three daemons running, so the node survives a crash of any of them.
//!
//! **Invariants.** No connection is refused while the supervisor runs (SUP-1, see [`sockets`]), and no daemon outlives
//! it (SUP-2, see [`spawn`]). All supervision happens on one thread, which never blocks on a child. This crate starts
//! other threads only for DNS lookups at startup. The restart policy is a pure function (see [`restart_policy`]).
//!
//! **Non-goals.** The supervisor has no network protocol, data files, database logic or async runtime.

pub mod address;
pub mod lock;
pub mod log_level;
mod memory;
pub mod notify;
pub mod os_checks;
pub mod restart_policy;
pub mod sandbox;
pub mod signals;
pub mod sockets;
pub mod spawn;
pub mod start_error;
pub mod thread_counts;

mod admin_socket;
mod data_files;
mod dns;
mod encryption;
mod exits;
mod name_file;
mod node;
mod retry;
mod scratch_file;
mod slot;
mod threads;
mod users_marker;

use mareedb_config::{ADMIN_SOCKET, Config, bounds};
use mareedb_ipc::wire::RandomId;
use mareedb_ipc::{ExitCode, NodeMemory, RING_BYTES, RingSizes, Topology};
use node::{Node, Resources};
use start_error::{StartError, StartFailure};
use std::io::Write;
use std::path::Path;
use std::time::Duration;
use thread_counts::ThreadCounts;

/// A callback that re-reads the configuration. It returns the new log level, or the reason why the reload was rejected.
pub type Reload = Box<dyn FnMut() -> Result<String, String>>;

/// Options that are not in the configuration file.
pub struct Options {
    /// The version shown in the node's status.
    pub version: String,
    /// The node's name, if `cluster.node_id` is not set.
    pub default_name: Option<String>,
    /// The number of cores that the node may use, given its affinity and CPU quota.
    pub cores: usize,
    /// The restart policy; its `stop_limit_ms` is taken from the configuration.
    pub policy: restart_policy::RestartPolicy,
    /// Interval at which the status pages are polled.
    pub tick_ms: u64,
    /// Heartbeat timeout for a daemon that is not serving yet. It must allow for reading the log during recovery.
    pub start_limit_ms: u64,
    /// Maximum time that startup waits for the lock and for each port.
    pub wait_limit_ms: u64,
    /// The callback for SIGHUP. If `None`, reloads are rejected.
    pub reload: Option<Reload>,
    /// Additional descriptors that gatewayd inherits, each with the environment variable that holds its number.
    pub for_gateway: Vec<(&'static str, std::os::fd::OwnedFd)>,
}

impl Default for Options {
    fn default() -> Self {
        Options {
            version: env!("CARGO_PKG_VERSION").to_owned(),
            policy: restart_policy::RestartPolicy::default(),
            tick_ms: 50,
            start_limit_ms: 60_000,
            wait_limit_ms: 5000,
            default_name: None,
            cores: std::thread::available_parallelism().map_or(1, usize::from),
            reload: None,
            for_gateway: Vec::new(),
        }
    }
}

/// Runs the node until it is stopped or fails. Call this on the main thread of a dedicated process.
///
/// # Panics
/// Panics if called on any other thread (SUP-2).
pub fn run(config: Config, options: Options) -> ExitCode {
    match start(&config, options) {
        Ok(mut node) => node.run().unwrap_or_else(|error| {
            tracing::error!(
                "the supervisor cannot continue: {error}. \
                 Restart the node, and report a bug if this recurs"
            );
            ExitCode::Internal
        }),
        Err(StartError::Stopped) => {
            tracing::info!("stopped before the daemons were started");
            ExitCode::Done
        }
        Err(StartError::Failed(failure)) => {
            tracing::error!(code = failure.code.code(), "{failure}");
            if !tracing::enabled!(tracing::Level::ERROR) {
                // The reason is printed even if log.level is off.
                let _ = writeln!(std::io::stderr(), "maree-db-server: {failure}");
            }
            failure.code
        }
    }
}

fn start(config: &Config, mut options: Options) -> Result<Node, StartError> {
    let internal = |message: &str, error: &dyn std::fmt::Display| StartFailure {
        code: ExitCode::Internal,
        message: message.to_owned(),
        reason: error.to_string(),
        remedy: "free up memory and file descriptors; if neither is exhausted, report a bug".to_owned(),
    };
    let signals = signals::Signals::install().map_err(|error| internal("cannot set up signal handling", &error))?;
    let mut notifier = notify::Notifier::from_env();
    notifier.status("starting: checking the system, locking the data directory, binding ports");
    thread_counts::check_tasks(config)?;
    let counts = thread_counts::resolve(config, options.cores);
    thread_counts::check_shard_cores(config)?;
    let log_io = os_checks::choose_log_io(config, topology_of(config, counts).shards)?;
    if let Some(reason) = &log_io.io_uring_unusable {
        tracing::warn!(
            "io_uring is unavailable, so the log is written by threads (see docs/containers.md for the performance \
             impact): {reason}"
        );
    }
    if let Some(warning) = os_checks::raise_descriptor_limit(config.descriptors_needed()) {
        tracing::warn!("{warning}");
    }
    let wait = Duration::from_millis(options.wait_limit_ms);
    let executable = spawn::Executable::current().map_err(|error| StartFailure {
        code: ExitCode::OsUnfit,
        message: "cannot open /proc/self/exe, which is needed to start the daemons".to_owned(),
        reason: error.to_string(),
        remedy: "mount /proc".to_owned(),
    })?;
    let data_dir = Path::new(&config.server.data_dir);
    let lock = lock::DirLock::acquire(data_dir, wait, &signals)?;
    lock::check_access(data_dir)?;
    data_files::make_private(data_dir);
    // Only now can no other node add a log.
    let mut topology = topology_of(config, counts);
    thread_counts::log(counts, topology.shards);
    let mut sockets = sockets::Sockets::bind(
        &config.server.listen_addr,
        config.server.rest_port,
        config.cluster.consensus_port,
        wait,
        &signals,
    )?;
    let [rest, grpc] = sockets.addresses;
    if config.etcd.enabled {
        let etcd = sockets.bind_etcd(&config.server.listen_addr, config.etcd.port, wait, &signals)?;
        tracing::info!("etcd API on {etcd}");
    }
    let start = RandomId::generate();
    name_file::update(config, options.default_name.as_deref());
    // Daemons inherit a fully resolved configuration, so they need not determine the name, address or I/O backend.
    let mut inherited = config.with_default_name(options.default_name.take());
    let address = address::find(config, wait, &signals)?;
    address::save(config, &address);
    inherited.server.advertise_addr = Some(address.clone());
    inherited.storage.io = log_io.io;
    inherited.server.gateway_workers = counts.workers;
    inherited.storage.shards = counts.shards;
    inherited.limits.memory_bytes = memory::limit(config);
    if let Some(limit) = memory::shrink_caches(&mut inherited.storage, inherited.limits.memory_bytes) {
        topology.sizes.may_retain_memory = false;
        let mib = limit >> 20;
        tracing::info!(
            "the node is limited to {mib} MiB of memory, so the default cache sizes were reduced (see \
             docs/containers.md)"
        );
    }
    let json = serde_json::to_string(&inherited)
        .map_err(|error| internal("cannot serialize the configuration for the daemons", &error))?;
    let memory = NodeMemory::create(topology, &json, start)
        .map_err(|error| internal("cannot create the shared memory of the node", &error))?;
    let level = log_level::SharedLevel::new(&config.log.level)
        .map_err(|error| internal("cannot create shared memory", &error))?;
    tracing::info!(
        %start,
        data_dir = %config.server.data_dir,
        "REST on {rest}, gRPC and peers on {grpc}; advertising {address}"
    );
    if config.cluster.auto_discover {
        tracing::warn!(
            cluster = config.cluster.name,
            "cluster.auto_discover is on: any host on this network segment can join while the cluster forms. \
             Disable it on untrusted networks; in production, list the nodes in cluster.peers"
        );
    }
    let sandbox = sandbox::status(config);
    if let Some(gap) = sandbox.gap() {
        tracing::warn!("{gap} (docs/sandbox.md)");
    }
    options.policy.stop_limit_ms = config.server.stop_limit_ms;
    options.policy.drain_ms = config.server.drain_ms;
    let admin_socket = admin_socket::AdminSocket::bind(data_dir).inspect_err(|error| {
        tracing::warn!(
            "cannot create {ADMIN_SOCKET} in the data directory; it is needed to create the first admin user: {error}"
        );
    });
    match users_marker::open(data_dir) {
        Ok(marker) => options.for_gateway.push((mareedb_ipc::file_broker::USERS_MARKER_FD, marker)),
        Err(error) => tracing::warn!("cannot open the file has-users in the data directory: {error}"),
    }
    match scratch_file::create(data_dir) {
        Ok(file) => options.for_gateway.push((mareedb_ipc::file_broker::SCRATCH_FD, file)),
        Err(error) => tracing::warn!("cannot create a temporary file, so large etcd snapshots will be slow: {error}"),
    }
    let resources = Resources {
        admin_socket: admin_socket.ok(),
        for_gateway: std::mem::take(&mut options.for_gateway),
        is_encrypted: encryption::is_encrypted(data_dir),
        lock,
        sockets,
        memory,
        signals,
        notifier,
        level,
        executable,
        start,
        without_io_uring: log_io.io_uring_unusable,
        sandboxes: sandbox::Sandboxes::from_config(config),
        sandbox,
    };
    Node::new(resources, config.server.hang_limit_ms, options)
        .map_err(|error| internal("cannot monitor the daemons", &error).into())
}

const _: () = assert!(
    *RING_BYTES.start() <= bounds::RING_BYTES_MIN && bounds::RING_BYTES_MAX <= *RING_BYTES.end(),
    "every configurable ring size must be supported"
);

/// Returns the node's thread counts and ring sizes.
fn topology_of(config: &Config, ThreadCounts { workers, shards, .. }: ThreadCounts) -> Topology {
    let count = |n: u32| u16::try_from(n.max(1)).unwrap_or(u16::MAX);
    Topology {
        // Replicas never move between logs, so each existing log needs its shard (ADR 62).
        shards: count(shards).max(config.stored_shards()),
        readers: count(config.storage.readers.max(workers)),
        workers: count(workers),
        sizes: RingSizes {
            log: config.ipc.log_ring_bytes,
            client: config.ipc.client_ring_bytes,
            peer: config.ipc.peer_ring_bytes,
            // The bulk channel also carries appends, so it must be at least as large as the peer channel.
            bulk: config.ipc.bulk_ring_bytes.max(config.ipc.peer_ring_bytes),
            read: config.ipc.read_ring_bytes,
            may_retain_memory: true,
        },
    }
}
