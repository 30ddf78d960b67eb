//! Resets the streams, or closes the connections, of clients that do not read.

use super::client::{CLIENT, Client, ClientAnswers, Connection, UnwrittenPieces};
use hyper::rt::Executor;
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::time::{Instant, Sleep, sleep, sleep_until};

/// Polls until it is ready; `None`: the task's client has read nothing for too long.
pub(super) async fn poll_unless_late<T>(
    limit: Duration,
    mut poll: impl FnMut(&mut Context<'_>) -> Poll<T>,
) -> Option<T> {
    let mut timer = None;
    poll_fn(|context| match poll(context) {
        Poll::Ready(done) => Poll::Ready(Some(done)),
        // After the poll, which may have given pieces to hyper.
        Poll::Pending => poll_late(limit, &mut timer, context).map(|()| None),
    })
    .await
}

pub(super) fn poll_late(limit: Duration, timer: &mut Option<Pin<Box<Sleep>>>, context: &mut Context<'_>) -> Poll<()> {
    if CLIENT.with(|client| client.is_evicted(context)) {
        return Poll::Ready(());
    }
    while let Some(until) = CLIENT.with(|client| client.late_at(limit)) {
        let timer = timer.get_or_insert_with(|| Box::pin(sleep_until(until)));
        ready!(timer.as_mut().poll(context));
        if Instant::now() >= until {
            return Poll::Ready(());
        }
        timer.as_mut().reset(until);
    }
    Poll::Pending
}

/// Waits until a long answer is written; `None`: the client has read nothing for too long.
pub(super) async fn all_written(unwritten: &UnwrittenPieces, limit: Duration) -> Option<()> {
    if unwritten.stalled_since().is_some() {
        // Mostly that takes a moment, and no timer.
        tokio::task::yield_now().await;
    }
    poll_unless_late(limit, |context| unwritten.poll_all_written(context)).await
}

/// Watches whether the client of a connection reads its answers.
pub struct Watchdog {
    pub(super) connection: Arc<Connection>,
    pub(super) limit: Duration,
}

impl Watchdog {
    /// A client may read nothing of an answer for as long as `limit`.
    pub fn new(limit: Duration) -> Watchdog {
        Watchdog { connection: Arc::default(), limit }
    }

    /// The executor of the connection's streams, if it is one of HTTP/2.
    pub fn stream_executor(&self) -> StreamExecutor {
        StreamExecutor { connection: self.connection.clone(), limit: self.limit }
    }

    /// The connection's answers.
    pub fn answers(&self) -> ClientAnswers {
        ClientAnswers(self.connection.clone())
    }

    /// Serves the connection. `None`: given up, since an answer is not read whose stream cannot be reset alone.
    pub async fn serve<F: Future>(&self, work: F) -> Option<F::Output> {
        let client = Client { connection: self.connection.clone(), stream: None };
        tokio::pin!(work);
        let served = poll_unless_late(self.limit, |context| work.as_mut().poll(context));
        CLIENT.scope(client, served).await
    }

    /// Waits until only closing the connection frees a long answer that is not read: its stream has ended, or stays in spite of a reset.
    pub async fn unread_answer(&self) {
        self.connection.must_close.notified().await;
    }

    /// Waits until the connection has had no open request for so long.
    pub async fn idle_for(&self, long: Duration) {
        let requests = &self.connection.requests;
        loop {
            requests.closed().await;
            sleep(long).await;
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
            let given_up = {
                let mut stream = pin!(stream);
                let ended = poll_unless_late(limit, |context| stream.as_mut().poll(context)).await;
                ended.is_none().then(|| connection.unwritten.last_progress())
            };
            if let Some(last_progress) = given_up {
                // Dropped before its end, by which hyper resets it. Pieces that went with it are no progress.
                tracing::debug!("a stream is reset whose client does not read");
                connection.unwritten.set_progress(last_progress);
            }
            let long = CLIENT.with(|client| {
                client.on_passed_on();
                client.long()
            });
            let Some(unwritten) = long else { return };
            if given_up.is_some() {
                // The reset waits, too: while the client reads nothing at all, the pieces stay.
                unwritten.give_up();
            }
            if all_written(&unwritten, limit).await.is_none() {
                connection.must_close.notify_one();
            }
        }));
    }
}
