//! Batches the lease renewals of this node's clients. Each log entry contains those that arrived while the previous
//! entry was in flight.

use super::PROPOSAL_TIMEOUT;
use crate::auth::Caller;
use crate::router::{Router, unexpected_response};
use mareedb_api::{ApiError, ErrorCode};
use mareedb_ipc::wire::Revision;
use mareedb_ipc::wire::stable::command::{Op, OpResult};
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep_until, timeout_at};

/// Minimum interval between renewal entries.
const GAP: Duration = Duration::from_millis(20);
/// The size at which an entry is full. That is 4,096 plain lease ids, which the state machine allows.
const BATCH_BYTES: usize = 32 << 10;
/// Maximum number of queued renewals.
const QUEUE_MAX: usize = 100_000;

/// The renewal of one lease in one of the key spaces.
pub(crate) trait Renewal: Send + Sized + 'static {
    type Outcome: Copy + Send;
    /// The name of the operation in the slow request log.
    const OPERATION: &str;

    /// Returns the approximate encoded size.
    fn bytes(&self) -> usize;
    fn operation(batch: Vec<Self>) -> Op;
    fn outcomes(result: OpResult) -> Option<Vec<Self::Outcome>>;
}

/// A native lease is renewed by its id. The outcome is its TTL, or 0 if it no longer exists.
impl Renewal for u64 {
    type Outcome = u64;
    const OPERATION: &str = "renew";

    fn bytes(&self) -> usize {
        size_of::<u64>()
    }

    fn operation(leases: Vec<u64>) -> Op {
        Op::Renew { leases }
    }

    fn outcomes(result: OpResult) -> Option<Vec<u64>> {
        if let OpResult::Renew { ttls_ms } = result { Some(ttls_ms) } else { None }
    }
}

/// A renewal's outcome and the group's revision.
type Response<R> = Result<(<R as Renewal>::Outcome, Revision), ApiError>;
type Waiting<R> = (R, oneshot::Sender<Response<R>>);

/// The renewals that wait to be proposed.
pub(crate) struct Renewals<R: Renewal> {
    router: Arc<Router>,
    /// `None` while no task is proposing.
    queue: Mutex<Option<VecDeque<Waiting<R>>>>,
}

impl<R: Renewal> Renewals<R> {
    pub(crate) fn new(router: Arc<Router>) -> Arc<Renewals<R>> {
        Arc::new(Renewals { router, queue: Mutex::default() })
    }

    /// Renews a lease, retrying until `deadline`. `authorize` checks the caller's permissions before each attempt.
    pub(crate) async fn renew<A: Future<Output = Result<R, ApiError>>>(
        self: &Arc<Self>,
        authorize: impl Fn() -> A,
        deadline: Instant,
    ) -> Response<R> {
        // The error is retryable, because renewing twice is harmless.
        let unknown = ApiError::new(
            ErrorCode::OutcomeUnknown,
            "no response within timeout_ms; the lease may or may not have been renewed",
        );
        let mut last_error =
            ApiError { retryable: true, ..unknown.with_remedy("Retry the renewal on this node or another one.") };
        loop {
            let renewal = authorize().await?;
            let (client, response) = oneshot::channel();
            match &mut *self.queue.lock() {
                Some(queue) if queue.len() >= QUEUE_MAX => return Err(self.router.overloaded()),
                Some(queue) => queue.push_back((renewal, client)),
                idle => {
                    *idle = Some(VecDeque::from([(renewal, client)]));
                    tokio::spawn(self.clone().propose());
                }
            }
            match timeout_at(deadline, response).await {
                Ok(Ok(Err(error))) if error.code == ErrorCode::OutcomeUnknown => {}
                Ok(Ok(Err(error))) if error.retryable => last_error = error,
                Ok(Ok(response)) => return response,
                Ok(Err(_)) | Err(_) => return Err(last_error),
            }
        }
    }

    /// Takes the renewals for the next entry. If there are none, the calling task must end.
    fn next_batch(&self) -> Option<Vec<Waiting<R>>> {
        let mut waiting = self.queue.lock();
        let queue = waiting.get_or_insert_default();
        queue.retain(|(_, client)| !client.is_closed());
        if queue.is_empty() {
            *waiting = None;
            return None;
        }
        let (mut batch, mut bytes) = (Vec::new(), 0);
        while bytes < BATCH_BYTES
            && let Some(next) = queue.pop_front()
        {
            bytes += next.0.bytes();
            batch.push(next);
        }
        Some(batch)
    }

    /// Proposes batches until the queue is empty.
    async fn propose(self: Arc<Self>) {
        while let Some(batch) = self.next_batch() {
            let started = Instant::now();
            let (renewals, clients): (Vec<_>, Vec<_>) = batch.into_iter().unzip();
            let (txn, deadline) = (R::operation(renewals).into(), started + PROPOSAL_TIMEOUT);
            // LEASE-3: the response is the outcome of an entry proposed after the request arrived.
            let result = self.router.write(Caller::internal(), R::OPERATION, txn, None, None, deadline).await;
            let result = result.and_then(|mut result| match result.results.pop().and_then(R::outcomes) {
                Some(outcomes) if outcomes.len() == clients.len() => Ok((outcomes, result.revision)),
                _ => Err(unexpected_response()),
            });
            for (at, client) in clients.into_iter().enumerate() {
                // The client may have disconnected.
                let _ = client.send(result.as_ref().map(|(all, revision)| (all[at], *revision)).map_err(Clone::clone));
            }
            sleep_until(started + GAP).await;
        }
    }
}
