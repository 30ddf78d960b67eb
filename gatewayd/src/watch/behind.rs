//! Pages for watches that are behind the shared buffer. When a node dies, thousands come to the next one at once: so those that wait share a read.

use super::watchers::Wish;
use super::{ENOUGH_BYTES, RANGES_BYTES_MAX, RANGES_MAX};
use crate::core::{Core, about_to_stop};
use mareedb_api::ApiError;
use mareedb_ipc::wire::Revision;
use mareedb_ipc::wire::inquiry::{ChangesPage, ChangesQuestion, Detail, Filter, Position};
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::Arc;
use tokio::sync::oneshot;

/// Reads at once. A reader has three threads for long reads.
const READS_MAX: usize = 2;
/// While fewer wait, each gets a read of its own, which has nothing that it does not want.
const SHARE_FROM: usize = 8;
/// A watch shares the read of one that is so much further behind, at most.
const SHARE_MS: u64 = 20_000;

/// A watch, and its cursor.
pub(super) struct Wanted {
    pub(super) wish: Arc<Wish>,
    pub(super) after: Position,
}

type Waiter = (Wanted, oneshot::Sender<Result<ChangesPage, ApiError>>);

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

    /// Its part of a page that was read for it and others. `None`: the page does not reach it, or splits a revision, of which it may want no more.
    fn part_of(&self, page: &ChangesPage) -> Option<ChangesPage> {
        (page.upto.key.is_none() && page.upto.revision > self.after.revision).then(|| {
            // WATCH-4
            let own = page
                .changes
                .iter()
                .filter(|it| it.revision > self.after.revision && self.wish.filter.matches(&it.key, it.kind));
            ChangesPage {
                changes: own.map(|change| self.wish.shape(change)).collect(),
                upto: page.upto.clone(),
                ..*page
            }
        })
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
    pub(super) async fn page(core: &Arc<Core>, wanted: Wanted) -> Result<ChangesPage, ApiError> {
        let (answer, answered) = oneshot::channel();
        {
            let (waiting, tasks) = &mut *core.feed.behind.0.lock();
            waiting.push_back((wanted, answer));
            if *tasks < READS_MAX {
                *tasks += 1;
                tokio::spawn(serve(core.clone()));
            }
        }
        answered.await.unwrap_or_else(|_| Err(about_to_stop()))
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
async fn serve(core: Arc<Core>) {
    let read = async |question| core.changes(question, core.deadline(0)?).await;
    while let Some(((first, answer), others)) = core.feed.behind.take() {
        let mut shared = None;
        if !others.is_empty() {
            let all = [&first].into_iter().chain(others.iter().map(|it| &it.0));
            // An error may hold for some of them only.
            shared = read(question(&Vec::from_iter(all))).await.ok();
        }
        let part = |wanted: &Wanted| wanted.part_of(shared.as_ref()?);
        for (wanted, answer) in others.into_iter().rev() {
            match part(&wanted) {
                Some(page) => drop(answer.send(Ok(page))),
                None => core.feed.behind.0.lock().0.push_front((wanted, answer)),
            }
        }
        let _ = answer.send(match part(&first) {
            Some(page) => Ok(page),
            None => read(question(&[&first])).await,
        });
    }
}
