//! Non-blocking log output to stderr, so that a stalled reader cannot stall a daemon.
//!
//! All four processes write to the same pipe. If it is full (for example because the journal is stuck or a test reads
//! too late), a blocking write would stall the supervisor or get a daemon killed as hung. Lines that do not fit are
//! therefore dropped, and the next line written is preceded by the number of dropped lines.

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use std::io::{self, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use tracing_subscriber::fmt::MakeWriter;

/// Number of bytes that a pipe accepts without blocking once poll(2) reports it as writable (PIPE_BUF).
const CHUNK_BYTES: usize = 4096;

/// A writer that drops lines instead of blocking.
#[derive(Clone)]
pub struct Output {
    shared: Arc<Shared>,
}

struct Shared {
    fd: OwnedFd,
    dropped: AtomicU64,
}

impl Output {
    /// Creates a writer for a duplicate of stderr.
    pub fn stderr() -> io::Result<Output> {
        Ok(Output::from_fd(io::stderr().as_fd().try_clone_to_owned()?))
    }

    /// Creates a writer for `fd`.
    pub fn from_fd(fd: OwnedFd) -> Output {
        let dropped = AtomicU64::new(0);
        Output { shared: Arc::new(Shared { fd, dropped }) }
    }

    fn is_writable(&self) -> bool {
        let mut fds = [PollFd::new(self.shared.fd.as_fd(), PollFlags::POLLOUT)];
        let ready = poll(&mut fds, PollTimeout::ZERO);
        let writable = fds[0].revents().is_some_and(|events| events.contains(PollFlags::POLLOUT));
        ready == Ok(1) && writable
    }

    /// Writes as much of `bytes` as fits, which is nearly always the whole line. Returns whether everything was
    /// written.
    fn try_write(&self, bytes: &[u8]) -> bool {
        for chunk in bytes.chunks(CHUNK_BYTES) {
            // Two processes may race for the last free page. One write then blocks until the reader consumes a page,
            // which is rare and brief.
            if !self.is_writable() || nix::unistd::write(&self.shared.fd, chunk).is_err() {
                return false;
            }
        }
        true
    }
}

impl Write for Output {
    /// Always reports a complete write. Lines that do not fit are counted as dropped.
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let dropped = self.shared.dropped.swap(0, Ordering::Relaxed);
        let reported =
            dropped == 0 || self.try_write(format!("[{dropped} log lines were dropped: stderr was full]\n").as_bytes());
        if !reported {
            self.shared.dropped.fetch_add(dropped + 1, Ordering::Relaxed);
        } else if !self.try_write(bytes) {
            self.shared.dropped.fetch_add(1, Ordering::Relaxed);
        }
        Ok(bytes.len())
    }
    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl MakeWriter<'_> for Output {
    type Writer = Output;
    fn make_writer(&self) -> Output {
        self.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Read;

    #[test]
    fn a_full_pipe_does_not_block_and_dropped_lines_are_reported() {
        let (mut reader, writer) = io::pipe().unwrap();
        let mut output = Output::from_fd(OwnedFd::from(writer));
        let line = [b"x".repeat(999), b"\n".to_vec()].concat();
        // Write more than a default pipe holds (64 KiB, or one page for a user with many pipes).
        for _ in 0..200 {
            output.write_all(&line).unwrap();
        }
        let lost = output.shared.dropped.load(Ordering::Relaxed);
        assert!((100..200).contains(&lost), "{lost}");
        let mut consumed = vec![0; 32_000];
        reader.read_exact(&mut consumed).unwrap();
        output.write_all(b"after\n").unwrap();
        drop(output);
        let mut rest = String::new();
        reader.read_to_string(&mut rest).unwrap();
        let tail = format!("[{lost} log lines were dropped: stderr was full]\nafter\n");
        assert!(rest.ends_with(&tail), "{}", &rest[rest.len() - 100..]);
    }
}
