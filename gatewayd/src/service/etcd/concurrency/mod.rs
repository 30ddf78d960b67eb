//! etcd's Lock and Election services. They are built from keys, leases and watches in the same way as the
//! `concurrency` package of Go's client, so that clients of either kind exclude each other.

mod observe;
mod queue;

use super::{EtcdError, EtcdService};
use crate::auth::Caller;
use bytes::Bytes;
use futures::StreamExt;
use futures::stream::{BoxStream, iter};
use mareedb_api::etcd as pb;
use pb::compare::{CompareResult, CompareTarget, TargetUnion};
use pb::request_op::Request;
use pb::watch_request::RequestUnion;
use queue::Queue;
use std::sync::Arc;
use tokio::time::Instant;

type WatchResponses = BoxStream<'static, Result<pb::WatchResponse, EtcdError>>;

/// Returns an error of these two services, to which etcd assigns no status code.
fn failure(message: impl Into<String>) -> EtcdError {
    EtcdError::Other(tonic::Code::Unknown, message.into())
}

fn required(leader: Option<pb::LeaderKey>) -> Result<pb::LeaderKey, EtcdError> {
    leader.ok_or_else(|| failure("\"leader\" field must be provided"))
}

fn revision_of(header: Option<pb::ResponseHeader>) -> i64 {
    header.map_or(0, |header| header.revision)
}

/// Returns a transaction that executes `requests` if the condition holds.
fn transaction<const N: usize>(condition: Option<pb::Compare>, requests: [Request; N]) -> pb::TxnRequest {
    let success = requests.map(|request| pb::RequestOp { request: Some(request) }).into();
    pb::TxnRequest { compare: condition.into_iter().collect(), success, failure: Vec::new() }
}

fn equals(key: &Bytes, target: CompareTarget, value: TargetUnion) -> Option<pb::Compare> {
    let (result, target) = (CompareResult::Equal.into(), target.into());
    Some(pb::Compare { result, target, key: key.clone(), target_union: Some(value), range_end: Bytes::new() })
}

/// Returns the condition that a key has not been deleted since it joined its queue.
fn is_queued(member: &pb::LeaderKey) -> Option<pb::Compare> {
    equals(&member.key, CompareTarget::Create, TargetUnion::CreateRevision(member.rev))
}

fn delete(key: &Bytes) -> pb::DeleteRangeRequest {
    pb::DeleteRangeRequest { key: key.clone(), ..Default::default() }
}

/// Waits for the next events. Returns `None` if a compaction has ended a watch, in which case the keys must be read
/// again.
async fn next_events(responses: &mut WatchResponses) -> Result<Option<Vec<pb::Event>>, EtcdError> {
    while let Some(response) = responses.next().await {
        match response? {
            response if response.compact_revision != 0 => break,
            response if response.canceled => return Err(failure(response.cancel_reason)),
            response if response.events.is_empty() => {}
            response => return Ok(Some(response.events)),
        }
    }
    Ok(None)
}

impl EtcdService {
    /// Acquires a lock. The call waits without a deadline, and leaves the queue if it is dropped.
    pub(crate) async fn lock(
        self: &Arc<Self>,
        caller: &Caller,
        pb::LockRequest { name, lease }: pb::LockRequest,
        _: Instant,
    ) -> Result<pb::LockResponse, EtcdError> {
        let (header, holder) = Queue::new(self, caller, name).acquire(lease, Bytes::new()).await?;
        Ok(pb::LockResponse { header, key: holder.key })
    }

    pub(crate) async fn unlock(
        &self,
        caller: &Caller,
        request: pb::UnlockRequest,
        deadline: Instant,
    ) -> Result<pb::UnlockResponse, EtcdError> {
        Ok(pb::UnlockResponse { header: self.delete_range(caller, delete(&request.key), deadline).await?.header })
    }

    /// Waits to be elected. The call has no deadline, and withdraws the candidate if it is dropped.
    pub(crate) async fn campaign(
        self: &Arc<Self>,
        caller: &Caller,
        pb::CampaignRequest { name, lease, value }: pb::CampaignRequest,
        _: Instant,
    ) -> Result<pb::CampaignResponse, EtcdError> {
        let (header, leader) = Queue::new(self, caller, name).acquire(lease, value).await?;
        Ok(pb::CampaignResponse { header, leader: Some(leader) })
    }

    pub(crate) async fn proclaim(
        &self,
        caller: &Caller,
        pb::ProclaimRequest { leader, value }: pb::ProclaimRequest,
        deadline: Instant,
    ) -> Result<pb::ProclaimResponse, EtcdError> {
        let leader = required(leader)?;
        // A leader's key must never be detached from its lease, or it would outlive the leader.
        let (key, lease) = (leader.key.clone(), leader.lease);
        let put = pb::PutRequest { key, value, lease, ignore_lease: lease == 0, ..Default::default() };
        match self.txn(caller, transaction(is_queued(&leader), [Request::RequestPut(put)]), deadline).await? {
            response if response.succeeded => Ok(pb::ProclaimResponse { header: response.header }),
            _ => Err(failure("election: not leader")),
        }
    }

    pub(crate) async fn leader(
        self: &Arc<Self>,
        caller: &Caller,
        request: pb::LeaderRequest,
        deadline: Instant,
    ) -> Result<pb::LeaderResponse, EtcdError> {
        let response = Queue::new(self, caller, request.name).head(deadline).await?;
        if response.kv.is_some() { Ok(response) } else { Err(failure("election: no leader")) }
    }

    pub(crate) async fn resign(
        &self,
        caller: &Caller,
        request: pb::ResignRequest,
        deadline: Instant,
    ) -> Result<pb::ResignResponse, EtcdError> {
        let leader = required(request.leader)?;
        let request = transaction(is_queued(&leader), [Request::RequestDeleteRange(delete(&leader.key))]);
        Ok(pb::ResignResponse { header: self.txn(caller, request, deadline).await?.header })
    }

    /// Streams the current leader of an election, and then each new leader or proclaimed value.
    pub(crate) fn observe(
        self: &Arc<Self>,
        caller: Caller,
        request: pb::LeaderRequest,
    ) -> BoxStream<'static, Result<pb::LeaderResponse, EtcdError>> {
        observe::leaders(Queue::new(self, &caller, request.name))
    }

    /// Opens a stream with these watches.
    fn watch_all(self: &Arc<Self>, caller: &Caller, watches: Vec<pb::WatchCreateRequest>) -> WatchResponses {
        let create = |watch| Ok(pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(watch)) });
        self.watch(caller.clone(), iter(watches).map(create).boxed()).map(|result| Ok(result?.0)).boxed()
    }
}
