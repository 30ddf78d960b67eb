//! Drives [`crate::partitions`]: each node's work on the partitions that it hosts or leads, and the coordinator's work
//! on all of them.

mod elections;
mod etcd;
mod heartbeats;
mod leader;
mod recovery;
mod reports;
mod sleep;
mod survivors;

use crate::host::Host;
use crate::host::events::Event;
use crate::host::timer::Timer;
use crate::partitions::leaders::Leaders;
use bytes::Bytes;
use mareedb_ipc::wire::partition::PartitionState;
use mareedb_ipc::wire::stable::command::PARTITION_LEVEL;
use mareedb_ipc::wire::storage::{StorageRequest, StorageResponse};
use mareedb_ipc::wire::{GroupId, LogPosition};
use std::collections::BTreeMap;

/// Interval at which storaged is polled for partition sizes. It announces all other changes itself.
const STATES_MS: u64 = 1_000;
/// Interval between checks of this node's partitions.
const CHECK_MS: u64 = 100;
/// Maximum check interval, reached with hundreds of idle partitions.
const IDLE_CHECK_MS_MAX: u64 = 1_000;
/// Check interval while a partition is being split and accepts no writes.
const SPLITTING_CHECK_MS: u64 = 2;

/// The result of a partition task.
pub(in crate::host) enum PartitionEvent {
    /// The partition states, or `None` if storaged did not return them.
    States(Option<Vec<PartitionState>>),
    /// A leader's task has finished.
    TaskFinished(GroupId),
    /// The split key that was measured for a partition at the given epoch.
    Measured(GroupId, u64, Option<Bytes>),
    /// A leader has responded to the coordinator. If it confirmed its membership, the event holds the position of the
    /// membership entry and the metadata change counter at the time of the request.
    LeaderResponded(GroupId, Option<(LogPosition, u64)>),
}

#[derive(Default)]
pub(in crate::host) struct Partitions {
    /// The partition states that storaged last reported.
    states: BTreeMap<GroupId, PartitionState>,
    is_reading: bool,
    read: Timer,
    check: Timer,
    tick: Timer,
    pub(super) leaders: Leaders,
    report: Timer,
    pending_changes: reports::PendingChanges,
    leader_tasks: leader::LeaderTasks,
    idle: sleep::Idle,
    heartbeats: heartbeats::Heartbeats,
    elections: elections::Elections,
    pub(super) coordinator: super::coordinator::partitions::Coordinator,
    /// The recovery of the meta group that an operator has requested from this node.
    meta_takeover: Option<crate::replica::start::Takeover>,
    /// Whether the survivor of a recovery has logged that it is missing a partition.
    has_logged_gap: std::cell::Cell<bool>,
}

impl Partitions {
    pub(in crate::host) fn state(&self, group: GroupId) -> Option<&PartitionState> {
        self.states.get(&group)
    }

    pub(in crate::host) fn leaders(&self) -> &Leaders {
        &self.leaders
    }

    pub(in crate::host) fn read_now(&mut self) {
        self.read.expire();
    }

    pub(in crate::host) fn check_now(&mut self) {
        self.check.expire();
    }
}

impl Host {
    /// Returns how long to defer work on all partitions after a change, so that one pass covers many changes.
    pub(in crate::host) fn batch_ms(&self) -> u64 {
        let metadata = self.cluster.metadata();
        metadata.map_or(0, |metadata| metadata.partitions.len() as u64 / 10)
    }

    /// Returns the interval of work on all partitions while there is nothing to do. It exceeds `usual_ms` if there are
    /// many partitions. Any change ends the wait early.
    pub(in crate::host) fn idle_interval_ms(&self, usual_ms: u64) -> u64 {
        (30 * self.batch_ms()).min(IDLE_CHECK_MS_MAX).max(usual_ms)
    }

    /// Runs the periodic work for this node's partitions.
    pub(in crate::host) fn tick_partitions(&mut self, now: u64) {
        // MEM-6: below this format level, a member may not understand the report frame.
        let metadata = self.cluster.metadata();
        let has_level = metadata.is_some_and(|metadata| metadata.cluster.level >= PARTITION_LEVEL)
            || self.groups.partitions().next().is_some();
        if self.bft.is_some() || !has_level {
            return;
        }
        if self.is_etcd_state_awaited() {
            self.partitions.read.within(now, CHECK_MS);
        }
        if !self.partitions.is_reading && self.partitions.read.fires(now, STATES_MS) {
            self.partitions.is_reading = true;
            let link = self.link.clone();
            self.events.spawn(async move {
                Event::Partition(PartitionEvent::States(match link.request(StorageRequest::Partitions).await {
                    StorageResponse::Partitions(states) => Some(states),
                    _ => None,
                }))
            });
        }
        if self.partitions.check.is_due(now) {
            let is_splitting = self.partitions.states.values().any(|state| state.is_splitting);
            self.lead_partitions(now);
            let next_ms = match (is_splitting, self.partitions.leader_tasks.is_transferring()) {
                (true, _) => SPLITTING_CHECK_MS,
                (_, true) => CHECK_MS,
                _ => self.idle_interval_ms(CHECK_MS),
            };
            self.partitions.check.start(now, next_ms);
        }
        // This uses its own timer, because the checks above run every few milliseconds during a split.
        let tick_ms = CHECK_MS.min(self.config.cluster.heartbeat_interval_ms());
        if self.partitions.tick.fires(now, tick_ms) {
            self.groups.awake_partitions().for_each(|replica| replica.raft().stop_timers());
            let online = self.reporting_nodes(now);
            self.update_sleep(&online, now);
            self.groups.refresh_awake();
            self.send_heartbeats(&online, now);
            self.hold_elections(now);
        }
        self.report_if_due(now);
    }

    pub(in crate::host) fn partition_event(&mut self, event: PartitionEvent) {
        match event {
            PartitionEvent::States(states) => {
                self.partitions.is_reading = false;
                let Some(states) = states else { return };
                // After a recovery of the meta group, its ceiling may be below revisions that have been issued.
                if let Some(clock) = states.iter().filter_map(|state| state.ticket_clock).max() {
                    self.tickets.on_partition_clock(clock);
                }
                let before = std::mem::replace(
                    &mut self.partitions.states,
                    states.into_iter().map(|state| (state.group, state)).collect(),
                );
                let phase = |state: &PartitionState| {
                    (state.group, state.last_split, state.is_splitting, etcd::is_usable(state))
                };
                if !before.values().map(phase).eq(self.partitions.states.values().map(phase)) {
                    // A child replica may need to be started.
                    let (now, batch_ms) = (self.now(), self.batch_ms());
                    self.maintenance.within(now, batch_ms);
                    self.partitions.check.within(now, batch_ms);
                    self.report_soon(now);
                }
            }
            PartitionEvent::TaskFinished(group) => self.task_finished(group),
            PartitionEvent::Measured(group, epoch, split_key) => self.measured(group, epoch, split_key),
            PartitionEvent::LeaderResponded(group, confirmed) => self.leader_responded(group, confirmed),
        }
    }
}
