//! The state machine of one replica: its tree and its applied and persisted log positions.

pub(super) mod compaction;
pub(super) mod integrity;
mod read;
mod received_snapshot;
mod seals;
mod shortage;
#[cfg(any(feature = "faults", feature = "simulation"))]
pub(super) mod tampering;

pub(super) use read::check_length;

use super::apply::batch::Batch;
use super::apply::sessions::Sessions;
use super::apply::write_cache::WriteCache;
use super::apply::{self, split};
use super::chain::{ChainReader, Leaves};
use super::engine::Urgency;
use super::error::StoreError;
use super::keys;
use super::legacy::Legacy;
use super::manifest::ListedReplica;
use super::options::StoreOptions;
use super::read::changes::Bookmarks;
use super::read::counts::KeyCounts;
use super::records::holds::Holds;
use super::records::{self, StateRecord};
use super::tree::{Changes, Pin, Tree};
use bytes::Bytes;
use compaction::cleanup::{Cleanup, bookkeeping_bytes};
use compaction::etcd_grace::DelayedCompaction;
use compaction::old_versions::GcProgress;
use compaction::retained_prefixes;
use integrity::SharedIntegrity;
use mareedb_ipc::wire::stable::log::{KeyRange, LogEntry, SnapshotMeta};
use mareedb_ipc::wire::tamperlock::ChainState;
use mareedb_ipc::wire::{GroupId, LogPosition, ReplicaId, Revision};
use mareedb_ipc::world::now;
use parking_lot::{Mutex, MutexGuard, RwLock};
use seals::Seals;
use shortage::Shortage;
use std::cell::RefCell;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// The write cache uses `1 / WRITE_CACHE_DIVISOR` of the block cache's size, in addition to it.
const WRITE_CACHE_DIVISOR: u64 = 2;
/// Maximum total size of the outcomes that one call returns.
const OUTCOMES_BYTES_MAX: usize = 16 << 20;
/// Size of the writes after which applying pauses for a flush. A small entry can store a large outcome.
const PAUSE_BYTES: u64 = 32 << 20;

/// A replica of a group.
pub(super) struct Replica {
    pub(super) group: GroupId,
    pub(super) id: ReplicaId,
    pub(super) range: KeyRange,
    pub(super) tree_number: u64,
    pub(super) integrity: SharedIntegrity,
    tree: Arc<Tree>,
    /// The oldest readable revision, if the tree came from a sealed snapshot, which has no history.
    floor: Revision,
    /// Present only in the etcd group. Lock order: `state` first.
    compaction: Option<Mutex<DelayedCompaction>>,
    writer: Mutex<WriterState>,
    /// Used only in the etcd group. Lock order: `state` first.
    counts: Mutex<KeyCounts>,
    pub(super) bookmarks: Bookmarks,
    /// The time spent applying entries since the last flush began.
    replay_time: Mutex<Duration>,
    /// The state record of the last visible batch. Locked while the batch becomes visible in the tree.
    state: RwLock<StateRecord>,
    /// The chain's leaves, consistent with `state`. Lock order: `state` first.
    leaves: Mutex<Leaves>,
    seals: Mutex<Seals>,
    shortage: Mutex<Option<Shortage>>,
    persisted: Mutex<SnapshotMeta>,
    /// Bytes written since the replica was opened. This and `flushed` are monotonic, so that flushes can overlap.
    written: AtomicU64,
    flushed: AtomicU64,
    /// PART-2: locked while a split starts or ends, and while a child is cloned. The child's apply thread may run
    /// concurrently with this replica's. Lock order: before the manifest and `writer`.
    pub(super) split_lock: Mutex<()>,
    /// Locked during garbage collection.
    pub(super) gc_lock: Mutex<()>,
    pub(super) gc_progress: Mutex<GcProgress>,
    pub(super) cleanup: Mutex<Cleanup>,
    pub(super) retained_gc_progress: Mutex<retained_prefixes::GcProgress>,
    foreign_history: Mutex<compaction::foreign_history::Search>,
    /// The divergence to inject into the next entry, in tests.
    #[cfg(any(feature = "faults", feature = "simulation"))]
    pub(super) next_divergence: Mutex<Option<tampering::Divergence>>,
}

/// The first outcomes of a call, up to [`OUTCOMES_BYTES_MAX`]. The caller requests the rest again.
#[derive(Default)]
pub(super) struct Outcomes {
    pub(super) first: Vec<(u64, Bytes)>,
    bytes: usize,
}

impl Outcomes {
    fn add(&mut self, index: u64, outcome: Bytes) {
        self.bytes += outcome.len();
        if !self.is_full() {
            self.first.push((index, outcome));
        }
    }

    fn is_full(&self) -> bool {
        self.bytes > OUTCOMES_BYTES_MAX
    }
}

/// The state protected by the writer lock, which must be held to modify the tree.
pub(super) struct WriterState {
    /// Whether an installed snapshot has replaced the tree, which must then no longer be modified.
    pub(super) replaced: bool,
    sessions: Sessions,
    write_cache: RefCell<WriteCache>,
    /// Whether `sessions` or the state record have changes that are not in the tree yet.
    needs_write_back: bool,
}

impl Replica {
    pub(super) fn new(listed: &ListedReplica, tree: Arc<Tree>, options: &StoreOptions) -> Result<Replica, StoreError> {
        let cache_bytes_max = usize::try_from(options.cache_bytes / WRITE_CACHE_DIVISOR);
        let cache_bytes_max = cache_bytes_max.unwrap_or(usize::MAX);
        let pin = tree.pin();
        let mut state = StateRecord::read(&pin, &options.initial_rules)?;
        if listed.group.is_etcd() && state.etcd.is_none() {
            apply::etcd::initialize(&mut state);
        }
        if state.uses_tickets() {
            state.holds = Arc::new(Holds::read(&pin)?);
        }
        tree.values().set_level(state.level);
        let writer = WriterState {
            replaced: false,
            sessions: Sessions::read(&pin)?,
            write_cache: RefCell::new(WriteCache::new(cache_bytes_max)),
            needs_write_back: false,
        };
        let leaves = Leaves::read(&pin, state.chain.as_ref())?;
        let floor = pin.get(keys::FLOOR)?.map(|floor| records::read(&floor));
        let floor = floor.transpose()?.unwrap_or_default();
        drop(pin);
        let chain_size = state.chain.as_ref().map(|chain| chain.tree.size());
        let disk_bytes = tree.disk_bytes().saturating_sub(bookkeeping_bytes(&state, &leaves));
        let cleanup = Cleanup::new(disk_bytes, state.data_bytes, state.oldest..state.clock);
        Ok(Replica {
            group: listed.group,
            id: listed.replica,
            range: listed.range.clone(),
            tree_number: listed.tree,
            integrity: SharedIntegrity::new(listed.integrity.clone(), chain_size),
            leaves: Mutex::new(leaves),
            seals: Mutex::default(),
            shortage: Mutex::default(),
            cleanup: Mutex::new(cleanup),
            tree,
            floor,
            compaction: state.etcd.map(|_| Mutex::new(DelayedCompaction::new(state.oldest_readable()))),
            writer: Mutex::new(writer),
            counts: Mutex::new(KeyCounts::new(state.clock)),
            bookmarks: Bookmarks::default(),
            replay_time: Mutex::default(),
            persisted: Mutex::new(state.meta.clone()),
            state: RwLock::new(state),
            written: AtomicU64::new(0),
            flushed: AtomicU64::new(0),
            split_lock: Mutex::new(()),
            gc_lock: Mutex::new(()),
            gc_progress: Mutex::default(),
            retained_gc_progress: Mutex::default(),
            foreign_history: Mutex::default(),
            #[cfg(any(feature = "faults", feature = "simulation"))]
            next_divergence: Mutex::default(),
        })
    }

    pub(super) fn applied(&self) -> SnapshotMeta {
        self.state.read().meta.clone()
    }
    /// Makes the empty placeholder for an unreadable tree report `last` as applied. It has no membership.
    pub(super) fn assume_applied(&self, last: LogPosition) {
        self.state.write().meta.last_applied = Some(last);
        self.persisted.lock().last_applied = Some(last);
    }
    pub(super) fn legacy(&self) -> Legacy {
        self.state.read().legacy()
    }
    pub(super) fn persisted(&self) -> SnapshotMeta {
        self.persisted.lock().clone()
    }
    /// Returns the bytes that a flush would write, which is 0 in quarantine.
    pub(super) fn unflushed(&self) -> u64 {
        if self.integrity.is_quarantined() {
            return 0;
        }
        let flushed = self.flushed.load(Ordering::Acquire);
        self.written.load(Ordering::Acquire).saturating_sub(flushed)
    }
    /// Estimates the time that a restart would spend applying entries again.
    pub(super) fn replay_time(&self) -> Duration {
        if self.unflushed() == 0 { Duration::ZERO } else { *self.replay_time.lock() }
    }

    /// Returns the bytes written since the replica was opened.
    pub(super) fn written(&self) -> u64 {
        self.written.load(Ordering::Acquire)
    }
    #[cfg(test)]
    pub(super) fn data_bytes(&self) -> u64 {
        self.state.read().data_bytes
    }
    pub(super) fn disk_bytes(&self) -> u64 {
        self.tree.disk_bytes()
    }
    pub(super) fn digest(&self) -> (u64, String) {
        let state = self.state.read();
        let index = state.meta.last_applied.map_or(0, |at| at.index);
        (index, state.digest())
    }
    pub(super) fn newest_revision(&self) -> Revision {
        self.state.read().clock
    }
    /// Acquires the writer lock, which prevents other threads from modifying the tree.
    pub(super) fn lock_writer(&self) -> MutexGuard<'_, WriterState> {
        self.writer.lock()
    }
    pub(super) fn abandon(&self) {
        self.tree.abandon();
    }
    pub(super) fn tree(&self) -> &Arc<Tree> {
        &self.tree
    }

    /// Writes local changes that do not come from a log entry. The caller must hold the writer lock.
    pub(super) fn write(&self, changes: Changes) {
        if !changes.is_empty() {
            let bytes = self.tree.write(changes).publish();
            self.written.fetch_add(bytes, Ordering::AcqRel);
        }
    }

    /// Applies entries in one or more batches; see [`super::store::Store::apply`]. Returns the entries that are left
    /// after writing [`PAUSE_BYTES`], or `None` without applying anything if a snapshot has replaced the tree.
    pub(super) fn apply<'a>(
        &self,
        entries: &'a [LogEntry],
        results_from: u64,
        outcomes: &mut Outcomes,
    ) -> Result<Option<&'a [LogEntry]>, StoreError> {
        let mut writer = self.writer.lock();
        if writer.replaced {
            return Ok(None);
        }
        self.integrity.check()?;
        let pause_at = self.written.load(Ordering::Acquire) + PAUSE_BYTES;
        let (mut rest, started) = (entries, now());
        while !rest.is_empty() && self.written.load(Ordering::Acquire) < pause_at {
            rest = self.apply_batch(&mut writer, rest, results_from, outcomes)?;
        }
        *self.replay_time.lock() += now().saturating_duration_since(started);
        Ok(Some(rest))
    }

    /// Applies as many entries as fit in one batch, and returns the rest. On error, none of the batch is applied.
    fn apply_batch<'a>(
        &self,
        writer: &mut WriterState,
        entries: &'a [LogEntry],
        results_from: u64,
        outcomes: &mut Outcomes,
    ) -> Result<&'a [LogEntry], StoreError> {
        let state = self.state.read().clone();
        let mut applied = state.meta.last_applied;
        let (sessions, write_cache) = (&mut writer.sessions, &writer.write_cache);
        let mut batch = Batch::new(self.tree.pin(), sessions, write_cache, state, entries);
        let last_seal = |state: &StateRecord| state.chain.as_ref()?.seal;
        let seal_before = last_seal(&batch.state);
        let was_abandoned = batch.state.partition.has_abandoned_restore;
        let is_cleared = |state: &StateRecord| was_abandoned && !state.partition.has_abandoned_restore;
        let mut changed = false;
        let mut taken = 0;
        for entry in entries {
            // A seal covers the state immediately after its entry. The removal of all history shares no batch with
            // entries that write history.
            let is_removal_bound = batch.state.partition.has_abandoned_restore != was_abandoned;
            if batch.is_full() || last_seal(&batch.state) != seal_before || is_removal_bound {
                break;
            }
            taken += 1;
            let index = entry.position.index;
            let outcome = if applied.is_some_and(|applied| index <= applied.index) {
                if index < results_from || outcomes.is_full() {
                    continue;
                }
                apply::stored_outcome(&batch, entry)?
            } else {
                // SM-3: entries are applied in order, without gaps.
                let expected = applied.map_or(0, |applied| applied.index + 1);
                if index != expected {
                    return Err(StoreError::LogGap { group: self.group, expected, found: index });
                }
                applied = Some(entry.position);
                changed = true;
                #[cfg(any(feature = "faults", feature = "simulation"))]
                self.apply_divergence(&mut batch, index)?;
                apply::apply(&mut batch, entry, &self.range)?
            };
            if let Some(outcome) = outcome
                && index >= results_from
            {
                outcomes.add(index, outcome);
            }
        }
        if changed {
            if let Some((revision, compaction)) = batch.held.zip(self.compaction.as_ref()) {
                compaction.lock().hold(revision, now());
            }
            let mut finished = batch.finish();
            split::save_child_record(&mut finished.state);
            let is_sealed = last_seal(&finished.state) != seal_before;
            let tiles = self.leaves.lock().changes(&finished.added);
            finished.changes.extend(tiles);
            let is_spilled = finished.spilled.is_some();
            let written = self.tree.write_rest(finished.spilled, finished.changes);
            // Readers pin the tree and read the record under this lock, so that the index in their response matches the
            // data (SM-1).
            let mut state = self.state.write();
            let bytes = written.publish() + finished.outcome_bytes;
            self.tree.values().set_level(finished.state.level);
            // SM-14: a restore writes keys without a revision of their own.
            if is_spilled || state.extension.restore != finished.state.extension.restore {
                *self.counts.lock() = KeyCounts::new(finished.state.clock);
            } else {
                self.counts.lock().apply(finished.deltas);
            }
            let has_cleared = is_cleared(&finished.state);
            let has_swept = state.partition.sweep_from.is_some() && finished.state.partition.sweep_from.is_none();
            *state = finished.state;
            self.leaves.lock().extend(&finished.added);
            if is_sealed {
                // Report the seal as in progress now, so that the replica never appears to have missed it.
                self.seals.lock().announce();
            }
            drop(state);
            writer.needs_write_back = true;
            if finished.superseded_bytes > 0 {
                self.cleanup.lock().add(finished.superseded_bytes, finished.retained_bytes, self.newest_revision());
            }
            if finished.expired_bytes > 0 {
                self.cleanup.lock().add_removed_keys(finished.expired_bytes);
            }
            if has_cleared || has_swept {
                self.tree.values().reset_usage();
                self.request_cleanup();
            }
            self.written.fetch_add(bytes, Ordering::AcqRel);
            if is_sealed {
                self.write_back(writer);
                self.start_seal();
            }
        }
        Ok(&entries[taken..])
    }

    /// Returns the state of the chain, if any, and whether a seal is being computed.
    pub(super) fn chain_state(&self) -> (Option<ChainState>, bool) {
        let state = self.state.read();
        let chain = state.chain.as_ref().map(|chain| ChainState {
            first_index: chain.first_index,
            since: chain.since,
            head: chain.head(),
            oldest_leaf: self.leaves.lock().oldest(),
            seal: chain.seal,
        });
        (chain, self.seals.lock().is_in_progress())
    }

    /// Returns a point-in-time view of the chain, or `None` if there is no chain.
    pub(super) fn chain_reader(&self) -> Option<ChainReader> {
        let state = self.state.read();
        let chain = state.chain.clone()?;
        // Pin first, because leaves are marked as pruned before they are removed.
        let pin = self.tree.pin();
        let leaves = self.leaves.lock().clone();
        Some(ChainReader { chain, leaves, pin })
    }

    /// Prunes the oldest leaves of the chain so that about `bytes` remain.
    pub(super) fn prune(&self, bytes: u64) {
        let writer = self.writer.lock();
        if !writer.replaced && !self.state.read().partition.is_frozen() {
            let removals = self.leaves.lock().prune(bytes);
            self.write(removals);
        }
    }

    /// Persists the applied state. Blocks on disk I/O, but does not wait for readers or later batches.
    pub(super) fn flush(&self) -> Result<SnapshotMeta, StoreError> {
        self.flush_with(Urgency::Normal)
    }

    /// Flushes so that files can be removed. This succeeds with less free space than [`Replica::flush`] needs.
    pub(super) fn flush_for_cleanup(&self) -> Result<(), StoreError> {
        self.flush_with(Urgency::Cleanup).map(drop)
    }

    fn flush_with(&self, urgency: Urgency) -> Result<SnapshotMeta, StoreError> {
        self.integrity.check()?;
        let mut flush = self.tree.begin_flush();
        let (meta, bytes, horizon) = {
            let mut writer = self.writer.lock();
            self.write_back(&mut writer);
            // Read the horizon before sealing the memtable, so that the flush includes all removals up to it.
            let horizon = self.gc_progress.lock().horizon();
            flush.seal();
            *self.replay_time.lock() = Duration::ZERO;
            (self.applied(), self.written.load(Ordering::Acquire), horizon)
        };
        flush.write(horizon, urgency)?;
        self.tree.set_horizon(horizon);
        self.flushed.fetch_max(bytes, Ordering::AcqRel);
        let mut persisted = self.persisted.lock();
        // Concurrent flushes can finish out of order.
        if meta.last_applied > persisted.last_applied {
            *persisted = meta;
        }
        Ok(persisted.clone())
    }

    /// Whether the tree is a received snapshot ([`received_snapshot`]).
    pub(super) fn is_received_snapshot(&self) -> Result<bool, StoreError> {
        received_snapshot::is_received_snapshot(&self.tree.pin())
    }

    /// Rewrites and flushes the state record, so that the tree no longer counts as a received snapshot
    /// ([`received_snapshot`]).
    pub(super) fn rewrite_state_record(&self) -> Result<(), StoreError> {
        self.writer.lock().needs_write_back = true;
        self.flush().map(drop)
    }

    /// Completes the tree (SM-8) by writing the data that batches keep in memory: the state record, sessions, outcomes
    /// and the newest leaves.
    fn write_back(&self, writer: &mut WriterState) {
        if std::mem::take(&mut writer.needs_write_back) {
            let mut changes = writer.sessions.write_back();
            changes.extend(self.leaves.lock().write_back());
            let state = self.state.read().encode();
            changes.insert(keys::STATE_RECORD.to_vec(), Some(state.into()));
            self.tree.write(changes).publish();
        }
    }

    /// Runs one compaction and returns whether there was any work. Blocks on disk I/O.
    pub(super) fn compact(&self) -> Result<bool, StoreError> {
        self.tree.compact()
    }

    /// Returns the revision before which history may be dropped and the newest revision under which any is stored,
    /// with a matching pin of the tree.
    pub(super) fn history_bounds(&self) -> (Revision, Revision, Pin) {
        let state = self.state.read();
        let offset = |revision: Revision| Revision(revision.0 + state.collection_offset());
        let delayed = self.compaction.as_ref().map(|it| it.lock().advance(state.oldest_readable(), now()));
        (offset(delayed.unwrap_or(state.oldest)), offset(state.clock), self.tree.pin())
    }

    /// Returns whether the write cache contains any pairs.
    pub(super) fn has_cached_pairs(&self) -> bool {
        !self.writer.lock().write_cache.get_mut().is_empty()
    }

    /// Resizes the write cache and frees its memory when idle. `cache_bytes` is this replica's share of the block cache
    /// size.
    pub(super) fn shrink(&self, cache_bytes: u64) {
        let bytes_max = usize::try_from(cache_bytes / WRITE_CACHE_DIVISOR).unwrap_or(usize::MAX);
        self.writer.lock().write_cache.get_mut().shrink(bytes_max);
    }

    /// Calls `inspect` with the state record.
    pub(super) fn with_state<T>(&self, inspect: impl FnOnce(&StateRecord) -> T) -> T {
        inspect(&self.state.read())
    }

    /// Verifies the write cache and the deleted ranges against the tree (SM-11, SM-12).
    #[cfg(feature = "simulation")]
    pub(super) fn check_memory(&self) -> Result<(), StoreError> {
        self.tree.check_gaps()?;
        let writer = self.writer.lock();
        let pin = self.tree.pin();
        for (key, value) in writer.write_cache.borrow().pairs() {
            if pin.get(key)? != *value {
                return Err(StoreError::Damaged("SM-11: the write cache has a stale value".into()));
            }
        }
        Ok(())
    }

    /// Pins the current state for a snapshot, and returns it with its state record.
    pub(super) fn pin(&self) -> (Pin, StateRecord) {
        let mut writer = self.writer.lock();
        self.write_back(&mut writer);
        let state = self.state.read();
        (self.tree.pin(), state.clone())
    }
}
