//! Disk faults that tests of whole nodes inject through a file. Only in executables with the feature `faults`.
//!
//! The file `faults` in the data directory has a line for each fault, and is read before each write:
//!
//! - `delay_ms=N`: a write of the log takes so much longer.
//! - `fail_write`: a write of the log fails with EIO, and is not made.
//! - `fail_create`: no segment can be made, ENOSPC.
//! - `room=N`: so many bytes are free for segments.
//! - `tear`: of a write of the log the first half is made, then the process is gone.
//! - `lose`: a write of the log is not made, and the process is gone.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The injected faults.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DiskFaults {
    /// Pause before each write of the log.
    pub delay: Duration,
    /// Writes fail: EIO.
    pub fail_write: bool,
    /// Creating segments fails: ENOSPC.
    pub fail_create: bool,
    /// Free bytes, if not those of the disk.
    pub room: Option<u64>,
    /// Half of a write, then the process dies.
    pub tear: bool,
    /// Nothing of a write, then the process dies.
    pub lose: bool,
}

/// Reads the faults that are injected for a log's directory.
pub fn injected(log_dir: &Path) -> DiskFaults {
    let text = fs::read_to_string(file(log_dir)).unwrap_or_default();
    let mut faults = DiskFaults::default();
    for line in text.lines() {
        match line.split_once('=') {
            Some(("delay_ms", ms)) => {
                faults.delay = Duration::from_millis(ms.trim().parse().unwrap_or(0));
            }
            Some(("room", bytes)) => faults.room = bytes.trim().parse().ok(),
            Some(_) => {}
            None => match line.trim() {
                "fail_write" => faults.fail_write = true,
                "fail_create" => faults.fail_create = true,
                "tear" => faults.tear = true,
                "lose" => faults.lose = true,
                _ => {}
            },
        }
    }
    faults
}

/// Writes `faults.acted`, by which a test knows that the fault took effect.
pub fn report_effect(log_dir: &Path) {
    // The test may have removed the directory.
    let _ = fs::write(file(log_dir).with_extension("acted"), b"");
}

/// The error of a device that fails.
pub fn eio() -> io::Error {
    io::Error::from_raw_os_error(libc::EIO)
}

/// Ends the process by SIGKILL, as when the machine loses power.
pub fn kill_self() -> ! {
    loop {
        // Nothing is left to do when this fails but to try again.
        let _ = nix::sys::signal::raise(nix::sys::signal::Signal::SIGKILL);
    }
}

/// `log_dir` is `DATA/log/shard-N`.
fn file(log_dir: &Path) -> PathBuf {
    let data = log_dir.ancestors().nth(2).unwrap_or(log_dir);
    data.join("faults")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn faults_are_read_line_by_line_and_there_are_none_without_the_file() {
        let dir = tempfile::tempdir().unwrap();
        let log = dir.path().join("log").join("shard-0");
        assert_eq!(injected(&log), DiskFaults::default());
        fs::write(dir.path().join("faults"), "delay_ms=1500\nfail_create\nroom=4096\nnonsense\n").unwrap();
        let expected = DiskFaults {
            delay: Duration::from_millis(1500),
            fail_create: true,
            room: Some(4096),
            ..DiskFaults::default()
        };
        assert_eq!(injected(&log), expected);
        fs::write(dir.path().join("faults"), "fail_write\ntear\nlose\n").unwrap();
        let found = injected(&log);
        assert!(found.fail_write && found.tear && found.lose);
    }
}
