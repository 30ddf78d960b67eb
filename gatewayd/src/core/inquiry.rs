//! Inquiries: what only this node's own replica is asked. And whether the cluster has the level that most of them need.

use super::errors::{consensus_error, inquiry_error};
use super::{AttemptError, BUSY_RETRY_DELAY, Core, RETRY_DELAY};
use crate::peer::CallError;
use mareedb_api::{ApiError, ErrorCode};
use mareedb_ipc::wire::FIRST_DATA_GROUP;
use mareedb_ipc::wire::inquiry::{Answer, Inquiry, InquiryError, Question, ReplicaStatus};
use mareedb_ipc::wire::lasting::command::WATCH_LEVEL;
use mareedb_ipc::wire::lasting::forwarded::ReadError;
use mareedb_ipc::wire::lasting::hello::is_release;
use std::pin::pin;
use tokio::time::{Instant, timeout_at};

/// What an answer has to show.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fresh {
    /// Every write that was acknowledged before the question.
    Linearizable,
    /// What this node has applied.
    Local,
}

/// The error for the answer to another question. Both daemons are one executable.
pub(crate) fn unexpected_answer() -> ApiError {
    ApiError::new(ErrorCode::NotReady, "storaged has answered another question")
}

impl Core {
    /// Waits until all members know watches, expiry and the rest of level 3: a new cluster does a moment after it has formed.
    pub(crate) async fn await_watch_level(&self, deadline: Instant) -> Result<(), ApiError> {
        loop {
            let view = self.view();
            if view.as_ref().is_some_and(|view| view.level >= WATCH_LEVEL) {
                return Ok(());
            }
            let is_old = |version: &str| !version.is_empty() && !is_release(version, 0, 2);
            let is_upgraded = view
                .as_ref()
                .is_some_and(|view| view.can_finalize || view.members.iter().any(|it| is_old(&it.version)));
            let is_late = Instant::now() >= deadline;
            if is_upgraded || (is_late && view.is_some_and(|view| view.ready)) {
                let why = "this needs an upgrade that is finished, and this cluster's is not; nothing was done";
                return Err(ApiError::new(ErrorCode::Unsupported, why)
                    .with_remedy("When all nodes run this release and are up: maree-db-cli cluster finalize."));
            }
            if is_late {
                return Err(self.not_ready());
            }
            self.wait_to_retry(BUSY_RETRY_DELAY, deadline).await;
        }
    }

    /// Asks this node's replica, again and again until it answers for good or `deadline` has come.
    pub(crate) async fn inquire(
        &self,
        question: Question,
        fresh: Fresh,
        deadline: Instant,
    ) -> Result<Answer, ApiError> {
        let mut last_error = ApiError::new(ErrorCode::NotReady, "this node's copy did not answer in time");
        while Instant::now() < deadline {
            match timeout_at(deadline, self.try_inquiry(question.clone(), fresh, deadline)).await {
                Ok(Ok(answer)) => return Ok(answer),
                Ok(Err(AttemptError::Final(error))) => return Err(error),
                Ok(Err(AttemptError::Uncertain)) | Err(_) => {}
                Ok(Err(why)) => last_error = why.into_api_error(),
            }
            self.wait_to_retry(RETRY_DELAY, deadline).await;
        }
        Err(last_error)
    }

    async fn try_inquiry(&self, question: Question, fresh: Fresh, deadline: Instant) -> Result<Answer, AttemptError> {
        if self.lacks_data() {
            return Err(AttemptError::Final(self.not_ready()));
        }
        let (group, mut min_index) = (FIRST_DATA_GROUP, 0);
        if fresh == Fresh::Linearizable {
            let leader = self.leader_of(group)?;
            if !self.can_ask(&leader) {
                return Err(CallError::NotSent.into());
            }
            let index = pin!(async { Ok(self.read_indexes.ask(group, &leader).await?) });
            // LIN-1
            min_index = self.unless_leader_changes(group, &leader, index).await?.map_err(consensus_error)?;
        }
        let answer = self.calls.inquire(Inquiry { group, min_index, question }, deadline, false);
        answer.await.map_err(consensus_error)?.map_err(|error| match error {
            InquiryError::Read(
                ReadError::NotApplied
                | ReadError::NoReplica(_)
                | ReadError::Storage(_)
                | ReadError::FutureRevision { .. },
            ) => AttemptError::NotProposed(ErrorCode::NotReady, error.to_string()),
            error => AttemptError::Final(inquiry_error(error)),
        })
    }

    /// How far this node's replica is.
    pub(crate) async fn replica_status(&self, fresh: Fresh, deadline: Instant) -> Result<ReplicaStatus, ApiError> {
        match self.inquire(Question::Status, fresh, deadline).await? {
            Answer::Status(status) => Ok(status),
            _ => Err(unexpected_answer()),
        }
    }

    /// [`Core::replica_status`], once the replica has logged level 3.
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
                    "this cluster was formed in BFT mode by a build without watches, and its level cannot be raised";
                let remedy = "Take a backup, and restore it into a new cluster.";
                return Err(ApiError::new(ErrorCode::Unsupported, why).with_remedy(remedy));
            }
            self.wait_to_retry(RETRY_DELAY, deadline).await;
        }
    }

    /// Whether this node leads the data group. In BFT mode each one does, while there is a quorum.
    pub(crate) fn leads_data(&self) -> bool {
        self.leader_of(FIRST_DATA_GROUP).is_ok_and(|leader| leader == super::Leader::Here)
    }
}
