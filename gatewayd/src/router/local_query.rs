//! Local queries, which read replica state other than keys, from this node's replica if it has one. This module also
//! waits for the format level that most of these queries require.

use super::errors::{consensus_error, inquiry_error};
use super::{AttemptError, BUSY_RETRY_DELAY, Leader, Part, RETRY_DELAY, Router};
use crate::auth::Fresh;
use crate::peer::CallError;
use crate::peer::frame::{Call, Reply};
use mareedb_api::{ApiError, ErrorCode};
use mareedb_ipc::wire::lasting::command::WATCH_LEVEL;
use mareedb_ipc::wire::lasting::forwarded::ReadError;
use mareedb_ipc::wire::lasting::hello::is_release;
use mareedb_ipc::wire::lasting::inquiry::{Answer, Inquiry, InquiryError, Question, ReplicaStatus};
use mareedb_ipc::wire::{FIRST_DATA_GROUP, GroupId, NodeId};
use std::pin::pin;
use tokio::time::{Instant, timeout_at};

/// A reader that has not responded this long after its deadline is considered down.
const ANSWER_LIMIT: std::time::Duration = std::time::Duration::from_secs(1);

/// Returns the error for a response that does not match its query. This should not happen, because both daemons run the
/// same executable.
pub(crate) fn unexpected_answer() -> ApiError {
    ApiError::new(ErrorCode::NotReady, "internal error: the response from storaged does not match the query")
}

impl Router {
    /// Waits until all members support format level 3, which includes watches and expiry. A new cluster reaches it
    /// shortly after forming.
    pub(crate) async fn await_watch_level(&self, deadline: Instant) -> Result<(), ApiError> {
        self.await_level(WATCH_LEVEL, deadline).await
    }

    /// Waits until the cluster has reached the given format level.
    pub(crate) async fn await_level(&self, level: u32, deadline: Instant) -> Result<(), ApiError> {
        loop {
            let view = self.view();
            if view.as_ref().is_some_and(|view| view.level >= level) {
                return Ok(());
            }
            let is_old = |version: &str| !version.is_empty() && !is_release(version, 0, 2);
            let is_upgraded = view
                .as_ref()
                .is_some_and(|view| view.can_finalize || view.members.iter().any(|it| is_old(&it.version)));
            let is_late = Instant::now() >= deadline;
            if is_upgraded || (is_late && view.is_some_and(|view| view.ready)) {
                let why = "the request was not executed: this feature is unavailable until the cluster's upgrade is finalized";
                return Err(ApiError::new(ErrorCode::Unsupported, why)
                    .with_remedy("When all nodes are online and on this release, run maree-db-cli cluster finalize."));
            }
            if is_late {
                return Err(self.not_ready());
            }
            self.wait_to_retry(BUSY_RETRY_DELAY, deadline).await;
        }
    }

    /// Queries the first partition, which holds the leases and receives a restore.
    pub(crate) async fn inquire(
        &self,
        question: Question,
        fresh: Fresh,
        deadline: Instant,
    ) -> Result<Answer, ApiError> {
        self.inquire_group((FIRST_DATA_GROUP, 0), question, fresh, deadline).await
    }

    /// Queries a partition. Fails with [`super::outdated`] if it has been split.
    pub(crate) async fn inquire_in(
        &self,
        part: &Part,
        question: Question,
        fresh: Fresh,
        deadline: Instant,
    ) -> Result<Answer, ApiError> {
        self.inquire_group((part.group, part.range.epoch), question, fresh, deadline).await
    }

    /// Queries a group, retrying until the result is final or `deadline` passes.
    async fn inquire_group(
        &self,
        (group, epoch): (GroupId, u64),
        question: Question,
        fresh: Fresh,
        deadline: Instant,
    ) -> Result<Answer, ApiError> {
        let timed_out = ApiError::new(ErrorCode::NotReady, "this node's replica did not respond in time");
        let inquiry = Inquiry { group, epoch, min_index: 0, question };
        self.retry(|| self.try_inquiry(inquiry.clone(), fresh, deadline), timed_out, deadline).await
    }

    async fn try_inquiry(&self, mut inquiry: Inquiry, fresh: Fresh, deadline: Instant) -> Result<Answer, AttemptError> {
        if self.lacks_data() {
            return Err(AttemptError::Final(self.not_ready()));
        }
        let group = inquiry.group;
        if fresh == Fresh::Linearizable {
            let leader = self.leader_of(group)?;
            if !self.can_ask(&leader) {
                if let Leader::At(_, addr) = &leader {
                    self.check_release(addr)?;
                }
                return Err(CallError::NotSent.into());
            }
            let index = pin!(async { Ok(self.read_indexes.ask(group, &leader).await?) });
            // LIN-1
            inquiry.min_index = self.unless_leader_changes(group, &leader, index).await?.map_err(consensus_error)?;
        }
        let node = self.replica_node(group)?;
        self.try_node(node, inquiry, false, deadline).await?.map_err(|error| match error {
            InquiryError::Read(ReadError::WrongEpoch { .. }) => AttemptError::Final(super::outdated()),
            InquiryError::Read(
                ReadError::NotApplied
                | ReadError::NoReplica(_)
                | ReadError::Storage(_)
                | ReadError::FutureRevision { .. },
            ) => AttemptError::NotProposed(ErrorCode::NotReady, error.to_string()),
            error => AttemptError::Final(inquiry_error(error)),
        })
    }

    /// Returns the node to query for a group: `None` for the local replica, or the leader if there is no local replica.
    fn replica_node(&self, group: GroupId) -> Result<Option<NodeId>, AttemptError> {
        Ok(match (self.is_here(group), self.leader_of(group)) {
            (true, _) | (_, Ok(Leader::Here)) => None,
            (false, Ok(Leader::At(node, _))) => Some(node),
            (false, Err(why)) => return Err(why),
        })
    }

    /// Returns the id of the node that [`Router::replica_node`] selects, even if it is this node, or `None` if no node
    /// can be queried.
    pub(crate) fn node_for(&self, group: GroupId) -> Option<NodeId> {
        self.replica_node(group).ok()?.or(Some(self.view().and_then(|view| view.me.id).unwrap_or(NodeId(0))))
    }

    async fn try_node(
        &self,
        node: Option<NodeId>,
        inquiry: Inquiry,
        waits: bool,
        until: Instant,
    ) -> Result<Result<Answer, InquiryError>, AttemptError> {
        let view = self.view();
        let other = node.filter(|node| view.as_ref().and_then(|view| view.me.id).is_some_and(|me| me != *node));
        let Some(node) = other else {
            return self.calls.inquire(inquiry, until, waits).await.map_err(consensus_error);
        };
        let member = view.as_ref().and_then(|view| view.member(node)).ok_or(CallError::NotSent)?;
        let group = inquiry.group;
        let answer = self.forward(&member.addr, until, Call::Inquire { inquiry: Box::new(inquiry), waits });
        let answer = pin!(async {
            match answer.await? {
                Reply::Answer(answer) => answer.map_err(consensus_error),
                _ => Err(AttemptError::Uncertain),
            }
        });
        match self.leader_of(group) {
            Ok(leader @ Leader::At(at, _)) if at == node => self.unless_leader_changes(group, &leader, answer).await,
            _ => answer.await,
        }
    }

    /// Queries a node's replica once. If `waits` is set, waits for a change until `until`. A missing response is
    /// reported as `NotApplied`.
    pub(crate) async fn ask_node(
        &self,
        node: NodeId,
        inquiry: Inquiry,
        waits: bool,
        until: Instant,
    ) -> Result<Answer, InquiryError> {
        match timeout_at(until + ANSWER_LIMIT, self.try_node(Some(node), inquiry, waits, until)).await {
            Ok(Ok(answer)) => answer,
            _ => Err(ReadError::NotApplied.into()),
        }
    }

    /// Returns the replica status of the first partition.
    pub(crate) async fn replica_status(&self, fresh: Fresh, deadline: Instant) -> Result<ReplicaStatus, ApiError> {
        match self.inquire(Question::Status, fresh, deadline).await? {
            Answer::Status(status) => {
                self.see(status.revision);
                Ok(status)
            }
            _ => Err(unexpected_answer()),
        }
    }

    /// Returns [`Router::replica_status`] once the replica has logged format level 3.
    pub(crate) async fn status_at_watch_level(
        &self,
        fresh: Fresh,
        deadline: Instant,
    ) -> Result<ReplicaStatus, ApiError> {
        self.await_watch_level(deadline).await?;
        loop {
            let status = self.replica_status(fresh, deadline).await?;
            if status.level >= WATCH_LEVEL {
                return Ok(status);
            }
            if self.is_bft() && status.level > 0 {
                let why =
                    "this cluster was formed in BFT mode by a build without watches, and its format level cannot be raised";
                let remedy = "Take a backup, and restore it into a new cluster.";
                return Err(ApiError::new(ErrorCode::Unsupported, why).with_remedy(remedy));
            }
            self.wait_to_retry(RETRY_DELAY, deadline).await;
        }
    }
}
