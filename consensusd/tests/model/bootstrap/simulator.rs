//! Simulates nodes and their network. Messages are lost, delayed, duplicated and reordered. Nodes crash at any time and
//! restart from their durable records.

use super::*;
use mareedb_ipc::wire::view::Forming;
use std::collections::VecDeque;

pub(super) const STEP_MS: u64 = 20;
/// The lifetime of an announcement. A node stays discovered for this long after it disappears.
const ANNOUNCEMENT_TTL_MS: u64 = 120_000;

pub(super) struct Random(u64);
impl Random {
    /// Returns the next pseudo-random number below `bound` (xorshift64*).
    pub(super) fn below(&mut self, bound: u64) -> u64 {
        self.0 ^= self.0 >> 12;
        self.0 ^= self.0 << 25;
        self.0 ^= self.0 >> 27;
        self.0.wrapping_mul(0x2545_F491_4F6C_DD1D) % bound.max(1)
    }
}

pub(super) struct Node {
    pub(super) config: Config,
    pub(super) name: String,
    /// The advertised address.
    pub(super) addr: String,
    /// The address at which the node is actually reachable.
    pub(super) listen_addr: String,
    pub(super) records: BTreeMap<String, NodeRecord>,
    /// Pending writes, in order. A crash discards them.
    pub(super) pending_writes: VecDeque<NodeRecord>,
    pub(super) bootstrap: Option<Bootstrap>,
    /// The node's network segment. No messages pass between segments.
    pub(super) segment: usize,
    /// The discovered nodes, with the time at which each announcement expires.
    pub(super) discovered: BTreeMap<usize, u64>,
}

pub(super) struct Simulation {
    pub(super) nodes: Vec<Node>,
    /// Messages in transit, as (delivery time, receiver, sender, message).
    pub(super) in_flight: Vec<(u64, String, NodeInfo, Message)>,
    pub(super) now: u64,
    pub(super) random: Random,
    pub(super) id_base: u128,
    pub(super) loss_percent: u64,
    /// Percentage of messages that are delivered again later.
    pub(super) duplicate_percent: u64,
    /// A planted fault: responses that depend on this record are sent before it is durable.
    pub(super) early_responses: Option<&'static str>,
    /// Every accepted proposal, with all nodes that have ever accepted it.
    pub(super) accepted: BTreeMap<RandomId, (InitialCluster, BTreeSet<RandomId>)>,
    pub(super) formed: BTreeMap<RandomId, InitialCluster>,
    pub(super) violations: Vec<String>,
}

pub(super) fn addr(number: usize) -> String {
    format!("10.0.0.{number}:7001")
}

impl Simulation {
    pub(super) fn new(seed: u64, peers: &[Vec<String>], min_nodes: u32) -> Simulation {
        let nodes = peers
            .iter()
            .enumerate()
            .map(|(at, peers)| {
                let mut config = Config::default();
                config.cluster.enabled = true;
                config.cluster.replication_factor = min_nodes;
                config.cluster.peers.clone_from(peers);
                Node {
                    config,
                    name: format!("node{}", at + 1),
                    addr: addr(at + 1),
                    listen_addr: addr(at + 1),
                    records: BTreeMap::new(),
                    pending_writes: VecDeque::new(),
                    bootstrap: None,
                    segment: 0,
                    discovered: BTreeMap::new(),
                }
            })
            .collect();
        Simulation {
            nodes,
            in_flight: Vec::new(),
            now: 0,
            random: Random(seed * 2 + 1),
            id_base: u128::from(seed) << 64,
            loss_percent: 0,
            duplicate_percent: 0,
            early_responses: None,
            accepted: BTreeMap::new(),
            formed: BTreeMap::new(),
            violations: Vec::new(),
        }
    }

    pub(super) fn start(&mut self, at: usize) {
        self.id_base += 1 << 32;
        let mut next = self.id_base;
        let node = &mut self.nodes[at];
        let records: Vec<NodeRecord> = node.records.values().cloned().collect();
        let generate_id = Box::new(move || {
            next += 1;
            RandomId(next)
        });
        let bootstrap = Bootstrap::new(&node.config, &node.name, &node.addr, "rest", &records, generate_id);
        node.bootstrap = Some(bootstrap.unwrap());
    }

    /// Makes a node propose a cluster of itself and a random subset of the higher-numbered nodes, if it may still
    /// accept a cluster.
    pub(super) fn propose(&mut self, at: usize) {
        let mut members = Vec::new();
        for other in at..self.nodes.len() {
            let bootstrap = self.nodes[other].bootstrap.as_ref();
            let info = bootstrap.map(|bootstrap| bootstrap.info().clone());
            if other == at || self.random.below(2) == 0 {
                members.extend(info.filter(|_| self.incarnation(other).is_some()));
            }
        }
        let cluster = RandomId(self.id_base + (1 << 31) + u128::from(self.now));
        let Some(bootstrap) = &mut self.nodes[at].bootstrap else {
            return;
        };
        if members.len() > 1 && members[0] == *bootstrap.info() && bootstrap.may_accept() {
            let members = members.into_iter().zip(1..);
            let members = members.map(|(info, id)| Member { id: NodeId(id), info });
            let members = members.collect();
            let accept = bootstrap.accept(InitialCluster { cluster, members }, None);
            self.execute(at, vec![accept]);
        }
    }

    pub(super) fn crash(&mut self, at: usize) {
        let node = &mut self.nodes[at];
        node.bootstrap = None;
        node.pending_writes.clear();
        node.discovered.clear();
    }

    /// Creates nodes that use discovery and have no configured peers.
    pub(super) fn discovering(seed: u64, nodes: usize) -> Simulation {
        let mut sim = Simulation::new(seed, &vec![Vec::new(); nodes], 3);
        for node in &mut sim.nodes {
            node.config.cluster.auto_discover = true;
        }
        sim
    }

    /// Delivers the announcements of all reachable nodes to a node.
    fn discover(&mut self, at: usize) {
        let (segment, now) = (self.nodes[at].segment, self.now);
        let others = self.nodes.iter().enumerate();
        let reachable =
            others.filter(|(other, node)| *other != at && node.segment == segment && node.bootstrap.is_some());
        let reachable: Vec<usize> = reachable.map(|(other, _)| other).collect();
        let reachable = reachable.into_iter().map(|other| (other, now + ANNOUNCEMENT_TTL_MS));
        self.nodes[at].discovered.extend(reachable);
        self.nodes[at].discovered.retain(|_, until| *until > now);
        let found = self.nodes[at].discovered.keys();
        let addrs: Vec<String> = found.map(|other| self.nodes[*other].addr.clone()).collect();
        if let Some(bootstrap) = &mut self.nodes[at].bootstrap {
            bootstrap.set_discovered(&addrs, &[]);
        }
    }

    /// Changes a node's address, updates it in every configuration, and stops all nodes.
    pub(super) fn change_addr(&mut self, at: usize, to: String) {
        let from = std::mem::replace(&mut self.nodes[at].listen_addr, to.clone());
        self.nodes[at].addr.clone_from(&to);
        // Messages from the old address are lost with their connections.
        self.in_flight.retain(|(_, _, sender, _)| sender.addr != from);
        for at in 0..self.nodes.len() {
            self.crash(at);
            let peers = self.nodes[at].config.cluster.peers.iter_mut();
            peers.filter(|peer| **peer == from).for_each(|peer| peer.clone_from(&to));
        }
    }

    pub(super) fn execute(&mut self, at: usize, actions: Vec<Action>) {
        for action in actions {
            match action {
                Action::Save(record) => {
                    self.nodes[at].pending_writes.push_back(record.clone());
                    if self.early_responses == Some(record.name.as_str()) {
                        // Planted fault: respond before the record is durable.
                        let responses = self.nodes[at].bootstrap.as_mut().unwrap().saved(&record.name);
                        self.execute(at, responses);
                        if self.random.below(2) == 0 {
                            self.crash(at);
                            return;
                        }
                    }
                }
                Action::Send(to, message) => {
                    let bootstrap = self.nodes[at].bootstrap.as_ref().unwrap();
                    // A node has connections only to its targets.
                    if self.random.below(100) >= self.loss_percent && bootstrap.targets().contains(&to) {
                        let due = self.now + self.random.below(4 * STEP_MS);
                        self.in_flight.push((due, to, bootstrap.info().clone(), message));
                    }
                }
            }
        }
    }

    pub(super) fn finish_write(&mut self, at: usize) {
        let Some(record) = self.nodes[at].pending_writes.pop_front() else {
            return;
        };
        if record.name == ACCEPTED {
            let proposal: InitialCluster = decode(&record.value).unwrap();
            let incarnation = self.incarnation(at);
            let votes = self.accepted.entry(proposal.cluster);
            let (_, votes) = votes.or_insert((proposal, BTreeSet::new()));
            votes.extend(incarnation);
        }
        self.nodes[at].records.insert(record.name.clone(), record.clone());
        if let Some(bootstrap) = &mut self.nodes[at].bootstrap {
            let actions = bootstrap.saved(&record.name);
            self.execute(at, actions);
        }
    }

    pub(super) fn incarnation(&self, at: usize) -> Option<RandomId> {
        let identity = self.nodes[at].records.get(IDENTITY)?;
        let (identity, _) = decode_identity(&identity.value).unwrap();
        Some(identity.incarnation)
    }

    /// Checks FORM-1: among clusters that share a member, at most one has ever been accepted by all of its members, and
    /// only such a cluster forms.
    pub(super) fn check(&mut self) {
        let is_complete = |(proposal, votes): &&(InitialCluster, BTreeSet<RandomId>)| {
            let mut members = proposal.members.iter();
            members.all(|member| votes.contains(&member.info.incarnation))
        };
        let complete: Vec<&InitialCluster> = self.accepted.values().filter(is_complete).map(|one| &one.0).collect();
        for (at, one) in complete.iter().enumerate() {
            for other in &complete[at + 1..] {
                let shared = |member: &&Member| other.member(member.info.incarnation).is_some();
                if let Some(member) = one.members.iter().find(shared) {
                    let name = &member.info.name;
                    let (one, other) = (one.cluster, other.cluster);
                    let violation = format!("{name} is a member of {one} and of {other}");
                    self.violations.push(violation);
                }
            }
        }
        for node in &self.nodes {
            if let Some(formed) = node.bootstrap.as_ref().and_then(Bootstrap::formed) {
                if !complete.contains(&formed) {
                    let violation = format!("{} formed although not all members accepted it", formed.cluster);
                    self.violations.push(violation);
                }
                self.formed.insert(formed.cluster, formed.clone());
            }
        }
    }

    pub(super) fn step(&mut self) {
        self.now += STEP_MS;
        for at in 0..self.nodes.len() {
            if self.random.below(3) > 0 {
                self.finish_write(at);
            }
            if self.nodes[at].config.cluster.auto_discover && self.random.below(20) == 0 {
                self.discover(at);
            }
            if let Some(bootstrap) = &mut self.nodes[at].bootstrap {
                let actions = bootstrap.tick(self.now);
                self.execute(at, actions);
            }
        }
        let now = self.now;
        let due = self.in_flight.extract_if(.., |(at, ..)| *at <= now);
        let due: Vec<_> = due.collect();
        for (_, to, from, message) in due {
            if self.random.below(100) < self.duplicate_percent {
                let again = now + self.random.below(3 * SILENCE_MS);
                let copy = (again, to.clone(), from.clone(), message.clone());
                self.in_flight.push(copy);
            }
            let Some(at) = self.nodes.iter().position(|node| node.listen_addr == to) else {
                continue;
            };
            let segment = self.nodes[at].segment;
            let mut senders = self.nodes.iter().filter(|node| node.addr == from.addr);
            if senders.any(|node| node.segment != segment) {
                continue;
            }
            if let Some(receiver) = &self.nodes[at].bootstrap {
                let cluster = receiver.formed().map(|formed| formed.cluster);
                let found = receiver.info().incarnation;
                let mut others = self.nodes.iter_mut();
                let sender = others.find(|node| node.addr == from.addr);
                if let Some(bootstrap) = sender.and_then(|node| node.bootstrap.as_mut()) {
                    bootstrap.connected(&to, found, cluster);
                }
            }
            if let Some(bootstrap) = &mut self.nodes[at].bootstrap {
                let actions = bootstrap.message(&from.addr, from.incarnation, message, now);
                self.execute(at, actions);
            }
        }
        self.check();
    }

    /// Returns whether bootstrap has finished: a cluster exists, and every node either has formed its cluster or
    /// belongs to none.
    pub(super) fn is_settled(&self) -> bool {
        let formed = |at: usize| self.nodes[at].bootstrap.as_ref().and_then(Bootstrap::formed);
        let members: BTreeSet<RandomId> = (0..self.nodes.len())
            .filter_map(formed)
            .flat_map(|formed| &formed.members)
            .map(|member| member.info.incarnation)
            .collect();
        !members.is_empty()
            && (0..self.nodes.len()).all(|at| {
                let member = self.incarnation(at).is_some_and(|incarnation| members.contains(&incarnation));
                formed(at).is_some() || !member
            })
    }

    pub(super) fn states(&self) -> Vec<Option<Forming>> {
        let forming = |node: &Node| node.bootstrap.as_ref()?.forming();
        self.nodes.iter().map(forming).collect()
    }

    /// Calls [`Self::settle_within`] with a limit of 400 steps.
    pub(super) fn settle(&mut self) -> bool {
        self.settle_within(400 * STEP_MS)
    }

    /// Runs all nodes without message loss or duplication. Returns whether bootstrap finishes within `ms`.
    pub(super) fn settle_within(&mut self, ms: u64) -> bool {
        self.loss_percent = 0;
        self.duplicate_percent = 0;
        for _ in 0..ms / STEP_MS {
            for at in 0..self.nodes.len() {
                if self.nodes[at].bootstrap.is_none() {
                    self.start(at);
                }
            }
            self.step();
            if self.is_settled() {
                return true;
            }
        }
        false
    }
}

pub(super) fn full_mesh(count: usize) -> Vec<Vec<String>> {
    (1..=count).map(|me| (1..=count).filter(|other| *other != me).map(addr).collect()).collect()
}
