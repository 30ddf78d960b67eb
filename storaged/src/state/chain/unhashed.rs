//! What the entries of a batch have done. It is hashed when the batch ends, since many writes at once are cheaper.

use super::Writes;
use mareedb_ipc::wire::Revision;
use mareedb_ipc::wire::lasting::log::{EntryBody, LogEntry};
use mareedb_trust::hash::EMPTY;
use mareedb_trust::leaf::{Kind, Leaf, Write, in_key_order};
use mareedb_trust::merkle::root_of;
use std::ops::Range;

pub(in crate::state) struct Unhashed {
    /// Leaves without the root of their writes, and where those are in `writes`.
    entries: Vec<(Leaf, Range<usize>)>,
    writes: Writes,
}

impl Unhashed {
    /// With room for these entries.
    pub(in crate::state) fn new(entries: &[LogEntry]) -> Unhashed {
        let bytes = entries.iter().map(|entry| match &entry.body {
            EntryBody::Normal(payload) => payload.len(),
            EntryBody::Blank | EntryBody::Membership(_) | EntryBody::Block(_) => 0,
        });
        Unhashed {
            entries: Vec::with_capacity(entries.len()),
            writes: Writes::with_capacity(entries.len(), bytes.sum()),
        }
    }

    /// Adds the writes of the entry at hand.
    pub(in crate::state) fn add_writes<'a>(&mut self, writes: impl Iterator<Item = Write<'a>>) {
        in_key_order(writes, |write| self.writes.push(write));
    }

    /// Ends the entry at hand. `outcome`: of a command, or the members.
    pub(in crate::state) fn end_entry(&mut self, kind: Kind, revision: Revision, outcome: &[u8]) {
        let first = self.entries.last().map_or(0, |(_, writes)| writes.end);
        let leaf = Leaf { kind, revision: revision.0, outcome: xxhash_rust::xxh3::xxh3_64(outcome), writes: EMPTY };
        self.entries.push((leaf, first..self.writes.count()));
    }

    /// The leaf of each entry, with [`mareedb_trust::leaf::writes_root`] of its writes.
    pub(super) fn leaves(&self) -> impl ExactSizeIterator<Item = Leaf> {
        let hashes = self.writes.hashes();
        self.entries.iter().map(move |(leaf, writes)| {
            let writes = match &hashes[writes.clone()] {
                [only] => *only,
                all => root_of(all.iter().copied()),
            };
            Leaf { writes, ..*leaf }
        })
    }
}
