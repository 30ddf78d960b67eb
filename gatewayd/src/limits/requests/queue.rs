//! Lets etcd requests wait for the memory of their bodies, because their clients do not retry a rejection.
//!
//! **Invariant.** ETCD-17: a request reserves its whole size at once, and holds no memory for requests while it waits.
//! Otherwise partly received ones could fill it and wait for each other. What has arrived of a waiting request counts
//! as the state of its call.

use crate::limits::ledger::Level;
use crate::limits::memory::{Budget, CALL_LEVEL, Class, OVERHEAD_BYTES, Reservation, SMALL_BYTES};
use crate::limits::responses::Connection;
use std::sync::Arc;
use tokio::time::{Instant, timeout_at};

/// The state of a call that is executing or waiting, without its body.
pub(crate) const CALL_BYTES: usize = 12 << 10;
/// Large requests leave room for small ones, and all leave room for native requests, which cannot wait.
const LARGE_LEVEL: Level = 75;
const SMALL_LEVEL: Level = 87;
/// The level of a request that has arrived, and needs a little more memory to be decoded. It goes first, because the
/// queue would otherwise fill with whole bodies.
const DECODING_LEVEL: Level = 94;

/// The memory that a request needs, as far as its body has shown that.
#[derive(Clone, Copy)]
pub(crate) struct Need {
    pub(crate) bytes: usize,
    /// The most that is in memory while the request waits.
    pub(crate) waiting_bytes: usize,
    /// Whether the whole message has arrived, so that `bytes` will not grow again.
    pub(crate) is_complete: bool,
}

impl Budget {
    /// Makes `reservation` cover a request's need. Returns `false` if too many requests wait, or at the deadline.
    pub(crate) async fn cover_request(self: &Arc<Self>, reservation: &Reservation, need: Need, until: Instant) -> bool {
        let max = self.max(Class::Requests);
        let bytes = (OVERHEAD_BYTES + need.bytes).min(max / 4 * 3);
        let is_decoding = need.is_complete && bytes.saturating_sub(reservation.bytes()) <= max / 16;
        let level = match need.bytes {
            _ if is_decoding => DECODING_LEVEL,
            ..=SMALL_BYTES => SMALL_LEVEL,
            _ => LARGE_LEVEL,
        };
        if reservation.try_cover(bytes, level) {
            return true;
        }
        let waiting = self.empty(Class::Calls);
        let _waiting = if is_decoding {
            // No other request is admitted before this one, which bounds these bytes.
            waiting.resize(need.waiting_bytes);
            waiting
        } else {
            let waiting = waiting.for_connection(Connection::current());
            if !waiting.try_grow(need.waiting_bytes, CALL_LEVEL) {
                return false;
            }
            waiting
        };
        // Boxed, because it is rare and would make the future of every request larger.
        Box::pin(timeout_at(until, reservation.wait_for(bytes, level))).await.is_ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::limits::ledger::FULL;
    use futures::{FutureExt, poll};
    use std::iter::from_fn;
    use std::pin::pin;
    use std::time::Duration;

    fn need(bytes: usize) -> Need {
        Need { bytes, waiting_bytes: 64 << 10, is_complete: false }
    }

    fn after(seconds: u64) -> Instant {
        Instant::now() + Duration::from_secs(seconds)
    }

    async fn request(budget: &Arc<Budget>, bytes: usize, seconds: u64) -> Option<Reservation> {
        let reservation = budget.empty(Class::Requests);
        budget.cover_request(&reservation, need(bytes), after(seconds)).await.then_some(reservation)
    }

    #[tokio::test]
    async fn etcd_17_complete_transactions_are_decoded_even_if_the_queue_is_full() {
        let budget = Budget::of_size(1_000_000);
        let admitted: Vec<_> = from_fn(|| request(&budget, 100_000, 60).now_or_never()?).collect();
        let mut later = pin!(request(&budget, 100_000, 60));
        assert!(poll!(&mut later).is_pending());
        let _calls = budget.fill(Class::Calls, CALL_LEVEL);
        let decode = async |reservation| {
            let need = Need { is_complete: true, ..need(160_000) };
            let is_covered = budget.cover_request(&reservation, need, after(60)).await;
            tokio::task::yield_now().await;
            is_covered
        };
        assert_eq!(futures::future::join_all(admitted.into_iter().map(decode)).await, [true; 7]);
        assert!(later.await.is_some());
    }

    #[tokio::test]
    async fn a_burst_leaves_room_for_native_requests() {
        let budget = Budget::of_size(1_000_000);
        let _burst: Vec<_> = from_fn(|| request(&budget, 0, 60).now_or_never()?).collect();
        assert!(budget.reserve_request().unwrap().try_grow(100_000, FULL));
    }

    #[tokio::test]
    async fn large_requests_wait_in_order_while_small_ones_pass() {
        let budget = Budget::of_size(1_000_000);
        let _calls = budget.reserve_anyway(Class::Calls, 1_100_000);
        let first = request(&budget, 600_000, 60).await.unwrap();
        assert!(request(&budget, 600_000, 0).await.is_none());
        let (mut second, mut third) = (pin!(request(&budget, 600_000, 60)), pin!(request(&budget, 100_000, 60)));
        assert!(poll!(&mut second).is_pending() && poll!(&mut third).is_pending());
        assert!(request(&budget, 100_000, 60).now_or_never().unwrap().is_none(), "the queue should be full");
        assert!(request(&budget, 1_000, 60).now_or_never().unwrap().is_some());
        drop(first);
        assert!(second.await.is_some() && third.await.is_some());
    }
}
