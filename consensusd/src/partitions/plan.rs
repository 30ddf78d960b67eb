//! The planner, which chooses the nodes and the leader of each partition. It is a pure function of the metadata, the
//! leaders' reports and the observed state of the nodes.
//!
//! The planner first restores missing replicas, then removes surplus ones, then spreads voters over zones, and then
//! balances the load. It converges because every balancing move lowers the sum of the squared loads, and none crowds a
//! zone. It only sets the desired state: [`super::steps`] keeps a voter in its group until its replacement has caught
//! up.

use super::leader_balance::{Choice, even_out};
use super::steps::{awaits_sweep, is_healthy};
use super::{Reports, capacity};
use crate::members::voters::voter_count;
use crate::members::{MemberRecord, Metadata, NodeState, Observation, Observations, PartitionRecord, Role};
use crate::messages::partition_report::PartitionReport;
use mareedb_ipc::wire::{ETCD_GROUP, GroupId, NodeId};
use mareedb_planted::planted;
use std::collections::{BTreeMap, BTreeSet};

/// Maximum number of partitions being copied concurrently across the cluster.
pub const COPIES_MAX: usize = 4;
/// Fixed weight added to each replica's size, so that empty partitions are spread too.
pub const BASE_BYTES: u64 = 1 << 20;
/// How long a node may be unavailable before a copy to it is abandoned.
const ARRIVAL_MS: u64 = 30_000;
/// How long a node must have been fit to lead before leadership is moved to it.
const STABLE_MS: u64 = 3_000;

/// The planner's input.
pub struct Input<'a> {
    /// The current desired state.
    pub metadata: &'a Metadata,
    /// The actual state, as the leaders report it.
    pub reports: &'a Reports<'a>,
    /// The observed state of the nodes.
    pub observed: &'a Observations,
    /// The desired voters when every node hosts every partition.
    pub voters: &'a BTreeSet<NodeId>,
    /// The node that leads the meta group.
    pub coordinator: NodeId,
    /// `cluster.heal_after_ms`
    pub heal_after_ms: u64,
}

/// Returns the updated metadata, or `None` if no change is needed.
pub fn next(input: &Input<'_>) -> Option<Metadata> {
    let mut planner = Planner::new(input);
    match input.metadata.placement.spread {
        None => planner.place_everywhere(),
        Some(factor) => planner.spread(factor as usize),
    }
    planner.choose_leaders();
    (planner.metadata != *input.metadata).then_some(planner.metadata)
}

struct Planner<'a> {
    input: &'a Input<'a>,
    metadata: Metadata,
    /// The partitions whose replicas may change, because they have a leader and are not involved in a split. Those with
    /// the fewest healthy voters come first.
    changeable: Vec<(GroupId, &'a PartitionReport)>,
    /// The total weight assigned to each node.
    loads: BTreeMap<NodeId, u64>,
    /// Partitions that are being copied.
    copying: BTreeSet<GroupId>,
    /// The nodes whose memory suffices for no further partition.
    full: BTreeSet<NodeId>,
}

impl<'a> Planner<'a> {
    fn new(input: &'a Input<'a>) -> Planner<'a> {
        let metadata = input.metadata;
        let splitting: BTreeSet<GroupId> = metadata
            .partitions
            .values()
            .filter(|record| record.is_pending)
            .filter_map(|record| record.parent)
            .collect();
        let mut planner = Planner {
            input,
            metadata: metadata.clone(),
            changeable: Vec::new(),
            loads: BTreeMap::new(),
            copying: BTreeSet::new(),
            full: BTreeSet::new(),
        };
        metadata.nodes.keys().for_each(|node| planner.check_memory(*node));
        for (group, record) in &metadata.partitions {
            let (report, weight) = (planner.report(*group), planner.weight(*group));
            for replica in record.replicas.iter().filter(|it| it.role != Role::Leaving) {
                *planner.loads.entry(replica.node).or_default() += weight;
                let is_copied = |report: &PartitionReport| {
                    let is_waiting = report.replica(replica.id).is_none() && awaits_sweep(report, input.observed);
                    !report.is_voter(replica.id) && !report.is_caught_up(replica.id) && !is_waiting
                };
                if report.is_some_and(is_copied) && planner.is_healthy(replica.node) {
                    planner.copying.insert(*group);
                }
            }
            let is_changeable = |report: &&PartitionReport| {
                !record.is_pending
                    && !report.is_splitting
                    && !splitting.contains(group)
                    && !metadata.recoveries.contains_key(group)
            };
            planner.changeable.extend(report.filter(is_changeable).map(|report| (*group, report)));
        }
        let healthy = |report: &PartitionReport| {
            report.voters.iter().flatten().filter(|id| is_healthy(report, input.observed, **id)).count()
        };
        planner.changeable.sort_by_cached_key(|(_, report)| healthy(report));
        planner
    }

    fn report(&self, group: GroupId) -> Option<&'a PartitionReport> {
        self.input.reports.get(&group).map(|(_, report)| *report)
    }

    fn record(&self, group: GroupId) -> &PartitionRecord {
        &self.metadata.partitions[&group]
    }

    fn weight(&self, group: GroupId) -> u64 {
        BASE_BYTES + self.report(group).map_or(0, |report| report.bytes)
    }

    fn load(&self, node: NodeId) -> u64 {
        self.loads.get(&node).copied().unwrap_or(0)
    }

    fn node(&self, node: NodeId) -> Option<(&'a MemberRecord, &'a Observation)> {
        let record = self.input.metadata.nodes.get(&node).filter(|record| record.state != NodeState::Removed)?;
        Some((record, self.input.observed.get(&node)?))
    }

    /// Whether a node is online with a working disk.
    fn is_healthy(&self, node: NodeId) -> bool {
        self.node(node).is_some_and(|(_, observed)| observed.is_responsive() && observed.can_write)
    }

    /// Whether a node is permanently lost.
    fn is_lost(&self, node: NodeId) -> bool {
        self.node(node).is_none_or(|(record, _)| record.is_lost)
    }

    /// Whether a node may keep its voters, tolerating an outage shorter than `offline_ms`.
    fn may_keep_voters(&self, node: NodeId, offline_ms: u64) -> bool {
        let is_evacuating = |observed: &Observation| {
            observed.is_responsive() && observed.report.as_ref().is_some_and(|report| report.placement.is_evacuating)
        };
        self.node(node).is_some_and(|(record, observed)| {
            record.may_vote() && !is_evacuating(observed) && observed.unavailable_ms < offline_ms
        })
    }

    /// Whether a node can accept a voter of this partition now.
    fn can_accept_voter(&self, node: NodeId, group: GroupId) -> bool {
        let report = self.node(node).and_then(|(_, observed)| observed.report.as_ref());
        let (free, is_drained) = report.map_or((0, false), |report| (report.free_bytes, report.is_draining));
        let has_space = free == 0 || free / 2 >= self.weight(group) || self.record(group).on(node).is_some();
        self.may_keep_voters(node, u64::MAX)
            && self.is_healthy(node)
            && has_space
            && !is_drained
            && self.record(group).role(node) != Some(Role::Voter)
            && (group.is_etcd() || self.record(group).on(node).is_some() || !self.full.contains(&node))
    }

    /// Whether an operator has pinned the partition's leader to this node. Balancing does not move that replica.
    fn is_pinned_leader(&self, group: GroupId, node: NodeId) -> bool {
        self.record(group).is_leader_pinned && self.record(group).leader == Some(node)
    }

    /// Counts the partition's lasting voters in the zone of `node`, other than those on `node` and `without`.
    fn crowding(&self, group: GroupId, node: NodeId, without: NodeId) -> usize {
        planted!(ZonesIgnored => return 0);
        let voters = self.record(group).with_role(Role::Voter).map(|it| it.node);
        self.metadata
            .zone_mates(node, voters.filter(|it| *it != without && self.may_keep_voters(*it, self.input.heal_after_ms)))
    }

    fn may_copy(&self, group: GroupId) -> bool {
        self.copying.len() < COPIES_MAX
            && !self.copying.contains(&group)
            && !self.report(group).is_some_and(|report| awaits_sweep(report, self.input.observed))
    }

    fn set_role(&mut self, group: GroupId, node: NodeId, role: Role) {
        let (weight, before) = (self.weight(group), self.record(group).role(node));
        let counts = |role| u64::from(matches!(role, Some(Role::Voter | Role::Learner)));
        let load = self.loads.entry(node).or_default();
        *load = *load + weight * counts(Some(role)) - weight * counts(before);
        if before.is_none() {
            self.copying.insert(group);
        }
        if let Some(record) = self.metadata.partitions.get_mut(&group) {
            record.set_role(group, node, role, &mut self.metadata.cluster.next_replica);
        }
        if before.is_none() {
            self.check_memory(node);
        }
    }

    /// Records whether a node is full (RAM-3).
    fn check_memory(&mut self, node: NodeId) {
        if capacity::check_node(&self.metadata, self.input.observed, node).is_err() {
            self.full.insert(node);
        }
    }

    /// The nodes of a partition's replicas with this role.
    fn nodes(&self, group: GroupId, role: Role) -> Vec<NodeId> {
        self.record(group).with_role(role).map(|replica| replica.node).collect()
    }

    /// Assigns a learner to a node that has no replica or only a leaving one. A new replica is added only if it can be
    /// copied now.
    fn add_learner(&mut self, group: GroupId, node: NodeId) {
        match self.record(group).role(node) {
            None if !self.may_copy(group) || !self.is_healthy(node) => {}
            None | Some(Role::Leaving) => self.set_role(group, node, Role::Learner),
            Some(_) => {}
        }
    }

    /// Places every partition on every node, with the same voters as the meta group.
    fn place_everywhere(&mut self) {
        let (input, voters) = (self.input, self.input.voters);
        let staying: Vec<NodeId> = input
            .metadata
            .current_nodes()
            .filter(|(_, record)| record.state != NodeState::Leaving)
            .map(|(id, _)| *id)
            .collect();
        for (group, _) in self.changeable.clone() {
            for node in &staying {
                self.add_learner(group, *node);
            }
            // Change the voters only once all of them have a replica. Otherwise the voter set would shrink temporarily.
            let has_all = !voters.is_empty() && voters.iter().all(|node| self.record(group).on(*node).is_some());
            for replica in self.record(group).replicas.clone() {
                let role = match replica.node {
                    node if has_all && voters.contains(&node) => Role::Voter,
                    node if !has_all && replica.role == Role::Voter && !self.is_lost(node) => Role::Voter,
                    node if staying.contains(&node) => Role::Learner,
                    _ => Role::Leaving,
                };
                self.set_role(group, replica.node, role);
            }
        }
    }

    /// Gives each partition `factor` replicas, or one on every member, plus a learner on every read-only node.
    fn spread(&mut self, factor: usize) {
        let metadata = self.input.metadata;
        let members: Vec<NodeId> =
            metadata.current_nodes().filter(|(_, record)| record.may_vote()).map(|(id, _)| *id).collect();
        let readers: Vec<NodeId> = metadata
            .current_nodes()
            .filter(|(_, record)| record.reads_only && record.state != NodeState::Leaving)
            .map(|(id, _)| *id)
            .collect();
        let replicas = factor.min(members.len());
        let count = voter_count(replicas);
        for (group, report) in self.changeable.clone() {
            self.heal(group, report, &members, count);
        }
        // When every node has a replica, choosing which ones to keep does most of the balancing.
        let mut heaviest = self.changeable.clone();
        heaviest.sort_by_key(|(_, report)| std::cmp::Reverse(report.bytes));
        for (group, report) in heaviest {
            self.trim(group, report, count);
            let learners = [self.spares(group, &members, replicas - count), readers.clone()].concat();
            for node in self.nodes(group, Role::Learner).into_iter().filter(|node| !learners.contains(node)) {
                self.set_role(group, node, Role::Leaving);
            }
            for node in &learners {
                self.add_learner(group, *node);
            }
        }
        let unmeasured = self.unmeasured_nodes();
        let measured: Vec<NodeId> = members.iter().copied().filter(|node| !unmeasured.contains(node)).collect();
        // Zones of different sizes never reach the same load, so each is also balanced by itself.
        let mut zones: BTreeMap<&str, Vec<NodeId>> = BTreeMap::new();
        for (node, zone) in metadata.zones.iter().filter(|(node, _)| measured.contains(node)) {
            zones.entry(zone).or_default().push(*node);
        }
        while self.copying.len() < COPIES_MAX
            && let Some((group, from, to)) = self
                .next_zone_move(&members)
                .or_else(|| [&measured].into_iter().chain(zones.values()).find_map(|nodes| self.next_move(nodes)))
        {
            self.set_role(group, to, Role::Voter);
            self.set_role(group, from, Role::Leaving);
        }
    }

    /// Chooses the members for the replicas that exceed [`voter_count`].
    fn spares(&self, group: GroupId, members: &[NodeId], count: usize) -> Vec<NodeId> {
        if count == 0 {
            return Vec::new();
        }
        let record = self.record(group);
        let is_eligible = |node: &NodeId| match record.role(*node) {
            Some(role) => role != Role::Voter,
            None => self.can_accept_voter(*node, group),
        };
        let mut nodes: Vec<NodeId> = members.iter().copied().filter(is_eligible).collect();
        nodes.sort_by_key(|node| {
            let role = record.role(*node);
            (
                !self.may_keep_voters(*node, self.input.heal_after_ms),
                role != Some(Role::Learner),
                role.is_none(),
                self.load(*node),
            )
        });
        nodes.truncate(count);
        nodes
    }

    /// Returns the nodes whose load is currently unknown. A partition without a leader reports no size, and both halves
    /// of a split report the combined size until they are swept.
    fn unmeasured_nodes(&self) -> BTreeSet<NodeId> {
        let has_size = |group: GroupId| self.report(group).is_some_and(|it| !it.is_splitting && !it.is_sweeping);
        let unknown = self.metadata.partitions.iter().filter(|(group, _)| !has_size(**group));
        unknown.flat_map(|(_, record)| &record.replicas).map(|replica| replica.node).collect()
    }

    /// Adds a voter if fewer than `count` are on nodes that may keep them.
    fn heal(&mut self, group: GroupId, report: &PartitionReport, members: &[NodeId], count: usize) {
        for replica in self.record(group).replicas.clone() {
            let never_arrived = !report.is_voter(replica.id)
                && !self.may_keep_voters(replica.node, ARRIVAL_MS.min(self.input.heal_after_ms));
            if replica.role == Role::Voter && (never_arrived || self.is_lost(replica.node)) {
                self.remove_voter(group, replica.node, true);
            }
        }
        loop {
            let record = self.record(group);
            if record
                .with_role(Role::Voter)
                .filter(|it| self.may_keep_voters(it.node, self.input.heal_after_ms))
                .count()
                >= count
            {
                return;
            }
            let has_data = |node: NodeId| record.on(node).is_some_and(|it| report.is_caught_up(it.id));
            let eligible = members
                .iter()
                .copied()
                .filter(|node| self.can_accept_voter(*node, group) && (has_data(*node) || self.may_copy(group)));
            let Some(node) =
                eligible.min_by_key(|node| (self.crowding(group, *node, *node), !has_data(*node), self.load(*node)))
            else {
                break;
            };
            self.set_role(group, node, Role::Voter);
        }
        // No replacement is available, so the current voters keep voting, even on a leaving node.
        for replica in self.record(group).replicas.clone() {
            let needs_voter = self.record(group).with_role(Role::Voter).count() < count;
            if needs_voter
                && replica.role == Role::Leaving
                && report.is_voter(replica.id)
                && !self.is_lost(replica.node)
            {
                self.set_role(group, replica.node, Role::Voter);
            }
        }
    }

    /// Marks surplus voters as leaving: first those whose node may not keep them, then unhealthy ones, then those in
    /// the fullest zone, then those on the most loaded node.
    fn trim(&mut self, group: GroupId, report: &PartitionReport, count: usize) {
        while self.record(group).with_role(Role::Voter).count() > count.max(1) {
            let worst = self.record(group).with_role(Role::Voter).max_by_key(|it| {
                let is_down = report.is_voter(it.id) && !is_healthy(report, self.input.observed, it.id);
                let is_unwanted = !self.may_keep_voters(it.node, self.input.heal_after_ms);
                let crowding = self.crowding(group, it.node, it.node);
                (is_unwanted, is_down, !self.is_pinned_leader(group, it.node), crowding, self.load(it.node))
            });
            let Some(node) = worst.map(|it| it.node) else {
                return;
            };
            self.remove_voter(group, node, !self.may_keep_voters(node, self.input.heal_after_ms));
        }
    }

    /// Marks a voter as leaving. If the planner has to replace it, the partition is no longer where it was pinned.
    fn remove_voter(&mut self, group: GroupId, node: NodeId, is_replaced: bool) {
        self.set_role(group, node, Role::Leaving);
        self.metadata.partitions.entry(group).and_modify(|record| record.are_replicas_pinned &= !is_replaced);
    }

    /// Whether a partition is neither pinned, sweeping, changing nor short of a healthy replica.
    fn is_movable(&self, group: GroupId, report: &PartitionReport) -> bool {
        let record = self.record(group);
        !record.are_replicas_pinned
            && !report.is_sweeping
            && record.is_satisfied(report)
            && record.replicas.iter().all(|it| is_healthy(report, self.input.observed, it.id))
    }

    /// PART-8: returns a move `(partition, from, to)` of a voter to a zone that has fewer of them.
    fn next_zone_move(&self, members: &[NodeId]) -> Option<(GroupId, NodeId, NodeId)> {
        self.changeable.iter().find_map(|&(group, report)| {
            let voters = self.record(group).with_role(Role::Voter).map(|it| it.node);
            let (crowding, _, from) = voters
                .filter(|node| !self.is_pinned_leader(group, *node))
                .map(|node| (self.crowding(group, node, node), self.load(node), node))
                .max()
                .filter(|(crowding, ..)| *crowding > 0 && self.is_movable(group, report))?;
            let targets = members.iter().copied().filter(|node| self.can_accept_voter(*node, group));
            let (after, _, to) = targets.map(|node| (self.crowding(group, node, from), self.load(node), node)).min()?;
            (after < crowding).then_some((group, from, to))
        })
    }

    /// Returns a move `(partition, from, to)` that narrows the gap between an overloaded and an underloaded node.
    fn next_move(&self, members: &[NodeId]) -> Option<(GroupId, NodeId, NodeId)> {
        let mut nodes: Vec<NodeId> = members
            .iter()
            .copied()
            .filter(|node| self.may_keep_voters(*node, u64::MAX) && self.is_healthy(*node))
            .collect();
        nodes.sort_by_key(|node| self.load(*node));
        let mean = nodes.iter().map(|node| self.load(*node)).sum::<u64>().checked_div(nodes.len() as u64)?;
        for to in nodes.iter().copied().filter(|node| self.load(*node) < mean) {
            for from in nodes.iter().rev().copied().filter(|node| self.load(*node) > mean) {
                let gap = self.load(from) - self.load(to);
                if gap <= mean / 10 {
                    break;
                }
                // Leave a margin, so that a partition that grows slightly does not move back.
                let gains = |group: GroupId| self.weight(group) <= gap / 3 * 2;
                let held = self.changeable.iter().filter(|(group, _)| {
                    self.record(*group).role(from) == Some(Role::Voter)
                        && !self.is_pinned_leader(*group, from)
                        && gains(*group)
                        && self.can_accept_voter(to, *group)
                        && self.record(*group).on(to).is_none()
                        && self.crowding(*group, to, from) <= self.crowding(*group, from, from)
                });
                // Prefer a partition of average size. Otherwise a node keeps all the small ones and has to lead them.
                let count =
                    self.metadata.partitions.values().filter(|record| record.role(from) == Some(Role::Voter)).count();
                let desired = (gap / 2).min(self.load(from) / count.max(1) as u64);
                if let Some((group, _)) = held
                    .filter(|(group, report)| self.is_movable(*group, report))
                    .min_by_key(|(group, _)| self.weight(*group).abs_diff(desired))
                {
                    return Some((*group, from, to));
                }
            }
        }
        None
    }

    /// Distributes partition leadership evenly across the nodes. An unpartitioned cluster keeps a single leader.
    fn choose_leaders(&mut self) {
        let input = self.input;
        if self.metadata.follows_coordinator(ETCD_GROUP)
            && let Some(record) = self.metadata.partitions.get_mut(&ETCD_GROUP)
        {
            record.leader = Some(input.coordinator).filter(|node| record.role(*node) == Some(Role::Voter));
            return;
        }
        let fit_ms = |node: NodeId| input.observed.get(&node).and_then(|observed| observed.fit_ms);
        let mut counts: BTreeMap<NodeId, usize> = BTreeMap::new();
        for (group, record) in &mut self.metadata.partitions {
            let votes = record.leader.is_some_and(|node| record.role(node) == Some(Role::Voter));
            record.is_leader_pinned &= votes;
            // LIVE-12: a node is also unfit while one of its daemons restarts. If it stays unfit, it transfers
            // leadership itself or is replaced in an election.
            let has_lost = |node: NodeId| {
                let has_successor = input.reports.get(group).is_some_and(|(leader, _)| *leader != node);
                planted!(RestartMovesLeaders => let has_successor = true);
                fit_ms(node).is_none() && has_successor
            };
            record.leader = record.leader.filter(|node| votes && (record.is_leader_pinned || !has_lost(*node)));
            if let Some(node) = record.leader {
                *counts.entry(node).or_default() += 1;
            }
        }
        let (mut has_changed, mut choices) = (true, BTreeMap::new());
        while std::mem::take(&mut has_changed) {
            for (group, (leader, report)) in input.reports {
                let Some(record) = self
                    .metadata
                    .partitions
                    .get_mut(group)
                    .filter(|record| !record.is_leader_pinned && !record.is_pending)
                else {
                    continue;
                };
                let count = |node: NodeId| counts.get(&node).copied().unwrap_or(0);
                let is_fit = |node: NodeId| fit_ms(node).is_some_and(|ms| ms >= STABLE_MS || node == *leader);
                let eligible = record.with_role(Role::Voter).filter(|it| report.is_voter(it.id) && is_fit(it.node));
                let eligible: Vec<NodeId> = eligible.map(|it| it.node).collect();
                let Some(best) = eligible.iter().copied().min_by_key(|node| (count(*node), node != leader)) else {
                    continue;
                };
                if record.leader.is_none_or(|node| count(node) >= count(best) + 2) {
                    if let Some(before) = record.leader.replace(best) {
                        *counts.entry(before).or_default() -= 1;
                    }
                    *counts.entry(best).or_default() += 1;
                    has_changed = true;
                }
                choices.insert(*group, Choice { leader: record.leader.unwrap_or(best), eligible });
            }
        }
        even_out(&mut choices, counts);
        for (group, choice) in choices {
            self.metadata.partitions.entry(group).and_modify(|record| record.leader = Some(choice.leader));
        }
    }
}
