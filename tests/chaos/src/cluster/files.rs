//! Locks, copies, moves and deletes the files of a node.

use super::IMAGE;
use mareedb_testbed::directory;
use nix::sys::statvfs::statvfs;
use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::{fs, io};

/// The name of a node's data directory.
const DATA: &str = "data";
/// The most that the data directories of a failed round may take.
const SAVED_DATA_BYTES_MAX: u64 = 2_000_000_000;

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

/// Copies a directory recursively, and keeps the hard links within it. Skips disk images, whose mounted contents are
/// copied instead, and the marker that permits emptying the directory.
///
/// # Errors
/// Returns an error if a file cannot be read or written.
pub fn copy_dir(from: &Path, to: &Path) -> io::Result<()> {
    copy_except(from, to, &mut |_, _| false, &mut BTreeMap::new())
}

/// Copies the files of stopped nodes. The data directories come last, and only if they take no more than 2 GB and a
/// quarter of the free space. Returns a note if they were left out.
pub(crate) fn save_nodes(from: &Path, to: &Path) -> io::Result<Option<String>> {
    fs::create_dir_all(to)?;
    let disk = statvfs(to)?;
    save_within(from, to, SAVED_DATA_BYTES_MAX.min(disk.blocks_available() * disk.fragment_size() / 4))
}

fn save_within(from: &Path, to: &Path, data_bytes_max: u64) -> io::Result<Option<String>> {
    let mut data = Vec::new();
    let mut postpone = |dir: &Path, target: &Path| {
        data.extend(dir.ends_with(DATA).then(|| (dir.to_owned(), target.to_owned())));
        dir.ends_with(DATA)
    };
    copy_except(from, to, &mut postpone, &mut BTreeMap::new())?;
    let bytes = data.iter().map(|(dir, _)| size(dir, &mut BTreeSet::new())).sum::<io::Result<u64>>()?;
    if bytes > data_bytes_max {
        let [size, limit] = [bytes, data_bytes_max].map(|bytes| bytes / 1_000_000);
        return Ok(Some(format!(
            "the data directories were not saved: they take {size} MB, and the limit is {limit} MB"
        )));
    }
    data.iter().try_for_each(|(dir, target)| copy_dir(dir, target)).map(|()| None)
}

/// The device and inode of a file, which all of its hard links share.
type FileId = (u64, u64);

/// Skips each directory for which `skips` returns `true`, given its path and target. `copies` has the first copy of
/// each file with several links.
fn copy_except(
    from: &Path,
    to: &Path,
    skips: &mut impl FnMut(&Path, &Path) -> bool,
    copies: &mut BTreeMap<FileId, PathBuf>,
) -> io::Result<()> {
    fs::create_dir_all(to)?;
    for_each_entry(from, |entry| {
        let (path, target, file) = (entry.path(), to.join(entry.file_name()), entry.metadata()?);
        if file.is_dir() && !skips(&path, &target) {
            copy_except(&path, &target, skips, copies)?;
        } else if file.is_file() && entry.file_name() != IMAGE && entry.file_name() != directory::MARKER {
            if let Some(copy) = copies.get(&(file.dev(), file.ino())) {
                return fs::hard_link(copy, &target);
            }
            fs::copy(&path, &target)?;
            copies.extend((file.nlink() > 1).then_some(((file.dev(), file.ino()), target)));
        }
        Ok(())
    })
}

/// Returns the size of the files in a directory that are not yet in `counted`.
fn size(dir: &Path, counted: &mut BTreeSet<FileId>) -> io::Result<u64> {
    let mut bytes = 0;
    for_each_entry(dir, |entry| {
        let file = entry.metadata()?;
        if file.is_dir() {
            bytes += size(&entry.path(), counted)?;
        } else if counted.insert((file.dev(), file.ino())) {
            bytes += file.len();
        }
        Ok(())
    })?;
    Ok(bytes)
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
    fn saving_keeps_hard_links_and_leaves_out_large_data() {
        let dir = tempfile::tempdir().unwrap();
        let node = dir.path().join("running/node1");
        fs::create_dir_all(node.join("data/child")).unwrap();
        fs::write(node.join("stderr.log"), [0; 500]).unwrap();
        fs::write(node.join("data/table"), [0; 100]).unwrap();
        fs::hard_link(node.join("data/table"), node.join("data/child/table")).unwrap();
        for (limit, has_data) in [(99, false), (100, true)] {
            let to = dir.path().join(limit.to_string());
            let note = save_within(&dir.path().join("running"), &to, limit).unwrap();
            assert!(to.join("node1/stderr.log").exists());
            assert_eq!((note.is_none(), to.join("node1/data").exists()), (has_data, has_data));
        }
        assert_eq!(dir.path().join("100/node1/data/child/table").metadata().unwrap().nlink(), 2);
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
