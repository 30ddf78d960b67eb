//! Abstracts the log's files behind a trait, so that the simulation can supply a disk that loses unsynced data.
//!
//! All calls in this module block. They run at startup, on a shard's worker threads, and in tests. The hot path, which
//! writes batches over io_uring, is in [`crate::shard`]. On both paths, a write is durable when it returns.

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

/// Returns the number of free bytes on the file system that contains `dir`.
///
/// # Errors
/// Returns an error if the file system cannot be queried.
pub fn free_bytes(dir: &Path) -> io::Result<u64> {
    #[cfg(test)]
    if let Some(bytes) = injected::free_bytes() {
        return Ok(bytes);
    }
    let stat = nix::sys::statvfs::statvfs(dir)?;
    #[allow(clippy::useless_conversion, reason = "the integer width differs between platforms")]
    Ok(u64::from(stat.blocks_available()) * u64::from(stat.fragment_size()))
}

/// Makes the entries of a directory durable.
///
/// # Errors
/// Returns an error if the directory cannot be opened or synced.
pub fn sync_dir(dir: &Path) -> io::Result<()> {
    #[cfg(test)]
    injected::dir_sync()?;
    File::open(dir)?.sync_all()
}

/// The files of one log.
pub trait Disk {
    /// Returns the log's key. If there is neither a key nor a segment, generates a key and stores it durably.
    ///
    /// # Errors
    /// Returns [`io::ErrorKind::InvalidData`] if the key is corrupt, or is missing although segments exist. Other I/O
    /// errors are passed on.
    fn key(&mut self) -> io::Result<u64>;
    /// Returns the numbers of all segments, in no particular order.
    ///
    /// # Errors
    /// Returns an error if the directory cannot be listed.
    fn segments(&self) -> io::Result<Vec<u64>>;
    /// Returns whether the log has been created. Its directory need not exist.
    ///
    /// # Errors
    /// Returns an error if the directory cannot be listed.
    fn has_segments(&self) -> io::Result<bool> {
        match self.segments() {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
            segments => Ok(!segments?.is_empty()),
        }
    }

    /// Reads part of a segment.
    ///
    /// # Errors
    /// Returns an error if the read fails or extends past the end of the segment.
    fn read_at(&self, segment: u64, offset: u64, bytes: usize) -> io::Result<Vec<u8>>;
    /// Atomically and durably creates a zero-filled segment of the given size.
    ///
    /// # Errors
    /// Returns an error if the disk is full or the file cannot be written.
    fn create(&mut self, segment: u64, bytes: u64) -> io::Result<()>;
    /// Durably renames an obsolete segment's file to the segment number `to`, keeping its content.
    ///
    /// # Errors
    /// Returns an error if the rename or the directory sync fails.
    fn rename(&mut self, segment: u64, to: u64) -> io::Result<()>;
    /// Durably deletes a segment.
    ///
    /// # Errors
    /// Returns an error if the deletion or the directory sync fails.
    fn delete(&mut self, segment: u64) -> io::Result<()>;
    /// Returns the size of a segment's file.
    ///
    /// # Errors
    /// Returns an error if the file's metadata cannot be read.
    fn bytes(&self, segment: u64) -> io::Result<u64>;
    /// Asks the operating system to read ahead a segment that may be needed soon. Does not wait for the read.
    fn prefetch(&self, segment: u64) {
        let _ = segment;
    }
    /// Appends to a segment's hint file, which is removed when the segment is renamed or deleted. Hints are a cache, so
    /// any part of them may be lost.
    fn append_hints(&mut self, segment: u64, bytes: &[u8]) {
        let _ = (segment, bytes);
    }

    /// Returns a segment's hint file, or nothing if it cannot be read.
    fn read_hints(&self, segment: u64) -> Vec<u8> {
        let _ = segment;
        Vec::new()
    }

    /// Durably records in the `end` file that `batch` was acknowledged (LOG-10). On a full disk, the file may keep an
    /// earlier batch.
    ///
    /// # Errors
    /// Returns an error if the write fails for a reason other than a full disk.
    fn save_end(&mut self, batch: u64) -> io::Result<()>;
    /// Returns the batch recorded in the `end` file, or 0 if there is none.
    ///
    /// # Errors
    /// Returns an error if the file exists but cannot be read.
    fn load_end(&self) -> io::Result<u64>;
    /// Durably writes `bytes` to a segment.
    ///
    /// # Errors
    /// Returns an error if the segment cannot be opened or written.
    fn write(&mut self, segment: u64, offset: u64, bytes: &[u8]) -> io::Result<()>;
}
