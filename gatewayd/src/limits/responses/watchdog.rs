//! Resets the streams, or closes the connections, of clients that do not read.

use super::client::{CLIENT, Client, Connection, UnwrittenChunks};
use hyper::rt::Executor;
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::time::{Instant, Sleep, sleep, sleep_until};

/// The longest time that a stream waits for its connection to be closed.
const CLOSE_LIMIT: Duration = Duration::from_secs(10);

/// Polls until ready. Returns `None` if the task's client has read nothing for too long.
pub(super) async fn poll_unless_stalled<T>(
    limit: Duration,
    mut poll: impl FnMut(&mut Context<'_>) -> Poll<T>,
) -> Option<T> {
    let mut timer = None;
    poll_fn(|context| match poll(context) {
        Poll::Ready(output) => Poll::Ready(Some(output)),
        // Check after polling, because the poll may have handed chunks to hyper.
        Poll::Pending => poll_stalled(limit, &mut timer, context).map(|()| None),
    })
    .await
}

pub(super) fn poll_stalled(
    limit: Duration,
    timer: &mut Option<Pin<Box<Sleep>>>,
    context: &mut Context<'_>,
) -> Poll<()> {
    if CLIENT.with(|client| client.is_evicted(context)) {
        return Poll::Ready(());
    }
    while let Some(until) = CLIENT.with(|client| client.stall_deadline(limit)) {
        let timer = timer.get_or_insert_with(|| Box::pin(sleep_until(until)));
        ready!(timer.as_mut().poll(context));
        if Instant::now() >= until {
            return Poll::Ready(());
        }
        timer.as_mut().reset(until);
    }
    Poll::Pending
}

/// Waits until a long response is written. Returns `None` if the client has read nothing for too long.
pub(super) async fn all_written(unwritten: &UnwrittenChunks, limit: Duration) -> Option<()> {
    if unwritten.stalled_since().is_some() {
        // One yield is usually enough and avoids creating a timer.
        tokio::task::yield_now().await;
    }
    poll_unless_stalled(limit, |context| unwritten.poll_all_written(context)).await
}

/// Monitors whether a connection's client reads its responses.
pub struct Watchdog {
    pub(super) connection: Arc<Connection>,
    pub(super) limit: Duration,
}

impl Watchdog {
    /// Creates a watchdog that lets a client stall on a response for at most `limit`.
    pub fn new(limit: Duration) -> Watchdog {
        Watchdog { connection: Arc::default(), limit }
    }

    /// Returns the executor for the streams of an HTTP/2 connection.
    pub fn stream_executor(&self) -> StreamExecutor {
        StreamExecutor { connection: self.connection.clone(), limit: self.limit }
    }

    /// Returns the connection's accounting, for code that serves some of its requests without hyper.
    pub(crate) fn connection(&self) -> Arc<Connection> {
        self.connection.clone()
    }

    /// Serves the connection. Returns `None` if the client stalls on a response whose stream cannot be reset on its
    /// own.
    pub async fn serve<F: Future>(&self, work: F) -> Option<F::Output> {
        let client = Client::connection(self.connection.clone());
        tokio::pin!(work);
        let served = poll_unless_stalled(self.limit, |context| work.as_mut().poll(context));
        CLIENT.scope(client, served).await
    }

    /// Waits until the connection must be closed: its client has been evicted, or a reset cannot free an unread
    /// response.
    pub async fn must_close(&self) {
        self.connection.must_close.notified().await;
    }

    /// Waits until the connection has no open request, and again has none after `duration`.
    pub async fn idle_for(&self, duration: Duration) {
        let requests = &self.connection.requests;
        loop {
            requests.closed().await;
            sleep(duration).await;
            if requests.is_closed() {
                return;
            }
        }
    }
}

/// Runs the streams of an HTTP/2 connection for hyper.
#[derive(Clone)]
pub struct StreamExecutor {
    pub(super) connection: Arc<Connection>,
    pub(super) limit: Duration,
}

impl<F> Executor<F> for StreamExecutor
where
    F: Future + Send + 'static,
    F::Output: Send + 'static,
{
    fn execute(&self, stream: F) {
        let StreamExecutor { connection, limit } = self.clone();
        let client = Client::stream(connection.clone());
        tokio::spawn(CLIENT.scope(client, async move {
            let progress_at_reset = {
                let mut stream = pin!(stream);
                let ended = poll_unless_stalled(limit, |context| stream.as_mut().poll(context)).await;
                if ended.is_none() && !CLIENT.with(Client::may_reset) {
                    // The stream ends with its connection. Dropping it earlier would reset it.
                    connection.must_close.notify_one();
                    drop(tokio::time::timeout(CLOSE_LIMIT, stream).await);
                    return;
                }
                ended.is_none().then(|| connection.unwritten.last_progress())
            };
            if let Some(last_progress) = progress_at_reset {
                // Dropping the unfinished stream makes hyper reset it. The chunks dropped with it do not count as
                // progress.
                tracing::debug!("resetting a stream whose client is not reading");
                connection.unwritten.set_progress(last_progress);
            }
            let long = CLIENT.with(|client| {
                client.on_passed_on();
                client.long_response()
            });
            let Some(unwritten) = long else { return };
            if progress_at_reset.is_some() {
                // The reset is queued too, so the chunks stay in memory while the client reads nothing at all.
                unwritten.on_reset();
            }
            if all_written(&unwritten, limit).await.is_none() {
                connection.must_close.notify_one();
            }
        }));
    }
}
