//! Fast elections, in which followers do not wait for the leader's lease to expire if its node refuses connections.
//!
//! The supervisor keeps a node's ports open when its daemons die, so a *refused* connection is strong evidence that the
//! whole node is down. A follower whose connection to the leader's node is refused polls the other voters, without
//! changing any term. A voter confirms only if it still has the same leader in the same term, and its own connection
//! has also been refused since that node's last frame. Once a quorum confirms, only the confirming voter with the most
//! up-to-date log campaigns, with ties broken by fitness to lead and then by the smallest name. It requests votes that
//! ignore the lease, but a voter without its own evidence still honours the lease.
//!
//! Safety does not depend on this mechanism: votes are counted as in any election (RAFT-1), and reads never rely on a
//! lease (RAFT-4). At worst, false evidence causes an unnecessary election.

use super::{Candidacy, Replica};
use crate::raft::State;
use crate::rpc::frame::{Request, Response, Route};
use crate::rt;
use mareedb_ipc::wire::peer::PeerChannel;
use mareedb_ipc::wire::stable::command::Cause;
use mareedb_ipc::wire::{LogPosition, ReplicaId};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// How long a poll waits for a voter.
const POLL_TIMEOUT: Duration = Duration::from_millis(200);
/// The delay between polls. The followers' connections are refused a few milliseconds apart.
const POLL_INTERVAL: Duration = Duration::from_millis(15);
/// The number of polls before falling back to the normal election timeout.
const POLLS_MAX: usize = 20;

/// Allows only one fast election per group at a time. Otherwise every refused connection would start one.
#[derive(Default)]
pub(crate) struct FastElection(Arc<AtomicBool>);

/// A guard that is held while a fast election runs.
pub(crate) struct Running(Arc<AtomicBool>);

impl FastElection {
    /// Acquires the guard, or returns `None` if a fast election is already running.
    fn try_start(&self) -> Option<Running> {
        let idle = !self.0.swap(true, Ordering::Relaxed);
        idle.then(|| Running(self.0.clone()))
    }
}
impl Drop for Running {
    fn drop(&mut self) {
        self.0.store(false, Ordering::Relaxed);
    }
}

/// The rank of a voter: the most up-to-date log wins, then fitness to lead, then the smallest name.
type Rank = (Option<LogPosition>, bool, Reverse<String>);

impl Replica {
    /// Returns whether `leader` is the group's leader in `term` and its node has refused a connection from this node.
    pub(crate) fn confirms_leader_down(&self, leader: ReplicaId, term: u64) -> bool {
        let leadership = self.raft().leadership();
        let members = self.raft().members();
        let location = members.location(leader);
        leadership.term == term
            && leadership.leader == Some(leader)
            && location
                .is_some_and(|location| self.rpc().down_nodes().is_down(&self.rpc().addresses().resolve(location)))
    }

    /// Returns this replica's last log position and its node's name, which are used to rank it.
    pub(crate) fn rank_inputs(&self) -> (Option<LogPosition>, String) {
        let members = self.raft().members();
        let name = members.location(self.id()).map(|location| location.name.clone());
        (self.log().last(), name.unwrap_or_default())
    }

    /// Handles a refused connection to `addr` by starting a fast election if that is the leader's address.
    pub fn suspect(&self, addr: &str) {
        let (leadership, members) = (self.raft().leadership(), self.raft().members());
        let is_at_addr = |leader: &ReplicaId| {
            let location = members.location(*leader);
            *leader != self.id() && location.is_some_and(|location| self.rpc().addresses().resolve(location) == addr)
        };
        let Some(leader) = leadership.leader.filter(is_at_addr) else {
            return;
        };
        let Some(running) = self.fast_election().try_start() else {
            return;
        };
        let (replica, term) = (self.clone(), leadership.term);
        self.thread().spawn(async move {
            replica.replace_leader(leader, term).await;
            drop(running);
        });
    }

    /// Polls the other voters until this replica campaigns or falls back to the normal election timeout.
    async fn replace_leader(&self, leader: ReplicaId, term: u64) {
        for _ in 0..POLLS_MAX {
            let members = self.raft().members();
            let voters = members.voters();
            if self.raft().leadership().state != State::Follower
                || self.candidacy() == Candidacy::No
                || !voters.contains(&self.id())
                || !self.confirms_leader_down(leader, term)
            {
                return;
            }
            let (last, name) = self.rank_inputs();
            let own: Rank = (last, self.candidacy() == Candidacy::Yes, Reverse(name));
            let others = self.poll(&voters, leader, term).await;
            // During a joint membership change, the election needs a majority of both voter sets.
            let has_quorum = members.is_majority(|voter| voter == self.id() || others.contains_key(&voter));
            if has_quorum && self.confirms_leader_down(leader, term) {
                // All polling voters see the same ranks, so only one campaigns. If two or none do, the normal election
                // timeout resolves it.
                if others.values().all(|rank| *rank < own) {
                    tracing::info!(group = %self.group(), %leader, term, "the leader's node is down: starting an election");
                    if let Some(location) = members.location(leader) {
                        self.election_cause().set_campaign(Cause::Refused(location.node));
                    }
                    self.rpc().down_nodes().start_election(self.group());
                    if let Err(error) = self.raft().campaign().await {
                        tracing::warn!(%error, "failed to start an election");
                    }
                    return;
                }
            }
            rt::sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns the other voters that confirm that the leader is down, with their ranks.
    async fn poll(&self, voters: &BTreeSet<ReplicaId>, leader: ReplicaId, term: u64) -> BTreeMap<ReplicaId, Rank> {
        let members = self.raft().members();
        let polls = voters
            .iter()
            .filter(|voter| **voter != leader && **voter != self.id())
            .filter_map(|voter| Some((*voter, self.rpc().addresses().resolve(members.location(*voter)?))))
            .map(|(voter, addr)| async move {
                let route = Route { from: self.id(), to: voter, ..self.route() };
                let request = Request::LeaderDown { leader, term };
                let call = self.rpc().call(PeerChannel::Peer, &addr, route, request);
                match rt::timeout(POLL_TIMEOUT, call).await {
                    Ok(Ok(Response::LeaderDown { confirmed: true, last, fit, name })) => {
                        Some((voter, (last, fit, Reverse(name))))
                    }
                    _ => None,
                }
            });
        futures::future::join_all(polls).await.into_iter().flatten().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::members::InitialCluster;
    use crate::messages::raft::{Membership, ReplicaLocation};
    use crate::testing::{self, Follower};
    use mareedb_ipc::wire::{FIRST_DATA_GROUP, NodeId, decode, encode};

    /// Returns whether node 2 campaigns after one poll while the voters change from nodes 1 to 3 to `new_voters`.
    async fn campaigns_in_joint_change(new_voters: [u64; 3], confirming: &[u64]) -> bool {
        let id = |node| InitialCluster::replica(FIRST_DATA_GROUP, NodeId(node));
        let mut state = testing::state(FIRST_DATA_GROUP);
        let (_, stored) = state.applied.membership.as_mut().unwrap();
        let mut joint: Membership = decode(stored).unwrap();
        joint.voters.push(new_voters.map(id).into());
        for node in new_voters {
            let (name, addr) = (format!("node{node}"), format!("node{node}:7001"));
            let location = ReplicaLocation { node: NodeId(node), name, addr, rest_addr: String::new() };
            joint.locations.entry(id(node)).or_insert(location);
        }
        *stored = encode(&joint).into();
        state.persisted = state.applied.clone();
        let mut follower = Follower::start_from(state).await;
        follower.wait_for_leader().await;
        let leader = &joint.locations[&id(1)].addr;
        follower.replica.rpc().down_nodes().connection_refused(leader);
        follower.replica.set_candidacy(Candidacy::Yes);
        follower.replica.suspect(leader);
        for (route, call, _) in follower.sent_calls().await {
            let confirmed = confirming.iter().any(|node| id(*node) == route.to);
            let response = Response::LeaderDown { confirmed, last: None, fit: true, name: String::new() };
            follower.replica.rpc().response_received(Route { from: route.to, to: route.from, ..route }, call, response);
        }
        follower.sent_requests().await.iter().any(|request| !matches!(request, Request::LeaderDown { .. }))
    }

    #[tokio::test]
    async fn a_fast_election_needs_a_majority_of_both_voter_sets() {
        assert!(campaigns_in_joint_change([2, 3, 4], &[3]).await);
        assert!(!campaigns_in_joint_change([1, 4, 5], &[3, 4]).await);
    }

    #[tokio::test]
    async fn a_replica_that_must_not_campaign_starts_no_fast_election() {
        let mut follower = Follower::start().await;
        follower.wait_for_leader().await;
        let leader = testing::formed().members.remove(0).info.addr;
        follower.replica.rpc().down_nodes().connection_refused(&leader);
        follower.replica.set_candidacy(Candidacy::No);
        follower.replica.suspect(&leader);
        assert!(follower.sent_requests().await.is_empty());
        follower.replica.set_candidacy(Candidacy::Yes);
        follower.replica.suspect(&leader);
        let sent = follower.sent_requests().await;
        assert!(matches!(sent[..], [Request::LeaderDown { .. }]), "{sent:?}");
    }

    #[test]
    fn one_fast_election_runs_at_a_time() {
        let fast_election = FastElection::default();
        let first = fast_election.try_start();
        assert!(first.is_some() && fast_election.try_start().is_none());
        drop(first);
        assert!(fast_election.try_start().is_some());
    }

    #[test]
    fn voters_are_ranked_by_log_then_fitness_then_name() {
        let id = |term, index| Some(LogPosition { term, index });
        let rank = |last, name: &str| -> Rank { (last, true, Reverse(name.to_owned())) };
        let unfit = |last, name: &str| -> Rank { (last, false, Reverse(name.to_owned())) };
        assert!(rank(id(2, 5), "b") > rank(id(1, 9), "a"));
        assert!(rank(id(2, 5), "b") > rank(id(2, 4), "a"));
        assert!(rank(id(2, 5), "a") > rank(id(2, 5), "b"));
        assert!(rank(id(1, 0), "b") > rank(None, "a"));
        assert!(rank(id(2, 5), "b") > unfit(id(2, 5), "a"));
        assert!(unfit(id(2, 6), "b") > rank(id(2, 5), "a"));
    }
}
