//! The reloadable log level that all four processes share.
//!
//! The level is stored as text in a memfd. Daemons inherit it and read it at startup and on every SIGHUP, so a daemon
//! that restarts after a reload uses the same level as the others. Only the supervisor writes the level. It sends
//! SIGHUP afterwards, so a starting daemon that saw a partial write reads the level again.

use mareedb_config::LEVEL_BYTES_MAX;
use nix::sys::memfd::{MFdFlags, memfd_create};
use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, RawFd};
use std::os::unix::fs::FileExt;

/// The environment variable that holds the number of the inherited descriptor.
pub const LEVEL_FD: &str = "MAREEDB_LOG_LEVEL_FD";

/// A log level stored in shared memory.
#[derive(Debug)]
pub struct SharedLevel {
    file: File,
}

impl SharedLevel {
    /// Creates a shared level with the initial value `text`.
    pub fn new(text: &str) -> io::Result<SharedLevel> {
        let file = File::from(memfd_create(c"mareedb-log-level", MFdFlags::MFD_CLOEXEC)?);
        let level = SharedLevel { file };
        level.set(text)?;
        Ok(level)
    }

    /// Returns the level that this daemon inherited, or `None` if it runs without a supervisor.
    pub fn from_env() -> Option<SharedLevel> {
        let file = mareedb_ipc::file_broker::inherited(LEVEL_FD)?.into();
        Some(SharedLevel { file })
    }

    /// Replaces the level. Fails if `text` is too long or contains a NUL byte, because it would be read back truncated.
    /// A valid configuration never has such a level.
    pub fn set(&self, text: &str) -> io::Result<()> {
        if text.len() > LEVEL_BYTES_MAX || text.contains('\0') {
            let reason = format!(
                "log.level ({} bytes) must be at most {LEVEL_BYTES_MAX} bytes long and contain no NUL bytes",
                text.len()
            );
            return Err(io::Error::new(io::ErrorKind::InvalidInput, reason));
        }
        let mut bytes = [0u8; LEVEL_BYTES_MAX];
        bytes[..text.len()].copy_from_slice(text.as_bytes());
        self.file.write_all_at(&bytes, 0)
    }

    /// Returns the current level or filter.
    pub fn get(&self) -> io::Result<String> {
        let mut bytes = [0u8; LEVEL_BYTES_MAX];
        self.file.read_exact_at(&mut bytes, 0)?;
        let length = bytes.iter().position(|b| *b == 0).unwrap_or(bytes.len());
        String::from_utf8(bytes[..length].to_vec()).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
    }

    /// Returns the descriptor that daemons inherit.
    pub fn fd(&self) -> RawFd {
        self.file.as_raw_fd()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shorter_level_fully_replaces_a_longer_one() {
        let level = SharedLevel::new("info,mareedb_consensusd=debug").unwrap();
        assert_eq!(level.get().unwrap(), "info,mareedb_consensusd=debug");
        level.set("warn").unwrap();
        assert_eq!(level.get().unwrap(), "warn");
    }

    #[test]
    fn levels_that_would_be_truncated_are_rejected() {
        let longest = "x".repeat(LEVEL_BYTES_MAX);
        let level = SharedLevel::new(&longest).unwrap();
        for bad in [format!("{longest}x"), "info,a\0=debug".to_owned()] {
            let error = level.set(&bad).unwrap_err();
            assert_eq!(error.kind(), io::ErrorKind::InvalidInput);
        }
        assert_eq!(level.get().unwrap(), longest);
    }
}
