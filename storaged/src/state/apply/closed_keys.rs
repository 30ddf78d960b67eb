//! Lists the keys of closed leases for the transaction that ends them (ADR 58).
//!
//! A closed lease accepts no key, so a complete list includes every key that the lease can have later.

use super::batch::Batch;
use super::txn::ranges;
use super::{expiry_targets, write};
use crate::state::error::StoreError;
use crate::state::keys;
use crate::state::read::stored::Stored;
use crate::state::records::Lease;
use crate::state::tree::after_prefix;
use bytes::Bytes;
use mareedb_ipc::wire::stable::command::{Item, Op};
use mareedb_ipc::wire::stable::log::KeyRange;
use mareedb_ipc::wire::stable::shared_lease::ClosedKeys;
use std::collections::BTreeSet;
use std::ops::Bound;

/// Limits on the keys that one entry lists. The first may be larger.
const KEYS_MAX: usize = if cfg!(test) { 3 } else { 4_096 };
const BYTES_MAX: usize = 1 << 20;
/// Limit on the versions that their expiry replaces in this partition, which are held in memory for the history.
const REPLACED_BYTES_MAX: usize = if cfg!(test) { 1 << 10 } else { 16 << 20 };

/// Lists the keys that leases have in this partition's range `own`, as far as they fit.
pub(super) fn list(batch: &Batch, ids: &[u64], own: &KeyRange) -> Result<ClosedKeys, StoreError> {
    let (mut list, mut bytes, mut replaced_bytes) = (ClosedKeys::default(), 0, 0);
    let mut targets = BTreeSet::new();
    for &id in ids {
        let lease = batch.read::<Lease>(&keys::lease(id))?;
        if batch.state.partition.owns_leases() && lease.as_ref().and_then(Lease::closed_at).is_none() {
            list.ended.push((id, lease.as_ref().and_then(Lease::ended_at).unwrap_or(batch.state.clock)));
            continue;
        }
        if list.unlisted_from.is_some() {
            continue;
        }
        for key in first_keys(batch, id, own, KEYS_MAX - list.items.len() + 1)? {
            let Some(version) = stored(batch, &key)? else { continue };
            let item = item(batch, &version)?;
            bytes += item.bytes();
            replaced_bytes += version.version_bytes();
            if let Some(target) = item.expiry.as_ref().and_then(|expiry| expiry.target(&key))
                && own.contains(target)
                && targets.insert(target.clone())
            {
                replaced_bytes += stored(batch, target)?.map_or(0, |version| version.version_bytes());
            }
            let is_too_large = bytes > BYTES_MAX || replaced_bytes > REPLACED_BYTES_MAX;
            if list.items.len() == KEYS_MAX || (!list.items.is_empty() && is_too_large) {
                list.unlisted_from = Some(id);
                break;
            }
            list.items.push(item);
        }
    }
    Ok(list)
}

/// Returns whether this partition's part of an expiry replaces too much. [`list`] cannot exclude that, because other
/// partitions list keys whose targets are here, and because a target may grow. One key and its target always fit.
pub(super) fn replaces_too_much(batch: &Batch, ops: &[Op]) -> Result<bool, StoreError> {
    if ops.len() <= 2 || !ops.iter().any(|op| matches!(op, Op::Put { .. })) {
        return Ok(false);
    }
    let mut bytes = 0;
    for key in ops.iter().filter_map(Op::written_key) {
        bytes += stored(batch, key)?.map_or(0, |version| version.version_bytes());
        if bytes > REPLACED_BYTES_MAX {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Returns at least `count` of a lease's keys, or all of them. LEASE-9: those with a target come first.
fn first_keys(batch: &Batch, id: u64, own: &KeyRange, count: usize) -> Result<Vec<Vec<u8>>, StoreError> {
    let mut sources = BTreeSet::<Vec<u8>>::new();
    expiry_targets::visit_sources(batch, id, |key, _| {
        sources.extend(own.contains(key).then(|| key.to_vec()));
        sources.len() < count
    })?;
    let all = keys::leased(id, b"");
    let to = if own.end.is_empty() { after_prefix(&all) } else { Bound::Excluded(keys::leased(id, &own.end)) };
    let attached = batch.range(keys::leased(id, &own.start), to, count)?;
    let others = attached.iter().map(|(pair, _)| &pair[all.len()..]).filter(|key| !sources.contains(*key));
    Ok(sources.iter().cloned().chain(others.map(<[u8]>::to_vec)).collect())
}

/// Returns a key's current version, without reading a large value.
fn stored(batch: &Batch, key: &[u8]) -> Result<Option<Stored>, StoreError> {
    let mut found = None;
    ranges::scan(batch, key, &[key, &[0]].concat(), |stored| {
        found = Some(stored);
        Ok(false)
    })?;
    Ok(found)
}

/// Returns as much of a version as its expiry needs.
fn item(batch: &Batch, version: &Stored) -> Result<Item, StoreError> {
    let item = version.item(batch.base(), true)?;
    let put = item.expiry.as_ref().and_then(|expiry| expiry.on_expiry.as_ref());
    let value = match put.is_some_and(|put| put.value.given().is_none()) {
        true => write::current(batch, &item.key)?.and_then(|version| version.value).unwrap_or_default(),
        false => Bytes::new(),
    };
    Ok(Item { value, by: String::new(), ..item })
}
