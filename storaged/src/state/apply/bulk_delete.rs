//! Deletes many etcd keys in one revision, in bounded memory.
//!
//! While a request can still be rejected, only the ranges are recorded. When it is committed, their keys are deleted in
//! chunks whose changes go directly to disk. The resulting state is the same as if each key had been deleted at once.

use super::batch::Batch;
use super::write::{self, Cause, KeyWrite};
use crate::state::error::StoreError;
use crate::state::keys;
use crate::state::read::range::current_bounds;
use crate::state::read::stored::Stored;
use crate::state::tree::after_prefix;
use bytes::Bytes;
use mareedb_trust::leaf::Write;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

/// The number of keys that are fetched at a time.
const CHUNK_KEYS: usize = if cfg!(test) { 3 } else { 512 };
/// The size of the keys at which a chunk ends earlier.
const CHUNK_BYTES: usize = 4 << 20;

/// A range of tree keys, each of which ends with a user key that is to be deleted.
struct BulkDelete {
    from: Vec<u8>,
    to: Bound<Vec<u8>>,
    prefix_bytes: usize,
    cause: Cause,
    /// The number of the entry's other writes that precede it.
    position: usize,
    /// The keys that were deleted singly because the entry also puts them, each with the index of that deletion among
    /// the entry's writes. Watches see it together with the others, in key order.
    singles: BTreeMap<Bytes, usize>,
}

/// The bulk deletes of one entry, of which a nested transaction can have many thousands.
#[derive(Default)]
pub(super) struct BulkDeletes {
    ranges: Vec<BulkDelete>,
    /// For the user keys from each boundary to the next, the index of the first range that contains them.
    owners: BTreeMap<Vec<u8>, Option<usize>>,
}

impl BulkDeletes {
    /// Returns the index of the first range that contains a user key.
    fn owner_of(&self, key: &[u8]) -> Option<usize> {
        let mut before = self.owners.range::<[u8], _>((Bound::Unbounded, Bound::Included(key)));
        before.next_back().and_then(|(_, owner)| *owner)
    }

    /// Assigns the keys of `[start, end)` that have no owner yet to the range with this index.
    fn assign(&mut self, start: &[u8], end: &[u8], index: usize) {
        for boundary in std::iter::once(start).chain((!end.is_empty()).then_some(end)) {
            let owner = self.owner_of(boundary);
            self.owners.insert(boundary.to_vec(), owner);
        }
        let following = self.owners.range_mut::<[u8], _>((Bound::Included(start), Bound::Unbounded));
        for (_, owner) in following.take_while(|(boundary, _)| end.is_empty() || boundary.as_slice() < end) {
            *owner = owner.or(Some(index));
        }
    }

    /// Returns whether a user key lies in one of the ranges.
    pub(super) fn covers(&self, key: &[u8]) -> bool {
        self.owner_of(key).is_some()
    }
}

/// Schedules the deletion of the keys in `[start, end)` that the entry has not written. Those that it has put are
/// passed in `own`, and are deleted immediately.
pub(super) fn add_range(batch: &mut Batch, start: &[u8], end: &[u8], own: Vec<Stored>) -> Result<(), StoreError> {
    let ((from, to), position, mut singles) = (current_bounds(start, end), batch.written.writes.len(), BTreeMap::new());
    for stored in own {
        write::delete_any(batch, &stored.key, stored.resolve(batch.base())?)?;
        singles.insert(stored.key, batch.written.writes.len() - 1);
    }
    let bulk = &mut batch.written.bulk;
    let index = bulk.ranges.len();
    bulk.assign(start, end, index);
    bulk.ranges.push(BulkDelete { from, to, prefix_bytes: 1, cause: Cause::Request, position, singles });
    Ok(())
}

/// Deletes a key of a scheduled range immediately, so that the entry can put it. Returns whether it existed.
pub(super) fn delete_now(batch: &mut Batch, key: &Bytes) -> Result<bool, StoreError> {
    let (index, existed) = (batch.written.writes.len(), write::delete(batch, key, Cause::Request)?);
    if let Some(owner) = batch.written.bulk.owner_of(key).filter(|_| existed) {
        batch.written.bulk.ranges[owner].singles.insert(key.clone(), index);
    }
    Ok(existed)
}

/// Schedules the deletion of a lease's remaining keys, or of those before `end`. The entry must write nothing else
/// afterwards.
pub(super) fn add_lease(batch: &mut Batch, lease: u64, end: Option<&[u8]>, cause: Cause) {
    let (from, position) = (keys::leased(lease, b""), batch.written.writes.len());
    let to = end.map_or_else(|| after_prefix(&from), |end| Bound::Excluded(keys::leased(lease, end)));
    let prefix_bytes = from.len();
    batch.written.bulk.ranges.push(BulkDelete { from, to, prefix_bytes, cause, position, singles: BTreeMap::new() });
}

impl BulkDelete {
    /// Visits the user keys in order, each with the stored value of its pair.
    fn for_each(
        &self,
        batch: &mut Batch,
        mut visit: impl FnMut(&mut Batch, Bytes, Bytes) -> Result<(), StoreError>,
    ) -> Result<(), StoreError> {
        let mut next = Some(self.from.clone());
        while let Some(from) = next.take() {
            let (mut chunk, mut bytes) = (Vec::new(), 0);
            batch.scan_stored(from, self.to.clone(), |key, stored| {
                bytes += key.len();
                next = (chunk.len() + 1 == CHUNK_KEYS || bytes >= CHUNK_BYTES).then(|| [&key[..], &[0]].concat());
                chunk.push((key, stored));
                Ok(next.is_none())
            })?;
            for (key, stored) in chunk {
                visit(batch, Bytes::from(key).slice(self.prefix_bytes..), stored)?;
            }
        }
        Ok(())
    }
}

/// Commits the writes of an etcd entry. If they do not fit in memory, it must be the last of its batch.
pub(super) fn commit(batch: &mut Batch) -> Result<(), StoreError> {
    let mut unheld = batch.written.unheld.take().unwrap_or_default();
    commit_ranges(batch)?;
    // Parts that arrive in key order need no merge.
    unheld.sort_unstable();
    for (history, current) in unheld {
        let raw = batch.base().get(&current)?;
        batch.add_history(history, raw.ok_or_else(|| StoreError::Damaged("a replaced version is missing".into()))?);
        batch.spill()?;
    }
    batch.spill_copies()
}

/// Commits the writes of an entry together with its bulk deletes.
fn commit_ranges(batch: &mut Batch) -> Result<(), StoreError> {
    if batch.written.bulk.ranges.is_empty() && !batch.has_copies() {
        batch.commit_writes();
        return Ok(());
    }
    let (bulk, writes) = (std::mem::take(&mut batch.written.bulk), std::mem::take(&mut batch.written.writes));
    let ranges = &bulk.ranges;
    add_to_chain(batch, ranges, &writes)?;
    let written: BTreeSet<_> = writes.iter().map(|write| &write.key).collect();
    let in_ranges: BTreeSet<_> = ranges.iter().flat_map(|range| range.singles.values()).collect();
    let mut others = (0..writes.len()).filter(|at| !in_ranges.contains(at)).peekable();
    let list = |batch: &mut Batch, at: usize| batch.list_changes(&writes[at..=at]);
    batch.spill()?;
    for (index, range) in ranges.iter().enumerate() {
        while let Some(at) = others.next_if(|at| *at < range.position) {
            list(batch, at);
        }
        let mut singles = range.singles.iter().peekable();
        range.for_each(batch, |batch, key, stored| {
            while let Some((_, at)) = singles.next_if(|(single, _)| **single < key) {
                list(batch, *at);
            }
            if written.contains(&key) || bulk.owner_of(&key).is_some_and(|owner| owner < index) {
                return Ok(());
            }
            // The pairs of the lease index are empty.
            if stored.is_empty() {
                write::delete(batch, &key, range.cause)?;
            } else {
                let raw = batch.base().resolve(&keys::current(&key), stored)?;
                write::delete_version(batch, &key, raw, range.cause)?;
            }
            let deletion = batch.written.writes.pop();
            batch.list_changes(deletion.as_slice());
            batch.spill()
        })?;
        singles.for_each(|(_, at)| list(batch, *at));
    }
    others.for_each(|at| list(batch, at));
    batch.written.clear();
    Ok(())
}

/// Adds all writes of the entry to its leaf, which needs them in key order.
fn add_to_chain(batch: &mut Batch, ranges: &[BulkDelete], writes: &[KeyWrite]) -> Result<(), StoreError> {
    let (mut ranges, mut writes) =
        (Vec::from_iter(ranges), Vec::from_iter(writes.iter().filter(|it| it.interim.is_none())));
    ranges.sort_by_key(|range| &range.from);
    writes.sort_by_key(|write| &write.key);
    let (mut writes, mut last) = (writes.into_iter().peekable(), Bytes::new());
    for range in ranges {
        range.for_each(batch, |batch, key, _| {
            while let Some(write) = writes.next_if(|write| write.key <= key) {
                add_write_to_chain(batch, write)?;
                last.clone_from(&write.key);
            }
            if key > last {
                batch.add_leaf_write(Write { key: &key, value: None });
                last = key;
            }
            Ok(())
        })?;
    }
    writes.try_for_each(|write| add_write_to_chain(batch, write))
}

fn add_write_to_chain(batch: &mut Batch, KeyWrite { key, value, .. }: &KeyWrite) -> Result<(), StoreError> {
    let value = match batch.is_copy(&keys::current(key)) {
        true => write::current(batch, key)?.and_then(|version| version.value),
        false => value.clone(),
    };
    batch.add_leaf_write(Write { key, value: value.as_deref() });
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_belongs_to_the_first_range_that_contains_it() {
        let spans = [("c", "e"), ("g", "h"), ("b", "d"), ("e", "f"), ("d", "i"), ("k", ""), ("j", "m"), ("b", "")];
        let mut bulk = BulkDeletes::default();
        for (index, (start, end)) in spans.into_iter().enumerate() {
            bulk.assign(start.as_bytes(), end.as_bytes(), index);
            for key in ('a'..='n').flat_map(|letter| [format!("{letter}"), format!("{letter}0")]) {
                let key = key.as_str();
                let first = spans[..=index].iter().position(|&(from, to)| from <= key && (to.is_empty() || key < to));
                assert_eq!(bulk.owner_of(key.as_bytes()), first, "{key} after {start}..{end}");
            }
        }
    }
}
