//! Reads of a replica's state machine: gatewayd asks a reader thread of storaged.

use super::lasting::forwarded::{ReadError, ReadRequest, ReadResponse};
use super::lasting::inquiry::{Answer, Inquiry, InquiryError};
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// A read that gatewayd asks a reader thread for.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadCall {
    /// Number of the call, which the reply repeats.
    pub call: u64,
    /// How long somebody waits for the reply, in milliseconds from when the call was sent. The reader waits so long for
    /// `min_index` to be applied, and drops the call after it.
    pub wait_ms: u32,
    /// Whether to wait also until the requested revision is applied; of changes: until there is a later one.
    pub awaits_revision: bool,
    /// What is asked.
    pub read: Read,
}

/// What a reader is asked for.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Read {
    /// Group, keys and revision. [`ReadReply::Reply`] answers it.
    Keys(ReadRequest),
    /// Anything else. [`ReadReply::Answer`] answers it.
    Inquiry(Box<Inquiry>),
}

/// What gatewayd sends to a reader: a call with the time when it was sent, so that a reader that is behind, or started after it,
/// drops calls for whose reply nobody waits any more.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SentReadCall {
    /// When it was sent, in microseconds of the machine's monotonic clock, which its processes share.
    pub sent_us: u64,
    /// The read.
    pub call: ReadCall,
}

impl SentReadCall {
    /// A call that is sent now.
    pub fn now(call: ReadCall) -> SentReadCall {
        SentReadCall { sent_us: machine_us(), call }
    }

    /// How much longer somebody waits for the reply.
    pub fn left(&self) -> Duration {
        let wait = Duration::from_millis(u64::from(self.call.wait_ms));
        let age = Duration::from_micros(machine_us().saturating_sub(self.sent_us));
        wait.saturating_sub(age)
    }
}

/// The machine's clock and not the simulation's, in which there are no readers.
fn machine_us() -> u64 {
    let now = nix::time::clock_gettime(nix::time::ClockId::CLOCK_MONOTONIC).expect("CLOCK_MONOTONIC is always there");
    u64::try_from(Duration::from(now).as_micros()).unwrap_or(u64::MAX)
}

/// What a reader sends to gatewayd.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReadReply {
    /// The first message of each run of a reader: calls without a reply must be sent again.
    Up {
        /// How often the reader has attached to this ring.
        attachment: u64,
    },
    /// The reply to a call.
    Reply {
        /// Number of the call that is answered.
        call: u64,
        /// What was read, or why nothing was.
        result: Result<ReadResponse, ReadError>,
    },
    /// The reply to an inquiry.
    Answer {
        /// Number of the call that is answered.
        call: u64,
        /// The answer, or why there is none.
        result: Result<Answer, InquiryError>,
    },
}
