//! Read indexes for linearizable reads. One round of requests to the voters serves all calls that were waiting when it
//! started (LIN-1). Reads never rely on a lease or on responses to appends (RAFT-4).

use crate::gateway_replies::{Call, GatewayReplies};
use crate::messages::raft::VoteRequest;
use crate::raft::Raft;
use crate::rpc::PeerRpc;
use crate::rpc::frame::{Request, Response, Route};
use crate::rt;
use futures::future::{BoxFuture, select};
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use mareedb_ipc::wire::ReplicaId;
use mareedb_ipc::wire::lasting::forwarded::ConsensusError;
use mareedb_ipc::wire::peer::Way;
use mareedb_ipc::world::{Failpoint, failpoint};
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;

/// The delay after which a new round starts even if another is in flight. Without overlapping rounds, a read would wait
/// for two round trips to distant voters.
const OVERLAP: Duration = Duration::from_micros(500);
/// The maximum number of concurrent rounds.
const ROUNDS_MAX: usize = 16;
/// The delay before retrying an unreachable voter.
const RETRY_PAUSE: Duration = Duration::from_millis(10);

/// A read index or an error.
type Index = Result<u64, ConsensusError>;

/// Serves a group's read index requests. Clones share the same queue.
#[derive(Clone)]
pub struct Reads(Arc<Shared>);

struct Shared {
    /// Starts a round.
    round: Box<dyn Fn() -> BoxFuture<'static, Index> + Send + Sync>,
    replies: Arc<GatewayReplies>,
    queue: Mutex<Queue>,
    /// Notified whenever a call is queued.
    queued: Notify,
}

#[derive(Default)]
struct Queue {
    waiting: Vec<Call>,
    /// Whether a task is serving the queue.
    running: bool,
}

impl Reads {
    /// Creates the read queue of a group. `route` identifies the group and, as `to`, this replica.
    pub fn new(raft: Raft, route: Route, rpc: Arc<PeerRpc>, replies: Arc<GatewayReplies>) -> Reads {
        let voters = Arc::new(Voters { raft, route, rpc });
        let round = move || {
            let voters = voters.clone();
            async move { voters.index().await }.boxed()
        };
        Reads::by(round, replies)
    }

    fn by(
        round: impl Fn() -> BoxFuture<'static, Index> + Send + Sync + 'static,
        replies: Arc<GatewayReplies>,
    ) -> Reads {
        Reads(Arc::new(Shared { round: Box::new(round), replies, queue: Mutex::default(), queued: Notify::new() }))
    }

    /// Queues a call. A call that arrives during a round waits for the next one, because the current round may have
    /// started before a write that the caller has observed.
    pub fn add(&self, call: Call) {
        let mut queue = self.0.queue.lock();
        queue.waiting.push(call);
        if std::mem::replace(&mut queue.running, true) {
            self.0.queued.notify_one();
        } else {
            let me = self.clone();
            rt::spawn(async move { me.run().await });
        }
    }

    async fn run(&self) {
        let mut rounds = FuturesUnordered::new();
        loop {
            let calls = {
                let mut queue = self.0.queue.lock();
                if queue.waiting.is_empty() && rounds.is_empty() {
                    queue.running = false;
                    return;
                }
                std::mem::take(&mut queue.waiting)
            };
            if !calls.is_empty() {
                rounds.push(self.serve(calls));
            }
            let next = rt::now() + OVERLAP;
            if rounds.len() == ROUNDS_MAX {
                rounds.next().await;
                continue;
            }
            let more = pin!(async {
                self.0.queued.notified().await;
                rt::sleep_until(next).await;
            });
            select(rounds.next(), more).await;
        }
    }

    async fn serve(&self, calls: Vec<Call>) {
        let result = self.index().await;
        for call in calls {
            self.0.replies.read_index(call, result.clone());
        }
    }

    /// Obtains a read index in a dedicated round.
    ///
    /// # Errors
    /// Returns an error if this replica is not the leader or no majority responds.
    pub async fn index(&self) -> Index {
        (self.0.round)().await
    }
}

/// Returns whether a majority of a group's voters responds within an election timeout, and none of them has voted yet.
pub async fn are_voters_new(raft: Raft, route: Route, rpc: Arc<PeerRpc>) -> bool {
    Voters { raft, route, rpc }.still_leads(0).await.is_ok()
}

/// Queries the voters of a group.
struct Voters {
    raft: Raft,
    /// Identifies the cluster, the group and, as `to`, this replica.
    route: Route,
    rpc: Arc<PeerRpc>,
}

impl Voters {
    /// Runs one round and returns the read index.
    async fn index(&self) -> Index {
        let raft = &self.raft;
        if !raft.is_leader() {
            return Err(ConsensusError::NotLeader { leader: raft.leader_node() });
        }
        let at = raft.read_index().await?;
        if !failpoint(Failpoint::LeaseReads) && !failpoint(Failpoint::OldAnswersConfirm) {
            self.still_leads(at.term).await?;
        }
        Ok(at.index)
    }

    /// RAFT-4: confirms that a majority, queried after the reads started, has not voted in a later term. A later leader
    /// would also need a majority, and any two majorities overlap. Raft has just checked this replica's own vote.
    async fn still_leads(&self, term: u64) -> Result<(), ConsensusError> {
        let (attempt, patience) = self.raft.election_timeout();
        let asked = self.ask_for_votes(term, attempt);
        rt::timeout(patience, asked).await.unwrap_or(Err(ConsensusError::NoQuorum))
    }

    async fn ask_for_votes(&self, term: u64, attempt: Duration) -> Result<(), ConsensusError> {
        let me = self.route.to;
        let members = self.raft.members();
        let voters = members.voters();
        let others = members.all().filter(|(replica, _)| *replica != me && voters.contains(replica));
        let mut votes: FuturesUnordered<_> =
            others.map(|(voter, place)| self.vote_of(voter, self.rpc.addresses().of(place), term, attempt)).collect();
        let mut agree = BTreeSet::from([me]);
        while !members.is_majority(|voter| agree.contains(&voter)) {
            match votes.next().await {
                Some((voter, latest)) if latest <= term => agree.insert(voter),
                Some(_) => return Err(ConsensusError::NotLeader { leader: None }),
                None => return Err(ConsensusError::NoQuorum),
            };
        }
        Ok(())
    }

    /// Queries the term of a voter's current vote. This uses a pre-vote, which neither waits for the disk nor renews
    /// the lease. `attempt_timeout` applies to each request.
    async fn vote_of(&self, voter: ReplicaId, addr: String, term: u64, attempt: Duration) -> (ReplicaId, u64) {
        let own = self.route;
        let route = Route { from: own.to, to: voter, ..own };
        let campaign = VoteRequest::campaign(term, own.to, None);
        loop {
            let request = Request::PreVote(campaign.clone());
            let call = self.rpc.call(Way::Peer, &addr, route, request);
            match rt::timeout(attempt, call).await {
                Ok(Ok(Response::Vote(response))) => return (voter, response.vote.term),
                Ok(_) => rt::sleep(RETRY_PAUSE).await,
                Err(_) => {}
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use mareedb_ipc::testing::NodeInProcess;
    use mareedb_ipc::wire::gateway::FromConsensus;
    use mareedb_ipc::{Lane, Outbox, Role};
    use tokio::sync::{mpsc, oneshot};

    /// LIN-1: the result of a round is not valid for a read that arrived after the round started.
    #[tokio::test]
    async fn lin_1_a_read_waits_for_a_round_that_begins_after_it() {
        let node = NodeInProcess::small("{}");
        let mut sender = node.attach(Role::Consensus).sender(Role::Gateway, Lane::Client);
        let outbox = Outbox::before(&sender, || {});
        let mut gateway = node.attach(Role::Gateway).receiver(Role::Consensus, Lane::Client);
        let mut next_answer = async || {
            loop {
                outbox.flush(&mut sender).unwrap();
                if let Some((answer, end)) = gateway.try_recv().unwrap() {
                    gateway.release(end);
                    match answer {
                        FromConsensus::ReadIndex { call, result } => return (call, result),
                        other => panic!("{other:?}"),
                    }
                }
                tokio::task::yield_now().await;
            }
        };
        let replies = GatewayReplies::new(outbox.clone());
        let (begun, mut rounds) = mpsc::unbounded_channel();
        let mut next_round = async || {
            let round = rt::timeout(Duration::from_secs(60), rounds.recv()).await;
            round.expect("a round should start").unwrap()
        };
        let round = move || {
            let (found, index) = oneshot::channel();
            begun.send(found).unwrap();
            async { Ok(index.await.unwrap()) }.boxed()
        };
        let reads = Reads::by(round, replies.clone());
        // Each call arrives while the earlier rounds are in flight. The last one arrives when the round limit is
        // reached.
        let mut under_way = Vec::new();
        for call in 0..ROUNDS_MAX as u64 {
            reads.add(replies.call(call));
            under_way.push(next_round().await);
        }
        reads.add(replies.call(100));
        under_way.remove(1).send(5).unwrap();
        assert_eq!(next_answer().await, (1, Ok(5)));
        let last = next_round().await;
        under_way.remove(0).send(6).unwrap();
        assert_eq!(next_answer().await, (0, Ok(6)));
        last.send(7).unwrap();
        assert_eq!(next_answer().await, (100, Ok(7)));
    }
}
