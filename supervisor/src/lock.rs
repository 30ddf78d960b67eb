//! The data directory and its lock: one node owns a directory at a time.
//!
//! The lock is a flock on `<data_dir>/LOCK`. storaged inherits the same open file description, so the lock lives until the last
//! process that could write to the directory is gone, even when the supervisor died first, or left one behind that hangs in the
//! kernel. Hence nothing here ever unlocks: an explicit LOCK_UN by one holder takes the lock from all of them.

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

/// The lock of the data directory, held as long as a process has its descriptor.
#[derive(Debug)]
pub struct DirLock {
    file: File,
}

impl DirLock {
    /// Creates the directory if it is missing and takes its lock, waiting up to `limit` for a previous node to release it.
    pub fn take(dir: &Path, limit: Duration, signals: &Signals) -> Result<DirLock, StartError> {
        create_dir(dir)?;
        let path = dir.join(LOCK_FILE);
        let mut file = open(&path)?;
        retry(signals, limit, || match file.try_lock() {
            Ok(()) => Attempt::Done(()),
            Err(TryLockError::WouldBlock) => Attempt::Retry(already_locked(&path, limit, &mut file)),
            Err(TryLockError::Error(error)) => Attempt::Failed(file_failure(&path, "lock", &error)),
        })?;
        // The holder's pid goes into the file, for the error message of the next node that wants the lock. Failing to write it
        // does not matter.
        let _ = file.set_len(0).and_then(|()| file.rewind()).and_then(|()| writeln!(file, "{}", std::process::id()));
        Ok(DirLock { file })
    }

    /// The descriptor that storaged inherits.
    pub fn fd(&self) -> RawFd {
        self.file.as_raw_fd()
    }
}

fn create_dir(dir: &Path) -> Result<(), StartFailure> {
    DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(dir)
        .map_err(|error| {
            // An existing file gives AlreadyExists.
            let why = if error.kind() == ErrorKind::AlreadyExists {
                "it exists and is not a directory".to_owned()
            } else {
                error_text(&error)
            };
            StartFailure {
                code: code_of(&error, ExitCode::CannotCreate),
                what: format!("cannot create the data directory {}", dir.display()),
                why,
                remedy: format!(
                    "create it and give it to the user that runs the node (mkdir -p {0} && chown <user> {0}), or set server.data_dir",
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
        what: format!("cannot {verb} {}", path.display()),
        why: error_text(error),
        remedy: format!(
            "the user that runs the node must be able to write in server.data_dir, on a local file system that is not mounted read-only: {}",
            chown_command(path.parent().unwrap_or(path))
        ),
    }
}

/// The command that gives a directory to the user that runs the node.
fn chown_command(dir: &Path) -> String {
    let id = geteuid();
    let user = User::from_uid(id).ok().flatten();
    let user = user.map_or_else(|| id.to_string(), |user| user.name);
    format!("chown -R {user}: {}", dir.display())
}

/// Directories that the node creates in its data directory, where other files may lie too, such as the `lost+found` of a file
/// system.
pub(crate) const NODE_DIRS: [&str; 2] = ["log", "state"];

/// Checks that the node may read and write all files in its data directory. Files that a start by another user has left, root
/// mostly, would be met one by one, by daemons that start again and again.
///
/// # Errors
/// The first file that it may not read or write, with the remedy.
pub fn check_access(dir: &Path) -> Result<(), StartFailure> {
    let mut dirs = vec![dir.to_owned()];
    while let Some(next) = dirs.pop() {
        let top = next == dir;
        // Files that are gone meanwhile do not matter; other errors are met by whoever needs the file.
        for entry in fs::read_dir(&next).into_iter().flatten().flatten() {
            if top && !NODE_DIRS.iter().any(|name| entry.file_name() == *name) {
                continue;
            }
            let (path, is_dir) = (entry.path(), entry.file_type().is_ok_and(|kind| kind.is_dir()));
            let mut wanted = AccessFlags::R_OK | AccessFlags::W_OK;
            if is_dir {
                wanted |= AccessFlags::X_OK;
            }
            if eaccess(&path, wanted) == Err(Errno::EACCES) {
                let owner = entry.metadata().map(|file| Uid::from_raw(file.uid()));
                let owner = owner.ok().and_then(|owner| User::from_uid(owner).ok().flatten());
                let owner = owner.map_or_else(|| "another user".to_owned(), |owner| owner.name);
                return Err(StartFailure {
                    code: ExitCode::NoPermission,
                    what: format!("cannot read and write {}", path.display()),
                    why: format!("it belongs to {owner}, who has started the node once, as it seems"),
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

fn already_locked(path: &Path, limit: Duration, file: &mut File) -> StartFailure {
    let mut holder = String::new();
    let by = file
        .rewind()
        .and_then(|()| file.take(32).read_to_string(&mut holder))
        .ok()
        .and_then(|_| holder.trim().parse::<u32>().ok())
        .map_or_else(String::new, |pid| format!(" (the last owner was pid {pid})"));
    StartFailure {
        code: ExitCode::Locked,
        what: format!("cannot lock {}", path.display()),
        why: format!(
            "another node uses this data directory{by}, and it was still locked after {} ms",
            limit.as_millis()
        ),
        remedy: format!(
            "stop the other node (systemctl stop mareedb), or give this one another server.data_dir; `fuser {}` shows who holds it",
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

    /// A process that another test starts holds all descriptors of this one until it executes.
    const FREED: Duration = Duration::from_secs(20);

    fn signals() -> Signals {
        Signals::take().expect("signals")
    }

    #[test]
    fn the_directory_is_created_and_locked_once() {
        let dir = tempfile::tempdir().unwrap();
        let data = dir.path().join("a/b");
        let first = DirLock::take(&data, Duration::ZERO, &signals()).unwrap();
        assert!(first.fd() > 2);
        let Err(StartError::Failed(failure)) = DirLock::take(&data, Duration::from_millis(50), &signals()) else {
            panic!("locked twice")
        };
        assert_eq!(failure.code, ExitCode::Locked);
        let text = failure.to_string();
        assert!(text.contains(&data.join(LOCK_FILE).display().to_string()), "{text}");
        assert!(text.contains(&format!("pid {}", std::process::id())), "{text}");
        assert!(text.contains("server.data_dir"), "{text}");
        drop(first);
        DirLock::take(&data, FREED, &signals()).expect("free again");
    }

    #[test]
    fn a_process_that_inherited_the_lock_keeps_it() {
        let dir = tempfile::tempdir().unwrap();
        let lock = DirLock::take(dir.path(), FREED, &signals()).unwrap();
        // As storaged does: the same open file description, in a process that outlives its supervisor.
        let mut inheritor =
            Command::new("sleep").arg("600").stdin(Stdio::from(lock.file.try_clone().unwrap())).spawn().unwrap();
        drop(lock);
        let taken = DirLock::take(dir.path(), Duration::from_millis(50), &signals());
        inheritor.kill().unwrap();
        inheritor.wait().unwrap();
        let Err(StartError::Failed(failure)) = taken else { panic!("taken from a living process") };
        assert_eq!(failure.code, ExitCode::Locked);
        DirLock::take(dir.path(), FREED, &signals()).expect("free with its end");
    }

    #[test]
    fn a_start_waits_until_the_lock_is_released() {
        let dir = tempfile::tempdir().unwrap();
        let first = DirLock::take(dir.path(), Duration::ZERO, &signals()).unwrap();
        let path = dir.path().to_owned();
        let waiter = std::thread::spawn(move || DirLock::take(&path, Duration::from_secs(20), &signals()).is_ok());
        drop(first);
        assert!(waiter.join().unwrap());
    }

    #[test]
    fn a_file_in_the_way_is_explained() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("data");
        std::fs::write(&file, b"x").unwrap();
        let Err(StartError::Failed(failure)) = DirLock::take(&file, Duration::ZERO, &signals()) else {
            panic!("a file is no directory")
        };
        assert_eq!(failure.code, ExitCode::CannotCreate);
        assert!(failure.to_string().contains("not a directory"), "{failure}");
    }
}
