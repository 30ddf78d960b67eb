//! openraft's network over peer RPC.

use super::C;
use super::append_stream::{AppendStream, SILENT};
use super::catch_up::CatchingUp;
use super::convert::{
    from_append, from_vote, from_vote_request, position, to_append_response, to_snapshot_meta, to_transfer_response,
    to_vote, to_vote_response,
};
use super::last_contact::Contact;
use super::overlap::without_known_entries;
use super::state_machine::SnapshotHandle;
use super::timeline::Timeline;
use crate::messages::raft::{self, AppendResponse, Place};
use crate::rpc::frame::{Request, Response, Route};
use crate::rpc::{PeerRpc, RpcError};
use crate::rt;
use crate::storage::log_link::LogLink;
use bytes::Bytes;
use futures::stream::FuturesUnordered;
use futures::{Stream, StreamExt};
use mareedb_ipc::wire::lasting::log::SnapshotChunk;
use mareedb_ipc::wire::peer::Way;
use mareedb_ipc::wire::storage::{StorageAnswer, StorageRequest};
use mareedb_ipc::wire::{GroupId, RandomId, ReplicaId};
use openraft::OptionalSend;
use openraft::alias::{SnapshotOf, VoteOf};
use openraft::base::{BoxFuture, BoxStream};
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{RPCOption, RaftNetworkFactory, RaftNetworkV2};
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, StreamAppendError, StreamAppendResult,
    TransferLeaderRequest, TransferLeaderResponse, VoteRequest, VoteResponse,
};
use std::future::Future;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;

/// Bytes after which a part of a snapshot ends, at least and at most. In between it goes by the rings of all members: each part takes the way of a
/// command through them, and one after the other is sent, so that small ones would be slow.
const PART_BYTES: (u32, u32) = (64 << 10, 512 << 10);
/// A part has so much less than the largest command, for what surrounds each of its entries.
const PART_DIVISOR: usize = 4;

/// Timeout of a part of a snapshot, the installation after the last one included.
const PART_TIMEOUT: Duration = Duration::from_secs(30);
/// After so long a part is sent once more: a response is lost if the receiver's connection begins anew, as it does when that node has just joined.
const PART_PATIENCE: Duration = Duration::from_secs(3);
/// Between two parts the writes that wait are committed, for so many times as long as a part takes: a copy leaves them most of the machine, and ends all
/// the same.
const WRITES_FIRST: u32 = 3;
/// Pause before a part is sent again after an error.
const PART_PAUSE: Duration = Duration::from_millis(500);

/// A call lasts for so many times the patience. openraft does not wait so long, but a late response still shows that the replica is reached.
const CALL_LASTS: u32 = 4;

/// Bytes after which a part of a snapshot ends.
pub(crate) fn part_bytes(rpc: &PeerRpc) -> u32 {
    let (least, most) = PART_BYTES;
    let limit = rpc.command_limit().largest().bytes / PART_DIVISOR;
    u32::try_from(limit).unwrap_or(most).clamp(least, most)
}

/// Makes a replica's connections to the others of its group.
#[derive(Clone)]
pub struct Factory {
    /// RPC to peers.
    pub rpc: Arc<PeerRpc>,
    /// The log lane, for reading snapshots.
    pub link: Arc<LogLink>,
    /// Id of the cluster.
    pub cluster: RandomId,
    /// Id of the group.
    pub group: GroupId,
    /// Id of this replica.
    pub from: ReplicaId,
    /// Which replicas have responded lately.
    pub contact: Contact,
    /// Members whose missing entries the log keeps.
    pub catching_up: CatchingUp,
    /// When entries came how far.
    pub timeline: Timeline,
}

/// The connection to one replica.
pub struct Connection {
    rpc: Arc<PeerRpc>,
    link: Arc<LogLink>,
    route: Route,
    place: Place,
    contact: Contact,
    catching_up: CatchingUp,
    timeline: Timeline,
}

impl RaftNetworkFactory<C> for Factory {
    type Network = Connection;
    async fn new_client(&mut self, target: u64, place: &Place) -> Connection {
        Connection {
            rpc: self.rpc.clone(),
            link: self.link.clone(),
            route: Route { cluster: self.cluster, group: self.group, from: self.from, to: ReplicaId(target) },
            place: place.clone(),
            contact: self.contact.clone(),
            catching_up: self.catching_up.clone(),
            timeline: self.timeline.clone(),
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

pub(super) fn unexpected<T>(response: &Response) -> Result<T, RPCError<C>> {
    Err(RPCError::Network(NetworkError::from_string(format!("unexpected response {response:?}"))))
}

/// An opened snapshot, for which storaged keeps a version. Closed on drop, also when its sender is cancelled.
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
    /// Where the replica's node is now.
    fn addr(&self) -> String {
        self.rpc.addresses().of(&self.place)
    }

    async fn call(&self, request: Request, option: &RPCOption) -> Result<Response, RPCError<C>> {
        let (sender, receiver) = oneshot::channel();
        let (rpc, contact) = (self.rpc.clone(), self.contact.clone());
        let (addr, route) = (self.addr(), self.route);
        rt::spawn(async move {
            let call = rpc.call(Way::Peer, &addr, route, request);
            let Ok(response) = rt::timeout(contact.patience() * CALL_LASTS, call).await else {
                return;
            };
            if response.is_ok() {
                contact.responded(route.to);
            }
            // openraft may have given up.
            let _ = sender.send(response);
        });
        match rt::timeout(option.hard_ttl(), receiver).await {
            Ok(Ok(response)) => response.map_err(from_rpc_error),
            _ => Err(RPCError::Network(NetworkError::from_string("no response in time"))),
        }
    }

    /// Sends a stream of one request as a single call. openraft sends each heartbeat as such a stream, beside that of its replication, which a
    /// second stream would end.
    async fn append_once(
        &self,
        request: AppendEntriesRequest<C>,
        option: &RPCOption,
    ) -> Result<StreamAppendResult<C>, RPCError<C>> {
        if !self.contact.has_quorum() {
            return self.look_for_later_vote(&request.vote, option).await;
        }
        let before = request.prev_log_id;
        let last = request.entries.last().map(|entry| entry.log_id);
        let response = self.call(Request::Append(from_append(request)), option).await?;
        match (&response, before) {
            // Before the first entry there is none that the receiver could lack.
            (Response::Append(AppendResponse::Conflict), None) => unexpected(&response),
            (Response::Append(appended), _) => {
                // A heartbeat names the last entry that the receiver has acknowledged.
                if *appended == AppendResponse::Conflict && last.is_none() {
                    let (group, node) = (self.route.group, &self.place.name);
                    tracing::warn!(%group, node, "a member lacks entries that it has acknowledged: was it started on an older copy of its directory?");
                }
                let appended = to_append_response(appended).map_err(invalid)?;
                Ok(appended.into_stream_result(before, last.or(before)))
            }
            _ => unexpected(&response),
        }
    }

    /// Whether the receiver's log has the entry before `probe`, a request without entries; `None`: it does not respond.
    async fn matches(&self, probe: AppendEntriesRequest<C>) -> Option<bool> {
        // LIVE-5
        self.contact.wait_for_quorum().await;
        let request = Request::Append(from_append(probe));
        let addr = self.addr();
        let call = self.rpc.call(Way::Peer, &addr, self.route, request);
        let limit = self.contact.patience() * SILENT;
        match rt::timeout(limit, call).await {
            Ok(Ok(Response::Append(response))) => {
                self.contact.responded(self.route.to);
                Some(response == AppendResponse::Success)
            }
            _ => None,
        }
    }

    /// LIVE-5: sends a pre-vote, which a leader without a majority does in the place of a heartbeat: it renews no lease, and shows whether another
    /// leader was elected.
    async fn look_for_later_vote(
        &self,
        own: &VoteOf<C>,
        option: &RPCOption,
    ) -> Result<StreamAppendResult<C>, RPCError<C>> {
        let term = from_vote(own).term;
        let campaign = raft::VoteRequest::campaign(term, self.route.from, None);
        match self.call(Request::PreVote(campaign), option).await? {
            Response::Vote(response) if response.vote.term > term => {
                let vote = to_vote(&response.vote).map_err(invalid)?;
                Ok(Err(StreamAppendError::HigherVote(vote)))
            }
            Response::Vote(_) => Err(RPCError::Network(NetworkError::from_string("no majority has responded lately"))),
            other => unexpected(&other),
        }
    }

    async fn storage(&self, request: StorageRequest) -> Result<StorageAnswer, StreamingError<C>> {
        match self.link.request(request).await {
            StorageAnswer::Failed { message } => Err(StreamingError::Network(NetworkError::from_string(message))),
            answer => Ok(answer),
        }
    }

    async fn send_snapshot(&self, vote: VoteOf<C>) -> Result<SnapshotResponse<C>, StreamingError<C>> {
        let group = self.route.group;
        let (sender, opened) = oneshot::channel();
        let link = self.link.clone();
        // A task of its own: if this call is cancelled before the snapshot opens, the task still gets its id, and closes it.
        rt::spawn(async move {
            let answer = link.request(StorageRequest::OpenSnapshot { group }).await;
            let _ = sender.send(match answer {
                StorageAnswer::Opened { snapshot, meta } => Ok((OpenSnapshot { link, snapshot }, meta)),
                StorageAnswer::Failed { message } => Err(message),
                _ => Err("the snapshot does not open".into()),
            });
        });
        let opened = opened.await.unwrap_or_else(|_| Err("the snapshot was not opened".into()));
        let (open, meta) = opened.map_err(|message| StreamingError::Network(NetworkError::from_string(message)))?;
        self.send_parts(vote, open.snapshot, &meta).await
    }

    async fn read_part(&self, snapshot: RandomId, cursor: Bytes) -> Result<SnapshotChunk, StreamingError<C>> {
        let request = StorageRequest::ReadSnapshot { snapshot, cursor, max_bytes: part_bytes(&self.rpc) };
        match self.storage(request).await? {
            StorageAnswer::Chunk(chunk) => Ok(chunk),
            _ => Err(StreamingError::Network(NetworkError::from_string("the snapshot does not read"))),
        }
    }

    /// Sends a part, which the receiver takes once, however often it comes: again while no answer comes or the connection is lost, since without it the
    /// whole copy would begin anew. `took`: how long the last part took, and then this one.
    async fn send_part(&self, request: Request, took: &mut Duration) -> Result<Response, StreamingError<C>> {
        let call = async || {
            let addr = self.addr();
            let way = self.rpc.bulk_way(&addr);
            self.rpc.call(way, &addr, self.route, request.clone()).await
        };
        let is_first = matches!(request, Request::Snapshot { number: 0, .. });
        let began = rt::now();
        let mut wait = PART_PATIENCE.max(*took * 4);
        let answered = async {
            // The answer to an earlier call does as well.
            let mut calls = FuturesUnordered::new();
            loop {
                calls.push(call());
                match rt::timeout(wait, calls.next()).await {
                    Ok(Some(Ok(response))) => return Ok(response),
                    Ok(Some(Err(error @ (RpcError::Refused(_) | RpcError::TooLarge(_))))) => {
                        return Err(error);
                    }
                    // Nothing is lost yet, and the log is not to wait for a dead member (ADR 21).
                    Ok(Some(Err(error @ RpcError::Disconnected(_)))) if is_first => {
                        return Err(error);
                    }
                    Ok(_) => rt::sleep(PART_PAUSE).await,
                    Err(_) => wait *= 2,
                }
            }
        };
        let response = rt::timeout(PART_TIMEOUT, answered).await.map_err(|_| {
            let why = "a part of the snapshot is not answered in time";
            StreamingError::Network(NetworkError::from_string(why))
        })?;
        // What a lost connection took says little of the next part.
        *took = (rt::now().saturating_duration_since(began)).min(PART_TIMEOUT / 8);
        response.map_err(|error| from_rpc_error(error).into())
    }

    async fn send_parts(
        &self,
        vote: VoteOf<C>,
        snapshot: RandomId,
        meta: &mareedb_ipc::wire::lasting::log::SnapshotMeta,
    ) -> Result<SnapshotResponse<C>, StreamingError<C>> {
        // The receiver could not install an invalid one.
        to_snapshot_meta(meta).map_err(|error| StreamingError::from(invalid(error)))?;
        let install = RandomId::draw();
        let mut chunk = self.read_part(snapshot, Bytes::new()).await?;
        let mut number = 0;
        let mut took = Duration::ZERO;
        loop {
            let next = chunk.next.clone();
            let pairs = chunk.entries.iter();
            let bytes: usize = pairs.map(|(key, value)| key.len() + value.len()).sum();
            if next.is_none() {
                // LIVE-5: the installation renews the lease.
                let no_quorum = |_| StreamingError::Network(NetworkError::from_string("no majority responds"));
                rt::timeout(PART_TIMEOUT, self.contact.wait_for_quorum()).await.map_err(no_quorum)?;
            }
            let request = Request::Snapshot {
                install,
                number,
                chunk,
                finish: next.is_none().then(|| (from_vote(&vote), meta.clone())),
            };
            let call = self.send_part(request, &mut took);
            // The next part is read while this one is under way.
            let read = async {
                match next {
                    Some(cursor) => self.read_part(snapshot, cursor).await.map(Some),
                    None => Ok(None),
                }
            };
            let (response, next) = futures::join!(call, read);
            match (response?, next?) {
                (Response::Installed(vote), None) => {
                    let vote = to_vote(&vote).map_err(|error| StreamingError::from(invalid(error)))?;
                    return Ok(SnapshotResponse::new(vote));
                }
                (Response::Taken, Some(next)) => {
                    self.catching_up.part_taken(self.route.to, bytes as u64);
                    let gets_copy = |replica| self.catching_up.gets_snapshot(replica);
                    let limit = took * WRITES_FIRST;
                    self.contact.wait_for_writes(gets_copy, limit).await;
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

    /// Never called: only openraft's default `stream_append` would, which is replaced below.
    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<C>,
        option: RPCOption,
    ) -> Result<AppendEntriesResponse<C>, RPCError<C>> {
        match self.call(Request::Append(from_append(request)), &option).await? {
            Response::Append(response) => to_append_response(&response).map_err(invalid),
            other => unexpected(&other),
        }
    }

    /// Sends requests as they come, without waiting for responses, which come in the same order.
    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        option: RPCOption,
    ) -> BoxFuture<'s, Result<BoxStream<'s, Result<StreamAppendResult<C>, RPCError<C>>>, RPCError<C>>>
    where
        S: Stream<Item = AppendEntriesRequest<C>> + OptionalSend + Unpin + 'static,
    {
        let (rpc, addr) = (self.rpc.clone(), self.addr());
        let (route, contact, catching_up) = (self.route, self.contact.clone(), self.catching_up.clone());
        let timeline = self.timeline.clone();
        let connection: &'s Connection = self;
        // openraft waits for the end of its back-off where the first request is taken from it: a stream that failed before that would be opened
        // again at once, and again.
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
            let opened = rpc.open_stream(&addr, route, contact.patience() * SILENT);
            let (call, responses) = match opened {
                Ok(opened) => opened,
                Err(error) => return futures::stream::iter([Err(from_rpc_error(error))]).boxed(),
            };
            let input = futures::stream::iter([first]).chain(input);
            let appends = AppendStream::new(input, call, responses, contact, catching_up, timeline);
            futures::stream::unfold(appends, |mut appends| async move {
                let item = appends.next().await?;
                Some((item, appends))
            })
            .boxed()
        };
        let stream: BoxStream<'s, _> = Box::pin(futures::stream::once(opened).flatten());
        Box::pin(async move { Ok(stream) })
    }

    async fn vote(&mut self, request: VoteRequest<C>, option: RPCOption) -> Result<VoteResponse<C>, RPCError<C>> {
        let request = from_vote_request(&request);
        let request = if self.rpc.gone_nodes().is_fast_election(self.route.group) {
            Request::FastVote(request)
        } else {
            Request::Vote(request)
        };
        match self.call(request, &option).await? {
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
        // The snapshot that is opened is newer, but openraft sends the entries after this one.
        let last = snapshot.meta.last_log_id.map_or(0, |at| at.index);
        let sending = self.catching_up.begin_snapshot(self.route.to, last);
        let send = async {
            let _permit = if self.route.group.is_meta() { None } else { permits.acquire().await.ok() };
            self.send_snapshot(vote).await
        };
        tokio::select! { biased; sent = send => {
                if sent.is_ok() {
                    sending.delivered();
                }
                sent
            }
            closed = cancel => Err(StreamingError::Closed(closed)),
        }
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
    use mareedb_ipc::wire::lasting::log::SnapshotMeta;
    use mareedb_ipc::wire::storage::{FromStorage, ToStorage};
    use mareedb_ipc::{Lane, Outbox, Receiver, Role};

    fn taken(receiver: &mut Receiver) -> Option<(u64, StorageRequest)> {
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
        let mut receiver = storage.receiver(Role::Consensus, Lane::Log(0));
        let sender = consensus.sender(Role::Storage, Lane::Log(0));
        let link = LogLink::new(sender, Arc::default());
        let peer = consensus.sender(Role::Gateway, Lane::Peer);
        let peer = Outbox::before(&peer, || {});
        let mut factory = Factory {
            rpc: PeerRpc::new(peer.clone(), peer, CommandLimit::new(1 << 20, 1 << 20)),
            link: link.clone(),
            cluster: RandomId(1),
            group: FIRST_DATA_GROUP,
            from: ReplicaId(1),
            contact: Contact::new(ReplicaId(1), Duration::from_secs(1)),
            catching_up: CatchingUp::default(),
            timeline: Timeline::default(),
        };
        let mut connection = factory.new_client(2, &Place::default()).await;
        let nothing = SnapshotMeta { last_applied: None, membership: None };
        let own = SnapshotOf::<C, SnapshotHandle> {
            meta: to_snapshot_meta(&nothing).unwrap(),
            snapshot: SnapshotHandle::Own,
        };
        let cancel = async { ReplicationClosed::new("the leader has changed") };
        let option = RPCOption::new(Duration::from_secs(1));
        let sent = connection.full_snapshot(VoteOf::<C>::new(1, 1), own, cancel, option).await;
        assert!(matches!(sent, Err(StreamingError::Closed(_))));
        tokio::task::yield_now().await;
        let Some((request, StorageRequest::OpenSnapshot { .. })) = taken(&mut receiver) else {
            panic!("it was not asked for");
        };
        let snapshot = RandomId(5);
        let body = StorageAnswer::Opened { snapshot, meta: nothing };
        link.receive(FromStorage::Answer { request, body });
        tokio::task::yield_now().await;
        link.progress().unwrap();
        let closed = taken(&mut receiver).map(|(_, body)| body);
        assert_eq!(closed, Some(StorageRequest::CloseSnapshot { snapshot }));
    }
}
