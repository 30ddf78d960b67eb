//! Limits the memory of request bodies, and the time for receiving them.
//!
//! A body reserves memory as it arrives and releases it when its request completes. Only fully received requests occupy
//! admission slots, so a few connections with many unfinished bodies could otherwise exhaust memory. Bytes that the
//! node has not read yet are out of scope, because HTTP flow control limits them per connection.
//!
//! **Invariant.** BODY-1: reading a truncated body fails, however the connection ended. In two cases hyper reports a
//! truncated body as complete: after a reset with `NO_ERROR`, and after closing the connection itself because the
//! client did not respond to pings.

mod queue;
mod uploads;

pub(crate) use queue::{CALL_BYTES, Need};
pub(crate) use uploads::Uploads;

use super::ledger::FULL;
use super::memory::{Budget, Class, OVERHEAD_BYTES, Reservation};
use bytes::Bytes;
use http::{Request, Version};
use hyper::body::{Body, Frame, Incoming, SizeHint};
use mareedb_api::{ApiError, ErrorCode};
use mareedb_planted::planted;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::time::{Instant, Sleep, sleep_until};

impl Budget {
    /// Reserves memory for a request whose body has not arrived yet. Returns `None` if there is none.
    pub(crate) fn reserve_request(self: &Arc<Self>) -> Option<Arc<Reservation>> {
        self.try_reserve(Class::Requests, OVERHEAD_BYTES, FULL).map(Arc::new)
    }

    /// Adjusts the reservation of a long-lived stream to the size of its buffer. Returns `false` if that does not fit.
    /// A small buffer needs none, so that leases are renewed even under overload.
    pub(crate) fn cover_buffer(self: &Arc<Self>, reservation: &mut Option<Reservation>, bytes: usize) -> bool {
        if bytes <= OVERHEAD_BYTES {
            *reservation = None;
            return true;
        }
        // The reservation is adjusted in place, because another thread could take what is released.
        let held = reservation.take().unwrap_or_else(|| self.empty(Class::Requests));
        held.shrink_to(OVERHEAD_BYTES + bytes);
        *reservation = held.try_cover(OVERHEAD_BYTES + bytes, FULL).then_some(held);
        reservation.is_some()
    }
}

/// A request body that reserves capacity as it arrives and must be complete by a deadline. Its errors carry an
/// [`ApiError`].
pub(crate) struct Metered<B = Incoming> {
    body: B,
    /// The reserved capacity, or `None` if the request has no body.
    capacity: Option<Arc<Reservation>>,
    until: Instant,
    /// The deadline timer, created when the body first has to wait.
    timer: Option<Pin<Box<Sleep>>>,
    /// Whether the protocol marks the end of the body explicitly, as HTTP/2 does with END_STREAM.
    has_end_flag: bool,
}

impl<B: Body> Metered<B> {
    /// Wraps the request's body so that it is metered and must be complete by `until`.
    pub(crate) fn request(
        request: Request<B>,
        capacity: Option<Arc<Reservation>>,
        until: Instant,
    ) -> Request<Metered<B>> {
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
                let has_capacity = self.capacity.as_ref().is_none_or(|capacity| capacity.try_grow(bytes, FULL));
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
pub(crate) fn no_capacity() -> ApiError {
    ApiError::new(
        ErrorCode::Overloaded,
        "this node is overloaded: the bodies of requests in flight have reached their memory limit",
    )
}

#[cfg(test)]
mod tests;
