//! Work that a partition's leader does on its own: splitting, sweeping, finding a split key, and transferring
//! leadership to the preferred leader. Each partition runs one task at a time.

use super::PartitionEvent;
use crate::host::Host;
use crate::host::events::Event;
use crate::members::{PartitionRow, Role, Rows};
use crate::partitions::steps;
use crate::replica::Replica;
use crate::rt;
use crate::storage::log_link::LogLink;
use bytes::Bytes;
use mareedb_ipc::wire::lasting::command::Command;
use mareedb_ipc::wire::lasting::partition::{BORDER_BYTES_MAX, Split};
use mareedb_ipc::wire::partition::PartitionState;
use mareedb_ipc::wire::storage::{StorageAnswer, StorageRequest};
use mareedb_ipc::wire::{GroupId, NodeId, encode};
use mareedb_ipc::world::{Failpoint, failpoint};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// Maximum number of partitions that this node sweeps or measures concurrently.
const TASKS_MAX: usize = 2;
/// Minimum pause after a task.
const PAUSE: Duration = Duration::from_millis(5);
/// Age at which a split key is recomputed, because keys have been added and deleted.
const MIDDLE_MS: u64 = 60_000;
/// Number of maximum election timeouts within one term before each attempt to transfer to the preferred leader.
const HAND_OVER_AFTER: u64 = 2;
/// Maximum number of concurrent leadership transfers.
const HAND_OVERS_MAX: usize = 8;

#[derive(Default)]
pub(super) struct Led {
    /// Partitions with a running task.
    busy: BTreeSet<GroupId>,
    /// The term in which this node leads each partition, and the time of its start or of the last transfer attempt.
    terms: BTreeMap<GroupId, (u64, u64)>,
    /// The start time of each leadership transfer in progress.
    handing_over: BTreeMap<GroupId, u64>,
    /// The epoch, measurement time and split key of each measured partition.
    middles: BTreeMap<GroupId, (u64, u64, Option<Bytes>)>,
}

impl Led {
    pub(super) fn is_handing_over(&self) -> bool {
        !self.handing_over.is_empty()
    }

    /// Returns the key that halves a partition, if the partition is too large.
    pub(super) fn middle(&self, state: &PartitionState, split_bytes: u64) -> Option<Bytes> {
        let (epoch, _, middle) = self.middles.get(&state.group)?;
        middle.clone().filter(|_| *epoch == state.range.epoch && is_too_large(state, split_bytes))
    }
}

fn is_too_large(state: &PartitionState, split_bytes: u64) -> bool {
    split_bytes > 0 && state.bytes > split_bytes && !state.is_sweeping
}

/// Finds the shortest key that follows the first half of a partition's bytes.
async fn find_middle(link: Arc<LogLink>, state: PartitionState) -> Option<Bytes> {
    let (mut from, mut bytes) = (state.range.start.clone(), state.bytes / 2);
    while bytes > 0 {
        let StorageAnswer::Measured(step) =
            link.request(StorageRequest::Measure { group: state.group, from: from.clone(), bytes }).await
        else {
            return None;
        };
        // Only the last key is left.
        let Some((passed, next)) = step else { break };
        (from, bytes) = (next, bytes.saturating_sub(passed));
    }
    from.truncate(BORDER_BYTES_MAX);
    (from > state.range.start).then_some(from)
}

impl Host {
    pub(super) fn lead_partitions(&mut self, now: u64) {
        let Some(rows) = self.cluster.rows().filter(|rows| !rows.partitions.is_empty()) else {
            return;
        };
        let mut led = std::mem::take(&mut self.partitions.led);
        let children: BTreeMap<_, _> = rows
            .partitions
            .iter()
            .filter(|(_, row)| row.is_pending)
            .filter_map(|(group, row)| Some((row.parent?, (*group, row))))
            .collect();
        led.handing_over.retain(|group, since| {
            now - *since < self.config.cluster.election_timeout_min_ms
                && self.groups.get(*group).is_some_and(|own| own.raft().leading_term().is_some())
        });
        for replica in self.groups.partitions() {
            let group = replica.group();
            let (Some(term), Some(state)) = (replica.raft().leading_term(), self.partitions.state(group)) else {
                continue;
            };
            let since = led.terms.entry(group).or_insert((term, now));
            if since.0 != term {
                *since = (term, now);
            }
            if led.busy.contains(&group) {
                continue;
            }
            let may_hand_over = led.handing_over.len() < HAND_OVERS_MAX
                && now - since.1 >= HAND_OVER_AFTER * self.config.cluster.election_timeout_max_ms;
            let is_measured = led
                .middles
                .get(&group)
                .is_some_and(|(epoch, at, _)| *epoch == state.range.epoch && now - at < MIDDLE_MS);
            if let Some(command) = self.urgent_command(rows, replica, state, children.get(&group).copied()) {
                led.busy.insert(group);
                self.propose_for(replica, command);
            } else if may_hand_over
                && !state.is_splitting
                && rows.partitions.get(&group).is_some_and(|row| self.hand_to_preferred(replica, row, now))
            {
                since.1 = now;
                led.handing_over.insert(group, now);
            } else if state.is_splitting || led.busy.len() >= TASKS_MAX || self.is_sole_survivor() {
                // REC-3: the keys that a survivor would sweep may be the last copy.
            } else if state.is_sweeping {
                led.busy.insert(group);
                self.propose_for(replica, Command::Sweep);
            } else if is_too_large(state, rows.placement.split_bytes) && !is_measured {
                led.busy.insert(group);
                let (middle, epoch) = (find_middle(self.link.clone(), state.clone()), state.range.epoch);
                self.events
                    .spawn(async move { Event::Partition(PartitionEvent::Measured(group, epoch, middle.await)) });
            }
        }
        self.partitions.led = led;
    }

    /// Returns the command that raises the format level or advances a split, if one is due. Both are idempotent.
    fn urgent_command(
        &self,
        rows: &Rows,
        replica: &Replica,
        state: &PartitionState,
        child: Option<(GroupId, &PartitionRow)>,
    ) -> Option<Command> {
        if state.level < rows.cluster.level {
            return Some(Command::Raise { level: rows.cluster.level });
        }
        let last = state.last_split.map(|(child, _)| child);
        if let Some(child) = last.filter(|_| state.is_splitting) {
            // PART-3: a majority that has committed a leader's entry also holds the state that precedes it.
            let committed = self.groups.get(child).and_then(|child| child.status().committed);
            let is_held = failpoint(Failpoint::SplitEndsEarly)
                || committed.is_some_and(|at| at.term > 0)
                || rows.partitions.get(&child).is_some_and(|row| !row.is_pending);
            return is_held.then_some(Command::EndSplit { child });
        }
        if self.is_sole_survivor() {
            let child = self.child_within(state).filter(|child| Some(child.group) > last)?;

            return Some(Command::BeginSplit(Box::new(Split {
                at: child.range.start.clone(),
                child: child.group,
                members: Bytes::new(),
            })));
        }
        let (child, row) = child.filter(|(child, _)| Some(*child) > last)?;
        // The nodes can differ after a recovery. Do not split then, because the child would wait for lost nodes.
        let members = replica.raft().members();
        row.replicas.iter().all(|it| members.all().any(|(_, place)| place.node == it.node)).then(|| {
            let voters = row.with_role(Role::Voter).map(|it| it.id).collect();
            let members = steps::membership(rows, vec![voters], row.replicas.iter().map(|it| (it.id, it.node)));
            Command::BeginSplit(Box::new(Split { at: row.start.clone(), child, members: encode(&members).into() }))
        })
    }

    fn propose_for(&self, replica: &Replica, command: Command) {
        let (group, proposals) = (replica.group(), replica.proposals().clone());
        match &command {
            Command::BeginSplit(split) => {
                tracing::info!(%group, child = %split.child, at = %split.at.escape_ascii(), "starting a split")
            }
            Command::EndSplit { child } => tracing::info!(%group, %child, "finishing a split"),
            _ => {}
        }
        self.events.spawn(async move {
            let began = rt::now();
            if let Err(why) = proposals.carry_out(&command).await {
                tracing::debug!(%group, %why, "failed to commit a partition command");
            }
            // A sweep yields half of the time to writes.
            let took = rt::now().saturating_duration_since(began);
            rt::sleep(if command == Command::Sweep { took.max(PAUSE) } else { PAUSE }).await;
            Event::Partition(PartitionEvent::Led(group))
        });
    }

    /// Starts a transfer to the preferred leader or, if this replica is losing its vote, to any remaining voter.
    /// Returns whether a transfer started.
    fn hand_to_preferred(&self, replica: &Replica, row: &PartitionRow, now: u64) -> bool {
        let me = self.cluster.my_id();
        if replica.raft().is_asleep() && row.leader == me && me.and_then(|me| row.role(me)) == Some(Role::Voter) {
            return false;
        }
        // A leader that is only among the old voters cannot complete a joint change, whatever the record now specifies.
        let voters = replica.raft().members().voter_sets();
        let stays = me.is_some_and(|me| row.role(me) == Some(Role::Voter))
            && voters.last().is_some_and(|last| last.contains(&replica.id()));
        let others = row.with_role(Role::Voter).map(|it| it.node).filter(|_| !stays);
        let mut wanted = row.leader.into_iter().chain(others).filter(|node: &NodeId| Some(*node) != me);
        wanted.any(|node| self.hand_group_to(replica, node, now))
    }

    pub(super) fn task_ended(&mut self, group: GroupId) {
        self.partitions.led.busy.remove(&group);
        self.partitions.look.expire();
    }

    pub(super) fn measured(&mut self, group: GroupId, epoch: u64, middle: Option<Bytes>) {
        let now = self.now();
        self.partitions.led.middles.insert(group, (epoch, now, middle));
        self.task_ended(group);
    }
}
