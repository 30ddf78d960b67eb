//! The operations that [`crate::state::replica::compaction::cleanup`] uses to remove dead data from a tree. All of them
//! block on disk I/O.

use super::{Tree, change_bytes};
use crate::state::error::StoreError;

/// Bytes that an evacuation copies per batch. Each batch blocks other writes.
const BATCH_BYTES: u64 = 64 << 10;
/// Bytes that an evacuation copies between flushes.
const FLUSH_BYTES: u64 = 16 << 20;

impl Tree {
    /// Compacts all tables. Returns `false` if there is not enough disk space.
    pub(crate) fn compact_all(&self) -> Result<bool, StoreError> {
        self.finish_compaction(self.engine().lsm().compact_all(self.watermark()))
    }

    /// Compacts the newest tables. Returns `false` if there are none, or if there is not enough disk space.
    pub(crate) fn compact_newest(&self) -> Result<bool, StoreError> {
        self.finish_compaction(self.engine().lsm().compact_newest(self.watermark()))
    }

    /// Returns the ids of all tables, from the newest level to the oldest.
    pub(crate) fn table_ids(&self) -> Vec<u64> {
        self.engine().lsm().table_ids()
    }

    /// Copies the live pairs out of a table and drops it, if at least `1 / dead_divisor` of it is dead. Returns whether
    /// the table was dropped.
    ///
    /// `flush` has to make all batches of this tree durable.
    pub(crate) fn evacuate(
        &self,
        table: u64,
        dead_divisor: u64,
        flush: impl Fn() -> Result<(), StoreError>,
    ) -> Result<bool, StoreError> {
        let lsm = self.engine().lsm();
        let Some(plan) = lsm.plan_evacuation(table, dead_divisor)? else {
            return Ok(false);
        };
        let copy = |pairs: Vec<_>| {
            let _no_other_batch = self.batch.lock();
            lsm.copy_live(&plan, &pairs)
        };
        let (mut batch, mut batch_bytes, mut unflushed) = (Vec::new(), 0, 0);
        lsm.scan_evacuated(&plan, |pair| {
            batch_bytes += change_bytes(&pair.key.user_key, Some(&pair.value));
            batch.push(pair);
            if batch_bytes >= BATCH_BYTES {
                batch_bytes = 0;
                unflushed += copy(std::mem::take(&mut batch))?;
            }
            if unflushed >= FLUSH_BYTES {
                unflushed = 0;
                flush()?;
            }
            Ok(())
        })?;
        copy(batch)?;
        // This is needed even without copies: the writes that have superseded the other pairs may be only in memory.
        flush()?;
        self.finish_compaction(lsm.drop_evacuated(plan))
    }
}
