//! Read indexes for linearizable reads. One round of requests to the voters serves all calls that were waiting when it
//! started (LIN-1). Reads never rely on a lease or on responses to appends (RAFT-4). Once the keys are split, they
//! also wait for the batches that may get revisions below one that a client has seen (LIN-5).

use super::rounds::Rounds;
use super::tickets::pending::PendingBatches;
use crate::gateway_replies::{Call, GatewayReplies};
use crate::messages::raft::VoteRequest;
use crate::raft::Raft;
use crate::rpc::PeerRpc;
use crate::rpc::frame::{Request, Response, Route};
use crate::rpc::round_trips::Distance;
use crate::rt;
use futures::future::try_join;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use mareedb_ipc::wire::stable::forwarded::ConsensusError;
use mareedb_ipc::wire::{LogPosition, ReplicaId};
use mareedb_planted::planted;
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// For this long after a round that queried all voters, rounds start with only the majority that responded first.
const FASTEST_VALID: Duration = Duration::from_millis(50);
/// The delay after which such a round queries the other voters too.
const HEDGE_DELAY: Duration = Duration::from_millis(5);
/// The delay before retrying an unreachable voter.
const RETRY_DELAY: Duration = Duration::from_millis(10);

/// Serves a group's read index requests. Clones share the same queue.
#[derive(Clone)]
pub struct Reads {
    /// Each round returns a read index, with the term in which this replica was confirmed as the leader.
    rounds: Rounds<LogPosition>,
    /// The rounds for reads that find batches pending. Their index also covers those.
    rounds_after_batches: Rounds<LogPosition>,
    pending: PendingBatches,
    replies: Arc<GatewayReplies>,
}

impl Reads {
    /// Creates the read queue of a group. `route` identifies the group and, as `to`, this replica.
    pub(super) fn new(
        raft: Raft,
        route: Route,
        rpc: Arc<PeerRpc>,
        replies: Arc<GatewayReplies>,
        pending: PendingBatches,
    ) -> Reads {
        let voters = Arc::new(Voters::new(raft, route, rpc.clone()));
        let shared = (voters.clone(), pending.clone());
        let rounds_after_batches = Rounds::new(rpc.clone(), Distance::Local, move || {
            let (voters, pending) = shared.clone();
            async move { voters.index_after(&pending).await }.boxed()
        });
        let round = move || {
            let voters = voters.clone();
            async move { voters.index().await }.boxed()
        };
        Reads { rounds: Rounds::new(rpc, Distance::Local, round), rounds_after_batches, pending, replies }
    }

    /// Queues a call for the next round.
    pub fn add(&self, call: Call) {
        let replies = self.replies.clone();
        let rounds = if self.pending.on_read() { &self.rounds_after_batches } else { &self.rounds };
        rounds.add(move |result| replies.read_index(call, result.map(|at| at.index)));
    }

    /// Queues a call that waits for no batches, and that fails unless this replica still leads in `term`.
    pub(super) fn add_in_term(&self, call: Call, term: u64) {
        let replies = self.replies.clone();
        let index = move |at: LogPosition| (at.term == term).then_some(at.index).ok_or(ConsensusError::NotReady);
        self.rounds.add(move |result| replies.read_index(call, result.and_then(index)));
    }

    /// Rejects a call without a round.
    pub(super) fn reject(&self, call: Call, error: ConsensusError) {
        self.replies.read_index(call, Err(error));
    }

    /// Waits for the next round, and returns its read index and term.
    pub(super) async fn confirm(&self) -> Result<LogPosition, ConsensusError> {
        self.rounds.next().await
    }

    /// Obtains a read index in a dedicated round.
    ///
    /// # Errors
    /// Returns an error if this replica is not the leader or no majority responds.
    pub async fn index(&self) -> Result<u64, ConsensusError> {
        Ok(self.rounds.dedicated().await?.index)
    }
}

/// Returns whether a majority of a group's voters has not voted yet, or `None` if no majority responds within an
/// election timeout.
pub(super) async fn are_voters_new(raft: Raft, route: Route, rpc: Arc<PeerRpc>) -> Option<bool> {
    match Voters::new(raft, route, rpc).confirm_leadership(0).await {
        Err(ConsensusError::NoQuorum) => None,
        result => Some(result.is_ok()),
    }
}

/// Queries the voters of a group.
struct Voters {
    raft: Raft,
    /// Identifies the cluster, the group and, as `to`, this replica.
    route: Route,
    rpc: Arc<PeerRpc>,
    /// The majority that responded first when all voters were last queried, and the time of that round.
    fastest: Mutex<Option<(BTreeSet<ReplicaId>, Instant)>>,
}

impl Voters {
    fn new(raft: Raft, route: Route, rpc: Arc<PeerRpc>) -> Voters {
        Voters { raft, route, rpc, fastest: Mutex::default() }
    }

    /// Runs one round and returns the read index.
    async fn index(&self) -> Result<LogPosition, ConsensusError> {
        let raft = &self.raft;
        if !raft.is_leader() {
            return Err(ConsensusError::NotLeader { leader: raft.leader_node() });
        }
        let at = raft.read_index().await?;
        planted!(LeaseReads => return Ok(at));
        self.confirm_leadership(at.term).await?;
        Ok(at)
    }

    /// LIN-5: runs one round while it waits for the pending batches, and returns a read index that covers them. A later
    /// leader requests its tickets after the round has started, so its batches need not be covered.
    async fn index_after(&self, pending: &PendingBatches) -> Result<LogPosition, ConsensusError> {
        let (_, timeout) = self.raft.election_timeout();
        let completed = rt::timeout(timeout, pending.completed()).map(|it| it.map_err(|_| ConsensusError::NoQuorum));
        let (confirmed, ()) = try_join(self.index(), completed).await?;
        // A batch also stops being pending when the term ends, although the next leader may still commit it.
        let at = self.raft.read_index().await?;
        (at.term == confirmed.term).then_some(at).ok_or(ConsensusError::NotReady)
    }

    /// RAFT-4: confirms that a majority, queried after the reads started, has not voted in a later term. A later leader
    /// would also need a majority, and any two majorities overlap. Raft has just checked this replica's own vote.
    async fn confirm_leadership(&self, term: u64) -> Result<(), ConsensusError> {
        let (attempt_timeout, timeout) = self.raft.election_timeout();
        let confirmation = self.query_terms(term, attempt_timeout);
        rt::timeout(timeout, confirmation).await.unwrap_or(Err(ConsensusError::NoQuorum))
    }

    async fn query_terms(&self, term: u64, attempt_timeout: Duration) -> Result<(), ConsensusError> {
        let me = self.route.to;
        let members = self.raft.members();
        let voters = members.voters();
        let others = members.all().filter(|(replica, _)| *replica != me && voters.contains(replica));
        let started = rt::now();
        let fastest = self.fastest.lock().clone().filter(|(_, at)| started < *at + FASTEST_VALID);
        let mut votes: FuturesUnordered<_> = others
            .map(|(voter, location)| {
                let is_spare = fastest.as_ref().is_some_and(|(fastest, _)| !fastest.contains(&voter));
                async move {
                    if is_spare {
                        rt::sleep(HEDGE_DELAY).await;
                    }
                    self.query_term(voter, self.rpc.addresses().resolve(location), term, attempt_timeout).await
                }
            })
            .collect();
        let mut agree = BTreeSet::from([me]);
        while !members.is_majority(|voter| agree.contains(&voter)) {
            match votes.next().await {
                Some((voter, latest)) if latest <= term => agree.insert(voter),
                Some(_) => return Err(ConsensusError::NotLeader { leader: None }),
                None => return Err(ConsensusError::NoQuorum),
            };
        }
        if fastest.is_none_or(|(fastest, _)| fastest != agree) {
            *self.fastest.lock() = Some((agree, started));
        }
        Ok(())
    }

    /// Queries the term of a voter's current vote. This uses a pre-vote, which neither waits for the disk nor renews
    /// the lease. `attempt_timeout` applies to each request.
    async fn query_term(
        &self,
        voter: ReplicaId,
        addr: String,
        term: u64,
        attempt_timeout: Duration,
    ) -> (ReplicaId, u64) {
        let own = self.route;
        let route = Route { from: own.to, to: voter, ..own };
        let campaign = VoteRequest::campaign(term, own.to, None);
        loop {
            let request = Request::PreVote(campaign.clone());
            let call = self.rpc.call_idempotent(&addr, route, request);
            match rt::timeout(attempt_timeout, call).await {
                Ok(Ok(Response::Vote(response))) => return (voter, response.vote.term),
                Ok(_) => rt::sleep(RETRY_DELAY).await,
                Err(_) => {}
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replica::rounds::{OVERLAP, ROUNDS_MAX};
    use mareedb_ipc::testing::NodeInProcess;
    use mareedb_ipc::wire::gateway::FromConsensus;
    use mareedb_ipc::{Channel, Outbox, Role};
    use tokio::sync::{mpsc, oneshot};

    /// LIN-1: the result of a round is not valid for a read that arrived after the round started.
    #[tokio::test]
    async fn lin_1_a_read_waits_for_a_round_that_begins_after_it() {
        let node = NodeInProcess::small("{}");
        let mut sender = node.attach(Role::Consensus).sender(Role::Gateway, Channel::Client);
        let outbox = Outbox::for_sender(&sender, || {});
        let mut gateway = node.attach(Role::Gateway).receiver(Role::Consensus, Channel::Client);
        let mut next_response = async || {
            loop {
                outbox.flush(&mut sender).unwrap();
                if let Some((response, end)) = gateway.try_recv().unwrap() {
                    gateway.release(end);
                    match response {
                        FromConsensus::ReadIndex { call, result } => return (call, result),
                        other => panic!("{other:?}"),
                    }
                }
                tokio::task::yield_now().await;
            }
        };
        let replies = GatewayReplies::new([outbox.clone()]);
        let (started, mut rounds) = mpsc::unbounded_channel();
        let mut next_round = async || {
            let round = rt::timeout(Duration::from_secs(60), rounds.recv()).await;
            round.expect("a round should start").unwrap()
        };
        let round = move || {
            let (index_sender, index) = oneshot::channel();
            started.send(index_sender).unwrap();
            async { Ok(LogPosition { term: 1, index: index.await.unwrap() }) }.boxed()
        };
        let (rounds, pending) = (Rounds::with_overlap(round, || OVERLAP), PendingBatches::default());
        let reads = Reads { rounds_after_batches: rounds.clone(), rounds, pending, replies: replies.clone() };
        // Each call arrives while the earlier rounds are in flight. The last one arrives when the round limit is
        // reached.
        let mut in_flight = Vec::new();
        for call in 0..ROUNDS_MAX as u64 {
            reads.add(replies.call(0, call));
            in_flight.push(next_round().await);
        }
        reads.add(replies.call(0, 100));
        in_flight.remove(1).send(5).unwrap();
        assert_eq!(next_response().await, (1, Ok(5)));
        let last = next_round().await;
        in_flight.remove(0).send(6).unwrap();
        assert_eq!(next_response().await, (0, Ok(6)));
        last.send(7).unwrap();
        assert_eq!(next_response().await, (100, Ok(7)));
    }
}
