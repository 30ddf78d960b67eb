//! The planner, which chooses the nodes and the leader of each partition. It is a pure function of the metadata, the
//! leaders' reports and the observed state of the nodes.
//!
//! The planner first restores missing replicas, then removes surplus ones, and then balances the load. It converges
//! because every balancing move lowers the sum of the squared loads. It only sets the desired state: [`super::steps`]
//! keeps a replica in its group until its replacement has caught up.

use super::Reports;
use super::steps::is_sound;
use crate::members::voters::voter_count;
use crate::members::{AllSeen, NodeRow, NodeState, PartitionRow, Role, Rows, Seen};
use crate::messages::partition_report::Report;
use mareedb_ipc::wire::{GroupId, NodeId};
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
pub struct Known<'a> {
    /// The current desired state.
    pub rows: &'a Rows,
    /// The actual state, as the leaders report it.
    pub reports: &'a Reports<'a>,
    /// The observed state of the nodes.
    pub seen: &'a AllSeen,
    /// The desired voters when every node hosts every partition.
    pub voters: &'a BTreeSet<NodeId>,
    /// `cluster.heal_after_ms`
    pub heal_after_ms: u64,
}

/// Returns the updated metadata, or `None` if no change is needed.
pub fn next(known: &Known<'_>) -> Option<Rows> {
    let mut planner = Planner::new(known);
    match known.rows.placement.spread {
        None => planner.place_everywhere(),
        Some(factor) => planner.spread(factor as usize),
    }
    planner.choose_leaders();
    (planner.rows != *known.rows).then_some(planner.rows)
}

struct Planner<'a> {
    known: &'a Known<'a>,
    rows: Rows,
    /// The partitions whose replicas may change, because they have a leader and are not involved in a split. Those with
    /// the fewest healthy voters come first.
    open: Vec<(GroupId, &'a Report)>,
    /// The total weight assigned to each node.
    loads: BTreeMap<NodeId, u64>,
    /// Partitions that are being copied.
    copying: BTreeSet<GroupId>,
}

impl<'a> Planner<'a> {
    fn new(known: &'a Known<'a>) -> Planner<'a> {
        let rows = known.rows;
        let splitting: BTreeSet<GroupId> =
            rows.partitions.values().filter(|row| row.is_pending).filter_map(|row| row.parent).collect();
        let mut planner =
            Planner { known, rows: rows.clone(), open: Vec::new(), loads: BTreeMap::new(), copying: BTreeSet::new() };
        for (group, row) in &rows.partitions {
            let (report, weight) = (planner.report(*group), planner.weight(*group));
            for replica in row.replicas.iter().filter(|it| it.role != Role::Leaving) {
                *planner.loads.entry(replica.node).or_default() += weight;
                let is_copied = |report: &Report| !report.votes(replica.id) && !report.is_close(replica.id);
                if report.is_some_and(is_copied) && planner.is_well(replica.node) {
                    planner.copying.insert(*group);
                }
            }
            let is_open = |report: &&Report| !row.is_pending && !report.is_splitting && !splitting.contains(group);
            planner.open.extend(report.filter(is_open).map(|report| (*group, report)));
        }
        let sound =
            |report: &Report| report.voters.iter().flatten().filter(|id| is_sound(report, known.seen, **id)).count();
        planner.open.sort_by_cached_key(|(_, report)| sound(report));
        planner
    }

    fn report(&self, group: GroupId) -> Option<&'a Report> {
        self.known.reports.get(&group).map(|(_, report)| *report)
    }

    fn row(&self, group: GroupId) -> &PartitionRow {
        &self.rows.partitions[&group]
    }

    fn weight(&self, group: GroupId) -> u64 {
        BASE_BYTES + self.report(group).map_or(0, |report| report.bytes)
    }

    fn load(&self, node: NodeId) -> u64 {
        self.loads.get(&node).copied().unwrap_or(0)
    }

    fn node(&self, node: NodeId) -> Option<(&'a NodeRow, &'a Seen)> {
        let row = self.known.rows.nodes.get(&node).filter(|row| row.state != NodeState::Removed)?;
        Some((row, self.known.seen.get(&node)?))
    }

    /// Whether a node is online with a working disk.
    fn is_well(&self, node: NodeId) -> bool {
        self.node(node).is_some_and(|(_, seen)| seen.is_heard() && seen.writes)
    }

    /// Whether a node is permanently lost.
    fn is_lost(&self, node: NodeId) -> bool {
        self.node(node).is_none_or(|(row, _)| row.is_lost)
    }

    /// Whether a node may keep its voters, tolerating an outage shorter than `offline_ms`.
    fn keeps(&self, node: NodeId, away_ms: u64) -> bool {
        let is_drained = |seen: &Seen| seen.is_heard() && seen.report.as_ref().is_some_and(|report| report.is_draining);
        self.node(node).is_some_and(|(row, seen)| row.may_vote() && !is_drained(seen) && seen.unable_ms < away_ms)
    }

    /// Whether a node can accept a voter of this partition now.
    fn takes(&self, node: NodeId, group: GroupId) -> bool {
        let free = self.node(node).and_then(|(_, seen)| seen.report.as_ref()).map_or(0, |report| report.free_bytes);
        let has_room = free == 0 || free / 2 >= self.weight(group) || self.row(group).on(node).is_some();
        self.keeps(node, u64::MAX) && self.is_well(node) && has_room && self.row(group).role(node) != Some(Role::Voter)
    }

    /// Whether an operator has pinned the partition's leader to this node. Balancing does not move that replica.
    fn is_pinned_leader(&self, group: GroupId, node: NodeId) -> bool {
        self.row(group).is_leader_pinned && self.row(group).leader == Some(node)
    }

    fn may_copy(&self, group: GroupId) -> bool {
        self.copying.len() < COPIES_MAX && !self.copying.contains(&group)
    }

    fn set_role(&mut self, group: GroupId, node: NodeId, role: Role) {
        let (weight, before) = (self.weight(group), self.row(group).role(node));
        let counts = |role| u64::from(matches!(role, Some(Role::Voter | Role::Learner)));
        let load = self.loads.entry(node).or_default();
        *load = *load + weight * counts(Some(role)) - weight * counts(before);
        if before.is_none() {
            self.copying.insert(group);
        }
        if let Some(row) = self.rows.partitions.get_mut(&group) {
            row.set_role(group, node, role, &mut self.rows.cluster.next_replica);
        }
    }

    /// The nodes of a partition's replicas with this role.
    fn nodes(&self, group: GroupId, role: Role) -> Vec<NodeId> {
        self.row(group).with_role(role).map(|replica| replica.node).collect()
    }

    /// Assigns a learner to a node that has no replica or only a leaving one. A new replica is added only if it can be
    /// copied now.
    fn add_learner(&mut self, group: GroupId, node: NodeId) {
        match self.row(group).role(node) {
            None if !self.may_copy(group) || !self.is_well(node) => {}
            None | Some(Role::Leaving) => self.set_role(group, node, Role::Learner),
            Some(_) => {}
        }
    }

    /// Places every partition on every node, with the same voters as the meta group.
    fn place_everywhere(&mut self) {
        let (known, voters) = (self.known, self.known.voters);
        let staying: Vec<NodeId> =
            known.rows.there().filter(|(_, row)| row.state != NodeState::Leaving).map(|(id, _)| *id).collect();
        for (group, _) in self.open.clone() {
            for node in &staying {
                self.add_learner(group, *node);
            }
            // Change the voters only once all of them have a replica. Otherwise the voter set would shrink temporarily.
            let has_all = !voters.is_empty() && voters.iter().all(|node| self.row(group).on(*node).is_some());
            for replica in self.row(group).replicas.clone() {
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

    /// Gives each partition `factor` voters, plus a learner on every read-only node.
    fn spread(&mut self, factor: usize) {
        let rows = self.known.rows;
        let members: Vec<NodeId> = rows.there().filter(|(_, row)| row.may_vote()).map(|(id, _)| *id).collect();
        let readers: Vec<NodeId> = rows
            .there()
            .filter(|(_, row)| row.reads_only && row.state != NodeState::Leaving)
            .map(|(id, _)| *id)
            .collect();
        let count = voter_count(factor.min(members.len()));
        for (group, report) in self.open.clone() {
            self.heal(group, report, &members, count);
        }
        // When every node has a replica, choosing which ones to keep does most of the balancing.
        let mut heaviest = self.open.clone();
        heaviest.sort_by_key(|(_, report)| std::cmp::Reverse(report.bytes));
        for (group, report) in heaviest {
            self.trim(group, report, count);
            for node in self.nodes(group, Role::Learner).into_iter().filter(|node| !readers.contains(node)) {
                self.set_role(group, node, Role::Leaving);
            }
            for node in &readers {
                self.add_learner(group, *node);
            }
        }
        let unmeasured = self.unmeasured_nodes();
        let measured: Vec<NodeId> = members.into_iter().filter(|node| !unmeasured.contains(node)).collect();
        while self.copying.len() < COPIES_MAX
            && let Some((group, from, to)) = self.next_move(&measured)
        {
            self.set_role(group, to, Role::Voter);
            self.set_role(group, from, Role::Leaving);
        }
    }

    /// Returns the nodes whose load is currently unknown. A partition without a leader reports no size, and both halves
    /// of a split report the combined size until they are swept.
    fn unmeasured_nodes(&self) -> BTreeSet<NodeId> {
        let has_size = |group: GroupId| self.report(group).is_some_and(|it| !it.is_splitting && !it.is_sweeping);
        let unknown = self.rows.partitions.iter().filter(|(group, _)| !has_size(**group));
        unknown.flat_map(|(_, row)| &row.replicas).map(|replica| replica.node).collect()
    }

    /// Adds a voter if fewer than `count` are on nodes that may keep them.
    fn heal(&mut self, group: GroupId, report: &Report, members: &[NodeId], count: usize) {
        for replica in self.row(group).replicas.clone() {
            let never_came =
                !report.votes(replica.id) && !self.keeps(replica.node, ARRIVAL_MS.min(self.known.heal_after_ms));
            if replica.role == Role::Voter && (never_came || self.is_lost(replica.node)) {
                self.set_role(group, replica.node, Role::Leaving);
            }
        }
        loop {
            let row = self.row(group);
            if row.with_role(Role::Voter).filter(|it| self.keeps(it.node, self.known.heal_after_ms)).count() >= count {
                return;
            }
            let has_data = |node: NodeId| row.on(node).is_some_and(|it| report.is_close(it.id));
            let able = members
                .iter()
                .copied()
                .filter(|node| self.takes(*node, group) && (has_data(*node) || self.may_copy(group)));
            let Some(node) = able.min_by_key(|node| (!has_data(*node), self.load(*node))) else {
                break;
            };
            self.set_role(group, node, Role::Voter);
        }
        // No replacement is available, so the current voters keep voting, even on a leaving node.
        for replica in self.row(group).replicas.clone() {
            let lacks = self.row(group).with_role(Role::Voter).count() < count;
            if lacks && replica.role == Role::Leaving && report.votes(replica.id) && !self.is_lost(replica.node) {
                self.set_role(group, replica.node, Role::Voter);
            }
        }
    }

    /// Marks surplus voters as leaving: first those whose node may not keep them, then unhealthy ones, then those on
    /// the most loaded node.
    fn trim(&mut self, group: GroupId, report: &Report, count: usize) {
        while self.row(group).with_role(Role::Voter).count() > count.max(1) {
            let worst = self.row(group).with_role(Role::Voter).max_by_key(|it| {
                let is_down = report.votes(it.id) && !is_sound(report, self.known.seen, it.id);
                let is_unwanted = !self.keeps(it.node, self.known.heal_after_ms);
                (is_unwanted, is_down, !self.is_pinned_leader(group, it.node), self.load(it.node))
            });
            let Some(node) = worst.map(|it| it.node) else {
                return;
            };
            self.set_role(group, node, Role::Leaving);
        }
    }

    /// Returns a move `(partition, from, to)` that narrows the gap between an overloaded and an underloaded node.
    fn next_move(&self, members: &[NodeId]) -> Option<(GroupId, NodeId, NodeId)> {
        let mut nodes: Vec<NodeId> =
            members.iter().copied().filter(|node| self.keeps(*node, u64::MAX) && self.is_well(*node)).collect();
        nodes.sort_by_key(|node| self.load(*node));
        let mean = nodes.iter().map(|node| self.load(*node)).sum::<u64>().checked_div(nodes.len() as u64)?;
        let is_movable = |(group, report): &&(GroupId, &Report)| {
            let row = self.row(*group);
            !row.are_replicas_pinned
                && row.is_met(report)
                && row.replicas.iter().all(|it| is_sound(report, self.known.seen, it.id))
        };
        for to in nodes.iter().copied().filter(|node| self.load(*node) < mean) {
            for from in nodes.iter().rev().copied().filter(|node| self.load(*node) > mean) {
                let gap = self.load(from) - self.load(to);
                if gap <= mean / 10 {
                    break;
                }
                // Leave a margin, so that a partition that grows slightly does not move back.
                let gains = |group: GroupId| self.weight(group) <= gap / 3 * 2;
                let held = self.open.iter().filter(|(group, _)| {
                    self.row(*group).role(from) == Some(Role::Voter)
                        && !self.is_pinned_leader(*group, from)
                        && gains(*group)
                        && self.takes(to, *group)
                });
                // Prefer a partition of average size. Otherwise a node keeps all the small ones and has to lead them.
                let count = self.rows.partitions.values().filter(|row| row.role(from) == Some(Role::Voter)).count();
                let wanted = (gap / 2).min(self.load(from) / count.max(1) as u64);
                if let Some((group, _)) =
                    held.filter(is_movable).min_by_key(|(group, _)| self.weight(*group).abs_diff(wanted))
                {
                    return Some((*group, from, to));
                }
            }
        }
        None
    }

    /// Distributes partition leadership evenly across the nodes.
    fn choose_leaders(&mut self) {
        let known = self.known;
        let fit_ms = |node: NodeId| known.seen.get(&node).and_then(|seen| seen.fit_ms);
        let mut counts: BTreeMap<NodeId, usize> = BTreeMap::new();
        for row in self.rows.partitions.values_mut() {
            let votes = row.leader.is_some_and(|node| row.role(node) == Some(Role::Voter));
            row.is_leader_pinned &= votes;
            row.leader = row.leader.filter(|node| votes && (row.is_leader_pinned || fit_ms(*node).is_some()));
            if let Some(node) = row.leader {
                *counts.entry(node).or_default() += 1;
            }
        }
        let mut has_changed = true;
        while std::mem::take(&mut has_changed) {
            for (group, (leader, report)) in known.reports {
                let Some(row) =
                    self.rows.partitions.get_mut(group).filter(|row| !row.is_leader_pinned && !row.is_pending)
                else {
                    continue;
                };
                let count = |node: NodeId| counts.get(&node).copied().unwrap_or(0);
                let is_fit = |node: NodeId| fit_ms(node).is_some_and(|ms| ms >= STABLE_MS || node == *leader);
                let able = row.with_role(Role::Voter).filter(|it| report.votes(it.id) && is_fit(it.node));
                let Some(best) = able.map(|it| it.node).min_by_key(|node| (count(*node), node != leader)) else {
                    continue;
                };
                if row.leader.is_none_or(|node| count(node) >= count(best) + 2) {
                    if let Some(before) = row.leader.replace(best) {
                        *counts.entry(before).or_default() -= 1;
                    }
                    *counts.entry(best).or_default() += 1;
                    has_changed = true;
                }
            }
        }
    }
}
