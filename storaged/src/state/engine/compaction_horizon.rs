//! Drops superseded versions that no read can ask for any more, without a removal for each (SM-6).
//!
//! Merges leave out those whose history key says when they were superseded. Such a pair is written once and never removed, and whichever is
//! dropped first, a read takes no version beyond its end. Reads that began before go on with an older list of files (SM-4).
//!
//! In the last level merges may never come to them. There a table that has nothing else is dropped as a whole, and a small level with others
//! is written anew.

use crate::state::failpoint::{Failpoint, failpoint};
use crate::state::keys;
use lsm_tree::compaction::filter::{CompactionFilter, Context, Factory, ItemAccessor, Verdict};
use lsm_tree::{KeyRange, Table, UserKey};
use mareedb_ipc::wire::Revision;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// The keyspaces of which merges drop pairs, each with the first key beyond it: changes, and older versions.
const SPACES: [(&[u8], &[u8]); 2] = [(b"c", b"d"), (b"h", b"i")];

/// What may be dropped.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Horizon {
    /// Versions that were superseded before this revision.
    pub(crate) revision: Revision,
    /// Batches below this number have superseded no others.
    pub(crate) number: u64,
}

/// The horizon of a tree, which merges read.
#[derive(Clone, Default)]
pub(super) struct SharedHorizon(Arc<[AtomicU64; 2]>);

impl SharedHorizon {
    /// Moves it forward.
    pub(super) fn advance(&self, to: Horizon) {
        let [revision, number] = &*self.0;
        revision.fetch_max(to.revision.0, Ordering::Relaxed);
        number.fetch_max(to.number, Ordering::Relaxed);
    }

    pub(super) fn get(&self) -> Horizon {
        let [revision, number] = &*self.0;
        Horizon { revision: Revision(revision.load(Ordering::Relaxed)), number: number.load(Ordering::Relaxed) }
    }
}

impl Factory for SharedHorizon {
    fn name(&self) -> &'static str {
        "superseded versions"
    }

    fn make_filter(&self, _: &Context) -> Box<dyn CompactionFilter> {
        Box::new(self.get())
    }
}

impl CompactionFilter for Horizon {
    fn filter_item(&mut self, item: ItemAccessor<'_>, _: &Context) -> lsm_tree::Result<Verdict> {
        Ok(if self.is_behind(item.key()) {
            // Any other verdict leaves a tombstone.
            Verdict::Destroy
        } else {
            Verdict::Keep
        })
    }
}

impl Horizon {
    pub(super) fn is_behind(&self, key: &[u8]) -> bool {
        // WATCH-2: a change goes no earlier than the version that it has superseded.
        match keys::parse_changes(key) {
            Some(last) => last < self.revision || failpoint(Failpoint::ChangesEarly),
            None => keys::superseded_at(key).is_some_and(|at| at < self.revision),
        }
    }

    /// Whether all old versions of a table may be dropped.
    pub(super) fn is_after(&self, table: &Table) -> bool {
        table.get_highest_seqno() < self.number
    }

    /// Whether a table has nothing but versions that may be dropped, or that tombstones of other tables remove.
    fn is_empty(&self, table: &Table) -> bool {
        let range = &table.metadata.key_range;
        let is_history = SPACES.iter().any(|(from, to)| range.min()[..] >= **from && range.max()[..] < **to);
        is_history && self.is_after(table) && table.tombstone_count() == 0
    }

    /// The key range of such a table, in which no table lies that is none.
    pub(super) fn droppable(&self, tables: &[Table]) -> Option<KeyRange> {
        let range = |table: &Table| table.metadata.key_range.clone();
        let mut empty = tables.iter().filter(|table| self.is_empty(table));
        let found = empty.find(|found| {
            let mut within = tables.iter().filter(|table| range(found).contains_range(&range(table)));
            within.all(|table| self.is_empty(table))
        });
        found.map(range)
    }

    /// Whether a table has a version that a merge would drop.
    pub(super) fn would_drop(&self, table: &Table) -> lsm_tree::Result<bool> {
        for pair in SPACES.iter().flat_map(|(from, to)| table.range(UserKey::from(*from)..UserKey::from(*to))) {
            let key = pair?.key;
            if !key.is_tombstone() && self.is_behind(&key.user_key) {
                return Ok(true);
            }
        }
        Ok(false)
    }
}
