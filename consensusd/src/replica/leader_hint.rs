//! The leader hint: who leads, by the appends that have come, before raft names that leader.
//!
//! raft names a new leader once this follower's vote for it is durable, which a stalled disk prevents. Showing a leader and sending it
//! requests needs no vote: an append of a term comes from the leader of that term (RAFT-1).

use crate::rt;
use mareedb_ipc::wire::ReplicaId;
use std::time::{Duration, Instant};

/// The newest leader that sent an append, and when its last one came.
pub struct LeaderHint {
    received: Instant,
    /// When its last part of a snapshot came. A replica gets no appends meanwhile.
    part_received: Option<Instant>,
    /// Its term, and who it is.
    leader: Option<(u64, ReplicaId)>,
    has_had_append: bool,
}

impl LeaderHint {
    /// No append has come; silence is counted from now on.
    pub fn none() -> LeaderHint {
        LeaderHint { received: rt::now(), part_received: None, leader: None, has_had_append: false }
    }

    /// Notes a part of a snapshot, which names no term. It does not keep this replica from electing another leader.
    pub fn part_received(&mut self, from: ReplicaId) {
        if self.leader.is_some_and(|(_, leader)| leader == from) {
            self.part_received = Some(rt::now());
        }
    }

    /// Notes an append of the leader of a term. One of a deposed leader, which does not know of its successor yet, is ignored.
    pub fn append_received(&mut self, term: u64, from: ReplicaId) {
        self.has_had_append = true;
        self.heard(term, from);
    }

    /// Whether any append has come since the replica started.
    pub fn has_had_append(&self) -> bool {
        self.has_had_append
    }

    /// Notes an append, or the report of a partition's leader, which stands for a heartbeat.
    pub fn heard(&mut self, term: u64, from: ReplicaId) {
        if self.leader.is_none_or(|(known, _)| known <= term) {
            self.received = rt::now();
            if self.leader != Some((term, from)) {
                self.part_received = None;
            }
            self.leader = Some((term, from));
        }
    }

    /// Whether a leader other than this replica was heard within `lease`.
    pub fn is_led_by_other(&self, replica: ReplicaId, lease: Duration) -> bool {
        self.leader.is_some_and(|(_, leader)| leader != replica) && self.silence() < lease
    }

    /// The time since that leader was last heard.
    pub fn silence(&self) -> Duration {
        rt::now().saturating_duration_since(self.received)
    }

    /// Whether a leader's appends or parts of a snapshot have come within `patience`.
    pub fn is_heard(&self, patience: Duration) -> bool {
        let last = self.part_received.max(Some(self.received));
        let is_recent = last.is_some_and(|at| rt::now().saturating_duration_since(at) < patience);
        self.leader.is_some() && is_recent
    }

    /// The latest leader and its term: raft's (`leader`, `term`), or the hint if that is newer. A hint that is older than `patience` names
    /// nobody: that leader may be gone, and raft's was deposed by it.
    pub fn latest(&self, leader: Option<ReplicaId>, term: u64, patience: Duration) -> (Option<ReplicaId>, u64) {
        match self.leader {
            Some((hinted, from)) if term < hinted || term == hinted && leader.is_none() => {
                (self.is_heard(patience).then_some(from), hinted)
            }
            _ => (leader, term),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PATIENCE: Duration = Duration::from_secs(3600);

    #[test]
    fn a_hint_of_a_later_term_or_of_a_leader_that_raft_does_not_name_yet_counts() {
        let mut hint = LeaderHint::none();
        assert!(!hint.is_heard(PATIENCE), "nothing has come");
        assert_eq!(hint.latest(Some(ReplicaId(1)), 2, PATIENCE), (Some(ReplicaId(1)), 2));
        hint.append_received(3, ReplicaId(7));
        assert_eq!(hint.latest(Some(ReplicaId(1)), 2, PATIENCE), (Some(ReplicaId(7)), 3));
        assert_eq!(hint.latest(None, 3, PATIENCE), (Some(ReplicaId(7)), 3));
        // What raft knows of the same term or a later one stands.
        assert_eq!(hint.latest(Some(ReplicaId(7)), 3, PATIENCE), (Some(ReplicaId(7)), 3));
        assert_eq!(hint.latest(None, 4, PATIENCE), (None, 4));
    }

    #[test]
    fn an_append_of_an_earlier_leader_is_ignored_and_an_old_hint_names_nobody() {
        let mut hint = LeaderHint::none();
        hint.append_received(3, ReplicaId(7));
        hint.append_received(2, ReplicaId(5));
        assert_eq!(hint.latest(None, 2, PATIENCE), (Some(ReplicaId(7)), 3));
        assert_eq!(hint.latest(Some(ReplicaId(5)), 2, Duration::ZERO), (None, 3));
    }

    #[test]
    fn an_append_of_a_deposed_leader_does_not_refresh_the_hint() {
        let mut hint = LeaderHint::none();
        hint.append_received(3, ReplicaId(7));
        let silence = Duration::from_secs(1);
        hint.received -= silence;
        hint.append_received(2, ReplicaId(5));
        assert_eq!(hint.latest(Some(ReplicaId(5)), 2, silence), (None, 3));
        assert!(hint.silence() >= silence);
        hint.append_received(3, ReplicaId(7));
        assert_eq!(hint.latest(Some(ReplicaId(5)), 2, PATIENCE), (Some(ReplicaId(7)), 3));
    }

    /// A replica that gets its first copy of the data knows whom to ask.
    #[test]
    fn parts_of_a_snapshot_keep_the_hint_fresh_and_not_the_leader() {
        let mut hint = LeaderHint::none();
        hint.append_received(3, ReplicaId(7));
        let silence = Duration::from_secs(1);
        hint.received -= silence;
        hint.part_received(ReplicaId(5));
        assert_eq!(hint.latest(None, 3, silence), (None, 3));
        hint.part_received(ReplicaId(7));
        assert_eq!(hint.latest(None, 3, silence), (Some(ReplicaId(7)), 3));
        assert!(hint.silence() >= silence);
    }
}
