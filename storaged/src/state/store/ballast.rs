//! Keeps a ballast file, so that a cleanup has space to start even after another program has filled the disk.
//!
//! The file is removed only when a cleanup needs the space. If it were removed as soon as the disk is full, the other
//! program would use that space too.

use super::Store;
use crate::io::free_bytes;
use crate::state::engine::RESERVE_BYTES;
use crate::state::replica::compaction::cleanup::Cleanup;
use mareedb_ipc::world::is_simulated;
use nix::fcntl::{FallocateFlags, fallocate};
use std::fs::{self, File};
use std::io;
use std::path::Path;

const FILE_NAME: &str = "ballast";
/// The ballast is a multiple of this. Ordinary flushes and compactions leave the last unit to the cleanup.
const UNIT_BYTES: u64 = RESERVE_BYTES;
/// Enough to rewrite a table of the maximum size.
const BYTES_MAX: u64 = 6 * UNIT_BYTES;
/// With more free space than this the ballast grows to only one unit, so that it costs a healthy node little.
const PLENTIFUL_BYTES: u64 = 2 << 30;

/// Returns the size that a ballast of `size` bytes should have. It never grows into the `reserve` for puts.
fn target_bytes(size: u64, stored: u64, free: u64, reserve: u64) -> u64 {
    let in_units = |bytes: u64| bytes - bytes % UNIT_BYTES;
    let wanted = if free >= PLENTIFUL_BYTES { UNIT_BYTES } else { BYTES_MAX.min((free + size) / 4) };
    let affordable = size + free.saturating_sub(reserve + UNIT_BYTES);
    // The ballast shrinks later than it grows, so that it does not oscillate.
    let most = if free >= 2 * PLENTIFUL_BYTES { UNIT_BYTES } else { BYTES_MAX };
    size.max(in_units(wanted.min(affordable).min(stored))).min(in_units(most.min(stored + UNIT_BYTES / 2)))
}

fn resize(path: &Path, bytes: u64) -> io::Result<()> {
    if bytes == 0 {
        return fs::remove_file(path);
    }
    let file = File::options().write(true).create(true).truncate(false).open(path)?;
    fallocate(&file, FallocateFlags::empty(), 0, bytes.cast_signed())?;
    file.set_len(bytes)
}

impl Store {
    /// Sizes the ballast for the stored data, or removes it when a cleanup lacks space.
    pub(super) fn adjust_ballast(&self) {
        if is_simulated() {
            return;
        }
        let Ok(free) = free_bytes(self.dir()) else { return };
        let path = self.dir().join(FILE_NAME);
        let size = fs::metadata(&path).map_or(0, |file| file.len());
        // With more free space, the ballast would hardly help the step that failed, and it would be missed later.
        let is_blocked = free < 2 * size && self.any_cleanup(Cleanup::is_out_of_space);
        let target = if is_blocked { 0 } else { target_bytes(size, self.data_bytes(), free, self.reserve().puts) };
        if target == size {
            return;
        }
        match resize(&path, target) {
            Ok(()) if is_blocked => tracing::warn!(bytes = size, "the disk is full: removed the ballast file"),
            Ok(()) => {}
            // The node works without a ballast, for example on a file system that has no fallocate.
            Err(error) => tracing::debug!(%error, path = %path.display(), "cannot resize the ballast file"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_ballast_follows_the_data_and_grows_as_the_disk_fills() {
        let mib =
            |size: u64, stored: u64, free: u64| target_bytes(size << 20, stored << 20, free << 20, 200 << 20) >> 20;
        assert_eq!([mib(0, 15, 9000), mib(0, 900, 9000), mib(16, 900, 2000), mib(16, 60, 2000)], [0, 16, 96, 48]);
        assert_eq!([mib(0, 900, 231), mib(16, 900, 240), mib(96, 900, 0)], [0, 32, 96], "a nearly full disk");
        assert_eq!([mib(96, 30, 500), mib(16, 9, 500), mib(16, 7, 500)], [32, 16, 0], "the data has shrunk");
        assert_eq!([mib(96, 900, 3000), mib(96, 900, 9000)], [96, 16], "the disk has grown");
    }
}
