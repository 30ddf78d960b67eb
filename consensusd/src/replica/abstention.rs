//! MEM-13: keeps a replica whose files are a copy out of elections until it has all that the original acknowledged
//! (ADR 82).
//!
//! The copy may lack entries and votes. Any entry that was committed with the original's help is also in another
//! voter's log, and any vote went to a candidate that still has that term. So the replica first queries either all
//! other voters, or a leader that has a majority without it. It then votes only for logs that are as complete as the
//! best of theirs, and takes part fully once its own log is.

use super::Replica;
use crate::messages::raft::{VoteRequest, VoteResponse};
use crate::rpc::frame::{Request, Response, Route};
use crate::rt;
use futures::future::join_all;
use mareedb_ipc::wire::{LogPosition, NodeId, ReplicaId};
use mareedb_planted::planted;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// The first and the longest pause between two checks.
const PAUSE: (Duration, Duration) = (Duration::from_millis(20), Duration::from_millis(500));

/// What a replica waits for before it takes part in elections.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Abstention {
    /// The voters on these nodes have not responded. The list is empty while the voters are unknown.
    Unheard(Vec<NodeId>),
    /// The log has not reached `floor`, the last entry on `node`.
    Behind { floor: LogPosition, node: NodeId },
}

/// The latest response of each voter.
type Responses = BTreeMap<ReplicaId, VoteResponse>;

/// Returns the voter that leads the highest term, if it has responded.
fn leader(responses: &Responses, known_term: u64) -> Option<(&ReplicaId, &VoteResponse)> {
    let highest = responses.values().map(|it| it.vote.term).fold(known_term, u64::max);
    responses.iter().find(|(id, it)| it.vote.term == highest && it.vote.committed && it.vote.voted_for == Some(**id))
}

impl Replica {
    /// Keeps this replica out of elections until it is verified. Must be called before it handles any request.
    pub fn abstain(&self) {
        planted!(CopyVotes => return);
        self.set_abstention(Some(Abstention::Unheard(Vec::new())));
        let weak = Arc::downgrade(&self.0);
        self.thread().spawn(async move {
            let (mut responses, mut pause) = (Responses::new(), PAUSE.0);
            while let Some(replica) = weak.upgrade().map(Replica).filter(|it| it.status().stopped.is_none()) {
                if replica.is_verified(&mut responses).await {
                    tracing::info!(group = %replica.group(), "the copied replica is verified and votes again");
                    return replica.set_abstention(None);
                }
                drop(replica);
                rt::sleep(pause).await;
                pause = (pause * 2).min(PAUSE.1);
            }
        });
    }

    /// Whether this replica stays out of elections.
    pub fn abstains(&self) -> bool {
        self.0.abstention.lock().is_some()
    }

    /// Returns the nodes that this replica waits for before it takes part in elections.
    pub fn awaited_nodes(&self) -> Vec<NodeId> {
        match &*self.0.abstention.lock() {
            Some(Abstention::Unheard(nodes)) => nodes.clone(),
            Some(Abstention::Behind { node, .. }) => vec![*node],
            None => Vec::new(),
        }
    }

    /// Returns the reason, if any, that this replica must not answer a request.
    pub(super) fn abstention_from(&self, request: &Request) -> Option<&'static str> {
        let (Request::Vote(vote) | Request::FastVote(vote) | Request::PreVote(vote)) = request else {
            return None;
        };
        let is_query = matches!(request, Request::PreVote(_)) && vote.last.is_none();
        let abstains = match self.0.abstention.lock().as_ref()? {
            // A leader queries in its own term, and the lost vote may have deposed it (RAFT-4, LIVE-5).
            Abstention::Unheard(_) => !is_query || vote.vote.term > 0,
            Abstention::Behind { floor, .. } => !is_query && vote.last < Some(*floor),
        };
        abstains.then_some("the replica's files are a copy that has not been verified yet")
    }

    fn set_abstention(&self, abstention: Option<Abstention>) {
        *self.0.abstention.lock() = abstention;
        self.update_campaigns();
    }

    /// Takes the next step of the verification, and returns whether it is complete.
    async fn is_verified(&self, responses: &mut Responses) -> bool {
        // A leader hands over only to a replica that has its entire log.
        if self.raft().leading_term().is_some() {
            return true;
        }
        let known = self.0.abstention.lock().clone();
        let next = match known {
            Some(Abstention::Unheard(_)) => self.survey(responses).await,
            known => known,
        };
        let is_reached =
            |it: &Abstention| matches!(it, Abstention::Behind { floor, .. } if self.log().durable() >= Some(*floor));
        let next = next.filter(|it| !is_reached(it));
        let is_verified = next.is_none();
        self.set_abstention(next);
        is_verified
    }

    /// Queries the other voters, and returns what is left to wait for.
    async fn survey(&self, responses: &mut Responses) -> Option<Abstention> {
        let members = self.raft().members();
        let voters = members.voters();
        let others = members.all().filter(|(id, _)| *id != self.id() && voters.contains(id));
        let others: Vec<_> = others.map(|(id, location)| (id, location.clone())).collect();
        let queries = others.iter().map(|(id, location)| self.query(*id, self.rpc().addresses().resolve(location)));
        responses.extend(join_all(queries).await.into_iter().flatten());
        responses.retain(|id, _| voters.contains(id));
        let unheard = others.iter().filter(|(id, _)| !responses.contains_key(id));
        let unheard: Vec<NodeId> = unheard.map(|(_, location)| location.node).collect();
        let leadership = self.raft().leadership();
        // The append may have come from a later leader, whose term Raft reports only once the vote is durable.
        let (own_term, (_, latest_term)) = (leadership.term, self.latest_leader(&leadership));
        let best = match leader(responses, latest_term) {
            // LIVE-5: a leader sends appends only while a majority answers it, which this replica has not done yet.
            Some(leader) if self.has_had_append() => Some(leader),
            _ if unheard.is_empty() && !voters.is_empty() => responses.iter().max_by_key(|(_, it)| it.last),
            _ => return Some(Abstention::Unheard(unheard)),
        };
        let highest = responses.values().map(|it| it.vote.term).max().unwrap_or(0);
        if highest > own_term && !self.spend_vote(highest).await {
            return Some(Abstention::Unheard(unheard));
        }
        let (voter, response) = best?;
        Some(Abstention::Behind { floor: response.last?, node: members.location(*voter)?.node })
    }

    /// Returns a voter's vote and last entry. A pre-vote in term 0 changes nothing, and other copies answer it too.
    async fn query(&self, voter: ReplicaId, addr: String) -> Option<(ReplicaId, VoteResponse)> {
        let route = Route { from: self.id(), to: voter, ..self.route() };
        let call =
            self.rpc().call_idempotent(&addr, route, Request::PreVote(VoteRequest::campaign(0, self.id(), None)));
        match rt::timeout(self.raft().election_timeout().0, call).await {
            Ok(Ok(Response::Vote(response))) => Some((voter, response)),
            _ => None,
        }
    }

    /// RAFT-1: votes for a replica that does not exist, because the original may have voted in any term up to `term`.
    /// Returns whether the replica has reached that term.
    async fn spend_vote(&self, term: u64) -> bool {
        let nobody = VoteRequest::campaign(term, ReplicaId(0), Some(LogPosition { term, index: 0 }));
        let response = self.raft().vote(&VoteRequest { ignore_lease: true, ..nobody }).await;
        response.is_ok_and(|response| response.vote.term >= term)
    }
}
