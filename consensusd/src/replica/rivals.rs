//! LIVE-22: lets only one of two replicas that campaign for a partition at the same time continue.
//!
//! Raft grants any number of pre-votes, so both would start an election and vote for themselves. With only a bare
//! majority online, neither could win, and each such round costs up to three election timeouts of backoff.

use super::Replica;
use crate::rpc::frame::Request;
use crate::rt;
use mareedb_ipc::wire::{LogPosition, ReplicaId};
use mareedb_planted::planted;
use std::time::{Duration, Instant};

/// A replica that asks for pre-votes, the term that it asks for, and the last entry of its log.
#[derive(Clone, Copy)]
struct Candidate {
    id: ReplicaId,
    term: u64,
    last: Option<LogPosition>,
}

/// The recent pre-votes of this replica and of others.
pub(super) struct Rivals {
    /// How long a pre-vote counts as being in progress. This covers a round trip, and is shorter than the time between
    /// two campaigns of one replica, so a replica that cannot win does not block the others.
    window: Duration,
    campaigned_at: Option<Instant>,
    /// The term that the latest campaign asked for. A rejection may have raised the replica's term since.
    campaign_term: u64,
    yielded_at: Option<Instant>,
}

impl Rivals {
    pub fn new(election_timeout: Duration) -> Rivals {
        Rivals { window: election_timeout / 2, campaigned_at: None, campaign_term: 0, yielded_at: None }
    }

    fn is_recent(&self, at: Option<Instant>, now: Instant) -> bool {
        planted!(RivalsIgnored => return false);
        at.is_some_and(|at| now.saturating_duration_since(at) < self.window)
    }

    fn record_campaign(&mut self, term: u64, now: Instant) {
        self.campaigned_at = Some(now);
        self.campaign_term = term;
    }

    /// Returns whether this replica should postpone its campaign in favour of another one.
    fn is_yielding(&self, now: Instant) -> bool {
        self.is_recent(self.yielded_at, now)
    }

    /// Records a pre-vote, and returns whether Raft may respond to it. Between equal logs, the lower id goes first.
    fn admit(&mut self, own: Candidate, other: Candidate, now: Instant) -> bool {
        // A rival in a later term rejects this replica's pre-vote, so that rival is the only one that can win.
        let is_first = other.last == own.last && own.id < other.id && other.term <= own.term;
        if is_first && self.is_recent(self.campaigned_at, now) {
            return false;
        }
        // Raft rejects a candidate with an older log.
        if other.last >= own.last {
            self.yielded_at = Some(now);
        }
        true
    }
}

impl Replica {
    /// Starts a campaign of a replica without timers.
    pub fn campaign(&self) {
        let term = self.0.raft.leadership().term + 1;
        self.0.rivals.lock().record_campaign(term, rt::now());
        self.0.raft.campaign_with_pre_vote();
    }

    /// Returns whether this replica has just received a pre-vote, and should let that campaign finish.
    pub fn yields_to_rival(&self) -> bool {
        self.0.rivals.lock().is_yielding(rt::now())
    }

    /// Records a request if it is another replica's campaign, and returns whether this replica's own one goes first.
    pub(super) fn precedes_rival(&self, from: ReplicaId, request: &Request) -> bool {
        let Request::PreVote(vote) = request else { return false };
        let other = Candidate { id: from, term: vote.vote.term, last: vote.last };
        let last = self.log().last();
        let mut rivals = self.0.rivals.lock();
        let own = Candidate { id: self.id(), term: rivals.campaign_term, last };
        // A pre-vote without a last log position is a leader querying the term.
        vote.last.is_some() && !rivals.admit(own, other, rt::now())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUT: Duration = Duration::from_millis(500);

    fn candidate(id: u64, index: u64) -> Candidate {
        Candidate { id: ReplicaId(id), term: 2, last: Some(LogPosition { term: 1, index }) }
    }

    /// Returns whether `own`, which has campaigned, would grant a pre-vote of `other` that arrives after `delay`.
    fn grants(own: Candidate, other: Candidate, delay: Duration) -> bool {
        let (mut rivals, start) = (Rivals::new(TIMEOUT), rt::now());
        rivals.record_campaign(own.term, start);
        rivals.admit(own, other, start + delay) && other.last >= own.last
    }

    /// LIVE-22
    #[test]
    fn live_22_exactly_one_of_two_concurrent_campaigns_continues() {
        let delay = TIMEOUT / 5;
        for (index, winner) in [(4, 1), (5, 1), (6, 2)] {
            let (one, two) = (candidate(1, 5), candidate(2, index));
            let granted = [grants(two, one, delay), grants(one, two, delay)];
            assert_eq!(granted, [winner == 1, winner == 2], "the campaigns would split the vote");
        }
        assert!(grants(candidate(1, 5), candidate(2, 5), TIMEOUT), "a failed campaign blocks the others");
    }

    /// LIVE-22
    #[test]
    fn a_replica_yields_briefly_to_a_candidate_that_can_win() {
        for (index, yields) in [(4, false), (5, true), (6, true)] {
            let (mut rivals, start) = (Rivals::new(TIMEOUT), rt::now());
            assert!(rivals.admit(candidate(1, 5), candidate(2, index), start));
            assert_eq!(rivals.is_yielding(start + TIMEOUT / 5), yields, "a candidate with {index} entries");
            assert!(!rivals.is_yielding(start + TIMEOUT));
        }
    }
}
