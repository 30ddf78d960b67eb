//! The `DISK_FAULT` marker file in the data directory. While it exists, storaged does not read the data at startup
//! (STO-FAULT).
//!
//! After a failed write or sync, the kernel may mark pages as clean although they never reached the disk. It serves
//! them to later reads, so a restart would detect nothing. This module therefore drops the cached pages. The fault is
//! published on the status page before the marker is written, so the supervisor does not restart the process even if it
//! dies in between.

use crate::disk_error::is_fault;
use crate::exit::ExitReason;
use crate::io::sync_dir;
use mareedb_ipc::ExitCode;
use mareedb_ipc::world::wall_ms;
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

const MARKER_FILE: &str = "DISK_FAULT";
/// Maximum number of bytes of the marker that an error message quotes.
const EXCERPT_BYTES_MAX: usize = 600;

/// Prevents startup on data that a disk fault may have affected.
///
/// # Errors
/// Returns an error if the marker exists or cannot be read. The message includes the marker's content and the remedies.
pub fn check(data_dir: &Path) -> Result<(), ExitReason> {
    reject_if_marked(data_dir, fs::read(marker_path(data_dir)))
}

fn reject_if_marked(data_dir: &Path, read: io::Result<Vec<u8>>) -> Result<(), ExitReason> {
    let marker_path = marker_path(data_dir);
    let content = match read {
        Ok(content) => content,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
            let (dir, marker_path) = (data_dir.display(), marker_path.display());
            let reason = format!(
                "cannot check for {marker_path}: {error}. Make the node's user the owner of {dir}: chown -R USER {dir}"
            );
            return Err(ExitReason::Failed(ExitCode::NoPermission, reason));
        }
        Err(error) if is_fault(&error) || error.kind() == io::ErrorKind::IsADirectory => error.to_string().into_bytes(),
        // A lack of file descriptors or memory says nothing about the disk, and the next start checks again.
        Err(error) => {
            let reason = format!("cannot check for {}: {error}", marker_path.display());
            return Err(ExitReason::Failed(ExitCode::Io, reason));
        }
    };
    drop_cached_pages(data_dir);
    let excerpt = &content[..content.len().min(EXCERPT_BYTES_MAX)];
    Err(ExitReason::Failed(
        ExitCode::DiskFault,
        format!(
            "the disk failed earlier ({}), so the data in {} may be corrupt. Check the disk. Then either remove {} \
             to use the existing data, which is verified as it is read, or treat the node as lost; see \
             docs/runbooks/disk-fault.md",
            String::from_utf8_lossy(excerpt).trim_end(),
            data_dir.display(),
            marker_path.display()
        ),
    ))
}

/// Writes the marker on a best-effort basis, and drops the cached pages of the data directory.
pub fn write(data_dir: &Path, reason: &str) {
    let at = wall_ms() / 1000;
    let written = File::create(marker_path(data_dir)).and_then(|mut file| {
        writeln!(file, "unix time {at}: {reason}")?;
        file.sync_all()
    });
    if let Err(error) = written.and_then(|()| sync_dir(data_dir)) {
        tracing::error!(%error, "cannot write the disk fault marker");
    }
    drop_cached_pages(data_dir);
}

fn marker_path(data_dir: &Path) -> PathBuf {
    data_dir.join(MARKER_FILE)
}

/// Recursively drops a directory's files from the page cache, on a best-effort basis.
fn drop_cached_pages(dir: &Path) {
    for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
        let path = entry.path();
        if path.is_dir() {
            drop_cached_pages(&path);
        } else if let Ok(file) = File::open(&path) {
            let advice = nix::fcntl::PosixFadviseAdvice::POSIX_FADV_DONTNEED;
            // The call is only advisory, so errors are ignored.
            let _ = nix::fcntl::posix_fadvise(&file, 0, 0, advice);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lack_of_permissions_or_resources_is_not_a_disk_fault() {
        let check_with = |code| reject_if_marked(Path::new("/d"), Err(io::Error::from_raw_os_error(code)));
        assert!(check_with(libc::ENOENT).is_ok());
        for (code, exit) in [
            (libc::EACCES, ExitCode::NoPermission),
            (libc::EMFILE, ExitCode::Io),
            (libc::ENOMEM, ExitCode::Io),
            (libc::EIO, ExitCode::DiskFault),
        ] {
            assert!(matches!(check_with(code), Err(ExitReason::Failed(actual, _)) if actual == exit));
        }
    }

    /// STO-FAULT
    #[test]
    fn startup_is_rejected_until_the_marker_is_removed() {
        let dir = tempfile::tempdir().unwrap();
        check(dir.path()).unwrap();
        write(dir.path(), "write of batch 7: Input/output error");
        for _ in 0..2 {
            let Err(ExitReason::Failed(exit, reason)) = check(dir.path()) else {
                panic!("startup should be rejected");
            };
            assert_eq!(exit, ExitCode::DiskFault);
            assert!(reason.contains("batch 7") && reason.contains(MARKER_FILE), "{reason}");
        }
        fs::remove_file(dir.path().join(MARKER_FILE)).unwrap();
        check(dir.path()).unwrap();
    }

    #[test]
    fn a_binary_file_or_directory_counts_as_a_marker() {
        let dir = tempfile::tempdir().unwrap();
        let marker_path = dir.path().join(MARKER_FILE);
        fs::write(&marker_path, vec![0xff; 10_000]).unwrap();
        assert!(check(dir.path()).is_err());
        fs::remove_file(&marker_path).unwrap();
        fs::create_dir(marker_path).unwrap();
        assert!(check(dir.path()).is_err());
    }
}
