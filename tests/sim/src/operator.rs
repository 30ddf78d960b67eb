//! A simulated operator that upgrades, adds, removes, replaces, moves, drains and clones nodes while the nemesis
//! injects faults. MEM-8: any change may be made by a leader that is being replaced.
//!
//! Some nodes start as spares. A node that is removed or loses its disk returns with an empty disk. At most one lost
//! disk awaits replacement at a time, which every cluster must tolerate.

use crate::cluster::Cluster;
use crate::gateway;
use crate::migration;
use crate::nemesis;
use crate::partitions;
use mareedb_history::Random;
use mareedb_ipc::Role;
use mareedb_ipc::wire::gateway::{AdminRequest, FromConsensus, ToConsensus};
use mareedb_ipc::wire::stable::members::{MembersAction, MembersErrorKind, MembersReply, MembersRequest};
use mareedb_ipc::world::Timer;
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

/// Mean time between actions.
const INTERVAL_MS: u64 = 4_000;
/// Mean time between restarts after a node has moved.
const RESTART_MS: u64 = 300;
/// Mean time for which a member is isolated while its clone runs.
const CUT_MS: u64 = 4_000;
/// How long a request is retried.
const TIMEOUT_MS: u64 = 8_000;
/// The minimum number of members, which lets the cluster tolerate the loss of a node.
const MEMBERS_MIN: usize = 3;

/// Changes the membership until the fault phase ends.
pub async fn run(cluster: Rc<Cluster>, seed: u64) {
    if cluster.plan.spares == 0 {
        return;
    }
    let end = cluster.world.now_ns() + cluster.plan.faulty_s * 1_000_000_000;
    let mut operator = Operator::new(cluster, Random::of(seed, 13));
    migration::upgrade(&operator.cluster, Random::of(seed, 77)).await;
    loop {
        operator.pause(INTERVAL_MS).await;
        if operator.cluster.world.now_ns() > end {
            return;
        }
        let is_last = operator.cluster.world.now_ns() + 2 * INTERVAL_MS * 1_000_000 > end;
        if is_last && operator.cluster.plan.ends_with_unknown_leader {
            return operator.add_unknown_leader().await;
        }
        operator.random_action().await;
    }
}

/// A simulated operator that requests cluster changes.
pub struct Operator {
    cluster: Rc<Cluster>,
    rng: Random,
    /// Nodes that may still become members, because their addition was not confirmed. If such a node were wiped, it
    /// would never finish joining.
    maybe_added: BTreeSet<usize>,
}

impl Operator {
    /// Creates an operator with no pending requests.
    pub fn new(cluster: Rc<Cluster>, rng: Random) -> Operator {
        Operator { cluster, rng, maybe_added: BTreeSet::new() }
    }

    /// Sleeps for a random time of around `mean_ms`.
    pub async fn pause(&mut self, mean_ms: u64) {
        let ms = self.rng.around(mean_ms) + 1;
        Timer::after(Duration::from_millis(ms)).await;
    }

    /// Moves a member to another address, then restarts consensusd on each other node to load the updated
    /// configuration.
    async fn change_address(&mut self, member: usize) {
        self.note(format!("node{} moves to another address", member + 1));
        self.cluster.change_address(member);
        self.cluster.count_fault();
        for other in (0..self.cluster.nodes.len()).filter(|other| *other != member) {
            self.pause(RESTART_MS).await;
            self.cluster.kill_and_restart(other, Role::Consensus);
        }
    }

    async fn random_action(&mut self) {
        self.cluster.update_wiped();
        let members = self.cluster.members();
        if members.len() < MEMBERS_MIN {
            return;
        }
        let nodes = 0..self.cluster.nodes.len();
        let others: Vec<usize> = nodes.filter(|node| !members.contains(node)).collect();
        let member = *self.rng.pick(&members);
        let name = |node: usize| format!("node{}", node + 1);
        let is_removable = self.cluster.plan.honest != Some(member);
        match self.rng.below(11) {
            0..5 if !others.is_empty() => {
                let node = *self.rng.pick(&others);
                // After a disk wipe, the old member is still listed and must be replaced.
                let wiped = self.cluster.wiped.get().map(|(wiped, _)| wiped);
                let replaces = wiped.filter(|wiped| *wiped == node);
                if self.cluster.is_listed(node) {
                    self.maybe_added.remove(&node);
                } else if replaces.is_none() && !self.maybe_added.contains(&node) {
                    self.cluster.wipe(node);
                }
                self.add(node, replaces.map(name)).await;
            }
            5..7 if is_removable && members.len() > MEMBERS_MIN => {
                let (name, force) = (name(member), false);
                self.note(format!("{name} is removed"));
                self.submit(MembersAction::Remove { name, force }).await;
            }
            7 if is_removable
                && self.cluster.wiped.get().is_none()
                && self.cluster.voters() >= MEMBERS_MIN
                && partitions::tolerate_disk_loss(&self.cluster) =>
            {
                // A joining node cannot be replaced, and its addition expires only long after the run has ended.
                if let Some(id) = self.cluster.member_at(member).filter(|id| !self.cluster.is_joining(*id)) {
                    self.note(format!("the disk of {} is lost", name(member)));
                    self.cluster.wiped.set(Some((member, id)));
                    self.cluster.wipe(member);
                    self.add(member, Some(name(member))).await;
                }
            }
            8 if self.rng.chance(500) => {
                let name = name(member);
                self.submit(MembersAction::Cancel { name }).await;
            }
            // MEM-1: clone the member, including its configuration, and run both. Avoid addresses that the other nodes
            // have configured. There, the clone would be accepted as the relocated member whenever the member is
            // unreachable.
            8 => {
                let is_known = |node: usize| self.cluster.is_known(&self.cluster.nodes[node]);
                let is_unused = |node: &&usize| !is_known(**node) && !self.cluster.is_listed(**node);
                let unused = others.iter().find(is_unused);
                if let Some(node) = unused {
                    self.note(format!("node{} starts as a clone of {}", node + 1, name(member)));
                    self.cluster.start_clone(member, *node);
                    // For a while, the other nodes can reach only the clone.
                    if self.rng.chance(500) {
                        self.isolate(member);
                    }
                    self.cluster.count_fault();
                }
            }
            9 => self.change_address(member).await,
            _ => {
                let drains = self.rng.chance(500);
                let request = if drains && member.is_multiple_of(2) {
                    AdminRequest::Evacuate
                } else {
                    AdminRequest::Drain { drains }
                };
                let _ = gateway::call(&self.cluster, member, |call| ToConsensus::Admin { call, request });
            }
        }
    }

    /// MEM-2: stops a member, adds a node, and makes the new node the leader. The member restarts when the faults end,
    /// and can learn about the new node only from that node.
    async fn add_unknown_leader(&mut self) {
        let cluster = self.cluster.clone();
        let members = cluster.members();
        let is_unused = |node: &usize| {
            let is_wiped = cluster.wiped.get().is_some_and(|(wiped, _)| wiped == *node);
            !cluster.is_listed(*node) && !self.maybe_added.contains(node) && !is_wiped
        };
        let follower = members.iter().find(|member| Some(**member) != nemesis::leader(&cluster));
        let (Some(&absent), Some(added)) = (follower, (cluster.plan.nodes..cluster.nodes.len()).find(is_unused)) else {
            return;
        };
        self.note(format!("node{} stays down while a new leader is added", absent + 1));
        cluster.kill_node(absent, false);
        cluster.count_fault();
        cluster.wipe(added);
        self.add(added, None).await;
        while !cluster.nodes[absent].is_up() && nemesis::leader(&cluster) != Some(added) {
            if let (Some(leader), to @ Some(_)) = (nemesis::leader(&cluster), cluster.member_at(added)) {
                let request = AdminRequest::TransferLeadership { to };
                let _ = gateway::call(&cluster, leader, |call| ToConsensus::Admin { call, request });
            }
            self.pause(RESTART_MS).await;
        }
    }

    fn isolate(&mut self, member: usize) {
        let others = (0..self.cluster.nodes.len()).filter(|other| *other != member);
        let directions: Vec<(usize, usize)> = others.flat_map(|other| [(member, other), (other, member)]).collect();
        self.cluster.cut(directions.clone());
        let ns = self.rng.around(CUT_MS * 1_000_000) + 1;
        let cluster = self.cluster.clone();
        self.cluster.world.after(ns, move || {
            let held = cluster.network.borrow_mut().heal(directions);
            cluster.send_held(held);
        });
    }

    fn note(&self, message: String) {
        self.cluster.world.note(|| message);
    }

    async fn add(&mut self, node: usize, replaces: Option<String>) {
        self.note(format!("node{} is added", node + 1));
        let action = MembersAction::Add {
            addr: self.cluster.nodes[node].addr(),
            replaces: replaces.unwrap_or_default(),
            reads_only: self.rng.chance(100),
        };
        if !self.submit(action).await {
            self.maybe_added.insert(node);
        }
    }

    /// Sends the request to random nodes until one gives a final response. Returns `true` if the change has started.
    pub async fn submit(&mut self, action: MembersAction) -> bool {
        let world = self.cluster.world.clone();
        let end = world.now_ns() + TIMEOUT_MS * 1_000_000;
        while world.now_ns() < end {
            let node = self.rng.index(self.cluster.nodes.len());
            let request = MembersRequest { by: "operator".into(), wait_ms: 2_000, action: action.clone() };
            let reply = gateway::call(&self.cluster, node, |call| ToConsensus::Members { call, request });
            if let Some(reply) = reply {
                let timeout = Timer::after(Duration::from_secs(3));
                if let futures::future::Either::Left((Ok(reply), _)) =
                    futures::future::select(reply, std::pin::pin!(timeout)).await
                    && let FromConsensus::Members { reply, .. } = reply
                    && let Some(started) = self.is_final(&reply)
                {
                    return started;
                }
            }
            Timer::after(Duration::from_millis(100)).await;
        }
        false
    }

    /// Returns whether the change has started, or `None` if the request should be retried.
    fn is_final(&self, reply: &MembersReply) -> Option<bool> {
        match reply {
            Ok(_) => {
                self.cluster.count_fault();
                Some(true)
            }
            Err(error) => {
                self.note(format!("rejected: {}", error.message));
                let retryable = [MembersErrorKind::NotLeader, MembersErrorKind::NotReady];
                (!retryable.contains(&error.kind)).then_some(false)
            }
        }
    }
}
