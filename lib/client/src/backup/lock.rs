//! Gives one backup at a time access to a partial file. Only the holder of the lock may rename or remove the file.

use std::fs::{File, Permissions, TryLockError};
use std::io;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::Path;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// Maximum time to wait for the lock. A cancelled backup holds it until a background thread has written its last page.
const WAIT_MAX: Duration = Duration::from_secs(2);
const RETRY_PAUSE: Duration = Duration::from_millis(10);
const OWNER_ONLY: u32 = 0o600;

/// Opens or creates the file at `path`, and locks it.
pub(super) async fn open_locked(path: &Path) -> io::Result<File> {
    let deadline = Instant::now() + WAIT_MAX;
    loop {
        let file = File::options().read(true).write(true).create(true).truncate(false).mode(OWNER_ONLY).open(path)?;
        if try_lock_at(&file, path)? {
            if file.metadata()?.is_file() {
                // An existing file may have a wider mode. File systems without modes, such as FAT, reject the change.
                let _ = file.set_permissions(Permissions::from_mode(OWNER_ONLY));
            }
            return Ok(file);
        }
        if Instant::now() >= deadline {
            let reason = "another backup is already being written to this file";
            return Err(io::Error::new(io::ErrorKind::ResourceBusy, reason));
        }
        sleep(RETRY_PAUSE).await;
    }
}

/// Locks the partial file at `part`, so that it can be renamed or removed while the returned file is open. Returns
/// `None` if a backup is using it or it cannot be opened.
pub fn lock_idle_part(part: &Path) -> Option<File> {
    let file = File::options().read(true).write(true).open(part).ok()?;
    try_lock_at(&file, part).ok()?.then_some(file)
}

/// Returns whether `path` still refers to `file`.
pub(super) fn is_at(file: &File, path: &Path) -> io::Result<bool> {
    let inode = file.metadata()?.ino();
    Ok(path.metadata().is_ok_and(|current| current.ino() == inode))
}

/// Returns whether `file` could be locked and is still at `path`. The previous holder may have completed its backup and
/// renamed the file, which must then not be overwritten.
fn try_lock_at(file: &File, path: &Path) -> io::Result<bool> {
    match file.try_lock() {
        Ok(()) => is_at(file, path),
        Err(TryLockError::WouldBlock) => Ok(false),
        Err(TryLockError::Error(error)) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;

    #[tokio::test]
    async fn a_second_backup_waits_briefly_for_the_first() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("part");
        let first = open_locked(&path).await.unwrap();
        assert!(open_locked(&path).await.unwrap_err().to_string().contains("already being written"));
        let mut second = Box::pin(open_locked(&path));
        assert!(second.as_mut().now_or_never().is_none());
        drop(first);
        second.await.unwrap();
    }

    #[tokio::test]
    async fn a_backup_and_a_cleanup_exclude_each_other() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("part");
        let backup = open_locked(&path).await.unwrap();
        assert!(lock_idle_part(&path).is_none());
        drop(backup);
        let cleanup = lock_idle_part(&path).unwrap();
        let mut next = Box::pin(open_locked(&path));
        assert!(next.as_mut().now_or_never().is_none());
        std::fs::remove_file(&path).unwrap();
        drop(cleanup);
        assert!(is_at(&next.await.unwrap(), &path).unwrap());
    }

    #[tokio::test]
    async fn an_existing_file_becomes_private() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("part");
        File::create(&path).unwrap().set_permissions(Permissions::from_mode(0o644)).unwrap();
        open_locked(&path).await.unwrap();
        assert_eq!(path.metadata().unwrap().mode() & 0o777, 0o600);
    }

    #[test]
    fn a_file_that_was_renamed_before_it_was_locked_is_not_used() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("part");
        let opened = File::create(&path).unwrap();
        std::fs::rename(&path, dir.path().join("complete")).unwrap();
        assert!(!try_lock_at(&opened, &path).unwrap());
        let new = File::create(&path).unwrap();
        assert!(!try_lock_at(&opened, &path).unwrap() && try_lock_at(&new, &path).unwrap());
    }
}
