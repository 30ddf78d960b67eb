//! Finds the versions of a key or a range at a revision, at a cost that does not grow with the length of their history.

use super::stored::Stored;
use crate::state::engine::Pairs;
use crate::state::error::StoreError;
use crate::state::keys::{self, HistoryKey, HistorySpace};
use crate::state::records::change_list::decode_changes;
use crate::state::records::{StateRecord, VersionRef};
use crate::state::tree::{Pin, after_prefix};
use crate::state::values::ValuePointer;
use bytes::Bytes;
use mareedb_ipc::wire::Revision;
use mareedb_ipc::wire::stable::command::Item;
use std::collections::BTreeSet;
use std::ops::Bound;

/// Maximum size of the change lists that are searched for the keys that have changed since a revision.
const CHANGES_BYTES_MAX: usize = if cfg!(test) { 150 } else { 256 << 10 };
/// The number of versions of one key after which seeking is cheaper than stepping.
const STEPS_MAX: usize = if cfg!(test) { 2 } else { 24 };

/// A past revision and the keyspace that holds its versions.
#[derive(Clone, Copy)]
pub(crate) struct ReadPoint {
    pub(super) revision: Revision,
    pub(super) space: HistorySpace,
    /// Whether the change lists have all later changes.
    pub(super) has_changes: bool,
}

impl ReadPoint {
    /// Returns the point for a revision within the regular history, or `None` for the current state.
    pub(crate) fn recent(state: &StateRecord, revision: Revision) -> Option<ReadPoint> {
        let has_changes = !state.legacy().records_no_changes() && revision >= state.extension.changes_since;
        (revision < state.clock).then_some(ReadPoint { revision, space: HistorySpace::Recent, has_changes })
    }

    pub(super) fn parse(self, key: &[u8]) -> Result<HistoryKey, StoreError> {
        self.space.parse(key).ok_or_else(|| StoreError::Damaged("invalid history key".into()))
    }

    /// Converts a key's newest old version up to this point. One that was superseded by then counts as deleted, because
    /// its successor was a deletion or may already be garbage-collected (SM-6).
    fn live(self, older: HistoryKey, raw: Bytes) -> Result<Option<Stored>, StoreError> {
        let is_live = match older.superseded {
            Some(superseded) => superseded > self.revision,
            None => ValuePointer::decode(&raw).is_some() || VersionRef::decode(&raw)?.value.is_some(),
        };
        Ok(is_live.then(|| Stored { key: older.key.into(), raw }))
    }
}

/// A key, and its old version if it existed at the revision that is read.
type Old = (Vec<u8>, Option<Stored>);

/// Versions in key order.
pub(super) type Versions<'a> = Box<dyn Iterator<Item = Result<Stored, StoreError>> + 'a>;

/// Returns the bounds of `[start, end)` in the keyspace of current versions.
pub(crate) fn current_bounds(start: &[u8], end: &[u8]) -> (Vec<u8>, Bound<Vec<u8>>) {
    let to = if end.is_empty() { after_prefix(b"d") } else { Bound::Excluded(keys::current(end)) };
    (keys::current(start), to)
}

/// Returns the bounds of `[start, end)` in a history keyspace.
pub(in crate::state) fn history_bounds(start: &[u8], end: &[u8], space: HistorySpace) -> (Vec<u8>, Bound<Vec<u8>>) {
    let bound = |key| space.key(keys::history_from(key));
    let to = if end.is_empty() { after_prefix(&[space as u8]) } else { Bound::Excluded(bound(end)) };
    (bound(start), to)
}

/// Finds the version of a key as of `at`, or its current version if `at` is `None`.
pub(super) fn find(pin: &Pin, key: &[u8], at: Option<ReadPoint>) -> Result<Option<Stored>, StoreError> {
    let tree_key = keys::current(key);
    let current = pin.stored().get(&tree_key)?.map(|raw| Stored::current((tree_key, raw)));
    match (current, at) {
        (current, None) => Ok(current),
        (Some(current), Some(at)) if current.revision()? <= at.revision => Ok(Some(current)),
        (_, Some(at)) => find_old(pin, key, at),
    }
}

/// Finds the version as of `at` of a key that has changed since.
pub(super) fn find_old(pin: &Pin, key: &[u8], at: ReadPoint) -> Result<Option<Stored>, StoreError> {
    let from = Bound::Included(at.space.key(keys::history(key, at.revision)));
    let first = pin.stored().range(from, after_prefix(&at.space.key(keys::history_prefix(key)))).next();
    first.transpose()?.map_or(Ok(None), |(key, raw)| at.live(at.parse(&key)?, raw))
}

/// Returns the items of `[start, end)` in key order.
pub(crate) fn items<'a>(
    pin: &'a Pin,
    start: &[u8],
    end: &[u8],
    at: Option<ReadPoint>,
    keys_only: bool,
) -> impl Iterator<Item = Result<Item, StoreError>> + use<'a> {
    versions(pin, start, end, at).map(move |stored| stored?.item(pin, keys_only))
}

/// Returns the versions of `[start, end)` in key order.
pub(super) fn versions<'a>(pin: &'a Pin, start: &[u8], end: &[u8], at: Option<ReadPoint>) -> Versions<'a> {
    if !end.is_empty() && end <= start {
        return Box::new(std::iter::empty());
    }
    let (from, to) = current_bounds(start, end);
    let current = pin.current_range(from, to).map(|pair| pair.map(Stored::current));
    let Some(at) = at else { return Box::new(current) };
    // Keys that did not exist are included, so that the search ends soon after the last key that the caller takes.
    let old: Box<dyn Iterator<Item = Result<Old, StoreError>>> = match changed_keys(pin, start, end, at) {
        Ok(Some(keys)) => Box::new(keys.into_iter().map(move |key| find_old(pin, &key, at).map(|found| (key, found)))),
        Ok(None) => {
            let (from, to) = history_bounds(start, end, at.space);
            let mut walk = HistoryWalk {
                pin,
                at,
                pairs: pin.stored().range(Bound::Included(from), to.clone()),
                to,
                done: Vec::new(),
            };
            Box::new(std::iter::from_fn(move || walk.next().transpose()))
        }
        Err(error) => Box::new(std::iter::once(Err(error))),
    };
    let (mut current, mut old) = (current.peekable(), old.peekable());
    Box::new(std::iter::from_fn(move || {
        loop {
            let is_old_next = match (current.peek(), old.peek()) {
                (Some(Ok(newest)), Some(Ok((key, _)))) => key[..] < newest.key[..],
                (newest, older) => newest.is_none() || older.is_some_and(Result::is_err),
            };
            if is_old_next {
                match old.next()?.map(|(_, found)| found).transpose() {
                    None => continue,
                    found => return found,
                }
            }
            let newest = current.next()?;
            match newest.and_then(|it| Ok((it.revision()? <= at.revision).then_some(it))) {
                Ok(None) => {}
                Ok(Some(newest)) => {
                    old.next_if(|older| older.as_ref().is_ok_and(|(key, _)| newest.key == key));
                    return Some(Ok(newest));
                }
                Err(error) => return Some(Err(error)),
            }
        }
    }))
}

/// Returns the keys of `[start, end)` that have changed after `at`, unless too much has been written since.
fn changed_keys(pin: &Pin, start: &[u8], end: &[u8], at: ReadPoint) -> Result<Option<BTreeSet<Vec<u8>>>, StoreError> {
    if !at.has_changes {
        return Ok(None);
    }
    let (mut found, mut bytes) = (BTreeSet::new(), 0);
    for pair in pin.range(Bound::Included(keys::changes(at.revision.next(), 0)), after_prefix(b"c")) {
        let (_, list) = pair?;
        bytes += list.len();
        if bytes > CHANGES_BYTES_MAX {
            return Ok(None);
        }
        for change in decode_changes(&list) {
            let (revision, _, _, key, _) = change?;
            if revision > at.revision && start <= key && (end.is_empty() || key < end) {
                found.insert(key.to_vec());
            }
        }
    }
    Ok(Some(found))
}

/// Selects each key's version from a range of the history.
struct HistoryWalk<'a> {
    pin: &'a Pin,
    at: ReadPoint,
    pairs: Pairs<'a>,
    to: Bound<Vec<u8>>,
    /// The last key whose version was found.
    done: Vec<u8>,
}

impl HistoryWalk<'_> {
    fn next(&mut self) -> Result<Option<Old>, StoreError> {
        let (mut skipping, mut steps) = (Vec::new(), 0);
        while let Some((key, raw)) = self.pairs.next().transpose()? {
            let older = self.at.parse(&key)?;
            let is_done = older.key == self.done;
            if !is_done && older.revision <= self.at.revision {
                self.done.clone_from(&older.key);
                return Ok(Some((self.done.clone(), self.at.live(older, raw)?)));
            }
            steps = if older.key == skipping { steps + 1 } else { 1 };
            skipping = older.key;
            if steps == STEPS_MAX {
                // Revision 0 sorts last within a key.
                let target = keys::history(&skipping, if is_done { Revision(0) } else { self.at.revision });
                self.pairs = self
                    .pin
                    .stored()
                    .range(Bound::Included(self.at.space.key(target).max([&key[..], &[0]].concat())), self.to.clone());
                steps = 0;
            }
        }
        Ok(None)
    }
}
