//! Detects that the data directory is a copy, which may be older than what the node has acknowledged (MEM-13, ADR 82).
//!
//! A file next to the log records its own birth time and inode number, which no tool for copying files preserves. It is
//! replaced at each start and stop, so that a copy that is written over the existing files does not match either.

use crate::io::sync_dir;
use mareedb_ipc::wire::stable::log::{COPY_RECORD, NodeRecord};
use mareedb_ipc::wire::{RandomId, decode_first, encode};
use mareedb_planted::planted;
use serde::{Deserialize, Serialize};
use std::fs::{self, File, Metadata};
use std::io::{self, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

const DIR: &str = "log/shard-0";
const FILE: &str = "origin";
const NEW_FILE: &str = "origin.new";

/// What identifies a file. The device number is omitted, because it changes with mounts and containers.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct FileIdentity {
    inode: u64,
    /// The birth time since the Unix epoch, if the file system has one.
    birth: Option<Duration>,
}

impl FileIdentity {
    fn of(file: &Metadata) -> FileIdentity {
        let birth = file.created().ok().and_then(|time| time.duration_since(UNIX_EPOCH).ok());
        FileIdentity { inode: file.ino(), birth: birth.filter(|birth| !birth.is_zero()) }
    }

    /// The birth time decides if there is one. Inode numbers are reused, and some file systems renumber their files.
    fn is_same_file(self, other: FileIdentity) -> bool {
        self.birth.zip(other.birth).map_or(self.inode == other.inode, |(own, other)| own == other)
    }
}

/// Whether a data directory is the original.
#[derive(Clone)]
pub struct Origin {
    dir: PathBuf,
    /// The id of the latest copy that was detected. consensusd records when it has verified that copy.
    copy: Option<RandomId>,
}

impl Origin {
    /// Checks a data directory. One without the file counts as the original, and one with a damaged file as a copy.
    ///
    /// # Errors
    /// Returns an error if the file exists but cannot be read.
    pub fn read(data_dir: &Path) -> io::Result<Origin> {
        let dir = data_dir.join(DIR);
        let (bytes, actual) = match fs::read(dir.join(FILE)) {
            Ok(bytes) => (bytes, FileIdentity::of(&fs::metadata(dir.join(FILE))?)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Origin { dir, copy: None }),
            Err(error) => return Err(error),
        };
        let copy = match decode_first::<(FileIdentity, Option<RandomId>)>(&bytes) {
            Ok(((recorded, copy), _)) if recorded.is_same_file(actual) => {
                planted!(CopyForgotten => let copy = copy.filter(|_| false));
                copy
            }
            _ => {
                tracing::warn!("the data directory was copied or restored; its replicas vote once they are verified");
                Some(RandomId::generate())
            }
        };
        Ok(Origin { dir, copy })
    }

    /// Returns the record that tells consensusd about a copy.
    pub fn record(&self) -> Option<NodeRecord> {
        self.copy.map(|copy| NodeRecord { name: COPY_RECORD.into(), value: encode(&copy).into() })
    }

    /// Replaces the file. After a failure, such as a full disk, the old file leads the next start to the same result.
    pub fn save(&self) {
        if let Err(error) = self.replace_file() {
            tracing::warn!(%error, "cannot write {}", self.dir.join(FILE).display());
        }
    }

    fn replace_file(&self) -> io::Result<()> {
        let new = self.dir.join(NEW_FILE);
        // A leftover would keep its birth time, and may be a hard link into another copy.
        let _ = fs::remove_file(&new);
        let mut file = File::create_new(&new)?;
        let identity = FileIdentity::of(&file.metadata()?);
        file.write_all(&encode(&(identity, self.copy)))?;
        file.sync_all()?;
        fs::rename(new, self.dir.join(FILE))?;
        sync_dir(&self.dir)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn data_dir() -> tempfile::TempDir {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir_all(dir.path().join(DIR)).unwrap();
        dir
    }

    /// Starts a node on a directory, and returns the id of the copy.
    fn start(dir: &Path) -> Option<RandomId> {
        // The clock of file times advances only every few milliseconds.
        std::thread::sleep(Duration::from_millis(25));
        let origin = Origin::read(dir).unwrap();
        origin.save();
        std::thread::sleep(Duration::from_millis(25));
        origin.copy
    }

    fn copy(from: &Path, to: &Path) {
        fs::copy(from.join(DIR).join(FILE), to.join(DIR).join(FILE)).unwrap();
    }

    #[test]
    fn mem_13_a_copy_is_detected_and_stays_marked() {
        let (original, other) = (data_dir(), data_dir());
        assert_eq!([start(original.path()), start(original.path())], [None, None]);
        copy(original.path(), other.path());
        let first = start(other.path());
        assert!(first.is_some());
        assert_eq!(start(other.path()), first, "MEM-13: a restart lost the mark");
        // The old file is written over the current one, which keeps its inode.
        copy(original.path(), other.path());
        let second = start(other.path());
        assert!(second.is_some() && second != first);
        fs::write(original.path().join(DIR).join(FILE), b"").unwrap();
        assert!(start(original.path()).is_some(), "a damaged file proves nothing");
    }

    #[test]
    fn a_renamed_directory_is_the_original() {
        let (before, after) = (data_dir(), tempfile::tempdir().unwrap());
        start(before.path());
        fs::rename(before.path().join("log"), after.path().join("log")).unwrap();
        assert_eq!(start(after.path()), None);
    }

    #[test]
    fn the_inode_number_counts_only_without_a_birth_time() {
        let file = |inode, birth: Option<u64>| FileIdentity { inode, birth: birth.map(Duration::from_secs) };
        assert!(file(1, Some(5)).is_same_file(file(2, Some(5))));
        assert!(!file(1, Some(5)).is_same_file(file(1, Some(6))));
        assert!(file(1, Some(5)).is_same_file(file(1, None)));
        assert!(!file(1, None).is_same_file(file(2, None)));
    }
}
