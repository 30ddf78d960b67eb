//! The byte budget: how many bytes of request bodies, or of answers, a node holds at once; and the time limit of a body.
//!
//! A body takes capacity as it arrives, and releases it when its request is answered. Slots among the requests in flight are only taken by
//! complete requests, so that without this a few connections with many unfinished bodies would take all memory. Non-goals: bytes that
//! nobody has read yet, which HTTP's flow control limits by connection.
//!
//! **Invariant.** BODY-1: a body that breaks off is an error for whoever reads it, however the connection ended. hyper reports some of these
//! ends as if the body were whole: a reset with `NO_ERROR`, and a connection that it closed itself because the client answered no pings.

use bytes::Bytes;
use http::{Request, Version};
use hyper::body::{Body, Frame, Incoming, SizeHint};
use mareedb_api::{ApiError, ErrorCode};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::task::{Context, Poll};
use tokio::time::{Instant, Sleep, sleep_until};

/// Bytes that a request or answer takes beside its body, which limits the number of empty ones.
pub(crate) const OVERHEAD_BYTES: usize = 4 << 10;

/// A limit of the bytes that are held at once.
#[derive(Debug)]
pub struct ByteBudget {
    taken: AtomicUsize,
    max: usize,
    refusals: AtomicU64,
}

/// The capacity that a request holds, until this is dropped.
#[derive(Debug)]
pub struct RequestCapacity {
    budget: Arc<ByteBudget>,
    bytes: AtomicUsize,
}

impl ByteBudget {
    /// A budget of `max` bytes.
    pub fn new(max: usize) -> Arc<ByteBudget> {
        Arc::new(ByteBudget { taken: AtomicUsize::new(0), max, refusals: AtomicU64::new(0) })
    }

    /// Takes capacity for a request whose body is still to come, if there is any.
    pub fn take_request(self: &Arc<Self>) -> Option<Arc<RequestCapacity>> {
        let capacity = Arc::new(RequestCapacity { budget: self.clone(), bytes: AtomicUsize::new(0) });
        capacity.grow(OVERHEAD_BYTES).then_some(capacity)
    }

    /// Takes capacity for so many bytes. `false`: more than `max` would be taken then.
    pub(crate) fn take(&self, bytes: usize, max: usize) -> bool {
        let more = self.taken.fetch_update(Ordering::Relaxed, Ordering::Relaxed, |taken| {
            let after = taken.checked_add(bytes)?;
            (after <= max).then_some(after)
        });
        more.is_ok()
    }

    /// Releases capacity that was taken.
    pub(crate) fn release(&self, bytes: usize) {
        self.taken.fetch_sub(bytes, Ordering::Relaxed);
    }

    /// Size of the budget, in bytes.
    pub(crate) fn max(&self) -> usize {
        self.max
    }

    /// Whether there is no capacity for the largest answer. The budget is never used to its last byte, so that a check for less would let
    /// answers be read which are refused then.
    pub(crate) fn is_full(&self, largest: usize) -> bool {
        let taken = self.taken.load(Ordering::Relaxed);
        let after = taken.saturating_add(largest).saturating_add(OVERHEAD_BYTES);
        after > self.max
    }

    /// Counts a refused answer.
    pub(crate) fn count_refusal(&self) {
        self.refusals.fetch_add(1, Ordering::Relaxed);
    }

    /// Number of refused answers.
    pub(crate) fn refusals(&self) -> u64 {
        self.refusals.load(Ordering::Relaxed)
    }
}

impl RequestCapacity {
    /// Takes capacity for so many more bytes; `false`: there is none.
    pub(crate) fn grow(&self, bytes: usize) -> bool {
        let more = self.budget.take(bytes, self.budget.max);
        if more {
            self.bytes.fetch_add(bytes, Ordering::Relaxed);
        }
        more
    }
}

impl Drop for RequestCapacity {
    fn drop(&mut self) {
        self.budget.release(self.bytes.load(Ordering::Relaxed));
    }
}

/// A body that takes capacity as it arrives, within a time limit. Its errors carry an [`ApiError`].
#[derive(Debug)]
pub struct Metered<B = Incoming> {
    body: B,
    /// `None`: there is no body.
    capacity: Option<Arc<RequestCapacity>>,
    until: Instant,
    /// Set at the first wait.
    timer: Option<Pin<Box<Sleep>>>,
    /// HTTP/2 marks the end of a body with a flag of its own, END_STREAM.
    has_end_flag: bool,
}

impl<B: Body> Metered<B> {
    /// The same request with a body that has to be complete by `until`.
    pub fn request(request: Request<B>, capacity: Option<Arc<RequestCapacity>>, until: Instant) -> Request<Metered<B>> {
        let has_end_flag = request.version() == Version::HTTP_2;
        request.map(|body| Metered { body, capacity, until, timer: None, has_end_flag })
    }

    /// Whether a body that has ended is complete: its content-length has come, and over HTTP/2 END_STREAM. Chunks over HTTP/1.1 have an end
    /// that hyper waits for itself.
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
            return timer.as_mut().poll(context).map(|()| Some(Err(late().to_status())));
        };
        Poll::Ready(match frame {
            None => (!self.is_complete()).then(|| Err(broken_off("its end is missing"))),
            Some(Err(broken)) => Some(Err(broken_off(broken))),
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

/// The error of a body that broke off (BODY-1). The code matters: tonic takes a request that ends with `CANCELLED` for complete.
fn broken_off(why: impl std::fmt::Display) -> tonic::Status {
    ApiError::bad_request(format!("the request's body broke off, nothing was done: {why}"))
        .with_remedy("Send the whole request again.")
        .to_status()
}

/// The error of a body that does not come in time.
pub(crate) fn late() -> ApiError {
    ApiError::bad_request("the request's body did not come in time; nothing was done")
}

/// The error when a body finds no capacity.
pub fn no_capacity() -> ApiError {
    ApiError::new(
        ErrorCode::Overloaded,
        "the bodies of the requests in flight take as much memory as this node has for them",
    )
}

#[cfg(test)]
mod tests;
