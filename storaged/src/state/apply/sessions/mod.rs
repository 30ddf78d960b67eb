//! The in-memory table of sessions and their outcomes.
//!
//! These records are short-lived and change with nearly every entry. In the tree they would cost more than the data
//! itself: a lookup miss, an insert and a tombstone per request. They are therefore written back only when the tree
//! must be complete: when a memtable is sealed or a snapshot is opened (SM-8). Until then they are recoverable from the
//! Raft log, like all unflushed state.

use crate::state::error::StoreError;
use crate::state::keys;
use crate::state::records::digest::pair_hash;
use crate::state::records::{self, Session};
use crate::state::tree::{Changes, Pin, after_prefix};
use bytes::Bytes;
use mareedb_ipc::wire::{RandomId, encode};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

/// Maximum size of an outcome held in memory. Larger ones are written to the tree with their batch and read from there.
/// Tests use a low limit to cover both cases.
const OUTCOME_BYTES_MAX: usize = if cfg!(test) { 24 } else { 1 << 10 };

/// Maximum capacity of the undo log that is retained between batches.
const UNDO_CAPACITY_MAX: usize = 1 << 10;

/// The sessions of a replica.
#[derive(Default)]
pub(crate) struct Sessions {
    sessions: BTreeMap<RandomId, Entry>,
    /// Keys that were removed from memory but are still in the tree.
    removed: BTreeSet<Vec<u8>>,
    /// An empty undo log, whose allocation the next batch reuses.
    undo: Vec<Undo>,
}

#[derive(Default)]
struct Entry {
    /// The session record, or `None` if only outcomes exist.
    record: Option<Record<Session>>,
    /// Outcomes by request number. The value is `None` for a large outcome.
    outcomes: BTreeMap<u64, Record<Option<Bytes>>>,
}

/// An in-memory value and the status of its pair in the tree.
struct Record<T> {
    value: T,
    /// The pair's contribution to the digest.
    hash: u128,
    tree: TreeStatus,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum TreeStatus {
    Absent,
    Stale,
    Current,
}

impl Sessions {
    /// Loads all sessions from a tree.
    pub(crate) fn read(pin: &Pin) -> Result<Sessions, StoreError> {
        let mut sessions = Sessions::default();
        let damaged = || StoreError::Damaged("invalid session key".into());
        for pair in pin.range(Bound::Included(b"o".to_vec()), after_prefix(b"o")) {
            let (key, value) = pair?;
            let id = keys::parse_session(&key).ok_or_else(damaged)?;
            sessions.sessions.entry(id).or_default().record = Some(Record {
                value: records::read(&value)?,
                hash: pair_hash(&key, &value),
                tree: TreeStatus::Current,
            });
        }
        for pair in pin.range(Bound::Included(b"r".to_vec()), after_prefix(b"r")) {
            let (key, value) = pair?;
            let (id, number) = keys::parse_result(&key).ok_or_else(damaged)?;
            let outcome = Record {
                // Copy the value so that it does not keep its whole block alive.
                value: (!is_large(&value)).then(|| Bytes::copy_from_slice(&value)),
                hash: pair_hash(&key, &value),
                tree: TreeStatus::Current,
            };
            let entry = sessions.sessions.entry(id).or_default();
            entry.outcomes.insert(number, outcome);
        }
        Ok(sessions)
    }

    /// Returns the changes that bring the tree up to date. The caller must write them.
    pub(crate) fn write_back(&mut self) -> Changes {
        let mut changes = Changes::new();
        for key in std::mem::take(&mut self.removed) {
            changes.insert(key, None);
        }
        for (id, entry) in &mut self.sessions {
            if let Some(record) = entry.record.as_mut().filter(|it| it.tree != TreeStatus::Current) {
                record.tree = TreeStatus::Current;
                changes.insert(keys::session(*id), Some(encode(&record.value).into()));
            }
            for (number, outcome) in &mut entry.outcomes {
                if outcome.tree != TreeStatus::Current
                    && let Some(bytes) = &outcome.value
                {
                    changes.insert(keys::result(*id, *number), Some(bytes.clone()));
                    outcome.tree = TreeStatus::Current;
                }
            }
        }
        changes
    }

    /// Marks a pair as absent, and schedules its removal if `before` indicates that it is in the tree.
    fn mark_absent(&mut self, key: &[u8], before: TreeStatus) {
        if before != TreeStatus::Absent {
            self.removed.insert(key.to_vec());
        }
    }

    /// Cancels any pending removal of a pair that is about to be set, and returns its new status. `before` is its
    /// previous status, if it existed.
    fn mark_present(&mut self, key: &[u8], before: Option<TreeStatus>) -> TreeStatus {
        let in_tree = before.is_some_and(|tree| tree != TreeStatus::Absent)
            || (!self.removed.is_empty() && self.removed.remove(key));
        if in_tree { TreeStatus::Stale } else { TreeStatus::Absent }
    }
}

fn is_large(outcome: &[u8]) -> bool {
    outcome.len() > OUTCOME_BYTES_MAX
}

/// The session changes of a batch. Dropping this without calling [`SessionBatch::commit`] undoes them.
pub(super) struct SessionBatch<'a> {
    sessions: &'a mut Sessions,
    undo: Vec<Undo>,
    /// The batch's large outcomes. Only those that still exist when it commits are written.
    large: BTreeMap<(RandomId, u64), Bytes>,
}

/// The value before a change.
enum Undo {
    Session(RandomId, Option<Record<Session>>),
    Outcome(RandomId, u64, Option<Record<Option<Bytes>>>),
}

impl<'a> SessionBatch<'a> {
    pub(super) fn new(sessions: &'a mut Sessions) -> SessionBatch<'a> {
        SessionBatch { undo: std::mem::take(&mut sessions.undo), sessions, large: BTreeMap::new() }
    }

    pub(super) fn session(&self, id: RandomId) -> Option<&Session> {
        let record = self.sessions.sessions.get(&id)?.record.as_ref()?;
        Some(&record.value)
    }

    pub(super) fn all(&self) -> impl Iterator<Item = (RandomId, &Session)> {
        let sessions = self.sessions.sessions.iter();
        sessions.filter_map(|(id, entry)| Some((*id, &entry.record.as_ref()?.value)))
    }

    /// Returns the outcome of a request. Large outcomes are read from the tree.
    pub(super) fn outcome(&self, id: RandomId, number: u64, tree: &Pin) -> Result<Option<Bytes>, StoreError> {
        let entry = self.sessions.sessions.get(&id);
        let Some(outcome) = entry.and_then(|entry| entry.outcomes.get(&number)) else {
            return Ok(None);
        };
        if let Some(bytes) = outcome.value.as_ref().or(self.large.get(&(id, number))) {
            return Ok(Some(bytes.clone()));
        }
        let found = tree.get(&keys::result(id, number))?;
        found.map(Some).ok_or_else(|| StoreError::Damaged("SM-8: a large outcome is missing".into()))
    }

    /// Sets or removes a session record without touching its outcomes. Returns the digest delta.
    pub(super) fn set_session(&mut self, id: RandomId, session: Option<Session>) -> u128 {
        let key = keys::session(id);
        let entry = self.sessions.sessions.entry(id).or_default();
        let before = entry.record.take();
        let (tree, old) = (before.as_ref().map(|it| it.tree), before.as_ref().map_or(0, |it| it.hash));
        let mut new = 0;
        match session {
            Some(value) => {
                new = pair_hash(&key, &encode(&value));
                let tree = self.sessions.mark_present(&key, tree);
                let record = Record { value, hash: new, tree };
                self.sessions.sessions.entry(id).or_default().record = Some(record);
            }
            None => {
                self.sessions.mark_absent(&key, tree.unwrap_or(TreeStatus::Absent));
                self.drop_empty(id);
            }
        }
        self.undo.push(Undo::Session(id, before));
        new.wrapping_sub(old)
    }

    /// Stores the outcome of a request. Returns the digest delta.
    pub(super) fn store_outcome(&mut self, id: RandomId, number: u64, outcome: &Bytes) -> u128 {
        let key = keys::result(id, number);
        let hash = pair_hash(&key, outcome);
        let entry = self.sessions.sessions.entry(id).or_default();
        let before = entry.outcomes.remove(&number);
        let (tree, old) = (before.as_ref().map(|it| it.tree), before.as_ref().map_or(0, |it| it.hash));
        let record = Record {
            value: (!is_large(outcome)).then(|| outcome.clone()),
            hash,
            tree: self.sessions.mark_present(&key, tree),
        };
        if record.value.is_none() {
            self.large.insert((id, number), outcome.clone());
        }
        let entry = self.sessions.sessions.entry(id).or_default();
        entry.outcomes.insert(number, record);
        self.undo.push(Undo::Outcome(id, number, before));
        hash.wrapping_sub(old)
    }

    /// Removes a session's outcomes for the request numbers in `[from, to)`. Returns the digest delta.
    pub(super) fn remove_outcomes(&mut self, id: RandomId, from: u64, to: Option<u64>) -> u128 {
        let mut delta = 0u128;
        let range = (Bound::Included(from), to.map_or(Bound::Unbounded, Bound::Excluded));
        while let Some(entry) = self.sessions.sessions.get_mut(&id)
            && let Some(number) = entry.outcomes.range(range).next().map(|(number, _)| *number)
            && let Some(outcome) = entry.outcomes.remove(&number)
        {
            delta = delta.wrapping_sub(outcome.hash);
            if outcome.tree != TreeStatus::Absent {
                let key = keys::result(id, number);
                self.sessions.removed.insert(key);
            }
            self.undo.push(Undo::Outcome(id, number, Some(outcome)));
        }
        self.drop_empty(id);
        delta
    }

    fn drop_empty(&mut self, id: RandomId) {
        let entry = self.sessions.sessions.get(&id);
        if entry.is_some_and(|entry| entry.record.is_none() && entry.outcomes.is_empty()) {
            self.sessions.sessions.remove(&id);
        }
    }

    /// Commits the batch. Returns the large outcomes, which must be written to the tree with it.
    pub(super) fn commit(mut self) -> Vec<(Vec<u8>, Option<Bytes>)> {
        self.undo.clear();
        self.undo.shrink_to(UNDO_CAPACITY_MAX);
        self.sessions.undo = std::mem::take(&mut self.undo);
        let mut written = Vec::new();
        for ((id, number), bytes) in std::mem::take(&mut self.large) {
            let entry = self.sessions.sessions.get_mut(&id);
            let outcome = entry.and_then(|entry| entry.outcomes.get_mut(&number));
            if let Some(outcome) = outcome.filter(|outcome| outcome.value.is_none()) {
                outcome.tree = TreeStatus::Current;
                written.push((keys::result(id, number), Some(bytes)));
            }
        }
        written
    }
}

impl Drop for SessionBatch<'_> {
    fn drop(&mut self) {
        while let Some(undo) = self.undo.pop() {
            match undo {
                Undo::Session(id, before) => {
                    let key = keys::session(id);
                    let entry = self.sessions.sessions.entry(id).or_default();
                    let existed = before.is_some();
                    let after = std::mem::replace(&mut entry.record, before);
                    self.restore(&key, existed, after.map(|it| it.tree));
                    self.drop_empty(id);
                }
                Undo::Outcome(id, number, before) => {
                    let key = keys::result(id, number);
                    let entry = self.sessions.sessions.entry(id).or_default();
                    let existed = before.is_some();
                    let after = match before {
                        Some(before) => entry.outcomes.insert(number, before),
                        None => entry.outcomes.remove(&number),
                    };
                    self.restore(&key, existed, after.map(|it| it.tree));
                    self.drop_empty(id);
                }
            }
        }
    }
}

impl SessionBatch<'_> {
    /// Undoes the effect of a change on the pending removals. `after` is the status of the pair after that change.
    fn restore(&mut self, key: &[u8], existed: bool, after: Option<TreeStatus>) {
        if existed {
            self.sessions.removed.remove(key);
        } else {
            self.sessions.mark_absent(key, after.unwrap_or(TreeStatus::Absent));
        }
    }
}

#[cfg(test)]
mod tests;
