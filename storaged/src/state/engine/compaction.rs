//! Chooses and runs the background compactions.

use super::compaction_policy::{L0_RUNS, L1_BYTES, Level, bulk_postponed_bytes, postponed_bytes, raised_l0_threshold};
use super::{CompactionGuard, Lsm};
use crate::state::error::StoreError;
use lsm_tree::AbstractTree;
use lsm_tree::compaction::{Choice, CompactionStrategy, Leveled, PullDown};
use std::sync::Arc;
use std::sync::atomic::Ordering;

impl Lsm {
    pub(super) fn levels(&self) -> Vec<Level> {
        let version = self.tree.current_version();
        let levels = version.iter_levels().map(|level| Level {
            tables: level.table_count(),
            runs: level.run_count(),
            bytes: level.size(),
        });
        levels.collect()
    }

    pub(super) fn compact_by_policy(
        &self,
        compactions: &mut CompactionGuard<'_>,
        watermark: u64,
    ) -> Result<bool, StoreError> {
        // Remove obsolete files first, because a full disk may need their space.
        self.obsolete.remove_unlisted(&self.tree);
        if self.appends.is_bulk_load()
            && bulk_postponed_bytes(&self.levels()).is_some_and(|bytes| self.check_space(2 * bytes).is_ok())
        {
            return Ok(false);
        }
        // Do not postpone a small compaction if it may no longer fit on the disk once it has grown by half.
        if let Some(bytes) = postponed_bytes(&self.levels())
            && (self.check_space(2 * bytes).is_ok() || self.check_space(bytes).is_err())
        {
            return Ok(false);
        }
        match self.compact_leveled(compactions, self.strategy(), watermark) {
            // Level 0 must not pile up behind a compaction that is too large for the disk: flushes would stop, and with
            // them all cleanups.
            Err(error) if error.is_disk_full() && self.tree.l0_run_count() >= L0_RUNS => {
                self.check_space(self.levels()[0].bytes)?;
                if self.compact_level_zero(compactions, Lsm::check_space, watermark)? { Ok(true) } else { Err(error) }
            }
            compacted => compacted,
        }
    }

    /// Returns the strategy for the next compaction. The caller holds the compaction lock.
    fn strategy(&self) -> Leveled {
        let Some(tables) = raised_l0_threshold(&self.levels()) else {
            return Leveled::default();
        };
        let raised = Leveled::default().with_l0_threshold(tables).with_table_target_size(L1_BYTES / u64::from(tables));
        let version = self.tree.current_version();
        let choice = raised.choose(&version, self.tree.tree_config(), &Default::default());
        if choice == Choice::DoNothing { Leveled::default() } else { raised }
    }

    /// Runs the compaction that `strategy` chooses, at any level, if the disk has space for a copy of its input.
    pub(super) fn compact_leveled(
        &self,
        compactions: &mut CompactionGuard<'_>,
        strategy: Leveled,
        watermark: u64,
    ) -> Result<bool, StoreError> {
        let version = self.tree.current_version();
        // The last argument lists the tables of running compactions, and the guard ensures that there are none.
        match strategy.choose(&version, self.tree.tree_config(), &Default::default()) {
            Choice::DoNothing => return Ok(false),
            Choice::Merge(input) => {
                let tables = version.iter_tables().filter(|table| input.table_ids.contains(&table.id()));
                self.check_space(tables.map(|table| table.metadata.file_size).sum())?;
            }
            Choice::Move(_) | Choice::Drop(_) => {}
        }
        self.compact_with_strategy(compactions, Arc::new(strategy), watermark)
    }

    pub(super) fn compact_with_strategy(
        &self,
        compactions: &mut CompactionGuard<'_>,
        strategy: Arc<dyn CompactionStrategy>,
        watermark: u64,
    ) -> Result<bool, StoreError> {
        self.run_compaction(compactions, |tree| tree.compact(strategy, watermark))
    }

    /// Drops a table that contains only expired history. Returns whether there was one.
    pub(super) fn drop_expired(&self, compactions: &mut CompactionGuard<'_>) -> Result<bool, StoreError> {
        // A flush could add a table within the range.
        let _no_flush = self.tree.get_flush_lock();
        let version = self.tree.current_version();
        let tables: Vec<_> = version.iter_tables().cloned().collect();
        let Some(range) = self.horizon.get().droppable(&tables) else {
            return Ok(false);
        };
        **compactions += 1;
        let range = range.min().clone()..=range.max().clone();
        let dropping = || self.write(|tree| tree.drop_range(range));
        self.obsolete.retain_during(&self.tree, dropping)
    }

    /// Rewrites the last level if it is small and contains expired history, since an idle tree never compacts it.
    /// Returns whether it was rewritten.
    pub(super) fn rewrite_last_level(
        &self,
        compactions: &mut CompactionGuard<'_>,
        watermark: u64,
    ) -> Result<bool, StoreError> {
        let horizon = self.horizon.get();
        let version = self.tree.current_version();
        let Some((last, level)) = (0..).zip(version.iter_levels()).last() else {
            return Ok(false);
        };
        let tables: Vec<_> = level.iter().flat_map(|run| run.iter()).collect();
        let end = tables.iter().map(|table| table.id() + 1).max().unwrap_or(0);
        let is_due = end > self.clean_below_id.load(Ordering::Relaxed)
            && level.size() <= L1_BYTES
            && tables.iter().all(|table| horizon.is_after(table));
        if !is_due {
            return Ok(false);
        }
        for table in tables {
            if self.map_error(horizon.would_drop(table))? {
                self.check_space(level.size())?;
                return self.compact_with_strategy(compactions, Arc::new(PullDown(last, last)), watermark);
            }
        }
        self.clean_below_id.store(end, Ordering::Relaxed);
        Ok(false)
    }
}
