//! Reclaims the disk space of deleted and overwritten versions that ordinary, write-driven compactions do not reach.
//!
//! A replica counts the bytes that it supersedes. A cleanup starts when those that have expired from the history make
//! up a substantial part of its files. A small tree is compacted whole. A large one is evacuated table by table, so
//! that each step needs little time and free space.

use super::Pressure;
use crate::state::error::StoreError;
use crate::state::replica::Replica;
use mareedb_ipc::wire::Revision;
use mareedb_ipc::world::{is_simulated, now};
use std::collections::VecDeque;
use std::time::{Duration, Instant};

/// A cleanup is due when the superseded data reaches both this size and `1 / DUE_DIVISOR` of the files. Each version
/// may be on disk twice: as originally written, and in the history.
const DUE_BYTES_MIN: u64 = 2 << 20;
const DUE_DIVISOR: u64 = 8;
/// Dead bytes above which even a small tree is cleaned up after a split.
const SWEPT_BYTES_MIN: u64 = 32 << 10;
/// Number of marks into which the cleanup threshold is divided.
const MARKS: u64 = 4;
/// The pause after a cleanup is this multiple of its compaction time, up to [`PAUSE_MAX`].
const PAUSE_FACTOR: u32 = 10;
const PAUSE_MAX: Duration = Duration::from_secs(60);
/// The additional pause after a cleanup that ran out of disk space.
const NO_SPACE_PAUSE: Duration = Duration::from_secs(10);
/// Maximum size of a tree that is compacted whole. A full compaction blocks all others, and writes stall if too many
/// flushes queue up.
const COMPACT_ALL_BYTES_MAX: u64 = 1 << 30;
/// The most live data for whose full compaction the ballast is released. Larger trees are evacuated instead.
const BALLAST_COMPACTION_BYTES_MAX: u64 = 128 << 20;
/// A cleanup starts only after writes have stayed below this rate for [`QUIET_TIME`]. Under more load, ordinary
/// compactions do the work.
const QUIET_BYTES_PER_SECOND: u64 = 8 << 20;
const QUIET_TIME: Duration = Duration::from_secs(2);

/// Tracks the data that a replica has superseded since its last cleanup.
#[derive(Debug, Default)]
pub(crate) struct Cleanup {
    /// Bytes superseded since the last mark, up to revision `unmarked_at`.
    unmarked: u64,
    unmarked_at: Revision,
    /// Revisions, each with the bytes superseded since the previous mark.
    marks: VecDeque<(Revision, u64)>,
    /// Bytes in the history of retained prefixes, superseded up to revision `retained_at`.
    retained: u64,
    retained_at: Revision,
    /// Bytes that have expired from the history.
    expired: u64,
    /// Whether to start a cleanup regardless of the counters.
    is_requested: bool,
    /// Whether the disk is so full that puts are rejected.
    is_urgent: bool,
    /// Whether the last cleanup ran out of disk space.
    is_out_of_space: bool,
    /// Whether a step that lacked disk space is small enough for the ballast to help.
    needs_ballast: bool,
    /// The value of `expired` at the last flush of a cleanup that is waiting for disk space.
    flushed_expired: Option<u64>,
    /// The tables that the running cleanup has yet to check, with the next one last.
    unchecked: Vec<u64>,
    /// The start of the current write rate measurement, and the bytes written before it.
    rate_window: Option<(Instant, u64)>,
    paused_until: Option<Instant>,
}

impl Cleanup {
    /// Creates the tracker. The counters are not persisted, so they start from the disk usage that exceeds the data and
    /// its usual overhead.
    pub(crate) fn new(disk_bytes: u64, data_bytes: u64, newest: Revision) -> Cleanup {
        let (mut cleanup, excess) = (Cleanup::default(), disk_bytes.saturating_sub(data_bytes + data_bytes / 2));
        cleanup.add(excess, excess, newest);
        cleanup
    }

    /// Counts the bytes that were superseded by the revision `at`, and the part of them that retained prefixes keep
    /// longer.
    pub(crate) fn add(&mut self, superseded_bytes: u64, retained_bytes: u64, at: Revision) {
        (self.unmarked, self.unmarked_at) = (self.unmarked + superseded_bytes, at);
        if retained_bytes > 0 {
            (self.retained, self.retained_at) = (self.retained + retained_bytes, at);
        }
    }

    /// Counts bytes that have expired from the history of a retained prefix.
    pub(super) fn release_retained(&mut self, bytes: u64) {
        self.retained = self.retained.saturating_sub(bytes);
        self.expired += bytes;
    }

    fn due_bytes(&self, disk_bytes: u64) -> u64 {
        if self.is_urgent { DUE_BYTES_MIN } else { DUE_BYTES_MIN.max(disk_bytes / DUE_DIVISOR) }
    }

    /// Counts the versions superseded before `horizon` as expired.
    fn advance(&mut self, horizon: Revision, disk_bytes: u64) {
        if self.unmarked >= self.due_bytes(disk_bytes) / MARKS {
            self.marks.push_back((self.unmarked_at, std::mem::take(&mut self.unmarked)));
        }
        while let Some((_, bytes)) = self.marks.front().filter(|(at, _)| *at < horizon) {
            self.expired += bytes;
            self.marks.pop_front();
        }
    }

    fn marked(&self) -> u64 {
        self.marks.iter().map(|(_, bytes)| bytes).sum()
    }

    /// Returns whether a cleanup will be due once more history expires. `oldest_retained` is the oldest revision of any
    /// retained prefix.
    fn awaits_history(&self, disk_bytes: u64, oldest_retained: Option<Revision>) -> bool {
        let is_retained = oldest_retained.is_some_and(|oldest| oldest <= self.retained_at);
        let waiting = self.marked() + if is_retained { self.retained } else { 0 };
        waiting > 0 && self.expired + waiting >= self.due_bytes(disk_bytes)
    }

    /// Whether a nearly full disk will get space back without further deletes.
    pub(crate) fn is_pending(&self, disk_bytes: u64) -> bool {
        let expired = if self.is_out_of_space { 0 } else { self.expired };
        // Deletes wait while this is true, so count only bytes that will actually trigger a cleanup.
        let due_bytes = self.due_bytes(disk_bytes);
        let unmarked = if self.unmarked >= due_bytes / MARKS { self.unmarked } else { 0 };
        unmarked + self.marked() + expired >= due_bytes || !self.is_out_of_space && !self.unchecked.is_empty()
    }

    /// Whether the last cleanup failed for lack of disk space.
    pub(crate) fn is_out_of_space(&self) -> bool {
        self.is_out_of_space
    }

    /// Records that a flush, an evacuation or the rewrite of a value file lacked disk space.
    pub(super) fn set_out_of_space(&mut self) {
        (self.is_out_of_space, self.needs_ballast) = (true, true);
    }

    /// Whether releasing the ballast could let the cleanup continue.
    pub(crate) fn needs_ballast(&self) -> bool {
        self.is_out_of_space && self.needs_ballast
    }

    /// Returns whether the write rate has been low for long enough. `written` must be monotonic.
    fn is_quiet(&mut self, now: Instant, written: u64) -> bool {
        let (since, before) = *self.rate_window.get_or_insert((now, written));
        let passed = now.saturating_duration_since(since);
        if passed < QUIET_TIME {
            return false;
        }
        self.rate_window = None;
        written - before <= QUIET_BYTES_PER_SECOND * passed.as_secs()
    }

    fn should_start(&mut self, now: Instant, disk_bytes: u64, written: u64) -> bool {
        self.paused_until.is_none_or(|until| now >= until)
            && (self.is_requested || self.expired >= self.due_bytes(disk_bytes) && self.is_quiet(now, written))
    }
}

impl Replica {
    /// Returns whether time must be logged to reclaim disk space. History expires only when entries are applied.
    pub(crate) fn awaits_history(&self) -> bool {
        if !self.with_state(|state| state.has_history_limit()) {
            return false;
        }
        let oldest_retained = self.with_state(|state| state.extension.retained.iter().map(|it| it.oldest).min());
        if oldest_retained.is_none() && self.cleanup.lock().marks.is_empty() {
            return false;
        }
        let disk_bytes = self.disk_bytes();
        self.cleanup.lock().awaits_history(disk_bytes, oldest_retained)
    }

    /// Schedules a cleanup after keys were removed without history, as after a split, unless there is little to gain.
    pub(crate) fn request_cleanup(&self) {
        let disk_bytes = self.disk_bytes() + self.unflushed();
        let excess = disk_bytes.saturating_sub(self.with_state(|state| state.data_bytes));
        let mut cleanup = self.cleanup.lock();
        // Hundreds of small partitions would each read their parent's dead keys into the block cache.
        let is_mostly_dead = excess > SWEPT_BYTES_MIN.max(disk_bytes / 2);
        cleanup.flushed_expired = None;
        cleanup.is_requested |=
            is_mostly_dead || excess >= cleanup.due_bytes(disk_bytes) || cfg!(test) || is_simulated();
    }

    /// Runs the next cleanup step, if one is due. Returns whether there may be more work. Blocks on disk I/O.
    pub(crate) fn clean_up(&self, pressure: Pressure) -> Result<bool, StoreError> {
        let (horizon, disk_bytes) = (self.gc_progress.lock().horizon().revision, self.disk_bytes());
        let mut cleanup = self.cleanup.lock();
        cleanup.is_urgent = pressure == Pressure::Full;
        if !cleanup.is_urgent {
            (cleanup.is_out_of_space, cleanup.flushed_expired) = (false, None);
        }
        cleanup.advance(horizon, disk_bytes);
        let table = cleanup.unchecked.pop();
        if table.is_none() && !cleanup.should_start(now(), disk_bytes, self.written()) {
            return Ok(false);
        }
        drop(cleanup);
        let Some(table) = table else {
            return self.start_cleanup();
        };
        let dead_divisor = if pressure >= Pressure::Scarce { 16 } else { 4 };
        if pressure == Pressure::Full && self.unflushed() >= DUE_BYTES_MIN / MARKS {
            // An evacuation checks the free space only for its own copies.
            self.flush_or_stop_cleanup()?;
        }
        let evacuated = self.tree().evacuate(table, dead_divisor, || self.flush_or_stop_cleanup());
        let mut cleanup = self.cleanup.lock();
        match evacuated {
            // Another pass follows, because tombstones in other tables may be dead now.
            Ok(is_dropped) => cleanup.is_requested |= is_dropped,
            // Other tables may need less space. The next pass tries this one again.
            Err(error) if error.is_disk_full() => {
                cleanup.is_requested = true;
                cleanup.set_out_of_space();
                cleanup.paused_until = Some(now() + NO_SPACE_PAUSE);
            }
            Err(error) => return Err(error),
        }
        Ok(true)
    }

    /// Flushes for a step of a cleanup. A failure ends the pass, because more copies would only make the flush larger.
    fn flush_or_stop_cleanup(&self) -> Result<(), StoreError> {
        self.flush_for_cleanup().inspect_err(|_| {
            let cleanup = &mut *self.cleanup.lock();
            // The first failure releases the ballast, so the first retry does not wait.
            if cleanup.needs_ballast() {
                cleanup.paused_until = Some(now() + NO_SPACE_PAUSE);
            }
            cleanup.set_out_of_space();
            (cleanup.is_requested, cleanup.flushed_expired, cleanup.unchecked) = (true, None, Vec::new());
        })
    }

    /// Compacts the whole tree if it is small and the disk has space. Otherwise starts a pass over the tables.
    fn start_cleanup(&self) -> Result<bool, StoreError> {
        let (tree, started) = (self.tree(), now());
        // Compaction sees the deletions and the new horizon only after a flush. A retry flushes only if more data has
        // expired, because each flush adds a run to level 0.
        let expired = self.cleanup.lock().expired;
        let needs_flush = self.cleanup.lock().flushed_expired != Some(expired);
        if needs_flush && let Err(error) = self.flush_or_stop_cleanup() {
            // Level 0 may be what is full.
            return if error.is_disk_full() && tree.compact_newest()? { Ok(true) } else { Err(error) };
        }
        let was_requested = std::mem::take(&mut self.cleanup.lock().is_requested);
        let is_small = || tree.table_bytes() <= COMPACT_ALL_BYTES_MAX;
        let compact_all = || if is_small() { tree.compact_all() } else { Ok(false) };
        let compact = || Ok::<_, StoreError>(compact_all()? || tree.compact_newest()? && compact_all()?);
        let is_done = compact().inspect_err(|_| self.cleanup.lock().is_requested |= was_requested)?;
        let (is_out_of_space, unchecked) = if is_done { (false, Vec::new()) } else { (is_small(), tree.table_ids()) };
        let live_bytes = tree.table_bytes().min(self.with_state(|state| state.data_bytes));
        let (ended, mut cleanup) = (now(), self.cleanup.lock());
        cleanup.needs_ballast = live_bytes <= BALLAST_COMPACTION_BYTES_MAX;
        let mut pause = PAUSE_MAX.min(ended.saturating_duration_since(started) * PAUSE_FACTOR);
        cleanup.flushed_expired = is_out_of_space.then_some(expired);
        if is_out_of_space {
            cleanup.is_requested |= was_requested;
            pause += NO_SPACE_PAUSE;
        } else {
            cleanup.expired = 0;
        }
        (cleanup.is_out_of_space, cleanup.unchecked, cleanup.paused_until) =
            (is_out_of_space, unchecked, Some(ended + pause));
        Ok(true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    #[test]
    fn superseded_bytes_count_once_their_history_expires() {
        let mut cleanup = Cleanup::new(80 * MIB, 70 * MIB, Revision(1));
        for (revision, awaits_history) in [(10, false), (20, true)] {
            cleanup.add(6 * MIB, 0, Revision(revision));
            cleanup.advance(Revision(0), 80 * MIB);
            assert_eq!(cleanup.awaits_history(80 * MIB, None), awaits_history);
        }
        cleanup.advance(Revision(20), 80 * MIB);
        assert_eq!((cleanup.expired, cleanup.awaits_history(80 * MIB, None)), (6 * MIB, true));
        cleanup.advance(Revision(21), 80 * MIB);
        assert_eq!((cleanup.expired, cleanup.awaits_history(80 * MIB, None)), (12 * MIB, false));
    }

    #[test]
    fn a_cleanup_is_pending_only_if_it_will_become_due() {
        for (is_urgent, expired, unmarked) in [(true, 1_700, 400), (true, 1_700, 600), (false, 3_000, 0)] {
            let mut cleanup = Cleanup { is_urgent, expired: expired << 10, ..Cleanup::default() };
            cleanup.add(unmarked << 10, 0, Revision(1));
            let is_pending = cleanup.is_pending(80 * MIB);
            cleanup.advance(Revision(2), 80 * MIB);
            assert_eq!(is_pending, cleanup.expired >= cleanup.due_bytes(80 * MIB), "{cleanup:?}");
        }
    }

    #[test]
    fn a_cleanup_waits_until_little_is_written() {
        let (mut cleanup, start) = (Cleanup::default(), Instant::now());
        let samples = [(0, 0), (2, 100), (3, 100), (4, 101), (5, 102)];
        let quiet = samples.map(|(seconds, mib)| cleanup.is_quiet(start + Duration::from_secs(seconds), mib * MIB));
        assert_eq!(quiet, [false, false, false, false, true]);
    }
}
