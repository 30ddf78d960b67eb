//! The journal: a write-ahead log of what this validator has received and signed at the current height. storaged stores
//! it as a log without a state machine.
//!
//! BFT-2: a vote is sent only after it is durable, together with all inputs that led to it. Peers' votes are written
//! only when they lead to a vote of this node, so a height needs two writes.

use super::{Storage, entry_bytes};
use crate::bft::core::Input;
use crate::bft::io::{JOURNAL, To};
use crate::bft_types::block::Block;
use crate::bft_types::messages::Message;
use mareedb_ipc::wire::stable::log::{EntryBody, LogEntry};
use mareedb_ipc::wire::storage::ToStorage;
use mareedb_ipc::wire::{LogPosition, decode_record, encode};
use mareedb_planted::planted;
use serde::{Deserialize, Serialize};
use std::collections::VecDeque;

/// Interval, in heights, at which the entries of decided heights are purged.
const PURGE_HEIGHTS: u64 = 16;

/// A journal entry. Its height is stored as the log term.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Entry {
    /// An input to the engine.
    Input(Input),
    /// BFT-5: a valid block and the round of its proposal. It replaces [`Input::Block`], so that a validator has the
    /// whole block on disk before it prevotes.
    Block(u32, Box<Block>),
}

/// Decodes the journal entries of `height`.
///
/// # Errors
/// Returns an error if one of them cannot be decoded.
pub(crate) fn entries_of(height: u64, entries: &[LogEntry]) -> Result<Vec<Entry>, String> {
    planted!(JournalForgotten => return Ok(Vec::new()));
    let of_height = entries.iter().filter(|entry| entry.position.term == height);
    let decode = |entry: &LogEntry| match &entry.body {
        EntryBody::Normal(bytes) => decode_record(bytes).ok(),
        _ => None,
    };
    of_height
        .map(|entry| decode(entry).ok_or_else(|| format!("cannot decode journal entry {}", entry.position)))
        .collect()
}

/// The tail of the journal, and the messages that wait for it to become durable.
pub(crate) struct Journal {
    /// The last entry queued for storaged.
    last: Option<LogPosition>,
    /// Maximum size of one append.
    append_bytes: usize,
    /// The entries after `last`, with their heights. They are written once a message depends on them.
    unwritten: Vec<(u64, Entry)>,
    /// Messages held since the last flush.
    unflushed: Vec<(To, Message)>,
    /// Flushed messages, each with the storage mark that must be durable before it is sent.
    held: VecDeque<(u64, To, Message)>,
}

impl Journal {
    pub(crate) fn new(last: Option<LogPosition>, append_bytes: usize) -> Journal {
        Journal { last, append_bytes, unwritten: Vec::new(), unflushed: Vec::new(), held: VecDeque::new() }
    }

    pub(crate) fn record(&mut self, height: u64, entry: Entry) {
        self.unwritten.push((height, entry));
    }

    /// Holds a message until everything recorded or queued so far is durable.
    pub(crate) fn hold(&mut self, to: To, message: Message) {
        self.unflushed.push((to, message));
    }

    /// Queues the recorded entries for writing, if a message is waiting for them.
    pub(crate) fn flush(&mut self, storage: &mut Storage) {
        if self.unflushed.is_empty() {
            return;
        }
        let (mut entries, mut bytes) = (Vec::new(), 0);
        for (term, entry) in self.unwritten.drain(..) {
            let position = LogPosition { term, index: self.last.map_or(0, |last| last.index + 1) };
            let entry = [LogEntry { position, body: EntryBody::Normal(encode(&entry).into()) }];
            if bytes + entry_bytes(&entry) > self.append_bytes && !entries.is_empty() {
                storage.write(ToStorage::Append { group: JOURNAL, entries: std::mem::take(&mut entries) });
                bytes = 0;
            }
            bytes += entry_bytes(&entry);
            entries.extend(entry);
            self.last = Some(position);
        }
        if !entries.is_empty() {
            storage.write(ToStorage::Append { group: JOURNAL, entries });
        }
        let mark = storage.mark();
        for (to, message) in self.unflushed.drain(..) {
            // Deduplicate messages that are resent while the disk is stalled.
            if !self.held.iter().any(|held| (&held.1, &held.2) == (&to, &message)) {
                self.held.push_back((mark, to, message));
            }
        }
    }

    /// Returns the next message that is safe to send.
    pub(crate) fn release(&mut self, storage: &Storage) -> Option<(To, Message)> {
        planted!(SentBeforeDurable => return self.held.pop_front().map(|(_, to, message)| (to, message)));
        let is_releasable = |(mark, ..): &mut (u64, To, Message)| storage.is_durable(*mark);
        self.held.pop_front_if(is_releasable).map(|(_, to, message)| (to, message))
    }

    /// Finishes the current height. Must be called before a decided block is queued, because its certificate may
    /// contain a precommit of this node that is not written yet.
    pub(crate) fn end_height(&mut self, storage: &mut Storage) {
        self.flush(storage);
        self.unwritten.clear();
    }

    /// Periodically purges the journal. Must be called after the decided block is queued. The ring preserves order, so
    /// the block is durable before its journal entries are removed.
    pub(crate) fn purge(&self, height: u64, storage: &mut Storage) {
        if let Some(upto) = self.last.filter(|_| height.is_multiple_of(PURGE_HEIGHTS)) {
            storage.write(ToStorage::Purge { group: JOURNAL, upto });
        }
    }
}
