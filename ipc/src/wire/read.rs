//! State machine reads, which gatewayd sends to storaged's reader threads.

use super::stable::forwarded::{ReadError, ReadRequest, ReadResponse};
use super::stable::local_query::{LocalQuery, LocalQueryError, LocalQueryResponse};
use serde::{Deserialize, Serialize};
use std::time::{Duration, Instant};

/// A request from gatewayd to a reader thread.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadCall {
    /// The call id, echoed in the reply.
    pub call: u64,
    /// The caller's timeout in milliseconds, measured from when the call was sent. The reader waits at most this long
    /// for `min_index` to be applied.
    pub wait_ms: u32,
    /// Whether to also wait until the requested revision is applied. A query for changes waits until a later revision
    /// exists.
    pub awaits_revision: bool,
    /// The read to perform.
    pub read: Read,
}

/// The operation of a [`ReadCall`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Read {
    /// A read of keys. The response is [`ReadReply::Keys`].
    Keys(ReadRequest),
    /// Any other query. The response is [`ReadReply::LocalQuery`].
    LocalQuery(Box<LocalQuery>),
}

/// A [`ReadCall`] with its send time, which lets a lagging or restarted reader drop calls that have already timed out.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SentReadCall {
    /// The send time in microseconds on the system's monotonic clock, which all processes share.
    pub sent_us: u64,
    /// The read.
    pub call: ReadCall,
}

impl SentReadCall {
    /// Timestamps `call` with the current time.
    pub fn now(call: ReadCall) -> SentReadCall {
        SentReadCall { sent_us: monotonic_us(), call }
    }

    /// Returns the time at which the call times out, which may be in the past.
    pub fn deadline(&self) -> Instant {
        let wait = Duration::from_millis(u64::from(self.call.wait_ms));
        let age = Duration::from_micros(monotonic_us().saturating_sub(self.sent_us));
        let now = Instant::now();
        (now + wait).checked_sub(age).unwrap_or(now)
    }
}

/// Returns the system's monotonic time in microseconds. This bypasses the simulated clock, because simulations have no
/// reader threads.
fn monotonic_us() -> u64 {
    let now =
        nix::time::clock_gettime(nix::time::ClockId::CLOCK_MONOTONIC).expect("CLOCK_MONOTONIC should be available");
    u64::try_from(Duration::from(now).as_micros()).unwrap_or(u64::MAX)
}

/// A message from a reader thread to gatewayd.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReadReply {
    /// The first message of each run of a reader. gatewayd must then resend all pending calls.
    Up {
        /// Number of times the reader has attached to this ring.
        attachment: u64,
    },
    /// The response to [`Read::Keys`].
    Keys {
        /// The call id from the request.
        call: u64,
        /// The result of the read.
        result: Result<ReadResponse, ReadError>,
    },
    /// The response to [`Read::LocalQuery`].
    LocalQuery {
        /// The call id from the request.
        call: u64,
        /// The result of the query.
        result: Result<LocalQueryResponse, LocalQueryError>,
    },
}
