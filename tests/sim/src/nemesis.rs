//! The nemesis injects seeded random faults, which may overlap.
//!
//! Fewer than half of the nodes lose their disk permanently. All other faults are temporary.

use crate::cluster::Cluster;
use crate::network::ConnectionKey;
use crate::plan::Kind;
use crate::{bft, client, gateway};
use mareedb_history::Random;
use mareedb_ipc::Role;
use mareedb_ipc::wire::FIRST_DATA_GROUP;
use mareedb_ipc::wire::gateway::{AdminRequest, FromConsensus, ToConsensus};
use mareedb_ipc::world::Timer;
use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

const MS: u64 = 1_000_000;

/// Injects faults for the duration given by the plan.
pub async fn run(cluster: Rc<Cluster>, clients: Rc<client::Clients>, seed: u64) {
    let mut nemesis = Nemesis { rng: Random::of(seed, 5), cluster, clients };
    if nemesis.cluster.plan.fault_free {
        return;
    }
    let end = nemesis.cluster.world.now_ns() + nemesis.cluster.plan.faulty_s * 1_000 * MS;
    loop {
        let gap = nemesis.rng.around(nemesis.cluster.plan.gap_ms * MS);
        Timer::after(Duration::from_nanos(gap)).await;
        if nemesis.cluster.world.now_ns() > end {
            return;
        }
        let kinds = nemesis.cluster.plan.kinds.clone();
        let kind = *nemesis.rng.pick(&kinds);
        nemesis.inject(kind);
    }
}

struct Nemesis {
    cluster: Rc<Cluster>,
    clients: Rc<client::Clients>,
    rng: Random,
}

/// Counts a fault once, even if several of its parts take effect.
#[derive(Clone)]
struct FaultCount {
    cluster: Rc<Cluster>,
    counted: Rc<Cell<bool>>,
}

impl FaultCount {
    fn new(cluster: &Rc<Cluster>) -> FaultCount {
        FaultCount { cluster: cluster.clone(), counted: Rc::default() }
    }

    fn part(&self, took_effect: bool) {
        if took_effect && !self.counted.replace(true) {
            self.cluster.count_fault();
        }
    }
}

impl Nemesis {
    fn any(&mut self) -> usize {
        self.rng.index(self.cluster.nodes.len())
    }

    /// Returns the leader, or a random node if there is none.
    fn leader(&mut self) -> usize {
        let leader = leader(&self.cluster).filter(|_| self.cluster.plan.bft.is_none());
        leader.unwrap_or_else(|| self.any())
    }

    fn other(&mut self, node: usize) -> usize {
        let count = self.cluster.nodes.len();
        (node + 1 + self.rng.index(count - 1)) % count
    }

    /// Picks the target of the next fault: the leader half of the time, and otherwise a random node.
    fn victim(&mut self) -> usize {
        if self.rng.chance(500) { self.leader() } else { self.any() }
    }

    fn role(&mut self) -> Role {
        *self.rng.pick(&Role::DAEMONS)
    }

    fn later(&mut self, mean_ms: u64, action: impl FnOnce(&Rc<Cluster>) + 'static) {
        let ns = self.rng.around(mean_ms * MS) + MS;
        let cluster = self.cluster.clone();
        self.cluster.world.after(ns, move || action(&cluster));
    }

    /// Injects a fault, and counts it once if any part of it takes effect.
    fn inject(&mut self, kind: Kind) {
        let is_permanent = matches!(kind, Kind::Clock | Kind::DiskFailure | Kind::BitRot | Kind::OldDisk);
        let node = match &self.cluster.plan.bft {
            Some(faulty) if is_permanent => faulty.any(&mut self.rng),
            _ => self.victim(),
        };
        self.cluster.world.note(|| format!("fault: {kind:?} at node{}", node + 1));
        let count = FaultCount::new(&self.cluster);
        match kind {
            Kind::Daemon => {
                let role = self.role();
                count.part(self.kill(node, role));
            }
            Kind::Daemons => self.kill_daemons(node, &count),
            Kind::Node => count.part(self.kill_node(node)),
            Kind::Nodes => {
                let all = self.rng.chance(500);
                for node in 0..self.cluster.nodes.len() {
                    if all || self.rng.chance(600) {
                        count.part(self.kill_node(node));
                    }
                }
            }
            Kind::Rings => {
                count.part(self.cluster.nodes[node].is_up());
                self.cluster.renew_links(node);
            }
            Kind::Pause => self.stop(node, &count),
            Kind::Partition | Kind::OneWay | Kind::LeaderCutOff | Kind::Flapping | Kind::Slow | Kind::Reset => {
                self.network_fault(kind, node, &count);
            }
            Kind::LateResponses => count.part(self.delay_responses()),
            Kind::LeaderUnreachable => {
                let leader = self.leader();
                count.part(self.cluster.nodes[leader].is_up());
                self.cluster.block_connections_to(leader);
                self.later(4_000, move |cluster| {
                    cluster.network.borrow_mut().open_to(leader);
                });
            }
            Kind::LeaseBroken => {
                let leader = self.leader();
                count.part(self.cut_network(Kind::LeaderCutOff, leader));
                gateway::refuse_once(&self.cluster, leader);
            }
            // This fault is counted when the election happens.
            Kind::AfterElection => self.cluster.kill_after_election.set(true),
            Kind::StorageAtStart => {
                self.cluster.kill_storage_at_start.set(Some(node));
                count.part(self.kill(node, Role::Consensus));
            }
            Kind::Clock => {
                let far = *self.rng.pick(&[200, 5_000, 400_000, 4_000_000]);
                let ahead = self.rng.below(2 * far).cast_signed() - far.cast_signed();
                self.cluster.world.set_wall(node, ahead);
                count.part(!self.cluster.nodes[node].lost.get());
            }
            Kind::Transfer => self.transfer(node, count),
            Kind::Eclipse => count.part(bft::eclipse(&self.cluster, &self.clients, node, self.rng.next_u64())),
            Kind::OldDisk => count.part(bft::put_disk_back(&self.cluster, node, &mut self.rng)),
            Kind::DiskStall | Kind::DiskFailure | Kind::BitRot | Kind::DiskFull => {
                count.part(self.disk_fault(kind, node));
            }
        }
    }

    fn kill_daemons(&mut self, node: usize, count: &FaultCount) {
        let spared = self.rng.chance(500).then(|| self.role());
        for role in Role::DAEMONS {
            if Some(role) == spared {
                continue;
            }
            if self.rng.chance(500) {
                count.part(self.kill(node, role));
            } else {
                let apart = self.rng.within(1..100);
                let count = count.clone();
                self.later(apart, move |cluster| {
                    count.part(cluster.kill_and_restart(node, role));
                });
            }
        }
    }

    fn network_fault(&mut self, kind: Kind, node: usize, count: &FaultCount) {
        match kind {
            Kind::Flapping => self.flap(node, count),
            Kind::Slow => {
                let other = self.other(node);
                let by = self.rng.within(5..400) * MS;
                self.cluster.network.borrow_mut().slow(node, other, by);
                count.part(true);
                self.later(5_000, move |cluster| {
                    cluster.network.borrow_mut().slow(node, other, 0);
                });
            }
            Kind::Reset => {
                let connections = self.cluster.network.borrow().connections(|key| key.from == node || key.to == node);
                for key in connections {
                    gateway::connection_broke(&self.cluster, key);
                    count.part(true);
                }
            }
            cut => count.part(self.cut_network(cut, node)),
        }
    }

    /// Injects a disk fault. Returns `false` if it had no effect.
    fn disk_fault(&mut self, kind: Kind, number: usize) -> bool {
        let cluster = self.cluster.clone();
        let node = &cluster.nodes[number];
        let tolerated = self.may_lose(number);
        match kind {
            Kind::DiskStall => {
                let ms = self.rng.within(20..6_000);
                node.stalled_until.set(cluster.world.now_ns() + ms * MS);
                !node.lost.get() && !node.broken.get()
            }
            Kind::DiskFailure => tolerated && !node.lost.get() && !node.broken.replace(true),
            Kind::BitRot if tolerated && node.is_up() => {
                cluster.kill_node(number, false);
                let rotted = node.disk.rot(&mut self.rng);
                node.has_bit_rot.set(rotted);
                self.later(300, move |cluster| cluster.power_on(number));
                rotted
            }
            Kind::BitRot => false,
            _ => {
                let takes_effect = !node.lost.get() && !node.full.get();
                node.set_full(true);
                self.later(8_000, move |cluster| cluster.nodes[number].set_full(false));
                takes_effect
            }
        }
    }

    /// Requests a leadership transfer, which succeeds if the node is the leader and has a candidate.
    fn transfer(&mut self, node: usize, count: FaultCount) {
        let call = gateway::call(&self.cluster, node, |call| ToConsensus::Admin {
            call,
            request: AdminRequest::TransferLeadership { to: None },
        });
        if let Some(reply) = call {
            self.cluster.world.spawn(None, async move {
                let reply = reply.await;
                count.part(matches!(reply, Ok(FromConsensus::Admin { result: Ok(_), .. })));
            });
        }
    }

    /// Kills a daemon, which its supervisor restarts. Returns `false` if it was not running.
    fn kill(&mut self, node: usize, role: Role) -> bool {
        self.cluster.world.note(|| format!("{role} of node{} is killed", node + 1));
        self.cluster.kill_and_restart(node, role)
    }

    fn kill_node(&mut self, node: usize) -> bool {
        let machine = self.rng.chance(300);
        let was_running = self.cluster.kill_node(node, machine);
        let mean = *self.rng.pick(&[50, 500, 3_000]);
        self.later(mean, move |cluster| cluster.power_on(node));
        was_running
    }

    fn stop(&mut self, node: usize, count: &FaultCount) {
        let all = self.rng.chance(300);
        for role in Role::DAEMONS {
            if !all && !self.rng.chance(400) {
                continue;
            }
            if let Some(process) = self.cluster.nodes[node].daemon(role) {
                self.cluster.world.stop(process);
                count.part(true);
                self.later(1_500, move |cluster| cluster.world.resume(process));
            }
        }
    }

    /// Temporarily cuts the network in some directions. Returns `false` if all of them were already cut.
    fn cut_network(&mut self, kind: Kind, node: usize) -> bool {
        let count = self.cluster.nodes.len();
        let mut directions = Vec::new();
        match kind {
            Kind::OneWay => {
                directions.push((node, self.other(node)));
            }
            Kind::LeaderCutOff => {
                let leader = self.leader();
                let both = self.rng.chance(700);
                for other in (0..count).filter(|other| *other != leader) {
                    directions.push((leader, other));
                    if both {
                        directions.push((other, leader));
                    }
                }
            }
            _ => {
                let here: Vec<bool> = (0..count).map(|_| self.rng.chance(500)).collect();
                for from in 0..count {
                    for to in 0..count {
                        if here[from] != here[to] {
                            directions.push((from, to));
                        }
                    }
                }
            }
        }
        let network = self.cluster.network.borrow();
        let mut all = directions.iter();
        let cuts = all.any(|(from, to)| network.passes(*from, *to));
        drop(network);
        self.cut_for(directions, 3_000);
        cuts
    }

    /// Isolates the leader during a write, then delivers the delayed responses node by node, when another node may
    /// already be the leader. Meanwhile, a client reads the written key from the old leader.
    fn delay_responses(&mut self) -> bool {
        let (cluster, clients) = (self.cluster.clone(), self.clients.clone());
        let count = cluster.nodes.len();
        let leader = self.leader();
        let first = self.rng.index(count);
        let others = (0..count).map(|number| (first + number) % count);
        let others: Vec<usize> = others.filter(|other| *other != leader).collect();
        let outbound: Vec<(usize, usize)> = others.iter().map(|other| (leader, *other)).collect();
        let inbound: Vec<(usize, usize)> = others.iter().map(|other| (*other, leader)).collect();
        let network = cluster.network.borrow();
        let cuts = inbound.iter().any(|(from, to)| network.passes(*from, *to));
        drop(network);
        cluster.cut(inbound.clone());
        let seed = self.rng.next_u64();
        let body = client::write_twice(cluster.clone(), clients.clone(), seed, leader);
        cluster.world.spawn(None, body);
        // The followers still receive the entry, but nothing after it.
        let (cutter, cut) = (cluster.clone(), outbound.clone());
        let cut_ns = self.rng.within(20..100) * MS;
        cluster.world.after(cut_ns, move || cutter.cut(cut));
        // Deliver the responses after a lease and an election timeout, but before the append streams close, which
        // happens soon after a node stops responding.
        let (_, shortest_ms, lease_ms) = cluster.plan.timing_ms;
        let soonest_ms = lease_ms + shortest_ms;
        let latest_ms = (4 * shortest_ms).max(soonest_ms + 1);
        let mut at_ns = self.rng.within(soonest_ms..latest_ms) * MS;
        let end_ns = at_ns + 60 * MS;
        let body = client::read_at(cluster.clone(), clients, seed, leader, end_ns);
        cluster.world.spawn(None, body);
        for from in others {
            let key = ConnectionKey { from, to: leader, bulk: false };
            for _ in 0..self.rng.within(1..8) {
                let cluster = cluster.clone();
                cluster.world.clone().after(at_ns, move || {
                    let through = cluster.network.borrow_mut().let_through(key);
                    if let Some((from, frame)) = through {
                        gateway::deliver(&cluster, key, from, frame);
                    }
                });
                at_ns += self.rng.below(MS / 2);
            }
            at_ns += self.rng.below(10 * MS);
        }
        let healer = cluster.clone();
        cluster.world.after(end_ns + 500 * MS, move || {
            let directions = outbound.into_iter().chain(inbound);
            let held = healer.network.borrow_mut().heal(directions);
            healer.send_held(held);
        });
        cuts
    }

    fn cut_for(&mut self, directions: Vec<(usize, usize)>, mean_ms: u64) {
        self.cluster.cut(directions.clone());
        self.later(mean_ms, move |cluster| {
            let held = cluster.network.borrow_mut().heal(directions);
            cluster.send_held(held);
        });
    }

    fn flap(&mut self, node: usize, count: &FaultCount) {
        count.part(true);
        let nodes = self.cluster.nodes.len();
        for turn in 0..6 {
            let directions: Vec<(usize, usize)> =
                (0..nodes).filter(|other| *other != node).flat_map(|other| [(node, other), (other, node)]).collect();
            let (cut, healed) = (directions.clone(), directions);
            let at = turn * 700 * MS;
            let cluster = self.cluster.clone();
            self.cluster.world.after(at, move || cluster.cut(cut));
            let cluster = self.cluster.clone();
            let until = at + self.rng.within(50..600) * MS;
            self.cluster.world.after(until, move || {
                let held = cluster.network.borrow_mut().heal(healed);
                cluster.send_held(held);
            });
        }
    }

    /// Returns whether the cluster would survive the loss of this node's disk.
    fn may_lose(&self, node: usize) -> bool {
        let is_damaged = |node: &crate::node::Node| node.lost.get() || node.broken.get() || node.has_bit_rot.get();
        let lost = self.cluster.nodes.iter().filter(|node| is_damaged(node)).count();
        let tolerated = (self.cluster.nodes.len() - 1) / 2;
        let is_needed = self.cluster.plan.honest == Some(node);
        !is_needed && (is_damaged(&self.cluster.nodes[node]) || lost < tolerated)
    }
}

/// Returns the node that most views list as the leader of the first data group. In BFT mode, returns an honest node
/// that is ready.
pub fn leader(cluster: &Cluster) -> Option<usize> {
    if cluster.plan.bft.is_some() {
        let is_ready =
            |number: &usize| cluster.nodes[*number].gateway.borrow().view.as_ref().is_some_and(|view| view.ready);
        return (0..cluster.plan.nodes).filter(|number| cluster.plan.misbehaviour(*number).is_none()).find(is_ready);
    }
    let mut named = vec![0; cluster.nodes.len()];
    for node in &cluster.nodes {
        let gateway = node.gateway.borrow();
        let groups = gateway.view.iter().flat_map(|view| &view.groups);
        for group in groups.filter(|group| group.id == FIRST_DATA_GROUP) {
            let leader = group.leader.and_then(|leader| cluster.node_of(leader));
            if let Some(votes) = leader.and_then(|leader| named.get_mut(leader)) {
                *votes += 1;
            }
        }
    }
    let most = named.iter().copied().max().filter(|most| *most > 0)?;
    named.iter().position(|votes| *votes == most)
}

/// Kills most nodes almost simultaneously, before much of an election or a split is durable.
pub fn kill_most(cluster: &Rc<Cluster>, rng: &mut Random) {
    cluster.world.note(|| "most nodes are killed".into());
    let count = FaultCount::new(cluster);
    for number in 0..cluster.nodes.len() {
        if rng.chance(800) {
            let die = rng.below(10 * MS);
            let back = die + rng.around(300 * MS) + MS;
            let (killer, healer, count) = (cluster.clone(), cluster.clone(), count.clone());
            cluster.world.after(die, move || count.part(killer.kill_node(number, false)));
            cluster.world.after(back, move || healer.power_on(number));
        }
    }
}

/// Heals all faults, and starts all nodes that are not permanently lost.
pub fn heal(cluster: &Rc<Cluster>) {
    cluster.kill_after_election.set(false);
    cluster.kill_storage_at_start.set(None);
    cluster.world.note(|| "all faults are healed".into());
    let held = cluster.network.borrow_mut().heal_all();
    cluster.send_held(held);
    for node in &cluster.nodes {
        for role in Role::DAEMONS {
            if let Some(process) = node.daemon(role) {
                cluster.world.resume(process);
            }
        }
        node.stalled_until.set(0);
        node.set_full(false);
        if node.clone_of.get().is_some() {
            // Assume that an operator has noticed the clone and stops it.
            cluster.kill_node(node.number, false);
            continue;
        }
        if node.broken.get() && !node.lost.get() {
            // storaged exits on its next write, and the node is then lost.
            continue;
        }
        cluster.power_on(node.number);
    }
    for node in 0..cluster.nodes.len() {
        let cluster = cluster.clone();
        cluster.world.clone().spawn(None, async move { undrain(&cluster, node).await });
    }
}

/// Takes a node out of the drained state, retrying until it responds.
async fn undrain(cluster: &Cluster, node: usize) {
    loop {
        let reply = gateway::call(cluster, node, |call| ToConsensus::Admin {
            call,
            request: AdminRequest::Drain { drains: false },
        });
        if let Some(reply) = reply
            && reply.await.is_ok()
        {
            return;
        }
        Timer::after(Duration::from_millis(100)).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::executor::Executor;
    use crate::plan::Plan;
    use mareedb_ipc::world;

    /// Injects faults into a cluster whose nodes were never started, and returns how many were counted.
    fn counted(kinds: &[Kind]) -> u64 {
        let plan = Plan::of(1);
        let world = Executor::new(1, plan.nodes);
        let _entered = world::enter(world.clone());
        let dir = tempfile::tempdir().expect("failed to create a temporary directory");
        let mut nemesis = Nemesis {
            cluster: Cluster::new(1, plan, world, dir.path()),
            clients: Rc::default(),
            rng: Random::of(1, 5),
        };
        for kind in kinds {
            nemesis.inject(*kind);
        }
        nemesis.cluster.faults.get()
    }

    #[test]
    fn only_effective_faults_are_counted_and_only_once() {
        let without_effect = [
            Kind::Daemon,
            Kind::Daemons,
            Kind::Node,
            Kind::Nodes,
            Kind::Rings,
            Kind::Pause,
            Kind::Reset,
            Kind::AfterElection,
            Kind::StorageAtStart,
            Kind::LeaderUnreachable,
            Kind::Transfer,
            Kind::BitRot,
        ];
        assert_eq!(counted(&without_effect), 0);
        assert_eq!(counted(&[Kind::Clock]), 1);
        assert_eq!(counted(&[Kind::Flapping]), 1);
        assert_eq!(counted(&[Kind::LeaderCutOff]), 1);
        assert_eq!(counted(&[Kind::LateResponses]), 1);
        // Each disk fails once, and only on a minority of the nodes.
        assert!(counted(&[Kind::DiskFailure; 50]) <= 2);
    }
}
