//! Frees a few tables at a time by rewriting their live pairs as new versions and then dropping the tables.
//!
//! lsm-tree cannot compact tables of the caller's choice, because the argument types of `CompactionStrategy::choose`
//! are private. It can drop all tables that lie within a key range, so an evacuation covers one table and all others
//! within its range.

use super::forced_compaction::pair_bytes;
use super::{Engine, Lsm};
use crate::state::error::StoreError;
use lsm_tree::{AbstractTree, InternalValue, KeyRange, Table};
use xxhash_rust::xxh3::xxh3_64;

/// Maximum size of the tables in one evacuation. A table that spans more is small compared with the tables below it,
/// which are evacuated first.
const BYTES_MAX: u64 = 320 << 20;
/// The approximate number of pairs that are looked up to estimate how much of the tables is dead.
const SAMPLES: u64 = 2_000;
/// SM-9 compares the sequence numbers of the state record and the elections, so pairs between these keys are never
/// copied.
const FIXED_KEYS: (&[u8], &[u8]) = (b"s", b"w");

/// The tables within one key range, which are about to be dropped.
pub(crate) struct Evacuation {
    range: KeyRange,
    tables: Vec<Table>,
    /// The tables that overlap the range but are not dropped.
    neighbours: Vec<Table>,
    /// The number of compactions that had started when the tables were listed.
    compactions: u64,
}

impl Lsm {
    /// Returns the ids of all tables, from the newest level to the oldest.
    pub(crate) fn table_ids(&self) -> Vec<u64> {
        self.tree.current_version().iter_tables().map(Table::id).collect()
    }

    /// Plans the evacuation of a table, if it still exists, at least `1 / dead_divisor` of it is dead, and the disk has
    /// space for the rest.
    pub(crate) fn plan_evacuation(&self, table: u64, dead_divisor: u64) -> Result<Option<Evacuation>, StoreError> {
        let compactions = *self.compaction_lock.lock();
        let version = self.tree.current_version();
        let range = version.iter_tables().find(|it| it.id() == table).map(|it| it.metadata.key_range.clone());
        let is_movable = |range: &KeyRange| range.max()[..] < *FIXED_KEYS.0 || range.min()[..] >= *FIXED_KEYS.1;
        let Some(range) = range.filter(is_movable) else {
            return Ok(None);
        };
        let overlapping = version.iter_tables().filter(|it| range.overlaps_with_key_range(&it.metadata.key_range));
        let (tables, neighbours) = overlapping.cloned().partition(|it| range.contains_range(&it.metadata.key_range));
        let plan = Evacuation { range, tables, neighbours, compactions };
        let bytes: u64 = plan.tables.iter().map(|table| table.metadata.file_size).sum();
        if bytes > BYTES_MAX {
            return Ok(None);
        }
        // Each pair is sampled with a probability proportional to its size.
        let (stride, mut live, mut dead) = (bytes / SAMPLES + 1, 0, 0);
        self.scan_evacuated(&plan, |pair| {
            let size = pair_bytes(&pair.key.user_key, &pair.value);
            if xxh3_64(&pair.key.user_key) % stride < size {
                let sum = if self.is_live(&plan, &pair)? { &mut live } else { &mut dead };
                *sum += size.max(stride);
            }
            Ok(())
        })?;
        if dead * dead_divisor < live + dead {
            return Ok(None);
        }
        self.check_rewrite_space(live + live / 4, plan.tables.iter().map(|table| table.path.as_path()))?;
        Ok(Some(plan))
    }

    /// Visits all pairs of the planned tables, including dead ones and tombstones.
    pub(crate) fn scan_evacuated(
        &self,
        plan: &Evacuation,
        mut visit: impl FnMut(InternalValue) -> Result<(), StoreError>,
    ) -> Result<(), StoreError> {
        for table in &plan.tables {
            self.map_error(table.scan())?.try_for_each(|pair| visit(self.map_error(pair)?))?;
        }
        Ok(())
    }

    /// Whether a read could change if this pair were dropped with the planned tables.
    fn is_live(&self, plan: &Evacuation, pair: &InternalValue) -> Result<bool, StoreError> {
        let key = &pair.key.user_key;
        if !pair.key.is_tombstone() {
            return Ok(!self.horizon.get().is_expired(key) && self.written_at(key, u64::MAX)? == Some(pair.key.seqno));
        }
        for table in plan.neighbours.iter().filter(|table| table.metadata.key_range.contains_key(key)) {
            if self.map_error(table.range(key.clone()..=key.clone()).next().transpose())?.is_some() {
                return Ok(self.written_at(key, u64::MAX)?.is_none());
            }
        }
        Ok(false)
    }

    /// Copies the live pairs into the memtable and returns their size. No other batch may be written concurrently.
    pub(crate) fn copy_live(&self, plan: &Evacuation, pairs: &[InternalValue]) -> Result<u64, StoreError> {
        let (seqno, mut bytes) = (self.allocate_seqno(), 0);
        for pair in pairs {
            if self.is_live(plan, pair)? {
                let key = pair.key.user_key.to_vec();
                bytes += pair_bytes(&key, &pair.value);
                match pair.key.is_tombstone() {
                    true => self.remove(key, seqno),
                    false => self.insert(key, &pair.value, seqno),
                }
            }
        }
        // This tombstone for an unused key extends the new table beyond the range that will be dropped.
        self.remove(FIXED_KEYS.0.to_vec(), seqno);
        Ok(bytes)
    }

    /// Drops the planned tables. All copies must have been flushed. Returns `false` if a compaction or flush has
    /// invalidated the plan.
    pub(crate) fn drop_evacuated(&self, plan: Evacuation) -> Result<bool, StoreError> {
        let mut compactions = self.compaction_lock.lock();
        let _no_flush = self.tree.get_flush_lock();
        let version = self.tree.current_version();
        let within = version.iter_tables().filter(|table| plan.range.contains_range(&table.metadata.key_range));
        if *compactions != plan.compactions || within.count() != plan.tables.len() {
            return Ok(false);
        }
        *compactions += 1;
        let range = plan.range.min().clone()..=plan.range.max().clone();
        self.obsolete.retain_during(&self.tree, || self.write(|tree| tree.drop_range(range)))
    }
}
