//! Drives [`crate::partitions`]: each node's work on the partitions that it hosts or leads.

mod elections;
pub(super) mod etcd;
mod heartbeats;
mod leader;
pub(super) mod recovery;
pub(super) mod reports;
mod sleep;
pub(super) mod survivors;
mod transactions;

use super::leadership::policy::LeaderPolicy;
use crate::host::cluster::Cluster;
use crate::host::events::{PartitionEvent, RaftEvent};
use crate::host::groups::Groups;
use crate::host::io::Io;
use crate::host::tamperlock::TamperLock;
use crate::host::timer::{Schedule, Timer};
use crate::partitions::leaders::Leaders;
use crate::replica::tickets::Tickets;
use crate::rpc::peers::OFFLINE_MS;
use etcd::is_usable;
use leader::LeaderHandler;
use mareedb_ipc::wire::partition::PartitionState;
use mareedb_ipc::wire::storage::{StorageRequest, StorageResponse};
use mareedb_ipc::wire::view::ClusterView;
use mareedb_ipc::wire::{ETCD_GROUP, GroupId, NodeId, Revision};
use std::collections::{BTreeMap, BTreeSet};

/// Interval at which storaged is polled for partition sizes. It announces all other changes itself.
const STATES_MS: u64 = 1_000;
/// Interval between checks of this node's partitions.
const CHECK_MS: u64 = 100;
/// Maximum check interval, reached with hundreds of idle partitions.
const IDLE_CHECK_MS_MAX: u64 = 1_000;
/// Check interval while a partition is being split and accepts no writes.
const SPLITTING_CHECK_MS: u64 = 2;

/// The partition states that storaged last reported.
pub(super) type PartitionStates = BTreeMap<GroupId, PartitionState>;

/// Returns the interval of work on all partitions while there is nothing to do. It exceeds `usual_ms` if there are
/// many partitions. Any change ends the wait early.
pub(super) fn idle_interval_ms(cluster: &Cluster, usual_ms: u64) -> u64 {
    (30 * cluster.batch_ms()).min(IDLE_CHECK_MS_MAX).max(usual_ms)
}

#[derive(Default)]
pub(crate) struct Partitions {
    states: PartitionStates,
    is_reading: bool,
    read: Timer,
    check: Timer,
    /// This is separate from `check`, which fires every few milliseconds during a split.
    tick: Timer,
    leaders: Leaders,
    pending_changes: reports::PendingChanges,
    leader_tasks: leader::LeaderTasks,
    idle: sleep::Idle,
    heartbeats: heartbeats::Heartbeats,
    elections: elections::Elections,
    transactions: transactions::OpenTransactions,
    /// See [`Tickets::highest`].
    highest_revision: Option<Revision>,
}

impl Partitions {
    pub(super) fn states(&self) -> &PartitionStates {
        &self.states
    }

    pub(super) fn leaders(&self) -> &Leaders {
        &self.leaders
    }

    pub(super) fn read_now(&mut self) {
        self.read.expire();
    }

    pub(super) fn check_now(&mut self) {
        self.check.expire();
    }

    /// Adds the transactions that wait for each partition, or in it, to the view.
    pub(super) fn complete_view(&self, view: &mut ClusterView, now: u64) {
        let survivors = view.members.iter().flat_map(|member| self.leaders.survivors(member.id, now, OFFLINE_MS));
        let reported = Vec::from_iter(survivors.filter(|it| it.group.is_meta()).flat_map(|it| &it.parts));
        self.transactions.complete_view(view, &reported);
    }

    /// Polls storaged for the partition states and the open transactions.
    pub(super) fn read_if_due(&mut self, io: &Io, cluster: &Cluster, groups: &Groups, now: u64) {
        self.transactions.read_if_due(io, cluster, groups, now);
        // storaged does not announce the first entry of the etcd group.
        if !self.states.contains_key(&ETCD_GROUP) && groups.get(ETCD_GROUP).is_some_and(|own| own.raft().is_leader()) {
            self.read.within(now, CHECK_MS);
        }
        if !self.is_reading && self.read.fires(now, STATES_MS) {
            self.is_reading = true;
            let link = io.link.clone();
            io.events.spawn(async move {
                RaftEvent::Partition(PartitionEvent::States(match link.request(StorageRequest::Partitions).await {
                    StorageResponse::Partitions(states) => Some(states),
                    _ => None,
                }))
            });
        }
    }

    /// Starts the next task of each partition that this node leads.
    pub(super) fn lead_if_due(
        &mut self,
        io: &Io,
        cluster: &Cluster,
        groups: &Groups,
        policy: &LeaderPolicy<'_>,
        now: u64,
    ) {
        if self.check.is_due(now) {
            let is_splitting = self.states.values().any(|state| state.is_splitting);
            LeaderHandler { io, cluster, groups, states: &self.states, policy }.lead(&mut self.leader_tasks, now);
            let next_ms = match (is_splitting, self.leader_tasks.is_transferring()) {
                (true, _) => SPLITTING_CHECK_MS,
                (_, true) => CHECK_MS,
                _ => idle_interval_ms(cluster, CHECK_MS),
            };
            self.check.start(now, next_ms);
        }
    }

    /// Replaces Raft's timers: decides which partitions sleep, and runs the heartbeats and elections of the others.
    pub(super) fn tick_if_due(
        &mut self,
        io: &Io,
        cluster: &Cluster,
        groups: &mut Groups,
        tamperlock: &mut TamperLock,
        now: u64,
    ) {
        let tick_ms = CHECK_MS.min(io.config.cluster.heartbeat_interval_ms());
        if self.tick.fires(now, tick_ms) {
            groups.awake_partitions().for_each(|replica| replica.raft().stop_timers());
            let online = self.reporting_nodes(io, cluster, now);
            self.idle.update_sleep(io, groups, &self.leaders, tamperlock, &online, now);
            groups.refresh_awake();
            self.heartbeats.send(io, groups, &self.leaders, &online, now);
            self.elections.hold(io, cluster, groups, now);
        }
    }

    /// Returns the nodes that have reported within the lease, including this one.
    fn reporting_nodes(&self, io: &Io, cluster: &Cluster, now: u64) -> BTreeSet<NodeId> {
        let lease = io.config.cluster.election_timeout_max_ms;
        let members = cluster.members().iter().map(|member| member.id);
        members.filter(|node| self.leaders.has_reported_within(*node, now, lease)).collect()
    }

    /// Marks the member at `addr` as down after it refused a connection.
    pub(super) fn leader_down(&mut self, io: &Io, cluster: &Cluster, addr: &str) {
        let members = cluster.members().iter().map(|member| member.id);
        for node in members.filter(|node| io.rpc.addresses().get(*node).is_some_and(|at| at == addr)) {
            self.leaders.node_down(node);
        }
        self.tick.expire();
    }

    pub(super) fn handle_event(
        &mut self,
        io: &Io,
        cluster: &Cluster,
        groups: &Groups,
        tickets: &Tickets,
        schedule: &mut Schedule,
        event: PartitionEvent,
    ) {
        match event {
            PartitionEvent::States(states) => {
                self.is_reading = false;
                let Some(states) = states else { return };
                // A recovery of the meta group knows only the revisions that were reported to it.
                if let Some(clock) = states.iter().filter_map(|state| state.ticket_clock).max() {
                    tickets.on_partition_clock(clock);
                }
                self.highest_revision = tickets.highest();
                let before =
                    std::mem::replace(&mut self.states, states.into_iter().map(|state| (state.group, state)).collect());
                let was_old =
                    |state: &PartitionState| before.get(&state.group).is_some_and(|it| it.level < state.level);
                if self.states.values().any(was_old) {
                    io.migration_step("partition");
                }
                let phase =
                    |state: &PartitionState| (state.group, state.last_split, state.is_splitting, is_usable(state));
                if !before.values().map(phase).eq(self.states.values().map(phase)) {
                    // A child replica may need to be started.
                    let (now, batch_ms) = (io.now(), cluster.batch_ms());
                    schedule.maintenance.within(now, batch_ms);
                    self.check.within(now, batch_ms);
                    schedule.partition_report.within(now, batch_ms);
                }
            }
            PartitionEvent::Transactions { decided, held } => {
                self.transactions.update(decided, held);
                self.transactions.remind_leaders(groups);
            }
            PartitionEvent::TaskFinished(group) => self.task_finished(group),
            PartitionEvent::Measured(group, epoch, split_key) => {
                self.leader_tasks.measured(group, epoch, split_key, io.now());
                self.task_finished(group);
            }
        }
    }

    fn task_finished(&mut self, group: GroupId) {
        self.leader_tasks.finished(group);
        self.check.expire();
    }
}
