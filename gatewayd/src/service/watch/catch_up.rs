//! Reads pages for watches that have fallen behind the shared buffer. When a node fails, thousands of watches move to
//! another node at the same time, so waiting watches share reads.

use super::encodings::SharedChange;
use super::feed::Feeds;
use super::space::KeySpace;
use super::subscription::UNBOUNDED;
use super::watchers::WatchSpec;
use super::{RANGES_BYTES_MAX, RANGES_MAX};
use crate::router::about_to_stop;
use mareedb_api::ApiError;
use mareedb_ipc::wire::stable::local_query::{ChangesPage, ChangesQuery, Detail, Filter, Position};
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::Arc;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};

/// Maximum number of concurrent reads. A reader has three threads for long reads.
const READS_MAX: usize = 2;
/// The queue length from which reads are shared. Below it, each watch gets its own read, which returns only matching
/// changes.
const SHARE_FROM: usize = 8;

/// A watch's request for the page after its cursor.
#[derive(Clone)]
pub(super) struct PageRequest {
    pub(super) spec: Arc<WatchSpec>,
    pub(super) after: Position,
    pub(super) target_bytes: u32,
}

/// Consecutive changes, which other watches may share.
pub(super) struct Page {
    pub(super) changes: Vec<Arc<SharedChange>>,
    /// The position up to which the page has all matching changes.
    pub(super) upto: Position,
}

impl From<ChangesPage> for Page {
    fn from(page: ChangesPage) -> Page {
        Page { changes: SharedChange::all(page.changes), upto: page.upto }
    }
}

/// The result delivered to a waiting watch.
enum Read {
    Own(Result<Page, ApiError>),
    /// A shared page. Each watch selects its part in its own task, which spreads that work over time and threads.
    Shared(Arc<Page>),
    /// One of the watch's partitions has lost its leader.
    Leaderless,
}

type Waiter = (PageRequest, oneshot::Sender<Read>);

/// The watches waiting for a page, and the number of reader tasks.
#[derive(Default)]
pub(super) struct CatchUpQueue(Mutex<(VecDeque<Waiter>, usize)>);

impl PageRequest {
    /// Whether a page that starts at the cursor of `first` is likely to reach this watch's cursor.
    fn can_share(&self, first: &PageRequest, space: KeySpace) -> bool {
        let (own, other) = (self.after.revision, first.after.revision);
        self.after.key.is_none() && first.after.key.is_none() && own >= other && space.are_close(other, own)
    }

    /// Whether a shared page extends past this watch's cursor and ends on a revision boundary. The rest of a split
    /// revision might contain nothing for this watch.
    fn can_use(&self, page: &Page) -> bool {
        page.upto.key.is_none() && page.upto.revision > self.after.revision
    }

    /// Extracts this watch's changes from a shared page (WATCH-4).
    fn part_of(&self, page: &Page) -> Page {
        let own = page
            .changes
            .iter()
            .filter(|it| it.revision > self.after.revision && self.spec.filter.matches(&it.key, it.kind));
        Page { changes: own.cloned().collect(), upto: page.upto.clone() }
    }
}

/// Builds the query for the next page of these watches. The first one must be furthest behind.
fn build_query(all: &[&PageRequest]) -> ChangesQuery {
    let specs = || all.iter().map(|request| &request.spec);
    let filter = match all {
        [one] => one.spec.filter.clone(),
        _ => Filter::new(specs().flat_map(|spec| spec.filter.ranges()).cloned().collect(), None),
    };
    let (values, previous) = (specs().any(|it| it.values), specs().any(|it| it.previous));
    ChangesQuery {
        after: all[0].after.clone(),
        until: UNBOUNDED,
        filter,
        detail: Detail::Items { values, previous },
        target_bytes: all.iter().fold(u32::MAX, |bytes, request| bytes.min(request.target_bytes)),
    }
}

impl CatchUpQueue {
    /// Returns the next page of a watch. Separate tasks perform the read, because a stalled client's stream is not
    /// polled and would block the other watches.
    pub(super) async fn page(feeds: &Arc<Feeds>, request: PageRequest) -> Result<Page, ApiError> {
        // Wait for leaders in the watch's own task, because all watches share the two reader tasks.
        loop {
            let deadline = feeds.router.deadline(0)?;
            // A new leader produces a new view. Subscribe before the check, because that can arrive at any moment.
            let mut view = feeds.router.calls().watch_view();
            while let Err(error) = feeds.space.check_leaders(&feeds.router, request.spec.filter.ranges()) {
                if Instant::now() >= deadline {
                    return Err(error);
                }
                let _ = timeout_at(deadline, view.changed()).await;
            }
            let (sender, receiver) = oneshot::channel();
            {
                let (waiting, tasks) = &mut *feeds.catch_up.0.lock();
                waiting.push_back((request.clone(), sender));
                if *tasks < READS_MAX {
                    *tasks += 1;
                    tokio::spawn(serve(feeds.clone()));
                }
            }
            match receiver.await.map_err(|_| about_to_stop())? {
                Read::Own(page) => return page,
                Read::Shared(page) => return Ok(request.part_of(&page)),
                Read::Leaderless => {}
            }
        }
    }

    /// Returns the watches that are waiting for a leaderless partition to their own tasks.
    fn dismiss(&self, has_leaders: impl Fn(&PageRequest) -> bool) {
        let (waiting, _) = &mut *self.0.lock();
        for (request, sender) in std::mem::take(waiting) {
            if has_leaders(&request) {
                waiting.push_back((request, sender));
            } else {
                let _ = sender.send(Read::Leaderless);
            }
        }
    }

    /// Dequeues the longest-waiting watch and those that can share its read. Returns `None` if the queue is empty, in
    /// which case the calling task must exit.
    fn next_batch(&self, space: KeySpace) -> Option<(Waiter, Vec<Waiter>)> {
        let (waiting, tasks) = &mut *self.0.lock();
        waiting.retain(|(_, sender)| !sender.is_closed());
        let Some(first) = waiting.pop_front() else {
            *tasks -= 1;
            return None;
        };
        let (mut others, mut size) = (Vec::new(), first.0.spec.size());
        for _ in 0..if waiting.len() >= SHARE_FROM { waiting.len() } else { 0 } {
            let next = waiting.pop_front()?;
            let (ranges, bytes) = next.0.spec.size();
            if next.0.can_share(&first.0, space) && size.0 + ranges <= RANGES_MAX && size.1 + bytes <= RANGES_BYTES_MAX
            {
                size = (size.0 + ranges, size.1 + bytes);
                others.push(next);
            } else {
                waiting.push_back(next);
            }
        }
        Some((first, others))
    }
}

/// Reads pages until the queue is empty.
async fn serve(feeds: Arc<Feeds>) {
    let read = async |query| feeds.changes(query, feeds.router.deadline(0)?).await.map(Page::from);
    let catch_up = &feeds.catch_up;
    let has_leaders = |it: &PageRequest| feeds.space.check_leaders(&feeds.router, it.spec.filter.ranges()).is_ok();
    while let Some(((first, sender), others)) = catch_up.next_batch(feeds.space) {
        let all: Vec<&PageRequest> = [&first].into_iter().chain(others.iter().map(|it| &it.0)).collect();
        // A partition may have lost its leader while the watches were queued. Dismiss them together, because one
        // iteration each would block this thread for seconds.
        if !all.iter().copied().all(has_leaders) {
            for waiter in others.into_iter().rev().chain([(first, sender)]) {
                catch_up.0.lock().0.push_front(waiter);
            }
            catch_up.dismiss(has_leaders);
            continue;
        }
        // Ignore a failed shared read, because the error may apply to only some watches. Ranges that span partitions
        // need a leader in each.
        let union = Some(build_query(&all)).filter(|union| {
            !others.is_empty() && feeds.space.check_leaders(&feeds.router, union.filter.ranges()).is_ok()
        });
        let shared = match union {
            Some(union) => read(union).await.ok().map(Arc::new),
            None => None,
        };
        let part = |request: &PageRequest| shared.clone().filter(|page| request.can_use(page)).map(Read::Shared);
        for (request, sender) in others.into_iter().rev() {
            match part(&request) {
                Some(page) => drop(sender.send(page)),
                None => catch_up.0.lock().0.push_front((request, sender)),
            }
        }
        let _ = sender.send(match part(&first) {
            Some(page) => page,
            None if has_leaders(&first) => Read::Own(read(build_query(&[&first])).await),
            None => Read::Leaderless,
        });
        // Yield explicitly, because a read that is rejected immediately does not.
        tokio::task::yield_now().await;
    }
}
