//! The arrangement of a tree's tables. Of two tables that contain a key, the one in the earlier run has the newer entry.

use super::file_list::FileList;
use super::long_keys;
use super::merge::{Direction, Entries};
use super::table::{Table, TableDir};
use crate::state::error::StoreError;
use lsm_tree::table::filter::standard_bloom::Builder;
use lsm_tree::{InternalValue, Slice};
use std::collections::BTreeSet;
use std::ops::Bound;

/// The number of levels below level 0.
pub(super) const DEPTH: usize = 6;

/// Tables that do not overlap, in key order.
#[derive(Clone, Default)]
pub(super) struct Run(pub(super) Vec<Table>);

impl Run {
    /// Returns the tables that overlap a range.
    pub(super) fn within(&self, from: &Bound<Slice>, to: &Bound<Slice>) -> &[Table] {
        let from = long_keys::prefix_bound(from);
        let rest = &self.0[self.0.partition_point(|table| !Direction::Backward.reaches(table.last_key(), &from))..];
        &rest[..rest.partition_point(|table| Direction::Forward.reaches(table.first_key(), to))]
    }

    /// Returns the tables that overlap the range from `first` to `last`, inclusive.
    pub(super) fn between(&self, first: &[u8], last: &[u8]) -> &[Table] {
        let rest = &self.0[self.0.partition_point(|table| **table.last_key() < *long_keys::prefix(first))..];
        &rest[..rest.partition_point(|table| **table.first_key() <= *last)]
    }

    pub(super) fn overlapping(&self, table: &Table) -> &[Table] {
        self.between(table.first_key(), table.last_key())
    }

    pub(super) fn overlaps(&self, table: &Table) -> bool {
        !self.overlapping(table).is_empty()
    }

    fn insert(&mut self, table: Table) {
        assert!(!self.overlaps(&table), "SM-4: the tables of a run must not overlap");
        self.0.insert(self.0.partition_point(|other| other.first_key() < table.first_key()), table);
    }

    /// Reads all entries of the selected tables without the cache.
    pub(super) fn read_all<'a>(&'a self, is_selected: impl Fn(&&Table) -> bool + 'a) -> Entries<'a> {
        Box::new(self.0.iter().filter(is_selected).flat_map(|table| table.read_all()))
    }
}

/// Returns a key's entry from the first run that has one.
pub(super) fn find<'a>(
    runs: impl IntoIterator<Item = &'a Run>,
    key: &[u8],
) -> Result<Option<InternalValue>, StoreError> {
    let hash = Builder::get_hash(key);
    runs.into_iter()
        .flat_map(|run| run.between(key, key))
        .find_map(|table| table.find(key, hash).transpose())
        .transpose()
}

/// Arranges tables, given newest first, in as few runs as their order allows.
pub(super) fn into_runs(tables: impl IntoIterator<Item = Table>) -> Vec<Run> {
    let mut runs: Vec<Run> = Vec::new();
    for table in tables {
        let at = runs.iter().rposition(|run| run.overlaps(&table)).map_or(0, |newer| newer + 1);
        runs.resize_with(runs.len().max(at + 1), Run::default);
        runs[at].insert(table);
    }
    runs
}

/// The tables of one file list.
#[derive(Clone, Default)]
pub(super) struct Levels {
    /// The number of the file list.
    pub(super) number: u64,
    /// Level 0, to which flushes add, newest first.
    pub(super) flushed: Vec<Run>,
    /// Levels 1 and below. Only the holder of the compaction lock changes them.
    pub(super) compacted: [Run; DEPTH],
}

impl Levels {
    pub(super) fn open(list: &FileList, dir: &TableDir) -> Result<Levels, StoreError> {
        let mut levels = Levels { number: list.number, ..Levels::default() };
        let mut flushed = Vec::new();
        // A level with several runs is treated as part of level 0, and so are the levels above it.
        let last_flushed = list.levels.iter().rposition(|runs| runs.len() > 1).unwrap_or(0);
        for (level, runs) in list.levels.iter().enumerate() {
            for listed in runs.iter().flatten() {
                let table = dir.open(*listed)?;
                if level <= last_flushed {
                    flushed.push(table);
                } else if levels.compacted[level - 1].overlaps(&table) {
                    return Err(super::corruption::damaged(&table.path, "table overlaps another one of its level"));
                } else {
                    levels.compacted[level - 1].insert(table);
                }
            }
        }
        levels.flushed = into_runs(flushed);
        Ok(levels)
    }

    /// Returns all runs, newest first.
    pub(super) fn runs(&self) -> impl DoubleEndedIterator<Item = &Run> + Clone {
        self.flushed.iter().chain(&self.compacted)
    }

    /// Returns all tables, newest first.
    pub(super) fn tables(&self) -> impl Iterator<Item = &Table> {
        self.runs().flat_map(|run| &run.0)
    }

    /// Returns the tables of level 0, newest first.
    pub(super) fn flushed_tables(&self) -> Vec<Table> {
        self.flushed.iter().flat_map(|run| run.0.clone()).collect()
    }

    /// Adds tables, given newest first, that are newer than all others.
    pub(super) fn add_flushed(&mut self, tables: &[Table]) {
        self.flushed = into_runs(tables.iter().cloned().chain(self.flushed_tables()));
    }

    /// Replaces tables with the result of their compaction, which goes to `level`.
    pub(super) fn replace(&mut self, inputs: &BTreeSet<u64>, outputs: &[Table], level: usize) {
        let is_kept = |table: &Table| !inputs.contains(&table.id());
        let mut flushed = self.flushed_tables();
        self.compacted.iter_mut().for_each(|run| run.0.retain(is_kept));
        if level == 0 {
            let oldest = flushed.iter().rposition(|table| !is_kept(table)).expect("an input is in level 0");
            flushed.splice(oldest..oldest, outputs.iter().cloned());
        } else {
            outputs.iter().for_each(|table| self.compacted[level - 1].insert(table.clone()));
        }
        self.flushed = into_runs(flushed.into_iter().filter(is_kept));
    }

    /// Moves each table down until it would overlap another one, which keeps the upper levels free for new data. A
    /// table leaves level 0 only for the last level, because the others are better merged together first. Returns
    /// whether any table has moved.
    pub(super) fn sink(&mut self) -> bool {
        let mut has_moved = false;
        for level in (0..DEPTH - 1).rev() {
            for table in std::mem::take(&mut self.compacted[level].0) {
                let free = self.compacted[level + 1..].iter().take_while(|run| !run.overlaps(&table)).count();
                has_moved |= free > 0;
                self.compacted[level + free].insert(table);
            }
        }
        for at in (0..self.flushed.len()).rev() {
            for table in std::mem::take(&mut self.flushed[at].0) {
                let is_free = !table.is_pinned() && !self.runs().skip(at).any(|run| run.overlaps(&table));
                has_moved |= is_free;
                (if is_free { &mut self.compacted[DEPTH - 1] } else { &mut self.flushed[at] }).insert(table);
            }
        }
        self.flushed.retain(|run| !run.0.is_empty());
        has_moved
    }
}
