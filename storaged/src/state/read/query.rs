//! Reads keys and ranges from a pinned tree, at any readable revision.

use super::range::{self, ReadPoint, current_bounds, history_bounds};
use super::sorted::TopKeys;
use crate::state::error::StoreError;
use crate::state::keys::{self, HistorySpace};
use crate::state::records::holds::Holds;
use crate::state::records::{LeaseMarks, StateRecord, Version};
use crate::state::tree::{Pin, after_prefix};
use bytes::Bytes;
use mareedb_ipc::wire::Revision;
use mareedb_ipc::wire::stable::command::{Item, Order};
use mareedb_ipc::wire::stable::forwarded::{ReadError, Sorted};
use mareedb_ipc::wire::stable::log::KeyRange;
use mareedb_planted::planted;

use std::ops::Bound;
use std::sync::Arc;

/// Maximum number of keys in a range that is sorted by revision. Each page scans the whole range.
const SORT_KEYS_MAX: u64 = 1_000_000;
/// Maximum size of the keys and values in a range that is sorted by revision.
const SORT_BYTES_MAX: u64 = 256 << 20;

/// The parts of the state record that a read needs.
pub(crate) struct ViewState {
    pub(crate) applied_index: u64,
    pub(crate) clock: Revision,
    pub(crate) oldest: Revision,
    pub(crate) changes_since: Revision,
    records_changes: bool,
    pub(super) is_etcd: bool,
    /// The oldest revision at which keys can be read in the etcd key space, and 0 in other groups.
    pub(crate) compacted: Revision,
    pub(crate) is_restoring: bool,
    /// The group's key range, or `None` if it has never taken part in a split.
    pub(crate) range: Option<KeyRange>,
    pub(crate) lease_marks: LeaseMarks,
    /// The partition's holds, if it has any.
    pub(crate) holds: Option<Arc<Holds>>,
    /// Prefix, id and oldest revision of each retained prefix.
    retained: Vec<(Bytes, Revision, Revision)>,
}

/// A pinned tree with the matching state, which defines the readable keys and revisions.
pub(crate) struct View {
    pub(crate) pin: Pin,
    pub(crate) state: ViewState,
}

impl View {
    /// Creates a view. Revisions before `floor` are not readable on this replica.
    pub(crate) fn new(pin: Pin, state: &StateRecord, floor: Revision) -> View {
        let retained = state.extension.retained.iter();
        let state = ViewState {
            applied_index: state.meta.last_applied.map_or(0, |at| at.index),
            clock: state.clock,
            oldest: state.oldest.max(floor),
            changes_since: state.extension.changes_since,
            records_changes: !state.legacy().records_no_changes(),
            is_etcd: state.etcd.is_some(),
            compacted: state.etcd.map_or(Revision(0), |_| state.oldest_readable()),
            is_restoring: state.extension.is_restoring(),
            range: state.partition.range.clone(),
            lease_marks: state.partition.lease_marks.clone(),
            holds: (!state.holds.by_id.is_empty()).then(|| state.holds.clone()),
            retained: retained.map(|it| (it.prefix.clone(), it.id, it.oldest.max(floor))).collect(),
        };
        View { pin, state }
    }

    /// Rejects a read outside this partition's range (PART-1). After a split, the tree may still contain stale keys of
    /// another partition.
    pub(crate) fn check_range(&self, fits: impl FnOnce(&KeyRange) -> bool) -> Result<(), ReadError> {
        planted!(ForeignKeysRead => return Ok(()));
        match &self.state.range {
            Some(range) if !fits(range) => Err(ReadError::WrongEpoch { epoch: range.epoch }),
            _ => Ok(()),
        }
    }

    /// Returns the id of the retained prefix whose history covers `ranges` at revision `at`, or `None` if the regular
    /// history does. The regular history starts no earlier than `since`.
    ///
    /// # Errors
    /// Returns [`ReadError::Compacted`] if neither history covers the ranges.
    pub(super) fn retained_for<K: AsRef<[u8]>>(
        &self,
        ranges: &[(K, K)],
        at: Revision,
        since: Revision,
    ) -> Result<Option<Revision>, ReadError> {
        let oldest = self.state.oldest.max(since);
        if at >= oldest {
            return Ok(None);
        }
        let covers = |prefix: &[u8]| {
            ranges.iter().all(|(start, end)| {
                let end = end.as_ref();
                let ends_within = match after_prefix(prefix) {
                    Bound::Excluded(beyond) => !end.is_empty() && *end <= *beyond,
                    _ => true,
                };
                start.as_ref().starts_with(prefix) && ends_within
            })
        };
        match self.state.retained.iter().find(|(prefix, ..)| covers(prefix)) {
            Some((_, id, prefix_oldest)) if at >= *prefix_oldest => Ok(Some(*id)),
            Some((.., prefix_oldest)) => Err(ReadError::Compacted { oldest: oldest.min(*prefix_oldest) }),
            None => Err(ReadError::Compacted { oldest }),
        }
    }

    /// Selects the history from which to read `[start, end)` at revision `at`. The newest revision needs none.
    ///
    /// # Errors
    /// Returns an error if the revision is in the future or has been compacted.
    pub(crate) fn at(&self, start: &[u8], end: &[u8], at: Revision) -> Result<Option<ReadPoint>, ReadError> {
        // LIN-3: the value of a key at a future revision may still change.
        if at > self.state.clock {
            return Err(ReadError::FutureRevision { newest: self.state.clock });
        }
        let retained = self.retained_for(&[(start, end)], at, self.state.compacted)?;
        let space = retained.map_or(HistorySpace::Recent, |_| HistorySpace::Retained);
        let has_changes = retained.is_none() && self.state.records_changes && at >= self.state.changes_since;
        Ok((at < self.state.clock).then_some(ReadPoint { revision: at, space, has_changes }))
    }

    /// Returns the oldest revision at which a key can be read.
    pub(crate) fn oldest_of(&self, key: &[u8]) -> (Revision, HistorySpace) {
        match self.state.retained.iter().find(|(prefix, ..)| key.starts_with(prefix)) {
            Some((.., prefix_oldest)) if *prefix_oldest < self.state.oldest => (*prefix_oldest, HistorySpace::Retained),
            _ => (self.state.oldest, HistorySpace::Recent),
        }
    }
}

fn current(pin: &Pin, key: &[u8]) -> Result<Option<Version>, StoreError> {
    pin.get(&keys::current(key))?.map(|bytes| Version::decode(&bytes)).transpose()
}

/// Reads a key as of `at`, or its current version if `at` is `None`.
pub(crate) fn get(pin: &Pin, key: &[u8], at: Option<ReadPoint>, keys_only: bool) -> Result<Option<Item>, StoreError> {
    range::find(pin, key, at)?.map(|stored| stored.item(pin, keys_only)).transpose()
}

/// Returns the versions and deletions of a key before revision `before`, newest first, back to its value at `oldest`.
pub(super) fn versions<'a>(
    pin: &'a Pin,
    key: &'a [u8],
    before: Revision,
    oldest: Revision,
    space: HistorySpace,
) -> Result<impl Iterator<Item = Result<Version, StoreError>> + 'a, StoreError> {
    let current = current(pin, key)?;
    // The revision of the next newer version.
    let mut next = current.as_ref().map(|current| current.modified);
    let prefix = space.key(keys::history_prefix(key));
    let mut pairs = pin.range(Bound::Included(prefix.clone()), after_prefix(&prefix));
    let mut found = Vec::from_iter(current);
    let mut read_next = move |found: &mut Vec<Version>| -> Result<(), StoreError> {
        let Some(pair) = pairs.next().filter(|_| next.is_none_or(|next| next > oldest)) else {
            return Ok(());
        };
        let (key, value) = pair?;
        let older = space.parse(&key).ok_or_else(|| StoreError::Damaged("invalid history key".into()))?;
        let version = Version::decode(&value)?;
        let deleted = older.superseded.filter(|at| Some(*at) != next);
        next = Some(version.modified);
        let end = deleted.or(version.value.is_none().then_some(version.modified));
        if end.is_some_and(|end| end <= oldest) {
            next = Some(oldest);
            return Ok(());
        }
        let deletion =
            deleted.map(|modified| Version { modified, value: None, expiry: None, user: String::new(), ..version });
        found.push(version);
        found.extend(deletion);
        Ok(())
    };
    let all = std::iter::from_fn(move || {
        if found.is_empty()
            && let Err(error) = read_next(&mut found)
        {
            return Some(Err(error));
        }
        found.pop().map(Ok)
    });
    Ok(all.filter(move |version| version.as_ref().map_or(true, |version| version.modified < before)))
}

/// The limits of a range read.
pub(crate) struct Limits {
    pub(crate) items: usize,
    pub(crate) bytes: usize,
    pub(crate) keys_only: bool,
}

type Items<'a> = Box<dyn Iterator<Item = Result<Item, StoreError>> + 'a>;

/// Returns the items of `[start, end)` in descending key order.
fn items_backwards<'a>(pin: &'a Pin, start: &[u8], end: &[u8], at: Option<ReadPoint>, keys_only: bool) -> Items<'a> {
    if !end.is_empty() && end <= start {
        return Box::new(std::iter::empty());
    }
    let (from, to) = current_bounds(start, end);
    let mut current = pin.keys_backwards(from, to).map(|key| Ok(key?[1..].to_vec())).peekable();
    let older = at.map(|ReadPoint { space, .. }| {
        let (from, to) = history_bounds(start, end, space);
        pin.keys_backwards(from, to).map(move |key| {
            let older = space.parse(&key?).map(|older| older.key);
            older.ok_or_else(|| StoreError::Damaged("invalid history key".into()))
        })
    });
    let mut older = older.into_iter().flatten().peekable();
    // Yield each key that has a current or old version exactly once.
    let keys = std::iter::from_fn(move || {
        let is_current = match (current.peek(), older.peek()) {
            (Some(Ok(current)), Some(Ok(older))) => current >= older,
            (current, older) => older.is_none() || matches!(current, Some(Err(_))),
        };
        let key: Result<Vec<u8>, StoreError> = if is_current { current.next() } else { older.next() }?;
        while older.next_if(|other| other.as_ref().ok().is_some_and(|other| Some(other) == key.as_ref().ok())).is_some()
        {
        }
        Some(key)
    });
    Box::new(keys.filter_map(move |key| key.and_then(|key| get(pin, &key, at, keys_only)).transpose()))
}

/// Returns the first items that fit the limits, and whether there are more.
pub(crate) fn page(
    all: impl Iterator<Item = Result<Item, StoreError>>,
    limits: &Limits,
) -> Result<(Vec<Item>, bool), StoreError> {
    let (mut items, mut bytes) = (Vec::new(), 0);
    for item in all {
        let item = item?;
        bytes += item.bytes();
        if items.len() >= limits.items || (bytes > limits.bytes && !items.is_empty()) {
            return Ok((items, true));
        }
        items.push(item);
    }
    Ok((items, false))
}

/// Reads one page of a range in the requested order. The inner error is a rejection of the query.
pub(crate) fn sorted(
    pin: &Pin,
    sorted: &Sorted,
    at: Option<ReadPoint>,
    limits: &Limits,
) -> Result<Result<(Vec<Item>, bool), ReadError>, StoreError> {
    if sorted.order == Order::KeyDescending {
        // ACCESS-5: a cursor can only narrow the range. An empty end means unbounded, whereas no key sorts before an
        // empty cursor.
        let end = match &sorted.after {
            Some((_, cursor)) if cursor.is_empty() => return Ok(Ok((Vec::new(), false))),
            Some((_, cursor)) if sorted.end.is_empty() || *cursor < sorted.end => cursor,
            _ => &sorted.end,
        };
        return page(items_backwards(pin, &sorted.start, end, at, limits.keys_only), limits).map(Ok);
    }
    let mut first = TopKeys::new(sorted.order, limits.items, limits.bytes, sorted.after.clone());
    let mut bytes = 0;
    for (number, stored) in (1..).zip(range::versions(pin, &sorted.start, &sorted.end, at)) {
        let (item, value_bytes) = stored?.load(pin, true)?;
        bytes += (item.bytes() + value_bytes) as u64;
        if number > SORT_KEYS_MAX || bytes > SORT_BYTES_MAX {
            return Ok(Err(ReadError::TooLargeToSort { keys: SORT_KEYS_MAX, bytes: SORT_BYTES_MAX }));
        }
        first.add(&item.key, item.create_revision, item.mod_revision);
    }
    let (keys, more) = first.finish();
    let (items, is_truncated) = page(keys.filter_map(|key| get(pin, &key, at, limits.keys_only).transpose()), limits)?;
    Ok(Ok((items, more || is_truncated)))
}
