//! The coordinator, which runs on the meta group's leader. It reconciles the metadata and the group memberships one
//! step at a time (see [`crate::members`]).

use super::Host;
use super::events::Event;
use super::leadership::TransferReason;
use super::timer::Timer;
use crate::bootstrap::Bootstrap;
use crate::members::steps::{Group, Step};
use crate::members::{AllSeen, InitialCluster, NodeState, Rows, Seen, plan, voters};
use crate::messages::node_report::NodeReport;
use crate::messages::raft::Membership;
use crate::raft::{Members, Status};
use crate::replica::Replica;
use crate::rt;
use mareedb_ipc::Gauge;
use mareedb_ipc::wire::lasting::command::LEVEL;
use mareedb_ipc::wire::lasting::hello::PeerHello;
use mareedb_ipc::wire::{GroupId, META_GROUP, NodeId};
use mareedb_ipc::world::{Failpoint, failpoint};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

const LOOK_MS: u64 = 100;

/// Time after which an uncommitted step is abandoned and planned again.
const STEP_LIMIT: Duration = Duration::from_secs(10);

#[derive(Default)]
pub(super) struct Coordinator {
    look: Timer,
    /// When each node was last online, or else when this node became the coordinator.
    heard_at: BTreeMap<NodeId, u64>,
    /// When each node was last online with a working disk, or else when this node became the coordinator.
    able_at: BTreeMap<NodeId, u64>,
    /// When each node became fit to lead.
    fit_since: BTreeMap<NodeId, u64>,
    /// Groups with a membership change in progress.
    changing: BTreeSet<GroupId>,
    /// The term and format level of each group's latest level raise.
    levels: BTreeMap<GroupId, (u64, u32)>,
    /// The condition that the last reconciliation was waiting for.
    waits_for: String,
}

impl Coordinator {
    pub(super) fn is_changing(&self) -> bool {
        !self.changing.is_empty()
    }

    pub(super) fn waits_for(&self) -> &str {
        &self.waits_for
    }
}

/// Whether a group's latest membership change is committed.
fn is_committed(status: &Status) -> bool {
    let committed = status.committed;
    let since = status.members.since();
    since.is_some_and(|since| committed.is_some_and(|committed| committed.index >= since.index))
}

impl Host {
    /// Whether this node leads all groups without a partition record and has up-to-date metadata.
    pub(super) fn coordinates(&self) -> bool {
        let mut groups = self.groups.common();
        let bootstrap = self.cluster.bootstrap();
        // During a recovery, the next start would make this node the only member again.
        let recovers = bootstrap.is_some_and(Bootstrap::is_recovering);
        let meta = self.groups.get(META_GROUP);
        let term = meta.and_then(|meta| meta.raft().leading_term());
        // MEM-1: a leader has applied all committed entries once it has applied an entry of its own term. If it
        // restarted in that term, it must also have applied everything that was in its log.
        let applied = meta.and_then(Replica::applied);
        let applied = applied.filter(|applied| {
            let is_all = |meta: &Replica| meta.raft().not_before_restart(*applied) == *applied;
            let is_newest = Some(applied.term) == term && meta.is_some_and(is_all);
            is_newest || failpoint(Failpoint::RowsOutdated)
        });
        !recovers
            && self.groups.are_complete()
            && groups.all(|replica| replica.raft().leading_term().is_some())
            && applied.is_some_and(|applied| self.rows.are_read_at(applied.index))
    }

    /// Builds this node's report for its peers. Returns `None` if its key is not durable yet.
    pub(super) fn report(&self) -> Option<NodeReport> {
        let bootstrap = self.cluster.bootstrap()?;
        let (public_key, first_level) = bootstrap.key()?;
        let rows = self.cluster.rows();
        let newest = rows.and_then(|rows| rows.nodes.keys().next_back());
        Some(NodeReport {
            public_key,
            known_level: LEVEL,
            saved_level: bootstrap.saved_level(),
            first_level,
            newest_node: newest.copied(),
            free_bytes: self.storage_board.get(Gauge::FreeBytes),
            is_draining: self.is_draining(),
            is_bft: self.bft.is_some(),
        })
    }

    /// Returns the currently observed state of a node.
    fn see(&self, id: NodeId, heard_at: u64, now: u64) -> Seen {
        let mut seen = Seen { is_close: true, follows: true, ..Seen::default() };
        for replica in self.groups.common() {
            let status = replica.status();
            let place = InitialCluster::replica(replica.group(), id);
            let matched = status.matched.get(&place).copied().flatten();
            let is_close = self.is_close(replica.group(), matched, status.last, now);
            let is_there = status.members.place(place).is_some();
            seen.is_close &=
                is_close && (status.members.voters().contains(&place) || !self.awaits_seal(replica.group(), id));
            seen.follows &= is_close || !is_there;
            seen.has_replicas |= is_there || !is_committed(&status);
        }
        // MEM-5: a replica that has the log but no usable state is not caught up.
        let has_state = !self.tamperlock.is_quarantined(id);
        seen.has_only_log = !has_state && (seen.is_close || Some(id) == self.cluster.my_id());
        seen.is_close &= has_state;
        if Some(id) == self.cluster.my_id() {
            return Seen {
                silence_ms: Some(0),
                identity: Some(self.cluster.identity()),
                report: self.report(),
                writes: !self.disk.is_stalled(),
                is_close: has_state,
                ..seen
            };
        }
        let Some(addr) = self.rpc.addresses().get(id) else {
            return seen;
        };
        let is_online = self.peers.is_online(&addr, now);
        let peer = self.peers.get(&addr);
        let hello = peer.and_then(|peer| peer.hello.as_ref());
        // If this node cannot reach the advertised address, the others could not either.
        let is_reachable = |hello: &&PeerHello| is_online && self.peers.is_run(&hello.identity.addr, hello.start);
        Seen {
            silence_ms: self.peers.silence(&addr, now).filter(|_| is_online),
            away_ms: now.saturating_sub(heard_at),
            identity: hello.filter(is_reachable).map(|hello| hello.identity.clone()),
            report: peer.and_then(|peer| peer.report.clone()),
            writes: !self.peers.is_disk_stalled(&addr, now),
            ..seen
        }
    }

    /// Returns the currently observed state of all nodes.
    pub(super) fn see_all(&mut self, rows: &Rows, now: u64) -> AllSeen {
        let ids: Vec<NodeId> = rows.there().map(|(id, _)| *id).collect();
        let mut all = AllSeen::new();
        for id in ids {
            let heard_at = *self.coordinator.heard_at.entry(id).or_insert(now);
            let mut seen = self.see(id, heard_at, now);
            if seen.silence_ms.is_some() {
                seen.away_ms = 0;
                self.coordinator.heard_at.insert(id, now);
            }
            let able_at = self.coordinator.able_at.entry(id).or_insert(now);
            if seen.silence_ms.is_some() && seen.writes {
                *able_at = now;
            }
            seen.unable_ms = now.saturating_sub(*able_at);
            let is_fit = match self.rpc.addresses().get(id) {
                _ if Some(id) == self.cluster.my_id() => self.takes_leadership() && !self.clocks.is_ahead(),
                addr => addr.is_some_and(|addr| self.peers.is_fit_to_lead(&addr, now)),
            };
            if is_fit {
                seen.fit_ms = Some(now - *self.coordinator.fit_since.entry(id).or_insert(now));
            } else {
                self.coordinator.fit_since.remove(&id);
            }
            if rows.nodes[&id].state == NodeState::Joining {
                seen.is_close &= self.partitions_copied(rows, id, now).2;
            }
            all.insert(id, seen);
        }
        all
    }

    /// Returns the nodes that vote in all groups without a partition record.
    pub(super) fn voters(&self) -> BTreeSet<NodeId> {
        let voters = |replica: &Replica| -> BTreeSet<NodeId> {
            let members = replica.raft().members();
            let voters = members.voters();
            let places = members.all().filter(|(id, _)| voters.contains(id));
            places.map(|(_, place)| place.node).collect()
        };
        let all = self.groups.common().map(voters);
        all.reduce(|all, more| &all & &more).unwrap_or_default()
    }

    /// Performs the next reconciliation step if this node is the coordinator.
    pub(super) fn coordinate(&mut self, now: u64) {
        if !self.coordinator.look.fires(now, LOOK_MS) {
            return;
        }
        if self.bft.is_some() {
            return self.serve_approvals(now);
        }
        if !self.coordinates() {
            let leads = self.groups.common().filter(|it| it.raft().is_leader()).count() == self.groups.common().count();
            if !leads {
                self.coordinator.heard_at.clear();
                self.coordinator.able_at.clear();
                self.coordinator.fit_since.clear();
                self.coordinator.levels.clear();
            }
            self.refuse_requests(now);
            return;
        }
        let (Some(rows), Some(me)) = (self.cluster.rows().cloned(), self.cluster.my_id()) else {
            return;
        };
        let seen = self.see_all(&rows, now);
        if self.coordinator.is_changing() || self.end_changes(&rows, &seen, me) {
            return;
        }
        // Metadata and memberships never change concurrently, so each change is based on the previous one.
        if self.rows.is_writing() {
            return;
        }
        // REC-1: every member must recognise the lost members, even after the survivor is gone.
        let recovered_from = self.cluster.bootstrap().and_then(Bootstrap::recovered_from);
        if let Some(before) = recovered_from.filter(|before| !rows.predecessors.contains(before)) {
            let mut next = rows.clone();
            next.predecessors.push(before);
            return self.write_rows(next.change(&rows), None);
        }
        if self.serve_requests(&rows, &seen, now) {
            return;
        }
        if self.is_sole_survivor() {
            match self.surviving_rows(&rows, me) {
                Some(next) if next != rows => return self.write_rows(next.change(&rows), None),
                Some(_) => {}
                None => return,
            }
        }
        if let Some(next) = plan::next(&rows, &seen, me).or_else(|| self.plan_partitions(&rows, &seen, me, now)) {
            self.write_rows(next.change(&rows), None);
            return;
        }
        self.raise_levels(&rows);
        self.change_groups(&rows, &seen, me, now);
        self.step_partitions(&rows, &seen, now);
        if self.are_partitions_as_wanted(&rows, now) {
            let pause_ms = self.calm_ms(LOOK_MS);
            self.coordinator.look.start(now, pause_ms);
        }
    }

    /// Appends the metadata's format level to each group's log once per term, because later entries may depend on it.
    fn raise_levels(&mut self, rows: &Rows) {
        let level = rows.cluster.level;
        for replica in self.groups.common().filter(|it| it.raft().is_leader()) {
            let (group, term) = (replica.group(), replica.status().term);
            let raised = Some((term, level));
            if level == 0 || self.coordinator.levels.get(&group).copied() == raised {
                continue;
            }
            self.coordinator.levels.insert(group, (term, level));
            let proposals = replica.proposals().clone();
            self.events.spawn(async move {
                let is_raised = proposals.raise(level).await;
                if let Err(why) = &is_raised {
                    tracing::debug!(%group, %why, "failed to raise the format level");
                }
                Event::LevelRaised { group, is_raised: is_raised.is_ok() }
            });
        }
    }

    pub(super) fn level_raised(&mut self, group: GroupId, is_raised: bool) {
        if !is_raised {
            self.coordinator.levels.remove(&group);
        }
    }

    /// Returns the desired voters. Until all nodes run release 0.2, only permanently lost nodes lose their votes.
    pub(super) fn wanted_voters(&self, rows: &Rows, seen: &AllSeen, me: NodeId) -> BTreeSet<NodeId> {
        let meta = self.groups.get(META_GROUP).map(|meta| meta.raft().members());
        let meta = meta.map(|members| members.to_membership()).unwrap_or_default();
        let last = meta.voters.last().into_iter().flatten();
        let nodes = last.filter_map(|replica| meta.places.get(replica));
        let present: BTreeSet<NodeId> = nodes.map(|place| place.node).collect();
        if rows.cluster.level > 0 {
            return voters::wanted(&present, me, rows, seen);
        }
        let is_lost = |id: &NodeId| rows.nodes.get(id).is_some_and(|row| row.is_lost);
        present.into_iter().filter(|id| !is_lost(id)).collect()
    }

    /// Completes pending joint membership changes, and returns `false` if none can be completed. A metadata write may
    /// be blocked until then, because a majority of the old voters may be lost.
    fn end_changes(&mut self, rows: &Rows, seen: &AllSeen, me: NodeId) -> bool {
        let mut steps = Vec::new();
        for replica in self.groups.common().filter(|it| it.raft().is_leader()) {
            let status = replica.status();
            let members = status.members.to_membership();
            let group = Group {
                id: replica.group(),
                members: &members,
                me,
                voters: &BTreeSet::new(),
                needed_elsewhere: BTreeSet::new(),
            };
            if members.voters.len() > 1
                && is_committed(&status)
                && let Step::Change(to) = group.next(rows, seen)
            {
                steps.push((replica.group(), status.members.clone(), to));
            }
        }
        let ends = !steps.is_empty();
        for (group, before, after) in steps {
            self.change_members(group, before, after);
        }
        ends
    }

    fn change_groups(&mut self, rows: &Rows, seen: &AllSeen, me: NodeId, now: u64) {
        let voters = self.wanted_voters(rows, seen, me);
        let mut waits_for = String::new();
        let mut steps = Vec::new();
        let mut hands_over = false;
        // The meta group comes last, because its leader drives the changes of the other groups.
        let (meta, data): (Vec<&Replica>, Vec<&Replica>) =
            self.groups.common().filter(|it| it.raft().is_leader()).partition(|replica| replica.group() == META_GROUP);
        let mut needed_elsewhere: BTreeSet<NodeId> =
            rows.partitions.values().flat_map(|row| &row.replicas).map(|it| it.node).collect();
        for replica in data.into_iter().chain(meta) {
            let status = replica.status();
            if !is_committed(&status) {
                return;
            }
            let members = status.members.to_membership();
            let is_meta = replica.group() == META_GROUP;
            let group = Group {
                id: replica.group(),
                members: &members,
                me,
                voters: &voters,
                needed_elsewhere: if is_meta { std::mem::take(&mut needed_elsewhere) } else { BTreeSet::new() },
            };
            match group.next(rows, seen) {
                Step::Nothing => {}
                Step::Change(to) => steps.push((replica.group(), status.members.clone(), to)),
                Step::HandOver => hands_over = true,
                Step::Wait(why) => waits_for = why,
            }
            needed_elsewhere.extend(members.places.values().map(|place| place.node));
        }
        self.coordinator.waits_for = waits_for;
        // The next leader must first be a voter in all groups.
        if hands_over && steps.is_empty() {
            self.hand_over_if_leading("a membership change requires another leader", TransferReason::Requested, now);
        }
        for (group, before, after) in steps {
            self.change_members(group, before, after);
        }
    }

    fn change_members(&mut self, group: GroupId, before: Members, after: Membership) {
        let meta = self.groups.get(META_GROUP).cloned();
        let (Some(meta), Some(replica)) = (meta, self.groups.get(group).cloned()) else {
            return;
        };
        tracing::info!(%group, voters = ?after.voters, all = after.places.len(), "changing the membership");
        self.coordinator.changing.insert(group);
        let read_at = self.rows.read_at();
        let ends = before.to_membership().voters.len() > 1;
        self.events.spawn(async move {
            let change = async {
                // MEM-8: another node may now lead the meta group and have written newer metadata. A joint change is
                // completed regardless of the metadata, and without this check, because a majority of the old voters
                // may be lost.
                if !ends && !failpoint(Failpoint::RowsOutdated) {
                    let newest = meta.confirmed_index().await;
                    if Some(newest.map_err(|error| error.to_string())?) > read_at {
                        return Err("the metadata is out of date".into());
                    }
                }
                replica.raft().change_members(&before, after).await
            };
            let changed = rt::timeout(STEP_LIMIT, change).await;
            let changed = changed.unwrap_or_else(|_| Err("timed out".into()));
            if let Err(why) = &changed {
                tracing::info!(%group, why, "the membership change failed");
            }
            Event::MembersChanged { group, has_changed: changed.is_ok() }
        });
    }

    /// Schedules a reconciliation immediately.
    pub(super) fn coordinator_looks_at_once(&mut self) {
        self.coordinator.look.expire();
    }

    /// Schedules a reconciliation within `after_ms`.
    pub(super) fn coordinator_looks_within(&mut self, now: u64, after_ms: u64) {
        self.coordinator.look.within(now, after_ms);
    }

    /// Returns the number of snapshot bytes sent to a node.
    pub(super) fn sent_bytes(&self, node: NodeId) -> u64 {
        let data =
            self.groups.common().filter(|it| it.raft().is_leader()).filter(|replica| replica.group() != META_GROUP);
        let sent = data.map(|replica| {
            let id = InitialCluster::replica(replica.group(), node);
            replica.catching_up().sent_bytes(id)
        });
        sent.sum()
    }

    pub(super) fn members_changed(&mut self, group: GroupId, has_changed: bool) {
        self.coordinator.changing.remove(&group);
        if has_changed {
            self.coordinator_looks_at_once();
        }
    }

    /// Whether this node is being removed and should leave leadership to the other voters.
    pub(super) fn is_to_leave(&self) -> bool {
        let me = self.cluster.my_id();
        let row = me.and_then(|me| self.cluster.rows()?.nodes.get(&me));
        let is_needed = |replica: &Replica| {
            let members = replica.raft().members();
            members.voters().len() == 1 && members.voters().contains(&replica.id())
        };
        row.is_some_and(|row| row.state == NodeState::Leaving) && !self.groups.all().any(is_needed)
    }
}
