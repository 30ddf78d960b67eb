//! Manages a run's directory for data and logs. One run at a time can lock it, and it is emptied only if a run created
//! it.
//!
//! Invariants: files are never deleted if no run created them or if a run still uses them. The marker file doubles as
//! the lock and is never deleted, so the directory remains usable if a run is killed while emptying it.

use std::fs::{self, File, TryLockError};
use std::io::{self, Read, Seek, Write};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// Name of the file that marks a run directory. The current run locks it and writes its pid to it.
pub const MARKER: &str = "made-by-maree-db-bench";
/// The marker that earlier versions of the demo wrote.
const OLD_MARKER: &str = "made-by-demo";
/// Maximum time to wait for the lock, which tasks and processes of a run that just finished may still hold.
const LOCK_TIMEOUT: Duration = Duration::from_secs(5);

/// A directory that stays locked until this value is dropped. Drop it after everything that uses the directory.
#[derive(Debug)]
pub struct RunDirectory {
    dir: PathBuf,
    _lock: File,
}

impl RunDirectory {
    /// Returns the absolute path of the directory.
    pub fn path(&self) -> &Path {
        &self.dir
    }

    /// Deletes everything in the directory except the marker.
    ///
    /// # Errors
    /// Returns an error that names the path that could not be read or deleted.
    pub fn empty(&self) -> Result<(), String> {
        for entry in fs::read_dir(&self.dir).map_err(|error| with_path(&self.dir, &error))? {
            let entry = entry.map_err(|error| with_path(&self.dir, &error))?;
            if entry.file_name() != MARKER {
                remove(&entry).map_err(|error| with_path(&entry.path(), &error))?;
            }
        }
        Ok(())
    }
}

/// Creates and locks `dir`, and deletes any contents left by an earlier run.
///
/// # Errors
/// Returns an error if the directory contains files that no run created, is in use by another run, or cannot be created
/// or emptied. In the first two cases, the message includes a remedy.
pub fn lock_and_empty(dir: &Path) -> Result<RunDirectory, String> {
    let directory = lock(dir)?;
    directory.empty()?;
    Ok(directory)
}

/// Creates and locks `dir` without emptying it, for callers that must unmount something before [`RunDirectory::empty`].
///
/// # Errors
/// See [`lock_and_empty`].
pub fn lock(dir: &Path) -> Result<RunDirectory, String> {
    lock_within(dir, LOCK_TIMEOUT)
}

fn lock_within(dir: &Path, limit: Duration) -> Result<RunDirectory, String> {
    let dir = std::path::absolute(dir).map_err(|error| with_path(dir, &error))?;
    fs::create_dir_all(&dir).map_err(|error| with_path(&dir, &error))?;
    if !is_marked_or_empty(&dir).map_err(|error| with_path(&dir, &error))? {
        return Err(format!(
            "{} contains files that this program did not create, so it was not emptied; choose another directory \
             with --dir, or remove this one yourself",
            dir.display()
        ));
    }
    let path = dir.join(MARKER);
    let mut lock = File::options()
        .read(true)
        .write(true)
        .create(true)
        .truncate(false)
        .open(&path)
        .map_err(|error| with_path(&path, &error))?;
    lock_file_within(&mut lock, &dir, limit)?;
    // The pid is used only in the error message of a competing run.
    let _ = lock.set_len(0).and_then(|()| lock.rewind()).and_then(|()| writeln!(lock, "{}", std::process::id()));
    Ok(RunDirectory { dir, _lock: lock })
}

/// Returns whether `dir` is empty or was created by an earlier run.
fn is_marked_or_empty(dir: &Path) -> io::Result<bool> {
    let marked = [MARKER, OLD_MARKER].iter().any(|marker| dir.join(marker).is_file());
    Ok(marked || fs::read_dir(dir)?.next().is_none())
}

fn lock_file_within(lock: &mut File, dir: &Path, limit: Duration) -> Result<(), String> {
    let deadline = Instant::now() + limit;
    loop {
        match lock.try_lock() {
            Ok(()) => return Ok(()),
            Err(TryLockError::Error(error)) => return Err(with_path(dir, &error)),
            Err(TryLockError::WouldBlock) if Instant::now() >= deadline => {
                return Err(format!(
                    "another run is using {}{}; wait for it to finish, or choose another directory with --dir",
                    dir.display(),
                    holder(lock)
                ));
            }
            Err(TryLockError::WouldBlock) => std::thread::sleep(Duration::from_millis(20)),
        }
    }
}

/// Formats the pid in the marker for an error message. Returns an empty string if there is none.
fn holder(lock: &mut File) -> String {
    let mut text = String::new();
    lock.rewind()
        .and_then(|()| lock.take(32).read_to_string(&mut text))
        .ok()
        .and_then(|_| text.trim().parse::<u32>().ok())
        .map_or_else(String::new, |pid| format!(" (pid {pid})"))
}

fn remove(entry: &fs::DirEntry) -> io::Result<()> {
    // For a symlink, remove the link and not its target.
    if entry.file_type()?.is_dir() { fs::remove_dir_all(entry.path()) } else { fs::remove_file(entry.path()) }
}

fn with_path(path: &Path, error: &io::Error) -> String {
    format!("{}: {error}", path.display())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_that_no_run_has_created_is_not_emptied() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("precious"), "x").unwrap();
        let reason = lock_and_empty(dir.path()).unwrap_err();
        assert!(reason.contains("--dir"), "{reason}");
        let left: Vec<_> = fs::read_dir(dir.path()).unwrap().collect();
        assert_eq!(left.len(), 1, "{left:?}");
    }

    #[test]
    fn emptying_a_run_directory_preserves_symlink_targets() {
        let all = tempfile::tempdir().unwrap();
        let (own, other) = (all.path().join("a/own"), all.path().join("other"));
        drop(lock_and_empty(&own).unwrap());
        fs::create_dir_all(own.join("node1/data")).unwrap();
        fs::write(own.join("left"), "x").unwrap();
        fs::create_dir(&other).unwrap();
        fs::write(other.join("precious"), "x").unwrap();
        std::os::unix::fs::symlink(&other, own.join("link")).unwrap();
        let directory = lock_and_empty(&own).unwrap();
        let left: Vec<_> = fs::read_dir(directory.path()).unwrap().map(|entry| entry.unwrap().file_name()).collect();
        assert_eq!(left, [MARKER]);
        assert!(other.join("precious").exists());
    }

    #[test]
    fn the_directory_of_an_earlier_version_is_taken_over() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join(OLD_MARKER), "").unwrap();
        fs::create_dir(dir.path().join("node1")).unwrap();
        drop(lock_and_empty(dir.path()).unwrap());
        assert!(!dir.path().join("node1").exists());
        assert!(dir.path().join(MARKER).exists());
    }

    #[test]
    fn two_runs_do_not_share_a_directory() {
        let dir = tempfile::tempdir().unwrap();
        let first = lock_and_empty(dir.path()).unwrap();
        fs::write(first.path().join("live"), "x").unwrap();
        let reason = lock_within(dir.path(), Duration::ZERO).unwrap_err();
        let pid = format!("(pid {})", std::process::id());
        assert!(reason.contains(&pid) && reason.contains("--dir"), "{reason}");
        assert!(dir.path().join("live").exists());
        drop(first);
        let second = lock(dir.path()).unwrap();
        assert!(dir.path().join("live").exists());
        second.empty().unwrap();
        assert!(!dir.path().join("live").exists());
    }
}
