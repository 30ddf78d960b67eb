//! Tracks members that are catching up after a snapshot and need the entries that follow it.
//!
//! Entries written during a snapshot transfer must stay in the log until the receiver has them. Otherwise the receiver
//! needs one snapshot after another and never catches up under write load (LIVE-4). This retention is bounded, so that
//! a member that never catches up cannot fill the disk.

use crate::rt;
use mareedb_ipc::wire::ReplicaId;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// How long the log retains the entries that a snapshot's receiver is missing. The period starts on delivery and
/// restarts whenever a check finds that the receiver's match index has advanced.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(30);
/// The progress from which a transfer takes precedence over a leadership change that can wait.
const ADVANCED_BYTES: u64 = 16 << 20;

/// The members that are catching up. Clones share the same state.
#[derive(Clone, Default)]
pub struct CatchingUp(Arc<Shared>);

#[derive(Default)]
struct Shared {
    members: Mutex<Members>,
    /// The log no longer retains entries for members whose match index is below this index. 0 excludes no member.
    given_up_below: AtomicU64,
}

#[derive(Default)]
struct Members {
    next: u64,
    /// The receivers, by snapshot transfer number.
    receivers: BTreeMap<u64, Receiver>,
}

struct Receiver {
    replica: ReplicaId,
    snapshot: u64,
    /// The highest match index observed in any check.
    matched: Option<u64>,
    /// When log retention for the receiver expires, or `None` while the snapshot is being sent.
    until: Option<Instant>,
    /// The number of snapshot bytes that the receiver has accepted.
    bytes: u64,
}

/// A guard for a snapshot transfer in progress. If it is dropped before delivery, the log retains nothing for the
/// transfer, because the next snapshot will cover more entries.
#[must_use = "dropping the guard marks the snapshot transfer as aborted"]
pub(super) struct SendingSnapshot {
    catching_up: CatchingUp,
    number: u64,
}

impl CatchingUp {
    /// Registers the transfer of a snapshot that ends at index `last`, replacing any earlier transfer to the same
    /// member.
    pub(super) fn start_snapshot(&self, replica: ReplicaId, last: u64) -> SendingSnapshot {
        let mut members = self.0.members.lock();
        members.receivers.retain(|_, receiver| receiver.replica != replica);
        let number = members.next;
        members.next += 1;
        let receiver = Receiver { replica, snapshot: last, matched: None, until: None, bytes: 0 };
        members.receivers.insert(number, receiver);
        SendingSnapshot { catching_up: self.clone(), number }
    }

    /// Returns the last index that all catching-up members have, or `None` if no member is catching up. The log may be
    /// purged up to this index.
    ///
    /// `matched` returns a member's match index. Members that are missing entries up to `purged` are ignored, because
    /// they need another snapshot anyway.
    pub fn common_entry(&self, purged: Option<u64>, matched: impl Fn(ReplicaId) -> Option<u64>) -> Option<u64> {
        let mut members = self.0.members.lock();
        members.common_entry(rt::now(), purged, matched)
    }

    /// Returns how many bytes of a snapshot a member has accepted, or `None` if none is being sent to it.
    pub(super) fn sent_bytes(&self, replica: ReplicaId) -> Option<u64> {
        let members = self.0.members.lock();
        let mut receivers = members.receivers.values();
        receivers.find(|it| it.replica == replica && it.until.is_none()).map(|it| it.bytes)
    }

    /// Estimates how much of the group's `size` bytes a new member has, given its match index.
    pub fn copied_bytes(&self, replica: ReplicaId, matched: Option<u64>, size: u64) -> u64 {
        self.sent_bytes(replica).or(matched.map(|_| size)).unwrap_or(0).min(size)
    }

    /// LIVE-15: returns whether a new leader would have to repeat a substantial part of a snapshot transfer.
    pub fn has_advanced_transfer(&self) -> bool {
        let members = self.0.members.lock();
        members.receivers.values().any(|it| it.until.is_none() && it.bytes >= ADVANCED_BYTES)
    }

    /// Records that a member has accepted a snapshot chunk.
    pub(super) fn chunk_accepted(&self, replica: ReplicaId, bytes: u64) {
        let mut members = self.0.members.lock();
        for receiver in members.receivers.values_mut() {
            if receiver.replica == replica {
                receiver.bytes += bytes;
            }
        }
    }

    /// Stops retaining entries for members that are missing the entry at `index`. Pass 0 to exclude no member.
    pub fn give_up_below(&self, index: u64) {
        self.0.given_up_below.store(index, Ordering::Relaxed);
    }

    /// Returns whether the log no longer retains entries for a member with the given match index.
    pub(super) fn is_given_up(&self, matched: u64) -> bool {
        matched < self.0.given_up_below.load(Ordering::Relaxed)
    }
}

impl Members {
    fn common_entry(
        &mut self,
        now: Instant,
        purged: Option<u64>,
        matched: impl Fn(ReplicaId) -> Option<u64>,
    ) -> Option<u64> {
        self.receivers.retain(|_, receiver| {
            let match_index = matched(receiver.replica);
            if match_index > receiver.matched {
                receiver.matched = match_index;
                receiver.until = receiver.until.map(|_| now + CATCH_UP_TIMEOUT);
            }
            receiver.until.is_none_or(|until| now < until)
        });
        let last = |receiver: &Receiver| Some(receiver.snapshot).max(matched(receiver.replica));
        self.receivers.values().filter_map(last).filter(|last| Some(*last) >= purged).min()
    }
}

impl SendingSnapshot {
    pub(super) fn delivered(&self) {
        let mut members = self.catching_up.0.members.lock();
        if let Some(receiver) = members.receivers.get_mut(&self.number) {
            receiver.until = Some(rt::now() + CATCH_UP_TIMEOUT);
        }
    }
}

impl Drop for SendingSnapshot {
    fn drop(&mut self) {
        let number = self.number;
        let mut members = self.catching_up.0.members.lock();
        members.receivers.retain(|at, receiver| *at != number || receiver.until.is_some());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NO_MATCH: fn(ReplicaId) -> Option<u64> = |_| None;

    #[test]
    fn entries_after_a_snapshot_are_kept_until_its_receiver_has_them() {
        let catching_up = CatchingUp::default();
        assert_eq!(catching_up.common_entry(None, NO_MATCH), None);
        let sending = catching_up.start_snapshot(ReplicaId(2), 10);
        assert_eq!(catching_up.common_entry(Some(10), NO_MATCH), Some(10));
        assert_eq!(
            catching_up.common_entry(Some(11), NO_MATCH),
            None,
            "the entries after the snapshot are already purged"
        );
        // A retry starts with a newer snapshot.
        assert_eq!(catching_up.sent_bytes(ReplicaId(2)), Some(0));
        drop(sending);
        assert_eq!(catching_up.common_entry(None, NO_MATCH), None);
        assert_eq!(catching_up.sent_bytes(ReplicaId(2)), None);
        let first = catching_up.start_snapshot(ReplicaId(2), 20);
        let second = catching_up.start_snapshot(ReplicaId(2), 30);
        drop(first);
        assert_eq!(catching_up.common_entry(None, NO_MATCH), Some(30));
        second.delivered();
        drop(second);
        assert_eq!(catching_up.common_entry(None, NO_MATCH), Some(30));
        let other = catching_up.start_snapshot(ReplicaId(3), 35);
        let matched = |replica: ReplicaId| (replica == ReplicaId(2)).then_some(40);
        assert_eq!(catching_up.common_entry(None, matched), Some(35));
        drop(other);
        assert_eq!(catching_up.common_entry(None, matched), Some(40));
        let later = rt::now() + CATCH_UP_TIMEOUT;
        let mut members = catching_up.0.members.lock();
        assert_eq!(members.common_entry(later, None, matched), None);
    }

    #[test]
    fn log_is_retained_while_a_receiver_makes_progress() {
        let catching_up = CatchingUp::default();
        let sending = catching_up.start_snapshot(ReplicaId(2), 10);
        sending.delivered();
        drop(sending);
        let delivered_at = rt::now();
        let mut members = catching_up.0.members.lock();
        let mut common_entry = |seconds, matched| {
            let now = delivered_at + Duration::from_secs(seconds);
            members.common_entry(now, None, |_| Some(matched))
        };
        assert_eq!(common_entry(20, 15), Some(15));
        assert_eq!(common_entry(40, 15), Some(15), "the receiver has made progress since the delivery");
        assert_eq!(common_entry(50, 15), None, "the receiver has made no further progress");
    }

    #[test]
    fn a_snapshot_transfer_shows_its_progress_until_it_ends() {
        let (catching_up, member, size) = (CatchingUp::default(), ReplicaId(2), 3 * ADVANCED_BYTES);
        let progress = |matched| (catching_up.copied_bytes(member, matched, size), catching_up.has_advanced_transfer());
        let aborted = catching_up.start_snapshot(member, 10);
        catching_up.chunk_accepted(member, 5);
        assert_eq!(progress(None), (5, false));
        catching_up.chunk_accepted(member, ADVANCED_BYTES);
        assert_eq!(progress(None), (ADVANCED_BYTES + 5, true));
        drop(aborted);
        assert_eq!(progress(None), (0, false));
        let sending = catching_up.start_snapshot(member, 20);
        catching_up.chunk_accepted(member, 2 * size);
        assert_eq!(progress(None), (size, true), "a snapshot also contains the history");
        sending.delivered();
        assert_eq!(progress(Some(20)), (size, false));
    }

    #[test]
    fn members_missing_purged_entries_are_given_up() {
        let catching_up = CatchingUp::default();
        assert!(!catching_up.is_given_up(0));
        catching_up.give_up_below(5);
        assert!(catching_up.is_given_up(4) && !catching_up.is_given_up(5));
        catching_up.give_up_below(0);
        assert!(!catching_up.is_given_up(0));
    }
}
