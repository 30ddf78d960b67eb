//! Restores a backup in steps into a group that has never been written to. The group serves no other requests until the
//! last step.
//!
//! A group that once had keys is rejected even if they are all deleted, because their old versions would reappear as
//! the history of restored keys. The exception is a group that contains only the records of an abandoned restore
//! ([`abandoned_restore`]), or whose data is being replaced ([`super::replace`]).
//!
//! The revision of the etcd key space is chosen by the restore, and the next attempt may choose a lower one. Garbage
//! collection, watches and the chain rely on a clock that never goes back, so there the clock moves only with the last
//! step, and abandoning a restore discards its records (ETCD-11).

use super::batch::Batch;
use super::txn::{Abort, validation};
use super::{ApplyContext, abandoned_restore, dedup, expiry, retained_prefixes, write};
use crate::state::error::StoreError;
use crate::state::keys;
use crate::state::records::{self, EtcdState, Restore, StateRecord, Version};
use mareedb_config::bounds::{IDEMPOTENCY_KEY_BYTES_MAX, TTL_MS_MAX};
use mareedb_ipc::wire::Revision;
use mareedb_ipc::wire::stable::command::{Item, OpResult, Outcome};
use mareedb_ipc::wire::stable::restore::{Record, RestoreStep};
use mareedb_planted::planted;
use std::collections::BTreeSet;
use std::ops::Bound;

/// Margin by which new revisions start ahead of the clocks of both the old and the new cluster, since either may be
/// wrong.
const CLOCK_MARGIN_MS: u64 = 60_000;

/// The highest revision at which the etcd key space can be restored. It leaves room below etcd's signed maximum.
const ETCD_REVISION_MAX: u64 = 1 << 62;

/// Returns a revision above those of the old cluster, or `None` if they are implausibly far ahead of `unix_ms`.
pub(super) fn old_revisions_end(step: &RestoreStep, unix_ms: u64) -> Option<Revision> {
    (step.above_unix_ms <= unix_ms + TTL_MS_MAX).then(|| Revision::from_unix_ms(step.above_unix_ms + CLOCK_MARGIN_MS))
}

pub(super) fn step(batch: &mut Batch, step: &RestoreStep, context: &ApplyContext) -> Result<OpResult, Abort> {
    let state = &batch.state.extension;
    let is_abandoned = batch.state.partition.has_abandoned_restore;
    // Only a first step starts a new restore, not a later one of the abandoned restore.
    let is_unused = !state.is_written && if is_abandoned { step.first == 0 } else { state.leases == 0 };
    let mut restore = match state.restore {
        Some(restore) if restore.backup == step.backup => restore,
        Some(restore) if !restore.is_complete => return Err(Abort::Rejected(Outcome::Restoring)),
        None if is_unused => Restore { backup: step.backup, records: 0, is_complete: false },
        _ => return Err(Abort::Rejected(Outcome::NotEmpty)),
    };
    if !restore.is_complete && old_revisions_end(step, context.unix_ms).is_none() {
        return Err(Abort::invalid("the backup's revisions are more than ten years ahead of this cluster's clock"));
    }
    if is_abandoned {
        (batch.state.extension.restore, batch.state.extension.is_written) = (Some(restore), true);
        abandoned_restore::remove_next_chunk(batch)?;
        // The gateway sends this step again.
        return Ok(OpResult::Expire { more: true });
    }
    if !restore.is_complete {
        // WATCH-5: continue above every revision that the old cluster has issued.
        let above = Revision::from_unix_ms(step.above_unix_ms.max(context.unix_ms) + CLOCK_MARGIN_MS);
        let new = new_records(&restore, step)?;
        check(batch, new.unwrap_or_default(), above, context)?;
        planted!(RestoreKeepsClock => {
            add_all(batch, &mut restore, new, step.is_last, context)?;
            return Ok(OpResult::Restore { records: restore.records, is_complete: restore.is_complete });
        });
        // A partition that uses tickets accepts its last step only with a ticket that is high enough.
        if !batch.state.uses_tickets() {
            batch.state.clock = batch.state.clock.max(above);
        }
        add_all(batch, &mut restore, new, step.is_last, context)?;
        let state = &mut batch.state;
        // A client that presents an older revision gets an error and must read again.
        (state.oldest, state.extension.changes_since) = (state.clock, state.clock);
        for retained in &mut state.extension.retained {
            retained.oldest = state.clock;
        }
    }
    Ok(OpResult::Restore { records: restore.records, is_complete: restore.is_complete })
}

/// Applies a step to the etcd key space, which continues at the `revision` of the last step. A step whose `first` is
/// `u64::MAX` only checks whether the restore could start or continue.
pub(super) fn etcd_step(
    batch: &mut Batch,
    step: &RestoreStep,
    revision: Revision,
    context: &ApplyContext,
) -> Result<OpResult, Abort> {
    check_etcd_revision(revision)?;
    if batch.state.partition.has_abandoned_restore {
        // RESTORE-1: only a replacement has something to delete without having restored any records.
        if batch.state.extension.restore.is_some_and(|restore| restore.records == 0)
            && !batch.state.legacy().rejects_replacements()
        {
            return Err(Abort::Rejected(Outcome::Restoring));
        }
        abandon_etcd(batch)?;
        // The gateway sends this step again.
        return Ok(OpResult::Expire { more: true });
    }
    let mut restore = match batch.state.extension.restore {
        Some(restore) if restore.backup == step.backup => restore,
        Some(restore) if !restore.is_complete => return Err(Abort::Rejected(Outcome::Restoring)),
        _ if is_unused_etcd(&batch.state) => Restore { backup: step.backup, records: 0, is_complete: false },
        _ => return Err(Abort::Rejected(Outcome::NotEmpty)),
    };
    if !restore.is_complete && step.first != u64::MAX {
        let new = new_records(&restore, step)?;
        check(batch, new.unwrap_or_default(), revision.next(), context)?;
        add_all(batch, &mut restore, new, step.is_last, context)?;
        let state = &mut batch.state;
        let moves_clock = restore.is_complete;
        planted!(RestoreKeepsClock => let moves_clock = false);
        if moves_clock {
            // A recovery from quorum loss during the restore may have moved the clock further.
            state.clock = state.clock.max(revision);
            state.oldest = state.clock;
            let (compacted, imported) = (Some(state.clock), Default::default());
            state.etcd = state.etcd.map(|etcd| EtcdState { compacted, imported, ..etcd });
        }
        state.extension.changes_since = state.clock;
    }
    Ok(OpResult::Restore { records: restore.records, is_complete: restore.is_complete })
}

pub(super) fn check_etcd_revision(revision: Revision) -> Result<(), Abort> {
    if !(1..=ETCD_REVISION_MAX).contains(&revision.0) {
        return Err(Abort::invalid(format!("the etcd revision must be between 1 and {ETCD_REVISION_MAX}")));
    }
    Ok(())
}

/// Returns whether this is an etcd key space that has no leases and never had a key. A recovery moves its clock, too.
pub(super) fn is_unused_etcd(state: &StateRecord) -> bool {
    state.etcd.is_some() && (state.clock == Revision(1) || !state.extension.is_written) && state.extension.leases == 0
}

/// Discards the next records of an unfinished restore of the etcd key space, which serves again once none are left.
pub(super) fn abandon_etcd(batch: &mut Batch) -> Result<OpResult, StoreError> {
    if !batch.state.extension.is_restoring() {
        return Ok(OpResult::Done);
    }
    batch.state.partition.has_abandoned_restore = true;
    abandoned_restore::remove_next_chunk(batch)?;
    let more = batch.state.partition.has_abandoned_restore;
    if !more {
        batch.state.extension.restore = None;
    }
    Ok(OpResult::Expire { more })
}

/// Returns the records of a step that are not restored yet, or `None` if the restore has already gone past its end.
fn new_records<'a>(restore: &Restore, step: &'a RestoreStep) -> Result<Option<&'a [Record]>, Abort> {
    let Some(already_restored) = restore.records.checked_sub(step.first) else {
        return Err(Abort::invalid(format!(
            "record {} of the backup came, record {} is due",
            step.first, restore.records
        )));
    };
    Ok(step.records.get(usize::try_from(already_restored).unwrap_or(usize::MAX)..))
}

/// Adds the checked result of [`new_records`], and stores the progress.
fn add_all(
    batch: &mut Batch,
    restore: &mut Restore,
    new: Option<&[Record]>,
    is_last: bool,
    context: &ApplyContext,
) -> Result<(), StoreError> {
    for record in new.unwrap_or_default() {
        planted!(RestoreOmitsKeys if matches!(record, Record::Item(_)) => {
            restore.records += 1;
            continue;
        });
        add(batch, record, context)?;
        restore.records += 1;
    }
    restore.is_complete = is_last && new.is_some();
    (batch.state.extension.restore, batch.state.extension.is_written) = (Some(*restore), true);
    Ok(())
}

pub(super) fn abandon(batch: &mut Batch) -> OpResult {
    let restore = &mut batch.state.extension.restore;
    match restore.take_if(|restore| !restore.is_complete) {
        Some(Restore { records, is_complete, .. }) => {
            // After a split, no partition could tell whether clients have since written to another.
            if batch.state.partition.range.is_none() && !batch.state.legacy().keeps_abandoned_restores() {
                (batch.state.partition.has_abandoned_restore, batch.state.extension.is_written) = (true, false);
            }
            OpResult::Restore { records, is_complete }
        }
        None => OpResult::Done,
    }
}

/// Returns the reason why `item` cannot come from a valid backup, if any. `has_lease` is `false` if it refers to a
/// lease that has not been restored.
fn invalid_item(state: &StateRecord, item: &Item, above: Revision, has_lease: bool) -> Option<String> {
    let (created, modified) = (item.create_revision, item.mod_revision);
    if created.0 == 0 || created > modified || modified >= above || !(1..1 << 63).contains(&item.version) {
        return Some("a key with impossible revisions".into());
    }
    let expiry = item.expiry.as_deref();
    if !has_lease || expiry.is_some_and(|expiry| expiry.due_ms > TTL_MS_MAX) {
        return Some("a key with an impossible expiry".into());
    }
    validation::invalid_sizes_in(state, item.key.len(), item.value.len())
        .or_else(|| validation::invalid_user(&item.by))
        .or_else(|| validation::invalid_on_expiry(expiry?.on_expiry.as_ref()?))
}

/// DET-1: returns whether these bytes are the result of a native transaction. Earlier releases cannot decode the
/// later kinds of result, so their replicas reject them, and this replica must do the same.
fn is_native_result(outcome: &[u8]) -> bool {
    let Ok(Outcome::Done(done)) = records::read(outcome) else { return false };
    planted!(EtcdResultRestored => return true);
    !done
        .results
        .iter()
        .any(|result| matches!(result, OpResult::Etcd(_) | OpResult::LeasesReleased { .. } | OpResult::LeasesClosed(_)))
}

/// Returns whether the etcd key space can contain a record. Its first write has revision 2.
fn fits_etcd(record: &Record) -> bool {
    match record {
        Record::Item(item) => {
            item.create_revision.0 > 1 && item.expiry.as_ref().is_none_or(|expiry| expiry.on_expiry.is_none())
        }
        Record::Lease { .. } => true,
        Record::IdempotencyKey { .. } | Record::Retention { .. } => false,
    }
}

/// Returns the reason why a record cannot belong to an etcd at `revision`, whatever its other records are.
pub(super) fn invalid_etcd_record(state: &StateRecord, record: &Record, revision: Revision) -> Option<String> {
    match record {
        Record::Item(item) if fits_etcd(record) => invalid_item(state, item, revision.next(), true),
        Record::Lease { id, ttl_ms, remaining_ms, by: user } if *id != 0 && remaining_ms <= ttl_ms => {
            validation::invalid_etcd_ttl(state, *ttl_ms).or_else(|| validation::invalid_user(user))
        }
        _ => Some("a record that the etcd key space cannot contain".into()),
    }
}

/// Returns whether the keys of a step ascend through a range that has no keys yet, as those of a backup do. One scan
/// then replaces a lookup for each key.
fn fills_empty_range(batch: &Batch, records: &[Record]) -> Result<bool, StoreError> {
    let mut new_keys = records.iter().filter_map(|record| match record {
        Record::Item(item) => Some(&item.key[..]),
        _ => None,
    });
    let is_valid = |key: &[u8]| validation::invalid_sizes_in(&batch.state, key.len(), 0).is_none();
    let is_ascending = new_keys.clone().is_sorted_by(|a, b| a < b);
    match (new_keys.next(), new_keys.next_back()) {
        (Some(first), Some(last)) if is_ascending && is_valid(first) && is_valid(last) => {
            Ok(batch.range(keys::current(first), Bound::Included(keys::current(last)), 1)?.is_empty())
        }
        _ => Ok(false),
    }
}

/// Checks all records of a step before any is added.
fn check(batch: &Batch, records: &[Record], above: Revision, context: &ApplyContext) -> Result<(), Abort> {
    let (mut keys, mut leases, mut bytes) = (BTreeSet::new(), BTreeSet::new(), batch.state.data_bytes);
    let mut prefixes: Vec<&[u8]> = batch.state.extension.retained.iter().map(|it| &it.prefix[..]).collect();
    let (is_etcd, are_keys_new) = (batch.state.etcd.is_some(), fills_empty_range(batch, records)?);
    for record in records {
        let reason = match record {
            _ if is_etcd && !fits_etcd(record) => Some("a record that the etcd key space cannot contain".into()),
            Record::Item(item) => {
                let lease = item.expiry.as_ref().map_or(0, |expiry| expiry.lease);
                let has_lease = lease == 0
                    || !batch.state.legacy().requires_leases_of_restored_keys()
                    || leases.contains(&lease)
                    || expiry::live_lease(batch, lease)?.is_some();
                bytes += write::size(&item.key, Some(&item.value));
                match invalid_item(&batch.state, item, above, has_lease) {
                    None if !context.range.contains(&item.key) => Some("a key of another partition".into()),
                    None if are_keys_new => None,
                    None if !keys.insert(&item.key) || batch.get(&keys::current(&item.key))?.is_some() => {
                        Some("a key that is there twice".into())
                    }
                    reason => reason,
                }
            }
            Record::Lease { id, ttl_ms, remaining_ms, by: user } => {
                let is_new = leases.insert(*id) && batch.get(&keys::lease(*id))?.is_none();
                // A native lease id is a revision, but etcd clients choose their own.
                let is_valid = is_new && *id != 0 && (is_etcd || *id < above.0) && remaining_ms <= ttl_ms;
                validation::invalid_etcd_ttl(&batch.state, *ttl_ms)
                    .or_else(|| validation::invalid_user(user))
                    .or_else(|| (!is_valid).then(|| "an impossible lease".into()))
            }
            Record::IdempotencyKey { key, outcome, .. } => {
                let is_valid = (1..=IDEMPOTENCY_KEY_BYTES_MAX).contains(&key.len())
                    && outcome.len() <= 2 * mareedb_config::bounds::OUTCOME_BYTES_MAX
                    && is_native_result(outcome);
                (!is_valid).then(|| "an impossible idempotency key".into())
            }
            Record::Retention { prefix, history_ms } => {
                // The backup's setting overrides the one that the operator configured on the new cluster.
                prefixes.retain(|other| other != prefix);
                let reason = retained_prefixes::invalid_reason(&prefixes, prefix, *history_ms);
                prefixes.push(prefix);
                reason
            }
        };
        if let Some(reason) = reason {
            return Err(Abort::invalid(format!("the backup has {reason}")));
        }
    }
    if context.rules.quota_bytes > 0 && bytes > context.rules.quota_bytes {
        return Err(Abort::Rejected(Outcome::QuotaExceeded));
    }
    Ok(())
}

/// Returns whether a lease that has no time left is restored as ending.
fn restores_ends(state: &StateRecord) -> bool {
    state.etcd.is_none() && !state.legacy().restores_ended_leases_as_live()
}

/// Returns whether a restored key can keep its lease.
fn can_attach(batch: &Batch, lease: u64) -> Result<bool, StoreError> {
    Ok(match restores_ends(&batch.state) && batch.state.partition.owns_leases() {
        true => batch.get(&keys::lease(lease))?.is_some(),
        false => expiry::live_lease(batch, lease)?.is_some(),
    })
}

/// Adds a valid record, which must not exist yet.
pub(super) fn add(batch: &mut Batch, record: &Record, context: &ApplyContext) -> Result<(), StoreError> {
    match record {
        Record::Item(item) => {
            let mut expiry = item.expiry.clone();
            if let Some(expiry) = &mut expiry {
                // LEASE-6: the first partition restores the lease itself.
                if expiry.lease != 0
                    && !batch.state.partition.owns_leases()
                    && let Err(Abort::Failed(error)) = expiry::adopt(batch, expiry.lease)
                {
                    return Err(error);
                }
                // A key without its lease expires shortly after the restore.
                if expiry.lease != 0 && !can_attach(batch, expiry.lease)? {
                    (expiry.lease, expiry.due_ms) = (0, 0);
                }
                (expiry.due_ms, expiry.unix_ms) = match expiry.lease {
                    0 => (expiry::due_after(&batch.state, expiry.due_ms), context.unix_ms + expiry.due_ms),
                    _ => (0, 0),
                };
            }
            let version = Version {
                create: item.create_revision,
                modified: item.mod_revision,
                version: item.version,
                value: Some(item.value.clone()),
                expiry,
                user: item.by.clone(),
            };
            write::restore(batch, &item.key, &version);
        }
        Record::Lease { id, ttl_ms, remaining_ms, by: user } => {
            expiry::add_lease(batch, *id, *ttl_ms, *remaining_ms, user.clone(), context)?;
            if *remaining_ms == 0 && restores_ends(&batch.state) {
                expiry::end_restored(batch, *id)?;
            }
        }
        Record::IdempotencyKey { key, fingerprint, outcome } => {
            dedup::restore_key(batch, key, *fingerprint, outcome, context)?
        }
        Record::Retention { prefix, history_ms } => {
            let is_set = retained_prefixes::set(&mut batch.state, prefix, *history_ms).is_ok();
            assert!(is_set, "the records were already validated");
        }
    }
    Ok(())
}
