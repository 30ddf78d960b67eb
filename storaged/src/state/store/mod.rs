//! The [`Store`] owns the manifest and all replicas of a node. The rest of the daemon reaches them only through it.

pub(super) mod backup;
mod ballast;
mod disk_reserve;
mod etcd_usage;
mod integrity_checks;
mod lease_queries;
mod lifecycle;
pub(super) mod local_query;
mod open;
mod quarantine;
#[cfg(feature = "simulation")]
mod recount;
pub(super) mod selection;
mod snapshot;
mod split;
#[cfg(any(feature = "faults", feature = "simulation"))]
mod tampering;
mod two_phase;
pub(super) mod verify;

use super::error::StoreError;
use super::manifest::Manifest;
use super::options::StoreOptions;
use super::records::StateRecord;
use super::replica::compaction::Pressure;
use super::replica::{Outcomes, Replica};
use crate::io::sync_dir;
use bytes::Bytes;
use lsm_tree::Cache;
use mareedb_ipc::wire::stable::command::{begins_split, ends_split};
use mareedb_ipc::wire::stable::forwarded::{ReadError, ReadRequest, ReadResponse};
use mareedb_ipc::wire::stable::log::{EntryBody, KeyRange, LogEntry, SnapshotMeta};
use mareedb_ipc::wire::{GroupId, RandomId, ReplicaId, Revision};
use parking_lot::{Mutex, RwLock};
use selection::Selection;
use snapshot::{IncomingSnapshot, OpenSnapshot};
use std::collections::{BTreeMap, HashMap};
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};

/// A description of data that is damaged or was written by a newer version.
struct Unreadable {
    message: String,
    is_newer: bool,
}

impl Unreadable {
    fn error(&self) -> StoreError {
        let message = self.message.clone();
        if self.is_newer { StoreError::Newer(message) } else { StoreError::Damaged(message) }
    }
}

/// All state machines of a node. A clone is another handle to the same store.
#[derive(Clone)]
pub struct Store(Arc<Shared>);

struct Shared {
    options: StoreOptions,
    cache: Arc<Cache>,
    manifest: Mutex<Manifest>,
    /// The error that left it unknown which manifest would survive a crash, if any.
    durability_unknown: Mutex<Option<String>>,
    replicas: RwLock<BTreeMap<GroupId, Arc<Replica>>>,
    open_snapshots: Mutex<HashMap<RandomId, Arc<OpenSnapshot>>>,
    /// The ids of the snapshots that backups have opened. Some may already be closed.
    backup_pins: Mutex<Vec<RandomId>>,
    incoming: Mutex<HashMap<RandomId, Arc<Mutex<IncomingSnapshot>>>>,
    /// Cloned trees of child partitions that are not in the manifest yet.
    clones: Mutex<BTreeMap<GroupId, split::ClonedTree>>,
    dropped: Mutex<Vec<lifecycle::Dropped>>,
    /// The number of rounds that the scrub has run.
    scrubbed: std::sync::atomic::AtomicUsize,
    /// The number of calls of [`Store::compute_seals`].
    seal_turns: std::sync::atomic::AtomicUsize,
    /// See [`Store::take_space_changed`].
    reported_unflushed: std::sync::atomic::AtomicU64,
    /// See [`Store::add_log`].
    further_logs: std::sync::atomic::AtomicU64,
    /// Locked for the maintenance that concerns the whole store, and for all maintenance while disk space is scarce.
    maintenance: Mutex<()>,
    listeners: RwLock<Vec<Listener>>,
    seal_listener: RwLock<Option<Listener>>,
    /// The first damage that any operation has found.
    damage: OnceLock<Unreadable>,
    chains_changed: AtomicBool,
    changed_chains: Mutex<std::collections::BTreeSet<GroupId>>,
    partitions_changed: AtomicBool,
}

/// A callback for an event in the store, such as an applied batch.
pub type Listener = Arc<dyn Fn() + Send + Sync>;

impl Shared {
    /// Replaces the manifest durably.
    fn replace_manifest(&self, manifest: &mut Manifest, next: Manifest) -> Result<(), StoreError> {
        self.check_durability_known()?;
        let result = next.store(&self.options.dir);
        if let Err(StoreError::DurabilityUnknown(reason)) = &result {
            self.durability_unknown.lock().get_or_insert_with(|| reason.clone());
        }
        result?;
        *manifest = next;
        Ok(())
    }

    /// Fails if it is unknown which trees would survive a crash. Nothing may be persisted in that case: the log would
    /// purge entries that exist only in a tree that may be lost.
    fn check_durability_known(&self) -> Result<(), StoreError> {
        match &*self.durability_unknown.lock() {
            Some(reason) => Err(StoreError::DurabilityUnknown(reason.clone())),
            None => Ok(()),
        }
    }
}

pub(super) fn tree_dir(dir: &Path, number: u64) -> PathBuf {
    dir.join(format!("tree-{number}"))
}

impl Store {
    /// Opens the store or creates an empty one, and removes trees that are not in the manifest. No other store may be
    /// open on the same directory.
    ///
    /// # Errors
    /// Returns an error if disk I/O fails, or if a replica is damaged (SM-2) and has no peers to rebuild from.
    pub fn open(options: StoreOptions) -> Result<Store, StoreError> {
        std::fs::create_dir_all(&options.dir)?;
        // Sync even if the directory existed: the previous process may have been killed before syncing it or its last
        // manifest.
        for dir in options.dir.ancestors().take(2) {
            sync_dir(dir)?;
        }
        let manifest = Manifest::load(&options.dir)?;
        let cache = Arc::new(Cache::with_capacity_bytes(options.cache_bytes));
        let mut replicas = BTreeMap::new();
        for listed in &manifest.replicas {
            let replica = open::replica(listed, &cache, &options)?;
            replicas.insert(listed.group, Arc::new(replica));
        }
        open::remove_leftovers(&options.dir, &manifest)?;
        Ok(Store(Arc::new(Shared {
            options,
            cache,
            manifest: Mutex::new(manifest),
            durability_unknown: Mutex::default(),
            replicas: RwLock::new(replicas),
            open_snapshots: Mutex::default(),
            backup_pins: Mutex::default(),
            incoming: Mutex::default(),
            listeners: RwLock::default(),
            damage: OnceLock::new(),
            chains_changed: AtomicBool::new(false),
            changed_chains: Mutex::default(),
            seal_listener: RwLock::default(),
            partitions_changed: AtomicBool::new(false),
            clones: Mutex::default(),
            dropped: Mutex::default(),
            scrubbed: Default::default(),
            seal_turns: Default::default(),
            reported_unflushed: Default::default(),
            further_logs: Default::default(),
            maintenance: Mutex::default(),
        })))
    }

    /// Durably allocates the number of a new tree.
    fn allocate_tree_number(&self) -> Result<u64, StoreError> {
        let mut manifest = self.0.manifest.lock();
        let mut next = manifest.clone();
        let number = next.allocate_tree_number()?;
        self.0.replace_manifest(&mut manifest, next)?;
        Ok(number)
    }

    /// Blocks store operations until the returned guard is dropped.
    #[cfg(test)]
    pub(crate) fn block_replicas(&self) -> impl Sized {
        self.0.replicas.write()
    }

    /// Runs `action` while the group's range reads are blocked.
    #[cfg(test)]
    pub(crate) fn block_range_reads<T>(&self, group: GroupId, action: impl FnOnce() -> T) -> T {
        let replica = self.replica(group).expect("the replica exists");
        let _held = replica.tree().block_range_reads();
        action()
    }

    pub(super) fn replica(&self, group: GroupId) -> Result<Arc<Replica>, StoreError> {
        self.0.replicas.read().get(&group).cloned().ok_or(StoreError::NoReplica(group))
    }

    fn all_replicas(&self) -> Vec<Arc<Replica>> {
        self.0.replicas.read().values().cloned().collect()
    }

    /// Returns the directory that contains the manifest and the trees.
    pub fn dir(&self) -> &Path {
        &self.0.options.dir
    }

    /// Returns whether the given replica exists.
    pub fn has(&self, group: GroupId, id: ReplicaId) -> bool {
        self.replica(group).is_ok_and(|replica| replica.id == id)
    }

    /// Returns all replicas with their ranges.
    pub fn replicas(&self) -> Vec<(GroupId, ReplicaId, KeyRange)> {
        self.0.replicas.read().values().map(|replica| (replica.group, replica.id, replica.range.clone())).collect()
    }

    /// Returns a group's applied position.
    pub fn applied(&self, group: GroupId) -> Option<SnapshotMeta> {
        Some(self.replica(group).ok()?.applied())
    }

    /// Returns whether a group's replica has applied entries, but not yet the one that raises it to the minimum level.
    pub fn awaits_migration(&self, group: GroupId) -> bool {
        let is_old = |state: &StateRecord| state.legacy().awaits_migration() && state.meta.last_applied.is_some();
        self.replica(group).is_ok_and(|replica| replica.with_state(is_old)) && !self.is_quarantined(group)
    }

    /// Returns the highest format level of any group.
    pub fn level(&self) -> u32 {
        let replicas = self.0.replicas.read();
        let levels = replicas.values().map(|replica| replica.with_state(|state| state.level));
        levels.max().unwrap_or(0)
    }

    /// Returns the position up to which a group's state has been flushed.
    pub fn persisted(&self, group: GroupId) -> Option<SnapshotMeta> {
        Some(self.replica(group).ok()?.persisted())
    }

    /// Applies entries, which must follow the last applied one. Already applied entries have no effect.
    ///
    /// Returns up to 16 MiB of command outcomes, starting at index `results_from`. A replica in quarantine applies
    /// nothing and returns no outcomes. Entries that write much are flushed in between, which blocks on disk I/O.
    ///
    /// # Errors
    /// Returns an error on a gap in the entries, damage or an I/O failure. The failed entry and all later ones are then
    /// not applied.
    pub fn apply(
        &self,
        group: GroupId,
        entries: &[LogEntry],
        results_from: u64,
    ) -> Result<Vec<(u64, Bytes)>, StoreError> {
        let is_split = |entry: &LogEntry| matches!(&entry.body, EntryBody::Normal(payload) if begins_split(payload));
        let mut outcomes = Vec::new();
        let is_end = |entry: &LogEntry| matches!(&entry.body, EntryBody::Normal(payload) if ends_split(payload));
        // A child starts from the state immediately after its split entry.
        for entries in entries.split_inclusive(is_split) {
            let (ends, begins) = (entries.iter().any(is_end), entries.last().is_some_and(is_split));
            let parent = (ends || begins).then(|| self.replica(group)).transpose()?;
            let _splitting = parent.as_ref().map(|parent| parent.split_lock.lock());
            if ends {
                // This is the last chance to clone the child, whose prepared clone may have been lost in a restart.
                self.prepare_clone(group);
            }
            outcomes.append(&mut self.apply_together(group, entries, results_from)?);
            if begins {
                self.prepare_clone(group);
                self.mark_partitions_changed();
            }
        }
        Ok(outcomes)
    }

    fn apply_together(
        &self,
        group: GroupId,
        mut entries: &[LogEntry],
        results_from: u64,
    ) -> Result<Vec<(u64, Bytes)>, StoreError> {
        let mut outcomes = Outcomes::default();
        loop {
            // Retry if a snapshot is installed between looking up the replica and applying to it.
            let replica = self.replica(group)?;
            let phase = || {
                replica.with_state(|state| {
                    (state.level, state.partition.splitting.is_some(), state.partition.sweep_from.is_some())
                })
            };
            let last_seal = || replica.with_state(|state| state.chain.as_ref()?.seal);
            let (before, seal_before) = (phase(), last_seal());
            entries = match self.quarantine_on_damage(&replica, replica.apply(entries, results_from, &mut outcomes)) {
                Ok(None) => continue,
                Ok(Some(rest)) => rest,
                Err(StoreError::Quarantined(_)) => {
                    outcomes.first.clear();
                    &[]
                }
                Err(error) => return Err(error),
            };
            let after = phase();
            if after.0 != before.0 {
                self.mark_chain_changed(group);
            }
            if after.0 != before.0 || (before.1, before.2) > (after.1, after.2) {
                self.mark_partitions_changed();
            }
            if last_seal() != seal_before {
                self.notify_sealed();
            }
            self.notify_applied();
            if entries.is_empty() {
                return Ok(outcomes.first);
            }
            // Committed entries must be applied even if the disk is full.
            if let Err(error) = self.flush_replica(&replica)
                && !error.is_disk_full()
            {
                return Err(error);
            }
        }
    }

    /// Calls the listeners.
    fn notify_applied(&self) {
        for listener in self.0.listeners.read().iter() {
            listener();
        }
    }

    /// Registers a listener that is called after each batch and each installed snapshot.
    pub fn on_applied(&self, listener: Listener) {
        self.0.listeners.write().push(listener);
    }

    /// Returns the size of the data that is applied but not yet flushed.
    pub fn unflushed_bytes(&self) -> u64 {
        self.0.replicas.read().values().map(|replica| replica.unflushed()).sum()
    }

    /// Calls [`Store::flush_selected`] for all replicas.
    ///
    /// # Errors
    /// Returns an error if disk I/O fails.
    pub fn flush_all(&self) -> Result<(), StoreError> {
        self.flush_selected(Selection(self.all_replicas()))
    }

    /// Flushes the trees that have unflushed state. If there is no space for one tree, the others are still flushed.
    ///
    /// # Errors
    /// Returns an error if disk I/O fails.
    pub fn flush_selected(&self, selection: Selection) -> Result<(), StoreError> {
        let mut flushed = Ok(());
        for replica in selection.0 {
            if replica.unflushed() == 0 && replica.applied() == replica.persisted() {
                continue;
            }
            match self.flush_replica(&replica) {
                Err(error) if error.is_disk_full() => flushed = Err(error),
                result => drop(result?),
            }
        }
        flushed
    }

    /// Persists the applied state unless the replica is in quarantine, and returns the persisted position. Blocks on
    /// disk I/O.
    ///
    /// # Errors
    /// Returns an error if disk I/O fails.
    pub fn flush(&self, group: GroupId) -> Result<SnapshotMeta, StoreError> {
        self.flush_replica(&*self.replica(group)?)
    }

    fn flush_replica(&self, replica: &Replica) -> Result<SnapshotMeta, StoreError> {
        self.0.check_durability_known()?;
        match self.quarantine_on_damage(replica, replica.flush()) {
            Err(StoreError::Quarantined(_)) => Ok(replica.persisted()),
            result => self.record_damage(result),
        }
    }

    /// Calls [`Store::maintain_selected`] for all replicas.
    ///
    /// # Errors
    /// Returns an error if disk I/O fails.
    pub fn maintain(&self) -> Result<bool, StoreError> {
        self.maintain_selected(|| Selection(self.all_replicas()))
    }

    /// Closes idle snapshots, garbage-collects old versions and compacts files. Returns `true` if it made progress, in
    /// which case more work may remain. Blocks on disk I/O. No two threads may select the same replica.
    ///
    /// # Errors
    /// Returns an error if disk I/O fails.
    pub fn maintain_selected(&self, select: impl FnOnce() -> Selection) -> Result<bool, StoreError> {
        let exclusive = self.0.maintenance.lock();
        self.drop_idle(snapshot::IDLE_MAX);
        self.drop_idle_clones();
        self.remove_dropped()?;
        let mut compacted = Ok(false);
        let pressure = self.pressure();
        self.adjust_ballast();
        // Concurrent compactions would each count on the same free space.
        let _exclusive = (pressure != Pressure::None).then_some(exclusive);
        let is_written = |replica: &&Arc<Replica>| !replica.group.is_meta() && replica.has_cached_pairs();
        let share = self.0.options.cache_bytes / self.all_replicas().iter().filter(is_written).count().max(1) as u64;
        for replica in select().0 {
            // Leave the files of a quarantined replica untouched.
            if replica.integrity.is_quarantined() {
                continue;
            }
            replica.shrink(share);
            replica.prune(self.0.options.proofs_bytes);
            let collected = replica
                .collect_old_versions()
                .and_then(|()| replica.collect_retained())
                .and_then(|()| Ok(replica.collect_foreign_history()? | replica.reclaim(pressure)?));
            // Compact even if garbage collection ran out of space, because compaction can free some.
            let result = match replica.compact() {
                Ok(false) => replica.clean_up(pressure),
                // A cleanup needs space only for the data that it retains.
                Err(error) if error.is_disk_full() => {
                    replica.clean_up(pressure).and_then(|is_done| if is_done { Ok(true) } else { Err(error) })
                }
                compacted => compacted,
            };
            match self.quarantine_on_damage(&replica, collected.and_then(|has_more| Ok(result? || has_more))) {
                Err(StoreError::Quarantined(_)) => {}
                // The next replica may free some space.
                Err(error) if error.is_disk_full() => {
                    compacted = Err(error);
                }
                result => {
                    let more = result?;
                    compacted = compacted.map(|compacted| compacted || more);
                }
            }
        }
        compacted
    }

    /// Records damage for [`Store::damage`], which makes the process exit. The immediate caller might only forward the
    /// error.
    fn record_damage<T>(&self, result: Result<T, StoreError>) -> Result<T, StoreError> {
        let (message, is_newer) = match &result {
            Err(StoreError::Damaged(message)) => (message, false),
            Err(StoreError::Newer(message)) => (message, true),
            _ => return result,
        };
        let message = message.clone();
        self.0.damage.get_or_init(|| Unreadable { message, is_newer });
        result
    }

    /// Returns the first damage that a read or flush has found. Neither a restart nor a retry repairs it.
    pub fn damage(&self) -> Option<StoreError> {
        self.0.damage.get().map(Unreadable::error)
    }

    /// Executes a read. Returns [`ReadError::NotApplied`] instead of waiting if the index is not applied yet.
    ///
    /// # Errors
    /// See [`ReadError`].
    pub fn read(&self, request: &ReadRequest) -> Result<ReadResponse, ReadError> {
        let Ok(replica) = self.replica(request.group) else {
            return Err(ReadError::NoReplica(request.group));
        };
        // Fail fast, or every read would search for the damaged file.
        if let Some(damage) = self.damage() {
            return Err(ReadError::Storage(damage.to_string()));
        }
        self.record_damage(self.quarantine_on_damage(&replica, replica.read(request)))
            .unwrap_or_else(|error| Err(ReadError::Storage(error.to_string())))
    }

    /// Returns the revision of the last command that a group has applied.
    pub fn newest_revision(&self, group: GroupId) -> Option<Revision> {
        Some(self.replica(group).ok()?.newest_revision())
    }

    /// Returns the applied index and the digest, which is equal on all replicas at that index (DET-1).
    pub fn digest(&self, group: GroupId) -> Option<(u64, String)> {
        Some(self.replica(group).ok()?.digest())
    }

    /// Returns the total size of all trees on disk.
    pub fn data_bytes(&self) -> u64 {
        self.0.replicas.read().values().map(|replica| replica.disk_bytes()).sum()
    }
}
