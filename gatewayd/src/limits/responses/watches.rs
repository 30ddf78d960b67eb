//! Limits the memory held by watch messages that clients have not read yet (WATCH-8).
//!
//! Watches have their own budget, so they never compete with other responses. A watch produces its next message only
//! when most of the previous ones are written. If there is no memory for a message, watches whose clients have stopped
//! reading are evicted. Those clients resume from their last event.
//!
//! **Invariant.** WATCH-9: a watch reserves the memory for its events before it encodes them, and waits its turn if
//! there is none. A stream waits for one message at a time, and holds no other reservation meanwhile.

use super::capacity::resized;
use super::client::{CLIENT, Connection};
use crate::limits::byte_budget::{ByteBudget, OVERHEAD_BYTES};
use futures::task::AtomicWaker;
use mareedb_planted::planted;
use parking_lot::Mutex;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::time::{Instant, timeout};

/// A watch with this many unwritten bytes waits before producing another message.
const BACKLOG_BYTES_MAX: usize = 32 << 10;
/// Under memory pressure, a watch is evicted if its client has read nothing for this long.
pub(super) const STALL_LIMIT: Duration = Duration::from_secs(1);
/// The same limit for a watch whose eviction also interrupts the other calls of its connection.
const SHARED_STALL_LIMIT: Duration = Duration::from_secs(if cfg!(test) { 0 } else { 5 });
/// The interval at which a waiting watch looks for such clients.
const EVICTION_INTERVAL: Duration = Duration::from_millis(50);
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

/// The size of a message that has yet to be encoded.
#[derive(Clone, Copy)]
pub(crate) struct MessageSize {
    /// The size of its keys and values.
    pub(crate) bytes: usize,
    /// The most that encoding multiplies this size by.
    pub(crate) expansion: usize,
}

impl MessageSize {
    /// The expansion of protobuf, and of JSON with base64.
    pub(crate) const BINARY: usize = 2;
    /// The expansion of JSON with text, in which a control character takes six bytes.
    pub(crate) const TEXT: usize = 6;

    fn reserved_bytes(self) -> usize {
        planted!(WatchMemoryUnreserved => return 0);
        self.bytes.saturating_mul(self.expansion).saturating_add(OVERHEAD_BYTES)
    }
}

/// Capacity reserved for a watch message, released on drop.
pub(crate) struct WatchCapacity {
    budget: Arc<ByteBudget>,
    bytes: usize,
}

impl WatchCapacity {
    /// Adds the capacity of another message in the same frame.
    pub(crate) fn join(mut self, other: Option<WatchCapacity>) -> WatchCapacity {
        self.bytes += other.map_or(0, |mut other| std::mem::take(&mut other.bytes));
        self
    }

    /// Leaves the capacity to the frame that this task's response body yields next.
    pub(crate) fn pass_to_next_frame(self) {
        let _ = CLIENT.try_with(|client| client.next_message.set(Some(self)));
    }

    /// Adjusts the capacity to an encoded frame, and returns the number of bytes that the caller must release.
    pub(super) fn into_bytes(mut self, frame_bytes: usize) -> usize {
        let held = std::mem::take(&mut self.bytes);
        let bytes = resized(held, frame_bytes);
        self.budget.ledger.resize(held, bytes);
        bytes
    }
}

impl Drop for WatchCapacity {
    fn drop(&mut self) {
        self.budget.ledger.release(self.bytes);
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

    /// Returns the total up to which a message may fill the budget.
    fn limit(&self, size: MessageSize) -> usize {
        let sixths = SHARES.iter().find(|(bytes, _)| size.bytes <= *bytes).map_or(0, |(_, sixths)| *sixths);
        self.bytes.max() / 6 * sixths
    }

    /// Extends `capacity` to a message. Returns `false` if it would have to wait for that.
    pub(crate) fn cover(&self, capacity: &mut Option<WatchCapacity>, size: MessageSize) -> bool {
        let missing = size.reserved_bytes().saturating_sub(capacity.as_ref().map_or(0, |held| held.bytes));
        let is_covered = missing == 0 || self.bytes.ledger.try_reserve(missing, self.limit(size));
        if is_covered {
            capacity.get_or_insert_with(|| WatchCapacity { budget: self.bytes.clone(), bytes: 0 }).bytes += missing;
        }
        is_covered
    }

    /// Waits for the capacity of a message, and evicts stalled watches meanwhile.
    pub(crate) async fn reserve_in_turn(&self, size: MessageSize) -> WatchCapacity {
        let bytes = size.reserved_bytes();
        let mut turn = pin!(self.bytes.ledger.reserve_in_turn(bytes, self.limit(size)));
        loop {
            if let Ok(claim) = timeout(EVICTION_INTERVAL, &mut turn).await {
                claim.keep();
                return WatchCapacity { budget: self.bytes.clone(), bytes };
            }
            self.evict_stalled();
        }
    }

    /// Evicts the watches whose clients have stopped reading, unless that has just been done.
    pub(super) fn evict_stalled(&self) {
        let Some(mut next_eviction) = self.next_eviction.try_lock() else { return };
        let now = Instant::now();
        if now >= *next_eviction {
            *next_eviction = now + EVICTION_INTERVAL;
            self.backlogs.lock().iter().filter_map(Weak::upgrade).for_each(|backlog| backlog.evict_if_stalled(now));
        }
    }
}
