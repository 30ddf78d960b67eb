//! Runs Maree-DB or etcd nodes, and tracks their processes, memory and CPU time.

use super::client::{Api, Client};
use super::etcd::{self, Etcd};
use crate::local::this_server;
use crate::output::to_text;
use crate::usage::{self, Memory};
use mareedb_api::etcd::{StatusRequest, StatusResponse};
use mareedb_testbed::cluster::{Addresses, Cluster, Node, Options, Placement};
use mareedb_testbed::control_group::{ControlGroup, Limits};
use mareedb_testbed::directory::RunDirectory;
use mareedb_testbed::net::Network;
use mareedb_testbed::tls;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::collections::BTreeSet;
use std::ffi::OsString;
use std::io;
use std::net::SocketAddr;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// Maximum time for a new cluster to start serving.
const START_LIMIT: Duration = Duration::from_secs(60);

/// Interval between checks that all nodes are still running.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Name and pid of a process; names are unique within a node.
pub type Process = (&'static str, u32);

/// Parameters of a cluster to start.
pub struct Plan<'a> {
    /// The system, and the API that clients use.
    pub api: Api,
    /// Extra configuration lines for each Maree-DB node.
    pub config: &'a str,
    /// The Maree-DB server executable. Defaults to the one next to the current executable.
    pub server: Option<&'a Path>,
    /// Name of the subdirectory for data and logs. Defaults to the name of the API.
    pub name: Option<&'a str>,
    /// Round-trip time between nodes. If non-zero, each node runs in a network namespace, which requires root.
    pub rtt: Duration,
    /// Retention period for old key versions, or `None` for the system's default.
    pub history: Option<Duration>,
    /// Number of nodes.
    pub nodes: u8,
    /// Whether Maree-DB runs in BFT mode.
    pub is_bft: bool,
    /// Whether Maree-DB requires TLS. The certificates are issued by the CLI next to the server executable.
    pub has_tls: bool,
    /// Prefix for each node's command line, for example `env`. It must exec the node, so that the pid is preserved.
    pub launcher: Vec<OsString>,
    /// Additional files that the sandboxed daemons of Maree-DB may read.
    pub sandbox_reads: Vec<PathBuf>,
    /// Lines to add to sections that each Maree-DB node's configuration may already have, with the section's name.
    pub settings: Vec<(&'static str, String)>,
    /// Resource limits per node. Setting any limit requires root.
    pub limits: Limits,
}

impl<'a> Plan<'a> {
    /// Returns a plan for three nodes on loopback addresses.
    pub fn new(api: Api, config: &'a str) -> Plan<'a> {
        Plan {
            api,
            config,
            server: None,
            name: None,
            rtt: Duration::ZERO,
            history: None,
            nodes: 3,
            is_bft: false,
            has_tls: false,
            launcher: Vec::new(),
            sandbox_reads: Vec::new(),
            settings: Vec::new(),
            limits: Limits::default(),
        }
    }
}

/// Checks up front that all `systems` are installed, so that a run does not fail minutes later.
///
/// # Errors
/// Returns an error if a system is not installed.
pub fn check_installed(systems: &[Api]) -> Result<(), String> {
    if systems.contains(&Api::Etcd) {
        mareedb_testbed::etcd::executable("etcd")?;
    }
    Ok(())
}

/// A running Maree-DB or etcd cluster.
pub struct Servers {
    /// The system, and the API that clients use.
    pub api: Api,
    /// Address at which each node serves `api`.
    pub addrs: Vec<SocketAddr>,
    nodes: Nodes,
    dir: PathBuf,
    _networking: Networking,
    /// One cgroup per node, if limits are set. Dropped after the nodes.
    _groups: Vec<ControlGroup>,
}

/// The network resources that the nodes use. Dropped after the nodes.
enum Networking {
    Loopback { _addresses: Addresses },
    Namespaces { _network: Network },
}

impl Networking {
    fn new(nodes: u8, rtt: Duration) -> Result<(Networking, Vec<Placement>), String> {
        if rtt.is_zero() {
            let addresses = Addresses::claim(nodes);
            let placements = addresses.hosts.iter().copied().map(Placement::on).collect();
            return Ok((Networking::Loopback { _addresses: addresses }, placements));
        }
        let network = Network::new(nodes).map_err(|error| format!("namespaces: {error}"))?;
        for (from, to) in (0..nodes).flat_map(|from| (0..nodes).map(move |to| (from, to))) {
            network.switch.change(from.into(), to.into(), |link| link.delay = rtt / 2);
        }
        let placements = network.placements().to_vec();
        Ok((Networking::Namespaces { _network: network }, placements))
    }
}

enum Nodes {
    Maree(Cluster),
    Etcd(Vec<Etcd>),
}

/// How a node is stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stop {
    /// Sends SIGTERM and lets the node shut down.
    Graceful,
    /// Sends SIGKILL to all of the node's processes.
    Kill,
}

impl Servers {
    /// Starts the nodes in a new subdirectory, and waits until they serve.
    pub async fn start(plan: &Plan<'_>, run_dir: &RunDirectory) -> Result<Servers, String> {
        Servers::start_on(plan, run_dir, &mut |_| Ok(())).await
    }

    /// Like [`Servers::start`], but first calls `prepare` with each node's empty data directory, for example to mount a
    /// file system there.
    pub async fn start_on(
        plan: &Plan<'_>,
        run_dir: &RunDirectory,
        prepare: &mut (dyn FnMut(&Path) -> Result<(), String> + Send),
    ) -> Result<Servers, String> {
        // Yield, so that a caller that selects on this future and on signals installs its handlers before any process
        // starts.
        tokio::task::yield_now().await;
        let api = plan.api;
        let (networking, mut placements) = Networking::new(plan.nodes, plan.rtt)?;
        let mut groups = Vec::new();
        for placement in &mut placements {
            placement.launcher.extend_from_slice(&plan.launcher);
            if plan.limits != Limits::default() {
                let group = ControlGroup::new(&plan.limits).map_err(|error| format!("control groups: {error}"))?;
                placement.launcher.extend(group.launcher());
                groups.push(group);
            }
        }
        let name = plan.name.map_or_else(|| api.to_string(), str::to_owned);
        let dir = run_dir.path().join(name);
        if dir.exists() {
            std::fs::remove_dir_all(&dir).map_err(to_text)?;
        }
        std::fs::create_dir_all(&dir).map_err(to_text)?;
        let (nodes, addrs) = if api == Api::Etcd {
            let (nodes, addrs) = etcd::start(&placements, &dir, plan.history, prepare)?;
            (Nodes::Etcd(nodes), addrs)
        } else {
            let server = match plan.server {
                Some(server) => server.to_owned(),
                None => this_server()?,
            };
            let with_server = |error: io::Error| format!("{}: {error}", server.display());
            let options =
                Options { server: server.clone(), dir: dir.clone(), hosts: Vec::new(), config: plan.config.to_owned() };
            let mut cluster = Cluster::prepare_at(&options, &placements).map_err(to_text)?;
            for node in &cluster.nodes {
                create_data_dir(&node.data, prepare)?;
                // Release 0.1.0 rejects this setting even if it is empty.
                if !plan.sandbox_reads.is_empty() {
                    node.add_setting("server", &format!("sandbox_reads = {:?}", plan.sandbox_reads))
                        .map_err(to_text)?;
                }
                for (section, line) in &plan.settings {
                    node.add_setting(section, line).map_err(to_text)?;
                }
                if plan.has_tls {
                    tls::require(node, &server.with_file_name("maree-db-cli")).map_err(to_text)?;
                }
            }
            if api == Api::MareeEtcd {
                cluster.enable_etcd().map_err(to_text)?;
            }
            if let Some(history) = plan.history {
                let section = if api == Api::MareeEtcd { "etcd" } else { "storage" };
                for node in &cluster.nodes {
                    node.add_setting(section, &format!("history_ms = {}", history.as_millis())).map_err(to_text)?;
                }
            }
            if plan.is_bft {
                cluster.set_bft_mode().map_err(to_text)?;
            }
            cluster.start_all().map_err(with_server)?;
            tokio::select! {
                healthy = cluster.await_healthy(START_LIMIT) => healthy?,
                reason = await_any_exit(&cluster) => return Err(format!("{}: {reason}", server.display())),
            }
            let addrs = cluster.nodes.iter().map(|node| match api {
                Api::MareeRest => Ok(node.rest()),
                Api::MareeEtcd => Ok(node.etcd()),
                _ => node.grpc().parse().map_err(|error: std::net::AddrParseError| error.to_string()),
            });
            let addrs = addrs.collect::<Result<Vec<_>, _>>()?;
            (Nodes::Maree(cluster), addrs)
        };
        let mut servers = Servers { api, addrs, nodes, dir, _networking: networking, _groups: groups };
        servers.await_service().await?;
        Ok(servers)
    }

    async fn await_service(&mut self) -> Result<(), String> {
        let deadline = Instant::now() + START_LIMIT;
        for addr in self.addrs.clone() {
            loop {
                let write = async {
                    let mut client = Client::connect(self.api, addr).await?;
                    client.put("first".into(), "value".into()).await
                };
                let written = write.await;
                // If the node has exited, the response came from another process on its port.
                self.check_running()?;
                match written {
                    Ok(()) => break,
                    Err(reason) if Instant::now() > deadline => return Err(reason),
                    Err(_) => tokio::time::sleep(Duration::from_millis(100)).await,
                }
            }
        }
        Ok(())
    }

    /// Returns an error if any node's supervisor or etcd process has exited.
    fn check_running(&mut self) -> Result<(), String> {
        match &mut self.nodes {
            Nodes::Maree(cluster) => {
                for node in &mut cluster.nodes {
                    if !node.is_running() {
                        return Err(exit_message(node));
                    }
                }
                Ok(())
            }
            Nodes::Etcd(nodes) => nodes.iter_mut().try_for_each(Etcd::check_running),
        }
    }

    /// Returns the number of nodes.
    pub fn count(&self) -> usize {
        self.addrs.len()
    }

    /// Returns the Maree-DB cluster, or `None` for etcd.
    pub fn cluster(&self) -> Option<&Cluster> {
        match &self.nodes {
            Nodes::Maree(cluster) => Some(cluster),
            Nodes::Etcd(_) => None,
        }
    }

    /// Returns the running processes of a node.
    pub fn processes(&self, node: usize) -> Vec<Process> {
        let mut all = match &self.nodes {
            Nodes::Etcd(nodes) => vec![("etcd", nodes[node].child.id())],
            Nodes::Maree(cluster) => {
                let node = &cluster.nodes[node];
                let daemons = mareedb_testbed::cluster::DAEMONS.map(|name| (name, node.daemon_pid(name)));
                [("supervisor", node.pid())]
                    .into_iter()
                    .chain(daemons)
                    .filter_map(|(name, pid)| Some((name, pid?)))
                    .collect()
            }
        };
        all.retain(|(_, pid)| is_running(*pid));
        all
    }

    /// Returns the running processes of each node.
    pub fn all_processes(&self) -> Vec<Vec<Process>> {
        (0..self.count()).map(|node| self.processes(node)).collect()
    }

    /// Describes the processes that have exited or started since `before`.
    pub fn replaced(&self, before: &[Vec<Process>]) -> Vec<String> {
        let nodes = before.iter().zip(self.all_processes()).enumerate();
        let replaced = nodes.flat_map(|(node, (before, now))| {
            let names = changed(before, &now).into_iter();
            names.map(move |name| format!("{name} of node {}", node + 1))
        });
        replaced.collect()
    }

    /// Checks that the processes still match `before`. Any change invalidates a measurement.
    ///
    /// # Errors
    /// Returns an error if a process has exited or started.
    pub fn check_unchanged(&self, before: &[Vec<Process>]) -> Result<(), String> {
        match self.replaced(before) {
            replaced if replaced.is_empty() => Ok(()),
            replaced => Err(format!("processes died or restarted: {}", replaced.join(", "))),
        }
    }

    /// Returns the first node, other than `except`, that reports itself as leader.
    pub async fn leader(&self, except: Option<usize>) -> Option<usize> {
        for node in (0..self.count()).filter(|node| Some(*node) != except) {
            if self.reports_leadership(node).await {
                return Some(node);
            }
        }
        None
    }

    /// Returns the address of the leader for the keys, assuming that they are all in one partition.
    ///
    /// # Errors
    /// Returns an error if no leader is known.
    pub async fn leader_of_keys(&self) -> Result<SocketAddr, String> {
        let leader = match &self.nodes {
            Nodes::Maree(cluster) if !self.api.is_etcd_protocol() => {
                let status = cluster.nodes[0].get_json("/v1/cluster").await?;
                let mut groups = status["groups"].as_array().into_iter().flatten();
                let data = groups.find(|group| group["kind"] == "data");
                data.and_then(|data| {
                    let mut nodes = cluster.nodes.iter();
                    nodes.position(|node| data["leader"] == node.name.as_str())
                })
            }
            _ => self.leader(None).await,
        };
        let leader = leader.ok_or("no leader is known for the benchmark's keys")?;
        Ok(self.addrs[leader])
    }

    /// Calls the Status method of the etcd API on a node.
    ///
    /// # Errors
    /// Returns an error if the node does not respond.
    pub async fn etcd_status(&self, node: usize) -> Result<StatusResponse, String> {
        let mut client = Client::connect(self.api, self.addrs[node]).await?;
        client.fetch("/etcdserverpb.Maintenance/Status", StatusRequest {}).await
    }

    /// Returns whether a node reports itself as leader, in its status (Maree-DB) or its metrics (etcd).
    async fn reports_leadership(&self, node: usize) -> bool {
        match &self.nodes {
            Nodes::Maree(_) if self.api == Api::MareeEtcd => {
                let status = self.etcd_status(node).await;
                status.is_ok_and(|status| status.header.is_some_and(|header| header.member_id == status.leader))
            }
            Nodes::Maree(cluster) => {
                let node = &cluster.nodes[node];
                let status = node.get_json("/v1/cluster").await;
                status.is_ok_and(|status| status["leader"] == node.name.as_str())
            }
            Nodes::Etcd(_) => {
                let mut client = mareedb_testbed::http::Client::new(self.addrs[node]);
                let metrics = client.get("/metrics").await;
                metrics
                    .is_ok_and(|metrics| String::from_utf8_lossy(&metrics.body).contains("\netcd_server_is_leader 1\n"))
            }
        }
    }

    /// Returns the paths of a node's state and log.
    pub fn data_and_log(&self, node: usize) -> (PathBuf, PathBuf) {
        match &self.nodes {
            Nodes::Etcd(nodes) => {
                let member = nodes[node].dir.join("member");
                (member.join("snap/db"), member.join("wal"))
            }
            Nodes::Maree(cluster) => {
                let data = &cluster.nodes[node].data;
                (data.join("state"), data.join("log"))
            }
        }
    }

    /// Returns the pids of all running processes.
    pub fn pids(&self) -> Vec<u32> {
        let all = self.all_processes().into_iter().flatten();
        all.map(|(_, pid)| pid).collect()
    }

    /// Returns the cumulative CPU time of all running processes.
    pub fn cpu(&self) -> Duration {
        self.pids().into_iter().filter_map(usage::cpu).sum()
    }

    /// Returns the cumulative CPU time and bytes read from disk of all running processes.
    pub fn resource_usage(&self) -> (Duration, u64) {
        let read = self.pids().into_iter().filter_map(usage::disk_read);
        (self.cpu(), read.sum())
    }

    /// Returns the memory (PSS) of all processes of a node in MiB.
    pub fn memory_mib(&self, node: usize) -> f64 {
        Memory::sum(self.processes(node).into_iter().map(|(_, pid)| pid)).pss_kib as f64 / 1024.0
    }

    /// Formats the total memory and disk usage of all nodes.
    pub fn footprint(&self) -> String {
        format!(
            "all nodes: {} MiB of memory (PSS), {} MiB of files, including {} MiB of data",
            Memory::sum(self.pids()).pss_kib / 1024,
            usage::disk_bytes(&self.dir) >> 20,
            (0..self.count()).map(|node| usage::disk_bytes(&self.data_and_log(node).0)).sum::<u64>() >> 20
        )
    }

    /// Stops a node and waits until all its processes have exited.
    ///
    /// # Errors
    /// Returns an error if this takes more than 20 s.
    pub async fn stop_node(&mut self, node: usize, stop_mode: Stop) -> Result<(), String> {
        let limit = Duration::from_secs(20);
        let processes = self.processes(node);
        let signalled = match stop_mode {
            // Signal only the first process, which is the supervisor or etcd.
            Stop::Graceful => 1,
            Stop::Kill => processes.len(),
        };
        let signal = match stop_mode {
            Stop::Graceful => Signal::SIGTERM,
            Stop::Kill => Signal::SIGKILL,
        };
        for (_, pid) in processes.iter().take(signalled) {
            // The process may have exited already.
            let _ = kill(Pid::from_raw(pid.cast_signed()), signal);
        }
        let deadline = Instant::now() + limit;
        match &mut self.nodes {
            Nodes::Maree(cluster) => cluster.nodes[node].await_exit(limit).map(drop).map_err(to_text)?,
            Nodes::Etcd(nodes) => {
                while nodes[node].child.try_wait().map_err(to_text)?.is_none() {
                    if Instant::now() > deadline {
                        return Err(format!("etcd did not exit within {limit:?}"));
                    }
                    tokio::time::sleep(Duration::from_millis(5)).await;
                }
            }
        }
        // The daemons are not children of this process, so `wait` cannot be used.
        while processes.iter().any(|(_, pid)| usage::cpu(*pid).is_some()) {
            if Instant::now() > deadline {
                return Err(format!("some processes are still running after {limit:?}"));
            }
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        Ok(())
    }

    /// Starts a stopped node without waiting for it to serve.
    ///
    /// # Errors
    /// Returns an error if the executable cannot be started.
    pub fn start_node(&mut self, node: usize) -> Result<(), String> {
        let started = match &mut self.nodes {
            Nodes::Maree(cluster) => cluster.nodes[node].start(),
            Nodes::Etcd(nodes) => nodes[node].restart(),
        };
        started.map_err(to_text)
    }

    /// Stops all nodes gracefully, restarts them, and waits until they serve.
    ///
    /// # Errors
    /// Returns an error if a node does not exit or does not serve again.
    pub async fn restart(&mut self) -> Result<(), String> {
        for node in 0..self.count() {
            self.stop_node(node, Stop::Graceful).await?;
        }
        for node in 0..self.count() {
            self.start_node(node)?;
        }
        self.await_service().await
    }

    /// Stops all nodes.
    pub async fn stop(mut self) -> Result<(), String> {
        match &mut self.nodes {
            Nodes::Maree(cluster) => cluster.stop_all(Duration::from_secs(20)).map_err(to_text),
            Nodes::Etcd(nodes) => {
                nodes.clear();
                Ok(())
            }
        }
    }
}

/// Waits until any node exits, and returns a message with the tail of its log.
async fn await_any_exit(cluster: &Cluster) -> String {
    loop {
        let mut nodes = cluster.nodes.iter();
        if let Some(node) = nodes.find(|node| node.pid().is_some_and(|pid| !is_running(pid))) {
            return exit_message(node);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn exit_message(node: &Node) -> String {
    let output = node.log_tail();
    // The first line is a heading.
    if output.lines().nth(1).is_none() {
        return format!("{} exited without any output", node.name);
    }
    format!("{} exited\n{output}", node.name)
}

/// Returns whether a process exists and is not a zombie.
fn is_running(pid: u32) -> bool {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    let state = stat.rsplit_once(") ").map(|(_, rest)| rest);
    state.is_some_and(|state| !state.starts_with('Z'))
}

/// Returns the names of the processes that do not appear in both lists with the same pid.
fn changed(before: &[Process], now: &[Process]) -> BTreeSet<&'static str> {
    let gone = before.iter().filter(|process| !now.contains(process));
    let new = now.iter().filter(|process| !before.contains(process));
    gone.chain(new).map(|(name, _)| *name).collect()
}

/// Creates a data directory with owner-only permissions, as etcd requires, and calls `prepare` with it.
pub(super) fn create_data_dir(
    data: &Path,
    prepare: &mut (dyn FnMut(&Path) -> Result<(), String> + Send),
) -> Result<(), String> {
    let mut builder = std::fs::DirBuilder::new();
    let with_path = |error| format!("{}: {error}", data.display());
    builder.mode(0o700).create(data).map_err(with_path)?;
    prepare(data)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::process::Command;

    #[test]
    fn exited_started_and_restarted_processes_are_detected() {
        let before = [("supervisor", 1), ("storaged", 2), ("gatewayd", 3)];
        assert!(changed(&before, &before).is_empty());
        let now = [("supervisor", 1), ("storaged", 9), ("consensusd", 4)];
        let names: Vec<_> = changed(&before, &now).into_iter().collect();
        assert_eq!(names, ["consensusd", "gatewayd", "storaged"]);
    }

    #[tokio::test]
    async fn startup_fails_fast_if_the_server_exits() {
        let dir = tempfile::tempdir().unwrap();
        let run_dir = mareedb_testbed::directory::lock_and_empty(&dir.path().join("run")).unwrap();
        for (server, expected) in [("/bin/true", "node1 exited without any output"), ("/no-such", "No such file")] {
            let plan = Plan { server: Some(Path::new(server)), nodes: 1, ..Plan::new(Api::MareeGrpc, "") };
            let started = Servers::start(&plan, &run_dir);
            let started = tokio::time::timeout(START_LIMIT / 2, started).await;
            let reason = started.expect("startup fails immediately").err().unwrap();
            assert!(reason.starts_with(&format!("{server}: {expected}")), "{reason}");
        }
    }

    #[test]
    fn zombie_is_not_reported_as_running() {
        assert!(is_running(std::process::id()));
        let mut child = Command::new("sleep").arg("60").spawn().unwrap();
        assert!(is_running(child.id()));
        child.kill().unwrap();
        let deadline = Instant::now() + Duration::from_secs(20);
        while is_running(child.id()) {
            assert!(Instant::now() < deadline, "the child did not exit");
            std::thread::sleep(Duration::from_millis(5));
        }
        child.wait().unwrap();
        assert!(!is_running(child.id()));
    }
}
