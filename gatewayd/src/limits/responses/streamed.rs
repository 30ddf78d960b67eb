//! Reserves the memory of responses that are read and sent page by page.
//!
//! **Invariant.** ETCD-21: these waits cannot deadlock. A request waits for a sort, a frame and a page only in that
//! order. Anything else that it holds of them meanwhile is spare memory, which never exceeds half of a class. The
//! position of a scan among long keys counts as a sort. A slow client can hold frames and sorts, but never a page.

use super::client::Connection;
use crate::limits::ledger::{FULL, SPARE};
use crate::limits::memory::{Budget, Class, Reservation, with_encoding};
use std::sync::Arc;

impl Budget {
    pub(crate) async fn sort(self: &Arc<Self>, bytes: usize) -> Reservation {
        self.reserve(Class::Sorts, bytes, FULL).await
    }

    /// Waits for the memory of an encoded page.
    pub(crate) async fn frame(self: &Arc<Self>, recipient: &Arc<Connection>) -> Reservation {
        let frame = self.empty(Class::Frames).for_connection(recipient.clone());
        frame.wait_for(with_encoding(self.sizes.largest_page), FULL).await;
        frame
    }

    /// Takes spare memory for items, which also covers the frame that will replace them.
    pub(crate) fn spare_frame(self: &Arc<Self>, recipient: Arc<Connection>, item_bytes: usize) -> Option<Reservation> {
        let frame = self.empty(Class::Frames).for_connection(recipient);
        frame.try_grow(with_encoding(item_bytes), SPARE).then_some(frame)
    }

    /// Waits for the memory of a page, which exists both as a message and as items.
    pub(crate) async fn page(self: &Arc<Self>) -> Reservation {
        self.reserve(Class::Pages, 2 * self.sizes.largest_page, FULL).await
    }

    pub(crate) fn spare_page(self: &Arc<Self>) -> Option<Reservation> {
        self.try_reserve(Class::Pages, 2 * self.sizes.largest_page, SPARE)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;
    use std::iter::from_fn;
    use std::time::Duration;
    use tokio::time::Instant;

    #[tokio::test]
    async fn etcd_21_neither_spare_memory_nor_one_stalled_connection_blocks_the_others() {
        for memory in [64 << 20, 512 << 20] {
            let (budget, first, second) = (Budget::of_node(memory), Connection::current(), Connection::current());
            let mut spare: Vec<_> = from_fn(|| budget.spare_frame(first.clone(), 1_000)).collect();
            spare.extend(from_fn(|| budget.spare_frame(Connection::current(), 1_000).or_else(|| budget.spare_page())));
            // This leaves every other class only its minimum.
            let _connections = budget.fill(Class::Connections, FULL);
            assert!(budget.frame(&first).now_or_never().is_some() && budget.page().now_or_never().is_some());
            drop(spare);

            let unread = |recipient| Some(budget.frame(recipient).now_or_never()?.attach(vec![0; 1 << 20]));
            let stalled: Vec<_> = from_fn(|| unread(&first)).take(100).collect();
            assert!(unread(&first).is_none() && unread(&second).is_some());
            drop(stalled);
            assert!(unread(&first).is_some());
        }
    }

    #[tokio::test]
    async fn only_the_clients_that_leave_a_frame_unread_are_evicted() {
        let (budget, later) = (Budget::of_node(512 << 20), Instant::now() + Duration::from_secs(60));
        let clients @ [stalled, reading, unserved] = &std::array::from_fn(|_| Connection::current());
        let _frames = [budget.frame(stalled).await, budget.frame(reading).await].map(|it| it.attach(vec![0; 300]));
        let _unencoded = budget.frame(unserved).await;
        reading.unwritten.set_progress(later);
        budget.evict_stalled_at(Class::Frames, later);
        assert_eq!(
            clients.each_ref().map(|it| it.must_close.notified().now_or_never().is_some()),
            [true, false, false]
        );
    }
}
