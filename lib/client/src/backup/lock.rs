//! Gives one backup at a time access to a partial file.

use std::fs::{File, TryLockError};
use std::io;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::Path;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// Maximum time to wait for the lock. A cancelled backup holds it until a background thread has written its last page.
const WAIT_MAX: Duration = Duration::from_secs(2);
const RETRY_PAUSE: Duration = Duration::from_millis(10);

/// Opens or creates the file at `path`, and locks it.
pub(super) async fn open_locked(path: &Path) -> io::Result<File> {
    let deadline = Instant::now() + WAIT_MAX;
    loop {
        let file = File::options().read(true).write(true).create(true).truncate(false).mode(0o600).open(path)?;
        if try_lock_at(&file, path)? {
            return Ok(file);
        }
        if Instant::now() >= deadline {
            return Err(io::Error::other("another backup is already being written to this file"));
        }
        sleep(RETRY_PAUSE).await;
    }
}

/// Returns whether `file` could be locked and is still at `path`. The previous holder may have completed its backup and
/// renamed the file, which must then not be overwritten.
fn try_lock_at(file: &File, path: &Path) -> io::Result<bool> {
    let inode = file.metadata()?.ino();
    match file.try_lock() {
        Ok(()) => Ok(path.metadata().is_ok_and(|current| current.ino() == inode)),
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
