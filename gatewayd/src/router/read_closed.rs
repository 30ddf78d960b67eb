//! Reads a partition of a split cluster at a revision that its own clock may not have reached (PART-10).

use super::read::{APPLY_WAIT, RESPONSE_MARGIN, ReplicaResult, read_timeout};
use super::trace::Trace;
use super::{AttemptError, Freshness, Router};
use mareedb_api::{ApiError, ErrorCode};
use mareedb_ipc::wire::Revision;
use mareedb_ipc::wire::stable::forwarded::{ReadError, ReadRequest, ReadResponse};
use tokio::time::Instant;

fn is_future(result: &ReplicaResult) -> bool {
    matches!(result, Ok(Err(ReadError::FutureRevision { .. })))
}

impl Router {
    /// Makes one attempt to read at `revision`. It fails as a future revision only if no partition has issued it.
    pub(super) async fn read_at_revision(
        &self,
        trace: &Trace<'_>,
        (mut read, revision): (ReadRequest, Revision),
        freshness: Freshness,
        awaits_revision: bool,
        deadline: Instant,
    ) -> Result<ReplicaResult, AttemptError> {
        // Closing costs no more than a read index. Other reads first try to do without a leader.
        if let Some(max_age) = freshness.max_age()
            && self.last_closed(read.group).is_some_and(|closed| closed.revision >= revision)
        {
            if (!self.read_indexes.has_failed() || self.is_down(read.group))
                && let Some(response) = self.read_if_fresh(trace, &read, max_age, read_timeout(&read.query)).await
            {
                return Ok(Ok(Ok(response)));
            }
        } else if freshness != Freshness::Linearizable || revision > self.highest_ticket() {
            match self.read_replica(trace, read.clone(), freshness, awaits_revision, deadline).await {
                Ok(result) if is_future(&result) => {
                    // Give up early enough for the client to get the reason.
                    let is_issued = self.confirm_revision(revision, deadline - RESPONSE_MARGIN).await;
                    if !is_issued.map_err(|error| AttemptError::NotProposed(error.code, error.message))? {
                        return Ok(result);
                    }
                }
                result => return result,
            }
        }
        let group = read.group;
        let explain = |failure| match failure {
            AttemptError::NotProposed(code @ ErrorCode::NoQuorum, reason) if freshness == Freshness::Stale => {
                let need = format!("this node needs the leader of {group} to confirm its state at revision {revision}");
                AttemptError::NotProposed(code, format!("{need}, even for a stale read: {reason}"))
            }
            failure => failure,
        };
        read.min_index = self.try_close(group, revision, deadline).await.map_err(explain)?.index;
        let result = self.read_from_index(trace, &read, deadline).await?;
        let Ok(Err(ReadError::FutureRevision { newest })) = result else {
            return Ok(result);
        };
        // The partition has no write between its latest revision and the closed one.
        read.query.set_revision(newest);
        match self.read_from_index(trace, &read, deadline).await? {
            Ok(Ok(response)) => Ok(Ok(Ok(ReadResponse { revision, ..response }))),
            result if is_future(&result) => Ok(Ok(Err(ReadError::NotApplied))),
            result => Ok(result),
        }
    }

    /// TXN-6: reads keys that a transaction holds. It may have committed already, so they are read at a new ticket.
    pub(super) async fn read_held(
        &self,
        trace: &Trace<'_>,
        mut read: ReadRequest,
        deadline: Instant,
    ) -> Result<ReplicaResult, AttemptError> {
        let ticket = self.take_ticket(deadline).await.map_err(|error| {
            let message = format!("a transaction across partitions holds the key, and {}", error.message);
            AttemptError::Final(ApiError { message, ..error })
        })?;
        read.query.set_revision(ticket);
        self.read_at_revision(trace, (read, ticket), Freshness::Linearizable, false, deadline).await
    }

    /// Reads from a replica that has applied `read.min_index`: this node's if it is up to date, or else the leader's.
    async fn read_from_index(
        &self,
        trace: &Trace<'_>,
        read: &ReadRequest,
        deadline: Instant,
    ) -> Result<ReplicaResult, AttemptError> {
        let (group, is_down) = (read.group, self.is_down(read.group));
        if self.has_local_replica(group) && !self.lacks_data_of(group) && (is_down || !self.read_indexes.is_paused()) {
            // If no other node can serve the read, a busy reader gets more time.
            let limit = read_timeout(&read.query);
            let wait = if is_down { limit } else { APPLY_WAIT };
            let result = self.read_applied(trace, read, read.min_index, wait, limit).await;
            if matches!(result, Ok(_) | Err(ReadError::FutureRevision { .. })) {
                return Ok(Ok(result));
            }
        }
        self.read_replica(trace, read.clone(), Freshness::Linearizable, false, deadline).await
    }
}
