//! The calls of etcd's KV service.

use super::read::Snapshot;
use super::{EtcdError, EtcdService, convert, steps};
use crate::auth::{Caller, ReadConsistency, Requirement};
use crate::limits::admission::Kind;
use crate::router::ReadFrom;
use mareedb_api::etcd as pb;
use mareedb_ipc::wire::Revision;
use mareedb_ipc::wire::stable::etcd::{EtcdRequest, EtcdResult, Rejection, Selected, Step, StepResult};
use pb::request_op::Request;
use std::collections::BTreeMap;
use tokio::time::Instant;

/// The results of the executed steps with their indexes, and the revision after them.
pub(super) type Executed = (Vec<(usize, StepResult)>, Revision);

/// Returns whether a transaction consists of reads that all accept stale data.
fn is_serializable(txn: &pb::TxnRequest) -> bool {
    let mut ops = txn.success.iter().chain(&txn.failure).peekable();
    ops.peek().is_some()
        && ops.all(|op| matches!(&op.request, Some(Request::RequestRange(range)) if range.serializable))
}

impl EtcdService {
    pub(crate) async fn range(
        &self,
        caller: &Caller,
        request: pb::RangeRequest,
        deadline: Instant,
    ) -> Result<pb::RangeResponse, EtcdError> {
        let executed = self
            .read_steps(caller, "etcd_range", vec![steps::range(&request)?], request.serializable, deadline)
            .await?;
        self.respond(executed, convert::range)
    }

    pub(crate) async fn put(
        &self,
        caller: &Caller,
        request: pb::PutRequest,
        deadline: Instant,
    ) -> Result<pb::PutResponse, EtcdError> {
        let steps = vec![steps::put(&self.router, &request)?];
        self.respond(self.write_steps(caller, "etcd_put", steps, deadline).await?, convert::put)
    }

    pub(crate) async fn delete_range(
        &self,
        caller: &Caller,
        request: pb::DeleteRangeRequest,
        deadline: Instant,
    ) -> Result<pb::DeleteRangeResponse, EtcdError> {
        let steps = vec![steps::delete(&request)?];
        self.respond(self.write_steps(caller, "etcd_delete", steps, deadline).await?, convert::delete)
    }

    pub(crate) async fn txn(
        &self,
        caller: &Caller,
        request: pb::TxnRequest,
        deadline: Instant,
    ) -> Result<pb::TxnResponse, EtcdError> {
        let steps = steps::txn(&self.router, &request)?;
        let (results, revision) = if steps.iter().any(Step::is_write) {
            self.write_steps(caller, "etcd_txn", steps, deadline).await?
        } else {
            self.read_steps(caller, "etcd_txn", steps, is_serializable(&request), deadline).await?
        };
        let response = convert::txn(&request, results, revision).ok_or(EtcdError::TimedOut)?;
        Ok(pb::TxnResponse { header: self.header(revision), ..response })
    }

    pub(crate) async fn compact(
        &self,
        caller: &Caller,
        request: pb::CompactionRequest,
        deadline: Instant,
    ) -> Result<pb::CompactionResponse, EtcdError> {
        let revision = u64::try_from(request.revision).map_err(|_| EtcdError::Compacted)?;
        let (_, newest) =
            self.write(caller, "etcd_compact", EtcdRequest::Compact(Revision(revision)), deadline).await?;
        Ok(pb::CompactionResponse { header: self.header(newest) })
    }

    /// Builds the response to a request that has a single step.
    fn respond<T>(
        &self,
        (mut results, revision): Executed,
        convert: fn(Option<pb::ResponseHeader>, Selected) -> T,
    ) -> Result<T, EtcdError> {
        match results.pop() {
            Some((_, StepResult::Keys(selected))) => Ok(convert(self.header(revision), selected)),
            _ => Err(EtcdError::TimedOut),
        }
    }

    /// Executes steps that write nothing, without a log entry.
    async fn read_steps(
        &self,
        caller: &Caller,
        operation: &'static str,
        steps: Vec<Step>,
        is_serializable: bool,
        deadline: Instant,
    ) -> Result<Executed, EtcdError> {
        let (fresh, from) = match is_serializable {
            true => (ReadConsistency::Local, self.serializable_from(deadline).await?),
            false => (ReadConsistency::Linearizable, ReadFrom::Quorum),
        };
        let is_get = !is_serializable && matches!(&steps[..], [Step::Range(one)] if one.span.single_key().is_some());
        let (steps, mut permit) = self.router.authorize(caller, operation, steps, fresh, deadline).await?;
        let slot = self.admit(if is_get { Kind::Get } else { Kind::Other }, deadline).await?;
        let executed = Snapshot::execute(self, &steps, from, deadline).await;
        if let Ok((results, _)) = &executed {
            permit.set_executed_steps(results);
            slot.on_served();
        }
        let outcome = executed.as_ref().map(|(_, revision)| revision.0).map_err(EtcdError::to_native);
        let permitted = permit.finish_read(&steps, outcome, |revision| *revision, deadline).await;
        executed.and_then(|executed| Ok(permitted.and(Ok(executed))?))
    }

    async fn write_steps(
        &self,
        caller: &Caller,
        operation: &'static str,
        mut steps: Vec<Step>,
        deadline: Instant,
    ) -> Result<Executed, EtcdError> {
        let (mut restriction, mut history) = (None, BTreeMap::new());
        // Holds the memory budget of `history`.
        let mut snapshot = Snapshot::new(self, ReadFrom::Quorum, deadline);
        if steps.iter().any(|step| matches!(step, Step::Put { lease: Some(1..), .. } | Step::Historical { .. })) {
            let need = Requirement::EtcdSteps(&steps);
            let grant = self.router.allow(caller, operation, need, ReadConsistency::Linearizable, deadline).await?;
            restriction = grant.etcd_restriction();
        }
        if steps.iter().any(|step| matches!(step, Step::Historical { .. })) {
            let _slot = self.admit(Kind::Other, deadline).await?;
            // Boxed, because it is rare and would make the future of every write larger.
            history = Box::pin(read_history(&mut snapshot, &mut steps)).await?;
        }
        let request = EtcdRequest::Steps { steps, restriction };
        let (EtcdResult::Steps(results), revision) = self.write(caller, operation, request, deadline).await? else {
            return Err(EtcdError::TimedOut);
        };
        let results = results.into_iter().map(|(index, result)| (index, history.remove(&index).unwrap_or(result)));
        Ok((results.collect(), revision))
    }
}

/// Executes the historical reads of all branches, and returns their results by index. An unreadable revision is
/// recorded in its step, because it fails the transaction only if that branch is taken.
async fn read_history(
    snapshot: &mut Snapshot<'_>,
    steps: &mut [Step],
) -> Result<BTreeMap<usize, StepResult>, EtcdError> {
    let mut results = BTreeMap::new();
    for (index, step) in steps.iter_mut().enumerate() {
        let Step::Historical { selection, revision } = step else { continue };
        match snapshot.select(selection, Some((*revision)?)).await {
            Ok(selected) => drop(results.insert(index, StepResult::Keys(selected))),
            Err(EtcdError::Compacted) => *revision = Err(Rejection::Compacted),
            Err(EtcdError::FutureRevision) => *revision = Err(Rejection::FutureRevision),
            Err(error) => return Err(error),
        }
    }
    Ok(results)
}
