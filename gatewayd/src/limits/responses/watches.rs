//! Limits the memory held by watch messages that clients have not read yet (WATCH-8).
//!
//! Watches have their own budget, so they never compete with other responses. A watch produces its next message only
//! when most of the previous ones are written. If there is no memory for a message, watches whose clients have stopped
//! reading are evicted. Those clients resume from their last event.

use super::client::Connection;
use crate::limits::byte_budget::ByteBudget;
use futures::task::AtomicWaker;
use parking_lot::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::time::Instant;

/// A watch with this many unwritten bytes waits before producing another message.
const BACKLOG_BYTES_MAX: usize = 32 << 10;
/// Under memory pressure, a watch is evicted if its client has read nothing for this long.
pub(super) const STALL_LIMIT: Duration = Duration::from_secs(1);
/// The same limit for a watch whose eviction also interrupts the other calls of its connection.
const SHARED_STALL_LIMIT: Duration = Duration::from_secs(if cfg!(test) { 0 } else { 5 });
/// Pairs of a maximum message size and the sixths of the budget that such messages may fill. Large messages leave
/// capacity for smaller ones.
const SHARES: [(usize, usize); 3] = [(16 << 10, 6), (128 << 10, 5), (usize::MAX, 4)];

/// How a watch ends if its client does not read.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Eviction {
    ResetStream,
    /// The watch has its own HTTP/1.1 connection.
    CloseConnection,
    /// etcd's clients resume after a lost connection, but take a reset for their own cancellation.
    CloseSharedConnection,
}

struct Unwritten {
    bytes: usize,
    /// The last time a chunk was written or the backlog became non-empty.
    progress_at: Instant,
    /// Whether the watch has been evicted.
    is_evicted: bool,
}

/// The unwritten messages of one watch.
pub(super) struct Backlog {
    unwritten: Mutex<Unwritten>,
    connection: Arc<Connection>,
    pub(super) eviction: Eviction,
    must_reset: AtomicBool,
    /// The task that serves the watch.
    task: AtomicWaker,
}

impl Backlog {
    pub(super) fn add(&self, bytes: usize) {
        let mut unwritten = self.unwritten.lock();
        if unwritten.bytes == 0 {
            unwritten.progress_at = Instant::now();
        }
        unwritten.bytes += bytes;
    }

    pub(super) fn on_progress(&self) {
        self.unwritten.lock().progress_at = Instant::now();
    }

    pub(super) fn release(&self, bytes: usize) {
        let mut unwritten = self.unwritten.lock();
        let was_full = unwritten.bytes >= BACKLOG_BYTES_MAX;
        unwritten.bytes -= bytes;
        if was_full {
            self.task.wake();
        }
    }

    /// Polls whether the watch may produce another message.
    pub(super) fn poll_capacity(&self, context: &Context<'_>) -> Poll<()> {
        self.task.register(context.waker());
        if self.unwritten.lock().bytes < BACKLOG_BYTES_MAX { Poll::Ready(()) } else { Poll::Pending }
    }

    /// Polls whether the watch's stream must be reset. Returns `Ready` only once.
    pub(super) fn poll_evicted(&self, context: &Context<'_>) -> Poll<()> {
        self.task.register(context.waker());
        if self.must_reset.swap(false, Ordering::AcqRel) { Poll::Ready(()) } else { Poll::Pending }
    }

    /// Resets the stream of a stalled client. Closes the connection instead if an earlier reset freed nothing or the
    /// watch cannot be reset.
    fn evict_if_stalled(&self, now: Instant) {
        let mut unwritten = self.unwritten.lock();
        let limit = if self.eviction == Eviction::CloseSharedConnection { SHARED_STALL_LIMIT } else { STALL_LIMIT };
        if unwritten.bytes == 0 || now < unwritten.progress_at + limit {
            return;
        }
        unwritten.progress_at = now;
        if std::mem::replace(&mut unwritten.is_evicted, true) || self.eviction != Eviction::ResetStream {
            self.connection.must_close.notify_one();
        } else {
            self.must_reset.store(true, Ordering::Release);
            self.task.wake();
        }
    }
}

/// The byte budget shared by all watches on a node.
pub struct WatchBudget {
    pub(super) bytes: Arc<ByteBudget>,
    backlogs: Mutex<Vec<Weak<Backlog>>>,
    next_eviction: Mutex<Instant>,
}

impl WatchBudget {
    /// Creates a budget of `max` bytes.
    pub fn new(max: usize) -> WatchBudget {
        WatchBudget { bytes: ByteBudget::new(max), backlogs: Mutex::default(), next_eviction: Instant::now().into() }
    }

    pub(super) fn new_backlog(&self, connection: Arc<Connection>, eviction: Eviction) -> Arc<Backlog> {
        let unwritten = Mutex::new(Unwritten { bytes: 0, progress_at: Instant::now(), is_evicted: false });
        let backlog =
            Arc::new(Backlog { unwritten, connection, eviction, must_reset: false.into(), task: AtomicWaker::new() });
        let mut all = self.backlogs.lock();
        if all.len() == all.capacity() {
            all.retain(|backlog| backlog.strong_count() > 0);
            let len = all.len();
            all.reserve(len);
        }
        all.push(Arc::downgrade(&backlog));
        backlog
    }

    /// Returns the size of the largest message that should be held as a whole.
    pub(crate) fn message_bytes_max(&self) -> usize {
        self.bytes.max() / 3
    }

    /// Returns whether less than a quarter of the budget is in use.
    pub(crate) fn is_mostly_free(&self) -> bool {
        !self.bytes.is_full(self.bytes.max() / 4 * 3)
    }

    /// Returns whether a message with `bytes` of keys and values fits, and evicts stalled watches if it does not.
    pub(crate) fn has_capacity(&self, bytes: usize) -> bool {
        let fits = self.fits(bytes);
        if !fits {
            self.evict_stalled();
        }
        fits
    }

    /// Returns whether a message with `bytes` of keys and values fits. It reserves nothing, because even a brief
    /// reservation would make the budget appear full to other threads.
    pub(crate) fn fits(&self, bytes: usize) -> bool {
        let sixths = SHARES.iter().find(|(size, _)| bytes <= *size).map_or(0, |(_, sixths)| *sixths);
        let left_free = self.bytes.max() - self.bytes.max() / 6 * sixths;
        // JSON encoding may double the size.
        !self.bytes.is_full(bytes.saturating_mul(2).saturating_add(left_free))
    }

    /// Evicts the watches whose clients have stopped reading, unless that has just been done.
    pub(crate) fn evict_stalled(&self) {
        let Some(mut next_eviction) = self.next_eviction.try_lock() else { return };
        let now = Instant::now();
        if now >= *next_eviction {
            *next_eviction = now + super::POLL_INTERVAL;
            self.backlogs.lock().iter().filter_map(Weak::upgrade).for_each(|backlog| backlog.evict_if_stalled(now));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checks_for_capacity_on_several_threads_do_not_affect_each_other() {
        let budget = WatchBudget::new(6 << 20);
        let largest = ((4 << 20) - crate::limits::byte_budget::OVERHEAD_BYTES) / 2;
        assert!(!budget.has_capacity(largest + 1));
        std::thread::scope(|scope| {
            for _ in 0..2 {
                scope.spawn(|| assert!((0..100_000).all(|_| budget.has_capacity(largest))));
            }
        });
    }
}
