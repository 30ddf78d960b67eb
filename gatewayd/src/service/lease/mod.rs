//! Grants, renews, revokes and reads leases. All authoritative state is in the log (ADR 41).

mod adopted;
mod endings;
mod expiry;
mod first_keys;
mod idle_keys;
mod narrowing;
mod renewal_check;
mod renewals;

pub(crate) use expiry::{expire_due, run_expiry};
pub(crate) use renewals::{Renewal, Renewals};

use crate::auth::{Caller, Keys, ReadConsistency, Requirement};
use crate::limits::admission::Kind;
use crate::router::leases::LeaseUse;
use crate::router::{Router, lease_unknown};
use crate::service::kv::KvService;
use crate::service::kv::convert::check_ttl;
use bytes::Bytes;
use mareedb_api::{ApiError, ErrorCode, v1};
use mareedb_ipc::wire::Revision;
use mareedb_ipc::wire::stable::command::{Op, OpResult};
use mareedb_ipc::wire::stable::local_query::LeaseStatus;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// The timeout of a proposal that this node initiates.
const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(2);

fn to_lease(lease: &LeaseStatus) -> v1::Lease {
    v1::Lease { lease: lease.id, ttl_ms: lease.ttl_ms, expires_unix_ms: lease.unix_ms, ..v1::Lease::default() }
}

fn revocation_pending(cause: ApiError) -> ApiError {
    ApiError::new(ErrorCode::OutcomeUnknown, cause.message).with_remedy(
        "The revocation is recorded, and completes by itself. If the lease stays listed, see maree-db-cli cluster \
         status.",
    )
}

/// Grants, renews, revokes and expires leases.
pub(crate) struct LeaseService {
    router: Arc<Router>,
    kv: Arc<KvService>,
    /// The renewals waiting to be proposed.
    renewals: Arc<Renewals<u64>>,
}

impl LeaseService {
    pub(super) fn new(router: Arc<Router>, kv: Arc<KvService>) -> Arc<LeaseService> {
        Arc::new(LeaseService { renewals: Renewals::new(router.clone()), router, kv })
    }

    /// Grants a new lease.
    pub(crate) async fn grant(&self, caller: &Caller, request: v1::GrantRequest) -> Result<v1::Lease, ApiError> {
        let (ttl_ms, deadline) = (request.ttl_ms, self.router.deadline(request.timeout_ms)?);
        check_ttl(format_args!("the lease"), ttl_ms)?;
        let (lease, _) =
            self.kv.write_one(caller, "grant", Op::Grant { ttl_ms }, &request.idempotency_key, deadline).await?;
        Ok(v1::Lease { lease, ttl_ms, ..v1::Lease::default() })
    }

    /// Resets a lease to its full TTL.
    pub(crate) async fn renew(
        self: &Arc<Self>,
        caller: &Caller,
        request: v1::LeaseRequest,
    ) -> Result<v1::Lease, ApiError> {
        let (lease, deadline) = (request.lease, self.router.deadline(request.timeout_ms)?);
        let authorize = || async move { self.allow_renewal(caller, lease, deadline).await.map(|_| lease) };
        match self.renewals.renew(authorize, deadline).await? {
            (0, _) => self.router.await_end_of_lease(lease, deadline).await.and(Err(lease_unknown(lease))),
            (ttl_ms, _) => Ok(v1::Lease { lease, ttl_ms, ..v1::Lease::default() }),
        }
    }

    /// Revokes a lease and deletes its keys.
    pub(crate) async fn revoke(
        &self,
        caller: &Caller,
        request: v1::LeaseRequest,
    ) -> Result<v1::RevokeResponse, ApiError> {
        let deadline = self.router.deadline(request.timeout_ms)?;
        let grant = self.router.allow_lease(caller, request.lease, LeaseUse::Revoke, deadline).await?;
        let mut entry = self.router.audit_revocation(caller, &grant, request.lease, deadline).await?;
        let op = Op::Revoke { lease: request.lease };
        let outcome = self.kv.write_one(caller, "revoke", op, &request.idempotency_key, deadline).await;
        if let Some(entry) = &mut entry {
            entry.set_outcome(outcome.as_ref().map(|(revision, _)| *revision));
        }
        let (revision, mut result) = outcome?;
        if result == Some(OpResult::Done) {
            // The lease has keys in other partitions, which must close it first.
            let ended_at = self.router.complete_revocation(request.lease, Revision(revision), deadline).await;
            let Revision(revision) = ended_at.map_err(revocation_pending)?;
            if let Some(entry) = &mut entry {
                entry.set_outcome(Ok(revision));
            }
            return Ok(v1::RevokeResponse { revision });
        }
        drop(entry);
        // The lease is already revoked. If this loop fails, the leader deletes the remaining keys.
        while let Some(OpResult::Expire { more: true }) = result {
            let outcome = self.kv.write_one(Caller::internal(), "revoke", Op::ExpireDue, "", deadline).await;
            result = outcome.ok().and_then(|(_, result)| result);
        }
        Ok(v1::RevokeResponse { revision })
    }

    /// Reads a lease from the first partition. Fails if it has ended.
    pub(crate) async fn live_lease(&self, lease: u64, deadline: Instant) -> Result<LeaseStatus, ApiError> {
        let first = self.router.leases_from(lease, 1, ReadConsistency::Linearizable, deadline).await?.pop();
        first.filter(|first| first.id == lease).ok_or_else(|| lease_unknown(lease))
    }

    /// Reads a lease with its keys.
    pub(crate) async fn get_lease(&self, caller: &Caller, request: v1::LeaseRequest) -> Result<v1::Lease, ApiError> {
        let (lease, deadline) = (request.lease, self.router.deadline(request.timeout_ms)?);
        self.router.allow_lease(caller, lease, LeaseUse::Inspect, deadline).await?;
        let _slot = self.router.admit(Kind::Other)?;
        let (mut keys, more) = self.keys_of_lease(lease, ReadConsistency::Linearizable, deadline).await?;
        // LEASE-11: if its end has deleted keys before they were read, the first partition has closed it by now.
        if self.router.is_partitioned() {
            self.router.await_end_of_lease(lease, deadline).await?;
        }
        let status = self.live_lease(lease, deadline).await?;
        // ACCESS-2: the reads may have waited.
        let grant =
            self.router.allow(caller, "leases", Requirement::AnyKey, ReadConsistency::Linearizable, deadline).await?;
        keys.retain(|key| grant.can_read(Keys::One(key)));
        Ok(v1::Lease { keys, more, ..to_lease(&status) })
    }

    /// Reads a page of the leases.
    pub(crate) async fn list_leases(
        &self,
        caller: &Caller,
        request: v1::ListLeasesRequest,
    ) -> Result<v1::ListLeasesResponse, ApiError> {
        let deadline = self.router.deadline(request.timeout_ms)?;
        self.router.allow_keys(caller, "leases", Requirement::AnyKey, ReadConsistency::Linearizable, deadline).await?;
        let _slot = self.router.admit(Kind::Other)?;
        if self.router.is_partitioned() {
            // LEASE-8: a closed lease can be left out only once it has ended. Some time must remain for the list.
            let until = deadline - deadline.saturating_duration_since(Instant::now()) / 4;
            self.router.await_closed_leases(request.after.saturating_add(1), until).await;
            // LEASE-11: a transaction may have ended a lease.
            self.router.finish_transactions(&[(Bytes::new(), Bytes::from_static(&[0]))], deadline).await?;
        }
        let mut after = request.after;
        // Skip pages without visible leases, because an empty page tells the client that the list is complete.
        let leases = loop {
            let mut page = self
                .router
                .leases_from(
                    after.saturating_add(1),
                    self.router.page_items(request.limit),
                    ReadConsistency::Linearizable,
                    deadline,
                )
                .await?;
            let Some(last) = page.last() else { break page };
            after = last.id;
            // ACCESS-2: the read may have waited.
            let grant = self
                .router
                .allow(caller, "leases", Requirement::AnyKey, ReadConsistency::Linearizable, deadline)
                .await?;
            page.retain(|lease| lease.by == grant.user || grant.can_read(Keys::ALL));
            if !page.is_empty() {
                break page;
            }
        };
        Ok(v1::ListLeasesResponse { leases: leases.iter().map(to_lease).collect() })
    }
}
