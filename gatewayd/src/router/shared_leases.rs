//! Shares leases among partitions, and ends them at one point for the whole cluster (ADR 58).
//!
//! Every step is idempotent, so any node may take it. A request that finds a lease closed completes its end before it
//! reports that the lease is gone (LEASE-8).

use super::leases::leases_of;
use super::{PartitionRef, RETRY_DELAY, Router, as_read_error, lease_unknown, outdated, unexpected_response};
use crate::auth::ReadConsistency;
use bytes::Bytes;
use mareedb_api::{ApiError, ErrorCode};
use mareedb_ipc::wire::Revision;
use mareedb_ipc::wire::stable::command::{Op, OpResult, Txn, TxnResult};
use mareedb_ipc::wire::stable::local_query::{Filter, LocalQueryKind, LocalQueryResponse};
use mareedb_ipc::wire::stable::shared_lease::{Ending, LeaseStep, SharedLease};
use mareedb_ipc::wire::stable::ticket::TICKET_LEVEL;
use mareedb_planted::planted;
use tokio::time::Instant;

type Ranges = Vec<(Bytes, Bytes)>;

/// The state of the keys of leases that have ended.
pub(crate) enum LeasedKeys {
    /// This request has deleted them.
    Deleted,
    /// Another request or the leaders of the partitions may still be deleting them in these ranges.
    MayRemain(Ranges),
    /// The first partition no longer knows where they are.
    Unknown,
}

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
        if !self.uses_tickets() {
            return Ok(all);
        }
        Ok(match self.shared_leases(LocalQueryKind::SharedLease { id }, fresh, deadline).await?.pop() {
            Some(lease) => [(Bytes::new(), lease.first_end)].into_iter().chain(lease.adopters).collect(),
            None if fresh == ReadConsistency::Linearizable => Vec::new(),
            // This replica may not have applied the grant yet.
            None => all,
        })
    }

    async fn lease_step(
        &self,
        by: &str,
        partition: &PartitionRef,
        step: LeaseStep,
        deadline: Instant,
    ) -> Result<TxnResult, ApiError> {
        let operation =
            if matches!(step, LeaseStep::Share { .. } | LeaseStep::Adopt { .. }) { "grant" } else { "expire" };
        self.write_in_for(by, partition, operation, Op::SharedLease(Box::new(step)), deadline).await
    }

    /// Makes a partition other than the first adopt a lease. Fails with NOT_FOUND if the lease is no longer live.
    pub(super) async fn share_lease(&self, lease: u64, with: &PartitionRef, deadline: Instant) -> Result<(), ApiError> {
        // An adoption is also rejected if it was delayed for too long, so only a second rejection is final.
        for _ in 0..2 {
            let share = LeaseStep::Share { lease, range: (with.range.start.clone(), with.range.end.clone()) };
            let shared_at = self.lease_step("", &self.partition_of(b""), share, deadline).await?.revision;
            match self.lease_step("", with, LeaseStep::Adopt { lease, shared_at }, deadline).await {
                Err(error) if error.code == ErrorCode::NotFound => {}
                result => return result.map(drop),
            }
        }
        Err(lease_unknown(lease))
    }

    /// Calls [`Router::await_end_of_lease`] for the leases that may have caused a transaction's rejection.
    pub(super) async fn await_ends_of_leases(&self, txn: &Txn, deadline: Instant) -> Result<(), ApiError> {
        let revoked = txn.ops().filter_map(|op| if let Op::Revoke { lease } = op { Some(*lease) } else { None });
        for lease in leases_of(txn).into_iter().chain(revoked).collect::<Vec<_>>() {
            self.await_end_of_lease(lease, deadline).await?;
        }
        Ok(())
    }

    /// Completes the end of a lease if that has begun. Call this before telling a client that the lease is gone.
    pub(crate) async fn await_end_of_lease(&self, id: u64, deadline: Instant) -> Result<LeasedKeys, ApiError> {
        planted!(ClosedLeaseReported => return Ok(LeasedKeys::Unknown));
        // This node may not know of a split yet, so the number of partitions is no reason to skip the query.
        let has_level = self.view().is_some_and(|view| view.may_have_level(TICKET_LEVEL));
        if !has_level || self.is_bft() {
            return Ok(LeasedKeys::Unknown);
        }
        let query = LocalQueryKind::SharedLease { id };
        let leases = self.shared_leases(query, ReadConsistency::Linearizable, deadline).await?;
        let Some(ending) = leases.first().and_then(|lease| lease.ending.as_ref()) else {
            return Ok(LeasedKeys::Unknown);
        };
        self.end_leases(&leases, ending, deadline).await.map_err(|error| {
            let error = as_read_error(error);
            let message =
                format!("lease {id} is ending, and waits for a partition that has its keys: {}", error.message);
            ApiError { message, ..error }
        })
    }

    /// Closes leases that are ending for the same reason in their adopters, and then removes their keys. They must be
    /// in id order.
    pub(crate) async fn end_leases(
        &self,
        leases: &[SharedLease],
        ending: &Ending,
        deadline: Instant,
    ) -> Result<LeasedKeys, ApiError> {
        let ranges = Filter::new(leases.iter().flat_map(|lease| lease.adopters.clone()).collect(), None);
        let adopted_by = |partition: &PartitionRef, ids: &[u64]| -> Result<Vec<u64>, ApiError> {
            let overlaps = |(start, end): &(Bytes, Bytes)| partition.range.clip(start, end).is_some();
            let adopted = leases.iter().filter(|lease| lease.adopters.iter().any(overlaps));
            let ids = adopted.map(|lease| lease.id).filter(|id| ids.binary_search(id).is_ok());
            // The adopters lie beyond the first partition, unless this node has missed a split.
            if partition.is_first() { Err(outdated()) } else { Ok(ids.collect()) }
        };
        let ids: &Vec<u64> = &leases.iter().map(|lease| lease.id).collect();
        let close = |partition: PartitionRef| async move {
            self.lease_step("", &partition, LeaseStep::Close { leases: adopted_by(&partition, ids)? }, deadline).await
        };
        self.for_each_partition(ranges.ranges(), deadline, close).await?;

        let end_first =
            |first: PartitionRef| async move { self.remove_keys(&first, ids.clone(), ending, None, deadline).await };
        let first = [(Bytes::new(), Bytes::from_static(&[0]))];
        // LEASE-9: if another node has ended a lease, only that node knows the revision, and it tells the adopters.
        let ended = self.for_each_partition(&first, deadline, end_first).await?;
        let may_remain = LeasedKeys::MayRemain([&first, ranges.ranges()].concat());
        let Some((ids, ended_at, is_complete)) = ended.first().filter(|(ids, ..)| !ids.is_empty()) else {
            return Ok(may_remain);
        };
        let end = |partition: PartitionRef| async move {
            self.remove_keys(&partition, adopted_by(&partition, ids)?, ending, Some(*ended_at), deadline).await
        };
        // The leases have ended. If this fails, the leaders of the adopters remove the keys.
        let removed = self.for_each_partition(ranges.ranges(), deadline, end).await;
        let are_complete = removed.is_ok_and(|all| all.iter().all(|(.., is_complete)| *is_complete));
        Ok(if *is_complete && are_complete { LeasedKeys::Deleted } else { may_remain })
    }

    /// Completes the end of a revoked lease, and waits until its keys are gone.
    pub(crate) async fn complete_revocation(&self, lease: u64, deadline: Instant) -> Result<(), ApiError> {
        let (ranges, are_adopters) = match self.await_end_of_lease(lease, deadline).await? {
            LeasedKeys::Deleted => return Ok(()),
            LeasedKeys::MayRemain(ranges) => (ranges, true),
            LeasedKeys::Unknown => (vec![Default::default()], false),
        };
        let await_deletion = |partition: PartitionRef| async move {
            loop {
                let query = LocalQueryKind::LeaseKeys { lease, limit: 1 };
                match self.query_partition(&partition, query, ReadConsistency::Linearizable, deadline).await? {
                    LocalQueryResponse::LeaseKeys(keys, _) if keys.is_empty() => return Ok(()),
                    _ if Instant::now() < deadline => self.wait_to_retry(RETRY_DELAY, deadline).await,
                    _ => {
                        let message = format!("{} is still deleting the keys of lease {lease}", partition.group);
                        return Err(ApiError::new(ErrorCode::NotReady, message));
                    }
                }
            }
        };
        if are_adopters {
            return self.for_each_partition(&ranges, deadline, await_deletion).await.map(drop);
        }
        // PART-9: all adopters have just closed the lease, so an unavailable partition is hardly one of them.
        let if_available = |partition: PartitionRef| async move {
            let range = partition.range.clone();
            self.unless_outage(&range.start, &range.end, await_deletion(partition)).await.unwrap_or(Ok(()))
        };
        self.for_each_partition(&ranges, deadline, if_available).await.map(drop)
    }

    /// Removes the keys of closed leases in one partition. Returns the leases that this call ended, its revision, and
    /// whether all their keys are gone.
    async fn remove_keys(
        &self,
        partition: &PartitionRef,
        leases: Vec<u64>,
        ending: &Ending,
        ended_at: Option<Revision>,
        deadline: Instant,
    ) -> Result<(Vec<u64>, Revision, bool), ApiError> {
        let by = if let Ending::RevokedBy(user) = ending { user } else { "" };
        let step = LeaseStep::End { leases, has_expired: *ending == Ending::Expired, ended_at };
        let mut result = self.lease_step(by, partition, step, deadline).await?;
        let Some(OpResult::LeasesEnded { leases, mut more }) = result.results.pop() else {
            return Err(unexpected_response());
        };
        // If this loop fails, the partition's leader removes the remaining keys.
        while more && let Ok(next) = self.write_in(partition, "expire", Op::ExpireDue, deadline).await {
            more = matches!(next, Some(OpResult::Expire { more: true }));
        }
        Ok((leases, result.revision, !more))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::daemons::tests::later;
    use crate::router::tests::{TestNode, split_view};
    use mareedb_ipc::wire::GroupId;
    use mareedb_ipc::wire::gateway::FromConsensus;

    #[tokio::test]
    async fn a_revocation_waits_for_the_keys_that_another_node_is_deleting() {
        let mut node = TestNode::new(Default::default());
        node.consensus_sends(&FromConsensus::View(Box::new(split_view())));
        let (router, mut keys) = (node.router.clone(), vec![Bytes::from("x"), Bytes::from("y")]);
        let revocation = node.serve_queries(router.complete_revocation(7, later()), |_, query| {
            Ok(match query.kind {
                LocalQueryKind::SharedLease { .. } => LocalQueryResponse::SharedLeases(Vec::new()),
                _ => LocalQueryResponse::LeaseKeys(Vec::from_iter(keys.pop_if(|_| query.group == GroupId(2))), false),
            })
        });
        revocation.await.unwrap();
        assert!(keys.is_empty(), "{keys:?}");
    }
}
