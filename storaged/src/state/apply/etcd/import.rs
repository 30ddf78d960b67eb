//! Keeps an unfinished import up to date with its source, and completes an import or a restore. Requires format
//! level 5.
//!
//! No client sees an unfinished import, so its updates leave no history and do not move the clock.

use crate::state::apply::batch::Batch;
use crate::state::apply::txn::{Abort, validation};
use crate::state::apply::{ApplyContext, expiry, restore, write};
use crate::state::error::StoreError;
use crate::state::keys;
use crate::state::records::{ImportedKeys, Restore, StateRecord, VersionRef};
use crate::state::tree::after_prefix;
use bytes::Bytes;
use mareedb_ipc::wire::Revision;
use mareedb_ipc::wire::stable::command::{OpResult, Outcome};
use mareedb_ipc::wire::stable::etcd::EtcdResult;
use mareedb_ipc::wire::stable::restore::{Record, RestoreStep, Update};
use mareedb_planted::planted;
use mareedb_trust::etcd_import::key_checksum;
use std::collections::{BTreeMap, BTreeSet};

/// Applies the updates that follow the first `first` ones of the import `backup`.
pub(super) fn update(
    batch: &mut Batch,
    (backup, first): (u128, u64),
    updates: &[Update],
    revision: Revision,
    context: &ApplyContext,
) -> Result<EtcdResult, Abort> {
    restore::check_etcd_revision(revision)?;
    let is_open = |restore: &Restore| restore.backup == backup && !restore.is_complete && restore.records >= first;
    let running = batch.state.extension.restore.filter(is_open);
    let Some(running) = running.filter(|_| !batch.state.partition.has_abandoned_restore) else {
        return Err(Abort::invalid("the import has been abandoned or replaced"));
    };
    let new = updates.get(usize::try_from(running.records - first).unwrap_or(usize::MAX)..).unwrap_or_default();
    check(batch, new, revision, context)?;
    batch.state.extension.changes_since = batch.state.clock;
    for update in new {
        match update {
            Update::Put(record @ Record::Item(item)) => {
                erase_key(batch, &item.key)?;
                restore::add(batch, record, context)?;
                // RESTORE-3: the checksum covers what was stored, which lacks the lease if that was missing.
                if let Some(raw) = batch.get(&keys::current(&item.key))? {
                    count(&mut batch.state, &item.key, &raw, true)?;
                }
            }
            Update::Put(record @ Record::Lease { id, .. }) => {
                erase_lease(batch, *id)?;
                restore::add(batch, record, context)?;
            }
            Update::Put(_) => unreachable!("the records were already validated"),
            Update::DeleteKey(key) => {
                planted!(ImportMissesDeletion => continue);
                erase_key(batch, key)?;
            }
            Update::DeleteLease(id) => {
                let attached = keys::leased(*id, b"");
                if batch.range(attached.clone(), after_prefix(&attached), 1)?.is_empty() {
                    erase_lease(batch, *id)?;
                }
            }
        }
    }
    let state = &mut batch.state;
    state.extension.restore = Some(Restore { records: running.records + new.len() as u64, ..running });
    state.extension.is_written = true;
    let ImportedKeys { count, checksum } = state.etcd.unwrap_or_default().imported;
    Ok(EtcdResult::Imported { keys: count, leases: state.extension.leases, checksum: checksum.to_be_bytes() })
}

/// Checks all updates before any is applied.
fn check(batch: &Batch, updates: &[Update], revision: Revision, context: &ApplyContext) -> Result<(), Abort> {
    let mut final_sizes = BTreeMap::new();
    for update in updates {
        let reason = match update {
            Update::Put(record) => {
                if let Record::Item(item) = record {
                    final_sizes.insert(&item.key, write::size(&item.key, Some(&item.value)));
                }
                restore::invalid_etcd_record(&batch.state, record, revision)
            }
            Update::DeleteKey(key) => {
                final_sizes.insert(key, 0);
                validation::invalid_sizes_in(&batch.state, key.len(), 0)
            }
            Update::DeleteLease(_) => None,
        };
        if let Some(reason) = reason {
            return Err(Abort::invalid(format!("the import has {reason}")));
        }
    }
    if context.rules.quota_bytes == 0 {
        return Ok(());
    }
    let mut bytes = batch.state.data_bytes;
    for (key, size) in final_sizes {
        let old = write::current(batch, key)?.map_or(0, |old| write::size(key, old.value.as_deref()));
        bytes = (bytes + size).saturating_sub(old);
    }
    if bytes > context.rules.quota_bytes.max(batch.state.data_bytes) {
        return Err(Abort::Rejected(Outcome::QuotaExceeded));
    }
    Ok(())
}

/// Adds the stored version `raw` of a key to the totals of the import, or subtracts it.
fn count(state: &mut StateRecord, key: &[u8], raw: &[u8], is_added: bool) -> Result<(), StoreError> {
    let VersionRef { create, modified, version, value, expiry, .. } = VersionRef::decode(raw)?;
    let numbers = [create.0, modified.0, version, expiry.map_or(0, |expiry| expiry.lease)];
    let checksum = key_checksum(key, value.unwrap_or_default(), numbers);
    if let Some(etcd) = &mut state.etcd {
        let totals = &mut etcd.imported;
        totals.count = totals.count.wrapping_add_signed(if is_added { 1 } else { -1 });
        totals.checksum = totals.checksum.wrapping_add(if is_added { checksum } else { checksum.wrapping_neg() });
    }
    Ok(())
}

fn erase_key(batch: &mut Batch, key: &[u8]) -> Result<(), StoreError> {
    let current = keys::current(key);
    let Some(raw) = batch.get(&current)? else { return Ok(()) };
    // No garbage pair will release a large value, because the version does not enter the history.
    batch.base().release_value(&current)?;
    count(&mut batch.state, key, &raw, false)?;
    write::erase(batch, key, &raw)
}

fn erase_lease(batch: &mut Batch, id: u64) -> Result<(), StoreError> {
    let key = keys::lease(id);
    batch.get(&key)?.map_or(Ok(()), |raw| expiry::erase_lease(batch, &key, &raw))
}

/// Completes the restore or import `backup`, which has `records` records.
///
/// ETCD-11: as after a compaction, a watch can start at the final revision, provided that its events are known.
pub(super) fn finish(
    batch: &mut Batch,
    (backup, records): (u128, u64),
    revision: Revision,
    last_keys: Option<&[Bytes]>,
    context: &ApplyContext,
) -> Result<OpResult, Abort> {
    let is_complete =
        |state: &StateRecord| state.extension.restore.is_some_and(|it| it.backup == backup && it.is_complete);
    let was_complete = is_complete(&batch.state);
    let step = RestoreStep { backup, above_unix_ms: 0, first: records, records: Vec::new(), is_last: true };
    let result = restore::etcd_step(batch, &step, revision, context)?;
    if was_complete || !is_complete(&batch.state) {
        return Ok(result);
    }
    // ETCD-15: the holders of leases have to connect to this cluster first. The expiry clock stands during a restore,
    // so that of a new group may be at 0, which as the time of an interruption means that there was none.
    batch.state.extension.clock_ms = batch.state.extension.clock_ms.max(1);
    expiry::record_interruption(&mut batch.state);
    let clock = batch.state.clock;
    let last_keys = if clock > revision { Some(&[][..]) } else { last_keys };
    if let Some(events) = last_keys.map(|keys| last_events(batch, keys)).transpose()?.flatten() {
        let before = Revision(clock.0 - 1);
        (batch.state.oldest, batch.state.extension.changes_since) = (before, before);
        write::list_restored(batch, events);
    }
    Ok(result)
}

/// Returns the events of these keys, or `None` unless the current revision has put or deleted each of them once.
fn last_events(batch: &Batch, keys: &[Bytes]) -> Result<Option<Vec<write::RestoredEvent>>, StoreError> {
    let (mut events, mut seen) = (Vec::new(), BTreeSet::new());
    for key in keys {
        if validation::invalid_sizes_in(&batch.state, key.len(), 0).is_some() || !seen.insert(key) {
            return Ok(None);
        }
        match write::current(batch, key)? {
            Some(version) if version.modified != batch.state.clock => return Ok(None),
            version => events.push(write::RestoredEvent { key: key.clone(), is_put: version.is_some() }),
        }
    }
    Ok(Some(events))
}
