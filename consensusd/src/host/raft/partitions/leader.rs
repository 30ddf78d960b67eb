//! Work that a partition's leader does on its own: splitting, sweeping, finding a split key, and transferring
//! leadership to the preferred leader. Each partition runs one task at a time.

use super::PartitionStates;
use super::recovery::{child_within, is_sole_survivor};
use super::survivors::missed_split;
use crate::host::cluster::Cluster;
use crate::host::events::{PartitionEvent, RaftEvent};
use crate::host::groups::Groups;
use crate::host::io::Io;
use crate::host::raft::leadership::policy::LeaderPolicy;
use crate::members::{Metadata, PartitionRecord, Role};
use crate::partitions::{steps, transfer};
use crate::replica::Replica;
use crate::rt;
use crate::storage::log_link::LogLink;
use bytes::Bytes;
use mareedb_ipc::wire::partition::PartitionState;
use mareedb_ipc::wire::stable::command::{Command, MIN_LEVEL, Outcome};
use mareedb_ipc::wire::stable::forwarded::{Query, ReadError, ReadRequest};
use mareedb_ipc::wire::stable::partition::{BOUNDARY_BYTES_MAX, Split};
use mareedb_ipc::wire::storage::{StorageRequest, StorageResponse};
use mareedb_ipc::wire::{GroupId, META_GROUP, encode};
use mareedb_planted::planted;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// Maximum number of partitions that this node sweeps or measures concurrently.
const TASKS_MAX: usize = 2;
/// Minimum pause after a task.
const PAUSE: Duration = Duration::from_millis(5);
/// Pause after a task that could not be done. A leader without a majority fails every proposal immediately.
const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// Pause before a split that waits for holds is proposed again. It keeps out new holds meanwhile.
const BLOCKED_PAUSE: Duration = Duration::from_millis(20);
/// Age at which a split key is recomputed, because keys have been added and deleted.
const SPLIT_KEY_TTL_MS: u64 = 60_000;
/// Number of maximum election timeouts within one term before each attempt to transfer to the preferred leader.
const TRANSFER_AFTER: u64 = 2;
/// Maximum number of concurrent leadership transfers.
const TRANSFERS_MAX: usize = 8;

/// The state of one partition that this node leads or has led.
struct LedPartition {
    term: u64,
    /// When the term started, or when a transfer was last attempted.
    since: u64,
    measurement: Option<Measurement>,
}

/// The result of a search for a partition's split key.
struct Measurement {
    epoch: u64,
    at: u64,
    split_key: Option<Bytes>,
}

/// The partitions that this node leads, and the work that counts towards the node's limits.
#[derive(Default)]
pub(super) struct LeaderTasks {
    led: BTreeMap<GroupId, LedPartition>,
    /// Partitions with a running task.
    busy: BTreeSet<GroupId>,
    /// The start time of each leadership transfer in progress.
    transfers: BTreeMap<GroupId, u64>,
}

impl LeaderTasks {
    pub(super) fn finished(&mut self, group: GroupId) {
        self.busy.remove(&group);
    }

    pub(super) fn measured(&mut self, group: GroupId, epoch: u64, split_key: Option<Bytes>, now: u64) {
        if let Some(led) = self.led.get_mut(&group) {
            led.measurement = Some(Measurement { epoch, at: now, split_key });
        }
    }

    pub(super) fn is_transferring(&self) -> bool {
        !self.transfers.is_empty()
    }

    /// Returns the key that halves a partition, if the partition is too large.
    pub(super) fn split_key(&self, state: &PartitionState, split_bytes: u64) -> Option<Bytes> {
        let Measurement { epoch, split_key, .. } = self.led.get(&state.group)?.measurement.as_ref()?;
        split_key.clone().filter(|_| *epoch == state.range.epoch && is_too_large(state, split_bytes))
    }
}

fn is_too_large(state: &PartitionState, split_bytes: u64) -> bool {
    split_bytes > 0 && state.bytes > split_bytes && !state.is_sweeping && !state.group.is_etcd()
}

/// PART-6: returns whether a command makes a partition take its revisions from tickets, which must then exceed the
/// revisions that it has taken from its leaders' clocks.
fn needs_ticket(state: &PartitionState, command: &Command) -> bool {
    let is_split = !state.range.start.is_empty() || !state.range.end.is_empty();
    match command {
        _ if state.ticket_clock.is_some() => false,
        Command::BeginSplit(_) => true,
        Command::Raise { .. } => is_split,
        _ => false,
    }
}

/// Logs a committed command if it is a step of a split.
fn log_split(group: GroupId, command: &Command) {
    match command {
        Command::BeginSplit(split) => {
            tracing::info!(%group, child = %split.child, "starting a split")
        }
        Command::EndSplit { child } => tracing::info!(%group, %child, "finishing a split"),
        _ => {}
    }
}

/// Searches for a partition's split key, unless it is being restored. It would then reject the split, and each rejected
/// split uses up a partition id.
async fn measure(link: Arc<LogLink>, state: PartitionState) -> PartitionEvent {
    let query = Query::Get { key: state.range.start.clone(), revision: None };
    let read = StorageRequest::Read(ReadRequest { group: state.group, epoch: 0, min_index: 0, query });
    if matches!(link.request(read).await, StorageResponse::Read(Err(ReadError::Restoring))) {
        rt::sleep(RETRY_PAUSE).await;
        return PartitionEvent::TaskFinished(state.group);
    }
    PartitionEvent::Measured(state.group, state.range.epoch, find_split_key(&link, &state).await)
}

/// Finds the shortest key that follows the first half of a partition's bytes.
async fn find_split_key(link: &LogLink, state: &PartitionState) -> Option<Bytes> {
    let (mut from, mut bytes) = (state.range.start.clone(), state.bytes / 2);
    while bytes > 0 {
        let StorageResponse::Measured(step) =
            link.request(StorageRequest::Measure { group: state.group, from: from.clone(), bytes }).await
        else {
            return None;
        };
        // Only the last key is left.
        let Some((passed, next)) = step else { break };
        (from, bytes) = (next, bytes.saturating_sub(passed));
    }
    from.truncate(BOUNDARY_BYTES_MAX);
    (from > state.range.start).then_some(from)
}

/// The read-only state from which each leader's next task is chosen.
pub(super) struct LeaderHandler<'a> {
    pub io: &'a Io,
    pub cluster: &'a Cluster,
    pub groups: &'a Groups,
    pub states: &'a PartitionStates,
    pub policy: &'a LeaderPolicy<'a>,
}

impl LeaderHandler<'_> {
    pub(super) fn lead(&self, tasks: &mut LeaderTasks, now: u64) {
        // A migration raises the level in the metadata first, and a partition's first task is to follow it.
        let Some(metadata) =
            self.cluster.metadata().filter(|it| !it.partitions.is_empty() && it.cluster.level >= MIN_LEVEL)
        else {
            return;
        };
        let children: BTreeMap<_, _> = metadata
            .partitions
            .iter()
            .filter(|(_, record)| record.is_pending)
            .filter_map(|(group, record)| Some((record.parent?, (*group, record))))
            .collect();
        tasks.transfers.retain(|group, since| {
            now - *since < self.io.config.cluster.election_timeout_min_ms
                && self.groups.get(*group).is_some_and(|own| own.raft().leading_term().is_some())
        });
        for replica in self.groups.partitions() {
            let group = replica.group();
            let (Some(term), Some(state)) = (replica.raft().leading_term(), self.states.get(&group)) else {
                continue;
            };
            let led = tasks.led.entry(group).or_insert(LedPartition { term, since: now, measurement: None });
            if led.term != term {
                (led.term, led.since) = (term, now);
            }
            if tasks.busy.contains(&group) {
                continue;
            }
            let may_transfer = tasks.transfers.len() < TRANSFERS_MAX
                && now - led.since >= TRANSFER_AFTER * self.io.config.cluster.election_timeout_max_ms;
            let is_current = |it: &Measurement| it.epoch == state.range.epoch && now - it.at < SPLIT_KEY_TTL_MS;
            let is_measured = led.measurement.as_ref().is_some_and(is_current);
            if let Some(command) = self.urgent_command(metadata, replica, state, children.get(&group).copied()) {
                tasks.busy.insert(group);
                self.propose_for(replica, needs_ticket(state, &command), command);
            } else if may_transfer
                && !state.is_splitting
                && metadata
                    .partitions
                    .get(&group)
                    .is_some_and(|record| self.transfer_to_preferred(replica, record, now))
            {
                led.since = now;
                tasks.transfers.insert(group, now);
            } else if state.is_splitting || tasks.busy.len() >= TASKS_MAX || is_sole_survivor(self.cluster, self.groups)
            {
                // REC-3: the keys that a survivor would sweep may be the last copy.
            } else if state.is_sweeping {
                tasks.busy.insert(group);
                self.propose_for(replica, false, Command::Sweep);
            } else if is_too_large(state, metadata.placement.split_bytes) && !is_measured {
                tasks.busy.insert(group);
                let measured = measure(self.io.link.clone(), state.clone());
                self.io.events.spawn(async move { RaftEvent::Partition(measured.await) });
            }
        }
    }

    /// Returns the command that raises the format level or advances a split, if one is due. Both are idempotent.
    fn urgent_command(
        &self,
        metadata: &Metadata,
        replica: &Replica,
        state: &PartitionState,
        child: Option<(GroupId, &PartitionRecord)>,
    ) -> Option<Command> {
        if state.level < metadata.cluster.level {
            return Some(Command::Raise { level: metadata.cluster.level });
        }
        let last = state.last_split.map(|(child, _)| child);
        if let Some(child) = last.filter(|_| state.is_splitting) {
            // PART-3: a majority that has committed a leader's entry also holds the state that precedes it.
            let committed = self.groups.get(child).and_then(|child| child.status().committed);
            let is_held = committed.is_some_and(|at| at.term > 0)
                || metadata.partitions.get(&child).is_some_and(|record| !record.is_pending);
            planted!(SplitEndsEarly => let is_held = true);
            return is_held.then_some(Command::EndSplit { child });
        }
        if is_sole_survivor(self.cluster, self.groups) {
            let child = child_within(self.states, state).filter(|child| Some(child.group) > last)?;

            return Some(Command::BeginSplit(Box::new(Split {
                at: child.range.start.clone(),
                child: child.group,
                members: Bytes::new(),
            })));
        }
        if let Some(split) = missed_split(metadata, state, replica.raft().leading_term()?) {
            return Some(Command::BeginSplit(Box::new(split)));
        }
        let (child, record) = child.filter(|(child, _)| Some(*child) > last)?;
        // The nodes can differ after a recovery. Do not split then, because the child would wait for lost nodes.
        let members = replica.raft().members();
        record.replicas.iter().all(|it| members.all().any(|(_, location)| location.node == it.node)).then(|| {
            let voters = record.with_role(Role::Voter).map(|it| it.id).collect();
            let members = steps::membership(metadata, vec![voters], record.replicas.iter().map(|it| (it.id, it.node)));
            Command::BeginSplit(Box::new(Split { at: record.start.clone(), child, members: encode(&members).into() }))
        })
    }

    fn propose_for(&self, replica: &Replica, needs_ticket: bool, command: Command) {
        let (group, proposals) = (replica.group(), replica.proposals().clone());
        self.io.events.spawn_on(replica.thread(), async move {
            let started = rt::now();
            let result = match needs_ticket {
                true => proposals.execute_with_ticket(&command).await,
                false => proposals.execute(&command).await,
            };
            let pause = match (result, &command) {
                (Err(reason), _) => {
                    tracing::debug!(%group, %reason, "failed to commit a partition command");
                    RETRY_PAUSE
                }
                (Ok(Outcome::Blocked { .. }), _) => BLOCKED_PAUSE,
                // A sweep yields half of the time to writes.
                (Ok(_), Command::Sweep) => rt::now().saturating_duration_since(started).max(PAUSE),
                (Ok(_), command) => {
                    log_split(group, command);
                    PAUSE
                }
            };
            rt::sleep(pause).await;
            RaftEvent::Partition(PartitionEvent::TaskFinished(group))
        });
    }

    /// Starts a transfer to the preferred leader or, if this replica is losing its vote, to any remaining voter.
    /// Returns whether a transfer started.
    fn transfer_to_preferred(&self, replica: &Replica, record: &PartitionRecord, now: u64) -> bool {
        let me = self.cluster.my_id();
        if replica.raft().is_asleep() && record.leader == me && me.and_then(|me| record.role(me)) == Some(Role::Voter) {
            return false;
        }
        // Do not hand the etcd group back to a former coordinator while the new one has yet to update the record.
        let follows = self.cluster.metadata().is_some_and(|metadata| metadata.follows_coordinator(replica.group()));
        let coordinator = || self.groups.get(META_GROUP).and_then(Replica::leader_node);
        let preferred = transfer::preferred(record, self.policy.keeps_leading_for_snapshot(replica));
        let preferred = preferred
            .filter(|node| if follows { coordinator() == Some(*node) } else { !self.policy.is_on_probation(*node) });
        let voters = replica.raft().members().voter_sets().pop().unwrap_or_default();
        let targets = transfer::targets(record, &voters, replica.id(), preferred);
        targets.into_iter().any(|node| self.policy.transfer_group_to(replica, node, now))
    }
}
