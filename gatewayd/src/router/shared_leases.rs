//! Shares leases among partitions (ADR 58). [`super::lease_ends`] ends them.

use super::{PartitionRef, Router, lease_unknown, unexpected_response};
use crate::auth::ReadConsistency;
use bytes::Bytes;
use mareedb_api::{ApiError, ErrorCode};
use mareedb_ipc::wire::stable::command::{Op, OpResult, TxnResult};
use mareedb_ipc::wire::stable::local_query::{LocalQueryKind, LocalQueryResponse};
use mareedb_ipc::wire::stable::shared_lease::{LeaseStep, SharedLease};
use tokio::time::Instant;

type Ranges = Vec<(Bytes, Bytes)>;

impl Router {
    /// Runs one of the first partition's queries that return shared leases.
    pub(crate) async fn shared_leases(
        &self,
        query: LocalQueryKind,
        fresh: ReadConsistency,
        deadline: Instant,
    ) -> Result<Vec<SharedLease>, ApiError> {
        match self.query_first_partition(query, fresh, deadline).await? {
            LocalQueryResponse::SharedLeases(leases) => Ok(leases),
            _ => Err(unexpected_response()),
        }
    }

    /// PART-9: returns the sorted ranges in which a lease may have keys.
    pub(crate) async fn ranges_of_lease(
        &self,
        id: u64,
        fresh: ReadConsistency,
        deadline: Instant,
    ) -> Result<Ranges, ApiError> {
        let all = vec![Default::default()];
        if !self.is_partitioned() {
            return Ok(all);
        }
        Ok(match self.shared_leases(LocalQueryKind::SharedLease { id }, fresh, deadline).await?.pop() {
            Some(lease) => [(Bytes::new(), lease.first_end)].into_iter().chain(lease.adopters).collect(),
            None if fresh == ReadConsistency::Linearizable => Vec::new(),
            // This replica may not have applied the grant yet.
            None => all,
        })
    }

    pub(super) async fn lease_step(
        &self,
        partition: &PartitionRef,
        step: LeaseStep,
        deadline: Instant,
    ) -> Result<TxnResult, ApiError> {
        let operation =
            if matches!(step, LeaseStep::Share { .. } | LeaseStep::Adopt { .. }) { "grant" } else { "expire" };
        self.write_in_for("", partition, operation, Op::SharedLease(Box::new(step)), deadline).await
    }

    /// Makes a partition other than the first adopt a lease. Fails with NOT_FOUND if the lease is no longer live.
    pub(crate) async fn share_lease(&self, lease: u64, with: &PartitionRef, deadline: Instant) -> Result<(), ApiError> {
        // An adoption is also rejected if it was delayed for too long, so only a second rejection is final.
        for _ in 0..2 {
            let share = LeaseStep::Share { lease, range: (with.range.start.clone(), with.range.end.clone()) };
            let shared_at = self.lease_step(&self.partition_of(b""), share, deadline).await?.revision;
            match self.lease_step(with, LeaseStep::Adopt { lease, shared_at }, deadline).await {
                Err(error) if error.code == ErrorCode::NotFound => {}
                result => return result.map(drop),
            }
        }
        Err(lease_unknown(lease))
    }

    /// Removes a partition from the adopters of those leases that have no keys in it (LEASE-10).
    pub(crate) async fn release_leases(
        &self,
        partition: &PartitionRef,
        leases: Vec<u64>,
        deadline: Instant,
    ) -> Result<(), ApiError> {
        let mut result = self.lease_step(partition, LeaseStep::Release { leases }, deadline).await?;
        let leases = match result.results.pop() {
            Some(OpResult::LeasesReleased { leases }) if leases.is_empty() => return Ok(()),
            Some(OpResult::LeasesReleased { leases }) => leases,
            _ => return Err(unexpected_response()),
        };
        let range = (partition.range.start.clone(), partition.range.end.clone());
        let narrow = LeaseStep::Narrow { leases, range, released_at: result.revision };
        self.lease_step(&self.partition_of(b""), narrow, deadline).await.map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::daemons::tests::later;
    use crate::router::tests::{TestNode, split_view};
    use mareedb_ipc::wire::GroupId;
    use mareedb_ipc::wire::gateway::FromConsensus;
    use mareedb_ipc::wire::stable::command::Outcome;
    use mareedb_ipc::wire::view::GroupView;

    /// Returns a node whose third partition, from "t", has no leader.
    fn node_with_outage() -> TestNode {
        let (mut node, mut view) = (TestNode::new(Default::default()), split_view());
        let mut third = GroupView { id: GroupId(3), leader: None, ..view.groups[2].clone() };
        (view.groups[2].range.end, third.range.start) = ("t".into(), "t".into());
        view.groups.insert(3, third);
        node.consensus_sends(&FromConsensus::View(Box::new(view)));
        node
    }

    /// ACCESS-8: a deposed leader could miss a key.
    #[tokio::test]
    async fn the_keys_of_a_lease_are_read_from_its_adopters_after_a_read_index() {
        let (mut node, mut asked) = (node_with_outage(), Vec::new());
        let router = node.router.clone();
        let items = router.lease_items(7, |_| true, |_| true, 1, ReadConsistency::Linearizable, later);
        let items = node.serve_queries(items, |_, query| {
            if query.kind == (LocalQueryKind::SharedLease { id: 7 }) {
                let adopters = vec![("m".into(), "t".into())];
                let lease = SharedLease { id: 7, first_end: "m".into(), adopters, ending: None };
                return Ok(LocalQueryResponse::SharedLeases(vec![lease]));
            }
            asked.push((query.group, query.min_index));
            Ok(LocalQueryResponse::LeaseItems(Vec::new(), false))
        });
        items.await.unwrap();
        asked.sort_unstable();
        assert_eq!(asked, [(GroupId(1), 1), (GroupId(2), 1)]);
    }

    #[tokio::test]
    async fn only_the_second_rejection_of_an_adoption_is_final() {
        for (mut rejections, expected) in [(1, Ok(())), (2, Err(lease_unknown(7)))] {
            let mut node = node_with_outage();
            let (router, adopter) = (node.router.clone(), node.router.partition_of(b"n"));
            let apply = |group, _| {
                rejections -= i32::from(group == adopter.group);
                let is_rejected = group == adopter.group && rejections >= 0;
                if is_rejected { Err(Outcome::LeaseUnknown { lease: 7 }) } else { Ok(OpResult::Done) }
            };
            let sharing = node.serve(router.share_lease(7, &adopter, later()), |_, query| panic!("{query:?}"), apply);
            assert_eq!(sharing.await, expected);
        }
    }
}
