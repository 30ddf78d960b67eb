//! Reads pages of the etcd key space. The local replica serves them, or the leader's if the local one cannot.

use super::errors::local_query_error;
use super::trace::Trace;
use super::{AttemptError, Leader, RETRY_DELAY, Router, unexpected_response};
use crate::auth::ReadConsistency;
use crate::telemetry::metrics::Hop;
use bytes::Bytes;
use mareedb_api::{ApiError, ErrorCode};
use mareedb_ipc::wire::stable::etcd::{Page, PageQuery, Rejection, ScanPage, ScanQuery, Span};
use mareedb_ipc::wire::stable::forwarded::ReadError;
use mareedb_ipc::wire::stable::local_query::{LocalQuery, LocalQueryError, LocalQueryKind, LocalQueryResponse};
use mareedb_ipc::wire::{ETCD_GROUP, NodeId};
use std::pin::pin;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

/// Time allowed for a follower to apply the read index before the leader is asked for the page.
const APPLY_WAIT: Duration = Duration::from_millis(5);
/// Time allowed for a follower's storaged, which may be hung or restarting, to read one key.
const READ_TIMEOUT: Duration = Duration::from_millis(250);

/// The state that a read must reflect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ReadFrom {
    /// Every write that was acknowledged before the read.
    Quorum,
    /// The log up to this index.
    Index(u64),
}

type PageResult = Result<ScanPage, Rejection>;

fn first_page(page: PageQuery) -> ScanQuery {
    ScanQuery { page, keys: Vec::new(), bytes_max: u32::MAX, is_continued: false }
}

/// Returns whether a query is so cheap that a timeout indicates a hung storaged.
fn is_quick(query: &ScanQuery) -> bool {
    query.page.revision.is_none() && query.page.span.single_key().is_some()
}

impl Router {
    /// Reads a single page, like [`Router::scan_etcd`].
    pub(crate) async fn read_etcd_page(
        &self,
        query: &PageQuery,
        from: ReadFrom,
        deadline: Instant,
    ) -> Result<Result<Page, Rejection>, ApiError> {
        Ok(self.scan_etcd(&first_page(query.clone()), from, deadline).await?.map(|found| found.page))
    }

    /// Reads a page whose keys the caller has been authorized to read.
    pub(crate) async fn scan_etcd(
        &self,
        query: &ScanQuery,
        from: ReadFrom,
        deadline: Instant,
    ) -> Result<PageResult, ApiError> {
        let trace = Trace::start(self, "etcd_range", &query.page.span.start);
        trace.set_route(ETCD_GROUP, None);
        let timed_out = ApiError::new(ErrorCode::OutcomeUnknown, "no replica responded in time");
        self.retry(|| self.try_etcd_page(&trace, query, from, deadline), timed_out, deadline).await
    }

    /// Reads a page from this node's replica, however slow it is. Only a node without a replica asks the leader.
    pub(crate) async fn scan_own_etcd(&self, query: &ScanQuery, deadline: Instant) -> Result<ScanPage, ApiError> {
        match self.query_etcd(LocalQueryKind::EtcdScan(query.clone()), ReadConsistency::Local, deadline).await? {
            LocalQueryResponse::EtcdScan(page) => Ok(page),
            _ => Err(unexpected_response()),
        }
    }

    async fn try_etcd_page(
        &self,
        trace: &Trace<'_>,
        query: &ScanQuery,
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
        let is_local = self.has_etcd_replica();
        let leader = match self.leader_of(ETCD_GROUP) {
            Ok(Leader::Remote(leader, _)) => leader,
            Err(error) if !is_local => return Err(error),
            // Leadership moves away if this node's storaged is hung.
            _ => return self.unless_leader_changes(ETCD_GROUP, &Leader::Local, pin!(read(None, deadline))).await,
        };
        let local = match is_local {
            false => None,
            true if is_quick(query) => timeout(READ_TIMEOUT, read(None, Instant::now() + APPLY_WAIT)).await.ok(),
            true => tokio::select! {
                biased;
                result = read(None, deadline) => Some(result),
                () = Box::pin(self.until_replica_lags(min_index)) => None,
            },
        };
        match local {
            // The leader may still have a revision that this replica has lost in a restart.
            Some(Ok(Err(Rejection::Compacted))) if query.is_continued => {}
            Some(result @ (Ok(_) | Err(AttemptError::Final(_)))) => return result,
            _ => {}
        }
        read(Some(leader), deadline).await
    }

    /// Waits until the local replica fails to serve a trivial read. A page that is merely slow would be no faster on
    /// the leader.
    async fn until_replica_lags(&self, min_index: u64) {
        sleep(APPLY_WAIT).await;
        while self.etcd_replica_applies(min_index, APPLY_WAIT).await {
            sleep(READ_TIMEOUT).await;
        }
    }

    /// Returns a read index from after this call, once the local replica has applied it. It waits without a limit, even
    /// for the node to get a replica.
    pub(crate) async fn await_etcd_replica(&self) -> u64 {
        let mut view = self.calls.watch_view();
        loop {
            while !(self.leader_of(ETCD_GROUP).is_ok() && self.has_etcd_replica()) && view.changed().await.is_ok() {}
            if let Ok(index) = self.fetch_read_index(ETCD_GROUP).await
                && self.etcd_replica_applies(index, READ_TIMEOUT).await
            {
                return index;
            }
            sleep(RETRY_DELAY).await;
        }
    }

    fn has_etcd_replica(&self) -> bool {
        !self.lacks_data_of(ETCD_GROUP) && self.has_local_replica(ETCD_GROUP)
    }

    /// Returns whether the local replica applies `min_index` within `wait`, and responds to a trivial read.
    async fn etcd_replica_applies(&self, min_index: u64, wait: Duration) -> bool {
        let span = Span::new(Bytes::new(), Bytes::new());
        let page = PageQuery { span, revision: None, limit: 0, keys_only: true, counts: false };
        let probe = LocalQuery { group: ETCD_GROUP, epoch: 0, min_index, kind: LocalQueryKind::EtcdPage(page) };
        let response = timeout(READ_TIMEOUT, self.try_node(None, probe, false, Instant::now() + wait)).await;
        matches!(response, Ok(Ok(Ok(_) | Err(LocalQueryError::Read(ReadError::Restoring)))))
    }

    async fn read_etcd_replica(
        &self,
        trace: &Trace<'_>,
        node: Option<NodeId>,
        query: &ScanQuery,
        min_index: u64,
        until: Instant,
    ) -> Result<PageResult, AttemptError> {
        let kind = LocalQueryKind::EtcdScan(query.clone());
        let started = self.enter(Some(trace), Hop::Read, node);
        let response =
            self.try_node(node, LocalQuery { group: ETCD_GROUP, epoch: 0, min_index, kind }, false, until).await?;
        self.leave(Some(trace), Hop::Read, started);
        match response {
            Ok(LocalQueryResponse::EtcdScan(page)) => Ok(Ok(page)),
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
