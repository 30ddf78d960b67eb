//! The log's files, behind a trait: the simulation brings a disk that loses what was not made durable.
//!
//! All calls here block: they run at start, on a shard's threads, and in tests. The hot path, a durable write of a batch, is in
//! [`crate::shard`], over io_uring. In both, a write that has returned is durable.

#[cfg(feature = "faults")]
pub mod faults;
#[cfg(test)]
pub(crate) mod injected;
mod sim;
mod std_disk;

pub use sim::SimDisk;
pub use std_disk::StdDisk;

use std::fs::File;
use std::io;
use std::path::Path;

/// Free bytes on the disk of a directory.
///
/// # Errors
/// The disk.
pub fn free_bytes(dir: &Path) -> io::Result<u64> {
    #[cfg(test)]
    if let Some(bytes) = injected::free_bytes() {
        return Ok(bytes);
    }
    let stat = nix::sys::statvfs::statvfs(dir)?;
    #[allow(clippy::useless_conversion, reason = "its width differs between systems")]
    Ok(u64::from(stat.blocks_available()) * u64::from(stat.fragment_size()))
}

/// Makes the file names in a directory durable.
///
/// # Errors
/// The disk.
pub fn sync_dir(dir: &Path) -> io::Result<()> {
    #[cfg(test)]
    injected::dir_sync()?;
    File::open(dir)?.sync_all()
}

/// Files of one log.
pub trait Disk {
    /// The key of the log, drawn and made durable if there is none and no segment either.
    ///
    /// # Errors
    /// The disk; or segments are there whose key is gone or damaged, which is [`io::ErrorKind::InvalidData`].
    fn key(&mut self) -> io::Result<u64>;
    /// Numbers of all segments, in no order.
    ///
    /// # Errors
    /// The disk.
    fn segments(&self) -> io::Result<Vec<u64>>;
    /// Reads part of a segment.
    ///
    /// # Errors
    /// The disk, or the segment is shorter.
    fn read_at(&self, segment: u64, offset: u64, bytes: usize) -> io::Result<Vec<u8>>;
    /// Creates a segment of this size, written once from end to end, durably. It is there whole or not at all.
    ///
    /// # Errors
    /// The disk.
    fn create(&mut self, segment: u64, bytes: u64) -> io::Result<()>;
    /// Renames the file of a segment that nobody needs to that of another one, durably. Its content stays.
    ///
    /// # Errors
    /// The disk.
    fn rename(&mut self, segment: u64, to: u64) -> io::Result<()>;
    /// Removes a segment, durably.
    ///
    /// # Errors
    /// The disk.
    fn delete(&mut self, segment: u64) -> io::Result<()>;
    /// The size of a segment's file.
    ///
    /// # Errors
    /// The disk.
    fn bytes(&self, segment: u64) -> io::Result<u64>;
    /// Hints that a segment may be read soon, so that the system reads it ahead. Does not wait.
    fn expect_read(&self, segment: u64) {
        let _ = segment;
    }
    /// Writes to the file `end`, durably, that this batch was acknowledged (LOG-10). On a full disk an earlier one may stay there.
    ///
    /// # Errors
    /// The disk.
    fn remember(&mut self, batch: u64) -> io::Result<()>;
    /// The batch that the file `end` names; 0 if there is none.
    ///
    /// # Errors
    /// The disk.
    fn remembered(&self) -> io::Result<u64>;
    /// Writes durably.
    ///
    /// # Errors
    /// The disk.
    fn write(&mut self, segment: u64, offset: u64, bytes: &[u8]) -> io::Result<()>;
}
