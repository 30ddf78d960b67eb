//! The simulated cluster: starts, kills and checks daemons.

use crate::bft::BftChecks;
use crate::chains::Chains;
use crate::checks::{Checks, Violation};
use crate::disk::LogDisk;
use crate::executor::{Executor, Process};
use crate::gateway::{connection_broke, send_frame};
use crate::migration;
use crate::network::{ConnectionKey, Network};
use crate::node::Node;
use crate::plan::{Plan, addr};
use crate::snapshots::Stage;
use crate::{consensus, gateway, nemesis, storage};
use bytes::Bytes;
use mareedb_consensusd::host::Host;
use mareedb_history::Operation;
use mareedb_history::Random;
use mareedb_ipc::testing::NodeInProcess;
use mareedb_ipc::wire::view::MemberView;
use mareedb_ipc::wire::{GroupId, NodeId};
use mareedb_ipc::{ExitCode, Inheritance, Role};
use mareedb_storaged::shard::ExitReason;
use mareedb_storaged::shard::simulated::SimShard;
use mareedb_storaged::state::Store;
use std::cell::{Cell, RefCell};
use std::path::Path;
use std::rc::Rc;

/// The state of a simulation.
pub struct Cluster {
    /// The executor, which runs the tasks and keeps virtual time.
    pub world: Rc<Executor>,
    /// The parameters generated from the seed.
    pub plan: Plan,
    /// The network between the nodes.
    pub network: RefCell<Network>,
    /// The nodes, by number.
    pub nodes: Vec<Node>,
    /// The checks of the Raft and partition invariants.
    pub checks: RefCell<Checks>,
    /// The checks of the TamperLock invariants.
    pub chains: RefCell<Chains>,
    /// The checks of the BFT invariants.
    pub bft_checks: RefCell<BftChecks>,
    /// Whether the Byzantine nodes are currently misbehaving.
    pub misbehaving: Cell<bool>,
    /// The operations that clients have recorded.
    pub history: RefCell<Vec<Operation>>,
    /// Number of faults that took effect.
    pub faults: Cell<u64>,
    /// Whether to kill most nodes after the next election.
    pub kill_after_election: Cell<bool>,
    /// A member whose disk was lost, until its node is added again.
    pub wiped: Cell<Option<(usize, NodeId)>>,
    /// The node whose storaged is killed as soon as its replicas start.
    pub kill_storage_at_start: Cell<Option<usize>>,
    /// Whether the last injected divergence can be detected only by a seal.
    pub needs_seal: Cell<bool>,
    /// A node whose chain reports for one group are lost.
    pub loses_chain_reports: Cell<Option<(usize, GroupId)>>,
    /// The nodes that neither send nor receive requests of the meta group.
    pub without_meta_group: RefCell<Vec<usize>>,
    /// The control that a script of [`crate::snapshots`] has over the first data group.
    pub stage: Stage,
    rng: RefCell<Random>,
}

/// Copies a directory recursively.
pub fn copy_dir(of: &Path, to: &Path) {
    std::fs::create_dir_all(to).expect("failed to create the destination directory");
    for entry in std::fs::read_dir(of).into_iter().flatten().flatten() {
        let (from, to) = (entry.path(), to.join(entry.file_name()));
        if from.is_dir() {
            copy_dir(&from, &to);
        } else {
            std::fs::copy(&from, &to).expect("failed to copy a file");
        }
    }
}

impl Cluster {
    /// Creates a cluster that stores its trees in `dir`, without starting it.
    pub fn new(seed: u64, plan: Plan, world: Rc<Executor>, dir: &Path) -> Rc<Cluster> {
        let nodes = (0..plan.machines())
            .map(|number| Node::new(number, seed, &plan, &dir.join(format!("node{}", number + 1))))
            .collect();
        for (node, ppm) in plan.drift_ppm.iter().enumerate() {
            world.set_drift(node, *ppm);
        }
        world.old_nodes.borrow_mut().extend((0..plan.machines()).filter(|_| plan.migration.is_some()));
        Rc::new(Cluster {
            world,
            network: RefCell::new(Network::new(seed, plan.delay_us * 1_000, plan.byte_ns)),
            nodes,
            checks: RefCell::default(),
            chains: RefCell::default(),
            bft_checks: RefCell::default(),
            misbehaving: Cell::new(false),
            history: RefCell::default(),
            faults: Cell::new(0),
            kill_after_election: Cell::new(false),
            kill_storage_at_start: Cell::new(None),
            wiped: Cell::new(None),
            needs_seal: Cell::new(false),
            loses_chain_reports: Cell::new(None),
            without_meta_group: RefCell::default(),
            stage: Stage::default(),
            rng: RefCell::new(Random::of(seed, 4)),
            plan,
        })
    }

    /// Returns whether a violation has been reported.
    pub fn is_violated(&self) -> bool {
        self.checks.borrow().violation().is_some()
    }

    /// Reports a violation.
    pub fn report_violation(&self, id: &'static str, message: String) {
        self.world.note(|| format!("{id}: {message}"));
        self.checks.borrow_mut().report_violation(id, message);
    }

    /// Reports the violation that a check has found, if any.
    pub fn report(&self, checked: Result<(), Violation>) {
        if let Err(Violation { id, message }) = checked {
            self.report_violation(id, message);
        }
    }

    /// Returns the first violation, if any.
    pub fn violation(&self) -> Option<Violation> {
        self.checks.borrow().violation().cloned()
    }

    /// Counts a fault that took effect.
    pub fn count_fault(&self) {
        self.faults.set(self.faults.get() + 1);
    }

    /// Returns the number of the node at an address.
    pub fn node_at(&self, addr: &str) -> Option<usize> {
        self.nodes.iter().position(|node| node.addr() == addr)
    }

    /// Returns the number of the node with this id, or `None` if the node is gone or has not reported its id since it
    /// started.
    pub fn node_of(&self, id: NodeId) -> Option<usize> {
        let has_id = |node: &Node| node.clone_of.get().is_none() && node.gateway.borrow().id() == Some(id);
        self.nodes.iter().position(has_id)
    }

    /// Returns the members in the leader's view.
    pub fn members(&self) -> Vec<usize> {
        let leader = nemesis::leader(self);
        let gateway = leader.map(|leader| self.nodes[leader].gateway.borrow());
        let view = gateway.as_ref().and_then(|gateway| gateway.view.as_ref());
        let ids: Vec<NodeId> = view.iter().flat_map(|view| &view.members).map(|member| member.id).collect();
        drop(gateway);
        ids.into_iter().filter_map(|id| self.node_of(id)).collect()
    }

    /// Returns the number of voters in the leader's view.
    pub fn voters(&self) -> usize {
        let leader = nemesis::leader(self);
        let gateway = leader.map(|leader| self.nodes[leader].gateway.borrow());
        let view = gateway.as_ref().and_then(|gateway| gateway.view.as_ref());
        let members = view.iter().flat_map(|view| &view.members);
        members.filter(|member| member.voter).count()
    }

    /// Returns whether the leader lists a member at the node's address.
    pub fn is_listed(&self, number: usize) -> bool {
        self.member_at(number).is_some()
    }

    /// Returns the member that the leader lists at the node's address.
    pub fn member_at(&self, number: usize) -> Option<NodeId> {
        // The metadata record of a node that has moved may still contain its old address.
        let addrs = [number, self.alternate_addr_index(number)].map(addr);
        let leader = nemesis::leader(self)?;
        let gateway = self.nodes[leader].gateway.borrow();
        let mut members = gateway.view.iter().flat_map(|view| &view.members);
        let member = members.find(|member| addrs.contains(&member.addr));
        member.map(|member| member.id)
    }

    /// Clears `wiped` once the member that lost its disk has been removed.
    pub fn update_wiped(&self) {
        let Some((_, member)) = self.wiped.get() else {
            return;
        };
        let is_gone = nemesis::leader(self).is_some_and(|leader| {
            let gateway = self.nodes[leader].gateway.borrow();
            let view = gateway.view.as_ref();
            view.is_some_and(|view| view.member(member).is_none())
        });
        if is_gone {
            self.wiped.set(None);
        }
    }

    /// Returns whether the leader lists the member as joining.
    pub fn is_joining(&self, id: NodeId) -> bool {
        nemesis::leader(self).is_some_and(|leader| {
            let gateway = self.nodes[leader].gateway.borrow();
            gateway.view.as_ref().and_then(|view| view.member(id)).is_some_and(|member| member.joining)
        })
    }

    /// Returns whether a node is joining or leaving, according to the leader.
    pub fn is_changing(&self) -> bool {
        let leader = nemesis::leader(self);
        let spare = self.nodes.last().filter(|_| self.plan.bft.is_some() && self.plan.spares > 0);
        spare.is_some_and(|spare| !self.is_listed(spare.number))
            || leader.is_none_or(|leader| {
                let gateway = self.nodes[leader].gateway.borrow();
                gateway.view.as_ref().is_none_or(|view| {
                    let changes = |member: &MemberView| member.joining || member.leaving;
                    view.members.iter().any(changes)
                })
            })
    }

    /// Stops `member`, copies its data directory to node `number`, and starts both.
    pub fn start_clone(self: &Rc<Self>, member: usize, number: usize) {
        for stopped in [member, number] {
            self.kill_node(stopped, false);
        }
        let (of, to) = (&self.nodes[member], &self.nodes[number]);
        to.disk.copy_from(&of.disk);
        to.tampered.replace(of.tampered.borrow().clone());
        let (of, to_dir) = (&of.initial_config.server.data_dir, &to.initial_config.server.data_dir);
        let _ = std::fs::remove_dir_all(to_dir);
        copy_dir(Path::new(of), Path::new(to_dir));
        to.clone_of.set(Some(member));
        self.move_to(number, number);
        for stopped in [member, number] {
            self.power_on(stopped);
        }
    }

    /// Returns the index of the address to which a node can move.
    fn alternate_addr_index(&self, number: usize) -> usize {
        number + self.nodes.len()
    }

    fn move_to(&self, number: usize, addr_index: usize) {
        if self.nodes[number].addr_index.get() != addr_index {
            gateway::leave_address(self, number);
            self.nodes[number].addr_index.set(addr_index);
        }
    }

    /// Moves a node to its other address. All configuration files are updated, but a running consensusd continues with
    /// the old configuration.
    pub fn change_address(self: &Rc<Self>, number: usize) {
        self.kill_node(number, false);
        let is_moved = self.nodes[number].addr_index.get() != number;
        let addr_index = if is_moved { number } else { self.alternate_addr_index(number) };
        self.move_to(number, addr_index);
        self.nodes[number].has_moved.set(true);
        self.power_on(number);
    }

    /// Returns the peer addresses in the configuration files: those of the initial members and of the nodes that have
    /// moved.
    pub fn known_addrs(&self) -> Vec<String> {
        let known = self.nodes.iter().filter(|node| self.is_known(node));
        known.map(Node::addr).collect()
    }

    /// Returns whether the other nodes' configuration files list this node.
    pub fn is_known(&self, node: &Node) -> bool {
        node.number < self.plan.nodes || node.has_moved.get()
    }

    /// Restarts a node with an empty disk.
    pub fn wipe(self: &Rc<Self>, number: usize) {
        self.kill_node(number, false);
        let node = &self.nodes[number];
        node.clone_of.set(None);
        node.tampered.take();
        self.move_to(number, number);
        node.disk.wipe(self.rng.borrow_mut().next_u64());
        let _ = std::fs::remove_dir_all(&node.initial_config.server.data_dir);
        self.power_on(number);
    }

    /// Samples the latency of a durable write, in nanoseconds.
    pub fn write_ns(&self) -> u64 {
        20_000 + self.rng.borrow_mut().around(self.plan.write_us * 1_000)
    }

    /// Samples the duration of one unit of work on a storaged thread, in nanoseconds.
    pub fn work_ns(&self) -> u64 {
        5_000 + self.rng.borrow_mut().around(50_000)
    }

    /// Samples the time that a supervisor takes to restart a daemon, in nanoseconds.
    fn restart_ns(&self) -> u64 {
        5_000_000 + self.rng.borrow_mut().around(20_000_000)
    }

    /// Returns the rings and status pages that a daemon inherits from its supervisor.
    ///
    /// # Panics
    /// Panics if the supervisor is not running or a ring is corrupt.
    pub fn attach(&self, node: usize, role: Role) -> Inheritance {
        let memory = self.nodes[node].memory.borrow();
        let memory = memory.as_ref().expect("the supervisor should be running");
        NodeInProcess::attach(memory, role)
    }

    /// Starts a daemon, unless it is already running or its supervisor is down.
    pub fn start(self: &Rc<Self>, number: usize, role: Role) {
        let node = &self.nodes[number];
        if node.daemon(role).is_some() || !node.is_up() {
            return;
        }
        let process = node.next_run(role);
        if role == Role::Storage {
            node.storage_since.set(self.world.now_ns());
        }
        self.world.start_process(process);
        let cluster = self.clone();
        let body: std::pin::Pin<Box<dyn Future<Output = ()>>> = match role {
            Role::Consensus => Box::pin(consensus::run(cluster, number)),
            Role::Storage => Box::pin(storage::run(cluster, process)),
            _ => Box::pin(gateway::run(cluster, number)),
        };
        self.world.spawn(Some(process), body);
    }

    /// Starts a supervisor and its daemons, unless the node is already running or permanently lost.
    pub fn power_on(self: &Rc<Self>, number: usize) {
        let node = &self.nodes[number];
        if node.is_up() || node.lost.get() {
            return;
        }
        node.power_on();
        self.world.note(|| format!("node{} starts", number + 1));
        for role in Role::DAEMONS {
            self.start(number, role);
        }
    }

    /// Kills a daemon without restarting it. Returns `false` if it was not running.
    pub fn kill(self: &Rc<Self>, number: usize, role: Role) -> bool {
        let node = &self.nodes[number];
        let Some(process) = node.daemons.borrow_mut().remove(&role) else {
            return false;
        };
        self.world.kill(process);
        match role {
            Role::Storage => {
                *node.storage.borrow_mut() = None;
                // Any part of the writes in flight may have reached the disk.
                node.disk.with_each(|log| log.crash());
                self.checks.borrow_mut().storage_killed(number);
                self.chains.borrow_mut().storage_killed(number);
            }
            Role::Gateway => {
                *node.gateway.borrow_mut() = gateway::Gateway::default();
                self.close_connections(number);
            }
            _ => {}
        }
        true
    }

    /// Closes a gatewayd's connections. Peers notice immediately, or after a timeout if the machine is down or the
    /// network is partitioned.
    fn close_connections(self: &Rc<Self>, number: usize) {
        let connections = |from: bool| {
            let of = |key: &ConnectionKey| number == if from { key.from } else { key.to };
            self.network.borrow().connections(of)
        };
        for key in connections(true) {
            self.network.borrow_mut().disconnect(key);
        }
        for key in connections(false) {
            let (connection, ns) = {
                let network = &mut *self.network.borrow_mut();
                let is_reset = self.nodes[number].machine.get() && network.passes_both(key.from, key.to);
                let delay = network.delay(key.to, key.from);
                let connection = network.connection(key).map(|open| open.number);
                (connection, if is_reset { delay } else { 1_500_000_000 })
            };
            self.break_later(key, connection, ns);
        }
    }

    /// Breaks a connection after `ns` nanoseconds, unless it has been replaced by then.
    pub fn break_later(self: &Rc<Self>, key: ConnectionKey, connection: Option<u64>, ns: u64) {
        let Some(connection) = connection else { return };
        let cluster = self.clone();
        self.world.after(ns, move || {
            let is_same = cluster.network.borrow_mut().connection(key).is_some_and(|open| open.number == connection);
            if is_same {
                connection_broke(&cluster, key);
            }
        });
    }

    /// Kills a daemon and schedules its restart. Returns `false` if it was not running.
    pub fn kill_and_restart(self: &Rc<Self>, number: usize, role: Role) -> bool {
        let was_running = self.kill(number, role);
        if was_running {
            self.restart_later(number, role);
        }
        was_running
    }

    /// Schedules the restart of a daemon by its supervisor.
    pub fn restart_later(self: &Rc<Self>, number: usize, role: Role) {
        self.restart_after(number, role, 0);
    }

    /// Schedules the restart of a daemon with an additional delay of `pause_ns` nanoseconds.
    fn restart_after(self: &Rc<Self>, number: usize, role: Role, pause_ns: u64) {
        let cluster = self.clone();
        let start = self.supervisor(number);
        self.world.after(self.restart_ns() + pause_ns, move || {
            // Only the supervisor instance that saw the daemon die restarts it.
            if cluster.supervisor(number) == start {
                cluster.start(number, role);
            }
        });
    }

    fn supervisor(&self, number: usize) -> Option<mareedb_ipc::wire::RandomId> {
        let memory = self.nodes[number].memory.borrow();
        memory.as_ref().map(|memory| memory.memory().start())
    }

    /// Kills a node, including its supervisor and rings. If `machine` is set, the machine also goes down. Returns
    /// `false` if the node was not running.
    pub fn kill_node(self: &Rc<Self>, number: usize, machine: bool) -> bool {
        let was_running = self.nodes[number].is_up();
        self.nodes[number].machine.set(!machine);
        for role in Role::DAEMONS {
            self.kill(number, role);
        }
        *self.nodes[number].memory.borrow_mut() = None;
        was_running
    }

    /// Replaces the rings between consensusd and storaged, and restarts both.
    pub fn renew_links(self: &Rc<Self>, number: usize) {
        for role in [Role::Consensus, Role::Storage] {
            self.kill(number, role);
        }
        if let Some(memory) = self.nodes[number].memory.borrow_mut().as_mut() {
            memory.renew_links(Role::Consensus, Role::Storage).expect("failed to allocate new links");
        }
        for role in [Role::Consensus, Role::Storage] {
            self.restart_later(number, role);
        }
    }

    /// Handles a storaged that exited on its own. This is a violation unless an injected fault explains it.
    pub fn storage_exited(self: &Rc<Self>, process: Process, exit: &ExitReason) {
        let number = process.node;
        let node = &self.nodes[number];
        // Hide the data directory, whose path differs between runs.
        let dir = &node.initial_config.server.data_dir;
        let message = format!("storaged of node{}: {exit:?}", number + 1).replace(dir, "data");
        self.world.note(|| message.clone());
        let expected = match exit {
            ExitReason::Failed(ExitCode::Io, _) => node.full.get(),
            ExitReason::Failed(ExitCode::DiskFault, _) => node.broken.get(),
            ExitReason::Failed(ExitCode::LogDamaged | ExitCode::StateDamaged, _) => node.has_bit_rot.get(),
            _ => false,
        };
        if !expected {
            self.report_violation("ENDS", message);
        }
        if storage::is_fatal(exit) {
            // The supervisor does not restart storaged after this error.
            node.lost.set(true);
            let cluster = self.clone();
            self.world.after(0, move || {
                cluster.kill_node(number, false);
            });
        } else {
            // Back off as the supervisor does: no delay at first, then 50 ms doubling up to 2 s. A run that lasts a
            // second resets the backoff.
            let lasted = self.world.now_ns() - node.storage_since.get();
            let brief_runs = if lasted < 1_000_000_000 { node.brief_runs.get() + 1 } else { 0 };
            node.brief_runs.set(brief_runs);
            let pause_ms = brief_runs.checked_sub(2).map_or(0, |n| (50u64 << n.min(6)).min(2_000));
            self.kill(number, Role::Storage);
            self.restart_after(number, Role::Storage, pause_ms * 1_000_000);
        }
    }

    /// Cuts the network in the given directions, and breaks the affected connections when they time out.
    pub fn cut(self: &Rc<Self>, directions: Vec<(usize, usize)>) {
        let limits = self.network.borrow_mut().cut(directions);
        for (key, connection, timeout) in limits {
            let cluster = self.clone();
            self.world.after(timeout, move || {
                let network = &cluster.network;
                let is_same = network.borrow_mut().connection(key).is_some_and(|open| open.number == connection);
                if is_same && !network.borrow().passes_both(key.from, key.to) {
                    connection_broke(&cluster, key);
                }
            });
        }
    }

    /// Breaks all inbound connections of a node and blocks new ones. The node can still dial others.
    pub fn block_connections_to(self: &Rc<Self>, node: usize) {
        self.world.note(|| format!("connections to node{} are blocked", node + 1));
        self.network.borrow_mut().close_to(node, self.nodes.len());
        let connections = self.network.borrow().connections(|key| key.to == node);
        for key in connections {
            connection_broke(self, key);
        }
    }

    /// Sends the frames that were held back while the network was cut.
    pub fn send_held(self: &Rc<Self>, held: Vec<(ConnectionKey, Bytes)>) {
        for (key, frame) in held {
            send_frame(self, key, frame);
        }
    }

    /// Checks the state of a node's consensusd, and applies its Byzantine behaviour, if any.
    pub fn observe_host(self: &Rc<Self>, number: usize, host: &mut Host) {
        if let Some(validator) = host.validator_mut() {
            validator.set_misbehaviour(self.plan.misbehaviour(number).filter(|_| self.misbehaving.get()));
            let checked = self.bft_checks.borrow_mut().check_validator(number, validator, self.world.now_ms());
            self.report(checked);
        }
        for replica in host.replicas() {
            self.stage.observe(number, replica);
            let Some(term) = replica.raft().leading_term() else {
                continue;
            };
            let (group, last) = (replica.group(), replica.log().last());
            let is_new = self.checks.borrow_mut().check_leader(group, term, replica.id(), last);
            if is_new {
                self.world.note(|| format!("node{} leads {group} in term {term}", number + 1));
                if self.kill_after_election.take() {
                    nemesis::kill_most(self, &mut self.rng.borrow_mut());
                }
            }
        }
    }

    /// Checks the state of one of a node's shards.
    pub fn observe_storage(&self, number: usize, shard: &SimShard, disk: &LogDisk) {
        migration::check_level(self, number, shard.store().level());
        let (log, store) = (shard.log(), shard.store());
        let mut checks = self.checks.borrow_mut();
        checks.check_log(number, &log, disk);
        checks.check_applied(number, &log, store);
        if self.plan.partitions.is_some() {
            checks.check_splits(number, store);
        }
        drop(checks);
        for (group, ..) in store.replicas() {
            if self.chains.borrow().has_changed(number, store, group) {
                self.observe_chain(number, store, group);
            }
        }
    }

    /// Checks the chain, seal and integrity status of a replica.
    pub fn observe_chain(&self, number: usize, store: &Store, group: GroupId) {
        let node = &self.nodes[number];
        let checked = self.chains.borrow_mut().check(node, store, group);
        self.report(checked);
    }
}
