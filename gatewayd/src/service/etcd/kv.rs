//! The calls of etcd's KV service.

use super::outcome::{History, read_history};
use super::read::{self, Executed, Listed, Lists, Origin, Snapshot};
use super::{EtcdError, EtcdService, convert, steps};
use crate::auth::{Caller, ReadConsistency, Requirement};
use crate::limits::admission::Kind;
use crate::router::ReadFrom;
use mareedb_api::etcd as pb;
use mareedb_ipc::wire::Revision;
use mareedb_ipc::wire::stable::etcd::{EtcdRequest, EtcdResult, Selected, Step, StepResult};
use pb::request_op::Request;
use std::collections::VecDeque;
use tokio::time::Instant;

/// The results of the executed steps with their indexes, and the revision after them.
type Results = (Vec<(usize, StepResult)>, Revision);

/// The form in which a call returns its items.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Delivery {
    /// In the message. This is for the node's own requests, which return few items.
    Whole,
    /// As separate lists, unless they are small.
    Streamed,
}

impl Executed {
    /// Puts the items of each list, or its placeholder, into the results.
    async fn deliver(self, caller: &Caller, origin: Origin, delivery: Delivery) -> Result<Listed<Results>, EtcdError> {
        let Executed { mut results, lists, revision, mut snapshot } = self;
        let is_small = snapshot.is_small() && lists.iter().all(|(_, list)| list.is_kept());
        let mut streamed = VecDeque::new();
        for (position, mut list) in lists {
            let (_, StepResult::Keys(Selected { items, .. })) = &mut results[position] else { continue };
            if is_small {
                *items = list.take_kept();
            } else if delivery == Delivery::Whole {
                *items = Box::pin(list.collect(&mut snapshot)).await.map_err(|error| origin.explain(error))?;
            } else if list.len() > 0 {
                *items = vec![convert::PLACEHOLDER];
                streamed.push_back(list);
            }
        }
        let lists = (!streamed.is_empty()).then(|| Lists::new(streamed, snapshot, caller, origin));
        Ok(Listed { message: (results, revision), lists })
    }
}

/// Returns whether a transaction consists of reads that all accept stale data.
fn is_serializable(txn: &pb::TxnRequest) -> bool {
    let mut ops = txn.success.iter().chain(&txn.failure).peekable();
    ops.peek().is_some()
        && ops.all(|op| matches!(&op.request, Some(Request::RequestRange(range)) if range.serializable))
}

impl EtcdService {
    pub(super) async fn range(
        &self,
        caller: &Caller,
        request: pb::RangeRequest,
        deadline: Instant,
    ) -> Result<pb::RangeResponse, EtcdError> {
        Ok(self.serve_range(caller, request, Delivery::Whole, deadline).await?.message)
    }

    pub(super) async fn delete_range(
        &self,
        caller: &Caller,
        request: pb::DeleteRangeRequest,
        deadline: Instant,
    ) -> Result<pb::DeleteRangeResponse, EtcdError> {
        Ok(self.serve_delete_range(caller, request, Delivery::Whole, deadline).await?.message)
    }

    pub(super) async fn txn(
        &self,
        caller: &Caller,
        request: pb::TxnRequest,
        deadline: Instant,
    ) -> Result<pb::TxnResponse, EtcdError> {
        Ok(self.serve_txn(caller, request, Delivery::Whole, deadline).await?.message)
    }

    pub(crate) async fn serve_range(
        &self,
        caller: &Caller,
        request: pb::RangeRequest,
        delivery: Delivery,
        deadline: Instant,
    ) -> Result<Listed<pb::RangeResponse>, EtcdError> {
        let steps = vec![steps::range(&request)?];
        let results = self.read_steps(caller, "etcd_range", steps, request.serializable, delivery, deadline).await?;
        self.respond(results, convert::range)
    }

    pub(crate) async fn serve_range_stream(
        &self,
        caller: &Caller,
        request: pb::RangeRequest,
        delivery: Delivery,
        deadline: Instant,
    ) -> Result<Listed<pb::RangeStreamResponse>, EtcdError> {
        let response = self.serve_range(caller, request, delivery, deadline).await?;
        Ok(response.map(|response| pb::RangeStreamResponse { range_response: Some(response) }))
    }

    pub(crate) async fn serve_put(
        &self,
        caller: &Caller,
        request: pb::PutRequest,
        delivery: Delivery,
        deadline: Instant,
    ) -> Result<Listed<pb::PutResponse>, EtcdError> {
        let build = || Ok(vec![steps::put(&self.router, &request)?]);
        self.respond(self.write_steps(caller, "etcd_put", build()?, &build, delivery, deadline).await?, convert::put)
    }

    pub(crate) async fn serve_delete_range(
        &self,
        caller: &Caller,
        request: pb::DeleteRangeRequest,
        delivery: Delivery,
        deadline: Instant,
    ) -> Result<Listed<pb::DeleteRangeResponse>, EtcdError> {
        let build = || Ok(vec![steps::delete(&request)?]);
        let results = self.write_steps(caller, "etcd_delete", build()?, &build, delivery, deadline).await?;
        self.respond(results, convert::delete)
    }

    pub(crate) async fn serve_txn(
        &self,
        caller: &Caller,
        request: pb::TxnRequest,
        delivery: Delivery,
        deadline: Instant,
    ) -> Result<Listed<pb::TxnResponse>, EtcdError> {
        let build = || steps::txn(&self.router, &request);
        let (steps, is_serializable) = (build()?, is_serializable(&request));
        // A read takes a round trip for each step, so a wide one is faster through the log. etcd sends it there too.
        let is_logged = steps.iter().any(Step::is_write) || (!is_serializable && self.router.packs(&steps));
        let Listed { message: (results, revision), lists } = if is_logged {
            self.write_steps(caller, "etcd_txn", steps, &build, delivery, deadline).await?
        } else {
            self.read_steps(caller, "etcd_txn", steps, is_serializable, delivery, deadline).await?
        };
        let response = convert::txn(&request, results, revision).ok_or(EtcdError::TimedOut)?;
        Ok(Listed { message: pb::TxnResponse { header: self.header(revision), ..response }, lists })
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
        Listed { message: (mut results, revision), lists }: Listed<Results>,
        convert: fn(Option<pb::ResponseHeader>, Selected) -> T,
    ) -> Result<Listed<T>, EtcdError> {
        match results.pop() {
            Some((_, StepResult::Keys(selected))) => {
                Ok(Listed { message: convert(self.header(revision), selected), lists })
            }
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
        delivery: Delivery,
        deadline: Instant,
    ) -> Result<Listed<Results>, EtcdError> {
        let fresh = if is_serializable { ReadConsistency::Local } else { ReadConsistency::Linearizable };
        let is_get = !is_serializable && matches!(&steps[..], [Step::Range(one)] if one.span.single_key().is_some());
        let (steps, mut permit) = self.router.authorize(caller, operation, steps, fresh, deadline).await?;
        let slot = self.admit(if is_get { Kind::Get } else { Kind::Other }, deadline).await?;
        let from = if is_serializable { self.serializable_from(deadline).await? } else { ReadFrom::Quorum };
        let executed = read::execute(self, &steps, from, deadline).await;
        if let Ok(executed) = &executed {
            permit.set_executed_steps(&executed.results);
            slot.on_served();
        }
        let outcome = executed.as_ref().map(|executed| executed.revision.0).map_err(EtcdError::to_native);
        let deadline = deadline.max(self.router.deadline(0)?);
        let permitted = permit.finish_read(&steps, outcome, |revision| *revision, deadline).await;
        let executed = executed.and_then(|executed| Ok(permitted.and(Ok(executed))?))?;
        executed.deliver(caller, Origin { operation, fresh, is_applied: false }, delivery).await
    }

    /// Executes steps through the log. `rebuild` returns the same steps, which only a large response needs again.
    async fn write_steps(
        &self,
        caller: &Caller,
        operation: &'static str,
        mut steps: Vec<Step>,
        rebuild: &(dyn Fn() -> Result<Vec<Step>, EtcdError> + Sync),
        delivery: Delivery,
        deadline: Instant,
    ) -> Result<Listed<Results>, EtcdError> {
        let (mut restriction, mut history) = (None, History::new());
        let mut snapshot = Snapshot::new(self, ReadFrom::Quorum, deadline);
        if steps.iter().any(|step| matches!(step, Step::Put { lease: Some(1..), .. } | Step::Historical { .. })) {
            let need = Requirement::EtcdSteps(&steps);
            let grant = self.router.allow(caller, operation, need, ReadConsistency::Linearizable, deadline).await?;
            restriction = grant.etcd_restriction();
        }
        if steps.iter().any(|step| matches!(step, Step::Historical { .. })) {
            let _slot = self.admit(Kind::Other, deadline).await?;
            // Boxed, because it is rare and would make the future of every write larger.
            let read = Box::pin(tokio::time::timeout_at(deadline, read_history(&mut snapshot, &mut steps)));
            history = read.await.map_err(|_| EtcdError::TimedOut)??;
        }
        if super::delete_space::deleted_ranges(&steps).next().is_some() {
            Box::pin(self.check_delete_space(caller, operation, &steps, deadline)).await?;
        }
        if super::delete_space::copied_keys(&steps).nth(1).is_some() || self.router.packs(&steps) {
            Box::pin(self.check_copy_space(caller, operation, &steps, deadline)).await?;
        }
        let request = EtcdRequest::Steps { steps, restriction };
        let (EtcdResult::Steps(results), revision) = self.write(caller, operation, request, deadline).await? else {
            return Err(EtcdError::TimedOut);
        };
        let mut executed = Executed { results, lists: Vec::new(), revision, snapshot };
        if history.is_empty() && executed.is_small_outcome() {
            return Ok(Listed::whole((executed.results, revision)));
        }
        let origin = Origin { operation, fresh: ReadConsistency::Linearizable, is_applied: true };
        Box::pin(executed.complete(rebuild()?, history)).await.map_err(|error| origin.explain(error))?;
        executed.deliver(caller, origin, delivery).await
    }
}
