//! Creates and locks the data directory, so that only one node uses it at a time.
//!
//! The lock is a `flock` on `<data_dir>/LOCK`. storaged inherits the same open file description, so the lock is held
//! until the last process that could write to the directory has exited. This holds even if the supervisor dies first or
//! abandons a process that is stuck in the kernel. The code never unlocks explicitly, because `LOCK_UN` by one holder
//! would release the lock for all of them.

use crate::data_files::NODE_DIRS;
use crate::retry::{Attempt, retry};
use crate::signals::Signals;
use crate::start_error::{StartError, StartFailure, error_text};
use mareedb_ipc::ExitCode;
use nix::errno::Errno;
use nix::unistd::{AccessFlags, Uid, User, eaccess, geteuid};
use std::fs::{self, DirBuilder, File, OpenOptions, TryLockError};
use std::io::{self, ErrorKind, Read, Seek, Write};
use std::os::fd::{AsRawFd, RawFd};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Name of the lock file in the data directory.
pub const LOCK_FILE: &str = "LOCK";

/// The data directory lock, which is held as long as any process has its descriptor open.
#[derive(Debug)]
pub struct DirLock {
    file: File,
}

impl DirLock {
    /// Creates the directory if necessary and acquires its lock, waiting up to `timeout` for a previous node to release
    /// it.
    pub fn acquire(dir: &Path, timeout: Duration, signals: &Signals) -> Result<DirLock, StartError> {
        create_dir(dir)?;
        let path = dir.join(LOCK_FILE);
        let mut file = open(&path)?;
        retry(signals, timeout, || match file.try_lock() {
            Ok(()) => Attempt::Done(()),
            Err(TryLockError::WouldBlock) => Attempt::Retry(already_locked(&path, timeout, &mut file)),
            Err(TryLockError::Error(error)) => Attempt::Failed(file_failure(&path, "lock", &error)),
        })?;
        // Record the pid for the error message of any node that finds the directory locked. A failure here is harmless.
        let _ = file.set_len(0).and_then(|()| file.rewind()).and_then(|()| writeln!(file, "{}", std::process::id()));
        Ok(DirLock { file })
    }

    /// Returns the descriptor that storaged inherits.
    pub fn fd(&self) -> RawFd {
        self.file.as_raw_fd()
    }
}

fn create_dir(dir: &Path) -> Result<(), StartFailure> {
    DirBuilder::new().recursive(true).mode(0o700).create(dir).map_err(|error| {
        // `AlreadyExists` means that a file occupies the path.
        let reason = if error.kind() == ErrorKind::AlreadyExists {
            "it exists and is not a directory".to_owned()
        } else {
            error_text(&error)
        };
        StartFailure {
            code: code_of(&error, ExitCode::CannotCreate),
            message: format!("cannot create the data directory {}", dir.display()),
            reason,
            remedy: format!(
                "create it and make the node's user its owner (mkdir -p {0} && chown <user> {0}), or change \
                     server.data_dir",
                dir.display()
            ),
        }
    })
}

fn open(path: &PathBuf) -> Result<File, StartFailure> {
    OpenOptions::new()
        .read(true)
        .write(true)
        .create(true)
        .truncate(false)
        .mode(0o600)
        .custom_flags(nix::libc::O_CLOEXEC | nix::libc::O_NOFOLLOW)
        .open(path)
        .map_err(|error| file_failure(path, "open", &error))
}

fn file_failure(path: &Path, verb: &str, error: &io::Error) -> StartFailure {
    StartFailure {
        code: code_of(error, ExitCode::CannotCreate),
        message: format!("cannot {verb} {}", path.display()),
        reason: error_text(error),
        remedy: format!(
            "make sure that server.data_dir is on a local file system that is not mounted read-only, and that the \
             node's user can write to it: {}",
            chown_command(path.parent().unwrap_or(path))
        ),
    }
}

/// Returns the command that makes the node's user the owner of `dir`.
fn chown_command(dir: &Path) -> String {
    let id = geteuid();
    let user = User::from_uid(id).ok().flatten();
    let user = user.map_or_else(|| id.to_string(), |user| user.name);
    format!("chown -R {user}: {}", dir.display())
}

/// Checks that the node can read and write all of its files in the data directory.
///
/// Without this check, files left by a run as another user (usually root) would crash the daemons repeatedly, one file
/// at a time.
///
/// # Errors
/// Returns an error that names the first inaccessible file and the remedy.
pub fn check_access(dir: &Path) -> Result<(), StartFailure> {
    let mut dirs = vec![dir.to_owned()];
    while let Some(next) = dirs.pop() {
        let top = next == dir;
        // Ignore errors here. Deleted files do not matter, and other errors surface when the file is used.
        for entry in fs::read_dir(&next).into_iter().flatten().flatten() {
            if top && !NODE_DIRS.iter().any(|name| entry.file_name() == *name) {
                continue;
            }
            let (path, is_dir) = (entry.path(), entry.file_type().is_ok_and(|kind| kind.is_dir()));
            let mut required = AccessFlags::R_OK | AccessFlags::W_OK;
            if is_dir {
                required |= AccessFlags::X_OK;
            }
            if eaccess(&path, required) == Err(Errno::EACCES) {
                let owner = entry.metadata().map(|file| Uid::from_raw(file.uid()));
                let owner = owner.ok().and_then(|owner| User::from_uid(owner).ok().flatten());
                let owner = owner.map_or_else(|| "another user".to_owned(), |owner| owner.name);
                return Err(StartFailure {
                    code: ExitCode::NoPermission,
                    message: format!("cannot read and write {}", path.display()),
                    reason: format!("it belongs to {owner}, probably because the node was once started as that user"),
                    remedy: chown_command(dir),
                });
            }
            if is_dir {
                dirs.push(path);
            }
        }
    }
    Ok(())
}

fn already_locked(path: &Path, timeout: Duration, file: &mut File) -> StartFailure {
    let mut holder = String::new();
    let owner_hint = file
        .rewind()
        .and_then(|()| file.take(32).read_to_string(&mut holder))
        .ok()
        .and_then(|_| holder.trim().parse::<u32>().ok())
        .map_or_else(String::new, |pid| format!(" (the last owner was pid {pid})"));
    StartFailure {
        code: ExitCode::Locked,
        message: format!("cannot lock {}", path.display()),
        reason: format!(
            "another node is using this data directory{owner_hint}, and it was still locked after {} ms",
            timeout.as_millis()
        ),
        remedy: format!(
            "stop the other node (systemctl stop mareedb), or use a different server.data_dir; `fuser {}` shows \
             which process holds the lock",
            path.display()
        ),
    }
}

fn code_of(error: &io::Error, otherwise: ExitCode) -> ExitCode {
    if error.kind() == ErrorKind::PermissionDenied { ExitCode::NoPermission } else { otherwise }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::process::{Command, Stdio};

    /// Time to wait for a released lock. A child forked by another test holds all our descriptors until it calls exec.
    const RELEASE_TIMEOUT: Duration = Duration::from_secs(20);

    fn signals() -> Signals {
        Signals::install().expect("failed to set up signals")
    }

    #[test]
    fn the_directory_is_created_and_locked_once() {
        let dir = tempfile::tempdir().unwrap();
        let data = dir.path().join("a/b");
        let first = DirLock::acquire(&data, Duration::ZERO, &signals()).unwrap();
        assert!(first.fd() > 2);
        let Err(StartError::Failed(failure)) = DirLock::acquire(&data, Duration::from_millis(50), &signals()) else {
            panic!("the lock was acquired twice")
        };
        assert_eq!(failure.code, ExitCode::Locked);
        let text = failure.to_string();
        assert!(text.contains(&data.join(LOCK_FILE).display().to_string()), "{text}");
        assert!(text.contains(&format!("pid {}", std::process::id())), "{text}");
        assert!(text.contains("server.data_dir"), "{text}");
        drop(first);
        DirLock::acquire(&data, RELEASE_TIMEOUT, &signals()).expect("the lock should be released");
    }

    #[test]
    fn a_process_that_inherited_the_lock_keeps_it() {
        let dir = tempfile::tempdir().unwrap();
        let lock = DirLock::acquire(dir.path(), RELEASE_TIMEOUT, &signals()).unwrap();
        // Like storaged, the child shares the open file description and outlives the original holder.
        let mut inheritor =
            Command::new("sleep").arg("600").stdin(Stdio::from(lock.file.try_clone().unwrap())).spawn().unwrap();
        drop(lock);
        let result = DirLock::acquire(dir.path(), Duration::from_millis(50), &signals());
        inheritor.kill().unwrap();
        inheritor.wait().unwrap();
        let Err(StartError::Failed(failure)) = result else { panic!("acquired a lock that a running process holds") };
        assert_eq!(failure.code, ExitCode::Locked);
        DirLock::acquire(dir.path(), RELEASE_TIMEOUT, &signals())
            .expect("the lock should be released when the child exits");
    }

    #[test]
    fn a_start_waits_until_the_lock_is_released() {
        let dir = tempfile::tempdir().unwrap();
        let first = DirLock::acquire(dir.path(), Duration::ZERO, &signals()).unwrap();
        let path = dir.path().to_owned();
        let waiter = std::thread::spawn(move || DirLock::acquire(&path, Duration::from_secs(20), &signals()).is_ok());
        drop(first);
        assert!(waiter.join().unwrap());
    }

    #[test]
    fn a_file_in_the_way_is_explained() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("data");
        std::fs::write(&file, b"x").unwrap();
        let Err(StartError::Failed(failure)) = DirLock::acquire(&file, Duration::ZERO, &signals()) else {
            panic!("a file was accepted as the data directory")
        };
        assert_eq!(failure.code, ExitCode::CannotCreate);
        assert!(failure.to_string().contains("not a directory"), "{failure}");
    }
}
