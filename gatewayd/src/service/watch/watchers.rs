//! The cursors of all watches, and the buffer of changes that they share. No input or output.

use super::READ_ANEW;
use super::index::RangeIndex;
use crate::router::Authorized;
use mareedb_api::{ApiError, ErrorCode};
use mareedb_ipc::wire::Revision;
use mareedb_ipc::wire::lasting::inquiry::{Change, Filter, Position};
use std::collections::{HashMap, VecDeque};
use std::ops::Range;
use std::sync::Arc;
use tokio::sync::Notify;

/// Bytes of the buffer. Tests let watches fall out of it.
pub(super) const BUFFER_BYTES: usize = if cfg!(test) { 2_000 } else { 16 << 20 };
/// A revision with more bytes takes several messages.
const MESSAGE_BYTES_MAX: usize = if cfg!(test) { 400 } else { 1 << 20 };

/// What a watch is for.
pub(super) struct Wish {
    pub(super) filter: Authorized<Filter>,
    pub(super) values: bool,
    pub(super) previous: bool,
}

impl Wish {
    /// How many ranges it has, and the bytes of their bounds.
    pub(super) fn size(&self) -> (usize, usize) {
        let ranges = self.filter.ranges();
        (ranges.len(), ranges.iter().map(|(start, end)| start.len() + end.len()).sum())
    }

    /// The first and the last of the changes with these numbers that it is for.
    fn wanted(&self, changes: &[Change], numbers: &[usize]) -> Option<(usize, usize)> {
        let mut wanted = numbers.iter().copied().filter(|at| self.filter.matches(&changes[*at].key, changes[*at].kind));
        let first = wanted.next()?;
        Some((first, wanted.next_back().unwrap_or(first)))
    }

    /// A change that was read for several, without what is not wanted.
    pub(super) fn shape(&self, change: &Change) -> Change {
        let mut change = change.clone();
        change.previous.take_if(|_| !self.previous);
        for item in change.item.iter_mut().chain(&mut change.previous).filter(|_| !self.values) {
            item.value.clear();
        }
        change
    }
}

struct Watcher {
    wish: Arc<Wish>,
    /// All up to here was sent. It only grows (WATCH-4).
    cursor: Position,
    /// The buffer may lack its changes up to this revision.
    unbuffered: Revision,
    /// The numbers in the buffer among which it has changes to send.
    pending: Range<u64>,
    wake: Arc<Notify>,
    /// Why it has ended.
    error: Option<Box<ApiError>>,
}

impl Watcher {
    fn is_behind(&self) -> bool {
        self.cursor.whole() < self.unbuffered
    }

    fn is_idle(&self) -> bool {
        self.pending.is_empty() && !self.is_behind()
    }

    /// Moves the cursor of a watch with nothing to send to the last revision that was published.
    fn catch_up(&mut self, published: Revision) {
        if self.is_idle() && self.cursor.whole() < published {
            self.cursor = Position::after(published);
        }
    }
}

/// What a watch does next.
pub(super) enum Next {
    /// It sends these changes, which may be none. Its cursor is this.
    Changes(Vec<Change>, Position),
    /// It reads a page of its own from this cursor.
    Behind(Position),
    /// It waits for capacity. Its cursor is this.
    NoCapacity(Position),
}

#[derive(Default)]
pub(super) struct Watchers {
    all: HashMap<u64, Watcher>,
    index: RangeIndex,
    next_id: u64,
    /// Changes that some watch wants, in order.
    buffer: VecDeque<Change>,
    /// The number of the first one.
    first: u64,
    bytes: usize,
    /// The revision of the last one that has left the buffer.
    evicted: Revision,
    /// The changes up to here were compared with the watches that there were.
    matched: Revision,
    /// Those up to here are in the buffer, or their watches know that they are not.
    published: Revision,
    /// Names the last rebuild of the replica that all this is from.
    rebuild: Option<u64>,
    /// Whether this node is not known to be up to date.
    pub(super) is_stale: bool,
    /// Of the watches that have got something to do since [`Watchers::take_wakes`].
    wakes: Vec<Arc<Notify>>,
}

impl Watchers {
    /// Without watches, at this revision of a replica with this last rebuild.
    pub(super) fn begin(&mut self, newest: Revision, rebuild: Option<u64>) {
        *self = Watchers { next_id: self.next_id, matched: newest, published: newest, rebuild, ..Watchers::default() };
    }

    pub(super) fn len(&self) -> usize {
        self.all.len()
    }

    pub(super) fn published(&self) -> Revision {
        self.published
    }

    /// Adds a watch for the changes after a revision. Those that were matched without it, it reads for itself.
    pub(super) fn add(&mut self, wish: Arc<Wish>, from: Revision, wake: Arc<Notify>) -> u64 {
        self.next_id += 1;
        self.index.add(self.next_id, wish.filter.ranges());
        let watcher =
            Watcher { wish, cursor: Position::after(from), unbuffered: self.matched, pending: 0..0, wake, error: None };
        self.all.insert(self.next_id, watcher);
        self.next_id
    }

    pub(super) fn remove(&mut self, id: u64) {
        if let Some(watcher) = self.all.remove(&id) {
            self.index.remove(id, watcher.wish.filter.ranges());
        }
    }

    /// Keeps of all changes up to a revision those that some watch wants. Returns whether one of those wants previous items.
    pub(super) fn keep_wanted(&mut self, changes: &mut Vec<Change>, upto: Revision) -> bool {
        self.matched = self.matched.max(upto);
        let (mut are_wanted, mut previous) = (vec![false; changes.len()], false);
        for (ids, numbers) in self.index.candidates(changes.iter().map(|change| &change.key[..])) {
            let wishes: Vec<&Wish> = ids.iter().map(|id| &*self.all[id].wish).collect();
            for (at, change) in numbers.iter().map(|at| (*at, &changes[*at])) {
                are_wanted[at] =
                    are_wanted[at] || wishes.iter().any(|wish| wish.filter.matches(&change.key, change.kind));
            }
            previous = previous || wishes.iter().any(|wish| wish.previous && wish.wanted(changes, &numbers).is_some());
        }
        let mut are_wanted = are_wanted.into_iter();
        changes.retain(|_| are_wanted.next() == Some(true));
        previous
    }

    /// Publishes all that is wanted up to a revision: whole revisions with their items, then others that were too large to be read for all.
    pub(super) fn publish(&mut self, read: Vec<Change>, unread: &[Change], upto: Revision) {
        let next = self.first + self.buffer.len() as u64;
        self.notify(&read, |watcher, first, last| {
            let (start, end) = (next + first as u64, next + last as u64 + 1);
            let before = if watcher.pending.is_empty() { start..end } else { watcher.pending.clone() };
            watcher.pending = before.start.min(start)..before.end.max(end);
        });
        self.bytes += read.iter().map(Change::bytes).sum::<usize>();
        self.buffer.extend(read);
        self.notify(unread, |watcher, _, last| watcher.unbuffered = watcher.unbuffered.max(unread[last].revision));
        while self.bytes > BUFFER_BYTES
            && let Some(oldest) = self.buffer.pop_front()
        {
            (self.first, self.bytes, self.evicted) = (self.first + 1, self.bytes - oldest.bytes(), oldest.revision);
        }
        self.published = self.published.max(upto);
    }

    /// Marks each watch with the numbers of the first and the last change that it wants; several times if it has several ranges.
    fn notify(&mut self, changes: &[Change], mark: impl Fn(&mut Watcher, usize, usize)) {
        for (ids, numbers) in self.index.candidates(changes.iter().map(|change| &change.key[..])) {
            for id in ids {
                let Some(watcher) = self.all.get_mut(id) else { continue };
                let Some((first, last)) = watcher.wish.wanted(changes, &numbers) else { continue };
                watcher.catch_up(self.published);
                if watcher.is_idle() {
                    self.wakes.push(watcher.wake.clone());
                }
                mark(watcher, first, last);
            }
        }
    }

    /// What has to be notified after [`Watchers::publish`].
    pub(super) fn take_wakes(&mut self) -> Vec<Arc<Notify>> {
        std::mem::take(&mut self.wakes)
    }

    /// The changes up to a revision could not be read for all. Each watch tries for itself, and is told if they are gone (WATCH-1).
    pub(super) fn skip_to(&mut self, revision: Revision) {
        for watcher in self.all.values_mut() {
            watcher.catch_up(self.published);
            watcher.unbuffered = watcher.unbuffered.max(revision);
            watcher.wake.notify_one();
        }
        (self.matched, self.published) = (self.matched.max(revision), self.published.max(revision));
    }

    /// Ends all watches.
    pub(super) fn end_all(&mut self, error: &ApiError) {
        for watcher in self.all.values_mut() {
            watcher.error.get_or_insert_with(|| Box::new(error.clone()));
            watcher.wake.notify_one();
        }
    }

    /// WATCH-6: a copy that had to be replaced may have told what never was. Its watches end, so that their clients read anew.
    pub(super) fn distrust(&mut self) {
        let why = "a replica that this node's watches have read from was quarantined or rebuilt, so earlier events may be wrong";
        self.end_all(&ApiError::new(ErrorCode::RevisionCompacted, why).with_remedy(READ_ANEW));
    }

    /// To be called with what each page says of the replica's last rebuild.
    pub(super) fn check_rebuild(&mut self, rebuild: Option<u64>) {
        if std::mem::replace(&mut self.rebuild, rebuild) != rebuild {
            self.distrust();
        }
    }

    pub(super) fn set_stale(&mut self, is_stale: bool) {
        if std::mem::replace(&mut self.is_stale, is_stale) != is_stale {
            self.wake_all();
        }
    }

    pub(super) fn wake_all(&self) {
        self.all.values().for_each(|watcher| watcher.wake.notify_one());
    }

    /// Whether a watch is woken when it has something to do.
    pub(super) fn is_idle(&self, id: u64) -> bool {
        self.all[&id].is_idle()
    }

    /// Moves a cursor to the end of a page that the watch has read for itself. Returns whether that is further.
    pub(super) fn advance(&mut self, id: u64, upto: &Position, rebuild: Option<u64>) -> Result<bool, ApiError> {
        self.check_rebuild(rebuild);
        let watcher = self.all.get_mut(&id).expect("a watch is removed when it is dropped");
        match &watcher.error {
            Some(error) => Err(ApiError::clone(error)),
            None => Ok(std::mem::replace(&mut watcher.cursor, upto.clone()) != *upto),
        }
    }

    /// Takes the next changes of a watch, if their bytes fit: whole revisions until they are `enough_bytes`, or a part of a large one.
    pub(super) fn next(
        &mut self,
        id: u64,
        enough_bytes: usize,
        fits: impl Fn(usize) -> bool,
    ) -> Result<Next, ApiError> {
        let watcher = self.all.get_mut(&id).expect("a watch is removed when it is dropped");
        if let Some(error) = &watcher.error {
            return Err(ApiError::clone(error));
        }
        if !watcher.pending.is_empty() && watcher.pending.start < self.first {
            watcher.unbuffered = watcher.unbuffered.max(self.evicted);
            watcher.pending.start = self.first;
        }
        if watcher.is_behind() {
            return Ok(Next::Behind(watcher.cursor.clone()));
        }
        let (mut changes, mut bytes, mut end) = (Vec::<Change>::new(), 0, None);
        // Where the last revision among them begins, there and in the buffer, and the bytes before.
        let mut last_begins = (0, 0, 0);
        for number in watcher.pending.clone() {
            let change = &self.buffer[usize::try_from(number - self.first).expect("it is in memory")];
            if !watcher.cursor.is_before(change.revision, &change.key)
                || !watcher.wish.filter.matches(&change.key, change.kind)
            {
                continue;
            }
            let (change, last) = (watcher.wish.shape(change), changes.last());
            let before = Position::after(Revision(change.revision.0 - 1));
            let is_full = bytes + change.bytes() > MESSAGE_BYTES_MAX;
            match last {
                Some(last) if last.revision != change.revision && (is_full || bytes >= enough_bytes) => {
                    end = Some((before, number))
                }
                Some(last) if last.revision != change.revision => last_begins = (changes.len(), number, bytes),
                Some(last) if is_full && last_begins.0 == 0 => {
                    end = Some((Position { revision: last.revision, key: Some(last.key.clone()) }, number));
                }
                Some(_) if is_full => {
                    changes.truncate(last_begins.0);
                    (end, bytes) = (Some((before, last_begins.1)), last_begins.2);
                }
                _ => {}
            }
            if end.is_some() {
                break;
            }
            bytes += change.bytes();
            changes.push(change);
        }
        if !changes.is_empty() && !fits(bytes) {
            return Ok(Next::NoCapacity(watcher.cursor.clone()));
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
