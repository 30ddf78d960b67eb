//! The rows that kill, restart, back up and add nodes.

use super::objects::{NODE_LEASES, PODS};
use super::report::Unit;
use super::requests::{Endpoints, first_page};
use super::rows::{Meter, RENEWALS_PER_STEP};
use super::{LARGE_LIMITS, Run};
use crate::output::to_text;
use crate::process::Background;
use crate::system::{Api, Stop, median};
use crate::usage::disk_bytes;
use mareedb_testbed::cluster::{Addresses, Cluster, DAEMONS, Node, Options, Placement};
use mareedb_testbed::control_group::ControlGroup;
use mareedb_testbed::etcd::await_healthy;
use nix::sys::signal::Signal;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};
use tokio::time::{sleep, timeout};

const RECOVERY_LIMIT: Duration = Duration::from_secs(120);
/// etcd drops the writes that it has forwarded to a dead leader, and would report that only after seven seconds.
const ATTEMPT_LIMIT: Duration = Duration::from_millis(500);
const WRITE_INTERVAL: Duration = Duration::from_millis(10);
/// The duration of the writes before and after a kill.
const OBSERVATION: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

impl Run<'_> {
    /// Renews node leases until a write succeeds, and returns the time that this took.
    async fn renew(&self, endpoints: &Endpoints, step: u64) -> Result<Duration, String> {
        let (started, first) = (Instant::now(), step * RENEWALS_PER_STEP);
        loop {
            let write = endpoints.write(NODE_LEASES, first..first + RENEWALS_PER_STEP, self.sizes.node_leases, 0);
            match timeout(ATTEMPT_LIMIT, write).await.map_err(to_text).flatten() {
                Ok(()) => return Ok(started.elapsed()),
                Err(reason) if started.elapsed() > RECOVERY_LIMIT => return Err(reason),
                Err(_) => sleep(WRITE_INTERVAL).await,
            }
        }
    }

    /// Writes for [`OBSERVATION`], and returns the longest latency in milliseconds.
    async fn longest_write_ms(&self, endpoints: &Endpoints) -> Result<f64, String> {
        let (started, mut longest) = (Instant::now(), Duration::ZERO);
        for step in (0..).take_while(|_| started.elapsed() < OBSERVATION) {
            longest = longest.max(self.renew(endpoints, step).await?);
            sleep(WRITE_INTERVAL).await;
        }
        Ok(longest.as_secs_f64() * 1e3)
    }

    pub(super) async fn pause(&mut self) -> Result<(), String> {
        let mut pauses = Vec::new();
        // etcd is killed only once, because it reads all its data at each start.
        for _ in 0..if self.servers.api == Api::Etcd { 1 } else { 3 } {
            let leader = self.servers.leader(None).await.ok_or("no node reports a leader")?;
            let endpoints = Endpoints::new(&[self.servers.addrs[(leader + 1) % self.servers.count()]]);
            self.longest_write_ms(&endpoints).await?;
            if let Some(cluster) = self.servers.cluster() {
                cluster.nodes[leader].signal_daemon("storaged", Signal::SIGKILL).ok_or("storaged is not running")?;
            } else {
                self.servers.stop_node(leader, Stop::Kill).await?;
                self.servers.start_node(leader)?;
            }
            pauses.push(self.longest_write_ms(&endpoints).await?);
            await_healthy(self.servers.addrs[leader], RECOVERY_LIMIT).await?;
        }
        self.endpoints = Endpoints::new(&self.servers.addrs);
        self.record("write pause after a kill, median", Unit::Ms, median(pauses.iter().copied()));
        self.record("write pause after a kill, maximum", Unit::Ms, pauses.into_iter().fold(0.0, f64::max));
        Ok(())
    }

    pub(super) async fn restart(&mut self) -> Result<(), String> {
        for node in 0..self.servers.count() {
            self.servers.stop_node(node, Stop::Kill).await?;
        }
        let started = Instant::now();
        (0..self.servers.count()).try_for_each(|node| self.servers.start_node(node))?;
        self.endpoints = Endpoints::new(&self.servers.addrs);
        self.renew(&self.endpoints, 0).await?;
        self.record("restart, until the first write", Unit::Seconds, started.elapsed().as_secs_f64());
        for addr in &self.servers.addrs {
            await_healthy(*addr, RECOVERY_LIMIT).await?;
        }
        let count = self.endpoints.range(first_page(PODS)).await?.count.cast_unsigned();
        self.record("restart, until the first page", Unit::Seconds, started.elapsed().as_secs_f64());
        if count == self.sizes.pods { Ok(()) } else { Err(format!("{count} pods remain after the restart")) }
    }

    fn nodes(&self) -> &[Node] {
        &self.servers.cluster().expect("this row runs only on Maree-DB").nodes
    }

    /// Runs the server's CLI against the first node, and calls `poll` periodically until it exits.
    async fn run_cli(&self, arguments: &[&str], mut poll: impl FnMut()) -> Result<(), String> {
        let mut command = Command::new(self.server.with_file_name("maree-db-cli"));
        command.env_clear().args(["--endpoint", &self.nodes()[0].grpc()]).args(arguments);
        command.stdin(Stdio::null()).stdout(Stdio::null());
        let mut cli = Background::start(command)?;
        loop {
            poll();
            match cli.0.try_wait().map_err(to_text)? {
                Some(status) if status.success() => return Ok(()),
                Some(status) => return Err(format!("maree-db-cli {} failed with {status}", arguments.join(" "))),
                None => sleep(POLL_INTERVAL).await,
            }
        }
    }

    fn record_rate(&mut self, name: &'static str, elapsed: Duration) {
        self.record(name, Unit::MibPerSecond, self.live_bytes as f64 / f64::from(1 << 20) / elapsed.as_secs_f64());
    }

    pub(super) async fn backup(&mut self) -> Result<(), String> {
        let dir = tempfile::tempdir_in(self.dir).map_err(to_text)?;
        let (meter, started, file) = (Meter::start(&self.servers), Instant::now(), dir.path().join("backup"));
        self.run_cli(&["backup", &file.to_string_lossy()], || ()).await?;
        self.record_rate("backup", started.elapsed());
        self.record_cost("backup", &meter);
        self.record("backup", Unit::Megabytes, disk_bytes(&file) as f64 / 1e6);
        Ok(())
    }

    /// Starts a node that waits to be added.
    async fn start_spare(&self, placement: Placement) -> Result<Node, String> {
        let placements: Vec<_> = self.nodes().iter().map(|node| Placement::on(node.host)).chain([placement]).collect();
        let (server, dir) = (self.server.to_owned(), self.dir.join("joining"));
        let options = Options { server, dir, hosts: Vec::new(), config: String::new() };
        let mut node = Cluster::prepare_at(&options, &placements).map_err(to_text)?.nodes.remove(self.nodes().len());
        node.enable_etcd().and_then(|()| node.start()).map_err(to_text)?;
        let mut spare = Cluster { nodes: vec![node] };
        spare.await_status(RECOVERY_LIMIT, |status| status.to_string().contains("WAITING_FOR_ADD_NODE")).await?;
        Ok(spare.nodes.remove(0))
    }

    pub(super) async fn join(&mut self) -> Result<(), String> {
        let address = Addresses::claim(1);
        let group = self.args.large.map(|_| ControlGroup::new(&LARGE_LIMITS)).transpose().map_err(to_text)?;
        let launcher = group.as_ref().map(ControlGroup::launcher).unwrap_or_default();
        let mut node = self.start_spare(Placement { launcher, ..Placement::on(address.hosts[0]) }).await?;
        let daemons = |node: &Node| DAEMONS.map(|daemon| node.daemon_pid(daemon));
        let (before, started, mut copied) = (daemons(&node), Instant::now(), None);
        let poll = || {
            if copied.is_none() && disk_bytes(&node.data.join("state")) >= self.live_bytes {
                eprintln!("  the new node has the data after {:.1?}", copied.insert(started.elapsed()));
            }
        };
        self.run_cli(&["cluster", "add-node", &node.peer_addr()], poll).await?;
        self.record_rate("a node joins, until it has the data", copied.unwrap_or(started.elapsed()));
        self.record_rate("a node joins, until a seal has confirmed it", started.elapsed());
        if daemons(&node) != before {
            return Err(format!("a daemon of the new node has died\n{}", node.log_tail()));
        }
        node.kill9().and_then(|()| std::fs::remove_dir_all(&node.data)).map_err(to_text)
    }
}
