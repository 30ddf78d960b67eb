//! Protects the targets of `on_expiry` puts from a lease that has ended in an earlier entry (LEASE-9).
//!
//! Such a put must yield to any later change of its target. A deleted key has no version to compare, and the history
//! differs between replicas. While an ended lease still has keys, each of its targets therefore has a `w` pair, which
//! records deletions. The `j` pairs index the keys that have a target, so that the others need not be read.

use super::batch::Batch;
use super::txn::ranges;
use super::write;
use crate::state::error::StoreError;
use crate::state::keys;
use crate::state::legacy::Legacy;
use crate::state::records::{ExpiryTarget, Lease};
use crate::state::tree::after_prefix;
use bytes::Bytes;
use mareedb_ipc::wire::Revision;
use mareedb_ipc::wire::stable::expiry::{Expiry, OnExpiry};
use mareedb_planted::planted;
use std::collections::BTreeMap;
use std::ops::Bound;

/// Returns the other key, if any, that the end of a key's lease writes.
fn target_of<'a>(key: &[u8], expiry: &'a Expiry) -> Option<&'a Bytes> {
    expiry.target(key).filter(|_| expiry.lease != 0)
}

/// Like [`target_of`], but returns `None` if the group has no index yet.
fn indexed_target<'a>(batch: &Batch, key: &[u8], expiry: &'a Expiry) -> Option<&'a Bytes> {
    target_of(key, expiry).filter(|_| !batch.state.legacy().has_no_expiry_target_index())
}

fn may_have_targets(batch: &Batch) -> bool {
    batch.state.partition.has_on_expiry && batch.state.extension.leases > 0
}

/// Records which leases may have keys that are not indexed. Must be called before the format level is raised.
pub(super) fn on_raise(batch: &mut Batch, level: u32) -> Result<(), StoreError> {
    if batch.state.legacy().ends_at(level, Legacy::has_no_expiry_target_index)
        && batch.state.etcd.is_none()
        && may_have_targets(batch)
    {
        // A lease's id is a revision of the first partition, whose clock may be ahead.
        let mut last = batch.state.clock.0;
        batch.scan(keys::lease(last), after_prefix(b"l"), |key, _| {
            last = keys::parse_lease(&key).unwrap_or(last);
            Ok(true)
        })?;
        batch.state.partition.lease_marks.unindexed_max = last;
    }
    Ok(())
}

/// Adds a new version to the index if it has a target.
pub(super) fn index(batch: &mut Batch, key: &[u8], expiry: &Expiry) {
    if indexed_target(batch, key, expiry).is_some() {
        batch.replace(keys::expiry_source(expiry.lease, key), None, Some(Bytes::new()));
    }
}

/// Visits each key of a lease that has a target, with its put, until `visit` returns `false`.
pub(super) fn visit_sources(
    batch: &Batch,
    lease: u64,
    mut visit: impl FnMut(&[u8], &OnExpiry) -> bool,
) -> Result<(), StoreError> {
    if !may_have_targets(batch) {
        return Ok(());
    }
    let is_indexed = lease > batch.state.partition.lease_marks.unindexed_max;
    let all = if is_indexed { keys::expiry_source(lease, b"") } else { keys::leased(lease, b"") };
    batch.scan(all.clone(), after_prefix(&all), |pair, _| {
        let (key, mut continues) = (&pair[all.len()..], true);
        ranges::scan(batch, key, &[key, &[0]].concat(), |stored| {
            let expiry = stored.item(batch.base(), true)?.expiry;
            if let Some(put) = expiry.filter(|expiry| target_of(key, expiry).is_some()).and_then(|it| it.on_expiry) {
                continues = visit(key, &put);
            }
            Ok(false)
        })?;
        Ok(continues)
    })
}

/// Starts to track the targets of a lease. Must be called once, when it is first stored with the revision of its end.
pub(super) fn track(batch: &mut Batch, lease: u64) -> Result<(), StoreError> {
    let mut sources = BTreeMap::<Vec<u8>, u64>::new();
    visit_sources(batch, lease, |_, put| {
        *sources.entry(keys::expiry_target(&put.key)).or_default() += 1;
        true
    })?;
    for (pair, added) in sources {
        let target = batch.read::<ExpiryTarget>(&pair)?.unwrap_or_default();
        batch.put(pair, &ExpiryTarget { sources: target.sources.saturating_add(added), ..target })?;
    }
    Ok(())
}

/// Returns whether an ended lease still has a key with a target.
pub(super) fn are_any_tracked(batch: &Batch) -> Result<bool, StoreError> {
    Ok(may_have_targets(batch) && !batch.range(b"w".to_vec(), after_prefix(b"w"), 1)?.is_empty())
}

/// Removes a version that is no longer current from the index, and stops tracking its target.
pub(super) fn untrack(batch: &mut Batch, key: &[u8], expiry: &Expiry) -> Result<(), StoreError> {
    let Some(target) = indexed_target(batch, key, expiry) else { return Ok(()) };
    batch.remove(keys::expiry_source(expiry.lease, key))?;
    let pair = keys::expiry_target(target);
    let is_tracked = |lease: Lease| lease.ended_at().is_some();
    if let Some(target) = batch.read::<ExpiryTarget>(&pair)?
        && batch.read(&keys::lease(expiry.lease))?.is_some_and(is_tracked)
    {
        match target.sources.saturating_sub(1) {
            0 => batch.remove(pair)?,
            sources => batch.put(pair, &ExpiryTarget { sources, ..target })?,
        }
    }
    Ok(())
}

/// Records a change at revision `at` of a key that has no version afterwards, whether or not it had one before.
pub(super) fn on_deleted(batch: &mut Batch, key: &[u8], at: Revision) -> Result<(), StoreError> {
    planted!(OnExpiryRecreates => return Ok(()));
    if may_have_targets(batch)
        && let Some(target) = batch.read::<ExpiryTarget>(&keys::expiry_target(key))?
    {
        batch.put(keys::expiry_target(key), &ExpiryTarget { changed_at: target.changed_at.max(at), ..target })?;
    }
    Ok(())
}

/// Records that the current entry has deleted `[start, end)`.
pub(super) fn on_range_deleted(batch: &mut Batch, start: &[u8], end: &[u8]) -> Result<(), StoreError> {
    if may_have_targets(batch) {
        let to = if end.is_empty() { after_prefix(b"w") } else { Bound::Excluded(keys::expiry_target(end)) };
        for (pair, _) in batch.range(keys::expiry_target(start), to, usize::MAX)? {
            on_deleted(batch, &pair[1..], batch.state.clock)?;
        }
    }
    Ok(())
}

/// Returns whether a tracked target was written or deleted after a revision.
pub(super) fn is_changed_after(batch: &Batch, key: &[u8], revision: Revision) -> Result<bool, StoreError> {
    Ok(write::current(batch, key)?.is_some_and(|version| version.modified > revision)
        || batch.read::<ExpiryTarget>(&keys::expiry_target(key))?.is_some_and(|it| it.changed_at > revision))
}
