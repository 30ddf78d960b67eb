//! The file `DISK_FAULT` in the data directory: while it is there, no start reads the data (STO-FAULT).
//!
//! After a failed write or sync the kernel may call pages clean that never reached the disk, and show them to whoever reads next: a
//! restart would find all well. Cached pages are dropped, so that later reads see what the disk has. The status board shows the fault
//! before the mark is written: whatever ends the process meanwhile, the supervisor does not start it again.

use crate::exit::Ended;
use crate::io::sync_dir;
use mareedb_ipc::ExitCode;
use mareedb_ipc::world::wall_ms;
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

const MARK: &str = "DISK_FAULT";
/// Longest part of the mark in an error text.
const SHOWN_BYTES_MAX: usize = 600;

/// Refuses to start over data that a fault of the disk may have touched.
///
/// # Errors
/// The mark is there; the text has its content and the ways out.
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
            let why = format!("cannot look for {mark}: {error}. Give {dir} to the node's user: chown -R USER {dir}");
            return Err(Ended::Failed(ExitCode::NoPermission, why));
        }
        Err(error) => error.to_string().into_bytes(),
    };
    drop_cached_pages(data_dir);
    let shown = &content[..content.len().min(SHOWN_BYTES_MAX)];
    Err(Ended::Failed(
        ExitCode::DiskFault,
        format!(
            "the disk failed before ({}): what {} holds may not be what was written. Check the disk; remove {} to take \
             what is there, which is checked as it is read, or treat the node as lost; see docs/runbooks/disk-fault.md",
            String::from_utf8_lossy(shown).trim_end(),
            data_dir.display(),
            mark.display()
        ),
    ))
}

/// Writes the mark, as far as the disk takes it.
pub fn leave(data_dir: &Path, why: &str) {
    let at = wall_ms() / 1000;
    let written = File::create(mark(data_dir)).and_then(|mut file| {
        writeln!(file, "unix time {at}: {why}")?;
        file.sync_all()
    });
    if let Err(error) = written.and_then(|()| sync_dir(data_dir)) {
        tracing::error!(%error, "no mark of the disk's fault could be left");
    }
    drop_cached_pages(data_dir);
}

fn mark(data_dir: &Path) -> PathBuf {
    data_dir.join(MARK)
}

/// Drops the kernel's cached pages of a directory's files; best effort.
fn drop_cached_pages(dir: &Path) {
    for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
        let path = entry.path();
        if path.is_dir() {
            drop_cached_pages(&path);
        } else if let Ok(file) = File::open(&path) {
            let advice = nix::fcntl::PosixFadviseAdvice::POSIX_FADV_DONTNEED;
            // It is advice.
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
                panic!("it starts over the data");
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
