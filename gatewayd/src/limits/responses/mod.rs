//! How much of answers a node holds at once, and how long it waits for clients that do not read them.
//!
//! An answer takes capacity of the byte budget until it is written to the socket. Its request's slot is released as soon as the answer is
//! known, so that without this a few clients that do not read would take all memory. No connection takes more than its share.
//!
//! It is written in pieces, each of which shows that the client still reads. While HTTP/2's window is shut hyper polls no body, so that the
//! task around it watches: a client that has read nothing of an answer for as long as a request may take loses the stream, or the
//! connection if the stream has ended or stays in spite of a reset. Non-goals: what the kernel buffers; how fast a client reads.

mod body;
mod capacity;
mod client;
#[cfg(test)]
mod tests;
mod watchdog;
mod watches;

pub use body::AnswerBody;
pub use capacity::AnswerKind;
pub(crate) use capacity::{AnswerCapacity, POLL_INTERVAL, wait_for_capacity};
pub(crate) use client::late_at;
pub use client::{ClientAnswers, OpenRequest};
pub use watchdog::{StreamExecutor, Watchdog};
pub use watches::WatchBudget;

use mareedb_api::{ApiError, ErrorCode};

/// The error when there is no capacity for an answer.
pub fn no_capacity() -> ApiError {
    ApiError::new(
        ErrorCode::Overloaded,
        "the answers that clients have not read yet take as much memory as this node has for them, or those of this connection its share of that",
    )
}
