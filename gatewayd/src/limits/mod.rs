//! Limits on the work that a node accepts: by load, memory and rate, after a pause, and during shutdown.

pub mod admission;
pub mod byte_budget;
pub(crate) mod decoding;
pub(crate) mod large_values;
pub(crate) mod ledger;
pub(crate) mod memory;
pub(crate) mod offloading;
pub mod pauses;
pub(crate) mod places;
pub(crate) mod rate;
pub(crate) mod request_queue;
pub mod responses;
pub mod shutdown;
pub(crate) mod sizes;
pub(crate) mod uploads;

/// The maximum number of concurrent requests per HTTP/2 connection.
pub(crate) const STREAMS_MAX: u32 = 256;
