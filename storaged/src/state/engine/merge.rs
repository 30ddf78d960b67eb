//! Merges sorted sources into the newest entry of each key.

use crate::hangs;
use crate::state::error::StoreError;
use lsm_tree::{InternalValue, Slice};
use std::cmp::Ordering;
use std::ops::Bound;

/// Values and tombstones in key order. A table of an earlier release may have several entries for one key.
pub(super) type Entries<'a> = Box<dyn Iterator<Item = Result<InternalValue, StoreError>> + 'a>;

/// The order in which a scan visits keys.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Direction {
    Forward,
    Backward,
}

impl Direction {
    pub(super) fn compare(self, a: &[u8], b: &[u8]) -> Ordering {
        if self == Direction::Forward { a.cmp(b) } else { b.cmp(a) }
    }

    /// Returns whether a scan that ends at `end` includes `key`.
    pub(super) fn reaches(self, key: &[u8], end: &Bound<Slice>) -> bool {
        match end {
            Bound::Included(end) => self.compare(key, end).is_le(),
            Bound::Excluded(end) => self.compare(key, end).is_lt(),
            Bound::Unbounded => true,
        }
    }

    /// Returns the range of all keys that a scan from `start` visits.
    pub(super) fn bounds(self, start: Bound<Slice>) -> (Bound<Slice>, Bound<Slice>) {
        if self == Direction::Forward { (start, Bound::Unbounded) } else { (Bound::Unbounded, start) }
    }

    pub(super) fn walk<I: DoubleEndedIterator>(self, mut items: I) -> impl Iterator<Item = I::Item> {
        std::iter::from_fn(move || if self == Direction::Forward { items.next() } else { items.next_back() })
    }
}

/// The newest entry of each key, including tombstones. It ends after an error.
pub(super) struct Merge<'a> {
    unstarted: Vec<Entries<'a>>,
    /// The sources with their next entries. The one that comes first is last. There are few sources, and one of them
    /// usually provides many keys in a row, so this needs fewer comparisons than a heap.
    heads: Vec<(InternalValue, Entries<'a>)>,
    direction: Direction,
    end: Bound<Slice>,
}

impl<'a> Merge<'a> {
    pub(super) fn new(sources: Vec<Entries<'a>>, direction: Direction, end: Bound<Slice>) -> Merge<'a> {
        Merge { heads: Vec::with_capacity(sources.len()), unstarted: sources, direction, end }
    }

    /// Merges whole sources in ascending order.
    pub(super) fn all(sources: impl IntoIterator<Item = Entries<'a>>) -> Merge<'a> {
        Merge::new(sources.into_iter().collect(), Direction::Forward, Bound::Unbounded)
    }

    fn advance(&mut self, mut source: Entries<'a>) -> Result<(), StoreError> {
        hangs::progress();
        let direction = self.direction;
        if let Some(entry) = source.next().transpose()?.filter(|it| direction.reaches(&it.key.user_key, &self.end)) {
            let is_later =
                |(head, _): &(InternalValue, _)| direction.compare(&head.key.user_key, &entry.key.user_key).is_ge();
            let at = if self.heads.last().is_none_or(is_later) {
                self.heads.len()
            } else {
                self.heads.partition_point(is_later)
            };
            self.heads.insert(at, (entry, source));
        }
        Ok(())
    }

    fn try_next(&mut self) -> Result<Option<InternalValue>, StoreError> {
        while let Some(source) = self.unstarted.pop() {
            self.advance(source)?;
        }
        let Some((mut newest, source)) = self.heads.pop() else { return Ok(None) };
        self.advance(source)?;
        while let Some((entry, source)) = self.heads.pop_if(|(head, _)| head.key.user_key == newest.key.user_key) {
            if entry.key.seqno > newest.key.seqno {
                newest = entry;
            }
            self.advance(source)?;
        }
        Ok(Some(newest))
    }
}

impl Iterator for Merge<'_> {
    type Item = Result<InternalValue, StoreError>;

    fn next(&mut self) -> Option<Self::Item> {
        self.try_next().inspect_err(|_| *self = Merge::all([])).transpose()
    }
}
