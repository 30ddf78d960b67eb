//! Implements openraft's network traits on top of peer RPC.

use super::C;
use super::append_stream::{AppendStream, SILENCE_TIMEOUT_FACTOR};
use super::catch_up::CatchingUp;
use super::convert::{
    OpenAppendError, OpenAppendResult, from_append, from_vote, from_vote_request, position, to_append_response,
    to_snapshot_meta, to_transfer_response, to_vote, to_vote_response,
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
use bytes::Bytes;
use futures::stream::FuturesUnordered;
use futures::{Stream, StreamExt};
use mareedb_ipc::wire::peer::PeerChannel;
use mareedb_ipc::wire::stable::log::SnapshotChunk;
use mareedb_ipc::wire::storage::{StorageRequest, StorageResponse};
use mareedb_ipc::wire::{GroupId, RandomId, ReplicaId};
use mareedb_planted::planted;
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

/// The lower and upper bound of the snapshot chunk size, in bytes. Within these bounds the size depends on the members'
/// rings, through which a chunk travels like a command. Chunks are sent sequentially, so small ones would be slow:
/// 512 KiB chunks, each read while the previous one is in flight, transfer three times as fast as 64 KiB chunks.
const CHUNK_BYTES: (u32, u32) = (64 << 10, 512 << 10);
/// The ratio of the command limit to the chunk size, which leaves space for per-entry overhead.
const CHUNK_DIVISOR: usize = 4;

/// The timeout for one snapshot chunk. For the last chunk, it includes the installation.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(30);
/// How long to wait for a response before resending a chunk. A response is lost if the receiver reconnects, as it does
/// just after joining the cluster.
const CHUNK_RESEND_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a transfer waits between chunks for pending writes to commit, as a multiple of the time a chunk takes. This
/// leaves most resources to the writes and still lets the transfer finish.
const WRITE_PRIORITY_FACTOR: u32 = 3;
/// The delay before resending a chunk after an error.
const CHUNK_RETRY_DELAY: Duration = Duration::from_millis(500);

/// The first and the longest delay before a restarted leader repeats a vote request that it could not deliver.
const VOTE_RETRY_DELAY: Duration = Duration::from_millis(5);
const VOTE_RETRY_DELAY_MAX: Duration = Duration::from_millis(80);

/// The call timeout, as a multiple of the contact timeout. The caller gives up earlier, but a late response still shows
/// that the replica is reachable.
const CALL_TIMEOUT_FACTOR: u32 = 4;

/// Returns the target size of a snapshot chunk in bytes.
pub(crate) fn snapshot_chunk_bytes(rpc: &PeerRpc) -> u32 {
    let (min, max) = CHUNK_BYTES;
    let limit = rpc.command_limit().effective().bytes / CHUNK_DIVISOR;
    u32::try_from(limit).unwrap_or(max).clamp(min, max)
}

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

/// Returns whether the failure to send a chunk ends its transfer.
fn ends_transfer(error: &RpcError, is_first: bool) -> bool {
    planted!(RestartEndsSnapshot if matches!(error, RpcError::Rejected(_)) => return true);
    // Failing at the first chunk loses no progress, and the log must not be retained for a dead member (ADR 21).
    !error.is_transient() || (is_first && matches!(error, RpcError::Disconnected(_) | RpcError::Rejected(_)))
}

/// An open snapshot, for which storaged pins a version. It is closed on drop, even if the transfer is cancelled.
struct OpenSnapshot {
    link: Arc<LogLink>,
    snapshot: RandomId,
}
impl Drop for OpenSnapshot {
    fn drop(&mut self) {
        let snapshot = self.snapshot;
        self.link.request_later(StorageRequest::CloseSnapshot { snapshot });
    }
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

    async fn storage(&self, request: StorageRequest) -> Result<StorageResponse, StreamingError<C>> {
        match self.link.request(request).await {
            StorageResponse::Failed { message } => Err(StreamingError::Network(NetworkError::from_string(message))),
            response => Ok(response),
        }
    }

    async fn send_snapshot(&self, vote: VoteOf<C>) -> Result<SnapshotResponse<C>, StreamingError<C>> {
        let group = self.route.group;
        let (sender, opened) = oneshot::channel();
        let link = self.link.clone();
        // Use a separate task, so that the snapshot is still closed if this call is cancelled before it opens.
        rt::spawn(async move {
            let response = link.request(StorageRequest::OpenSnapshot { group }).await;
            let _ = sender.send(match response {
                StorageResponse::Opened { snapshot, meta } => Ok((OpenSnapshot { link, snapshot }, meta)),
                StorageResponse::Failed { message } => Err(message),
                _ => Err("failed to open the snapshot: unexpected response from storaged".into()),
            });
        });
        let opened = opened.await.unwrap_or_else(|_| Err("failed to open the snapshot: the task was dropped".into()));
        let (open, meta) = opened.map_err(|message| StreamingError::Network(NetworkError::from_string(message)))?;
        self.send_chunks(vote, open.snapshot, &meta).await
    }

    async fn read_chunk(&self, snapshot: RandomId, cursor: Bytes) -> Result<SnapshotChunk, StreamingError<C>> {
        let request = StorageRequest::ReadSnapshot { snapshot, cursor, max_bytes: snapshot_chunk_bytes(&self.rpc) };
        match self.storage(request).await? {
            StorageResponse::Chunk(chunk) => Ok(chunk),
            _ => Err(StreamingError::Network(NetworkError::from_string(
                "failed to read the snapshot: unexpected response from storaged",
            ))),
        }
    }

    /// LIVE-15: sends a chunk, retrying after a timeout, a lost connection or a restart of the receiver's consensusd, so
    /// that the whole transfer need not restart. The receiver ignores duplicates.
    ///
    /// `elapsed` holds the duration of the previous chunk and is updated with the duration of this one.
    async fn send_chunk(&self, request: Request, elapsed: &mut Duration) -> Result<Response, StreamingError<C>> {
        let call = async || {
            let addr = self.addr();
            let channel = self.rpc.bulk_channel(&addr);
            self.rpc.call(channel, &addr, self.route, request.clone()).await
        };
        let is_first = matches!(request, Request::Snapshot { number: 0, .. });
        let started = rt::now();
        let mut wait = CHUNK_RESEND_TIMEOUT.max(*elapsed * 4);
        let attempts = async {
            // A response to any of the attempts is sufficient.
            let mut calls = FuturesUnordered::new();
            loop {
                calls.push(call());
                match rt::timeout(wait, calls.next()).await {
                    Ok(Some(Ok(response))) => return Ok(response),
                    Ok(Some(Err(error))) if ends_transfer(&error, is_first) => return Err(error),
                    Ok(_) => rt::sleep(CHUNK_RETRY_DELAY).await,
                    Err(_) => wait *= 2,
                }
            }
        };
        let response = rt::timeout(CHUNK_TIMEOUT, attempts).await.map_err(|_| {
            let reason = "timed out sending a snapshot chunk";
            StreamingError::Network(NetworkError::from_string(reason))
        })?;
        // Cap the estimate, because time lost to a broken connection says little about the next chunk.
        *elapsed = (rt::now().saturating_duration_since(started)).min(CHUNK_TIMEOUT / 8);
        response.map_err(|error| from_rpc_error(error).into())
    }

    async fn send_chunks(
        &self,
        vote: VoteOf<C>,
        snapshot: RandomId,
        meta: &mareedb_ipc::wire::stable::log::SnapshotMeta,
    ) -> Result<SnapshotResponse<C>, StreamingError<C>> {
        // Validate the metadata first, because the receiver could not install an invalid snapshot.
        to_snapshot_meta(meta).map_err(|error| StreamingError::from(invalid(error)))?;
        let install = RandomId::generate();
        let mut chunk = self.read_chunk(snapshot, Bytes::new()).await?;
        let mut number = 0;
        let mut elapsed = Duration::ZERO;
        loop {
            let next = chunk.next.clone();
            let pairs = chunk.entries.iter();
            let bytes: usize = pairs.map(|(key, value)| key.len() + value.len()).sum();
            if next.is_none() {
                // LIVE-5: wait for a quorum, because the installation renews the lease.
                let has_quorum = rt::timeout(CHUNK_TIMEOUT, self.contact.wait_for_quorum(from_vote(&vote).term)).await;
                if !matches!(has_quorum, Ok(Ok(()))) {
                    return Err(StreamingError::Network(NetworkError::from_string("no majority is responding")));
                }
            }
            let request = Request::Snapshot {
                install,
                number,
                chunk,
                finish: next.is_none().then(|| (from_vote(&vote), meta.clone())),
            };
            let call = self.send_chunk(request, &mut elapsed);
            // Read the next chunk while this one is in flight.
            let read = async {
                match next {
                    Some(cursor) => self.read_chunk(snapshot, cursor).await.map(Some),
                    None => Ok(None),
                }
            };
            let (response, next) = futures::join!(call, read);
            match (response?, next?) {
                (Response::Installed(vote), None) => {
                    let vote = to_vote(&vote).map_err(|error| StreamingError::from(invalid(error)))?;
                    return Ok(SnapshotResponse::new(vote));
                }
                (Response::Accepted, Some(next)) => {
                    if number == 0 {
                        tracing::info!(group = %self.route.group, node = self.location.name, "sending a snapshot");
                    }
                    self.catching_up.chunk_accepted(self.route.to, bytes as u64);
                    let is_receiving_snapshot = |replica| self.catching_up.sent_bytes(replica).is_some();
                    let limit = elapsed * WRITE_PRIORITY_FACTOR;
                    self.contact.wait_for_writes(is_receiving_snapshot, limit).await;
                    chunk = next;
                }
                (response, _) => {
                    return Err(StreamingError::Network(NetworkError::from_string(format!(
                        "unexpected response {response:?}"
                    ))));
                }
            }
            number += 1;
        }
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
        let permits = self.rpc.snapshot_permits(&self.addr()).map_err(from_rpc_error)?;
        // The snapshot that is actually sent is newer, but openraft resumes replication after this index.
        let last = snapshot.meta.last_log_id.map_or(0, |at| at.index);
        let sending = self.catching_up.start_snapshot(self.route.to, last);
        let send = async {
            let _permit = if self.route.group.is_meta() { None } else { permits.acquire().await.ok() };
            self.send_snapshot(vote).await
        };
        let started = rt::now();
        let result = tokio::select! {
            biased;
            sent = send => sent,
            closed = cancel => Err(StreamingError::Closed(closed)),
        };
        // The attempts to reach a dead member are not logged.
        if let Some(bytes) = self.catching_up.sent_bytes(self.route.to).filter(|bytes| *bytes > 0) {
            let (group, node) = (self.route.group, self.location.name.as_str());
            let took_ms = u64::try_from(rt::now().saturating_duration_since(started).as_millis()).unwrap_or(u64::MAX);
            match &result {
                Ok(_) => tracing::info!(%group, node, bytes, took_ms, "sent a snapshot"),
                Err(error) => tracing::warn!(%group, node, bytes, took_ms, %error, "a snapshot transfer was aborted"),
            }
        }
        if result.is_ok() {
            sending.delivered();
        }
        result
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rpc::command_limit::CommandLimit;
    use mareedb_ipc::testing::NodeInProcess;
    use mareedb_ipc::wire::FIRST_DATA_GROUP;
    use mareedb_ipc::wire::stable::log::SnapshotMeta;
    use mareedb_ipc::wire::storage::{FromStorage, ToStorage};
    use mareedb_ipc::{Channel, Outbox, Receiver, Role};

    fn next_request(receiver: &mut Receiver) -> Option<(u64, StorageRequest)> {
        let (message, end) = receiver.try_recv::<ToStorage>().unwrap()?;
        receiver.release(end);
        match message {
            ToStorage::Request { request, body } => Some((request, body)),
            other => panic!("{other:?}"),
        }
    }

    #[tokio::test]
    async fn a_snapshot_that_opens_after_its_sender_was_cancelled_is_closed() {
        let node = NodeInProcess::small("{}");
        let mut consensus = node.attach(Role::Consensus);
        let mut storage = node.attach(Role::Storage);
        let mut receiver = storage.receiver(Role::Consensus, Channel::Log(0));
        let sender = consensus.sender(Role::Storage, Channel::Log(0));
        let link = LogLink::new(sender, Arc::default());
        let peer = consensus.sender(Role::Gateway, Channel::Peer);
        let peer = Outbox::for_sender(&peer, || {});
        let mut factory = Factory {
            rpc: PeerRpc::new(peer.clone(), peer, CommandLimit::new(1 << 20, 1 << 20)),
            link: link.clone(),
            cluster: RandomId(1),
            group: FIRST_DATA_GROUP,
            from: ReplicaId(1),
            contact: Contact::new(ReplicaId(1), Duration::from_secs(1)),
            catching_up: CatchingUp::default(),
            timeline: Timeline::default(),
            return_term: None,
        };
        let mut connection = factory.new_client(2, &ReplicaLocation::default()).await;
        let empty_meta = SnapshotMeta { last_applied: None, membership: None };
        let own = SnapshotOf::<C, SnapshotHandle> {
            meta: to_snapshot_meta(&empty_meta).unwrap(),
            snapshot: SnapshotHandle::Own,
        };
        let cancel = async { ReplicationClosed::new("the leader has changed") };
        let option = RPCOption::new(Duration::from_secs(1));
        let sent = connection.full_snapshot(VoteOf::<C>::new(1, 1), own, cancel, option).await;
        assert!(matches!(sent, Err(StreamingError::Closed(_))));
        tokio::task::yield_now().await;
        let Some((request, StorageRequest::OpenSnapshot { .. })) = next_request(&mut receiver) else {
            panic!("expected a request to open the snapshot");
        };
        let snapshot = RandomId(5);
        let body = StorageResponse::Opened { snapshot, meta: empty_meta };
        link.receive(FromStorage::Response { request, body });
        tokio::task::yield_now().await;
        link.progress().unwrap();
        let closed = next_request(&mut receiver).map(|(_, body)| body);
        assert_eq!(closed, Some(StorageRequest::CloseSnapshot { snapshot }));
    }
}
