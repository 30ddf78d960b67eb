//! Tracks and monitors this node's replicas, and restarts failed ones individually.

use super::events::RaftEvent;
use super::io::Io;
use super::log_retention::trim_log;
use super::timer::Timer;
use crate::bft::{GROUP, Validator};
use crate::group::Group;
use crate::members::{Metadata, Observations, voters};
use crate::partitions::leaders::Leaders;
use crate::replica::Replica;
use crate::replica::proposals::Pacer;
use crate::rpc::peers::{EntryAges, SAMPLE_MS};
use mareedb_ipc::wire::partition::PartitionState;
use mareedb_ipc::wire::{FIRST_DATA_GROUP, GroupId, META_GROUP, NodeId, ReplicaId};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// Maximum number of failures of one group within [`FAILURES_MS`]. One more makes the process exit.
const FAILURES_MAX: usize = 5;
/// Window for counting failures. Failures that are further apart are considered unrelated.
const FAILURES_MS: u64 = 600_000;
/// Interval at which the logs of sleeping groups are trimmed. It is long because they do not grow.
const TRIM_SLEEPING_MS: u64 = 10_000;

/// What this node knows about its replica of one group, whether or not the replica is running.
#[derive(Default)]
struct Slot {
    registration: Registration,
    /// Whether the node needs the replica for readiness, because storaged held it at startup.
    is_required: bool,
    /// When a new replica started waiting for its parent.
    waiting_since: Option<u64>,
    /// Whether the group hit a storage error. If so, its leadership is not restored in this run.
    had_storage_error: bool,
    failures: Failures,
}

#[derive(Clone, Copy, Default)]
enum Registration {
    #[default]
    Vacant,
    /// The replica is running, starting or being dropped.
    Registered(ReplicaId),
    /// storaged has created the replica but failed to clone it from its parent.
    CloneFailed(ReplicaId),
}

/// This node's Raft replicas.
#[derive(Default)]
pub(super) struct Groups {
    replicas: BTreeMap<GroupId, Replica>,
    /// Replicas that were awake at the last [`Groups::refresh_awake`]. Most loop iterations visit only these.
    awake: Vec<Replica>,
    has_any_woken: Arc<AtomicBool>,
    slots: BTreeMap<GroupId, Slot>,
    have_records: bool,
    trim_sleeping: Timer,
    ages: EntryAges,
    sample: Timer,
    pacer: Pacer,
}

impl Groups {
    pub(super) fn get(&self, group: GroupId) -> Option<&Replica> {
        self.replicas.get(&group)
    }

    pub(super) fn get_mut(&mut self, group: GroupId) -> Option<&mut Replica> {
        self.replicas.get_mut(&group)
    }

    fn slot_mut(&mut self, group: GroupId) -> &mut Slot {
        self.slots.entry(group).or_default()
    }

    pub(super) fn all(&self) -> impl Iterator<Item = &Replica> {
        self.replicas.values()
    }

    pub(super) fn led(&self) -> impl Iterator<Item = &Replica> {
        let leads = |replica: &&Replica| replica.raft().leading_term().is_some();
        self.all().filter(leads)
    }

    pub(super) fn by_id(&self) -> &BTreeMap<GroupId, Replica> {
        &self.replicas
    }

    /// See [`Metadata::has_native_records`].
    pub(super) fn have_records(&self) -> bool {
        self.have_records
    }

    pub(super) fn set_have_records(&mut self, have_records: bool) {
        self.have_records = have_records;
    }

    /// Returns the first group that has a partition record.
    fn first_with_record(&self) -> GroupId {
        GroupId(FIRST_DATA_GROUP.0 + u32::from(!self.have_records))
    }

    /// Whether a group is one of [`Groups::partitions`].
    pub(super) fn has_record(&self, group: GroupId) -> bool {
        group >= self.first_with_record()
    }

    /// Returns the replicas of the groups that every member hosts and that share one leader: the meta group, and the
    /// first partition while it has no record.
    pub(super) fn common(&self) -> impl Iterator<Item = &Replica> {
        self.replicas.range(..self.first_with_record()).map(|(_, replica)| replica)
    }

    /// Returns the replicas of the groups that have a partition record.
    pub(super) fn partitions(&self) -> impl Iterator<Item = &Replica> {
        self.replicas.range(self.first_with_record()..).map(|(_, replica)| replica)
    }

    pub(super) fn awake(&self) -> impl Iterator<Item = &Replica> {
        self.awake.iter()
    }

    /// Returns the replicas in [`Groups::partitions`] that are awake.
    pub(super) fn awake_partitions(&self) -> impl Iterator<Item = &Replica> {
        self.awake().filter(|replica| self.has_record(replica.group()))
    }

    /// Rebuilds the list of awake replicas.
    pub(super) fn refresh_awake(&mut self) {
        let awake = self.all().filter(|replica| !replica.raft().is_asleep());
        self.awake = awake.cloned().collect();
    }

    /// Rebuilds the list of awake replicas if any replica has woken up.
    pub(super) fn refresh_awake_if_woken(&mut self) {
        if self.has_any_woken.swap(false, Ordering::Acquire) {
            self.refresh_awake();
        }
    }

    /// Whether all replicas that the node needs for readiness are running.
    pub(super) fn are_complete(&self) -> bool {
        let runs = |group: &GroupId| self.replicas.contains_key(group);
        let has_data = self.have_records || runs(&FIRST_DATA_GROUP);
        runs(&META_GROUP) && has_data && self.slots.iter().all(|(group, slot)| !slot.is_required || runs(group))
    }

    pub(super) fn are_starting(&self) -> bool {
        self.ids().len() > self.replicas.len()
    }

    /// Returns the groups whose replicas are running, starting or being dropped.
    pub(super) fn ids(&self) -> Vec<GroupId> {
        self.slots.keys().copied().filter(|group| self.registered(*group).is_some()).collect()
    }

    /// Returns the id of a group's replica if it is running, starting or being dropped.
    pub(super) fn registered(&self, group: GroupId) -> Option<ReplicaId> {
        match self.slots.get(&group)?.registration {
            Registration::Registered(replica) => Some(replica),
            _ => None,
        }
    }

    pub(super) fn register(&mut self, group: GroupId, replica: ReplicaId) {
        let slot = self.slot_mut(group);
        slot.registration = Registration::Registered(replica);
        slot.waiting_since = None;
    }

    /// Marks a group's replica as required for readiness.
    pub(super) fn require(&mut self, group: GroupId) {
        self.slot_mut(group).is_required = true;
    }

    /// Marks a replica as being dropped. No other replica of the group is registered until [`Groups::forget`].
    pub(super) fn start_dropping(&mut self, group: GroupId, replica: ReplicaId) {
        self.register(group, replica);
        self.slot_mut(group).is_required = false;
        self.ages.forget(group);
    }

    /// Records a failed clone. The replica must be either registered again or dropped.
    pub(super) fn record_failed_clone(&mut self, group: GroupId) {
        if let Some(replica) = self.registered(group) {
            self.slot_mut(group).registration = Registration::CloneFailed(replica);
        }
    }

    pub(super) fn failed_clone(&self, group: GroupId) -> Option<ReplicaId> {
        match self.slots.get(&group)?.registration {
            Registration::CloneFailed(replica) => Some(replica),
            _ => None,
        }
    }

    pub(super) fn forget(&mut self, group: GroupId) {
        self.slot_mut(group).registration = Registration::Vacant;
    }

    /// Returns the milliseconds since this was first called for an unregistered group.
    pub(super) fn waited_ms(&mut self, group: GroupId, now: u64) -> u64 {
        now - *self.slot_mut(group).waiting_since.get_or_insert(now)
    }

    pub(super) fn had_storage_error(&self, group: GroupId) -> bool {
        self.slots.get(&group).is_some_and(|slot| slot.had_storage_error)
    }

    pub(super) fn pacer(&self) -> &Pacer {
        &self.pacer
    }

    pub(super) fn ages(&self) -> &EntryAges {
        &self.ages
    }

    /// Shuts down all replicas permanently.
    pub(super) fn shut_down_all(&mut self) {
        for replica in std::mem::take(&mut self.replicas).into_values() {
            replica.thread().clone().spawn(async move { replica.shut_down().await });
        }
        self.awake.clear();
    }

    pub(super) fn add(&mut self, replica: Replica) {
        replica.raft().report_wakes_to(self.has_any_woken.clone());
        self.replicas.insert(replica.group(), replica);
        self.refresh_awake();
    }

    /// Removes a replica. The caller is responsible for shutting it down and restarting it.
    pub(super) fn remove(&mut self, group: GroupId) -> Option<Replica> {
        self.awake.retain(|replica| replica.group() != group);
        self.replicas.remove(&group)
    }

    /// Samples the logs and restarts each group whose Raft instance has failed, using the same steps as at process
    /// startup. Other groups are unaffected.
    pub(super) fn monitor(&mut self, io: &Io, quarantined: &BTreeSet<GroupId>, now: u64) {
        if !self.sample.fires(now, SAMPLE_MS) {
            return;
        }
        let mut failed = Vec::new();
        for replica in &self.awake {
            let (group, status) = (&replica.group(), replica.status());
            // A quarantined replica applies nothing, and has its own limit.
            let has_backlog = status.applied < status.committed && !quarantined.contains(group);
            replica.catch_up_pace().update(&io.storage_status_page, has_backlog);
            if let Some(failure) = &status.stopped {
                tracing::error!(%group, reason = failure.message, "the group failed; restarting it");
                failed.push((*group, failure.is_storage_error));
            }
            match status.last.filter(|_| status.is_leader()) {
                Some(last) => {
                    self.ages.sample(*group, last, now);
                    replica.ensure_first_entry();
                }
                None => {
                    self.ages.forget(*group);
                    // A second reading could show this replica itself, which runs on another thread.
                    if let Some(leader) = status.leader.and_then(|leader| status.members.location(leader)) {
                        replica.election_cause().set_leader(leader.node);
                    }
                }
            }
        }
        for (group, by_storage) in failed {
            let slot = self.slot_mut(group);
            // Repeated failures are not transient. Exit with a diagnostic so that the next run starts afresh.
            assert!(
                slot.failures.record_failure(now) <= FAILURES_MAX,
                "{group} failed more than {FAILURES_MAX} times within {FAILURES_MS} ms"
            );
            slot.had_storage_error |= by_storage;
            self.restart(io, group);
        }
    }

    pub(super) fn restart(&mut self, io: &Io, group: GroupId) {
        if let Some(replica) = self.remove(group) {
            io.events.spawn_on(&replica.thread().clone(), async move {
                replica.shut_down().await;
                RaftEvent::ReplicaStopped(group)
            });
        }
    }

    /// Limits the size of the logs. TL-6: a quarantined replica is skipped, because its rebuilt state needs the log.
    pub(super) fn trim_logs(&mut self, io: &Io, quarantined: &BTreeSet<GroupId>, now: u64) {
        let replicas: Vec<&Replica> = match self.trim_sleeping.fires(now, TRIM_SLEEPING_MS) {
            true => self.all().collect(),
            false => self.awake().collect(),
        };
        for replica in replicas.into_iter().filter(|replica| !quarantined.contains(&replica.group())) {
            trim_log(io, replica, if replica.raft().is_asleep() { self.replicas.len() } else { self.awake.len() });
        }
    }

    /// Resets the replication backoff for a peer that is reachable again.
    pub(super) fn resume_replication(&self, io: &Io, addr: &str) {
        for replica in self.led() {
            let members = replica.raft().members();
            let followers = members.all().filter(|(_, location)| io.rpc.addresses().resolve(location) == addr);
            let followers = followers.map(|(id, _)| id).collect();
            let raft = replica.raft().clone();
            replica.thread().spawn(async move {
                if let Err(error) = raft.reset_backoff(followers).await {
                    tracing::debug!(%error, "failed to reset the replication backoff");
                }
            });
        }
    }

    /// Returns the nodes that vote in all groups without a partition record.
    pub(super) fn voters(&self) -> BTreeSet<NodeId> {
        let all = self.common().map(voting_nodes);
        all.reduce(|all, more| &all & &more).unwrap_or_default()
    }

    /// Returns the desired voters.
    pub(super) fn desired_voters(&self, metadata: &Metadata, observed: &Observations, me: NodeId) -> BTreeSet<NodeId> {
        let meta = self.get(META_GROUP).map(|meta| meta.raft().members());
        let meta = meta.map(|members| members.to_membership()).unwrap_or_default();
        let last = meta.voters.last().into_iter().flatten();
        let nodes = last.filter_map(|replica| meta.locations.get(replica));
        let current: BTreeSet<NodeId> = nodes.map(|location| location.node).collect();
        voters::desired(&current, me, metadata, observed)
    }
}

/// Returns the nodes that vote in a replica's group.
pub(super) fn voting_nodes(replica: &Replica) -> BTreeSet<NodeId> {
    let members = replica.raft().members();
    let voters = members.voters();
    members.all().filter(|(id, _)| voters.contains(id)).map(|(_, location)| location.node).collect()
}

#[derive(Default)]
struct Failures(VecDeque<u64>);

impl Failures {
    /// Records a failure and returns the number of failures within [`FAILURES_MS`], including this one.
    fn record_failure(&mut self, now: u64) -> usize {
        self.0.push_back(now);
        while self.0.front().is_some_and(|at| now - at > FAILURES_MS) {
            self.0.pop_front();
        }
        self.0.len()
    }
}

/// A borrow of this node's replicas in either consensus mode.
pub(super) enum Engine<'a> {
    /// The Raft replicas, the reports that show which nodes are online while a partition sleeps, and the states of the
    /// local partitions.
    Raft(&'a mut Groups, &'a Leaders, &'a BTreeMap<GroupId, PartitionState>),
    /// The validator, if it is running.
    Bft(Option<&'a mut Validator>),
}

impl Engine<'_> {
    /// Returns the groups that this node has, or is about to start.
    pub(super) fn group_ids(&self) -> Vec<GroupId> {
        match self {
            Engine::Raft(groups, ..) => groups.ids(),
            Engine::Bft(_) => vec![GROUP],
        }
    }

    /// Returns this node's Raft replica or BFT validator for a group.
    pub(super) fn group(&self, id: GroupId) -> Option<&dyn Group> {
        match self {
            Engine::Raft(groups, ..) => Some(groups.get(id)?),
            Engine::Bft(validator) => Some(validator.as_deref().filter(|_| id == GROUP)?),
        }
    }

    pub(super) fn replica(&self, id: GroupId) -> Option<&Replica> {
        match self {
            Engine::Raft(groups, ..) => groups.get(id),
            Engine::Bft(_) => None,
        }
    }

    /// Returns whether this node's replica of a partition still has keys that a split has given to another one.
    pub(super) fn is_sweeping(&self, id: GroupId) -> bool {
        matches!(self, Engine::Raft(.., states) if states.get(&id).is_some_and(|state| state.is_sweeping))
    }

    pub(super) fn validator(&self) -> Option<&Validator> {
        match self {
            Engine::Raft(..) => None,
            Engine::Bft(validator) => validator.as_deref(),
        }
    }

    /// Makes a restarted storaged reapply the entries that its previous run had applied in one shard's groups. Otherwise
    /// readers would have to wait for the next write.
    pub(super) fn apply_again(&self, is_in_shard: impl Fn(GroupId) -> bool) {
        for group in self.group_ids().into_iter().filter(|id| is_in_shard(*id)).filter_map(|id| self.group(id)) {
            group.apply_again();
        }
    }
}

/// Returns the nodes that are joining a cluster in BFT mode and have nearly caught up.
pub(super) fn caught_up_joiners(validator: &Validator) -> impl Iterator<Item = NodeId> {
    let config = validator.config();
    config.members().filter(|node| !config.is_validator(*node) && validator.is_caught_up(*node))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failures_that_are_far_apart_are_not_counted_together() {
        let mut failures = Failures::default();
        for number in 0..100 {
            assert_eq!(failures.record_failure(number * (FAILURES_MS + 1)), 1);
        }
        let now = 100 * (FAILURES_MS + 1);
        let counted: Vec<usize> = (0..3).map(|number| failures.record_failure(now + number)).collect();
        assert_eq!(counted, [1, 2, 3]);
    }
}
