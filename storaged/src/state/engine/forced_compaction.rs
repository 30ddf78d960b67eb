//! Compactions that a cleanup forces before any level has reached its target size. They need free space only for the
//! data that they retain.

use super::compaction_policy::L1_BYTES;
use super::{CompactionGuard, Engine, Lsm};
use crate::state::error::StoreError;
use lsm_tree::AbstractTree;
use lsm_tree::compaction::PullDown;
use std::ops::Bound;
use std::sync::Arc;

/// Target table size, as in the engine's own compactions.
const TABLE_BYTES: u64 = 64 << 20;

/// Returns an upper estimate of a pair's size in a table.
pub(super) fn pair_bytes(key: &[u8], value: &[u8]) -> u64 {
    (key.len() + value.len() + 24) as u64
}

impl Lsm {
    /// Compacts all tables. Returns `false` if there is not enough disk space.
    pub(crate) fn compact_all(&self, watermark: u64) -> Result<bool, StoreError> {
        let compactions = &mut self.compaction_lock.lock();
        if self.check_space(self.disk_bytes()).is_err() && self.check_forced_space(self.live_bytes()?).is_err() {
            return Ok(false);
        }
        self.run_compaction(compactions, |tree| tree.major_compact(TABLE_BYTES, watermark)).map(|_| true)
    }

    /// Compacts level 0 into a small level below it, which drops the expired history of recent deletes. Returns whether
    /// a compaction ran.
    pub(crate) fn compact_newest(&self, watermark: u64) -> Result<bool, StoreError> {
        self.compact_level_zero(&mut self.compaction_lock.lock(), Lsm::check_forced_space, watermark)
    }

    /// Compacts level 0 into the first non-empty level if that is small, and otherwise into a new level above it.
    pub(super) fn compact_level_zero(
        &self,
        compactions: &mut CompactionGuard<'_>,
        check_space: fn(&Lsm, u64) -> Result<(), StoreError>,
        watermark: u64,
    ) -> Result<bool, StoreError> {
        let levels = self.levels();
        let mut below = (0u8..).zip(&levels).skip(1);
        let Some((first, level)) = below.find(|(_, level)| level.tables > 0).filter(|_| levels[0].tables > 0) else {
            return Ok(false);
        };
        let newest = self.unexpired_bytes(0)?;
        let target = if level.bytes <= 2 * L1_BYTES && check_space(self, newest + self.unexpired_bytes(first)?).is_ok()
        {
            first
        } else if first > 1 && check_space(self, newest).is_ok() {
            first - 1
        } else {
            return Ok(false);
        };
        self.compact_with_strategy(compactions, Arc::new(PullDown(0, target)), watermark)
    }

    /// Checks the free space for a compaction that may read any table and writes `bytes`.
    fn check_forced_space(&self, bytes: u64) -> Result<(), StoreError> {
        self.check_rewrite_space(bytes, self.tree.current_version().iter_tables().map(|table| table.path.as_path()))
    }

    /// Estimates the output size of a full compaction by reading all pairs.
    fn live_bytes(&self) -> Result<u64, StoreError> {
        let (horizon, mut bytes) = (self.horizon.get(), 0);
        for pair in self.range(Bound::Unbounded, Bound::Unbounded, u64::MAX) {
            let (key, value) = pair?;
            if !horizon.is_expired(&key) {
                bytes += pair_bytes(&key, &value);
            }
        }
        Ok(bytes)
    }

    /// Estimates the size of a level without its expired history by reading all its pairs.
    fn unexpired_bytes(&self, level: u8) -> Result<u64, StoreError> {
        let (horizon, version, mut bytes) = (self.horizon.get(), self.tree.current_version(), 0);
        let runs = version.level(level.into()).into_iter().flat_map(|level| level.iter());
        for table in runs.flat_map(|run| run.iter()) {
            for pair in self.map_error(table.scan())? {
                let pair = self.map_error(pair)?;
                if !horizon.is_expired(&pair.key.user_key) {
                    bytes += pair_bytes(&pair.key.user_key, &pair.value);
                }
            }
        }
        Ok(bytes)
    }
}
