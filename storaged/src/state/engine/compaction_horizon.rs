//! Drops superseded versions that are no longer readable, without writing a tombstone for each (SM-6).
//!
//! Flushes and compactions drop the versions whose history key records when they were superseded. Such a pair is written
//! once and never explicitly deleted. The order of drops does not matter, because a read ignores a version past the
//! revision that superseded it. Reads in progress continue with their own tables (SM-4).

use super::table::Table;
use crate::state::keys;
use lsm_tree::InternalValue;
use mareedb_ipc::wire::Revision;
use mareedb_planted::planted;

/// The keyspaces whose pairs expire: changes and old versions.
const SPACES: [u8; 2] = *b"ch";

/// The point before which compaction may drop history.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct CompactionHorizon {
    /// Versions superseded before this revision may be dropped.
    pub(crate) revision: Revision,
    /// Batches below this sequence number superseded only versions that may be dropped.
    pub(crate) seqno: u64,
}

/// Returns whether a table may contain pairs that expire.
pub(super) fn has_history(table: &Table) -> bool {
    SPACES.iter().any(|space| (table.first_key()[0]..=table.last_key()[0]).contains(space))
}

impl CompactionHorizon {
    pub(super) fn is_expired(&self, entry: &InternalValue) -> bool {
        // WATCH-2: a change is dropped no earlier than the version that it superseded.
        match keys::parse_changes(&entry.key.user_key) {
            _ if entry.key.is_tombstone() => false,
            Some(last) => {
                planted!(ChangesEarly => return true);
                last < self.revision
            }
            None => keys::superseded_at(&entry.key.user_key).is_some_and(|at| at < self.revision),
        }
    }

    /// Whether all old versions of a table may be dropped.
    pub(super) fn is_after(&self, table: &Table) -> bool {
        table.get_highest_seqno() < self.seqno
    }

    /// Returns whether every version in a table may be dropped or is deleted by a tombstone in another table.
    pub(super) fn is_fully_expired(&self, table: &Table) -> bool {
        table.first_key()[0] == table.last_key()[0]
            && has_history(table)
            && self.is_after(table)
            && table.tombstone_count() == 0
    }
}
