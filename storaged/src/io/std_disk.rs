//! A [`Disk`] backed by a directory.

use super::{Disk, sync_dir};
use crate::disk_error::is_full;
use mareedb_ipc::wire::RandomId;
use nix::fcntl::{PosixFadviseAdvice, posix_fadvise};
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

/// A log directory, which contains the files `segment-NUMBER`, `hints-NUMBER`, `key` and `end`.
pub struct StdDisk {
    dir: PathBuf,
}

impl StdDisk {
    /// Opens or creates the directory, and waits until no write of a killed predecessor can still reach the disk
    /// (LOG-5). The predecessor's open file description holds a lock, which the kernel releases only after its last
    /// write has completed.
    ///
    /// # Errors
    /// Returns an error if the directory or its files cannot be created, read, locked or synced.
    pub fn open(dir: &Path) -> io::Result<StdDisk> {
        fs::create_dir_all(dir)?;
        for parent in dir.ancestors().skip(1).take(2) {
            // Make the directory itself durable. The last ancestor of a relative path is empty.
            if !parent.as_os_str().is_empty() {
                sync_dir(parent)?;
            }
        }
        let disk = StdDisk { dir: dir.to_owned() };
        // A crash left these files incomplete.
        disk.remove_files("new-")?;
        let mut segments = disk.segments()?;
        segments.sort_unstable_by(|a, b| b.cmp(a));
        for (age, segment) in segments.into_iter().enumerate() {
            let file = File::open(disk.path(segment))?;
            file.lock()?;
            // Recovery treats everything that it reads as durable, but a predecessor that was killed mid-write may have
            // left data only in the page cache. It wrote to the newest segment, or to the second newest if the next
            // file was already prepared.
            if age < 2 {
                file.sync_data()?;
            }
        }
        Ok(disk)
    }

    /// Returns a handle to a log directory without waiting for locks or removing files, for a log that this process
    /// has already opened or only reads.
    pub fn unlocked(dir: &Path) -> StdDisk {
        StdDisk { dir: dir.to_owned() }
    }

    /// Returns the path of a segment's file.
    pub fn path(&self, segment: u64) -> PathBuf {
        self.dir.join(format!("segment-{segment:010}"))
    }

    fn hints_path(&self, segment: u64) -> PathBuf {
        self.dir.join(format!("hints-{segment:010}"))
    }

    /// Removes all hint files, so that the next recovery verifies every batch.
    ///
    /// # Errors
    /// Returns an error if the directory cannot be listed or a file cannot be removed.
    pub fn remove_hints(&self) -> io::Result<()> {
        self.remove_files("hints-")
    }

    fn remove_files(&self, prefix: &str) -> io::Result<()> {
        for entry in fs::read_dir(&self.dir)? {
            let entry = entry?;
            if entry.file_name().to_string_lossy().starts_with(prefix) {
                fs::remove_file(entry.path())?;
            }
        }
        Ok(())
    }

    fn sync_dir(&self) -> io::Result<()> {
        sync_dir(&self.dir)
    }
}

/// Size of the `key` and `end` files, which hold a magic value, a number and the CRC-32C of both.
const NUMBER_FILE_BYTES: usize = 20;
const KEY_MAGIC: &[u8; 8] = b"MAREEKEY";
const END_MAGIC: &[u8; 8] = b"MAREEEND";

fn encode_number_file(magic: &[u8; 8], number: u64) -> [u8; NUMBER_FILE_BYTES] {
    let mut bytes = [0; NUMBER_FILE_BYTES];
    bytes[..8].copy_from_slice(magic);
    bytes[8..16].copy_from_slice(&number.to_le_bytes());
    let sum = crc32c::crc32c(&bytes[..16]);
    bytes[16..].copy_from_slice(&sum.to_le_bytes());
    bytes
}

/// Decodes the number in a `key` or `end` file. Returns `None` if the file is corrupt.
fn decode_number_file(bytes: &[u8], magic: &[u8; 8]) -> Option<u64> {
    let number = u64::from_le_bytes(bytes.get(8..16)?.try_into().ok()?);
    (bytes == encode_number_file(magic, number)).then_some(number)
}

impl Disk for StdDisk {
    fn key(&mut self) -> io::Result<u64> {
        let path = self.dir.join("key");
        let damaged = |message: &str| {
            let message = format!("{}: {message}", path.display());
            io::Error::new(io::ErrorKind::InvalidData, message)
        };
        match fs::read(&path) {
            Ok(bytes) => decode_number_file(&bytes, KEY_MAGIC).ok_or_else(|| damaged("the log's key file is corrupt")),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                if !self.segments()?.is_empty() {
                    return Err(damaged("the log has segments, but its key file is missing"));
                }
                let key = u64::try_from(RandomId::generate().0 >> 64).map_err(io::Error::other)?;
                let new = self.dir.join("new-key");
                fs::write(&new, encode_number_file(KEY_MAGIC, key))?;
                File::open(&new)?.sync_all()?;
                fs::rename(&new, &path)?;
                self.sync_dir()?;
                Ok(key)
            }
            Err(error) => Err(error),
        }
    }

    fn segments(&self) -> io::Result<Vec<u64>> {
        let mut numbers = Vec::new();
        for entry in fs::read_dir(&self.dir)? {
            let name = entry?.file_name();
            let number = name
                .to_str()
                .and_then(|name| name.strip_prefix("segment-"))
                .and_then(|number| number.parse::<u64>().ok());
            numbers.extend(number);
        }
        Ok(numbers)
    }

    fn read_at(&self, segment: u64, offset: u64, bytes: usize) -> io::Result<Vec<u8>> {
        let mut out = vec![0; bytes];
        File::open(self.path(segment))?.read_exact_at(&mut out, offset)?;
        Ok(out)
    }

    fn create(&mut self, segment: u64, bytes: u64) -> io::Result<()> {
        // Check first, because repeated partial attempts would take space from other files. Half a segment is left free
        // for the small segments that a startup on a full disk needs.
        let free = super::free_bytes(&self.dir)?;
        #[cfg(feature = "faults")]
        let free = {
            let faults = super::faults::injected(&self.dir);
            if faults.fail_create {
                super::faults::report_effect(&self.dir);
                0
            } else {
                faults.free_bytes.unwrap_or(free)
            }
        };
        if free < bytes.saturating_add(bytes / 2) {
            return Err(io::ErrorKind::StorageFull.into());
        }
        let new = self.dir.join(format!("new-{segment}"));
        let created = create_filled(&new, bytes)
            .and_then(|()| fs::rename(&new, self.path(segment)))
            .and_then(|()| self.sync_dir());
        if created.is_err() {
            // Do not let an incomplete file occupy scarce space.
            let _ = fs::remove_file(&new);
        }
        created
    }

    fn rename(&mut self, segment: u64, to: u64) -> io::Result<()> {
        let _ = fs::remove_file(self.hints_path(segment));
        fs::rename(self.path(segment), self.path(to))?;
        self.sync_dir()
    }

    fn delete(&mut self, segment: u64) -> io::Result<()> {
        let _ = fs::remove_file(self.hints_path(segment));
        fs::remove_file(self.path(segment))?;
        self.sync_dir()
    }

    fn bytes(&self, segment: u64) -> io::Result<u64> {
        Ok(fs::metadata(self.path(segment))?.len())
    }

    fn prefetch(&self, segment: u64) {
        // If the file system does not support this advice, the segment is read on demand.
        let (Ok(file), Ok(bytes)) = (File::open(self.path(segment)), self.bytes(segment)) else { return };
        // Linux reads no more than the device's largest request for each call.
        const STEP_BYTES: u32 = 256 << 10;
        for offset in (0..bytes.cast_signed()).step_by(STEP_BYTES as usize) {
            let _ = posix_fadvise(&file, offset, STEP_BYTES.into(), PosixFadviseAdvice::POSIX_FADV_WILLNEED);
        }
    }

    fn append_hints(&mut self, segment: u64, bytes: &[u8]) {
        let file = File::options().append(true).create(true).open(self.hints_path(segment));
        if let Err(error) = file.and_then(|mut file| io::Write::write_all(&mut file, bytes)) {
            tracing::debug!(segment, %error, "cannot write hints; a restart will read the segment instead");
            // A partial chunk would hide all later ones.
            let _ = fs::remove_file(self.hints_path(segment));
        }
    }

    fn read_hints(&self, segment: u64) -> Vec<u8> {
        fs::read(self.hints_path(segment)).unwrap_or_default()
    }

    fn save_end(&mut self, batch: u64) -> io::Result<()> {
        // Overwrite in place. A device writes these few bytes atomically, and an incomplete file is treated as missing.
        let file = File::options()
            .write(true)
            .create(true)
            .truncate(false)
            .custom_flags(libc::O_DSYNC)
            .open(self.dir.join("end"));
        let written = file.and_then(|file| file.write_all_at(&encode_number_file(END_MAGIC, batch), 0));
        match written {
            Err(error) if is_full(&error) => Ok(()),
            result => result,
        }
    }

    fn load_end(&self) -> io::Result<u64> {
        match fs::read(self.dir.join("end")) {
            Ok(bytes) => Ok(decode_number_file(&bytes, END_MAGIC).unwrap_or(0)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(0),
            Err(error) => Err(error),
        }
    }

    fn write(&mut self, segment: u64, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let file = File::options().write(true).custom_flags(libc::O_DSYNC).open(self.path(segment))?;
        file.write_all_at(bytes, offset)
    }
}

/// Creates a file and fills it with zeros instead of only allocating it, because overwriting is several times cheaper
/// than growing a file.
fn create_filled(path: &Path, bytes: u64) -> io::Result<()> {
    let file = File::create(path)?;
    let zeros = vec![0; 1 << 20];
    let mut at = 0;
    while at < bytes {
        let len = usize::try_from((bytes - at).min(1 << 20)).expect("at most 1 MiB");
        file.write_all_at(&zeros[..len], at)?;
        at += len as u64;
    }
    file.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::MetadataExt;

    /// LOG-5
    #[test]
    fn opening_waits_for_the_predecessors_descriptors_to_close() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().to_owned();
        let mut disk = StdDisk::open(&path).unwrap();
        disk.create(1, 4096).unwrap();
        let writes = File::open(disk.path(1)).unwrap();
        writes.lock().unwrap();
        let opening = std::thread::spawn(move || StdDisk::open(&path).map(drop));
        // `/proc/locks` marks waiters with an arrow.
        let file = format!(":{} ", writes.metadata().unwrap().ino());
        let waits = |line: &str| line.contains("-> FLOCK") && line.contains(&file);
        let locks = || fs::read_to_string("/proc/locks").unwrap();
        let started = std::time::Instant::now();
        while !locks().lines().any(waits) {
            assert!(!opening.is_finished(), "the log was opened while a write could still reach the disk");
            assert!(started.elapsed().as_secs() < 60, "/proc/locks does not list the waiter");
            std::thread::yield_now();
        }
        drop(writes);
        opening.join().unwrap().unwrap();
    }

    /// LOG-10
    #[test]
    fn the_end_file_round_trips_and_is_ignored_if_incomplete() {
        let dir = tempfile::tempdir().unwrap();
        let mut disk = StdDisk::open(dir.path()).unwrap();
        assert_eq!(disk.load_end().unwrap(), 0);
        for batch in [7, 300] {
            disk.save_end(batch).unwrap();
            assert_eq!(disk.load_end().unwrap(), batch);
        }
        let path = dir.path().join("end");
        let whole = fs::read(&path).unwrap();
        for bytes in 0..whole.len() {
            fs::write(&path, &whole[..bytes]).unwrap();
            assert_eq!(disk.load_end().unwrap(), 0);
        }
    }

    #[test]
    fn the_key_persists_and_segments_without_it_are_corrupt() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("key");
        let key = StdDisk::open(dir.path()).unwrap().key().unwrap();
        let mut disk = StdDisk::open(dir.path()).unwrap();
        assert_eq!(disk.key().unwrap(), key);
        disk.create(1, 4096).unwrap();
        let whole = fs::read(&path).unwrap();
        for at in 0..whole.len() {
            let mut bytes = whole.clone();
            bytes[at] ^= 1;
            fs::write(&path, &bytes).unwrap();
            let error = disk.key().unwrap_err();
            assert_eq!(error.kind(), io::ErrorKind::InvalidData, "byte {at}");
            fs::write(&path, &whole[..at]).unwrap();
            assert!(disk.key().is_err(), "{at} bytes");
        }
        fs::remove_file(&path).unwrap();
        let error = disk.key().unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::InvalidData);
        assert!(!path.exists(), "no replacement key should be generated");
    }
}
