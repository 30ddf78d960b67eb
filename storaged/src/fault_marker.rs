//! The `DISK_FAULT` marker file in the data directory. While it exists, storaged does not read the data at startup
//! (STO-FAULT).
//!
//! After a failed write or sync, the kernel may mark pages as clean although they never reached the disk. It serves
//! them to later reads, so a restart would detect nothing. This module therefore drops the cached pages. The fault is
//! published on the status page before the marker is written, so the supervisor does not restart the process even if it
//! dies in between.

use crate::exit::Ended;
use crate::io::sync_dir;
use mareedb_ipc::ExitCode;
use mareedb_ipc::world::wall_ms;
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

const MARK: &str = "DISK_FAULT";
/// Maximum number of bytes of the marker that an error message quotes.
const SHOWN_BYTES_MAX: usize = 600;

/// Prevents startup on data that a disk fault may have affected.
///
/// # Errors
/// Returns an error if the marker exists or cannot be read. The message includes the marker's content and the remedies.
pub fn check(data_dir: &Path) -> Result<(), Ended> {
    refuse_if_marked(data_dir, fs::read(mark(data_dir)))
}

fn refuse_if_marked(data_dir: &Path, read: io::Result<Vec<u8>>) -> Result<(), Ended> {
    let mark = mark(data_dir);
    let content = match read {
        Ok(content) => content,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
            let (dir, mark) = (data_dir.display(), mark.display());
            let why = format!("cannot check for {mark}: {error}. Make the node's user the owner of {dir}: chown -R USER {dir}");
            return Err(Ended::Failed(ExitCode::NoPermission, why));
        }
        Err(error) => error.to_string().into_bytes(),
    };
    drop_cached_pages(data_dir);
    let shown = &content[..content.len().min(SHOWN_BYTES_MAX)];
    Err(Ended::Failed(
        ExitCode::DiskFault,
        format!(
            "the disk failed earlier ({}), so the data in {} may be corrupt. Check the disk. Then either remove {} to use the existing data, which is verified as it is read, or treat the node as lost; see docs/runbooks/disk-fault.md",
            String::from_utf8_lossy(shown).trim_end(),
            data_dir.display(),
            mark.display()
        ),
    ))
}

/// Writes the marker on a best-effort basis, and drops the cached pages of the data directory.
pub fn leave(data_dir: &Path, why: &str) {
    let at = wall_ms() / 1000;
    let written = File::create(mark(data_dir)).and_then(|mut file| {
        writeln!(file, "unix time {at}: {why}")?;
        file.sync_all()
    });
    if let Err(error) = written.and_then(|()| sync_dir(data_dir)) {
        tracing::error!(%error, "cannot write the disk fault marker");
    }
    drop_cached_pages(data_dir);
}

fn mark(data_dir: &Path) -> PathBuf {
    data_dir.join(MARK)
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
    fn a_directory_that_somebody_else_owns_is_no_failed_disk() {
        let refused = |code| refuse_if_marked(Path::new("/d"), Err(io::Error::from_raw_os_error(code)));
        assert!(refused(libc::ENOENT).is_ok());
        for (code, exit) in [(libc::EACCES, ExitCode::NoPermission), (libc::EIO, ExitCode::DiskFault)] {
            assert!(matches!(refused(code), Err(Ended::Failed(ended, _)) if ended == exit));
        }
    }

    /// STO-FAULT
    #[test]
    fn the_data_is_refused_until_somebody_has_removed_the_mark() {
        let dir = tempfile::tempdir().unwrap();
        check(dir.path()).unwrap();
        leave(dir.path(), "write of batch 7: Input/output error");
        for _ in 0..2 {
            let Err(Ended::Failed(exit, why)) = check(dir.path()) else {
                panic!("startup should be rejected");
            };
            assert_eq!(exit, ExitCode::DiskFault);
            assert!(why.contains("batch 7") && why.contains(MARK), "{why}");
        }
        fs::remove_file(dir.path().join(MARK)).unwrap();
        check(dir.path()).unwrap();
    }

    #[test]
    fn a_mark_that_is_no_text_or_no_file_is_one() {
        let dir = tempfile::tempdir().unwrap();
        let mark = dir.path().join(MARK);
        fs::write(&mark, vec![0xff; 10_000]).unwrap();
        assert!(check(dir.path()).is_err());
        fs::remove_file(&mark).unwrap();
        fs::create_dir(mark).unwrap();
        assert!(check(dir.path()).is_err());
    }
}
