//! Implements openraft's network traits on top of peer RPC.

mod snapshot;

pub(crate) use snapshot::snapshot_chunk_bytes;

use super::C;
use super::append_stream::{AppendStream, SILENCE_TIMEOUT_FACTOR};
use super::catch_up::CatchingUp;
use super::convert::{
    OpenAppendError, OpenAppendResult, from_append, from_vote, from_vote_request, position, to_append_response,
    to_transfer_response, to_vote, to_vote_response,
};
use super::last_contact::Contact;
use super::overlap::without_known_entries;
use super::state_machine::SnapshotHandle;
use super::timeline::Timeline;
use crate::messages::raft::{self, AppendResponse, ReplicaLocation};
use crate::rpc::frame::{Request, Response, Route};
use crate::rpc::{PeerRpc, RpcError};
use crate::rt;
use crate::storage::log_link::LogLink;
use futures::{Stream, StreamExt};
use mareedb_ipc::wire::peer::PeerChannel;
use mareedb_ipc::wire::{GroupId, RandomId, ReplicaId};
use openraft::OptionalSend;
use openraft::alias::{SnapshotOf, VoteOf};
use openraft::base::{BoxFuture, BoxStream};
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{RPCOption, RaftNetworkFactory, RaftNetworkV2};
use openraft::raft::{
    AppendEntriesRequest, SnapshotResponse, TransferLeaderRequest, TransferLeaderResponse, VoteRequest, VoteResponse,
};
use std::future::Future;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::oneshot;

/// The first and the longest delay before a restarted leader repeats a vote request that it could not deliver.
const VOTE_RETRY_DELAY: Duration = Duration::from_millis(5);
const VOTE_RETRY_DELAY_MAX: Duration = Duration::from_millis(80);

/// The call timeout, as a multiple of the contact timeout. The caller gives up earlier, but a late response still shows
/// that the replica is reachable.
const CALL_TIMEOUT_FACTOR: u32 = 4;

/// Creates a replica's connections to the other replicas of its group.
#[derive(Clone)]
pub struct Factory {
    /// The peer RPC client.
    pub rpc: Arc<PeerRpc>,
    /// The log channel, used to read snapshots.
    pub link: Arc<LogLink>,
    /// Id of the cluster.
    pub cluster: RandomId,
    /// Id of the group.
    pub group: GroupId,
    /// Id of this replica.
    pub from: ReplicaId,
    /// Tracks which replicas have responded recently.
    pub contact: Contact,
    /// The members for which the log retains missing entries.
    pub catching_up: CatchingUp,
    /// The timestamps of the entries' replication steps.
    pub timeline: Timeline,
    /// The term in which this replica campaigns as it starts, because it was the leader before (RAFT-3).
    pub return_term: Option<u64>,
}

/// The connection to one replica.
pub struct Connection {
    rpc: Arc<PeerRpc>,
    link: Arc<LogLink>,
    route: Route,
    location: ReplicaLocation,
    contact: Contact,
    catching_up: CatchingUp,
    timeline: Timeline,
    return_term: Option<u64>,
    /// The log length that the replica last acknowledged on any stream of this connection.
    acknowledged: AtomicU64,
}

impl RaftNetworkFactory<C> for Factory {
    type Network = Connection;
    async fn new_client(&mut self, target: u64, location: &ReplicaLocation) -> Connection {
        Connection {
            rpc: self.rpc.clone(),
            link: self.link.clone(),
            route: Route { cluster: self.cluster, group: self.group, from: self.from, to: ReplicaId(target) },
            location: location.clone(),
            contact: self.contact.clone(),
            catching_up: self.catching_up.clone(),
            timeline: self.timeline.clone(),
            return_term: self.return_term,
            acknowledged: AtomicU64::new(0),
        }
    }
}

pub(super) fn from_rpc_error(error: RpcError) -> RPCError<C> {
    match error {
        RpcError::Disconnected(_) => RPCError::Unreachable(Unreachable::new(&error)),
        _ => RPCError::Network(NetworkError::new(&error)),
    }
}

pub(super) fn invalid(error: io::Error) -> RPCError<C> {
    RPCError::Network(NetworkError::new(&error))
}

fn timed_out() -> RPCError<C> {
    RPCError::Network(NetworkError::from_string("timed out waiting for a response"))
}

pub(super) fn unexpected<T>(response: &Response) -> Result<T, RPCError<C>> {
    Err(RPCError::Network(NetworkError::from_string(format!("unexpected response {response:?}"))))
}

impl Connection {
    /// Returns the current address of the target replica's node.
    fn addr(&self) -> String {
        self.rpc.addresses().resolve(&self.location)
    }

    async fn call(&self, request: Request, option: &RPCOption) -> Result<Response, RPCError<C>> {
        let (sender, receiver) = oneshot::channel();
        let (rpc, contact) = (self.rpc.clone(), self.contact.clone());
        let (addr, route) = (self.addr(), self.route);
        rt::spawn(async move {
            let call = rpc.call(PeerChannel::Peer, &addr, route, request);
            let Ok(response) = rt::timeout(contact.timeout() * CALL_TIMEOUT_FACTOR, call).await else {
                return;
            };
            if response.is_ok() {
                contact.responded(route.to);
            }
            // The caller may have stopped waiting.
            let _ = sender.send(response);
        });
        match rt::timeout(option.hard_ttl(), receiver).await {
            Ok(Ok(response)) => response.map_err(from_rpc_error),
            _ => Err(timed_out()),
        }
    }

    /// Sends a single-request stream as a plain call. openraft sends each heartbeat as such a stream, and opening a
    /// second stream would close the replication stream.
    async fn append_once(
        &self,
        request: AppendEntriesRequest<C>,
        option: &RPCOption,
    ) -> Result<OpenAppendResult, RPCError<C>> {
        if !self.contact.has_quorum() {
            return self.probe_for_higher_term(&request.vote, option).await;
        }
        let before = request.prev_log_id;
        let last = request.entries.last().map(|entry| entry.log_id);
        match self.call(Request::Append(from_append(request)), option).await? {
            Response::Append(response) => {
                let result = to_append_response(&response, before, last).map_err(invalid)?;
                // A heartbeat refers to the last entry that the receiver acknowledged.
                if response == AppendResponse::Conflict && last.is_none() {
                    self.warn_of_lost_entries();
                }
                Ok(result)
            }
            other => unexpected(&other),
        }
    }

    /// MEM-9: reports a conflict at an entry that the replica has acknowledged. A stream can find and repair the loss
    /// before the next heartbeat does.
    fn check_for_lost_entries(&self, result: &OpenAppendResult) {
        match result {
            Ok(Some(matched)) => self.acknowledged.store(matched.index.saturating_add(1), Ordering::Relaxed),
            Err(OpenAppendError::Conflict { log_id: at, .. })
                if at.index < self.acknowledged.load(Ordering::Relaxed) =>
            {
                // The search for the end of the replica's log causes further conflicts.
                self.acknowledged.store(0, Ordering::Relaxed);
                self.warn_of_lost_entries();
            }
            _ => {}
        }
    }

    fn warn_of_lost_entries(&self) {
        tracing::warn!(
            group = %self.route.group,
            node = self.location.name,
            "a member is missing entries that it acknowledged earlier: check whether it was started from an older copy \
             of its directory"
        );
    }

    /// Sends `probe`, a request without entries, and returns whether the receiver's log contains its previous entry.
    /// Returns `None` if the receiver does not respond.
    async fn matches(&self, probe: AppendEntriesRequest<C>) -> Option<bool> {
        // LIVE-5
        self.contact.wait_for_quorum(from_vote(&probe.vote).term).await.ok()?;
        let request = Request::Append(from_append(probe));
        let addr = self.addr();
        let call = self.rpc.call(PeerChannel::Peer, &addr, self.route, request);
        let limit = self.contact.timeout() * SILENCE_TIMEOUT_FACTOR;
        match rt::timeout(limit, call).await {
            Ok(Ok(Response::Append(response))) => {
                self.contact.responded(self.route.to);
                Some(response == AppendResponse::Success)
            }
            _ => None,
        }
    }

    /// LIVE-5: sends a pre-vote in place of a heartbeat while the leader has no quorum. A pre-vote does not renew the
    /// lease, but reveals whether another leader has been elected.
    async fn probe_for_higher_term(
        &self,
        own: &VoteOf<C>,
        option: &RPCOption,
    ) -> Result<OpenAppendResult, RPCError<C>> {
        let term = from_vote(own).term;
        let campaign = raft::VoteRequest::campaign(term, self.route.from, None);
        match self.call(Request::PreVote(campaign), option).await? {
            Response::Vote(response) if response.vote.term > term => {
                let vote = to_vote(&response.vote).map_err(invalid)?;
                Ok(Err(OpenAppendError::HigherVote(vote)))
            }
            Response::Vote(_) => {
                Err(RPCError::Network(NetworkError::from_string("no majority has responded recently")))
            }
            other => unexpected(&other),
        }
    }

    /// RAFT-3: requests a vote for a leader that has restarted. Earlier releases would honour that leader's own lease
    /// unless they are told not to. openraft does not repeat the request, and the peers may not be connected yet.
    async fn request_return(&self, request: raft::VoteRequest, option: &RPCOption) -> Result<Response, RPCError<C>> {
        let request = Request::Vote(raft::VoteRequest { ignore_lease: true, ..request });
        let attempts = async {
            let mut delay = VOTE_RETRY_DELAY;
            loop {
                match self.rpc.call_idempotent(&self.addr(), self.route, request.clone()).await {
                    Err(error) if error.is_transient() => rt::sleep(delay).await,
                    result => return result.map_err(from_rpc_error),
                }
                delay = VOTE_RETRY_DELAY_MAX.min(delay * 2);
            }
        };
        let response = rt::timeout(option.hard_ttl(), attempts).await.unwrap_or_else(|_| Err(timed_out()))?;
        self.contact.responded(self.route.to);
        Ok(response)
    }
}

impl RaftNetworkV2<C> for Connection {
    type SnapshotData = SnapshotHandle;

    /// Never called. The only caller is openraft's default `stream_append`, which is overridden below.
    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<C>,
        option: RPCOption,
    ) -> Result<OpenAppendResult, RPCError<C>> {
        self.append_once(request, &option).await
    }

    /// Pipelines requests without waiting for responses. Responses arrive in request order.
    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        option: RPCOption,
    ) -> BoxFuture<'s, Result<BoxStream<'s, Result<OpenAppendResult, RPCError<C>>>, RPCError<C>>>
    where
        S: Stream<Item = AppendEntriesRequest<C>> + OptionalSend + Unpin + 'static,
    {
        let (rpc, addr) = (self.rpc.clone(), self.addr());
        let (route, contact, catching_up) = (self.route, self.contact.clone(), self.catching_up.clone());
        let timeline = self.timeline.clone();
        let connection: &'s Connection = self;
        let opened = async move {
            let mut input = input;
            let Some(first) = input.next().await else {
                return futures::stream::empty().boxed();
            };
            if input.size_hint().1 == Some(0) {
                let appended = connection.append_once(first, &option).await;
                return futures::stream::iter([appended]).boxed();
            }
            let first = without_known_entries(first, |probe| connection.matches(probe)).await;
            let opened = rpc.open_stream(&addr, route, contact.timeout() * SILENCE_TIMEOUT_FACTOR);
            let (call, responses) = match opened {
                Ok(opened) => opened,
                Err(error) => return futures::stream::iter([Err(from_rpc_error(error))]).boxed(),
            };
            let term = from_vote(&first.vote).term;
            let input = futures::stream::iter([first]).chain(input);
            let appends = AppendStream::new(term, input, call, responses, contact, catching_up, timeline);
            futures::stream::unfold(appends, move |mut appends| async move {
                let item = appends.next().await?;
                if let Ok(result) = &item {
                    connection.check_for_lost_entries(result);
                }
                Some((item, appends))
            })
            .boxed()
        };
        let stream: BoxStream<'s, _> = Box::pin(futures::stream::once(opened).flatten());
        Box::pin(async move { Ok(stream) })
    }

    async fn vote(&mut self, request: VoteRequest<C>, option: RPCOption) -> Result<VoteResponse<C>, RPCError<C>> {
        let request = from_vote_request(&request);
        let response = if self.return_term == Some(request.vote.term) {
            self.request_return(request, &option).await
        } else if self.rpc.down_nodes().is_fast_election(self.route.group) {
            self.call(Request::FastVote(request), &option).await
        } else {
            self.call(Request::Vote(request), &option).await
        };
        match response? {
            Response::Vote(response) => to_vote_response(&response).map_err(invalid),
            other => unexpected(&other),
        }
    }

    async fn pre_vote(&mut self, request: VoteRequest<C>, option: RPCOption) -> Result<VoteResponse<C>, RPCError<C>> {
        let request = Request::PreVote(from_vote_request(&request));
        match self.call(request, &option).await? {
            Response::Vote(response) => to_vote_response(&response).map_err(invalid),
            other => unexpected(&other),
        }
    }

    async fn full_snapshot(
        &mut self,
        vote: VoteOf<C>,
        snapshot: SnapshotOf<C, SnapshotHandle>,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<C>, StreamingError<C>> {
        // The snapshot that is actually sent is newer, but openraft resumes replication after this index.
        self.transfer_snapshot(vote, snapshot.meta.last_log_id.map_or(0, |at| at.index), cancel).await
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<C>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<C>, RPCError<C>> {
        let request = Request::Transfer {
            from: from_vote(request.from_leader()),
            to: ReplicaId(*request.to_node_id()),
            last: request.last_log_id().map(position),
        };
        match self.call(request, &option).await? {
            Response::Transfer(response) => to_transfer_response(&response).map_err(invalid),
            other => unexpected(&other),
        }
    }
}
