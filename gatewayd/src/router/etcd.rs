//! Reads pages of the etcd key space. The local replica serves them, or the leader's if the local one cannot.

use super::errors::local_query_error;
use super::trace::Trace;
use super::{AttemptError, Leader, Router, unexpected_response};
use crate::telemetry::metrics::Hop;
use mareedb_api::{ApiError, ErrorCode};
use mareedb_ipc::wire::stable::etcd::{Page, PageQuery, Rejection};
use mareedb_ipc::wire::stable::forwarded::ReadError;
use mareedb_ipc::wire::stable::local_query::{LocalQuery, LocalQueryError, LocalQueryKind, LocalQueryResponse};
use mareedb_ipc::wire::{ETCD_GROUP, NodeId};
use std::pin::pin;
use std::time::Duration;
use tokio::time::{Instant, timeout};

/// Time allowed for a follower to apply the read index before the leader is asked for the page.
const APPLY_WAIT: Duration = Duration::from_millis(5);
/// Time allowed for a follower's storaged, which may be hung or restarting, to read a page.
const READ_TIMEOUT: Duration = Duration::from_millis(250);

/// The state that a read must reflect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ReadFrom {
    /// Every write that was acknowledged before the read.
    Quorum,
    /// The log up to this index.
    Index(u64),
}

type PageResult = Result<Page, Rejection>;

impl Router {
    /// Reads a page whose keys the caller has been authorized to read.
    pub(crate) async fn read_etcd_page(
        &self,
        query: &PageQuery,
        from: ReadFrom,
        deadline: Instant,
    ) -> Result<PageResult, ApiError> {
        let trace = Trace::start(self, "etcd_range", &query.span.start);
        trace.set_route(ETCD_GROUP, None);
        let timed_out = ApiError::new(ErrorCode::OutcomeUnknown, "no replica responded in time");
        self.retry(|| self.try_etcd_page(&trace, query, from, deadline), timed_out, deadline).await
    }

    async fn try_etcd_page(
        &self,
        trace: &Trace<'_>,
        query: &PageQuery,
        from: ReadFrom,
        deadline: Instant,
    ) -> Result<PageResult, AttemptError> {
        let min_index = match from {
            ReadFrom::Index(index) => index,
            ReadFrom::Quorum => {
                let started = self.enter(Some(trace), Hop::ReadIndex, None);
                // LIN-1
                let index = self.fetch_read_index(ETCD_GROUP).await?;
                self.leave(Some(trace), Hop::ReadIndex, started);
                index
            }
        };
        let read = |node, until| self.read_etcd_replica(trace, node, query, min_index, until);
        let is_local = !self.lacks_data() && self.has_local_replica(ETCD_GROUP);
        let leader = match self.leader_of(ETCD_GROUP) {
            Ok(Leader::Remote(leader, _)) => leader,
            Err(error) if !is_local => return Err(error),
            // Leadership moves away if this node's storaged is hung.
            _ => return self.unless_leader_changes(ETCD_GROUP, &Leader::Local, pin!(read(None, deadline))).await,
        };
        if is_local
            && let Ok(result @ (Ok(_) | Err(AttemptError::Final(_)))) =
                timeout(READ_TIMEOUT, read(None, Instant::now() + APPLY_WAIT)).await
        {
            return result;
        }
        read(Some(leader), deadline).await
    }

    async fn read_etcd_replica(
        &self,
        trace: &Trace<'_>,
        node: Option<NodeId>,
        query: &PageQuery,
        min_index: u64,
        until: Instant,
    ) -> Result<PageResult, AttemptError> {
        let query =
            LocalQuery { group: ETCD_GROUP, epoch: 0, min_index, kind: LocalQueryKind::EtcdPage(query.clone()) };
        let started = self.enter(Some(trace), Hop::Read, node);
        let response = self.try_node(node, query, false, until).await?;
        self.leave(Some(trace), Hop::Read, started);
        match response {
            Ok(LocalQueryResponse::EtcdPage(page)) => Ok(Ok(page)),
            Ok(_) => Err(AttemptError::Final(unexpected_response())),
            Err(LocalQueryError::Read(ReadError::Compacted { .. })) => Ok(Err(Rejection::Compacted)),
            Err(LocalQueryError::Read(ReadError::FutureRevision { .. })) => Ok(Err(Rejection::FutureRevision)),
            Err(error @ LocalQueryError::Read(ReadError::Restoring | ReadError::KeyTooLarge { .. })) => {
                Err(AttemptError::Final(local_query_error(error)))
            }
            Err(error) => Err(AttemptError::NotProposed(ErrorCode::NotReady, error.to_string())),
        }
    }
}
