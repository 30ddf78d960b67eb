//! The journal: what this validator has seen and signed at the height that is open. It is a log of storaged without a state machine.
//!
//! BFT-2: no vote leaves before the journal has it on disk, with all that has led to it. Others' votes are written only when one of this node
//! follows from them, so that a height takes two writes.

use super::{Storage, entry_bytes};
use crate::bft::core::Input;
use crate::bft::io::{JOURNAL, To};
use crate::bft_types::block::Block;
use crate::bft_types::messages::Message;
use mareedb_ipc::wire::lasting::log::{EntryBody, LogEntry};
use mareedb_ipc::wire::storage::ToStorage;
use mareedb_ipc::wire::{LogPosition, decode_record, encode};
use mareedb_ipc::world::{Failpoint, failpoint};
use serde::{Deserialize, Serialize};
use std::collections::VecDeque;

/// The entries of decided heights are purged every so many heights.
const PURGE_HEIGHTS: u64 = 16;

/// An entry of the journal. Its term is its height.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Entry {
    /// An input of the engine.
    Input(Input),
    /// BFT-5: a valid block with the round of its proposal, in the place of [`Input::Block`]. So who prevotes has the whole block on disk.
    Block(u32, Box<Block>),
}

/// The entries of one height among those of the journal.
///
/// # Errors
/// One of them cannot be read.
pub(crate) fn entries_of(height: u64, entries: &[LogEntry]) -> Result<Vec<Entry>, String> {
    let of_height =
        entries.iter().filter(|entry| entry.position.term == height && !failpoint(Failpoint::JournalForgotten));
    let decode = |entry: &LogEntry| match &entry.body {
        EntryBody::Normal(bytes) => decode_record(bytes).ok(),
        _ => None,
    };
    of_height
        .map(|entry| decode(entry).ok_or_else(|| format!("entry {} of the journal cannot be read", entry.position)))
        .collect()
}

/// The end of the journal, and the messages that wait for it.
pub(crate) struct Journal {
    /// Its last entry that is queued for storaged.
    last: Option<LogPosition>,
    /// Bytes of the largest append.
    append_bytes: usize,
    /// Entries behind that one, with their height. No message has followed from them yet.
    unwritten: Vec<(u64, Entry)>,
    /// Messages that have followed from them.
    fresh: Vec<(To, Message)>,
    /// Each with the mark that has to be durable.
    held: VecDeque<(u64, To, Message)>,
}

impl Journal {
    pub(crate) fn new(last: Option<LogPosition>, append_bytes: usize) -> Journal {
        Journal { last, append_bytes, unwritten: Vec::new(), fresh: Vec::new(), held: VecDeque::new() }
    }

    pub(crate) fn record(&mut self, height: u64, entry: Entry) {
        self.unwritten.push((height, entry));
    }

    /// Sends a message once all that is recorded or queued so far is durable.
    pub(crate) fn hold(&mut self, to: To, message: Message) {
        self.fresh.push((to, message));
    }

    /// Queues what is recorded, if a message waits for it.
    pub(crate) fn flush(&mut self, storage: &mut Storage) {
        if self.fresh.is_empty() {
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
        for (to, message) in self.fresh.drain(..) {
            // What is sent again while the disk stalls waits once.
            if !self.held.iter().any(|held| (&held.1, &held.2) == (&to, &message)) {
                self.held.push_back((mark, to, message));
            }
        }
    }

    /// The next message that may leave.
    pub(crate) fn release(&mut self, storage: &Storage) -> Option<(To, Message)> {
        let is_free =
            |(mark, ..): &mut (u64, To, Message)| storage.is_durable(*mark) || failpoint(Failpoint::SentBeforeDurable);
        self.held.pop_front_if(is_free).map(|(_, to, message)| (to, message))
    }

    /// To be called before the entries of a decided block are queued: its certificate may have a precommit of this node that is not written yet.
    pub(crate) fn end_height(&mut self, storage: &mut Storage) {
        self.flush(storage);
        self.unwritten.clear();
    }

    /// To be called after that. The ring keeps the order, so that the block is on disk when its journal is gone.
    pub(crate) fn purge(&self, height: u64, storage: &mut Storage) {
        if let Some(upto) = self.last.filter(|_| height.is_multiple_of(PURGE_HEIGHTS)) {
            storage.write(ToStorage::Purge { group: JOURNAL, upto });
        }
    }
}
