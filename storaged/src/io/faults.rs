//! Disk faults that system tests inject through a file. Compiled only with the `faults` feature.
//!
//! The file `faults` in the data directory lists one fault per line, and is read before each write:
//!
//! - `delay_ms=N`: each log write is delayed by N milliseconds.
//! - `fail_write`: a log write fails with EIO and writes nothing.
//! - `fail_create`: creating a segment fails with ENOSPC.
//! - `room=N`: N bytes are free for segments.
//! - `tear`: the process dies after the first half of a log write.
//! - `lose`: the process dies just before a log write.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The injected faults.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DiskFaults {
    /// Delay before each log write.
    pub delay: Duration,
    /// Whether log writes fail with EIO.
    pub fail_write: bool,
    /// Whether creating a segment fails with ENOSPC.
    pub fail_create: bool,
    /// Overrides the free space of the disk, in bytes.
    pub free_bytes: Option<u64>,
    /// Whether the process dies halfway through a write.
    pub tear: bool,
    /// Whether the process dies just before a write.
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
            Some(("room", bytes)) => faults.free_bytes = bytes.trim().parse().ok(),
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

/// Creates `faults.acted` to notify the test that the fault took effect.
pub fn report_effect(log_dir: &Path) {
    // The test may have removed the directory.
    let _ = fs::write(file(log_dir).with_extension("acted"), b"");
}

/// Returns EIO, the error of a failing device.
pub fn eio() -> io::Error {
    io::Error::from_raw_os_error(libc::EIO)
}

/// Kills this process with SIGKILL to simulate a power loss.
pub fn kill_self() -> ! {
    loop {
        // The loop retries on failure.
        let _ = nix::sys::signal::raise(nix::sys::signal::Signal::SIGKILL);
    }
}

/// Returns the path of the `faults` file, given a `log_dir` of the form `DATA/log/shard-N`.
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
            free_bytes: Some(4096),
            ..DiskFaults::default()
        };
        assert_eq!(injected(&log), expected);
        fs::write(dir.path().join("faults"), "fail_write\ntear\nlose\n").unwrap();
        let found = injected(&log);
        assert!(found.fail_write && found.tear && found.lose);
    }
}
