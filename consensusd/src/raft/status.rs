//! The Raft state of a replica.

use super::C;
use super::convert::{from_membership, position};
use crate::messages::raft::{Membership, ReplicaLocation};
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
    /// Replicates its log to the other replicas.
    Leader,
    /// Requests votes in an election.
    Candidate,
    /// Receives the log and votes.
    Follower,
    /// Receives the log but does not vote. Also used for a replica that has no membership yet or has stopped.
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

/// The leader and term. They are cheap to read, so the main loop checks them in every iteration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Leadership {
    /// This replica's role.
    pub state: State,
    /// The leader, if known.
    pub leader: Option<ReplicaId>,
    /// This replica's current term.
    pub term: u64,
}

/// The reason a group has stopped.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StopReason {
    /// The error message.
    pub message: String,
    /// Whether the failure occurred in the log or the state machine.
    pub is_storage_error: bool,
}

/// A point-in-time view of a replica's state.
#[derive(Clone, Debug)]
pub struct Status {
    /// Id of this replica.
    pub id: ReplicaId,
    /// This replica's role.
    pub state: State,
    /// The leader, if known.
    pub leader: Option<ReplicaId>,
    /// This replica's current term.
    pub term: u64,
    /// The last log index.
    pub last: Option<u64>,
    /// The last entry that is known to be committed.
    pub committed: Option<LogPosition>,
    /// The last entry that Raft knows to be applied.
    pub applied: Option<LogPosition>,
    /// The last entry that the newest snapshot covers.
    pub snapshot: Option<LogPosition>,
    /// The last entry that was purged from the log.
    pub purged: Option<LogPosition>,
    /// The group's members.
    pub members: Members,
    /// The match index of each replica. Empty unless this replica is the leader.
    pub matched: BTreeMap<ReplicaId, Option<u64>>,
    /// Time since a majority last confirmed this leader.
    pub quorum_age: Option<Duration>,
    /// Set once the group has stopped.
    pub stopped: Option<StopReason>,
}

impl Status {
    pub(super) fn from_metrics(metrics: &RaftMetrics<C>) -> Status {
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
            stopped: metrics.running_state.as_ref().err().map(|fatal| StopReason {
                message: fatal.to_string(),
                is_storage_error: matches!(fatal, Fatal::StorageError(_)),
            }),
        }
    }

    /// Returns whether this replica is the leader.
    pub fn is_leader(&self) -> bool {
        self.state == State::Leader
    }
}

/// The membership configuration of a group. Cloning is cheap.
#[derive(Clone, Debug)]
pub struct Members(pub(super) Arc<StoredMembershipOf<C>>);

impl Members {
    /// Returns all replicas, including learners, with their locations.
    pub fn all(&self) -> impl Iterator<Item = (ReplicaId, &ReplicaLocation)> {
        let all = self.0.nodes();
        all.map(|(replica, location)| (ReplicaId(*replica), location))
    }

    /// Returns the location of a replica, or `None` if it is not a member.
    pub fn location(&self, replica: ReplicaId) -> Option<&ReplicaLocation> {
        self.0.get_node(&replica.0)
    }

    /// Returns the voters. During joint consensus, this is the union of both configurations.
    pub fn voters(&self) -> BTreeSet<ReplicaId> {
        self.0.voter_ids().map(ReplicaId).collect()
    }

    /// Returns the voter sets: one, or two during joint consensus.
    pub fn voter_sets(&self) -> Vec<Vec<ReplicaId>> {
        self.0.get_joint_config().iter().map(|voters| voters.iter().copied().map(ReplicaId).collect()).collect()
    }

    /// Returns the configuration in the form that is stored in log entries.
    pub fn to_membership(&self) -> Membership {
        from_membership(self.0.membership())
    }

    /// Returns the position of the entry that established this configuration, or `None` if there is none yet.
    pub fn since(&self) -> Option<LogPosition> {
        self.0.log_id().as_ref().map(position)
    }

    /// Returns whether `predicate` holds for a majority of the voters. Joint consensus requires a majority in each
    /// configuration.
    pub fn is_majority(&self, predicate: impl Fn(ReplicaId) -> bool) -> bool {
        is_majority(self.0.get_joint_config(), predicate)
    }
}

fn is_majority(configurations: &[BTreeSet<u64>], predicate: impl Fn(ReplicaId) -> bool) -> bool {
    let has_majority = |voters: &BTreeSet<u64>| {
        let count = voters.iter().filter(|voter| predicate(ReplicaId(**voter))).count();
        count > voters.len() / 2
    };
    configurations.iter().all(has_majority)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn joint_consensus_requires_a_majority_in_each_configuration() {
        let before = BTreeSet::from([1, 2, 3]);
        let after = BTreeSet::from([3, 4, 5]);
        let both = [before.clone(), after];
        let has = |voters: &'static [u64]| move |voter: ReplicaId| voters.contains(&voter.0);
        assert!(is_majority(std::slice::from_ref(&before), has(&[1, 2])));
        assert!(!is_majority(&[before], has(&[1, 4, 5])));
        assert!(!is_majority(&both, has(&[1, 2])));
        assert!(is_majority(&both, has(&[1, 3, 4])));
        let four = BTreeSet::from([1, 2, 3, 4]);
        assert!(!is_majority(&[four], has(&[1, 2])), "half of the voters is not a majority");
    }
}
