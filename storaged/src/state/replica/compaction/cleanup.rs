//! Reclaims the disk space of deleted and overwritten versions that ordinary, write-driven compactions do not reach.
//!
//! A replica counts the bytes that it supersedes. A cleanup starts when those that have expired from the history make
//! up a substantial part of its files. It then purges the tables one at a time, oldest first, so that each step needs
//! little time and free space.

use super::Pressure;
use crate::state::apply::dedup;
use crate::state::chain::Leaves;
use crate::state::error::StoreError;
use crate::state::records::StateRecord;
use crate::state::replica::Replica;
use mareedb_ipc::wire::Revision;
use mareedb_ipc::world::{is_simulated, now};
use mareedb_planted::planted;
use std::collections::{BTreeSet, VecDeque};
use std::ops::Range;
use std::time::{Duration, Instant};

/// A cleanup is due when the superseded data reaches both this size and `1 / DUE_DIVISOR` of the files. Each version
/// may be on disk twice: as originally written, and in the history.
const DUE_BYTES_MIN: u64 = 2 << 20;
const DUE_DIVISOR: u64 = 16;
/// Dead bytes above which even a small tree is cleaned up after a split.
const SWEPT_BYTES_MIN: u64 = 32 << 10;
/// The size from which superseded data gets a new mark.
const MARK_BYTES: u64 = DUE_BYTES_MIN / 16;
/// The number of marks at which small neighbours are combined.
const MARKS_MAX: usize = 512;
/// The number of marks over which the dead data from before a restart is spread.
const INITIAL_MARKS: u64 = 16;
/// The pause after a cleanup is this multiple of its working time, up to [`PAUSE_MAX`].
const PAUSE_FACTOR: u32 = 10;
const PAUSE_MAX: Duration = Duration::from_secs(60);
/// The additional pause after a cleanup that ran out of disk space.
const NO_SPACE_PAUSE: Duration = Duration::from_secs(10);
/// A cleanup starts only after writes have stayed below this rate for [`QUIET_TIME`]. Under more load, ordinary
/// compactions do the work.
const QUIET_BYTES_PER_SECOND: u64 = 8 << 20;
const QUIET_TIME: Duration = Duration::from_secs(2);
/// The space that the two pairs of a short idempotency key take.
const IDEMPOTENCY_KEY_BYTES: u64 = 100;

/// LIVE-21: estimates the bytes besides the data that no cleanup can reclaim. A small partition may consist mostly of
/// the leaves and idempotency keys that it has inherited.
pub(in crate::state::replica) fn bookkeeping_bytes(state: &StateRecord, leaves: &Leaves) -> u64 {
    planted!(LeavesCountAsDead => return 0);
    state.idempotency_keys * IDEMPOTENCY_KEY_BYTES + leaves.stored_bytes()
}

/// Tracks the data that a replica has superseded since its last cleanup.
#[derive(Debug, Default)]
pub(crate) struct Cleanup {
    /// Revisions, each with the bytes superseded since the previous mark.
    marks: VecDeque<(Revision, u64)>,
    /// Bytes in the history of retained prefixes, superseded up to revision `retained_at`.
    retained: u64,
    retained_at: Revision,
    /// Bytes that have expired from the history.
    expired: u64,
    /// The part of `expired` that consists of idempotency keys.
    removed_keys: u64,
    /// Whether many expired idempotency keys are still to be removed.
    has_key_backlog: bool,
    /// Whether to start a cleanup regardless of the counters.
    is_requested: bool,
    /// Whether the disk is so full that puts are rejected.
    is_urgent: bool,
    /// Whether the last cleanup ran out of disk space.
    is_out_of_space: bool,
    /// Whether a cleanup that is waiting for disk space has already flushed.
    is_flushed: bool,
    pass: Option<Pass>,
    /// The start of the current write rate measurement, and the bytes written before it.
    rate_window: Option<(Instant, u64)>,
    paused_until: Option<Instant>,
}

/// The progress of a running cleanup.
#[derive(Debug, Default)]
struct Pass {
    /// The tables that have been checked or were written by the pass.
    checked: BTreeSet<u64>,
    /// Compactions replace tables during a pass, so this keeps it from following new writes forever.
    steps_left: usize,
    working_time: Duration,
    lacked_space: bool,
}

impl Cleanup {
    /// Creates the tracker. The counters are not persisted, so they start from the disk usage that exceeds the data and
    /// its usual overhead. `disk_bytes` excludes the [`bookkeeping_bytes`].
    pub(crate) fn new(disk_bytes: u64, data_bytes: u64, history: Range<Revision>) -> Cleanup {
        let (mut cleanup, excess) = (Cleanup::default(), disk_bytes.saturating_sub(data_bytes + data_bytes / 4));
        let step = history.end.0.saturating_sub(history.start.0) / INITIAL_MARKS;
        // The process may have stopped between a compaction of the history and its cleanup.
        cleanup.is_requested = excess >= cleanup.due_bytes(disk_bytes) && history.start > Revision(0);
        for mark in (0..INITIAL_MARKS).rev().filter(|_| excess > 0) {
            cleanup.add(excess / INITIAL_MARKS, excess / INITIAL_MARKS, Revision(history.end.0 - mark * step));
        }
        cleanup
    }

    /// Counts the bytes that were superseded by the revision `at`, and the part of them that retained prefixes keep
    /// longer.
    pub(crate) fn add(&mut self, superseded_bytes: u64, retained_bytes: u64, at: Revision) {
        self.mark(at, superseded_bytes, MARK_BYTES);
        if self.marks.len() > MARKS_MAX {
            let bytes_max = 4 * self.marked() / MARKS_MAX as u64;
            std::mem::take(&mut self.marks).into_iter().for_each(|(at, bytes)| self.mark(at, bytes, bytes_max));
        }
        if retained_bytes > 0 {
            (self.retained, self.retained_at) = (self.retained + retained_bytes, at);
        }
    }

    /// Extends the last mark if it stays within `bytes_max`, so that a later write never postpones much older data.
    fn mark(&mut self, at: Revision, bytes: u64, bytes_max: u64) {
        match self.marks.back_mut().filter(|last| last.1 + bytes <= bytes_max) {
            Some(last) => *last = (at, last.1 + bytes),
            None => self.marks.push_back((at, bytes)),
        }
    }

    /// Counts the bytes of removed idempotency keys, which have no history.
    pub(crate) fn add_removed_keys(&mut self, bytes: u64) {
        self.expired += bytes;
        self.removed_keys += bytes;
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
    fn advance(&mut self, horizon: Revision) {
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
        self.marked() + expired >= self.due_bytes(disk_bytes) || !self.is_out_of_space && self.pass.is_some()
    }

    /// Whether the last cleanup failed for lack of disk space.
    pub(crate) fn is_out_of_space(&self) -> bool {
        self.is_out_of_space
    }

    /// Records that a flush, a purge or the rewrite of a value file lacked disk space.
    pub(super) fn set_out_of_space(&mut self) {
        self.is_out_of_space = true;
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

    /// Ends a pass, and schedules another one if it lacked disk space.
    fn end(&mut self, lacked_space: bool) {
        // The first failure releases the ballast, so the first retry does not wait.
        if lacked_space {
            self.paused_until =
                self.paused_until.filter(|_| self.is_out_of_space || !self.is_urgent).map(|at| at + NO_SPACE_PAUSE);
        }
        (self.pass, self.is_out_of_space) = (None, lacked_space);
        self.is_requested |= lacked_space;
        self.is_flushed &= lacked_space;
    }

    fn should_start(&mut self, now: Instant, disk_bytes: u64, written: u64) -> bool {
        // A backlog of keys counts only when it is finished, or its tables would be rewritten several times.
        let postponed = if self.has_key_backlog && !self.is_urgent { self.removed_keys } else { 0 };
        let expired = self.expired.saturating_sub(postponed);
        self.paused_until.is_none_or(|until| now >= until)
            && (self.is_requested || expired >= self.due_bytes(disk_bytes) && self.is_quiet(now, written))
    }
}

impl Replica {
    /// Returns whether time must be logged to reclaim disk space. History expires only when entries are applied.
    pub(crate) fn awaits_history(&self) -> bool {
        if !self.with_state(|state| state.has_history_limit()) {
            return false;
        }
        let oldest_retained = self.with_state(|state| state.extension.retained.iter().map(|it| it.oldest).min());
        if oldest_retained.is_none() && !self.cleanup.lock().awaits_history(0, None) {
            return false;
        }
        let disk_bytes = self.disk_bytes();
        self.cleanup.lock().awaits_history(disk_bytes, oldest_retained)
    }

    /// Schedules a cleanup after keys were removed without history, as after a split, unless there is little to gain.
    pub(crate) fn request_cleanup(&self) {
        let (data_bytes, bookkeeping) =
            self.with_state(|state| (state.data_bytes, bookkeeping_bytes(state, &self.leaves.lock())));
        let disk_bytes = (self.disk_bytes() + self.unflushed()).saturating_sub(bookkeeping);
        let excess = disk_bytes.saturating_sub(data_bytes);
        let mut cleanup = self.cleanup.lock();
        // Hundreds of small partitions would each read their parent's dead keys into the block cache.
        let is_mostly_dead = excess > SWEPT_BYTES_MIN.max(disk_bytes / 2);
        cleanup.is_flushed = false;
        cleanup.is_requested |=
            is_mostly_dead || excess >= cleanup.due_bytes(disk_bytes) || cfg!(test) || is_simulated();
    }

    /// Runs the next cleanup step, if one is due. Returns whether there may be more work. Blocks on disk I/O.
    pub(crate) fn clean_up(&self, pressure: Pressure) -> Result<bool, StoreError> {
        let (horizon, disk_bytes) = (self.gc_progress.lock().horizon().revision, self.disk_bytes());
        let has_key_backlog = self.with_state(dedup::ms_until_expiry) == Some(0);
        let mut cleanup = self.cleanup.lock();
        (cleanup.is_urgent, cleanup.has_key_backlog) = (pressure == Pressure::Full, has_key_backlog);
        if !cleanup.is_urgent {
            (cleanup.is_out_of_space, cleanup.is_flushed) = (false, false);
        }
        cleanup.advance(horizon);
        let Some(pass) = &mut cleanup.pass else {
            let should_start = cleanup.should_start(now(), disk_bytes, self.written());
            drop(cleanup);
            return if should_start { self.start_cleanup().map(|()| true) } else { Ok(false) };
        };
        // Older tables come first, because the tombstones that hide their entries are then no longer needed.
        let tables = self.tree().table_ids();
        let Some(table) = tables.iter().rfind(|table| pass.steps_left > 0 && pass.checked.insert(**table)) else {
            let (pause, lacked_space) = (PAUSE_MAX.min(pass.working_time * PAUSE_FACTOR), pass.lacked_space);
            cleanup.paused_until = Some(now() + pause);
            cleanup.end(lacked_space);
            return Ok(true);
        };
        drop(cleanup);
        let started = now();
        let purged = self.tree().purge(*table, if pressure >= Pressure::Scarce { 16 } else { 8 });
        // Other tables may need less space. The next pass tries this one again.
        let lacked_space = purged.as_ref().is_err_and(StoreError::is_disk_full);
        if let Some(pass) = &mut self.cleanup.lock().pass {
            pass.checked.extend(self.tree().table_ids().into_iter().filter(|table| !tables.contains(table)));
            pass.steps_left = pass.steps_left.saturating_sub(1);
            pass.working_time += now().saturating_duration_since(started);
            pass.lacked_space |= lacked_space;
        }
        if lacked_space { Ok(true) } else { purged.map(|()| true) }
    }

    fn start_cleanup(&self) -> Result<(), StoreError> {
        // A purge sees the deletions and the new horizon only after a flush. A retry flushes only if more data has
        // expired, because each flush adds a run to level 0.
        let is_flushed = {
            let cleanup = &mut *self.cleanup.lock();
            (cleanup.is_requested, cleanup.removed_keys) = (false, 0);
            std::mem::take(&mut cleanup.expired) == 0 && cleanup.is_flushed
        };
        let flushed = if is_flushed { Ok(()) } else { self.flush_for_cleanup() };
        let (mut cleanup, steps_left) = (self.cleanup.lock(), 2 * self.tree().table_ids().len());
        cleanup.is_flushed = flushed.is_ok();
        // Even without the flush, the pass may free the space for it.
        cleanup.pass = Some(Pass { steps_left, lacked_space: flushed.is_err(), ..Pass::default() });
        flushed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    #[test]
    fn superseded_bytes_count_once_their_history_expires() {
        let mut cleanup = Cleanup::new(80 * MIB, 70 * MIB, Revision(0)..Revision(1));
        for (revision, awaits_history) in [(10, false), (20, true)] {
            cleanup.add(3 * MIB, 0, Revision(revision));
            cleanup.advance(Revision(0));
            assert_eq!(cleanup.awaits_history(80 * MIB, None), awaits_history);
        }
        cleanup.advance(Revision(20));
        assert_eq!((cleanup.expired, cleanup.awaits_history(80 * MIB, None)), (3 * MIB, true));
        cleanup.advance(Revision(21));
        assert_eq!((cleanup.expired, cleanup.awaits_history(80 * MIB, None)), (6 * MIB, false));
    }

    #[test]
    fn a_cleanup_is_pending_only_if_it_will_become_due() {
        for (is_urgent, expired, unmarked) in [(true, 1_700, 400), (true, 1_700, 600), (false, 3_000, 0)] {
            let mut cleanup = Cleanup { is_urgent, expired: expired << 10, ..Cleanup::default() };
            cleanup.add(unmarked << 10, 0, Revision(1));
            let is_pending = cleanup.is_pending(80 * MIB);
            cleanup.advance(Revision(2));
            assert_eq!(is_pending, cleanup.expired >= cleanup.due_bytes(80 * MIB), "{cleanup:?}");
        }
    }

    #[test]
    fn later_writes_do_not_postpone_a_large_delete() {
        let mut cleanup = Cleanup::default();
        cleanup.add(900 * MIB, 0, Revision(1));
        (2..50_000).for_each(|revision| cleanup.add(10_000, 0, Revision(revision)));
        assert!(cleanup.marks.len() <= MARKS_MAX);
        cleanup.advance(Revision(2));
        assert_eq!(cleanup.expired, 900 * MIB);
    }

    #[test]
    fn a_backlog_of_idempotency_keys_causes_one_cleanup_unless_the_disk_is_full() {
        let starts = |(has_key_backlog, is_urgent, history_bytes)| {
            let start = Instant::now();
            let rate_window = Some((start, 0));
            let mut cleanup =
                Cleanup { has_key_backlog, is_urgent, expired: history_bytes, rate_window, ..Cleanup::default() };
            cleanup.add_removed_keys(3 * MIB);
            cleanup.should_start(start + QUIET_TIME, 10 * MIB, 0)
        };
        let cases = [(true, false, 0), (false, false, 0), (true, true, 0), (true, false, 3 * MIB)];
        assert_eq!(cases.map(starts), [false, true, true, true]);
    }

    #[test]
    fn a_cleanup_waits_until_little_is_written() {
        let (mut cleanup, start) = (Cleanup::default(), Instant::now());
        let samples = [(0, 0), (2, 100), (3, 100), (4, 101), (5, 102)];
        let quiet = samples.map(|(seconds, mib)| cleanup.is_quiet(start + Duration::from_secs(seconds), mib * MIB));
        assert_eq!(quiet, [false, false, false, false, true]);
    }
}
