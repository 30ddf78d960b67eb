//! Removes the partitions that have no keys of a lease from its adopters, so that their failure cannot delay its end
//! (PART-9). The leader of the first partition does this in the background (ADR 58).
//!
//! The queries only avoid log entries without an effect, so they may be stale.

use super::PROPOSAL_TIMEOUT;
use crate::auth::ReadConsistency::Local;
use crate::router::{PartitionRef, Router};
use mareedb_api::ApiError;
use mareedb_ipc::wire::stable::local_query::{LocalQueryKind, LocalQueryResponse};
use mareedb_ipc::wire::stable::shared_lease::{ADOPTER_RANGES_MAX, ADOPTION_MS, SharedLease};
use mareedb_ipc::wire::{FIRST_DATA_GROUP, GroupId, Revision};
use mareedb_ipc::world::wall_ms;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// Minimum pause between two passes over the leases.
const PAUSE: Duration = Duration::from_secs(2);
/// The number of leases that are narrowed together.
const PAGE: u32 = 256;

fn deadline() -> Instant {
    Instant::now() + PROPOSAL_TIMEOUT
}

/// Narrows the adopters of all leases periodically. Never returns.
pub(super) async fn run_narrowing(router: &Router) {
    loop {
        let started = Instant::now();
        if router.is_partitioned()
            && router.leads(FIRST_DATA_GROUP)
            && let Err(error) = narrow_all(router).await
        {
            tracing::debug!(reason = error.message, "failed to list the shared leases");
        }
        // Even with many leases, most of the time must remain for clients.
        sleep((started.elapsed() * 10).clamp(PAUSE, PAUSE * 60)).await;
    }
}

/// Returns whether a partition can be removed from a lease's adopters without exceeding the number of ranges.
fn can_drop(lease: &SharedLease, part: &PartitionRef) -> bool {
    let (from, to) = (&part.range.start, &part.range.end);
    let divides_range =
        || lease.adopters.iter().any(|(start, end)| start < from && !to.is_empty() && (end.is_empty() || to < end));
    lease.ending.is_none() && !part.is_first() && (lease.adopters.len() < ADOPTER_RANGES_MAX || !divides_range())
}

async fn narrow_all(router: &Router) -> Result<(), ApiError> {
    let mut from = 0;
    loop {
        let mut page = router.leases_from(from, PAGE, Local, deadline()).await?;
        // A lease's id is the revision of its grant, and no recent adoption is released.
        page.retain(|lease| Revision(lease.id).unix_ms() + ADOPTION_MS < wall_ms());
        let Some(last) = page.last() else {
            return Ok(());
        };
        from = last.id + 1;
        let mut adopters: BTreeMap<GroupId, (PartitionRef, Vec<u64>)> = BTreeMap::new();
        for id in page.into_iter().map(|lease| lease.id) {
            for lease in router.shared_leases(LocalQueryKind::SharedLease { id }, Local, deadline()).await? {
                for part in router.partitions_of(&lease.adopters).into_iter().filter(|part| can_drop(&lease, part)) {
                    adopters.entry(part.group).or_insert((part, Vec::new())).1.push(id);
                }
            }
        }
        for (group, (part, leases)) in adopters {
            if router.leader_of(group).is_ok()
                && let Err(error) = release_unused(router, &part, leases).await
            {
                tracing::debug!(%group, reason = error.message, "failed to release unused leases");
            }
        }
    }
}

async fn release_unused(router: &Router, part: &PartitionRef, leases: Vec<u64>) -> Result<(), ApiError> {
    let mut unused = Vec::new();
    for lease in leases {
        let keys =
            router.query_partition(part, LocalQueryKind::LeaseKeys { lease, limit: 0 }, Local, deadline()).await?;
        unused.extend(matches!(keys, LocalQueryResponse::LeaseKeys(_, false)).then_some(lease));
    }
    if unused.is_empty() { Ok(()) } else { router.release_leases(part, unused, deadline()).await }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::router::tests::{TestNode, split_view};
    use bytes::Bytes;
    use mareedb_ipc::wire::gateway::FromConsensus;
    use mareedb_ipc::wire::stable::command::{Op, OpResult};
    use mareedb_ipc::wire::stable::local_query::LeaseStatus;
    use mareedb_ipc::wire::stable::shared_lease::LeaseStep;

    #[tokio::test]
    async fn lease_10_only_what_a_partition_has_released_is_narrowed() {
        let mut node = TestNode::new(Default::default());
        node.consensus_sends(&FromConsensus::View(Box::new(split_view())));
        let (router, range, mut steps) = (node.router.clone(), (Bytes::from("m"), Bytes::new()), Vec::new());
        let ids = [1, 2, 3, Revision::from_unix_ms(wall_ms() + 60_000).0];
        let status = |id| LeaseStatus { id, ttl_ms: 5_000, unix_ms: 0, by: String::new() };
        let shared = |id| SharedLease { id, first_end: "m".into(), adopters: vec![range.clone()], ending: None };
        let narrowing = node.serve(
            narrow_all(&router),
            |_, query| match query.kind {
                LocalQueryKind::Leases { from, .. } => {
                    Ok(LocalQueryResponse::Leases(ids.into_iter().filter(|id| *id >= from).map(status).collect()))
                }
                LocalQueryKind::SharedLease { id } => Ok(LocalQueryResponse::SharedLeases(vec![shared(id)])),
                LocalQueryKind::LeaseKeys { lease, .. } => Ok(LocalQueryResponse::LeaseKeys(Vec::new(), lease == 1)),
                _ => panic!("{query:?}"),
            },
            |group, op| {
                let Op::SharedLease(step) = op else { panic!("{op:?}") };
                steps.push((group.0, *step));
                Ok(OpResult::LeasesReleased { leases: vec![3] })
            },
        );
        narrowing.await.unwrap();
        let narrow = LeaseStep::Narrow { leases: vec![3], range, released_at: Revision(1) };
        assert_eq!(steps, [(2, LeaseStep::Release { leases: vec![2, 3] }), (1, narrow)]);
    }
}
