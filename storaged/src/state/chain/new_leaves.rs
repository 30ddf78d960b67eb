//! Collects the leaves of a batch, one for each entry. They are added to the chain when the batch ends.

use mareedb_ipc::wire::Revision;

use mareedb_trust::leaf::{Kind, Leaf, Write, in_key_order};
use mareedb_trust::merkle::Frontier;

pub(crate) struct NewLeaves {
    leaves: Vec<Leaf>,
    /// The hashes of the current entry's writes.
    writes: Frontier,
}

impl NewLeaves {
    /// Reserves memory for the given number of entries.
    pub(crate) fn with_capacity(entries: usize) -> NewLeaves {
        NewLeaves { leaves: Vec::with_capacity(entries), writes: Frontier::default() }
    }

    /// Adds writes to the current entry.
    pub(crate) fn add_writes<'a>(&mut self, writes: impl Iterator<Item = Write<'a>>) {
        in_key_order(writes, |write| self.writes.push(write.hash()));
    }

    /// Completes the current entry's leaf. `outcome` is the encoded result of a command, or the list of members.
    pub(crate) fn end_entry(&mut self, kind: Kind, revision: Revision, outcome: &[u8]) {
        let writes = std::mem::take(&mut self.writes).root();
        self.leaves.push(Leaf { kind, revision: revision.0, outcome: xxhash_rust::xxh3::xxh3_64(outcome), writes });
    }

    /// Returns whether the current entry has writes.
    pub(crate) fn has_writes(&self) -> bool {
        self.writes.size() > 0
    }

    /// Returns the leaves of all completed entries.
    pub(crate) fn leaves(&self) -> &[Leaf] {
        &self.leaves
    }
}
