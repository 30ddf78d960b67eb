//! Limits the number of a node's watches, and the memory of their ranges.

use super::feed::Feeds;
use super::space::KeySpace;
use crate::limits::sizes::memory_bytes;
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
/// The memory of an idle watch without its ranges, and that of its stream.
const WATCH_BYTES: u64 = 2 << 10;
const STREAM_BYTES: u64 = 5 << 10;
/// etcd has no limit on watches. Unless `limits.watches_max` was lowered, its clients may therefore exceed that setting
/// while all watches take less than the node's memory divided by this number.
const MEMORY_DIVISOR: u64 = 4;

/// The resources used by this node's watches.
#[derive(Default)]
pub(super) struct Usage {
    pub(super) watches: u64,
    ranges_bytes: u64,
    total_bytes: u64,
}

/// One watch's share of the limits, released on drop.
pub(crate) struct Reservation {
    pub(super) feeds: Arc<Feeds>,
    ranges_bytes: u64,
    total_bytes: u64,
}

impl Reservation {
    /// Reserves capacity for a watch, and for its stream if it is the first on that.
    ///
    /// # Errors
    /// Returns OVERLOADED if a limit has been reached.
    pub(crate) fn acquire(feeds: &Arc<Feeds>, filter: &Filter, is_first: bool) -> Result<Reservation, ApiError> {
        let ranges_bytes: u64 =
            filter.ranges().iter().map(|(start, end)| RANGE_BYTES + (start.len() + end.len()) as u64).sum();
        let watches_max = feeds.router.config.limits.watches_max;
        let bytes_max = watches_max.saturating_mul(RANGES_BYTES_PER_WATCH).max(RANGES_BYTES_MIN);
        let mut usage = feeds.usage.lock();
        let total_bytes = WATCH_BYTES + ranges_bytes + if is_first { STREAM_BYTES } else { 0 };
        let is_exempt = feeds.space == KeySpace::Etcd
            && watches_max >= Limits::default().watches_max
            && usage.total_bytes + total_bytes <= memory_bytes(&feeds.router.config) / MEMORY_DIVISOR;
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
        usage.watches += 1;
        usage.total_bytes += total_bytes;
        usage.ranges_bytes += ranges_bytes;
        Ok(Reservation { feeds: feeds.clone(), ranges_bytes, total_bytes })
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        let mut usage = self.feeds.usage.lock();
        usage.watches -= 1;
        usage.total_bytes -= self.total_bytes;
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
        for (feeds, is_first, thousands) in [(native, true, 20), (etcd, true, 35), (etcd, false, 109)] {
            let all: Vec<_> = std::iter::from_fn(|| Reservation::acquire(feeds, &filter, is_first).ok()).collect();
            assert_eq!(all.len() / 1_000, thousands);
        }
    }

    #[tokio::test]
    async fn wide_watches_reach_the_memory_limit_before_the_count_limit() {
        let node = TestNode::new(Config::default());
        let range = |number| (Bytes::from(format!("key/{number:04}")), next_key(format!("key/{number:04}").as_bytes()));
        let wide = Filter::new((0..1_024).map(range).collect(), None);
        let mut all: Vec<_> =
            std::iter::from_fn(|| Reservation::acquire(&node.services.watches.feeds, &wide, true).ok())
                .take(1_000)
                .collect();
        assert!((200..300).contains(&all.len()), "{}", all.len());
        all.pop();
        assert!(Reservation::acquire(&node.services.watches.feeds, &wide, true).is_ok());
    }
}
