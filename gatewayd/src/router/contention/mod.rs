//! Queues this node's transactions across partitions that contend for a key (ADR 78).
//!
//! Each queue has a task, which runs its transactions in the order of their arrival, as many as possible in one series
//! (`runner`). The queues of different nodes take turns in the partitions (TXN-13).

mod runner;

use super::Router;
use super::two_phase::Unanswered;
use crate::limits::pauses::ConnectedAt;
use crate::limits::responses::results;
use bytes::Bytes;
use mareedb_api::ApiError;
use mareedb_ipc::two_phase::{Acquisition, End, Partition, Retry, Transaction};
use mareedb_ipc::wire::encoded_len;
use parking_lot::Mutex;
use std::collections::{BTreeMap, VecDeque};
use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::{Notify, oneshot};
use tokio::time::{Instant, sleep_until};

/// The interval at which a waiting transaction checks that its caller still has permission (ACCESS-2).
const PERMISSION_INTERVAL: Duration = Duration::from_millis(100);

/// The queues by their contended keys. A queue exists for as long as its task runs.
#[derive(Default)]
pub(super) struct Queues(Mutex<BTreeMap<Bytes, Queue>>);

#[derive(Default)]
struct Queue {
    /// The transactions, including those of the series in progress.
    waiters: VecDeque<Arc<Waiter>>,
    added: Arc<Notify>,
}

/// A transaction in a queue.
struct Waiter {
    transaction: Arc<Transaction>,
    partitions: Vec<Partition>,
    connected_at: ConnectedAt,
    deadline: Instant,
    times_late: u8,
    /// Whether it is known not to fit into a series.
    runs_alone: bool,
    /// The version of the policy that last permitted it.
    policy_version: AtomicU64,
    /// Whoever takes this decides the transaction's fate: the queue before it commits, or the request when it gives up.
    reply: Mutex<Option<oneshot::Sender<Reply>>>,
}

impl Waiter {
    fn is_waiting(&self) -> bool {
        self.reply.lock().is_some()
    }

    fn take_reply(&self) -> Option<oneshot::Sender<Reply>> {
        self.reply.lock().take()
    }
}

/// Withdraws a transaction whose request has ended or was cancelled.
struct Withdrawal(Arc<Waiter>);

impl Drop for Withdrawal {
    fn drop(&mut self) {
        self.0.take_reply();
    }
}

/// Keeps the queue waiting until it is dropped.
type Exclusive = oneshot::Sender<Infallible>;

enum Reply {
    /// A series has made an attempt.
    Ended(End, Option<Unanswered>),
    /// The transaction is first in the queue, and has to make its own attempts.
    Alone(Exclusive),
}

/// Who makes the next attempt of a transaction.
pub(super) enum Turn {
    /// The queue has made it. If a command has not been answered, it is included.
    Taken(End, Option<Unanswered>),
    /// The transaction makes it itself.
    Own(Acquisition),
}

/// A transaction's relation to the queues.
pub(super) struct Contender<'a> {
    router: &'a Router,
    pub(super) transaction: &'a Transaction,
    extent: &'a [(Bytes, Bytes)],
    /// The queue in which it waits for its next attempt.
    key: Option<Bytes>,
    exclusive: Option<Exclusive>,
    runs_alone: bool,
}

impl<'a> Contender<'a> {
    /// A transaction that writes a key for which others are waiting joins them, without an attempt that would fail.
    pub(super) fn new(router: &'a Router, transaction: &'a Transaction, extent: &'a [(Bytes, Bytes)]) -> Contender<'a> {
        let key = router.contention.find(transaction);
        Contender { router, transaction, extent, key, exclusive: None, runs_alone: false }
    }

    /// Returns how the transaction acquires its holds, unless it has to [wait](Contender::wait) first.
    pub(super) fn own_turn(&self) -> Option<Acquisition> {
        match (&self.exclusive, &self.key) {
            (Some(_), _) => Some(Acquisition::InKeyOrder),
            (None, None) => Some(Acquisition::Parallel),
            (None, Some(_)) => None,
        }
    }

    /// Chooses a queue after an attempt was blocked at `key`. All takes from a prefix share one, whichever key is held.
    pub(super) fn on_blocked(&mut self, key: &Bytes) {
        let contains_key = |(start, end): &&(Bytes, Bytes)| start <= key && (end.is_empty() || key < end);
        let start = self.extent.iter().find(contains_key).map_or(key, |(start, _)| start);
        self.key = Some(self.router.contention.find(self.transaction).unwrap_or_else(|| start.clone()));
    }

    pub(super) fn leave_queue(&mut self) {
        (self.key, self.exclusive) = (None, None);
    }

    /// Waits until the queue has made an attempt, or lets the transaction make its own.
    pub(super) async fn wait<F: Future<Output = Result<(), ApiError>>>(
        &mut self,
        partitions: Vec<Partition>,
        (connected_at, deadline, times_late): (ConnectedAt, Instant, u8),
        allow_retry: impl Fn() -> F,
    ) -> Result<Turn, ApiError> {
        let (key, (reply, mut replied)) = (self.key.clone().unwrap_or_default(), oneshot::channel());
        let (transaction, reply) = (Arc::new(self.transaction.clone()), Mutex::new(Some(reply)));
        let (runs_alone, policy_version) = (self.runs_alone, AtomicU64::new(self.router.access.version()));
        let waiter =
            Waiter { transaction, partitions, connected_at, deadline, times_late, runs_alone, policy_version, reply };
        let waiter = Withdrawal(Arc::new(waiter));
        self.router.enqueue(&key, waiter.0.clone());
        let reply = loop {
            tokio::select! {
                biased;
                reply = &mut replied => break reply.ok(),
                () = sleep_until(deadline.min(Instant::now() + PERMISSION_INTERVAL)) => {}
            }
            if Instant::now() >= deadline {
                if waiter.0.take_reply().is_some() {
                    return Ok(Turn::Taken(End::Retry(Retry::Blocked(key)), None));
                }
                break replied.try_recv().ok();
            }
            if waiter.0.is_waiting() {
                let policy_version = self.router.access.version();
                match allow_retry().await {
                    Ok(()) => waiter.0.policy_version.store(policy_version, Ordering::Relaxed),
                    Err(denial) if waiter.0.take_reply().is_some() => return Err(denial),
                    Err(_) => {}
                }
            }
        };
        Ok(match reply {
            Some(Reply::Ended(end, unanswered)) => {
                // BODY-3: a series has small results, so they are returned even if they cannot be charged.
                if let End::Done(result) = &end {
                    results::cover_held(encoded_len(result));
                }
                Turn::Taken(end, unanswered)
            }
            Some(Reply::Alone(exclusive)) => {
                (self.exclusive, self.runs_alone) = (Some(exclusive), true);
                allow_retry().await?;
                Turn::Own(Acquisition::InKeyOrder)
            }
            None => Turn::Taken(End::Unknown, Some(Unanswered::commit())),
        })
    }
}

impl Queues {
    /// Returns the first queue for a key or range that the transaction writes. Readers may not conflict at all.
    fn find(&self, transaction: &Transaction) -> Option<Bytes> {
        let queues = self.0.lock();
        let written = transaction.txn.ops().filter(|op| op.written_key().is_some() || op.writes_unnamed_keys());
        written.filter_map(|op| Some(op.keys()?.0)).filter(|key| queues.contains_key(*key)).min().cloned()
    }
}

impl Router {
    /// Adds a transaction to a queue, and starts that if necessary.
    fn enqueue(&self, key: &Bytes, waiter: Arc<Waiter>) {
        let mut queues = self.contention.0.lock();
        let queue = queues.entry(key.clone()).or_insert_with(|| {
            let (router, key) = (self.me.upgrade().expect("a request keeps its router alive"), key.clone());
            tokio::spawn(async move { router.run_queue(&key).await });
            Queue::default()
        });
        queue.waiters.retain(|waiter| waiter.is_waiting());
        queue.waiters.push_back(waiter);
        queue.added.notify_one();
    }
}
