//! The state of a group's replica, as raft has it.

use super::C;
use super::convert::{from_membership, position};
use crate::messages::raft::{Membership, Place};
use mareedb_ipc::wire::{LogPosition, ReplicaId};
use openraft::alias::StoredMembershipOf;
use openraft::errors::Fatal;
use openraft::metrics::RaftMetrics;
use openraft::{Instant, ServerState};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// A replica's role in its group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum State {
    /// Replicates its log to the others.
    Leader,
    /// Asks for votes.
    Candidate,
    /// Follows, and votes.
    Follower,
    /// Follows, and does not vote; also a replica that has no members yet or has ended.
    Learner,
}

impl From<ServerState> for State {
    fn from(state: ServerState) -> State {
        match state {
            ServerState::Leader => State::Leader,
            ServerState::Candidate => State::Candidate,
            ServerState::Follower => State::Follower,
            ServerState::Learner | ServerState::Shutdown => State::Learner,
        }
    }
}

/// Leader and term: what the main loop looks at in every turn, since it costs little.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Leadership {
    /// This replica's role.
    pub state: State,
    /// The leader; `None`: this replica knows none.
    pub leader: Option<ReplicaId>,
    /// This replica's present term.
    pub term: u64,
}

/// Why a group runs no longer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Ended {
    /// The error as text.
    pub why: String,
    /// Whether its log or its state machine has failed.
    pub by_storage: bool,
}

/// The state of a replica at one moment.
#[derive(Clone, Debug)]
pub struct Status {
    /// Id of this replica.
    pub id: ReplicaId,
    /// This replica's role.
    pub state: State,
    /// The leader; `None`: this replica knows none.
    pub leader: Option<ReplicaId>,
    /// This replica's present term.
    pub term: u64,
    /// Index of the log's last entry.
    pub last: Option<u64>,
    /// The last entry that is known to be committed.
    pub committed: Option<LogPosition>,
    /// The last entry that is applied, as far as raft knows.
    pub applied: Option<LogPosition>,
    /// The last entry that the newest snapshot covers.
    pub snapshot: Option<LogPosition>,
    /// The last entry that was purged from the log.
    pub purged: Option<LogPosition>,
    /// The group's members.
    pub members: Members,
    /// Index of the last entry that each replica has acknowledged. Empty unless this replica leads.
    pub matched: BTreeMap<ReplicaId, Option<u64>>,
    /// Time since a majority last confirmed this leader.
    pub quorum_age: Option<Duration>,
    /// Set when the group runs no longer.
    pub ended: Option<Ended>,
}

impl Status {
    pub(super) fn of(metrics: &RaftMetrics<C>) -> Status {
        let at = |id: &Option<_>| id.as_ref().map(position);
        let replication = metrics.replication.iter().flatten();
        Status {
            id: ReplicaId(metrics.id),
            state: metrics.state.into(),
            leader: metrics.current_leader.map(ReplicaId),
            term: metrics.current_term,
            last: metrics.last_log_index,
            committed: at(&metrics.local_committed),
            applied: at(&metrics.last_applied),
            snapshot: at(&metrics.snapshot),
            purged: at(&metrics.purged),
            members: Members(metrics.membership_config.clone()),
            matched: replication.map(|(replica, id)| (ReplicaId(*replica), id.as_ref().map(|id| id.index))).collect(),
            quorum_age: metrics.last_quorum_acked.map(|at| at.elapsed()),
            ended: metrics
                .running_state
                .as_ref()
                .err()
                .map(|fatal| Ended { why: fatal.to_string(), by_storage: matches!(fatal, Fatal::StorageError(_)) }),
        }
    }

    /// Whether this replica leads.
    pub fn leads(&self) -> bool {
        self.state == State::Leader
    }
}

/// The members of a group. Cloning it gives another handle.
#[derive(Clone, Debug)]
pub struct Members(pub(super) Arc<StoredMembershipOf<C>>);

impl Members {
    /// All replicas with their nodes, learners included.
    pub fn all(&self) -> impl Iterator<Item = (ReplicaId, &Place)> {
        let all = self.0.nodes();
        all.map(|(replica, place)| (ReplicaId(*replica), place))
    }

    /// The node that holds a replica; `None`: it is no member.
    pub fn place(&self, replica: ReplicaId) -> Option<&Place> {
        self.0.get_node(&replica.0)
    }

    /// The replicas that vote; while members change, those of both configurations.
    pub fn voters(&self) -> BTreeSet<ReplicaId> {
        self.0.voter_ids().map(ReplicaId).collect()
    }

    /// The voters; two sets while they change.
    pub fn voter_sets(&self) -> Vec<Vec<ReplicaId>> {
        self.0.get_joint_config().iter().map(|voters| voters.iter().copied().map(ReplicaId).collect()).collect()
    }

    /// Voters and nodes, as entries have them.
    pub fn to_membership(&self) -> Membership {
        from_membership(self.0.membership())
    }

    /// The entry that has made them the members; `None`: there is none yet.
    pub fn since(&self) -> Option<LogPosition> {
        self.0.log_id().as_ref().map(position)
    }

    /// Whether `has` holds for a majority of the voters; while members change, for one of each configuration.
    pub fn is_majority(&self, has: impl Fn(ReplicaId) -> bool) -> bool {
        is_majority(self.0.get_joint_config(), has)
    }
}

fn is_majority(configurations: &[BTreeSet<u64>], has: impl Fn(ReplicaId) -> bool) -> bool {
    let is_in = |voters: &BTreeSet<u64>| {
        let having = voters.iter().filter(|voter| has(ReplicaId(**voter))).count();
        having > voters.len() / 2
    };
    configurations.iter().all(is_in)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_majority_is_one_of_each_configuration() {
        let before = BTreeSet::from([1, 2, 3]);
        let after = BTreeSet::from([3, 4, 5]);
        let both = [before.clone(), after];
        let has = |voters: &'static [u64]| move |voter: ReplicaId| voters.contains(&voter.0);
        assert!(is_majority(std::slice::from_ref(&before), has(&[1, 2])));
        assert!(!is_majority(&[before], has(&[1, 4, 5])));
        assert!(!is_majority(&both, has(&[1, 2])));
        assert!(is_majority(&both, has(&[1, 3, 4])));
        let four = BTreeSet::from([1, 2, 3, 4]);
        assert!(!is_majority(&[four], has(&[1, 2])), "half is none");
    }
}
