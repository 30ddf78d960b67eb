//! The [`Store`] owns the manifest and all replicas of a node. The rest of the daemon reaches them only through it.

pub(super) mod backup;
mod ballast;
mod disk_reserve;
mod integrity_checks;
mod lifecycle;
mod local_query;
mod open;
mod quarantine;
#[cfg(feature = "simulation")]
mod recount;
mod snapshot;
mod split;
#[cfg(any(feature = "faults", feature = "simulation"))]
mod tampering;
pub(super) mod verify;

use super::error::StoreError;
use super::manifest::Manifest;
use super::options::StoreOptions;
use super::replica::Replica;
use crate::io::sync_dir;
use bytes::Bytes;
use lsm_tree::Cache;
use mareedb_ipc::wire::lasting::command::{begins_split, ends_split};
use mareedb_ipc::wire::lasting::forwarded::{ReadError, ReadRequest, ReadResponse};
use mareedb_ipc::wire::lasting::log::{EntryBody, KeyRange, LogEntry, SnapshotMeta};
use mareedb_ipc::wire::{GroupId, RandomId, ReplicaId, Revision};
use parking_lot::{Mutex, RwLock};
use snapshot::{IncomingSnapshot, OpenSnapshot};
use std::collections::{BTreeMap, HashMap};
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};

/// Damage that was found, or what a newer version wrote.
struct Unreadable {
    what: String,
    is_newer: bool,
}

impl Unreadable {
    fn error(&self) -> StoreError {
        let what = self.what.clone();
        if self.is_newer { StoreError::Newer(what) } else { StoreError::Damaged(what) }
    }
}

/// All state machines of a node. A clone is another handle to the same store.
#[derive(Clone)]
pub struct Store(Arc<Shared>);

struct Shared {
    options: StoreOptions,
    cache: Arc<Cache>,
    manifest: Mutex<Manifest>,
    /// Why it is unknown which manifest a crash would leave.
    unsettled: Mutex<Option<String>>,
    replicas: RwLock<BTreeMap<GroupId, Arc<Replica>>>,
    open_snapshots: Mutex<HashMap<RandomId, Arc<OpenSnapshot>>>,
    /// Those of them that backups have opened. Some may be closed.
    backup_pins: Mutex<Vec<RandomId>>,
    incoming: Mutex<HashMap<RandomId, Arc<Mutex<IncomingSnapshot>>>>,
    /// Trees of children that no manifest names yet.
    cuts: Mutex<BTreeMap<GroupId, split::Cut>>,
    dropped: Mutex<Vec<lifecycle::Dropped>>,
    /// Counts the replicas that were scrubbed, while they take turns.
    scrubbed: std::sync::atomic::AtomicUsize,
    /// See [`Store::has_space_news`].
    reported_unflushed: std::sync::atomic::AtomicU64,
    listeners: RwLock<Vec<Listener>>,
    /// The first damage that a call has found.
    damage: OnceLock<Unreadable>,
    has_chain_news: AtomicBool,
    chain_news: Mutex<std::collections::BTreeSet<GroupId>>,
    has_partition_news: AtomicBool,
}

/// Called after each batch and each installed snapshot.
pub type Listener = Arc<dyn Fn() + Send + Sync>;

impl Shared {
    /// Replaces the manifest durably.
    fn replace_manifest(&self, manifest: &mut Manifest, next: Manifest) -> Result<(), StoreError> {
        self.check_settled()?;
        let done = next.store(&self.options.dir);
        if let Err(StoreError::Unsettled(why)) = &done {
            self.unsettled.lock().get_or_insert_with(|| why.clone());
        }
        done?;
        *manifest = next;
        Ok(())
    }

    /// Fails if it is unknown which trees a crash would leave. Then nothing is persisted any more: it might be in a tree that is lost, while
    /// the log purges it.
    fn check_settled(&self) -> Result<(), StoreError> {
        match &*self.unsettled.lock() {
            Some(why) => Err(StoreError::Unsettled(why.clone())),
            None => Ok(()),
        }
    }
}

pub(super) fn tree_dir(dir: &Path, number: u64) -> PathBuf {
    dir.join(format!("tree-{number}"))
}

impl Store {
    /// Opens the store, or creates an empty one. Trees that the manifest does not name are removed. No other store over the same directory
    /// may be open.
    ///
    /// # Errors
    /// Damage (SM-2) of a replica that no other one can heal, or the disk.
    pub fn open(options: StoreOptions) -> Result<Store, StoreError> {
        std::fs::create_dir_all(&options.dir)?;
        // Also if it was there: a predecessor may have been killed before it had synced the directory, or its last manifest.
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
            unsettled: Mutex::default(),
            replicas: RwLock::new(replicas),
            open_snapshots: Mutex::default(),
            backup_pins: Mutex::default(),
            incoming: Mutex::default(),
            listeners: RwLock::default(),
            damage: OnceLock::new(),
            has_chain_news: AtomicBool::new(false),
            chain_news: Mutex::default(),
            has_partition_news: AtomicBool::new(false),
            cuts: Mutex::default(),
            dropped: Mutex::default(),
            scrubbed: Default::default(),
            reported_unflushed: Default::default(),
        })))
    }

    /// Takes the number of a new tree, durably.
    fn take_tree_number(&self) -> Result<u64, StoreError> {
        let mut manifest = self.0.manifest.lock();
        let mut next = manifest.clone();
        let number = next.take_number()?;
        self.0.replace_manifest(&mut manifest, next)?;
        Ok(number)
    }

    /// Blocks calls until it is dropped.
    #[cfg(test)]
    pub(crate) fn hold_replicas(&self) -> impl Sized {
        self.0.replicas.write()
    }

    /// Reads of ranges stand still meanwhile.
    #[cfg(test)]
    pub(crate) fn hold_ranges<T>(&self, group: GroupId, meanwhile: impl FnOnce() -> T) -> T {
        let replica = self.replica(group).expect("it is there");
        let _held = replica.tree().hold_ranges();
        meanwhile()
    }

    pub(super) fn replica(&self, group: GroupId) -> Result<Arc<Replica>, StoreError> {
        self.0.replicas.read().get(&group).cloned().ok_or(StoreError::NoReplica(group))
    }

    fn all_replicas(&self) -> Vec<Arc<Replica>> {
        self.0.replicas.read().values().cloned().collect()
    }

    /// Directory of manifest and trees.
    pub fn dir(&self) -> &Path {
        &self.0.options.dir
    }

    /// Whether this replica was created.
    pub fn has(&self, group: GroupId, id: ReplicaId) -> bool {
        self.replica(group).is_ok_and(|replica| replica.id == id)
    }

    /// All replicas with their ranges.
    pub fn replicas(&self) -> Vec<(GroupId, ReplicaId, KeyRange)> {
        self.0.replicas.read().values().map(|replica| (replica.group, replica.id, replica.range.clone())).collect()
    }

    /// How far a group is applied.
    pub fn applied(&self, group: GroupId) -> Option<SnapshotMeta> {
        Some(self.replica(group).ok()?.applied())
    }

    /// The highest level of a group.
    pub fn level(&self) -> u32 {
        let replicas = self.0.replicas.read();
        let levels = replicas.values().map(|replica| replica.level());
        levels.max().unwrap_or(0)
    }

    /// How far a group is in tree files.
    pub fn persisted(&self, group: GroupId) -> Option<SnapshotMeta> {
        Some(self.replica(group).ok()?.persisted())
    }

    /// Applies entries, which must follow the last applied one; those that are applied already change nothing. Returns the outcomes of
    /// commands from index `results_from` on, the first 16 MiB of them. A replica in quarantine applies nothing, and has none.
    ///
    /// # Errors
    /// A hole, damage, or the disk; then neither the entry that failed nor those after it were applied.
    pub fn apply(
        &self,
        group: GroupId,
        entries: &[LogEntry],
        results_from: u64,
    ) -> Result<Vec<(u64, Bytes)>, StoreError> {
        let is_split = |entry: &LogEntry| matches!(&entry.body, EntryBody::Normal(payload) if begins_split(payload));
        let mut outcomes = Vec::new();
        let is_end = |entry: &LogEntry| matches!(&entry.body, EntryBody::Normal(payload) if ends_split(payload));
        // A child begins with the state right after its split.
        for entries in entries.split_inclusive(is_split) {
            if entries.iter().any(is_end) {
                // The last chance: a restart forgets the cuts that were prepared.
                self.prepare_cut(group);
            }
            outcomes.append(&mut self.apply_together(group, entries, results_from)?);
            if entries.last().is_some_and(is_split) {
                self.prepare_cut(group);
                self.announce_partition_news();
            }
        }
        Ok(outcomes)
    }

    fn apply_together(
        &self,
        group: GroupId,
        entries: &[LogEntry],
        results_from: u64,
    ) -> Result<Vec<(u64, Bytes)>, StoreError> {
        loop {
            // A snapshot may be installed between finding the replica and applying to it: then find it again.
            let replica = self.replica(group)?;
            let phase = || {
                replica.with_state(|state| {
                    (state.level, state.partition.splitting.is_some(), state.partition.sweep_from.is_some())
                })
            };
            let before = phase();
            let outcomes = match self.contain(&replica, replica.apply(entries, results_from)) {
                Ok(None) => continue,
                Ok(Some(outcomes)) => outcomes,
                Err(StoreError::Quarantined(_)) => Vec::new(),
                Err(error) => return Err(error),
            };
            let after = phase();
            if after.0 != before.0 {
                self.announce_chain_news(group);
            }
            if after.0 != before.0 || (before.1, before.2) > (after.1, after.2) {
                self.announce_partition_news();
            }
            self.notify_applied();
            return Ok(outcomes);
        }
    }

    /// Calls the listeners.
    fn notify_applied(&self) {
        for listener in self.0.listeners.read().iter() {
            listener();
        }
    }

    /// Has `listener` called after each batch and after each installed snapshot.
    pub fn on_applied(&self, listener: Listener) {
        self.0.listeners.write().push(listener);
    }

    /// Applied bytes that are not in tree files.
    pub fn unflushed_bytes(&self) -> u64 {
        self.0.replicas.read().values().map(|replica| replica.unflushed()).sum()
    }

    /// Flushes all trees whose files lack something. One that there is no room for does not keep the others from it.
    ///
    /// # Errors
    /// The disk.
    pub fn flush_all(&self) -> Result<(), StoreError> {
        let mut flushed = Ok(());
        // Not by their groups: a replica may be dropped while the others are flushed.
        for replica in self.all_replicas() {
            if replica.unflushed() == 0 && replica.applied() == replica.persisted() {
                continue;
            }
            match self.flush_replica(&replica) {
                Err(error) if error.is_disk_full() => flushed = Err(error),
                done => drop(done?),
            }
        }
        flushed
    }

    /// Persists what is applied, unless the replica is in quarantine. Returns how far it is persisted. Blocks for the disk.
    ///
    /// # Errors
    /// The disk.
    pub fn flush(&self, group: GroupId) -> Result<SnapshotMeta, StoreError> {
        self.flush_replica(&*self.replica(group)?)
    }

    fn flush_replica(&self, replica: &Replica) -> Result<SnapshotMeta, StoreError> {
        self.0.check_settled()?;
        match self.contain(replica, replica.flush()) {
            Err(StoreError::Quarantined(_)) => Ok(replica.persisted()),
            done => self.keep_damage(done),
        }
    }

    /// Closes idle snapshots, removes old versions and merges files. Returns whether files were merged: then there may be more to merge.
    /// Blocks for the disk.
    ///
    /// # Errors
    /// The disk.
    pub fn maintain(&self) -> Result<bool, StoreError> {
        self.drop_idle(snapshot::IDLE_MAX);
        self.drop_idle_cuts();
        self.remove_dropped()?;
        let mut merged = Ok(false);
        let replicas = self.all_replicas();
        let pressure = self.pressure();
        self.adjust_ballast(pressure);
        let is_written = |replica: &&Arc<Replica>| !replica.group.is_meta() && replica.has_recent_pairs();
        let share = self.0.options.cache_bytes / replicas.iter().filter(is_written).count().max(1) as u64;
        for replica in replicas {
            // Its files stay as they were found.
            if replica.standing.is_quarantined() {
                continue;
            }
            replica.shrink(share);
            replica.prune(self.0.options.proofs_bytes);
            let collected =
                replica.collect().and_then(|()| replica.collect_retained()).and_then(|()| replica.reclaim(pressure));
            // Also if there was no room for that: files that were merged give some back.
            let done = match replica.merge() {
                Ok(false) => replica.clean_up(pressure),
                // A cleanup needs room only for what it keeps.
                Err(error) if error.is_disk_full() => {
                    replica.clean_up(pressure).and_then(|is_done| if is_done { Ok(true) } else { Err(error) })
                }
                merged => merged,
            };
            match self.contain(&replica, collected.and_then(|has_more| Ok(done? || has_more))) {
                Err(StoreError::Quarantined(_)) => {}
                // The next replica may free some room.
                Err(error) if error.is_disk_full() => {
                    merged = Err(error);
                }
                done => {
                    let more = done?;
                    merged = merged.map(|merged| merged || more);
                }
            }
        }
        merged
    }

    /// Keeps damage for [`Store::damage`], which ends the process: whoever gets the error may only pass it on.
    fn keep_damage<T>(&self, done: Result<T, StoreError>) -> Result<T, StoreError> {
        let (what, is_newer) = match &done {
            Err(StoreError::Damaged(what)) => (what, false),
            Err(StoreError::Newer(what)) => (what, true),
            _ => return done,
        };
        let what = what.clone();
        self.0.damage.get_or_init(|| Unreadable { what, is_newer });
        done
    }

    /// The first damage that a read or a flush has found. Neither a restart nor a second try repairs it.
    pub fn damage(&self) -> Option<StoreError> {
        self.0.damage.get().map(Unreadable::error)
    }

    /// Reads. Never waits: if the index is not applied yet, the result is [`ReadError::NotApplied`].
    ///
    /// # Errors
    /// See [`ReadError`].
    pub fn read(&self, request: &ReadRequest) -> Result<ReadResponse, ReadError> {
        let Ok(replica) = self.replica(request.group) else {
            return Err(ReadError::NoReplica(request.group));
        };
        // Otherwise each read would search for the damaged file.
        if let Some(damage) = self.damage() {
            return Err(ReadError::Storage(damage.to_string()));
        }
        self.keep_damage(self.contain(&replica, replica.read(request)))
            .unwrap_or_else(|error| Err(ReadError::Storage(error.to_string())))
    }

    /// The revision of the last command that a group has applied.
    pub fn newest_revision(&self, group: GroupId) -> Option<Revision> {
        Some(self.replica(group).ok()?.newest_revision())
    }

    /// The applied index, and the digest that all replicas have there (DET-1).
    pub fn digest(&self, group: GroupId) -> Option<(u64, String)> {
        Some(self.replica(group).ok()?.digest())
    }

    /// Bytes of all trees on disk.
    pub fn data_bytes(&self) -> u64 {
        self.0.replicas.read().values().map(|replica| replica.disk_bytes()).sum()
    }
}
