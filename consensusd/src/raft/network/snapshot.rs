//! Sends a snapshot to a replica whose missing entries are no longer in the log.

use super::{Connection, from_rpc_error, invalid};
use crate::raft::C;
use crate::raft::convert::{from_vote, to_snapshot_meta, to_vote};
use crate::rpc::frame::{Request, Response};
use crate::rpc::{PeerRpc, RpcError};
use crate::rt;
use crate::storage::log_link::LogLink;
use bytes::Bytes;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use mareedb_ipc::wire::RandomId;
use mareedb_ipc::wire::stable::log::{SnapshotChunk, SnapshotMeta};
use mareedb_ipc::wire::storage::{StorageRequest, StorageResponse};
use mareedb_planted::planted;
use openraft::alias::VoteOf;
use openraft::errors::{NetworkError, ReplicationClosed, StreamingError};
use openraft::raft::SnapshotResponse;
use std::sync::Arc;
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

/// Returns the target size of a snapshot chunk in bytes.
pub(crate) fn snapshot_chunk_bytes(rpc: &PeerRpc) -> u32 {
    let (min, max) = CHUNK_BYTES;
    let limit = rpc.command_limit().effective().bytes / CHUNK_DIVISOR;
    u32::try_from(limit).unwrap_or(max).clamp(min, max)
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
    /// Sends the current state until `cancel` completes. The log retains the entries after the index `last` meanwhile.
    pub(super) async fn transfer_snapshot(
        &self,
        vote: VoteOf<C>,
        last: u64,
        cancel: impl Future<Output = ReplicationClosed>,
    ) -> Result<SnapshotResponse<C>, StreamingError<C>> {
        let permits = self.rpc.snapshot_permits(&self.addr()).map_err(from_rpc_error)?;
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
        meta: &SnapshotMeta,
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

#[cfg(test)]
mod tests {
    use super::super::Factory;
    use super::*;
    use crate::messages::raft::ReplicaLocation;
    use crate::raft::catch_up::CatchingUp;
    use crate::raft::last_contact::Contact;
    use crate::raft::state_machine::SnapshotHandle;
    use crate::raft::timeline::Timeline;
    use crate::rpc::command_limit::CommandLimit;
    use mareedb_ipc::testing::NodeInProcess;
    use mareedb_ipc::wire::storage::{FromStorage, ToStorage};
    use mareedb_ipc::wire::{FIRST_DATA_GROUP, ReplicaId};
    use mareedb_ipc::{Channel, Outbox, Receiver, Role};
    use openraft::alias::SnapshotOf;
    use openraft::network::{RPCOption, RaftNetworkFactory, RaftNetworkV2};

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
