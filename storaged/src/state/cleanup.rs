//! Gives back the disk space of deleted and overwritten versions when ordinary merges, which follow the writes, do not get to them.
//!
//! A replica counts the bytes that it supersedes. When those that have left the history are a good part of its files, it merges all tables.

use super::StoreError;
use super::replica::Replica;
use mareedb_ipc::wire::Revision;
use mareedb_ipc::world::now;
use std::collections::VecDeque;
use std::time::{Duration, Instant};

/// A cleanup is due when this many bytes are superseded, and this part of the files. Each may be there twice: as it was written, and in the
/// history.
const DUE_BYTES_MIN: u64 = 2 << 20;
const DUE_DIVISOR: u64 = 8;
/// Marks for the bytes that make a cleanup due.
const MARKS: u64 = 4;
/// The pause after a cleanup is so many times its duration.
const PAUSE_FACTOR: u32 = 10;
/// The pause after a cleanup that found no room on the disk.
const NO_ROOM_PAUSE: Duration = Duration::from_secs(10);

/// No other merge runs during a cleanup, and writes wait when too many flushes do. So a larger tree needs fewer writes for a longer time.
struct Quiet {
    table_bytes_max: u64,
    time: Duration,
    bytes_per_second: u64,
}

const QUIET: [Quiet; 2] = [
    Quiet { table_bytes_max: 1 << 30, time: Duration::from_secs(2), bytes_per_second: 8 << 20 },
    Quiet { table_bytes_max: 4 << 30, time: Duration::from_secs(60), bytes_per_second: 256 << 10 },
];

fn due_bytes(disk_bytes: u64) -> u64 {
    DUE_BYTES_MIN.max(disk_bytes / DUE_DIVISOR)
}

/// What a replica has superseded since its last cleanup.
#[derive(Debug, Default)]
pub(super) struct Cleanup {
    /// Bytes since the last mark, and the revision by which they were superseded.
    unmarked: u64,
    unmarked_at: Revision,
    /// Bytes that were superseded up to a revision, and after the mark before.
    marks: VecDeque<(Revision, u64)>,
    /// Bytes that have left the history.
    expired: u64,
    /// Since when writes are watched, with the bytes that were written until then.
    watched: Option<(Instant, u64)>,
    paused_until: Option<Instant>,
}

impl Cleanup {
    /// The count is lost with the process, so it begins with what the files have beyond the data and its usual overhead.
    pub(super) fn new(disk_bytes: u64, data_bytes: u64, newest: Revision) -> Cleanup {
        Cleanup {
            unmarked: disk_bytes.saturating_sub(data_bytes + data_bytes / 2),
            unmarked_at: newest,
            ..Cleanup::default()
        }
    }

    pub(super) fn add(&mut self, superseded_bytes: u64, at: Revision) {
        (self.unmarked, self.unmarked_at) = (self.unmarked + superseded_bytes, at);
    }

    /// Versions that were superseded before `horizon` have left the history.
    fn advance(&mut self, horizon: Revision, disk_bytes: u64) {
        if self.unmarked >= due_bytes(disk_bytes) / MARKS {
            self.marks.push_back((self.unmarked_at, std::mem::take(&mut self.unmarked)));
        }
        while let Some((_, bytes)) = self.marks.front().filter(|(at, _)| *at < horizon) {
            self.expired += bytes;
            self.marks.pop_front();
        }
    }

    /// Whether a cleanup will be due when the history has moved on.
    fn awaits_history(&self, disk_bytes: u64) -> bool {
        let marked: u64 = self.marks.iter().map(|(_, bytes)| bytes).sum();
        marked > 0 && self.expired + marked >= due_bytes(disk_bytes)
    }

    /// Whether few bytes were written for long enough. `written` only grows.
    fn is_quiet(&mut self, quiet: &Quiet, now: Instant, written: u64) -> bool {
        let (since, before) = *self.watched.get_or_insert((now, written));
        let passed = now.saturating_duration_since(since);
        if passed < quiet.time {
            return false;
        }
        self.watched = None;
        written - before <= quiet.bytes_per_second * passed.as_secs()
    }
}

impl Replica {
    /// Whether time has to be logged so that disk space comes back: the history moves on only with entries.
    pub(super) fn awaits_history(&self) -> bool {
        let disk_bytes = self.disk_bytes();
        self.cleanup.lock().awaits_history(disk_bytes)
    }

    /// Merges all tables if that is due. Returns whether it did. Blocks for the disk.
    pub(super) fn clean_up(&self) -> Result<bool, StoreError> {
        let (horizon, disk_bytes) = (self.collected.lock().horizon().revision, self.disk_bytes());
        let (table_bytes, began) = (self.tree().table_bytes(), now());
        {
            let mut cleanup = self.cleanup.lock();
            cleanup.advance(horizon, disk_bytes);
            let is_due =
                cleanup.expired >= due_bytes(disk_bytes) && cleanup.paused_until.is_none_or(|until| began >= until);
            let quiet = QUIET.iter().find(|quiet| is_due && table_bytes <= quiet.table_bytes_max);
            if !quiet.is_some_and(|quiet| cleanup.is_quiet(quiet, began, self.written())) {
                return Ok(false);
            }
        }
        // Merges see neither the deletions nor the horizon before that.
        self.flush()?;
        let is_done = self.tree().merge_all()?;
        let (ended, mut cleanup) = (now(), self.cleanup.lock());
        if is_done {
            cleanup.expired = 0;
        }
        let pause = if is_done { Duration::ZERO } else { NO_ROOM_PAUSE };
        cleanup.paused_until = Some(ended + pause + ended.saturating_duration_since(began) * PAUSE_FACTOR);
        Ok(is_done)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    #[test]
    fn superseded_bytes_count_when_they_have_left_the_history() {
        let mut cleanup = Cleanup::new(80 * MIB, 70 * MIB, Revision(1));
        for (revision, awaits_history) in [(10, false), (20, true)] {
            cleanup.add(6 * MIB, Revision(revision));
            cleanup.advance(Revision(0), 80 * MIB);
            assert_eq!(cleanup.awaits_history(80 * MIB), awaits_history);
        }
        cleanup.advance(Revision(20), 80 * MIB);
        assert_eq!((cleanup.expired, cleanup.awaits_history(80 * MIB)), (6 * MIB, true));
        cleanup.advance(Revision(21), 80 * MIB);
        assert_eq!((cleanup.expired, cleanup.awaits_history(80 * MIB)), (12 * MIB, false));
    }

    #[test]
    fn a_cleanup_waits_until_little_is_written() {
        let (mut cleanup, start) = (Cleanup::default(), Instant::now());
        let looks = [(0, 0), (2, 100), (3, 100), (4, 101), (5, 102)];
        let quiet =
            looks.map(|(seconds, mib)| cleanup.is_quiet(&QUIET[0], start + Duration::from_secs(seconds), mib * MIB));
        assert_eq!(quiet, [false, false, false, false, true]);
    }
}
