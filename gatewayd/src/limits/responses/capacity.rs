//! The capacity of answers: of the byte budget, and of their connection's share.

use super::body::PIECE_BYTES;
use super::client::{CLIENT, Connection};
use super::watches::Backlog;
use crate::limits::byte_budget::{ByteBudget, OVERHEAD_BYTES};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// Number of connections that use up the budget if they do not read.
pub(super) const SHARES: usize = 4;
/// How often a wait for capacity checks it. Notifications would mostly come for too little of it.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// What an answer is about, which decides how much capacity there is for it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AnswerKind {
    /// Data that was read, which may be refused and read again. An answer of one piece may exceed the budget by half, so that large answers
    /// that nobody reads do not keep it out.
    Read,
    /// The outcome of a write, which is never refused.
    Written,
    /// Status. It may exceed the budget by as much again: it is needed most when that is used up.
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

/// The capacity that an answer holds, until this is dropped.
pub(crate) struct AnswerCapacity {
    pub(super) budget: Arc<ByteBudget>,
    pub(super) connection: Arc<Connection>,
    pub(super) bytes: usize,
    /// Set for the message of a watch, which counts there and not for its connection's share.
    pub(super) backlog: Option<Arc<Backlog>>,
}

impl AnswerCapacity {
    /// `None`: all answers would take more than `max`, or those of the connection more than `share`, which holds one answer of any size.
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

    /// For the message of a watch. The watch has checked that there is room, but its encoding or other watches may have taken more since.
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

/// Waits until `deadline` for the capacity of an answer that is still to be read. The answer takes its own after that is dropped.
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
