//! Watches (ADR 40). A watch consists of a filter and a cursor. It gets its changes from a shared buffer ([`feed`]) or,
//! while it lags behind that buffer, from paged reads ([`catch_up`]). A slow client therefore costs only a cursor, and
//! no change is lost if this process exits.

mod buffer_budget;
mod catch_up;
mod encodings;
mod feed;
mod gather;
mod idle;
mod index;
mod limits;
mod pages;
mod shards;
mod sources;
mod space;
mod subscription;
#[cfg(test)]
mod tests;
mod watchers;

pub(crate) use encodings::{Format, SharedChange, Variant};
pub(crate) use feed::Feeds;
pub(crate) use limits::WatchSlot;
pub(crate) use subscription::{Batch, Subscription, UNBOUNDED};
pub(crate) use watchers::WatchSpec;

use crate::auth::{Caller, ReadConsistency};
use crate::limits::memory::Reservation;
use crate::limits::pacing::pace;
use crate::limits::responses::MessageSize;
use crate::router::{KeyRequest, Router};
use crate::service::kv::{KvService, key_range};
use bytes::Bytes;
use feed::STALE_AFTER;
use mareedb_api::rest::TextError;
use mareedb_api::{ApiError, ErrorCode, v1};
use mareedb_ipc::wire::Revision;
use mareedb_ipc::wire::stable::local_query::{ChangeTypeFilter, ChangesQuery, Detail, Filter, Position};
use mareedb_planted::planted;
use space::KeySpace;
use std::pin::Pin;
use std::sync::Arc;
use std::task::Wake;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::{Instant, Sleep, sleep};

/// Maximum number of ranges in one watch.
const RANGES_MAX: usize = 1024;
/// Maximum total size of one watch's range bounds.
pub(crate) const RANGES_BYTES_MAX: usize = 128 << 10;
/// The default idle time after which a progress notification is sent.
const PROGRESS_MS: u64 = 10_000;
const PROGRESS_MS_RANGE: std::ops::RangeInclusive<u64> = 100..=60_000;
/// The size at which a message ends after the current revision. A client that stops reading holds this much memory.
const MESSAGE_BYTES_TARGET: u32 = 12 << 10;
/// The time for which a new watch waits for a quorum to confirm that this node is up to date, before it starts as
/// stale.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(1);
/// Minimum number of digits in an abbreviated cluster id.
pub(crate) const CLUSTER_DIGITS: usize = 8;
/// The remedy for a watch that cannot be resumed.
const RELIST_REMEDY: &str = "List the keys again, and watch from the revision of that list.";

/// Reads changes and delivers them to the open watches.
pub(crate) struct WatchService {
    router: Arc<Router>,
    kv: Arc<KvService>,
    /// The watches of native keys.
    feeds: Arc<Feeds>,
    /// The watches of the etcd API.
    pub(super) etcd_feeds: Arc<Feeds>,
}

impl WatchService {
    pub(super) fn new(router: Arc<Router>, kv: Arc<KvService>) -> Arc<WatchService> {
        let feeds = Feeds::new(router.clone(), KeySpace::Native, Arc::default());
        let etcd_feeds = Feeds::new(router.clone(), KeySpace::Etcd, feeds.usage.clone());
        Arc::new(WatchService { router, kv, feeds, etcd_feeds })
    }

    /// Returns the number of open watches.
    pub(crate) fn count(&self) -> u64 {
        self.feeds.watches()
    }

    /// Wakes all watches after each policy change, so that idle ones check their permission again.
    pub(super) async fn wake_on_policy_change(self: Arc<Self>) {
        let mut changes = self.router.access.subscribe();
        changes.mark_changed();
        while changes.changed().await.is_ok() {
            self.feeds.wake_all();
            self.etcd_feeds.wake_all();
        }
    }
}

/// Keeps checking the replicas that watches no longer read from, and closing revisions in idle partitions.
pub(crate) async fn run_periodic_work(service: Arc<WatchService>) {
    let idle = service.feeds.idle.keep_closing(&service.router);
    tokio::join!(sources::check_former(&service.feeds), sources::check_former(&service.etcd_feeds), idle);
}

fn filter(request: &v1::WatchRequest) -> Result<Filter, ApiError> {
    use v1::watch_request::Only as Given;
    if !(1..=RANGES_MAX).contains(&request.ranges.len()) {
        return Err(ApiError::bad_request(format!(
            "the watch has {} ranges, but must have 1 to {RANGES_MAX}",
            request.ranges.len()
        )));
    }
    let ranges = request.ranges.iter().enumerate().map(|(at, range)| key_range(format_args!("ranges[{at}]"), range));
    let ranges: Vec<_> = ranges.collect::<Result<_, _>>()?;
    if let Some(at) = ranges.iter().position(|(start, end)| !end.is_empty() && end <= start) {
        return Err(ApiError::bad_request(format!("ranges[{at}] is empty: its end must be after its start")));
    }
    if ranges.iter().map(|(start, end)| start.len() + end.len()).sum::<usize>() > RANGES_BYTES_MAX {
        return Err(ApiError::bad_request(format!(
            "the range bounds exceed the limit of {RANGES_BYTES_MAX} bytes in total"
        )));
    }
    let only = match Given::try_from(request.only) {
        Ok(Given::All) => None,
        Ok(Given::Put) => Some(ChangeTypeFilter::Puts),
        Ok(Given::Delete) => Some(ChangeTypeFilter::Deletions),
        Ok(Given::Expired) => Some(ChangeTypeFilter::Expired),
        Err(_) => {
            return Err(ApiError::bad_request(format!("`only` is {}, which is not a valid change type", request.only)));
        }
    };
    // Copied, because a slice would keep the whole request in memory for as long as the watch lasts.
    let copy = |(start, end): &(Bytes, Bytes)| (Bytes::copy_from_slice(start), Bytes::copy_from_slice(end));
    Ok(Filter::new(ranges.iter().map(copy).collect(), only))
}

/// A [`v1::WatchResponse`] whose changes are shared with other watches. Send them only with [`Watch::encode`].
pub(crate) struct Message {
    pub(crate) revision: u64,
    pub(crate) changes: Vec<Arc<SharedChange>>,
    pub(crate) more: bool,
    pub(crate) stale: bool,
    pub(crate) cluster_id: String,
    /// The memory for encoding the changes, which the frame that holds them must take over.
    pub(crate) capacity: Option<Reservation>,
}

/// An open watch. Dropping it cancels the watch.
pub(crate) struct Watch {
    service: Arc<WatchService>,
    caller: Caller,
    subscription: Subscription,
    signal: Arc<Signal>,
    progress: Duration,
    /// Fires when a progress notification is due or the watch stalls. It may fire earlier, because it is not reset for
    /// each message.
    timer: Pin<Box<Sleep>>,
    /// The revision of the first message, until that is sent.
    first: Option<Revision>,
    /// The `stale` flag of the last message.
    was_stale: bool,
    /// The version of the policy under which its permission was last checked.
    policy_version: u64,
}

/// Wakes the task of a watch that has a stream of its own.
#[derive(Default)]
struct Signal(Notify);

impl Wake for Signal {
    fn wake(self: Arc<Self>) {
        self.0.notify_one();
    }
}

/// Builds the error for a revision that no partition has reached. Otherwise the watch would wait for that revision and
/// miss all changes before it (WATCH-5).
fn unknown_revision(from: Revision, newest: Revision) -> ApiError {
    let reason = format!("revision {from} does not exist in this cluster; the latest revision is {newest}");
    ApiError::new(ErrorCode::RevisionCompacted, reason).with_remedy(RELIST_REMEDY)
}

/// Returns the revision after which a watch starts, and a revision that all of its partitions have reached.
async fn start_revisions(
    service: &WatchService,
    caller: &Caller,
    request: &v1::WatchRequest,
    filter: &Filter,
    deadline: Instant,
) -> Result<(Revision, Revision), ApiError> {
    let (from, ranges) = (
        service.kv.revision_for(caller, request.from_revision, request.from_unix_ms, deadline).await?,
        filter.ranges(),
    );
    let Some(from) = from else {
        let newest = service.router.common_revision(ranges, deadline).await?;
        return Ok((newest, newest));
    };
    let newest =
        service.router.clocks(ranges, ReadConsistency::Local, deadline).await?.into_iter().min().unwrap_or_default();
    check_cluster(&service.router, &request.cluster_id)?;
    if from <= newest {
        return Ok((from, newest));
    }
    if !service.router.is_partitioned() {
        // Only a quorum can distinguish a nonexistent revision from one that this node has not yet applied. The query
        // also waits until this node learns of a split that it has missed.
        let clocks = service.router.clocks(ranges, ReadConsistency::Linearizable, deadline).await?;
        if !service.router.is_partitioned() {
            let latest = clocks.into_iter().max().unwrap_or_default();
            return if from > latest { Err(unknown_revision(from, latest)) } else { Ok((from, newest)) };
        }
    }
    if !service.router.confirm_revision(from, deadline).await? {
        return Err(unknown_revision(from, service.router.highest_seen()));
    }
    // Boxed, so that it does not enlarge the future of every watch.
    let is_closed = Box::pin(service.router.close_for_watch(ranges, from, deadline)).await?;
    Ok((from, if is_closed { from } else { newest }))
}

/// Returns an upper bound on the staleness of this node's data for the filter's ranges. `known` is the bound that is
/// available without contacting a quorum.
async fn confirmed_age(router: &Router, filter: &Filter, known: Option<Duration>, deadline: Instant) -> Duration {
    if let Some(age) = known.filter(|age| *age <= STALE_AFTER) {
        return age;
    }
    match router
        .clocks(filter.ranges(), ReadConsistency::Linearizable, deadline.min(Instant::now() + CONFIRMATION_TIMEOUT))
        .await
    {
        Ok(_) => Duration::ZERO,
        Err(_) => STALE_AFTER * 2,
    }
}

impl Watch {
    /// Opens a watch.
    pub(crate) async fn open(
        service: &Arc<WatchService>,
        caller: &Caller,
        request: v1::WatchRequest,
    ) -> Result<Watch, ApiError> {
        let (filter, deadline) = (filter(&request)?, service.router.deadline(request.timeout_ms)?);
        let progress_ms = if request.progress_ms == 0 { PROGRESS_MS } else { request.progress_ms };
        if !PROGRESS_MS_RANGE.contains(&progress_ms) {
            return Err(ApiError::bad_request(format!(
                "progress_ms is {progress_ms}, but must be between 100 and 60000"
            )));
        }
        let policy_version = service.router.access.version();
        let (filter, permit) =
            service.router.authorize(caller, "watch", filter, ReadConsistency::Local, deadline).await?;
        if service.router.is_excluded() {
            return Err(service.router.not_ready());
        }
        let slot = WatchSlot::acquire(&service.feeds, &filter)?;
        let started = start_revisions(service, caller, &request, &filter, deadline).await;
        let (from, newest) = permit.finish_read(&filter, started, |(from, _)| from.0, deadline).await?;
        planted!(WatchResumesAtNewest => let from = from.max(newest));
        let spec = WatchSpec { filter, values: !request.keys_only, previous: request.previous };
        // Detect a compacted revision before the first message, so that REST can report it in the HTTP status.
        let first = ChangesQuery {
            after: Position::after(from),
            until: Revision(from.0.saturating_add(1)),
            filter: spec.filter.clone(),
            detail: Detail::Index,
            target_bytes: 0,
        };
        let (_, age) = service.feeds.changes_with_age(first, deadline).await.map_err(with_remedy)?;
        let age = confirmed_age(&service.router, &spec.filter, age, deadline).await;
        let signal = Arc::<Signal>::default();
        Ok(Watch {
            service: service.clone(),
            caller: caller.clone(),
            subscription: Subscription::new(slot, spec, from, signal.clone().into(), (newest, age))?,
            signal,
            progress: Duration::from_millis(progress_ms),
            timer: Box::pin(sleep(Duration::from_millis(progress_ms))),
            first: Some(from),
            was_stale: false,
            policy_version,
        })
    }

    /// Makes the watch reserve enough memory to send its keys and values as JSON text.
    pub(crate) fn reserve_for_text(&mut self) {
        self.subscription.expansion = MessageSize::TEXT;
    }

    /// Waits for the next message. No message follows an error.
    pub(crate) async fn next(&mut self) -> Result<Message, ApiError> {
        if let Some(from) = self.first.take() {
            let is_stale = self.subscription.is_stale();
            let first = self.message(Vec::new(), &Position::after(from), is_stale);
            return Ok(Message { cluster_id: self.service.router.cluster_id(), ..first });
        }
        let progress_at = Instant::now() + self.progress;
        loop {
            let Batch { changes, cursor, capacity } = self.subscription.read(UNBOUNDED).map_err(with_remedy)?;
            if let Some(capacity) = &capacity {
                pace(capacity.bytes()).await;
            }
            let stalls_at = self.subscription.stalls_at();
            let is_stale = self.subscription.is_stale() || stalls_at.is_some_and(|at| at <= Instant::now());
            self.subscription.follow_split(&cursor)?;
            // WATCH-3: a progress notification reports this watch's own cursor.
            let has_message = !changes.is_empty() || is_stale != self.was_stale || Instant::now() >= progress_at;
            let policy_version = self.service.router.access.version();
            if std::mem::replace(&mut self.policy_version, policy_version) != policy_version || has_message {
                // ACCESS-1: check the permission after reading the changes. Boxed to keep idle watches small.
                let requirement = self.subscription.spec().filter.need();
                let caller: &Caller = &self.caller;
                planted!(WatchCheckedOnce => let caller = Caller::internal());
                Box::pin(self.service.router.allow(caller, "watch", requirement, ReadConsistency::Local, progress_at))
                    .await?;
            }
            if has_message {
                return Ok(Message { capacity, ..self.message(changes, &cursor, is_stale) });
            }
            if let Some(at) = stalls_at.filter(|at| !is_stale && *at < self.timer.deadline()) {
                self.timer.as_mut().reset(at);
            }
            tokio::select! {
                () = self.signal.0.notified() => {}
                () = &mut self.timer => self.timer.as_mut().reset(progress_at),
            }
        }
    }

    /// Appends the data that this watch has requested of a change in one of its messages.
    ///
    /// # Errors
    /// Fails, without appending anything, if the format needs text and the change contains other bytes.
    pub(crate) fn encode(
        &self,
        change: &Arc<SharedChange>,
        format: Format,
        out: &mut Vec<u8>,
    ) -> Result<(), TextError> {
        self.service.feeds.encodings.append(change, self.subscription.spec(), format, out)
    }

    fn message(&mut self, changes: Vec<Arc<SharedChange>>, cursor: &Position, is_stale: bool) -> Message {
        planted!(WatchChangeDropped => let changes = {
            // Later single changes are lost, and every transaction arrives in part.
            let revisions = changes.chunk_by(|a, b| a.revision == b.revision).enumerate();
            revisions.filter(|(index, it)| *index == 0 || it.len() > 1).map(|(_, it)| it[0].clone()).collect()
        });
        self.was_stale = is_stale;
        Message {
            revision: cursor.last_complete_revision().0,
            more: cursor.key.is_some(),
            changes,
            stale: is_stale,
            cluster_id: String::new(),
            capacity: None,
        }
    }
}

fn with_remedy(error: ApiError) -> ApiError {
    match error.code {
        ErrorCode::RevisionCompacted => error.with_remedy(RELIST_REMEDY),
        _ => error,
    }
}

/// Rejects a revision from another cluster (WATCH-5). `given` is a cluster id or a prefix of one. An empty string
/// matches any cluster.
pub(crate) fn check_cluster(router: &Router, given: &str) -> Result<(), ApiError> {
    match router.cluster_id() {
        own if own.starts_with(given) => Ok(()),
        own if own.is_empty() => Err(router.not_ready()),
        own => {
            let given = crate::text::sanitize(given);
            let reason = format!(
                "the revision belongs to cluster {given}, but this is cluster {own}, which may have been restored \
                 from it"
            );
            Err(ApiError::new(ErrorCode::RevisionCompacted, reason).with_remedy(RELIST_REMEDY))
        }
    }
}
