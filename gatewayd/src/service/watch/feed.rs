//! Feeds changes to watches. While a partition is watched, a single long-polling call to a reader serves all of its
//! watches. The call returns the changed keys, and items are then read only for the keys that a watch matches.

use super::WatchService;
use super::catch_up::CatchUpQueue;
use super::limits::Usage;
use super::pages::PageWithAge;
use super::sources::Sources;
use super::watchers::{BUFFER_BYTES, WatchSpec, Watchers};
use crate::auth::ReadConsistency;
use crate::limits::shutdown::Phase;
use crate::router::{about_to_stop, local_query_error};
use bytes::Bytes;
use mareedb_api::ApiError;
use mareedb_api::keys::next_key;
use mareedb_ipc::wire::Revision;
use mareedb_ipc::wire::stable::forwarded::ReadError;
use mareedb_ipc::wire::stable::local_query::{
    Change, ChangesPage, ChangesQuery, Detail, Filter, LocalQueryError, Position,
};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};

/// The time for which one long-polling call waits for a change.
pub(super) const WAIT: Duration = Duration::from_secs(1);
/// The delay after a failed call.
pub(super) const RETRY_DELAY: Duration = Duration::from_millis(10);
/// Watches are reported as stale if the node has not been confirmed up to date for this long.
pub(super) const STALE_AFTER: Duration = Duration::from_secs(5);
/// The size of an index page. The items for its keys are requested in one call.
const INDEX_BYTES: u32 = 64 << 10;
/// The number of watches to wake before yielding to their connections, so that clients read the first events while the
/// rest are encoded.
const WAKE_BATCH_SIZE: usize = 128;

/// The feeds and other shared state of this node's watches.
#[derive(Default)]
pub(crate) struct Feeds {
    /// The feeds that have a reader task, by their ranges. Lock this before any feed's `watchers`.
    running: Mutex<HashMap<Ranges, Arc<Feed>>>,
    pub(super) usage: Mutex<Usage>,
    pub(super) catch_up: CatchUpQueue,
    pub(super) sources: Mutex<Sources>,
}

type Ranges = Vec<(Bytes, Bytes)>;

/// A source of changes shared by all watches within one partition, or by watches of identical ranges across several.
pub(super) struct Feed {
    filter: Filter,
    pub(super) watchers: Mutex<Watchers>,
    /// Whether the feed's partition was split, so its watches must move to other feeds.
    pub(super) is_outdated: AtomicBool,
}

impl Feeds {
    /// Returns the number of open watches.
    pub(crate) fn watches(&self) -> u64 {
        self.usage.lock().watches
    }

    /// Wakes every watch so that it rechecks its state.
    pub(crate) fn wake_all(&self) {
        self.running.lock().values().for_each(|feed| feed.watchers.lock().wake_all());
    }

    /// Adds a watch for the changes after `from`, and returns its feed and its id in that feed. All of its partitions
    /// must have reached `newest` and be at most `age` stale.
    pub(super) fn add(
        service: &Arc<WatchService>,
        spec: Arc<WatchSpec>,
        from: Revision,
        wake: Arc<Notify>,
        (newest, age): (Revision, Duration),
    ) -> Result<(Arc<Feed>, u64), ApiError> {
        let parts = service.router.partitions_of(spec.filter.ranges());
        let ranges = match &parts[..] {
            [part] => vec![(part.range.start.clone(), part.range.end.clone())],
            _ => spec.filter.ranges().to_vec(),
        };
        let rebuild = Some(service.feeds.sources.lock().faulty_count());
        let mut running = service.feeds.running.lock();
        if service.router.shutdown.has_started() {
            return Err(about_to_stop());
        }
        let feed = running.entry(ranges.clone()).or_insert_with(|| {
            let feed = Arc::new(Feed {
                filter: Filter::new(ranges, None),
                watchers: Mutex::default(),
                is_outdated: false.into(),
            });
            feed.watchers.lock().reset(newest, rebuild);
            feed.watchers.lock().set_stale(age > STALE_AFTER);
            tokio::spawn(run(service.clone(), feed.clone(), parts.len(), age));
            feed
        });
        let mut watchers = feed.watchers.lock();
        watchers.check_rebuild(rebuild);
        Ok((feed.clone(), watchers.add(spec, from, wake)))
    }
}

/// Runs a feed until it has no watches, and closes them if the node shuts down. `parts` is the feed's initial number of
/// partitions.
async fn run(service: Arc<WatchService>, feed: Arc<Feed>, parts: usize, age: Duration) {
    let mut phase = service.router.shutdown.watch();
    tokio::select! {
        () = read_loop(&service, &feed, parts, age) => {}
        () = async { drop(phase.wait_for(|phase| *phase > Phase::Running).await) } => feed.watchers.lock().close_all(&about_to_stop()),
    }
}

async fn read_loop(service: &WatchService, feed: &Feed, parts: usize, age: Duration) {
    // The last known staleness of the replicas, and the time at which it was measured.
    let mut known = (age, Instant::now());
    loop {
        let is_split = parts == 1 && service.router.partitions_of(feed.filter.ranges()).len() > 1;
        let after = {
            let mut running = service.feeds.running.lock();
            let mut watchers = feed.watchers.lock();
            let is_unused = watchers.len() == 0;
            if (is_unused || is_split) && !feed.is_outdated.swap(true, Ordering::Relaxed) {
                running.remove(feed.filter.ranges());
                watchers.wake_all();
            }
            if is_unused {
                return;
            }
            if service.router.is_excluded() {
                // This node will receive no more changes. The error is retryable, so clients resume on another node.
                watchers.close_all(&service.router.not_ready());
            }
            // An idle watch must not appear up to date when it is stale.
            watchers.set_stale(known.0 + known.1.elapsed() > STALE_AFTER);
            watchers.published()
        };
        let error = match read_index(service, feed, after).await {
            Ok((page, age)) => {
                known = age.map_or(known, |age| (age, Instant::now()));
                publish(service, feed, page).await;
                continue;
            }
            Err(error) => error,
        };
        match error {
            LocalQueryError::Quarantined(_) => feed.watchers.lock().invalidate(),
            LocalQueryError::Read(ReadError::Compacted { .. }) => {
                let (ranges, until) = (feed.filter.ranges(), Instant::now() + WAIT);
                if let Ok(Some(newest)) = service
                    .router
                    .clocks(ranges, ReadConsistency::Local, until)
                    .await
                    .map(|clocks| clocks.into_iter().max())
                {
                    feed.watchers.lock().skip_to(newest);
                }
            }
            LocalQueryError::Read(ReadError::Restoring) => feed.watchers.lock().close_all(&local_query_error(error)),
            // Close the watches only if this node is not participating in the cluster. A replica that has moved is
            // found on another node.
            LocalQueryError::Read(ReadError::NoReplica(_))
                if service.router.view().is_none_or(|view| view.blocked.is_some()) =>
            {
                feed.watchers.lock().close_all(&local_query_error(error));
            }
            _ => {}
        }
        sleep(RETRY_DELAY).await;
    }
}

/// Waits for the next changes and reads them as complete revisions, without their items.
async fn read_index(service: &WatchService, feed: &Feed, after: Revision) -> Result<PageWithAge, LocalQueryError> {
    let (mut after, mut changes) = (Position::after(after), Vec::new());
    loop {
        let query = ChangesQuery {
            after,
            until: Revision(u64::MAX),
            filter: feed.filter.clone(),
            detail: Detail::Index,
            target_bytes: INDEX_BYTES,
        };
        let (mut page, age) = service.try_changes(&query, true, Instant::now() + WAIT).await?;
        changes.append(&mut page.changes);
        if page.upto.key.is_none() {
            return Ok((ChangesPage { changes, ..page }, age));
        }
        after = page.upto;
    }
}

/// Reads the items of the changes that any watch matches, and publishes them.
async fn publish(service: &WatchService, feed: &Feed, index: ChangesPage) {
    let (mut wanted, upto) = (index.changes, index.upto.revision);
    let previous = {
        let mut watchers = feed.watchers.lock();
        watchers.check_rebuild(index.rebuild);
        watchers.retain_matching(&mut wanted, upto)
    };
    let (read, read_upto) = read_items(service, &wanted, previous).await;
    let unread = &wanted[wanted.partition_point(|change| change.revision <= read_upto)..];
    let wakes = {
        let mut watchers = feed.watchers.lock();
        watchers.publish(read, unread, upto);
        watchers.take_wakes()
    };
    for batch in wakes.chunks(WAKE_BATCH_SIZE) {
        batch.iter().for_each(|wake| wake.notify_one());
        tokio::task::yield_now().await;
    }
}

/// Reads the items for as many leading revisions of these changes as fit in the buffer. Returns them and the last
/// revision that they cover.
async fn read_items(service: &WatchService, wanted: &[Change], previous: bool) -> (Vec<Change>, Revision) {
    let (Some(first), Some(last)) = (wanted.first(), wanted.last()) else {
        return (Vec::new(), Revision(0));
    };
    let keys = wanted.iter().map(|change| (change.key.clone(), next_key(&change.key)));
    let (filter, deadline) = (Filter::new(keys.collect(), None), Instant::now() + WAIT);
    let (mut after, mut read, mut bytes) = (Position::after(Revision(first.revision.0 - 1)), Vec::<Change>::new(), 0);
    while after.last_complete_revision() < last.revision && bytes < BUFFER_BYTES / 4 {
        let detail = Detail::Items { values: true, previous };
        let query = ChangesQuery {
            after: after.clone(),
            until: last.revision,
            filter: filter.clone(),
            detail,
            target_bytes: u32::MAX,
        };
        // After an error, each watch reads on its own and receives the error if it persists.
        let Some(page) = service.changes(query, deadline).await.ok().filter(|page| page.upto != after) else {
            break;
        };
        bytes += page.changes.iter().map(Change::bytes).sum::<usize>();
        read.extend(page.changes);
        after = page.upto;
    }
    read.retain(|change| change.revision <= after.last_complete_revision());
    (read, after.last_complete_revision())
}
