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
use tokio::time::{Instant, timeout_at};

/// The time for which a revoked lease is left to its request, which responds only after removing all keys.
const REVOCATION_GRACE: Duration = Duration::from_millis(500);
/// Maximum number of pages of leases that are ended concurrently. Each takes three commits in sequence.
const PAGES_MAX: usize = 4;

/// Ends the leases that are waiting for their adopters, whenever `expired` is notified and at least once per
/// `interval`. Never returns.
pub(super) async fn run_endings(router: &Router, expired: &Notify, interval: Duration) {
    let (mut first_seen, mut next_pass) = (BTreeMap::new(), Instant::now() + interval);
    loop {
        let _ = timeout_at(next_pass, expired.notified()).await;
        next_pass = Instant::now() + interval;
        if router.is_partitioned()
            && router.leads(FIRST_DATA_GROUP)
            && let Err(error) = end_all(router, &mut first_seen).await
        {
            tracing::debug!(reason = error.message, "failed to list the ending leases");
        }
    }
}

async fn end_all(router: &Router, first_seen: &mut BTreeMap<u64, Instant>) -> Result<(), ApiError> {
    let (seen_before, mut next) = (std::mem::take(first_seen), Some(0));
    while next.is_some() {
        let (mut batches, deadline) = (Vec::new(), Instant::now() + PROPOSAL_TIMEOUT);
        for _ in 0..PAGES_MAX {
            let Some(from) = next else { break };
            let query = LocalQueryKind::EndingLeases { from };
            let page = router.shared_leases(query, ReadConsistency::Local, deadline).await?;
            next = page.last().and_then(|last| last.id.checked_add(1));
            let mut by_ending: BTreeMap<Ending, Vec<SharedLease>> = BTreeMap::new();
            for lease in page {
                let seen = seen_before.get(&lease.id).copied().unwrap_or_else(Instant::now);
                first_seen.insert(lease.id, seen);
                let is_due = |ending: &Ending| *ending == Ending::Expired || seen.elapsed() >= REVOCATION_GRACE;
                // PART-9: a lease that waits for a partition without a leader must not delay the others.
                if let Some(ending) = lease.ending.clone().filter(is_due)
                    && router.partitions_of(&lease.adopters).iter().all(|part| router.leader_of(part.group).is_ok())
                {
                    by_ending.entry(ending).or_default().push(lease);
                }
            }
            batches.extend(by_ending);
        }
        // The next pass repeats a batch that fails.
        join_all(batches.iter().map(|(ending, leases)| end_batch(router, leases, ending, deadline))).await;
    }
    Ok(())
}

async fn end_batch(router: &Router, leases: &[SharedLease], ending: &Ending, deadline: Instant) {
    if router.complete_ends(leases, ending, deadline).await.is_err() && leases.len() > 1 && Instant::now() < deadline {
        // PART-9: an `on_expiry` put of one lease may wait for a partition that the others do not need.
        join_all(leases.chunks(1).map(|lease| router.complete_ends(lease, ending, deadline))).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::router::tests::{TestNode, split_view};
    use mareedb_ipc::wire::Revision;
    use mareedb_ipc::wire::gateway::FromConsensus;
    use mareedb_ipc::wire::stable::command::OpResult;
    use mareedb_ipc::wire::stable::local_query::LocalQueryResponse;
    use mareedb_ipc::wire::stable::shared_lease::ClosedKeys;
    use parking_lot::Mutex;

    #[tokio::test]
    async fn a_bounded_number_of_pages_is_ended_at_a_time() {
        let mut node = TestNode::new(Default::default());
        node.consensus_sends(&FromConsensus::View(Box::new(split_view())));
        let (router, mut first_seen, steps) = (node.router.clone(), BTreeMap::new(), Mutex::new(String::new()));
        let pass = node.serve(
            end_all(&router, &mut first_seen),
            |_, query| {
                let LocalQueryKind::EndingLeases { from: id } = query.kind else { panic!("{query:?}") };
                steps.lock().push('p');
                let lease =
                    SharedLease { id, first_end: "m".into(), adopters: Vec::new(), ending: Some(Ending::Expired) };
                Ok(LocalQueryResponse::SharedLeases(Vec::from_iter((id < 5).then_some(lease))))
            },
            |_, _| {
                steps.lock().push('c');
                let ended = (0..5).map(|id| (id, Revision(9))).collect();
                Ok(OpResult::LeasesClosed(Box::new(ClosedKeys { ended, ..ClosedKeys::default() })))
            },
        );
        pass.await.unwrap();
        assert_eq!(*steps.lock(), "ppppccccppc", "p reads a page, and c closes its lease");
    }
}
