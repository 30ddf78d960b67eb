//! Members that are catching up after a snapshot, and need the entries that came after it.
//!
//! Entries that are written while a snapshot is sent have to stay in the log until its receiver has them: otherwise it needs another snapshot,
//! and another one, and never catches up while others write (LIVE-4). So the log keeps the entries that such members lack, within bounds: a
//! member that never catches up must not fill the disk.

use crate::rt;
use mareedb_ipc::wire::ReplicaId;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// For so long after a snapshot was delivered, and after each check at which its receiver has matched more, the log keeps the entries that it
/// lacks.
const CATCH_UP: Duration = Duration::from_secs(30);

/// The members that are catching up. Cloning it gives another handle.
#[derive(Clone, Default)]
pub struct CatchingUp(Arc<Shared>);

#[derive(Default)]
struct Shared {
    members: Mutex<Members>,
    /// The log waits no longer for a member that lacks this entry; 0: it waits for all.
    given_up_below: AtomicU64,
}

#[derive(Default)]
struct Members {
    next: u64,
    /// By the number of the snapshot.
    receivers: BTreeMap<u64, Receiver>,
}

struct Receiver {
    replica: ReplicaId,
    snapshot: u64,
    /// The last entry that it had acknowledged at any check.
    matched: Option<u64>,
    /// Until when the log waits for the receiver; `None`: the snapshot is being sent.
    until: Option<Instant>,
    /// Bytes of the snapshot that it has taken.
    bytes: u64,
}

/// A snapshot that is being sent. If this is dropped before the snapshot is delivered, the log keeps nothing for it: the next one covers more.
#[must_use = "dropping it means that the snapshot is not sent"]
pub(super) struct SendingSnapshot {
    catching_up: CatchingUp,
    number: u64,
}

impl CatchingUp {
    /// To be called when a snapshot up to `last` is sent to a member. It replaces an earlier one.
    pub(super) fn begin_snapshot(&self, replica: ReplicaId, last: u64) -> SendingSnapshot {
        let mut members = self.0.members.lock();
        members.receivers.retain(|_, receiver| receiver.replica != replica);
        let number = members.next;
        members.next += 1;
        let receiver = Receiver { replica, snapshot: last, matched: None, until: None, bytes: 0 };
        members.receivers.insert(number, receiver);
        SendingSnapshot { catching_up: self.clone(), number }
    }

    /// The last entry that all of them have, up to which the log may be purged; `None`: no member is catching up. `matched`: the last entry that a
    /// member has acknowledged. A member that lacks entries up to `purged` is left out: it needs another snapshot in any case.
    pub fn common_entry(&self, purged: Option<u64>, matched: impl Fn(ReplicaId) -> Option<u64>) -> Option<u64> {
        let mut members = self.0.members.lock();
        members.common_entry(rt::now(), purged, matched)
    }

    /// Bytes of the last snapshot that a member has taken; 0: it needed none lately.
    pub fn sent_bytes(&self, replica: ReplicaId) -> u64 {
        let members = self.0.members.lock();
        let mut receivers = members.receivers.values();
        let receiver = receivers.find(|receiver| receiver.replica == replica);
        receiver.map_or(0, |receiver| receiver.bytes)
    }

    /// Whether a snapshot is being sent to a member.
    pub(super) fn gets_snapshot(&self, replica: ReplicaId) -> bool {
        let members = self.0.members.lock();
        let mut receivers = members.receivers.values();
        receivers.any(|receiver| receiver.replica == replica && receiver.until.is_none())
    }

    /// Notes that a member has taken a part of its snapshot.
    pub(super) fn part_taken(&self, replica: ReplicaId, bytes: u64) {
        let mut members = self.0.members.lock();
        for receiver in members.receivers.values_mut() {
            if receiver.replica == replica {
                receiver.bytes += bytes;
            }
        }
    }

    /// The log waits no longer for members that lack the entry `index`; 0: it waits for all.
    pub fn give_up_below(&self, index: u64) {
        self.0.given_up_below.store(index, Ordering::Relaxed);
    }

    /// Whether the log waits no longer for a member with entries up to `matched`.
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
            let found = matched(receiver.replica);
            if found > receiver.matched {
                receiver.matched = found;
                receiver.until = receiver.until.map(|_| now + CATCH_UP);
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
            receiver.until = Some(rt::now() + CATCH_UP);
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

    const NOBODY: fn(ReplicaId) -> Option<u64> = |_| None;

    #[test]
    fn entries_after_a_snapshot_are_kept_until_its_receiver_has_them() {
        let catching_up = CatchingUp::default();
        assert_eq!(catching_up.common_entry(None, NOBODY), None);
        let sending = catching_up.begin_snapshot(ReplicaId(2), 10);
        assert_eq!(catching_up.common_entry(Some(10), NOBODY), Some(10));
        assert_eq!(catching_up.common_entry(Some(11), NOBODY), None, "it comes too late");
        // Another attempt begins with a later snapshot.
        assert!(catching_up.gets_snapshot(ReplicaId(2)));
        drop(sending);
        assert_eq!(catching_up.common_entry(None, NOBODY), None);
        assert!(!catching_up.gets_snapshot(ReplicaId(2)));
        let first = catching_up.begin_snapshot(ReplicaId(2), 20);
        let second = catching_up.begin_snapshot(ReplicaId(2), 30);
        drop(first);
        assert_eq!(catching_up.common_entry(None, NOBODY), Some(30));
        second.delivered();
        drop(second);
        assert_eq!(catching_up.common_entry(None, NOBODY), Some(30));
        let other = catching_up.begin_snapshot(ReplicaId(3), 35);
        let matched = |replica: ReplicaId| (replica == ReplicaId(2)).then_some(40);
        assert_eq!(catching_up.common_entry(None, matched), Some(35));
        drop(other);
        assert_eq!(catching_up.common_entry(None, matched), Some(40));
        let later = rt::now() + CATCH_UP;
        let mut members = catching_up.0.members.lock();
        assert_eq!(members.common_entry(later, None, matched), None);
    }

    #[test]
    fn the_log_waits_as_long_as_a_receiver_makes_progress() {
        let catching_up = CatchingUp::default();
        let sending = catching_up.begin_snapshot(ReplicaId(2), 10);
        sending.delivered();
        drop(sending);
        let came = rt::now();
        let mut members = catching_up.0.members.lock();
        let mut common_entry = |seconds, matched| {
            let now = came + Duration::from_secs(seconds);
            members.common_entry(now, None, |_| Some(matched))
        };
        assert_eq!(common_entry(20, 15), Some(15));
        assert_eq!(common_entry(40, 15), Some(15), "it has made progress since the delivery");
        assert_eq!(common_entry(50, 15), None, "it has made none since");
    }

    #[test]
    fn members_that_lack_purged_entries_are_given_up() {
        let catching_up = CatchingUp::default();
        assert!(!catching_up.is_given_up(0));
        catching_up.give_up_below(5);
        assert!(catching_up.is_given_up(4) && !catching_up.is_given_up(5));
        catching_up.give_up_below(0);
        assert!(!catching_up.is_given_up(0));
    }
}
