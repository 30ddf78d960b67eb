//! The coordinator, which runs on the meta group's leader. It reconciles the metadata and the group memberships one
//! step at a time (see [`crate::members`]).

pub(crate) mod partitions;
pub(crate) mod requests;

use crate::bootstrap::Bootstrap;
use crate::host::Host;
use crate::host::events::Event;
use crate::host::raft::leadership::policy::TransferReason;
use crate::host::timer::Timer;
use crate::members::steps::{Group, Step};
use crate::members::{InitialCluster, Metadata, NodeState, Observation, Observations, plan, voters};
use crate::messages::node_report::{NodePlacement, NodeReport};
use crate::messages::raft::Membership;
use crate::raft::{Members, Status};
use crate::replica::Replica;
use crate::rt;
use mareedb_ipc::Gauge;
use mareedb_ipc::wire::stable::command::LEVEL;
use mareedb_ipc::wire::stable::hello::PeerHello;
use mareedb_ipc::wire::{GroupId, META_GROUP, NodeId};
use mareedb_ipc::world::{Failpoint, failpoint};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

const CHECK_MS: u64 = 100;

/// Time after which an uncommitted step is abandoned and planned again.
const STEP_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Default)]
pub(in crate::host) struct Coordinator {
    check: Timer,
    /// When each node was last online, or else when this node became the coordinator.
    last_online_at: BTreeMap<NodeId, u64>,
    /// When each node was last online with a working disk, or else when this node became the coordinator.
    last_available_at: BTreeMap<NodeId, u64>,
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
    pub(in crate::host) fn is_changing(&self) -> bool {
        !self.changing.is_empty()
    }

    pub(in crate::host) fn waits_for(&self) -> &str {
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
    pub(in crate::host) fn is_coordinator(&self) -> bool {
        let mut groups = self.groups.common();
        let bootstrap = self.cluster.bootstrap();
        // During a recovery, the next start would make this node the only member again.
        let is_recovering = bootstrap.is_some_and(Bootstrap::is_recovering);
        let meta = self.groups.get(META_GROUP);
        let term = meta.and_then(|meta| meta.raft().leading_term());
        // MEM-1: a leader has applied all committed entries once it has applied an entry of its own term. If it
        // restarted in that term, it must also have applied everything that was in its log.
        let applied = meta.and_then(Replica::applied);
        let applied = applied.filter(|applied| {
            let has_applied_all = |meta: &Replica| meta.raft().not_before_restart(*applied) == *applied;
            let is_newest = Some(applied.term) == term && meta.is_some_and(has_applied_all);
            is_newest || failpoint(Failpoint::RowsOutdated)
        });
        !is_recovering
            && self.groups.are_complete()
            && groups.all(|replica| replica.raft().leading_term().is_some())
            && applied.is_some_and(|applied| self.metadata.is_current_at(applied.index))
    }

    /// Builds this node's report for its peers. Returns `None` if its key is not durable yet.
    pub(in crate::host) fn report(&self) -> Option<NodeReport> {
        let bootstrap = self.cluster.bootstrap()?;
        let (public_key, first_level) = bootstrap.key()?;
        let metadata = self.cluster.metadata();
        let newest = metadata.and_then(|metadata| metadata.nodes.keys().next_back());
        Some(NodeReport {
            public_key,
            known_level: LEVEL,
            saved_level: bootstrap.saved_level(),
            first_level,
            newest_node: newest.copied(),
            free_bytes: self.storage_status_page.get(Gauge::FreeBytes),
            is_draining: self.is_draining(),
            is_bft: self.bft.is_some(),
            placement: NodePlacement { zone: self.config.cluster.zone.clone(), is_evacuating: self.is_evacuating() },
        })
    }

    /// Returns the currently observed state of a node.
    fn observe(&self, id: NodeId, last_online_at: u64, now: u64) -> Observation {
        let mut observed = Observation { is_caught_up: true, follows: true, ..Observation::default() };
        for replica in self.groups.common() {
            let status = replica.status();
            let replica_id = InitialCluster::replica(replica.group(), id);
            let matched = status.matched.get(&replica_id).copied().flatten();
            let is_caught_up = self.is_caught_up(replica.group(), matched, status.last, now);
            let is_present = status.members.location(replica_id).is_some();
            observed.is_caught_up &= is_caught_up
                && (status.members.voters().contains(&replica_id) || !self.awaits_seal(replica.group(), id));
            observed.follows &= is_caught_up || !is_present;
            observed.has_replicas |= is_present || !is_committed(&status);
        }
        // MEM-5: a replica that has the log but no usable state is not caught up.
        let has_state = !self.tamperlock.is_quarantined(id);
        observed.has_only_log = !has_state && (observed.is_caught_up || Some(id) == self.cluster.my_id());
        observed.is_caught_up &= has_state;
        if Some(id) == self.cluster.my_id() {
            return Observation {
                silence_ms: Some(0),
                identity: Some(self.cluster.identity()),
                report: self.report(),
                can_write: !self.disk.is_stalled(),
                is_caught_up: has_state,
                ..observed
            };
        }
        let Some(addr) = self.rpc.addresses().get(id) else {
            return observed;
        };
        let is_online = self.peers.is_online(&addr, now);
        let peer = self.peers.get(&addr);
        let hello = peer.and_then(|peer| peer.hello.as_ref());
        // If this node cannot reach the advertised address, the others could not either.
        let is_reachable = |hello: &&PeerHello| is_online && self.peers.is_run(&hello.identity.addr, hello.start);
        Observation {
            silence_ms: self.peers.silence(&addr, now).filter(|_| is_online),
            offline_ms: now.saturating_sub(last_online_at),
            identity: hello.filter(is_reachable).map(|hello| hello.identity.clone()),
            report: peer.and_then(|peer| peer.report.clone()),
            can_write: !self.peers.is_disk_stalled(&addr, now),
            ..observed
        }
    }

    /// Returns the currently observed state of all nodes.
    pub(in crate::host) fn observe_all(&mut self, metadata: &Metadata, now: u64) -> Observations {
        let ids: Vec<NodeId> = metadata.current_nodes().map(|(id, _)| *id).collect();
        let mut all = Observations::new();
        for id in ids {
            let last_online_at = *self.coordinator.last_online_at.entry(id).or_insert(now);
            let mut observed = self.observe(id, last_online_at, now);
            if observed.silence_ms.is_some() {
                observed.offline_ms = 0;
                self.coordinator.last_online_at.insert(id, now);
            }
            let last_available_at = self.coordinator.last_available_at.entry(id).or_insert(now);
            if observed.silence_ms.is_some() && observed.can_write {
                *last_available_at = now;
            }
            observed.unavailable_ms = now.saturating_sub(*last_available_at);
            let is_fit = match self.rpc.addresses().get(id) {
                _ if Some(id) == self.cluster.my_id() => self.accepts_leadership() && !self.clocks.is_ahead(),
                addr => addr.is_some_and(|addr| self.peers.is_fit_to_lead(&addr, now)),
            };
            if is_fit {
                observed.fit_ms = Some(now - *self.coordinator.fit_since.entry(id).or_insert(now));
            } else {
                self.coordinator.fit_since.remove(&id);
            }
            if metadata.nodes[&id].state == NodeState::Joining {
                observed.is_caught_up &= self.partitions_copied(metadata, id, now).2;
            }
            all.insert(id, observed);
        }
        all
    }

    /// Returns the nodes that vote in all groups without a partition record.
    pub(in crate::host) fn voters(&self) -> BTreeSet<NodeId> {
        let voters = |replica: &Replica| -> BTreeSet<NodeId> {
            let members = replica.raft().members();
            let voters = members.voters();
            let locations = members.all().filter(|(id, _)| voters.contains(id));
            locations.map(|(_, location)| location.node).collect()
        };
        let all = self.groups.common().map(voters);
        all.reduce(|all, more| &all & &more).unwrap_or_default()
    }

    /// Performs the next reconciliation step if this node is the coordinator.
    pub(in crate::host) fn coordinate(&mut self, now: u64) {
        if !self.coordinator.check.fires(now, CHECK_MS) {
            return;
        }
        if self.bft.is_some() {
            return self.serve_approvals(now);
        }
        if !self.is_coordinator() {
            let leads = self.groups.common().filter(|it| it.raft().is_leader()).count() == self.groups.common().count();
            if !leads {
                self.coordinator.last_online_at.clear();
                self.coordinator.last_available_at.clear();
                self.coordinator.fit_since.clear();
                self.coordinator.levels.clear();
            }
            self.reject_requests(now);
            return;
        }
        let (Some(metadata), Some(me)) = (self.cluster.metadata().cloned(), self.cluster.my_id()) else {
            return;
        };
        let observed = self.observe_all(&metadata, now);
        if self.coordinator.is_changing() || self.finish_joint_changes(&metadata, &observed, me) {
            return;
        }
        // Metadata and memberships never change concurrently, so each change is based on the previous one.
        if self.metadata.is_writing() {
            return;
        }
        // REC-1: every member must recognise the lost members, even after the survivor is gone.
        let recovered_from = self.cluster.bootstrap().and_then(Bootstrap::recovered_from);
        if let Some(before) = recovered_from.filter(|before| !metadata.predecessors.contains(before)) {
            let mut next = metadata.clone();
            next.predecessors.push(before);
            return self.write_metadata(next.change(&metadata), None);
        }
        if self.serve_requests(&metadata, &observed, now) {
            return;
        }
        if self.is_sole_survivor() {
            match self.surviving_metadata(&metadata, me) {
                Some(next) if next != metadata => return self.write_metadata(next.change(&metadata), None),
                Some(_) => {}
                None => return,
            }
        }
        // Without a majority, each of the following steps would fail, and be logged and repeated until it returns.
        let has_majority = self.groups.get(META_GROUP).is_some_and(|meta| meta.raft().has_contact());
        if !has_majority && !failpoint(Failpoint::RowsOutdated) {
            return;
        }
        if let Some(next) =
            plan::next(&metadata, &observed, me).or_else(|| self.plan_partitions(&metadata, &observed, me, now))
        {
            self.write_metadata(next.change(&metadata), None);
            return;
        }
        self.raise_levels(&metadata);
        self.change_groups(&metadata, &observed, me, now);
        self.step_partitions(&metadata, &observed, now);
        if self.are_partitions_converged(&metadata, now) {
            let pause_ms = self.idle_interval_ms(CHECK_MS);
            self.coordinator.check.start(now, pause_ms);
        }
    }

    /// Appends the metadata's format level to each group's log once per term, because later entries may depend on it.
    fn raise_levels(&mut self, metadata: &Metadata) {
        let level = metadata.cluster.level;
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
                if let Err(reason) = &is_raised {
                    tracing::debug!(%group, %reason, "failed to raise the format level");
                }
                Event::LevelRaised { group, is_raised: is_raised.is_ok() }
            });
        }
    }

    pub(in crate::host) fn level_raised(&mut self, group: GroupId, is_raised: bool) {
        if !is_raised {
            self.coordinator.levels.remove(&group);
        }
    }

    /// Returns the desired voters. Until all nodes run release 0.2, only permanently lost nodes lose their votes.
    pub(in crate::host) fn desired_voters(
        &self,
        metadata: &Metadata,
        observed: &Observations,
        me: NodeId,
    ) -> BTreeSet<NodeId> {
        let meta = self.groups.get(META_GROUP).map(|meta| meta.raft().members());
        let meta = meta.map(|members| members.to_membership()).unwrap_or_default();
        let last = meta.voters.last().into_iter().flatten();
        let nodes = last.filter_map(|replica| meta.locations.get(replica));
        let current: BTreeSet<NodeId> = nodes.map(|location| location.node).collect();
        if metadata.cluster.level > 0 {
            return voters::desired(&current, me, metadata, observed);
        }
        let is_lost = |id: &NodeId| metadata.nodes.get(id).is_some_and(|record| record.is_lost);
        current.into_iter().filter(|id| !is_lost(id)).collect()
    }

    /// Completes pending joint membership changes, and returns `false` if none can be completed. A metadata write may
    /// be blocked until then, because a majority of the old voters may be lost.
    fn finish_joint_changes(&mut self, metadata: &Metadata, observed: &Observations, me: NodeId) -> bool {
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
                && let Step::Change(to) = group.next(metadata, observed)
            {
                steps.push((replica.group(), status.members.clone(), to));
            }
        }
        let finishes_joint = !steps.is_empty();
        for (group, before, after) in steps {
            self.change_members(group, before, after);
        }
        finishes_joint
    }

    fn change_groups(&mut self, metadata: &Metadata, observed: &Observations, me: NodeId, now: u64) {
        let voters = self.desired_voters(metadata, observed, me);
        let mut waits_for = String::new();
        let mut steps = Vec::new();
        let mut needs_transfer = false;
        // The meta group comes last, because its leader drives the changes of the other groups.
        let (meta, data): (Vec<&Replica>, Vec<&Replica>) =
            self.groups.common().filter(|it| it.raft().is_leader()).partition(|replica| replica.group() == META_GROUP);
        let mut needed_elsewhere: BTreeSet<NodeId> =
            metadata.partitions.values().flat_map(|record| &record.replicas).map(|it| it.node).collect();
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
            match group.next(metadata, observed) {
                Step::Nothing => {}
                Step::Change(to) => steps.push((replica.group(), status.members.clone(), to)),
                Step::TransferLeadership => needs_transfer = true,
                Step::Wait(reason) => waits_for = reason,
            }
            needed_elsewhere.extend(members.locations.values().map(|location| location.node));
        }
        self.coordinator.waits_for = waits_for;
        // The next leader must first be a voter in all groups.
        if needs_transfer && steps.is_empty() {
            self.transfer_if_leading("a membership change requires another leader", TransferReason::Requested, now);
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
        tracing::info!(%group, voters = ?after.voters, all = after.locations.len(), "changing the membership");
        self.coordinator.changing.insert(group);
        let read_at = self.metadata.read_at();
        let finishes_joint = before.to_membership().voters.len() > 1;
        self.events.spawn(async move {
            let change = async {
                // A joint change is completed regardless of the metadata, and without this check, because a majority of
                // the old voters may be lost.
                if !finishes_joint {
                    confirm_metadata(&meta, read_at).await?;
                }
                replica.raft().change_members(&before, after).await
            };
            let changed = rt::timeout(STEP_TIMEOUT, change).await;
            let changed = changed.unwrap_or_else(|_| Err("timed out".into()));
            if let Err(reason) = &changed {
                tracing::info!(%group, reason, "the membership change failed");
            }
            Event::MembersChanged { group, has_changed: changed.is_ok() }
        });
    }

    /// Schedules a reconciliation immediately.
    pub(in crate::host) fn reconcile_now(&mut self) {
        self.coordinator.check.expire();
    }

    /// Schedules a reconciliation within `after_ms`.
    pub(in crate::host) fn reconcile_within(&mut self, now: u64, after_ms: u64) {
        self.coordinator.check.within(now, after_ms);
    }

    /// Returns the number of snapshot bytes sent to a node.
    pub(in crate::host) fn sent_bytes(&self, node: NodeId) -> u64 {
        let data =
            self.groups.common().filter(|it| it.raft().is_leader()).filter(|replica| replica.group() != META_GROUP);
        let sent = data.map(|replica| {
            let id = InitialCluster::replica(replica.group(), node);
            replica.catching_up().sent_bytes(id)
        });
        sent.sum()
    }

    pub(in crate::host) fn members_changed(&mut self, group: GroupId, has_changed: bool) {
        self.coordinator.changing.remove(&group);
        if has_changed {
            self.reconcile_now();
        }
    }

    /// Whether this node is being removed and should leave leadership to the other voters.
    pub(in crate::host) fn is_being_removed(&self) -> bool {
        let me = self.cluster.my_id();
        let record = me.and_then(|me| self.cluster.metadata()?.nodes.get(&me));
        let is_needed = |replica: &Replica| {
            let members = replica.raft().members();
            members.voters().len() == 1 && members.voters().contains(&replica.id())
        };
        record.is_some_and(|record| record.state == NodeState::Leaving) && !self.groups.all().any(is_needed)
    }
}

/// Confirms with a majority that the metadata read at index `read_at` is still current (MEM-8). Another node may now
/// lead the meta group and have written newer metadata.
pub(in crate::host) async fn confirm_metadata(meta: &Replica, read_at: Option<u64>) -> Result<(), String> {
    if !failpoint(Failpoint::RowsOutdated)
        && Some(meta.confirmed_index().await.map_err(|error| error.to_string())?) > read_at
    {
        return Err("the metadata is out of date".into());
    }
    Ok(())
}
