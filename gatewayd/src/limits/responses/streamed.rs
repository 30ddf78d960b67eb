//! The memory of responses that are read and sent page by page. Requests wait for it in the order of their arrival.
//!
//! **Invariant.** ETCD-21: these waits cannot deadlock. A request waits for a sort, a frame and a page only in that
//! order. Anything else that it holds meanwhile is spare memory, which never exceeds half of a pool. The position of a
//! scan among long keys counts as a sort.

use super::capacity::ResponseCapacity;
use super::client::{CLIENT, Connection};
use super::holders::Holders;
use crate::limits::memory::Budgets;
use bytes::Bytes;
use mareedb_planted::planted;
use parking_lot::Mutex;
use std::sync::Arc;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// A number of bytes for which tasks queue.
pub(super) struct Pool {
    free: Arc<Semaphore>,
    max: usize,
    /// Held while spare memory is taken, so that two threads cannot both count on the same free bytes (ETCD-21).
    taking_spare: Mutex<()>,
}

impl Pool {
    fn new(max: usize) -> Pool {
        planted!(StreamedMemoryUnlimited => let max = Semaphore::MAX_PERMITS);
        Pool { free: Arc::new(Semaphore::new(max)), max, taking_spare: Mutex::default() }
    }

    async fn acquire(&self, bytes: usize) -> OwnedSemaphorePermit {
        let bytes = u32::try_from(bytes.min(self.max)).unwrap_or(u32::MAX);
        self.free.clone().acquire_many_owned(bytes).await.expect("the semaphore is never closed")
    }

    /// Takes memory only if half of the pool stays free.
    fn spare(&self, bytes: usize) -> Option<OwnedSemaphorePermit> {
        let _taking = self.taking_spare.lock();
        let bytes = u32::try_from(bytes).ok().filter(|_| self.free.available_permits() >= self.max / 2 + bytes)?;
        self.free.clone().try_acquire_many_owned(bytes).ok()
    }
}

/// Reserved memory, released on drop.
#[derive(Default)]
pub(crate) struct Charge {
    node: Option<OwnedSemaphorePermit>,
    connection: Option<OwnedSemaphorePermit>,
    _response: Option<ResponseCapacity>,
    recipient: Option<Recipient>,
}

impl From<OwnedSemaphorePermit> for Charge {
    fn from(permit: OwnedSemaphorePermit) -> Charge {
        Charge { node: Some(permit), ..Charge::default() }
    }
}

impl From<ResponseCapacity> for Charge {
    fn from(capacity: ResponseCapacity) -> Charge {
        Charge { _response: Some(capacity), ..Charge::default() }
    }
}

struct ChargedFrame {
    bytes: Vec<u8>,
    charge: Charge,
}

impl Drop for ChargedFrame {
    fn drop(&mut self) {
        if let Some(recipient) = &self.charge.recipient {
            recipient.0.unsent_frames.on_written();
        }
    }
}

impl AsRef<[u8]> for ChargedFrame {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Charge {
    /// Releases all but `bytes`.
    pub(crate) fn shrink_to(&mut self, bytes: usize) {
        for permit in self.node.iter_mut().chain(&mut self.connection) {
            drop(permit.split(permit.num_permits().saturating_sub(bytes)));
        }
    }

    /// Returns a frame that holds its part of the charge until it has been written.
    pub(crate) fn attach(mut self, mut bytes: Vec<u8>) -> Bytes {
        bytes.shrink_to_fit();
        self.shrink_to(bytes.len());
        if let Some(recipient) = &self.recipient {
            recipient.0.unsent_frames.on_queued();
        }
        Bytes::from_owner(ChargedFrame { bytes, charge: self })
    }
}

/// The connection to which a response's frames are charged. It may use half of their pool.
#[derive(Clone)]
pub(crate) struct Recipient(Arc<Connection>);

impl Recipient {
    /// Returns the client that this task serves.
    pub(crate) fn current() -> Recipient {
        Recipient(CLIENT.try_with(|client| client.connection.clone()).unwrap_or_default())
    }
}

/// The pools of a node. A slow client can hold frames and sorts, but never a page.
pub(crate) struct StreamBudget {
    sorts: Pool,
    frames: Pool,
    pages: Pool,
    largest_page: usize,
    /// The connections that have used frames.
    recipients: Holders,
}

/// Returns an upper bound on the size of items in any encoding.
fn frame_bytes(item_bytes: usize) -> usize {
    item_bytes / 2 * 3
}

impl StreamBudget {
    pub(crate) fn new(budgets: &Budgets) -> StreamBudget {
        let [sorts, frames, pages] = [budgets.sorts, budgets.streamed, budgets.pages].map(Pool::new);
        StreamBudget { sorts, frames, pages, largest_page: budgets.largest_page, recipients: Holders::default() }
    }

    pub(crate) async fn sort(&self, bytes: usize) -> Charge {
        self.acquire_evicting(&self.sorts, bytes).await
    }

    /// Waits for memory that clients may hold, and disconnects those that have stopped reading.
    async fn acquire_evicting(&self, pool: &Pool, bytes: usize) -> Charge {
        self.recipients.wait_evicting(pool.acquire(bytes)).await.into()
    }

    fn share<'a>(&self, recipient: &'a Recipient) -> &'a Pool {
        recipient.0.frames.get_or_init(|| {
            self.recipients.add(&recipient.0);
            Pool::new(self.frames.max / 2)
        })
    }

    /// Waits for the memory of an encoded page.
    pub(crate) async fn frame(&self, recipient: &Recipient) -> Charge {
        let bytes = frame_bytes(self.largest_page);
        let connection = Some(self.share(recipient).acquire(bytes).await);
        Charge { connection, recipient: Some(recipient.clone()), ..self.acquire_evicting(&self.frames, bytes).await }
    }

    /// Takes spare memory for items, which also covers the frame that will replace them.
    pub(crate) fn spare_frame(&self, recipient: &Recipient, item_bytes: usize) -> Option<Charge> {
        let bytes = frame_bytes(item_bytes);
        let connection = Some(self.share(recipient).spare(bytes)?);
        Some(Charge { connection, recipient: Some(recipient.clone()), ..self.frames.spare(bytes)?.into() })
    }

    /// Waits for the memory of a page, which exists both as a message and as items.
    pub(crate) async fn page(&self) -> Charge {
        self.pages.acquire(2 * self.largest_page).await.into()
    }

    pub(crate) fn spare_page(&self) -> Option<Charge> {
        self.pages.spare(2 * self.largest_page).map(Charge::from)
    }
}

#[cfg(test)]
mod tests {
    use super::super::holders::STALL_LIMIT;
    use super::*;
    use futures::FutureExt;
    use mareedb_config::Config;
    use std::iter::from_fn;

    #[tokio::test]
    async fn etcd_21_neither_spare_memory_nor_one_stalled_connection_blocks_the_others() {
        let mut config = Config::default();
        config.limits.memory_bytes = 64 << 20;
        let budget = StreamBudget::new(&Budgets::of(&config));
        let (first, second) = (Recipient::current(), Recipient::current());
        let mut spare: Vec<_> = from_fn(|| budget.spare_frame(&first, 1_000)).collect();
        spare.extend(from_fn(|| budget.spare_frame(&Recipient::current(), 1_000).or_else(|| budget.spare_page())));
        assert!(budget.frame(&first).now_or_never().is_some() && budget.page().now_or_never().is_some());
        drop(spare);

        let unread = |recipient| Some(budget.frame(recipient).now_or_never()?.attach(vec![0; 1 << 20]));
        let stalled: Vec<_> = from_fn(|| unread(&first)).take(100).collect();
        assert!(unread(&first).is_none() && unread(&second).is_some());
        drop(stalled);
        assert!(unread(&first).is_some());
    }

    #[tokio::test]
    async fn a_waiting_response_disconnects_only_the_clients_that_do_not_read() {
        let budget =
            StreamBudget::new(&Budgets { streamed: 900, largest_page: 200, ..Budgets::of(&Default::default()) });
        let [stalled, reading, unserved, waiting] = std::array::from_fn(|_| Recipient::current());
        let _frames = [budget.frame(&stalled).await, budget.frame(&reading).await].map(|it| it.attach(vec![0; 300]));
        let _unencoded = budget.frame(&unserved).await;
        let now = tokio::time::Instant::now();
        for client in [&stalled, &reading, &unserved] {
            client.0.unsent_frames.set_progress(now - STALL_LIMIT);
            client.0.unwritten.set_progress(now - STALL_LIMIT);
        }
        reading.0.unwritten.set_progress(now + 60 * STALL_LIMIT);
        tokio::select! {
        _ = budget.frame(&waiting) => panic!("all frames are in use"),
        () = stalled.0.must_close.notified() => {}
        }
        let is_closed = |it: Recipient| futures::FutureExt::now_or_never(it.0.must_close.notified()).is_some();
        assert_eq!([reading, unserved, waiting].map(is_closed), [false; 3]);
    }

    #[test]
    fn etcd_21_concurrent_requests_for_spare_memory_leave_half_of_a_pool_free() {
        let pool = Pool::new(100);
        let leaves_half = || pool.spare(50).is_none_or(|_held| pool.free.available_permits() >= 50);
        std::thread::scope(|scope| {
            for _ in 0..4 {
                scope.spawn(|| assert!((0..20_000).all(|_| leaves_half())));
            }
        });
    }
}
