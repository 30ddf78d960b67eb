//! The replicas of this node: started, watched, restarted alone when they fail, their logs bounded.

use super::Host;
use super::bft::Bft;
use super::events::Event;
use super::timer::Timer;
use crate::group::{ENTRIES_KEPT, ENTRIES_MAX, Group};
use crate::replica::Replica;
use crate::rpc::peers::{EntryAges, SAMPLE_MS};
use crate::{bft, rt};
use mareedb_ipc::Gauge;
use mareedb_ipc::wire::lasting::command::Rules;
use mareedb_ipc::wire::{FIRST_DATA_GROUP, GroupId, LogPosition, META_GROUP, ReplicaId};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// Times `storage.log_retain_bytes`, see [`waiting_size_max`].
const RETAIN_FOR_MEMBERS: u64 = 32;
/// Entries up to which a log waits for members.
const ENTRIES_FOR_MEMBERS_MAX: u64 = 2_000_000;
/// The process ends when a group fails more often within [`FAILURES_MS`].
const FAILURES_MAX: usize = 5;
/// Failures that are further apart have nothing to do with each other.
const FAILURES_MS: u64 = 600_000;
/// The logs of sleeping groups are bounded so often: they do not grow.
const BOUND_SLEEPING_MS: u64 = 10_000;

#[derive(Default)]
pub(super) struct Groups {
    replicas: BTreeMap<GroupId, Replica>,
    /// Those that were awake at the last [`Groups::sort_out_sleeping`]: most turns of the main loop look at these alone.
    awake: Vec<Replica>,
    has_any_woken: Arc<AtomicBool>,
    /// Those that run, start or are being dropped.
    begun: BTreeMap<GroupId, ReplicaId>,
    /// Those that storaged has created, and whose cut has failed.
    uncut: BTreeMap<GroupId, ReplicaId>,
    /// Those that storaged held at the start.
    needed: BTreeSet<GroupId>,
    /// Since when a new replica waits for its parent.
    waiting: BTreeMap<GroupId, u64>,
    have_rows: bool,
    bound_sleeping: Timer,
    /// Groups that met a storage error: their leadership is not restored in this run.
    doubtful: BTreeSet<GroupId>,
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

    /// Whether the partitions have rows. Until then there is one, whose members are those of the meta group.
    pub(super) fn have_rows(&self) -> bool {
        self.have_rows
    }

    pub(super) fn set_have_rows(&mut self, have_rows: bool) {
        self.have_rows = have_rows;
    }

    /// The first group that has a row.
    fn first_with_row(&self) -> GroupId {
        GroupId(FIRST_DATA_GROUP.0 + u32::from(!self.have_rows))
    }

    /// Whether a group is one of [`Groups::partitions`].
    pub(super) fn has_row(&self, group: GroupId) -> bool {
        group >= self.first_with_row()
    }

    /// The groups of which each member has a replica, and which one node leads: the meta group, and a partition without a row.
    pub(super) fn common(&self) -> impl Iterator<Item = &Replica> {
        self.replicas.range(..self.first_with_row()).map(|(_, replica)| replica)
    }

    /// All others.
    pub(super) fn partitions(&self) -> impl Iterator<Item = &Replica> {
        self.replicas.range(self.first_with_row()..).map(|(_, replica)| replica)
    }

    pub(super) fn awake(&self) -> impl Iterator<Item = &Replica> {
        self.awake.iter()
    }

    /// Those of [`Groups::partitions`] that are awake.
    pub(super) fn awake_partitions(&self) -> impl Iterator<Item = &Replica> {
        self.awake().filter(|replica| self.has_row(replica.group()))
    }

    /// Notes which replicas are awake.
    pub(super) fn sort_out_sleeping(&mut self) {
        let awake = self.all().filter(|replica| !replica.raft().is_asleep());
        self.awake = awake.cloned().collect();
    }

    /// The same, if any has woken.
    pub(super) fn note_woken(&mut self) {
        if self.has_any_woken.swap(false, Ordering::Relaxed) {
            self.sort_out_sleeping();
        }
    }

    /// Whether all replicas run that the node needs to be ready.
    pub(super) fn are_complete(&self) -> bool {
        let runs = |group: &GroupId| self.replicas.contains_key(group);
        let has_data = self.have_rows || runs(&FIRST_DATA_GROUP);
        runs(&META_GROUP) && has_data && self.needed.iter().all(runs)
    }

    pub(super) fn are_starting(&self) -> bool {
        self.begun.len() > self.replicas.len()
    }

    /// The replica of a group that runs, starts or is being dropped.
    pub(super) fn begun(&self, group: GroupId) -> Option<ReplicaId> {
        self.begun.get(&group).copied()
    }

    pub(super) fn begin(&mut self, group: GroupId, replica: ReplicaId) {
        self.begun.insert(group, replica);
        self.waiting.remove(&group);
        self.uncut.remove(&group);
    }

    /// The node is not ready without this replica.
    pub(super) fn need(&mut self, group: GroupId) {
        self.needed.insert(group);
    }

    /// No other replica of the group is begun until [`Groups::forget`].
    pub(super) fn begin_to_drop(&mut self, group: GroupId, replica: ReplicaId) {
        self.begin(group, replica);
        self.needed.remove(&group);
        self.ages.forget(group);
    }

    /// It may be begun again, and has to be dropped if it is not.
    pub(super) fn note_uncut(&mut self, group: GroupId) {
        self.uncut.extend(self.begun.remove_entry(&group));
    }

    pub(super) fn uncut(&self, group: GroupId) -> Option<ReplicaId> {
        self.uncut.get(&group).copied()
    }

    pub(super) fn forget(&mut self, group: GroupId) {
        self.begun.remove(&group);
    }

    /// Milliseconds since the first call for a group that is not begun.
    pub(super) fn waited_ms(&mut self, group: GroupId, now: u64) -> u64 {
        now - *self.waiting.entry(group).or_insert(now)
    }

    pub(super) fn is_doubtful(&self, group: GroupId) -> bool {
        self.doubtful.contains(&group)
    }

    pub(super) fn ages(&self) -> &EntryAges {
        &self.ages
    }

    /// Ends all replicas, for ever.
    pub(super) fn end_all(&mut self) {
        for replica in std::mem::take(&mut self.replicas).into_values() {
            rt::spawn(async move { replica.shut_down().await });
        }
        self.awake.clear();
    }

    pub(super) fn add(&mut self, replica: Replica) {
        replica.raft().report_wakes_to(self.has_any_woken.clone());
        self.replicas.insert(replica.group(), replica);
        self.sort_out_sleeping();
    }

    /// Takes a replica out. The caller ends it, and has it started again.
    pub(super) fn remove(&mut self, group: GroupId) -> Option<Replica> {
        self.awake.retain(|replica| replica.group() != group);
        self.replicas.remove(&group)
    }
}

#[derive(Default)]
struct Failures(VecDeque<u64>);

impl Failures {
    /// Returns how many there were within [`FAILURES_MS`], this one included.
    fn add(&mut self, now: u64) -> usize {
        self.0.push_back(now);
        while self.0.front().is_some_and(|at| now - at > FAILURES_MS) {
            self.0.pop_front();
        }
        self.0.len()
    }
}

/// Up to which index to purge now, if the log may be purged up to `upto`: a snapshot has to cover the entries, and raft to know their outcomes.
///
/// storaged may have applied and covered entries whose outcomes raft has not got yet: raft asks for outcomes by entries that are in the log.
fn purgeable(upto: u64, snapshot: Option<u64>, applied: Option<u64>) -> Option<u64> {
    Some(upto.min(snapshot?).min(applied?))
}

/// Whether a new snapshot would let more be purged: it covers what is applied, and no more.
fn needs_snapshot(upto: Option<u64>, snapshot: Option<u64>, applied: Option<u64>) -> bool {
    snapshot < upto.min(applied)
}

/// The size up to which a log waits for members. It leaves as much of the disk free as the log's files take: on a full one not even the snapshot
/// could be written that lets the log be purged. `free` 0: unknown yet.
fn waiting_size_max(retain: u64, data: u64, files: u64, free: u64) -> u64 {
    // A log that is larger than the data is no faster way to catch up than a snapshot.
    let most = retain.saturating_mul(RETAIN_FOR_MEMBERS).max(data);
    if free == 0 {
        return most;
    }
    most.min(files.saturating_add(free) / 2).max(retain)
}

/// Whether a log is too large to wait for members. `files`: the size of its files, 0 if unknown yet; after a restart `size`, the sum of its
/// entries, is a guess that may be far too large.
fn is_full(files: u64, size: u64, entries: u64, max: u64) -> bool {
    let bytes = if files > 0 { files } else { size };
    bytes > max || entries > ENTRIES_FOR_MEMBERS_MAX
}

impl Host {
    /// This node's part in a group, in either mode.
    pub(super) fn group(&self, id: GroupId) -> Option<&dyn Group> {
        match self.validator() {
            Some(validator) if id == bft::GROUP => Some(validator),
            _ => Some(self.groups.replicas.get(&id)?),
        }
    }

    /// The same, for calls.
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
            None => self.groups.begun.keys().copied().collect(),
        }
    }

    /// Has a restarted storaged apply what its previous run had applied: readers wait for that, and not only until the next write.
    pub(super) fn apply_again(&self) {
        for group in self.group_ids().into_iter().filter_map(|id| self.group(id)) {
            group.apply_again();
        }
    }

    /// Samples the logs, and restarts groups whose raft has failed, alone, by the same steps as after a restart of the
    /// process.
    pub(super) fn watch_groups(&mut self, now: u64) {
        if !self.groups.sample.fires(now, SAMPLE_MS) {
            return;
        }
        let mut failed = Vec::new();
        for replica in &self.groups.awake {
            let (group, status) = (&replica.group(), replica.status());
            if let Some(ended) = &status.ended {
                tracing::error!(%group, why = ended.why, "the group has failed; it restarts");
                failed.push((*group, ended.by_storage));
            }
            match status.last.filter(|_| status.leads()) {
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
            // Repeated failures are no accident: the process ends with evidence, and its next run starts over.
            assert!(
                self.groups.failures.entry(group).or_default().add(now) <= FAILURES_MAX,
                "{group} has ended, and did so {FAILURES_MAX} times within {FAILURES_MS} ms"
            );
            if by_storage {
                self.groups.doubtful.insert(group);
            }
            self.restart_group(group);
        }
    }

    pub(super) fn restart_group(&mut self, group: GroupId) {
        if let Some(replica) = self.groups.remove(group) {
            self.events.spawn(async move {
                replica.shut_down().await;
                Event::ReplicaEnded(group)
            });
        }
    }

    /// Whether a log is too large to wait any longer for who needs its entries.
    pub(super) fn is_log_full(&self, replica: &Replica) -> bool {
        self.is_too_large(replica.log().size(), replica.log().entry_count())
    }

    /// The same for a log with so many bytes and entries.
    pub(super) fn is_too_large(&self, size: u64, entries: u64) -> bool {
        let retain = self.config.storage.log_retain_bytes;
        let files = self.storage_board.get(Gauge::LogFileBytes);
        let data = self.storage_board.get(Gauge::DataBytes);
        let free = self.storage_board.get(Gauge::FreeBytes);
        is_full(files, size, entries, waiting_size_max(retain, data, files, free))
    }

    /// Purges logs that are larger than their share of `storage.log_retain_bytes`, or have too many entries, once a snapshot covers those. The
    /// entries that members need to catch up stay, within bounds (ADR 21).
    pub(super) fn bound_logs(&mut self, now: u64) {
        let (all, awake) = (self.groups.replicas.len(), self.groups.awake().count());
        let also_sleeping = self.groups.bound_sleeping.fires(now, BOUND_SLEEPING_MS);
        let retain = self.config.storage.log_retain_bytes;
        let files = self.storage_board.get(Gauge::LogFileBytes);
        let replicas: Vec<&Replica> = match also_sleeping {
            true => self.groups.all().collect(),
            false => self.groups.awake().collect(),
        };
        for replica in replicas {
            // TL-6: it applies nothing, and its next state needs the log.
            if self.tamperlock.quarantine(replica.group()).is_some() {
                continue;
            }
            let log = replica.log();
            let mut share = retain / if replica.raft().is_asleep() { all } else { awake } as u64;
            if files > retain {
                // Small writes take whole blocks, and files are deleted as a whole: the share shrinks
                // by as much as the files are too large. What a follower needs after a short absence stays in any case.
                let fitting = u128::from(log.size()) * u128::from(retain);
                let fitting = u64::try_from(fitting / u128::from(files)).unwrap_or(u64::MAX);
                share = share.min(fitting.max(retain / 16));
            }
            let many = log.entry_count() > ENTRIES_MAX;
            let beyond = many.then(|| log.beyond_entries(ENTRIES_KEPT)).flatten();
            let beyond = beyond.max(log.beyond_bytes(share));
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
                    tracing::debug!(%error, "retention");
                }
            });
        }
    }

    /// The settings that this node logs when it leads.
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
            // storaged is ahead: it has covered entries whose outcomes raft has not got yet.
            (30, Some(40), Some(20), Some(20)),
            (30, Some(10), Some(20), Some(10)),
            (30, Some(40), None, None),
        ] {
            let found = purgeable(upto, snapshot, applied);
            assert_eq!(found, expected, "{upto} {snapshot:?} {applied:?}");
        }
    }

    #[test]
    fn no_snapshot_is_built_that_would_let_nothing_be_purged() {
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
            let found = needs_snapshot(upto, snapshot, applied);
            assert_eq!(found, expected, "{upto:?} {snapshot:?} {applied:?}");
        }
    }

    #[test]
    fn a_log_that_waits_for_members_does_not_fill_the_disk() {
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
            let found = waiting_size_max(RETAIN, data, files, free);
            assert_eq!(found, expected, "{data} {files} {free}");
        }
    }

    /// LIVE-4: a restored leader assumes large entries, and would purge some that a member lacks.
    #[test]
    fn the_size_of_its_files_decides_whether_a_log_is_full() {
        let many = ENTRIES_FOR_MEMBERS_MAX + 1;
        for (files, size, entries, expected) in [
            (100, 900, 1, false),
            (100, 0, 1, false),
            (101, 0, 1, true),
            (0, 100, 1, false),
            (0, 101, 1, true),
            (100, 100, many, true),
        ] {
            let found = is_full(files, size, entries, 100);
            assert_eq!(found, expected, "{files} {size} {entries}");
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
