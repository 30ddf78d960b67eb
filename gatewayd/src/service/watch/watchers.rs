//! The cursors of a feed's watches on one thread, and their buffer of changes. This module performs no I/O.

use super::RELIST_REMEDY;
use super::encodings::SharedChange;
use super::index::RangeIndex;
use crate::router::Authorized;
use mareedb_api::{ApiError, ErrorCode};
use mareedb_ipc::wire::Revision;
use mareedb_ipc::wire::stable::local_query::{Change, Filter, Position};
use mareedb_planted::planted;
use std::collections::{BTreeMap, HashMap, VecDeque};
use std::ops::Range;
use std::sync::Arc;
use std::task::Waker;

/// Maximum message size. A larger revision is split across messages.
const MESSAGE_BYTES_MAX: usize = if cfg!(test) { 400 } else { 1 << 20 };

/// The changes that a watch subscribes to, and the data to include with them.
pub(crate) struct WatchSpec {
    pub(crate) filter: Authorized<Filter>,
    pub(crate) values: bool,
    pub(crate) previous: bool,
}

impl WatchSpec {
    /// Returns the number of ranges and the total size of their bounds.
    pub(super) fn size(&self) -> (usize, usize) {
        let ranges = self.filter.ranges();
        (ranges.len(), ranges.iter().map(|(start, end)| start.len() + end.len()).sum())
    }

    /// Returns the first and last of the given indices whose changes match the filter.
    fn matching_span(&self, changes: &[&Change], indices: &[usize]) -> Option<(usize, usize)> {
        let mut matching =
            indices.iter().copied().filter(|at| self.filter.matches(&changes[*at].key, changes[*at].kind));
        let first = matching.next()?;
        Some((first, matching.next_back().unwrap_or(first)))
    }

    /// Copies a shared change, omitting the data that this watch did not request.
    pub(super) fn project(&self, change: &Change) -> Change {
        let mut change = change.clone();
        change.previous.take_if(|_| !self.previous);
        for item in change.item.iter_mut().chain(&mut change.previous).filter(|_| !self.values) {
            item.value.clear();
        }
        change
    }

    /// Returns the size of [`Self::project`]'s result without copying the change.
    pub(super) fn bytes_of(&self, change: &Change) -> usize {
        let (previous, omitted) =
            if self.previous { (change.previous.as_ref(), None) } else { (None, change.previous.as_ref()) };
        let cleared = change.item.iter().chain(previous).filter(|_| !self.values).map(|item| item.value.len());
        change.bytes() - omitted.map_or(0, |item| item.bytes()) - cleared.sum::<usize>()
    }
}

struct Watcher {
    spec: Arc<WatchSpec>,
    /// The position up to which all changes have been sent. It never moves backwards (WATCH-4).
    cursor: Position,
    /// The revision up to which this watch's changes may be missing from the buffer.
    unbuffered: Revision,
    /// The range of buffer sequence numbers that contains this watch's unsent changes.
    pending: Range<u64>,
    waker: Waker,
    /// The error that closed the watch.
    error: Option<Box<ApiError>>,
}

impl Watcher {
    fn is_behind(&self) -> bool {
        self.cursor.last_complete_revision() < self.unbuffered
    }

    fn is_idle(&self) -> bool {
        self.pending.is_empty() && !self.is_behind()
    }

    /// Advances an idle watch's cursor to the last published revision.
    fn catch_up(&mut self, published: Revision) {
        if self.is_idle() && self.cursor.last_complete_revision() < published {
            self.cursor = Position::after(published);
        }
    }
}

/// Returns a watcher, or the error that closed it.
fn open_watcher(all: &mut HashMap<u64, Watcher>, id: u64) -> Result<&mut Watcher, ApiError> {
    let watcher = all.get_mut(&id).expect("a watch stays registered until it is dropped");
    match &watcher.error {
        Some(error) => Err(ApiError::clone(error)),
        None => Ok(watcher),
    }
}

/// The next action of a watch.
pub(super) enum Next {
    /// Send these changes, which may be empty. The position is the new cursor.
    Changes(Vec<Arc<SharedChange>>, Position),
    /// Read a catch-up page from this cursor.
    Behind(Position),
    /// Wait for the capacity of a message with this many bytes of keys and values.
    NoCapacity(usize),
}

/// The matching changes up to a revision.
pub(super) struct Publication {
    /// Complete revisions with their items.
    pub(super) read: Vec<Arc<SharedChange>>,
    /// The later changes, which were too large for the shared read.
    pub(super) unread: Vec<Change>,
    pub(super) upto: Revision,
    /// The size to which the buffer shrinks afterwards.
    pub(super) capacity: usize,
}

#[derive(Default)]
pub(super) struct Watchers {
    all: HashMap<u64, Watcher>,
    index: RangeIndex,
    next_id: u64,
    /// The number of watches that request previous items.
    wanting_previous: usize,
    /// The changes that match at least one watch of any thread, in order.
    buffer: VecDeque<Arc<SharedChange>>,
    /// The sequence number of the first buffered change.
    first: u64,
    bytes: usize,
    /// The revision of the last change evicted from the buffer.
    evicted: Revision,
    /// The revision up to which changes have been matched against the watches that existed at the time.
    matched: Revision,
    /// The revision up to which each matching change is either buffered or marked as unbuffered for its watches.
    published: Revision,
    /// Whether a watch matches one of the changes of the next publication.
    has_matches: bool,
    /// A publication that the watches have not been marked for yet.
    announced: Option<Arc<Publication>>,
    /// The number of the last replica fault that these watches have been closed for, or that preceded them.
    rebuild: Option<u64>,
    /// Whether this node may be out of date.
    pub(super) is_stale: bool,
    /// The wakers of the watches that have become ready since the last [`Watchers::take_wakes`].
    wakes: Vec<Waker>,
    /// The watches to wake once a revision is published, whether or not it concerns them.
    awaited: BTreeMap<u64, Revision>,
}

impl Watchers {
    /// Creates an empty state at revision `newest`, after the replica fault with the number `rebuild`.
    pub(super) fn new(newest: Revision, rebuild: Option<u64>, is_stale: bool) -> Watchers {
        Watchers { matched: newest, published: newest, rebuild, is_stale, ..Watchers::default() }
    }

    /// Creates an empty state at the same point of the feed.
    pub(super) fn for_another_thread(&self) -> Watchers {
        Watchers { matched: self.matched, ..Watchers::new(self.published(), self.rebuild, self.is_stale) }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    /// Returns an upper bound on the size of the buffer once the last publication has been delivered.
    pub(super) fn buffered_bytes(&self) -> usize {
        let Some(announced) = &self.announced else { return self.bytes };
        (self.bytes + announced.read.iter().map(|change| change.bytes()).sum::<usize>()).min(announced.capacity)
    }

    /// Returns the revision of the last publication, even if that has not been delivered yet.
    pub(super) fn published(&self) -> Revision {
        self.announced.as_ref().map_or(self.published, |announced| announced.upto.max(self.published))
    }

    /// Adds a watch for the changes after `from`. The watch uses catch-up reads for changes matched before it was
    /// added.
    pub(super) fn add(&mut self, spec: Arc<WatchSpec>, from: Revision, waker: Waker) -> u64 {
        self.next_id += 1;
        self.wanting_previous += usize::from(spec.previous);
        self.index.add(self.next_id, spec.filter.ranges());
        let watcher = Watcher {
            spec,
            cursor: Position::after(from),
            unbuffered: self.matched,
            pending: 0..0,
            waker,
            error: None,
        };
        self.all.insert(self.next_id, watcher);
        self.next_id
    }

    pub(super) fn remove(&mut self, id: u64) {
        self.awaited.remove(&id);
        if let Some(watcher) = self.all.remove(&id) {
            self.wanting_previous -= usize::from(watcher.spec.previous);
            self.index.remove(id, watcher.spec.filter.ranges());
        }
    }

    /// Sets the flags of those changes up to `upto` that match a watch. Returns whether a matching watch requests
    /// previous items. The search for each change ends at the first such watch.
    pub(super) fn mark_matching(&mut self, changes: &[Change], upto: Revision, are_matching: &mut [bool]) -> bool {
        self.matched = self.matched.max(upto);
        let (mut has_matches, mut previous) = (false, false);
        for (ids, indices) in self.index.candidates(changes.iter().map(|change| &change.key[..])) {
            let specs = || ids.iter().map(|id| &*self.all[id].spec);
            let matches = |spec: &WatchSpec, at: usize| spec.filter.matches(&changes[at].key, changes[at].kind);
            for at in indices.iter().copied().filter(|at| specs().any(|spec| matches(spec, *at))) {
                (are_matching[at], has_matches) = (true, true);
            }
            let wants_previous = |spec: &WatchSpec| spec.previous && indices.iter().any(|at| matches(spec, *at));
            previous = previous || (self.wanting_previous > 0 && specs().any(wants_previous));
        }
        self.has_matches = has_matches;
        previous
    }

    /// Publishes the changes that were last [matched](Self::mark_matching). Marking their watches takes time for each
    /// one, so that is left to [`Self::deliver`], which their own thread calls.
    pub(super) fn announce(&mut self, publication: Arc<Publication>) {
        self.deliver();
        if std::mem::take(&mut self.has_matches) {
            self.announced = Some(publication);
        } else {
            self.append(&publication);
        }
    }

    /// Marks the watches that match the announced changes.
    pub(super) fn deliver(&mut self) {
        let Some(publication) = self.announced.take() else { return };
        let next = self.first + self.buffer.len() as u64;
        let read: Vec<&Change> = publication.read.iter().map(|change| &***change).collect();
        self.notify(&read, |watcher, first, last| {
            let (start, end) = (next + first as u64, next + last as u64 + 1);
            let before = if watcher.pending.is_empty() { start..end } else { watcher.pending.clone() };
            watcher.pending = before.start.min(start)..before.end.max(end);
        });
        self.leave_unbuffered(&publication.unread);
        self.append(&publication);
    }

    /// Adds changes to the buffer. All threads buffer the same ones, so that together they stay within the capacity.
    fn append(&mut self, Publication { read, upto, capacity, .. }: &Publication) {
        self.bytes += read.iter().map(|change| change.bytes()).sum::<usize>();
        self.buffer.extend(read.iter().cloned());
        while self.bytes > *capacity
            && let Some(oldest) = self.buffer.pop_front()
        {
            (self.first, self.bytes, self.evicted) = (self.first + 1, self.bytes - oldest.bytes(), oldest.revision);
        }
        if self.buffer.capacity() > 4 * self.buffer.len() {
            self.buffer.shrink_to_fit();
        }
        self.published = self.published.max(*upto);
        for (id, _) in self.awaited.extract_if(.., |_, revision| *revision <= *upto) {
            self.wakes.push(self.all[&id].waker.clone());
        }
    }

    /// Returns whether there are changes to deliver or watches to wake.
    pub(super) fn has_work(&self) -> bool {
        self.announced.is_some() || !self.wakes.is_empty()
    }

    /// Makes the watches that match these changes read them on their own, as well as any watch that is added later.
    pub(super) fn leave_unbuffered(&mut self, changes: &[Change]) {
        self.deliver();
        self.matched = changes.last().map_or(self.matched, |last| self.matched.max(last.revision));
        self.notify(&Vec::from_iter(changes), |watcher, _, last| {
            watcher.unbuffered = watcher.unbuffered.max(changes[last].revision);
        });
    }

    /// Calls `mark` for each watch with the indices of its first and last matching change. A watch with several ranges
    /// may be marked several times.
    fn notify(&mut self, changes: &[&Change], mark: impl Fn(&mut Watcher, usize, usize)) {
        for (ids, indices) in self.index.candidates(changes.iter().map(|change| &change.key[..])) {
            for id in ids {
                let Some(watcher) = self.all.get_mut(id) else { continue };
                let Some((first, last)) = watcher.spec.matching_span(changes, &indices) else { continue };
                watcher.catch_up(self.published);
                if watcher.is_idle() {
                    self.wakes.push(watcher.waker.clone());
                }
                mark(watcher, first, last);
            }
        }
    }

    /// Returns the wakers that the caller must signal once it has released the lock.
    pub(super) fn take_wakes(&mut self) -> Vec<Waker> {
        std::mem::take(&mut self.wakes)
    }

    /// Skips the changes up to `revision`, which the feed could not read. Each watch reads them on its own and gets an
    /// error if they have been compacted (WATCH-1).
    pub(super) fn skip_to(&mut self, revision: Revision) {
        self.deliver();
        for watcher in self.all.values_mut() {
            watcher.catch_up(self.published);
            watcher.unbuffered = watcher.unbuffered.max(revision);
        }
        self.wake_all();
        (self.matched, self.published) = (self.matched.max(revision), self.published.max(revision));
    }

    /// Closes all watches with the given error.
    pub(super) fn close_all(&mut self, error: &ApiError) {
        for watcher in self.all.values_mut() {
            watcher.error.get_or_insert_with(|| Box::new(error.clone()));
        }
        self.wake_all();
    }

    /// Closes all watches so that their clients list the keys again, because a faulty replica may have reported changes
    /// that never happened (WATCH-6).
    pub(super) fn invalidate(&mut self) {
        let reason = "a replica that this watch may have read from was quarantined or rebuilt, so earlier events \
             may be wrong";
        self.close_all(&ApiError::new(ErrorCode::RevisionCompacted, reason).with_remedy(RELIST_REMEDY));
    }

    /// Invalidates the watches after a new replica fault. Call this with the `rebuild` field of every page.
    pub(super) fn check_rebuild(&mut self, rebuild: Option<u64>) {
        planted!(RebuildIgnored => return);
        if rebuild > self.rebuild {
            self.rebuild = rebuild;
            self.invalidate();
        }
    }

    pub(super) fn set_stale(&mut self, is_stale: bool) {
        if std::mem::replace(&mut self.is_stale, is_stale) != is_stale {
            self.wake_all();
        }
    }

    pub(super) fn wake_all(&mut self) {
        self.wakes.extend(self.all.values().map(|watcher| watcher.waker.clone()));
    }

    /// Whether a watch is idle, in which case it is woken when it has work.
    pub(super) fn is_idle(&self, id: u64) -> bool {
        self.all[&id].is_idle()
    }

    /// Returns a watch's cursor, or the error that closed the watch.
    pub(super) fn cursor(&mut self, id: u64) -> Result<Position, ApiError> {
        let watcher = open_watcher(&mut self.all, id)?;
        watcher.catch_up(self.published);
        Ok(watcher.cursor.clone())
    }

    /// Returns whether an open watch's cursor has reached `revision`. If not, the watch is woken when that revision is
    /// published.
    pub(super) fn has_reached(&mut self, id: u64, revision: Revision) -> bool {
        let has_reached = self.cursor(id).is_ok_and(|cursor| cursor.last_complete_revision() >= revision);
        planted!(ProgressNeedsEvent => return has_reached);
        // ETCD-7: nothing else wakes a watch whose keys do not change.
        if !has_reached && self.published < revision {
            self.awaited.insert(id, revision);
        }
        has_reached
    }

    /// Moves a watch's cursor to the end of a catch-up page.
    pub(super) fn advance(&mut self, id: u64, upto: &Position, rebuild: Option<u64>) -> Result<(), ApiError> {
        self.check_rebuild(rebuild);
        let watcher = open_watcher(&mut self.all, id)?;
        watcher.cursor = upto.clone();
        if upto.key.is_some() {
            // The changes of a revision need not be in key order, so only the replica can continue after a key.
            watcher.unbuffered = watcher.unbuffered.max(upto.revision);
        }
        Ok(())
    }

    /// Returns a watch's next changes up to `until` if `fits` accepts their size: either complete revisions until
    /// `enough_bytes` is reached, or part of one large revision.
    pub(super) fn next(
        &mut self,
        id: u64,
        enough_bytes: usize,
        until: Revision,
        fits: impl FnOnce(usize) -> bool,
    ) -> Result<Next, ApiError> {
        let watcher = open_watcher(&mut self.all, id)?;
        if watcher.cursor.last_complete_revision() >= until {
            return Ok(Next::Changes(Vec::new(), watcher.cursor.clone()));
        }
        if !watcher.pending.is_empty() && watcher.pending.start < self.first {
            watcher.unbuffered = watcher.unbuffered.max(self.evicted);
            watcher.pending.start = self.first;
        }
        if watcher.is_behind() {
            return Ok(Next::Behind(watcher.cursor.clone()));
        }
        let (mut changes, mut bytes, mut end) = (Vec::<Arc<SharedChange>>::new(), 0, None);
        // The start of the last revision in `changes`: its index there, its buffer sequence number, and the bytes
        // before it.
        let mut last_start = (0, 0, 0);
        for number in watcher.pending.clone() {
            let change = &self.buffer[usize::try_from(number - self.first).expect("a buffer offset fits in a usize")];
            if change.revision <= watcher.cursor.last_complete_revision()
                || !watcher.spec.filter.matches(&change.key, change.kind)
            {
                continue;
            }
            let (change_bytes, last) = (watcher.spec.bytes_of(change), changes.last());
            let before = Position::after(Revision(change.revision.0 - 1));
            let is_full = bytes + change_bytes > MESSAGE_BYTES_MAX;
            match last {
                _ if change.revision > until => end = Some((before, number)),
                Some(last) if last.revision != change.revision && (is_full || bytes >= enough_bytes) => {
                    end = Some((before, number))
                }
                Some(last) if last.revision != change.revision => last_start = (changes.len(), number, bytes),
                Some(last) if is_full && last_start.0 == 0 => {
                    end = Some((Position { revision: last.revision, key: Some(last.key.clone()) }, number));
                }
                Some(_) if is_full => {
                    changes.truncate(last_start.0);
                    (end, bytes) = (Some((before, last_start.1)), last_start.2);
                }
                _ => {}
            }
            if end.is_some() {
                break;
            }
            bytes += change_bytes;
            changes.push(change.clone());
        }
        if !changes.is_empty() && !fits(bytes) {
            return Ok(Next::NoCapacity(bytes));
        }
        match end {
            Some(end) => (watcher.cursor, watcher.pending.start) = end,
            None => {
                watcher.pending = 0..0;
                watcher.catch_up(self.published);
            }
        }
        Ok(Next::Changes(changes, watcher.cursor.clone()))
    }
}
