//! Infers the leader from received appends before Raft reports it.
//!
//! Raft reports a new leader only once this follower's vote for it is durable, which a stalled disk prevents.
//! Displaying the leader and forwarding requests to it do not require a vote, because only the leader of a term sends
//! appends in that term (RAFT-1).

use crate::rt;
use mareedb_ipc::wire::ReplicaId;
use std::time::{Duration, Instant};

/// The most recent leader that sent an append, and when its last append arrived.
pub struct LeaderHint {
    received: Instant,
    /// When the leader's last snapshot chunk arrived. A replica receives no appends during a snapshot transfer.
    chunk_received: Option<Instant>,
    /// The leader's term and id.
    leader: Option<(u64, ReplicaId)>,
    has_had_append: bool,
}

impl LeaderHint {
    /// Creates a hint without a leader. Silence is measured from now.
    pub fn none() -> LeaderHint {
        LeaderHint { received: rt::now(), chunk_received: None, leader: None, has_had_append: false }
    }

    /// Records a snapshot chunk. Chunks carry no term and do not prevent this replica from electing another leader.
    pub fn chunk_received(&mut self, from: ReplicaId) {
        if self.leader.is_some_and(|(_, leader)| leader == from) {
            self.chunk_received = Some(rt::now());
        }
    }

    /// Records an append from the leader of `term`. An append from a deposed leader that is not yet aware of its
    /// successor does not update the hint.
    pub fn append_received(&mut self, term: u64, from: ReplicaId) {
        self.has_had_append = true;
        self.record_contact(term, from);
    }

    /// Returns whether any append has arrived since the replica started.
    pub fn has_had_append(&self) -> bool {
        self.has_had_append
    }

    /// Records contact from a leader: an append, or a partition report, which counts as a heartbeat.
    pub fn record_contact(&mut self, term: u64, from: ReplicaId) {
        if self.leader.is_none_or(|(known, _)| known <= term) {
            self.received = rt::now();
            if self.leader != Some((term, from)) {
                self.chunk_received = None;
            }
            self.leader = Some((term, from));
        }
    }

    /// Returns whether a leader other than `replica` has been in contact within `lease`.
    pub fn is_led_by_other(&self, replica: ReplicaId, lease: Duration) -> bool {
        self.leader.is_some_and(|(_, leader)| leader != replica) && self.silence() < lease
    }

    /// Returns the time since the last contact from the leader.
    pub fn silence(&self) -> Duration {
        rt::now().saturating_duration_since(self.received)
    }

    /// Returns whether an append or a snapshot chunk from a leader has arrived within `timeout`.
    pub fn has_recent_contact(&self, timeout: Duration) -> bool {
        let last = self.chunk_received.max(Some(self.received));
        let is_recent = last.is_some_and(|at| rt::now().saturating_duration_since(at) < timeout);
        self.leader.is_some() && is_recent
    }

    /// Returns the latest leader and its term: Raft's `leader` and `term`, or the hint if it is newer.
    ///
    /// A hint older than `timeout` yields no leader, because the hinted leader may be down and has deposed the one that
    /// Raft knows.
    pub fn latest(&self, leader: Option<ReplicaId>, term: u64, timeout: Duration) -> (Option<ReplicaId>, u64) {
        match self.leader {
            Some((hinted, from)) if term < hinted || term == hinted && leader.is_none() => {
                (self.has_recent_contact(timeout).then_some(from), hinted)
            }
            _ => (leader, term),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(3600);

    #[test]
    fn hint_is_used_when_newer_than_the_raft_state() {
        let mut hint = LeaderHint::none();
        assert!(!hint.has_recent_contact(TIMEOUT), "no append has arrived");
        assert_eq!(hint.latest(Some(ReplicaId(1)), 2, TIMEOUT), (Some(ReplicaId(1)), 2));
        hint.append_received(3, ReplicaId(7));
        assert_eq!(hint.latest(Some(ReplicaId(1)), 2, TIMEOUT), (Some(ReplicaId(7)), 3));
        assert_eq!(hint.latest(None, 3, TIMEOUT), (Some(ReplicaId(7)), 3));
        // Raft's view of the same or a later term takes precedence.
        assert_eq!(hint.latest(Some(ReplicaId(7)), 3, TIMEOUT), (Some(ReplicaId(7)), 3));
        assert_eq!(hint.latest(None, 4, TIMEOUT), (None, 4));
    }

    #[test]
    fn stale_append_is_ignored_and_expired_hint_has_no_leader() {
        let mut hint = LeaderHint::none();
        hint.append_received(3, ReplicaId(7));
        hint.append_received(2, ReplicaId(5));
        assert_eq!(hint.latest(None, 2, TIMEOUT), (Some(ReplicaId(7)), 3));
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
        assert_eq!(hint.latest(Some(ReplicaId(5)), 2, TIMEOUT), (Some(ReplicaId(7)), 3));
    }

    /// A replica that is receiving its initial snapshot still knows where to forward requests.
    #[test]
    fn snapshot_chunks_refresh_the_hint_but_not_the_leader_contact() {
        let mut hint = LeaderHint::none();
        hint.append_received(3, ReplicaId(7));
        let silence = Duration::from_secs(1);
        hint.received -= silence;
        hint.chunk_received(ReplicaId(5));
        assert_eq!(hint.latest(None, 3, silence), (None, 3));
        hint.chunk_received(ReplicaId(7));
        assert_eq!(hint.latest(None, 3, silence), (Some(ReplicaId(7)), 3));
        assert!(hint.silence() >= silence);
    }
}
