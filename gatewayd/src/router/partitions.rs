//! Operations across partitions: finding the partitions of a range, querying each of them, and bringing them to a
//! common revision. That takes a ticket (`tickets`) or, below format level 5, a log entry that advances the clock.

use super::errors::outcome_error;
use super::{AttemptError, RETRY_DELAY, Router, unexpected_response};
use crate::auth::ReadConsistency;
use bytes::Bytes;
use futures::StreamExt;
use futures::future::try_join_all;
use mareedb_api::{ApiError, ErrorCode};
use mareedb_ipc::wire::stable::command::{Command, Outcome, encode_command};
use mareedb_ipc::wire::stable::local_query::{LocalQueryKind, LocalQueryResponse, ReplicaStatus};
use mareedb_ipc::wire::stable::log::KeyRange;
use mareedb_ipc::wire::view::{ClusterView, GroupView};
use mareedb_ipc::wire::{ETCD_GROUP, FIRST_DATA_GROUP, GroupId, Revision};
use mareedb_planted::planted;
use std::sync::atomic::Ordering;
use tokio::time::Instant;

/// Maximum number of partitions that one request queries concurrently.
const CONCURRENCY_MAX: usize = 64;
const SPLIT_IN_PROGRESS: &str = "the partition of the key is being split";

/// This node's view of a partition. If the partition has since been split, it rejects requests based on this view.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct PartitionRef {
    pub(crate) group: GroupId,
    pub(crate) range: KeyRange,
}

impl PartitionRef {
    pub(crate) fn of(group: &GroupView) -> PartitionRef {
        PartitionRef { group: group.id, range: group.range.clone() }
    }

    /// Returns the group of the etcd API, which is addressed like a partition that holds all keys.
    pub(crate) fn etcd() -> PartitionRef {
        PartitionRef { group: ETCD_GROUP, range: KeyRange::full() }
    }

    /// Returns whether this is the first partition, which holds the leases.
    pub(crate) fn is_first(&self) -> bool {
        self.group == FIRST_DATA_GROUP
    }
}

/// Returns the error for a step whose [`PartitionRef`] is outdated. The caller must look up the partitions again.
pub(crate) fn outdated() -> ApiError {
    ApiError::new(ErrorCode::NotReady, SPLIT_IN_PROGRESS).with_remedy("Retry after a short delay.")
}

pub(crate) fn is_outdated(error: &ApiError) -> bool {
    error.message == SPLIT_IN_PROGRESS
}

/// Implements [`Router::partitions`] for one view.
fn partitions_in(view: Option<&ClusterView>, start: &[u8], end: &[u8]) -> Vec<PartitionRef> {
    match view.map_or(&[][..], |view| view.partitions_of(start, end)) {
        [] => vec![PartitionRef { group: FIRST_DATA_GROUP, range: KeyRange::full() }],
        groups => groups.iter().map(PartitionRef::of).collect(),
    }
}

impl Router {
    /// Whether there are several partitions.
    pub(crate) fn is_partitioned(&self) -> bool {
        self.calls.last_complete_view().is_some_and(|view| view.partitions().len() > 1)
    }

    /// Returns the partitions of `[start, end)` in key order. If none are known yet, returns the first partition as if
    /// it held all keys.
    pub(crate) fn partitions(&self, start: &[u8], end: &[u8]) -> Vec<PartitionRef> {
        partitions_in(self.view().as_deref(), start, end)
    }

    /// The partition of a key.
    pub(crate) fn partition_of(&self, key: &[u8]) -> PartitionRef {
        self.partitions(key, &[key, &[0]].concat()).swap_remove(0)
    }

    /// Returns the partitions that overlap `ranges`, which must be sorted.
    pub(crate) fn partitions_of(&self, ranges: &[(Bytes, Bytes)]) -> Vec<PartitionRef> {
        // Partitions from different views could leave a gap that no epoch check reveals.
        let view = self.view();
        let mut partitions: Vec<PartitionRef> =
            ranges.iter().flat_map(|(start, end)| partitions_in(view.as_deref(), start, end)).collect();
        partitions.dedup_by_key(|partition| partition.group);
        partitions
    }

    /// Checks that the partitions of these ranges have leaders, unless a single local replica covers all of the ranges.
    pub(crate) fn check_leaders(&self, ranges: &[(Bytes, Bytes)]) -> Result<(), ApiError> {
        match &self.partitions_of(ranges)[..] {
            [one] if !self.is_partitioned() || self.has_local_replica(one.group) => Ok(()),
            partitions => partitions.iter().try_for_each(|partition| {
                self.leader_of(partition.group).map(drop).map_err(AttemptError::into_api_error)
            }),
        }
    }

    /// Runs `step` in each partition of these ranges, and starts over if one of them is split concurrently.
    pub(crate) async fn for_each_partition<T, F: Future<Output = Result<T, ApiError>>>(
        &self,
        ranges: &[(Bytes, Bytes)],
        deadline: Instant,
        step: impl Fn(PartitionRef) -> F,
    ) -> Result<Vec<T>, ApiError> {
        'retry: loop {
            let mut results = Vec::new();
            for partitions in self.partitions_of(ranges).chunks(CONCURRENCY_MAX) {
                let steps: Vec<F> = partitions.iter().cloned().map(&step).collect();
                match try_join_all(steps).await {
                    Ok(more) => results.extend(more),
                    Err(error) if is_outdated(&error) && Instant::now() < deadline => {
                        self.wait_to_retry(RETRY_DELAY, deadline).await;
                        continue 'retry;
                    }
                    Err(error) => return Err(error),
                }
            }
            return Ok(results);
        }
    }

    /// Records a revision that has been issued. Even without tickets, later writes through this node get higher
    /// revisions in any partition.
    pub(crate) fn observe_revision(&self, revision: Revision) {
        if revision > self.highest_seen() {
            self.highest_seen.fetch_max(revision.0, Ordering::Relaxed);
        }
    }

    pub(crate) fn highest_seen(&self) -> Revision {
        Revision(self.highest_seen.load(Ordering::Relaxed))
    }

    /// Returns the replica status of a partition.
    pub(crate) async fn status_of(
        &self,
        partition: &PartitionRef,
        fresh: ReadConsistency,
        deadline: Instant,
    ) -> Result<ReplicaStatus, ApiError> {
        match self.query_partition(partition, LocalQueryKind::Status, fresh, deadline).await? {
            LocalQueryResponse::Status(status) => {
                if !partition.group.is_etcd() {
                    self.observe_revision(status.revision);
                }
                Ok(status)
            }
            _ => Err(unexpected_response()),
        }
    }

    /// Returns the current revision of each partition of these ranges.
    pub(crate) async fn clocks(
        &self,
        ranges: &[(Bytes, Bytes)],
        fresh: ReadConsistency,
        deadline: Instant,
    ) -> Result<Vec<Revision>, ApiError> {
        self.for_each_partition(ranges, deadline, |partition| async move {
            Ok(self.status_of(&partition, fresh, deadline).await?.revision)
        })
        .await
    }

    /// PART-6: returns a revision that includes all previously acknowledged writes to these ranges, and that no later
    /// write to them can receive.
    pub(crate) async fn common_revision(
        &self,
        ranges: &[(Bytes, Bytes)],
        deadline: Instant,
    ) -> Result<Revision, ApiError> {
        if self.uses_tickets() {
            let ticket = self.take_ticket_for(ranges, deadline).await?;
            return self.advance_all(ranges, ticket, deadline).await.map(|()| ticket);
        }
        let clocks = self.clocks(ranges, ReadConsistency::Linearizable, deadline).await?;
        let newest = clocks.iter().copied().max().unwrap_or_default();
        planted!(SinglePartitionAdvanced if clocks.len() <= 1 => self.advance_all(ranges, newest, deadline).await?);
        // MEM-6: a single partition has reached this revision, even if its local replica has restarted and is behind.
        // It may also have replicas of an earlier release, which cannot decode the command that advances a clock.
        if clocks.len() > 1 {
            self.advance_all(ranges, newest, deadline).await?;
        }
        Ok(newest)
    }

    /// Ensures that no later write to these ranges gets a revision up to `revision`, which must have been issued.
    pub(crate) async fn advance_all(
        &self,
        ranges: &[(Bytes, Bytes)],
        revision: Revision,
        deadline: Instant,
    ) -> Result<(), ApiError> {
        let uses_tickets = self.uses_tickets();
        if uses_tickets {
            self.cover_with_ticket(revision, deadline).await?;
        }
        let reach = |partition: PartitionRef| async move {
            if self.status_of(&partition, ReadConsistency::Local, deadline).await?.revision < revision {
                if uses_tickets {
                    self.close(partition.group, revision, deadline).await?;
                } else {
                    self.advance(partition.group, revision, deadline).await?;
                }
                // Detect an earlier split, whose child has not been reached.
                self.status_of(&partition, ReadConsistency::Linearizable, deadline).await?;
            }
            Ok(())
        };
        self.for_each_partition(ranges, deadline, reach).await.map(drop)
    }

    /// Returns whether any partition has reached a revision. Clocks must never be advanced to a revision that a client
    /// invented.
    pub(crate) async fn is_issued(&self, revision: Revision, deadline: Instant) -> Result<bool, ApiError> {
        if self.uses_tickets() {
            return self.confirm_revision(revision, deadline).await;
        }
        for fresh in [ReadConsistency::Local, ReadConsistency::Linearizable] {
            while revision > self.highest_seen() {
                let query = |partition: PartitionRef| async move { self.status_of(&partition, fresh, deadline).await };
                let mut partitions = self.partitions(b"", b"");
                // PART-9: partitions without a leader must not delay the others.
                partitions.retain(|it| fresh == ReadConsistency::Linearizable || self.node_for(it.group).is_some());
                partitions.sort_by_cached_key(|it| self.leader_of(it.group).is_err());
                let queries: Vec<_> = partitions.into_iter().map(query).collect();
                let mut queries = futures::stream::iter(queries).buffer_unordered(CONCURRENCY_MAX);
                let mut failed = None;
                while let Some(response) = queries.next().await {
                    // A leaderless partition does not matter if another partition has reached the revision.
                    if revision <= self.highest_seen() {
                        return Ok(true);
                    }
                    failed = response.err().or(failed);
                }
                match failed {
                    Some(error) if is_outdated(&error) && Instant::now() < deadline => {
                        self.wait_to_retry(RETRY_DELAY, deadline).await
                    }
                    Some(error) => return Err(error),
                    None => break,
                }
            }
        }
        Ok(revision <= self.highest_seen())
    }

    /// Advances a group's clock to a revision. This is idempotent.
    pub(crate) async fn advance(&self, group: GroupId, to: Revision, deadline: Instant) -> Result<(), ApiError> {
        let (command, connected_at) = (encode_command(&Command::Advance { to }), self.pauses.connection());
        let timed_out =
            ApiError::new(ErrorCode::NoQuorum, format!("the leader of partition {} did not respond in time", group.0));
        let propose = || self.propose(None, group, command.clone(), connected_at, deadline);
        match self.retry(propose, timed_out, deadline).await? {
            Outcome::Ticked => Ok(()),
            other => Err(outcome_error(other)),
        }
    }

    /// Below format level 5, advances a partition from `newest` to the `revision` of a read if another partition has
    /// issued it. An error makes the read try again.
    pub(super) async fn advance_for_read(
        &self,
        group: GroupId,
        newest: Revision,
        revision: Revision,
        deadline: Instant,
    ) -> Result<(), AttemptError> {
        let retry = |error: ApiError| AttemptError::NotProposed(error.code, error.message);
        if !self.is_partitioned() || !self.is_issued(revision, deadline).await.map_err(retry)? {
            return Ok(());
        }
        self.advance(group, revision, deadline).await.map_err(retry)?;
        let reason = format!("the partition has applied nothing newer than revision {newest}");
        Err(AttemptError::NotProposed(ErrorCode::NotReady, reason))
    }
}
