//! Reserves the memory of responses that are held as a whole.

use super::body::CHUNK_BYTES;
use super::client::{CLIENT, Connection};
use crate::limits::ledger::{FULL, Level};
use crate::limits::memory::{Budget, Class, OVERHEAD_BYTES, Reservation, SMALL_BYTES};
use http::Extensions;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tokio::time::{Instant, timeout_at};

/// The level of the shortest reads, which is also that for starting a transaction.
pub(super) const SHORT_LEVEL: Level = 150;
/// The level of an applied transaction's results (BODY-3).
pub(super) const OUTCOME_LEVEL: Level = 175;

/// The kind of a response, which determines how much memory it may use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ResponseKind {
    /// The result of a read, which can safely be repeated. Small ones never wait for large ones.
    Read,
    /// The outcome of a write, which is never rejected.
    Written,
    /// A status response. It has the highest level, because status is needed most when memory is short.
    Status,
    /// The messages of a watch, which have a class of their own.
    Watch,
    /// A response whose frames already hold their memory.
    Streamed,
}

impl ResponseKind {
    /// Returns the level of a response of `bytes`, or `None` if it is never rejected.
    fn level(self, bytes: usize) -> Option<Level> {
        match self {
            ResponseKind::Read if bytes > SMALL_BYTES => Some(FULL),
            ResponseKind::Read if bytes > CHUNK_BYTES => Some(125),
            ResponseKind::Read | ResponseKind::Watch => Some(SHORT_LEVEL),
            ResponseKind::Status => Some(200),
            ResponseKind::Written | ResponseKind::Streamed => None,
        }
    }
}

impl Budget {
    /// Returns an empty reservation for a response to the client that this task serves.
    pub(super) fn empty_response(self: &Arc<Self>) -> Reservation {
        self.empty(Class::Responses).for_connection(Connection::current())
    }

    /// Reserves memory for a response to this task's client, unless it would have to wait.
    pub(crate) fn try_response(self: &Arc<Self>, kind: ResponseKind, bytes: usize) -> Option<Reservation> {
        Some(self.empty_response()).filter(|reservation| reservation.try_cover_response(kind, bytes))
    }

    /// Waits until `deadline` to reserve memory for a read that has yet to run.
    pub(crate) async fn wait_for_read(self: &Arc<Self>, bytes: usize, deadline: Instant) -> Option<Reservation> {
        let (reservation, level) = (self.empty_response(), ResponseKind::Read.level(bytes)?);
        let bytes = bytes.saturating_add(OVERHEAD_BYTES);
        if !reservation.try_grow(bytes, level) {
            // Boxed, because it is rare and would make the future of every request larger.
            Box::pin(timeout_at(deadline, reservation.wait_for(bytes, level))).await.ok()?;
        }
        Some(reservation)
    }

    pub(crate) fn count_rejected_response(&self) {
        self.rejected_responses.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns the number of responses that were rejected for lack of memory.
    pub(crate) fn rejections(&self) -> u64 {
        self.rejected_responses.load(Ordering::Relaxed)
    }
}

impl Reservation {
    /// Returns whether the reservation suffices for a response of `bytes`.
    pub(crate) fn covers_response(&self, bytes: usize) -> bool {
        self.bytes() >= bytes.saturating_add(OVERHEAD_BYTES)
    }

    /// Extends the reservation to a response of `bytes`. Returns `false` if it would have to wait for that.
    pub(super) fn try_cover_response(&self, kind: ResponseKind, bytes: usize) -> bool {
        let total = bytes.saturating_add(OVERHEAD_BYTES);
        let Some(level) = kind.level(bytes) else {
            self.resize(total);
            return true;
        };
        self.try_cover(total, level)
    }

    /// Adjusts the reservation to a message that exists, even if that does not fit. A small excess stays.
    pub(super) fn fit_message(&self, bytes: usize) {
        let total = bytes.saturating_add(OVERHEAD_BYTES);
        if !(total..total.saturating_add(OVERHEAD_BYTES)).contains(&self.bytes()) {
            self.resize(total);
        }
    }

    /// Adjusts the reservation to a finished response. The client may be evicted if it does not read a large one.
    pub(crate) fn into_response(self, bytes: usize) -> Reservation {
        self.fit_message(bytes);
        if bytes > CHUNK_BYTES { self.into_unsent() } else { self }
    }

    /// Leaves the reservation to the frame that this task's response body yields next. If it were released and reserved
    /// again, another request could take the memory in between.
    pub(crate) fn pass_to_next_frame(self) {
        let _ = CLIENT.try_with(|client| client.next_frame.set(Some(self)));
    }

    /// Leaves the reservation to the body of the response that has these extensions.
    pub(crate) fn pass_to_body(self, extensions: &mut Extensions) {
        extensions.insert(Arc::new(self));
    }

    /// Takes the reservation that a handler has [passed to its body](Self::pass_to_body).
    pub(crate) fn take_from(extensions: &mut Extensions) -> Option<Reservation> {
        extensions.remove::<Arc<Reservation>>().and_then(Arc::into_inner)
    }
}
