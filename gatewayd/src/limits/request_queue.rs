//! Lets etcd requests wait for the budget for request bodies, because their clients do not retry a rejection.
//!
//! A request reserves its whole size at once, and holds none of that budget while it waits. Otherwise partly received
//! requests could fill it and wait for each other. What has arrived of a waiting request has a separate budget.

use super::byte_budget::{ByteBudget, OVERHEAD_BYTES, RequestCapacity};
use super::memory::SMALL_BYTES;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout_at};

/// The requests that wait for a budget.
pub(crate) struct RequestQueue {
    budget: Arc<ByteBudget>,
    waiting: Arc<ByteBudget>,
    /// The queues of small and of large requests.
    lanes: [Lane; 2],
    /// The queue of complete requests that need a little more memory to be decoded.
    growing: Mutex<()>,
}

/// A queue of requests.
#[derive(Default)]
struct Lane {
    /// The first request holds this lock.
    first: Mutex<()>,
    /// The number of requests in the queue. Probing the lock instead would make a concurrent probe see a queue.
    len: AtomicUsize,
}

/// Counts a request as waiting in a lane until it is dropped.
struct Place<'a>(&'a Lane);

impl Lane {
    fn join(&self) -> Place<'_> {
        self.len.fetch_add(1, Ordering::Relaxed);
        Place(self)
    }

    fn is_empty(&self) -> bool {
        self.len.load(Ordering::Relaxed) == 0
    }
}

impl Drop for Place<'_> {
    fn drop(&mut self) {
        self.0.len.fetch_sub(1, Ordering::Relaxed);
    }
}

/// The memory that a request needs, as far as its body has shown that.
#[derive(Clone, Copy)]
pub(crate) struct Need {
    pub(crate) bytes: usize,
    /// The most that is in memory while the request waits.
    pub(crate) waiting_bytes: usize,
    /// Whether the whole message has arrived, so that `bytes` will not grow again.
    pub(crate) is_complete: bool,
}

/// The memory of one request.
pub(crate) struct Ticket {
    pub(crate) capacity: Arc<RequestCapacity>,
    /// The size of the request that `capacity` covers, or `None` if it belongs to the budget for waiting requests.
    bytes: Option<usize>,
}

impl RequestQueue {
    pub(crate) fn new(budget: Arc<ByteBudget>, waiting_bytes: usize) -> RequestQueue {
        let (lanes, growing) = Default::default();
        RequestQueue { budget, waiting: ByteBudget::new(waiting_bytes), lanes, growing }
    }

    /// Returns the budget for what has arrived of waiting requests.
    pub(crate) fn waiting_budget(&self) -> &Arc<ByteBudget> {
        &self.waiting
    }

    /// Returns how much of the budget may be in use. An eighth is left to native requests, which cannot wait, and large
    /// requests leave another eighth to small ones.
    fn share(&self, is_large: bool) -> usize {
        self.budget.max() - self.budget.max() / if is_large { 4 } else { 8 }
    }

    /// Admits a request of unknown size, unless both budgets are full.
    pub(crate) fn enter(&self) -> Option<Ticket> {
        let capacity = self.budget.reserve_request().filter(|capacity| capacity.grow_within(0, self.share(false)));
        let admitted = capacity.map(|capacity| Ticket { capacity, bytes: Some(0) });
        admitted.or_else(|| Some(Ticket { capacity: self.waiting.reserve_request()?, bytes: None }))
    }

    /// Makes a ticket cover a request's need. Returns `None` if too many requests are waiting, or at the deadline.
    pub(crate) async fn cover(&self, ticket: Ticket, need: Need, deadline: Instant) -> Option<Ticket> {
        let is_large = need.bytes > SMALL_BYTES;
        let max = self.share(is_large);
        let (bytes, lane) = (need.bytes.min(max - OVERHEAD_BYTES), &self.lanes[usize::from(is_large)]);
        let fits = match ticket.bytes {
            Some(0) if lane.is_empty() => ticket.capacity.grow_within(bytes, max),
            // Each turn in a lane may have to wake another thread. If all requests joined it although memory is
            // plentiful, it might never drain.
            Some(0) => !is_large && ticket.capacity.grow_within(bytes, max / 2),
            Some(covered) => bytes <= covered || ticket.capacity.grow_within(bytes - covered, max),
            None => false,
        };
        if fits {
            return Some(Ticket { bytes: ticket.bytes.max(Some(bytes)), ..ticket });
        }
        let margin = self.budget.max() / 16;
        if let Some(covered) = ticket.bytes.filter(|it| need.is_complete && *it > 0 && bytes - it <= margin) {
            // ETCD-17: a transaction's operations are counted only now. It keeps its memory, because whole bodies would
            // soon fill the queue. It cannot wait forever, because only complete requests may use the margin.
            let turn = async {
                let _first = self.growing.lock().await;
                ticket.capacity.wait_to_grow(bytes - covered, self.share(false) + margin).await;
            };
            Box::pin(timeout_at(deadline, turn)).await.ok()?;
            return Some(Ticket { bytes: Some(bytes), ..ticket });
        }
        drop(ticket);
        let buffered = bytes.min(need.waiting_bytes).saturating_sub(OVERHEAD_BYTES);
        let _waiting = self.waiting.reserve_request().filter(|capacity| capacity.grow(buffered))?;
        let turn = async {
            let _place = lane.join();
            let _first = lane.first.lock().await;
            self.budget.wait_for_request(bytes, max).await
        };
        // Boxed, because it is rare and would make the future of every request larger.
        Some(Ticket { capacity: Box::pin(timeout_at(deadline, turn)).await.ok()?, bytes: Some(bytes) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::{FutureExt, poll};
    use std::pin::pin;
    use std::time::Duration;

    fn need(bytes: usize) -> Need {
        Need { bytes, waiting_bytes: 64 << 10, is_complete: false }
    }

    fn after(seconds: u64) -> Instant {
        Instant::now() + Duration::from_secs(seconds)
    }

    /// ETCD-17
    #[tokio::test]
    async fn transactions_that_fill_the_budget_are_decoded_in_turn_without_queueing_again() {
        let queue = RequestQueue::new(ByteBudget::new(1_000_000), 0);
        let admit = || queue.cover(queue.enter()?, need(100_000), after(60)).now_or_never()?;
        let tickets: Vec<_> = std::iter::from_fn(admit).collect();
        let decode = async |ticket| {
            let ticket = queue.cover(ticket, Need { is_complete: true, ..need(160_000) }, after(60)).await;
            tokio::task::yield_now().await;
            ticket.is_some()
        };
        assert_eq!(futures::future::join_all(tickets.into_iter().map(decode)).await, [true; 7]);
    }

    #[test]
    fn a_burst_leaves_room_for_native_requests() {
        let queue = RequestQueue::new(ByteBudget::new(1_000_000), 150_000);
        let _tickets: Vec<_> = std::iter::from_fn(|| queue.enter()).collect();
        assert!(queue.budget.reserve_request().unwrap().grow(100_000));
    }

    #[tokio::test]
    async fn large_requests_wait_in_order_while_small_ones_pass() {
        let queue = RequestQueue::new(ByteBudget::new(1_000_000), 150_000);
        let request = |bytes, s| queue.cover(queue.enter().unwrap(), need(bytes), after(s));
        let first = request(600_000, 60).await.unwrap();
        assert!(request(600_000, 0).await.is_none());
        let (mut second, mut third) = (pin!(request(600_000, 60)), pin!(request(100_000, 60)));
        assert!(poll!(&mut second).is_pending() && poll!(&mut third).is_pending());
        assert!(request(100_000, 60).now_or_never().unwrap().is_none(), "the queue should be full");
        assert!(request(1_000, 60).now_or_never().unwrap().is_some());
        drop(first);
        assert!(second.await.is_some() && third.await.is_some());
    }

    #[test]
    fn concurrent_requests_that_fit_never_queue() {
        // No request may wait, so one that tried to would be rejected.
        let queue = RequestQueue::new(ByteBudget::new(1_000_000), 0);
        let admit = || queue.cover(queue.enter()?, need(100_000), after(60)).now_or_never()?;
        std::thread::scope(|scope| {
            for _ in 0..4 {
                scope.spawn(|| assert!((0..20_000).all(|_| admit().is_some())));
            }
        });
    }

    #[tokio::test]
    async fn a_small_request_passes_its_lane_only_while_memory_is_plentiful() {
        let queue = RequestQueue::new(ByteBudget::new(1_000_000), 150_000);
        let request = |bytes| queue.cover(queue.enter().unwrap(), need(bytes), after(60));
        assert!(queue.budget.reserve(850_000, usize::MAX));
        let mut first = pin!(request(50_000));
        assert!(poll!(&mut first).is_pending());
        assert!(request(1_000).now_or_never().is_none());
        queue.budget.release(850_000);
        assert!(request(1_000).now_or_never().flatten().is_some());
        assert!(first.await.is_some() && queue.lanes[0].is_empty());
    }
}
