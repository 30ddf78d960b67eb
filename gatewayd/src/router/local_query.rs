//! Local queries, which read replica state other than keys, from this node's replica if it has one.

use super::errors::{consensus_error, local_query_error};
use super::outage::LeaderWait;
use super::{AttemptError, Leader, PartitionRef, Router};
use crate::auth::ReadConsistency;
use crate::peer::CallError;
use crate::peer::frame::{Call, Reply};
use mareedb_api::{ApiError, ErrorCode};
use mareedb_ipc::wire::stable::forwarded::ReadError;
use mareedb_ipc::wire::stable::local_query::{
    LocalQuery, LocalQueryError, LocalQueryKind, LocalQueryResponse, ReplicaStatus,
};
use mareedb_ipc::wire::stable::ticket::TICKET_LEVEL;
use mareedb_ipc::wire::{ETCD_GROUP, FIRST_DATA_GROUP, GroupId, NodeId, Revision};
use mareedb_planted::planted;
use std::pin::pin;
use tokio::time::{Instant, timeout_at};

/// A reader that has not responded this long after its deadline is considered down.
const RESPONSE_GRACE: std::time::Duration = std::time::Duration::from_secs(1);

/// Returns the error for a response that does not match its query. This should not happen, because both daemons run the
/// same executable.
pub(crate) fn unexpected_response() -> ApiError {
    ApiError::new(ErrorCode::NotReady, "internal error: the response from storaged does not match the query")
        .with_remedy("Retry on another node, and report this as a bug.")
}

/// How a node that is still joining, or is quarantined, handles a query.
#[derive(Clone, Copy, PartialEq, Eq)]
enum WithoutData {
    Reject,
    AskLeader,
}

impl Router {
    /// Queries the first partition, which holds the leases and receives a restore.
    pub(crate) async fn query_first_partition(
        &self,
        kind: LocalQueryKind,
        fresh: ReadConsistency,
        deadline: Instant,
    ) -> Result<LocalQueryResponse, ApiError> {
        self.query_group((FIRST_DATA_GROUP, 0), kind, fresh, WithoutData::Reject, deadline).await
    }

    /// Queries a partition. Fails with [`super::outdated`] if it has been split.
    pub(crate) async fn query_partition(
        &self,
        partition: &PartitionRef,
        kind: LocalQueryKind,
        fresh: ReadConsistency,
        deadline: Instant,
    ) -> Result<LocalQueryResponse, ApiError> {
        self.query_group((partition.group, partition.range.epoch), kind, fresh, WithoutData::Reject, deadline).await
    }

    /// Queries the etcd group, through its leader if necessary. etcd clients do not try another node after a rejection.
    pub(crate) async fn query_etcd(
        &self,
        kind: LocalQueryKind,
        fresh: ReadConsistency,
        deadline: Instant,
    ) -> Result<LocalQueryResponse, ApiError> {
        self.query_group((ETCD_GROUP, 0), kind, fresh, WithoutData::AskLeader, deadline).await
    }

    /// Returns a recent revision of the etcd keys, for a response that does not depend on them.
    pub(crate) async fn etcd_revision(&self, deadline: Instant) -> Result<Revision, ApiError> {
        match self.query_etcd(LocalQueryKind::Status, ReadConsistency::Local, deadline).await? {
            LocalQueryResponse::Status(status) => Ok(status.revision),
            _ => Err(unexpected_response()),
        }
    }

    /// Queries a group, retrying until the result is final or `deadline` passes.
    async fn query_group(
        &self,
        (group, epoch): (GroupId, u64),
        kind: LocalQueryKind,
        fresh: ReadConsistency,
        without_data: WithoutData,
        deadline: Instant,
    ) -> Result<LocalQueryResponse, ApiError> {
        let timed_out = ApiError::new(ErrorCode::NotReady, "this node's replica did not respond in time")
            .with_remedy("Retry with a larger timeout_ms, or use another node.");
        let query = LocalQuery { group, epoch, min_index: 0, kind };
        // PART-9: a request across partitions must not depend on each of this node's replicas.
        let is_quarantined = self.view().is_some_and(|view| view.quarantine.is_some());
        let without_data = if is_quarantined && self.is_partitioned() { WithoutData::AskLeader } else { without_data };
        let leader_wait = LeaderWait::new(self);
        let attempt = || async {
            let response = self.try_query(query.clone(), fresh, without_data, deadline).await;
            response.map_err(|failure| leader_wait.limit(group, failure))
        };
        self.retry(attempt, timed_out, deadline).await
    }

    async fn try_query(
        &self,
        mut query: LocalQuery,
        fresh: ReadConsistency,
        without_data: WithoutData,
        deadline: Instant,
    ) -> Result<LocalQueryResponse, AttemptError> {
        let lacks_data = self.lacks_data_of(query.group);
        if lacks_data && without_data == WithoutData::Reject {
            return Err(AttemptError::Final(self.not_ready()));
        }
        let group = query.group;
        if fresh == ReadConsistency::Linearizable {
            // LIN-1
            query.min_index = self.fetch_read_index(group).await?;
        }
        let node = match lacks_data {
            false
                if fresh == ReadConsistency::Local
                    && let Some((node, _)) = self.survivor_of(group) =>
            {
                Some(node)
            }
            false => self.replica_node(group)?,
            true => match self.leader_of(group)? {
                Leader::Remote(leader, _) => Some(leader),
                // The quarantine may concern another group. If not, storaged rejects the query and it is retried.
                Leader::Local => None,
            },
        };
        let response = self.try_node(node, query, false, deadline).await?;
        // PART-6: until a replica has applied the migration, its revision may exceed the next ticket.
        let is_unmigrated = matches!(&response, Ok(LocalQueryResponse::Status(status)) if status.level < TICKET_LEVEL);
        planted!(UnmigratedRevisionUsed => let is_unmigrated = false);
        if is_unmigrated {
            let reason = format!("the replica of {group} has not reached the cluster's format level yet");
            return Err(AttemptError::NotProposed(ErrorCode::NotReady, reason));
        }
        response.map_err(|error| match error {
            LocalQueryError::Read(ReadError::WrongEpoch { .. }) => AttemptError::Final(super::outdated()),
            LocalQueryError::Quarantined(_) if without_data == WithoutData::AskLeader => {
                AttemptError::NotProposed(ErrorCode::NotReady, error.to_string())
            }
            LocalQueryError::Read(
                ReadError::NotApplied
                | ReadError::NoReplica(_)
                | ReadError::Storage(_)
                | ReadError::FutureRevision { .. },
            ) => AttemptError::NotProposed(ErrorCode::NotReady, error.to_string()),
            error => AttemptError::Final(local_query_error(error)),
        })
    }

    /// Returns an index that covers all acknowledged writes of a group.
    pub(crate) async fn await_read_index(&self, group: GroupId, deadline: Instant) -> Result<u64, ApiError> {
        let timed_out = ApiError::new(ErrorCode::NoQuorum, "the leader did not respond in time");
        self.retry(|| self.fetch_read_index(group), timed_out, deadline).await
    }

    /// Fetches a new read index from a group's leader.
    pub(super) async fn fetch_read_index(&self, group: GroupId) -> Result<u64, AttemptError> {
        let leader = self.leader_of(group)?;
        if !self.is_connected(&leader) {
            return Err(CallError::NotSent.into());
        }
        let index = pin!(async { Ok(self.read_indexes.fetch(group, &leader).await?) });
        self.unless_leader_changes(group, &leader, index).await?.map_err(consensus_error)
    }

    /// Returns the node to query for a group: `None` for the local replica, or the leader if there is no local replica.
    fn replica_node(&self, group: GroupId) -> Result<Option<NodeId>, AttemptError> {
        Ok(match (self.has_local_replica(group), self.leader_of(group)) {
            (true, _) | (_, Ok(Leader::Local)) => None,
            (false, Ok(Leader::Remote(node, _))) => Some(node),
            (false, Err(error)) => return Err(error),
        })
    }

    /// Returns the id of the node that [`Router::replica_node`] selects, even if it is this node, or `None` if no node
    /// can be queried.
    pub(crate) fn node_for(&self, group: GroupId) -> Option<NodeId> {
        self.replica_node(group).ok()?.or(Some(self.view().and_then(|view| view.me.id).unwrap_or(NodeId(0))))
    }

    pub(super) async fn try_node(
        &self,
        node: Option<NodeId>,
        query: LocalQuery,
        waits: bool,
        until: Instant,
    ) -> Result<Result<LocalQueryResponse, LocalQueryError>, AttemptError> {
        let view = self.view();
        let other = node.filter(|node| view.as_ref().and_then(|view| view.me.id).is_some_and(|me| me != *node));
        let Some(node) = other else {
            return self.calls.local_query(query, until, waits).await.map_err(consensus_error);
        };
        let member = view.as_ref().and_then(|view| view.member(node)).ok_or(CallError::NotSent)?;
        let group = query.group;
        let response = self.forward(&member.addr, until, Call::LocalQuery { query: Box::new(query), waits });
        let response = pin!(async {
            match response.await? {
                Reply::LocalQuery(response) => response.map_err(consensus_error),
                _ => Err(AttemptError::Uncertain),
            }
        });
        match self.leader_of(group) {
            Ok(leader @ Leader::Remote(at, _)) if at == node => {
                self.unless_leader_changes(group, &leader, response).await
            }
            _ => response.await,
        }
    }

    /// Queries a node's replica once. If `waits` is set, waits for a change until `until`. A missing response is
    /// reported as `NotApplied`.
    pub(crate) async fn query_node(
        &self,
        node: NodeId,
        query: LocalQuery,
        waits: bool,
        until: Instant,
    ) -> Result<LocalQueryResponse, LocalQueryError> {
        match timeout_at(until + RESPONSE_GRACE, self.try_node(Some(node), query, waits, until)).await {
            Ok(Ok(response)) => response,
            _ => Err(ReadError::NotApplied.into()),
        }
    }

    /// Returns the replica status of the first partition.
    pub(crate) async fn replica_status(
        &self,
        fresh: ReadConsistency,
        deadline: Instant,
    ) -> Result<ReplicaStatus, ApiError> {
        match self.query_first_partition(LocalQueryKind::Status, fresh, deadline).await? {
            LocalQueryResponse::Status(status) => {
                self.observe_revision(status.revision);
                Ok(status)
            }
            _ => Err(unexpected_response()),
        }
    }
}
