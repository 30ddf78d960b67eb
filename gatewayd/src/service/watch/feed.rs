//! A feed: while anybody watches a partition, one call waits at a reader for all. It gets the keys that have changed; the items are read only of those that
//! somebody wants.

use super::WatchService;
use super::catch_up::Behind;
use super::limits::Usage;
use super::pages::Aged;
use super::sources::Sources;
use super::watchers::{BUFFER_BYTES, Watchers, Wish};
use crate::auth::Fresh;
use crate::limits::shutdown::Phase;
use crate::router::{about_to_stop, inquiry_error};
use bytes::Bytes;
use mareedb_api::ApiError;
use mareedb_api::keys::next_key;
use mareedb_ipc::wire::Revision;
use mareedb_ipc::wire::lasting::forwarded::ReadError;
use mareedb_ipc::wire::lasting::inquiry::{
    Change, ChangesPage, ChangesQuestion, Detail, Filter, InquiryError, Position,
};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};

/// How long a call waits for a change, before the next one.
pub(super) const WAIT: Duration = Duration::from_secs(1);
/// Delay after a call that has failed.
pub(super) const RETRY_DELAY: Duration = Duration::from_millis(10);
/// A node that is not known to have been up to date for so long says so.
pub(super) const STALE_AFTER: Duration = Duration::from_secs(5);
/// Bytes of a page of the index. Its keys are asked for in one call.
const INDEX_BYTES: u32 = 64 << 10;
/// So many watches are woken before their connections get a turn: clients read the first events while the others are encoded.
const WAKE_AT_ONCE: usize = 128;

/// The watches of a node.
#[derive(Default)]
pub(crate) struct Feeds {
    /// Those that a task reads for, by their ranges. Locked before the watchers of any.
    running: Mutex<HashMap<Ranges, Arc<Feed>>>,
    pub(super) usage: Mutex<Usage>,
    pub(super) behind: Behind,
    pub(super) sources: Mutex<Sources>,
}

type Ranges = Vec<(Bytes, Bytes)>;

/// The watches within one partition, or those of the same ranges in several.
pub(super) struct Feed {
    filter: Filter,
    pub(super) watchers: Mutex<Watchers>,
    /// Whether its partition was split: its watches look for other feeds.
    pub(super) is_outdated: AtomicBool,
}

impl Feeds {
    /// How many watches there are.
    pub(crate) fn watches(&self) -> u64 {
        self.usage.lock().watches
    }

    /// Makes every watch look at its state again.
    pub(crate) fn wake_all(&self) {
        self.running.lock().values().for_each(|feed| feed.watchers.lock().wake_all());
    }

    /// Adds a watch for the changes after `from`. All its partitions have reached `newest`, and are at most `age` old.
    /// Returns its feed, and its id there.
    pub(super) fn add(
        service: &Arc<WatchService>,
        wish: Arc<Wish>,
        from: Revision,
        wake: Arc<Notify>,
        (newest, age): (Revision, Duration),
    ) -> Result<(Arc<Feed>, u64), ApiError> {
        let parts = service.router.parts_of(wish.filter.ranges());
        let ranges = match &parts[..] {
            [part] => vec![(part.range.start.clone(), part.range.end.clone())],
            _ => wish.filter.ranges().to_vec(),
        };
        let rebuild = Some(service.feeds.sources.lock().found_wrong());
        let mut running = service.feeds.running.lock();
        if service.router.shutdown.has_begun() {
            return Err(about_to_stop());
        }
        let feed = running.entry(ranges.clone()).or_insert_with(|| {
            let feed = Arc::new(Feed {
                filter: Filter::new(ranges, None),
                watchers: Mutex::default(),
                is_outdated: false.into(),
            });
            feed.watchers.lock().begin(newest, rebuild);
            feed.watchers.lock().set_stale(age > STALE_AFTER);
            tokio::spawn(run(service.clone(), feed.clone(), parts.len(), age));
            feed
        });
        let mut watchers = feed.watchers.lock();
        watchers.check_rebuild(rebuild);
        Ok((feed.clone(), watchers.add(wish, from, wake)))
    }
}

/// Feeds the watches until there is none, and ends them when the node stops. `parts`: how many partitions the feed has at first.
async fn run(service: Arc<WatchService>, feed: Arc<Feed>, parts: usize, age: Duration) {
    let mut phase = service.router.shutdown.watch();
    tokio::select! {
        () = read_for(&service, &feed, parts, age) => {}
        () = async { drop(phase.wait_for(|phase| *phase > Phase::Running).await) } => feed.watchers.lock().end_all(&about_to_stop()),
    }
}

async fn read_for(service: &WatchService, feed: &Feed, parts: usize, age: Duration) {
    // How old the replicas were, and when that was.
    let mut known = (age, Instant::now());
    loop {
        let is_split = parts == 1 && service.router.parts_of(feed.filter.ranges()).len() > 1;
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
            if service.router.is_shut_out() {
                // No change will ever come. The error is retryable, so clients continue at another node.
                watchers.end_all(&service.router.not_ready());
            }
            // A watch without changes must not look up to date if it is not.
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
            InquiryError::Quarantined(_) => feed.watchers.lock().distrust(),
            InquiryError::Read(ReadError::Compacted { .. }) => {
                let (ranges, until) = (feed.filter.ranges(), Instant::now() + WAIT);
                if let Ok(Some(newest)) =
                    service.router.clocks(ranges, Fresh::Local, until).await.map(|clocks| clocks.into_iter().max())
                {
                    feed.watchers.lock().skip_to(newest);
                }
            }
            InquiryError::Read(ReadError::Restoring) => feed.watchers.lock().end_all(&inquiry_error(error)),
            // A replica that has moved is found on another node.
            InquiryError::Read(ReadError::NoReplica(_))
                if service.router.view().is_none_or(|view| view.refused.is_some()) =>
            {
                feed.watchers.lock().end_all(&inquiry_error(error));
            }
            _ => {}
        }
        sleep(RETRY_DELAY).await;
    }
}

/// Waits for the next changes, and reads whole revisions of them without their items.
async fn read_index(service: &WatchService, feed: &Feed, after: Revision) -> Result<Aged, InquiryError> {
    let (mut after, mut changes) = (Position::after(after), Vec::new());
    loop {
        let question = ChangesQuestion {
            after,
            until: Revision(u64::MAX),
            filter: feed.filter.clone(),
            detail: Detail::Index,
            enough_bytes: INDEX_BYTES,
        };
        let (mut page, age) = service.try_changes(&question, true, Instant::now() + WAIT).await?;
        changes.append(&mut page.changes);
        if page.upto.key.is_none() {
            return Ok((ChangesPage { changes, ..page }, age));
        }
        after = page.upto;
    }
}

/// Reads the items of the changes that somebody wants, and gives them to the watches.
async fn publish(service: &WatchService, feed: &Feed, index: ChangesPage) {
    let (mut wanted, upto) = (index.changes, index.upto.revision);
    let previous = {
        let mut watchers = feed.watchers.lock();
        watchers.check_rebuild(index.rebuild);
        watchers.keep_wanted(&mut wanted, upto)
    };
    let (read, read_upto) = read_items(service, &wanted, previous).await;
    let unread = &wanted[wanted.partition_point(|change| change.revision <= read_upto)..];
    let wakes = {
        let mut watchers = feed.watchers.lock();
        watchers.publish(read, unread, upto);
        watchers.take_wakes()
    };
    for some in wakes.chunks(WAKE_AT_ONCE) {
        some.iter().for_each(|wake| wake.notify_one());
        tokio::task::yield_now().await;
    }
}

/// Reads the items of the first revisions among these changes, so many as the buffer takes. Returns them, and up to which revision they go.
async fn read_items(service: &WatchService, wanted: &[Change], previous: bool) -> (Vec<Change>, Revision) {
    let (Some(first), Some(last)) = (wanted.first(), wanted.last()) else {
        return (Vec::new(), Revision(0));
    };
    let keys = wanted.iter().map(|change| (change.key.clone(), next_key(&change.key)));
    let (filter, deadline) = (Filter::new(keys.collect(), None), Instant::now() + WAIT);
    let (mut after, mut read, mut bytes) = (Position::after(Revision(first.revision.0 - 1)), Vec::<Change>::new(), 0);
    while after.whole() < last.revision && bytes < BUFFER_BYTES / 4 {
        let detail = Detail::Items { values: true, previous };
        let question = ChangesQuestion {
            after: after.clone(),
            until: last.revision,
            filter: filter.clone(),
            detail,
            enough_bytes: u32::MAX,
        };
        // After an error each watch reads for itself, and is told what stays wrong.
        let Some(page) = service.changes(question, deadline).await.ok().filter(|page| page.upto != after) else {
            break;
        };
        bytes += page.changes.iter().map(Change::bytes).sum::<usize>();
        read.extend(page.changes);
        after = page.upto;
    }
    read.retain(|change| change.revision <= after.whole());
    (read, after.whole())
}
