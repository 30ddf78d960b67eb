//! Invariants that must always hold (docs/invariants.md). They are checked after every main-loop iteration of every
//! daemon.

use crate::chains::is_honest;
use mareedb_ipc::wire::stable::log::{EntryBody, LogEntry};
use mareedb_ipc::wire::{GroupId, LogPosition, ReplicaId};
use mareedb_storaged::io::Disk;
use mareedb_storaged::log::Log;
use mareedb_storaged::state::Store;
use std::collections::{BTreeMap, HashMap};

/// A violated invariant.
#[derive(Clone, Debug)]
pub struct Violation {
    /// The id of the invariant. See docs/internals/simulation.md.
    pub id: &'static str,
    /// A description of the violation.
    pub message: String,
}

/// An entry that was observed in some node's log.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Entry {
    body: u64,
    /// The term of the preceding entry, if known.
    prev_term: Option<u64>,
}

/// The history of a group.
#[derive(Default)]
struct Group {
    /// The leader of each term.
    leaders: BTreeMap<u64, ReplicaId>,
    /// The observed entries, by index and term. Never iterated, so hash order cannot affect a run.
    entries: HashMap<(u64, u64), Entry>,
    /// The term of the entry that was first applied at each index.
    committed: BTreeMap<u64, u64>,
    /// The state digest after each index. Never iterated, so hash order cannot affect a run.
    digests: HashMap<u64, String>,
    /// The size in bytes of the parent partition during the split that created this group.
    parent_bytes: Option<u64>,
}

/// The state of a replica at the last check.
#[derive(Default)]
struct Checked {
    /// The term of the entry at each index.
    terms: BTreeMap<u64, u64>,
    applied: Option<u64>,
}

/// The state of the invariant checks, and the violations found.
#[derive(Default)]
pub struct Checks {
    groups: BTreeMap<GroupId, Group>,
    checked: BTreeMap<(usize, GroupId), Checked>,
    violations: Vec<Violation>,
    /// Number of elections that were won.
    pub elections: u64,
    /// Number of entries that at least one replica has applied.
    pub committed: u64,
}

impl Checks {
    /// Adds a violation.
    pub fn report_violation(&mut self, id: &'static str, message: String) {
        self.violations.push(Violation { id, message });
    }

    /// Returns the first violation, if any.
    pub fn violation(&self) -> Option<&Violation> {
        self.violations.first()
    }

    /// Checks the leader of a term, whose log ends at `last`. Returns `true` if it is newly elected.
    pub fn check_leader(&mut self, id: GroupId, term: u64, replica: ReplicaId, last: Option<LogPosition>) -> bool {
        let group = self.groups.entry(id).or_default();
        match group.leaders.get(&term) {
            Some(known) if *known == replica => return false,
            Some(known) => {
                let message = format!("{id}: both {known} and {replica} lead term {term}");
                self.report_violation("RAFT-1", message);
                return false;
            }
            None => {}
        }
        group.leaders.insert(term, replica);
        self.elections += 1;
        // RAFT-7, leader completeness: a leader's log contains all entries that were committed before its election.
        if let Some((index, of)) = group.committed.last_key_value()
            && *of < term
            && last.is_none_or(|last| last.index < *index)
        {
            let message = format!(
                "{id}: {replica} leads term {term} with a log that ends at {last:?}, but entry {index} was committed"
            );
            self.report_violation("RAFT-7", message);
        }
        true
    }

    /// Checks the entries of a node's log that are new since the last check.
    pub fn check_log(&mut self, node: usize, log: &Log, disk: &dyn Disk) {
        for (id, state) in log.index.replicas() {
            let checked = self.checked.entry((node, *id)).or_default();
            let last_position = |terms: &BTreeMap<u64, u64>| {
                let (index, term) = terms.last_key_value()?;
                Some(LogPosition { term: *term, index: *index })
            };
            if last_position(&checked.terms) == state.last {
                continue;
            }
            let first = state.purged.map_or(0, |purged| purged.index + 1);
            checked.terms = checked.terms.split_off(&first);
            checked.terms.split_off(&state.last.map_or(0, |last| last.index + 1));
            if let Some(purged) = state.purged {
                checked.terms.insert(purged.index, purged.term);
            }
            let mut new = Vec::new();
            for (index, slot) in state.entries.iter().rev() {
                if checked.terms.get(index) == Some(&slot.position.term) {
                    break;
                }
                new.push((slot.position, slot.cached.as_ref().map(hash)));
            }
            new.reverse();
            let group = self.groups.entry(*id).or_default();
            for (position, cached) in new {
                let body = match cached {
                    Some(body) => body,
                    None => {
                        let plan = log.plan(*id, position.index, position.index + 1, usize::MAX);
                        match plan.fetch(disk).ok().and_then(|entries| entries.first().map(hash)) {
                            Some(body) => body,
                            // The entry is unreadable, which is a different fault.
                            None => continue,
                        }
                    }
                };
                let before = position.index.checked_sub(1).and_then(|before| checked.terms.get(&before).copied());
                checked.terms.insert(position.index, position.term);
                let entry = Entry { body, prev_term: before };
                let known = group.entries.entry((position.index, position.term)).or_insert(entry);
                known.prev_term = known.prev_term.or(before);
                let same = known.body == body && (before.is_none() || known.prev_term == before);
                if !same {
                    let message = format!("{id}: two logs differ at or before entry {position}");
                    self.violations.push(Violation { id: "RAFT-2", message });
                }
            }
        }
    }

    /// Checks the entries that a node has applied since the last check, and the state digests of its honest replicas.
    pub fn check_applied(&mut self, node: usize, log: &Log, store: &Store) {
        for (&id, state) in log.index.replicas() {
            let Some((index, digest)) = store.digest(id) else {
                continue;
            };
            let checked = self.checked.entry((node, id)).or_default();
            if checked.applied == Some(index) || store.applied(id).is_none_or(|meta| meta.last_applied.is_none()) {
                continue;
            }
            let from = checked.applied.map_or(0, |applied| applied + 1);
            checked.applied = Some(index);
            let group = self.groups.entry(id).or_default();
            let known = group.digests.entry(index);
            if is_honest(store, id) && *known.or_insert_with(|| digest.clone()) != digest {
                let message =
                    format!("{id}: the state of node{} differs from another node's after entry {index}", node + 1);
                self.violations.push(Violation { id: "DET-1", message });
            }
            if from > index {
                continue;
            }
            for (at, slot) in state.entries.range(from..=index) {
                let term = slot.position.term;
                match group.committed.get(at) {
                    Some(known) if *known == term => {}
                    Some(known) => {
                        let message = format!(
                            "{id}: node{} applied {}, but another node applied an entry of term {known} at that index",
                            node + 1,
                            slot.position
                        );
                        // RAFT-7: a committed entry was replaced.
                        self.violations.push(Violation { id: "RAFT-7", message });
                    }
                    None => {
                        group.committed.insert(*at, term);
                        self.committed += 1;
                    }
                }
            }
        }
    }

    /// Checks the splits that a node has started or finished.
    pub fn check_splits(&mut self, node: usize, store: &Store) {
        for parent in store.partitions() {
            let Some((id, None)) = parent.last_split else {
                continue;
            };
            let child = self.groups.entry(id).or_default();
            let (rule, message) = match parent.is_splitting {
                true if *child.parent_bytes.get_or_insert(parent.bytes) != parent.bytes => {
                    ("PART-2", "modified the partition during")
                }
                // An elected leader proves that a majority holds the child partition.
                false if child.leaders.is_empty() => ("PART-3", "has no leader for the child at the end of"),
                _ => continue,
            };
            self.report_violation(rule, format!("{}: node{} {message} the split into {id}", parent.group, node + 1));
        }
    }

    /// Resets the checked state of a node, because its storaged will recover from disk.
    pub fn storage_killed(&mut self, node: usize) {
        let checked = self.checked.iter_mut();
        for (_, checked) in checked.filter(|((of, _), _)| *of == node) {
            *checked = Checked::default();
        }
    }
}

fn hash(entry: &LogEntry) -> u64 {
    match &entry.body {
        // Blocks are not compared, because the certificate at the end of a block differs between nodes.
        EntryBody::Blank | EntryBody::Block(_) => 1,
        EntryBody::Normal(bytes) => xxhash_rust::xxh3::xxh3_64_with_seed(bytes, 2),
        EntryBody::Membership(bytes) => xxhash_rust::xxh3::xxh3_64_with_seed(bytes, 3),
    }
}
