//! Flushes deletes when the disk has no space for an ordinary flush.
//!
//! A delete copies a small value into the history, so a memtable of deletes is as large as the deleted data. This flush
//! omits what the next compaction would drop: expired history and shadowed versions. Little more than tombstones
//! remains.

use super::compaction_horizon::CompactionHorizon;
use super::forced_compaction::pair_bytes;
use super::{Lsm, RUNS_MAX};
use crate::state::error::StoreError;
use lsm_tree::merge::Merger;
use lsm_tree::mvcc_stream::MvccStream;
use lsm_tree::{AbstractTree, InternalValue, Memtable};
use std::io;
use std::path::Path;
use std::sync::Arc;

/// Returns the newest version of each key, without expired history. Earlier reads keep using the memtables (SM-4).
fn needed_pairs(
    memtables: &[Arc<Memtable>],
    horizon: CompactionHorizon,
) -> impl Iterator<Item = lsm_tree::Result<InternalValue>> {
    let newest = MvccStream::new(Merger::new(memtables.iter().map(|memtable| memtable.iter().map(Ok)).collect()));
    let is_expired = move |pair: &InternalValue| !pair.key.is_tombstone() && horizon.is_expired(&pair.key.user_key);
    newest.filter(move |pair| !pair.as_ref().is_ok_and(is_expired))
}

impl Lsm {
    /// Returns whether a cleanup could flush all of the sealed memtables and `bytes` more, to replace `file`.
    pub(crate) fn can_flush_for_cleanup(&self, bytes: u64, file: &Path) -> bool {
        self.check_rewrite_space(self.sealed_bytes() + bytes, [file].into_iter()).is_ok()
    }

    /// Checks that the disk has space for [`Lsm::flush_for_cleanup`] and for `value_bytes` of value files.
    pub(crate) fn check_cleanup_flush(&self, horizon: CompactionHorizon, value_bytes: u64) -> Result<(), StoreError> {
        if self.tree.l0_run_count() >= RUNS_MAX {
            return Err(io::Error::from(io::ErrorKind::StorageFull).into());
        }
        let sealed = self.sealed.lock().clone();
        let sizes = needed_pairs(&sealed, horizon).flatten().map(|pair| pair_bytes(&pair.key.user_key, &pair.value));
        self.check_cleanup_space(sizes.sum::<u64>() + value_bytes)
    }

    /// Flushes the sealed memtables without the history before `horizon`.
    ///
    /// SM-6: the state record in those memtables, or an earlier one, must already reject reads of that history.
    pub(crate) fn flush_for_cleanup(&self, horizon: CompactionHorizon, watermark: u64) -> Result<(), StoreError> {
        let _no_other_flush = self.tree.get_flush_lock();
        let sealed = self.sealed.lock().clone();
        let ids: Vec<_> = sealed.iter().map(|memtable| memtable.id()).collect();
        self.flush_with(|tree| {
            let (tables, _) = tree.flush_to_tables(needed_pairs(&sealed, horizon))?.unwrap_or_default();
            tree.register_tables(&tables, None, None, &ids, watermark)
        })
    }
}
