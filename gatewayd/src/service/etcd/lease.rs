//! The calls of etcd's Lease service. Leases expire as native ones do: possibly late, never early (ADR 41).

use super::read::{Listed, Snapshot};
use super::{EtcdError, EtcdService};
use crate::auth::{Caller, Grant, ReadConsistency, Requirement};
use crate::limits::admission::Kind;
use crate::router::{PartitionRef, ReadFrom, unexpected_response};
use crate::service::lease::{Renewal, expire_due};
use bytes::Bytes;
use futures::stream::{BoxStream, StreamExt, TryStreamExt};
use mareedb_api::{ApiError, etcd as pb};
use mareedb_config::bounds::ETCD_TTL_MS_MAX;
use mareedb_ipc::wire::RandomId;
use mareedb_ipc::wire::stable::command::{Op, OpResult};
use mareedb_ipc::wire::stable::etcd::{EtcdRequest, EtcdResult, Rejection, Restriction};
use mareedb_ipc::wire::stable::local_query::{LeaseStatus, LocalQueryKind, LocalQueryResponse};
use std::sync::Arc;
use tokio::sync::Semaphore;
use tokio::time::Instant;

/// Shorter TTLs are raised to this one, as by an etcd with default timeouts.
const TTL_S_MIN: i64 = 2;
/// Maximum number of renewals in flight per stream. Further requests wait in the client's flow-control window.
const PIPELINED_MAX: usize = 256;
/// Maximum number of renewals in flight per node, in addition to one for each stream.
pub(super) const SHARED_RENEWALS_MAX: usize = 1 << 14;

/// A lease id and the permissions of the caller who renews it.
pub(super) type EtcdRenewal = (u64, Option<Restriction>);

impl Renewal for EtcdRenewal {
    type Outcome = Result<u64, Rejection>;
    const OPERATION: &str = "etcd_renew";

    fn bytes(&self) -> usize {
        let of = |it: &Restriction| it.user.len() + it.prefixes.iter().map(Bytes::len).sum::<usize>();
        size_of::<u64>() + self.1.as_ref().map_or(0, of)
    }

    fn operation(batch: Vec<EtcdRenewal>) -> Op {
        Op::Etcd(Box::new(EtcdRequest::Renew(batch)))
    }

    fn outcomes(result: OpResult) -> Option<Vec<Self::Outcome>> {
        if let OpResult::Etcd(EtcdResult::Renewed(outcomes)) = result { Some(outcomes) } else { None }
    }
}

fn seconds(ms: u64) -> i64 {
    (ms / 1_000).cast_signed()
}

/// Returns a random positive id that a JavaScript or Lua number holds exactly.
fn new_id() -> i64 {
    ((RandomId::generate().0 >> 75) as i64).max(1)
}

impl EtcdService {
    async fn allow_leases(
        &self,
        caller: &Caller,
        operation: &'static str,
        need: Requirement<'_>,
        deadline: Instant,
    ) -> Result<Arc<Grant>, ApiError> {
        self.router.allow_keys(caller, operation, need, ReadConsistency::Linearizable, deadline).await
    }

    /// ACCESS-2: checks the caller's permissions again after a read of leases, which may have waited.
    pub(super) async fn reauthorize(&self, caller: &Caller, deadline: Instant) -> Result<Arc<Grant>, ApiError> {
        self.router.allow(caller, "etcd_leases", Requirement::EtcdAnyKey, ReadConsistency::Linearizable, deadline).await
    }

    pub(crate) async fn lease_grant(
        &self,
        caller: &Caller,
        request: pb::LeaseGrantRequest,
        deadline: Instant,
    ) -> Result<pb::LeaseGrantResponse, EtcdError> {
        if request.ttl > seconds(ETCD_TTL_MS_MAX) {
            return Err(EtcdError::TtlTooLarge);
        }
        let ttl = request.ttl.max(TTL_S_MIN);
        loop {
            let id = if request.id == 0 { new_id() } else { request.id };
            let grant = EtcdRequest::Grant { lease: id.cast_unsigned(), ttl_ms: ttl.cast_unsigned() * 1_000 };
            match self.write(caller, "etcd_grant", grant, deadline).await {
                Err(EtcdError::LeaseExists) if request.id == 0 => {}
                result => {
                    return Ok(pb::LeaseGrantResponse {
                        header: self.header(result?.1),
                        id,
                        ttl,
                        error: String::new(),
                    });
                }
            }
        }
    }

    pub(crate) async fn lease_revoke(
        &self,
        caller: &Caller,
        request: pb::LeaseRevokeRequest,
        deadline: Instant,
    ) -> Result<pb::LeaseRevokeResponse, EtcdError> {
        let grant = self.allow_leases(caller, "etcd_revoke", Requirement::EtcdAnyWrite, deadline).await?;
        let (lease, restriction) = (request.id.cast_unsigned(), grant.etcd_restriction());
        let revoke = match self.router.disk_space.history_bytes_max() {
            Some(history_bytes_max) => EtcdRequest::RevokeWithin { lease, restriction, history_bytes_max },
            None => EtcdRequest::Revoke { lease, restriction },
        };
        let (result, revision) = match self.write(caller, "etcd_revoke", revoke, deadline).await {
            Err(error) if error == Rejection::TooLarge.into() => return Err(super::delete_space::no_space()),
            written => written?,
        };
        if matches!(result, EtcdResult::Revoked { more: true }) {
            // The lease is already revoked. If this fails, the leader deletes the remaining keys.
            if !expire_due(&self.router, &PartitionRef::etcd(), drop).await {
                return Err(EtcdError::TimedOut);
            }
        }
        Ok(pb::LeaseRevokeResponse { header: self.header(revision) })
    }

    /// Renews leases and responds in the order of the requests. The responses end after the last request.
    pub(crate) fn lease_keep_alive(
        self: &Arc<Self>,
        caller: Caller,
        requests: BoxStream<'static, Result<pb::LeaseKeepAliveRequest, EtcdError>>,
    ) -> BoxStream<'static, Result<pb::LeaseKeepAliveResponse, EtcdError>> {
        caller.accept_expired_login();
        let (service, shared, own) = (self.clone(), self.renewal_slots.clone(), Arc::new(Semaphore::new(1)));
        let admitted = requests.then(move |request| {
            let (own, shared) = (own.clone(), shared.clone());
            async move {
                // A stream never queues for a shared slot, because its own becomes free with its next responses.
                match own.clone().try_acquire_owned().or_else(|_| shared.try_acquire_owned()) {
                    Ok(slot) => (request, Some(slot)),
                    Err(_) => (request, own.acquire_owned().await.ok()),
                }
            }
        });
        let renewals = admitted.map(move |(request, slot)| {
            let (service, caller) = (service.clone(), caller.clone());
            async move {
                let response = service
                    .router
                    .metrics
                    .measure("etcd_renew", service.renew(&caller, request?.id), EtcdError::label)
                    .await;
                response.map(|response| (response, slot))
            }
        });
        renewals.buffered(PIPELINED_MAX).map_ok(|(response, _slot)| response).boxed()
    }

    async fn renew(&self, caller: &Caller, id: i64) -> Result<pb::LeaseKeepAliveResponse, EtcdError> {
        let deadline = self.router.deadline(0)?;
        let authorize = || async move {
            let grant = self.allow_leases(caller, "etcd_renew", Requirement::EtcdAnyWrite, deadline).await?;
            Ok((id.cast_unsigned(), grant.etcd_restriction()))
        };
        let (outcome, revision) = self.renewals.renew(authorize, deadline).await?;
        if outcome == Err(Rejection::LeaseForbidden) {
            let grant = self.allow_leases(caller, "etcd_renew", Requirement::EtcdAnyWrite, deadline).await?;
            self.router.deny_etcd_lease(caller, &grant, "etcd_renew");
        }
        let ttl = if outcome == Err(Rejection::LeaseNotFound) { 0 } else { seconds(outcome?) };
        Ok(pb::LeaseKeepAliveResponse { header: self.header(revision), id, ttl })
    }

    pub(crate) async fn lease_time_to_live(
        &self,
        caller: &Caller,
        request: pb::LeaseTimeToLiveRequest,
        deadline: Instant,
    ) -> Result<Listed<pb::LeaseTimeToLiveResponse>, EtcdError> {
        self.allow_leases(caller, "etcd_leases", Requirement::EtcdAnyKey, deadline).await?;
        let _slot = self.admit(Kind::Other, deadline).await?;
        let mut snapshot = Snapshot::new(self, ReadFrom::Quorum, deadline);
        let (id, header) = (request.id, self.header(snapshot.revision().await?));
        let Some((lease, remaining_ms)) = self.find_lease(id.cast_unsigned(), deadline).await? else {
            self.reauthorize(caller, deadline).await?;
            return Ok(Listed::whole(pb::LeaseTimeToLiveResponse { header, id, ttl: -1, ..Default::default() }));
        };
        self.reauthorize(caller, deadline).await?;
        let keys = if request.keys {
            self.keys_of_lease(caller, lease.id, snapshot).await?
        } else {
            Listed::whole(Vec::new())
        };
        // Some time has passed since the last entry, and etcd rounds down.
        let ttl = seconds(remaining_ms.saturating_sub(1));
        Ok(keys.map(|keys| pb::LeaseTimeToLiveResponse { header, id, ttl, granted_ttl: seconds(lease.ttl_ms), keys }))
    }

    /// Lists the leases in the order in which they expire.
    pub(crate) async fn lease_leases(
        &self,
        caller: &Caller,
        _: pb::LeaseLeasesRequest,
        deadline: Instant,
    ) -> Result<Listed<pb::LeaseLeasesResponse>, EtcdError> {
        self.allow_leases(caller, "etcd_leases", Requirement::EtcdAnyKey, deadline).await?;
        let slot = self.admit(Kind::Other, deadline).await?;
        let mut snapshot = Snapshot::new(self, ReadFrom::Quorum, deadline);
        let header = self.header(snapshot.revision().await?);
        // A long list may have to wait for memory.
        drop(slot);
        Ok(self.visible_leases(caller, snapshot).await?.map(|leases| pb::LeaseLeasesResponse { header, leases }))
    }

    pub(super) async fn query_leases(
        &self,
        kind: LocalQueryKind,
        deadline: Instant,
    ) -> Result<LocalQueryResponse, ApiError> {
        self.router.query_etcd(kind, ReadConsistency::Linearizable, deadline).await
    }

    /// Returns a live lease and the milliseconds until it ends.
    async fn find_lease(&self, id: u64, deadline: Instant) -> Result<Option<(LeaseStatus, u64)>, ApiError> {
        match self.query_leases(LocalQueryKind::Lease { id }, deadline).await? {
            LocalQueryResponse::Lease(lease) => Ok(lease),
            _ => Err(unexpected_response()),
        }
    }

    pub(super) async fn leases_from(
        &self,
        from: u64,
        limit: u32,
        deadline: Instant,
    ) -> Result<Vec<LeaseStatus>, ApiError> {
        match self.query_leases(LocalQueryKind::Leases { from, limit }, deadline).await? {
            LocalQueryResponse::Leases(leases) => Ok(leases),
            _ => Err(unexpected_response()),
        }
    }
}
