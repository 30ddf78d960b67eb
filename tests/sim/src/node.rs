//! A simulated node: its rings and status boards, its disk, and its daemons.

use crate::disk::LogDisk;
use crate::executor::Process;
use crate::gateway::Gateway;
use crate::plan::{Plan, addr, host};
use crate::tamper::Tampered;
use mareedb_config::Config;
use mareedb_ipc::Role;
use mareedb_ipc::testing::NodeInProcess;
use mareedb_storaged::shard::simulated::SimShard;
use mareedb_storaged::state::Store;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::path::Path;
use std::rc::Rc;

/// The state of a node.
pub struct Node {
    /// From 0; in messages nodes are counted from 1.
    pub number: usize,
    /// Its first configuration; where it runs now: [`Node::config`].
    pub first_config: Config,
    /// Its address, by number.
    pub place: Cell<usize>,
    /// Whether it has ever changed its address: the others' files have it from then on.
    pub has_moved: Cell<bool>,
    /// Whether it behaves as release 0.1, see the hellos in [`crate::gateway`].
    pub old: Cell<bool>,
    json: String,
    plan: Plan,
    /// Rings and status boards; `None`: the supervisor is dead.
    pub memory: RefCell<Option<NodeInProcess>>,
    /// The disk for the log.
    pub disk: LogDisk,
    /// The daemons that run.
    pub daemons: RefCell<BTreeMap<Role, Process>>,
    runs: RefCell<BTreeMap<Role, u32>>,
    /// The state of gatewayd.
    pub gateway: RefCell<Gateway>,
    /// The shard of the running storaged.
    pub shard: RefCell<Option<Rc<RefCell<SimShard>>>>,
    /// Whether the machine runs. One that does not run does not even refuse connections.
    pub machine: Cell<bool>,
    /// Whether the node is lost for the rest of the run.
    pub lost: Cell<bool>,
    /// Whether a bit of the disk has flipped.
    pub rotten: Cell<bool>,
    /// What was done to its trees.
    pub tampered: RefCell<Tampered>,
    /// The member on a copy of whose directory it runs, with a copy of its configuration but for the address.
    pub copy_of: Cell<Option<usize>>,
    /// Until when the disk stalls, in nanoseconds.
    pub stalled_until: Cell<u64>,
    /// Whether the disk is full.
    pub full: Cell<bool>,
    /// Whether the disk has failed.
    pub broken: Cell<bool>,
    /// How many runs of storaged in a row have ended soon by themselves.
    pub brief_runs: Cell<u32>,
    /// When the running storaged was started, in nanoseconds.
    pub storage_since: Cell<u64>,
}

impl Node {
    /// A node that does not run yet.
    pub fn new(number: usize, seed: u64, plan: &Plan, dir: &Path) -> Node {
        let config = plan.config(number, dir);
        Node {
            number,
            json: serde_json::to_string(&config).expect("a configuration is JSON"),
            first_config: config,
            place: Cell::new(number),
            has_moved: Cell::new(false),
            old: Cell::new(plan.old[number]),
            plan: plan.clone(),
            memory: RefCell::new(None),
            disk: LogDisk::new(seed ^ (number as u64 + 1)),
            daemons: RefCell::default(),
            runs: RefCell::default(),
            gateway: RefCell::default(),
            shard: RefCell::default(),
            machine: Cell::new(true),
            lost: Cell::new(false),
            rotten: Cell::new(false),
            tampered: RefCell::default(),
            copy_of: Cell::new(None),
            stalled_until: Cell::new(0),
            full: Cell::new(false),
            broken: Cell::new(false),
            brief_runs: Cell::new(0),
            storage_since: Cell::new(0),
        }
    }

    /// `ip:port` that peers dial.
    pub fn addr(&self) -> String {
        addr(self.place.get())
    }

    /// Its configuration, which knows the others at these addresses.
    pub fn config(&self, peers: Vec<String>) -> Config {
        let mut config = self.first_config.clone();
        config.server.advertise_addr = Some(host(self.place.get()));
        config.cluster.node_id = Some(self.name());
        config.cluster.auto_discover = self.plan.joins_ns.is_some();
        config.cluster.peers = if config.cluster.auto_discover { Vec::new() } else { peers };
        config
    }

    /// Its name by its configuration.
    pub fn name(&self) -> String {
        let number = self.copy_of.get().unwrap_or(self.number);
        format!("node{}", number + 1)
    }

    /// Starts the supervisor, with new rings and status boards.
    pub fn power_on(&self) {
        let memory = NodeInProcess::new(self.plan.topology(), &self.json);
        *self.memory.borrow_mut() = Some(memory);
        self.machine.set(true);
    }

    /// Whether the supervisor runs.
    pub fn is_up(&self) -> bool {
        self.memory.borrow().is_some()
    }

    /// Begins the next run of a daemon.
    pub fn next_run(&self, role: Role) -> Process {
        let mut runs = self.runs.borrow_mut();
        let run = runs.entry(role).or_default();
        *run += 1;
        let process = Process { node: self.number, role, run: *run };
        self.daemons.borrow_mut().insert(role, process);
        process
    }

    /// Sets whether the disk is full, so that it takes no more segments.
    pub fn set_full(&self, full: bool) {
        self.full.set(full);
        self.disk.with(|disk| {
            let taken = disk.taken();
            disk.limit(full.then_some(taken));
        });
    }

    /// The state machines of the running storaged.
    pub fn store(&self) -> Option<Store> {
        Some(self.shard.borrow().as_ref()?.borrow().store().clone())
    }

    /// The process of a daemon; `None`: it does not run.
    pub fn daemon(&self, role: Role) -> Option<Process> {
        self.daemons.borrow().get(&role).copied()
    }
}
