//! Sends and receives snapshots. A received one is a tree of its own, which one manifest record makes the replica's (SM-7): a crash before
//! that record leaves the old state, and a directory that the next start removes.
//!
//! Received snapshots are checked: order and range of keys, valid records, and, with the last chunk, the digest, bytes, counts and chain that
//! the state record names.

pub(super) mod rebuild;
mod received;
mod sealed;

use super::{Store, tree_dir};
use crate::state::error::StoreError;
use crate::state::manifest::ListedReplica;
use crate::state::records::chunk::chunk;
use crate::state::records::{self, StateRecord};
use crate::state::replica::Replica;
use crate::state::seal::totals::Totals;
use crate::state::tree::{Changes, Held, Tree};
use crate::state::{engine, keys};
use bytes::Bytes;
use mareedb_ipc::wire::lasting::command::Rules;
use mareedb_ipc::wire::lasting::log::{KeyRange, SnapshotChunk, SnapshotMeta};
use mareedb_ipc::wire::lasting::tamperlock::Standing;
use mareedb_ipc::wire::{GroupId, NodeId, RandomId, encode};
use mareedb_ipc::world::{Failpoint, failpoint, now};
use parking_lot::Mutex;
use sealed::{Hashing, SealCheck};
use std::ops::Bound;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The fewest received bytes that are written as a file.
const FLUSH_BYTES_MIN: u64 = 8 << 20;
/// The most in memory; the engine may hold as many that are in a file since.
const FLUSH_BYTES_MAX: u64 = 64 << 20;
/// In between such a part of what was received: for each new file the engine compares all of them.
const FLUSH_DIVISOR: u64 = 64;
/// A snapshot that is not used for so long is closed: its consensusd has ended.
pub(super) const IDLE_MAX: Duration = Duration::from_secs(600);

/// An open snapshot.
pub(super) struct OpenSnapshot {
    pub(super) state: Arc<Held>,
    /// Set for a sealed snapshot.
    hashing: Option<Mutex<Hashing>>,
    /// Whose state it is.
    pub(super) replica: Arc<Replica>,
    /// Its state record.
    pub(super) record: StateRecord,
    pub(super) last_used: Mutex<Instant>,
}

/// Why a snapshot is received. One for each purpose may be under way.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose {
    /// The leader sends it, since the log cannot bring the replica up to date.
    CatchUp,
    /// The replica is in quarantine.
    Rebuild,
    /// In BFT mode, for either reason.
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
    /// How many of the received bytes are in no file yet.
    unflushed_bytes: u64,
    last_used: Instant,
}

/// With so many unflushed bytes a file is written.
fn flush_threshold(received: u64) -> u64 {
    (received / FLUSH_DIVISOR).clamp(FLUSH_BYTES_MIN, FLUSH_BYTES_MAX)
}

impl IncomingSnapshot {
    /// Adds the next chunk. Of a repeated one only what failed before is tried again.
    ///
    /// The last chunk fails if the snapshot is invalid or the disk full: a failed installation would end the group.
    fn add_chunk(&mut self, number: u64, chunk: &SnapshotChunk) -> Result<(), StoreError> {
        self.last_used = now();
        if number > self.next_chunk {
            return Err(StoreError::Refused(format!("chunk {number} came, chunk {} is due", self.next_chunk)));
        }
        if number == self.next_chunk {
            // If an earlier flush had no room, the rest may not pile up in memory.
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
            self.tree.separate_values();
        }
        // All pairs are checked before any is written.
        let mut last_key = self.last_key.clone();
        let mut totals = self.totals.clone();
        let mut changes = Changes::new();
        for (key, value) in entries {
            if failpoint(Failpoint::SnapshotWithoutSessions) && matches!(key[..], [b'o' | b'r', ..]) {
                continue;
            }
            if key[..] <= last_key[..] {
                return Err(invalid_snapshot("keys are not in order"));
            }
            let counted = totals.add(key, value, &self.range);
            counted.map_err(|what| invalid_snapshot(&what))?;
            last_key = key.to_vec();
            // Which versions are large is not told: each is looked at when it is collected.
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
            return Err(invalid_snapshot("no entry could follow it"));
        }
        if !failpoint(Failpoint::SnapshotWithoutSessions) {
            let checked = self.totals.check(&state);
            checked.map_err(|what| invalid_snapshot(&what))?;
        }
        if let Some(seal) = &self.seal {
            seal.check(&state).map_err(invalid_snapshot)?;
        }
        Ok(state)
    }

    /// Checks the description, and makes all durable.
    fn finish(&mut self, meta: &SnapshotMeta) -> Result<(), StoreError> {
        let state = self.check()?;
        if state.meta != *meta {
            return Err(StoreError::Refused(format!(
                "the received state is at {:?}, its description says {:?}",
                state.meta.last_applied, meta.last_applied
            )));
        }
        self.flush()?;
        // Now, because no table overlaps another one, the engine only moves them to the last level. The first flush of the replica adds one
        // that overlaps, after which all of them would have to be merged.
        match self.tree.compact() {
            Err(error) if error.is_disk_full() => Ok(()),
            done => done.map(drop),
        }
    }
}

/// The pairs behind the level that a snapshot begins with, unless that is 0.
///
/// # Errors
/// This version knows no such level, and so not what the other pairs mean.
fn without_level(entries: &[(Bytes, Bytes)]) -> Result<&[(Bytes, Bytes)], StoreError> {
    match entries.split_first() {
        Some(((key, level), rest)) if key == keys::LEVEL => {
            records::check_level(records::read(level)?)?;
            Ok(rest)
        }
        _ => Ok(entries),
    }
}

fn invalid_snapshot(what: &str) -> StoreError {
    StoreError::Refused(format!("DET-1: a snapshot that no replica has: {what}"))
}

impl Store {
    /// Opens a snapshot of the present state.
    ///
    /// # Errors
    /// No such replica, or it is in quarantine.
    pub fn open_snapshot(&self, group: GroupId) -> Result<(RandomId, SnapshotMeta), StoreError> {
        self.open_for_sending(group, false)
    }

    pub(super) fn open_for_sending(
        &self,
        group: GroupId,
        is_sealed: bool,
    ) -> Result<(RandomId, SnapshotMeta), StoreError> {
        let replica = self.replica(group)?;
        replica.standing.check()?;
        let (pin, state) = replica.pin();
        let id = RandomId::draw();
        let pairs = Arc::new(pin.hold());
        let snapshot = Arc::new(OpenSnapshot {
            hashing: is_sealed.then(|| Mutex::new(Hashing::new(pairs.clone(), state.clone()))),
            state: pairs,
            replica,
            record: state.clone(),
            last_used: Mutex::new(now()),
        });
        self.0.open_snapshots.lock().insert(id, snapshot);
        Ok((id, state.meta))
    }

    /// An open snapshot, which is kept for another while.
    pub(super) fn use_snapshot(&self, id: RandomId) -> Result<Arc<OpenSnapshot>, StoreError> {
        let snapshot = self.0.open_snapshots.lock().get(&id).cloned();
        let snapshot = snapshot.ok_or_else(|| StoreError::Refused(format!("snapshot {id} is not open")))?;
        snapshot.replica.standing.check()?;
        *snapshot.last_used.lock() = now();
        Ok(snapshot)
    }

    /// Reads the chunk at `cursor`; empty: the first.
    ///
    /// # Errors
    /// The snapshot is not open, its replica is in quarantine, or the disk.
    pub fn read_snapshot(&self, id: RandomId, cursor: &[u8], max_bytes: u32) -> Result<SnapshotChunk, StoreError> {
        if cursor.len() > engine::KEY_BYTES_MAX {
            return Err(StoreError::Refused("a cursor that no chunk gives".into()));
        }
        let snapshot = self.use_snapshot(id)?;
        let replica = &snapshot.replica;
        let from = Bound::Included(cursor.to_vec());
        let pairs: Box<dyn Iterator<Item = _>> = match snapshot.hashing {
            Some(_) => Box::new(sealed::pairs(&snapshot.state, cursor)),
            None => Box::new(snapshot.state.range(from, Bound::Unbounded)),
        };
        let read = self.contain(replica, chunk(pairs, max_bytes as usize));
        let (pairs, next) = self.keep_damage(read)?;
        let mut entries = Vec::with_capacity(pairs.len() + 1);
        if cursor.is_empty() && snapshot.record.level > 0 {
            let level = encode(&snapshot.record.level);
            entries.push((Bytes::from_static(keys::LEVEL), level.into()));
        }
        entries.extend(pairs.into_iter().map(|(key, value)| (key.into(), value)));
        Ok(SnapshotChunk { entries, next: next.map(Bytes::from) })
    }

    /// Closes a snapshot that is sent, or drops one that is received.
    pub fn close_snapshot(&self, id: RandomId) {
        self.0.open_snapshots.lock().remove(&id);
        let received = self.0.incoming.lock().remove(&id);
        if let Some(received) = received {
            received.lock().tree.abandon();
        }
    }

    /// Begins to receive a snapshot under the id `install`. An earlier one for this group is dropped; one with this id goes on.
    ///
    /// # Errors
    /// No such replica, or the disk.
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
        let range = self.replica(group)?.range.clone();
        if self.0.incoming.lock().contains_key(&install) {
            return Ok(());
        }
        self.drop_incoming(|_, received| (received.group, received.purpose) == (group, purpose));
        let number = self.take_tree_number()?;
        let tree = Tree::create(&tree_dir(&self.0.options.dir, number), self.0.cache.clone())?;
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
            last_used: now(),
        };
        let incoming = Arc::new(Mutex::new(incoming));
        self.0.incoming.lock().insert(install, incoming);
        Ok(())
    }

    /// Receives a chunk, in order; a repeated one changes nothing.
    ///
    /// # Errors
    /// The snapshot was not begun, a chunk is missing, the chunk is invalid, or the disk; then the chunk may be sent again. With the last
    /// chunk also if the snapshot as a whole is not what its state record says. A snapshot of a newer version ends the process.
    pub fn install_chunk(&self, install: RandomId, number: u64, chunk: &SnapshotChunk) -> Result<(), StoreError> {
        let incoming = self.0.incoming.lock().get(&install).cloned().ok_or_else(|| not_begun(install))?;
        let mut incoming = incoming.lock();
        match incoming.add_chunk(number, chunk) {
            // Its sender may lie.
            Err(StoreError::Newer(what)) if incoming.seal.is_some() => Err(invalid_snapshot(&what)),
            newer @ Err(StoreError::Newer(_)) => self.keep_damage(newer),
            done => done,
        }
    }

    /// Makes the received state the replica's, unless that has applied as much by itself. Returns how far it is durable: `meta` or later.
    /// Repeating it after success changes nothing.
    ///
    /// # Errors
    /// It was not begun, is not what `meta` says, or the disk; then nothing changed, and it is dropped. After [`StoreError::Unsettled`] it is
    /// unknown which state is in force.
    pub fn finish_install(
        &self,
        group: GroupId,
        install: RandomId,
        meta: &SnapshotMeta,
    ) -> Result<SnapshotMeta, StoreError> {
        let old = self.replica(group)?;
        // A state never goes back. It may have come this far because the answer to a first call was lost, and all was sent again.
        let is_behind = |old: &Replica| old.applied().last_applied < meta.last_applied;
        if self.replace_tree(&old, install, (meta, None), is_behind)? {
            return Ok(meta.clone());
        }
        self.persist_upto(group, meta)
    }

    /// Makes a received tree the replica's, if that `is_due` before and after the tree is made durable. Returns whether it was. `from`: the node
    /// that a rebuild has chosen.
    pub(super) fn replace_tree(
        &self,
        old: &Replica,
        install: RandomId,
        (meta, from): (&SnapshotMeta, Option<NodeId>),
        is_due: impl Fn(&Replica) -> bool,
    ) -> Result<bool, StoreError> {
        let received = self.0.incoming.lock().remove(&install);
        if !is_due(old) {
            if let Some(received) = received {
                received.lock().tree.abandon();
            }
            return Ok(false);
        }
        let received = received.ok_or_else(|| not_begun(install))?;
        let mut received = received.lock();
        let done = if received.group == old.group {
            received.finish(meta)
        } else {
            Err(StoreError::Refused(format!("transfer {install} is for {}", received.group)))
        };
        if let Err(error) = done {
            received.tree.abandon();
            return Err(match error {
                // Of a tree that no manifest names it does not matter what is durable.
                StoreError::Unsettled(what) => StoreError::Refused(what),
                other => other,
            });
        }
        let standing = |new: &Replica| {
            let mut standing = rebuild::standing_of_copy(old, new.chain_state().0.is_some(), from);
            if let Some(seal) = &received.seal {
                // More nodes than can lie have computed this root.
                (standing.is_unconfirmed, standing.seal) = (false, Some(seal.expected));
            }
            standing
        };
        self.activate(old, (received.tree_number, &received.tree), standing, is_due)
    }

    /// Makes a durable tree the replica's, with the standing that it is given, or gives the tree up. `false`: that is not due any more.
    pub(super) fn activate(
        &self,
        old: &Replica,
        (number, tree): (u64, &Arc<Tree>),
        standing: impl FnOnce(&Replica) -> Standing,
        is_due: impl Fn(&Replica) -> bool,
    ) -> Result<bool, StoreError> {
        let is_active = self.list_tree(old, (number, tree), standing, is_due);
        match is_active {
            Ok(true) => {
                self.notify_applied();
                self.announce_chain_news(old.group);
                self.announce_partition_news();
                tracing::info!(group = %old.group, tree = number, before = old.tree_number, "snapshot installed");
            }
            // A crash may leave either tree then.
            Err(StoreError::Unsettled(_)) => {}
            Ok(false) | Err(_) => tree.abandon(),
        }
        is_active
    }

    /// Makes the state of a replica durable up to `meta`, which it has applied. Flushes only if needed: the disk may be full, and after
    /// an installation whose answer was lost it is durable.
    fn persist_upto(&self, group: GroupId, meta: &SnapshotMeta) -> Result<SnapshotMeta, StoreError> {
        self.0.check_settled()?;
        let persisted = self.replica(group)?.persisted();
        if persisted.last_applied >= meta.last_applied {
            return Ok(persisted);
        }
        self.flush(group)
    }

    /// Makes a received tree the replica's by one manifest record (SM-7). `false`: that is not due any more.
    fn list_tree(
        &self,
        old: &Replica,
        (number, tree): (u64, &Arc<Tree>),
        standing: impl FnOnce(&Replica) -> Standing,
        is_due: impl Fn(&Replica) -> bool,
    ) -> Result<bool, StoreError> {
        let mut listed = ListedReplica {
            group: old.group,
            replica: old.id,
            range: old.range.clone(),
            tree: number,
            standing: Standing::default(),
        };
        let replica = Replica::new(&listed, tree.clone(), &self.0.options)?;
        let mut manifest = self.0.manifest.lock();
        // From here on nothing is applied to the old tree.
        let mut writer = old.lock_writer();
        if !is_due(old) {
            return Ok(false);
        }
        let earlier = old.standing.get().rebuilt;
        listed.standing = standing(&replica);
        let is_suspect = listed.standing.rebuilt != earlier;
        replica.standing.change(|it| it.clone_from(&listed.standing));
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
        } else if rebuild::keep_suspect(self.dir(), old.tree_number)
            && let Some(earlier) = earlier
        {
            rebuild::remove_suspect(self.dir(), earlier.suspect);
        }
        Ok(true)
    }

    /// Drops what is being received for a group.
    pub(super) fn drop_incoming_of(&self, group: GroupId) {
        self.drop_incoming(|_, received| received.group == group);
    }

    fn drop_incoming(&self, which: impl Fn(RandomId, &IncomingSnapshot) -> bool) {
        // Waits for one that is receiving a chunk at this moment.
        self.0.incoming.lock().retain(|id, received| {
            let received = received.lock();
            let drop = which(*id, &received);
            if drop {
                received.tree.abandon();
            }
            !drop
        });
    }

    /// Drops open and incoming snapshots not used for `limit`: an open one keeps its files.
    pub(crate) fn drop_idle(&self, limit: Duration) {
        self.0.open_snapshots.lock().retain(|_, open| now().saturating_duration_since(*open.last_used.lock()) < limit);
        self.drop_incoming(|_, received| now().saturating_duration_since(received.last_used) >= limit);
    }
}

pub(super) fn not_begun(install: RandomId) -> StoreError {
    StoreError::Refused(format!("transfer {install} was not begun"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_large_snapshot_makes_larger_files() {
        assert_eq!(flush_threshold(0), 8 << 20);
        assert_eq!(flush_threshold(512 << 20), 8 << 20);
        assert_eq!(flush_threshold(1 << 30), 16 << 20);
        assert_eq!(flush_threshold(4 << 30), 64 << 20);
        assert_eq!(flush_threshold(1 << 40), 64 << 20);
    }
}
