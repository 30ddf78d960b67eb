//! Reads the changes after a revision, for watches (ADR 40).
//!
//! Each batch lists the revision, key, kind and user of its changes in one or more `c` pairs. Values are not included;
//! they are read from the versions at the change's revision and the one before. Batch boundaries differ between
//! replicas, so the digest excludes these pairs. Compaction drops them together with the versions of the same age
//! ([`crate::state::engine::compaction_horizon`]).

use super::events::{Carried, EventReader};
use super::query::{self, View};
use super::stored::Stored;
use crate::state::error::StoreError;
use crate::state::keys::{self, HistorySpace, KEY_BYTES_MAX};
use crate::state::records::change_list::{Interim, ListedChange, RetainedChange, decode_changes};
use crate::state::records::{self, Version};
use crate::state::tree::after_prefix;
use bytes::Bytes;
use mareedb_ipc::wire::Revision;
use mareedb_ipc::wire::stable::command::Item;
use mareedb_ipc::wire::stable::forwarded::ReadError;
use mareedb_ipc::wire::stable::local_query::{Change, ChangeKind, ChangesPage, ChangesQuery, Detail, Position};
use mareedb_planted::planted;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::ops::{Bound, ControlFlow};

/// Number of scanned changes, matching or not, after which a page stops at the end of the current revision. The scan
/// blocks other reads.
const SCAN_CHANGES_MAX: usize = if cfg!(test) { 7 } else { 2_000 };

/// The number of positions within large revisions that a replica remembers.
const BOOKMARKS_MAX: usize = 64;

/// What a replica remembers of recent pages, for the pages that follow them.
#[derive(Default)]
pub(crate) struct Bookmarks {
    /// Positions at which pages have ended within a revision, each with the key of its `c` pair. Without them, every
    /// page of a large revision would scan it from the start.
    pairs: Mutex<VecDeque<(Position, Vec<u8>)>>,
    /// The position of the last unfinished replay, and its versions.
    pub(crate) replay: Mutex<Option<(Position, Carried)>>,
}

/// Returns what stands for a change in a position if its key cannot. An interim change shares its key with a later
/// one, and a page has no room for another copy of a long key. The result is longer than any key that stands for itself.
fn position_token(key: &[u8], interim: Option<Interim<'_>>) -> Option<Bytes> {
    let padded = |start: &[u8]| Bytes::from([start, &[0; KEY_BYTES_MAX]].concat());
    match interim {
        Some((number, _)) => Some(padded(&number.to_be_bytes())),
        None => (key.len() > KEY_BYTES_MAX).then(|| padded(&mareedb_trust::hash::sha256(&[key]))),
    }
}

/// A page of changes under construction.
struct PageBuilder<'a> {
    view: &'a View,
    events: EventReader<'a>,
    /// The batch that wrote the pair that is being scanned.
    seqno: u64,
    /// Whether the scan has passed the key of the cursor.
    is_past_key: bool,
    /// The key of the position after the page's last change.
    last_key: Bytes,
    request: &'a ChangesQuery,
    bytes_max: usize,
    page: ChangesPage,
    bytes: usize,
    scanned: usize,
    /// The revision of the last scanned change.
    revision: Revision,
}

impl PageBuilder<'_> {
    fn change(&mut self, (revision, kind, user, key, interim): ListedChange<'_>) -> Result<Change, StoreError> {
        let mut change = Change {
            revision,
            key: Bytes::copy_from_slice(key),
            kind,
            by: user.to_owned(),
            item: None,
            previous: None,
        };
        if let Detail::Items { values, previous } = self.request.detail {
            let load =
                |stored: Option<Stored>| stored.map(|it| it.into_shared_item(&self.view.pin, !values)).transpose();
            if !kind.is_deletion {
                change.item = match interim {
                    None => load(self.events.written(&change.key, revision, self.seqno)?)?,
                    Some((_, version)) => {
                        let item = Version::decode(&Bytes::copy_from_slice(version))?.into_item(key);
                        item.map(|item| if values { item } else { Item { value: Bytes::new(), ..item } })
                    }
                };
            }
            // A native lock key can count as created although it existed (LEASE-7).
            let is_new =
                self.view.state.is_etcd && change.item.as_ref().is_some_and(|it| it.create_revision == revision);
            if previous && !is_new && revision > self.view.state.compacted {
                change.previous = load(self.events.replaced(&change.key, revision, self.seqno)?)?;
            }
        }
        Ok(change)
    }

    /// Processes the next change, or ends the page before it.
    fn push(&mut self, listed: ListedChange<'_>) -> Result<ControlFlow<()>, StoreError> {
        let (revision, kind, _, key, interim) = listed;
        // WATCH-4: this is the only place where a change is compared with the cursor.
        let after = &self.request.after;
        // The changes of an etcd revision are not in key order.
        let is_new = if self.view.state.is_etcd && revision == after.revision {
            self.is_past_key
        } else {
            after.is_before(revision, key)
        };
        if !is_new {
            // A gateway that divides a page names the last change by its key, however long that is.
            self.is_past_key = revision == after.revision
                && after.key.as_ref().is_some_and(|last| {
                    (interim.is_none() && last == key) || position_token(key, interim).as_ref() == Some(last)
                });
            return Ok(ControlFlow::Continue(()));
        }
        if revision > self.request.until {
            return Ok(ControlFlow::Break(()));
        }
        let is_enough = self.scanned >= SCAN_CHANGES_MAX || self.bytes >= self.request.target_bytes.max(1) as usize;
        let before = Position::after(Revision(revision.0 - 1));
        if revision != std::mem::replace(&mut self.revision, revision) && is_enough {
            return Ok(self.end_at(before));
        }
        self.scanned += 1;
        if !self.request.filter.matches(key, kind) {
            return Ok(ControlFlow::Continue(()));
        }
        let mut change = self.change(listed)?;
        self.bytes += change.bytes();
        if self.bytes > self.bytes_max {
            let changes = &mut self.page.changes;
            match changes.first() {
                // Only a revision that is larger than a page is split.
                Some(first) if first.revision == revision => {
                    let key = Some(self.last_key.clone());
                    return Ok(self.end_at(Position { revision, key }));
                }
                Some(_) => {
                    changes.retain(|change| change.revision < revision);
                    return Ok(self.end_at(before));
                }
                // One item always fits in a message, but two may not.
                _ => self.page.previous_omitted = change.item.is_some() && change.previous.take().is_some(),
            }
        }
        self.last_key = position_token(key, interim).unwrap_or_else(|| change.key.clone());
        self.page.changes.push(change);
        Ok(ControlFlow::Continue(()))
    }

    /// Ends the page at `upto`. A page reports the progress of the scan, not of the replica (WATCH-3).
    fn end_at(&mut self, upto: Position) -> ControlFlow<()> {
        planted!(ProgressByClock => return ControlFlow::Break(()));
        self.page.upto = upto;
        ControlFlow::Break(())
    }

    fn read_recent(&mut self, from: Revision, bookmarks: &Bookmarks) -> Result<(), StoreError> {
        let marked =
            bookmarks.pairs.lock().iter().find(|(at, _)| *at == self.request.after).map(|(_, pair)| pair.clone());
        // This is the pair of the last returned change.
        let mut last_pair = marked.unwrap_or_else(|| keys::changes(from, 0));
        let mut pairs = self.view.pin.stored().range(Bound::Included(last_pair.clone()), after_prefix(b"c"));
        'pairs: while let Some((pair, list)) = pairs.next().transpose()? {
            self.seqno = pairs.written_at();
            for change in decode_changes(&list) {
                let returned = self.page.changes.len();
                if self.push(change?)?.is_break() {
                    break 'pairs;
                }
                if self.page.changes.len() > returned {
                    last_pair.clone_from(&pair);
                }
            }
        }
        if self.page.upto.key.is_some() {
            let mut bookmarks = bookmarks.pairs.lock();
            bookmarks.truncate(BOOKMARKS_MAX - 1);
            bookmarks.push_front((self.page.upto.clone(), last_pair));
        }
        Ok(())
    }

    fn read_retained(&mut self, id: Revision, from: Revision) -> Result<(), StoreError> {
        let to = Bound::Excluded(keys::retained_change(id, Revision(u64::MAX), b""));
        for pair in self.view.pin.range(Bound::Included(keys::retained_change(id, from, b"")), to) {
            let (pair, value) = pair?;
            let (revision, key) =
                keys::parse_retained_change(&pair).ok_or_else(|| StoreError::Damaged("invalid change key".into()))?;
            let (kind, _, user) = records::read::<RetainedChange<'_>>(&value)?;
            if self.push((revision, kind, user, key, None))?.is_break() {
                break;
            }
        }
        Ok(())
    }
}

/// Reads the next page of changes, which exceeds `bytes_max` only if it holds a single change. The inner error is a
/// rejection of the query.
pub(crate) fn page(
    view: &View,
    request: &ChangesQuery,
    bytes_max: usize,
    rebuild: Option<u64>,
    bookmarks: &Bookmarks,
) -> Result<Result<ChangesPage, ReadError>, StoreError> {
    if let Err(rejection) =
        view.check_range(|range| request.filter.ranges().iter().all(|(start, end)| range.covers(start, end)))
    {
        return Ok(Err(rejection));
    }
    let (after, newest) = (&request.after, view.state.clock.min(request.until));
    let mut page = ChangesPage {
        changes: Vec::new(),
        upto: Position::after(newest),
        previous_omitted: false,
        applied_index: view.state.applied_index,
        newest: view.state.clock,
        rebuild,
    };
    if after.last_complete_revision() >= newest {
        planted!(CursorGoesBack => return Ok(Ok(page)));
        // WATCH-4: a lagging replica must not move the cursor backwards.
        page.upto = after.clone();
        return Ok(Ok(page));
    }
    // WATCH-1: the oldest revision in `view` is consistent with the tree that it pins.
    let retained = view.retained_for(request.filter.ranges(), after.last_complete_revision(), view.state.changes_since);
    planted!(ChangesUnchecked if retained.is_err() => let retained = Ok(None));
    planted!(WatchCompactedEarly => let retained = Err(ReadError::Compacted { oldest: newest }));
    let retained = match retained {
        Err(compacted) => return Ok(Err(compacted)),
        Ok(retained) => retained,
    };
    let space = retained.map_or(HistorySpace::Recent, |_| HistorySpace::Retained);
    let mut reading = PageBuilder {
        view,
        events: EventReader::new(&view.pin, space, matches!(request.detail, Detail::Items { previous: true, .. })),
        seqno: 0,
        is_past_key: false,
        last_key: Bytes::new(),
        request,
        bytes_max,
        page,
        bytes: 0,
        scanned: 0,
        revision: Revision(0),
    };
    // A node may have a thousand native groups, and there is no memory for versions in each of them.
    if view.state.is_etcd && request.detail == (Detail::Items { values: true, previous: true }) {
        let replay = bookmarks.replay.lock().take_if(|(position, _)| position == after);
        reading.events.carried = Some(replay.map(|(_, carried)| carried).unwrap_or_default());
    }
    match retained {
        None => reading.read_recent(after.last_complete_revision().next(), bookmarks)?,
        Some(id) => reading.read_retained(id, after.last_complete_revision().next())?,
    }
    let is_unfinished = reading.page.upto.last_complete_revision() < newest;
    if let Some(carried) = reading.events.carried.filter(|carried| is_unfinished && !carried.is_empty()) {
        *bookmarks.replay.lock() = Some((reading.page.upto.clone(), carried));
    }
    Ok(Ok(reading.page))
}

/// Returns the user who deleted a key at `revision`, or an empty string if unknown. Versions do not record this.
fn deleted_by(view: &View, key: &[u8], revision: Revision) -> Result<String, StoreError> {
    if let Ok(Some(id)) =
        view.retained_for(&[(key, &[key, &[0]].concat()[..])], Revision(revision.0 - 1), view.state.changes_since)
    {
        let Some(change) = view.pin.get(&keys::retained_change(id, revision, key))? else {
            return Ok(String::new());
        };
        return Ok(records::read::<RetainedChange<'_>>(&change)?.2.to_owned());
    }
    let from = Bound::Included(keys::changes(revision, 0));
    let Some(pair) = view.pin.range(from, after_prefix(b"c")).next() else {
        return Ok(String::new());
    };
    for change in decode_changes(&pair?.1) {
        // All changes of a revision have the same user.
        let (at, _, user, ..) = change?;
        if at == revision {
            return Ok(user.to_owned());
        }
    }
    Ok(String::new())
}

/// Returns the stored changes of one key before a revision, newest first, and whether there are more. The result does
/// not indicate which changes were expirations.
pub(crate) fn key_history(
    view: &View,
    key: &Bytes,
    before: Revision,
    limit: usize,
    bytes_max: usize,
) -> Result<(Vec<Change>, bool), StoreError> {
    let (oldest, space) = view.oldest_of(key);
    let (mut changes, mut bytes) = (Vec::new(), 0);
    for version in query::versions(&view.pin, key, before, oldest, space)? {
        let version = version?;
        let (revision, item) = (version.modified, version.into_item(key));
        let kind = ChangeKind { is_deletion: item.is_none(), is_expiry: false };
        let user = match &item {
            Some(item) => item.by.clone(),
            None => deleted_by(view, key, revision)?,
        };
        let change = Change { revision, key: key.clone(), kind, by: user, item, previous: None };
        bytes += change.bytes();
        if changes.len() >= limit || (bytes > bytes_max && !changes.is_empty()) {
            return Ok((changes, true));
        }
        changes.push(change);
    }
    Ok((changes, false))
}
