//! Shares leases among partitions, and ends them at one point for the whole cluster (ADR 58).
//!
//! Every step is idempotent, so any node may take it. A request that finds a lease closed completes its end before it
//! reports that the lease is gone (LEASE-8).

use super::leases::leases_of;
use super::{PartitionRef, Router, as_read_error, lease_unknown, outdated, unexpected_response};
use crate::auth::ReadConsistency;
use bytes::Bytes;
use mareedb_api::{ApiError, ErrorCode};
use mareedb_ipc::wire::Revision;
use mareedb_ipc::wire::stable::command::{Item, Op, OpResult, Txn, TxnResult};
use mareedb_ipc::wire::stable::local_query::{Filter, LocalQueryKind, LocalQueryResponse};
use mareedb_ipc::wire::stable::shared_lease::{Ending, LeaseStep, SharedLease};
use mareedb_ipc::wire::stable::ticket::TICKET_LEVEL;
use mareedb_planted::planted;
use std::collections::BTreeMap;
use tokio::time::Instant;

type Ranges = Vec<(Bytes, Bytes)>;
/// The ids of leases, by the revision at which they have ended.
type Ends = BTreeMap<Revision, Vec<u64>>;

/// Returns the leases that may have keys in a partition.
fn adopted_by<'a>(partition: &PartitionRef, leases: impl Iterator<Item = &'a SharedLease>) -> Vec<u64> {
    let overlaps = |(start, end): &(Bytes, Bytes)| partition.range.clip(start, end).is_some();
    // The first partition may have been split since it described the lease.
    let adopted = leases.filter(|lease| partition.range.start < lease.first_end || lease.adopters.iter().any(overlaps));
    adopted.map(|lease| lease.id).collect()
}

/// Returns the keys whose `on_expiry` puts write to other partitions, from the results of lease steps.
fn keys_to_expire(results: Vec<TxnResult>) -> Vec<Item> {
    let items = |result| if let OpResult::ExpiresElsewhere { items } = result { items } else { Vec::new() };
    results.into_iter().flat_map(|result| result.results).flat_map(items).collect()
}

fn waits_for_partition(lease: u64, error: ApiError) -> ApiError {
    let error = as_read_error(error);
    let message = format!("lease {lease} is ending, and waits for a partition that has its keys: {}", error.message);
    ApiError { message, ..error }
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
            Some(lease) if lease.has_ended() => Vec::new(),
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
    pub(crate) async fn share_lease(&self, lease: u64, with: &PartitionRef, deadline: Instant) -> Result<(), ApiError> {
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

    /// Removes a partition from the adopters of those leases that have no keys in it (LEASE-10).
    pub(crate) async fn release_leases(
        &self,
        partition: &PartitionRef,
        leases: Vec<u64>,
        deadline: Instant,
    ) -> Result<(), ApiError> {
        let mut result = self.lease_step("", partition, LeaseStep::Release { leases }, deadline).await?;
        let leases = match result.results.pop() {
            Some(OpResult::LeasesEnded { leases, .. }) if leases.is_empty() => return Ok(()),
            Some(OpResult::LeasesEnded { leases, .. }) => leases,
            _ => return Err(unexpected_response()),
        };
        let range = (partition.range.start.clone(), partition.range.end.clone());
        let narrow = LeaseStep::Narrow { leases, range, released_at: result.revision };
        self.lease_step("", &self.partition_of(b""), narrow, deadline).await.map(drop)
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
    pub(crate) async fn await_end_of_lease(&self, id: u64, deadline: Instant) -> Result<(), ApiError> {
        planted!(ClosedLeaseReported => return Ok(()));
        // This node may not know of a split yet, so the number of partitions is no reason to skip the query.
        let has_level = self.view().is_some_and(|view| view.may_have_level(TICKET_LEVEL));
        if !has_level || self.is_bft() {
            return Ok(());
        }
        let query = LocalQueryKind::SharedLease { id };
        let leases = self.shared_leases(query, ReadConsistency::Linearizable, deadline).await?;
        if let Some(ending) = leases.first().filter(|lease| !lease.has_ended()).and_then(|lease| lease.ending.as_ref())
        {
            let ends = self.end_leases(&leases, ending, deadline).await.map_err(|it| waits_for_partition(id, it))?;
            // If this fails, the leader of the first partition repeats it.
            let _ = self.remove_adopted_keys(&leases, ends, ending, deadline).await;
        }
        Ok(())
    }

    /// Completes the end of a revoked lease, and returns only when its keys are gone (LEASE-11).
    pub(crate) async fn complete_revocation(&self, id: u64, deadline: Instant) -> Result<(), ApiError> {
        let query = LocalQueryKind::SharedLease { id };
        let leases = self.shared_leases(query, ReadConsistency::Linearizable, deadline).await?;
        let Some(ending) = leases.first().and_then(|lease| lease.ending.as_ref()) else { return Ok(()) };
        self.complete_ends(&leases, ending, deadline).await.map_err(|error| waits_for_partition(id, error))
    }

    /// Takes all remaining steps for leases that are ending for the same reason.
    pub(crate) async fn complete_ends(
        &self,
        leases: &[SharedLease],
        ending: &Ending,
        deadline: Instant,
    ) -> Result<(), ApiError> {
        let ends = self.end_leases(leases, ending, deadline).await?;
        self.remove_adopted_keys(leases, ends, ending, deadline).await
    }

    /// Closes leases in their adopters, and then ends them in the first partition.
    async fn end_leases(&self, leases: &[SharedLease], ending: &Ending, deadline: Instant) -> Result<Ends, ApiError> {
        let open = || leases.iter().filter(|lease| !lease.has_ended());
        let adopters = Filter::new(open().flat_map(|lease| lease.adopters.clone()).collect(), None);
        let close = |partition: PartitionRef| async move {
            // The adopters lie beyond the first partition, unless this node has missed a split.
            if partition.is_first() {
                return Err(outdated());
            }
            self.lease_step("", &partition, LeaseStep::Close { leases: adopted_by(&partition, open()) }, deadline).await
        };
        loop {
            // LEASE-8: the lease is closed everywhere before the first of its keys is deleted.
            let results = self.for_each_partition(adopters.ranges(), deadline, close).await?;
            let items = keys_to_expire(results);
            if items.is_empty() {
                break;
            }
            Box::pin(self.expire_across(items, ending, None, deadline)).await?;
        }
        let end = |first: PartitionRef| async move {
            self.remove_keys(&first, leases.iter().map(|lease| lease.id).collect(), ending, None, deadline).await
        };
        let (first, mut ends) = ([(Bytes::new(), Bytes::from_static(&[0]))], Ends::new());
        for (id, at) in self.for_each_partition(&first, deadline, end).await?.concat() {
            ends.entry(at).or_default().push(id);
        }
        Ok(ends)
    }

    /// Removes the keys of ended leases from their adopters, and then lets the first partition forget them.
    async fn remove_adopted_keys(
        &self,
        leases: &[SharedLease],
        ends: Ends,
        ending: &Ending,
        deadline: Instant,
    ) -> Result<(), ApiError> {
        for (ended_at, ids) in ends {
            let ended: Vec<_> = leases.iter().filter(|lease| ids.contains(&lease.id)).collect();
            let ranges =
                ended.iter().flat_map(|it| it.adopters.iter().cloned().chain([(Bytes::new(), it.first_end.clone())]));
            let ranges = Filter::new(ranges.collect(), None);
            let end = |partition: PartitionRef| {
                let ids = adopted_by(&partition, ended.iter().copied());
                async move {
                    match partition.is_first() {
                        true => Ok(Vec::new()),
                        false => self.remove_keys(&partition, ids, ending, Some(ended_at), deadline).await,
                    }
                }
            };
            self.for_each_partition(ranges.ranges(), deadline, end).await?;
            // If this fails, the leader of the first partition repeats it.
            let _ = self.lease_step("", &self.partition_of(b""), LeaseStep::Forget { leases: ids }, deadline).await;
        }
        Ok(())
    }

    /// Removes all keys of closed or ended leases in one partition. The first one returns the revisions of their ends.
    async fn remove_keys(
        &self,
        partition: &PartitionRef,
        leases: Vec<u64>,
        ending: &Ending,
        ended_at: Option<Revision>,
        deadline: Instant,
    ) -> Result<Vec<(u64, Revision)>, ApiError> {
        let by = if let Ending::RevokedBy(user) = ending { user } else { "" };
        let step = LeaseStep::End { leases, has_expired: *ending == Ending::Expired, ended_at };
        loop {
            match self.lease_step(by, partition, step.clone(), deadline).await?.results.pop() {
                Some(OpResult::LeasesEnded { more: true, .. } | OpResult::LeasesEndedAt { more: true, .. }) => {}
                Some(OpResult::ExpiresElsewhere { items }) => {
                    Box::pin(self.expire_across(items, ending, ended_at, deadline)).await?
                }
                Some(OpResult::LeasesEnded { .. }) => return Ok(Vec::new()),
                Some(OpResult::LeasesEndedAt { leases, .. }) => return Ok(leases),
                _ => return Err(unexpected_response()),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::auth::Caller;
    use crate::daemons::tests::later;
    use crate::router::tests::{TestNode, split_view};
    use mareedb_ipc::wire::GroupId;
    use mareedb_ipc::wire::gateway::FromConsensus;
    use mareedb_ipc::wire::stable::command::Outcome;
    use mareedb_ipc::wire::stable::expiry::{KeyLifetime, OnExpiry};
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

    /// Describes lease 7, which the second partition has adopted.
    fn lease(ending: Option<Ending>, has_ended: bool) -> SharedLease {
        let adopters = vec![(if has_ended { "" } else { "m" }.into(), "t".into())];
        SharedLease { id: 7, first_end: "m".into(), adopters, ending }
    }

    /// Completes a revocation while the adopter needs two entries for the keys. Returns the result and the steps.
    async fn revoke(known: Option<SharedLease>, fails_midway: bool) -> (Result<(), ApiError>, Vec<(u32, LeaseStep)>) {
        let (mut node, mut steps, mut entries) = (node_with_outage(), Vec::new(), 0);
        let router = node.router.clone();
        let revocation = node.serve(
            router.complete_revocation(7, later()),
            |_, _| Ok(LocalQueryResponse::SharedLeases(Vec::from_iter(known.clone()))),
            |group, op| {
                let Op::SharedLease(step) = op else { panic!("{op:?}") };
                entries += u32::from(matches!(*step, LeaseStep::End { ended_at: Some(_), .. }));
                steps.push((group.0, *step));
                match entries {
                    2 if fails_midway => Err(Outcome::Restoring),
                    0 => Ok(OpResult::LeasesEndedAt { leases: vec![(7, Revision(5))], more: false }),
                    _ => Ok(OpResult::LeasesEnded { leases: vec![7], more: entries == 1 }),
                }
            },
        );
        (revocation.await, steps)
    }

    #[tokio::test]
    async fn lease_11_a_revocation_takes_the_remaining_steps_in_the_adopters_only() {
        let end = |ended_at| LeaseStep::End { leases: vec![7], has_expired: true, ended_at };
        let (close, forget) = (LeaseStep::Close { leases: vec![7] }, LeaseStep::Forget { leases: vec![7] });
        let steps = [(2, close), (1, end(None)), (2, end(Some(Revision(5)))), (2, end(Some(Revision(5)))), (1, forget)];
        let ending = |has_ended| Some(lease(Some(Ending::Expired), has_ended));
        for (known, done) in [(ending(false), 0), (ending(true), 1), (None, 5)] {
            assert_eq!(revoke(known, false).await, (Ok(()), steps[done..].to_vec()), "LEASE-11");
        }
        let (result, taken) = revoke(ending(false), true).await;
        assert!(result.is_err() && taken == steps[..4], "LEASE-11: {result:?} after {taken:?}");
    }

    #[tokio::test]
    async fn an_ended_lease_is_reported_without_waiting_for_its_adopters() {
        let mut node = node_with_outage();
        let (router, ended) = (node.router.clone(), lease(Some(Ending::Expired), true));
        let known = |_: &mut _, _: &_| Ok(LocalQueryResponse::SharedLeases(vec![ended.clone()]));
        node.serve_queries(router.await_end_of_lease(7, later()), known).await.unwrap();
    }

    /// ACCESS-8: a deposed leader could miss a key.
    #[tokio::test]
    async fn the_keys_of_a_lease_are_read_from_its_adopters_after_a_read_index() {
        let (mut node, mut asked) = (node_with_outage(), Vec::new());
        let router = node.router.clone();
        let items = router.lease_items(7, |_| true, |_| true, 1, ReadConsistency::Linearizable, later);
        let items = node.serve_queries(items, |_, query| {
            if query.kind == (LocalQueryKind::SharedLease { id: 7 }) {
                return Ok(LocalQueryResponse::SharedLeases(vec![lease(None, false)]));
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

    #[tokio::test]
    async fn an_on_expiry_put_into_another_partition_is_rejected_until_the_upgrade_is_finalized() {
        let (mut node, mut view) = (TestNode::new(Default::default()), split_view());
        (view.level, view.saved_level) = (4, 4);
        node.consensus_sends(&FromConsensus::View(Box::new(view)));
        let on_expiry = Some(Box::new(OnExpiry { key: "n".into(), value: None }));
        let put = Op::PutExpiring { key: "a".into(), value: "v".into(), lifetime: KeyLifetime::Ttl(5_000), on_expiry };
        let error = node.router.write(Caller::internal(), "put", put.into(), None, None, later()).await.unwrap_err();
        assert!(error.code == ErrorCode::TxnSpansPartitions && error.message.contains("on_expiry"), "{error}");
    }
}
