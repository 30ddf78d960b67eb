//! Sets and lists the retention of prefixes.
//!
//! The first partition has all prefixes, so a change takes effect there. The request then copies them to the other
//! partitions, and the first partition's leader completes whatever a request has left undone (PART-11).

use super::KvService;
use crate::auth::ReadConsistency::{Linearizable, Local};
use crate::auth::audit::{Event, Subject};
use crate::auth::{Caller, Keys, Requirement};
use crate::router::{PartitionRef, Router};
use bytes::Bytes;
use mareedb_api::keys::after_prefix;
use mareedb_api::values::Power;
use mareedb_api::{ApiError, ErrorCode, v1};
use mareedb_ipc::wire::FIRST_DATA_GROUP;
use mareedb_ipc::wire::stable::command::{Op, OpResult};
use mareedb_ipc::wire::stable::local_query::ReplicaStatus;
use mareedb_ipc::wire::stable::log::KeyRange;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// The pause after each comparison of all partitions with the first one.
const PASS_PAUSE: Duration = Duration::from_secs(2);
/// The pause before each partition, which keeps many idle partitions cheap.
const PARTITION_PAUSE: Duration = Duration::from_millis(50);
/// The time for comparing and updating one partition.
const PARTITION_TIMEOUT: Duration = Duration::from_secs(2);

impl KvService {
    /// Sets the retention of a prefix if requested, and returns how far back history can be read.
    ///
    /// # Errors
    /// See docs/errors.md.
    pub async fn retention(
        &self,
        caller: &Caller,
        request: v1::RetentionRequest,
    ) -> Result<v1::RetentionResponse, ApiError> {
        let router = &*self.router;
        let deadline = router.deadline(request.timeout_ms)?;
        let grant = router.allow_keys(caller, "retention", Requirement::Retention, Linearizable, deadline).await?;
        let is_operator = grant.missing_permission(Requirement::Privilege(Power::Operator)).is_none();
        let status = match request.set {
            None => common_status(router, deadline).await?,
            Some(v1::RetainedPrefix { prefix, history_ms, .. }) => {
                // The pipeline cannot tell a change from a query. Anyone but an operator is denied, and logged as such.
                let description = format!("retain the history of {} for {history_ms} ms", Keys::Prefix(&prefix));
                let act = is_operator.then_some(Subject { event: Event::Act, description, operation: None });
                let entry = router.audit.begin(caller, &grant.user, "retention", act.into_iter().collect())?;
                let op = Op::Retain { prefix: prefix.clone(), history_ms };
                let written = self.write_one(caller, "retention", op, "", deadline).await;
                if let Some(mut entry) = entry {
                    entry.set_outcome(written.as_ref().map(|(revision, _)| *revision));
                }
                written?;
                Box::pin(propagate(router, prefix, deadline)).await.map_err(|it| unconfirmed(router, it))?;
                common_status(router, deadline).await.map_err(|it| unconfirmed(router, it))?
            }
        };
        let is_visible = |prefix: &[u8]| is_operator || grant.can_read(Keys::Prefix(prefix));
        let prefixes = status.retained.into_iter().filter(|(prefix, ..)| is_visible(prefix));
        Ok(v1::RetentionResponse {
            oldest_revision: status.oldest.0,
            prefixes: prefixes
                .map(|(prefix, history_ms, oldest)| v1::RetainedPrefix {
                    prefix,
                    history_ms,
                    oldest_revision: oldest.0,
                })
                .collect(),
        })
    }

    /// Copies the first partition's prefixes to each partition that has different ones. Never returns.
    pub(crate) async fn complete_retention(self: Arc<Self>) {
        let router = &*self.router;
        loop {
            sleep(PASS_PAUSE).await;
            if !router.is_partitioned() || !router.leads(FIRST_DATA_GROUP) {
                continue;
            }
            for part in router.partitions(b"", b"").into_iter().filter(|part| !part.is_first()) {
                sleep(PARTITION_PAUSE).await;
                if router.leader_of(part.group).is_ok()
                    && let Err(error) = Box::pin(complete(router, &part)).await
                {
                    tracing::debug!(group = %part.group, reason = error.message, "failed to copy the retention");
                }
            }
        }
    }
}

/// Returns the error for a change that the first partition has applied.
fn unconfirmed(router: &Router, error: ApiError) -> ApiError {
    let reason = format!("the retention was changed, but not all partitions have confirmed it: {}", error.message);
    ApiError::new(ErrorCode::OutcomeUnknown, reason).with_remedy(match router.is_partitioned() {
        true => "Each partition applies the change once it is available. Run maree-db-cli retention to check.",
        false => "Retry the request.",
    })
}

fn overlaps(range: &KeyRange, prefix: &[u8]) -> bool {
    range.contains(prefix) || range.start.starts_with(prefix)
}

/// Returns a replica's prefixes that overlap `range`, in key order and with their retention periods.
fn prefixes_in(status: &ReplicaStatus, range: &KeyRange) -> Vec<(Bytes, u64)> {
    let overlapping = status.retained.iter().filter(|(prefix, ..)| overlaps(range, prefix));
    let mut prefixes = Vec::from_iter(overlapping.map(|(prefix, history_ms, _)| (prefix.clone(), *history_ms)));
    prefixes.sort_unstable();
    prefixes
}

/// Gives a partition the prefixes of the `first` one.
async fn copy(router: &Router, first: &ReplicaStatus, part: &PartitionRef, deadline: Instant) -> Result<(), ApiError> {
    let (mut prefixes, mut as_of) = (prefixes_in(first, &part.range), first.revision);
    loop {
        let result = router.write_in(part, "retention", Op::CopyRetention { prefixes, as_of }, deadline).await?;
        if result != Some(OpResult::Expire { more: true }) {
            return Ok(());
        }
        // The partition may know a later revision, from an incomplete copy or from a change that a recovery of the
        // first partition has lost. A new ticket exceeds both, even if the first partition is idle.
        let first_key = [(Bytes::new(), Bytes::from_static(&[0]))];
        let closed = Box::pin(router.common_revision(&first_key, deadline)).await?;
        let first = router.replica_status(Linearizable, deadline).await?;
        (prefixes, as_of) = (prefixes_in(&first, &part.range), first.revision.max(closed));
    }
}

/// Brings a change that the first partition has applied to the other partitions of its prefix.
async fn propagate(router: &Router, prefix: Bytes, deadline: Instant) -> Result<(), ApiError> {
    let first = &router.replica_status(Linearizable, deadline).await?;
    let keys = (prefix.clone(), after_prefix(&prefix));
    let update = |part: PartitionRef| async move {
        if part.is_first() {
            // Detect an earlier split, whose child does not have the change.
            router.status_of(&part, Linearizable, deadline).await.map(drop)
        } else {
            copy(router, first, &part, deadline).await
        }
    };
    router.for_each_partition(&[keys], deadline, update).await.map(drop)
}

/// Updates a partition if its prefixes differ from those of the first one. The comparison wakes neither of them.
async fn complete(router: &Router, part: &PartitionRef) -> Result<(), ApiError> {
    let deadline = Instant::now() + PARTITION_TIMEOUT;
    let (first, own) = (router.replica_status(Local, deadline).await?, router.status_of(part, Local, deadline).await?);
    if first.is_restoring || own.is_restoring || prefixes_in(&first, &part.range) == prefixes_in(&own, &part.range) {
        return Ok(());
    }
    copy(router, &router.replica_status(Linearizable, deadline).await?, part, deadline).await
}

/// Returns the status of the first partition, with only the history that all partitions can serve.
async fn common_status(router: &Router, deadline: Instant) -> Result<ReplicaStatus, ApiError> {
    let mut status = router.replica_status(Linearizable, deadline).await?;
    if router.is_partitioned() {
        // Report only the history that all partitions can serve.
        let query = |part: PartitionRef| async move {
            Ok((router.status_of(&part, Linearizable, deadline).await?, part.range))
        };
        for (other, range) in router.for_each_partition(&[Default::default()], deadline, query).await? {
            status.oldest = status.oldest.max(other.oldest);
            for (prefix, history_ms, oldest) in &mut status.retained {
                if overlaps(&range, prefix) {
                    let retained = other.retained.iter().find(|it| it.0 == *prefix);
                    *history_ms = (*history_ms).min(retained.map_or(0, |it| it.1));
                    *oldest = (*oldest).max(retained.map_or(other.oldest, |it| it.2));
                }
            }
        }
    }
    Ok(status)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::daemons::tests::later;
    use crate::router::tests::{TestNode, split_view, status_at};
    use mareedb_ipc::wire::gateway::FromConsensus;
    use mareedb_ipc::wire::stable::local_query::LocalQueryResponse;

    #[tokio::test]
    async fn part_11_a_copy_overtakes_a_revision_that_the_first_partition_has_lost() {
        let mut node = TestNode::new(Default::default());
        node.consensus_sends(&FromConsensus::View(Box::new(split_view())));
        let (router, first) = (node.router.clone(), status_at(3));
        let (part, mut accepted) = (router.partition_of(b"z"), Vec::new());
        let apply = |_, op| {
            let Op::CopyRetention { as_of, .. } = op else { panic!("{op:?}") };
            accepted.push(as_of.0 >= 5);
            assert!(accepted.len() <= 2, "PART-11");
            Ok(if as_of.0 >= 5 { OpResult::Done } else { OpResult::Expire { more: true } })
        };
        let copying = Box::pin(copy(&router, &first, &part, later()));
        node.serve(copying, |_, _| Ok(LocalQueryResponse::Status(status_at(3))), apply).await.unwrap();
        assert_eq!(accepted, [false, true]);
    }
}
