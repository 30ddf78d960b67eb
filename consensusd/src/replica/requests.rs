//! Validates requests from peers, and either forwards them to Raft or rejects them.

use super::append_stream::IncomingStream;
use super::tickets::issuer::Witness;
use super::{AcceptPolicy, Candidacy, Replica, SnapshotSources};
use crate::messages::raft::{AppendRequest, Membership};
use crate::rpc::frame::{Frame, Request, Response, Route};
use crate::rt;
use crate::storage::chunks::install_chunk;
use crate::storage::unexpected_response;
use mareedb_ipc::wire::stable::command::Cause;
use mareedb_ipc::wire::stable::hello::PeerHello;
use mareedb_ipc::wire::stable::log::{SnapshotChunk, SnapshotMeta};
use mareedb_ipc::wire::storage::{StorageRequest, StorageResponse};
use mareedb_ipc::wire::{LogPosition, NodeId, RandomId, ReplicaId, Vote, era};
use mareedb_planted::planted;

/// The maximum number of requests waiting for Raft. Raft handles no requests while it waits for a dead storaged to
/// persist a vote, and each read round at the leader sends another one.
pub(super) const WAITING_MAX: usize = 1_024;

/// Returns the reason, if any, that a snapshot ending at `last` is inconsistent with the leader's `vote` or with this
/// replica's `committed` entry. Raft would panic on such a snapshot.
fn snapshot_inconsistency(
    vote: &Vote,
    last: Option<LogPosition>,
    committed: Option<LogPosition>,
) -> Option<&'static str> {
    if !vote.committed {
        return Some("the sender is not an elected leader");
    }
    let last = last?;
    if last.term > vote.term {
        return Some("its term is later than the leader's term");
    }
    let committed = committed.filter(|committed| last > *committed)?;
    (last.index <= committed.index).then_some("a different entry is committed at its last index")
}

impl Replica {
    /// Handles a request from a peer. The response is sent to `addr` over this node's outgoing connection.
    pub fn on_request(&self, from: &PeerHello, addr: &str, route: Route, call: u64, request: Request) {
        if let Some(reason) = self.route_error(from.identity.id, route) {
            tracing::warn!(addr, ?route, reason, "rejected a request from a peer");
            self.respond(addr, route, call, Response::Rejected(reason));
            return;
        }
        if self.is_from_lost_replica(route.from, &request) {
            return self.respond(
                addr,
                route,
                call,
                Response::Rejected("the group was recovered without the sender".into()),
            );
        }
        if let Some(reason) = self.abstention_from(&request) {
            return self.respond(addr, route, call, Response::Rejected(reason.into()));
        }
        if let Request::Append(request) | Request::Stream { request, .. } = &request {
            if self.detects_fork(request) {
                let reason = "the replica has committed entries that the leader lacks";
                return self.respond(addr, route, call, Response::Rejected(reason.into()));
            }
            self.0.leader_hint.lock().append_received(request.vote.term, route.from);
        }
        if let Request::Snapshot { .. } = &request {
            self.0.leader_hint.lock().chunk_received(route.from);
        }
        // This comes first, because a rival whose pre-vote is rejected below would still reject this replica's.
        if self.precedes_rival(route.from, &request) {
            return self.respond(addr, route, call, Response::Rejected("this replica is campaigning".into()));
        }
        if self.is_disruptive_pre_vote(route.from, &request) {
            return self.respond(addr, route, call, Response::Rejected("the group has an active leader".into()));
        }
        self.0.raft.wake();
        if let Some(reason) = self.policy_rejection(route.from, &request) {
            self.respond(addr, route, call, Response::Rejected(reason.into()));
            return;
        }
        match request {
            Request::Stream { stream, sequence, request } => {
                self.handle_stream_append(addr, route, stream, sequence, request);
            }
            Request::Progress { stream, sent } => {
                let response = self.handle_progress(route.from, stream, sent);
                self.respond(addr, route, stream, response);
            }
            other => {
                let Ok(permit) = self.0.request_permits.clone().try_acquire_owned() else {
                    let reason = Response::Rejected("too many pending requests".into());
                    self.respond(addr, route, call, reason);
                    return;
                };
                let (replica, addr) = (self.clone(), addr.to_owned());
                self.thread().spawn(async move {
                    let response = replica.serve(route.from, other).await.unwrap_or_else(Response::Rejected);
                    drop(permit);
                    replica.respond(&addr, route, call, response);
                });
            }
        }
    }

    /// REC-6: returns whether a request comes from a replica that a recovery has left behind. Raft's response would
    /// tell it the new term, after which the lost majority could win an election and overwrite the recovered log.
    fn is_from_lost_replica(&self, from: ReplicaId, request: &Request) -> bool {
        let vote = match request {
            Request::Append(request) | Request::Stream { request, .. } => &request.vote,
            Request::Vote(request) | Request::PreVote(request) | Request::FastVote(request) => &request.vote,
            Request::Transfer { from: vote, .. } | Request::Snapshot { finish: Some((vote, _)), .. } => vote,
            _ => return false,
        };
        planted!(LostReplicaAnswered => return false);
        era(vote.term) < self.log().last().map_or(0, |last| era(last.term))
            && self.0.raft.members().location(from).is_none()
    }

    /// LIVE-8: returns whether a request is a pre-vote that would disrupt an active partition leader. Raft would grant
    /// it, because there are no heartbeats to renew the lease.
    fn is_disruptive_pre_vote(&self, from: ReplicaId, request: &Request) -> bool {
        let raft = &self.0.raft;
        // A pre-vote without a last log position is a leader querying the term.
        let is_campaign = matches!(request, Request::PreVote(vote) if vote.last.is_some());
        if raft.has_timers() || !is_campaign {
            return false;
        }
        if raft.leading_term().is_none() {
            let (_, lease) = raft.election_timeout();
            return self.0.leader_hint.lock().is_led_by_other(from, lease);
        }
        // LIVE-5: the candidate may be right, so this leader checks whether it still has a majority.
        raft.wake();
        raft.resume_heartbeats();
        raft.expects_no_responses()
    }

    /// Changes the membership to `to`, provided that the entry at `since` is still the latest configuration. If `to` is
    /// `None`, only confirms that condition (PART-5).
    ///
    /// # Errors
    /// Returns an error if this replica is not the leader or the membership has changed.
    pub async fn change_members(&self, since: LogPosition, to: Option<Membership>) -> Result<(), String> {
        let index = self.confirmed_index().await.map_err(|error| error.to_string())?;
        let members = self.0.raft.members();
        if members.since() != Some(since) || index < since.index {
            return Err("the membership was changed concurrently".into());
        }
        match to {
            Some(mut to) => {
                // Preserve the known location even if the node has moved. Raft rejects a change to a member's location,
                // and the effective address comes from the metadata record anyway.
                for (id, location) in &mut to.locations {
                    if let Some(known) = members.location(*id) {
                        location.clone_from(known);
                    }
                }
                self.0.raft.change_members(&members, to).await
            }
            None => Ok(()),
        }
    }

    /// Returns the reason, if any, that this replica's [`AcceptPolicy`] rejects a request.
    fn policy_rejection(&self, from: ReplicaId, request: &Request) -> Option<&'static str> {
        let AcceptPolicy { entries, snapshots } = self.0.accept_policy.lock().clone();
        match (snapshots, request) {
            (SnapshotSources::None, Request::Snapshot { .. }) => {
                Some("the replica is quarantined and cannot be replaced now")
            }
            (SnapshotSources::Only(source), Request::Snapshot { .. }) if source != from => {
                Some("the replica is waiting for a snapshot from another node")
            }
            (SnapshotSources::AllExcept(suspects), Request::Snapshot { .. }) if suspects.contains(&from) => {
                Some("the replica is quarantined and no seal has confirmed the sender's data yet")
            }
            (_, Request::Append(request) | Request::Stream { request, .. })
                if !entries && !request.entries.is_empty() =>
            {
                Some("the replica is quarantined and its log is full")
            }
            _ => None,
        }
    }

    /// Checks a request's route and sending node. Returns the reason if the request must not reach Raft.
    fn route_error(&self, node: Option<NodeId>, route: Route) -> Option<String> {
        let own = self.0.route;
        planted!(AnyCluster => let route = Route { cluster: own.cluster, ..route });
        if route.cluster != own.cluster {
            // FORM-2
            return Some(format!("wrong cluster: the receiver belongs to cluster {}", own.cluster));
        }
        planted!(AnyReplica => let route = Route { to: own.to, ..route });
        if route.to != own.to {
            // RAFT-5
            return Some(format!("replica {} is not on the receiving node", route.to));
        }
        if route.from == own.to {
            return Some(format!("the sender claims to be replica {}, which is on the receiving node", route.from));
        }
        let members = self.0.raft.members();
        let known_node = members.location(route.from).map(|location| location.node);
        match (known_node, node) {
            // Unknown senders are accepted, because a newer configuration may have added them.
            (Some(known_node), Some(node)) if known_node != node => {
                Some(format!("replica {} is on {known_node}, not on {node}", route.from))
            }
            _ => None,
        }
    }

    fn respond(&self, addr: &str, route: Route, call: u64, response: Response) {
        let route = route.reversed();
        self.0.rpc.send(addr, &Frame::Response { route, call, response });
    }

    async fn serve(&self, sender: ReplicaId, request: Request) -> Result<Response, String> {
        let raft = &self.0.raft;
        match request {
            Request::Append(request) => raft.append(request).await.map(Response::Append),
            Request::Vote(request) => raft.vote(&request).await.map(Response::Vote),
            Request::FastVote(mut request) => {
                // This voter honours the lease unless it has its own evidence that the leader is down.
                let leadership = raft.leadership();
                let is_down = |leader| self.confirms_leader_down(leader, leadership.term);
                request.ignore_lease = leadership.leader.is_some_and(is_down);
                raft.vote(&request).await.map(Response::Vote)
            }
            Request::LeaderDown { leader, term } => {
                let (last, name) = self.rank_inputs();
                Ok(Response::LeaderDown {
                    confirmed: self.confirms_leader_down(leader, term),
                    // Omitting the last entry gives this replica the lowest rank.
                    last: last.filter(|_| self.candidacy() != Candidacy::No),
                    fit: self.candidacy() == Candidacy::Yes,
                    name,
                })
            }
            Request::PreVote(request) => raft.pre_vote(&request).await.map(Response::Vote),
            Request::Transfer { from, to, last } => {
                if let Some(node) = raft.leader_node().filter(|_| to == self.id()) {
                    self.election_cause().set_campaign(Cause::HandOver(node));
                }
                let result = raft.handle_transfer(&from, to, last).await;
                result.map(Response::Transfer)
            }
            Request::Snapshot { install, number, chunk, finish } => {
                self.handle_snapshot_chunk(install, number, chunk, finish).await
            }
            Request::Stream { .. } | Request::Progress { .. } => {
                Err("the request is only valid on an append stream".into())
            }
            Request::Members { since, to } => self.change_members(since, to).await.map(|()| Response::Accepted),
            Request::Ticket { request, term } => {
                let witness = term.map(|term| Witness { voter: sender, term });
                self.issue_ticket(&request, witness).await.map(Response::Ticket).map_err(|error| error.to_string())
            }
            Request::Chain(_) | Request::Attest(_) => Err("not a Raft request".into()),
        }
    }

    async fn handle_snapshot_chunk(
        &self,
        install: RandomId,
        number: u64,
        chunk: SnapshotChunk,
        finish: Option<(Vote, SnapshotMeta)>,
    ) -> Result<Response, String> {
        // The first chunk of a snapshot replaces any unfinished snapshot in storaged. Raft panics if a complete
        // snapshot is replaced before it is installed.
        let _guard = if number == 0 || finish.is_some() { Some(self.0.installing.lock().await) } else { None };
        if let Some((vote, meta)) = &finish {
            let committed = self.status().committed;
            if let Some(reason) = snapshot_inconsistency(vote, meta.last_applied, committed) {
                return Err(format!("invalid snapshot: {reason}"));
            }
        }
        // The last chunk is resent if its response was lost. Skip the write and let Raft confirm the installation
        // again.
        let is_installed = finish.as_ref().is_some_and(|(_, meta)| self.status().committed >= meta.last_applied);
        if !is_installed {
            self.write_chunk(install, number, chunk).await?;
        }
        let Some((vote, meta)) = finish else {
            return Ok(Response::Accepted);
        };
        let installed = self.0.raft.install_snapshot(&vote, install, &meta).await;
        installed.map(Response::Installed)
    }

    async fn write_chunk(&self, install: RandomId, number: u64, chunk: SnapshotChunk) -> Result<(), String> {
        let group = self.0.route.group;
        if number == 0 {
            self.storage(StorageRequest::BeginInstall { group, install }).await?;
        }
        *self.0.chunk_at.lock() = rt::now();
        install_chunk(|request| self.0.storage_session.request(request), install, number, chunk).await
    }

    async fn storage(&self, request: StorageRequest) -> Result<(), String> {
        match self.0.storage_session.request(request).await {
            StorageResponse::Done => Ok(()),
            StorageResponse::Failed { message } => Err(message),
            other => Err(unexpected_response(&other)),
        }
    }

    /// Handles a streamed append. Sequence number 0 opens a new stream.
    fn handle_stream_append(&self, addr: &str, route: Route, stream: u64, sequence: u64, request: AppendRequest) {
        let mut streams = self.0.streams.lock();
        let known = streams.get(&route.from).map(IncomingStream::id);
        if sequence == 0 && known != Some(stream) {
            tracing::debug!(group = %self.group(), from = %route.from, "opened an append stream");
            let replica = self.clone();
            let addr = addr.to_owned();
            let respond = move |response| replica.respond(&addr, route, stream, response);
            let incoming = IncomingStream::open(stream, &self.0.raft, &self.0.link, &self.0.catch_up_pace, respond);
            streams.insert(route.from, incoming);
        }
        let accepted = streams
            .get_mut(&route.from)
            .filter(|open| open.id() == stream)
            .is_some_and(|open| open.enqueue(sequence, request));
        if !accepted {
            // The request follows a gap, is a duplicate, or belongs to a stream from the previous run of this process.
            if known == Some(stream) {
                streams.remove(&route.from);
            }
            drop(streams);
            self.respond(addr, route, stream, broken());
        }
    }

    /// Returns the response to `Progress`, and closes the stream if a request was lost.
    fn handle_progress(&self, from: ReplicaId, stream: u64, sent: u64) -> Response {
        let mut streams = self.0.streams.lock();
        let known = streams.get(&from).filter(|open| open.id() == stream);
        let Some(open) = known else {
            return broken();
        };
        open.progress(sent).unwrap_or_else(|| {
            streams.remove(&from);
            broken()
        })
    }
}

fn broken() -> Response {
    Response::Rejected("the stream is broken".into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::members::InitialCluster;
    use crate::messages::raft::{VoteRequest, next_era};
    use crate::partitions::steps::membership;
    use crate::replica::start::Takeover;
    use crate::testing::{self, END, Follower, LEADER};
    use mareedb_ipc::wire::FIRST_DATA_GROUP;

    fn sender() -> ReplicaId {
        InitialCluster::replica(FIRST_DATA_GROUP, LEADER)
    }

    fn is_last_chunk(request: &StorageRequest) -> bool {
        matches!(request, StorageRequest::InstallChunk { number: 1, .. })
    }

    /// Returns a request with an empty snapshot chunk.
    fn chunk_request(install: u64, number: u64, finish: Option<(Vote, SnapshotMeta)>) -> Request {
        Request::Snapshot {
            install: RandomId(install.into()),
            number,
            chunk: SnapshotChunk { entries: Vec::new(), next: None },
            finish,
        }
    }

    #[tokio::test]
    async fn a_bounded_number_of_requests_waits_for_raft() {
        let follower = Follower::start().await;
        let (replica, permits) = (&follower.replica, &follower.replica.0.request_permits);
        let from = sender();
        let route = Route { from, ..replica.route() };
        let peer = testing::hello("10.0.0.1:7001", "0.4.0");
        for call in 0..2 * WAITING_MAX as u64 {
            let campaign = VoteRequest::campaign(END.term, from, None);
            replica.on_request(&peer, "a", route, call, Request::PreVote(campaign));
        }
        assert_eq!(permits.available_permits(), 0);
        while permits.available_permits() < WAITING_MAX {
            tokio::task::yield_now().await;
        }
    }

    #[tokio::test]
    async fn rec_6_a_survivor_keeps_the_requests_of_lost_replicas_from_raft() {
        let state = testing::state(FIRST_DATA_GROUP);
        let metadata = crate::members::testing::metadata_of(3);
        let members = membership(&metadata, vec![[state.replica].into()], [(state.replica, testing::ME)].into_iter());
        let takeover = Takeover { term: next_era(END.term), members, revision: Default::default() };
        let survivor = Follower::start_with(state, |start| start.takeover = Some(takeover.clone())).await;
        let (replica, from) = (&survivor.replica, InitialCluster::replica(FIRST_DATA_GROUP, LEADER));
        replica.raft().wait_for(|status| status.members.all().count() == 1).await;
        assert!(!takeover.is_due(replica.log().last()));
        // An unknown sender of the new era may have been added since.
        for (term, forwarded) in [(END.term + 1_000, 0), (takeover.term + 1, 1)] {
            let (peer, route) = (testing::hello("10.0.0.1:7001", "0.4.0"), Route { from, ..replica.route() });
            replica.on_request(&peer, "a", route, 1, Request::Vote(VoteRequest::campaign(term, from, None)));
            assert_eq!(WAITING_MAX - replica.0.request_permits.available_permits(), forwarded, "REC-6");
        }
    }

    /// Delivers a pre-vote from `node` with a log that is as long as the replica's, and returns whether Raft gets it.
    fn forwards_pre_vote(replica: &Replica, node: u64, term: u64) -> bool {
        let from = InitialCluster::replica(FIRST_DATA_GROUP, NodeId(node));
        let (peer, route) = (testing::hello("10.0.0.1:7001", "0.4.0"), Route { from, ..replica.route() });
        let permits = replica.0.request_permits.available_permits();
        replica.on_request(&peer, "a", route, 1, Request::PreVote(VoteRequest::campaign(term, from, Some(END))));
        replica.0.request_permits.available_permits() < permits
    }

    /// LIVE-22
    #[tokio::test]
    async fn a_campaigning_replica_rejects_only_the_rivals_that_it_can_beat() {
        for (node, terms_ahead, goes_first) in [(3, 0, false), (3, 1, true), (1, 0, true)] {
            let follower = Follower::start().await;
            let replica = &follower.replica;
            let term = replica.raft().leadership().term + 1 + terms_ahead;
            replica.campaign();
            assert_eq!(forwards_pre_vote(replica, node, term), goes_first, "node {node}, {terms_ahead} terms ahead");
            assert_eq!(replica.yields_to_rival(), goes_first);
        }
    }

    /// LIVE-22
    #[tokio::test]
    async fn a_replica_also_yields_to_a_campaign_that_it_rejects_for_an_active_leader() {
        let follower = Follower::start().await;
        let replica = &follower.replica;
        replica.raft().stop_timers();
        replica.0.leader_hint.lock().append_received(END.term, sender());
        assert!(!forwards_pre_vote(replica, 3, END.term + 1));
        assert!(replica.yields_to_rival());
    }

    #[tokio::test]
    async fn fast_election_rank_depends_on_candidacy() {
        let follower = Follower::start().await;
        let replica = &follower.replica;
        for (candidacy, last, fits) in
            [(Candidacy::Yes, Some(END), true), (Candidacy::LastResort, Some(END), false), (Candidacy::No, None, false)]
        {
            replica.set_candidacy(candidacy);
            let (leader, term) = (ReplicaId(1), END.term);
            let response = replica.serve(sender(), Request::LeaderDown { leader, term }).await;
            let Ok(Response::LeaderDown { last: reported_last, fit, .. }) = response else { panic!("{response:?}") };
            assert_eq!((reported_last, fit), (last, fits), "{candidacy:?}");
        }
    }

    #[test]
    fn snapshot_must_be_consistent_with_leader_term_and_committed_entry() {
        let at = |term, index| Some(LogPosition { term, index });
        let leader = testing::leaders_vote(3, ReplicaId(1));
        for (last, committed, valid) in [
            (at(3, 9), at(2, 5), true),
            (at(2, 5), at(2, 5), true),
            // A stale snapshot, which Raft itself rejects.
            (at(2, 4), at(2, 5), true),
            (None, at(2, 5), true),
            (at(3, 9), None, true),
            (at(4, 9), at(2, 5), false),
            (at(4, 9), None, false),
            (at(3, 5), at(2, 5), false),
            (at(3, 4), at(2, 5), false),
        ] {
            let found = snapshot_inconsistency(&leader, last, committed);
            assert_eq!(found.is_none(), valid, "{last:?} {committed:?} {found:?}");
        }
        let candidate = VoteRequest::campaign(3, ReplicaId(1), None).vote;
        assert!(snapshot_inconsistency(&candidate, at(3, 9), None).is_some());
    }

    #[tokio::test]
    async fn inconsistent_snapshot_is_rejected() {
        let follower = Follower::start().await;
        follower.wait_for_leader().await;
        let meta = SnapshotMeta {
            last_applied: Some(LogPosition { term: END.term + 1, index: END.index + 1 }),
            membership: None,
        };
        let leader = InitialCluster::replica(FIRST_DATA_GROUP, LEADER);
        let vote = testing::leaders_vote(END.term, leader);
        let complete = chunk_request(7, 0, Some((vote, meta)));
        let reason = follower.replica.serve(sender(), complete).await.unwrap_err();
        assert!(reason.contains("its term is later than the leader's term"), "{reason}");
        assert_eq!(follower.replica.status().stopped, None);
    }

    /// Returns the vote and metadata for the last chunk of a snapshot that is ahead of the follower's log.
    fn newer_snapshot_finish() -> (Vote, SnapshotMeta) {
        let leader = InitialCluster::replica(FIRST_DATA_GROUP, LEADER);
        let meta = SnapshotMeta {
            last_applied: Some(LogPosition { index: END.index + 1, ..END }),
            ..testing::state(FIRST_DATA_GROUP).applied
        };
        (testing::leaders_vote(END.term, leader), meta)
    }

    /// LIVE-4: a sender whose last chunk times out starts another snapshot while the first is still being written.
    #[tokio::test]
    async fn first_chunk_waits_until_a_complete_snapshot_is_installed() {
        let follower = Follower::start().await;
        follower.wait_for_leader().await;
        let (replica, storaged) = (&follower.replica, &follower.storaged);
        let result = replica.serve(sender(), chunk_request(1, 0, None)).await;
        assert!(matches!(result, Ok(Response::Accepted)), "{result:?}");
        storaged.lock().withhold = Some(is_last_chunk);
        let written = async {
            while !storaged.lock().requests.iter().any(is_last_chunk) {
                tokio::task::yield_now().await;
            }
            storaged.lock().withhold = None;
        };
        let complete = replica.serve(sender(), chunk_request(1, 1, Some(newer_snapshot_finish())));
        let another = replica.serve(sender(), chunk_request(2, 0, None));
        let (complete, another, ()) = Box::pin(futures::future::join3(complete, another, written)).await;
        assert!(matches!(complete, Ok(Response::Installed(_))), "{complete:?}");
        assert!(matches!(another, Ok(Response::Accepted)), "{another:?}");
        assert_eq!(replica.status().stopped, None);
        let requests = storaged.lock().requests.clone();
        let finished = requests.iter().rposition(|request| matches!(request, StorageRequest::FinishInstall { .. }));
        let started = requests.iter().rposition(|request| matches!(request, StorageRequest::BeginInstall { .. }));
        assert!(finished.is_some() && finished < started, "{requests:?}");
    }

    #[tokio::test]
    async fn last_snapshot_chunk_can_be_retried() {
        let follower = Follower::start().await;
        follower.wait_for_leader().await;
        for attempt in 0..3 {
            let complete = chunk_request(1, 0, Some(newer_snapshot_finish()));
            let response = follower.replica.serve(sender(), complete).await;
            assert!(matches!(response, Ok(Response::Installed(_))), "{attempt}: {response:?}");
        }
        let requests = follower.storaged.lock().requests.clone();
        let written = requests.iter().filter(|request| matches!(request, StorageRequest::BeginInstall { .. }));
        assert_eq!(written.count(), 1, "{requests:?}");
    }
}
