//! Pairs the requests of a watch stream with the revisions that existed when they arrived.

use super::{EtcdError, interrupted};
use crate::auth::ReadConsistency;
use crate::limits::memory::Reservation;
use crate::limits::requests::no_capacity;
use crate::router::{PartitionRef, Router, restoring};
use bytes::Bytes;
use futures::future::{BoxFuture, MaybeDone, maybe_done};
use futures::stream::{BoxStream, Fuse};
use futures::{FutureExt, StreamExt};
use mareedb_api::{ApiError, etcd as pb};
use mareedb_ipc::wire::{ETCD_GROUP, Revision};
use pb::watch_create_request::FilterType;
use pb::watch_request::RequestUnion;
use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::time::Instant;

/// The size of the queued requests at which a stream stops reading more.
const QUEUE_BYTES_MAX: usize = 1 << 20;
/// The time allowed for one attempt to have the leader confirm the latest revision.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(1);
/// The number of attempts after which a leader counts as unreachable.
const CONFIRMATION_ATTEMPTS: usize = 4;

pub(super) type Incoming = BoxStream<'static, Result<pb::WatchRequest, EtcdError>>;

/// The revisions that can be watched.
#[derive(Clone, Copy)]
pub(super) struct History {
    /// The earliest revision after which a watch can start.
    pub(super) oldest: Revision,
    pub(super) newest: Revision,
}

impl History {
    async fn read(router: &Router, fresh: ReadConsistency, deadline: Instant) -> Result<History, ApiError> {
        if router.is_excluded() {
            return Err(router.not_ready());
        }
        match router.status_of(&PartitionRef::etcd(), fresh, deadline).await? {
            status if status.is_restoring => Err(restoring()),
            status => Ok(History { oldest: status.oldest, newest: status.revision }),
        }
    }

    /// Returns the history of the replica that this node's watches read from.
    pub(super) async fn local(router: &Router) -> Result<History, ApiError> {
        History::read(router, ReadConsistency::Local, router.deadline(0)?).await
    }

    /// Returns a history that includes every acknowledged write, or the local one if no leader is reachable.
    async fn latest(router: &Router, awaits_election: bool) -> Result<History, EtcdError> {
        let leader = || router.view().and_then(|view| view.group(ETCD_GROUP)?.leader);
        for attempt in 0..CONFIRMATION_ATTEMPTS {
            if leader().is_none() && (attempt > 0 || !awaits_election) {
                break;
            }
            let deadline = Instant::now() + CONFIRMATION_TIMEOUT;
            if let Ok(history) = History::read(router, ReadConsistency::Linearizable, deadline).await {
                return Ok(history);
            }
        }
        History::local(router).await.map_err(|error| {
            let has_no_group = router.view().is_some_and(|view| view.ready && view.group(ETCD_GROUP).is_none());
            if has_no_group { EtcdError::NoLeader } else { interrupted(error) }
        })
    }
}

fn queued_bytes(request: &RequestUnion) -> usize {
    size_of::<RequestUnion>() + request.encoded_len()
}

fn starts_now(request: &RequestUnion) -> bool {
    matches!(request, RequestUnion::CreateRequest(create) if create.start_revision == 0)
}

/// The requests that a stream has yet to execute. All that arrive during one query for the history share the next.
pub(super) struct Requests {
    incoming: Fuse<Incoming>,
    queue: VecDeque<RequestUnion>,
    bytes: usize,
    capacity: Option<Reservation>,
    query: MaybeDone<BoxFuture<'static, Result<History, EtcdError>>>,
    /// The number of queued requests that arrived before `query` started.
    covered: usize,
}

impl Requests {
    pub(super) fn new(incoming: Incoming) -> Requests {
        Requests {
            incoming: incoming.fuse(),
            queue: VecDeque::new(),
            bytes: 0,
            capacity: None,
            query: MaybeDone::Gone,
            covered: 0,
        }
    }

    /// Queues the requests that have arrived, and ignores those of unknown kinds. They cannot wait in the transport,
    /// which closes a connection that has a few thousand unread frames.
    pub(super) fn read_ahead(&mut self, router: &Router, context: &mut Context<'_>) -> Result<(), EtcdError> {
        while self.bytes < QUEUE_BYTES_MAX
            && let Poll::Ready(Some(request)) = self.incoming.poll_next_unpin(context)
        {
            let Some(mut request) = request?.request_union else { continue };
            if let RequestUnion::CreateRequest(pb::WatchCreateRequest { key, range_end, filters, .. }) = &mut request {
                *filters = [FilterType::Noput.into(), FilterType::Nodelete.into()]
                    .into_iter()
                    .filter(|known| filters.contains(known))
                    .collect();
                // Copied, because a slice would keep its whole buffer in memory for as long as the watch lasts.
                (*key, *range_end) = (Bytes::copy_from_slice(key), Bytes::copy_from_slice(range_end));
            }
            self.bytes += queued_bytes(&request);
            self.queue.push_back(request);
        }
        if router.memory.cover_buffer(&mut self.capacity, self.bytes) {
            Ok(())
        } else {
            Err(interrupted(no_capacity()))
        }
    }

    /// Polls for the next queued request. There is no last one, because a half-closed stream keeps its watches.
    pub(super) fn poll_next(
        &mut self,
        router: &Arc<Router>,
        context: &mut Context<'_>,
    ) -> Poll<Result<(RequestUnion, History), EtcdError>> {
        if self.queue.is_empty() {
            self.queue.shrink_to_fit();
            return Poll::Pending;
        }
        if self.covered == 0 {
            let (router, awaits_election) = (router.clone(), self.queue.iter().any(starts_now));
            self.query = maybe_done(async move { History::latest(&router, awaits_election).await }.boxed());
            self.covered = self.queue.len();
        }
        ready!(self.query.poll_unpin(context));
        let history = Pin::new(&mut self.query).output_mut().expect("the query has completed").clone();
        let request = self.queue.pop_front().expect("the queue is not empty");
        self.bytes -= queued_bytes(&request);
        self.covered -= 1;
        Poll::Ready(history.map(|history| (request, history)))
    }
}
