//! Writes batches durably and concurrently, using io_uring or, where that is unavailable, threads.

pub(super) mod threads;
pub(super) mod uring;

use crate::log::Write;
use mareedb_ipc::world::now;
use std::collections::BTreeMap;
use std::io;
use std::os::fd::AsRawFd;
use std::time::{Duration, Instant};

/// Maximum number of in-flight writes.
pub const WRITES_MAX: usize = 4;

/// A completed write.
pub struct Written {
    /// The batch's LSN.
    pub lsn: u64,
    /// Duration of the write.
    pub elapsed: Duration,
    /// The result of the write. On success, the batch is durable.
    pub result: io::Result<()>,
}

/// Start times of the in-flight writes, by LSN. Writes may complete in any order.
#[derive(Default)]
pub(super) struct InFlight(BTreeMap<u64, Instant>);

impl InFlight {
    pub(super) fn has_capacity(&self) -> bool {
        self.0.len() < WRITES_MAX
    }

    pub(super) fn start(&mut self, lsn: u64) {
        self.0.insert(lsn, now());
    }

    pub(super) fn finish(&mut self, lsn: u64) {
        self.0.remove(&lsn);
    }

    /// Returns how long a write has been in flight.
    #[cfg(any(test, feature = "simulation"))]
    pub(super) fn age(&self, lsn: u64) -> Duration {
        self.0.get(&lsn).map_or(Duration::ZERO, age)
    }

    /// Returns how long the oldest write has been in flight, even if later writes have completed (LIVE-3).
    pub(super) fn oldest_age(&self) -> Duration {
        self.0.values().next().map_or(Duration::ZERO, age)
    }
}

fn age(started: &Instant) -> Duration {
    now().saturating_duration_since(*started)
}

/// Writes batches durably, up to [`WRITES_MAX`] concurrently.
pub(super) trait BatchWriter {
    /// Returns the writes that have been started, and that `next_written` has not returned yet.
    fn in_flight(&self) -> &InFlight;
    /// Returns whether another write may be started.
    fn has_capacity(&self) -> bool {
        self.in_flight().has_capacity()
    }
    /// Returns how long the oldest write has been in flight.
    fn oldest_age(&self) -> Duration {
        self.in_flight().oldest_age()
    }
    /// Returns the next completed write, if any.
    fn next_written(&mut self) -> Option<Written>;
    /// Opens a segment for writing.
    ///
    /// # Errors
    /// Returns an error if the file cannot be opened or locked.
    async fn open(&mut self, segment: u64) -> io::Result<()>;
    /// Returns the path of a segment, for error messages.
    fn segment_name(&self, segment: u64) -> String;
    /// Starts a write to the open segment.
    ///
    /// # Panics
    /// Panics if the write's segment is not the open one.
    fn start(&mut self, write: Write);
}

/// Locks a segment through the open file description that its writes use (LOG-5).
fn lock(file: &impl AsRawFd) -> io::Result<()> {
    // SAFETY: `flock` accesses no memory, and `file` owns the descriptor.
    if unsafe { libc::flock(file.as_raw_fd(), libc::LOCK_EX | libc::LOCK_NB) } != 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(())
}

/// Performs a write with the injected faults.
#[cfg(feature = "faults")]
async fn with_faults(
    write: &Write,
    faults: crate::io::faults::DiskFaults,
    sleep: impl AsyncFnOnce(Duration),
    put: impl AsyncFn(&[u8]) -> io::Result<()>,
) -> io::Result<()> {
    use crate::io::faults::{eio, kill_self};
    if faults.delay > Duration::ZERO {
        sleep(faults.delay).await;
    }
    if faults.tear {
        // The atomic write unit of a device.
        const BLOCK: usize = 4096;
        let half = write.bytes.len() / 2 / BLOCK * BLOCK;
        if half > 0 {
            // The process is killed regardless of the result.
            let _ = put(&write.bytes[..half]).await;
        }
        kill_self();
    }
    if faults.lose {
        kill_self();
    }
    if faults.fail_write {
        return Err(eio());
    }
    put(&write.bytes).await
}

#[cfg(test)]
mod tests {
    use super::*;

    /// LIVE-3
    #[test]
    fn a_hung_write_is_detected_although_later_writes_complete() {
        let mut in_flight = InFlight::default();
        for lsn in 1..=4 {
            in_flight.start(lsn);
        }
        assert!(!in_flight.has_capacity());
        std::thread::sleep(Duration::from_millis(20));
        for lsn in 2..=4 {
            in_flight.finish(lsn);
            in_flight.start(lsn + 3);
        }
        assert!(!in_flight.has_capacity());
        assert!(in_flight.oldest_age() >= Duration::from_millis(20));
        in_flight.finish(1);
        assert!(in_flight.oldest_age() < in_flight.age(5) + Duration::from_millis(20));
        for lsn in 5..=7 {
            in_flight.finish(lsn);
        }
        assert_eq!(in_flight.oldest_age(), Duration::ZERO);
    }
}
