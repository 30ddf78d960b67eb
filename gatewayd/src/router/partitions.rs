//! Operations across partitions: finding the partitions of a range, querying each of them, and bringing them to a
//! common revision. That takes a ticket (`tickets`).

use super::{AttemptError, RETRY_DELAY, Router, unexpected_response};
use crate::auth::ReadConsistency;
use bytes::Bytes;
use futures::future::try_join_all;
use mareedb_api::{ApiError, ErrorCode};
use mareedb_ipc::wire::stable::local_query::{LocalQueryKind, LocalQueryResponse, ReplicaStatus};
use mareedb_ipc::wire::stable::log::KeyRange;
use mareedb_ipc::wire::view::{ClusterView, GroupView};
use mareedb_ipc::wire::{ETCD_GROUP, FIRST_DATA_GROUP, GroupId, Revision};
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
    /// Whether there are several partitions, which then take their revisions from tickets.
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

    /// Records a revision that has been issued. Later writes through this node get higher revisions in any partition.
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
        if !self.is_partitioned() {
            let clocks = self.clocks(ranges, ReadConsistency::Linearizable, deadline).await?;
            // The query waits until this node learns of a split that it has missed.
            if clocks.len() <= 1 {
                return Ok(clocks.first().copied().unwrap_or_default());
            }
        }
        let ticket = self.take_ticket_for(ranges, deadline).await?;
        self.close_all(ranges, ticket, deadline).await.map(|()| ticket)
    }

    /// Ensures that no later write to these ranges of a split cluster gets a revision up to `revision`, which must have
    /// been issued.
    pub(super) async fn close_all(
        &self,
        ranges: &[(Bytes, Bytes)],
        revision: Revision,
        deadline: Instant,
    ) -> Result<(), ApiError> {
        self.cover_with_ticket(revision, deadline).await?;
        let reach = |partition: PartitionRef| async move {
            if self.status_of(&partition, ReadConsistency::Local, deadline).await?.revision < revision {
                self.close(partition.group, revision, deadline).await?;
                // Detect an earlier split, whose child has not been reached.
                self.status_of(&partition, ReadConsistency::Linearizable, deadline).await?;
            }
            Ok(())
        };
        self.for_each_partition(ranges, deadline, reach).await.map(drop)
    }
}
