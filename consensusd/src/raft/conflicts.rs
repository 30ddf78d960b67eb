//! RAFT-9: removes the entries that conflict with a snapshot, and no others, before openraft installs the snapshot.
//!
//! Left to itself, openraft 0.10.2 mishandles two logs:
//!
//! - If the log has a different entry at the snapshot's last index, it truncates everything after the local commit
//!   position. That can include a membership entry which it knows to be committed. A debug assertion fails, and a
//!   release build that crashes before the installation restarts with an older membership.
//! - If the log is shorter than the snapshot but ends in a later term, it truncates nothing. The last log id then goes
//!   backwards, and a debug assertion fails.
//!
//! This module, RAFT-9 and its planted faults can be deleted once a release of openraft contains the commits 184a90254
//! and da57e448e. Keep the simulation's schedules, which must then pass without the check of RAFT-9.

use super::Raft;
use super::convert::position;
use crate::messages::raft::AppendRequest;
use mareedb_ipc::wire::{LogPosition, Vote};
use mareedb_planted::planted;

/// Returns the lowest index at which a log provably differs from a snapshot that ends at `snapshot`. `entry_at` returns
/// the log's entry at an index, and `last` is its last index.
fn first_conflict(snapshot: LogPosition, last: u64, entry_at: impl Fn(u64) -> Option<LogPosition>) -> Option<u64> {
    let conflicts = |entry: &LogPosition| {
        let is_replaced = entry.index == snapshot.index && entry.term != snapshot.term;
        planted!(ConflictKept => let is_replaced = false);
        // Terms never decrease along a log, so no entry that the snapshot covers has a later term than its last one.
        let is_later = entry.term > snapshot.term;
        planted!(LaterTermKept => let is_later = false);
        is_replaced || is_later
    };
    let covered = (0..=last.min(snapshot.index)).rev().map_while(entry_at);
    covered.take_while(conflicts).last().map(|entry| entry.index)
}

impl Raft {
    /// Truncates the log at its first conflict with a snapshot from `leader`. Does nothing if that leader is deposed.
    pub(super) async fn truncate_conflicts(&self, leader: &Vote, snapshot: LogPosition) -> Result<(), String> {
        let empty_append = |previous| AppendRequest { vote: *leader, previous, entries: Vec::new(), committed: None };
        // After this heartbeat, no earlier leader can append another conflicting entry.
        self.append(empty_append(None)).await?;
        let found = self.inner.with_raft_state(move |state| {
            let log = &state.log_ids;
            first_conflict(snapshot, log.last()?.index, |index| log.get(index).as_ref().map(position))
        });
        if let Some(index) = found.await.map_err(|fatal| fatal.to_string())? {
            // An append whose previous entry does not match makes openraft truncate the log at that entry.
            self.append(empty_append(Some(LogPosition { term: snapshot.term, index }))).await?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn raft_9_only_entries_that_contradict_the_snapshot_conflict() {
        let snapshot = LogPosition { term: 3, index: 4 };
        // Each log starts at index 1, because entry 0 is purged.
        for (terms, expected) in [
            (&[1, 2][..], None),
            (&[1, 3, 3], None),
            (&[1, 2, 3, 3, 4, 5], None),
            (&[1, 2, 2, 2], Some(4)),
            (&[1, 2, 2, 2, 2, 4], Some(4)),
            (&[1, 4], Some(2)),
            (&[1, 3, 4, 5, 5], Some(3)),
            (&[4, 4], Some(1)),
        ] {
            let entry_at = |index| (1..).zip(terms).find(|(at, _)| *at == index);
            let entry_at = |index| entry_at(index).map(|(index, &term)| LogPosition { term, index });
            assert_eq!(first_conflict(snapshot, terms.len() as u64, entry_at), expected, "{terms:?}");
        }
    }
}
