//! The byte budget, which limits the memory that a node holds for request bodies or responses, and the deadline for
//! receiving a body.
//!
//! A body reserves capacity as it arrives and releases it when its request completes. Only fully received requests
//! occupy admission slots, so without this budget a few connections with many unfinished bodies could exhaust memory.
//! Bytes that the node has not read yet are out of scope, because HTTP flow control limits them per connection.
//!
//! **Invariant.** BODY-1: reading a truncated body fails, however the connection ended. In two cases hyper reports a
//! truncated body as complete: after a reset with `NO_ERROR`, and after closing the connection itself because the
//! client did not respond to pings.

use super::ledger::Ledger;
use super::responses::Holders;
use bytes::Bytes;
use http::{Request, Version};
use hyper::body::{Body, Frame, Incoming, SizeHint};
use mareedb_api::{ApiError, ErrorCode};
use mareedb_planted::planted;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::{Instant, Sleep, sleep_until};

/// Bytes charged for each request or response in addition to its body. This bounds the number of empty messages.
pub(crate) const OVERHEAD_BYTES: usize = 4 << 10;

/// A limit on the number of bytes held at any one time.
#[derive(Debug)]
pub struct ByteBudget {
    pub(crate) ledger: Ledger,
    /// The clients that a waiting response may disconnect.
    pub(crate) holders: Holders,
    max: usize,
    rejections: AtomicU64,
    /// Whether a task waits for `released`.
    is_awaited: AtomicBool,
    released: Notify,
}

/// Capacity reserved for a request, released on drop.
#[derive(Debug)]
pub struct RequestCapacity {
    budget: Arc<ByteBudget>,
    bytes: AtomicUsize,
}

impl ByteBudget {
    /// Creates a budget of `max` bytes.
    pub fn new(max: usize) -> Arc<ByteBudget> {
        let (ledger, rejections, is_awaited, released) = Default::default();
        Arc::new(ByteBudget { ledger, holders: Holders::default(), max, rejections, is_awaited, released })
    }

    /// Reserves capacity for a request whose body has not arrived yet. Returns `None` if the budget is exhausted.
    pub fn reserve_request(self: &Arc<Self>) -> Option<Arc<RequestCapacity>> {
        let capacity = Arc::new(RequestCapacity { budget: self.clone(), bytes: AtomicUsize::new(0) });
        capacity.grow(OVERHEAD_BYTES).then_some(capacity)
    }

    /// Waits until a request of `bytes` fits without the total exceeding `max`.
    pub(crate) async fn wait_for_request(self: &Arc<Self>, bytes: usize, max: usize) -> Arc<RequestCapacity> {
        let capacity = RequestCapacity { budget: self.clone(), bytes: AtomicUsize::new(0) };
        capacity.wait_to_grow(OVERHEAD_BYTES + bytes, max).await;
        Arc::new(capacity)
    }

    /// Reserves `bytes` of capacity. Returns `false` if the total would exceed `max`.
    pub(crate) fn reserve(&self, bytes: usize, max: usize) -> bool {
        max.checked_sub(bytes).is_some_and(|reserved_max| self.ledger.add_unless_above(bytes, reserved_max))
    }

    /// Releases reserved capacity.
    pub(crate) fn release(&self, bytes: usize) {
        self.ledger.release(bytes);
        if self.is_awaited.load(Ordering::SeqCst) {
            self.is_awaited.store(false, Ordering::SeqCst);
            self.released.notify_waiters();
        }
    }

    /// Size of the budget, in bytes.
    pub(crate) fn max(&self) -> usize {
        self.max
    }

    /// Returns whether a response of `largest` bytes would not fit. The budget is never used to its last byte, so
    /// checking for a smaller size would admit reads whose responses are then rejected.
    pub(crate) fn is_full(&self, largest: usize) -> bool {
        let after = self.ledger.reserved().saturating_add(largest).saturating_add(OVERHEAD_BYTES);
        after > self.max
    }

    /// Counts a rejected response.
    pub(crate) fn count_rejection(&self) {
        self.rejections.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns the number of rejected responses.
    pub(crate) fn rejections(&self) -> u64 {
        self.rejections.load(Ordering::Relaxed)
    }
}

impl RequestCapacity {
    /// Reserves `bytes` of additional capacity. Returns `false` if the budget is exhausted.
    pub(crate) fn grow(&self, bytes: usize) -> bool {
        self.grow_within(bytes, self.budget.max)
    }

    /// Reserves `bytes` of additional capacity, unless the total would exceed `max`.
    pub(crate) fn grow_within(&self, bytes: usize, max: usize) -> bool {
        let is_reserved = self.budget.reserve(bytes, max);
        if is_reserved {
            self.bytes.fetch_add(bytes, Ordering::Relaxed);
        }
        is_reserved
    }

    /// Changes the capacity, which must not be shared, to `bytes`. Returns `false` if the budget is exhausted.
    fn resize(&self, bytes: usize) -> bool {
        let before = self.bytes.fetch_min(bytes, Ordering::Relaxed);
        if before > bytes {
            self.budget.release(before - bytes);
        }
        before >= bytes || self.grow(bytes - before)
    }

    /// Waits until `bytes` of additional capacity fit without the total exceeding `max`, and reserves them.
    pub(crate) async fn wait_to_grow(&self, bytes: usize, max: usize) {
        loop {
            let released = self.budget.released.notified();
            self.budget.is_awaited.store(true, Ordering::SeqCst);
            if self.grow_within(bytes, max) {
                return;
            }
            released.await;
        }
    }
}

impl Drop for RequestCapacity {
    fn drop(&mut self) {
        self.budget.release(self.bytes.load(Ordering::Relaxed));
    }
}

/// The capacity of a long-lived stream's buffer. A small buffer needs none, so that leases are renewed even under
/// overload.
#[derive(Default)]
pub(crate) struct BufferCapacity(Option<Arc<RequestCapacity>>);

impl BufferCapacity {
    /// Adjusts the reservation to the size of the buffer. Returns `false` if the budget is exhausted.
    pub(crate) fn resize(&mut self, budget: &Arc<ByteBudget>, bytes: usize) -> bool {
        if bytes <= OVERHEAD_BYTES {
            self.0 = None;
            return true;
        }
        // The reservation is adjusted in place, because another thread could take what is released.
        let capacity = self.0.take().or_else(|| budget.reserve_request());
        self.0 = capacity.filter(|capacity| capacity.resize(OVERHEAD_BYTES + bytes));
        self.0.is_some()
    }
}

/// A request body that reserves capacity as it arrives and must be complete by a deadline. Its errors carry an
/// [`ApiError`].
#[derive(Debug)]
pub struct Metered<B = Incoming> {
    body: B,
    /// The reserved capacity, or `None` if the request has no body.
    capacity: Option<Arc<RequestCapacity>>,
    until: Instant,
    /// The deadline timer, created when the body first has to wait.
    timer: Option<Pin<Box<Sleep>>>,
    /// Whether the protocol marks the end of the body explicitly, as HTTP/2 does with END_STREAM.
    has_end_flag: bool,
}

impl<B: Body> Metered<B> {
    /// Wraps the request's body so that it is metered and must be complete by `until`.
    pub fn request(request: Request<B>, capacity: Option<Arc<RequestCapacity>>, until: Instant) -> Request<Metered<B>> {
        let has_end_flag = request.version() == Version::HTTP_2;
        request.map(|body| Metered { body, capacity, until, timer: None, has_end_flag })
    }

    /// Extends the deadline by a time during which the node has not read the body.
    pub(crate) fn postpone(&mut self, delay: Duration) {
        self.until += delay;
    }

    /// Returns whether a body that has ended is complete: all content-length bytes have arrived and, over HTTP/2, so
    /// has END_STREAM. hyper itself waits for the terminator of a chunked HTTP/1.1 body.
    fn is_complete(&self) -> bool {
        self.body.size_hint().lower() == 0 && (!self.has_end_flag || self.body.is_end_stream())
    }
}

impl<B: Body<Data = Bytes> + Unpin> Body for Metered<B>
where
    B::Error: std::error::Error + Send + Sync + 'static,
{
    type Data = Bytes;
    type Error = tonic::Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, tonic::Status>>> {
        let Poll::Ready(frame) = Pin::new(&mut self.body).poll_frame(context) else {
            let until = self.until;
            let timer = self.timer.get_or_insert_with(|| Box::pin(sleep_until(until)));
            if timer.deadline() != until {
                timer.as_mut().reset(until);
            }
            return timer.as_mut().poll(context).map(|()| Some(Err(timed_out().to_status())));
        };
        planted!(EarlyEndAccepted if frame.is_none() => return Poll::Ready(None));
        Poll::Ready(match frame {
            None => (!self.is_complete()).then(|| Err(truncated("the stream ended early"))),
            Some(Err(error)) => Some(Err(truncated(error))),
            Some(Ok(frame)) => {
                let bytes = frame.data_ref().map_or(0, Bytes::len);
                let has_capacity = self.capacity.as_ref().is_none_or(|capacity| capacity.grow(bytes));
                Some(if has_capacity { Ok(frame) } else { Err(no_capacity().to_status()) })
            }
        })
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// Returns the error for a truncated body (BODY-1). The code matters, because tonic treats a request that ends with
/// `CANCELLED` as complete.
fn truncated(reason: impl std::fmt::Display) -> tonic::Status {
    ApiError::bad_request(format!("the request was not executed because its body is incomplete: {reason}"))
        .with_remedy("Send the whole request again.")
        .to_status()
}

/// Returns the error for a body that does not arrive in time.
pub(crate) fn timed_out() -> ApiError {
    ApiError::bad_request("the request was not executed: its body did not arrive in time")
        .with_remedy("Send the request again, and complete its body within limits.timeout_ms_max.")
}

/// Returns the error for a body that does not fit in the budget.
pub fn no_capacity() -> ApiError {
    ApiError::new(
        ErrorCode::Overloaded,
        "this node is overloaded: the bodies of requests in flight have reached their memory limit",
    )
}

#[cfg(test)]
mod tests;
