//! Leases across partitions. The first partition stores all leases. Another partition *adopts* a lease when one of its
//! keys is attached to it, and deletes those keys once the lease has expired or been revoked (LEASE-6).
//!
//! The transaction that ends a lease deletes those keys ([`super::endings`]). The periodic check in this module then
//! removes only the adopter's record. It deletes keys after a recovery, and those of leases that ended before the
//! migration to format level 5. It also makes a recovered partition adopt its leases again.

use super::expiry::{expire_due, expiring};
use super::first_keys::FirstKeys;
use super::{LeaseService, PROPOSAL_TIMEOUT};
use crate::auth::ReadConsistency;
use crate::router::{PartitionRef, unexpected_response};
use bytes::Bytes;
use futures::future::join_all;
use mareedb_api::{ApiError, ErrorCode};
use mareedb_ipc::wire::stable::command::Op;
use mareedb_ipc::wire::stable::local_query::{LeaseStatus, LocalQueryKind, LocalQueryResponse};
use mareedb_ipc::wire::stable::shared_lease::RECOVERED_TTL_MS;
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// The number of leases compared per batch.
const PAGE: u32 = 4_096;
/// Maximum number of adoptions that a recovered partition has in flight.
const ADOPTIONS_MAX: usize = 256;

/// The state of the first partition's leases, as seen during one pass over the partitions.
#[derive(Default)]
struct Pass {
    /// The most recently read page of live leases. It is cached because many partitions inherit the same leases.
    live: Vec<u64>,
    /// The adopted leases that the first partition no longer has.
    missing: BTreeSet<u64>,
    /// The leases that were missing in the previous pass. Only these are expired, which gives a revocation time to
    /// reach all partitions.
    missing_before: BTreeSet<u64>,
}

impl LeaseService {
    async fn leases_in(
        &self,
        part: &PartitionRef,
        (from, limit): (u64, u32),
        consistency: ReadConsistency,
        deadline: Instant,
    ) -> Result<Vec<LeaseStatus>, ApiError> {
        match self.router.query_partition(part, LocalQueryKind::Leases { from, limit }, consistency, deadline).await? {
            LocalQueryResponse::Leases(leases) => Ok(leases),
            _ => Err(unexpected_response()),
        }
    }

    /// Returns the first page of a lease's keys across all partitions, and whether there are more.
    pub(super) async fn keys_of_lease(
        &self,
        lease: u64,
        consistency: ReadConsistency,
        deadline: Instant,
    ) -> Result<(Vec<Bytes>, bool), ApiError> {
        let limit = self.router.page_items(0);
        let first = &Mutex::new(FirstKeys::default());
        let query = |part: PartitionRef| async move {
            let query = LocalQueryKind::LeaseKeys { lease, limit };
            let response = self.router.query_partition(&part, query, consistency, deadline).await?;
            let LocalQueryResponse::LeaseKeys(keys, more) = response else { return Err(unexpected_response()) };
            first.lock().add(&part.range.start, (keys, more), limit as usize);
            Ok::<_, ApiError>(())
        };
        let ranges = self.router.ranges_of_lease(lease, consistency, deadline).await?;
        if consistency == ReadConsistency::Linearizable && self.router.is_partitioned() {
            self.router.finish_transactions(&ranges, deadline).await?;
        }
        self.router.for_each_partition(&ranges, deadline, query).await?;
        let first = std::mem::take(&mut *first.lock());
        Ok(first.finish())
    }

    /// LEASE-10: the first partition may have dropped a recovered one from the adopters of leases that have keys there.
    async fn adopt_again(&self, part: &PartitionRef, leases: &[u64]) -> Result<(), ApiError> {
        for leases in leases.chunks(ADOPTIONS_MAX) {
            let deadline = Instant::now() + PROPOSAL_TIMEOUT;
            let results = join_all(leases.iter().map(|id| self.router.share_lease(*id, part, deadline))).await;
            // NOT_FOUND means that the lease is ending, so a later pass expires it.
            if let Some(error) = results.into_iter().filter_map(Result::err).find(|it| it.code != ErrorCode::NotFound) {
                return Err(error);
            }
        }
        Ok(())
    }

    /// Expires a partition's adopted leases that the first partition no longer has. This is safe because a lease is
    /// adopted only after its grant and never reappears.
    async fn expire_adopted(&self, part: &PartitionRef, pass: &mut Pass) -> Result<(), ApiError> {
        let mut from = 0;
        loop {
            let deadline = Instant::now() + PROPOSAL_TIMEOUT;
            let page = self.leases_in(part, (from, PAGE), ReadConsistency::Local, deadline).await?;
            let mut leases = Vec::from_iter(page.iter().map(|lease| lease.id));
            let Some(first) = leases.first() else {
                return Ok(());
            };
            if leases.iter().any(|id| pass.live.binary_search(id).is_err()) {
                let live = self.router.leases_from(*first, PAGE, ReadConsistency::Linearizable, deadline).await?;
                pass.live = live.iter().map(|lease| lease.id).collect();
            }
            // Either page may be truncated, so compare only the ids that both cover.
            let last = pass.live.last().copied().unwrap_or(u64::MAX).min(leases[leases.len() - 1]);
            leases.retain(|id| *id <= last && pass.live.binary_search(id).is_err());
            pass.missing.extend(&leases);
            leases.retain(|id| pass.missing_before.contains(id));
            if !leases.is_empty() {
                self.router.write_in(part, "expire", Op::ExpireLeases { leases }, deadline).await?;
                expire_due(&self.router, part, drop).await;
            }
            let recovered = page.iter().filter(|lease| lease.ttl_ms == RECOVERED_TTL_MS).map(|lease| lease.id);
            let recovered = Vec::from_iter(recovered.filter(|id| pass.live.binary_search(id).is_ok()));
            self.adopt_again(part, &recovered).await?;
            from = last + 1;
        }
    }
}

/// Periodically expires adopted leases in the partitions that this node leads. Never returns.
pub(super) async fn run_adopted_expiry(service: &LeaseService, interval: Duration) {
    let mut pass = Pass::default();
    loop {
        let started = Instant::now();
        pass = Pass { missing_before: pass.missing, ..Pass::default() };
        let all = if service.router.is_partitioned() { expiring(&service.router).await.groups } else { Vec::new() };
        for (part, status) in all {
            let owns_leases = part.is_first() || part.group.is_etcd();
            if status.leases > 0
                && !owns_leases
                && let Err(error) = service.expire_adopted(&part, &mut pass).await
            {
                tracing::debug!(group = %part.group, reason = error.message, "failed to check adopted leases");
            }
        }
        // Sleep longer after a slow pass, so that most of the time remains for clients even with many leases.
        sleep(interval.max(started.elapsed().min(PROPOSAL_TIMEOUT) * 2)).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::router::tests::{TestNode, split_view, status_at};
    use mareedb_config::Config;
    use mareedb_ipc::wire::gateway::FromConsensus;
    use mareedb_ipc::wire::stable::command::OpResult;
    use mareedb_ipc::wire::stable::local_query::Expiries;
    use mareedb_ipc::wire::stable::shared_lease::LeaseStep;
    use mareedb_ipc::wire::{ETCD_GROUP, FIRST_DATA_GROUP, GroupId, Revision};

    #[tokio::test]
    async fn lease_10_a_recovered_partition_adopts_its_live_leases_again() {
        let mut node = TestNode::new(Config::default());
        node.consensus_sends(&FromConsensus::View(Box::new(split_view())));
        let (services, part) = (node.services.clone(), node.router.partition_of(b"n"));
        let (mut pass, mut steps) = (Pass::default(), Vec::new());
        let check = node.serve(
            services.leases.expire_adopted(&part, &mut pass),
            |_, query| {
                let LocalQueryKind::Leases { from, .. } = query.kind else { panic!("{query:?}") };
                let leases = match query.group {
                    FIRST_DATA_GROUP => vec![(1, 5_000), (3, 5_000)],
                    _ => vec![(1, 0), (2, RECOVERED_TTL_MS), (3, RECOVERED_TTL_MS)],
                };
                let status = |(id, ttl_ms)| LeaseStatus { id, ttl_ms, unix_ms: 0, by: String::new() };
                Ok(LocalQueryResponse::Leases(leases.into_iter().map(status).filter(|it| it.id >= from).collect()))
            },
            |group, op| {
                let Op::SharedLease(step) = op else { panic!("{op:?}") };
                steps.push((group.0, *step));
                Ok(OpResult::Done)
            },
        );
        check.await.unwrap();
        let share = LeaseStep::Share { lease: 3, range: ("m".into(), Bytes::new()) };
        assert_eq!(steps, [(1, share), (2, LeaseStep::Adopt { lease: 3, shared_at: Revision(1) })]);
    }

    /// LEASE-6
    #[tokio::test]
    async fn the_leases_of_the_etcd_group_are_not_expired_as_adopted_ones() {
        let mut node = TestNode::new(Config::default());
        node.consensus_sends(&FromConsensus::View(Box::new(split_view())));
        let (services, (sender, mut checked)) = (node.services.clone(), tokio::sync::mpsc::unbounded_channel());
        let expiry = node.serve_queries(run_adopted_expiry(&services.leases, Duration::ZERO), |_, query| {
            if matches!(query.kind, LocalQueryKind::Expiring) {
                let groups = [FIRST_DATA_GROUP, ETCD_GROUP, GroupId(2)];
                let groups = groups.map(|group| (group, status_at(1))).into();
                return Ok(LocalQueryResponse::Expiries(Expiries { groups, ..Expiries::default() }));
            }
            sender.send(query.group).unwrap();
            Ok(LocalQueryResponse::Leases(Vec::new()))
        });
        tokio::select! {
            first = checked.recv() => assert_eq!(first, Some(GroupId(2))),
            () = expiry => unreachable!(),
        }
    }
}
