//! Reads a tree as of one batch.

use super::levels::{self, Run};
use super::memtable::Memtable;
use super::merge::{Direction, Entries, Merge};
use super::table::{FAMILIES, Table};
use super::{Contents, Layer, Pair};
use crate::hangs;
use crate::state::error::StoreError;
use bytes::Bytes;
use lsm_tree::{InternalValue, Slice};
use std::ops::Bound;
use std::sync::Arc;

/// An unchanging view of a tree. It keeps its memtables and files alive, but no later ones.
pub(crate) struct Snapshot {
    contents: Arc<Contents>,
    seqno: u64,
}

enum Source<'a> {
    Memory(&'a Memtable),
    Tables(&'a Run),
}

/// Raw pairs in the order of a scan. A value may keep its whole block in memory.
pub(crate) struct Pairs<'a> {
    entries: Merge<'a>,
    written_at: u64,
}

fn pair(entry: InternalValue) -> Pair {
    (entry.key.user_key.to_vec(), Bytes::from_owner(entry.value))
}

impl Pairs<'_> {
    /// Returns the sequence number of the batch that wrote the last returned pair.
    pub(crate) fn written_at(&self) -> u64 {
        self.written_at
    }
}

impl Iterator for Pairs<'_> {
    type Item = Result<Pair, StoreError>;

    fn next(&mut self) -> Option<Self::Item> {
        let entry = self.entries.find(|entry| !entry.as_ref().is_ok_and(|it| it.key.is_tombstone()))?;
        Some(entry.inspect(|entry| self.written_at = entry.key.seqno).map(pair))
    }
}

/// Reads consecutive tables, starting at `from` in the first one.
fn scan_tables(tables: &[Table], mut from: Bound<Slice>, direction: Direction) -> Entries<'_> {
    let tables = direction.walk(tables.iter());
    Box::new(tables.flat_map(move |table| table.seek(std::mem::replace(&mut from, Bound::Unbounded), direction)))
}

impl Snapshot {
    pub(super) fn new(contents: Arc<Contents>, seqno: u64) -> Snapshot {
        Snapshot { contents, seqno }
    }

    /// Returns the sequence number of the first batch that the snapshot does not see.
    pub(crate) fn seqno(&self) -> u64 {
        self.seqno
    }

    /// Returns the unflushed data, newest first. Staged tables become visible with the rest of their batch (SM-1).
    fn unflushed(&self) -> impl DoubleEndedIterator<Item = Source<'_>> {
        let layers = self.contents.unflushed.iter().rev().filter_map(|layer| match layer {
            Layer::Memory(memtable) => Some(Source::Memory(memtable)),
            Layer::Staged(run) => (run.0.first()?.get_highest_seqno() < self.seqno).then_some(Source::Tables(run)),
        });
        std::iter::once(Source::Memory(&self.contents.active)).chain(layers)
    }

    fn sources(&self) -> impl DoubleEndedIterator<Item = Source<'_>> {
        self.unflushed().chain(self.contents.levels.runs().map(Source::Tables))
    }

    fn entry(&self, key: &[u8]) -> Result<Option<InternalValue>, StoreError> {
        hangs::progress();
        let unflushed = self.unflushed().find_map(|source| match source {
            Source::Memory(memtable) => memtable.get(key, self.seqno).map(Ok),
            Source::Tables(run) => levels::find([run], key).transpose(),
        });
        let entry = unflushed.or_else(|| levels::find(self.contents.levels.runs(), key).transpose()).transpose()?;
        Ok(entry.filter(|entry| !entry.key.is_tombstone()))
    }

    /// Returns a key's value, which may keep its whole block in memory.
    pub(crate) fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        Ok(self.entry(key)?.map(|entry| Bytes::from_owner(entry.value)))
    }

    /// Returns the sequence number of the batch that wrote a key's value.
    pub(crate) fn written_at(&self, key: &[u8]) -> Result<Option<u64>, StoreError> {
        Ok(self.entry(key)?.map(|entry| entry.key.seqno))
    }

    fn scan(&self, from: Bound<Vec<u8>>, to: Bound<Vec<u8>>, direction: Direction) -> Pairs<'_> {
        let (from, to) = (from.map(Slice::from), to.map(Slice::from));
        let (start, end) = if direction == Direction::Forward { (&from, &to) } else { (&to, &from) };
        let sources = self.sources().filter_map(|source| match source {
            Source::Memory(memtable) => Some(memtable.scan(start.clone(), direction, self.seqno)),
            Source::Tables(run) => {
                let tables = run.within(&from, &to);
                (!tables.is_empty()).then(|| scan_tables(tables, start.clone(), direction))
            }
        });
        Pairs { entries: Merge::new(sources.collect(), direction, end.clone()), written_at: 0 }
    }

    /// Returns the pairs from `from` to `to`, in ascending order.
    pub(crate) fn range(&self, from: Bound<Vec<u8>>, to: Bound<Vec<u8>>) -> Pairs<'_> {
        self.scan(from, to, Direction::Forward)
    }

    /// Returns the pairs from `from` to `to`, in descending order.
    pub(crate) fn range_backwards(&self, from: Vec<u8>, to: Bound<Vec<u8>>) -> Pairs<'_> {
        self.scan(Bound::Included(from), to, Direction::Backward)
    }

    /// Returns the runs that may have pairs from `first` to `last` that were written by batch `since` or later, oldest
    /// first.
    pub(crate) fn runs_since<'a>(
        &'a self,
        first: &'a [u8],
        last: &'a [u8],
        since: u64,
    ) -> impl Iterator<Item = RecentRun<'a>> {
        self.sources().rev().filter_map(move |source| {
            let part = match source {
                Source::Memory(memtable) => Part::Memory(memtable, self.seqno),
                Source::Tables(run) => {
                    let is_recent = |tables: &&[Table]| tables.iter().any(|table| table.get_highest_seqno() >= since);
                    // For a short run, this is cheaper than comparing keys.
                    let may_match = run.0.len() > FAMILIES || is_recent(&&run.0[..]);
                    Part::Tables(may_match.then(|| run.between(first, last)).filter(is_recent)?)
                }
            };
            Some(RecentRun { part, first, last, since })
        })
    }
}

enum Part<'a> {
    /// A memtable, and the first batch that must not be seen.
    Memory(&'a Memtable, u64),
    Tables(&'a [Table]),
}

/// A result of [`Snapshot::runs_since`]. Nothing is read until it is visited.
pub(crate) struct RecentRun<'a> {
    part: Part<'a>,
    first: &'a [u8],
    last: &'a [u8],
    since: u64,
}

impl RecentRun<'_> {
    /// Visits the keys and values of the leading pairs that match the search, until `visit` returns `false`. Newer runs
    /// are not consulted, so this suits only pairs that never change.
    pub(crate) fn visit(&self, mut visit: impl FnMut(&[u8], Bytes) -> bool) -> Result<(), StoreError> {
        let mut continues = |InternalValue { key, value }| {
            hangs::progress();
            let is_match = *key.user_key <= *self.last && key.seqno >= self.since && !key.is_tombstone();
            is_match && visit(&key.user_key, Bytes::from_owner(value))
        };
        // Returns whether the entries have ended before the search.
        let mut visit_all = |entries: &mut dyn Iterator<Item = Result<InternalValue, StoreError>>| {
            for entry in entries {
                if !continues(entry?) {
                    return Ok::<_, StoreError>(false);
                }
            }
            Ok(true)
        };
        let from = || Bound::Included(self.first.into());
        match self.part {
            Part::Memory(memtable, seqno) => _ = visit_all(&mut memtable.scan(from(), Direction::Forward, seqno))?,
            Part::Tables(tables) => {
                for table in tables {
                    if !visit_all(&mut table.seek(from(), Direction::Forward))? {
                        break;
                    }
                }
            }
        }
        Ok(())
    }
}
