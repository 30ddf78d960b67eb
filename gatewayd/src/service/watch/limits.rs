//! Limits the number of a node's watches, and the memory of their ranges.

use super::feed::Feeds;
use super::space::KeySpace;
use crate::limits::ledger::FULL;
use crate::limits::memory::{Class, Reservation};
use mareedb_api::{ApiError, ErrorCode};
use mareedb_config::Limits;
use mareedb_ipc::wire::stable::local_query::Filter;
use std::sync::Arc;

/// The memory overhead of a range in the filter and the index, excluding its bounds.
const RANGE_BYTES: u64 = 400;
/// The memory budget for ranges, per watch that `limits.watches_max` allows.
const RANGES_BYTES_PER_WATCH: u64 = 5 << 10;
/// The minimum total budget for ranges, which fits several of the largest watches.
const RANGES_BYTES_MIN: u64 = 4 << 20;
/// The memory of an idle watch without its ranges. A native one also has a stream of about that size.
const WATCH_BYTES: usize = 2 << 10;

/// The resources used by this node's watches.
#[derive(Default)]
pub(super) struct Usage {
    pub(super) watches: u64,
    ranges_bytes: u64,
}

/// One watch's share of the limits, released on drop.
pub(crate) struct WatchSlot {
    pub(super) feeds: Arc<Feeds>,
    ranges_bytes: u64,
    _memory: Reservation,
}

impl WatchSlot {
    /// Admits a watch.
    ///
    /// # Errors
    /// Returns OVERLOADED if a limit has been reached.
    pub(crate) fn acquire(feeds: &Arc<Feeds>, filter: &Filter) -> Result<WatchSlot, ApiError> {
        let ranges_bytes: u64 =
            filter.ranges().iter().map(|(start, end)| RANGE_BYTES + (start.len() + end.len()) as u64).sum();
        let watches_max = feeds.router.config.limits.watches_max;
        let bytes_max = watches_max.saturating_mul(RANGES_BYTES_PER_WATCH).max(RANGES_BYTES_MIN);
        let mut usage = feeds.usage.lock();
        // etcd has no limit on watches, so only memory limits its clients unless the setting was lowered.
        let is_etcd = feeds.space == KeySpace::Etcd;
        let is_exempt = is_etcd && watches_max >= Limits::default().watches_max;
        if usage.watches >= watches_max && !is_exempt {
            let reason = format!("this node has reached its limit of {watches_max} watches (limits.watches_max)");
            return Err(ApiError::new(ErrorCode::Overloaded, reason)
                .with_remedy("Open the watch on another node, or combine several ranges into one watch."));
        }
        if usage.ranges_bytes + ranges_bytes > bytes_max && !is_exempt {
            let reason = format!(
                "this node has reached its memory limit of {} MiB for watch ranges (derived from limits.watches_max)",
                bytes_max >> 20
            );
            return Err(ApiError::new(ErrorCode::Overloaded, reason)
                .with_remedy("Open the watch on another node, or watch a prefix instead of many keys."));
        }
        let bytes = usize::try_from(ranges_bytes).unwrap_or(0) + if is_etcd { WATCH_BYTES } else { 2 * WATCH_BYTES };
        let memory = feeds.router.memory.try_reserve(Class::Calls, bytes, FULL).ok_or_else(|| {
            ApiError::new(ErrorCode::Overloaded, "this node has no memory for another watch")
                .with_remedy("Open the watch on another node, or give this node more memory.")
        })?;
        usage.watches += 1;
        usage.ranges_bytes += ranges_bytes;
        Ok(WatchSlot { feeds: feeds.clone(), ranges_bytes, _memory: memory })
    }
}

impl Drop for WatchSlot {
    fn drop(&mut self) {
        let mut usage = self.feeds.usage.lock();
        usage.watches -= 1;
        usage.ranges_bytes -= self.ranges_bytes;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::router::tests::TestNode;
    use bytes::Bytes;
    use mareedb_api::keys::next_key;
    use mareedb_config::Config;

    #[tokio::test]
    async fn only_memory_limits_the_number_of_etcd_watches() {
        let mut config = Config::default();
        config.limits.memory_bytes = 1 << 30;
        let (node, filter) = (TestNode::new(config), Filter::all());
        let (native, etcd) = (&node.services.watches.feeds, &node.services.watches.etcd_feeds);
        for (feeds, thousands) in [(native, 20..21), (etcd, 100..200)] {
            let all: Vec<_> = std::iter::from_fn(|| WatchSlot::acquire(feeds, &filter).ok()).collect();
            assert!(thousands.contains(&(all.len() / 1_000)), "{}", all.len());
        }
    }

    #[tokio::test]
    async fn wide_watches_reach_the_memory_limit_before_the_count_limit() {
        let node = TestNode::new(Config::default());
        let range = |number| (Bytes::from(format!("key/{number:04}")), next_key(format!("key/{number:04}").as_bytes()));
        let wide = Filter::new((0..1_024).map(range).collect(), None);
        let mut all: Vec<_> =
            std::iter::from_fn(|| WatchSlot::acquire(&node.services.watches.feeds, &wide).ok()).take(1_000).collect();
        assert!((200..300).contains(&all.len()), "{}", all.len());
        all.pop();
        assert!(WatchSlot::acquire(&node.services.watches.feeds, &wide).is_ok());
    }
}
