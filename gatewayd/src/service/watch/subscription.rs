//! One watch's view of a feed. It switches between the shared buffer and catch-up reads, and waits for capacity. It
//! signals a waker instead of blocking, so that one task can serve thousands of watches.

use super::MESSAGE_BYTES_TARGET;
use super::catch_up::{CatchUpQueue, Page, PageRequest};
use super::encodings::SharedChange;
use super::feed::{Feed, Feeds, RETRY_DELAY, STALE_AFTER};
use super::limits::WatchSlot;
use super::shards::Shard;
use super::watchers::{Next, WatchSpec};
use crate::limits::memory::{Class, Reservation};
use crate::limits::responses::MessageSize;
use futures::FutureExt;
use futures::future::{BoxFuture, OptionFuture};
use mareedb_api::ApiError;
use mareedb_ipc::wire::Revision;
use mareedb_ipc::wire::stable::local_query::Position;
use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, Waker};
use std::time::Duration;
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep};

/// A revision that no key space reaches.
pub(crate) const UNBOUNDED: Revision = Revision(u64::MAX);
/// The largest catch-up page, as a multiple of [`MESSAGE_BYTES_TARGET`]. It must not exceed a stream's slots.
const PAGE_SCALE_MAX: u32 = 32;

/// Either complete revisions, possibly none, or part of one large revision.
pub(crate) struct Batch {
    /// The changes, which may include data that only other watches have requested.
    pub(crate) changes: Vec<Arc<SharedChange>>,
    /// The position up to which all changes have been returned.
    pub(crate) cursor: Position,
    /// The memory for encoding the changes (WATCH-9).
    pub(crate) capacity: Option<Reservation>,
}

impl Batch {
    fn new(changes: Vec<Arc<SharedChange>>, cursor: Position) -> Batch {
        Batch { changes, cursor, capacity: None }
    }
}

/// What a subscription has waited for.
enum Awaited {
    Page(Page),
    Capacity(Reservation),
}

/// A watch that is registered with a feed until it is dropped.
pub(crate) struct Subscription {
    slot: WatchSlot,
    feed: Arc<Feed>,
    shard: Arc<Shard>,
    id: u64,
    spec: Arc<WatchSpec>,
    waker: Waker,
    /// The catch-up read or the wait for capacity that is in progress.
    pending: Option<BoxFuture<'static, Result<Awaited, ApiError>>>,
    /// The capacity for the next batch.
    capacity: Option<Reservation>,
    /// Whether the next batch has had to wait for its capacity.
    is_queued: bool,
    /// See [`MessageSize::expansion`].
    pub(super) expansion: usize,
    /// The time since which every read has had to wait for `pending`.
    waiting_since: Option<Instant>,
    /// The size of the next catch-up page, as a multiple of [`MESSAGE_BYTES_TARGET`]. A read costs as much as dozens of
    /// its changes, so pages grow while the client keeps reading them and memory is plentiful.
    page_scale: u32,
}

impl Drop for Subscription {
    fn drop(&mut self) {
        self.shard.watchers.lock().remove(self.id);
    }
}

/// Reads a catch-up page. If the page does not move the cursor, a delay precedes the next attempt.
async fn read_page(feeds: &Arc<Feeds>, request: PageRequest) -> Result<Page, ApiError> {
    let after = request.after.clone();
    let page = CatchUpQueue::page(feeds, request).await?;
    if page.upto == after {
        // storaged has restarted and is reapplying entries.
        sleep(RETRY_DELAY).await;
    }
    Ok(page)
}

impl Subscription {
    /// Subscribes to the changes after `from`. All watched partitions must have reached `newest` and be at most `age`
    /// stale. After the first [`Self::read`], `waker` is signalled whenever another one is due.
    pub(crate) fn new(
        slot: WatchSlot,
        spec: WatchSpec,
        from: Revision,
        waker: Waker,
        (newest, age): (Revision, Duration),
    ) -> Result<Subscription, ApiError> {
        let spec = Arc::new(spec);
        let (feed, shard, id) = slot.feeds.add(spec.clone(), from, waker.clone(), (newest, age))?;
        Ok(Subscription {
            slot,
            feed,
            shard,
            id,
            spec,
            waker,
            pending: None,
            capacity: None,
            is_queued: false,
            expansion: MessageSize::BINARY,
            waiting_since: None,
            page_scale: 1,
        })
    }

    pub(super) fn spec(&self) -> &WatchSpec {
        &self.spec
    }

    /// Returns whether the watch has requested previous items.
    pub(crate) fn wants_previous(&self) -> bool {
        self.spec.previous
    }

    /// Returns whether this node may be out of date.
    pub(super) fn is_stale(&self) -> bool {
        self.shard.watchers.lock().is_stale
    }

    /// Returns the time from which this watch has waited so long for a catch-up read or for capacity that another node
    /// may serve it sooner, or `None` if it is not waiting.
    pub(super) fn stalls_at(&self) -> Option<Instant> {
        self.waiting_since.map(|since| since + STALE_AFTER)
    }

    /// Returns whether all changes up to `revision` have been read. If not, the waker is signalled when that may have
    /// changed, even if none of them concerns this watch.
    pub(crate) fn has_reached(&self, revision: Revision) -> bool {
        self.shard.watchers.lock().has_reached(self.id, revision)
    }

    /// Signals the waker.
    pub(crate) fn wake(&self) {
        self.waker.wake_by_ref();
    }

    /// Signals the waker if there are unread changes. Call this after raising the `until` of [`Self::read`].
    pub(crate) fn resume(&self) {
        if !self.shard.watchers.lock().is_idle(self.id) {
            self.wake();
        }
    }

    /// Returns the changes up to `until` that are available now.
    pub(super) fn read(&mut self, until: Revision) -> Result<Batch, ApiError> {
        self.read_with(until, None, None)
    }

    /// Reads like [`Self::read`] for one of several subscriptions of a stream, whose catch-up pages `slots` limits.
    ///
    /// WATCH-9: if the changes have to wait for capacity, the whole stream waits. It could otherwise wait for one
    /// subscription's capacity while it holds that of another.
    pub(crate) async fn read_in_turn(&mut self, until: Revision, slots: &Arc<Semaphore>) -> Result<Batch, ApiError> {
        let batch = self.read_with(until, Some(slots), None)?;
        if !self.is_queued {
            return Ok(batch);
        }
        // The slots are ignored, because the other subscriptions cannot release theirs meanwhile.
        poll_fn(|context| match self.read_with(until, None, Some(context.waker())) {
            Ok(_) if self.is_queued => Poll::Pending,
            result => Poll::Ready(result),
        })
        .await
    }

    /// Reads what is available. The end of a wait signals `waker`, or else the subscription's own.
    fn read_with(
        &mut self,
        until: Revision,
        slots: Option<&Arc<Semaphore>>,
        waker: Option<&Waker>,
    ) -> Result<Batch, ApiError> {
        let mut batch = loop {
            let waker = waker.unwrap_or(&self.waker);
            let batch = match self.pending.as_mut().map(|it| it.poll_unpin(&mut Context::from_waker(waker))) {
                None => self.read_buffer(until, slots)?,
                Some(Poll::Pending) => {
                    self.waiting_since.get_or_insert_with(Instant::now);
                    return Ok(Batch::new(Vec::new(), self.shard.watchers.lock().cursor(self.id)?));
                }
                Some(Poll::Ready(awaited)) => {
                    self.pending = None;
                    match awaited? {
                        Awaited::Page(page) => self.admit(&page).then(|| self.accept(page, until)).transpose()?,
                        Awaited::Capacity(capacity) => {
                            self.capacity = Some(capacity);
                            None
                        }
                    }
                }
            };
            if let Some(batch) = batch {
                break batch;
            }
        };
        batch.capacity = self.capacity.take().filter(|_| !batch.changes.is_empty());
        (self.waiting_since, self.is_queued) = (None, false);
        if batch.cursor.last_complete_revision() < until {
            self.resume();
        }
        Ok(batch)
    }

    /// Reads from the shared buffer, or starts to wait for a page or for capacity.
    fn read_buffer(&mut self, until: Revision, slots: Option<&Arc<Semaphore>>) -> Result<Option<Batch>, ApiError> {
        let (feeds, capacity, expansion) = (&self.slot.feeds, &mut self.capacity, self.expansion);
        let fits = |bytes| feeds.router.memory.cover_events(capacity, MessageSize { bytes, expansion });
        let next = self.shard.watchers.lock().next(self.id, MESSAGE_BYTES_TARGET as usize, until, fits)?;
        match next {
            Next::Changes(changes, cursor) => {
                self.page_scale = 1;
                return Ok(Some(Batch::new(changes, cursor)));
            }
            Next::NoCapacity(bytes) => self.queue_for_capacity(bytes),
            Next::Behind(after) => {
                let slots = slots.filter(|_| !self.is_queued).cloned();
                let (feeds, spec) = (feeds.clone(), self.spec.clone());
                let (scale, target_bytes) = (self.page_scale, self.page_scale * MESSAGE_BYTES_TARGET);
                self.pending = Some(Box::pin(async move {
                    let _slot = OptionFuture::from(slots.map(|slots| slots.acquire_many_owned(scale))).await;
                    // Boxed, because thousands of watches may be waiting for a slot.
                    Box::pin(read_page(&feeds, PageRequest { spec, after, target_bytes })).await.map(Awaited::Page)
                }));
            }
        }
        Ok(None)
    }

    /// Starts to wait for the capacity of a message, and holds none meanwhile.
    fn queue_for_capacity(&mut self, bytes: usize) {
        let (router, size) = (self.slot.feeds.router.clone(), MessageSize { bytes, expansion: self.expansion });
        (self.capacity, self.is_queued) = (None, true);
        let wait = async move { Ok(Awaited::Capacity(router.memory.wait_for_events(size).await)) };
        self.pending = Some(Box::pin(wait));
    }

    /// Reserves the capacity for a page. If there is none, starts to wait for it, and the page is read again later.
    fn admit(&mut self, page: &Page) -> bool {
        let bytes = page.changes.iter().map(|change| self.spec.bytes_of(change)).sum();
        let budget = &self.slot.feeds.router.memory;
        let may_grow = bytes >= MESSAGE_BYTES_TARGET as usize && budget.is_below(Class::Events, 25);
        self.page_scale = if may_grow { PAGE_SCALE_MAX.min(2 * self.page_scale) } else { 1 };
        let size = MessageSize { bytes, expansion: self.expansion };
        let fits = page.changes.is_empty() || budget.cover_events(&mut self.capacity, size);
        if !fits {
            self.page_scale = 1;
            self.queue_for_capacity(bytes);
        }
        fits
    }

    /// Moves the cursor to the end of a catch-up page, or to `until` if that is earlier.
    fn accept(&self, page: Page, until: Revision) -> Result<Batch, ApiError> {
        let Page { mut changes, mut upto } = page;
        // A shared page may report a fault of other partitions.
        let rebuild = Some(self.slot.feeds.sources.lock().last_fault(&self.feed.filter));
        self.shard.update(|watchers| {
            if upto.revision > until {
                changes.retain(|change| change.revision <= until);
                upto = Position::after(until.max(watchers.cursor(self.id)?.last_complete_revision()));
            }
            watchers.advance(self.id, &upto, rebuild)
        })?;
        Ok(Batch::new(changes, upto))
    }

    /// Reads from any position in the large revision of which [`Self::read`] has returned a part, regardless of
    /// capacity. Call that method again only after a batch has completed the revision.
    pub(crate) async fn reread(&mut self, after: Position, revision: Revision) -> Result<Batch, ApiError> {
        let request = PageRequest { spec: self.spec.clone(), after, target_bytes: MESSAGE_BYTES_TARGET };
        let page = read_page(&self.slot.feeds, request).await?;
        if page.upto.last_complete_revision() >= revision {
            return self.accept(page, revision);
        }
        // Fail if the watch has been closed.
        self.shard.watchers.lock().cursor(self.id)?;
        Ok(Batch::new(page.changes, page.upto))
    }

    /// Switches feeds after a split, because the old feed now spans several partitions and any of them could delay this
    /// watch.
    pub(super) fn follow_split(&mut self, cursor: &Position) -> Result<(), ApiError> {
        if cursor.key.is_some() || !self.feed.is_outdated.load(Ordering::Relaxed) {
            return Ok(());
        }
        let (from, age) = (cursor.revision, if self.is_stale() { STALE_AFTER * 2 } else { Duration::ZERO });
        let (feed, shard, id) = self.slot.feeds.add(self.spec.clone(), from, self.waker.clone(), (from, age))?;
        self.shard.watchers.lock().remove(self.id);
        (self.feed, self.shard, self.id) = (feed, shard, id);
        (self.pending, self.capacity, self.is_queued) = (None, None, false);
        self.resume();
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::super::Watch;
    use super::*;
    use crate::auth::Caller;
    use crate::router::tests::{TestNode, status_at};
    use mareedb_api::v1;
    use mareedb_config::Config;
    use mareedb_ipc::wire::stable::local_query::{ChangesPage, LocalQueryKind, LocalQueryResponse};

    #[tokio::test]
    async fn a_watch_is_stale_while_it_cannot_catch_up() {
        let mut node = TestNode::new(Config::default());
        node.set_leaders(1, 1);
        let (services, ranges) = (node.services.clone(), vec![v1::KeyRange::default()]);
        let request = v1::WatchRequest { ranges, from_revision: 1, progress_ms: 60_000, ..Default::default() };
        let page = ChangesPage {
            changes: Vec::new(),
            upto: Position::after(Revision(9)),
            previous_omitted: false,
            applied_index: 1,
            newest: Revision(9),
            rebuild: Some(0),
        };
        let open = Watch::open(&services.watches, Caller::internal(), request);
        let opened = node.serve_queries(open, |_, query| match query.kind {
            LocalQueryKind::Status => Ok(LocalQueryResponse::Status(status_at(9))),
            _ => Ok(LocalQueryResponse::Changes(page.clone())),
        });
        let mut watch = Box::pin(opened).await.unwrap();
        let next = async |watch: &mut Watch| watch.next().await.map(|it| (it.revision, it.stale)).unwrap();
        assert_eq!(next(&mut watch).await, (1, false));
        // The catch-up read gets no response.
        assert!(watch.next().now_or_never().is_none());
        *watch.subscription.waiting_since.as_mut().unwrap() -= STALE_AFTER.saturating_sub(Duration::from_millis(100));
        assert_eq!(next(&mut watch).await, (1, true));
        assert!(!watch.subscription.is_stale(), "the watch's own timer should have woken it, not the feed");
        watch.subscription.pending = Some(std::future::ready(Ok(Awaited::Page(page.into()))).boxed());
        assert_eq!(next(&mut watch).await, (9, false));
    }
}
