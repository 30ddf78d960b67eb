//! Runs one seed: forms a cluster, injects faults, heals them, and checks that the cluster recovers in time.

use crate::checks::Violation;
use crate::client::{self, Clients};
use crate::cluster::Cluster;
use crate::early_loss::EarlyLoss;
use crate::executor::{Executor, Panicked};
use crate::node::Node;
use crate::plan::Plan;
use crate::{
    bft, holds, idle_partitions, missed_split, nemesis, operator, panics, partitions, rebuilds, snapshots, tamper,
    trace,
};
use mareedb_ipc::wire::GroupId;
use mareedb_ipc::wire::view::ClusterView;
use mareedb_ipc::world;
use mareedb_planted::{Fault, plant};
use std::cell::Cell;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

pub const SECOND: u64 = 1_000_000_000;
/// Time limit for a cluster to form without faults.
const FORM_TIMEOUT_NS: u64 = 30 * SECOND;
/// Time limit for a formed cluster to become ready without some nodes. It covers a lease, an election timeout and a
/// connection timeout.
const READY_TIMEOUT_NS: u64 = 10 * SECOND;
/// The time after which lost nodes return in runs with discovery. It must be below 10 s, because the others form a
/// cluster once no new node has appeared for that long.
const RETURN_DELAY_NS: u64 = 5 * SECOND;
/// Time limit for the first write after the faults. It covers a lease, an election timeout, and the time that nodes
/// need to start and connect.
pub const RECOVERY_TIMEOUT_NS: u64 = 10 * SECOND;
/// Time limit for all replicas to converge and all clients to finish, which may take several round trips.
pub const CONVERGE_TIMEOUT_NS: u64 = 40 * SECOND;
/// Time allowed for a node to detect an edited file. The node may have to start first, and checks once per second.
const DETECTION_DELAY_NS: u64 = 4 * SECOND;
/// Time limit for rebuilding all tampered replicas. After failed attempts, a rebuild backs off for up to a minute.
const REBUILD_TIMEOUT_NS: u64 = 90 * SECOND;
/// How long transactions continue after the recovery, so that some are abandoned while no other fault is active.
const CALM_NS: u64 = 2 * SECOND;
/// Time limit for staging the hazards of transactions. It covers all the waits that their script can give up.
const HAZARDS_TIMEOUT_NS: u64 = 120 * SECOND;
/// Time limit for the final reads.
const READ_TIMEOUT_NS: u64 = 40 * SECOND;

/// The name prefix of a run's temporary directory.
pub const DIR_PREFIX: &str = "mareedb-sim-";
/// The path of that directory is padded to this length. Nodes send each other the paths of damaged files, and the size
/// of a frame affects when it arrives.
const DIR_PATH_BYTES: usize = 80;

/// The options of a run, apart from its seed.
#[derive(Clone, Debug, Default)]
pub struct Options {
    /// The planted fault, if any.
    pub planted: Option<Fault>,
    /// Whether the cluster is in BFT mode.
    pub bft: bool,
    /// Whether partitions are split and moved.
    pub partitions: bool,
    /// Whether the cluster has the group of the etcd API.
    pub etcd: bool,
    /// Whether the run concentrates on transactions across partitions.
    pub transactions: bool,
    /// Whether the run stages a snapshot that conflicts with a follower's log.
    pub snapshots: bool,
    /// Whether events are printed as they occur.
    pub verbose: bool,
    /// The directory for the trees. The default is `/dev/shm` if it exists.
    pub dir: Option<PathBuf>,
    /// Aborts the run immediately when set. The report of an aborted run is meaningless.
    pub cancelled: Arc<AtomicBool>,
}

impl Options {
    /// Returns the command-line flag that selects this mode, with a leading space.
    pub fn mode_argument(&self) -> &'static str {
        match (self.bft, self.partitions) {
            (true, _) => " --bft",
            _ if self.transactions => " --transactions",
            _ if self.snapshots => " --snapshots",
            _ if self.etcd => " --etcd",
            (_, true) => " --partitions",
            _ => "",
        }
    }

    /// Generates the plan for a seed.
    pub fn plan(&self, seed: u64) -> Plan {
        if self.bft {
            bft::plan(seed)
        } else if self.transactions {
            partitions::plan_with_transactions(seed)
        } else if self.snapshots {
            snapshots::plan(seed)
        } else if self.etcd {
            partitions::plan_with_etcd(seed)
        } else if self.partitions {
            partitions::plan(seed)
        } else {
            Plan::of(seed)
        }
    }
}

/// The result of a run.
#[derive(Clone, Debug, Default)]
pub struct Report {
    /// The seed of the run.
    pub seed: u64,
    /// The digest of the trace. Any difference between two runs changes it.
    pub digest: u64,
    /// The first violation, if any.
    pub violation: Option<Violation>,
    /// The last events, one per line.
    pub tail: String,
    /// Virtual time, in nanoseconds.
    pub virtual_ns: u64,
    /// Number of task polls.
    pub steps: u64,
    /// Number of client operations.
    pub operations: usize,
    /// Number of operations with a known outcome.
    pub completed: usize,
    /// Number of faults that took effect.
    pub faults: u64,
    /// Number of elections that were won.
    pub elections: u64,
    /// Number of quarantines.
    pub quarantines: u64,
    /// Number of entries that were committed.
    pub committed: u64,
    /// The undecided objects, each with a reason. An example is a key whose operations have too many possible orders.
    pub undecided: Vec<String>,
    /// Time from the end of the faults until a write was acknowledged, in nanoseconds.
    pub healed_ns: Option<u64>,
}

fn create_dir(options: &Options) -> std::io::Result<tempfile::TempDir> {
    let parent = std::path::absolute(options.dir.clone().unwrap_or_else(|| {
        let memory = PathBuf::from("/dev/shm");
        if memory.is_dir() { memory } else { std::env::temp_dir() }
    }))?;
    let padding = DIR_PATH_BYTES.saturating_sub(parent.join(DIR_PREFIX).as_os_str().len());
    tempfile::Builder::new().prefix(DIR_PREFIX).rand_bytes(padding.max(6)).tempdir_in(parent)
}

/// Runs a seed.
///
/// # Panics
/// Panics if the temporary directory for the trees cannot be created.
pub fn run(seed: u64, options: &Options) -> Report {
    panics::enable_capture();
    let plan = options.plan(seed);
    let dir = create_dir(options).expect("failed to create a temporary directory for the trees");
    plant(options.planted);
    let executor = Executor::new(seed, plan.machines());
    executor.cancel_by(options.cancelled.clone());
    if options.verbose {
        executor.trace.print_events();
        trace::print(0, &format!("{plan:?}"));
    }
    let entered = world::enter(executor.clone());
    let cluster = Cluster::new(seed, plan, executor.clone(), dir.path());
    let clients = Rc::new(Clients::default());
    let run = Run { seed, cluster: cluster.clone(), clients };
    let mut healed_ns = None;
    if let Err(panicked) = run.run(&mut healed_ns) {
        let origin = panicked.process.map_or_else(|| "the simulation".to_owned(), |process| process.to_string());
        cluster.report_violation("PANIC", format!("{origin}: {}", panicked.message));
    }
    let undecided =
        if cluster.violation().is_none() { crate::history_check::check_history(&cluster) } else { Vec::new() };
    let report = {
        let history = cluster.history.borrow();
        let checks = cluster.checks.borrow();
        Report {
            seed,
            digest: executor.trace.digest(),
            violation: checks.violation().cloned(),
            tail: executor.trace.tail(usize::MAX),
            virtual_ns: executor.now_ns(),
            steps: executor.steps(),
            operations: history.len(),
            completed: history.iter().filter(|one| one.done_ns().is_some()).count(),
            faults: cluster.faults.get(),
            elections: checks.elections,
            quarantines: cluster.chains.borrow().quarantines,
            committed: checks.committed,
            undecided,
            healed_ns,
        }
    };
    drop(run);
    executor.clear();
    for node in &cluster.nodes {
        node.storage.borrow_mut().take();
    }
    drop(cluster);
    drop(entered);
    report
}

struct Run {
    seed: u64,
    cluster: Rc<Cluster>,
    clients: Rc<Clients>,
}

impl Run {
    fn is_violated(&self) -> bool {
        self.cluster.is_violated()
    }

    fn run(&self, healed_ns: &mut Option<u64>) -> Result<(), Panicked> {
        let (cluster, world) = (&self.cluster, &self.cluster.world);
        for number in 0..cluster.plan.nodes {
            let joins_ns = cluster.plan.joins_ns.as_ref();
            match joins_ns.map(|joins_ns| joins_ns[number]) {
                None => cluster.power_on(number),
                Some(ns) => {
                    let cluster = cluster.clone();
                    world.after(ns, move || cluster.power_on(number));
                }
            }
        }
        if let (false, Some(loss)) = (cluster.plan.fault_free, &cluster.plan.loss) {
            self.form_without(loss)?;
        }
        world.run(FORM_TIMEOUT_NS, &|| self.is_violated() || self.has_formed())?;
        if !self.has_formed() && !self.is_violated() {
            cluster.report_violation("LIVE", "the cluster did not form".into());
        }
        if cluster.plan.stages_hazards() && !self.is_violated() {
            self.stage_hazards()?;
        }
        if cluster.plan.stages_missed_split() && !self.is_violated() {
            missed_split::check(cluster, self.seed)?;
        }
        if let Some(schedule) = cluster.plan.snapshot.filter(|_| !self.is_violated()) {
            snapshots::check(cluster, schedule)?;
        }
        if self.is_violated() {
            return Ok(());
        }
        cluster.misbehaving.set(true);
        for number in 0..cluster.plan.clients {
            let body = client::run(cluster.clone(), self.clients.clone(), self.seed, number);
            world.spawn(None, body);
        }
        let body = nemesis::run(cluster.clone(), self.clients.clone(), self.seed);
        world.spawn(None, body);
        match cluster.plan.bft {
            Some(_) => world.spawn(None, bft::operate(cluster.clone(), self.seed)),
            None => world.spawn(None, operator::run(cluster.clone(), self.seed)),
        }
        world.spawn(None, partitions::operate(cluster.clone(), self.seed));
        if cluster.plan.partitions.is_some_and(|settings| settings.has_etcd) {
            world.spawn(None, client::write_etcd(cluster.clone(), self.clients.clone(), self.seed));
        }
        world.spawn(None, tamper::run(cluster.clone(), self.seed));
        world.spawn(None, rebuilds::run(cluster.clone(), self.seed));
        world.run(cluster.plan.faulty_s * SECOND, &|| self.is_violated())?;
        if self.is_violated() {
            return Ok(());
        }
        nemesis::heal(cluster);
        if cluster.plan.partitions.is_some() {
            world.spawn(None, holds::watch(cluster.clone(), self.clients.clone()));
        }
        *healed_ns = self.probe(client::PROBE, "after the faults ended")?;
        if self.is_violated() {
            return Ok(());
        }
        // Stop the Byzantine behaviour so that silent nodes, which have fetched no blocks, can catch up.
        cluster.misbehaving.set(false);
        self.await_rebuilds()?;
        if self.is_violated() {
            return Ok(());
        }
        if cluster.plan.is_about_transactions() {
            world.run(CALM_NS, &|| self.is_violated())?;
        } else {
            self.check_unreachable_leader()?;
        }
        if self.is_violated() {
            return Ok(());
        }
        self.clients.stopping.set(true);
        let timeout_ns = CONVERGE_TIMEOUT_NS * cluster.plan.timeout_factor();
        let is_over = || {
            let is_quiet = self.clients.busy.get() == 0
                && !self.cluster.is_changing()
                && partitions::unfinished(cluster).is_none()
                && !holds::exist(self.usable_nodes());
            self.is_violated() || (is_quiet && self.are_replicas_equal())
        };
        world.run(timeout_ns, &is_over)?;
        if !is_over() && partitions::move_awaits_clocks(cluster) {
            world.note(|| "the operator corrects the clocks".into());
            (0..cluster.nodes.len()).for_each(|node| world.set_wall(node, 0));
            world.run(timeout_ns, &is_over)?;
        }
        if self.is_violated() {
            return Ok(());
        }
        if !self.are_replicas_equal() {
            let message = format!("replicas did not converge: {:?}", self.states());
            cluster.report_violation("LIVE", message);
            return Ok(());
        }
        if let Some(message) = partitions::unfinished(cluster) {
            cluster.report_violation("LIVE", message);
            return Ok(());
        }
        if cluster.is_changing() {
            let message = format!("a membership change did not finish: {:?}", cluster.members());
            cluster.report_violation("LIVE", message);
            return Ok(());
        }
        let busy = self.clients.busy.get();
        if busy > 0 {
            let message = format!("{busy} clients are still waiting {} s after the faults ended", timeout_ns / SECOND);
            cluster.report_violation("LIVE", message);
            return Ok(());
        }
        if holds::exist(self.usable_nodes()) {
            cluster.report_violation("TXN-3", "a transaction was never resolved".into());
            return Ok(());
        }
        self.check_final_state()?;
        if cluster.plan.is_about_transactions() {
            return Ok(());
        }
        idle_partitions::check_moves(cluster, self.seed)?;
        idle_partitions::check_failover(cluster)
    }

    fn stage_hazards(&self) -> Result<(), Panicked> {
        let (cluster, world) = (&self.cluster, &self.cluster.world);
        world.spawn(None, client::stage_hazards(cluster.clone(), self.clients.clone(), self.seed));
        let is_over = || self.is_violated() || self.clients.are_hazards_staged.get();
        world.run(HAZARDS_TIMEOUT_NS, &is_over)?;
        if !is_over() {
            cluster.report_violation("LIVE", "the staged transactions did not end".into());
        }
        Ok(())
    }

    /// Writes a key and returns how long that took. A timeout is a violation.
    fn probe(&self, number: usize, when: &str) -> Result<Option<u64>, Panicked> {
        let (cluster, world) = (&self.cluster, &self.cluster.world);
        let from = world.now_ns();
        self.clients.probed_ns.set(None);
        let body = client::probe(cluster.clone(), self.clients.clone(), self.seed, number);
        world.spawn(None, body);
        let limit = RECOVERY_TIMEOUT_NS * cluster.plan.timeout_factor();
        let probed = || self.clients.probed_ns.get();
        // Waiting for the operator or for a copy over a slow link does not count as recovery time.
        let (start, latest_start) = (Cell::new(from), from + REBUILD_TIMEOUT_NS);
        let is_over = || {
            if rebuilds::majority_awaits_rebuild(cluster) {
                start.set(world.now_ns().min(latest_start));
            }
            self.is_violated() || probed().is_some()
        };
        while !is_over() && world.now_ns() < start.get() + limit {
            world.run(start.get() + limit - world.now_ns(), &is_over)?;
        }
        if !is_over() {
            let message = format!("no write succeeded within {} s {when}", limit / SECOND);
            cluster.report_violation("LIVE", message);
        }
        Ok(probed().map(|at| at - from))
    }

    /// Waits until all tampered replicas have been detected and repaired.
    fn await_rebuilds(&self) -> Result<(), Panicked> {
        let (cluster, world) = (&self.cluster, &self.cluster.world);
        if cluster.plan.honest.is_none() {
            return Ok(());
        }
        let states = || -> Vec<_> {
            let state = |node: &Node| (tamper::is_intact(node), tamper::diverged_since(node));
            self.usable_nodes().map(state).collect()
        };
        world.run(DETECTION_DELAY_NS, &|| self.is_violated())?;
        let end = world.now_ns() + REBUILD_TIMEOUT_NS * cluster.plan.timeout_factor();
        while !self.is_violated() {
            let states = states();
            if let Some(first @ (true, _)) = states.first()
                && states.iter().all(|state| state == first)
            {
                break;
            }
            if world.now_ns() > end {
                let message = format!("replicas were not repaired; (intact, diverged since) per node: {states:?}");
                cluster.report_violation("LIVE", message);
            }
            world.run(SECOND / 2, &|| self.is_violated())?;
        }
        Ok(())
    }

    /// LIVE-5: checks that another node takes over when no node can connect to the leader.
    fn check_unreachable_leader(&self) -> Result<(), Panicked> {
        let cluster = &self.cluster;
        if cluster.plan.bft.is_some() || cluster.plan.spares > 0 || self.usable_nodes().count() < cluster.nodes.len() {
            return Ok(());
        }
        let Some(leader) = nemesis::leader(cluster) else {
            return Ok(());
        };
        cluster.block_connections_to(leader);
        self.probe(client::PROBE_UNREACHABLE, "after connections to the leader were blocked")?;
        cluster.network.borrow_mut().open_to(leader);
        Ok(())
    }

    /// FORM-3: takes nodes away during cluster formation, and checks that the others become ready if the cluster has
    /// formed.
    fn form_without(&self, loss: &EarlyLoss) -> Result<(), Panicked> {
        let (cluster, world) = (&self.cluster, &self.cluster.world);
        world.run(loss.at_ns, &|| self.is_violated())?;
        loss.inject(cluster);
        let left = || {
            let nodes = cluster.nodes.iter().take(cluster.plan.nodes);
            nodes.filter(|node| !loss.nodes.contains(&node.number))
        };
        let view_matches = |node: &Node, predicate: fn(&ClusterView) -> bool| {
            let gateway = node.gateway.borrow();
            gateway.view.as_ref().is_some_and(predicate)
        };
        let serve = || left().all(|node| view_matches(node, |view| view.ready));
        let limit = match cluster.plan.joins_ns {
            // After a longer absence, the others would form a cluster without the lost nodes.
            Some(_) => RETURN_DELAY_NS,
            None => READY_TIMEOUT_NS * cluster.plan.timeout_factor(),
        };
        world.run(limit, &|| self.is_violated() || serve())?;
        let formed = left().any(|node| view_matches(node, |view| view.me.cluster.is_some()));
        // A partition may already have shrunk to three voters, which cannot lose as many nodes as five can.
        let left_ids: Vec<_> = left().filter_map(|node| node.gateway.borrow().id()).collect();
        let has_lost_majority = left().any(|node| {
            node.gateway.borrow().view.iter().flat_map(ClusterView::data_groups).any(|group| {
                let voters = partitions::voters(group).count();
                let remaining = partitions::voters(group).filter(|id| left_ids.contains(id)).count();
                group.partition.is_some() && (1..cluster.plan.nodes).contains(&voters) && remaining <= voters / 2
            })
        });
        let has_meta_leader = |view: &ClusterView| view.groups.iter().any(|it| it.id.is_meta() && it.leader.is_some());
        let is_expected = has_lost_majority && left().all(|node| view_matches(node, has_meta_leader));
        if !self.is_violated() && formed && !serve() && !is_expected {
            let message = format!("the cluster formed but did not become ready without nodes {:?}", loss.nodes);
            cluster.report_violation("FORM-3", message);
        }
        loss.heal(cluster);
        Ok(())
    }

    /// Reads all keys, and checks the trees of the state machines.
    fn check_final_state(&self) -> Result<(), Panicked> {
        let (cluster, world) = (&self.cluster, &self.cluster.world);
        let body = client::read_all(cluster.clone(), self.clients.clone(), self.seed);
        world.spawn(None, body);
        world.run(READ_TIMEOUT_NS, &|| self.is_violated() || self.clients.final_reads_done.get())?;
        if !self.is_violated() && !self.clients.final_reads_done.get() {
            let message = "the final reads timed out although no fault is active".to_owned();
            cluster.report_violation("LIVE", message);
        }
        for node in self.usable_nodes() {
            let Some(store) = node.store() else {
                continue;
            };
            for (group, ..) in store.replicas() {
                if store.is_quarantined(group) {
                    let message = format!("{group}: node{} is still quarantined", node.number + 1);
                    cluster.report_violation("LIVE", message);
                } else if let Err(error) = store.recount(group) {
                    let message = format!("{group}: the recount failed on node{}: {error}", node.number + 1);
                    cluster.report_violation("DET-1", message);
                }
            }
        }
        Ok(())
    }

    /// Returns the members with a working disk.
    fn usable_nodes(&self) -> impl Iterator<Item = &Node> {
        let cluster = &self.cluster;
        let changes = cluster.plan.spares > 0;
        let members = if changes { cluster.members() } else { Vec::new() };
        let nodes = cluster.nodes.iter();
        nodes.filter(move |node| {
            let is_member = !changes || members.contains(&node.number);
            is_member && !node.lost.get() && !node.broken.get()
        })
    }

    fn has_formed(&self) -> bool {
        let first = self.cluster.nodes.iter().take(self.cluster.plan.nodes);
        first.into_iter().all(|node| {
            let gateway = node.gateway.borrow();
            gateway.view.as_ref().is_some_and(|view| view.ready)
        })
    }

    /// Returns the last applied index and digest of each group, for each node.
    fn states(&self) -> Vec<Vec<(GroupId, u64, String)>> {
        self.usable_nodes()
            .map(|node| {
                let Some(store) = node.store() else {
                    return Vec::new();
                };
                let groups = store.replicas().into_iter();
                groups
                    .filter_map(|(group, ..)| {
                        let (index, digest) = store.digest(group)?;
                        Some((group, index, digest))
                    })
                    .collect()
            })
            .collect()
    }

    /// Returns whether each node has exactly its assigned replicas, and all replicas of each group are equal.
    fn are_replicas_equal(&self) -> bool {
        let states = self.states();
        let mut first = BTreeMap::new();
        for (group, index, digest) in states.iter().flatten() {
            first.entry(*group).or_insert((*index, digest));
        }
        let has_its_groups = |(node, own): (&Node, &Vec<(GroupId, u64, String)>)| {
            let wanted = first.iter().filter(|(group, _)| partitions::is_assigned(&self.cluster, **group, node));
            let own = own.iter().map(|(group, index, digest)| (*group, (*index, digest)));
            own.eq(wanted.map(|(group, state)| (*group, *state)))
        };
        !first.is_empty() && self.usable_nodes().zip(&states).all(has_its_groups)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_path_of_a_run_has_the_same_length_in_any_parent() {
        let nested = tempfile::tempdir_in("/tmp").unwrap();
        for parent in [None, Some("/tmp/".into()), Some(nested.path().to_owned())] {
            let dir = create_dir(&Options { dir: parent, ..Options::default() }).unwrap();
            assert_eq!(dir.path().as_os_str().len(), DIR_PATH_BYTES);
        }
    }
}
