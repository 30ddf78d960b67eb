//! The supervisor: spawns, watches and restarts the daemons of a node.
//!
//! **Purpose.** It owns what must outlive a daemon (listening sockets, rings, boards, the lock of the data directory) and keeps
//! three daemons running: when one dies, the node lives on.
//!
//! **Invariants.** SUP-1 (no connection is refused while it lives: [`sockets`]), SUP-2 (no daemon outlives it: [`spawn`]). All its work
//! is done by one thread, which never waits for a child; beside it there are only the allocator's, and at a start those that look up
//! host names. The restart policy is a pure function ([`plan`]).
//!
//! **Non-goals.** No network protocol, no data files, no database logic, no async runtime.

pub mod address;
pub mod level;
pub mod lock;
mod memory;
pub mod notify;
pub mod os_checks;
pub mod plan;
pub mod sandbox;
pub mod signals;
pub mod sockets;
pub mod spawn;
pub mod start_error;

mod admin_socket;
mod dns;
mod encryption;
mod exits;
mod node;
mod retry;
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

/// Reads the configuration again and returns its log level, or why nothing is changed.
pub type Reload = Box<dyn FnMut() -> Result<String, String>>;

/// Options that are not in the configuration file.
pub struct Options {
    /// Version that the node's status shows.
    pub version: String,
    /// The restart policy; its `stop_limit_ms` is taken from the configuration.
    pub policy: plan::RestartPolicy,
    /// Time between two reads of the status boards.
    pub tick_ms: u64,
    /// How long a daemon may be without a heartbeat before it serves, since recovery reads the log.
    pub start_limit_ms: u64,
    /// How long a start waits for the lock, and for each port.
    pub wait_limit_ms: u64,
    /// Called at SIGHUP; `None`: a reload is refused.
    pub reload: Option<Reload>,
    /// Further descriptors that gatewayd inherits, each with the variable that names it.
    pub for_gateway: Vec<(&'static str, std::os::fd::OwnedFd)>,
}

impl Default for Options {
    fn default() -> Self {
        Options {
            version: env!("CARGO_PKG_VERSION").to_owned(),
            policy: plan::RestartPolicy::default(),
            tick_ms: 50,
            start_limit_ms: 60_000,
            wait_limit_ms: 5000,
            reload: None,
            for_gateway: Vec::new(),
        }
    }
}

/// Runs the node until it is stopped or gives up. Called from the main thread of a process that does nothing else.
///
/// # Panics
/// When it is not called from the main thread (SUP-2).
pub fn run(config: Config, options: Options) -> ExitCode {
    match start(&config, options) {
        Ok(mut node) => node.run().unwrap_or_else(|error| {
            tracing::error!("the supervisor cannot go on: {error}");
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
    let internal = |what: &str, error: &dyn std::fmt::Display| StartFailure {
        code: ExitCode::Internal,
        what: what.to_owned(),
        why: error.to_string(),
        remedy: "free memory and descriptors; if there are enough, report this".to_owned(),
    };
    let signals = signals::Signals::take().map_err(|error| internal("cannot take over signals", &error))?;
    let mut notifier = notify::Notifier::from_env();
    notifier.status("starting: checks, lock, ports");
    let mut topology = topology_of(config);
    let log_io = os_checks::choose_log_io(config, topology.shards)?;
    if let Some(why) = &log_io.io_uring_unusable {
        tracing::warn!(
            "the log is written by threads and not over io_uring (docs/containers.md has what that costs): {why}"
        );
    }
    if let Some(warning) = os_checks::raise_descriptor_limit(config.limits.connections_max) {
        tracing::warn!("{warning}");
    }
    let wait = Duration::from_millis(options.wait_limit_ms);
    let executable = spawn::Executable::own().map_err(|error| StartFailure {
        code: ExitCode::OsUnfit,
        what: "cannot open /proc/self/exe, which daemons are started from".to_owned(),
        why: error.to_string(),
        remedy: "mount /proc".to_owned(),
    })?;
    let data_dir = Path::new(&config.server.data_dir);
    let lock = lock::DirLock::take(data_dir, wait, &signals)?;
    lock::check_access(data_dir)?;
    let sockets = sockets::Sockets::bind(
        &config.server.listen_addr,
        config.server.rest_port,
        config.cluster.consensus_port,
        wait,
        &signals,
    )?;
    let [rest, grpc] = sockets.addresses;
    let start = RandomId::draw();
    // Daemons inherit a complete configuration: none of them has to find out the node's address, or how to write the log.
    let mut inherited = config.clone();
    let address = address::find(config, wait, &signals)?;
    address::remember(config, &address);
    inherited.server.advertise_addr = Some(address.clone());
    inherited.storage.io = log_io.io;
    if let Some(limit) = memory::shrink_caches(&mut inherited.storage, memory::limit()) {
        topology.sizes.may_keep = false;
        let mib = limit >> 20;
        tracing::info!(
            "the node may have {mib} MiB of memory: caches that were not set are smaller than usual (docs/containers.md)"
        );
    }
    let json =
        serde_json::to_string(&inherited).map_err(|error| internal("cannot hand the configuration down", &error))?;
    let memory = NodeMemory::create(topology, &json, start)
        .map_err(|error| internal("cannot create the shared memory of the node", &error))?;
    let level =
        level::SharedLevel::new(&config.log.level).map_err(|error| internal("cannot create shared memory", &error))?;
    tracing::info!(
        %start,
        data_dir = %config.server.data_dir,
        "REST on {rest}, gRPC and peers on {grpc}; others reach this node at {address}"
    );
    if config.cluster.auto_discover {
        tracing::warn!(
            cluster = config.cluster.name,
            "cluster.auto_discover is on: whoever is on this network segment can take part when the cluster forms. Leave it off on untrusted networks; for \
             production list the nodes in cluster.peers"
        );
    }
    let sandbox = sandbox::status(config);
    if let Some(gap) = sandbox.gap() {
        tracing::warn!("{gap} (docs/sandbox.md)");
    }
    options.policy.stop_limit_ms = config.server.stop_limit_ms;
    options.policy.drain_ms = config.server.drain_ms;
    let admin_socket = admin_socket::AdminSocket::bind(data_dir).inspect_err(|error| {
        tracing::warn!("there is no {ADMIN_SOCKET} in the data directory, which the first admin needs: {error}");
    });
    match users_marker::open(data_dir) {
        Ok(marker) => options.for_gateway.push((mareedb_ipc::posted::USERS_MARKER_FD, marker)),
        Err(error) => tracing::warn!("the file has-users in the data directory cannot be opened: {error}"),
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
        sandboxes: sandbox::Sandboxes::of(config),
        sandbox,
    };
    Node::new(resources, config.server.hang_limit_ms, options)
        .map_err(|error| internal("cannot watch the daemons", &error).into())
}

const _: () = assert!(
    *RING_BYTES.start() <= bounds::RING_BYTES_MIN && bounds::RING_BYTES_MAX <= *RING_BYTES.end(),
    "every ring that a configuration may ask for can be made"
);

/// Shards, readers and ring sizes of the node.
fn topology_of(config: &Config) -> Topology {
    let count = |n: u32| u16::try_from(n.max(1)).unwrap_or(u16::MAX);
    Topology {
        // 0 means one: see ADR 12.
        shards: count(config.storage.shards),
        readers: count(config.storage.readers),
        sizes: RingSizes {
            log: config.ipc.log_ring_bytes,
            client: config.ipc.client_ring_bytes,
            peer: config.ipc.peer_ring_bytes,
            // The bulk lane carries appends, too, for which the peer lane's size is meant.
            bulk: config.ipc.bulk_ring_bytes.max(config.ipc.peer_ring_bytes),
            read: config.ipc.read_ring_bytes,
            may_keep: true,
        },
    }
}
