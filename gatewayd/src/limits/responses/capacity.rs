//! Reserves capacity for responses from the byte budget and from their connection's share of it.

use super::body::CHUNK_BYTES;
use super::client::{CLIENT, Connection};
use super::watches::{Backlog, WatchCapacity};
use crate::limits::byte_budget::{ByteBudget, OVERHEAD_BYTES};
use crate::limits::memory::SMALL_BYTES;
use http::Extensions;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tokio::time::{Instant, timeout_at};

/// Number of connections that together can exhaust the budget by not reading their responses.
pub(super) const SHARES: usize = 4;

/// The kind of a response, which determines how much capacity it may use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ResponseKind {
    /// The result of a read, which can safely be repeated. Small ones may exceed the budget by up to half, so that they
    /// never wait for large ones.
    Read,
    /// The outcome of a write, which is never rejected.
    Written,
    /// A status response. It may use twice the budget, because status is needed most when the budget is exhausted.
    Status,
    /// The messages of a watch, which have [a budget of their own](super::WatchBudget).
    Watch,
    /// A response whose frames already hold memory of their own, from a `StreamBudget`.
    Streamed,
}

fn current_connection() -> Arc<Connection> {
    CLIENT.try_with(|client| client.connection.clone()).unwrap_or_default()
}

/// Returns the total up to which the results of transactions may fill the budget. It lies between the limits for
/// starting a transaction and for status responses.
fn outcome_limit(budget: &ByteBudget) -> usize {
    budget.max() / 4 * 7
}

impl ResponseKind {
    /// Returns the total up to which a response of `bytes` may fill the budget.
    fn limit(self, budget: &ByteBudget, bytes: usize) -> usize {
        let max = budget.max();
        match self {
            ResponseKind::Read if bytes > SMALL_BYTES => max,
            ResponseKind::Read if bytes > CHUNK_BYTES => max.saturating_add(max / 4),
            ResponseKind::Read | ResponseKind::Watch => max.saturating_add(max / 2),
            ResponseKind::Status => max.saturating_mul(2),
            ResponseKind::Written | ResponseKind::Streamed => usize::MAX,
        }
    }

    /// Reserves capacity for a response to the client that this task serves, unless it would have to wait.
    pub(crate) fn reserve_for_client(self, budget: &Arc<ByteBudget>, bytes: usize) -> Option<ResponseCapacity> {
        self.reserve(budget, &current_connection(), bytes)
    }

    pub(super) fn reserve(
        self,
        budget: &Arc<ByteBudget>,
        connection: &Arc<Connection>,
        bytes: usize,
    ) -> Option<ResponseCapacity> {
        let mut capacity = ResponseCapacity::empty(self, budget, connection.clone());
        (self == ResponseKind::Streamed || capacity.cover(bytes)).then_some(capacity)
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
    /// Whether the capacity counts among its connection's unsent frames.
    is_unsent: bool,
}

/// Returns the size to which a reservation of `held` bytes changes for a message of `bytes`. It ignores a small excess.
pub(super) fn resized(held: usize, bytes: usize) -> usize {
    let needed = bytes.saturating_add(OVERHEAD_BYTES);
    if (needed..needed.saturating_add(OVERHEAD_BYTES)).contains(&held) { held } else { needed }
}

impl ResponseCapacity {
    fn empty(kind: ResponseKind, budget: &Arc<ByteBudget>, connection: Arc<Connection>) -> ResponseCapacity {
        ResponseCapacity { kind, budget: budget.clone(), connection, bytes: 0, backlog: None, is_unsent: false }
    }

    /// Reserves capacity for a read only if half of the budget and of the connection's share stay free.
    pub(super) fn spare(budget: &Arc<ByteBudget>, bytes: usize) -> Option<ResponseCapacity> {
        let mut capacity = ResponseCapacity::empty(ResponseKind::Read, budget, current_connection());
        (bytes <= budget.max() / SHARES && capacity.cover_within(bytes, budget.max() / 2)).then_some(capacity)
    }

    /// Reserves capacity for a transaction's result, which passes the queues and may exceed its connection's share.
    pub(super) fn for_outcome(budget: &Arc<ByteBudget>, bytes: usize) -> Option<ResponseCapacity> {
        let bytes = bytes.saturating_add(OVERHEAD_BYTES);
        budget
            .ledger
            .add_unless_above(bytes, outcome_limit(budget))
            .then(|| ResponseCapacity::of_outcome(budget, bytes))
    }

    /// Waits for the capacity of a transaction's result. Only status responses and other such results go first.
    pub(super) async fn for_outcome_in_turn(budget: &Arc<ByteBudget>, bytes: usize) -> ResponseCapacity {
        let bytes = bytes.saturating_add(OVERHEAD_BYTES);
        budget.holders.wait_evicting(budget.ledger.reserve_in_turn(bytes, outcome_limit(budget))).await.keep();
        ResponseCapacity::of_outcome(budget, bytes)
    }

    /// Takes over `bytes` that have been reserved in the budget, but not in the connection's share.
    fn of_outcome(budget: &Arc<ByteBudget>, bytes: usize) -> ResponseCapacity {
        let mut capacity = ResponseCapacity::empty(ResponseKind::Read, budget, current_connection());
        capacity.connection.share.add(bytes);
        capacity.bytes = bytes;
        capacity
    }

    /// Waits for the capacity of a read, first in the queue of its connection and then in that of the node.
    async fn in_turn(budget: &Arc<ByteBudget>, bytes: usize) -> ResponseCapacity {
        let (kind, connection) = (ResponseKind::Read, current_connection());
        let (limit, bytes) = (kind.limit(budget, bytes), bytes.saturating_add(OVERHEAD_BYTES));
        let share = connection.share.reserve_in_turn(bytes, limit / SHARES).await;
        budget.holders.wait_evicting(budget.ledger.reserve_in_turn(bytes, limit)).await.keep();
        share.keep();
        ResponseCapacity { kind, budget: budget.clone(), connection, bytes, backlog: None, is_unsent: false }
    }

    /// Returns the capacity for a message of a long-lived stream. Only a message without events, or of a call other
    /// than a watch, has none `reserved`.
    pub(super) fn for_watch(
        budget: &Arc<ByteBudget>,
        connection: &Arc<Connection>,
        backlog: &Arc<Backlog>,
        (bytes, reserved): (usize, Option<WatchCapacity>),
    ) -> Option<ResponseCapacity> {
        let kind = ResponseKind::Watch;
        let bytes = match reserved {
            Some(reserved) => reserved.into_bytes(bytes),
            None => Some(bytes + OVERHEAD_BYTES).filter(|needed| budget.reserve(*needed, kind.limit(budget, bytes)))?,
        };
        backlog.add(bytes);
        let (budget, connection) = (budget.clone(), connection.clone());
        Some(ResponseCapacity { kind, budget, connection, bytes, backlog: Some(backlog.clone()), is_unsent: false })
    }

    /// Returns whether the capacity suffices for a response of `bytes`.
    pub(crate) fn covers(&self, bytes: usize) -> bool {
        self.bytes >= bytes.saturating_add(OVERHEAD_BYTES)
    }

    /// Extends the capacity to a response of `bytes`. Returns `false` if it would have to wait for that.
    pub(super) fn cover(&mut self, bytes: usize) -> bool {
        self.covers(bytes) || self.cover_within(bytes, self.kind.limit(&self.budget, bytes))
    }

    fn cover_within(&mut self, bytes: usize, limit: usize) -> bool {
        let missing = bytes.saturating_add(OVERHEAD_BYTES) - self.bytes;
        if !self.connection.share.try_reserve(missing, limit / SHARES) {
            return false;
        }
        if !self.budget.ledger.try_reserve(missing, limit) {
            self.connection.share.release(missing);
            return false;
        }
        self.bytes += missing;
        true
    }

    /// Adjusts the capacity to the actual size of a response that exists, even if that exceeds the budget.
    pub(crate) fn resized(mut self, bytes: usize) -> ResponseCapacity {
        let bytes = resized(self.bytes, bytes);
        self.budget.ledger.resize(self.bytes, bytes);
        self.connection.share.resize(self.bytes, bytes);
        self.bytes = bytes;
        self.into_unsent()
    }

    /// Records that the response now waits only for its client, which loses its connection if it stops reading a large
    /// one while others need the memory.
    pub(super) fn into_unsent(mut self) -> ResponseCapacity {
        if self.bytes > CHUNK_BYTES + OVERHEAD_BYTES && !self.is_unsent {
            self.is_unsent = true;
            self.connection.unsent_frames.on_queued();
            if !self.connection.is_holder.swap(true, Ordering::Relaxed) {
                self.budget.holders.add(&self.connection);
            }
        }
        self
    }

    /// Leaves the capacity to the next frame of this task's HTTP/2 stream. If it were released and reserved again,
    /// another request could take it in between.
    pub(crate) fn pass_to_next_frame(self) {
        let _ = CLIENT.try_with(|client| {
            if let Some(stream) = &client.stream {
                stream.next_frame.set(Some(self));
            }
        });
    }

    /// Leaves the capacity to the body of the response that has these extensions.
    pub(crate) fn pass_to_body(self, extensions: &mut Extensions) {
        extensions.insert(Arc::new(self));
    }

    /// Takes the capacity that a handler has [passed to its body](Self::pass_to_body).
    pub(crate) fn take_from(extensions: &mut Extensions) -> Option<ResponseCapacity> {
        extensions.remove::<Arc<ResponseCapacity>>().and_then(Arc::into_inner)
    }
}

impl Drop for ResponseCapacity {
    fn drop(&mut self) {
        if self.is_unsent {
            self.connection.unsent_frames.on_written();
        }
        self.budget.release(self.bytes);
        match &self.backlog {
            Some(backlog) => backlog.release(self.bytes),
            None => self.connection.share.release(self.bytes),
        }
    }
}

/// Waits until `deadline` to reserve capacity for a read that has yet to run. The caller must hold no other capacity.
pub(crate) async fn wait_for_capacity(
    budget: &Arc<ByteBudget>,
    bytes: usize,
    deadline: Instant,
) -> Option<ResponseCapacity> {
    match ResponseKind::Read.reserve_for_client(budget, bytes) {
        // Boxed, because it is rare and would make the future of every request larger.
        None => Box::pin(timeout_at(deadline, ResponseCapacity::in_turn(budget, bytes))).await.ok(),
        capacity => capacity,
    }
}
