//! Validates and executes reads on one replica.

use super::Replica;
use crate::state::apply::{elections, expiry};
use crate::state::error::StoreError;
use crate::state::keys::{BOUND_BYTES_MAX, ETCD_BOUND_BYTES_MAX, KEY_BYTES_MAX};
use crate::state::read::etcd;
use crate::state::read::query::{self, Limits, View};
use crate::state::read::range::{self, ReadPoint};
use mareedb_ipc::wire::stable::etcd::{ScanPage, ScanQuery};
use mareedb_ipc::wire::stable::forwarded::{Query, ReadError, ReadRequest, ReadResponse};
use mareedb_ipc::wire::{FIRST_DATA_GROUP, Revision};
use mareedb_ipc::world::now;
use mareedb_planted::planted;

/// Maximum size of a range response, regardless of the requested limit.
const PAGE_BYTES_MAX: usize = 8 << 20;

impl Replica {
    /// Returns a view of the current state, provided that `min_index` has been applied.
    pub(crate) fn view(&self, min_index: u64) -> Result<View, ReadError> {
        let state = self.state.read();
        let applied = state.meta.last_applied.map_or(0, |at| at.index);
        // A group created by a split has no keys until its initial state is installed.
        if self.group > FIRST_DATA_GROUP && state.meta.last_applied.is_none() {
            return Err(ReadError::NoReplica(self.group));
        }
        planted!(ReadsUnapplied => let min_index = applied);
        // LIN-1: the leader's read index must be applied first. LIN-2: applied data is always committed, for any kind
        // of read.
        if applied < min_index {
            return Err(ReadError::NotApplied);
        }
        Ok(View::new(self.tree.pin(), &state, self.floor))
    }

    /// Widens a view of the etcd group to the changes that are compacted but still within their grace period.
    pub(crate) fn widen_for_changes(&self, view: &mut View) {
        if let Some(compaction) = &self.compaction {
            // WATCH-1: this is read after the tree was pinned, so the view has all of that history.
            // RESTORE-2: the history from before a restore has no grace period, because it has been removed.
            view.state.compacted = compaction.lock().effective().max(view.state.changes_since);
            view.state.oldest = Revision(view.state.compacted.0.saturating_sub(1)).max(self.floor);
        }
    }

    /// Reads a page of the etcd key space, and keeps its revision readable if another page will follow. The inner error
    /// is a rejection of the query.
    pub(crate) fn scan_etcd(
        &self,
        mut view: View,
        request: &ScanQuery,
        bytes_max: usize,
    ) -> Result<Result<ScanPage, ReadError>, StoreError> {
        let span = &request.page.span;
        let mut keys = request.keys.iter().chain([&span.start, &span.end]);
        if let Err(rejection) = keys.try_for_each(|key| check_length(key.len(), ETCD_BOUND_BYTES_MAX)) {
            return Ok(Err(rejection));
        }
        if request.is_continued {
            self.widen_for_changes(&mut view);
        }
        let page = etcd::page(&view, request, bytes_max, &self.counts)?;
        if let (Ok(page), Some(compaction)) = (&page, &self.compaction)
            && (request.is_continued || page.page.next.is_some())
        {
            compaction.lock().hold(request.page.revision.unwrap_or(view.state.clock), now());
        }
        Ok(page)
    }

    /// Executes a read without waiting for entries to be applied. The inner error is a rejection of the request.
    pub(crate) fn read(&self, request: &ReadRequest) -> Result<Result<ReadResponse, ReadError>, StoreError> {
        self.integrity.check()?;
        let checked = self.view(request.min_index).and_then(|view| Ok((self.check(request, &view)?, view)));
        let (at, View { pin, state }) = match checked {
            Ok(checked) => checked,
            Err(rejection) => return Ok(Err(rejection)),
        };
        let mut response = ReadResponse {
            items: Vec::new(),
            elections: Vec::new(),
            more: false,
            revision: request.query.revision().unwrap_or(state.clock),
            applied_index: state.applied_index,
        };
        let limits = |limit: u32, max_bytes: u32, keys_only| Limits {
            items: limit as usize,
            bytes: (max_bytes as usize).min(PAGE_BYTES_MAX),
            keys_only,
        };
        match &request.query {
            Query::Elections => response.elections = elections::read_all(&pin)?,
            Query::Get { key, .. } => response.items.extend(query::get(&pin, key, at, false)?),
            Query::Range { start, end, limit, max_bytes, keys_only, .. } => {
                let items = range::items(&pin, start, end, at, *keys_only);
                (response.items, response.more) = query::page(items, &limits(*limit, *max_bytes, *keys_only))?;
            }
            Query::Sorted(sorted) => {
                match query::sorted(&pin, sorted, at, &limits(sorted.limit, sorted.max_bytes, sorted.keys_only))? {
                    Ok(page) => (response.items, response.more) = page,
                    Err(rejection) => return Ok(Err(rejection)),
                }
            }
        }
        if state.range.as_ref().is_none_or(|range| range.start.is_empty()) {
            expiry::fill_lease_deadlines(&mut response.items, |key| pin.get(key))?;
        }
        Ok(Ok(response))
    }

    /// Validates the epoch, range and revision of a read. For a historical read, returns the revision and its keyspace.
    fn check(&self, request: &ReadRequest, view: &View) -> Result<Option<ReadPoint>, ReadError> {
        check_lengths(&request.query)?;
        match (&request.query, &view.state.range) {
            (query, None) => {
                let epoch = self.range.epoch;
                let outside = matches!(query, Query::Get { key, .. } if !self.range.contains(key));
                if outside || (request.epoch != 0 && request.epoch != epoch) {
                    return Err(ReadError::WrongEpoch { epoch });
                }
            }
            (Query::Get { key, .. }, _) => view.check_range(|range| range.contains(key))?,
            (Query::Range { start, end, .. }, _) => view.check_range(|range| range.covers(start, end))?,
            (Query::Sorted(sorted), _) => view.check_range(|range| range.covers(&sorted.start, &sorted.end))?,
            (Query::Elections, _) => {}
        }
        match (&request.query, request.query.revision()) {
            (Query::Elections, _) => Ok(None),
            _ if view.state.is_restoring => Err(ReadError::Restoring),
            (query, None) if request.min_index > 0 && is_held(query, view) => Err(ReadError::Held),
            (_, None) => Ok(None),
            (Query::Get { key, .. }, Some(at)) => view.at(key, &[&key[..], &[0]].concat(), at),
            (Query::Range { start, end, .. }, Some(at)) => view.at(start, end, at),
            (Query::Sorted(sorted), Some(at)) => view.at(&sorted.start, &sorted.end, at),
        }
    }
}

/// TXN-6: returns whether a transaction that is already acknowledged may still have to write one of the keys.
fn is_held(query: &Query, view: &View) -> bool {
    planted!(GetIgnoresHolds => return false);
    view.state.holds.as_ref().is_some_and(|holds| match query {
        Query::Get { key, .. } => holds.may_write(key, &[&key[..], &[0]].concat()),
        Query::Range { start, end, .. } => holds.may_write(start, end),
        Query::Sorted(sorted) => holds.may_write(&sorted.start, &sorted.end),
        Query::Elections => false,
    })
}

/// Rejects keys and bounds that no native key needs.
fn check_lengths(query: &Query) -> Result<(), ReadError> {
    let (bytes, max) = match query {
        Query::Get { key, .. } => (key.len(), KEY_BYTES_MAX),
        Query::Range { start, end, .. } => (start.len().max(end.len()), BOUND_BYTES_MAX),
        Query::Sorted(sorted) => {
            let after = sorted.after.as_ref().map_or(0, |(_, key)| key.len());
            (sorted.start.len().max(sorted.end.len()).max(after), BOUND_BYTES_MAX)
        }
        Query::Elections => return Ok(()),
    };
    check_length(bytes, max)
}

pub(crate) fn check_length(bytes: usize, max: usize) -> Result<(), ReadError> {
    if bytes <= max {
        return Ok(());
    }
    let (bytes, max) = (bytes as u64, max as u64);
    Err(ReadError::KeyTooLarge { bytes, max })
}
