//! Shares rounds of network requests among their callers. One round serves all callers that were waiting when it
//! started. A caller that arrives during a round waits for the next one, because the current round may have started
//! before a write that the caller has observed (LIN-1, PART-6).

use crate::rpc::PeerRpc;
use crate::rpc::round_trips::Distance;
use crate::rt::{self, Thread};
use futures::StreamExt;
use futures::future::{BoxFuture, Either, select};
use futures::stream::FuturesUnordered;
use mareedb_ipc::wire::stable::forwarded::ConsensusError;
use parking_lot::Mutex;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, oneshot};

/// The delay after which a new round starts even if another is in flight. Without overlapping rounds, a caller would wait
/// for two round trips to distant voters.
pub(super) const OVERLAP: Duration = Duration::from_micros(500);
/// The same delay if all nodes are close. A slow round then indicates busy CPUs, to which more rounds would only add.
const NEAR_OVERLAP: Duration = Duration::from_millis(4);
/// The maximum number of concurrent rounds.
pub(super) const ROUNDS_MAX: usize = 16;
/// The number of those that start at even intervals within a round trip, once the others are in flight.
const SPACED_ROUNDS: u32 = 8;

type Round<T> = BoxFuture<'static, Result<T, ConsensusError>>;
type Waiter<T> = Box<dyn FnOnce(Result<T, ConsensusError>) + Send>;

/// A queue of callers that wait for a `T`. Clones share the same queue.
#[derive(Clone)]
pub(super) struct Rounds<T>(Arc<Shared<T>>);

struct Shared<T> {
    /// Starts a round.
    round: Box<dyn Fn() -> Round<T> + Send + Sync>,
    /// Returns the delay between overlapping rounds.
    overlap: Box<dyn Fn() -> Duration + Send + Sync>,
    /// The thread that has created the queue. It runs the rounds for the callers of all threads.
    thread: Thread,
    queue: Mutex<Queue<T>>,
    /// Notified whenever a caller is queued.
    queued: Notify,
}

struct Queue<T> {
    waiting: Vec<Waiter<T>>,
    /// Whether a task is serving the queue.
    running: bool,
}

impl<T: Clone + Send + 'static> Rounds<T> {
    /// Creates a queue for which nodes up to the distance `near` count as close.
    pub(super) fn new(
        rpc: Arc<PeerRpc>,
        near: Distance,
        round: impl Fn() -> Round<T> + Send + Sync + 'static,
    ) -> Rounds<T> {
        Rounds::with_overlap(round, move || if rpc.distance() > near { OVERLAP } else { NEAR_OVERLAP })
    }

    pub(super) fn with_overlap(
        round: impl Fn() -> Round<T> + Send + Sync + 'static,
        overlap: impl Fn() -> Duration + Send + Sync + 'static,
    ) -> Rounds<T> {
        Rounds(Arc::new(Shared {
            round: Box::new(round),
            overlap: Box::new(overlap),
            thread: Thread::current(),
            queue: Mutex::new(Queue { waiting: Vec::new(), running: false }),
            queued: Notify::new(),
        }))
    }

    /// Calls `waiter` with the result of the next round that starts.
    pub(super) fn add(&self, waiter: impl FnOnce(Result<T, ConsensusError>) + Send + 'static) {
        let mut queue = self.0.queue.lock();
        queue.waiting.push(Box::new(waiter));
        if std::mem::replace(&mut queue.running, true) {
            self.0.queued.notify_one();
        } else {
            let me = self.clone();
            self.0.thread.spawn(async move { me.run().await });
        }
    }

    /// Returns the result of the next round that starts.
    pub(super) async fn next(&self) -> Result<T, ConsensusError> {
        let (sender, result) = oneshot::channel();
        self.add(move |result| drop(sender.send(result)));
        result.await.unwrap_or(Err(ConsensusError::NotReady))
    }

    /// Runs a round that no other caller shares.
    pub(super) fn dedicated(&self) -> Round<T> {
        (self.0.round)()
    }

    async fn run(&self) {
        let (mut rounds, mut last_start, mut last_duration) = (FuturesUnordered::new(), rt::now(), Duration::ZERO);
        loop {
            // Rounds that all start in one burst would leave none for the rest of a long round trip.
            let spaced_start = last_start + last_duration / SPACED_ROUNDS;
            if rounds.len() + SPACED_ROUNDS as usize >= ROUNDS_MAX && rt::now() < spaced_start {
                select(rounds.next(), pin!(rt::sleep_until(spaced_start))).await;
                continue;
            }
            let waiters = {
                let mut queue = self.0.queue.lock();
                if queue.waiting.is_empty() && rounds.is_empty() {
                    queue.running = false;
                    return;
                }
                std::mem::take(&mut queue.waiting)
            };
            if !waiters.is_empty() {
                rounds.push(self.serve(waiters));
                last_start = rt::now();
            }
            let next = rt::now() + (self.0.overlap)();
            if rounds.len() == ROUNDS_MAX {
                last_duration = rounds.next().await.unwrap_or_default();
                continue;
            }
            let more = pin!(async {
                self.0.queued.notified().await;
                rt::sleep_until(next).await;
            });
            if let Either::Left((Some(duration), _)) = select(rounds.next(), more).await {
                last_duration = duration;
            }
        }
    }

    /// Runs a round for these callers, and returns its duration.
    async fn serve(&self, waiters: Vec<Waiter<T>>) -> Duration {
        let (started, result) = (rt::now(), self.dedicated().await);
        waiters.into_iter().for_each(|waiter| waiter(result.clone()));
        rt::now().saturating_duration_since(started)
    }
}
