//! Simulates nodes and their network. Messages are lost, delayed, duplicated and reordered. Nodes crash at any time and
//! restart from their durable records.

use super::*;
use mareedb_ipc::wire::view::Forming;
use std::collections::VecDeque;

pub(super) const STEP_MS: u64 = 20;
/// The lifetime of an announcement. A node stays discovered for this long after it disappears.
const FOUND_MS: u64 = 120_000;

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
    pub(super) listens: String,
    pub(super) records: BTreeMap<String, NodeRecord>,
    /// Pending writes, in order. A crash discards them.
    pub(super) writing: VecDeque<NodeRecord>,
    pub(super) bootstrap: Option<Bootstrap>,
    /// The node's network segment. No messages pass between segments.
    pub(super) part: usize,
    /// The discovered nodes, with the time at which each announcement expires.
    pub(super) found: BTreeMap<usize, u64>,
}

pub(super) struct World {
    pub(super) nodes: Vec<Node>,
    /// Messages in transit, as (delivery time, receiver, sender, message).
    pub(super) in_flight: Vec<(u64, String, Facts, Message)>,
    pub(super) now: u64,
    pub(super) random: Random,
    pub(super) drawn: u128,
    pub(super) loss: u64,
    /// Percentage of messages that are delivered again later.
    pub(super) repeats: u64,
    /// A planted fault: responses that depend on this record are sent before it is durable.
    pub(super) early_answers: Option<&'static str>,
    /// Every accepted proposal, with all nodes that have ever accepted it.
    pub(super) accepted: BTreeMap<RandomId, (InitialCluster, BTreeSet<RandomId>)>,
    pub(super) formed: BTreeMap<RandomId, InitialCluster>,
    pub(super) faults: Vec<String>,
}

pub(super) fn addr(number: usize) -> String {
    format!("10.0.0.{number}:7001")
}

impl World {
    pub(super) fn new(seed: u64, peers: &[Vec<String>], at_least: u32) -> World {
        let nodes = peers
            .iter()
            .enumerate()
            .map(|(at, peers)| {
                let mut config = Config::default();
                config.cluster.enabled = true;
                config.cluster.replication_factor = at_least;
                config.cluster.peers.clone_from(peers);
                Node {
                    config,
                    name: format!("node{}", at + 1),
                    addr: addr(at + 1),
                    listens: addr(at + 1),
                    records: BTreeMap::new(),
                    writing: VecDeque::new(),
                    bootstrap: None,
                    part: 0,
                    found: BTreeMap::new(),
                }
            })
            .collect();
        World {
            nodes,
            in_flight: Vec::new(),
            now: 0,
            random: Random(seed * 2 + 1),
            drawn: u128::from(seed) << 64,
            loss: 0,
            repeats: 0,
            early_answers: None,
            accepted: BTreeMap::new(),
            formed: BTreeMap::new(),
            faults: Vec::new(),
        }
    }

    pub(super) fn start(&mut self, at: usize) {
        self.drawn += 1 << 32;
        let mut next = self.drawn;
        let node = &mut self.nodes[at];
        let records: Vec<NodeRecord> = node.records.values().cloned().collect();
        let draw = Box::new(move || {
            next += 1;
            RandomId(next)
        });
        let bootstrap = Bootstrap::new(&node.config, &node.name, &node.addr, "rest", &records, draw);
        node.bootstrap = Some(bootstrap.unwrap());
    }

    /// Makes a node propose a cluster of itself and a random subset of the higher-numbered nodes, if it may still
    /// accept a cluster.
    pub(super) fn propose(&mut self, at: usize) {
        let mut members = Vec::new();
        for other in at..self.nodes.len() {
            let bootstrap = self.nodes[other].bootstrap.as_ref();
            let facts = bootstrap.map(|bootstrap| bootstrap.facts().clone());
            if other == at || self.random.below(2) == 0 {
                members.extend(facts.filter(|_| self.incarnation(other).is_some()));
            }
        }
        let cluster = RandomId(self.drawn + (1 << 31) + u128::from(self.now));
        let Some(bootstrap) = &mut self.nodes[at].bootstrap else {
            return;
        };
        if members.len() > 1 && members[0] == *bootstrap.facts() && bootstrap.may_accept() {
            let members = members.into_iter().zip(1..);
            let members = members.map(|(facts, id)| Member { id: NodeId(id), facts });
            let members = members.collect();
            let accept = bootstrap.accept(InitialCluster { cluster, members }, None);
            self.act(at, vec![accept]);
        }
    }

    pub(super) fn crash(&mut self, at: usize) {
        let node = &mut self.nodes[at];
        node.bootstrap = None;
        node.writing.clear();
        node.found.clear();
    }

    /// Creates nodes that use discovery and have no configured peers.
    pub(super) fn discovering(seed: u64, nodes: usize) -> World {
        let mut world = World::new(seed, &vec![Vec::new(); nodes], 3);
        for node in &mut world.nodes {
            node.config.cluster.auto_discover = true;
        }
        world
    }

    /// Delivers the announcements of all reachable nodes to a node.
    fn discover(&mut self, at: usize) {
        let (part, now) = (self.nodes[at].part, self.now);
        let others = self.nodes.iter().enumerate();
        let heard = others.filter(|(other, node)| *other != at && node.part == part && node.bootstrap.is_some());
        let heard: Vec<usize> = heard.map(|(other, _)| other).collect();
        let heard = heard.into_iter().map(|other| (other, now + FOUND_MS));
        self.nodes[at].found.extend(heard);
        self.nodes[at].found.retain(|_, until| *until > now);
        let found = self.nodes[at].found.keys();
        let addrs: Vec<String> = found.map(|other| self.nodes[*other].addr.clone()).collect();
        if let Some(bootstrap) = &mut self.nodes[at].bootstrap {
            bootstrap.set_found(&addrs, &[]);
        }
    }

    /// Changes a node's address, updates it in every configuration, and stops all nodes.
    pub(super) fn change_addr(&mut self, at: usize, to: String) {
        let from = std::mem::replace(&mut self.nodes[at].listens, to.clone());
        self.nodes[at].addr.clone_from(&to);
        // Messages from the old address are lost with their connections.
        self.in_flight.retain(|(_, _, sender, _)| sender.addr != from);
        for at in 0..self.nodes.len() {
            self.crash(at);
            let peers = self.nodes[at].config.cluster.peers.iter_mut();
            peers.filter(|peer| **peer == from).for_each(|peer| peer.clone_from(&to));
        }
    }

    pub(super) fn act(&mut self, at: usize, actions: Vec<Action>) {
        for action in actions {
            match action {
                Action::Save(record) => {
                    self.nodes[at].writing.push_back(record.clone());
                    if self.early_answers == Some(record.name.as_str()) {
                        // Planted fault: respond before the record is durable.
                        let answers = self.nodes[at].bootstrap.as_mut().unwrap().saved(&record.name);
                        self.act(at, answers);
                        if self.random.below(2) == 0 {
                            self.crash(at);
                            return;
                        }
                    }
                }
                Action::Send(to, message) => {
                    let bootstrap = self.nodes[at].bootstrap.as_ref().unwrap();
                    // A node has connections only to its targets.
                    if self.random.below(100) >= self.loss && bootstrap.targets().contains(&to) {
                        let due = self.now + self.random.below(4 * STEP_MS);
                        self.in_flight.push((due, to, bootstrap.facts().clone(), message));
                    }
                }
            }
        }
    }

    pub(super) fn finish_write(&mut self, at: usize) {
        let Some(record) = self.nodes[at].writing.pop_front() else {
            return;
        };
        if record.name == ACCEPTED {
            let proposal: InitialCluster = decode(&record.value).unwrap();
            let who = self.incarnation(at);
            let votes = self.accepted.entry(proposal.cluster);
            let (_, votes) = votes.or_insert((proposal, BTreeSet::new()));
            votes.extend(who);
        }
        self.nodes[at].records.insert(record.name.clone(), record.clone());
        if let Some(bootstrap) = &mut self.nodes[at].bootstrap {
            let actions = bootstrap.saved(&record.name);
            self.act(at, actions);
        }
    }

    pub(super) fn incarnation(&self, at: usize) -> Option<RandomId> {
        let identity = self.nodes[at].records.get(IDENTITY)?;
        let identity: Identity = decode(&identity.value).unwrap();
        Some(identity.incarnation)
    }

    /// Checks FORM-1: among clusters that share a member, at most one has ever been accepted by all of its members, and
    /// only such a cluster forms.
    pub(super) fn check(&mut self) {
        let is_complete = |(proposal, votes): &&(InitialCluster, BTreeSet<RandomId>)| {
            let mut members = proposal.members.iter();
            members.all(|member| votes.contains(&member.facts.incarnation))
        };
        let complete: Vec<&InitialCluster> = self.accepted.values().filter(is_complete).map(|one| &one.0).collect();
        for (at, one) in complete.iter().enumerate() {
            for other in &complete[at + 1..] {
                let shared = |member: &&Member| other.member(member.facts.incarnation).is_some();
                if let Some(member) = one.members.iter().find(shared) {
                    let name = &member.facts.name;
                    let (one, other) = (one.cluster, other.cluster);
                    let fault = format!("{name} is a member of {one} and of {other}");
                    self.faults.push(fault);
                }
            }
        }
        for node in &self.nodes {
            if let Some(formed) = node.bootstrap.as_ref().and_then(Bootstrap::formed) {
                if !complete.contains(&formed) {
                    let fault = format!("{} formed although not all members accepted it", formed.cluster);
                    self.faults.push(fault);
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
                self.act(at, actions);
            }
        }
        let now = self.now;
        let due = self.in_flight.extract_if(.., |(at, ..)| *at <= now);
        let due: Vec<_> = due.collect();
        for (_, to, from, message) in due {
            if self.random.below(100) < self.repeats {
                let again = now + self.random.below(3 * SILENCE_MS);
                let copy = (again, to.clone(), from.clone(), message.clone());
                self.in_flight.push(copy);
            }
            let Some(at) = self.nodes.iter().position(|node| node.listens == to) else {
                continue;
            };
            let part = self.nodes[at].part;
            let mut senders = self.nodes.iter().filter(|node| node.addr == from.addr);
            if senders.any(|node| node.part != part) {
                continue;
            }
            if let Some(there) = &self.nodes[at].bootstrap {
                let cluster = there.formed().map(|formed| formed.cluster);
                let found = there.facts().incarnation;
                let mut others = self.nodes.iter_mut();
                let sender = others.find(|node| node.addr == from.addr);
                if let Some(bootstrap) = sender.and_then(|node| node.bootstrap.as_mut()) {
                    bootstrap.connected(&to, found, cluster);
                }
            }
            if let Some(bootstrap) = &mut self.nodes[at].bootstrap {
                let actions = bootstrap.message(&from.addr, from.incarnation, message, now);
                self.act(at, actions);
            }
        }
        self.check();
    }

    /// Returns whether bootstrap has finished: a cluster exists, and every node either has formed its cluster or
    /// belongs to none.
    pub(super) fn is_settled(&self) -> bool {
        let formed = |at: usize| self.nodes[at].bootstrap.as_ref().and_then(Bootstrap::formed);
        let taken: BTreeSet<RandomId> = (0..self.nodes.len())
            .filter_map(formed)
            .flat_map(|formed| &formed.members)
            .map(|member| member.facts.incarnation)
            .collect();
        !taken.is_empty()
            && (0..self.nodes.len()).all(|at| {
                let member = self.incarnation(at).is_some_and(|who| taken.contains(&who));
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
        self.loss = 0;
        self.repeats = 0;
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

pub(super) fn all_know_all(count: usize) -> Vec<Vec<String>> {
    (1..=count).map(|me| (1..=count).filter(|other| *other != me).map(addr).collect()).collect()
}
