//! Watches (ADR 40). A watch is a filter and a cursor. Its changes come from a buffer that all share ([`feed`]), or, while it is behind that, from
//! pages ([`catch_up`]). So a client that reads slowly costs a cursor, and nothing is lost with this process.

mod catch_up;
mod feed;
mod index;
mod limits;
mod pages;
mod sources;
#[cfg(test)]
mod tests;
mod watchers;

pub(crate) use sources::check_former_sources;

use crate::auth::{Fresh, Who};
use crate::limits::responses;
use crate::router::{KeyRequest, Router};
use crate::service::kv::convert::to_change;
use crate::service::kv::{KvService, key_range};
use bytes::Bytes;
use catch_up::{Behind, Wanted};
use feed::{Feeds, STALE_AFTER};
use limits::Reservation;
use mareedb_api::{ApiError, ErrorCode, v1};
use mareedb_ipc::wire::Revision;
use mareedb_ipc::wire::lasting::inquiry::{Change, ChangesQuestion, Detail, Filter, Only, Position};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::{Instant, Sleep, sleep};
use watchers::{Next, Wish};

/// Ranges of one watch.
const RANGES_MAX: usize = 1024;
/// Bytes of their bounds.
const RANGES_BYTES_MAX: usize = 128 << 10;
/// Progress is told after so long without a message, unless the client says otherwise.
const PROGRESS_MS: u64 = 10_000;
const PROGRESS_MS_RANGE: std::ops::RangeInclusive<u64> = 100..=60_000;
/// With so many bytes a message ends after the revision at hand. That much is in memory for a client that does not read.
const ENOUGH_BYTES: u32 = 12 << 10;
/// Time that a new watch waits for a quorum to confirm that this node is up to date. After that it begins as stale.
const CONFIRMATION_LIMIT: Duration = Duration::from_secs(1);
/// Digits of a cluster's id that name it, at least.
pub(crate) const CLUSTER_DIGITS: usize = 8;
/// What a client does whose watch cannot go on.
const READ_ANEW: &str = "List the keys again, and watch from the revision of that list.";

/// Reads changes and delivers them to the open watches.
pub(crate) struct WatchService {
    router: Arc<Router>,
    kv: Arc<KvService>,
    /// The watches of this node.
    feeds: Feeds,
}

impl WatchService {
    pub(super) fn new(router: Arc<Router>, kv: Arc<KvService>) -> Arc<WatchService> {
        Arc::new(WatchService { router, kv, feeds: Feeds::default() })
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
        }
    }
}

fn filter(request: &v1::WatchRequest) -> Result<Filter, ApiError> {
    use v1::watch_request::Only as Given;
    if !(1..=RANGES_MAX).contains(&request.ranges.len()) {
        return Err(ApiError::bad_request(format!("the watch has {} ranges, 1 to {RANGES_MAX}", request.ranges.len())));
    }
    let ranges = request.ranges.iter().enumerate().map(|(at, range)| key_range(format_args!("ranges[{at}]"), range));
    let ranges: Vec<_> = ranges.collect::<Result<_, _>>()?;
    if let Some(at) = ranges.iter().position(|(start, end)| !end.is_empty() && end <= start) {
        return Err(ApiError::bad_request(format!("ranges[{at}] has no keys: its end is not after its start")));
    }
    if ranges.iter().map(|(start, end)| start.len() + end.len()).sum::<usize>() > RANGES_BYTES_MAX {
        return Err(ApiError::bad_request(format!("the bounds of the ranges have more than {RANGES_BYTES_MAX} bytes")));
    }
    let only = match Given::try_from(request.only) {
        Ok(Given::All) => None,
        Ok(Given::Put) => Some(Only::Puts),
        Ok(Given::Delete) => Some(Only::Deletions),
        Ok(Given::Expired) => Some(Only::Expired),
        Err(_) => {
            return Err(ApiError::bad_request(format!("only is {}, which is no kind of changes", request.only)));
        }
    };
    // Copied, because a slice would keep the whole request in memory for as long as the watch lasts.
    let copy = |(start, end): &(Bytes, Bytes)| (Bytes::copy_from_slice(start), Bytes::copy_from_slice(end));
    Ok(Filter::new(ranges.iter().map(copy).collect(), only))
}

/// A watch, which ends when it is dropped.
pub(crate) struct Watch {
    service: Arc<WatchService>,
    who: Who,
    feed: Arc<feed::Feed>,
    id: u64,
    wish: Arc<Wish>,
    wake: Arc<Notify>,
    progress: Duration,
    /// Ends when progress is due, or earlier: it is not set anew for each message.
    timer: Pin<Box<Sleep>>,
    /// The first message, until it is sent.
    first: Option<Revision>,
    /// What the last message has said.
    was_stale: bool,
    /// The version of the policy under which its permission was last checked.
    policy_version: u64,
    _reservation: Reservation,
}

impl Drop for Watch {
    fn drop(&mut self) {
        self.feed.watchers.lock().remove(self.id);
    }
}

/// WATCH-5: the error for a revision that no partition has reached. The watch would wait, and miss all changes until then.
fn unknown_revision(from: Revision, newest: Revision) -> ApiError {
    let why = format!("revision {from} is none of this cluster, whose newest is {newest}");
    ApiError::new(ErrorCode::RevisionCompacted, why).with_remedy(READ_ANEW)
}

/// The revision after which a watch of these ranges begins, and one that all their partitions have reached.
async fn beginning(
    service: &WatchService,
    who: &Who,
    request: &v1::WatchRequest,
    filter: &Filter,
    deadline: Instant,
) -> Result<(Revision, Revision), ApiError> {
    let (from, ranges) =
        (service.kv.revision_for(who, request.from_revision, request.from_unix_ms, deadline).await?, filter.ranges());
    if !service.router.is_partitioned() {
        service
            .router
            .status_at_watch_level(if from.is_some() { Fresh::Local } else { Fresh::Linearizable }, deadline)
            .await?;
    }
    let Some(from) = from else {
        let newest = service.router.common_revision(ranges, deadline).await?;
        return Ok((newest, newest));
    };
    let newest = service.router.clocks(ranges, Fresh::Local, deadline).await?.into_iter().min().unwrap_or_default();
    check_cluster(&service.router, &request.cluster_id)?;
    if from <= newest {
        return Ok((from, newest));
    }
    if service.router.is_partitioned() {
        if !service.router.is_given_out(from, deadline).await? {
            return Err(unknown_revision(from, service.router.highest_seen()));
        }
        // WATCH-7: else a later write could get an earlier revision.
        service.router.reach_all(ranges, from, deadline).await?;
        return Ok((from, from));
    }
    // Only a quorum can tell a revision that does not exist from one that this node lacks.
    match service.router.replica_status(Fresh::Linearizable, deadline).await? {
        status if from > status.revision => Err(unknown_revision(from, status.revision)),
        _ => Ok((from, newest)),
    }
}

/// Returns how old this node's data of some ranges is at most. `known`: what was known without asking a quorum.
async fn confirmed_age(router: &Router, filter: &Filter, known: Option<Duration>, deadline: Instant) -> Duration {
    if let Some(age) = known.filter(|age| *age <= STALE_AFTER) {
        return age;
    }
    match router.clocks(filter.ranges(), Fresh::Linearizable, deadline.min(Instant::now() + CONFIRMATION_LIMIT)).await {
        Ok(_) => Duration::ZERO,
        Err(_) => STALE_AFTER * 2,
    }
}

impl Watch {
    /// Begins a watch.
    pub(crate) async fn open(
        service: &Arc<WatchService>,
        who: &Who,
        request: v1::WatchRequest,
    ) -> Result<Watch, ApiError> {
        let (filter, deadline) = (filter(&request)?, service.router.deadline(request.timeout_ms)?);
        let progress_ms = if request.progress_ms == 0 { PROGRESS_MS } else { request.progress_ms };
        if !PROGRESS_MS_RANGE.contains(&progress_ms) {
            return Err(ApiError::bad_request(format!("progress_ms is {progress_ms}, from 100 to 60000")));
        }
        let policy_version = service.router.access.version();
        let (filter, permit) = service.router.authorize(who, "watch", filter, Fresh::Local, deadline).await?;
        if service.router.is_shut_out() {
            return Err(service.router.not_ready());
        }
        let reservation = Reservation::take(service, &filter)?;
        let begun = beginning(service, who, &request, &filter, deadline).await;
        let (from, newest) = permit.end_read(&filter, begun, |(from, _)| from.0, deadline).await?;
        let wish = Arc::new(Wish { filter, values: !request.keys_only, previous: request.previous });
        // Who is too late is told so before the first message: over REST by the status.
        let first = ChangesQuestion {
            after: Position::after(from),
            until: Revision(from.0.saturating_add(1)),
            filter: wish.filter.clone(),
            detail: Detail::Index,
            enough_bytes: 0,
        };
        let (_, age) = service.aged_changes(first, deadline).await.map_err(with_remedy)?;
        let age = confirmed_age(&service.router, &wish.filter, age, deadline).await;
        let wake = Arc::new(Notify::new());
        let (feed, id) = Feeds::add(service, wish.clone(), from, wake.clone(), (newest, age))?;
        Ok(Watch {
            feed,
            id,
            service: service.clone(),
            who: who.clone(),
            wish,
            wake,
            progress: Duration::from_millis(progress_ms),
            timer: Box::pin(sleep(Duration::from_millis(progress_ms))),
            first: Some(from),
            was_stale: false,
            policy_version,
            _reservation: reservation,
        })
    }

    /// Waits for the next message. After an error there is none.
    pub(crate) async fn next(&mut self) -> Result<v1::WatchResponse, ApiError> {
        if let Some(from) = self.first.take() {
            let is_stale = self.feed.watchers.lock().is_stale;
            let first = self.message(Vec::new(), &Position::after(from), is_stale);
            return Ok(v1::WatchResponse { cluster_id: self.service.router.cluster_id(), ..first });
        }
        let progress_at = Instant::now() + self.progress;
        loop {
            let fits = |bytes| self.service.router.watch_bytes.has_room(bytes);
            let (next, is_stale) = {
                let mut watchers = self.feed.watchers.lock();
                (watchers.next(self.id, ENOUGH_BYTES as usize, fits)?, watchers.is_stale)
            };
            let (changes, cursor) = match next {
                Next::Changes(changes, cursor) => (changes, cursor),
                // Boxed, since most watches wait, and would keep the memory of these.
                Next::Behind(cursor) => {
                    match Box::pin(self.own_page(&cursor, progress_at)).await.map_err(with_remedy)? {
                        Some(page) => page,
                        None => (Vec::new(), cursor),
                    }
                }
                Next::NoCapacity(cursor) => {
                    sleep(responses::POLL_INTERVAL).await;
                    (Vec::new(), cursor)
                }
            };
            if cursor.key.is_none() && self.feed.is_outdated.load(Ordering::Relaxed) {
                // Its feed has several partitions now, and would hold it up for each of them.
                let age = if is_stale { STALE_AFTER * 2 } else { Duration::ZERO };
                let (feed, id) = Feeds::add(
                    &self.service,
                    self.wish.clone(),
                    cursor.revision,
                    self.wake.clone(),
                    (cursor.revision, age),
                )?;
                self.feed.watchers.lock().remove(self.id);
                (self.feed, self.id) = (feed, id);
            }
            // WATCH-3: progress is the cursor of this very watch.
            let has_message = !changes.is_empty() || is_stale != self.was_stale || Instant::now() >= progress_at;
            let policy_version = self.service.router.access.version();
            if std::mem::replace(&mut self.policy_version, policy_version) != policy_version || has_message {
                // ACCESS-1: after the changes were read. Boxed like the above.
                let need = self.wish.filter.need();
                Box::pin(self.service.router.allow(&self.who, "watch", need, Fresh::Local, progress_at)).await?;
            }
            if has_message {
                return Ok(self.message(changes, &cursor, is_stale));
            }
            if self.feed.watchers.lock().is_idle(self.id) {
                tokio::select! {
                    () = self.wake.notified() => {}
                    () = &mut self.timer => self.timer.as_mut().reset(progress_at),
                }
            }
        }
    }

    /// Its messages. An error is the last one.
    pub(crate) fn into_stream(self) -> impl futures::Stream<Item = Result<v1::WatchResponse, ApiError>> {
        futures::stream::unfold(Some(self), async |watch| {
            let mut watch = watch?;
            let message = watch.next().await;
            let goes_on = message.is_ok();
            Some((message, goes_on.then_some(watch)))
        })
    }

    /// Reads the changes behind the cursor, and moves it. `None`: there was no capacity for them; there may be now, or progress is due.
    async fn own_page(
        &self,
        after: &Position,
        progress_at: Instant,
    ) -> Result<Option<(Vec<Change>, Position)>, ApiError> {
        let wish = self.wish.clone();
        let page = Behind::page(&self.service, Wanted { wish, after: after.clone() }).await?;
        let bytes = page.changes.iter().map(Change::bytes).sum();
        let fits = || self.service.router.watch_bytes.has_room(bytes);
        if !page.changes.is_empty() && !fits() {
            drop(page);
            while !fits() && !self.service.router.shutdown.has_begun() && Instant::now() < progress_at {
                sleep(responses::POLL_INTERVAL).await;
            }
            return Ok(None);
        }
        let has_moved = self.feed.watchers.lock().advance(self.id, &page.upto, page.rebuild)?;
        if !has_moved {
            // storaged has restarted, and applies again what it had.
            sleep(feed::RETRY_DELAY).await;
        }
        Ok(Some((page.changes, page.upto)))
    }

    fn message(&mut self, changes: Vec<Change>, cursor: &Position, is_stale: bool) -> v1::WatchResponse {
        self.was_stale = is_stale;
        v1::WatchResponse {
            revision: cursor.whole().0,
            more: cursor.key.is_some(),
            changes: changes.into_iter().map(to_change).collect(),
            stale: is_stale,
            cluster_id: String::new(),
        }
    }
}

fn with_remedy(error: ApiError) -> ApiError {
    match error.code {
        ErrorCode::RevisionCompacted => error.with_remedy(READ_ANEW),
        _ => error,
    }
}

/// WATCH-5: refuses a revision of another cluster. `given`: its id, or the first digits; empty: any.
pub(crate) fn check_cluster(router: &Router, given: &str) -> Result<(), ApiError> {
    match router.cluster_id() {
        own if own.starts_with(given) => Ok(()),
        own if own.is_empty() => Err(router.not_ready()),
        own => {
            let given = crate::text::bounded(given);
            let why = format!(
                "the revision is one of the cluster {given}, and this is {own}, which may have been restored from it"
            );
            Err(ApiError::new(ErrorCode::RevisionCompacted, why).with_remedy(READ_ANEW))
        }
    }
}
