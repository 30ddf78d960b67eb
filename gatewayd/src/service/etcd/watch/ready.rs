//! Queues the watches of a stream that have work, so that its idle watches cost nothing per event.

use futures::task::AtomicWaker;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Wake, Waker};

/// The watches that have been woken, in order and each at most once.
#[derive(Default)]
pub(super) struct ReadyQueue {
    woken: Mutex<VecDeque<Arc<WatchWaker>>>,
    task: AtomicWaker,
}

struct WatchWaker {
    queue: Weak<ReadyQueue>,
    id: i64,
    is_queued: AtomicBool,
}

impl Wake for WatchWaker {
    fn wake(self: Arc<Self>) {
        // Pairs with the swap in `poll_next`.
        if !self.is_queued.swap(true, Ordering::AcqRel)
            && let Some(queue) = self.queue.upgrade()
        {
            queue.woken.lock().push_back(self);
            queue.task.wake();
        }
    }
}

impl ReadyQueue {
    /// Returns a waker that queues the watch with this id.
    pub(super) fn waker(self: &Arc<Self>, id: i64) -> Waker {
        Arc::new(WatchWaker { queue: Arc::downgrade(self), id, is_queued: false.into() }).into()
    }

    /// Polls for the id of the next woken watch, which may have been cancelled since.
    pub(super) fn poll_next(&self, context: &Context<'_>) -> Poll<i64> {
        self.task.register(context.waker());
        let Some(watch) = self.woken.lock().pop_front() else { return Poll::Pending };
        // Pairs with the swap in `wake`, so that the cause of a wake-up that found the watch queued is visible.
        watch.is_queued.swap(false, Ordering::AcqRel);
        Poll::Ready(watch.id)
    }
}
