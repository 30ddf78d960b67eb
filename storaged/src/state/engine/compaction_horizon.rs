//! Drops superseded versions that are no longer readable, without writing a tombstone for each (SM-6).
//!
//! A compaction filter drops the versions whose history key records when they were superseded. Such a pair is written
//! once and never explicitly deleted. The order of drops does not matter, because a read ignores a version past the
//! revision that superseded it. Reads in progress continue with an older file list (SM-4).
//!
//! Compaction may never reach the last level. There, a table with only expired versions is dropped whole, and a small
//! level with mixed content is rewritten.

use crate::state::failpoint::{Failpoint, failpoint};
use crate::state::keys;
use lsm_tree::compaction::filter::{CompactionFilter, Context, Factory, ItemAccessor, Verdict};
use lsm_tree::{KeyRange, Table, UserKey};
use mareedb_ipc::wire::Revision;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// The half-open key ranges that the compaction filter applies to: changes and old versions.
const SPACES: [(&[u8], &[u8]); 2] = [(b"c", b"d"), (b"h", b"i")];

/// The point before which compaction may drop history.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct CompactionHorizon {
    /// Versions superseded before this revision may be dropped.
    pub(crate) revision: Revision,
    /// Batches below this sequence number superseded only versions that may be dropped.
    pub(crate) seqno: u64,
}

/// A tree's compaction horizon, shared with its compaction filters.
#[derive(Clone, Default)]
pub(super) struct SharedHorizon(Arc<[AtomicU64; 2]>);

impl SharedHorizon {
    /// Advances the horizon. It never moves backwards.
    pub(super) fn advance(&self, to: CompactionHorizon) {
        let [revision, seqno] = &*self.0;
        revision.fetch_max(to.revision.0, Ordering::Relaxed);
        seqno.fetch_max(to.seqno, Ordering::Relaxed);
    }

    pub(super) fn get(&self) -> CompactionHorizon {
        let [revision, seqno] = &*self.0;
        CompactionHorizon { revision: Revision(revision.load(Ordering::Relaxed)), seqno: seqno.load(Ordering::Relaxed) }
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

impl CompactionFilter for CompactionHorizon {
    fn filter_item(&mut self, item: ItemAccessor<'_>, _: &Context) -> lsm_tree::Result<Verdict> {
        Ok(if self.is_expired(item.key()) {
            // Any other verdict leaves a tombstone.
            Verdict::Destroy
        } else {
            Verdict::Keep
        })
    }
}

impl CompactionHorizon {
    pub(super) fn is_expired(&self, key: &[u8]) -> bool {
        // WATCH-2: a change is dropped no earlier than the version that it superseded.
        match keys::parse_changes(key) {
            Some(last) => last < self.revision || failpoint(Failpoint::ChangesEarly),
            None => keys::superseded_at(key).is_some_and(|at| at < self.revision),
        }
    }

    /// Whether all old versions of a table may be dropped.
    pub(super) fn is_after(&self, table: &Table) -> bool {
        table.get_highest_seqno() < self.seqno
    }

    /// Returns whether every version in a table may be dropped or is deleted by a tombstone in another table.
    fn is_fully_expired(&self, table: &Table) -> bool {
        let range = &table.metadata.key_range;
        let is_history = SPACES.iter().any(|(from, to)| range.min()[..] >= **from && range.max()[..] < **to);
        is_history && self.is_after(table) && table.tombstone_count() == 0
    }

    /// Returns the key range of a fully expired table, such that all other tables within that range are fully expired
    /// too.
    pub(super) fn droppable(&self, tables: &[Table]) -> Option<KeyRange> {
        let range = |table: &Table| table.metadata.key_range.clone();
        let mut expired = tables.iter().filter(|table| self.is_fully_expired(table));
        let found = expired.find(|found| {
            let mut within = tables.iter().filter(|table| range(found).contains_range(&range(table)));
            within.all(|table| self.is_fully_expired(table))
        });
        found.map(range)
    }

    /// Returns whether a table contains a version that compaction would drop.
    pub(super) fn would_drop(&self, table: &Table) -> lsm_tree::Result<bool> {
        for pair in SPACES.iter().flat_map(|(from, to)| table.range(UserKey::from(*from)..UserKey::from(*to))) {
            let key = pair?.key;
            if !key.is_tombstone() && self.is_expired(&key.user_key) {
                return Ok(true);
            }
        }
        Ok(false)
    }
}
