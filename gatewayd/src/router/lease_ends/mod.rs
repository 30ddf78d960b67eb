//! Ends shared leases at one revision for the whole cluster (ADR 58).
//!
//! Any node may do so, and several may try at once. A request that finds a lease closed completes its end before it
//! reports that the lease is gone (LEASE-8).

mod plan;
mod turns;

pub(super) use turns::Turns;

use super::errors::outcome_error;
use super::expiry_across::OVERTIME;
use super::leases::leases_of;
use super::outage::LeaderWait;
use super::put_back::UsedNames;
use super::{AttemptError, PartitionRef, Router, as_read_error, unexpected_response};
use crate::auth::ReadConsistency;
use bytes::Bytes;
use mareedb_api::{ApiError, ErrorCode};
use mareedb_ipc::wire::Revision;
use mareedb_ipc::wire::stable::command::{Op, OpResult, Outcome, Txn};
use mareedb_ipc::wire::stable::local_query::{Filter, LocalQueryKind};
use mareedb_ipc::wire::stable::shared_lease::{ClosedKeys, Ending, LeaseStep, REPLACES_TOO_MUCH, SharedLease};
use mareedb_planted::planted;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout_at};

/// The interval at which a request checks whether others have ended the closed leases.
const POLL_INTERVAL: Duration = Duration::from_millis(25);
/// The end of a range that lies in the first partition, wherever the boundaries are. It contains no key.
const LOWEST_KEY: &[u8] = &[0];

/// On whose behalf leases are ended.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Runner {
    /// A request, which waits for any partition until its deadline.
    Request,
    /// The leader of the first partition, which has other leases to end too.
    Leader,
}

/// Returns the leases that may have keys in a partition.
fn adopted_by(partition: &PartitionRef, leases: &[&SharedLease]) -> Vec<u64> {
    let overlaps = |(start, end): &(Bytes, Bytes)| partition.range.clip(start, end).is_some();
    // The first partition may have been split since it described the lease.
    let is_adopted =
        |lease: &SharedLease| partition.range.start < lease.first_end || lease.adopters.iter().any(overlaps);
    leases.iter().filter(|lease| is_adopted(lease)).map(|lease| lease.id).collect()
}

/// Returns whether a partition has rejected a transaction because of the size of the values that it replaces there.
fn replaces_too_much(error: &ApiError) -> bool {
    *error == outcome_error(Outcome::Invalid { message: REPLACES_TOO_MUCH.into() })
}

impl Router {
    /// Returns whether a group is down that the end of a lease may need.
    fn may_block_ends(&self) -> bool {
        self.view().is_some_and(|view| view.groups.iter().any(|group| !group.id.is_etcd() && self.is_down(group.id)))
    }

    /// Explains why a request has not seen the end of a closed lease.
    fn incomplete_end(&self, lease: u64, error: ApiError) -> ApiError {
        let error = as_read_error(error);
        if self.may_block_ends() {
            let message =
                format!("lease {lease} is ending, and waits for a partition that has its keys: {}", error.message);
            return ApiError { message, ..error };
        }
        let message = format!("lease {lease} is ending, and the deletion of its keys is still in progress");
        match error.code {
            ErrorCode::NoQuorum => ApiError { message, ..error }
                .with_remedy("Retry with a longer timeout. If this persists, see maree-db-cli cluster status."),
            _ => ApiError { message: format!("{message}: {}", error.message), ..error },
        }
    }

    /// Waits until the first closed leases from id `from` on have ended. Gives up at `until`, after an error, and while
    /// a group is down (PART-9).
    pub(crate) async fn await_closed_leases(&self, from: u64, until: Instant) {
        let closed = || async move {
            let query = LocalQueryKind::EndingLeases { from };
            let page = self.shared_leases(query, ReadConsistency::Linearizable, until).await.unwrap_or_default();
            BTreeSet::from_iter(page.into_iter().map(|lease| lease.id))
        };
        let wait = async {
            let first = closed().await;
            let mut is_waiting = !first.is_empty();
            while is_waiting {
                sleep(POLL_INTERVAL).await;
                is_waiting = !closed().await.is_disjoint(&first);
            }
        };
        let _ = timeout_at(until, self.unless(|| self.may_block_ends(), wait)).await;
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
        if self.is_bft() {
            return Ok(());
        }
        let query = LocalQueryKind::SharedLease { id };
        match self.shared_leases(query, ReadConsistency::Linearizable, deadline).await?.pop() {
            Some(lease) if lease.ending.is_some() => self.end_lease_in_turn(lease, deadline).await,
            _ => Ok(()),
        }
    }

    /// Ends a closed lease, or waits while another request on this node does so.
    async fn end_lease_in_turn(&self, lease: SharedLease, deadline: Instant) -> Result<(), ApiError> {
        loop {
            let mut other = match self.lease_turns.take(lease.id) {
                Ok(turn) => return self.end_lease(lease, deadline).await.map(|_| turn.complete()),
                Err(other) => other,
            };
            let _place = self.wait_for_any_leader().map_err(|error| self.incomplete_end(lease.id, error))?;
            let Ok(ended) = timeout_at(deadline, other.changed()).await else {
                let error = ApiError::new(ErrorCode::NoQuorum, "its end did not complete in time");
                return Err(self.incomplete_end(lease.id, error));
            };
            if ended.is_ok() {
                return Ok(());
            }
        }
    }

    /// PART-9: the end of a lease may need any group, so a request that waits for it counts as waiting for one that has
    /// no leader. Fails if too many do.
    fn wait_for_any_leader(&self) -> Result<LeaderWait<'_>, ApiError> {
        let wait = LeaderWait::new(self);
        if let Some(view) = self.view()
            && let Some(group) = view.groups.iter().find(|group| group.leader.is_none() && !group.id.is_etcd())
            && let Err(failure) = self.leader_of(group.id)
            && let AttemptError::Final(error) = wait.limit(group.id, failure)
        {
            return Err(error);
        }
        Ok(wait)
    }

    /// Completes the end of a lease that a revocation has closed at `closed_at`, and returns the revision of that end.
    pub(crate) async fn complete_revocation(
        &self,
        id: u64,
        closed_at: Revision,
        deadline: Instant,
    ) -> Result<Revision, ApiError> {
        let query = LocalQueryKind::SharedLease { id };
        let lease = match self.shared_leases(query, ReadConsistency::Linearizable, deadline).await?.pop() {
            Some(lease) if lease.ending.is_some() => lease,
            // The lease has ended already, and the first partition knows when.
            None if self.is_partitioned() => {
                SharedLease { id, first_end: LOWEST_KEY.into(), adopters: Vec::new(), ending: None }
            }
            // A retry has found an outcome from before a restore.
            _ => return Ok(closed_at),
        };
        self.end_lease(lease, deadline).await
    }

    /// Ends leases that are closed for the same reason, in ascending order. PART-9: it does not wait for the partitions
    /// that only their `on_expiry` puts need. After `deadline`, it stops at the first transaction that succeeds.
    pub(crate) async fn complete_ends(
        &self,
        leases: &[SharedLease],
        ending: &Ending,
        deadline: Instant,
    ) -> Result<(), ApiError> {
        self.end_leases(leases, ending, Runner::Leader, deadline).await.map(drop)
    }

    async fn end_lease(&self, lease: SharedLease, deadline: Instant) -> Result<Revision, ApiError> {
        let (id, ending) = (lease.id, lease.ending.clone().unwrap_or(Ending::Expired));
        let ended_at = Box::pin(self.end_leases(&[lease], &ending, Runner::Request, deadline)).await;
        ended_at.map_err(|error| self.incomplete_end(id, error))
    }

    /// Ends closed leases, and returns the revision at which the last one has ended.
    async fn end_leases(
        &self,
        leases: &[SharedLease],
        ending: &Ending,
        runner: Runner,
        deadline: Instant,
    ) -> Result<Revision, ApiError> {
        let (mut open, mut count) = (Vec::from_iter(leases), leases.len());
        let (mut ended, mut reduced_writes) = (BTreeMap::new(), None);
        let mut used = UsedNames::default();
        'leases: while !open.is_empty() {
            let attempted = &open[..count.clamp(1, open.len())];
            // LEASE-8: the leases are closed everywhere before the first of their keys is deleted.
            let mut keys = self.close_leases(attempted, runner, deadline).await?;
            used.avoid(&mut keys.items);
            ended.extend(keys.ended.iter().copied());
            let ids = Vec::from_iter(attempted.iter().map(|lease| lease.id));
            let writes_max = reduced_writes.take().unwrap_or(plan::WRITES_MAX);
            let transactions = plan::plan(&ids, keys, ending, writes_max, |key| self.partition_of(key).group);
            for transaction in transactions {
                let result = match runner {
                    Runner::Request => self.run_expiry(&transaction, deadline).await,
                    Runner::Leader => self.run_background_expiry(&transaction, deadline).await,
                };
                if result.as_ref().is_err_and(replaces_too_much) {
                    // LEASE-11: a lease is divided only if it is too large on its own.
                    count = transaction.closed_leases.len() / 2;
                    reduced_writes = (count == 0).then_some(transaction.txn.success.len() / 2);
                    break;
                }
                let result = result?;
                if !result.succeeded && used.add_from(&transaction.txn, &result.results) {
                    break;
                }
                if !result.succeeded {
                    // A key with a put has left its lease, or another node was faster. A smaller batch is less exposed.
                    count = ids.len() / 2;
                    break;
                }
                count = 2 * transaction.ends_leases.len();
                ended.extend(transaction.ends_leases.iter().map(|id| (*id, result.revision)));
                if runner == Runner::Leader && Instant::now() >= deadline {
                    break 'leases;
                }
            }
            open.retain(|lease| !ended.contains_key(&lease.id));
        }
        Ok(ended.into_values().max().unwrap_or_default())
    }

    /// Closes leases in all partitions that may have their keys, and returns those keys.
    async fn close_leases(
        &self,
        leases: &[&SharedLease],
        runner: Runner,
        deadline: Instant,
    ) -> Result<ClosedKeys, ApiError> {
        let mut ranges = Vec::new();
        for lease in leases {
            ranges.push((Bytes::new(), lease.first_end.clone()));
            ranges.extend_from_slice(&lease.adopters);
        }
        let ranges = Filter::new(ranges, None);
        let until = if runner == Runner::Leader { deadline + OVERTIME } else { deadline };
        let close = |partition: PartitionRef| async move {
            let step = LeaseStep::Close { leases: adopted_by(&partition, leases) };
            match self.lease_step(&partition, step, until).await?.results.pop() {
                Some(OpResult::LeasesClosed(keys)) => Ok(*keys),
                _ => Err(unexpected_response()),
            }
        };
        let closing = Box::pin(self.for_each_partition(ranges.ranges(), until, close));
        let lists = match runner {
            Runner::Request => closing.await?,
            Runner::Leader => self.with_overtime(ranges.ranges(), deadline, closing).await?,
        };
        let mut all = ClosedKeys::default();
        for keys in lists {
            all.items.extend(keys.items);
            all.unlisted_from = all.unlisted_from.into_iter().chain(keys.unlisted_from).min();
            all.ended.extend(keys.ended);
        }
        Ok(all)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::daemons::tests::later;
    use crate::router::tests::{TestNode, split_view};
    use mareedb_ipc::wire::gateway::FromConsensus;
    use mareedb_ipc::wire::stable::command::{Command, TxnResult};
    use mareedb_ipc::wire::stable::local_query::LocalQueryResponse;
    use mareedb_ipc::wire::{FIRST_DATA_GROUP, NodeId, ReplicaId, decode};

    fn closed_lease() -> SharedLease {
        SharedLease { id: 7, first_end: "m".into(), adopters: Vec::new(), ending: Some(Ending::Expired) }
    }

    #[tokio::test]
    async fn lease_2_a_slow_end_outlasts_its_deadline_only_while_its_partitions_are_available() {
        let (mut node, mut view) = (TestNode::new(Default::default()), split_view());
        view.groups.iter_mut().for_each(|group| group.replicas = vec![(ReplicaId(1), NodeId(1), true)]);
        node.consensus_sends(&FromConsensus::View(Box::new(view.clone())));
        let (router, leases) = (node.router.clone(), [closed_lease()]);
        let past = Instant::now() - std::time::Duration::from_secs(1);
        let mut ending = Box::pin(router.complete_ends(&leases, &Ending::Expired, past));
        let (call, _) = node.first_proposal(ending.as_mut()).await;
        let results = vec![OpResult::LeasesClosed(Box::default())];
        let closed = Outcome::Done(TxnResult { succeeded: true, revision: Revision(1), results });
        node.respond_to_proposal(call, Ok(&closed));
        let (_, command) = node.next_proposal(ending.as_mut()).await;
        assert!(matches!(decode::<Command>(&command).unwrap(), Command::Hold(_)));

        view.groups[0].leader = None;
        node.consensus_sends(&FromConsensus::View(Box::new(view)));
        let result = tokio::time::timeout(OVERTIME / 2, ending).await.expect("PART-9");
        assert!(result.is_err());
    }

    #[tokio::test]
    async fn a_timeout_blames_a_partition_only_while_a_group_is_down() {
        for (is_down, expected) in [(false, "its keys is still in progress"), (true, "waits for a partition")] {
            let (mut node, mut view) = (TestNode::new(Default::default()), split_view());
            view.groups.iter_mut().for_each(|group| group.replicas = vec![(ReplicaId(1), NodeId(1), true)]);
            view.groups[2].leader = view.groups[2].leader.filter(|_| !is_down);
            node.consensus_sends(&FromConsensus::View(Box::new(view)));
            let error = node.router.incomplete_end(7, ApiError::new(ErrorCode::OutcomeUnknown, "late"));
            assert!(error.message.contains(expected), "{error}");
        }
    }

    #[tokio::test]
    async fn one_request_ends_a_lease_for_all_and_another_takes_over_if_it_fails() {
        let mut node = TestNode::new(Default::default());
        node.consensus_sends(&FromConsensus::View(Box::new(split_view())));
        let (router, mut closes) = (node.router.clone(), 0);
        let requests = futures::future::join_all((0..8).map(|_| router.end_lease_in_turn(closed_lease(), later())));
        let close = |_, _| {
            closes += 1;
            let keys = ClosedKeys { ended: vec![(7, Revision(9))], ..ClosedKeys::default() };
            if closes == 1 { Err(Outcome::Restoring) } else { Ok(OpResult::LeasesClosed(Box::new(keys))) }
        };
        let results = node.serve(requests, |_, query| panic!("{query:?}"), close).await;
        assert_eq!((closes, results.iter().filter(|result| result.is_ok()).count()), (2, 7));
    }

    #[tokio::test]
    async fn a_revocation_that_another_node_has_completed_returns_the_revision_of_the_end() {
        let mut node = TestNode::new(Default::default());
        node.consensus_sends(&FromConsensus::View(Box::new(split_view())));
        let router = node.router.clone();
        let revocation = node.serve(
            router.complete_revocation(7, Revision(8), later()),
            |_, _| Ok(LocalQueryResponse::SharedLeases(Vec::new())),
            |group, _| {
                assert_eq!(group, FIRST_DATA_GROUP);
                let keys = ClosedKeys { ended: vec![(7, Revision(9))], ..ClosedKeys::default() };
                Ok(OpResult::LeasesClosed(Box::new(keys)))
            },
        );
        assert_eq!(revocation.await, Ok(Revision(9)));
    }
}
