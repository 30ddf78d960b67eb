//! The state of one watch, and the checks with which it is created.

use super::requests::History;
use super::{EtcdError, EtcdService};
use crate::auth::{Caller, ReadConsistency};
use crate::router::{Authorized, KeyRequest, ReadFrom, Router};
use crate::service::etcd::steps::bounded;
use crate::service::watch::{Subscription, WatchSlot, WatchSpec};
use bytes::Bytes;
use mareedb_api::{ApiError, ErrorCode, etcd as pb};
use mareedb_ipc::wire::Revision;
use mareedb_ipc::wire::stable::etcd::{PageQuery, Rejection, Span};
use mareedb_ipc::wire::stable::local_query::{ChangeTypeFilter, Filter};
use pb::watch_create_request::FilterType;
use std::task::Waker;
use std::time::Duration;

/// The name of the call in the audit log.
pub(super) const CALL: &str = "etcd_watch";
/// No key is empty, so no key sorts before this one.
const FIRST_KEY: Bytes = Bytes::from_static(b"\0");

/// The reason why a watch is not created or cannot continue.
pub(super) enum Failure {
    /// The caller may not read the keys.
    Denied(EtcdError),
    /// The request is invalid or exceeds a limit.
    Rejected(String),
    /// The client must list the keys again, because their history was compacted or came from a faulty replica.
    Compacted,
    /// This node cannot serve any watch at the moment.
    Interrupted(ApiError),
}

impl Failure {
    /// Returns the name of the closest native error code, for metrics.
    pub(super) fn label(&self) -> &'static str {
        match self {
            Failure::Denied(error) => error.label(),
            Failure::Rejected(_) => ErrorCode::BadRequest.as_str(),
            Failure::Compacted => ErrorCode::RevisionCompacted.as_str(),
            Failure::Interrupted(error) => error.code.as_str(),
        }
    }
}

impl From<ApiError> for Failure {
    fn from(error: ApiError) -> Failure {
        match error.code {
            ErrorCode::Unauthenticated | ErrorCode::PermissionDenied => Failure::Denied(error.into()),
            ErrorCode::RevisionCompacted => Failure::Compacted,
            _ => Failure::Interrupted(error),
        }
    }
}

/// The state of a watch's periodic progress notifications.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Activity {
    /// Events were sent in the current interval.
    Busy,
    /// No event was sent in the current interval.
    Quiet,
    /// No event was sent for a whole interval, so a notification is due.
    Due,
}

/// An open watch. Dropping it cancels the watch.
pub(super) struct Watch {
    pub(super) subscription: Subscription,
    span: Authorized<Span>,
    /// The version of the policy under which the permission was last checked.
    pub(super) policy_version: u64,
    /// The revision after which the watch starts, which may lie in the future.
    pub(super) from: Revision,
    /// The revision up to which events have no previous values, because those have been compacted.
    pub(super) compacted: Revision,
    pub(super) accepts_fragments: bool,
    /// `None` if the client has not asked for periodic progress notifications.
    pub(super) activity: Option<Activity>,
}

fn filter(span: &Span, request: &pb::WatchCreateRequest) -> Filter {
    let omits = |kind| request.filters().any(|it| it == kind);
    let Span { start, end } = bounded(span.clone());
    let has_no_keys = !end.is_empty() && end <= start;
    let only = match (has_no_keys || omits(FilterType::Noput), has_no_keys || omits(FilterType::Nodelete)) {
        (false, false) => None,
        (false, true) => Some(ChangeTypeFilter::Puts),
        (true, false) => Some(ChangeTypeFilter::Deletions),
        // The watch reports only progress, so it gets a range that can hold no key.
        (true, true) => return Filter::new(vec![(Bytes::new(), FIRST_KEY)], None),
    };
    Filter::new(vec![(start, end)], only)
}

/// Returns the keys that a request selects, if they are valid and the caller may read them.
async fn authorize(
    router: &Router,
    caller: &Caller,
    request: &pb::WatchCreateRequest,
    from: Revision,
) -> Result<Authorized<Span>, Failure> {
    let span = Span::new(request.key.clone().max(FIRST_KEY), request.range_end.clone());
    let deadline = router.deadline(0)?;
    let (span, permit) = router.authorize(caller, CALL, span, ReadConsistency::Local, deadline).await?;
    permit.finish_read(&span, Ok(()), |()| from.0, deadline).await?;
    // These rejections reveal the revision, so they follow the permission check.
    if request.start_revision < 0 {
        return Err(Failure::Rejected(EtcdError::Compacted.to_string()));
    }
    if !span.end.is_empty() && span.end <= span.start {
        return Err(Failure::Rejected("mvcc: watcher range is empty".into()));
    }
    Ok(span)
}

/// Returns whether keys can no longer be read at a revision.
async fn is_compacted(router: &Router, revision: Revision) -> Result<bool, ApiError> {
    let span = Span::new(FIRST_KEY, Bytes::new());
    let query = PageQuery { span, revision: Some(revision), limit: 0, keys_only: true, counts: false };
    Ok(router.read_etcd_page(&query, ReadFrom::Index(0), router.deadline(0)?).await? == Err(Rejection::Compacted))
}

impl Watch {
    /// Opens a watch that signals `waker` when it has work.
    pub(super) async fn open(
        service: &EtcdService,
        caller: &Caller,
        request: &pb::WatchCreateRequest,
        history: History,
        waker: Waker,
    ) -> Result<Watch, Failure> {
        let from = match request.start_revision {
            0 => history.newest,
            start => Revision(start.max(1).cast_unsigned() - 1),
        };
        let policy_version = service.router.access.version();
        let span = authorize(&service.router, caller, request, from).await?;
        // ETCD-3
        if from < history.oldest {
            return Err(Failure::Compacted);
        }
        // A replica keeps compacted values for open watches a little longer, but a new watch must not see them.
        let may_be_compacted = request.prev_kv && from == history.oldest;
        let compacted = if may_be_compacted && is_compacted(&service.router, from).await? { from.next() } else { from };
        // The filter matches no key outside the authorized span.
        let filter = Authorized::internal(filter(&span, request));
        let slot =
            WatchSlot::acquire(&service.watches.feeds, &filter).map_err(|error| Failure::Rejected(error.message))?;
        let spec = WatchSpec { filter, values: true, previous: request.prev_kv };
        let subscription = Subscription::new(slot, spec, from, waker, (history.newest, Duration::ZERO))?;
        subscription.wake();
        Ok(Watch {
            subscription,
            span,
            policy_version,
            from,
            compacted,
            accepts_fragments: request.fragment,
            activity: request.progress_notify.then_some(Activity::Quiet),
        })
    }

    /// ACCESS-1: checks the caller's permission again. Call this after reading the changes that are to be sent.
    pub(super) async fn reauthorize(&mut self, router: &Router, caller: &Caller) -> Result<(), ApiError> {
        self.policy_version = router.access.version();
        router.allow(caller, CALL, self.span.need(), ReadConsistency::Local, router.deadline(0)?).await.map(drop)
    }
}
