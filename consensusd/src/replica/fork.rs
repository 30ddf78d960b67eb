//! TL-9: detects a leader that lacks an entry which this replica knows to be committed.
//!
//! Raft rules this out (RAFT-7), unless the disks of a majority were rolled back. This replica may then hold the only
//! copy of acknowledged writes, so it accepts nothing from that leader and goes into quarantine.

use super::Replica;
use crate::messages::raft::AppendRequest;
use mareedb_ipc::wire::LogPosition;
use mareedb_planted::planted;
use std::sync::atomic::Ordering;

/// Whether no log can contain both entries, because terms never decrease along a log.
fn contradicts(entry: LogPosition, committed: LogPosition) -> bool {
    entry.term > committed.term && entry.index <= committed.index
        || entry.term < committed.term && entry.index >= committed.index
}

impl Replica {
    /// Returns whether an append contradicts a committed entry, and records it if so.
    pub(super) fn detects_fork(&self, request: &AppendRequest) -> bool {
        planted!(ForkUnnoticed => return false);
        // A deposed leader may lack entries that were committed after its term.
        let Some(committed) = self.0.raft.committed_by_term(request.vote.term) else {
            return false;
        };
        let mut positions = request.previous.into_iter().chain(request.entries.iter().map(|entry| entry.position));
        let is_forked = positions.any(|entry| contradicts(entry, committed));
        if is_forked {
            self.0.is_forked.store(true, Ordering::Relaxed);
        }
        is_forked
    }

    /// Returns whether a leader has contradicted a committed entry since the last call.
    pub fn take_fork(&self) -> bool {
        self.0.is_forked.swap(false, Ordering::Relaxed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::members::InitialCluster;
    use crate::testing::{self, END, Follower, LEADER};
    use mareedb_ipc::wire::FIRST_DATA_GROUP;

    #[tokio::test]
    async fn tl_9_a_leader_that_lacks_a_committed_entry_is_detected() {
        let follower = Follower::start().await;
        let (replica, leader) = (&follower.replica, InitialCluster::replica(FIRST_DATA_GROUP, LEADER));
        replica.raft().wait_for(|status| status.committed == Some(END)).await;
        let (LogPosition { term, index }, later) = (END, END.term + 1);
        for (leader_term, (term, index), is_forked) in [
            (later, (term, index), false),
            (later, (later, index + 1), false),
            (later, (term - 1, index - 1), false),
            (later, (later, index), true),
            (later, (term - 1, index), true),
            (term - 1, (term - 1, index), false),
        ] {
            let (vote, previous) = (testing::leaders_vote(leader_term, leader), Some(LogPosition { term, index }));
            let request = AppendRequest { vote, previous, entries: Vec::new(), committed: None };
            assert_eq!(
                (replica.detects_fork(&request), replica.take_fork()),
                (is_forked, is_forked),
                "TL-9: {request:?}"
            );
        }
    }
}
