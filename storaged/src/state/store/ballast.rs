//! Keeps a ballast file, so that a cleanup has space to start even after another program has filled the disk.
//!
//! The file is removed only when a cleanup needs the space. If it were removed as soon as the disk is full, the other
//! program would use that space too.

use super::Store;
use crate::io::free_bytes;
use crate::state::engine::RESERVE_BYTES;
use mareedb_ipc::world::is_simulated;
use nix::fcntl::{FallocateFlags, fallocate};
use std::fs::{self, File};
use std::io;
use std::path::Path;

const FILE_NAME: &str = "ballast";
/// Ordinary flushes and compactions leave this much free, so only a cleanup can use the released space.
const BALLAST_BYTES: u64 = RESERVE_BYTES;

fn allocate(path: &Path) -> io::Result<()> {
    Ok(fallocate(File::create(path)?, FallocateFlags::empty(), 0, BALLAST_BYTES.cast_signed())?)
}

impl Store {
    /// Creates the ballast while space is plentiful, and removes it when a cleanup lacks space or little is stored.
    pub(super) fn adjust_ballast(&self) {
        if is_simulated() {
            return;
        }
        let (path, stored) = (self.dir().join(FILE_NAME), self.data_bytes());
        let size = fs::metadata(&path).map(|file| file.len()).ok();
        let Ok(free) = free_bytes(self.dir()) else { return };
        // With more free space, the ballast would hardly help the step that failed, and it would be missed later.
        let is_needed = free < 2 * BALLAST_BYTES && self.is_cleanup_short_of_space();
        let result = if size.is_some() && (is_needed || stored < BALLAST_BYTES / 2) {
            fs::remove_file(&path)
        } else if size != Some(BALLAST_BYTES) && free >= 8 * BALLAST_BYTES && stored >= BALLAST_BYTES {
            allocate(&path)
        } else {
            Ok(())
        };
        // The node works without a ballast, for example on a file system that has no fallocate.
        if let Err(error) = result {
            tracing::debug!(%error, path = %path.display(), "cannot adjust the ballast file");
        }
    }
}
