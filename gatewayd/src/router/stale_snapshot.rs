//! Finds the newest revision at which a stale range can be read while a group has lost its majority.
//!
//! A replica has all of its partition's writes up to its own revision, and up to any revision that was closed at an
//! index that it has applied (PART-10). The partitions that still have a leader can close a later one. At the lowest of
//! these revisions, no write appears without an earlier one (PART-6).

use super::{PartitionRef, Router};
use crate::auth::ReadConsistency;
use bytes::Bytes;
use mareedb_api::ApiError;
use mareedb_ipc::wire::stable::local_query::{LocalQuery, LocalQueryKind};
use mareedb_ipc::wire::{GroupId, Revision};
use std::time::Duration;
use tokio::time::Instant;

/// The time allowed for a leader to close a revision, and for a replica to apply an index.
const WAIT: Duration = Duration::from_millis(500);

/// How far the replicas of a range agree.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Agreement {
    /// All can be read at this revision, which is at most this old, if that is known.
    At(Revision, Option<Duration>),
    /// They have no common revision. This is the lowest of their own.
    Mixed(Revision),
}

/// What is known about one partition.
struct Replica {
    group: GroupId,
    /// The revision up to which it has all writes.
    complete: Revision,
    /// The oldest revision that it retains.
    oldest: Revision,
    is_down: bool,
}

/// Returns when to give up on a step that only makes the snapshot newer.
fn patience(deadline: Instant) -> Instant {
    let now = Instant::now();
    now + WAIT.min(deadline.saturating_duration_since(now) / 4)
}

impl Router {
    /// Returns the newest revision at which these ranges can be read without the groups that are down.
    pub(super) async fn agreement(&self, ranges: &[(Bytes, Bytes)], deadline: Instant) -> Result<Agreement, ApiError> {
        let dated = self.recently_closed(ranges, Duration::MAX);
        let replicas = self.for_each_partition(ranges, deadline, |it| self.replica_of(it, deadline)).await?;
        let lowest = replicas.iter().map(|it| it.complete).min().unwrap_or_default();
        let of_down = replicas.iter().filter(|it| it.is_down).map(|it| it.complete).min();
        let mut revision = of_down.or_else(|| replicas.iter().map(|it| it.complete).max()).unwrap_or_default();
        let oldest = replicas.iter().map(|it| it.oldest).max().unwrap_or_default();
        // Only a split cluster can close a revision.
        if revision < oldest || !self.is_partitioned() {
            return Ok(Agreement::Mixed(lowest));
        }
        let until = patience(deadline);
        for replica in &replicas {
            if replica.complete < revision && self.close(replica.group, revision, until).await.is_err() {
                revision = replica.complete;
            }
        }
        if revision < oldest {
            return Ok(Agreement::Mixed(lowest));
        }
        let requested_us = dated.filter(|(closed, _)| *closed <= revision).map(|(_, requested_us)| requested_us);
        Ok(Agreement::At(revision, requested_us.and_then(|requested_us| self.age_since(requested_us))))
    }

    async fn replica_of(&self, partition: PartitionRef, deadline: Instant) -> Result<Replica, ApiError> {
        let (group, status) = (partition.group, self.status_of(&partition, ReadConsistency::Local, deadline).await?);
        let mut complete = status.revision;
        if let Some(closed) = self.last_closed(group).filter(|closed| closed.revision > complete)
            && let Some(node) = self.node_for(group)
        {
            let applied = LocalQuery { group, epoch: 0, min_index: closed.index, kind: LocalQueryKind::Status };
            if self.query_node(node, applied, false, patience(deadline)).await.is_ok() {
                complete = closed.revision;
            }
        }
        Ok(Replica { group, complete, oldest: status.oldest, is_down: self.is_down(group) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::daemons::tests::later;
    use crate::router::tests::{TestNode, split_view, status_at};
    use mareedb_config::Config;
    use mareedb_ipc::wire::gateway::FromConsensus;
    use mareedb_ipc::wire::stable::forwarded::ReadError;
    use mareedb_ipc::wire::stable::local_query::{LocalQueryResponse, ReplicaStatus};
    use mareedb_ipc::wire::{NodeId, ReplicaId};

    /// Returns the agreement of partition 1, whose replica has this status, with the leaderless partition 2 at
    /// revision 5. `applied` says whether its replica has applied the index of a later closed revision, if there is
    /// one. Also returns that revision.
    async fn agreement_with(first: ReplicaStatus, applied: Option<bool>) -> (Agreement, Revision) {
        let (mut node, mut view) = (TestNode::new(Config::default()), split_view());
        view.groups.iter_mut().for_each(|group| group.replicas = vec![(ReplicaId(1), NodeId(1), true)]);
        node.consensus_sends(&FromConsensus::View(Box::new(view.clone())));
        let (router, all) = (node.router.clone(), [Default::default()]);
        let mut closed = Revision(0);
        if applied.is_some() {
            let close = Box::pin(router.close(GroupId(2), Revision(6), later()));
            closed = node.serve_queries(close, |_, query| panic!("{query:?}")).await.unwrap().revision;
        }
        view.groups[2].leader = None;
        node.consensus_sends(&FromConsensus::View(Box::new(view)));
        let agreement = Box::pin(router.agreement(&all, later()));
        let agreement = node.serve_queries(agreement, |_, query| match query.group.0 {
            1 => Ok(LocalQueryResponse::Status(first.clone())),
            _ if query.min_index > 0 && applied == Some(false) => Err(ReadError::NotApplied.into()),
            _ => Ok(LocalQueryResponse::Status(status_at(5))),
        });
        (agreement.await.unwrap(), closed)
    }

    #[tokio::test]
    async fn part_10_a_stale_range_is_read_where_the_unavailable_partition_is_complete() {
        let first = |revision, oldest| ReplicaStatus { oldest: Revision(oldest), ..status_at(revision) };
        let (snapshot, mixed) = (Agreement::At(Revision(5), None), Agreement::Mixed(Revision(5)));
        assert_eq!(agreement_with(first(9, 1), None).await.0, snapshot);
        assert_eq!(agreement_with(first(3, 1), None).await.0, snapshot, "the leader closes the revision");
        assert_eq!(agreement_with(first(9, 1), Some(false)).await.0, snapshot, "the replica may lack a write");
        let (agreement, closed) = agreement_with(first(3, 1), Some(true)).await;
        assert!(closed > Revision(5) && agreement == Agreement::At(closed, None), "{agreement:?}");
        assert_eq!(agreement_with(first(9, 6), None).await.0, mixed, "the revision has been compacted");
    }
}
