//! Tracks and monitors this node's replicas, restarts failed ones individually, and limits the size of their logs.

use super::Host;
use super::bft::Bft;
use super::events::Event;
use super::timer::Timer;
use crate::group::{ENTRIES_MAX, ENTRIES_RETAINED, Group};
use crate::replica::Replica;
use crate::rpc::peers::{EntryAges, SAMPLE_MS};
use crate::{bft, rt};
use mareedb_ipc::Gauge;
use mareedb_ipc::wire::stable::command::Rules;
use mareedb_ipc::wire::{FIRST_DATA_GROUP, GroupId, LogPosition, META_GROUP, ReplicaId};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// Multiple of `storage.log_retain_bytes` that is retained for lagging members. See [`catch_up_size_max`].
const RETAIN_FOR_MEMBERS: u64 = 32;
/// Maximum number of entries that a log retains for lagging members.
const ENTRIES_FOR_MEMBERS_MAX: u64 = 2_000_000;
/// Maximum number of failures of one group within [`FAILURES_MS`]. One more makes the process exit.
const FAILURES_MAX: usize = 5;
/// Window for counting failures. Failures that are further apart are considered unrelated.
const FAILURES_MS: u64 = 600_000;
/// Interval at which the logs of sleeping groups are trimmed. It is long because they do not grow.
const TRIM_SLEEPING_MS: u64 = 10_000;

#[derive(Default)]
pub(super) struct Groups {
    replicas: BTreeMap<GroupId, Replica>,
    /// Replicas that were awake at the last [`Groups::refresh_awake`]. Most loop iterations visit only these.
    awake: Vec<Replica>,
    has_any_woken: Arc<AtomicBool>,
    /// Replicas that are running, starting or being dropped.
    registered: BTreeMap<GroupId, ReplicaId>,
    /// Replicas that storaged has created but failed to clone from their parent.
    failed_clones: BTreeMap<GroupId, ReplicaId>,
    /// Groups that storaged held at startup.
    required: BTreeSet<GroupId>,
    /// When each new replica started waiting for its parent.
    waiting: BTreeMap<GroupId, u64>,
    have_records: bool,
    trim_sleeping: Timer,
    /// Groups that hit a storage error. Their leadership is not restored in this run.
    with_storage_errors: BTreeSet<GroupId>,
    failures: BTreeMap<GroupId, Failures>,
    ages: EntryAges,
    sample: Timer,
}

impl Groups {
    pub(super) fn get(&self, group: GroupId) -> Option<&Replica> {
        self.replicas.get(&group)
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

    /// See [`Metadata::has_native_records`](crate::members::Metadata::has_native_records).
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
        if self.has_any_woken.swap(false, Ordering::Relaxed) {
            self.refresh_awake();
        }
    }

    /// Whether all replicas that the node needs for readiness are running.
    pub(super) fn are_complete(&self) -> bool {
        let runs = |group: &GroupId| self.replicas.contains_key(group);
        let has_data = self.have_records || runs(&FIRST_DATA_GROUP);
        runs(&META_GROUP) && has_data && self.required.iter().all(runs)
    }

    pub(super) fn are_starting(&self) -> bool {
        self.registered.len() > self.replicas.len()
    }

    /// Returns the id of a group's replica if it is running, starting or being dropped.
    pub(super) fn registered(&self, group: GroupId) -> Option<ReplicaId> {
        self.registered.get(&group).copied()
    }

    pub(super) fn register(&mut self, group: GroupId, replica: ReplicaId) {
        self.registered.insert(group, replica);
        self.waiting.remove(&group);
        self.failed_clones.remove(&group);
    }

    /// Marks a group's replica as required for readiness.
    pub(super) fn require(&mut self, group: GroupId) {
        self.required.insert(group);
    }

    /// Marks a replica as being dropped. No other replica of the group is registered until [`Groups::forget`].
    pub(super) fn start_dropping(&mut self, group: GroupId, replica: ReplicaId) {
        self.register(group, replica);
        self.required.remove(&group);
        self.ages.forget(group);
    }

    /// Records a failed clone. The replica must be either registered again or dropped.
    pub(super) fn record_failed_clone(&mut self, group: GroupId) {
        self.failed_clones.extend(self.registered.remove_entry(&group));
    }

    pub(super) fn failed_clone(&self, group: GroupId) -> Option<ReplicaId> {
        self.failed_clones.get(&group).copied()
    }

    pub(super) fn forget(&mut self, group: GroupId) {
        self.registered.remove(&group);
    }

    /// Returns the milliseconds since this was first called for an unregistered group.
    pub(super) fn waited_ms(&mut self, group: GroupId, now: u64) -> u64 {
        now - *self.waiting.entry(group).or_insert(now)
    }

    pub(super) fn had_storage_error(&self, group: GroupId) -> bool {
        self.with_storage_errors.contains(&group)
    }

    pub(super) fn ages(&self) -> &EntryAges {
        &self.ages
    }

    /// Shuts down all replicas permanently.
    pub(super) fn shut_down_all(&mut self) {
        for replica in std::mem::take(&mut self.replicas).into_values() {
            rt::spawn(async move { replica.shut_down().await });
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
}

#[derive(Default)]
struct Failures(VecDeque<u64>);

impl Failures {
    /// Records a failure and returns the number of failures within [`FAILURES_MS`], including this one.
    fn add(&mut self, now: u64) -> usize {
        self.0.push_back(now);
        while self.0.front().is_some_and(|at| now - at > FAILURES_MS) {
            self.0.pop_front();
        }
        self.0.len()
    }
}

/// Returns the highest index, at most `upto`, that can be purged now. Purged entries must be covered by a snapshot, and
/// Raft must have received their outcomes.
///
/// storaged may have applied and snapshotted entries whose outcomes Raft has not received yet, and Raft can request
/// outcomes only for entries that are still in the log.
fn purgeable(upto: u64, snapshot: Option<u64>, applied: Option<u64>) -> Option<u64> {
    Some(upto.min(snapshot?).min(applied?))
}

/// Whether a new snapshot, which covers only applied entries, would allow more entries to be purged.
fn needs_snapshot(upto: Option<u64>, snapshot: Option<u64>, applied: Option<u64>) -> bool {
    snapshot < upto.min(applied)
}

/// Returns the maximum log size to retain for lagging members. `free` is 0 if it is not known yet.
///
/// The limit leaves as much free space as the log files occupy. On a full disk, even the snapshot that allows the log
/// to be purged could not be written.
fn catch_up_size_max(retain: u64, data: u64, files: u64, free: u64) -> u64 {
    // Once the log is larger than the data, catching up from a snapshot is at least as fast.
    let limit = retain.saturating_mul(RETAIN_FOR_MEMBERS).max(data);
    if free == 0 {
        return limit;
    }
    limit.min(files.saturating_add(free) / 2).max(retain)
}

/// Whether a log is too large to retain entries for lagging members. `files` is the size of its files, or 0 if unknown.
/// It is preferred to `size`, the sum of the entry sizes, which may be a large overestimate after a restart.
fn is_full(files: u64, size: u64, entries: u64, max: u64) -> bool {
    let bytes = if files > 0 { files } else { size };
    bytes > max || entries > ENTRIES_FOR_MEMBERS_MAX
}

impl Host {
    /// Returns this node's Raft replica or BFT validator for a group.
    pub(super) fn group(&self, id: GroupId) -> Option<&dyn Group> {
        match self.validator() {
            Some(validator) if id == bft::GROUP => Some(validator),
            _ => Some(self.groups.replicas.get(&id)?),
        }
    }

    /// Returns this node's Raft replica or BFT validator for a group, mutably.
    pub(super) fn group_mut(&mut self, id: GroupId) -> Option<&mut dyn Group> {
        match self.bft.as_mut().and_then(Bft::validator_mut) {
            Some(validator) if id == bft::GROUP => Some(validator),
            _ => Some(self.groups.replicas.get_mut(&id)?),
        }
    }

    /// The groups that this node has, or is about to start.
    pub(super) fn group_ids(&self) -> Vec<GroupId> {
        match self.bft {
            Some(_) => vec![bft::GROUP],
            None => self.groups.registered.keys().copied().collect(),
        }
    }

    /// Makes a restarted storaged reapply the entries that its previous run had applied. Otherwise readers would have
    /// to wait for the next write.
    pub(super) fn apply_again(&self) {
        for group in self.group_ids().into_iter().filter_map(|id| self.group(id)) {
            group.apply_again();
        }
    }

    /// Samples the logs and restarts each group whose Raft instance has failed, using the same steps as at process
    /// startup. Other groups are unaffected.
    pub(super) fn monitor_groups(&mut self, now: u64) {
        if !self.groups.sample.fires(now, SAMPLE_MS) {
            return;
        }
        let mut failed = Vec::new();
        for replica in &self.groups.awake {
            let (group, status) = (&replica.group(), replica.status());
            if let Some(failure) = &status.stopped {
                tracing::error!(%group, reason = failure.message, "the group failed; restarting it");
                failed.push((*group, failure.is_storage_error));
            }
            match status.last.filter(|_| status.is_leader()) {
                Some(last) => {
                    self.groups.ages.sample(*group, last, now);
                    replica.ensure_first_entry();
                }
                None => {
                    self.groups.ages.forget(*group);
                    if let Some(leader) = replica.leader_node() {
                        replica.election_cause().set_leader(leader);
                    }
                }
            }
        }
        for (group, by_storage) in failed {
            // Repeated failures are not transient. Exit with a diagnostic so that the next run starts afresh.
            assert!(
                self.groups.failures.entry(group).or_default().add(now) <= FAILURES_MAX,
                "{group} failed more than {FAILURES_MAX} times within {FAILURES_MS} ms"
            );
            if by_storage {
                self.groups.with_storage_errors.insert(group);
            }
            self.restart_group(group);
        }
    }

    pub(super) fn restart_group(&mut self, group: GroupId) {
        if let Some(replica) = self.groups.remove(group) {
            self.events.spawn(async move {
                replica.shut_down().await;
                Event::ReplicaStopped(group)
            });
        }
    }

    /// Whether a replica's log is too large to keep retaining entries that are still needed.
    pub(super) fn is_log_full(&self, replica: &Replica) -> bool {
        self.is_too_large(replica.log().size(), replica.log().entry_count())
    }

    /// Whether a log of `size` bytes and `entries` entries is too large to keep retaining needed entries.
    pub(super) fn is_too_large(&self, size: u64, entries: u64) -> bool {
        let retain = self.config.storage.log_retain_bytes;
        let files = self.storage_status_page.get(Gauge::LogFileBytes);
        let data = self.storage_status_page.get(Gauge::DataBytes);
        let free = self.storage_status_page.get(Gauge::FreeBytes);
        is_full(files, size, entries, catch_up_size_max(retain, data, files, free))
    }

    /// Purges logs that exceed their share of `storage.log_retain_bytes` or have too many entries, once a snapshot
    /// covers the entries. Entries that members need to catch up are retained, within limits (ADR 21).
    pub(super) fn trim_logs(&mut self, now: u64) {
        let (all, awake) = (self.groups.replicas.len(), self.groups.awake().count());
        let also_sleeping = self.groups.trim_sleeping.fires(now, TRIM_SLEEPING_MS);
        let retain = self.config.storage.log_retain_bytes;
        let files = self.storage_status_page.get(Gauge::LogFileBytes);
        let replicas: Vec<&Replica> = match also_sleeping {
            true => self.groups.all().collect(),
            false => self.groups.awake().collect(),
        };
        for replica in replicas {
            // TL-6: a quarantined replica applies nothing, and its rebuilt state will need the log.
            if self.tamperlock.quarantine(replica.group()).is_some() {
                continue;
            }
            let log = replica.log();
            let mut share = retain / if replica.raft().is_asleep() { all } else { awake } as u64;
            if files > retain {
                // Small writes occupy whole blocks and only whole files are deleted, so shrink the share by the factor
                // by which the files exceed the limit. Always retain enough for a follower that was briefly offline.
                let fitting = u128::from(log.size()) * u128::from(retain);
                let fitting = u64::try_from(fitting / u128::from(files)).unwrap_or(u64::MAX);
                share = share.min(fitting.max(retain / 16));
            }
            let has_too_many_entries = log.entry_count() > ENTRIES_MAX;
            let beyond = has_too_many_entries.then(|| log.purge_index_for_entries(ENTRIES_RETAINED)).flatten();
            let beyond = beyond.max(log.purge_index_for_bytes(share));
            let is_full = self.is_log_full(replica);
            let status = replica.status();
            let index = |at: Option<LogPosition>| at.map(|at| at.index);
            let purged = index(status.purged);
            let matched = |member: ReplicaId| *status.matched.get(&member)?;
            let needed = replica.catching_up().common_entry(purged, matched);
            let needed = needed.filter(|_| !is_full);
            let (snapshot, applied) = (index(status.snapshot), index(status.applied));
            let upto = beyond.map(|beyond| beyond.min(needed.unwrap_or(beyond)));
            let purge = upto.and_then(|upto| purgeable(upto, snapshot, applied)).filter(|upto| Some(*upto) > purged);
            replica.catching_up().give_up_below(purge.filter(|_| is_full).unwrap_or(0));
            let needs_snapshot = needs_snapshot(upto, snapshot, applied);
            if purge.is_none() && !needs_snapshot {
                continue;
            }
            let raft = replica.raft().clone();
            rt::spawn(async move {
                let mut result = Ok(());
                if let Some(upto) = purge {
                    result = raft.purge(upto).await;
                }
                if needs_snapshot && result.is_ok() {
                    result = raft.snapshot().await;
                }
                if let Err(error) = result {
                    tracing::debug!(%error, "failed to purge or snapshot the log");
                }
            });
        }
    }

    /// Returns the settings that this node writes to the log when it leads.
    pub(super) fn rules(&self) -> Rules {
        let (limits, storage) = (&self.config.limits, &self.config.storage);
        Rules {
            quota_bytes: storage.quota_bytes,
            idempotency_keys_max: limits.idempotency_keys_max,
            idempotency_ttl_ms: limits.idempotency_ttl_ms,
            session_ttl_ms: limits.session_ttl_ms,
            history_ms: storage.history_ms,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn purged_entries_are_covered_and_applied() {
        for (upto, snapshot, applied, expected) in [
            (30, Some(40), Some(50), Some(30)),
            (30, Some(30), Some(30), Some(30)),
            (30, Some(29), Some(50), Some(29)),
            (30, None, Some(50), None),
            // storaged is ahead: its snapshot covers entries whose outcomes Raft has not received yet.
            (30, Some(40), Some(20), Some(20)),
            (30, Some(10), Some(20), Some(10)),
            (30, Some(40), None, None),
        ] {
            let actual = purgeable(upto, snapshot, applied);
            assert_eq!(actual, expected, "{upto} {snapshot:?} {applied:?}");
        }
    }

    #[test]
    fn snapshot_is_built_only_if_it_allows_a_purge() {
        for (upto, snapshot, applied, expected) in [
            (Some(30), None, Some(50), true),
            (Some(30), Some(29), Some(50), true),
            (Some(30), Some(30), Some(50), false),
            (None, None, Some(50), false),
            // Without a quorum more is written than can be applied.
            (Some(30), Some(10), Some(20), true),
            (Some(30), Some(20), Some(20), false),
            (Some(30), None, None, false),
        ] {
            let actual = needs_snapshot(upto, snapshot, applied);
            assert_eq!(actual, expected, "{upto:?} {snapshot:?} {applied:?}");
        }
    }

    #[test]
    fn log_retained_for_lagging_members_does_not_fill_the_disk() {
        const RETAIN: u64 = 32 << 20;
        let gib = |count: u64| count << 30;
        for (data, files, free, expected) in [
            (0, gib(1), gib(1000), RETAIN_FOR_MEMBERS * RETAIN),
            (gib(60), gib(30), gib(1000), gib(60)),
            // 17.5 GiB
            (gib(60), gib(30), gib(5), gib(35) / 2),
            (gib(60), RETAIN, 1, RETAIN),
            (gib(60), gib(30), 0, gib(60)),
        ] {
            let actual = catch_up_size_max(RETAIN, data, files, free);
            assert_eq!(actual, expected, "{data} {files} {free}");
        }
    }

    /// LIVE-4: a restored leader overestimates entry sizes, and would otherwise purge entries that a member is missing.
    #[test]
    fn file_size_decides_whether_a_log_is_full() {
        let has_too_many_entries = ENTRIES_FOR_MEMBERS_MAX + 1;
        for (files, size, entries, expected) in [
            (100, 900, 1, false),
            (100, 0, 1, false),
            (101, 0, 1, true),
            (0, 100, 1, false),
            (0, 101, 1, true),
            (100, 100, has_too_many_entries, true),
        ] {
            let actual = is_full(files, size, entries, 100);
            assert_eq!(actual, expected, "{files} {size} {entries}");
        }
    }

    #[test]
    fn failures_that_are_far_apart_are_not_counted_together() {
        let mut failures = Failures::default();
        for number in 0..100 {
            assert_eq!(failures.add(number * (FAILURES_MS + 1)), 1);
        }
        let now = 100 * (FAILURES_MS + 1);
        let counted: Vec<usize> = (0..3).map(|number| failures.add(now + number)).collect();
        assert_eq!(counted, [1, 2, 3]);
    }
}
