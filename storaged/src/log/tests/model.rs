//! A lossless model of the log, which computes the expected content from the writes.

use super::super::batch::Change;
use super::super::index::{self, Index};
use bytes::Bytes;
use mareedb_ipc::wire::stable::log::EntryBody;
use mareedb_ipc::wire::{GroupId, LogPosition, OperationId, ReplicaId, Vote};
use std::collections::{BTreeMap, BTreeSet};

/// Derives an entry's body from its position, so that every read can be checked.
pub(super) fn body(position: LogPosition) -> EntryBody {
    let seed = position.index.wrapping_mul(31).wrapping_add(position.term);
    let len = usize::try_from(seed * seed % 3000).unwrap();
    let bytes = Bytes::from(vec![seed.to_le_bytes()[0]; len]);
    match seed % 11 {
        0 => EntryBody::Blank,
        1 => EntryBody::Membership(bytes),
        _ => EntryBody::Normal(bytes),
    }
}

/// The model of one group's log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct GroupModel {
    vote: Option<(Vote, OperationId)>,
    purged: Option<LogPosition>,
    last: Option<LogPosition>,
    committed: Option<LogPosition>,
    entries: BTreeMap<u64, LogPosition>,
}

impl GroupModel {
    fn purge(&mut self, upto: LogPosition) {
        self.purged = Some(upto);
        self.entries.retain(|index, _| *index > upto.index);
        self.last = self.last.max(Some(upto));
    }

    fn install(&mut self, upto: LogPosition) {
        if self.purged.is_some_and(|purged| purged.index >= upto.index) {
            return;
        }
        let other = self.entries.get(&upto.index);
        if other.is_some_and(|position| *position != upto) {
            self.entries.clear();
            self.last = None;
        }
        self.purge(upto);
    }
}

/// The content of a log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Content {
    groups: BTreeMap<GroupId, GroupModel>,
    dropped: BTreeSet<(GroupId, ReplicaId)>,
    records: BTreeMap<String, Bytes>,
}

/// An input to the log, which is written as one record.
#[derive(Clone, Debug)]
pub(super) enum Input {
    Operation(OperationId, Change),
    /// An installed snapshot. It has no operation id, and is the only record in its batch.
    Installed(GroupId, LogPosition),
}

impl Input {
    /// Returns a short description for the step journal.
    pub(super) fn describe(&self) -> String {
        match self {
            Input::Operation(id, Change::Append { group, entries }) => {
                let at = |entry: Option<&mareedb_ipc::wire::stable::log::LogEntry>| {
                    entry.map_or_else(String::new, |entry| entry.position.to_string())
                };
                format!("[{}] append {}..={} to {group}", id.position, at(entries.first()), at(entries.last()))
            }
            Input::Operation(id, change) => format!("[{}] {change:?}", id.position),
            Input::Installed(group, upto) => format!("snapshot of {group} up to {upto}"),
        }
    }
}

/// Computes the expected content of a log from its inputs, each paired with the LSN of its batch.
pub(super) fn replay(inputs: &[(u64, Input)]) -> Content {
    let mut content = Content::default();
    for (_, input) in inputs {
        let (id, change) = match input.clone() {
            Input::Installed(group, upto) => {
                content.groups.get_mut(&group).unwrap().install(upto);
                continue;
            }
            Input::Operation(id, change) => (id, change),
        };
        match change {
            Change::Create { group, .. } => {
                content.groups.entry(group).or_default();
            }
            Change::Vote { group, vote } => {
                content.groups.get_mut(&group).unwrap().vote = Some((vote, id));
            }
            Change::Append { group, entries } => {
                let state = content.groups.get_mut(&group).unwrap();
                for entry in entries {
                    state.entries.insert(entry.position.index, entry.position);
                    state.last = Some(entry.position);
                }
            }
            Change::Truncate { group, last } => {
                let state = content.groups.get_mut(&group).unwrap();
                state.entries.retain(|_, at| Some(*at) <= last);
                state.last = last;
            }
            Change::Purge { group, upto } => content.groups.get_mut(&group).unwrap().purge(upto),
            Change::Committed { group, committed } => {
                content.groups.get_mut(&group).unwrap().committed = committed;
            }
            Change::Node(record) => {
                content.records.insert(record.name, record.value);
            }
            Change::Drop { group, replica } => {
                content.groups.remove(&group);
                content.dropped.insert((group, replica));
            }
        }
    }
    content
}

/// Extracts the content of a log from its index.
pub(super) fn content_of(index: &Index) -> Content {
    let to_model = |state: &index::Group| GroupModel {
        vote: state.vote,
        purged: state.purged,
        last: state.last,
        committed: state.committed,
        entries: state.entries.iter().map(|(index, slot)| (*index, slot.position)).collect(),
    };
    Content {
        groups: index.groups.iter().map(|(group, state)| (*group, to_model(state))).collect(),
        dropped: index.dropped.clone(),
        records: index.records.iter().map(|(name, record)| (name.clone(), record.value.clone())).collect(),
    }
}
