//! Feeds changes to watches. While a partition is watched, a single long-polling call to a reader serves all of its
//! watches. The call returns the changed keys, and items are then read only for the keys that a watch matches.

use super::buffer_budget::{BufferBudget, BufferShare};
use super::catch_up::CatchUpQueue;
use super::encodings::{Encodings, SharedChange};
use super::idle::IdlePartitions;
use super::limits::Usage;
use super::pages::{PageWithAge, retry_delay};
use super::shards::{Shard, Shards};
use super::sources::Sources;
use super::space::KeySpace;
use super::subscription::UNBOUNDED;
use super::watchers::{Publication, WatchSpec, Watchers};
use crate::auth::ReadConsistency;
use crate::limits::shutdown::Phase;
use crate::router::{Router, about_to_stop, local_query_error};
use bytes::Bytes;
use futures::future::try_join_all;
use mareedb_api::ApiError;
use mareedb_api::keys::next_key;
use mareedb_ipc::wire::Revision;
use mareedb_ipc::wire::stable::forwarded::ReadError;
use mareedb_ipc::wire::stable::local_query::{
    Change, ChangesPage, ChangesQuery, Detail, Filter, LocalQueryError, Position,
};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Waker;
use std::time::Duration;
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep, timeout};

/// The time for which one long-polling call waits for a change.
pub(super) const WAIT: Duration = Duration::from_secs(1);
/// The longest time that a read may take. One across partitions needs several round trips to each. On a busy cluster, a
/// timeout of [`WAIT`] would discard every attempt, so each gets twice as long as the previous one took.
const READ_TIMEOUT_MAX: Duration = Duration::from_secs(5);
/// The delay after a failed call.
pub(super) const RETRY_DELAY: Duration = Duration::from_millis(10);
/// Watches are reported as stale if the node has not been confirmed up to date for this long.
pub(super) const STALE_AFTER: Duration = Duration::from_secs(5);
/// The size of an index page. The items for its keys are requested in one call.
const INDEX_BYTES: u32 = 64 << 10;
/// Maximum size of the changes whose items are requested by key. Each watch reads a larger revision on its own.
const QUERY_BYTES_MAX: usize = 1 << 20;
/// The number of feeds that may read items at a time. One write can wake thousands of feeds.
const ITEM_READS_MAX: usize = 4;

/// The feeds and other shared state of this node's watches in one key space.
pub(crate) struct Feeds {
    pub(super) router: Arc<Router>,
    pub(super) space: KeySpace,
    /// The feeds that have a reader task, by their ranges. Lock this before any feed's `shards`.
    running: Mutex<HashMap<Ranges, Arc<Feed>>>,
    /// The usage of all key spaces together.
    pub(super) usage: Arc<Mutex<Usage>>,
    pub(super) catch_up: CatchUpQueue,
    pub(super) sources: Mutex<Sources>,
    pub(super) idle: IdlePartitions,
    pub(crate) encodings: Encodings,
    item_reads: Semaphore,
    buffers: Arc<BufferBudget>,
}

type Ranges = Vec<(Bytes, Bytes)>;

/// A source of changes shared by all watches within one partition, or by watches of identical ranges across several.
pub(super) struct Feed {
    pub(super) filter: Filter,
    shards: Shards,
    /// Whether the feed's partition was split, so its watches must move to other feeds.
    pub(super) is_outdated: AtomicBool,
}

impl Feeds {
    pub(super) fn new(router: Arc<Router>, space: KeySpace, usage: Arc<Mutex<Usage>>) -> Arc<Feeds> {
        let (running, catch_up, sources, idle) = Default::default();
        // The budget is small in tests, so that watches fall behind it.
        let buffers = BufferBudget::new(if cfg!(test) { 2_000 } else { router.memory.sizes.watch_feeds });
        Arc::new(Feeds {
            encodings: Encodings::new(buffers.clone()),
            buffers,
            router,
            space,
            running,
            usage,
            catch_up,
            sources,
            idle,
            item_reads: Semaphore::new(ITEM_READS_MAX),
        })
    }

    /// Returns the number of open watches in all key spaces.
    pub(crate) fn watches(&self) -> u64 {
        self.usage.lock().watches
    }

    /// Returns whether a feed has not been confirmed up to date for [`STALE_AFTER`].
    pub(crate) fn is_stale(&self) -> bool {
        self.running.lock().values().any(|feed| feed.shards.any(|watchers| watchers.is_stale))
    }

    /// Wakes every watch so that it rechecks its state.
    pub(crate) fn wake_all(&self) {
        let feeds: Vec<_> = self.running.lock().values().cloned().collect();
        feeds.iter().for_each(|feed| feed.shards.update(Watchers::wake_all));
    }

    /// Adds a watch for the changes after `from`, and returns its feed, its shard and its id there. All of its
    /// partitions must have reached `newest` and be at most `age` stale.
    pub(super) fn add(
        self: &Arc<Self>,
        spec: Arc<WatchSpec>,
        from: Revision,
        waker: Waker,
        (newest, age): (Revision, Duration),
    ) -> Result<(Arc<Feed>, Arc<Shard>, u64), ApiError> {
        let parts = self.space.partitions_of(&self.router, spec.filter.ranges());
        let ranges = match &parts[..] {
            [part] => vec![(part.range.start.clone(), part.range.end.clone())],
            _ => spec.filter.ranges().to_vec(),
        };
        let faulty_count = self.sources.lock().faulty_count();
        let mut running = self.running.lock();
        if self.router.shutdown.has_started() {
            return Err(about_to_stop());
        }
        let feed = running.entry(ranges.clone()).or_insert_with(|| {
            let feed = Arc::new(Feed {
                filter: Filter::new(ranges, None),
                shards: Shards::new(Watchers::new(newest, Some(faulty_count), age > STALE_AFTER)),
                is_outdated: false.into(),
            });
            tokio::spawn(run(self.clone(), feed.clone(), parts.len(), age));
            feed
        });
        let last_fault = self.sources.lock().last_fault(&feed.filter);
        let shard = feed.shards.local();
        let id = shard.update(|watchers| {
            watchers.check_rebuild(Some(last_fault));
            watchers.add(spec, from, waker)
        });
        Ok((feed.clone(), shard, id))
    }
}

/// Runs a feed until it has no watches, and closes them if the node shuts down. `parts` is the feed's initial number of
/// partitions.
async fn run(feeds: Arc<Feeds>, feed: Arc<Feed>, parts: usize, age: Duration) {
    let mut phase = feeds.router.shutdown.watch();
    let shutdown = async { drop(phase.wait_for(|phase| *phase > Phase::Running).await) };
    tokio::select! {
        () = read_loop(&feeds, &feed, parts, age) => {}
        () = shutdown => {
            // Wait for any `Feeds::add` that has not seen the shutdown, because nothing else would close its watch.
            drop(feeds.running.lock());
            feed.shards.update(|watchers| watchers.close_all(&about_to_stop()));
        }
    }
}

async fn read_loop(feeds: &Feeds, feed: &Feed, parts: usize, age: Duration) {
    // The last known staleness of the replicas, and the time at which it was measured.
    let mut known = (age, Instant::now());
    let (mut share, mut read_timeout) = (feeds.buffers.share(), WAIT);
    loop {
        let prepare = move || {
            let is_split = parts == 1 && feeds.space.partitions_of(&feeds.router, feed.filter.ranges()).len() > 1;
            prepare_read(feeds, feed, is_split, known.0 + known.1.elapsed() > STALE_AFTER)
        };
        let Some(after) = prepare() else { return };
        let started = Instant::now();
        let result = {
            let mut read = pin!(read_index(feeds, feed, after, read_timeout));
            loop {
                match timeout(WAIT, read.as_mut()).await {
                    Ok(result) => break result,
                    // A slow read must not delay the report that the watches are stale.
                    Err(_) if prepare().is_some() => {}
                    Err(_) => return,
                }
            }
        };
        read_timeout = (2 * started.elapsed()).clamp(WAIT, READ_TIMEOUT_MAX);
        let error = match result {
            Ok((page, age)) => {
                known = age.map_or(known, |age| (age, Instant::now()));
                publish(feeds, feed, &mut share, page).await;
                continue;
            }
            Err(error) => error,
        };
        match error {
            LocalQueryError::Quarantined(_) => feed.shards.update(Watchers::invalidate),
            LocalQueryError::Read(ReadError::Compacted { .. }) => {
                if let Some(newest) = newest_revision(feeds, feed).await {
                    feed.shards.update(|watchers| watchers.skip_to(newest));
                }
            }
            LocalQueryError::Read(ReadError::Restoring) => {
                let error = local_query_error(error);
                feed.shards.update(|watchers| watchers.close_all(&error));
            }
            // Close the watches only if this node is not participating in the cluster. A replica that has moved is
            // found on another node.
            LocalQueryError::Read(ReadError::NoReplica(_))
                if feeds.router.view().is_none_or(|view| view.blocked.is_some()) =>
            {
                let error = local_query_error(error);
                feed.shards.update(|watchers| watchers.close_all(&error));
            }
            _ => {}
        }
        sleep(retry_delay(feeds.space.partitions_of(&feeds.router, feed.filter.ranges()).len())).await;
    }
}

/// Updates the state of a feed and its watches. Returns the revision after which to read, or `None` if the feed has no
/// watches and must end.
fn prepare_read(feeds: &Feeds, feed: &Feed, is_split: bool, is_stale: bool) -> Option<Revision> {
    let mut running = feeds.running.lock();
    let is_unused = !feed.shards.any(|watchers| !watchers.is_empty());
    let is_replaced = (is_unused || is_split) && !feed.is_outdated.swap(true, Ordering::Relaxed);
    if is_replaced {
        running.remove(feed.filter.ranges());
    }
    drop(running);
    if is_unused {
        return None;
    }
    // An excluded node will receive no more changes. The error is retryable, so clients resume on another node.
    let (error, mut published) = (feeds.router.is_excluded().then(|| feeds.router.not_ready()), None);
    feed.shards.update(|watchers| {
        if is_replaced {
            watchers.wake_all();
        }
        if let Some(error) = &error {
            watchers.close_all(error);
        }
        // An idle watch must not appear up to date when it is stale.
        watchers.set_stale(is_stale);
        published = Some(watchers.published());
    });
    published
}

/// Returns the highest revision among a feed's partitions, or `None` if one of them does not respond.
async fn newest_revision(feeds: &Feeds, feed: &Feed) -> Option<Revision> {
    let (parts, until) = (feeds.space.partitions_of(&feeds.router, feed.filter.ranges()), Instant::now() + WAIT);
    let queries: Vec<_> =
        parts.iter().map(|part| feeds.router.status_of(part, ReadConsistency::Local, until)).collect();
    try_join_all(queries).await.ok()?.iter().map(|status| status.revision).max()
}

/// Waits for the next changes and reads them up to the end of a revision, without their items. Only the last page of
/// a large revision is returned, because it may have millions of changes.
async fn read_index(
    feeds: &Feeds,
    feed: &Feed,
    after: Revision,
    limit: Duration,
) -> Result<PageWithAge, LocalQueryError> {
    let mut after = Position::after(after);
    loop {
        let query = ChangesQuery {
            after,
            until: UNBOUNDED,
            filter: feed.filter.clone(),
            detail: Detail::Index,
            target_bytes: INDEX_BYTES,
        };
        let (page, age) = feeds.try_changes(&query, true, Instant::now() + limit).await?;
        if page.upto.key.is_none() {
            return Ok((page, age));
        }
        feed.shards.update(|watchers| watchers.leave_unbuffered(&page.changes));
        after = page.upto;
    }
}

/// Reads the items of the changes that any watch matches, and publishes them.
async fn publish(feeds: &Feeds, feed: &Feed, share: &mut BufferShare, index: ChangesPage) {
    let (mut wanted, upto) = (index.changes, index.upto.revision);
    let (mut are_matching, mut previous) = (vec![false; wanted.len()], false);
    feed.shards.update(|watchers| {
        watchers.check_rebuild(index.rebuild);
        previous |= watchers.mark_matching(&wanted, upto, &mut are_matching);
    });
    let mut are_matching = are_matching.into_iter();
    wanted.retain(|_| are_matching.next() == Some(true));

    let (read, read_upto) = read_items(feeds, leading_revisions(&wanted), previous, share.capacity()).await;
    let unread = wanted.split_off(wanted.partition_point(|change| change.revision <= read_upto));
    let publication = Arc::new(Publication { read: SharedChange::all(read), unread, upto, capacity: share.capacity() });
    let mut buffered_bytes = 0;
    feed.shards.update(|watchers| {
        watchers.announce(publication.clone());
        buffered_bytes = buffered_bytes.max(watchers.buffered_bytes());
    });
    share.set_used(buffered_bytes);
}

/// Returns the leading revisions of these changes whose keys fit in one query.
fn leading_revisions(changes: &[Change]) -> &[Change] {
    let mut bytes = 0;
    let excess = changes.iter().find(|change| {
        bytes += change.bytes();
        bytes > QUERY_BYTES_MAX
    });
    &changes[..changes.partition_point(|change| excess.is_none_or(|excess| change.revision < excess.revision))]
}

/// Reads the items for as many leading revisions of these changes as fit in the buffer. Returns them and the last
/// revision that they cover.
async fn read_items(feeds: &Feeds, wanted: &[Change], previous: bool, capacity: usize) -> (Vec<Change>, Revision) {
    let (Some(first), Some(last)) = (wanted.first(), wanted.last()) else {
        return (Vec::new(), Revision(0));
    };
    // Feeds that wait for a failed node must not hold up the others, whose watches then read on their own.
    let Ok(_turn) = timeout(WAIT / 10, feeds.item_reads.acquire()).await else {
        return (Vec::new(), Revision(0));
    };
    let keys = wanted.iter().map(|change| (change.key.clone(), next_key(&change.key)));
    let (filter, deadline) = (Filter::new(keys.collect(), None), Instant::now() + WAIT);
    let (mut after, mut read, mut bytes) = (Position::after(Revision(first.revision.0 - 1)), Vec::<Change>::new(), 0);
    while after.last_complete_revision() < last.revision && bytes < capacity / 4 {
        let detail = Detail::Items { values: true, previous };
        let query = ChangesQuery {
            after: after.clone(),
            until: last.revision,
            filter: filter.clone(),
            detail,
            target_bytes: u32::MAX,
        };
        // After an error, each watch reads on its own and receives the error if it persists.
        let Some(page) = feeds.changes(query, deadline).await.ok().filter(|page| page.upto != after) else {
            break;
        };
        bytes += page.changes.iter().map(Change::bytes).sum::<usize>();
        read.extend(page.changes);
        after = page.upto;
    }
    read.retain(|change| change.revision <= after.last_complete_revision());
    (read, after.last_complete_revision())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::router::Authorized;
    use crate::router::tests::TestNode;
    use mareedb_config::Config;
    use std::sync::mpsc;

    fn spec() -> Arc<WatchSpec> {
        Arc::new(WatchSpec { filter: Authorized::internal(Filter::all()), values: true, previous: false })
    }

    fn new_feed() -> Arc<Feed> {
        Arc::new(Feed { filter: Filter::all(), shards: Shards::new(Watchers::default()), is_outdated: false.into() })
    }

    #[tokio::test]
    async fn a_shutdown_closes_a_watch_that_another_thread_is_adding() {
        let node = TestNode::new(Config::default());
        let (feeds, feed) = (node.services.watches.feeds.clone(), new_feed());
        let shard = feed.shards.local();
        shard.watchers.lock().add(spec(), Revision(0), Waker::noop().clone());
        let mut task = Box::pin(run(feeds.clone(), feed.clone(), 1, Duration::ZERO));
        assert!(futures::poll!(task.as_mut()).is_pending());
        let (sender, receiver) = mpsc::channel();
        let adding = std::thread::spawn({
            let shard = shard.clone();
            // This is `Feeds::add`, interrupted after its check for a shutdown.
            move || {
                let _running = feeds.running.lock();
                sender.send(()).unwrap();
                std::thread::sleep(Duration::from_millis(50));
                shard.watchers.lock().add(spec(), Revision(0), Waker::noop().clone())
            }
        });
        receiver.recv().unwrap();
        node.router.shutdown.stop();
        task.await;
        let id = adding.join().unwrap();
        assert!(shard.watchers.lock().cursor(id).is_err());
    }
}
