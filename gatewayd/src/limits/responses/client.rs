//! The client of a task, and which pieces of its answers are not written yet.

use super::capacity::{AnswerCapacity, AnswerKind};
use super::watches::Backlog;
use crate::limits::byte_budget::ByteBudget;
use futures::task::AtomicWaker;
use parking_lot::Mutex;
use std::cell::{Cell, OnceCell};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicIsize, AtomicUsize, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

/// While others of its connection make progress, a stream has this many times the limit.
pub(super) const LIMIT_FACTOR: u32 = 4;

tokio::task_local! {
    /// The client whose requests the task serves.
    pub(super) static CLIENT: Client;
}

/// The client of a task.
pub(super) struct Client {
    pub(super) connection: Arc<Connection>,
    /// `None`: the task serves the whole connection. If it makes answers, that is one of HTTP/1.1.
    pub(super) stream: Option<Stream>,
}

/// What the answers of a connection share.
#[derive(Default)]
pub(super) struct Connection {
    /// Over HTTP/2 only of short answers, whose streams have ended; but progress is that of all.
    pub(super) unwritten: UnwrittenPieces,
    /// Bytes of the budget that they take.
    pub(super) taken_bytes: AtomicUsize,
    /// Notified when only closing the connection frees the pieces of a stream.
    pub(super) must_close: Notify,
    /// Has a receiver for each request without a complete answer.
    pub(super) requests: watch::Sender<()>,
}

/// Counts a request of the connection as open while this lives.
pub struct OpenRequest {
    _receiver: watch::Receiver<()>,
}

impl OpenRequest {
    /// A request of this task's client; `None`: the task has none.
    pub fn begin() -> Option<OpenRequest> {
        let receiver = CLIENT.try_with(|client| client.connection.requests.subscribe());
        Some(OpenRequest { _receiver: receiver.ok()? })
    }
}

/// A connection's answers, for whoever serves some of its requests without hyper.
pub struct ClientAnswers(pub(super) Arc<Connection>);

impl ClientAnswers {
    /// Capacity for an answer of so many bytes; `None`: there is none, which is counted.
    pub(crate) fn take(&self, kind: AnswerKind, budget: &Arc<ByteBudget>, bytes: usize) -> Option<AnswerCapacity> {
        let capacity = kind.take_capacity(budget, &self.0, bytes);
        if capacity.is_none() {
            budget.count_refusal();
        }
        capacity
    }

    /// Counts a request as open until the value is dropped.
    pub(crate) fn open_request(&self) -> OpenRequest {
        OpenRequest { _receiver: self.0.requests.subscribe() }
    }
}

/// The answer of an HTTP/2 stream, as its task sees it.
#[derive(Default)]
pub(super) struct Stream {
    /// The pieces of a long answer.
    pub(super) unwritten: OnceCell<Arc<UnwrittenPieces>>,
    /// hyper has the only piece of a short answer, and may not have passed it on.
    pub(super) short: Cell<bool>,
    /// Since when hyper holds that piece back: the window is shut.
    pub(super) stuck_since: Cell<Option<Instant>>,
    /// Set if it is a watch.
    pub(super) backlog: OnceCell<Arc<Backlog>>,
}

/// Pieces of answers that hyper has, and has not written to the socket yet.
pub(super) struct UnwrittenPieces {
    /// Negative for a moment if hyper drops a piece that it has not passed on.
    pub(super) count: AtomicIsize,
    /// When a piece was written last, or was the first to wait.
    pub(super) last_progress: Mutex<Instant>,
    /// The task that waits until all are written.
    pub(super) waiter: AtomicWaker,
    /// The stream was reset: pieces that are dropped now were not written.
    pub(super) given_up: AtomicBool,
}

impl Default for UnwrittenPieces {
    fn default() -> UnwrittenPieces {
        UnwrittenPieces {
            count: AtomicIsize::new(0),
            last_progress: Mutex::new(Instant::now()),
            waiter: AtomicWaker::new(),
            given_up: AtomicBool::new(false),
        }
    }
}

impl UnwrittenPieces {
    pub(super) fn on_given(&self) {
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

    /// Since when nothing was written; `None`: there is nothing to write.
    pub(super) fn stalled_since(&self) -> Option<Instant> {
        (self.count.load(Ordering::Acquire) > 0).then(|| self.last_progress())
    }

    /// The stream was reset. The connection has the whole limit to drop its pieces.
    pub(super) fn give_up(&self) {
        self.given_up.store(true, Ordering::Release);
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

/// When a stream is late. `stream` and `connection`: the last progress of both.
pub(crate) fn late_at(stream: Instant, connection: Instant, limit: Duration) -> Instant {
    let in_turn = stream.max(connection) + limit;
    in_turn.min(stream + limit * LIMIT_FACTOR)
}

impl Client {
    /// A stream of this connection.
    pub(super) fn stream(connection: Arc<Connection>) -> Client {
        Client { connection, stream: Some(Stream::default()) }
    }

    /// hyper gets the only piece of a short answer, which counts once it is passed on: until then a reset drops it.
    pub(super) fn on_short_answer(&self) {
        if let Some(stream) = &self.stream {
            stream.short.set(true);
        }
    }

    /// hyper has passed on its pieces. That ends the stream of a short answer, whose piece then counts for the connection.
    pub(super) fn on_passed_on(&self) {
        if let Some(stream) = &self.stream
            && stream.short.take()
        {
            stream.stuck_since.set(None);
            self.connection.unwritten.on_given();
        }
    }

    /// Watches the pieces of a long answer, too.
    pub(super) fn watch(&self, unwritten: &Arc<UnwrittenPieces>) {
        if let Some(stream) = &self.stream {
            // There is one answer on a stream.
            let _ = stream.unwritten.set(unwritten.clone());
        }
    }

    /// Notes that the stream is a watch, which is reset if it holds memory that other watches need.
    pub(super) fn serve_watch(&self, backlog: &Arc<Backlog>) {
        if let Some(stream) = &self.stream {
            stream.backlog.get_or_init(|| backlog.clone());
        }
    }

    /// Whether the stream has to be reset for that reason. If not, the task is woken when it has.
    pub(super) fn is_evicted(&self, context: &Context<'_>) -> bool {
        let backlog = self.stream.as_ref().and_then(|stream| stream.backlog.get());
        backlog.is_some_and(|backlog| backlog.poll_evicted(context).is_ready())
    }

    /// The pieces of a long answer; `None`: the stream has none.
    pub(super) fn long(&self) -> Option<Arc<UnwrittenPieces>> {
        self.stream.as_ref()?.unwritten.get().cloned()
    }

    /// When the client will have read nothing for too long; `None`: nothing is there.
    pub(super) fn late_at(&self, limit: Duration) -> Option<Instant> {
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
        Some(late_at(last_progress, all.last_progress(), limit))
    }
}
