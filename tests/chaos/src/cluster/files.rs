//! Locks, copies, moves and deletes the files of a node.

use super::IMAGE;
use mareedb_testbed::directory;
use std::path::Path;
use std::{fs, io};

/// A lock on a node's files. It prevents one fault from filling the disk while another needs free space to move the
/// files.
#[derive(Debug, Default)]
pub struct FilesLock(tokio::sync::Mutex<()>);

/// Keeps a node's files locked until it is dropped.
#[derive(Debug)]
pub struct FilesGuard<'a> {
    _files: tokio::sync::MutexGuard<'a, ()>,
}

impl FilesLock {
    /// Locks the files. Returns `None` if another fault holds the lock.
    pub fn try_lock(&self) -> Option<FilesGuard<'_>> {
        let files = self.0.try_lock().ok()?;
        Some(FilesGuard { _files: files })
    }
}

/// Copies a directory recursively. Skips disk images, whose mounted contents are copied instead, and the marker that
/// permits emptying the directory.
///
/// # Errors
/// Returns an error if a file cannot be read or written.
pub fn copy_dir(from: &Path, to: &Path) -> io::Result<()> {
    fs::create_dir_all(to)?;
    for_each_entry(from, |entry| {
        let target = to.join(entry.file_name());
        if entry.file_type()?.is_dir() {
            copy_dir(&entry.path(), &target)?;
        } else if entry.file_type()?.is_file() && entry.file_name() != IMAGE && entry.file_name() != directory::MARKER {
            fs::copy(entry.path(), target)?;
        }
        Ok(())
    })
}

/// Calls `action` for each entry of a directory. An entry may disappear meanwhile, because other faults withdraw their
/// request files from a data directory at any time.
fn for_each_entry(dir: &Path, mut action: impl FnMut(&fs::DirEntry) -> io::Result<()>) -> io::Result<()> {
    let is_missing = |error: &io::Error| error.kind() == io::ErrorKind::NotFound;
    fs::read_dir(dir)?.try_for_each(|entry| {
        let entry = entry?;
        match action(&entry) {
            Err(error) if is_missing(&error) && entry.metadata().is_err() => Ok(()),
            result => result,
        }
    })
}

/// Deletes everything in a directory.
pub(crate) fn empty(dir: &Path) -> io::Result<()> {
    for_each_entry(dir, |entry| {
        let path = entry.path();
        if entry.file_type()?.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) }
    })
}

/// Moves everything in a directory except `lost+found`.
pub(crate) fn move_all(from: &Path, to: &Path, _: &FilesGuard<'_>) -> io::Result<()> {
    for_each_entry(from, |entry| {
        let (path, target) = (entry.path(), to.join(entry.file_name()));
        if entry.file_name() == "lost+found" || fs::rename(&path, &target).is_ok() {
            Ok(())
        } else if path.is_dir() {
            copy_dir(&path, &target).and_then(|()| fs::remove_dir_all(&path))
        } else if !path.is_file() {
            // A socket left behind by a killed node cannot be copied to another file system.
            fs::remove_file(&path)
        } else {
            fs::copy(&path, &target).and_then(|_| fs::remove_file(&path))
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_entry_that_disappeared_is_skipped() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("faults"), "").unwrap();
        let open_other = for_each_entry(dir.path(), |_| fs::File::open(dir.path().join("other")).map(drop));
        assert!(open_other.is_err());
        let remove_twice = |entry: &fs::DirEntry| (0..2).try_for_each(|_| fs::remove_file(entry.path()));
        for_each_entry(dir.path(), remove_twice).unwrap();
    }

    #[test]
    fn only_one_fault_can_lock_a_nodes_files() {
        let files = FilesLock::default();
        let guard = files.try_lock();
        assert!(guard.is_some() && files.try_lock().is_none());
        drop(guard);
        assert!(files.try_lock().is_some());
    }
}
