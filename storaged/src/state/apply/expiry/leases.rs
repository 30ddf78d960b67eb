//! Grants, adopts, renews and ends leases.

use super::clock::{due_after, lease_end_ms, record_interruption};
use super::due_keys::{Progress, add_due, expire_key, remove_due};
use crate::state::apply::batch::Batch;
use crate::state::apply::etcd::work;
use crate::state::apply::two_phase::conflicts;
use crate::state::apply::txn::Abort;
use crate::state::apply::write::Cause;
use crate::state::apply::{ApplyContext, bulk_delete, expiry_elsewhere, expiry_targets, shared_leases};
use crate::state::error::StoreError;
use crate::state::keys::{self, Due};
use crate::state::read::stored::Stored;
use crate::state::records::{self, Adopters, Lease, NEVER, Sharing};
use crate::state::tree::after_prefix;
use bytes::Bytes;
use mareedb_ipc::wire::Revision;
use mareedb_ipc::wire::stable::command::{Item, OpResult, Outcome};
use mareedb_ipc::wire::stable::etcd::history_bytes;
use mareedb_ipc::wire::stable::expiry::{Expiry, KeyLifetime, OnExpiry};
use mareedb_ipc::wire::stable::shared_lease::Ending;
use mareedb_planted::planted;
use std::ops::Bound;

/// Maximum number of leases per group. The etcd group has no limit.
const LEASES_MAX: u64 = 1_000_000;
/// The delay after which an etcd lease is checked again if there was no disk space to end it.
const POSTPONE_MS: u64 = 30_000;
/// The delay after which a lease is checked again if a transaction holds it or one of its keys.
const HELD_RETRY_MS: u64 = 10;
/// Number of a lease's keys that are fetched at a time for removal.
const LEASE_KEYS_BATCH_SIZE: usize = 64;

/// The record of an adopted lease, which has no deadline of its own (LEASE-6).
pub(in crate::state::apply) const ADOPTED: Lease = Lease {
    ttl_ms: 0,
    due_ms: NEVER,
    unix_ms: 0,
    check_ms: NEVER,
    has_expired: None,
    user: String::new(),
    sharing: None,
};

/// LEASE-2: a leader change does not reset the deadlines of leases.
pub(in crate::state::apply) fn on_new_leader(batch: &mut Batch) -> Result<(), StoreError> {
    record_interruption(&mut batch.state);
    planted!(LeasesBeginAnew => {
        for (key, lease) in batch.range(b"l".to_vec(), after_prefix(b"l"), usize::MAX)? {
            let mut lease: Lease = records::read(&lease)?;
            lease.due_ms = due_after(&batch.state, lease.ttl_ms);
            batch.put(key, &lease)?;
        }
    });
    Ok(())
}

/// Returns a lease unless it is closed, has expired or was revoked, in which case some of its keys may still exist (LEASE-3).
pub(in crate::state::apply) fn live_lease(batch: &Batch, id: u64) -> Result<Option<Lease>, StoreError> {
    let lease = batch.read::<Lease>(&keys::lease(id))?;
    planted!(EndingRenewed => return Ok(lease));
    Ok(lease.filter(Lease::is_live))
}

/// Returns whether new keys may attach to a lease. A partition that has inherited it in a split or a recovery must
/// adopt it first, because the first partition would not know to close it there (LEASE-8).
fn accepts_keys(batch: &Batch, id: u64) -> Result<bool, StoreError> {
    let must_adopt = batch.state.uses_tickets() && !batch.state.partition.owns_leases();
    let is_adopted = |lease: Lease| {
        lease.ttl_ms == ADOPTED.ttl_ms && batch.state.partition.lease_marks.recovery_of(&lease).is_none()
    };
    Ok(live_lease(batch, id)?.is_some_and(|lease| !must_adopt || is_adopted(lease)))
}

/// Computes the expiry of a key that is written now.
pub(in crate::state::apply) fn for_new_version(
    batch: &Batch,
    life: KeyLifetime,
    on_expiry: Option<OnExpiry>,
    context: &ApplyContext,
) -> Result<Box<Expiry>, Abort> {
    Ok(Box::new(match life {
        KeyLifetime::Ttl(ttl_ms) => {
            Expiry { lease: 0, due_ms: due_after(&batch.state, ttl_ms), unix_ms: context.unix_ms + ttl_ms, on_expiry }
        }
        KeyLifetime::Lease(lease) if accepts_keys(batch, lease)? => Expiry { lease, on_expiry, ..Expiry::default() },
        KeyLifetime::Lease(lease) => return Err(Abort::Rejected(Outcome::LeaseUnknown { lease })),
    }))
}

/// Fills in the wall-clock deadline of each item that has a lease. `get` reads a pair from the tree.
pub(crate) fn fill_lease_deadlines<'a>(
    items: impl IntoIterator<Item = &'a mut Item>,
    get: impl Fn(&[u8]) -> Result<Option<Bytes>, StoreError>,
) -> Result<(), StoreError> {
    let expiries = items.into_iter().filter_map(|item| item.expiry.as_mut());
    for expiry in expiries.filter(|expiry| expiry.lease != 0) {
        if let Some(lease) = get(&keys::lease(expiry.lease))? {
            expiry.unix_ms = records::read::<Lease>(&lease)?.unix_ms;
        }
    }
    Ok(())
}

fn check_lease_limit(batch: &Batch) -> Result<(), Abort> {
    let is_limited = batch.state.etcd.is_none() || batch.state.legacy().limits_etcd_lease_count();
    if is_limited && batch.state.extension.leases >= LEASES_MAX {
        return Err(Abort::invalid(format!("there are {LEASES_MAX} leases, and no more can be: revoke some")));
    }
    Ok(())
}

/// Adopts a lease owned by the first partition.
pub(in crate::state::apply) fn adopt(batch: &mut Batch, id: u64) -> Result<OpResult, Abort> {
    match batch.read::<Lease>(&keys::lease(id))? {
        Some(lease) if !lease.is_live() => {
            return Err(Abort::Rejected(Outcome::LeaseUnknown { lease: id }));
        }
        Some(inherited) if batch.state.uses_tickets() => unschedule_check(batch, id, &inherited),
        Some(_) => return Ok(OpResult::Done),
        None => {
            check_lease_limit(batch)?;
            batch.state.extension.leases += 1;
        }
    }
    batch.put(keys::lease(id), &ADOPTED)?;
    Ok(OpResult::Done)
}

/// Expires adopted leases that the first partition no longer has. Their keys become due immediately.
pub(in crate::state::apply) fn expire_adopted(batch: &mut Batch, leases: &[u64]) -> Result<OpResult, Abort> {
    if let Some(blocked) = conflicts::check_closing(batch, leases)? {
        return Err(blocked.into());
    }
    for id in leases {
        if let Some(mut lease) = batch.read::<Lease>(&keys::lease(*id))?.filter(|lease| lease.has_expired.is_none()) {
            unschedule_check(batch, *id, &lease);
            // LEASE-9: only a recovery, of this partition or of the first, lets an adopted lease end without being
            // closed here. It was still live at the revision of this partition's recovery, and at that of its `Share`.
            let shared_at = match (&lease.sharing, lease.ttl_ms) {
                (Some(Sharing::Live(at, _)), 0) => Some(*at),
                _ => None,
            };
            let live_at = batch.state.partition.lease_marks.recovery_of(&lease).or(shared_at).or(lease.closed_at());
            if live_at.is_some() {
                expiry_targets::track(batch, *id)?;
            }
            lease.sharing = live_at.map(Sharing::Ended);
            (lease.has_expired, lease.check_ms) = (Some(true), batch.state.extension.clock_ms);
            add_due(batch, lease.check_ms, Due::Lease(*id));
            batch.put(keys::lease(*id), &lease)?;
        }
    }
    Ok(OpResult::Done)
}

/// Removes the `x` pair of a lease, if it has one.
pub(in crate::state::apply) fn unschedule_check(batch: &mut Batch, id: u64, lease: &Lease) {
    if lease.check_ms != NEVER {
        remove_due(batch, lease.check_ms, Due::Lease(id));
    }
}

/// LEASE-6: stops checking a lease that this partition has inherited in a split, because it receives no renewals.
pub(in crate::state::apply) fn forget_check(batch: &mut Batch, id: u64, lease: Lease) -> Result<(), StoreError> {
    unschedule_check(batch, id, &lease);
    batch.put(keys::lease(id), &Lease { check_ms: NEVER, ..lease })
}

/// Removes the `l` pair of a lease that has no keys.
pub(in crate::state::apply) fn erase_lease(batch: &mut Batch, key: &[u8], raw: &Bytes) -> Result<(), StoreError> {
    let id = keys::parse_lease(key).ok_or_else(|| StoreError::Damaged("invalid lease key".into()))?;
    unschedule_check(batch, id, &records::read(raw)?);
    batch.state.extension.leases = batch.state.extension.leases.saturating_sub(1);
    batch.remove(key.to_vec())
}

pub(in crate::state::apply) fn grant(
    batch: &mut Batch,
    id: u64,
    ttl_ms: u64,
    context: &ApplyContext,
) -> Result<OpResult, Abort> {
    check_lease_limit(batch)?;
    // The next restore must not remove a client's lease.
    batch.state.extension.is_written |= batch.state.partition.has_abandoned_restore;
    let user = batch.user.clone();
    add_lease(batch, id, ttl_ms, ttl_ms, user, context)?;
    Ok(OpResult::Done)
}

/// Adds a new lease with `remaining_ms` of its TTL left.
pub(in crate::state::apply) fn add_lease(
    batch: &mut Batch,
    id: u64,
    ttl_ms: u64,
    remaining_ms: u64,
    user: String,
    context: &ApplyContext,
) -> Result<(), StoreError> {
    let due_ms = due_after(&batch.state, remaining_ms);
    let state = &batch.state;
    // The partitions of a restore adopt its leases without telling the first one.
    let knows_adopters = !state.legacy().ignores_adopters()
        && state.etcd.is_none()
        && !(state.extension.is_restoring() && state.partition.range.is_some());
    // No earlier recovery can have lost one of this lease's adopters.
    let shared_at = state.partition.lease_marks.recoveries.last().map_or(Revision(0), |at| at.next());
    let sharing = knows_adopters.then(|| Sharing::Live(shared_at, Adopters::default()));
    let unix_ms = context.unix_ms + remaining_ms;
    let lease = Lease { ttl_ms, due_ms, unix_ms, check_ms: due_ms, has_expired: None, user, sharing };
    batch.put(keys::lease(id), &lease)?;
    add_due(batch, due_ms, Due::Lease(id));
    batch.state.extension.leases = batch.state.extension.leases.saturating_add(1);
    Ok(())
}

/// RESTORE-8: starts the end of a restored lease that has no time left, which is how a backup records one that was
/// ending. Its keys are still restored, and expire once the restore is complete.
pub(in crate::state::apply) fn end_restored(batch: &mut Batch, id: u64) -> Result<(), StoreError> {
    planted!(RestoreRevivesLease => return Ok(()));
    let Some(lease) = live_lease(batch, id)? else { return Ok(()) };
    if !shared_leases::begin_ending(batch, id, &lease, Ending::Expired)? {
        let now_ms = batch.state.extension.clock_ms;
        check_again(batch, id, Lease { has_expired: Some(true), ..lease }, now_ms)?;
    }
    Ok(())
}

/// Renews leases. Log order decides (LEASE-1): a renewal succeeds, however late, unless the lease's expiry or
/// revocation is already logged.
pub(in crate::state::apply) fn renew(
    batch: &mut Batch,
    leases: &[u64],
    context: &ApplyContext,
) -> Result<OpResult, StoreError> {
    let renew = |id: &u64| live_lease(batch, *id)?.map_or(Ok(0), |lease| extend(batch, *id, lease, context));
    Ok(OpResult::Renew { ttls_ms: leases.iter().map(renew).collect::<Result<_, _>>()? })
}

/// Resets a live lease to its full TTL, and returns that TTL.
pub(in crate::state::apply) fn extend(
    batch: &mut Batch,
    id: u64,
    mut lease: Lease,
    context: &ApplyContext,
) -> Result<u64, StoreError> {
    lease.due_ms = due_after(&batch.state, lease.ttl_ms);
    lease.unix_ms = context.unix_ms.saturating_add(lease.ttl_ms);
    batch.put(keys::lease(id), &lease)?;
    Ok(lease.ttl_ms)
}

pub(in crate::state::apply) fn revoke(batch: &mut Batch, id: u64) -> Result<OpResult, Abort> {
    let Some(lease) = live_lease(batch, id)? else {
        return Err(Abort::Rejected(Outcome::LeaseUnknown { lease: id }));
    };
    if let Some(blocked) = conflicts::check_closing(batch, &[id])? {
        return Err(blocked.into());
    }
    if shared_leases::begin_ending(batch, id, &lease, Ending::RevokedBy(batch.user.clone()))? {
        return Ok(OpResult::Done);
    }
    if let Some(blocked) = conflicts::check_ending(batch, id)? {
        return Err(blocked.into());
    }
    let is_removed = remove_lease(batch, id, Lease { has_expired: Some(false), ..lease })?;
    Ok(OpResult::Expire { more: !is_removed })
}

/// Returns whether a revocation may be waiting for the remaining keys of a lease that has no adopters. It responds once
/// nothing is due, so the lease must stay due even while one of those keys is held.
fn is_awaited(batch: &Batch, lease: &Lease) -> bool {
    lease.has_expired == Some(false)
        && matches!(lease.sharing, Some(Sharing::Ended(_)))
        && batch.state.partition.owns_leases()
}

/// Removes an expired or revoked lease and its keys. Returns `false` if keys remain for the next entry.
fn remove_lease(batch: &mut Batch, id: u64, mut lease: Lease) -> Result<bool, StoreError> {
    let cause = if lease.has_expired == Some(true) { Cause::Expiry } else { Cause::Request };
    let ended_at = lease.ended_at();
    unschedule_check(batch, id, &lease);
    let mut from = keys::leased(id, b"");
    let to = after_prefix(&from);
    let is_bulk = batch.state.etcd.is_some() && !batch.state.legacy().limits_etcd_deletes();
    'keys: loop {
        let mut attached = batch.range(from, to.clone(), LEASE_KEYS_BATCH_SIZE)?;
        for (pair, _) in &attached {
            let progress = if is_bulk && batch.written.is_large() {
                let end = first_key_beyond_entry(batch, id)?;
                bulk_delete::add_lease(batch, id, end.as_deref(), cause);
                if end.is_none() {
                    break 'keys;
                }
                Progress::Deferred
            } else {
                let key = keys::parse_leased(pair);
                let key = key.ok_or_else(|| StoreError::Damaged("invalid key in the lease index".into()))?;
                expire_key(batch, key, (cause, ended_at), |expiry| expiry.lease == id)?
            };
            if progress != Progress::Done {
                if ended_at.is_none()
                    && batch.state.etcd.is_none()
                    && !batch.state.legacy().omits_end_revision_of_leases()
                {
                    expiry_targets::track(batch, id)?;
                    lease.sharing = Some(Sharing::Ended(batch.state.clock));
                }
                let now_ms = batch.state.extension.clock_ms;
                lease.check_ms = match progress {
                    Progress::Elsewhere => {
                        expiry_elsewhere::report_lease(batch, id)?;
                        now_ms.saturating_add(expiry_elsewhere::RETRY_MS)
                    }
                    Progress::Held if !is_awaited(batch, &lease) => now_ms.saturating_add(HELD_RETRY_MS),
                    Progress::Done | Progress::Deferred | Progress::Held => lease.check_ms.min(now_ms),
                };
                add_due(batch, lease.check_ms, Due::Lease(id));
                batch.put(keys::lease(id), &lease)?;
                return Ok(false);
            }
        }
        let Some((last, _)) = attached.pop() else {
            break;
        };
        from = [&last[..], &[0]].concat();
    }
    if !shared_leases::remember_ended(batch, id, lease)? {
        batch.remove(keys::lease(id))?;
        batch.state.extension.leases = batch.state.extension.leases.saturating_sub(1);
    }
    Ok(true)
}

/// Returns whether deleting the keys of an etcd lease stays within a limit on their history, if there is one (ETCD-16).
pub(in crate::state::apply) fn history_fits(
    batch: &Batch,
    id: u64,
    bytes_max: Option<u64>,
) -> Result<bool, StoreError> {
    let Some(bytes_max) = bytes_max else { return Ok(true) };
    let mut bytes = 0;
    visit_sizes(batch, id, |key, value_bytes| {
        bytes += history_bytes(key, value_bytes);
        bytes <= bytes_max
    })?;
    Ok(bytes <= bytes_max)
}

/// WORK-1: returns the first key of an etcd lease that the next entry has to delete, if this one cannot delete all.
fn first_key_beyond_entry(batch: &Batch, id: u64) -> Result<Option<Vec<u8>>, StoreError> {
    planted!(WorkUnbounded => return Ok(None));
    if batch.state.legacy().has_unbounded_etcd_entries() {
        return Ok(None);
    }
    let (mut count, mut bytes, mut first) = (batch.written.writes.len() as u64, 0, None);
    visit_sizes(batch, id, |key, value_bytes| {
        (count, bytes) = (count + 1, bytes + key.len() as u64 + value_bytes);
        first = (count > work::DELETED_KEYS_MAX || bytes > work::BYTES_MAX).then(|| key.to_vec());
        first.is_none()
    })?;
    Ok(first)
}

/// Visits each key of a lease with the length of its value, until `visit` returns `false`.
fn visit_sizes(batch: &Batch, id: u64, mut visit: impl FnMut(&[u8], u64) -> bool) -> Result<(), StoreError> {
    let all = keys::leased(id, b"");
    batch.scan(all.clone(), after_prefix(&all), |pair, _| {
        let (key, mut value_bytes) = (&pair[all.len()..], 0);
        let current = keys::current(key);
        // Only the value's length is needed, which its pointer records.
        batch.scan_stored(current.clone(), Bound::Included(current), |current, raw| {
            (_, value_bytes) = Stored::current((current, raw)).load(batch.base(), true)?;
            Ok(false)
        })?;
        Ok(visit(key, value_bytes as u64))
    })
}

/// Returns whether a lease is due to expire, but the history of its keys exceeds the limit.
pub(super) fn lacks_space(batch: &Batch, id: u64, bytes_max: Option<u64>) -> Result<bool, StoreError> {
    let is_overdue = |lease: Lease| {
        lease.has_expired.is_none() && lease_end_ms(&batch.state, &lease) <= batch.state.extension.clock_ms
    };
    Ok(bytes_max.is_some()
        && batch.read(&keys::lease(id))?.is_some_and(is_overdue)
        && !history_fits(batch, id, bytes_max)?)
}

/// Moves the `x` pair of a lease to a later time. Returns `true`, because the present check is complete.
fn check_again(batch: &mut Batch, id: u64, lease: Lease, check_ms: u64) -> Result<bool, StoreError> {
    remove_due(batch, lease.check_ms, Due::Lease(id));
    add_due(batch, check_ms, Due::Lease(id));
    batch.put(keys::lease(id), &Lease { check_ms, ..lease })?;
    Ok(true)
}

/// Returns whether an entry's earlier writes leave too few for the keys of a native lease and their puts. The lease then
/// waits for the next entry, so that it is divided among revisions only if it is too large for one.
fn is_crowded_out(batch: &Batch, id: u64) -> Result<bool, StoreError> {
    if batch.state.legacy().divides_leases_to_fill_entries() || batch.state.etcd.is_some() || batch.written.is_empty() {
        return Ok(false);
    }
    let (all, room, mut writes) = (keys::leased(id, b""), batch.written.remaining_keys(), 0);
    let mut count = || {
        writes += 1;
        writes <= room
    };
    batch.scan(all.clone(), after_prefix(&all), |_, _| Ok(count()))?;
    expiry_targets::visit_sources(batch, id, |_, _| count())?;
    Ok(writes > room)
}

/// Checks a lease whose `x` pair is due. Returns `false` if the next entry must check it again.
pub(super) fn check_lease(batch: &mut Batch, id: u64, history_bytes_max: Option<u64>) -> Result<bool, StoreError> {
    let Some(mut lease) = batch.read::<Lease>(&keys::lease(id))? else {
        return Ok(true);
    };
    if lease.has_expired.is_none() && !batch.state.partition.owns_leases() {
        forget_check(batch, id, lease)?;
        return Ok(true);
    }
    // LEASE-1
    let mut end_ms = lease_end_ms(&batch.state, &lease);
    if lacks_space(batch, id, history_bytes_max)? {
        tracing::warn!(
            lease = format_args!("{id:x}"),
            "an etcd lease cannot expire yet: a member has too little disk space for the history of its keys; grow the \
             volume, or delete some of the keys and compact"
        );
        end_ms = batch.state.extension.clock_ms.saturating_add(POSTPONE_MS);
    }
    let is_renewed = end_ms > batch.state.extension.clock_ms;
    planted!(RenewalsIgnored => let is_renewed = false);
    if lease.has_expired.is_none() && is_renewed {
        return check_again(batch, id, lease, end_ms);
    }
    let retry_ms = batch.state.extension.clock_ms.saturating_add(HELD_RETRY_MS);
    if conflicts::check_closing(batch, &[id])?.is_some() {
        return check_again(batch, id, lease, retry_ms);
    }
    if lease.has_expired.is_none() && shared_leases::begin_ending(batch, id, &lease, Ending::Expired)? {
        return Ok(true);
    }
    if lease.has_expired.is_none() && is_crowded_out(batch, id)? {
        return Ok(false);
    }
    // TXN-2: the lease makes way for other expiries while one of its keys is held.
    if !is_awaited(batch, &lease) && conflicts::check_ending(batch, id)?.is_some() {
        return check_again(batch, id, lease, retry_ms);
    }
    lease.has_expired.get_or_insert(true);
    remove_lease(batch, id, lease)
}
