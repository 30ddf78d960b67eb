//! Reads and range operations within a transaction.

use super::Abort;
use super::validation::{self, WRITTEN_TWICE};
use crate::state::apply::batch::Batch;
use crate::state::apply::write::{self, Cause};
use crate::state::apply::{ApplyContext, expiry, expiry_targets};
use crate::state::error::StoreError;
use crate::state::keys;
use crate::state::read::range::current_bounds;
use crate::state::read::sorted::TopKeys;
use crate::state::read::stored::Stored;
use crate::state::records::Version;
use bytes::Bytes;
use mareedb_ipc::wire::stable::command::{Item, Op, OpResult, Order, Take};
use mareedb_ipc::wire::stable::expiry::{ExpiryValue, OnExpiry, renamed};
use mareedb_planted::planted;
use std::collections::BTreeSet;

/// Size after which a range result is truncated.
const RANGE_BYTES_MAX: usize = 1 << 20;
/// Maximum number of keys that one entry counts or sorts. The scan blocks all other writes (WORK-1).
pub(crate) const SCAN_KEYS_MAX: usize = 100_000;
/// Maximum size of the keys and values that one entry counts or sorts.
pub(crate) const SCAN_BYTES_MAX: usize = 64 << 20;
/// Number of keys that a range delete fetches at a time.
pub(crate) const DELETE_BATCH_SIZE: usize = 64;

/// Visits the current versions of a range, until `visit` returns `false`.
pub(crate) fn scan(
    batch: &Batch,
    start: &[u8],
    end: &[u8],
    mut visit: impl FnMut(Stored) -> Result<bool, StoreError>,
) -> Result<(), StoreError> {
    let (from, to) = current_bounds(start, end);
    batch.scan_stored(from, to, |key, raw| visit(Stored::current((key, raw))))
}

/// Visits all items of a range without their values, or rejects the transaction if it exceeds the scan limits.
fn scan_all(batch: &mut Batch, start: &[u8], end: &[u8], mut visit: impl FnMut(Item)) -> Result<(), Abort> {
    let (mut count, mut bytes) = batch.written.scanned;
    let fits = |count, bytes| count <= SCAN_KEYS_MAX && bytes <= SCAN_BYTES_MAX;
    let (from, to) = current_bounds(start, end);
    batch.cache_range(from, to)?;
    scan(batch, start, end, |stored| {
        (count, bytes) = (count + 1, bytes + stored.key.len() + stored.version_bytes());
        visit(stored.item(batch.base(), true)?);
        Ok(fits(count, bytes))
    })?;
    batch.written.scanned = (count, bytes);
    if fits(count, bytes) {
        return Ok(());
    }
    Err(Abort::invalid(format!(
        "the transaction counts or sorts more than {SCAN_KEYS_MAX} keys or {SCAN_BYTES_MAX} bytes: nothing of it \
         was done"
    )))
}

fn item(batch: &Batch, key: &[u8], version: Version) -> Result<Option<Item>, StoreError> {
    let mut item = version.into_item(key);
    if batch.state.partition.owns_leases() {
        expiry::fill_lease_deadlines(&mut item, |key| batch.get(key))?;
    }
    Ok(item)
}

pub(super) fn get(batch: &Batch, key: &[u8]) -> Result<Option<Item>, StoreError> {
    write::current(batch, key)?.map_or(Ok(None), |version| item(batch, key, version))
}

pub(super) fn range(batch: &Batch, start: &[u8], end: &[u8], limit: u32) -> Result<OpResult, StoreError> {
    let (mut items, mut bytes, mut more) = (Vec::new(), 0, false);
    scan(batch, start, end, |stored| {
        more = items.len() == limit as usize || bytes > RANGE_BYTES_MAX;
        if !more {
            // Count the size as stored in the tree, including the keyspace byte.
            bytes += 1 + stored.key.len() + stored.version_bytes();
            items.extend(item(batch, &stored.key, Version::decode(&stored.resolve(batch.base())?)?)?);
        }
        Ok(!more)
    })?;
    Ok(OpResult::Range { items, more })
}

pub(super) fn sorted(batch: &mut Batch, start: &[u8], end: &[u8], limit: u32, order: Order) -> Result<OpResult, Abort> {
    if order == Order::Key {
        return Ok(range(batch, start, end, limit)?);
    }
    let mut first = TopKeys::new(order, limit as usize, RANGE_BYTES_MAX, None);
    scan_all(batch, start, end, |item| first.add(&item.key, item.create_revision, item.mod_revision))?;
    let (keys, mut more) = first.finish();
    let (mut items, mut bytes) = (Vec::new(), 0);
    for key in keys {
        if bytes > RANGE_BYTES_MAX {
            more = true;
            break;
        }
        let found = get(batch, &key)?;
        bytes += found.as_ref().map_or(0, Item::bytes);
        items.extend(found);
    }
    Ok(OpResult::Range { items, more })
}

pub(super) fn count(batch: &mut Batch, start: &[u8], end: &[u8]) -> Result<OpResult, Abort> {
    let mut count = 0;
    scan_all(batch, start, end, |_| count += 1)?;
    Ok(OpResult::Count { count })
}

/// Deletes a range. Keys written by one of the `later` operations are skipped, so that a transaction can replace all
/// keys of a prefix.
pub(super) fn delete(
    batch: &mut Batch,
    start: &Bytes,
    end: &[u8],
    in_parts: bool,
    later: &[Op],
) -> Result<OpResult, Abort> {
    let skipped: BTreeSet<&[u8]> = later.iter().filter_map(|op| Some(&op.written_key()?[..])).collect();
    let (mut from, mut deleted) = (start.to_vec(), 0);
    loop {
        let mut found = Vec::new();
        scan(batch, &from, end, |stored| {
            if !skipped.contains(&stored.key[..]) {
                found.push(stored.key);
            }
            Ok(found.len() < DELETE_BATCH_SIZE)
        })?;
        for key in &found {
            if batch.written.is_full() && in_parts {
                expiry_targets::on_range_deleted(batch, start, key)?;
                return Ok(OpResult::DeleteRange { deleted, next: Some(key.clone()) });
            }
            if batch.written.is_full() {
                return Err(Abort::invalid(
                    "the range has more than one transaction deletes (4096 keys, 16 MiB): nothing of it was done",
                ));
            }
            if batch.written.contains(key) {
                return Err(Abort::invalid(WRITTEN_TWICE));
            }
            deleted += u64::from(write::delete(batch, key, Cause::Request)?);
        }
        match found.last() {
            Some(last) if found.len() == DELETE_BATCH_SIZE => from = [&last[..], &[0]].concat(),
            _ => {
                expiry_targets::on_range_deleted(batch, start, end)?;
                return Ok(OpResult::DeleteRange { deleted, next: None });
            }
        }
    }
}

/// TAKE-1: returns the key to which a job moves instead of `target`, if another job has that name.
fn free_destination(batch: &mut Batch, mut target: Bytes, job: &Item, later: &[Op]) -> Result<Bytes, Abort> {
    planted!(TakeOverwritesJob => return Ok(target));
    while target.len() <= keys::KEY_BYTES_MAX && !batch.written.contains(&target) && get(batch, &target)?.is_some() {
        // As across partitions, the take counts as a write of each name that it tries.
        let is_written = |op: &Op| match op {
            Op::DeleteRange { start, end, .. } => *start <= target && (end.is_empty() || target < *end),
            _ => op.written_key() == Some(&target),
        };
        if later.iter().any(is_written) {
            return Err(Abort::invalid(WRITTEN_TWICE));
        }
        target = renamed(&target, job.mod_revision);
    }
    Ok(target)
}

pub(super) fn take(batch: &mut Batch, take: &Take, later: &[Op], context: &ApplyContext) -> Result<OpResult, Abort> {
    // An expired lease is reported even if there is nothing to take.
    let life = take.to.as_ref().and_then(|to| to.lifetime);
    let expiry = life.map(|life| expiry::for_new_version(batch, life, None, context));
    let mut expiry = expiry.transpose()?;
    let first = match sorted(batch, &take.start, &take.end, 1, take.order)? {
        OpResult::Range { mut items, .. } => items.pop(),
        _ => None,
    };
    let Some(item) = first else {
        return Ok(OpResult::Take { item: None, moved_to: None });
    };
    if batch.written.contains(&item.key) {
        return Err(Abort::invalid(WRITTEN_TWICE));
    }
    write::delete(batch, &item.key, Cause::Request)?;
    expiry_targets::on_deleted(batch, &item.key, batch.state.clock)?;
    let Some(to) = &take.to else {
        return Ok(OpResult::Take { item: Some(item), moved_to: None });
    };
    let rest = item.key.get(take.start.len()..).unwrap_or_default();
    let mut target = Bytes::from([&to.prefix[..], rest].concat());
    let keeps_jobs = to.puts_back && !batch.state.legacy().overwrites_jobs();
    if keeps_jobs {
        target = free_destination(batch, target, &item, later)?;
    }
    if let Some(reason) = validation::invalid_sizes(target.len(), 0) {
        return Err(Abort::invalid(reason));
    }
    if !context.range.contains(&target) {
        return Err(Abort::invalid("a key is moved out of its partition"));
    }
    if batch.written.contains(&target) {
        return Err(Abort::invalid(WRITTEN_TWICE));
    }
    if let Some(expiry) = expiry.as_mut().filter(|_| to.puts_back) {
        let put =
            OnExpiry { key: item.key.clone(), value: if keeps_jobs { ExpiryValue::PutBack } else { ExpiryValue::Own } };
        if let Some(reason) = validation::invalid_on_expiry(&put) {
            return Err(Abort::invalid(reason));
        }
        expiry.on_expiry = Some(put);
    }
    write::put(batch, &target, &item.value, expiry, Cause::Request)?;
    Ok(OpResult::Take { item: Some(item), moved_to: Some(target) })
}
