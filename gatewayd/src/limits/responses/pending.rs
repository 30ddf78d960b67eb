//! Lets a native request wait for the memory of its response (ADR 64).
//!
//! **Invariant.** BODY-2: a request holds neither memory nor an admission slot while it waits, and only a small
//! response can pass it. A result that does not fit is therefore dropped, and read again once it is the request's turn.

use super::kinds::ResponseKind;
use super::no_capacity;
use super::records::Records;
use crate::limits::ledger::SPARE;
use crate::limits::memory::{Budget, CALL_LEVEL, Class, OVERHEAD_BYTES, Reservation};
use crate::limits::requests::CALL_BYTES;
use mareedb_api::ApiError;
use prost::Message;
use std::pin::{Pin, pin};
use std::sync::Arc;
use tokio::time::Instant;

/// A request waits for all but this fraction of its time, so that enough remains to execute it.
const EXECUTION_DIVISOR: u32 = 10;

/// A response, and the capacity that has been reserved for it, if any.
pub(crate) struct Charged<T>(pub(crate) T, pub(crate) Option<Reservation>);

impl<T> Charged<T> {
    /// Converts the response.
    pub(crate) fn map<U>(self, convert: impl FnOnce(T) -> U) -> Charged<U> {
        Charged(convert(self.0), self.1)
    }
}

/// A response that has yet to be read, with its deadline and its memory. If none is free, the request queues.
pub(crate) struct PendingResponse<'a> {
    budget: &'a Arc<Budget>,
    deadline: Instant,
    capacity: Option<Reservation>,
    /// The size of the last result, if it did not fit.
    missed_bytes: Option<usize>,
    records: Records,
}

impl<'a> PendingResponse<'a> {
    pub(crate) fn new(budget: &'a Arc<Budget>, deadline: Instant) -> PendingResponse<'a> {
        PendingResponse { budget, deadline, capacity: None, missed_bytes: None, records: Records::default() }
    }

    pub(crate) fn deadline(&self) -> Instant {
        self.deadline
    }

    /// Returns the time that the request has left. It is at least 1, because 0 selects the default timeout.
    pub(crate) fn timeout_ms(&self) -> u64 {
        let left = self.deadline.saturating_duration_since(Instant::now());
        u64::try_from(left.as_micros().div_ceil(1000)).unwrap_or(u64::MAX).max(1)
    }

    /// Returns whether the request holds capacity for `bytes`, after taking it if the budget is mostly free.
    pub(crate) fn take_spare(&mut self, bytes: usize) -> bool {
        if !self.capacity.as_ref().is_some_and(|capacity| capacity.covers_response(bytes)) {
            self.release();
            self.capacity = Some(self.budget.empty_response()).filter(|it| it.try_grow(bytes + OVERHEAD_BYTES, SPARE));
        }
        self.capacity.is_some()
    }

    /// Charges a result that has been read. If this returns `false`, drop the result, [wait](Self::wait) and read
    /// again.
    pub(crate) fn cover(&mut self, bytes: usize) -> bool {
        let capacity = self.capacity.take().unwrap_or_else(|| self.budget.empty_response());
        self.capacity = capacity.try_cover_response(ResponseKind::Read, bytes).then_some(capacity);
        self.missed_bytes = self.capacity.is_none().then_some(bytes);
        self.capacity.is_some()
    }

    /// Runs a read whose result may be dropped. Its audit records are written only if no [wait](Self::wait) follows.
    pub(crate) fn attempt<F: Future>(&mut self, read: Pin<&mut F>) -> impl Future<Output = F::Output> {
        self.records.collect(read)
    }

    /// Returns whether the last result did not fit.
    pub(crate) fn has_missed(&self) -> bool {
        self.missed_bytes.is_some()
    }

    /// Gives up the capacity that the request holds.
    pub(crate) fn release(&mut self) {
        self.capacity = None;
    }

    /// Waits for the capacity of `bytes`, or of the last result if that was larger and did not fit.
    ///
    /// # Errors
    /// Returns `OVERLOADED` if too many requests wait, or shortly before the deadline.
    pub(crate) async fn wait(&mut self, bytes: usize) -> Result<(), ApiError> {
        self.release();
        let bytes = bytes.max(self.missed_bytes.take().unwrap_or(0));
        self.capacity = self.budget.try_response(ResponseKind::Read, bytes);
        if self.capacity.is_none()
            && let Some(_call) = self.budget.try_reserve(Class::Calls, CALL_BYTES, CALL_LEVEL)
        {
            let left = self.deadline.saturating_duration_since(Instant::now());
            let until = self.deadline - left / EXECUTION_DIVISOR;
            self.capacity = self.budget.wait_for_read(bytes, until).await;
        }
        if self.capacity.is_none() {
            self.budget.count_rejected_response();
            self.records.fail(&no_capacity());
            return Err(no_capacity());
        }
        self.records.discard();
        Ok(())
    }

    /// Repeats a read until its result fits. `read` gets the remaining time in milliseconds.
    ///
    /// # Errors
    /// Returns the error of the read or of the [wait](Self::wait).
    pub(crate) async fn read<T: Message, F: Future<Output = Result<T, ApiError>>>(
        mut self,
        read: impl Fn(u64) -> F,
    ) -> Result<Charged<T>, ApiError> {
        loop {
            let timeout_ms = self.timeout_ms();
            let response = self.attempt(pin!(read(timeout_ms))).await?;
            if self.cover(response.encoded_len()) {
                return Ok(self.finish(response));
            }
            drop(response);
            self.wait(0).await?;
        }
    }

    /// Returns the capacity that the request holds.
    pub(crate) fn into_capacity(self) -> Option<Reservation> {
        self.capacity
    }

    /// Hands the capacity over to the response.
    pub(crate) fn finish<T>(self, response: T) -> Charged<T> {
        Charged(response, self.capacity)
    }
}
