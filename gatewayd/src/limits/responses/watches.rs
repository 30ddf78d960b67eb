//! The memory of watch messages that clients have not read yet (WATCH-8).
//!
//! Watches have a budget of their own, so they never take memory from responses to requests. A watch makes its next message only when most
//! of the previous ones are written. When a watch finds no memory for a message, the watches whose clients have stopped reading are ended;
//! those clients resume from their last event.

use super::client::Connection;
use crate::limits::byte_budget::{ByteBudget, OVERHEAD_BYTES};
use futures::task::AtomicWaker;
use parking_lot::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::time::Instant;

/// A watch with this many unwritten bytes waits before it makes another message.
const BACKLOG_BYTES_MAX: usize = 32 << 10;
/// While memory is short, a client that has read nothing for this long loses its watch.
pub(super) const STALL_LIMIT: Duration = Duration::from_secs(1);
/// Sixths of the budget that messages up to a size may fill. Large ones leave room for smaller ones.
const SHARES: [(usize, usize); 3] = [(16 << 10, 6), (128 << 10, 5), (usize::MAX, 4)];

struct Unwritten {
    bytes: usize,
    /// When a part was last written, or the first one began to wait.
    progress_at: Instant,
    /// Whether the watch was told to end.
    is_evicted: bool,
}

/// The unwritten messages of one watch.
pub(super) struct Backlog {
    unwritten: Mutex<Unwritten>,
    connection: Arc<Connection>,
    /// Whether it is a stream of HTTP/2, which can be reset without its connection.
    is_stream: bool,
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

    /// Ready when the watch may make another message.
    pub(super) fn poll_room(&self, context: &Context<'_>) -> Poll<()> {
        self.task.register(context.waker());
        if self.unwritten.lock().bytes < BACKLOG_BYTES_MAX { Poll::Ready(()) } else { Poll::Pending }
    }

    /// Ready, once, when the watch's stream has to be reset.
    pub(super) fn poll_evicted(&self, context: &Context<'_>) -> Poll<()> {
        self.task.register(context.waker());
        if self.must_reset.swap(false, Ordering::AcqRel) { Poll::Ready(()) } else { Poll::Pending }
    }

    /// Resets the stream of a client that does not read. If that has freed nothing, or there is no stream, closes the connection.
    fn evict_if_stalled(&self, now: Instant) {
        let mut unwritten = self.unwritten.lock();
        if unwritten.bytes == 0 || now < unwritten.progress_at + STALL_LIMIT {
            return;
        }
        unwritten.progress_at = now;
        if std::mem::replace(&mut unwritten.is_evicted, true) || !self.is_stream {
            self.connection.must_close.notify_one();
        } else {
            self.must_reset.store(true, Ordering::Release);
            self.task.wake();
        }
    }
}

/// The budget of all watches of a node.
pub struct WatchBudget {
    pub(super) bytes: Arc<ByteBudget>,
    backlogs: Mutex<Vec<Weak<Backlog>>>,
    next_eviction: Mutex<Instant>,
}

impl WatchBudget {
    /// A budget of `max` bytes.
    pub fn new(max: usize) -> WatchBudget {
        WatchBudget { bytes: ByteBudget::new(max), backlogs: Mutex::default(), next_eviction: Instant::now().into() }
    }

    pub(super) fn new_backlog(&self, connection: Arc<Connection>, is_stream: bool) -> Arc<Backlog> {
        let unwritten = Mutex::new(Unwritten { bytes: 0, progress_at: Instant::now(), is_evicted: false });
        let backlog =
            Arc::new(Backlog { unwritten, connection, is_stream, must_reset: false.into(), task: AtomicWaker::new() });
        let mut all = self.backlogs.lock();
        if all.len() == all.capacity() {
            all.retain(|backlog| backlog.strong_count() > 0);
            let len = all.len();
            all.reserve(len);
        }
        all.push(Arc::downgrade(&backlog));
        backlog
    }

    /// Whether there is memory for a message with this many bytes of keys and values. If there is not, stalled watches are ended.
    pub(crate) fn has_room(&self, bytes: usize) -> bool {
        let sixths = SHARES.iter().find(|(size, _)| bytes <= *size).map_or(0, |(_, sixths)| *sixths);
        // As JSON it may be twice as long.
        let needed = bytes.saturating_mul(2).saturating_add(OVERHEAD_BYTES);
        if self.bytes.take(needed, self.bytes.max() / 6 * sixths) {
            self.bytes.release(needed);
            return true;
        }
        let (now, mut next_eviction) = (Instant::now(), self.next_eviction.lock());
        if now >= *next_eviction {
            *next_eviction = now + super::POLL_INTERVAL;
            self.backlogs.lock().iter().filter_map(Weak::upgrade).for_each(|backlog| backlog.evict_if_stalled(now));
        }
        false
    }
}
