//! An atomic batch of applied entries. Reads through the batch see its own writes; other readers see all of them or
//! none.

use super::range_cache::RangeCache;
use super::sessions::{SessionBatch, Sessions};
use super::write::{KeyWrite, WriteSet};
use super::write_cache::WriteCache;
use crate::state::chain::{ChainDelta, NewLeaves};
use crate::state::engine::Pair;
use crate::state::error::StoreError;
use crate::state::keys::is_long_tree_key;
use crate::state::read::counts::Delta;
use crate::state::records::change_list::ChangeList;
use crate::state::records::digest::{is_in_digest, pair_hash};
use crate::state::records::{self, Session, StateRecord, Version};
use crate::state::tree::{Change, Changes, LargeBatch, Pin, after_prefix, change_bytes};
use crate::state::values::large_bytes;
use bytes::Bytes;
use mareedb_ipc::wire::stable::log::LogEntry;
use mareedb_ipc::wire::{RandomId, Revision, encode};
use mareedb_planted::planted;
use mareedb_trust::leaf::{Kind, Write};
use serde::Serialize;
use std::cell::RefCell;
use std::collections::BTreeSet;
use std::ops::Bound;

/// Size of the changed pairs after which a batch is finished. Even tiny entries can supersede large values.
const BYTES_MAX: u64 = 16 << 20;
/// Number of removals from the history that are held in memory.
const REMOVALS_HELD_MAX: usize = if cfg!(test) { 4 } else { 4096 };
/// Size of the copied versions that are written to disk together.
const COPIES_BYTES: usize = if cfg!(test) { 100 } else { 8 << 20 };

/// The state to restore when a transaction is rolled back.
struct Savepoint {
    digest: u128,
    data_bytes: u64,
    due_pairs: u64,
    due_ms: u64,
    superseded_bytes: u64,
    retained_bytes: u64,
    /// Undo log: each modified key with its previous entry in `Batch::changes`.
    changes: Vec<(Vec<u8>, Option<Option<Bytes>>)>,
    /// The length of `Batch::history` at the savepoint.
    history: usize,
    /// The savepoint that a rollback to this one reinstates.
    enclosing: Option<Box<Savepoint>>,
}

/// An open batch. Dropping it without calling [`Batch::finish`] undoes its in-memory changes.
pub(crate) struct Batch<'a> {
    base: Pin,
    sessions: SessionBatch<'a>,
    cache: &'a RefCell<WriteCache>,
    range_cache: Option<RangeCache>,
    changes: Changes,
    /// The tree keys whose version in `changes` lacks its value, because that equals the one in `base`.
    copies: BTreeSet<Vec<u8>>,
    /// Writes to the history of superseded versions. Applying an entry never reads them.
    history: Vec<Change>,
    /// Approximate memory use of the changes and superseded versions.
    bytes: u64,
    outcome_bytes: u64,
    /// Approximate size of the superseded versions.
    pub(crate) superseded_bytes: u64,
    /// The part of `superseded_bytes` that was copied for retained prefixes.
    pub(crate) retained_bytes: u64,
    /// The size of the removed idempotency keys and their outcomes, which have no history.
    pub(crate) expired_bytes: u64,
    savepoint: Option<Savepoint>,
    /// The [work](WriteSet::work) of all that has been rolled back.
    pub(super) undone_work: usize,
    /// Leaves that are appended to the chain in `state` when the batch finishes.
    pub(super) new_leaves: NewLeaves,
    /// The writes of the current entry so far.
    pub(super) written: WriteSet,
    /// The user who issued the current entry, or empty if there is none.
    pub(crate) user: String,
    /// The changes made by the batch's earlier entries, for watches.
    change_list: ChangeList,
    /// The changes that a large entry has moved out of memory. Reads through the batch do not see them.
    spilled: Option<LargeBatch>,
    /// The etcd keys that were created and deleted, until the batch was spilled.
    deltas: Vec<Delta>,
    /// The oldest revision at which a gateway will read the response to one of the entries.
    pub(crate) held: Option<Revision>,
    pub(crate) state: StateRecord,
}

/// The result of a finished batch.
pub(crate) struct FinishedBatch {
    /// The changes to write to the tree.
    pub(crate) changes: Vec<Change>,
    /// The other changes, if the batch has a bulk delete.
    pub(crate) spilled: Option<LargeBatch>,
    /// The etcd keys that were created and deleted. The list is incomplete if the batch has a bulk delete.
    pub(crate) deltas: Vec<Delta>,
    /// The new state record.
    pub(crate) state: StateRecord,
    /// Size of the outcomes, which are written to the tree later.
    pub(crate) outcome_bytes: u64,
    /// Approximate size of the superseded versions.
    pub(crate) superseded_bytes: u64,
    /// The part of `superseded_bytes` that was copied for retained prefixes.
    pub(crate) retained_bytes: u64,
    /// The size of the removed idempotency keys and their outcomes, which have no history.
    pub(crate) expired_bytes: u64,
    /// The leaves and hashes appended to the chain.
    pub(crate) added: ChainDelta,
}

impl<'a> Batch<'a> {
    /// Starts a batch on top of `base`. `entries` is used only to preallocate memory.
    pub(crate) fn new(
        base: Pin,
        sessions: &'a mut Sessions,
        cache: &'a RefCell<WriteCache>,
        state: StateRecord,
        entries: &[LogEntry],
    ) -> Batch<'a> {
        let collection_offset = state.collection_offset();
        planted!(EtcdBoundaryDropped => let collection_offset = 0);
        Batch {
            base,
            sessions: SessionBatch::new(sessions),
            cache,
            range_cache: None,
            changes: Changes::new(),
            history: Vec::new(),
            bytes: 0,
            outcome_bytes: 0,
            superseded_bytes: 0,
            retained_bytes: 0,
            expired_bytes: 0,
            copies: BTreeSet::new(),
            savepoint: None,
            undone_work: 0,
            spilled: None,
            deltas: Vec::new(),
            held: None,
            new_leaves: NewLeaves::with_capacity(entries.len()),
            written: WriteSet::new(&state),
            user: String::new(),
            change_list: ChangeList::new(collection_offset),
            state,
        }
    }

    /// Returns whether the batch must finish before another entry is applied.
    pub(crate) fn is_full(&self) -> bool {
        self.bytes > BYTES_MAX || self.spilled.is_some()
    }

    /// Returns the tree as it was before the batch.
    pub(super) fn base(&self) -> &Pin {
        &self.base
    }

    /// Moves the changes that are never read out of the batch. From now on, that includes all removals.
    pub(super) fn spill(&mut self) -> Result<(), StoreError> {
        if self.spilled.is_none() {
            // A large version that the batch has both written and superseded is in no value file yet. Spilling would
            // buffer it for the next one, where it would stay after each attempt that finds the disk full.
            let is_large = |(_, value): &mut Change| value.as_ref().is_some_and(|value| value.len() >= large_bytes());
            self.changes.extend(self.history.extract_if(.., is_large));
        }
        self.history.extend(self.change_list.take_pairs());
        self.spilled.get_or_insert_with(|| LargeBatch::new(&self.base)).add(std::mem::take(&mut self.history))
    }

    /// Frees the value of a version that the current entry has written, and that equals the value in the base.
    pub(super) fn release_copy(&mut self, key: Vec<u8>) -> Result<(), StoreError> {
        if let Some(Some(raw)) = self.changes.get_mut(&key) {
            *raw = Version { value: None, ..Version::decode(raw)? }.encode();
            self.copies.insert(key);
        }
        Ok(())
    }

    pub(super) fn has_copies(&self) -> bool {
        !self.copies.is_empty()
    }

    /// Returns whether the value of a tree key has been released.
    pub(super) fn is_copy(&self, key: &[u8]) -> bool {
        self.copies.contains(key)
    }

    /// Completes the entry of `changes` for a key, if its value has been released.
    fn with_value(&self, key: &[u8], change: &Bytes) -> Result<Bytes, StoreError> {
        if !self.is_copy(key) {
            return Ok(change.clone());
        }
        let source = self.base.get(key)?.ok_or_else(|| StoreError::Damaged("a copied version is missing".into()))?;
        Ok(Version { value: Version::decode(&source)?.value, ..Version::decode(change)? }.encode())
    }

    /// Moves the versions whose values have been released to disk, a few at a time (ETCD-32). Nothing may read them
    /// afterwards.
    pub(super) fn spill_copies(&mut self) -> Result<(), StoreError> {
        while self.has_copies() {
            let (mut versions, mut bytes) = (Vec::new(), 0);
            while let Some(key) = self.copies.first().filter(|_| bytes < COPIES_BYTES).cloned() {
                let version = self.get(&key)?;
                self.copies.remove(&key);
                self.changes.remove(&key);
                bytes += version.as_ref().map_or(0, Bytes::len);
                versions.push((key, version));
            }
            self.spilled.get_or_insert_with(|| LargeBatch::new(&self.base)).add_replacements(versions)?;
        }
        Ok(())
    }

    /// Returns whether the batch has written or removed a tree key. It must not have been spilled.
    pub(super) fn has_changed(&self, key: &[u8]) -> bool {
        self.changes.contains_key(key)
    }

    /// Returns the value of a tree key. Sessions and their outcomes cannot be read this way.
    pub(crate) fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        if let Some(change) = self.changes.get(key) {
            return change.as_ref().map(|change| self.with_value(key, change)).transpose();
        }
        if !WriteCache::is_cacheable(key) {
            return self.base.get(key);
        }
        if let Some(value) = self.cache.borrow_mut().get(key) {
            return Ok(value);
        }
        // Copy the value so that the cache does not keep its whole block alive. A large value already makes up most of
        // its buffer.
        let found = self.base.get(key)?;
        let found =
            found.map(|value| if value.len() >= large_bytes() { value } else { Bytes::copy_from_slice(&value) });
        self.cache.borrow_mut().put(key.to_vec(), found.clone());
        Ok(found)
    }

    pub(super) fn session(&self, id: RandomId) -> Option<&Session> {
        self.sessions.session(id)
    }

    pub(super) fn sessions(&self) -> impl Iterator<Item = (RandomId, &Session)> {
        self.sessions.all()
    }

    /// Returns the outcome that a session has stored for request `number`.
    pub(super) fn outcome(&self, id: RandomId, number: u64) -> Result<Option<Bytes>, StoreError> {
        self.sessions.outcome(id, number, &self.base)
    }

    pub(super) fn set_session(&mut self, id: RandomId, session: Option<Session>) {
        self.update_sessions(|sessions| sessions.set_session(id, session));
    }

    pub(super) fn store_outcome(&mut self, id: RandomId, number: u64, outcome: &Bytes) {
        let bytes = change_bytes(&[], Some(outcome));
        self.bytes += bytes;
        self.outcome_bytes += bytes;
        self.update_sessions(|sessions| sessions.store_outcome(id, number, outcome));
    }

    /// Removes a session's outcomes for the request numbers in `[from, to)`.
    pub(super) fn remove_outcomes(&mut self, id: RandomId, from: u64, to: Option<u64>) {
        self.update_sessions(|sessions| sessions.remove_outcomes(id, from, to));
    }

    /// Applies `change` to the sessions and adds the delta that it returns to the digest.
    fn update_sessions(&mut self, change: impl FnOnce(&mut SessionBatch<'a>) -> u128) {
        let delta = change(&mut self.sessions);
        self.state.digest = self.state.digest.wrapping_add(delta);
    }

    pub(crate) fn read<T: serde::de::DeserializeOwned>(&self, key: &[u8]) -> Result<Option<T>, StoreError> {
        self.get(key)?.map(|bytes| records::read(&bytes)).transpose()
    }

    pub(crate) fn put<T: Serialize>(&mut self, key: Vec<u8>, value: &T) -> Result<(), StoreError> {
        let before = self.old_value_for_digest(&key)?;
        self.replace(key, before.as_ref(), Some(encode(value).into()));
        Ok(())
    }

    pub(crate) fn remove(&mut self, key: Vec<u8>) -> Result<(), StoreError> {
        let before = self.old_value_for_digest(&key)?;
        self.replace(key, before.as_ref(), None);
        Ok(())
    }

    /// Returns the old value that a write must subtract from the digest, if the digest covers `key`.
    fn old_value_for_digest(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        if is_in_digest(key) {
            return self.get(key);
        }
        Ok(None)
    }

    /// Writes or removes a pair whose current value is `before`.
    pub(crate) fn replace(&mut self, key: Vec<u8>, before: Option<&Bytes>, value: Option<Bytes>) {
        if is_in_digest(&key) {
            // The digest is a sum, so that the order does not matter and an old value can be subtracted.
            let old = before.map_or(0, |old| pair_hash(&key, old));
            let new = value.as_ref().map_or(0, |new| pair_hash(&key, new));
            self.state.digest = self.state.digest.wrapping_sub(old).wrapping_add(new);
        }
        if let Some(savepoint) = &mut self.savepoint {
            let before = self.changes.get(&key).cloned();
            savepoint.changes.push((key.clone(), before));
        }
        self.bytes += change_bytes(&key, value.as_deref());
        self.copies.remove(&key);
        if value.is_none() && self.spilled.is_some() && !self.changes.contains_key(&key) {
            self.history.push((key, None));
        } else {
            self.changes.insert(key, value);
        }
    }

    /// Adds a history pair for a superseded version. Applying an entry never reads it.
    pub(super) fn add_history(&mut self, key: Vec<u8>, value: Bytes) {
        self.bytes += change_bytes(&key, Some(&value));
        self.history.push((key, Some(value)));
    }

    /// Drops the history pairs with these keys that have been added since the savepoint. They are usually the last ones.
    pub(super) fn withdraw_history(&mut self, keys: &[Vec<u8>]) {
        let first = self.savepoint.as_ref().map_or(0, |savepoint| savepoint.history);
        for key in keys {
            if let Some(at) = self.history[first..].iter().rposition(|(other, _)| other == key) {
                self.history.remove(first + at);
            }
        }
    }

    /// Removes all superseded versions. They can differ between replicas, so they must not affect any outcome (DET-1).
    pub(super) fn remove_history(&mut self) -> Result<(), StoreError> {
        self.history.clear();
        for space in [b"a", b"b", b"g", b"h"] {
            for key in self.base.keys_backwards(space.to_vec(), after_prefix(space)) {
                self.history.push((key?, None));
                if self.history.len() >= REMOVALS_HELD_MAX {
                    let spilled = self.spilled.get_or_insert_with(|| LargeBatch::new(&self.base));
                    spilled.add(std::mem::take(&mut self.history))?;
                }
            }
        }
        Ok(())
    }

    /// Commits the writes of the current entry, recording them for the chain and for watches.
    pub(super) fn commit_writes(&mut self) {
        let mut writes = std::mem::take(&mut self.written.writes);
        if self.state.etcd.is_none() || self.state.legacy().sorts_etcd_changes_by_key() {
            writes.sort_unstable_by(|a, b| a.key.cmp(&b.key));
        }
        if self.state.chain.is_some() {
            let last = writes.iter().filter(|write| write.interim.is_none());
            self.new_leaves.add_writes(last.map(|it| Write { key: &it.key, value: it.value.as_deref() }));
        }
        self.list_changes(&writes);
        self.written.writes = writes;
        self.written.clear();
    }

    /// Records writes of the current entry for watches and counts.
    pub(super) fn list_changes(&mut self, writes: &[KeyWrite]) {
        if self.state.etcd.is_some() && self.spilled.is_none() {
            let counted = writes.iter().filter(|write| write.delta != 0);
            self.deltas.extend(counted.map(|it| (self.state.clock, Bytes::copy_from_slice(&it.key), it.delta)));
        }
        if !self.state.legacy().records_no_changes() && !writes.is_empty() {
            // Keys of an abandoned restore that merely expire do not prevent the next restore.
            self.state.extension.is_written |=
                !self.state.partition.has_abandoned_restore || writes.iter().any(|write| !write.kind().is_expiry);
            // Restored keys are not reported to watches.
            if self.state.clock > self.state.extension.changes_since {
                for write in writes {
                    let interim = write.interim.as_deref().map(|(number, version)| (*number, &version[..]));
                    self.bytes += (write.key.len() + self.user.len() + interim.map_or(0, |it| it.1.len())) as u64;
                    self.change_list.add((self.state.clock, write.kind(), &self.user, &write.key, interim));
                }
            }
        }
    }

    /// Appends a write to the leaf of the current entry.
    pub(crate) fn add_leaf_write(&mut self, write: Write<'_>) {
        self.new_leaves.add_writes(std::iter::once(write));
    }

    /// Adds the leaf of the current entry, if there is a chain (TL-1). `outcome` is the encoded outcome of a command,
    /// or the membership.
    pub(super) fn add_leaf(&mut self, kind: Kind, outcome: &[u8]) {
        if self.state.chain.is_some() {
            self.new_leaves.end_entry(kind, self.state.clock, outcome);
        }
    }

    /// Sets a savepoint. Later changes to pairs, the digest and the state record's counters can be rolled back. It may
    /// be set within another one, if it is rolled back.
    pub(super) fn set_savepoint(&mut self) {
        self.savepoint = Some(Savepoint {
            digest: self.state.digest,
            data_bytes: self.state.data_bytes,
            due_pairs: self.state.extension.due_pairs,
            due_ms: self.state.extension.due_ms,
            superseded_bytes: self.superseded_bytes,
            retained_bytes: self.retained_bytes,
            changes: Vec::new(),
            history: self.history.len(),
            enclosing: self.savepoint.take().map(Box::new),
        });
    }

    /// Keeps the changes since the savepoint, if there is one.
    pub(super) fn release_savepoint(&mut self) {
        self.savepoint = None;
    }

    /// Undoes the changes since the savepoint.
    ///
    /// # Panics
    /// Panics if there is no savepoint.
    pub(super) fn roll_back(&mut self) {
        let savepoint = self.savepoint.take().expect("TXN-1: a rollback needs a savepoint");
        self.savepoint = savepoint.enclosing.map(|enclosing| *enclosing);
        self.undone_work += self.written.work();
        self.state.digest = savepoint.digest;
        self.state.data_bytes = savepoint.data_bytes;
        self.state.extension.due_pairs = savepoint.due_pairs;
        self.state.extension.due_ms = savepoint.due_ms;
        (self.superseded_bytes, self.retained_bytes) = (savepoint.superseded_bytes, savepoint.retained_bytes);
        self.written.clear();
        self.copies.clear();
        self.history.truncate(savepoint.history);
        for (key, before) in savepoint.changes.into_iter().rev() {
            match before {
                Some(change) => self.changes.insert(key, change),
                None => self.changes.remove(&key),
            };
        }
    }

    /// Returns at most `limit` pairs of `[from, to)`, including the batch's own writes. A long key ends them.
    pub(crate) fn range(&self, from: Vec<u8>, to: Bound<Vec<u8>>, limit: usize) -> Result<Vec<Pair>, StoreError> {
        let mut out = Vec::new();
        self.scan(from, to, |key, value| {
            let is_long = is_long_tree_key(&key);
            if out.len() < limit {
                out.push((key, value));
            }
            Ok(out.len() < limit && !is_long)
        })?;
        Ok(out)
    }

    /// Visits the pairs of `[from, to)`, including the batch's own writes, until `visit` returns `false`.
    pub(super) fn scan(
        &self,
        from: Vec<u8>,
        to: Bound<Vec<u8>>,
        mut visit: impl FnMut(Vec<u8>, Bytes) -> Result<bool, StoreError>,
    ) -> Result<(), StoreError> {
        self.scan_stored(from, to, |key, stored| self.base.resolve(&key, stored).and_then(|value| visit(key, value)))
    }

    /// Prepares for scans of all current versions in `[from, to)`.
    pub(super) fn cache_range(&mut self, from: Vec<u8>, to: Bound<Vec<u8>>) -> Result<(), StoreError> {
        let is_empty = matches!(&to, Bound::Excluded(to) if *to <= from);
        if !is_empty && !self.range_cache.as_ref().is_some_and(|cache| cache.is_of(&from, &to)) {
            self.range_cache = Some(RangeCache::read(&self.base, from, to)?);
        }
        Ok(())
    }

    /// Like [`Batch::scan`], but may visit pointers in place of large values.
    pub(super) fn scan_stored(
        &self,
        from: Vec<u8>,
        to: Bound<Vec<u8>>,
        mut visit: impl FnMut(Vec<u8>, Bytes) -> Result<bool, StoreError>,
    ) -> Result<(), StoreError> {
        if matches!(&to, Bound::Excluded(to) if *to <= from) {
            return Ok(());
        }
        let pending = self.changes.range((Bound::Included(from.clone()), to.clone()));
        // SUP-4: a wide transaction can scan its own writes for minutes without reading the tree.
        let mut pending = pending.inspect(|_| crate::hangs::progress()).peekable();
        let cached = self.range_cache.as_ref().and_then(|cache| cache.pairs(&from, &to));
        let base_pairs: Box<dyn Iterator<Item = Result<Pair, StoreError>> + '_> = if let Some(pairs) = cached {
            Box::new(pairs.iter().cloned().map(Ok))
        } else if from.first() == Some(&b'd') {
            Box::new(self.base.current_range(from, to))
        } else {
            Box::new(self.base.stored().range(Bound::Included(from), to))
        };
        for pair in base_pairs {
            let (key, value) = pair?;
            while let Some((before, change)) = pending.next_if(|(pending, _)| **pending < key) {
                if let Some(value) = change
                    && !visit(before.clone(), self.with_value(before, value)?)?
                {
                    return Ok(());
                }
            }
            let next = match pending.next_if(|(pending, _)| **pending == key) {
                Some((_, change)) => change.as_ref().map(|change| self.with_value(&key, change)).transpose()?,
                None => Some(value),
            };
            if let Some(value) = next
                && !visit(key, value)?
            {
                return Ok(());
            }
        }
        for (key, change) in pending {
            if let Some(value) = change
                && !visit(key.clone(), self.with_value(key, value)?)?
            {
                return Ok(());
            }
        }
        Ok(())
    }

    /// Commits the in-memory changes, updates the write cache (SM-11), and returns the changes to write to the tree.
    pub(crate) fn finish(mut self) -> FinishedBatch {
        let chain = self.state.chain.as_mut();
        let added = chain.map(|chain| chain.extend(&self.new_leaves));
        let mut changes = self.history;
        changes.extend(self.sessions.commit());
        changes.extend(self.change_list.finish());
        let mut cache = self.cache.borrow_mut();
        if self.spilled.is_some() {
            cache.clear();
        }
        for (key, value) in &self.changes {
            planted!(RecentOutdated => continue);
            if WriteCache::is_cacheable(key) {
                cache.put(key.clone(), value.clone());
            }
        }
        changes.extend(self.changes);
        FinishedBatch {
            changes,
            spilled: self.spilled,
            deltas: self.deltas,
            state: self.state,
            outcome_bytes: self.outcome_bytes,
            superseded_bytes: self.superseded_bytes,
            retained_bytes: self.retained_bytes,
            expired_bytes: self.expired_bytes,
            added: added.unwrap_or_default(),
        }
    }
}
