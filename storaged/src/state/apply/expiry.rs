//! TTLs and leases. They exist only in the replicated state: grants, renewals and expirations are log entries,
//! evaluated against logged time (ADR 41).
//!
//! An `x` pair schedules the next expiry check of a key or lease. A renewal does not move the lease's `x` pair; the
//! check reschedules it instead.

use super::batch::Batch;
use super::two_phase::conflicts;
use super::txn::Abort;
use super::write::{self, Cause};
use super::{ApplyContext, bulk_delete, expiry_elsewhere, expiry_targets, shared_leases};
use crate::state::error::StoreError;
use crate::state::keys::{self, Due};
use crate::state::read::stored::Stored;
use crate::state::records::footprint::Footprint;
use crate::state::records::{self, Adopters, Lease, NEVER, Sharing, StateRecord};
use crate::state::tree::after_prefix;
use bytes::Bytes;
use mareedb_ipc::wire::Revision;
use mareedb_ipc::wire::stable::command::{Item, OpResult, Outcome, PARTITION_LEVEL, SCALE_LEVEL, WATCH_LEVEL};
use mareedb_ipc::wire::stable::etcd::history_bytes;
use mareedb_ipc::wire::stable::expiry::{Expiry, KeyLifetime, OnExpiry};
use mareedb_ipc::wire::stable::shared_lease::Ending;
use mareedb_ipc::wire::stable::ticket::TICKET_LEVEL;
use mareedb_planted::planted;
use std::ops::Bound;

/// Grace period added to every TTL, for clients that count from the response rather than from their request.
const GRACE_MS: u64 = 500;
/// Grace period in BFT mode, where block time is only as accurate as the validators' clocks.
const BFT_GRACE_MS: u64 = 2 * mareedb_config::bounds::BFT_CLOCK_OFFSET_MS_MAX;
/// Maximum advance of the expiry clock per entry. A longer interval means that the group was stalled and clients could
/// not renew.
const STEP_MS_MAX: u64 = 15_000;
/// The same limit for the etcd group, whose leader logs the time at least once per second while it has a quorum.
const ETCD_STEP_MS_MAX: u64 = 1_500;
/// Maximum time that the holder of an etcd lease gets to reconnect after an outage or an election.
const RECONNECT_MS_MAX: u64 = 60_000;
/// Maximum number of leases per group. From format level 5, the etcd group has no limit.
const LEASES_MAX: u64 = 1_000_000;
/// Maximum number of `x` pairs that one entry checks.
const CHECKS_PER_ENTRY_MAX: usize = 4096;
/// Replaces [`CHECKS_PER_ENTRY_MAX`] where an entry ends with the first lease that has keys.
const ETCD_CHECKS_PER_ENTRY_MAX: usize = 64;
/// Maximum time to scan ahead for the next `x` pair. Overwritten keys leave tombstones, which are slow to skip.
const LOOK_AHEAD_MS: u64 = 5_000;
/// The delay after which an etcd lease is checked again if there was no disk space to end it.
const POSTPONE_MS: u64 = 30_000;
/// The delay after which a lease is checked again if a transaction holds it or one of its keys.
const HELD_RETRY_MS: u64 = 10;
/// Number of a lease's keys that are fetched at a time for removal.
const LEASE_KEYS_BATCH_SIZE: usize = 64;

/// The record of an adopted lease, which has no deadline of its own (LEASE-6).
pub(super) const ADOPTED: Lease = Lease {
    ttl_ms: 0,
    due_ms: NEVER,
    unix_ms: 0,
    check_ms: NEVER,
    has_expired: None,
    user: String::new(),
    sharing: None,
};

/// Advances the expiry clock by the elapsed time in an entry's stamp. The clock stops between two leaders (ADR 20), and
/// during a restore or a split.
pub(super) fn advance_clock(state: &mut StateRecord, elapsed_ms: u32) {
    if state.level >= WATCH_LEVEL && !state.extension.is_restoring() && !state.partition.is_frozen() {
        let step_ms_max = if state.is_scaled_etcd() { ETCD_STEP_MS_MAX } else { STEP_MS_MAX };
        let clock_ms = &mut state.extension.clock_ms;
        *clock_ms = clock_ms.saturating_add(u64::from(elapsed_ms).min(step_ms_max));
        if u64::from(elapsed_ms) > step_ms_max {
            record_interruption(state);
        }
    }
}

/// Records that etcd clients may have been unable to renew their leases until now.
pub(super) fn record_interruption(state: &mut StateRecord) {
    if let Some(etcd) = state.etcd.as_mut().filter(|_| state.level >= SCALE_LEVEL) {
        etcd.resumed_ms = state.extension.clock_ms;
    }
}

/// Returns the time on the expiry clock at which a lease ends unless it is renewed.
///
/// ETCD-15: an interruption restarts the TTL of an etcd lease, up to [`RECONNECT_MS_MAX`]. All interruptions since the
/// last renewal together add no more than that, so an abandoned lease still ends (LEASE-2).
pub(in crate::state) fn lease_end_ms(state: &StateRecord, lease: &Lease) -> u64 {
    let Some(etcd) = state.etcd.filter(|etcd| etcd.resumed_ms > 0) else { return lease.due_ms };
    let reconnect_ms = lease.ttl_ms.min(RECONNECT_MS_MAX);
    etcd.resumed_ms
        .saturating_add(reconnect_ms + GRACE_MS)
        .clamp(lease.due_ms, lease.due_ms.saturating_add(reconnect_ms))
}

/// LEASE-2: a leader change does not reset the deadlines of leases.
pub(super) fn on_new_leader(batch: &mut Batch) -> Result<(), StoreError> {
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

fn grace_ms(state: &StateRecord) -> u64 {
    if state.is_bft { BFT_GRACE_MS } else { GRACE_MS }
}

/// Returns the deadline, on the expiry clock, of a TTL that starts now.
pub(super) fn due_after(state: &StateRecord, ttl_ms: u64) -> u64 {
    state.extension.clock_ms.saturating_add(ttl_ms).saturating_add(grace_ms(state))
}

/// Returns the TTL that remains until the deadline `due_ms` when the expiry clock is at `clock_ms`.
pub(crate) fn remaining_ms(state: &StateRecord, due_ms: u64, clock_ms: u64) -> u64 {
    due_ms.saturating_sub(clock_ms).saturating_sub(grace_ms(state))
}

/// Returns a lease unless it is closed, has expired or was revoked, in which case some of its keys may still exist (LEASE-3).
pub(super) fn live_lease(batch: &Batch, id: u64) -> Result<Option<Lease>, StoreError> {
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
pub(super) fn for_new_version(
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

pub(super) fn add_due(batch: &mut Batch, at_ms: u64, target: Due<'_>) {
    batch.replace(keys::due(at_ms, target), None, Some(Bytes::new()));
    let state = &mut batch.state.extension;
    state.due_ms = if state.due_pairs == 0 { at_ms } else { state.due_ms.min(at_ms) };
    state.due_pairs = state.due_pairs.saturating_add(1);
}

pub(super) fn remove_due(batch: &mut Batch, at_ms: u64, target: Due<'_>) {
    batch.replace(keys::due(at_ms, target), Some(&Bytes::new()), None);
    let pairs = &mut batch.state.extension.due_pairs;
    *pairs = pairs.saturating_sub(1);
}

/// Adds a key to the expiry or lease index. Must be called when a version with this expiry is written.
pub(super) fn attach(batch: &mut Batch, key: &[u8], expiry: &Expiry) {
    let writes_another = expiry.on_expiry.as_ref().is_some_and(|put| put.key != key);
    batch.state.partition.has_on_expiry |= writes_another && batch.state.level >= PARTITION_LEVEL;
    expiry_targets::index(batch, key, expiry);
    match expiry.lease {
        0 => add_due(batch, expiry.due_ms, Due::Key(key)),
        lease => batch.replace(keys::leased(lease, key), None, Some(Bytes::new())),
    }
}

/// Removes a key from the expiry or lease index. Must be called when a version with this expiry is superseded.
pub(super) fn detach(batch: &mut Batch, key: &[u8], expiry: &Expiry) -> Result<(), StoreError> {
    match expiry.lease {
        0 => {
            let check_ms = expiry_elsewhere::take_check_ms(batch, key, expiry)?;
            remove_due(batch, check_ms, Due::Key(key));
        }
        lease => batch.replace(keys::leased(lease, key), Some(&Bytes::new()), None),
    }
    Ok(())
}

fn check_lease_limit(batch: &Batch) -> Result<(), Abort> {
    if batch.state.extension.leases >= LEASES_MAX && !batch.state.is_scaled_etcd() {
        return Err(Abort::invalid(format!("there are {LEASES_MAX} leases, and no more can be: revoke some")));
    }
    Ok(())
}

/// Adopts a lease owned by the first partition.
pub(super) fn adopt(batch: &mut Batch, id: u64) -> Result<OpResult, Abort> {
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
pub(super) fn expire_adopted(batch: &mut Batch, leases: &[u64]) -> Result<OpResult, Abort> {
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
            let live_at = batch.state.partition.lease_marks.recovery_of(&lease).or(shared_at);
            if live_at.is_some() {
                expiry_targets::track(batch, *id)?;
            }
            lease.sharing = live_at.or(lease.closed_at()).map(Sharing::Ended);
            (lease.has_expired, lease.check_ms) = (Some(true), batch.state.extension.clock_ms);
            add_due(batch, lease.check_ms, Due::Lease(*id));
            batch.put(keys::lease(*id), &lease)?;
        }
    }
    Ok(OpResult::Done)
}

/// Removes the `x` pair of a lease, if it has one.
pub(super) fn unschedule_check(batch: &mut Batch, id: u64, lease: &Lease) {
    if lease.check_ms != NEVER {
        remove_due(batch, lease.check_ms, Due::Lease(id));
    }
}

/// Removes the `l` pair of a lease that has no keys.
pub(super) fn erase_lease(batch: &mut Batch, key: &[u8], raw: &Bytes) -> Result<(), StoreError> {
    let id = keys::parse_lease(key).ok_or_else(|| StoreError::Damaged("invalid lease key".into()))?;
    unschedule_check(batch, id, &records::read(raw)?);
    batch.state.extension.leases = batch.state.extension.leases.saturating_sub(1);
    batch.remove(key.to_vec())
}

pub(super) fn grant(batch: &mut Batch, id: u64, ttl_ms: u64, context: &ApplyContext) -> Result<OpResult, Abort> {
    check_lease_limit(batch)?;
    // The next restore must not remove a client's lease.
    batch.state.extension.is_written |= batch.state.partition.has_abandoned_restore;
    let user = batch.user.clone();
    add_lease(batch, id, ttl_ms, ttl_ms, user, context)?;
    Ok(OpResult::Done)
}

/// Adds a new lease with `remaining_ms` of its TTL left.
pub(super) fn add_lease(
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
    let knows_adopters = state.level >= TICKET_LEVEL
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

/// Renews leases. Log order decides (LEASE-1): a renewal succeeds, however late, unless the lease's expiry or
/// revocation is already logged.
pub(super) fn renew(batch: &mut Batch, leases: &[u64], context: &ApplyContext) -> Result<OpResult, StoreError> {
    let renew = |id: &u64| live_lease(batch, *id)?.map_or(Ok(0), |lease| extend(batch, *id, lease, context));
    Ok(OpResult::Renew { ttls_ms: leases.iter().map(renew).collect::<Result<_, _>>()? })
}

/// Resets a live lease to its full TTL, and returns that TTL.
pub(super) fn extend(batch: &mut Batch, id: u64, mut lease: Lease, context: &ApplyContext) -> Result<u64, StoreError> {
    lease.due_ms = due_after(&batch.state, lease.ttl_ms);
    lease.unix_ms = context.unix_ms.saturating_add(lease.ttl_ms);
    batch.put(keys::lease(id), &lease)?;
    Ok(lease.ttl_ms)
}

pub(super) fn revoke(batch: &mut Batch, id: u64) -> Result<OpResult, Abort> {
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

/// The result of an attempt to expire a key or a lease.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Progress {
    Done,
    /// The entry has reached a limit, so the next one must continue.
    Deferred,
    /// A transaction holds the key or its target.
    Held,
    /// The key's target is in another partition ([`expiry_elsewhere`]).
    Elsewhere,
}

impl Progress {
    fn done_if(is_done: bool) -> Progress {
        if is_done { Progress::Done } else { Progress::Deferred }
    }
}

/// Expires a key and performs its `on_expiry` put.
///
/// `ended_at` is the revision at which the key's lease ended, if other entries may have followed that.
fn expire_key(
    batch: &mut Batch,
    key: &[u8],
    (cause, ended_at): (Cause, Option<Revision>),
    matches_expiry: impl Fn(&Expiry) -> bool,
) -> Result<Progress, StoreError> {
    if !batch.state.partition.owns(key) {
        // The key expires in the partition that owns it now.
        if let Some(raw) = batch.get(&keys::current(key))? {
            write::remove_foreign(batch, key, &raw)?;
        }
        return Ok(Progress::Done);
    }
    let version = write::current(batch, key)?;
    let written_at = version.as_ref().map(|version| version.modified).unwrap_or_default();
    if version
        .as_ref()
        .and_then(|it| it.expiry.as_deref())
        .is_some_and(|it| expiry_elsewhere::applies_to(&batch.state, it))
    {
        return Ok(Progress::Elsewhere);
    }
    let parts = version.and_then(|version| version.value.zip(version.expiry));
    let Some((value, expiry)) = parts.filter(|(_, expiry)| matches_expiry(expiry)) else {
        // The `on_expiry` put of another key has just overwritten this one.
        return Ok(Progress::Done);
    };
    let target = expiry.on_expiry.as_ref().map(|put| &put.key[..]);
    let is_held = conflicts::check_write(batch, || Footprint::writing([key].into_iter().chain(target)))?.is_some();
    planted!(ExpiryIgnoresHolds => let is_held = false);
    if is_held {
        return Ok(Progress::Held);
    }
    // Behave as if this key had expired first and its put had been overwritten. Otherwise thousands of keys with the
    // same target would need one entry each.
    let mut expiry_put = expiry.on_expiry.filter(|put| !batch.written.put_on_expiry.contains(&put.key));
    planted!(OnExpiryOverwrites => let ended_at = None);
    // LEASE-9: the same holds if the target was changed after the lease had ended, perhaps by the holder's successor.
    if let Some((put, ended_at)) = expiry_put.as_ref().zip(ended_at)
        && expiry_targets::is_changed_after(batch, &put.key, ended_at)?
    {
        expiry_put = None;
    }
    if batch.written.is_full() || expiry_put.as_ref().is_some_and(|put| batch.written.contains(&put.key)) {
        return Ok(Progress::Deferred);
    }
    if expiry_put.as_ref().is_none_or(|put| put.key != key) {
        write::delete(batch, &Bytes::copy_from_slice(key), cause)?;
        expiry_targets::on_deleted(batch, key, written_at)?;
    }
    if let Some(put) = expiry_put {
        write::put(batch, &put.key, &put.value.unwrap_or(value), None, cause)?;
        if put.key != key {
            batch.written.put_on_expiry.insert(put.key);
        }
    }
    Ok(Progress::Done)
}

/// Returns whether a revocation may be waiting for the remaining keys of a lease that has no adopters. It responds once
/// nothing is due, so the lease must stay due even while one of those keys is held.
fn is_awaited(batch: &Batch, lease: &Lease) -> bool {
    lease.has_expired == Some(false)
        && matches!(lease.sharing, Some(Sharing::Ended(_)))
        && batch.state.partition.owns_leases()
}

/// Removes an expired or revoked lease and its keys. Returns `false` if keys remain for the next entry.
pub(super) fn remove_lease(batch: &mut Batch, id: u64, mut lease: Lease) -> Result<bool, StoreError> {
    let cause = if lease.has_expired == Some(true) { Cause::Expiry } else { Cause::Request };
    let ended_at = lease.ended_at();
    unschedule_check(batch, id, &lease);
    let mut from = keys::leased(id, b"");
    let to = after_prefix(&from);
    'keys: loop {
        let mut attached = batch.range(from, to.clone(), LEASE_KEYS_BATCH_SIZE)?;
        for (pair, _) in &attached {
            if batch.state.is_scaled_etcd() && batch.written.is_large() {
                bulk_delete::add_lease(batch, id, cause);
                break 'keys;
            }
            let key =
                keys::parse_leased(pair).ok_or_else(|| StoreError::Damaged("invalid key in the lease index".into()))?;
            let progress = expire_key(batch, key, (cause, ended_at), |expiry| expiry.lease == id)?;
            if progress != Progress::Done {
                if ended_at.is_none() && batch.state.level >= TICKET_LEVEL && batch.state.etcd.is_none() {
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
pub(super) fn history_fits(batch: &Batch, id: u64, bytes_max: Option<u64>) -> Result<bool, StoreError> {
    let Some(bytes_max) = bytes_max else { return Ok(true) };
    let (all, mut bytes) = (keys::leased(id, b""), 0);
    batch.scan(all.clone(), after_prefix(&all), |pair, _| {
        let key = &pair[all.len()..];
        let current = keys::current(key);
        // Only the value's length is needed, which its pointer records.
        batch.scan_stored(current.clone(), Bound::Included(current), |current, raw| {
            let (_, value_bytes) = Stored::current((current, raw)).load(batch.base(), true)?;
            bytes += history_bytes(key, value_bytes as u64);
            Ok(false)
        })?;
        Ok(bytes <= bytes_max)
    })?;
    Ok(bytes <= bytes_max)
}

/// Returns whether a lease is due to expire, but the history of its keys exceeds the limit.
fn lacks_space(batch: &Batch, id: u64, bytes_max: Option<u64>) -> Result<bool, StoreError> {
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

/// Checks a lease whose `x` pair is due. Returns `false` if the next entry must check it again.
fn check_lease(batch: &mut Batch, id: u64, history_bytes_max: Option<u64>) -> Result<bool, StoreError> {
    let Some(mut lease) = batch.read::<Lease>(&keys::lease(id))? else {
        return Ok(true);
    };
    if lease.has_expired.is_none() && !batch.state.partition.owns_leases() {
        // LEASE-6: this partition inherited the lease in a split and does not receive its renewals.
        unschedule_check(batch, id, &lease);
        lease.check_ms = NEVER;
        batch.put(keys::lease(id), &lease)?;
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
    // TXN-2: the lease makes way for other expiries while one of its keys is held.
    if !is_awaited(batch, &lease) && conflicts::check_ending(batch, id)?.is_some() {
        return check_again(batch, id, lease, retry_ms);
    }
    lease.has_expired.get_or_insert(true);
    remove_lease(batch, id, lease)
}

/// Expires the keys and leases that are due, up to the limits for one entry. An etcd lease whose keys need more
/// history than `history_bytes_max` stays alive. If that limit `is_share` of the space, the lease also stays due.
pub(super) fn expire_due(
    batch: &mut Batch,
    history_bytes_max: Option<u64>,
    is_share: bool,
) -> Result<OpResult, StoreError> {
    let state = &batch.state.extension;
    let now_ms = state.clock_ms;
    if state.due_pairs == 0 || state.due_ms > now_ms {
        return Ok(OpResult::Expire { more: false });
    }
    let mut next_ms = now_ms.saturating_add(LOOK_AHEAD_MS);
    let to = Bound::Excluded(keys::due_from(next_ms));
    // ETCD-13: each etcd lease ends in a revision of its own.
    let ends_one = batch.state.is_scaled_etcd();
    planted!(LeasesShareRevision => let ends_one = false);
    let checks_max = if ends_one { ETCD_CHECKS_PER_ENTRY_MAX } else { CHECKS_PER_ENTRY_MAX };
    let pairs = batch.range(keys::due_from(state.due_ms), to, checks_max + 1)?;
    // Any `x` pair added below may lower this value again.
    batch.state.extension.due_ms = next_ms;
    let (mut needs_all_space, mut held_ms) = (false, NEVER);
    for (number, (pair, _)) in pairs.iter().enumerate() {
        let (at_ms, target) =
            keys::parse_due(pair).ok_or_else(|| StoreError::Damaged("invalid key in the expiry index".into()))?;
        let progress = match target {
            _ if at_ms > now_ms || number == checks_max || batch.written.is_full() => Progress::Deferred,
            _ if ends_one && !batch.written.is_empty() => Progress::Deferred,
            Due::Key(key) => expire_key(batch, key, (Cause::Expiry, None), |it| (it.lease, it.due_ms) == (0, at_ms))?,
            Due::Lease(id) if is_share => {
                needs_all_space = lacks_space(batch, id, history_bytes_max)?;
                Progress::done_if(!needs_all_space && check_lease(batch, id, None)?)
            }
            Due::Lease(id) => Progress::done_if(check_lease(batch, id, history_bytes_max)?),
        };
        match (progress, target) {
            (Progress::Done, _) => {}
            (Progress::Held, _) => held_ms = held_ms.min(at_ms),
            (Progress::Elsewhere, Due::Key(key)) if expiry_elsewhere::report(batch, key)? => {
                expiry_elsewhere::postpone(batch, key, at_ms)?
            }
            (Progress::Deferred | Progress::Elsewhere, _) => {
                next_ms = at_ms;
                break;
            }
        }
    }
    let state = &mut batch.state.extension;
    state.due_ms = state.due_ms.min(next_ms);
    // A held key stays due, but another entry right away would find it held again.
    let more = state.due_ms <= now_ms && !needs_all_space;
    state.due_ms = state.due_ms.min(held_ms);
    Ok(OpResult::Expire { more })
}
