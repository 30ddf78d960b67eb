//! Completes the end of shared leases on the leader of the first partition (ADR 58).

use super::PROPOSAL_TIMEOUT;
use crate::auth::ReadConsistency;
use crate::router::Router;
use futures::future::join_all;
use mareedb_api::ApiError;
use mareedb_ipc::wire::FIRST_DATA_GROUP;
use mareedb_ipc::wire::stable::local_query::LocalQueryKind;
use mareedb_ipc::wire::stable::shared_lease::{Ending, SharedLease};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout};

/// The time for which a revoked lease is left to its request, which responds only after removing all keys.
const REVOCATION_GRACE: Duration = Duration::from_millis(500);

/// Ends the leases that are waiting for their adopters, whenever `expired` is notified and at least once per
/// `interval`. Never returns.
pub(super) async fn run_endings(router: &Router, expired: &Notify, interval: Duration) {
    let mut first_seen = BTreeMap::new();
    loop {
        let _ = timeout(interval, expired.notified()).await;
        if router.uses_tickets()
            && router.leads(FIRST_DATA_GROUP)
            && let Err(error) = end_all(router, &mut first_seen).await
        {
            tracing::debug!(reason = error.message, "failed to list the ending leases");
        }
    }
}

async fn end_all(router: &Router, first_seen: &mut BTreeMap<u64, Instant>) -> Result<(), ApiError> {
    let (seen_before, mut from) = (std::mem::take(first_seen), 0);
    loop {
        let (query, deadline) = (LocalQueryKind::EndingLeases { from }, Instant::now() + PROPOSAL_TIMEOUT);
        let page = router.shared_leases(query, ReadConsistency::Local, deadline).await?;
        let Some(last) = page.last() else {
            return Ok(());
        };
        from = last.id.saturating_add(1);
        let mut batches: BTreeMap<Ending, Vec<SharedLease>> = BTreeMap::new();
        for lease in page {
            let seen =
                *first_seen.entry(lease.id).or_insert(seen_before.get(&lease.id).copied().unwrap_or_else(Instant::now));
            let is_due = |ending: &Ending| *ending == Ending::Expired || seen.elapsed() >= REVOCATION_GRACE;
            // PART-9: a lease that waits for a partition without a leader must not delay the others.
            if let Some(ending) = lease.ending.clone().filter(is_due)
                && router.partitions_of(&lease.adopters).iter().all(|part| router.leader_of(part.group).is_ok())
            {
                batches.entry(ending).or_default().push(lease);
            }
        }
        // The next pass repeats a batch that fails.
        join_all(batches.iter().map(|(ending, leases)| end_batch(router, leases, ending, deadline))).await;
    }
}

async fn end_batch(router: &Router, leases: &[SharedLease], ending: &Ending, deadline: Instant) {
    if router.complete_ends(leases, ending, deadline).await.is_err() && leases.len() > 1 && Instant::now() < deadline {
        // PART-9: an `on_expiry` put of one lease may wait for a partition that the others do not need.
        join_all(leases.chunks(1).map(|lease| router.complete_ends(lease, ending, deadline))).await;
    }
}
