//! Sends and receives snapshots.
//!
//! A snapshot is received into a separate tree, which a single manifest update then assigns to the replica (SM-7). A
//! crash before that update leaves the old state, and a directory that the next start removes.
//!
//! Each chunk is checked for key order, key range and valid records. After the last chunk, the digest, size, counts and
//! chain are verified against the state record.

mod cursors;
pub(super) mod discard;
mod fork;
pub(super) mod rebuild;
mod received;
mod sealed;
mod sent_pairs;

use super::{Store, tree_dir};
use crate::state::engine::RESERVE_BYTES;
use crate::state::error::StoreError;
use crate::state::keys;
use crate::state::manifest::ListedReplica;
use crate::state::records::chunk::chunk;
use crate::state::records::{self, StateRecord};
use crate::state::replica::Replica;
use crate::state::seal::totals::Totals;
use crate::state::tree::{Changes, Pin, Tree};
use bytes::Bytes;
use cursors::Cursors;
use mareedb_ipc::wire::stable::command::Rules;
use mareedb_ipc::wire::stable::log::{KeyRange, SnapshotChunk, SnapshotMeta};
use mareedb_ipc::wire::stable::tamperlock::IntegrityStatus;
use mareedb_ipc::wire::{GroupId, NodeId, RandomId, encode};
use mareedb_ipc::world::now;
use mareedb_planted::planted;
use parking_lot::Mutex;
use sealed::{Hashing, SealCheck};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Minimum amount of received data that triggers a flush.
const FLUSH_BYTES_MIN: u64 = 8 << 20;
/// Maximum amount of received data buffered in memory.
const FLUSH_BYTES_MAX: u64 = 32 << 20;
/// Between the two limits, the flush threshold is `1 / FLUSH_DIVISOR` of the bytes received. This limits the number of
/// files.
const FLUSH_DIVISOR: u64 = 64;
/// Idle time after which a snapshot is closed, on the assumption that its consensusd has exited.
pub(super) const IDLE_MAX: Duration = Duration::from_secs(600);

/// An open snapshot.
pub(super) struct OpenSnapshot {
    pub(super) state: Arc<Pin>,
    /// Set for a sealed snapshot.
    hashing: Option<Mutex<Hashing>>,
    /// The replica that the snapshot was taken from.
    pub(super) replica: Arc<Replica>,
    /// The snapshot's state record.
    pub(super) record: StateRecord,
    pub(super) last_used: Mutex<Instant>,
    cursors: Cursors,
}

/// The reason for receiving a snapshot. A group can have one transfer in progress per purpose.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose {
    /// The leader sends a snapshot because the log cannot bring the replica up to date.
    CatchUp,
    /// The replica is in quarantine.
    Rebuild,
    /// A catch-up or rebuild in BFT mode.
    Sealed,
}

/// A snapshot that is being received.
pub(super) struct IncomingSnapshot {
    group: GroupId,
    purpose: Purpose,
    range: KeyRange,
    tree_number: u64,
    tree: Arc<Tree>,
    next_chunk: u64,
    last_key: Vec<u8>,
    /// Totals of the received pairs.
    totals: Totals,
    /// Set for a sealed snapshot.
    seal: Option<SealCheck>,
    /// Whether the last chunk was received.
    complete: bool,
    bytes: u64,
    /// Bytes received but not yet flushed.
    unflushed_bytes: u64,
    /// The free space that the node needs for its other work.
    working_bytes: u64,
    last_used: Instant,
}

/// Returns the number of unflushed bytes that triggers a flush.
fn flush_threshold(received: u64) -> u64 {
    (received / FLUSH_DIVISOR).clamp(FLUSH_BYTES_MIN, FLUSH_BYTES_MAX)
}

impl IncomingSnapshot {
    /// Adds the next chunk. For a duplicate chunk, only the steps that failed before are retried.
    ///
    /// An invalid snapshot or a full disk is reported with the last chunk, because a failure during installation would
    /// stop the group.
    fn add_chunk(&mut self, number: u64, chunk: &SnapshotChunk) -> Result<(), StoreError> {
        self.last_used = now();
        if number > self.next_chunk {
            return Err(StoreError::Rejected(format!(
                "received chunk {number}, but expected chunk {}",
                self.next_chunk
            )));
        }
        if number == self.next_chunk {
            // If an earlier flush ran out of space, further chunks must not pile up in memory.
            self.flush_due()?;
            self.add_pairs(chunk)?;
        }
        if self.complete {
            self.check()?;
        }
        self.flush_due()
    }

    fn add_pairs(&mut self, chunk: &SnapshotChunk) -> Result<(), StoreError> {
        let entries = without_level(&chunk.entries)?;
        if entries.len() < chunk.entries.len() {
            let level: u32 = records::read(&chunk.entries[0].1)?;
            self.tree.values().set_level(level);
            if let Some(seal) = &mut self.seal {
                seal.level = seal.level.max(level);
            }
        }
        // All pairs are checked before any is written.
        let mut last_key = self.last_key.clone();
        let mut totals = self.totals.clone();
        let mut changes = Changes::new();
        for (key, value) in entries {
            planted!(SnapshotWithoutSessions if matches!(key[..], [b'o' | b'r', ..]) => continue);
            if key[..] <= last_key[..] {
                return Err(invalid_snapshot("keys are not in order"));
            }
            let counted = totals.add(key, value, &self.range);
            counted.map_err(|message| invalid_snapshot(&message))?;
            last_key = key.to_vec();
            // A snapshot does not indicate which versions are large, so each one is checked when it is
            // garbage-collected.
            let may_be_large = key[0] == b'g' && self.tree.values().separates();
            let value = if may_be_large { Bytes::from_static(records::LARGE) } else { value.clone() };
            changes.insert(key.to_vec(), Some(value));
        }
        if let Some(seal) = &mut self.seal {
            let floor = seal.add(entries).map_err(invalid_snapshot)?;
            changes.extend(floor);
        }
        if !changes.is_empty() {
            let bytes = self.tree.write(changes).publish();
            self.bytes += bytes;
            self.unflushed_bytes += bytes;
        }
        (self.last_key, self.totals) = (last_key, totals);
        self.next_chunk += 1;
        self.complete = chunk.next.is_none();
        Ok(())
    }

    fn flush_due(&mut self) -> Result<(), StoreError> {
        if self.unflushed_bytes > 0 {
            // TL-10: a node whose log has no space could neither vote nor discard its outdated state. A small snapshot
            // leaves less, because the reserve of a small database is small too.
            let margin = self.working_bytes.min(2 * self.bytes);
            self.tree.check_space(self.unflushed_bytes + margin.saturating_sub(RESERVE_BYTES))?;
        }
        if self.complete || self.unflushed_bytes >= flush_threshold(self.bytes) {
            self.flush()?;
        }
        Ok(())
    }

    fn flush(&mut self) -> Result<(), StoreError> {
        if self.unflushed_bytes > 0 {
            self.tree.flush()?;
            self.unflushed_bytes = 0;
        }
        Ok(())
    }

    /// Compares the received pairs with the received state record, and returns the record.
    pub(super) fn check(&self) -> Result<StateRecord, StoreError> {
        let state = StateRecord::read(&self.tree.pin(), &Rules::default())?;
        let last = state.meta.last_applied;
        if last.is_some_and(|at| at.index == u64::MAX) {
            return Err(invalid_snapshot("the applied index is at its maximum, so no entry could follow"));
        }
        let checked = self.totals.check(&state);
        planted!(SnapshotWithoutSessions => let checked = Ok(()));
        checked.map_err(|message| invalid_snapshot(&message))?;
        if let Some(seal) = &self.seal {
            seal.check(&state).map_err(invalid_snapshot)?;
        }
        Ok(state)
    }

    /// Verifies that the received state matches `meta`, and makes it durable.
    fn finish(&mut self, meta: &SnapshotMeta) -> Result<(), StoreError> {
        let state = self.check()?;
        if state.meta != *meta {
            return Err(StoreError::Rejected(format!(
                "the received state is at {:?}, but the snapshot metadata specifies {:?}",
                state.meta.last_applied, meta.last_applied
            )));
        }
        self.flush()
    }
}

/// Strips the format level with which a snapshot above level 0 starts, and returns the remaining pairs.
///
/// # Errors
/// Returns an error if this version does not support the level, and so cannot interpret the other pairs.
fn without_level(entries: &[(Bytes, Bytes)]) -> Result<&[(Bytes, Bytes)], StoreError> {
    match entries.split_first() {
        Some(((key, level), rest)) if key == keys::LEVEL_RECORD => {
            records::check_level("the state", records::read(level)?)?;
            Ok(rest)
        }
        _ => Ok(entries),
    }
}

fn invalid_snapshot(message: &str) -> StoreError {
    StoreError::Rejected(format!("DET-1: invalid snapshot: {message}"))
}

impl Store {
    /// Opens a snapshot of the current state.
    ///
    /// # Errors
    /// Returns an error if the replica does not exist or is in quarantine.
    pub fn open_snapshot(&self, group: GroupId) -> Result<(RandomId, SnapshotMeta), StoreError> {
        self.open_for_sending(group, false)
    }

    pub(super) fn open_for_sending(
        &self,
        group: GroupId,
        is_sealed: bool,
    ) -> Result<(RandomId, SnapshotMeta), StoreError> {
        let replica = self.replica(group)?;
        replica.integrity.check()?;
        let (pin, state) = replica.pin();
        let id = RandomId::generate();
        let pairs = Arc::new(pin);
        let snapshot = Arc::new(OpenSnapshot {
            hashing: is_sealed.then(|| Mutex::new(Hashing::new(pairs.clone(), state.clone()))),
            state: pairs,
            replica,
            record: state.clone(),
            last_used: Mutex::new(now()),
            cursors: Cursors::default(),
        });
        self.0.open_snapshots.lock().insert(id, snapshot);
        Ok((id, state.meta))
    }

    /// Returns an open snapshot and resets its idle timer.
    pub(super) fn use_snapshot(&self, id: RandomId) -> Result<Arc<OpenSnapshot>, StoreError> {
        let snapshot = self.0.open_snapshots.lock().get(&id).cloned();
        let snapshot = snapshot.ok_or_else(|| StoreError::Rejected(format!("snapshot {id} is not open")))?;
        snapshot.replica.integrity.check()?;
        *snapshot.last_used.lock() = now();
        Ok(snapshot)
    }

    /// Reads the chunk at `cursor`. An empty cursor selects the first chunk.
    ///
    /// # Errors
    /// Returns an error if the snapshot is not open, its replica is in quarantine, or disk I/O fails.
    pub fn read_snapshot(&self, id: RandomId, cursor: &[u8], max_bytes: u32) -> Result<SnapshotChunk, StoreError> {
        let snapshot = self.use_snapshot(id)?;
        let replica = &snapshot.replica;
        let from = snapshot.cursors.key(cursor)?;
        let pairs: Box<dyn Iterator<Item = _>> = match snapshot.hashing {
            Some(_) => Box::new(sealed::pairs(&snapshot.state, &from)),
            None => Box::new(sent_pairs::pairs(&snapshot.state, &snapshot.record, &from)),
        };
        let read = self.quarantine_on_damage(replica, chunk(pairs, max_bytes as usize));
        let (pairs, next) = self.record_damage(read)?;
        let mut entries = Vec::with_capacity(pairs.len() + 1);
        if cursor.is_empty() && !snapshot.record.legacy().omits_level_from_snapshots() {
            let level = encode(&snapshot.record.level);
            entries.push((Bytes::from_static(keys::LEVEL_RECORD), level.into()));
        }
        entries.extend(pairs.into_iter().map(|(key, value)| (key.into(), value)));
        Ok(SnapshotChunk { entries, next: next.map(|key| snapshot.cursors.cursor(key)) })
    }

    /// Closes an outgoing snapshot, or discards an incoming one.
    pub fn close_snapshot(&self, id: RandomId) {
        self.0.open_snapshots.lock().remove(&id);
        let received = self.0.incoming.lock().remove(&id);
        if let Some(received) = received {
            received.lock().tree.abandon();
        }
    }

    /// Starts receiving a snapshot under the id `install`. A transfer with the same id continues; any earlier one for
    /// this group is discarded.
    ///
    /// # Errors
    /// Returns an error if the replica does not exist or disk I/O fails.
    pub fn begin_install(&self, group: GroupId, install: RandomId) -> Result<(), StoreError> {
        self.begin_receiving(group, install, Purpose::CatchUp, None)
    }

    fn begin_receiving(
        &self,
        group: GroupId,
        install: RandomId,
        purpose: Purpose,
        seal: Option<SealCheck>,
    ) -> Result<(), StoreError> {
        let replica = self.replica(group)?;
        let range = replica.range.clone();
        if self.0.incoming.lock().contains_key(&install) {
            return Ok(());
        }
        // The disk of a discarded replica has room for only one snapshot.
        let is_tight = discard::is_discarded(&replica);
        self.drop_incoming(|_, it| it.group == group && (it.purpose == purpose || is_tight && !it.complete));
        let created = self.allocate_tree_number().and_then(|number| {
            Ok((number, Tree::create(&tree_dir(&self.0.options.dir, number), self.0.cache.clone())?))
        });
        let (number, tree) = match created {
            Ok(created) => created,
            Err(error) => {
                self.record_space(group, 0, Some(&error));
                return Err(error);
            }
        };
        let incoming = IncomingSnapshot {
            group,
            purpose,
            range,
            tree_number: number,
            tree,
            next_chunk: 0,
            last_key: Vec::new(),
            totals: Totals::default(),
            seal,
            complete: false,
            bytes: 0,
            unflushed_bytes: 0,
            working_bytes: self.working_bytes(),
            last_used: now(),
        };
        let incoming = Arc::new(Mutex::new(incoming));
        self.0.incoming.lock().insert(install, incoming);
        Ok(())
    }

    /// Receives a chunk. Chunks must arrive in order, and duplicates have no effect.
    ///
    /// # Errors
    /// Returns an error if the transfer was not started, a chunk was skipped, the chunk is invalid, or disk I/O fails.
    /// The chunk may then be resent. The last chunk also fails if the snapshot does not match its state record, or
    /// lacks entries that the replica has applied (TL-9). A snapshot from a newer version makes the process exit.
    pub fn install_chunk(&self, install: RandomId, number: u64, chunk: &SnapshotChunk) -> Result<(), StoreError> {
        let incoming = self.0.incoming.lock().get(&install).cloned().ok_or_else(|| not_started(install))?;
        let mut incoming = incoming.lock();
        let result = incoming.add_chunk(number, chunk);
        // A full disk must not hide a fork, because the replica would then be discarded to make room.
        let is_valid = result.as_ref().err().is_none_or(StoreError::is_disk_full);
        // In BFT mode a quorum has signed the snapshot, and its sender must not be able to cause a quarantine.
        if is_valid && incoming.complete && incoming.seal.is_none() {
            self.check_not_forked(&incoming)?;
        }
        let bytes = if incoming.complete && result.is_ok() { u64::MAX } else { incoming.bytes };
        self.record_space(incoming.group, bytes, result.as_ref().err());
        match result {
            // The sender may be Byzantine, so its claim must not stop this process.
            Err(StoreError::Newer(message)) if incoming.seal.is_some() => Err(invalid_snapshot(&message)),
            newer @ Err(StoreError::Newer(_)) => self.record_damage(newer),
            result => result,
        }
    }

    /// Installs the received state, unless the replica has already applied that far. Returns the durable position,
    /// which is `meta` or later. A retry after success has no effect.
    ///
    /// # Errors
    /// Returns an error if the transfer was not started, does not match `meta`, or disk I/O fails. The snapshot is then
    /// discarded and the replica is unchanged, except that after [`StoreError::DurabilityUnknown`] either state may be
    /// in effect.
    pub fn finish_install(
        &self,
        group: GroupId,
        install: RandomId,
        meta: &SnapshotMeta,
    ) -> Result<SnapshotMeta, StoreError> {
        let old = self.replica(group)?;
        // The state never moves backwards. It may already be up to date if the response to an earlier call was lost and
        // the snapshot was resent.
        let is_behind = |old: &Replica| old.applied().last_applied < meta.last_applied;
        if self.replace_tree(&old, install, (meta, None), is_behind)? {
            return Ok(meta.clone());
        }
        self.persist_upto(group, meta)
    }

    /// Replaces the replica's tree with a received one, if `is_needed` holds both before and after the tree is made
    /// durable. Returns whether it was replaced. `from` is the source node of a rebuild.
    pub(super) fn replace_tree(
        &self,
        old: &Replica,
        install: RandomId,
        (meta, from): (&SnapshotMeta, Option<NodeId>),
        is_needed: impl Fn(&Replica) -> bool,
    ) -> Result<bool, StoreError> {
        let received = self.0.incoming.lock().remove(&install);
        if !is_needed(old) {
            if let Some(received) = received {
                received.lock().tree.abandon();
            }
            return Ok(false);
        }
        let received = received.ok_or_else(|| not_started(install))?;
        let mut received = received.lock();
        let result = if received.group == old.group {
            received.finish(meta)
        } else {
            Err(StoreError::Rejected(format!("transfer {install} is for {}", received.group)))
        };
        if let Err(error) = result {
            received.tree.abandon();
            return Err(match error {
                // Durability does not matter for a tree that is not in the manifest.
                StoreError::DurabilityUnknown(message) => StoreError::Rejected(message),
                other => other,
            });
        }
        let integrity = |new: &Replica| {
            let mut integrity = rebuild::integrity_after_install(old, new.chain_state().0.is_some(), from);
            if let Some(seal) = &received.seal {
                // This root was computed by more nodes than can be Byzantine.
                (integrity.is_unconfirmed, integrity.seal) = (false, Some(seal.expected));
            }
            integrity
        };
        if old.integrity.is_quarantined() {
            // TL-4: a child that was cloned from the quarantined state would serve it again.
            self.drop_clones_of(old.group);
        }
        self.activate(old, (received.tree_number, &received.tree), integrity, is_needed)
    }

    /// Assigns a durable tree to the replica with the given integrity status, or discards the tree. Returns `false` if
    /// `is_needed` no longer holds.
    pub(super) fn activate(
        &self,
        old: &Replica,
        (number, tree): (u64, &Arc<Tree>),
        integrity: impl FnOnce(&Replica) -> IntegrityStatus,
        is_needed: impl Fn(&Replica) -> bool,
    ) -> Result<bool, StoreError> {
        let is_active = self.commit_tree(old, (number, tree), integrity, is_needed);
        match is_active {
            Ok(true) => {
                self.notify_applied();
                self.mark_chain_changed(old.group);
                self.mark_partitions_changed();
                tracing::info!(group = %old.group, tree = number, before = old.tree_number, "snapshot installed");
            }
            // Keep both trees, because either may be in effect after a crash.
            Err(StoreError::DurabilityUnknown(_)) => {}
            Ok(false) | Err(_) => tree.abandon(),
        }
        is_active
    }

    /// Makes a replica durable up to `meta`, which it has already applied. Flushes only if necessary: the disk may be
    /// full, and after an installation whose response was lost the state is already durable.
    fn persist_upto(&self, group: GroupId, meta: &SnapshotMeta) -> Result<SnapshotMeta, StoreError> {
        self.0.check_durability_known()?;
        let persisted = self.replica(group)?.persisted();
        if persisted.last_applied >= meta.last_applied {
            return Ok(persisted);
        }
        self.flush(group)
    }

    /// Assigns a received tree to the replica with a single manifest update (SM-7). Returns `false` if `is_needed` no
    /// longer holds.
    fn commit_tree(
        &self,
        old: &Replica,
        (number, tree): (u64, &Arc<Tree>),
        integrity: impl FnOnce(&Replica) -> IntegrityStatus,
        is_needed: impl Fn(&Replica) -> bool,
    ) -> Result<bool, StoreError> {
        let mut listed = ListedReplica {
            group: old.group,
            replica: old.id,
            range: old.range.clone(),
            tree: number,
            integrity: IntegrityStatus::default(),
        };
        let replica = Replica::new(&listed, tree.clone(), &self.0.options)?;
        let mut manifest = self.0.manifest.lock();
        // From here on nothing is applied to the old tree.
        let mut writer = old.lock_writer();
        if !is_needed(old) {
            return Ok(false);
        }
        let earlier = old.integrity.get().rebuilt;
        listed.integrity = integrity(&replica);
        let is_suspect = listed.integrity.rebuilt != earlier;
        replica.integrity.change(|it| it.clone_from(&listed.integrity));
        let mut next = manifest.clone();
        for other in next.replicas.iter_mut().filter(|it| it.group == old.group) {
            other.clone_from(&listed);
        }
        self.0.replace_manifest(&mut manifest, next)?;
        self.0.replicas.write().insert(old.group, Arc::new(replica));
        writer.replaced = true;
        drop((writer, manifest));
        if !is_suspect {
            old.abandon();
        } else if rebuild::preserve_suspect(self.dir(), old.tree_number)
            && let Some(earlier) = earlier
        {
            rebuild::remove_suspect(self.dir(), earlier.suspect);
        }
        Ok(true)
    }

    /// Discards a group's incoming snapshots.
    pub(super) fn drop_incoming_of(&self, group: GroupId) {
        self.drop_incoming(|_, received| received.group == group);
    }

    fn drop_incoming(&self, should_drop: impl Fn(RandomId, &IncomingSnapshot) -> bool) {
        // This waits for any transfer that is currently processing a chunk.
        self.0.incoming.lock().retain(|id, received| {
            let received = received.lock();
            let drop = should_drop(*id, &received);
            if drop {
                received.tree.abandon();
            }
            !drop
        });
    }

    /// Drops the open and incoming snapshots that have been idle for `limit`, which releases their files.
    pub(crate) fn drop_idle(&self, limit: Duration) {
        self.0.open_snapshots.lock().retain(|_, open| now().saturating_duration_since(*open.last_used.lock()) < limit);
        self.drop_incoming(|_, received| now().saturating_duration_since(received.last_used) >= limit);
    }
}

pub(super) fn not_started(install: RandomId) -> StoreError {
    StoreError::Rejected(format!("transfer {install} was not started"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_large_snapshot_makes_larger_files() {
        assert_eq!(flush_threshold(0), 8 << 20);
        assert_eq!(flush_threshold(512 << 20), 8 << 20);
        assert_eq!(flush_threshold(1 << 30), 16 << 20);
        assert_eq!(flush_threshold(4 << 30), 32 << 20);
        assert_eq!(flush_threshold(1 << 40), 32 << 20);
    }
}
