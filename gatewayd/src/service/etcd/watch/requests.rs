//! Pairs the requests of a watch stream with the revisions that existed when they arrived.

use super::{EtcdError, interrupted};
use crate::auth::ReadConsistency;
use crate::router::{PartitionRef, Router, restoring};
use futures::stream::{BoxStream, iter};
use futures::{FutureExt, StreamExt};
use mareedb_api::{ApiError, etcd as pb};
use mareedb_ipc::wire::{ETCD_GROUP, Revision};
use pb::watch_request::RequestUnion;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Maximum number of pipelined requests that share one query.
const BATCH_SIZE: usize = 16;
/// The time allowed for one attempt to have the leader confirm the latest revision.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(1);
/// The number of attempts after which a leader counts as unreachable.
const CONFIRMATION_ATTEMPTS: usize = 4;

pub(super) type Requests = BoxStream<'static, Result<(RequestUnion, History), EtcdError>>;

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
        let leader = || router.view().and_then(|view| Some(view.group(ETCD_GROUP)?.leader));
        for attempt in 0..CONFIRMATION_ATTEMPTS {
            if leader().flatten().is_none() && (attempt > 0 || !awaits_election) {
                break;
            }
            let deadline = Instant::now() + CONFIRMATION_TIMEOUT;
            if let Ok(history) = History::read(router, ReadConsistency::Linearizable, deadline).await {
                return Ok(history);
            }
        }
        History::local(router).await.map_err(|error| {
            let has_no_group = leader().is_none() && router.view().is_some_and(|view| view.ready);
            if has_no_group { EtcdError::NoLeader } else { interrupted(error) }
        })
    }
}

/// Adds the latest history to each request, and drops requests of unknown kinds. The result never ends, because a
/// half-closed stream keeps its watches.
pub(super) fn with_history(
    router: Arc<Router>,
    requests: BoxStream<'static, Result<pb::WatchRequest, EtcdError>>,
) -> Requests {
    let known = requests.filter_map(|request| std::future::ready(request.map(|it| it.request_union).transpose()));
    let batches = known.ready_chunks(BATCH_SIZE).then(move |batch| {
        let router = router.clone();
        let starts_now =
            batch.iter().any(|it| matches!(it, Ok(RequestUnion::CreateRequest(create)) if create.start_revision == 0));
        let paired = async move {
            let history = History::latest(&router, starts_now).await;
            iter(batch.into_iter().map(move |request| Ok((request?, history.clone()?))))
        };
        // Boxed to keep idle streams small.
        paired.boxed()
    });
    batches.flatten().chain(futures::stream::pending()).boxed()
}
