//! Limits on the work that a node accepts: by load, memory and rate, after a pause, and during shutdown.

pub mod admission;
pub(crate) mod decoding;
pub(crate) mod ledger;
pub(crate) mod memory;
pub(crate) mod offloading;
pub(crate) mod pacing;
pub mod pauses;
pub(crate) mod rate;
pub(crate) mod requests;
pub mod responses;
pub mod shutdown;
pub(crate) mod sizes;

/// The maximum number of concurrent requests per HTTP/2 connection.
pub(crate) const STREAMS_MAX: u32 = 256;
