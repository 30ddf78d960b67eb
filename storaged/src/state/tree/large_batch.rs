//! Writes a batch that does not fit in memory. Its parts go to tables that no reader and no file list knows until the
//! batch is complete (SM-1).

use super::{Change, Pin, Tree};
use crate::state::engine::Staged;
use crate::state::error::StoreError;
use crate::state::values::UnlistedFile;
use std::sync::Arc;

/// Size of the changes that are written to disk together.
const PART_BYTES: u64 = if cfg!(test) { 1 << 10 } else { 12 << 20 };
/// Size of the changes that stay in memory if the disk is full. Deleting them may be what frees it.
const UNSTAGED_BYTES_MAX: u64 = if cfg!(test) { 64 << 10 } else { 192 << 20 };

/// The first changes of a batch. No other batch may be written until it is complete or dropped.
pub(crate) struct LargeBatch {
    tree: Arc<Tree>,
    seqno: u64,
    staged: Staged,
    staged_bytes: u64,
    part: Vec<Change>,
    part_bytes: u64,
    /// The value of `part_bytes` at which the part is written.
    stage_at: u64,
    value_files: Vec<UnlistedFile>,
}

impl LargeBatch {
    pub(crate) fn new(base: &Pin) -> LargeBatch {
        let (tree, seqno) = (base.tree.clone(), base.tree.engine().allocate_seqno());
        LargeBatch {
            tree,
            seqno,
            staged: Staged::default(),
            staged_bytes: 0,
            part: Vec::new(),
            part_bytes: 0,
            stage_at: PART_BYTES,
            value_files: Vec::new(),
        }
    }

    /// Adds new current versions of keys that exist. Their large values go directly to a value file.
    pub(crate) fn add_replacements(&mut self, mut versions: Vec<Change>) -> Result<(), StoreError> {
        self.value_files.extend(self.tree.values.separate_to_disk(&mut versions, self.seqno)?);
        self.add(versions)
    }

    /// Adds changes to keys that occur only once in the batch. None of them may create a key (SM-12).
    pub(crate) fn add(&mut self, mut changes: Vec<Change>) -> Result<(), StoreError> {
        self.part_bytes += self.tree.separate_values(&mut changes, self.seqno);
        self.part.append(&mut changes);
        if self.part_bytes < self.stage_at {
            return Ok(());
        }
        self.stage_at = self.part_bytes + PART_BYTES;
        match self.tree.engine().stage(&mut self.staged, &mut self.part, self.seqno) {
            Err(error) if error.is_disk_full() && self.part_bytes < UNSTAGED_BYTES_MAX => return Ok(()),
            result => result?,
        }
        self.staged_bytes += std::mem::take(&mut self.part_bytes);
        self.part.clear();
        self.stage_at = PART_BYTES;
        Ok(())
    }

    /// Writes the changes without publishing them. Returns their sequence number, their size and their value files.
    pub(super) fn write(self) -> (u64, u64, Vec<UnlistedFile>) {
        let engine = self.tree.engine();
        assert!(self.seqno >= engine.snapshot().seqno(), "SM-1: another batch has overtaken batch {}", self.seqno);
        engine.write_parts(self.staged);
        engine.write(self.part, self.seqno);
        (self.seqno, self.staged_bytes + self.part_bytes, self.value_files)
    }
}
