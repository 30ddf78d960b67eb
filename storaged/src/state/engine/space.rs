//! Checks the free disk space before a flush, compaction or cleanup writes files.

use super::{Lsm, RESERVE_BYTES};
use crate::state::error::StoreError;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

impl Lsm {
    /// Checks that the disk has space for a write of `bytes`. A write that fails halfway leaves partial files, which
    /// use up the remaining space.
    ///
    /// # Errors
    /// Returns an error if free space is insufficient or cannot be determined.
    pub(super) fn check_space(&self, bytes: u64) -> Result<(), StoreError> {
        self.check_free(bytes.saturating_add(RESERVE_BYTES))
    }

    /// Checks the free space for a step of a cleanup. A small step may use the log's reserve, because it frees space.
    pub(super) fn check_cleanup_space(&self, bytes: u64) -> Result<(), StoreError> {
        let margin = RESERVE_BYTES.min((1 << 20) + bytes / 4);
        self.check_free(bytes.saturating_add(margin))
    }

    /// Checks the free space for a cleanup that copies `bytes` out of `files`.
    ///
    /// After a split, a shared file is freed only when every tree has rewritten it, so the log's reserve is used only
    /// if all the copies fit.
    pub(super) fn check_rewrite_space<'a>(
        &self,
        bytes: u64,
        files: impl Iterator<Item = &'a Path>,
    ) -> Result<(), StoreError> {
        self.check_space(bytes).or_else(|_| {
            let links = files.filter_map(|file| Some(file.metadata().ok()?.nlink())).max();
            self.check_cleanup_space(bytes.saturating_mul(links.unwrap_or(1)))
        })
    }

    pub(super) fn sealed_bytes(&self) -> u64 {
        self.sealed.lock().iter().map(|memtable| memtable.size()).sum()
    }

    fn check_free(&self, bytes: u64) -> Result<(), StoreError> {
        if (self.free_bytes)(&self.dir)? < bytes {
            return Err(io::Error::from(io::ErrorKind::StorageFull).into());
        }
        Ok(())
    }
}
