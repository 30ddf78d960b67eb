//! An in-process cluster: the real consensusd on real rings, with models of storaged, gatewayd and the network.
//!
//! Each consensusd is a thread with its own runtime. Killing it drops the runtime, so only the contents of the rings
//! survive. The cluster runs in real time.

use crate::network::Network;
use crate::storage::{Disk, Storage};
use mareedb_config::Config;
use mareedb_ipc::testing::NodeInProcess;
use mareedb_ipc::wire::gateway::{AdminRequest, Deadline, FromConsensus, ToConsensus};
use mareedb_ipc::wire::stable::command::LEVEL;
use mareedb_ipc::wire::stable::command::{Command, Op, SessionRef, Txn, encode_command};
use mareedb_ipc::wire::stable::forwarded::ConsensusError;
use mareedb_ipc::wire::view::{ClusterView, GroupView};
use mareedb_ipc::wire::{FIRST_DATA_GROUP, GroupId, RandomId};
use mareedb_ipc::{Gauge, Inheritance, RingSizes, Role, Topology};
use mareedb_planted::{Fault, plant};
use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// The time limit for waits. It is generous because the machine may be slow.
pub const TIMEOUT: Duration = Duration::from_secs(40);

pub fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().expect("the mutex should not be poisoned")
}

struct Daemon {
    kill: Option<tokio::sync::oneshot::Sender<()>>,
    thread: Option<JoinHandle<()>>,
}

impl Daemon {
    fn start(inheritance: Inheritance, planted: Option<Fault>) -> Daemon {
        let (kill, killed) = tokio::sync::oneshot::channel();
        let config = serde_json::from_str(inheritance.config_json()).expect("the configuration should be valid");
        let thread = std::thread::spawn(move || {
            plant(planted);
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build()
                .expect("failed to build the runtime");
            runtime.block_on(async move {
                tokio::select! {
                    biased;
                    _ = killed => {}
                    exit = mareedb_consensusd::run(inheritance, config) => {
                        panic!("consensusd exited: {:?}", exit.err().map(|exit| exit.to_string()))
                    }
                }
            });
            // Drop all tasks, as if the process had been killed.
            runtime.shutdown_background();
        });
        Daemon { kill: Some(kill), thread: Some(thread) }
    }
}

impl Drop for Daemon {
    fn drop(&mut self) {
        drop(self.kill.take());
        if let Some(thread) = self.thread.take() {
            let exit = thread.join();
            if !std::thread::panicking() {
                exit.expect("consensusd panicked");
            }
        }
    }
}

struct Node {
    memory: NodeInProcess,
    disk: Arc<Disk>,
    storage: Option<Storage>,
    daemon: Option<Daemon>,
}

/// The index of the spare node, which a test may add to the cluster.
pub const SPARE: usize = 3;

/// A cluster of three nodes, numbered from 0, and a spare one.
pub struct Cluster {
    nodes: Vec<Node>,
    network: Network,
    planted: Option<Fault>,
    sequence: u64,
}

/// Election settings of a cluster.
pub struct Timing {
    pub heartbeat_ms: u64,
    pub min_ms: u64,
    /// The maximum election timeout, which is also the duration of the leader lease.
    pub max_ms: u64,
}

pub const DEFAULT: Timing = Timing { heartbeat_ms: 100, min_ms: 500, max_ms: 1000 };

fn config(node: usize, timing: &Timing, change: &impl Fn(&mut Config)) -> Config {
    let host = |node: usize| format!("127.0.0.{}", node + 1);
    let mut config = Config::default();
    config.server.advertise_addr = Some(host(node));
    config.cluster.enabled = true;
    config.cluster.node_id = Some(format!("node{}", node + 1));
    config.cluster.peers = (0..3).map(|peer| format!("{}:7001", host(peer))).collect();
    config.cluster.heartbeat_ms = timing.heartbeat_ms;
    config.cluster.election_timeout_min_ms = timing.min_ms;
    config.cluster.election_timeout_max_ms = timing.max_ms;
    change(&mut config);
    config
}

impl Cluster {
    /// Starts three nodes with the fault `planted`, if any, and waits until they have formed a cluster.
    pub fn form(timing: &Timing, planted: Option<Fault>) -> Cluster {
        Cluster::form_with(timing, planted, |_| {})
    }

    /// Like [`Cluster::form`], but applies `change` to each node's configuration.
    pub fn form_with(timing: &Timing, planted: Option<Fault>, change: impl Fn(&mut Config)) -> Cluster {
        Cluster::form_with_rings(timing, planted, change, [1 << 20; 3])
    }

    /// Like [`Cluster::form_with`], but with the given ring size for each node.
    pub fn form_with_rings(
        timing: &Timing,
        planted: Option<Fault>,
        change: impl Fn(&mut Config),
        rings: [u64; 3],
    ) -> Cluster {
        let cluster = Cluster::start(timing, planted, change, rings);
        cluster.network.wait("the cluster to form", |views| {
            (views.len() == 3 && views.values().all(|view| view.ready)).then_some(())
        });
        // The model reports a chain from the start, so its nodes are ready before the entries that raise the level.
        for node in 0..3 {
            cluster.disk(node).wait("the format level to be raised", |content| {
                content.groups.values().all(|group| group.state.level == LEVEL).then_some(())
            });
        }
        cluster
    }

    pub fn start(timing: &Timing, planted: Option<Fault>, change: impl Fn(&mut Config), rings: [u64; 3]) -> Cluster {
        let mut nodes = Vec::new();
        let mut ports = Vec::new();
        for (number, ring) in rings.into_iter().chain([1 << 20]).enumerate() {
            let topology = Topology { shards: 1, readers: 1, workers: 0, sizes: RingSizes::uniform(ring) };
            let config = config(number, timing, &change);
            let json = serde_json::to_string(&config).expect("configuration");
            let memory = NodeInProcess::new(topology, &json);
            ports.push((format!("127.0.0.{}:7001", number + 1), memory.attach(Role::Gateway)));
            nodes.push(Node { memory, disk: Arc::new(Disk::default()), storage: None, daemon: None });
        }
        let mut cluster = Cluster { nodes, network: Network::start(ports), planted, sequence: 0 };
        for number in 0..3 {
            cluster.start_storage(number);
            cluster.start_consensus(number);
        }
        cluster
    }

    /// Starts the spare node, and waits until it can be added. Returns its address.
    pub fn start_spare(&mut self) -> String {
        self.start_storage(SPARE);
        self.start_consensus(SPARE);
        let is_up = |views: &BTreeMap<usize, ClusterView>| views.contains_key(&SPARE).then_some(());
        self.network.wait("the spare node to start", is_up);
        format!("127.0.0.{}:7001", SPARE + 1)
    }

    pub fn start_storage(&mut self, node: usize) {
        let node = &mut self.nodes[node];
        let inheritance = node.memory.attach(Role::Storage);
        node.storage = Some(Storage::start(inheritance, node.disk.clone()));
    }

    pub fn start_consensus(&mut self, node: usize) {
        let planted = self.planted;
        let node = &mut self.nodes[node];
        let inheritance = node.memory.attach(Role::Consensus);
        node.daemon = Some(Daemon::start(inheritance, planted));
    }

    pub fn kill_storage(&mut self, node: usize) {
        self.nodes[node].storage = None;
    }

    pub fn kill_consensus(&mut self, node: usize) {
        self.nodes[node].daemon = None;
    }

    /// Replaces the links between a node's consensusd and storaged. Both must be stopped.
    pub fn renew_links(&mut self, node: usize) {
        self.nodes[node].memory.renew_links(Role::Consensus, Role::Storage).expect("failed to allocate the links");
    }

    /// Pauses or resumes all writes on a node.
    pub fn pause_storage(&self, node: usize, paused: bool) {
        let storage = self.nodes[node].storage.as_ref().expect("storaged should be running");
        storage.switches.paused.store(paused, Ordering::SeqCst);
    }

    /// Pauses or resumes the application of entries on a node.
    pub fn pause_apply(&self, node: usize, paused: bool) {
        let storage = self.nodes[node].storage.as_ref().expect("storaged should be running");
        storage.switches.apply_paused.store(paused, Ordering::SeqCst);
    }

    pub fn set_storage_ready(&self, node: usize, ready: bool) {
        let storage = self.nodes[node].storage.as_ref().expect("storaged should be running");
        storage.status_page.set(Gauge::Ready, u64::from(ready));
    }

    pub fn set_disk_stalled(&self, node: usize, stalls: bool) {
        let storage = self.nodes[node].storage.as_ref().expect("storaged should be running");
        storage.status_page.set(Gauge::DiskStalled, u64::from(stalls));
    }

    pub fn network(&self) -> &Network {
        &self.network
    }

    pub fn disk(&self, node: usize) -> &Disk {
        &self.nodes[node].disk
    }

    /// Waits until a node leads the data group according to itself and at least one other node, and returns its index.
    pub fn leader(&self) -> usize {
        self.network.wait("a leader", |views| {
            (0..3).find(|node| {
                let named = views
                    .values()
                    .filter(|view| {
                        let id = views[node].me.id;
                        data_group(view).is_some_and(|group| id.is_some() && group.leader == id)
                    })
                    .count();
                named >= 2 && leads_data_group(&views[node])
            })
        })
    }

    pub fn leader_of_all(&self) -> usize {
        self.network.wait("one node to lead all groups", |views| {
            let leads_all = |view: &ClusterView| {
                let me = view.me.id;
                me.is_some() && leads_data_group(view) && view.groups.iter().all(|group| group.leader == me)
            };
            let leading = views.iter().find(|(_, view)| leads_all(view));
            leading.map(|(node, _)| *node)
        })
    }

    /// Returns the term of a node's durable vote in the data group.
    pub fn term(&self, node: usize) -> u64 {
        self.disk(node)
            .inspect(|content| content.groups[&FIRST_DATA_GROUP].vote.map(|(vote, _)| vote.term))
            .expect("the node should have voted")
    }

    pub fn propose(&mut self, node: usize, key: &str, value: &str) -> std::sync::mpsc::Receiver<FromConsensus> {
        self.propose_until(node, key, value, Deadline(u64::MAX))
    }

    fn propose_until(
        &mut self,
        node: usize,
        key: &str,
        value: &str,
        until: Deadline,
    ) -> std::sync::mpsc::Receiver<FromConsensus> {
        self.sequence += 1;
        let command = encode_command(&Command::Write {
            origin: SessionRef { session: RandomId(1), sequence: self.sequence, low_water: 0 },
            epoch: 1,
            idempotency: None,
            txn: Txn {
                success: vec![Op::Put { key: key.to_owned().into(), value: value.to_owned().into() }],
                ..Txn::default()
            },
        });
        self.network.call(node, |call| ToConsensus::Propose { call, group: FIRST_DATA_GROUP, command, deadline: until })
    }

    pub fn transfer(&self, leader: usize, to: usize) -> Result<String, ConsensusError> {
        let to = self.network().wait("the target's node id", |views| views.get(&to).map(|view| view.me.id));
        let responses = self
            .network()
            .call(leader, |call| ToConsensus::Admin { call, request: AdminRequest::TransferLeadership { to } });
        match responses.recv_timeout(TIMEOUT).unwrap() {
            FromConsensus::Admin { result, .. } => result,
            other => panic!("{other:?}"),
        }
    }

    /// Proposes a write at a node, without waiting for the outcome.
    pub fn start_write(&mut self, node: usize, key: &str, value: &str) {
        drop(self.propose(node, key, value));
    }

    /// Proposes a write at a node once, and waits for the outcome.
    pub fn try_write(&mut self, node: usize, key: &str, value: &str) -> Result<(), String> {
        self.write_until(node, key, value, Deadline(u64::MAX))
    }

    /// Like [`Cluster::try_write`], but with a deadline.
    pub fn write_until(&mut self, node: usize, key: &str, value: &str, until: Deadline) -> Result<(), String> {
        match self.propose_until(node, key, value, until).recv_timeout(Duration::from_secs(5)) {
            Ok(FromConsensus::Proposed { result: Ok(_), .. }) => Ok(()),
            other => Err(format!("{other:?}")),
        }
    }

    /// Retries a write on `nodes` until one acknowledges it, and returns that node.
    pub fn write(&mut self, nodes: &[usize], key: &str, value: &str) -> usize {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let mut last_error = String::new();
            for node in nodes {
                match self.try_write(*node, key, value) {
                    Ok(()) => return *node,
                    Err(error) => last_error = error,
                }
            }
            assert!(Instant::now() < deadline, "no node accepted the write: {last_error}");
            std::thread::yield_now();
        }
    }

    /// Performs a linearizable read on a node. Returns an error if the read is rejected or times out.
    pub fn read(&self, node: usize, key: &str) -> Result<Option<String>, String> {
        self.finish_read(node, key, &self.start_read(node))
    }

    pub fn start_read(&self, node: usize) -> std::sync::mpsc::Receiver<FromConsensus> {
        self.network.call(node, |call| ToConsensus::ReadIndex { call, group: FIRST_DATA_GROUP })
    }

    /// Waits until the read index has been received and applied, and then reads `key`.
    pub fn finish_read(
        &self,
        node: usize,
        key: &str,
        responses: &std::sync::mpsc::Receiver<FromConsensus>,
    ) -> Result<Option<String>, String> {
        let index = match responses.recv_timeout(Duration::from_secs(3)) {
            Ok(FromConsensus::ReadIndex { result: Ok(index), .. }) => index,
            Ok(FromConsensus::ReadIndex { result: Err(ConsensusError::NotLeader { .. }), .. }) => {
                return Err("not the leader".into());
            }
            other => return Err(format!("{other:?}")),
        };
        let key = bytes::Bytes::from(key.to_owned());
        Ok(self.disk(node).wait("the read index to be applied", |content| {
            let state = &content.groups[&FIRST_DATA_GROUP].state;
            let applied = state.meta.last_applied.is_some_and(|at| at.index >= index);
            applied.then(|| state.map.get(&key).map(|value| String::from_utf8_lossy(value).into_owned()))
        }))
    }

    /// Compares the disks and returns all violations of RAFT-2 (different entries at the same position) and DET-1.
    pub fn violations(&self) -> Vec<String> {
        let disks: Vec<_> = self.nodes.iter().map(|node| node.disk.inspect(|content| content.groups.clone())).collect();
        let mut found = Vec::new();
        for (a, left) in disks.iter().enumerate() {
            for (b, right) in disks.iter().enumerate().skip(a + 1) {
                for (id, group) in left {
                    let Some(other) = right.get(id) else { continue };
                    for (index, entry) in &group.log {
                        if let Some(same) = other.log.get(index)
                            && same.position == entry.position
                            && same.body != entry.body
                        {
                            found.push(format!("RAFT-2: {id} {} on {a} and {b}", entry.position));
                        }
                    }
                    let (ours, theirs) = (&group.state, &other.state);
                    if ours.meta.last_applied == theirs.meta.last_applied && ours.map != theirs.map {
                        found.push(format!("DET-1: {id} on {a} and {b}"));
                    }
                }
            }
        }
        found
    }

    /// Waits until these nodes have applied the same entries, and returns the keys of the data group.
    pub fn settle(&self, nodes: &[usize]) -> std::collections::BTreeMap<bytes::Bytes, bytes::Bytes> {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let states: Vec<_> = nodes
                .iter()
                .map(|node| self.disk(*node).inspect(|content| content.groups[&FIRST_DATA_GROUP].state.clone()))
                .collect();
            let applied = states[0].meta.last_applied;
            if states.iter().all(|state| state.meta.last_applied == applied) {
                return states[0].map.clone();
            }
            assert!(Instant::now() < deadline, "the replicas did not catch up");
            std::thread::sleep(Duration::from_millis(5));
        }
    }
}

fn group(view: &ClusterView, id: GroupId) -> Option<&GroupView> {
    view.groups.iter().find(|group| group.id == id)
}

pub fn data_group(view: &ClusterView) -> Option<&GroupView> {
    group(view, FIRST_DATA_GROUP)
}

pub fn leads_data_group(view: &ClusterView) -> bool {
    data_group(view).and_then(|group| group.local.as_ref()).is_some_and(|local| local.role == "leader")
}
