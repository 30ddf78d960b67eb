//! Reserves capacity for responses from the byte budget and from their connection's share of it.

use super::body::PIECE_BYTES;
use super::client::{CLIENT, Connection};
use super::watches::Backlog;
use crate::limits::byte_budget::{ByteBudget, OVERHEAD_BYTES};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// Number of connections that together can exhaust the budget by not reading their responses.
pub(super) const SHARES: usize = 4;
/// Polling interval while waiting for capacity. Notifications would mostly fire for releases that are too small to
/// help.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The kind of a response, which determines how much capacity it may use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AnswerKind {
    /// The result of a read, which can safely be rejected and retried. Single-chunk responses may exceed the budget by
    /// half, so that large unread responses do not starve them.
    Read,
    /// The outcome of a write, which is never rejected.
    Written,
    /// A status response. It may use twice the budget, because status is needed most when the budget is exhausted.
    Status,
    /// The messages of a watch, which have [a budget of their own](super::WatchBudget).
    Watch,
}

impl AnswerKind {
    pub(super) fn take_capacity(
        self,
        budget: &Arc<ByteBudget>,
        connection: &Arc<Connection>,
        bytes: usize,
    ) -> Option<AnswerCapacity> {
        let max = budget.max();
        let (max, share) = match self {
            AnswerKind::Read if bytes > PIECE_BYTES => (max, max / SHARES),
            AnswerKind::Read | AnswerKind::Watch => (max.saturating_add(max / 2), max / SHARES),
            AnswerKind::Written => (usize::MAX, usize::MAX),
            AnswerKind::Status => (max.saturating_mul(2), max / SHARES),
        };
        let bytes = bytes.saturating_add(OVERHEAD_BYTES);
        AnswerCapacity::take(budget, connection, bytes, max, share)
    }
}

/// Capacity reserved for a response, released on drop.
pub(crate) struct AnswerCapacity {
    pub(super) budget: Arc<ByteBudget>,
    pub(super) connection: Arc<Connection>,
    pub(super) bytes: usize,
    /// Set for a watch message, which is charged to this backlog instead of its connection's share.
    pub(super) backlog: Option<Arc<Backlog>>,
}

impl AnswerCapacity {
    /// Reserves capacity. Returns `None` if all responses together would exceed `max`, or the connection's responses
    /// would exceed `share`. An unused share admits one response of any size.
    pub(super) fn take(
        budget: &Arc<ByteBudget>,
        connection: &Arc<Connection>,
        bytes: usize,
        max: usize,
        share: usize,
    ) -> Option<AnswerCapacity> {
        let own = &connection.taken_bytes;
        let more = own.fetch_update(Ordering::Relaxed, Ordering::Relaxed, |own| {
            let after = own.checked_add(bytes)?;
            (own == 0 || after <= share).then_some(after)
        });
        more.ok()?;
        if !budget.take(bytes, max) {
            own.fetch_sub(bytes, Ordering::Relaxed);
            return None;
        }
        Some(AnswerCapacity { budget: budget.clone(), connection: connection.clone(), bytes, backlog: None })
    }

    /// Reserves capacity for a watch message. The watch has already checked for capacity, but encoding or other watches
    /// may have consumed more since then.
    pub(super) fn of_watch(
        budget: &Arc<ByteBudget>,
        connection: &Arc<Connection>,
        backlog: &Arc<Backlog>,
        bytes: usize,
    ) -> Option<AnswerCapacity> {
        let bytes = bytes.saturating_add(OVERHEAD_BYTES);
        budget.take(bytes, budget.max().saturating_add(budget.max() / 2)).then(|| {
            backlog.add(bytes);
            AnswerCapacity {
                budget: budget.clone(),
                connection: connection.clone(),
                bytes,
                backlog: Some(backlog.clone()),
            }
        })
    }
}

impl Drop for AnswerCapacity {
    fn drop(&mut self) {
        self.budget.release(self.bytes);
        match &self.backlog {
            Some(backlog) => backlog.release(self.bytes),
            None => drop(self.connection.taken_bytes.fetch_sub(self.bytes, Ordering::Relaxed)),
        }
    }
}

/// Waits until `deadline` to reserve capacity for a read that has yet to run. The response makes its own reservation
/// after this one is dropped.
pub(crate) async fn wait_for_capacity(
    budget: &Arc<ByteBudget>,
    bytes: usize,
    deadline: Instant,
) -> Option<AnswerCapacity> {
    let connection = CLIENT.try_with(|client| client.connection.clone());
    let connection = connection.unwrap_or_default();
    loop {
        if let Some(capacity) = AnswerKind::Read.take_capacity(budget, &connection, bytes) {
            return Some(capacity);
        }
        let left = deadline.saturating_duration_since(Instant::now());
        if left.is_zero() {
            return None;
        }
        sleep(POLL_INTERVAL.min(left)).await;
    }
}
