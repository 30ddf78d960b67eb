//! Tracks the client that a task serves, and the response chunks not yet written to it.

use crate::limits::ledger::Ledger;
use crate::limits::memory::{Backlog, CLASSES, Holder, Reservation};
use futures::task::AtomicWaker;
use parking_lot::Mutex;
use std::cell::{Cell, OnceCell};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicIsize, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

/// Factor by which a stream's time limit is extended while other streams on its connection make progress.
pub(super) const LIMIT_FACTOR: u32 = 4;

tokio::task_local! {
    /// The client whose requests the task serves.
    pub(super) static CLIENT: Client;
}

/// The client that a task serves.
pub(super) struct Client {
    pub(super) connection: Arc<Connection>,
    /// The HTTP/2 stream, or `None` if the task serves the whole connection. Such a task produces responses only over
    /// HTTP/1.1.
    pub(super) stream: Option<Stream>,
    /// The memory that the producer of a body has reserved for the frame that it is about to yield.
    pub(super) next_frame: Cell<Option<Reservation>>,
}

/// State shared by all responses on a connection.
#[derive(Default)]
pub(crate) struct Connection {
    /// Unwritten chunks. Over HTTP/2 the count covers only short responses, whose streams have ended, but the progress
    /// time covers all responses.
    pub(super) unwritten: UnwrittenChunks,
    /// What this connection has reserved of each class of memory.
    pub(in crate::limits) shares: [Ledger; CLASSES],
    /// Notified when memory can be freed only by closing the connection.
    pub(in crate::limits) must_close: Notify,
    /// Has one receiver for each request whose response is not complete.
    pub(super) requests: watch::Sender<()>,
}

/// A guard that counts a request as open on its connection.
pub struct OpenRequest {
    _receiver: watch::Receiver<()>,
}

impl OpenRequest {
    /// Registers an open request for this task's client. Returns `None` if the task serves no client.
    pub fn start() -> Option<OpenRequest> {
        let receiver = CLIENT.try_with(|client| client.connection.requests.subscribe());
        Some(OpenRequest { _receiver: receiver.ok()? })
    }
}

impl Connection {
    /// Returns the connection that this task serves, or a new one if there is none.
    pub(crate) fn current() -> Arc<Connection> {
        CLIENT.try_with(|client| client.connection.clone()).unwrap_or_default()
    }

    /// Returns the last time that the client has accepted a part of any response.
    pub(in crate::limits) fn last_progress(&self) -> Instant {
        self.unwritten.last_progress()
    }

    /// Runs `work` on behalf of the connection, which is then charged for its responses.
    pub(crate) fn scope<F: Future>(self: Arc<Self>, work: F) -> impl Future<Output = F::Output> {
        CLIENT.scope(Client::connection(self), work)
    }

    /// Records that the client has accepted more of a response.
    pub(crate) fn on_progress(&self) {
        self.unwritten.set_progress(Instant::now());
    }

    /// Counts a request as open until the value is dropped.
    pub(crate) fn open_request(&self) -> OpenRequest {
        OpenRequest { _receiver: self.requests.subscribe() }
    }
}

/// The task-local response state of an HTTP/2 stream.
#[derive(Default)]
pub(super) struct Stream {
    /// The unwritten chunks of a long response.
    pub(super) unwritten: OnceCell<Arc<UnwrittenChunks>>,
    /// Whether hyper holds the single chunk of a short response and may not have passed it on.
    pub(super) short: Cell<bool>,
    /// The time since which a closed flow-control window has blocked that single chunk.
    pub(super) stuck_since: Cell<Option<Instant>>,
    /// Set if the stream is a watch.
    pub(super) backlog: OnceCell<Arc<Backlog>>,
}

/// Response chunks that hyper holds but has not yet written to the socket.
pub(super) struct UnwrittenChunks {
    /// Number of chunks. It is briefly negative if hyper drops a chunk that it has not passed on.
    pub(super) count: AtomicIsize,
    /// The last time a chunk was written, or was queued while no others were waiting.
    pub(super) last_progress: Mutex<Instant>,
    /// The task that waits for all chunks to be written.
    pub(super) waiter: AtomicWaker,
    /// Whether the stream was reset, in which case dropped chunks were not written.
    pub(super) is_reset: AtomicBool,
}

impl Default for UnwrittenChunks {
    fn default() -> UnwrittenChunks {
        UnwrittenChunks {
            count: AtomicIsize::new(0),
            last_progress: Mutex::new(Instant::now()),
            waiter: AtomicWaker::new(),
            is_reset: AtomicBool::new(false),
        }
    }
}

impl UnwrittenChunks {
    pub(super) fn on_queued(&self) {
        if self.count.load(Ordering::Acquire) == 0 {
            self.set_progress(Instant::now());
        }
        self.count.fetch_add(1, Ordering::AcqRel);
    }

    pub(super) fn on_written(&self) {
        self.set_progress(Instant::now());
        if self.count.fetch_sub(1, Ordering::AcqRel) == 1 {
            self.waiter.wake();
        }
    }

    pub(super) fn set_progress(&self, at: Instant) {
        *self.last_progress.lock() = at;
    }

    pub(super) fn last_progress(&self) -> Instant {
        *self.last_progress.lock()
    }

    /// Returns the time of the last progress, or `None` if there is nothing to write.
    pub(super) fn stalled_since(&self) -> Option<Instant> {
        (self.count.load(Ordering::Acquire) > 0).then(|| self.last_progress())
    }

    /// Marks the stream as reset. The connection then has the full time limit to drop its chunks.
    pub(super) fn on_reset(&self) {
        self.is_reset.store(true, Ordering::Release);
        self.set_progress(Instant::now());
    }

    pub(super) fn poll_all_written(&self, context: &Context<'_>) -> Poll<()> {
        self.waiter.register(context.waker());
        if self.count.load(Ordering::Acquire) > 0 {
            return Poll::Pending;
        }
        Poll::Ready(())
    }
}

/// Returns the time at which a stream times out, given the last progress of the stream and of its connection.
pub(crate) fn stall_deadline(stream: Instant, connection: Instant, limit: Duration) -> Instant {
    let extended = stream.max(connection) + limit;
    extended.min(stream + limit * LIMIT_FACTOR)
}

impl Client {
    /// Creates the state for a new stream on `connection`.
    pub(super) fn stream(connection: Arc<Connection>) -> Client {
        Client { stream: Some(Stream::default()), ..Client::connection(connection) }
    }

    /// Creates the state for a task that serves the whole connection.
    pub(super) fn connection(connection: Arc<Connection>) -> Client {
        Client { connection, stream: None, next_frame: Cell::new(None) }
    }

    /// Records that hyper received the single chunk of a short response. The chunk is counted only once it is passed
    /// on, because until then a reset drops it.
    pub(super) fn on_short_response(&self) {
        if let Some(stream) = &self.stream {
            stream.short.set(true);
        }
    }

    /// Records that hyper has passed on its chunks. This ends the stream of a short response, whose chunk then counts
    /// against the connection.
    pub(super) fn on_passed_on(&self) {
        if let Some(stream) = &self.stream
            && stream.short.take()
        {
            stream.stuck_since.set(None);
            self.connection.unwritten.on_queued();
        }
    }

    /// Starts tracking the chunks of a long response.
    pub(super) fn track(&self, unwritten: &Arc<UnwrittenChunks>) {
        if let Some(stream) = &self.stream {
            // A stream carries only one response.
            let _ = stream.unwritten.set(unwritten.clone());
        }
    }

    /// Marks the stream as a watch, which is reset if it holds memory that other watches need.
    pub(super) fn serve_watch(&self, backlog: &Arc<Backlog>) {
        if let Some(stream) = &self.stream {
            stream.backlog.get_or_init(|| backlog.clone());
        }
    }

    /// Returns whether the stream must be reset to free memory for other watches. If not, the task is woken when that
    /// changes.
    pub(super) fn is_evicted(&self, context: &Context<'_>) -> bool {
        let backlog = self.stream.as_ref().and_then(|stream| stream.backlog.get());
        backlog.is_some_and(|backlog| backlog.poll_evicted(context).is_ready())
    }

    /// Returns whether a stalled stream may be reset, instead of losing its connection.
    pub(super) fn may_reset(&self) -> bool {
        let backlog = self.stream.as_ref().and_then(|stream| stream.backlog.get());
        backlog.is_none_or(|backlog| backlog.holder == Holder::WatchStream)
    }

    /// Returns the unwritten chunks if the stream carries a long response.
    pub(super) fn long_response(&self) -> Option<Arc<UnwrittenChunks>> {
        self.stream.as_ref()?.unwritten.get().cloned()
    }

    /// Returns the time at which the client times out unless it reads more, or `None` if it has nothing to read.
    pub(super) fn stall_deadline(&self, limit: Duration) -> Option<Instant> {
        let all = &self.connection.unwritten;
        let Some(stream) = &self.stream else {
            return all.stalled_since().map(|last_progress| last_progress + limit);
        };
        let last_progress = if stream.short.get() {
            let since = stream.stuck_since.get().unwrap_or_else(Instant::now);
            stream.stuck_since.set(Some(since));
            since
        } else {
            stream.unwritten.get()?.stalled_since()?
        };
        Some(stall_deadline(last_progress, all.last_progress(), limit))
    }
}
