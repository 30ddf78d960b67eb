//! Pages for watches that are behind the shared buffer. When a node dies, thousands come to the next one at once: so those that wait share a read.

use super::watchers::Wish;
use super::{ENOUGH_BYTES, RANGES_BYTES_MAX, RANGES_MAX, WatchService};
use crate::router::about_to_stop;
use mareedb_api::ApiError;
use mareedb_ipc::wire::Revision;
use mareedb_ipc::wire::lasting::inquiry::{ChangesPage, ChangesQuestion, Detail, Filter, Position};
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::Instant;

/// Reads at once. A reader has three threads for long reads.
const READS_MAX: usize = 2;
/// While fewer wait, each gets a read of its own, which has nothing that it does not want.
const SHARE_FROM: usize = 8;
/// A watch shares the read of one that is so much further behind, at most.
const SHARE_MS: u64 = 20_000;

/// A watch, and its cursor.
#[derive(Clone)]
pub(super) struct Wanted {
    pub(super) wish: Arc<Wish>,
    pub(super) after: Position,
}

/// What a watch has waited for.
enum Read {
    Own(Result<ChangesPage, ApiError>),
    /// It takes its part in its own task: a thousand copies at once would fill the memory.
    Shared(Arc<ChangesPage>),
    /// One of its partitions has lost its leader.
    Leaderless,
}

type Waiter = (Wanted, oneshot::Sender<Read>);

/// Who waits for a page, and how many tasks read.
#[derive(Default)]
pub(super) struct Behind(Mutex<(VecDeque<Waiter>, usize)>);

impl Wanted {
    /// Whether a page that begins at the cursor of `first` is likely to reach this one.
    fn can_share(&self, first: &Wanted) -> bool {
        let (own, other) = (self.after.revision, first.after.revision);
        self.after.key.is_none()
            && first.after.key.is_none()
            && own >= other
            && own.unix_ms() - other.unix_ms() <= SHARE_MS
    }

    /// Whether a page that was read for it and others reaches it, and splits no revision, of which it may want no more.
    fn can_use(&self, page: &ChangesPage) -> bool {
        page.upto.key.is_none() && page.upto.revision > self.after.revision
    }

    /// WATCH-4: its part of such a page.
    fn part_of(&self, page: &ChangesPage) -> ChangesPage {
        let own = page
            .changes
            .iter()
            .filter(|it| it.revision > self.after.revision && self.wish.filter.matches(&it.key, it.kind));
        ChangesPage { changes: own.map(|change| self.wish.shape(change)).collect(), upto: page.upto.clone(), ..*page }
    }
}

/// The question for the next page of these watches, of which the first is furthest behind.
fn question(all: &[&Wanted]) -> ChangesQuestion {
    let wishes = || all.iter().map(|wanted| &wanted.wish);
    let filter = match all {
        [one] => one.wish.filter.clone(),
        _ => Filter::new(wishes().flat_map(|wish| wish.filter.ranges()).cloned().collect(), None),
    };
    let (values, previous) = (wishes().any(|it| it.values), wishes().any(|it| it.previous));
    ChangesQuestion {
        after: all[0].after.clone(),
        until: Revision(u64::MAX),
        filter,
        detail: Detail::Items { values, previous },
        enough_bytes: ENOUGH_BYTES,
    }
}

impl Behind {
    /// The next page of a watch. Other tasks read it: the stream of a client that does not read is not polled, and would hold up the rest.
    pub(super) async fn page(service: &Arc<WatchService>, wanted: Wanted) -> Result<ChangesPage, ApiError> {
        // In the watch's own task: the two that read are for all watches.
        loop {
            let deadline = service.router.deadline(0)?;
            while let Err(error) = service.router.check_leaders(wanted.wish.filter.ranges()) {
                if Instant::now() >= deadline {
                    return Err(error);
                }
                // A new leader comes with a new view.
                service.router.wait_to_retry(Duration::from_secs(1), deadline).await;
            }
            let (answer, answered) = oneshot::channel();
            {
                let (waiting, tasks) = &mut *service.feeds.behind.0.lock();
                waiting.push_back((wanted.clone(), answer));
                if *tasks < READS_MAX {
                    *tasks += 1;
                    tokio::spawn(serve(service.clone()));
                }
            }
            match answered.await.map_err(|_| about_to_stop())? {
                Read::Own(page) => return page,
                Read::Shared(page) => return Ok(wanted.part_of(&page)),
                Read::Leaderless => {}
            }
        }
    }

    /// Sends all that wait for a partition without a leader back to their own tasks.
    fn dismiss(&self, has_leaders: impl Fn(&Wanted) -> bool) {
        let (waiting, _) = &mut *self.0.lock();
        for (wanted, answer) in std::mem::take(waiting) {
            if has_leaders(&wanted) {
                waiting.push_back((wanted, answer));
            } else {
                let _ = answer.send(Read::Leaderless);
            }
        }
    }

    /// The watch that has waited longest, and those that can share its read. `None`: nobody waits, and the calling task has to end.
    fn take(&self) -> Option<(Waiter, Vec<Waiter>)> {
        let (waiting, tasks) = &mut *self.0.lock();
        waiting.retain(|(_, answer)| !answer.is_closed());
        let Some(first) = waiting.pop_front() else {
            *tasks -= 1;
            return None;
        };
        let (mut others, mut size) = (Vec::new(), first.0.wish.size());
        for _ in 0..if waiting.len() >= SHARE_FROM { waiting.len() } else { 0 } {
            let next = waiting.pop_front()?;
            let (ranges, bytes) = next.0.wish.size();
            if next.0.can_share(&first.0) && size.0 + ranges <= RANGES_MAX && size.1 + bytes <= RANGES_BYTES_MAX {
                size = (size.0 + ranges, size.1 + bytes);
                others.push(next);
            } else {
                waiting.push_back(next);
            }
        }
        Some((first, others))
    }
}

/// Reads pages until nobody waits.
async fn serve(service: Arc<WatchService>) {
    let read = async |question| service.changes(question, service.router.deadline(0)?).await;
    let (behind, has_leaders) =
        (&service.feeds.behind, |it: &Wanted| service.router.check_leaders(it.wish.filter.ranges()).is_ok());
    while let Some(((first, answer), others)) = behind.take() {
        let all: Vec<&Wanted> = [&first].into_iter().chain(others.iter().map(|it| &it.0)).collect();
        // A partition may have lost its leader while they waited. All at once: a turn for each would keep this thread for seconds.
        if !all.iter().copied().all(has_leaders) {
            for waiter in others.into_iter().rev().chain([(first, answer)]) {
                behind.0.lock().0.push_front(waiter);
            }
            behind.dismiss(has_leaders);
            continue;
        }
        // An error may hold for some of them only. Ranges of several partitions need the leaders of all.
        let union = Some(question(&all))
            .filter(|union| !others.is_empty() && service.router.check_leaders(union.filter.ranges()).is_ok());
        let shared = match union {
            Some(union) => read(union).await.ok().map(Arc::new),
            None => None,
        };
        let part = |wanted: &Wanted| shared.clone().filter(|page| wanted.can_use(page)).map(Read::Shared);
        for (wanted, answer) in others.into_iter().rev() {
            match part(&wanted) {
                Some(page) => drop(answer.send(page)),
                None => behind.0.lock().0.push_front((wanted, answer)),
            }
        }
        let _ = answer.send(match part(&first) {
            Some(page) => page,
            None if has_leaders(&first) => Read::Own(read(question(&[&first])).await),
            None => Read::Leaderless,
        });
        // A read that is refused at once has not yielded.
        tokio::task::yield_now().await;
    }
}
