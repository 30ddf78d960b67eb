//! Keeps the outage of one partition from affecting requests for the others (PART-9).

use super::errors::quarantined;
use super::{AttemptError, Router};
use crate::view::{cannot_elect, has_lost_majority, lacks_majority};
use bytes::Bytes;
use mareedb_api::ApiError;
use mareedb_ipc::wire::{GroupId, META_GROUP};
use mareedb_planted::planted;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::OnceLock;

/// The number of requests that wait for each group to get a leader.
#[derive(Default)]
pub(super) struct LeaderWaits(Mutex<BTreeMap<GroupId, u64>>);

/// A request's place in [`LeaderWaits`], which it takes when it first finds no leader.
pub(super) struct LeaderWait<'a> {
    router: &'a Router,
    group: OnceLock<GroupId>,
}

impl<'a> LeaderWait<'a> {
    pub(super) fn new(router: &'a Router) -> LeaderWait<'a> {
        LeaderWait { router, group: OnceLock::new() }
    }

    /// Makes the failure of an attempt final if its group has no leader and too many requests already wait for one.
    pub(super) fn limit(&self, group: GroupId, failure: AttemptError) -> AttemptError {
        let router = self.router;
        let starts_waiting = matches!(failure, AttemptError::NotProposed(..))
            && self.group.get().is_none()
            && router.is_partitioned()
            && router.view().is_some_and(|view| view.group(group).is_some_and(|group| group.leader.is_none()));
        planted!(LeaderWaitsUnlimited => return failure);
        if !starts_waiting {
            return failure;
        }
        let mut waits = router.leader_waits.0.lock();
        // A group's own requests count twice, which leaves room for an election in another group.
        let counted = waits.values().chain(waits.get(&group)).sum::<u64>();
        if counted >= router.config.limits.requests_in_flight_max.saturating_mul(3) / 4 {
            return AttemptError::Final(failure.into_api_error());
        }
        *waits.entry(*self.group.get_or_init(|| group)).or_default() += 1;
        failure
    }
}

impl Drop for LeaderWait<'_> {
    fn drop(&mut self) {
        if let Some(group) = self.group.get() {
            self.router.leader_waits.0.lock().entry(*group).and_modify(|count| *count -= 1);
        }
    }
}

/// The number of this node's transactions across partitions that each group has kept waiting.
#[derive(Default)]
pub(super) struct TransactionWaits(Mutex<BTreeMap<GroupId, usize>>);

/// A transaction's places in [`TransactionWaits`], which it keeps until it ends.
pub(super) struct TransactionWait<'a> {
    all: &'a TransactionWaits,
    groups: Mutex<BTreeSet<GroupId>>,
}

impl<'a> TransactionWait<'a> {
    pub(super) fn new(router: &'a Router) -> TransactionWait<'a> {
        TransactionWait { all: &router.transaction_waits, groups: Mutex::default() }
    }

    /// Records that a group has not responded.
    pub(super) fn add(&self, group: GroupId) {
        if self.groups.lock().insert(group) {
            *self.all.0.lock().entry(group).or_default() += 1;
        }
    }
}

impl Drop for TransactionWait<'_> {
    fn drop(&mut self) {
        for group in std::mem::take(self.groups.get_mut()) {
            let mut all = self.all.0.lock();
            if let Some(others @ 1..) = all.remove(&group).map(|count| count - 1) {
                all.insert(group, others);
            }
        }
    }
}

impl Router {
    /// Returns how many of the transactions that this node is coordinating have had to wait for each group.
    pub(crate) fn waiting_transactions(&self) -> BTreeMap<GroupId, usize> {
        self.transaction_waits.0.lock().clone()
    }

    /// Whether a group that `[start, end)` depends on has lost its majority: one of its partitions, or the meta group if
    /// that issues their tickets.
    pub(crate) fn has_outage(&self, start: &[u8], end: &[u8]) -> bool {
        self.view().is_some_and(|view| {
            let meta = view.group(META_GROUP).filter(|_| self.is_partitioned());
            view.partitions_of(start, end).iter().any(|it| has_lost_majority(&view, it))
                || meta.is_some_and(|meta| cannot_elect(&view, meta))
        })
    }

    /// Whether a group has no leader, or one that has lost its majority.
    pub(crate) fn is_down(&self, group: GroupId) -> bool {
        self.view()
            .is_some_and(|view| view.group(group).is_none_or(|it| it.leader.is_none() || lacks_majority(&view, it)))
    }

    /// Runs `work`, but returns `None` as soon as `[start, end)` has an [outage](Router::has_outage).
    pub(crate) async fn unless_outage<T>(&self, start: &[u8], end: &[u8], work: impl Future<Output = T>) -> Option<T> {
        self.unless(|| self.has_outage(start, end), work).await
    }

    /// Like [`Router::unless_outage`], but for a read, which also gives up on a leader that has lost its majority.
    pub(super) async fn unless_majority_lost<T>(
        &self,
        ranges: &[(Bytes, Bytes)],
        work: impl Future<Output = T>,
    ) -> Option<T> {
        let is_lost = || {
            self.view().is_some_and(|view| {
                let partitions = ranges.iter().flat_map(|(start, end)| view.partitions_of(start, end));
                let meta = view.group(META_GROUP).filter(|_| self.is_partitioned());
                partitions.filter(|it| it.partition.is_some()).chain(meta).any(|group| lacks_majority(&view, group))
            })
        };
        self.unless(is_lost, work).await
    }

    /// Runs `work` until a view meets `condition`.
    pub(super) async fn unless<T>(&self, condition: impl Fn() -> bool, work: impl Future<Output = T>) -> Option<T> {
        let (mut views, mut work) = (self.calls.watch_view(), std::pin::pin!(work));
        while !condition() {
            tokio::select! {
                biased;
                result = &mut work => return Some(result),
                Ok(()) = views.changed() => {}
            }
        }
        None
    }

    /// Like [`Router::lacks_data`], but ignores the quarantine of other partitions.
    pub(crate) fn lacks_data_of(&self, group: GroupId) -> bool {
        self.view().is_some_and(|view| {
            let is_independent = !group.is_etcd() || view.partitions().len() > 1;
            let partition = view.group(group).filter(|_| is_independent).and_then(|it| it.partition.as_ref());
            view.is_missing_data || (view.quarantine.is_some() && partition.is_none_or(|it| it.is_quarantined))
        })
    }

    /// Returns the error for a request that needs a replica whose [data this node lacks](Router::lacks_data_of).
    pub(crate) fn no_data(&self) -> ApiError {
        let cause = self.view().and_then(|view| view.quarantine.clone());
        cause.map_or_else(|| self.not_ready(), |cause| quarantined(&cause, self.is_bft()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::auth::{Caller, ReadConsistency};
    use crate::daemons::tests::later;
    use crate::router::errors::no_leader;
    use crate::router::tests::{TestNode, split_view, status_at};
    use mareedb_api::{ErrorCode, v1};
    use mareedb_config::Config;
    use mareedb_ipc::wire::gateway::FromConsensus;
    use mareedb_ipc::wire::partition::PartitionView;
    use mareedb_ipc::wire::stable::local_query::LocalQueryResponse;
    use mareedb_ipc::wire::view::ClusterView;
    use std::task::Poll;

    #[tokio::test]
    async fn part_9_requests_for_a_leaderless_partition_leave_slots_free() {
        let mut config = Config::default();
        config.limits.requests_in_flight_max = 16;
        let (mut node, mut view) = (TestNode::new(config), split_view());
        view.groups[2].leader = None;
        node.consensus_sends(&FromConsensus::View(Box::new(view)));
        let (kv, caller) = (&node.services.kv, Caller::internal());
        // Each round also shows that the previous one has released its places.
        for kind in ["get", "put", "versions"] {
            let request = async || match kind {
                "get" => kv.get(caller, v1::GetRequest { key: "z".into(), ..Default::default() }).await.err(),
                "put" => kv.put(caller, v1::PutRequest { key: "z".into(), ..Default::default() }).await.err(),
                _ => kv.versions(caller, v1::VersionsRequest { key: "z".into(), ..Default::default() }).await.err(),
            };
            let mut requests: Vec<_> = (0..20).map(|_| Box::pin(tokio::task::unconstrained(request()))).collect();
            for request in &mut requests {
                if let Poll::Ready(error) = futures::poll!(request) {
                    assert_eq!(error.unwrap().code, ErrorCode::NoQuorum, "PART-9: {kind}");
                }
            }
            assert_eq!(node.router.admission.usage().0, 6, "{kind}");
        }
    }

    #[tokio::test]
    async fn a_quarantine_leaves_the_other_partitions_readable() {
        let (mut node, mut view) = (TestNode::new(Config::default()), split_view());
        view.quarantine = Some("damaged".into());
        for (at, is_quarantined) in [(1, true), (2, false), (3, false)] {
            view.groups[at].partition = Some(PartitionView { is_local: true, is_quarantined, ..Default::default() });
        }
        node.consensus_sends(&FromConsensus::View(Box::new(view.clone())));
        let (router, intact) = (node.router.clone(), node.router.partition_of(b"z"));
        assert!(router.lacks_data_of(GroupId(1)) && !router.lacks_data_of(intact.group));
        let status = router.status_of(&intact, ReadConsistency::Linearizable, later());
        node.serve_queries(status, |_, _| Ok(LocalQueryResponse::Status(status_at(1)))).await.unwrap();
        assert!(!router.lacks_data_of(mareedb_ipc::wire::ETCD_GROUP));

        let blamed = |view: &ClusterView| {
            Vec::from_iter(view.groups.iter().map(|group| no_leader(view, group).contains("quarantine")))
        };
        assert_eq!(blamed(&view), [false, true, false, false]);
        assert!(router.no_data().message.contains("damaged") && !router.not_ready().message.contains("damaged"));
        view.groups.remove(2);
        assert_eq!(blamed(&view), [true; 3], "the groups of an unsplit cluster share one leader");
    }
}
