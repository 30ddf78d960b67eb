//! A simulated node, with its rings, status pages, disk and daemons.

use crate::disk::LogDisk;
use crate::executor::Process;
use crate::gateway::Gateway;
use crate::plan::{Plan, addr, host};
use crate::tamper::Tampered;
use mareedb_config::Config;
use mareedb_ipc::Role;
use mareedb_ipc::testing::NodeInProcess;
use mareedb_storaged::shard::simulated::SimStorage;
use mareedb_storaged::state::Store;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::path::Path;
use std::rc::Rc;

/// The state of a node.
pub struct Node {
    /// The zero-based index of the node. Messages number nodes from 1.
    pub number: usize,
    /// The initial configuration. [`Node::config`] returns the current one.
    pub initial_config: Config,
    /// The index of the node's current address.
    pub addr_index: Cell<usize>,
    /// Whether the node has ever changed its address. If so, the other nodes' configuration files list it.
    pub has_moved: Cell<bool>,
    json: String,
    plan: Plan,
    /// The rings and status pages, or `None` while the supervisor is down.
    pub memory: RefCell<Option<NodeInProcess>>,
    /// The disk for the logs.
    pub disk: LogDisk,
    /// The running daemons.
    pub daemons: RefCell<BTreeMap<Role, Process>>,
    runs: RefCell<BTreeMap<Role, u32>>,
    /// The state of gatewayd.
    pub gateway: RefCell<Gateway>,
    /// The running storaged.
    pub storage: RefCell<Option<Rc<RefCell<SimStorage>>>>,
    /// Whether the machine is up. Connections to a machine that is down time out instead of being refused.
    pub machine: Cell<bool>,
    /// Whether the node is lost for the rest of the run.
    pub lost: Cell<bool>,
    /// Whether a bit of the disk has flipped.
    pub has_bit_rot: Cell<bool>,
    /// The tampering that was applied to the node's trees.
    pub tampered: RefCell<Tampered>,
    /// The member that this node is a clone of. A clone has that member's data and configuration, except for the
    /// address.
    pub clone_of: Cell<Option<usize>>,
    /// The time until which the disk stalls, in nanoseconds.
    pub stalled_until: Cell<u64>,
    /// Whether storaged applies no entries, although it writes its log.
    pub is_apply_stalled: Cell<bool>,
    /// Whether the disk is full.
    pub full: Cell<bool>,
    /// Whether the disk has failed.
    pub broken: Cell<bool>,
    /// Number of consecutive runs of storaged that exited on their own soon after starting.
    pub brief_runs: Cell<u32>,
    /// When the running storaged was started, in nanoseconds.
    pub storage_since: Cell<u64>,
}

impl Node {
    /// Creates a node without starting it.
    pub fn new(number: usize, seed: u64, plan: &Plan, dir: &Path) -> Node {
        let config = plan.config(number, dir);
        Node {
            number,
            json: serde_json::to_string(&config).expect("failed to serialize the configuration"),
            initial_config: config,
            addr_index: Cell::new(number),
            has_moved: Cell::new(false),
            plan: plan.clone(),
            memory: RefCell::new(None),
            disk: LogDisk::new(seed ^ (number as u64 + 1), plan.topology().shards),
            daemons: RefCell::default(),
            runs: RefCell::default(),
            gateway: RefCell::default(),
            storage: RefCell::default(),
            machine: Cell::new(true),
            lost: Cell::new(false),
            has_bit_rot: Cell::new(false),
            tampered: RefCell::default(),
            clone_of: Cell::new(None),
            stalled_until: Cell::new(0),
            is_apply_stalled: Cell::new(false),
            full: Cell::new(false),
            broken: Cell::new(false),
            brief_runs: Cell::new(0),
            storage_since: Cell::new(0),
        }
    }

    /// Returns the `ip:port` that peers dial.
    pub fn addr(&self) -> String {
        addr(self.addr_index.get())
    }

    /// Returns the node's current configuration, with the given peer addresses.
    pub fn config(&self, peers: Vec<String>) -> Config {
        let mut config = self.initial_config.clone();
        config.server.advertise_addr = Some(host(self.addr_index.get()));
        config.cluster.node_id = Some(self.name());
        config.cluster.auto_discover = self.plan.joins_ns.is_some();
        config.cluster.peers = if config.cluster.auto_discover { Vec::new() } else { peers };
        config
    }

    /// Returns the node's configured name.
    pub fn name(&self) -> String {
        let number = self.clone_of.get().unwrap_or(self.number);
        format!("node{}", number + 1)
    }

    /// Starts the supervisor, with new rings and status pages.
    pub fn power_on(&self) {
        let memory = NodeInProcess::new(self.plan.topology(), &self.json);
        *self.memory.borrow_mut() = Some(memory);
        self.machine.set(true);
    }

    /// Returns whether the supervisor is running.
    pub fn is_up(&self) -> bool {
        self.memory.borrow().is_some()
    }

    /// Registers the next run of a daemon.
    pub fn next_run(&self, role: Role) -> Process {
        let mut runs = self.runs.borrow_mut();
        let run = runs.entry(role).or_default();
        *run += 1;
        let process = Process { node: self.number, role, run: *run };
        self.daemons.borrow_mut().insert(role, process);
        process
    }

    /// Sets whether the disk is full, in which case no new segments can be created.
    pub fn set_full(&self, full: bool) {
        self.full.set(full);
        self.disk.with_each(|disk| {
            let taken = disk.used_bytes();
            disk.limit(full.then_some(taken));
        });
    }

    /// Returns the store of the running storaged.
    pub fn store(&self) -> Option<Store> {
        Some(self.storage.borrow().as_ref()?.borrow().store().clone())
    }

    /// Returns the process of a daemon, or `None` if it is not running.
    pub fn daemon(&self, role: Role) -> Option<Process> {
        self.daemons.borrow().get(&role).copied()
    }
}
