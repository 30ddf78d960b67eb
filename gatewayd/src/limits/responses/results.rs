//! Charges the results of a transaction that may have written, whose size is known only once it is applied (ADR 64).
//!
//! **Invariant.** BODY-3: a lack of memory delays the results of an applied transaction, but does not discard them.
//! Results that do not fit are dropped while the write keeps its sequence number. It then waits for their memory, ahead
//! of all reads, and is proposed again, so that its session returns the stored outcome (ONCE-1). A transaction
//! across partitions gets its results before it commits, so it releases its holds and waits instead.

use super::body::CHUNK_BYTES;
use super::client::Connection;
use super::kinds::OUTCOME_LEVEL;
use super::pending::Charged;
use crate::limits::memory::{Budget, Class, ITEM_OVERHEAD_BYTES, OVERHEAD_BYTES, Reservation, with_encoding};
use mareedb_api::{ApiError, ErrorCode};
use mareedb_config::bounds::OUTCOME_BYTES_MAX;
use mareedb_ipc::wire::Revision;
use mareedb_ipc::wire::stable::command::{Item, OpResult, TxnResult};
use mareedb_planted::planted;
use std::cell::RefCell;
use std::pin::Pin;
use std::sync::Arc;
use tokio::time::{Instant, timeout_at};

tokio::task_local! {
    /// Set while the task executes a client's transaction. Other writes have small results.
    static RESULT_MEMORY: RefCell<ResultMemory>;
}

struct ResultMemory {
    budget: Arc<Budget>,
    capacity: Option<Reservation>,
    /// The size of the results that the last attempt has dropped.
    missed_bytes: Option<usize>,
    /// The revision of the transaction, once its results have been dropped.
    applied_at: Option<Revision>,
    has_waited: bool,
}

impl ResultMemory {
    fn cover(&mut self, bytes: usize) -> bool {
        if bytes <= CHUNK_BYTES || self.capacity.as_ref().is_some_and(|capacity| capacity.covers_response(bytes)) {
            return true;
        }
        self.capacity = None;
        if self.missed_bytes.is_none() {
            // The results may exceed their connection's share.
            let reserved = self.budget.try_reserve(Class::Responses, bytes + OVERHEAD_BYTES, OUTCOME_LEVEL);
            self.capacity = reserved.map(|it| it.for_connection(Connection::current()));
        }
        self.missed_bytes = self.capacity.is_none().then_some(bytes);
        self.capacity.is_some()
    }
}

fn with_memory<T>(work: impl FnOnce(&mut ResultMemory) -> T) -> Option<T> {
    RESULT_MEMORY.try_with(|memory| work(&mut memory.borrow_mut())).ok()
}

/// Returns an upper bound on the size of the keys and values that a transaction returns, in any encoding.
fn response_bytes(result: &TxnResult) -> usize {
    let of_item = |item: &Item| item.bytes() + ITEM_OVERHEAD_BYTES;
    let sizes = result.results.iter().map(|result| match result {
        OpResult::Get { item } => item.as_ref().map_or(0, of_item),
        OpResult::Range { items, .. } => items.iter().map(of_item).sum(),
        OpResult::Take { item, moved_to } => {
            item.as_ref().map_or(0, of_item) + moved_to.as_ref().map_or(0, |it| it.len())
        }
        _ => 0,
    });
    with_encoding(sizes.sum())
}

/// Explains the error of a transaction that was applied, but whose results could not be fetched again.
fn not_fetched(revision: Revision, error: &ApiError) -> ApiError {
    let message = format!(
        "the transaction was applied at revision {}, but its results had to wait for memory, and did not arrive within \
         timeout_ms",
        revision.0
    );
    let remedy = "Read the keys separately. Do not retry the transaction unless it had an idempotency key.";
    ApiError { retryable: error.retryable, ..ApiError::new(ErrorCode::OutcomeUnknown, message).with_remedy(remedy) }
}

/// Runs a transaction whose results are charged to `budget`, starting with the capacity that it has `reserved`.
///
/// # Errors
/// Returns the error of the transaction.
pub(crate) async fn charge<T>(
    budget: &Arc<Budget>,
    reserved: Option<Reservation>,
    txn: Pin<&mut impl Future<Output = Result<T, ApiError>>>,
) -> Result<Charged<T>, ApiError> {
    let memory = ResultMemory {
        budget: budget.clone(),
        capacity: reserved,
        missed_bytes: None,
        applied_at: None,
        has_waited: false,
    };
    let charged = async {
        let result = txn.await;
        let (capacity, applied_at) =
            with_memory(|memory| (memory.capacity.take(), memory.applied_at)).unwrap_or_default();
        match (result, applied_at) {
            (Ok(response), _) => Ok(Charged(response, capacity)),
            (Err(error), Some(revision)) => Err(not_fetched(revision, &error)),
            (Err(error), None) => Err(error),
        }
    };
    RESULT_MEMORY.scope(RefCell::new(memory), charged).await
}

/// Charges the results of this task's transaction. If this returns `false`, drop them, [`wait`] and propose the same
/// command again. It does so only if they are large and the budget is far exceeded.
pub(crate) fn cover(result: &TxnResult) -> bool {
    planted!(ResultsUncounted => return true);
    let covers = with_memory(|memory| {
        let covers = memory.cover(response_bytes(result));
        if !covers {
            memory.applied_at = Some(result.revision);
        }
        covers
    });
    covers.unwrap_or(true)
}

/// Charges the outcomes that the holds of one attempt have returned so far, which have `bytes` in total. If this returns
/// `false`, drop the last one, end the attempt and [`wait`].
pub(crate) fn cover_held(bytes: usize) -> bool {
    // The coordinator keeps at most the largest results of both branches.
    with_memory(|memory| memory.cover(with_encoding(bytes.min(2 * OUTCOME_BYTES_MAX)))).unwrap_or(true)
}

/// Returns whether the last attempt has dropped results.
pub(crate) fn has_missed() -> bool {
    with_memory(|memory| memory.missed_bytes.is_some()).unwrap_or(false)
}

/// Gives up the capacity of this task's transaction.
pub(crate) fn release() {
    with_memory(|memory| memory.capacity = None);
}

/// Waits until `deadline` for the memory of the results that the last attempt has dropped, if any.
pub(crate) async fn wait(deadline: Instant) {
    let missed = with_memory(|memory| {
        // PART-9: if the attempt after a wait has failed, a partition may be unavailable.
        if memory.has_waited {
            memory.capacity = None;
        }
        memory.has_waited |= memory.missed_bytes.is_some();
        memory.missed_bytes.take().map(|bytes| (memory.budget.clone(), bytes))
    });
    let Some((budget, bytes)) = missed.flatten() else { return };
    match timeout_at(deadline, budget.reserve(Class::Responses, bytes + OVERHEAD_BYTES, OUTCOME_LEVEL)).await {
        Ok(capacity) => {
            _ = with_memory(|memory| memory.capacity = Some(capacity.for_connection(Connection::current())))
        }
        Err(_) => budget.count_rejected_response(),
    }
}
