//! Starts and stops `maree-db-server` nodes on loopback addresses.
//!
//! Invariant: a [`Cluster`] signals only processes that it started, and only by pid. Dropping it kills the remaining
//! supervisors, and their daemons through PDEATHSIG. They are also killed when this process exits for any reason.

mod node;

pub use node::Node;

use nix::sys::signal::Signal;
use serde_json::Value;
use std::ffi::OsString;
use std::fs;
use std::io;
use std::net::{Ipv4Addr, TcpListener};
use std::path::PathBuf;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

/// Name of a daemon, which is also its process's `comm`.
pub type DaemonName = &'static str;
/// The three daemons of a node.
pub const DAEMONS: [DaemonName; 3] = ["consensusd", "storaged", "gatewayd"];
/// Port of the REST API.
pub const REST_PORT: u16 = 8080;
/// Port for gRPC and peer traffic.
pub const GRPC_PORT: u16 = 7001;
/// Port of the etcd API. It differs from the default, 2379, so that the nodes can run next to an installed etcd.
pub const ETCD_PORT: u16 = 2479;
/// All ports that a node may listen on.
pub const PORTS: [u16; 3] = [REST_PORT, GRPC_PORT, ETCD_PORT];

/// The line in `[security]` that opens a new cluster.
pub const OPEN: &str = "open = true";

/// Returns whether a server is of this version, and not an earlier release.
pub(crate) fn is_current(server: &std::path::Path) -> io::Result<bool> {
    let version = std::process::Command::new(server).arg("--version").output()?.stdout;
    Ok(String::from_utf8_lossy(&version).contains(env!("CARGO_PKG_VERSION")))
}

/// Configuration of a cluster's nodes.
pub struct Options {
    /// The executable, `maree-db-server`.
    pub server: PathBuf,
    /// Directory for configurations, data and logs.
    pub dir: PathBuf,
    /// The address of each node.
    pub hosts: Vec<Ipv4Addr>,
    /// Lines added to each node's configuration, for example `"[storage]\ncache_bytes = 1048576\n"`.
    pub config: String,
}

/// A node's addresses and the launcher that runs it at those addresses.
#[derive(Clone, Debug)]
pub struct Placement {
    /// Address for clients.
    pub host: Ipv4Addr,
    /// Address for the other nodes (`advertise_addr`).
    pub advertised: Ipv4Addr,
    /// Address that the node listens on (`listen_addr`).
    pub listen: Ipv4Addr,
    /// Prefix for the server's command line, for example `nsenter`. It must exec the server, so that the pid is
    /// preserved.
    pub launcher: Vec<OsString>,
}

impl Placement {
    /// Returns a placement that uses one local address for both clients and peers.
    pub fn on(host: Ipv4Addr) -> Placement {
        Placement { host, advertised: host, listen: host, launcher: Vec::new() }
    }
}

/// Loopback addresses `127.a.b.1`, `.2`, ... that are reserved for this run until the value is dropped.
pub struct Addresses {
    /// The addresses, one for each node.
    pub hosts: Vec<Ipv4Addr>,
    _claim: TcpListener,
}

impl Addresses {
    /// Claims `count` addresses by listening on a port of `127.a.b.254`.
    ///
    /// # Panics
    /// Panics if no free addresses are found.
    pub fn claim(count: u8) -> Addresses {
        for _ in 0..1_000 {
            let (claim, [_, a, b, _]) = claim_subnet().expect("a loopback subnet is free");
            let hosts: Vec<_> = (1..=count).map(|n| Ipv4Addr::new(127, a, b, n)).collect();
            let free = |host: &Ipv4Addr| PORTS.iter().all(|port| TcpListener::bind((*host, *port)).is_ok());
            if hosts.iter().all(free) {
                return Addresses { hosts, _claim: claim };
            }
        }
        panic!("no free loopback addresses found after 1,000 attempts");
    }
}

/// Reserves a subnet until the returned listener is dropped. The subnet is identified by `a` and `b` in the returned
/// `[127, a, b, 254]`.
///
/// # Errors
/// Returns an error if no free subnet is found in 10,000 attempts.
pub fn claim_subnet() -> io::Result<(TcpListener, [u8; 4])> {
    static LAST: AtomicU32 = AtomicU32::new(0);
    let mut seed = std::process::id() ^ LAST.load(Ordering::Relaxed);
    for _ in 0..10_000 {
        seed = seed.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
        let [a, b, ..] = (seed >> 8).to_le_bytes();
        let octets = [127, 64 + a % 128, b, 254];
        if let Ok(claim) = TcpListener::bind((Ipv4Addr::from(octets), GRPC_PORT)) {
            LAST.store(seed, Ordering::Relaxed);
            return Ok((claim, octets));
        }
    }
    Err(io::Error::new(io::ErrorKind::AddrInUse, "no free loopback address found after 10,000 attempts"))
}

/// A set of nodes that are configured as each other's peers.
pub struct Cluster {
    /// The nodes, in the order of their addresses.
    pub nodes: Vec<Node>,
}

impl Cluster {
    /// Writes the configuration files of `node1`, `node2`, ... without starting the nodes.
    pub fn prepare(options: &Options) -> io::Result<Cluster> {
        let placements: Vec<Placement> = options.hosts.iter().copied().map(Placement::on).collect();
        Cluster::prepare_at(options, &placements)
    }

    /// Like [`Cluster::prepare`], but with explicit placements, such as network namespaces. Ignores [`Options::hosts`].
    pub fn prepare_at(options: &Options, placements: &[Placement]) -> io::Result<Cluster> {
        let mut nodes = Vec::new();
        for (at, placement) in placements.iter().enumerate() {
            let name = format!("node{}", at + 1);
            let dir = options.dir.join(&name);
            fs::create_dir_all(&dir)?;
            let data = dir.join("data");
            let config = dir.join("maree-db.toml");
            let peers: Vec<String> = placements
                .iter()
                .map(|other| other.advertised)
                .filter(|other| *other != placement.advertised)
                .map(|other| format!("\"{other}:{GRPC_PORT}\""))
                .collect();
            let text = format!(
                "[server]\ndata_dir = \"{}\"\nlisten_addr = \"{}\"\nadvertise_addr = \"{}\"\nrest_port = \
                 {REST_PORT}\n\n[cluster]\nenabled = {}\nnode_id = \"{name}\"\npeers = [{}]\nconsensus_port = \
                 {GRPC_PORT}\nreplication_factor = {}\n\n{}",
                data.display(),
                placement.listen,
                placement.advertised,
                placements.len() > 1,
                peers.join(", "),
                if placements.len() < 3 { 1 } else { 3 },
                options.config,
            );
            fs::write(&config, text)?;
            nodes.push(Node {
                name,
                host: placement.host,
                advertised: placement.advertised,
                config,
                data,
                log: dir.join("stderr.log"),
                server: options.server.clone(),
                launcher: placement.launcher.clone(),
                child: None,
            });
        }
        for node in &nodes {
            // For a node in a network namespace, this process is on another machine.
            if !node.launcher.is_empty() && is_current(&options.server)? {
                node.add_setting("security", OPEN)?;
            }
            crate::tls::prepare(node, &options.server)?;
        }
        Ok(Cluster { nodes })
    }

    /// Configures the second node to write its log with threads, while the others use io_uring.
    ///
    /// Set `MAREEDB_TEST_IO=threads` or `io_uring` to use one backend on all nodes. The server executable must support
    /// `storage.io`.
    ///
    /// # Errors
    /// Returns an error if a configuration file cannot be written.
    pub fn mix_io(&self) -> io::Result<()> {
        let wanted = std::env::var("MAREEDB_TEST_IO").unwrap_or_default();
        for (at, node) in self.nodes.iter().enumerate() {
            if wanted != "threads" && (wanted == "io_uring" || at != 1) {
                continue;
            }
            node.add_setting("storage", "io = \"threads\"")?;
        }
        Ok(())
    }

    /// Allows all daemons to read the data directory, where tests place the files that trigger faults in a
    /// fault-injection build.
    ///
    /// # Errors
    /// Returns an error if a configuration file cannot be written.
    pub fn allow_faults(&self) -> io::Result<()> {
        self.nodes
            .iter()
            .try_for_each(|node| node.add_setting("server", &format!("sandbox_reads = [\"{}\"]", node.data.display())))
    }

    /// Sets `cluster.bft_mode` on all nodes.
    ///
    /// # Errors
    /// Returns an error if a configuration file cannot be written.
    pub fn set_bft_mode(&self) -> io::Result<()> {
        self.nodes.iter().try_for_each(|node| node.add_setting("cluster", "bft_mode = true"))
    }

    /// Enables the etcd API on all nodes, effective at their next start.
    ///
    /// # Errors
    /// Returns an error if a configuration file cannot be written.
    pub fn enable_etcd(&self) -> io::Result<()> {
        self.nodes.iter().try_for_each(Node::enable_etcd)
    }

    /// Starts every node that is not running.
    pub fn start_all(&mut self) -> io::Result<()> {
        for node in &mut self.nodes {
            if !node.is_running() {
                node.start()?;
            }
        }
        Ok(())
    }

    /// Waits until every running node reports the verdict `healthy` with all members online.
    ///
    /// # Errors
    /// Returns an error after `limit`, with one node's last status and the tail of every log.
    pub async fn await_healthy(&self, limit: Duration) -> Result<(), String> {
        let members = self.nodes.len();
        self.await_status(limit, move |status| status["verdict"] == "healthy" && status["members_online"] == members)
            .await
    }

    /// Waits until every running node serves the etcd API, which starts shortly after a new cluster is healthy.
    ///
    /// # Errors
    /// Returns an error if a node does not serve it within `limit`, with the tail of that node's log.
    pub async fn await_etcd(&self, limit: Duration) -> Result<(), String> {
        for node in self.nodes.iter().filter(|node| node.child.is_some()) {
            let healthy = crate::etcd::await_healthy(node.etcd(), limit).await;
            healthy.map_err(|reason| format!("{reason}\n{}", node.log_tail()))?;
        }
        Ok(())
    }

    /// Waits until `accept` holds for `GET /v1/cluster` on every running node.
    ///
    /// # Errors
    /// Returns an error after `limit`, with one node's last status and the tail of every log.
    pub async fn await_status(&self, limit: Duration, accept: impl Fn(&Value) -> bool) -> Result<(), String> {
        let deadline = Instant::now() + limit;
        loop {
            let mut problem = None;
            for node in self.nodes.iter().filter(|node| node.child.is_some()) {
                match node.get_json("/v1/cluster").await {
                    Ok(status) if accept(&status) => {}
                    Ok(status) => problem = Some(format!("{}: {status}", node.name)),
                    Err(reason) => problem = Some(format!("{}: {reason}", node.name)),
                }
            }
            match problem {
                None => return Ok(()),
                Some(problem) if Instant::now() >= deadline => {
                    let logs: Vec<String> = self.nodes.iter().map(Node::log_tail).collect();
                    return Err(format!(
                        "the cluster did not reach the expected status within {limit:?}: {problem}\n{}",
                        logs.join("\n")
                    ));
                }
                // Poll as an operator would, because nodes send no notification.
                Some(_) => tokio::time::sleep(Duration::from_millis(50)).await,
            }
        }
    }

    /// Returns the index of the meta group's leader, according to the first node that reports one.
    pub async fn leader(&self) -> Option<usize> {
        for node in self.nodes.iter().filter(|node| node.child.is_some()) {
            if let Ok(status) = node.get_json("/v1/cluster").await
                && let Some(name) = status["leader"].as_str()
                && let Some(at) = self.nodes.iter().position(|node| node.name == name)
            {
                return Some(at);
            }
        }
        None
    }

    /// Stops all nodes gracefully and concurrently, waiting at most `limit` for each.
    pub fn stop_all(&mut self, limit: Duration) -> io::Result<()> {
        for node in &self.nodes {
            node.signal(Signal::SIGTERM);
        }
        for node in &mut self.nodes {
            node.await_exit(limit)?;
        }
        Ok(())
    }
}
