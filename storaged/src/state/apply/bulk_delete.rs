//! Deletes any number of etcd keys in one revision, in bounded memory.
//!
//! While a request can still be rejected, only the ranges are recorded. When it is committed, their keys are deleted in
//! chunks whose changes go directly to disk. The resulting state is the same as if each key had been deleted at once.

use super::batch::Batch;
use super::write::{self, Cause, KeyWrite};
use crate::state::error::StoreError;
use crate::state::keys;
use crate::state::read::range::current_bounds;
use crate::state::tree::after_prefix;
use bytes::Bytes;
use mareedb_trust::leaf::Write;
use std::collections::BTreeSet;
use std::ops::{Bound, RangeBounds};

/// The number of keys that are fetched at a time.
const CHUNK_KEYS: usize = if cfg!(test) { 3 } else { 512 };

/// A range of tree keys, each of which ends with a user key that is to be deleted.
pub(super) struct BulkDelete {
    from: Vec<u8>,
    to: Bound<Vec<u8>>,
    prefix_bytes: usize,
    cause: Cause,
    /// The number of the entry's other writes that precede it.
    position: usize,
}

/// Schedules the deletion of the keys in `[start, end)` that the entry has not written.
pub(super) fn add_range(batch: &mut Batch, start: &[u8], end: &[u8]) {
    let ((from, to), position) = (current_bounds(start, end), batch.written.writes.len());
    batch.written.bulk.push(BulkDelete { from, to, prefix_bytes: 1, cause: Cause::Request, position });
}

/// Schedules the deletion of a lease's remaining keys. The entry must write nothing else afterwards.
pub(super) fn add_lease(batch: &mut Batch, lease: u64, cause: Cause) {
    let (from, position) = (keys::leased(lease, b""), batch.written.writes.len());
    batch.written.bulk.push(BulkDelete { to: after_prefix(&from), prefix_bytes: from.len(), from, cause, position });
}

/// Returns whether a user key lies in one of the ranges.
pub(super) fn covers(ranges: &[BulkDelete], key: &[u8]) -> bool {
    ranges
        .iter()
        .any(|it| RangeBounds::<Vec<u8>>::contains(&(Bound::Included(&it.from), it.to.as_ref()), &keys::current(key)))
}

impl BulkDelete {
    /// Visits the user keys in order, each with the stored value of its pair.
    fn for_each(
        &self,
        batch: &mut Batch,
        mut visit: impl FnMut(&mut Batch, Bytes, Bytes) -> Result<(), StoreError>,
    ) -> Result<(), StoreError> {
        let mut next = Some(self.from.clone());
        while let Some(from) = next {
            let mut chunk = Vec::new();
            batch.scan_stored(from, self.to.clone(), |key, stored| {
                chunk.push((key, stored));
                Ok(chunk.len() < CHUNK_KEYS)
            })?;
            next = chunk.get(CHUNK_KEYS - 1).map(|(last, _)| [&last[..], &[0]].concat());
            for (key, stored) in chunk {
                visit(batch, Bytes::from(key).slice(self.prefix_bytes..), stored)?;
            }
        }
        Ok(())
    }
}

/// Commits the writes of an etcd entry, including its bulk deletes. If it has any, it must be the last of its batch.
pub(super) fn commit(batch: &mut Batch) -> Result<(), StoreError> {
    if batch.written.bulk.is_empty() {
        batch.commit_writes();
        return Ok(());
    }
    let (ranges, writes) = (std::mem::take(&mut batch.written.bulk), std::mem::take(&mut batch.written.writes));
    add_to_chain(batch, &ranges, &writes)?;
    let written: BTreeSet<_> = writes.iter().map(|write| &write.key).collect();
    let mut listed = 0;
    batch.spill()?;
    for (index, range) in ranges.iter().enumerate() {
        batch.list_changes(&writes[std::mem::replace(&mut listed, range.position)..range.position]);
        range.for_each(batch, |batch, key, stored| {
            if written.contains(&key) || covers(&ranges[..index], &key) {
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
    }
    batch.list_changes(&writes[listed..]);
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
                batch.add_leaf_write(Write { key: &write.key, value: write.value.as_deref() });
                last.clone_from(&write.key);
            }
            if key > last {
                batch.add_leaf_write(Write { key: &key, value: None });
                last = key;
            }
            Ok(())
        })?;
    }
    writes.for_each(|write| batch.add_leaf_write(Write { key: &write.key, value: write.value.as_deref() }));
    Ok(())
}
