//! Runs the partitions ([`crate::partitions`]): what each node does for those that it has or leads, and what the coordinator does for all.

mod coordinator;
mod elections;
mod heartbeats;
mod leader;
mod recovery;
mod reports;
mod sleep;

use super::Host;
use super::events::Event;
use super::timer::Timer;
use crate::partitions::leaders::Leaders;
use bytes::Bytes;
use mareedb_ipc::wire::lasting::command::PARTITION_LEVEL;
use mareedb_ipc::wire::partition::PartitionState;
use mareedb_ipc::wire::storage::{StorageAnswer, StorageRequest};
use mareedb_ipc::wire::{GroupId, LogPosition};
use std::collections::BTreeMap;

/// storaged is asked so often for the sizes of partitions. All else it announces.
const STATES_MS: u64 = 1_000;
/// Time between two looks at the partitions of this node.
const LOOK_MS: u64 = 100;
/// The same at most, among hundreds in which nothing happens.
const CALM_MS_MAX: u64 = 1_000;
/// The same while one is being split, and takes no writes.
const SPLITTING_LOOK_MS: u64 = 2;

/// The result of a task about partitions.
pub(super) enum PartitionEvent {
    /// `None`: storaged has not told them.
    States(Option<Vec<PartitionState>>),
    /// A leader's task has ended.
    Led(GroupId),
    /// The key that halves a partition that had this epoch.
    Measured(GroupId, u64, Option<Bytes>),
    /// A leader has answered the coordinator. If it has confirmed its members: their entry, and how often the rows had changed before it was asked.
    Answered(GroupId, Option<(LogPosition, u64)>),
}

#[derive(Default)]
pub(super) struct Partitions {
    /// As storaged has last reported them.
    states: BTreeMap<GroupId, PartitionState>,
    is_reading: bool,
    read: Timer,
    look: Timer,
    tick: Timer,
    leaders: Leaders,
    report: Timer,
    led: leader::Led,
    idle: sleep::Idle,
    heartbeats: heartbeats::Heartbeats,
    elections: elections::Elections,
    coordinator: coordinator::Coordinator,
    /// Whether a survivor has logged that it lacks a partition.
    has_told_of_gap: std::cell::Cell<bool>,
}

impl Partitions {
    pub(super) fn state(&self, group: GroupId) -> Option<&PartitionState> {
        self.states.get(&group)
    }

    pub(super) fn leaders(&self) -> &Leaders {
        &self.leaders
    }

    pub(super) fn read_at_once(&mut self) {
        self.read.expire();
    }

    pub(super) fn look_at_once(&mut self) {
        self.look.expire();
    }
}

impl Host {
    /// Work that goes over all partitions is put off by so long after a change, so that it is done once for many changes.
    pub(super) fn batch_ms(&self) -> u64 {
        let rows = self.cluster.rows();
        rows.map_or(0, |rows| rows.partitions.len() as u64 / 10)
    }

    /// The pause of work that goes over all partitions, while it finds nothing to do: longer than `usual_ms` if there are many. News end it.
    pub(super) fn calm_ms(&self, usual_ms: u64) -> u64 {
        (30 * self.batch_ms()).min(CALM_MS_MAX).max(usual_ms)
    }

    /// Does what is due for the partitions of this node.
    pub(super) fn watch_partitions(&mut self, now: u64) {
        // MEM-6: below this level a member may not know the frame.
        let rows = self.cluster.rows();
        let has_level =
            rows.is_some_and(|rows| rows.cluster.level >= PARTITION_LEVEL) || self.groups.partitions().next().is_some();
        if self.bft.is_some() || !has_level {
            return;
        }
        if !self.partitions.is_reading && self.partitions.read.fires(now, STATES_MS) {
            self.partitions.is_reading = true;
            let link = self.link.clone();
            self.events.spawn(async move {
                Event::Partition(PartitionEvent::States(match link.request(StorageRequest::Partitions).await {
                    StorageAnswer::Partitions(states) => Some(states),
                    _ => None,
                }))
            });
        }
        if self.partitions.look.is_due(now) {
            let is_splitting = self.partitions.states.values().any(|state| state.is_splitting);
            self.lead_partitions(now);
            let next_ms = match (is_splitting, self.partitions.led.is_handing_over()) {
                (true, _) => SPLITTING_LOOK_MS,
                (_, true) => LOOK_MS,
                _ => self.calm_ms(LOOK_MS),
            };
            self.partitions.look.start(now, next_ms);
        }
        // Not with the looks, which come each few milliseconds during a split.
        let tick_ms = LOOK_MS.min(self.config.cluster.heartbeat_interval_ms());
        if self.partitions.tick.fires(now, tick_ms) {
            self.groups.awake_partitions().for_each(|replica| replica.raft().stop_timers());
            let online = self.reporting_nodes(now);
            self.watch_sleep(&online, now);
            self.groups.sort_out_sleeping();
            self.send_heartbeats(&online, now);
            self.hold_elections(now);
        }
        self.report_if_due(now);
    }

    pub(super) fn partition_event(&mut self, event: PartitionEvent) {
        match event {
            PartitionEvent::States(states) => {
                self.partitions.is_reading = false;
                let Some(states) = states else { return };
                let before = std::mem::replace(
                    &mut self.partitions.states,
                    states.into_iter().map(|state| (state.group, state)).collect(),
                );
                let phase = |state: &PartitionState| (state.group, state.last_split, state.is_splitting);
                if !before.values().map(phase).eq(self.partitions.states.values().map(phase)) {
                    // A child may be due.
                    let (now, batch_ms) = (self.now(), self.batch_ms());
                    self.maintenance.within(now, batch_ms);
                    self.partitions.look.within(now, batch_ms);
                    self.report_soon(now);
                }
            }
            PartitionEvent::Led(group) => self.task_ended(group),
            PartitionEvent::Measured(group, epoch, middle) => self.measured(group, epoch, middle),
            PartitionEvent::Answered(group, confirmed) => self.leader_answered(group, confirmed),
        }
    }
}
