//! Leases across partitions. The first partition stores all leases. Another partition *adopts* a lease when one of its
//! keys is attached to it, and deletes those keys once the lease has expired or been revoked (LEASE-6).

use super::expiry::{end_due, expiring};
use super::{LeaseService, PROPOSAL_LIMIT};
use crate::auth::Fresh;
use crate::router::{Part, unexpected_answer};
use bytes::Bytes;
use mareedb_api::{ApiError, ErrorCode};
use mareedb_ipc::wire::lasting::command::{Op, OpResult};
use mareedb_ipc::wire::lasting::inquiry::{Answer, Question};
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// The number of leases compared per batch.
const PAGE: u32 = 4_096;

/// The state of the first partition's leases, as seen during one pass over the partitions.
#[derive(Default)]
struct Pass {
    /// The most recently read page of live leases. It is cached because many partitions inherit the same leases.
    living: Vec<u64>,
    /// The adopted leases that the first partition no longer has.
    missing: BTreeSet<u64>,
    /// The leases that were missing in the previous pass. Only these are expired, which gives a revocation time to
    /// reach all partitions.
    missing_before: BTreeSet<u64>,
}

impl LeaseService {
    async fn leases_in(
        &self,
        part: &Part,
        (from, limit): (u64, u32),
        fresh: Fresh,
        deadline: Instant,
    ) -> Result<Vec<u64>, ApiError> {
        match self.router.inquire_in(part, Question::Leases { from, limit }, fresh, deadline).await? {
            Answer::Leases(leases) => Ok(leases.iter().map(|lease| lease.id).collect()),
            _ => Err(unexpected_answer()),
        }
    }

    /// Deletes the keys of a revoked lease in the partitions that have adopted it.
    pub(super) async fn revoke_adopted(&self, lease: u64, by: &str, deadline: Instant) -> Result<(), ApiError> {
        let revoke = |part: Part| async move {
            if self.leases_in(&part, (lease, 1), Fresh::Linearizable, deadline).await? == [lease] {
                match self.router.write_in_for(by, &part, "revoke", Op::Revoke { lease }, deadline).await {
                    Ok(Some(OpResult::End { more: true })) => end_due(&self.router, &part).await,
                    // NOT_FOUND means that the partition's leader has already expired the lease.
                    Err(error) if error.code != ErrorCode::NotFound => return Err(error),
                    _ => {}
                }
            }
            Ok(())
        };
        self.router.in_each(&[Default::default()], deadline, revoke).await.map(drop)
    }

    /// Returns the first page of a lease's keys across all partitions, and whether there are more.
    pub(super) async fn keys_of_lease(
        &self,
        lease: u64,
        fresh: Fresh,
        deadline: Instant,
    ) -> Result<(Vec<Bytes>, bool), ApiError> {
        let limit = self.router.page_items(0);
        let ask = |part: Part| async move {
            self.router.inquire_in(&part, Question::LeaseKeys { lease, limit }, fresh, deadline).await
        };
        let mut all = Vec::new();
        for answer in self.router.in_each(&[Default::default()], deadline, ask).await? {
            let Answer::LeaseKeys(keys, more) = answer else {
                return Err(unexpected_answer());
            };
            all.extend(keys);
            if more || all.len() > limit as usize {
                all.truncate(limit as usize);
                return Ok((all, true));
            }
        }
        Ok((all, false))
    }

    /// Expires a partition's adopted leases that the first partition no longer has. This is safe because a lease is
    /// adopted only after its grant and never reappears.
    async fn expire_adopted(&self, part: &Part, pass: &mut Pass) -> Result<(), ApiError> {
        let mut from = 0;
        loop {
            let deadline = Instant::now() + PROPOSAL_LIMIT;
            let mut leases = self.leases_in(part, (from, PAGE), Fresh::Local, deadline).await?;
            let Some(first) = leases.first() else {
                return Ok(());
            };
            if leases.iter().any(|id| pass.living.binary_search(id).is_err()) {
                let living = self.router.leases_from(*first, PAGE, Fresh::Linearizable, deadline).await?;
                pass.living = living.iter().map(|lease| lease.id).collect();
            }
            // Either page may be truncated, so compare only the ids that both cover.
            let last = pass.living.last().copied().unwrap_or(u64::MAX).min(leases[leases.len() - 1]);
            leases.retain(|id| *id <= last && pass.living.binary_search(id).is_err());
            pass.missing.extend(&leases);
            leases.retain(|id| pass.missing_before.contains(id));
            if !leases.is_empty() {
                self.router.write_in(part, "expire", Op::ExpireLeases { leases }, deadline).await?;
                end_due(&self.router, part).await;
            }
            from = last + 1;
        }
    }
}

/// Periodically expires adopted leases in the partitions that this node leads. Never returns.
pub(super) async fn end_with_their_leases(service: &LeaseService, interval: Duration) {
    let mut pass = Pass::default();
    loop {
        let began = Instant::now();
        pass = Pass { missing_before: pass.missing, ..Pass::default() };
        let all = if service.router.is_partitioned() { expiring(&service.router).await } else { Vec::new() };
        for (part, status) in all {
            if status.leases > 0
                && !part.is_first()
                && let Err(error) = service.expire_adopted(&part, &mut pass).await
            {
                tracing::debug!(group = %part.group, why = error.message, "failed to check adopted leases");
            }
        }
        // Sleep longer after a slow pass, so that most of the time remains for clients even with many leases.
        sleep(interval.max(began.elapsed().min(PROPOSAL_LIMIT) * 2)).await;
    }
}
