//! Bounds the number of etcd calls, and thereby the memory of their state. They queue instead of being shed, because
//! etcd clients do not retry.

use super::sizes::memory_bytes;
use mareedb_config::Config;
use std::sync::Arc;
use tokio::sync::Semaphore;

/// A node accepts one unary call for this much of its memory. A waiting call takes about a quarter of it.
const MEMORY_BYTES_PER_CALL: u64 = 48 << 10;
/// The number of long-lived calls that a node accepts in addition to one for each watch.
const OTHER_LONG_LIVED_CALLS_MAX: u64 = 1 << 16;

/// Has one permit for each further call that the node accepts.
pub(crate) struct Places {
    /// For unary calls, whether they are executing or waiting for an admission slot. Native requests take one while
    /// they wait for memory.
    pub(crate) queued: Arc<Semaphore>,
    /// For long-lived calls, which hold neither an admission slot nor body capacity.
    pub(crate) long_lived: Arc<Semaphore>,
}

impl Places {
    pub(crate) fn new(config: &Config) -> Places {
        let queued = (memory_bytes(config) / MEMORY_BYTES_PER_CALL).max(config.limits.requests_in_flight_max);
        let long_lived = config.limits.watches_max.saturating_add(OTHER_LONG_LIVED_CALLS_MAX);
        let [queued, long_lived] = [queued, long_lived].map(|calls| {
            Arc::new(Semaphore::new(usize::try_from(calls).unwrap_or(usize::MAX).min(Semaphore::MAX_PERMITS)))
        });
        Places { queued, long_lived }
    }
}
