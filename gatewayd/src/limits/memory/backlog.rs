//! The stall rule: while a class is short of memory, the clients that hold some of it and make no progress are evicted
//! (WATCH-8).

use super::{Budget, Class};
use crate::limits::responses::Connection;
use futures::task::AtomicWaker;
use parking_lot::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::time::Instant;

/// A watch with this many unwritten bytes waits before producing another message.
const BACKLOG_BYTES_MAX: usize = 32 << 10;
/// The shortest time between two searches for stalled clients.
pub(super) const CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// What holds memory on behalf of a client. An eviction closes its connection, unless the variant says otherwise.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Holder {
    /// A native watch over HTTP/2. Only its stream is reset.
    WatchStream,
    /// A watch that has an HTTP/1.1 connection to itself.
    WatchConnection,
    /// An etcd stream over HTTP/2. Its client resumes after a lost connection, but takes a reset for its own
    /// cancellation.
    EtcdStream,
    /// A large response, or a frame of a streamed one. Reading any response of its connection is progress.
    Response,
    /// A connection whose protocol is not known yet.
    Handshake,
}

impl Holder {
    /// Returns the time without progress after which it is evicted. The more its client loses, the longer that is.
    fn stall_limit(self) -> Duration {
        Duration::from_secs(match self {
            Holder::WatchStream | Holder::WatchConnection => 1,
            Holder::Handshake => 2,
            Holder::EtcdStream => 5,
            Holder::Response => 10,
        })
    }
}

struct Unwritten {
    bytes: usize,
    /// The last time a chunk was written or the backlog became non-empty.
    progress_at: Instant,
    is_evicted: bool,
}

/// The memory that only a client can free.
pub(crate) struct Backlog {
    unwritten: Mutex<Unwritten>,
    connection: Arc<Connection>,
    pub(crate) holder: Holder,
    must_reset: AtomicBool,
    /// The task that serves a watch.
    task: AtomicWaker,
}

/// Bytes that count in a backlog until this is dropped.
pub(crate) struct BacklogEntry(Arc<Backlog>, usize);

impl BacklogEntry {
    pub(super) fn on_progress(&self) {
        self.0.unwritten.lock().progress_at = Instant::now();
    }
}

impl Drop for BacklogEntry {
    fn drop(&mut self) {
        let mut unwritten = self.0.unwritten.lock();
        let was_full = unwritten.bytes >= BACKLOG_BYTES_MAX;
        unwritten.bytes -= self.1;
        if was_full {
            self.0.task.wake();
        }
    }
}

impl Backlog {
    pub(crate) fn add(self: &Arc<Self>, bytes: usize) -> BacklogEntry {
        let mut unwritten = self.unwritten.lock();
        if unwritten.bytes == 0 {
            unwritten.progress_at = Instant::now();
        }
        unwritten.bytes += bytes;
        BacklogEntry(self.clone(), bytes)
    }

    /// Polls whether a watch may produce another message.
    pub(crate) fn poll_capacity(&self, context: &Context<'_>) -> Poll<()> {
        self.task.register(context.waker());
        if self.unwritten.lock().bytes < BACKLOG_BYTES_MAX { Poll::Ready(()) } else { Poll::Pending }
    }

    /// Polls whether a watch's stream must be reset. Returns `Ready` only once.
    pub(crate) fn poll_evicted(&self, context: &Context<'_>) -> Poll<()> {
        self.task.register(context.waker());
        if self.must_reset.swap(false, Ordering::AcqRel) { Poll::Ready(()) } else { Poll::Pending }
    }

    /// Evicts a stalled client. If an earlier reset of its stream has freed nothing, it loses its connection.
    fn evict_if_stalled(&self, now: Instant) {
        let mut unwritten = self.unwritten.lock();
        let of_connection = (self.holder == Holder::Response).then(|| self.connection.last_progress());
        let progress_at = of_connection.map_or(unwritten.progress_at, |at| at.max(unwritten.progress_at));
        if unwritten.bytes == 0 || now < progress_at + self.holder.stall_limit() {
            return;
        }
        unwritten.progress_at = now;
        if std::mem::replace(&mut unwritten.is_evicted, true) || self.holder != Holder::WatchStream {
            self.connection.must_close.notify_one();
        } else {
            self.must_reset.store(true, Ordering::Release);
            self.task.wake();
        }
    }
}

/// The backlogs of one class.
#[derive(Default)]
pub(super) struct Backlogs {
    all: Mutex<Vec<Weak<Backlog>>>,
    next_check: Mutex<Option<Instant>>,
}

impl Budget {
    /// Creates an empty backlog, whose client can be evicted when `class` is short of memory.
    pub(crate) fn new_backlog(&self, class: Class, connection: Arc<Connection>, holder: Holder) -> Arc<Backlog> {
        let unwritten = Mutex::new(Unwritten { bytes: 0, progress_at: Instant::now(), is_evicted: false });
        let backlog =
            Arc::new(Backlog { unwritten, connection, holder, must_reset: false.into(), task: AtomicWaker::new() });
        let mut all = self.backlogs[class as usize].all.lock();
        if all.len() == all.capacity() {
            all.retain(|backlog| backlog.strong_count() > 0);
            let len = all.len();
            all.reserve(len);
        }
        all.push(Arc::downgrade(&backlog));
        backlog
    }

    /// Evicts the stalled clients of a class, unless that has just been done.
    pub(crate) fn evict_stalled(&self, class: Class) {
        self.evict_stalled_at(class, Instant::now());
    }

    pub(crate) fn evict_stalled_at(&self, class: Class, now: Instant) {
        let Backlogs { all, next_check } = &self.backlogs[class as usize];
        if let Some(mut next_check) = next_check.try_lock().filter(|next| **next <= Some(now)) {
            *next_check = Some(now + CHECK_INTERVAL);
            all.lock().iter().filter_map(Weak::upgrade).for_each(|backlog| backlog.evict_if_stalled(now));
        }
    }
}
