//! Locks: each who wants the lock NAME has a key NAME/LEASE, and the oldest of those holds it. Who waits watches the key before its own.
//!
//! Nothing of this is in a node's memory: a client can go on waiting at another one, and could do all of it by itself.

use crate::auth::{Fresh, Keys, Need, Who};
use crate::limits::pauses;
use crate::router::{Router, about_to_stop, unexpected_answer};
use crate::service::kv::{KvService, continue_at, left_ms};
use crate::service::lease::LeaseService;
use crate::service::watch::{Watch, WatchService};
use crate::text::display_key;
use bytes::Bytes;
use mareedb_api::keys::lease_in_name;
use mareedb_api::v1::compare::Target;
use mareedb_api::{ApiError, ErrorCode, IDEMPOTENCY_KEY_BYTES_MAX, v1};
use mareedb_ipc::wire::Revision;
use mareedb_ipc::wire::lasting::command::PARTITION_LEVEL;
use mareedb_ipc::wire::lasting::inquiry::{Answer, Question};
use mareedb_trust::hash::sha256;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout_at};

/// LEASE-5: with the lease in its name, a process that comes back cannot take the key of its last run for its own.
fn key_of(name: &[u8], lease: u64) -> Bytes {
    [name, format!("/{lease}").as_bytes()].concat().into()
}

/// The range of keys that holds a lock's queue. Leases begin with a digit, and ':' follows '9'.
fn queue_range(name: &[u8]) -> [Bytes; 2] {
    [b"/0", b"/:"].map(|end| Bytes::from([name, end].concat()))
}

/// Whether an item is in the queue of a lock. Others are keys of programs, or of a lock whose name begins with this one's.
fn is_in_queue(name: &[u8], item: &v1::Item) -> bool {
    item.lease != 0 && item.key == key_of(name, item.lease)
}

/// Whether an item may have been in the queue of a lock until it was overwritten without its lease.
fn is_detached(name: &[u8], item: &v1::Item) -> bool {
    let named = lease_in_name(&item.key).filter(|lease| *lease != item.lease && *lease < item.create_revision);
    named.is_some_and(|lease| item.key == key_of(name, lease))
}

/// LEASE-7: from level 4 on a key that is detached from its lease gets a new token. One that is older than that level may still have the
/// token of a holder, so it keeps its place too, until it is deleted. `level_since`: `None` below level 4.
fn keeps_place(item: &v1::Item, level_since: Option<Revision>) -> bool {
    level_since.is_none_or(|since| item.create_revision < since.0)
}

/// The idempotency key of the grant for a request with `ttl_ms`. It covers the lock's name and value, which are not part of a grant, so
/// that different requests never share a lease.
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

    /// LEASE-5: tokens are revisions, and only those of one partition are sure to grow from holder to holder.
    fn check_queue_in_one_partition(&self, name: &[u8]) -> Result<(), ApiError> {
        let [start, end] = queue_range(name);
        if self.router.parts(&start, &end).len() == 1 {
            return Ok(());
        }
        let why = format!("{} cannot name a lock: a partition border lies within its queue", display_key(name));
        Err(ApiError::new(ErrorCode::TxnSpansPartitions, why)
            .with_remedy("Use another name for the lock. maree-db-cli partition list shows the borders."))
    }

    /// Reads who holds a lock, and who waits for it.
    pub(crate) async fn holders(
        &self,
        who: &Who,
        request: v1::HoldersRequest,
    ) -> Result<v1::HoldersResponse, ApiError> {
        self.router.check_key(format_args!("the lock's name"), &request.name)?;
        self.queue_of(who, &request.name, false, self.router.deadline(request.timeout_ms)?).await
    }

    async fn queue_of(
        &self,
        who: &Who,
        name: &[u8],
        keys_only: bool,
        deadline: Instant,
    ) -> Result<v1::HoldersResponse, ApiError> {
        let [start, end] = queue_range(name);
        let mut request = v1::RangeRequest { start, end, keys_only, ..v1::RangeRequest::default() };
        let mut items = Vec::new();
        loop {
            let page = self.kv.page_by(who, &request, self.router.page_items(0), deadline).await?;
            items.extend(page.items.into_iter().filter(|item| is_in_queue(name, item) || is_detached(name, item)));
            let Some(next) = page.next else {
                let may_have_level = self.router.view().is_some_and(|view| view.level >= PARTITION_LEVEL);
                if may_have_level && items.iter().any(|item| is_detached(name, item)) {
                    let answer =
                        self.router.inquire(Question::PartitionLevelSince, Fresh::Linearizable, deadline).await?;
                    let Answer::PartitionLevelSince(since) = answer else { return Err(unexpected_answer()) };
                    items.retain(|item| is_in_queue(name, item) || keeps_place(item, since));
                }
                items.sort_by_key(|item| item.create_revision);
                return Ok(v1::HoldersResponse { items, revision: page.revision });
            };
            continue_at(&mut request, page.revision, next);
        }
    }

    /// Waits for a lock.
    pub(crate) async fn lock(
        self: &Arc<Self>,
        who: &Who,
        request: v1::LockRequest,
    ) -> Result<v1::LockResponse, ApiError> {
        self.router.check_key(format_args!("the lock's name"), &request.name)?;
        // Each step is checked, too. This names the right, and comes before a lease is granted.
        let (queue, deadline) = ([&request.name[..], b"/"].concat(), self.router.deadline(request.timeout_ms)?);
        self.router.allow(who, "lock", Need::Write(Keys::Prefix(&queue)), Fresh::Linearizable, deadline).await?;
        self.check_queue_in_one_partition(&request.name)?;
        let max = self.router.config.limits.timeout_ms_max;
        if request.wait_ms > max {
            return Err(ApiError::bad_request(format!("wait_ms is {}, at most {max}", request.wait_ms))
                .with_remedy("Ask again and again, with a lease and keep_place."));
        }
        match (request.lease, request.ttl_ms, request.keep_place) {
            (1.., 0, true) => return self.lock_with_lease(who, &request).await,
            (1.., 0, false) | (0, 1.., false) => {}
            _ => {
                return Err(ApiError::bad_request("a lock needs either ttl_ms or a lease, and keep_place a lease"));
            }
        }
        // In a task of its own, which leaves the queue also when the client has gone.
        let (service, who, (answer, answered)) = (self.clone(), who.clone(), oneshot::channel());
        tokio::spawn(pauses::serve(self.router.pauses.connection(), async move {
            match request.lease {
                0 => service.lock_with_ttl(&who, request, answer).await,
                _ => drop(answer.send(service.lock_with_lease(&who, &request).await)),
            }
        }));
        answered.await.unwrap_or_else(|_| Err(about_to_stop()))
    }

    /// Grants a lease, and waits for the lock with it.
    async fn lock_with_ttl(
        self: &Arc<Self>,
        who: &Who,
        mut request: v1::LockRequest,
        mut answer: oneshot::Sender<Result<v1::LockResponse, ApiError>>,
    ) {
        // A repeat with the same idempotency key has the same lease, and may hold the lock: so that one is left to end by itself.
        let is_repeatable = !request.idempotency_key.is_empty();
        let (ttl_ms, timeout_ms, idempotency_key) = (request.ttl_ms, request.timeout_ms, grant_key(&request));
        request.lease = match self.leases.grant(who, v1::GrantRequest { ttl_ms, idempotency_key, timeout_ms }).await {
            Ok(granted) => granted.lease,
            Err(error) => return drop(answer.send(Err(error))),
        };
        let about = v1::LeaseRequest { lease: request.lease, timeout_ms, ..v1::LeaseRequest::default() };
        let renew = async {
            if is_repeatable {
                // The grant may be that of an earlier attempt.
                let _ = self.leases.renew(who, about.clone()).await;
            }
            loop {
                sleep(Duration::from_millis(ttl_ms / 3)).await;
                // If the lease ends, so does the wait.
                let _ = self.leases.renew(who, about.clone()).await;
            }
        };
        let wait = async {
            let held = self.lock_with_lease(who, &request).await?;
            // The client's time begins now.
            self.leases.renew(who, about.clone()).await.map(|_| held)
        };
        let is_held = tokio::select! {
            held = wait => held.is_ok() & answer.send(held).is_ok(),
            () = answer.closed(), if !is_repeatable => false,
            never = renew => never,
        };
        if !is_held && !is_repeatable {
            // The caller may have lost its permission, and its key must not become the holder.
            let _ = self.leases.revoke(Who::itself(), about).await;
        }
    }

    /// While the data directory has the file `lock-keys-adopted`, a holder's key with the request's value is taken for its own: to show that tests
    /// find that.
    #[cfg(feature = "faults")]
    async fn adopted(&self, who: &Who, request: &v1::LockRequest) -> Option<v1::LockResponse> {
        std::fs::metadata(format!("{}/lock-keys-adopted", self.router.config.server.data_dir)).ok()?;
        let queue = self.queue_of(who, &request.name, false, self.router.deadline(0).ok()?);
        let holder = queue.await.ok()?.items.into_iter().next()?;
        (holder.value == request.value).then_some(v1::LockResponse {
            key: holder.key,
            lease: request.lease,
            token: holder.create_revision,
        })
    }

    /// Deletes a waiter's key, if it is as it was put at this revision and the one `before` it is there. Returns whether it was so.
    ///
    /// LEASE-5: this write may come late, when a repeat of the request waits at another node, or has been given the lock.
    async fn leave_queue(
        &self,
        who: &Who,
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
        Ok(self.kv.txn(who, request).await?.succeeded)
    }

    async fn lock_with_lease(
        self: &Arc<Self>,
        who: &Who,
        request: &v1::LockRequest,
    ) -> Result<v1::LockResponse, ApiError> {
        #[cfg(feature = "faults")]
        if let Some(held) = self.adopted(who, request).await {
            return Ok(held);
        }
        let until = Instant::now() + Duration::from_millis(request.wait_ms);
        let (lease, timeout_ms) = (request.lease, request.timeout_ms);
        let key = key_of(&request.name, lease);
        // A key that is there keeps its create_revision, and so its place. The request that has put it last may take it out.
        let put = v1::PutRequest {
            key: key.clone(),
            value: request.value.clone(),
            lease,
            timeout_ms,
            ..v1::PutRequest::default()
        };
        let put_at = self.kv.put(who, put).await?.revision;
        loop {
            let deadline = self.router.deadline(timeout_ms)?;
            // LEASE-5: one read shows both that the own key is still there, and that none is older.
            let queue = self.queue_of(who, &request.name, true, deadline).await?;
            // A split may have come during the wait.
            self.check_queue_in_one_partition(&request.name)?;
            let Some(place) = queue.items.iter().position(|item| item.key == key) else {
                let why = format!("{} was deleted while it waited, or its lease has ended", display_key(&key));
                return Err(ApiError::new(ErrorCode::NotFound, why)
                    .with_remedy("Ask for the lock again, with a new lease if that has ended."));
            };
            if place == 0 {
                if !self.router.part_of(&key).is_first() {
                    // LEASE-6: there the key outlives its lease for a moment.
                    self.leases.living_lease(lease, deadline).await?;
                }
                return Ok(v1::LockResponse { key, lease, token: queue.items[0].create_revision });
            }
            if Instant::now() >= until {
                let before = &queue.items[place - 1];
                let leaves = !request.keep_place && queue.items[place].mod_revision == put_at;
                if leaves && !self.leave_queue(who, (&key, put_at), before, timeout_ms).await? {
                    continue;
                }
                let why = format!(
                    "{} holds the lock, and {} more wait before this request",
                    display_key(&queue.items[0].key),
                    place - 1
                );
                return Err(ApiError::new(ErrorCode::PreconditionFailed, why).with_remedy(
                    match queue.items[0].lease {
                        0 => "That key was overwritten without its lease. Delete it when its holder is done.",
                        _ => "Ask again, or wait longer.",
                    },
                ));
            }
            let watched = v1::WatchRequest {
                ranges: [&queue.items[place - 1].key, &key].map(v1::KeyRange::of_key).into(),
                from_revision: queue.revision,
                keys_only: true,
                timeout_ms: left_ms(deadline),
                ..v1::WatchRequest::default()
            };
            let changed = async {
                let mut watch = Watch::open(&self.watches, who, watched).await?;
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

    #[test]
    fn lease_7_an_overwritten_key_keeps_its_place_as_long_as_it_keeps_its_token() {
        let lease = 1_800_000_000_000 << 18;
        let held = v1::Item { key: key_of(b"job", lease), lease, create_revision: lease + 1, ..v1::Item::default() };
        let overwritten = v1::Item { lease: 0, ..held.clone() };
        let of_program = v1::Item { key: "job/17".into(), ..overwritten.clone() };
        let items = [&held, &overwritten, &of_program];
        assert_eq!(items.map(|item| is_in_queue(b"job", item)), [true, false, false]);
        assert_eq!(items.map(|item| is_detached(b"job", item)), [false, true, false]);
        let levels = [None, Some(Revision(lease + 2)), Some(Revision(lease))];
        assert_eq!(levels.map(|since| keeps_place(&overwritten, since)), [true, true, false]);
    }
}
