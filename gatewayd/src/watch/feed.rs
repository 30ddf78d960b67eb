//! The feed: while anybody watches, one call waits at a reader for all. It gets the keys that have changed; the items are read only of those that
//! somebody wants.

use super::behind::Behind;
use super::watchers::{BUFFER_BYTES, Watchers, Wish};
use crate::core::{Core, Fresh, about_to_stop, inquiry_error};
use crate::shutdown::Phase;
use mareedb_api::keys::next_key;
use mareedb_api::{ApiError, ErrorCode};
use mareedb_ipc::wire::inquiry::{
    Answer, Change, ChangesPage, ChangesQuestion, Detail, Filter, Inquiry, InquiryError, Position, Question,
};
use mareedb_ipc::wire::lasting::forwarded::ReadError;
use mareedb_ipc::wire::{FIRST_DATA_GROUP, Revision};
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout_at};

/// How long a call waits for a change, before the next one.
const WAIT: Duration = Duration::from_secs(1);
/// Delay after a call that has failed.
pub(super) const RETRY_DELAY: Duration = Duration::from_millis(10);
/// A node that is not known to have been up to date for so long says so.
const STALE_AFTER: Duration = Duration::from_secs(5);
/// Bytes of a page of the index. Its keys are asked for in one call.
const INDEX_BYTES: u32 = 64 << 10;
/// So many watches are woken before their connections get a turn: clients read the first events while the others are encoded.
const WAKE_AT_ONCE: usize = 128;

/// The watches of a node.
#[derive(Default)]
pub(crate) struct Feed {
    pub(super) watchers: Mutex<Watchers>,
    pub(super) behind: Behind,
    /// Whether a task reads for them. It changes under the lock of `watchers`.
    is_running: AtomicBool,
}

impl Feed {
    /// How many watches there are.
    pub(crate) fn watches(&self) -> usize {
        self.watchers.lock().len()
    }

    /// Adds a watch for the changes after `from`. The last argument is the replica's newest revision and last rebuild.
    pub(super) fn add(
        core: &Arc<Core>,
        wish: Arc<Wish>,
        from: Revision,
        wake: Arc<Notify>,
        (newest, rebuild): (Revision, Option<u64>),
    ) -> Result<u64, ApiError> {
        let mut watchers = core.feed.watchers.lock();
        if core.shutdown.has_begun() {
            return Err(about_to_stop());
        }
        let max = core.config.limits.watches_max;
        if watchers.len() as u64 >= max {
            let why = format!("this node has {max} watches (limits.watches_max)");
            return Err(ApiError::new(ErrorCode::Overloaded, why)
                .with_remedy("Watch at another node, or put several ranges into one watch."));
        }
        if !core.feed.is_running.swap(true, Ordering::Relaxed) {
            watchers.begin(newest, rebuild);
            tokio::spawn(run(core.clone()));
        }
        watchers.check_rebuild(rebuild);
        Ok(watchers.add(wish, from, wake))
    }
}

/// Feeds the watches until there is none, and ends them when the node stops.
async fn run(core: Arc<Core>) {
    let mut phase = core.shutdown.watch();
    tokio::select! {
    () = feed(&core) => {}
    () = async { drop(phase.wait_for(|phase| *phase > Phase::Running).await) } => core.feed.watchers.lock().end_all(&about_to_stop()),
    }
}

async fn feed(core: &Core) {
    let (began, mut applied_index) = (Instant::now(), None);
    loop {
        let age = applied_index.and_then(|index| core.age(FIRST_DATA_GROUP, index));
        let after = {
            let mut watchers = core.feed.watchers.lock();
            if watchers.len() == 0 {
                watchers.begin(Revision(0), None);
                return core.feed.is_running.store(false, Ordering::Relaxed);
            }
            // Silence must not look like peace.
            watchers.set_stale(age.unwrap_or_else(|| began.elapsed()) > STALE_AFTER);
            watchers.published()
        };
        let error = match read_index(core, after).await {
            Ok(page) => {
                applied_index = Some(page.applied_index);
                publish(core, page).await;
                continue;
            }
            Err(error) => error,
        };
        match error {
            InquiryError::Quarantined(_) => core.feed.watchers.lock().distrust(),
            InquiryError::Read(ReadError::Compacted { .. }) => {
                if let Ok(status) = core.replica_status(Fresh::Local, Instant::now() + WAIT).await {
                    core.feed.watchers.lock().skip_to(status.revision);
                }
            }
            InquiryError::Read(ReadError::Restoring | ReadError::NoReplica(_)) => {
                core.feed.watchers.lock().end_all(&inquiry_error(error))
            }
            _ => {}
        }
        sleep(RETRY_DELAY).await;
    }
}

/// Waits for the next changes, and reads whole revisions of them without their items.
async fn read_index(core: &Core, after: Revision) -> Result<ChangesPage, InquiryError> {
    let (mut after, mut changes) = (Position::after(after), Vec::new());
    loop {
        let question = ChangesQuestion {
            after,
            until: Revision(u64::MAX),
            filter: Filter::all(),
            detail: Detail::Index,
            enough_bytes: INDEX_BYTES,
        };
        let inquiry = Inquiry { group: FIRST_DATA_GROUP, min_index: 0, question: Question::Changes(question) };
        let until = Instant::now() + WAIT;
        let Ok(Ok(answer)) = timeout_at(until + WAIT, core.calls().inquire(inquiry, until, true)).await else {
            return Err(ReadError::NotApplied.into());
        };
        let Answer::Changes(mut page) = answer? else {
            return Err(ReadError::NotApplied.into());
        };
        changes.append(&mut page.changes);
        if page.upto.key.is_none() {
            return Ok(ChangesPage { changes, ..page });
        }
        after = page.upto;
    }
}

/// Reads the items of the changes that somebody wants, and gives them to the watches.
async fn publish(core: &Core, index: ChangesPage) {
    let (mut wanted, upto) = (index.changes, index.upto.revision);
    let previous = {
        let mut watchers = core.feed.watchers.lock();
        watchers.check_rebuild(index.rebuild);
        watchers.keep_wanted(&mut wanted, upto)
    };
    let (read, read_upto) = read_items(core, &wanted, previous).await;
    let unread = &wanted[wanted.partition_point(|change| change.revision <= read_upto)..];
    let wakes = {
        let mut watchers = core.feed.watchers.lock();
        watchers.publish(read, unread, upto);
        watchers.take_wakes()
    };
    for some in wakes.chunks(WAKE_AT_ONCE) {
        some.iter().for_each(|wake| wake.notify_one());
        tokio::task::yield_now().await;
    }
}

/// Reads the items of the first revisions among these changes, so many as the buffer takes. Returns them, and up to which revision they go.
async fn read_items(core: &Core, wanted: &[Change], previous: bool) -> (Vec<Change>, Revision) {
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
        let Some(page) = core.changes(question, deadline).await.ok().filter(|page| page.upto != after) else {
            break;
        };
        bytes += page.changes.iter().map(Change::bytes).sum::<usize>();
        read.extend(page.changes);
        after = page.upto;
    }
    read.retain(|change| change.revision <= after.whole());
    (read, after.whole())
}
