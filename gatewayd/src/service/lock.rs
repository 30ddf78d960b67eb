//! Distributed locks. Each contender for the lock NAME creates a key NAME/LEASE, and the oldest key holds the lock.
//! Each waiter watches the key ahead of its own.
//!
//! Nodes keep no lock state in memory. A client can resume waiting on another node, and could implement the whole
//! protocol itself.

use crate::auth::{Caller, Keys, ReadConsistency, Requirement};
use crate::limits::pauses;
use crate::router::{Freshness, Router, about_to_stop, unexpected_response};
use crate::service::kv::{KvService, remaining_ms};
use crate::service::lease::LeaseService;
use crate::service::watch::{Watch, WatchService};
use crate::text::display_key;
use bytes::Bytes;
use mareedb_api::keys::lease_in_name;
use mareedb_api::v1::compare::Target;
use mareedb_api::{ApiError, ErrorCode, IDEMPOTENCY_KEY_BYTES_MAX, v1};
use mareedb_ipc::wire::Revision;
use mareedb_ipc::wire::stable::local_query::{LocalQueryKind, LocalQueryResponse};
use mareedb_trust::hash::sha256;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout_at};

/// Returns a contender's key. It includes the lease, so a restarted process cannot mistake the key of its previous run
/// for its own (LEASE-5).
fn key_of(name: &[u8], lease: u64) -> Bytes {
    [name, format!("/{lease}").as_bytes()].concat().into()
}

/// Returns the key range of a lock's queue. Lease ids start with a digit, and ':' follows '9'.
fn queue_range(name: &[u8]) -> [Bytes; 2] {
    [b"/0", b"/:"].map(|end| Bytes::from([name, end].concat()))
}

/// Whether an item is in a lock's queue. The range may also contain application keys, or keys of a lock whose name
/// starts with this one's.
fn is_in_queue(name: &[u8], item: &v1::Item) -> bool {
    item.lease != 0 && item.key == key_of(name, item.lease)
}

/// Whether an item may have been in the queue of a lock until it was overwritten without its lease.
fn is_detached(name: &[u8], item: &v1::Item) -> bool {
    let named = lease_in_name(&item.key).filter(|lease| *lease != item.lease && *lease < item.create_revision);
    named.is_some_and(|lease| item.key == key_of(name, lease))
}

/// Whether a key that was detached from its lease keeps its queue position. `level_since` is the revision at which the
/// cluster reached format level 4.
///
/// LEASE-7: a detached key gets a new fencing token. A key that was stored before that level may still have a holder's
/// token, so it keeps its position until it is deleted.
fn keeps_position(item: &v1::Item, level_since: Revision) -> bool {
    item.create_revision < level_since.0
}

/// The idempotency key of the grant for a request with `ttl_ms`. It covers the lock's name and value, which are not
/// part of a grant, so that different requests never share a lease.
fn grant_key(request: &v1::LockRequest) -> String {
    let key = &request.idempotency_key;
    // The grant rejects a key that is too long.
    if key.is_empty() || key.len() > IDEMPOTENCY_KEY_BYTES_MAX {
        return key.clone();
    }
    let parts = [key.as_bytes(), &request.name, &request.value].map(|part| sha256(&[part]));
    format!("lock-{}", crate::text::hex(&sha256(&[parts.as_flattened()])))
}

/// Implements locks with keys, leases and watches.
pub(crate) struct LockService {
    router: Arc<Router>,
    kv: Arc<KvService>,
    leases: Arc<LeaseService>,
    watches: Arc<WatchService>,
}

impl LockService {
    pub(super) fn new(
        router: Arc<Router>,
        kv: Arc<KvService>,
        leases: Arc<LeaseService>,
        watches: Arc<WatchService>,
    ) -> Arc<LockService> {
        Arc::new(LockService { router, kv, leases, watches })
    }

    /// Returns the holder of a lock, followed by its waiters.
    pub(crate) async fn holders(
        &self,
        caller: &Caller,
        request: v1::HoldersRequest,
    ) -> Result<v1::HoldersResponse, ApiError> {
        self.router.check_key(format_args!("the lock name"), &request.name)?;
        self.queue_of(caller, &request.name, false, self.router.deadline(request.timeout_ms)?).await
    }

    async fn queue_of(
        &self,
        caller: &Caller,
        name: &[u8],
        keys_only: bool,
        deadline: Instant,
    ) -> Result<v1::HoldersResponse, ApiError> {
        let [start, end] = queue_range(name);
        let range = v1::RangeRequest { start, end, keys_only, ..v1::RangeRequest::default() };
        let is_wanted = |item: &v1::Item| is_in_queue(name, item) || is_detached(name, item);
        // The memory is held across the query below. A response is charged right after this returns, without a wait.
        let (mut items, revision, _memory) = self.kv.collect(caller, range, is_wanted, deadline).await?;
        if items.iter().any(|item| is_detached(name, item)) {
            let query = LocalQueryKind::PartitionLevelSince;
            let response = self.router.query_first_partition(query, ReadConsistency::Linearizable, deadline).await?;
            let LocalQueryResponse::PartitionLevelSince(Some(since)) = response else {
                return Err(unexpected_response());
            };
            items.retain(|item| is_in_queue(name, item) || keeps_position(item, since));
        }
        items.sort_by_key(|item| item.create_revision);
        if !keys_only {
            self.kv.fill_lease_times(items.iter_mut().collect(), Freshness::Linearizable, deadline).await;
        }
        Ok(v1::HoldersResponse { items, revision })
    }

    /// Acquires a lock, waiting for up to `wait_ms`.
    pub(crate) async fn lock(
        self: &Arc<Self>,
        caller: &Caller,
        request: v1::LockRequest,
    ) -> Result<v1::LockResponse, ApiError> {
        self.router.check_key(format_args!("the lock name"), &request.name)?;
        // Each step is also authorized. This early check names the missing permission and runs before a lease is
        // granted.
        let (queue, deadline) = ([&request.name[..], b"/"].concat(), self.router.deadline(request.timeout_ms)?);
        self.router
            .allow(caller, "lock", Requirement::Write(Keys::Prefix(&queue)), ReadConsistency::Linearizable, deadline)
            .await?;
        let max = self.router.config.limits.timeout_ms_max;
        if request.wait_ms > max {
            return Err(ApiError::bad_request(format!("wait_ms is {}, but the limit is {max}", request.wait_ms))
                .with_remedy("To wait longer, repeat the request with a lease and keep_place."));
        }
        match (request.lease, request.ttl_ms, request.keep_place) {
            (1.., 0, true) => return self.lock_with_lease(caller, &request).await,
            (1.., 0, false) | (0, 1.., false) => {}
            _ => {
                return Err(ApiError::bad_request(
                    "a lock requires exactly one of ttl_ms and lease, and keep_place requires a lease",
                ));
            }
        }
        // Use a separate task, which removes the key from the queue even if the client disconnects.
        let (service, caller, (sender, receiver)) = (self.clone(), caller.clone(), oneshot::channel());
        tokio::spawn(pauses::serve(self.router.pauses.connection(), async move {
            match request.lease {
                0 => Box::pin(service.lock_with_ttl(&caller, request, sender)).await,
                _ => drop(sender.send(service.lock_with_lease(&caller, &request).await)),
            }
        }));
        receiver.await.unwrap_or_else(|_| Err(about_to_stop()))
    }

    /// Grants a lease, and waits for the lock with it.
    async fn lock_with_ttl(
        self: &Arc<Self>,
        caller: &Caller,
        mut request: v1::LockRequest,
        mut sender: oneshot::Sender<Result<v1::LockResponse, ApiError>>,
    ) {
        // A retry with the same idempotency key shares the lease and may hold the lock, so such a lease is left to
        // expire.
        let is_idempotent = !request.idempotency_key.is_empty();
        let (ttl_ms, timeout_ms, idempotency_key) = (request.ttl_ms, request.timeout_ms, grant_key(&request));
        request.lease = match self.leases.grant(caller, v1::GrantRequest { ttl_ms, idempotency_key, timeout_ms }).await
        {
            Ok(granted) => granted.lease,
            Err(error) => return drop(sender.send(Err(error))),
        };
        let lease_request = v1::LeaseRequest { lease: request.lease, timeout_ms, ..v1::LeaseRequest::default() };
        let renew = async {
            if is_idempotent {
                // An earlier attempt may have granted the lease, so renew it immediately.
                let _ = self.leases.renew(caller, lease_request.clone()).await;
            }
            loop {
                sleep(Duration::from_millis(ttl_ms / 3)).await;
                // Errors are ignored, because the wait fails if the lease expires.
                let _ = self.leases.renew(caller, lease_request.clone()).await;
            }
        };
        let wait = async {
            let held = self.lock_with_lease(caller, &request).await?;
            // Renew so that the client gets the full TTL from the moment it acquires the lock.
            self.leases.renew(caller, lease_request.clone()).await.map(|_| held)
        };
        let is_held = tokio::select! {
            held = wait => held.is_ok() & sender.send(held).is_ok(),
            () = sender.closed(), if !is_idempotent => false,
            never = renew => never,
        };
        if !is_held && !is_idempotent {
            // The caller may have lost its permission, and its key must not become the holder.
            let _ = self.leases.revoke(Caller::internal(), lease_request).await;
        }
    }

    /// A planted fault that tests must detect. While the file `lock-keys-adopted` exists in the data directory, a
    /// request treats the holder's key as its own if their values match.
    #[cfg(feature = "faults")]
    async fn adopted(&self, caller: &Caller, request: &v1::LockRequest) -> Option<v1::LockResponse> {
        std::fs::metadata(format!("{}/lock-keys-adopted", self.router.config.server.data_dir)).ok()?;
        let queue = self.queue_of(caller, &request.name, false, self.router.deadline(0).ok()?);
        let holder = queue.await.ok()?.items.into_iter().next()?;
        (holder.value == request.value).then_some(v1::LockResponse {
            key: holder.key,
            lease: request.lease,
            token: holder.create_revision,
        })
    }

    /// Deletes a waiter's key if it is unchanged since `put_at` and its predecessor `before` still exists. Returns
    /// whether it was deleted.
    ///
    /// LEASE-5: this write may be delayed until a retry of the request is waiting on another node or has acquired the
    /// lock.
    async fn leave_queue(
        &self,
        caller: &Caller,
        (key, put_at): (&Bytes, u64),
        before: &v1::Item,
        timeout_ms: u64,
    ) -> Result<bool, ApiError> {
        let equal =
            |key: &Bytes, target| v1::Compare { key: key.clone(), target: Some(target), ..v1::Compare::default() };
        let delete = v1::op::Op::Delete(v1::op::Delete { key: key.clone() });
        let request = v1::TxnRequest {
            compare: vec![
                equal(key, Target::ModRevision(put_at)),
                equal(&before.key, Target::CreateRevision(before.create_revision)),
            ],
            success: vec![v1::Op { op: Some(delete) }],
            timeout_ms,
            ..v1::TxnRequest::default()
        };
        Ok(self.kv.txn(caller, request).await?.succeeded)
    }

    async fn lock_with_lease(
        self: &Arc<Self>,
        caller: &Caller,
        request: &v1::LockRequest,
    ) -> Result<v1::LockResponse, ApiError> {
        #[cfg(feature = "faults")]
        if let Some(held) = self.adopted(caller, request).await {
            return Ok(held);
        }
        let until = Instant::now() + Duration::from_millis(request.wait_ms);
        let (lease, timeout_ms) = (request.lease, request.timeout_ms);
        let key = key_of(&request.name, lease);
        // LEASE-5: if a boundary lies between the ends of the queue, the put becomes a transaction across partitions.
        // It then has a revision, and thus a token, that no other one has.
        let ends = if self.router.is_bft() { Vec::new() } else { queue_range(&request.name).to_vec() };
        // An existing key keeps its create_revision and thus its position. Only the request that last wrote it may
        // remove it.
        let put = (key.clone(), request.value.clone(), lease);
        let put_at = self.kv.put_together_with(caller, put, &ends, self.router.deadline(timeout_ms)?).await?;
        loop {
            let deadline = self.router.deadline(timeout_ms)?;
            // LEASE-5: a single read shows both that this request's key still exists and that no key is older.
            let queue = self.queue_of(caller, &request.name, true, deadline).await?;
            let Some(position) = queue.items.iter().position(|item| item.key == key) else {
                let reason = format!(
                    "{} was deleted, or its lease expired or was revoked, while the request was waiting for the lock",
                    display_key(&key)
                );
                return Err(ApiError::new(ErrorCode::NotFound, reason)
                    .with_remedy("Request the lock again. Use a new lease if the old one no longer exists."));
            };
            if position == 0 {
                if !self.router.partition_of(&key).is_first() {
                    // LEASE-6: outside the first partition, a key briefly outlives its lease.
                    self.leases.live_lease(lease, deadline).await?;
                }
                return Ok(v1::LockResponse { key, lease, token: queue.items[0].create_revision });
            }
            if Instant::now() >= until {
                let before = &queue.items[position - 1];
                let leaves = !request.keep_place && queue.items[position].mod_revision == put_at;
                if leaves && !self.leave_queue(caller, (&key, put_at), before, timeout_ms).await? {
                    continue;
                }
                let reason = format!(
                    "{} holds the lock (waiters ahead of this request: {})",
                    display_key(&queue.items[0].key),
                    position - 1
                );
                return Err(ApiError::new(ErrorCode::PreconditionFailed, reason).with_remedy(
                    match queue.items[0].lease {
                        0 => "That key was overwritten without its lease. Delete it when its holder is done.",
                        _ => "Retry, or use a longer wait time.",
                    },
                ));
            }
            let watched = v1::WatchRequest {
                ranges: [&queue.items[position - 1].key, &key].map(v1::KeyRange::of_key).into(),
                from_revision: queue.revision,
                keys_only: true,
                timeout_ms: remaining_ms(deadline),
                ..v1::WatchRequest::default()
            };
            // If every waiter kept its copy, their memory would grow with the square of their number.
            drop(queue);
            let changed = async {
                let mut watch = Watch::open(&self.watches, caller, watched).await?;
                loop {
                    match watch.next().await? {
                        message if message.stale => return Err(self.router.not_ready()),
                        message if message.changes.is_empty() => {}
                        _ => return Ok(()),
                    }
                }
            };
            match timeout_at(until, changed).await {
                Ok(Err(error)) if error.code != ErrorCode::RevisionCompacted => return Err(error),
                _ => {}
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::router::tests::{TestNode, split_view};
    use mareedb_ipc::wire::gateway::{FromConsensus, ToConsensus};

    #[tokio::test]
    async fn lease_5_a_contender_joins_a_divided_queue_through_all_of_its_partitions() {
        let (mut node, mut view) = (TestNode::new(Default::default()), split_view());
        (view.groups[1].range.end, view.groups[2].range.start) = ("job/5".into(), "job/5".into());
        node.consensus_sends(&FromConsensus::View(Box::new(view)));
        let locks = node.services.locks.clone();
        let request = v1::LockRequest { name: "job".into(), lease: 1, keep_place: true, ..Default::default() };
        let (mut lock, mut groups) = (Box::pin(locks.lock(Caller::internal(), request)), Vec::new());
        while groups.len() < 2 {
            let ToConsensus::Propose { group, .. } = node.next_call(lock.as_mut()).await else { panic!() };
            groups.push(group.0);
        }
        groups.sort_unstable();
        assert_eq!(groups, [1, 2], "LEASE-5");
    }

    #[test]
    fn lease_7_an_overwritten_key_keeps_its_place_as_long_as_it_keeps_its_token() {
        let lease = 1_800_000_000_000 << 18;
        let held = v1::Item { key: key_of(b"job", lease), lease, create_revision: lease + 1, ..v1::Item::default() };
        let overwritten = v1::Item { lease: 0, ..held.clone() };
        let application_key = v1::Item { key: "job/17".into(), ..overwritten.clone() };
        let items = [&held, &overwritten, &application_key];
        assert_eq!(items.map(|item| is_in_queue(b"job", item)), [true, false, false]);
        assert_eq!(items.map(|item| is_detached(b"job", item)), [false, true, false]);
        let levels = [Revision(lease + 2), Revision(lease)];
        assert_eq!(levels.map(|since| keeps_position(&overwritten, since)), [true, false]);
    }
}
