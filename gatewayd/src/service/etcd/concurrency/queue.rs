//! The queue of a lock or an election. Each member has the key `NAME/LEASE`, with the lease id in hexadecimal, and the
//! member whose key was created first holds the lock. Each waiter watches only its predecessor and itself.

use super::{EtcdError, EtcdService, delete, equals, failure, is_queued, next_events, revision_of, transaction};
use crate::auth::Caller;
use crate::limits::pauses;
use crate::router::about_to_stop;
use bytes::Bytes;
use mareedb_api::etcd as pb;
use pb::compare::{CompareTarget, TargetUnion};
use pb::range_request::{SortOrder, SortTarget};
use pb::request_op::Request;
use pb::response_op::Response;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// The TTL of the lease that is granted for a request without one.
const DEFAULT_TTL_S: i64 = 60;
/// The time for which the removal of an abandoned key is retried. After that, the key stays until its lease ends.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(60);
/// The longest name with which etcd accepts a Campaign. The removal of a key with a longer one could exceed a command.
const NAME_BYTES_MAX: usize = 512 << 10;
/// The delay before a removal or a waiter's read is retried.
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// A caller's access to a queue.
#[derive(Clone)]
pub(super) struct Queue {
    pub(super) service: Arc<EtcdService>,
    pub(super) caller: Caller,
    name: Bytes,
}

/// A key in a queue, which is removed on drop unless the client holds the lock.
struct Member {
    service: Arc<EtcdService>,
    id: pb::LeaderKey,
    /// The revision at which this request wrote the key.
    written: i64,
    is_held: bool,
}

impl Drop for Member {
    fn drop(&mut self) {
        if self.is_held {
            return;
        }
        // A later request with the same lease rewrites the key, so that a late removal cannot release its lock.
        let is_unchanged = equals(&self.id.key, CompareTarget::Mod, TargetUnion::ModRevision(self.written));
        let mut request = transaction(is_unchanged, [Request::RequestDeleteRange(delete(&self.id.key))]);
        if self.id.rev < self.written {
            // An earlier request with the same lease may have been granted the lock by now.
            let queue = Queue::new(&self.service, Caller::internal(), self.id.name.clone());
            let failure = vec![pb::RequestOp { request: Some(Request::RequestTxn(request)) }];
            request = pb::TxnRequest { compare: vec![queue.is_first(&self.id)], success: Vec::new(), failure };
        }
        let (service, deadline) = (self.service.clone(), Instant::now() + REMOVAL_TIMEOUT);
        tokio::spawn(async move {
            // The node removes the key itself, because the wait may have ended with the caller's permission.
            while let Ok(attempt) = service.router.deadline(0)
                && service.txn(Caller::internal(), request.clone(), attempt).await.is_err()
                && Instant::now() < deadline
            {
                sleep(RETRY_DELAY).await;
            }
        });
    }
}

/// Returns the first key that an operation of a transaction has read or replaced.
fn first_key(response: &pb::TxnResponse, operation: usize) -> Option<&pb::KeyValue> {
    match response.responses.get(operation)?.response.as_ref()? {
        Response::ResponseRange(range) => range.kvs.first(),
        Response::ResponsePut(put) => put.prev_kv.as_ref(),
        _ => None,
    }
}

impl Queue {
    pub(super) fn new(service: &Arc<EtcdService>, caller: &Caller, name: Bytes) -> Queue {
        Queue { service: service.clone(), caller: caller.clone(), name }
    }

    fn key(&self, suffix: &str) -> Bytes {
        [&self.name, suffix.as_bytes()].concat().into()
    }

    /// Returns the start and the end of the keys with the prefix `NAME/`.
    pub(super) fn bounds(&self) -> (Bytes, Bytes) {
        (self.key("/"), self.key("0"))
    }

    /// Returns a request for the first member in this order of creation.
    fn first(&self, order: SortOrder) -> pb::RangeRequest {
        let ((key, range_end), sort_target) = (self.bounds(), SortTarget::Create.into());
        pb::RangeRequest { key, range_end, limit: 1, sort_order: order.into(), sort_target, ..Default::default() }
    }

    /// Returns the condition that no key of the queue is older than this member.
    fn is_first(&self, member: &pb::LeaderKey) -> pb::Compare {
        let (key, range_end) = self.bounds();
        pb::Compare {
            key,
            range_end,
            target: CompareTarget::Create.into(),
            result: pb::compare::CompareResult::Greater.into(),
            target_union: Some(TargetUnion::CreateRevision(member.rev - 1)),
        }
    }

    /// Reads the member that holds the lock, if any.
    pub(super) async fn head(&self, deadline: Instant) -> Result<pb::LeaderResponse, EtcdError> {
        let mut response = self.service.range(&self.caller, self.first(SortOrder::Ascend), deadline).await?;
        Ok(pb::LeaderResponse { header: response.header, kv: response.kvs.pop() })
    }

    /// Joins the queue and waits until all earlier members have left.
    pub(super) async fn acquire(
        &self,
        lease: i64,
        value: Bytes,
    ) -> Result<(Option<pb::ResponseHeader>, pb::LeaderKey), EtcdError> {
        // ONCE-2: a new task does not inherit the time of the connection.
        let join = pauses::serve(self.service.router.pauses.connection(), Box::pin(self.clone().join(lease, value)));
        // A task finishes the write even if this future is dropped, and then drops the member.
        let (mut member, mut header) = tokio::spawn(join).await.map_err(|_| about_to_stop())??;
        while header.is_none() {
            header = self.check_or_wait(&member.id).await?;
        }
        member.is_held = true;
        Ok((header, member.id.clone()))
    }

    /// Writes a member's key, which keeps its place if it exists. Also returns the header if the member is the first.
    ///
    /// The key is not removed if the write times out, because it cannot be distinguished from the key of a retry, which
    /// may hold the lock.
    async fn join(self, mut lease: i64, value: Bytes) -> Result<(Member, Option<pb::ResponseHeader>), EtcdError> {
        let deadline = self.service.router.deadline(0)?;
        if self.name.len() > NAME_BYTES_MAX {
            return Err(failure(EtcdError::TooLarge.to_string()));
        }
        // The transport holds no capacity for a call that may wait indefinitely.
        let mut capacity = None;
        if !self.service.router.memory.cover_buffer(&mut capacity, self.name.len() + value.len()) {
            return Err(EtcdError::TooManyRequests);
        }
        if lease == 0 {
            let request = pb::LeaseGrantRequest { ttl: DEFAULT_TTL_S, id: 0 };
            lease = self.service.lease_grant(&self.caller, request, deadline).await?.id;
        }
        let key = self.key(&format!("/{}{:x}", if lease < 0 { "-" } else { "" }, lease.unsigned_abs()));
        let put = pb::PutRequest { key: key.clone(), value, lease, prev_kv: true, ..Default::default() };
        let head = pb::RangeRequest { keys_only: true, ..self.first(SortOrder::Ascend) };
        let request = transaction(None, [Request::RequestPut(put), Request::RequestRange(head)]);
        let response = match self.service.txn(&self.caller, request, deadline).await {
            Err(error @ EtcdError::LeaseNotFound) => return Err(failure(error.to_string())),
            response => response?,
        };
        let written = revision_of(response.header);
        let rev = first_key(&response, 0).map_or(written, |previous| previous.create_revision);
        let is_first = first_key(&response, 1).is_some_and(|head| head.create_revision == rev);
        let id = pb::LeaderKey { name: self.name, key, rev, lease };
        // An earlier request may have told the client that it holds the lock.
        let member = Member { service: self.service, id, written, is_held: is_first && rev < written };
        Ok((member, response.header.filter(|_| is_first)))
    }

    /// Returns a header if the member is the first. Otherwise waits until that may have changed.
    async fn check_or_wait(&self, member: &pb::LeaderKey) -> Result<Option<pb::ResponseHeader>, EtcdError> {
        let earlier =
            pb::RangeRequest { max_create_revision: member.rev - 1, keys_only: true, ..self.first(SortOrder::Descend) };
        let request = transaction(is_queued(member), [Request::RequestRange(earlier)]);
        // Boxed to keep waiters small.
        let response = match Box::pin(self.service.txn(&self.caller, request, self.service.router.deadline(0)?)).await {
            Ok(response) if response.succeeded => response,
            Ok(_) => return Err(failure("mutex: session is expired")),
            // A busy node must not cost the waiter its place.
            Err(EtcdError::TooManyRequests | EtcdError::TimedOut) => {
                sleep(RETRY_DELAY).await;
                return Ok(None);
            }
            Err(error) => return Err(error),
        };
        let Some(predecessor) = first_key(&response, 0) else { return Ok(response.header) };
        // A transaction that deletes a key and creates it again appears as a put.
        let change = |key: &Bytes| pb::WatchCreateRequest {
            key: key.clone(),
            start_revision: revision_of(response.header) + 1,
            ..Default::default()
        };
        let watches = vec![change(&predecessor.key), change(&member.key)];
        next_events(&mut self.service.watch_all(&self.caller, watches)).await?;
        Ok(None)
    }
}
