//! Checks the free disk space before a flush, compaction or cleanup writes files.

use super::{Engine, RESERVE_BYTES};
use crate::state::error::StoreError;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

/// Determines how much free space a write must leave.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Urgency {
    Normal,
    /// A small step of a cleanup may use the log's reserve, because it frees space.
    Cleanup,
}

impl Engine {
    /// Checks that the disk has space for a write of `bytes`, so that the log does not find it full meanwhile.
    pub(crate) fn check_space(&self, bytes: u64, urgency: Urgency) -> Result<(), StoreError> {
        let margin = if urgency == Urgency::Normal { RESERVE_BYTES } else { RESERVE_BYTES.min((1 << 20) + bytes / 4) };
        if (self.free_bytes)(&self.dir)? < bytes.saturating_add(margin) {
            return Err(io::Error::from(io::ErrorKind::StorageFull).into());
        }
        Ok(())
    }

    /// Checks the free space for a cleanup that copies `bytes` out of `file`.
    ///
    /// After a split, a shared file is freed only when every tree has rewritten it, so the log's reserve is used only
    /// if all the copies fit.
    pub(super) fn check_rewrite_space(&self, bytes: u64, file: &Path) -> Result<(), StoreError> {
        self.check_space(bytes, Urgency::Normal).or_else(|_| {
            self.check_space(bytes.saturating_mul(file.metadata().map_or(1, |file| file.nlink())), Urgency::Cleanup)
        })
    }

    /// Returns whether a cleanup could flush all of the sealed memtables and `bytes` more, to replace `file`.
    pub(crate) fn can_flush_for_cleanup(&self, bytes: u64, file: &Path) -> bool {
        self.check_rewrite_space(self.sealed_bytes() + bytes, file).is_ok()
    }
}
