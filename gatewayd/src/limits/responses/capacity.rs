//! Reserves capacity for responses from the byte budget and from their connection's share of it.

use super::body::CHUNK_BYTES;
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
pub enum ResponseKind {
    /// The result of a read, which can safely be rejected and retried. Single-chunk responses may exceed the budget by
    /// half, so that large unread responses do not starve them.
    Read,
    /// The outcome of a write, which is never rejected.
    Written,
    /// A status response. It may use twice the budget, because status is needed most when the budget is exhausted.
    Status,
    /// The messages of a watch, which have [a budget of their own](super::WatchBudget).
    Watch,
    /// A response whose frames already hold [memory of their own](super::StreamBudget).
    Streamed,
}

impl ResponseKind {
    /// Reserves capacity for a response to the client that this task serves.
    pub(crate) fn reserve_for_client(self, budget: &Arc<ByteBudget>, bytes: usize) -> Option<ResponseCapacity> {
        self.reserve(budget, &CLIENT.try_with(|client| client.connection.clone()).unwrap_or_default(), bytes)
    }

    pub(super) fn reserve(
        self,
        budget: &Arc<ByteBudget>,
        connection: &Arc<Connection>,
        bytes: usize,
    ) -> Option<ResponseCapacity> {
        let max = budget.max();
        let (max, share) = match self {
            ResponseKind::Read if bytes > CHUNK_BYTES => (max, max / SHARES),
            ResponseKind::Read | ResponseKind::Watch => (max.saturating_add(max / 2), max / SHARES),
            ResponseKind::Written => (usize::MAX, usize::MAX),
            ResponseKind::Status => (max.saturating_mul(2), max / SHARES),
            ResponseKind::Streamed => {
                return ResponseCapacity::reserve(self, budget, connection, 0, usize::MAX, usize::MAX);
            }
        };
        let bytes = bytes.saturating_add(OVERHEAD_BYTES);
        ResponseCapacity::reserve(self, budget, connection, bytes, max, share)
    }
}

/// Capacity reserved for a response, released on drop.
pub(crate) struct ResponseCapacity {
    pub(super) kind: ResponseKind,
    pub(super) budget: Arc<ByteBudget>,
    pub(super) connection: Arc<Connection>,
    pub(super) bytes: usize,
    /// Set for a watch message, which is charged to this backlog instead of its connection's share.
    pub(super) backlog: Option<Arc<Backlog>>,
}

impl ResponseCapacity {
    /// Reserves capacity. Returns `None` if all responses together would exceed `max`, or the connection's responses
    /// would exceed `share`. An unused share admits one response of any size.
    pub(super) fn reserve(
        kind: ResponseKind,
        budget: &Arc<ByteBudget>,
        connection: &Arc<Connection>,
        bytes: usize,
        max: usize,
        share: usize,
    ) -> Option<ResponseCapacity> {
        let own = &connection.reserved_bytes;
        let reserved = own.fetch_update(Ordering::Relaxed, Ordering::Relaxed, |own| {
            let after = own.checked_add(bytes)?;
            (own == 0 || after <= share).then_some(after)
        });
        reserved.ok()?;
        if !budget.reserve(bytes, max) {
            own.fetch_sub(bytes, Ordering::Relaxed);
            return None;
        }
        Some(ResponseCapacity { kind, budget: budget.clone(), connection: connection.clone(), bytes, backlog: None })
    }

    /// Reserves capacity for a watch message. The watch has already checked for capacity, but encoding or other watches
    /// may have consumed more since then.
    pub(super) fn for_watch(
        budget: &Arc<ByteBudget>,
        connection: &Arc<Connection>,
        backlog: &Arc<Backlog>,
        bytes: usize,
    ) -> Option<ResponseCapacity> {
        let bytes = bytes.saturating_add(OVERHEAD_BYTES);
        budget.reserve(bytes, budget.max().saturating_add(budget.max() / 2)).then(|| {
            backlog.add(bytes);
            ResponseCapacity {
                kind: ResponseKind::Watch,
                budget: budget.clone(),
                connection: connection.clone(),
                bytes,
                backlog: Some(backlog.clone()),
            }
        })
    }

    /// Extends the capacity of a read to a response of `bytes`. Releases it if the difference does not fit.
    pub(crate) fn grown_to(mut self, bytes: usize) -> Option<ResponseCapacity> {
        let missing = bytes.saturating_add(OVERHEAD_BYTES).saturating_sub(self.bytes);
        if missing > 0 {
            let mut more = self.kind.reserve(&self.budget, &self.connection, missing)?;
            self.bytes += std::mem::take(&mut more.bytes);
        }
        Some(self)
    }

    /// Leaves the capacity to the next frame of this task's HTTP/2 stream. If it were released and reserved again,
    /// another thread could take it in between.
    pub(crate) fn pass_to_next_frame(self) {
        let _ = CLIENT.try_with(|client| {
            if let Some(stream) = &client.stream {
                stream.next_frame.set(Some(self));
            }
        });
    }
}

impl Drop for ResponseCapacity {
    fn drop(&mut self) {
        self.budget.release(self.bytes);
        match &self.backlog {
            Some(backlog) => backlog.release(self.bytes),
            None => drop(self.connection.reserved_bytes.fetch_sub(self.bytes, Ordering::Relaxed)),
        }
    }
}

/// Waits until `deadline` to reserve capacity for a read that has yet to run. The response makes its own reservation
/// unless this one is [passed to it](ResponseCapacity::pass_to_next_frame).
pub(crate) async fn wait_for_capacity(
    budget: &Arc<ByteBudget>,
    bytes: usize,
    deadline: Instant,
) -> Option<ResponseCapacity> {
    loop {
        if let Some(capacity) = ResponseKind::Read.reserve_for_client(budget, bytes) {
            return Some(capacity);
        }
        let left = deadline.saturating_duration_since(Instant::now());
        if left.is_zero() {
            return None;
        }
        sleep(POLL_INTERVAL.min(left)).await;
    }
}
