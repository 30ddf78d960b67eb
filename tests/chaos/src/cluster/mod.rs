//! The cluster under test. Starts real nodes and holds the state that faults share.

mod background;
mod copy_deadline;
pub mod files;
mod responses;
mod setup;

pub use background::BackgroundTasks;
pub(crate) use responses::describe;
pub(crate) use setup::HISTORY;
pub use setup::Setup;

use crate::bulk::{self, Bulk};
use crate::byzantine;
use crate::checks::{Finding, HEAL_TIMEOUT};
use crate::client::{Api, Target};
use crate::outages::HealthyStatus;
use files::{FilesGuard, FilesLock};
use mareedb_testbed::cluster::{Addresses, Cluster, Node, Options, Placement};
use mareedb_testbed::directory::{self, RunDirectory};
use mareedb_testbed::disk::{Disk, unmount_stale};
use mareedb_testbed::http::Client;
use mareedb_testbed::net::Network;
use mareedb_testbed::release::Release;
use mareedb_testbed::tls::{self, Protection};
use nix::sys::signal::Signal;
use responses::Responses;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// Maximum wait for a new cluster to become healthy.
const START_TIMEOUT: Duration = Duration::from_secs(60);
/// Timeout for locking a node. No operation holds the lock this long.
const LOCK_TIMEOUT: Duration = Duration::from_secs(60);

/// The executable with injectable faults; see the feature `faults` in server/Cargo.toml.
pub const SERVER_WITH_FAULTS: &str = "maree-db-server-faults";
/// Minimum cluster size for faults that change the membership.
const MEMBERSHIP_CHANGE_NODES_MIN: u8 = 3;
/// Size of a disk for each megabyte of initial data. A rebuild needs room for the old files, a copy and compactions.
const IMAGE_BYTES_PER_MB: u64 = 5_000_000;
const IMAGE_BYTES_MIN: u64 = 1 << 30;
/// Extra size with partitions. Each of about 150 inherits its parent's TamperLock leaves, of which there are up to
/// 10 MB, and a node reserves as much again for compactions.
const IMAGE_BYTES_FOR_LEAVES: u64 = 3 << 30;
/// File name of a node's disk image, which is stored next to its configuration.
const IMAGE: &str = "disk.image";

/// A recorded node exit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Exit {
    /// Index of the node.
    pub node: usize,
    /// The supervisor's exit code, or `None` if it was killed by a signal.
    pub code: Option<i32>,
    /// Whether a fault caused the exit.
    pub expected: bool,
}

/// A node and its fault injection state.
struct NodeSlot {
    node: parking_lot::Mutex<Node>,
    /// The number of faults that currently keep the node down.
    holds: AtomicU32,
    /// Set while a fault is stopping the node, so that its exit is not reported as a violation.
    exit_expected: AtomicBool,
    files: FilesLock,
    /// An idle connection for status requests. A TLS handshake for each would take more CPU time than the workload.
    status_client: parking_lot::Mutex<Option<Client>>,
}

/// A node that is a member only while a fault has added it to the cluster.
pub(crate) struct Spare {
    /// The node, configured with the members as its peers.
    pub(crate) node: Node,
    /// The node's initial placement, and the one that it moves to.
    pub(crate) placements: [Placement; 2],
}

/// A running cluster, and the state that faults share.
pub struct TestCluster {
    /// The network between the nodes, if they run in namespaces.
    pub network: Option<Network>,
    /// Directory for the nodes' files.
    pub dir: PathBuf,
    /// The nodes' executable.
    pub server: PathBuf,
    /// Whether the executable has injectable faults.
    pub injects_faults: bool,
    /// Whether the cluster runs in BFT mode.
    pub is_bft: bool,
    /// Whether partitions are spread over the nodes, split and moved.
    pub has_partitions: bool,
    /// Whether the nodes serve the etcd API, and the clients use it instead of the native APIs.
    pub uses_etcd: bool,
    /// Locked while a fault acts as an operator by modifying a node's data or changing the membership. Contains the
    /// spare node, which clusters of fewer than three nodes do not have.
    pub(crate) operator: tokio::sync::Mutex<Option<Spare>>,
    /// Whether a fault has made a state machine diverge and the replica has not been repaired yet.
    pub(crate) has_diverged: AtomicBool,
    /// The end of the current round's load, after which no further fault starts.
    pub(crate) load_ends_at: parking_lot::Mutex<Instant>,
    /// The data with which the cluster was filled before its first round.
    pub(crate) bulk: parking_lot::Mutex<Bulk>,
    responses: parking_lot::Mutex<Responses>,
    /// The name and log file of the spare node.
    spare_log: Option<(String, PathBuf)>,
    spare_data: Option<PathBuf>,
    pub(crate) setup: Setup,
    is_upgraded: AtomicBool,
    slots: Vec<NodeSlot>,
    leader: AtomicUsize,
    /// The node, and the times of the request and the response, of each status with the verdict `healthy`.
    healthy: parking_lot::Mutex<Vec<(usize, Instant, Instant)>>,
    exits: Mutex<Vec<Exit>>,
    findings: Mutex<Vec<Finding>>,
    /// The nodes' disks, which must be dropped after the nodes.
    disks: Vec<Disk>,
    stopping: AtomicBool,
    _addresses: Option<Addresses>,
    /// The directory lock. It is dropped last, so that nothing is still mounted when the next run acquires it.
    _run_dir: RunDirectory,
}

fn to_text(error: std::io::Error) -> String {
    error.to_string()
}

impl TestCluster {
    /// Empties the directory, starts all nodes, and waits until the cluster is healthy.
    ///
    /// # Errors
    /// Returns an error if the directory, the network or a node cannot be set up, or if the cluster is not healthy
    /// within a minute.
    pub async fn start(setup: &Setup) -> Result<(Arc<TestCluster>, BackgroundTasks), String> {
        let (cluster, tasks) = TestCluster::spawn(setup)?;
        cluster.await_ready().await?;
        Ok((cluster, tasks))
    }

    /// Empties the directory and starts all nodes, without waiting for them.
    pub(crate) fn spawn(setup: &Setup) -> Result<(Arc<TestCluster>, BackgroundTasks), String> {
        let run_dir = directory::lock(&setup.dir)?;
        unmount_stale(&setup.dir);
        run_dir.empty()?;
        let has_spare = setup.nodes >= MEMBERSHIP_CHANGE_NODES_MIN && !setup.is_bft;
        let host_count = setup.nodes + if has_spare { 2 } else { 0 };
        let network = setup.network.then(|| Network::new(host_count)).transpose().map_err(to_text)?;
        let addresses = network.is_none().then(|| Addresses::claim(host_count));
        let mut placements: Vec<Placement> = match (&network, &addresses) {
            (Some(network), _) => network.placements().to_vec(),
            (None, Some(addresses)) => addresses.hosts.iter().copied().map(Placement::on).collect(),
            (None, None) => Vec::new(),
        };
        let members: Vec<_> = placements[..setup.nodes.into()].iter().map(|placement| placement.advertised).collect();
        let moves_to = placements.pop_if(|_| has_spare);
        let mut prepared = Cluster::prepare_at(
            &Options {
                server: setup.server.clone(),
                dir: setup.dir.clone(),
                hosts: Vec::new(),
                config: setup.shared_settings(),
            },
            &placements,
        )
        .map_err(to_text)?;
        prepared.mix_io().map_err(to_text)?;
        prepared.allow_faults().map_err(to_text)?;
        if setup.is_bft {
            prepared.set_bft_mode().map_err(to_text)?;
        }
        let cli = setup.server.with_file_name("maree-db-cli");
        for (at, node) in prepared.nodes.iter().enumerate() {
            if setup.protection != Protection::Open {
                tls::require(node, &cli).map_err(to_text)?;
            }
            node.set_peers(&members).map_err(to_text)?;
            setup.configure(node, at).map_err(to_text)?;
        }
        let spare = moves_to.and_then(|moves_to| {
            let node = prepared.nodes.pop()?;
            let placements = [placements.pop()?, moves_to];
            Some(Spare { node, placements })
        });
        let mut slots = Vec::new();
        let mut disks = Vec::new();
        for mut node in prepared.nodes {
            if setup.disks {
                let image = node.config.with_file_name(IMAGE);
                let leaves = if setup.has_partitions { IMAGE_BYTES_FOR_LEAVES } else { 0 };
                let bytes = IMAGE_BYTES_MIN + leaves + u64::from(setup.fill_mb) * IMAGE_BYTES_PER_MB;
                disks.push(Disk::sized(&image, &node.data, bytes).map_err(to_text)?);
            }
            if !setup.has_partitions {
                // Replicate all data to every node, so that a fault on any node can affect all of it.
                let text = std::fs::read_to_string(&node.config).map_err(to_text)?;
                // The setting must be odd, and at most 7.
                let all = format!("replication_factor = {}", ((setup.nodes - 1) | 1).min(7));
                std::fs::write(&node.config, text.replace("replication_factor = 3", &all)).map_err(to_text)?;
            }
            if let Some(release) = setup.upgrades_from {
                node.set_executable(release.server()?);
            }
            slots.push(NodeSlot {
                node: parking_lot::Mutex::new(node),
                holds: AtomicU32::new(0),
                exit_expected: AtomicBool::new(false),
                files: FilesLock::default(),
                status_client: parking_lot::Mutex::default(),
            });
        }
        let cluster = Arc::new(TestCluster {
            network,
            dir: setup.dir.clone(),
            server: setup.server.clone(),
            injects_faults: setup.server.ends_with(SERVER_WITH_FAULTS),
            is_bft: setup.is_bft,
            has_partitions: setup.has_partitions,
            uses_etcd: setup.uses_etcd,
            spare_data: spare.as_ref().map(|spare| spare.node.data.clone()),
            spare_log: spare.as_ref().map(|spare| (spare.node.name.clone(), spare.node.log.clone())),
            operator: tokio::sync::Mutex::new(spare),
            has_diverged: AtomicBool::new(false),
            load_ends_at: parking_lot::Mutex::new(Instant::now()),
            bulk: parking_lot::Mutex::default(),
            responses: parking_lot::Mutex::default(),
            setup: setup.clone(),
            is_upgraded: AtomicBool::new(false),
            slots,
            leader: AtomicUsize::new(0),
            healthy: parking_lot::Mutex::default(),
            exits: Mutex::default(),
            findings: Mutex::default(),
            disks,
            stopping: AtomicBool::new(false),
            _addresses: addresses,
            _run_dir: run_dir,
        });
        for at in 0..cluster.count() {
            cluster.node(at).start().map_err(to_text)?;
        }
        let tasks = BackgroundTasks::start(&cluster);
        Ok((cluster, tasks))
    }

    /// Waits until a new cluster is healthy, enables its features and fills it.
    pub(crate) async fn await_ready(&self) -> Result<(), String> {
        let setup = &self.setup;
        self.await_healthy(START_TIMEOUT).await?;
        let has_spare = self.operator.lock().await.is_some();
        if has_spare {
            let deadline = Instant::now() + START_TIMEOUT;
            let mut client = self.node(0).client();
            while !client.finalize().await {
                if Instant::now() > deadline {
                    return Err("timed out finalizing the new cluster, so its membership cannot change".into());
                }
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        }
        self.await_groups().await?;
        if setup.has_users() {
            self.require_authentication(&setup.server.with_file_name("maree-db-cli")).await?;
        }
        if setup.fill_mb > 0 {
            bulk::fill_data(self, setup.fill_mb).await?;
            bulk::fill_history(self, setup.fill_mb).await?;
            self.await_healthy(START_TIMEOUT).await?;
        }
        Ok(())
    }

    /// Waits until the etcd group and the partitions are ready, if the cluster has them.
    async fn await_groups(&self) -> Result<(), String> {
        for at in (0..self.count()).filter(|_| self.uses_etcd) {
            let addr = self.node(at).etcd();
            mareedb_testbed::etcd::await_healthy(addr, START_TIMEOUT).await?;
        }
        self.await_partitions_settled().await.map_err(|finding| finding.evidence)
    }

    async fn require_authentication(&self, cli: &Path) -> Result<(), String> {
        let spare = self.operator.lock().await;
        let nodes: Vec<_> = (0..self.count()).map(|at| self.node(at)).collect();
        let all = nodes.iter().map(|node| &**node).chain(spare.as_ref().map(|spare| &spare.node));
        tls::require_authentication(&nodes[0], all, cli).map_err(to_text)
    }

    /// Returns the release that formed the cluster, until the round that upgrades it is over.
    pub(crate) fn upgrading_from(&self) -> Option<Release> {
        self.setup.upgrades_from.filter(|_| !self.is_upgraded.load(Ordering::Relaxed))
    }

    /// Returns the API with which the runner reaches the keys.
    pub(crate) fn api(&self) -> Api {
        if self.uses_etcd { Api::Etcd } else { Api::Rest }
    }

    /// Returns whether the cluster was filled before its first round.
    pub(crate) fn is_filled(&self) -> bool {
        self.setup.fill_mb > 0
    }

    /// Returns the addresses of all nodes.
    pub(crate) fn targets(&self) -> Vec<Target> {
        (0..self.count()).map(|at| Target::of(&self.node(at))).collect()
    }

    /// Returns the offset of a node's wall clock during a round, or `None` if the clocks are not skewed.
    pub(crate) fn clock_skew_ms(&self, at: usize) -> Option<i64> {
        // Shifting a clock is an injectable fault, which a release does not have.
        self.setup.clock_skew_ms(at).filter(|_| self.upgrading_from().is_none())
    }

    /// Returns the names of the features that the current round exercises.
    pub(crate) fn feature_names(&self) -> Vec<String> {
        self.setup.feature_names(self.upgrading_from().is_some())
    }

    /// Records that the round that upgraded the cluster is over.
    pub(crate) fn complete_upgrade(&self) {
        self.is_upgraded.store(true, Ordering::Relaxed);
    }

    /// Returns the number of nodes.
    pub fn count(&self) -> usize {
        self.slots.len()
    }

    /// Returns the number of honest nodes, which have the lowest indexes.
    pub fn honest(&self) -> usize {
        self.count() - if self.is_bft { byzantine::count(self.count()) } else { 0 }
    }

    /// Returns the deadline for work that overlaps other faults. Those may prevent all progress, so the work has
    /// [`HEAL_TIMEOUT`] after the round's load has ended (LIVE-4), and at least `timeout` from now.
    pub(crate) fn deadline_after_faults(&self, timeout: Duration) -> Instant {
        (*self.load_ends_at.lock() + HEAL_TIMEOUT).max(Instant::now() + timeout)
    }

    /// Locks a node. Never hold the guard across an await, or call this twice in one statement.
    ///
    /// # Panics
    /// Panics if the node stays locked for a minute, which means that the runner has deadlocked.
    #[track_caller]
    pub fn node(&self, at: usize) -> parking_lot::MutexGuard<'_, Node> {
        self.slots[at].node.try_lock_for(LOCK_TIMEOUT).expect("deadlock: the node is already locked")
    }

    /// Returns the index of the leader as of the last poll.
    pub fn leader(&self) -> usize {
        self.leader.load(Ordering::Relaxed)
    }

    /// Returns the names of all nodes.
    pub fn names(&self) -> Vec<String> {
        (0..self.count()).map(|at| self.node(at).name.clone()).collect()
    }

    /// Prevents a node from restarting until [`TestCluster::release`]. A fault calls this before it stops the node.
    pub fn hold_down(&self, at: usize) {
        // Lock the node to avoid a race with `restart_exited_nodes`.
        let _node = self.node(at);
        self.slots[at].holds.fetch_add(1, Ordering::Relaxed);
        self.slots[at].exit_expected.store(true, Ordering::Relaxed);
    }

    /// Undoes one [`TestCluster::hold_down`]. The node restarts when no holds remain.
    pub fn release(&self, at: usize) {
        let holds = &self.slots[at].holds;
        let _ = holds.try_update(Ordering::Relaxed, Ordering::Relaxed, |holds| holds.checked_sub(1));
    }

    /// Returns a node's file system, or `None` if the nodes have no dedicated file systems.
    pub fn disk(&self, at: usize) -> Option<&Disk> {
        self.disks.get(at)
    }

    /// Locks a node's files for a fault. Returns `None` if another fault holds the lock.
    pub(crate) fn try_lock_files(&self, at: usize) -> Option<FilesGuard<'_>> {
        self.slots[at].files.try_lock()
    }

    /// Records a violation detected by a fault.
    pub fn report_violation(&self, invariant: &str, evidence: String) {
        let finding = Finding { invariant: invariant.to_owned(), evidence };
        self.findings.lock().expect("the mutex is not poisoned").push(finding);
    }

    /// Returns the violations that faults have reported since the last call.
    pub fn take_findings(&self) -> Vec<Finding> {
        std::mem::take(&mut *self.findings.lock().expect("the mutex is not poisoned"))
    }

    /// Returns the healthy statuses since the last call that were requested after `started`, which their times refer to.
    pub(crate) fn take_healthy_statuses(&self, started: Instant) -> Vec<HealthyStatus> {
        let ms = |at: Instant| u64::try_from(at.checked_duration_since(started)?.as_millis()).ok();
        let status = |(node, requested, received)| {
            Some(HealthyStatus { node, requested_ms: ms(requested)?, received_ms: ms(received)? })
        };
        self.healthy.lock().drain(..).filter_map(status).collect()
    }

    /// Returns the node exits since the last call.
    pub fn take_exits(&self) -> Vec<Exit> {
        std::mem::take(&mut *self.exits.lock().expect("the mutex is not poisoned"))
    }

    /// Waits until every node reports the verdict `healthy` with all members online.
    ///
    /// # Errors
    /// Returns the last status of the unhealthy nodes if `limit` elapses.
    pub async fn await_healthy(&self, limit: Duration) -> Result<(), String> {
        let mut deadline = self.copy_deadline(Instant::now() + limit);
        loop {
            let mut unhealthy = Vec::new();
            for at in 0..self.count() {
                match self.get_json_for_check(at, "/v1/cluster").await {
                    Some(status)
                        if (status["verdict"] == "healthy" || byzantine::explains_status(self, &status))
                            && status["members_online"] == self.count() => {}
                    Some(status) => {
                        unhealthy.push(format!("node{}: {} {}", at + 1, status["verdict"], status["reasons"]))
                    }
                    None => unhealthy.push(self.last_response(at)),
                }
            }
            if unhealthy.is_empty() {
                return Ok(());
            }
            if deadline.has_passed(self) {
                return Err(format!("not healthy within {limit:?}: {}", unhealthy.join("; ")));
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }

    /// Undoes all faults: restores links and disks, resumes stopped processes, withdraws fault requests and releases
    /// held nodes.
    pub fn heal(&self) {
        if let Some(network) = &self.network {
            network.switch.heal();
        }
        for disk in &self.disks {
            disk.heal();
        }
        for (at, slot) in self.slots.iter().enumerate() {
            let node = self.node(at);
            for daemon in mareedb_testbed::cluster::DAEMONS {
                node.signal_daemon(daemon, Signal::SIGCONT);
            }
            node.signal(Signal::SIGCONT);
            for request in ["faults", "stuck", "clock", byzantine::FILE] {
                // The file is missing if no fault was requested.
                let _ = std::fs::remove_file(node.data.join(request));
            }
            slot.holds.store(0, Ordering::Relaxed);
        }
    }

    /// Stops all nodes and waits for them to exit.
    ///
    /// # Errors
    /// Returns an error if a node does not exit within 20 s.
    pub fn stop(&self) -> Result<(), String> {
        self.stopping.store(true, Ordering::Relaxed);
        self.heal();
        for at in 0..self.count() {
            self.node(at).signal(Signal::SIGTERM);
        }
        let mut last = Ok(());
        for at in 0..self.count() {
            let mut node = self.node(at);
            if let Err(error) = node.await_exit(Duration::from_secs(20)) {
                last = Err(to_text(error));
            }
        }
        last
    }

    /// Returns the name and log file of each node. The spare node is the last.
    pub fn logs(&self) -> Vec<(String, PathBuf)> {
        (0..self.count())
            .map(|at| {
                let node = self.node(at);
                (node.name.clone(), node.log.clone())
            })
            .chain(self.spare_log.clone())
            .collect()
    }
}

impl Drop for TestCluster {
    fn drop(&mut self) {
        // A process that waits for a frozen file system cannot be killed.
        self.heal();
    }
}
