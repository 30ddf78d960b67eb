//! Writes memtables, and the parts of very large batches, to tables.

use super::compaction_horizon::CompactionHorizon;
use super::compaction_policy::TABLE_BYTES_MAX;
use super::levels::{Run, into_runs};
use super::long_keys;
use super::memtable::Memtable;
use super::merge::{Direction, Entries, Merge};
use super::table::{self, Layout, Table, family, family_fences, pair_bytes};
use super::{Engine, Layer, Urgency};
use crate::state::error::StoreError;
use bytes::Bytes;
use lsm_tree::Slice;
use mareedb_ipc::world::now;
use std::ops::Bound;

/// Number of level 0 runs at which a flush compacts first. The file list stores that number in one byte.
pub(super) const RUNS_MAX: usize = 128;
/// Number of runs at which the overlapping tables of a staged batch are merged.
const STAGED_RUNS_MAX: usize = 8;
/// Size from which a flush writes a table for each family, so that appended keys need not be rewritten.
const SPLIT_BYTES_MIN: u64 = if cfg!(test) { 10 << 10 } else { 4 << 20 };

/// The parts of a batch that are already on disk. Each key occurs once. Dropping this removes the files.
#[derive(Default)]
pub(crate) struct Staged(Vec<Run>);

fn memtables(layers: &[Layer]) -> impl Iterator<Item = &Memtable> {
    layers.iter().filter_map(|layer| if let Layer::Memory(memtable) = layer { Some(&**memtable) } else { None })
}

/// Returns the newest entry of each key in the memtables, without expired history.
fn needed(layers: &[Layer], horizon: CompactionHorizon) -> Entries<'_> {
    let entries = Merge::all(memtables(layers).map(|it| it.scan(Bound::Unbounded, Direction::Forward, u64::MAX)));
    Box::new(entries.filter(move |entry| !entry.as_ref().is_ok_and(|entry| horizon.is_expired(entry))))
}

impl Engine {
    /// Selects all batches so far for the next flush. No batch or flush may be in progress.
    pub(crate) fn seal(&self) {
        self.update(|contents| {
            contents.rotate();
            contents.sealed = contents.unflushed.len();
        });
    }

    fn sealed(&self) -> Vec<Layer> {
        let contents = self.contents.lock();
        contents.unflushed[..contents.sealed].to_vec()
    }

    pub(super) fn sealed_bytes(&self) -> u64 {
        memtables(&self.sealed()).map(Memtable::bytes).sum()
    }

    /// Checks that the disk has space for a flush and for `value_bytes` of value files.
    pub(crate) fn check_flush(
        &self,
        horizon: CompactionHorizon,
        value_bytes: u64,
        urgency: Urgency,
    ) -> Result<(), StoreError> {
        let bytes = self.sealed_bytes() + value_bytes;
        if bytes == 0 || self.check_space(bytes, Urgency::Normal).is_ok() {
            return Ok(());
        }
        self.remove_obsolete();
        if urgency == Urgency::Normal {
            return self.check_space(bytes, urgency);
        }
        // A delete copies a small value into the history. Once that has expired, little more than tombstones remains.
        let bytes: u64 =
            needed(&self.sealed(), horizon).flatten().map(|it| pair_bytes(&it.key.user_key, &it.value)).sum();
        self.check_space(bytes + value_bytes, urgency)
    }

    /// Makes the sealed batches durable, without the history before `horizon`. On error they stay in memory.
    ///
    /// SM-6: the state record in those batches, or an earlier one, must already reject reads of that history.
    pub(crate) fn flush(&self, horizon: CompactionHorizon) -> Result<(), StoreError> {
        let sealed = self.sealed();
        if sealed.is_empty() {
            return Ok(());
        }
        self.limit_runs()?;
        self.burst.lock().add_flush(self.sealed_bytes(), now());
        let levels = self.levels();
        // Every lookup checks the tables of level 0, so their filters are pinned. One that overlaps nothing moves to the
        // last level instead, where it stays for long.
        let is_pinned = |first: &Slice, fence: Option<&Slice>| {
            let (from, to) = (Bound::Included(first.clone()), fence.cloned().map_or(Bound::Unbounded, Bound::Excluded));
            levels.runs().any(|run| !run.within(&from, &to).is_empty())
        };
        let fences = if self.sealed_bytes() >= SPLIT_BYTES_MIN { family_fences() } else { Vec::new() };
        let layout = Layout { table_bytes: TABLE_BYTES_MAX, fences, is_pinned: &is_pinned };
        let mut tables = Vec::new();
        for layers in sealed.chunk_by(|a, b| matches!((a, b), (Layer::Memory(_), Layer::Memory(_)))).rev() {
            tables.extend(match layers {
                [Layer::Staged(run)] => run.0.clone(),
                _ => self.tables.write(needed(layers, horizon), &layout)?,
            });
        }
        let runs = into_runs(tables.clone());
        if runs.len() >= RUNS_MAX {
            // So many staged batches accumulate only while flushes fail.
            tables = self.write_staged(Box::new(Merge::all(runs.iter().map(|run| run.read_all(|_| true)))))?;
        }
        self.commit(&tables, sealed.len(), |levels| levels.add_flushed(&tables))
    }

    fn write_staged(&self, entries: Entries<'_>) -> Result<Vec<Table>, StoreError> {
        self.tables
            .write(entries, &Layout { table_bytes: TABLE_BYTES_MAX, fences: family_fences(), is_pinned: &|_, _| false })
    }

    /// Writes a part of the next batch to disk. On error, `staged` has none of it.
    pub(crate) fn stage(
        &self,
        staged: &mut Staged,
        changes: &mut [(Vec<u8>, Option<Bytes>)],
        seqno: u64,
    ) -> Result<(), StoreError> {
        let bytes = changes.iter().map(|(key, value)| pair_bytes(key, value.as_deref().unwrap_or_default())).sum();
        self.check_space(bytes, Urgency::Normal)?;
        changes.sort_unstable_by(|a, b| a.0.cmp(&b.0));
        let part: Entries<'_> =
            Box::new(changes.iter().map(|(key, value)| {
                Ok(long_keys::entry(Slice::from(&key[..]), value.as_deref().map(Slice::from), seqno))
            }));
        let mut tables: Vec<_> = staged.0.iter().flat_map(|run| run.0.clone()).collect();
        if let Some(last) = staged.0.get(STAGED_RUNS_MAX) {
            // Only the lease index has keys that do not arrive in order, so the large families are never merged.
            let is_merged = |table: &&Table| family(table.first_key()) == family(last.0[0].first_key());
            self.check_space(bytes + table::bytes(tables.iter().filter(is_merged)), Urgency::Normal)?;
            tables.retain(|table| !is_merged(&table));
            tables.extend(self.write_staged(Box::new(Merge::all(staged.0.iter().map(|run| run.read_all(is_merged)))))?);
        }
        tables.extend(self.write_staged(part)?);
        staged.0 = into_runs(tables);
        Ok(())
    }

    /// Adds the staged parts of the batch that is being written.
    pub(crate) fn write_parts(&self, staged: Staged) {
        if !staged.0.is_empty() {
            self.update(|contents| {
                contents.rotate();
                contents.unflushed.extend(staged.0.into_iter().map(Layer::Staged));
            });
        }
    }
}
