//! Leases whose keys lie in several partitions (ADR 58).
//!
//! The first partition records which ranges adopt a lease. When the lease expires or is revoked, it is closed there and
//! then in each adopter. Only after that (LEASE-8) does one transaction delete its keys and end it (LEASE-11).

use super::batch::Batch;
use super::expiry::{self, add_due, forget_check, live_lease, unschedule_check};
use super::two_phase::conflicts;
use super::txn::Abort;
use super::{closed_keys, expiry_elsewhere, expiry_targets};
use crate::state::error::StoreError;
use crate::state::keys::{self, Due};
use crate::state::legacy::Legacy;
use crate::state::records::{self, Adopters, Lease, LeaseMarks, NEVER, Sharing, StateRecord};
use crate::state::tree::after_prefix;
use bytes::Bytes;
use mareedb_ipc::wire::Revision;
use mareedb_ipc::wire::stable::command::{OpResult, Outcome};
use mareedb_ipc::wire::stable::log::KeyRange;
use mareedb_ipc::wire::stable::partition::BOUNDARY_BYTES_MAX;
use mareedb_ipc::wire::stable::shared_lease::{ADOPTION_MS, Ending, LeaseStep};
use mareedb_planted::planted;
use std::ops::Bound;

/// The time of the `x` pair of a lease that waits for its adopters. The pair never becomes due, and serves as an index.
pub(in crate::state) const ENDING_MS: u64 = NEVER - 1;
/// Maximum number of leases that one sweep entry visits.
const INHERITED_PER_ENTRY_MAX: usize = if cfg!(test) { 2 } else { 1_024 };

fn is_long_ago(at: Revision, now: Revision) -> bool {
    now.unix_ms() > at.unix_ms() + ADOPTION_MS
}

fn unknown(lease: u64) -> Abort {
    Abort::Rejected(Outcome::LeaseUnknown { lease })
}

pub(super) fn run(batch: &mut Batch, step: &LeaseStep) -> Result<OpResult, Abort> {
    let now = batch.state.clock;
    let Some(own) = batch.state.partition.range.clone().filter(|_| batch.state.uses_tickets()) else {
        return Err(Abort::Rejected(Outcome::Unsupported));
    };
    match (step, batch.state.partition.owns_leases()) {
        (LeaseStep::Share { lease: id, range }, true) => {
            let lease = live_lease(batch, *id)?.ok_or_else(|| unknown(*id))?;
            let mut adopters = recorded_adopters(&lease, &batch.state.partition.lease_marks, &own.end);
            adopters.add(range.clone());
            batch.put(keys::lease(*id), &Lease { sharing: Some(Sharing::Live(now, adopters)), ..lease })?;
        }
        (LeaseStep::Adopt { lease: id, shared_at }, false) => {
            planted!(LateAdoption => return expiry::adopt(batch, *id));
            if may_precede_lost_entry(&mut batch.state, *shared_at) || is_long_ago(*shared_at, now) {
                return Err(unknown(*id));
            }
            expiry::adopt(batch, *id)?;
            let sharing = Some(Sharing::Live(*shared_at, Adopters::default()));
            batch.put(keys::lease(*id), &Lease { sharing, ..expiry::ADOPTED })?;
        }
        (LeaseStep::Close { leases }, owns_leases) => {
            if !owns_leases {
                if let Some(blocked) = conflicts::check_closing(batch, leases)? {
                    return Err(blocked.into());
                }
                leases.iter().try_for_each(|id| close(batch, *id))?;
            }
            return Ok(OpResult::LeasesClosed(Box::new(closed_keys::list(batch, leases, &own)?)));
        }
        (LeaseStep::Release { leases }, false) => return Ok(release(batch, leases, &own.start, &own.end)?),
        (LeaseStep::Narrow { leases, range, released_at }, true) => {
            leases.iter().try_for_each(|id| narrow(batch, *id, range, *released_at, &own.end))?
        }
        _ => return Err(Abort::Rejected(Outcome::Unsupported)),
    }
    Ok(OpResult::Done)
}

/// Removes the record of a lease, if there is one.
fn erase(batch: &mut Batch, id: u64) -> Result<(), StoreError> {
    let key = keys::lease(id);
    batch.get(&key)?.map_or(Ok(()), |raw| expiry::erase_lease(batch, &key, &raw))
}

/// Undoes the adoption of the leases that have no keys in `[start, end)`. A recent one stays, because the write that
/// needs it may still be in flight.
fn release(batch: &mut Batch, ids: &[u64], start: &[u8], end: &[u8]) -> Result<OpResult, StoreError> {
    let (mut leases, now) = (Vec::new(), batch.state.clock);
    for &id in ids {
        let lease = batch.read::<Lease>(&keys::lease(id))?;
        let to =
            if end.is_empty() { after_prefix(&keys::leased(id, b"")) } else { Bound::Excluded(keys::leased(id, end)) };
        if lease.is_none_or(|lease| lease.is_live() && is_long_ago(lease.shared_at(), now))
            && !batch.state.holds.has_lease(id)
            && batch.range(keys::leased(id, start), to, 1)?.is_empty()
        {
            erase(batch, id)?;
            leases.push(id);
        }
    }
    Ok(OpResult::LeasesReleased { leases })
}

/// Removes a range from the adopters of a live lease.
fn narrow(
    batch: &mut Batch,
    id: u64,
    range: &(Bytes, Bytes),
    released_at: Revision,
    first_end: &Bytes,
) -> Result<(), StoreError> {
    let Some(lease) = live_lease(batch, id)? else { return Ok(()) };
    let marks = &batch.state.partition.lease_marks;
    let mut adopters = recorded_adopters(&lease, marks, first_end);
    if marks.recovery_of(&lease).is_some() {
        // Any lost `Share` precedes this entry, so a later release can be compared with its revision.
        let sharing = Some(Sharing::Live(batch.state.clock, adopters));
        return batch.put(keys::lease(id), &Lease { sharing, ..lease });
    }
    // LEASE-10: no `Share` so far can permit an adoption after the release, and a later one adds the range again.
    let is_final = is_long_ago(lease.shared_at(), released_at);
    planted!(AdopterDroppedEarly => let is_final = true);
    if is_final {
        adopters.remove(range);
        batch.put(keys::lease(id), &Lease { sharing: Some(Sharing::Live(lease.shared_at(), adopters)), ..lease })?;
    }
    Ok(())
}

/// Records a recovery, which outdates all live leases ([`LeaseMarks::recovery_of`]).
pub(super) fn on_recovery(state: &mut StateRecord) {
    if !state.legacy().ignores_recoveries() {
        outdate_leases(state);
    }
}

/// LEASE-10: outdates the leases that were adopted below format level 5. That level cannot record a recovery, in which
/// the partition may have lost an earlier raise, and a `Release` after it.
pub(super) fn on_raise(state: &mut StateRecord, level: u32) {
    let has_adopted = state.etcd.is_none() && !state.partition.owns_leases() && state.extension.leases > 0;
    if has_adopted && state.legacy().ends_at(level, Legacy::ignores_recoveries) {
        outdate_leases(state);
    }
}

fn outdate_leases(state: &mut StateRecord) {
    let marks = &mut state.partition.lease_marks;
    marks.recoveries.push(state.clock);
    marks.resumed_at = None;
}

/// LEASE-8: returns whether a recovery may have lost a `Close` that followed a `Share`. The lost revisions are
/// unknown, so this holds for the first adoption after a recovery, and for any that was permitted before that one.
fn may_precede_lost_entry(state: &mut StateRecord, shared_at: Revision) -> bool {
    let marks = &mut state.partition.lease_marks;
    !marks.recoveries.is_empty() && shared_at <= *marks.resumed_at.get_or_insert(state.clock)
}

/// Returns the shortest prefix of a key that is certain to be in the same partition.
fn locator(key: &[u8]) -> Bytes {
    Bytes::copy_from_slice(&key[..key.len().min(BOUNDARY_BYTES_MAX)])
}

/// Records that a split has moved one of a lease's keys out of the first partition.
pub(super) fn on_key_moved(batch: &mut Batch, id: u64, key: &[u8]) -> Result<(), StoreError> {
    if batch.state.uses_tickets()
        && batch.state.partition.owns_leases()
        && let Some(mut lease) = batch.read::<Lease>(&keys::lease(id))?
        && let Some(Sharing::Live(_, adopters) | Sharing::Ending(_, adopters, _)) = &mut lease.sharing
    {
        let start = locator(key);
        let end = [&start[..], &[0]].concat().into();
        adopters.add((start, end));
        batch.put(keys::lease(id), &lease)?;
    }
    Ok(())
}

/// Returns the adopters that the first partition has recorded, or else all keys from its end on.
fn recorded_adopters(lease: &Lease, marks: &LeaseMarks, first_end: &Bytes) -> Adopters {
    match &lease.sharing {
        Some(Sharing::Live(_, adopters) | Sharing::Ending(_, adopters, _)) if marks.recovery_of(lease).is_none() => {
            adopters.clone()
        }
        _ => Adopters(vec![(first_end.clone(), Bytes::new())]),
    }
}

/// Returns the ranges beyond `first_end`, the end of the first partition, in which a lease may have keys. `first_pair`
/// returns the key of the first pair in a range of the tree.
pub(in crate::state) fn adopters_of(
    (id, lease): (u64, &Lease),
    marks: &LeaseMarks,
    first_end: &Bytes,
    first_pair: impl FnOnce(Vec<u8>, Bound<Vec<u8>>) -> Result<Option<Vec<u8>>, StoreError>,
) -> Result<Adopters, StoreError> {
    if first_end.is_empty() {
        return Ok(Adopters::default());
    }
    let mut adopters = recorded_adopters(lease, marks, first_end);
    // The sweep after a split may not have reached all of the lease's keys yet.
    let unswept = first_pair(keys::leased(id, first_end), after_prefix(&keys::leased(id, b"")))?;
    if let Some(key) = unswept.as_deref().and_then(keys::parse_leased) {
        adopters.add((locator(key), Bytes::new()));
    }
    Ok(adopters)
}

fn first_pair(batch: &Batch, from: Vec<u8>, to: Bound<Vec<u8>>) -> Result<Option<Vec<u8>>, StoreError> {
    Ok(batch.range(from, to, 1)?.pop().map(|(key, _)| key))
}

/// Closes a live lease in the first partition if it has adopters, or keys that expire elsewhere. Returns `false` if it
/// can end immediately instead.
pub(super) fn begin_ending(batch: &mut Batch, id: u64, lease: &Lease, ending: Ending) -> Result<bool, StoreError> {
    let partition = &batch.state.partition;
    let Some(range) = partition.range.as_ref().filter(|_| batch.state.uses_tickets() && partition.owns_leases()) else {
        return Ok(false);
    };
    let adopters =
        adopters_of((id, lease), &partition.lease_marks, &range.end, |from, to| first_pair(batch, from, to))?;
    planted!(AdoptersNotAwaited => return Ok(false));
    if adopters.0.is_empty() && expiry_elsewhere::keys_of_lease(batch, id, 1)?.is_empty() {
        return Ok(false);
    }
    unschedule_check(batch, id, lease);
    add_due(batch, ENDING_MS, Due::Lease(id));
    let sharing = Some(Sharing::Ending(batch.state.clock, adopters, ending));
    // Reads must not promise the rest of a revoked lease's TTL.
    let unix_ms = lease.unix_ms.min(batch.state.clock.unix_ms());
    batch.put(keys::lease(id), &Lease { unix_ms, check_ms: ENDING_MS, sharing, ..lease.clone() })?;
    Ok(true)
}

/// Closes a lease in an adopter. A lease that it does not have is recorded too, because its adoption may be in flight.
fn close(batch: &mut Batch, id: u64) -> Result<(), StoreError> {
    let mut closed_at = batch.state.clock;
    match batch.read::<Lease>(&keys::lease(id))? {
        Some(lease) if !lease.is_live() => return Ok(()),
        Some(lease) => {
            unschedule_check(batch, id, &lease);
            // LEASE-9: this step may be a delayed repetition, of an end that the partition has lost.
            closed_at = batch.state.partition.lease_marks.recovery_of(&lease).unwrap_or(closed_at);
        }
        None => batch.state.extension.leases += 1,
    }
    batch.put(keys::lease(id), &Lease { sharing: Some(Sharing::Closed(closed_at)), ..expiry::ADOPTED })
}

/// Returns whether the first partition has closed all of these leases, and ended none.
pub(super) fn are_ending(batch: &Batch, ids: &[u64]) -> Result<bool, StoreError> {
    for id in ids {
        if batch.read::<Lease>(&keys::lease(*id))?.and_then(|lease| lease.closed_at()).is_none() {
            return Ok(false);
        }
    }
    Ok(true)
}

/// LEASE-11: ends closed leases in the first partition, at the revision of the transaction that deletes their last
/// keys. The next expiry check removes the records, and any copies of those keys that a split has left behind.
pub(super) fn end(batch: &mut Batch, ids: &[u64]) -> Result<(), StoreError> {
    for &id in ids {
        let Some(lease) = batch.read::<Lease>(&keys::lease(id))? else { continue };
        let Some(Sharing::Ending(.., ending)) = &lease.sharing else { continue };
        let (has_expired, check_ms) = (Some(*ending == Ending::Expired), batch.state.extension.clock_ms);
        unschedule_check(batch, id, &lease);
        add_due(batch, check_ms, Due::Lease(id));
        expiry_targets::track(batch, id)?;
        let sharing = Some(Sharing::Committed(batch.state.clock));
        batch.put(keys::lease(id), &Lease { unix_ms: 0, check_ms, has_expired, sharing, ..lease })?;
    }
    Ok(())
}

/// Keeps the record of an ended lease whose keys are gone from this partition: in the first one while its revocation
/// may ask for the revision, and in another while an adoption may still arrive. Returns `false` if it can be removed.
pub(super) fn remember_ended(batch: &mut Batch, id: u64, mut lease: Lease) -> Result<bool, StoreError> {
    let is_needed = !batch.state.partition.owns_leases()
        || (matches!(lease.sharing, Some(Sharing::Committed(_))) && lease.has_expired == Some(false));
    if !is_needed || lease.ended_at().is_none_or(|at| is_long_ago(at, batch.state.clock)) {
        return Ok(false);
    }
    lease.check_ms = batch.state.extension.clock_ms + ADOPTION_MS + 1_000;
    add_due(batch, lease.check_ms, Due::Lease(id));
    batch.put(keys::lease(id), &lease)?;
    Ok(true)
}

/// Visits the next chunk of the leases that a split has copied from the first partition, so that they do not keep this
/// one awake. It releases those without keys here, and stops checking the others. Returns `false` if there may be more.
pub(super) fn sweep_inherited(batch: &mut Batch, range: &KeyRange) -> Result<bool, StoreError> {
    if !batch.state.uses_tickets() || batch.state.partition.owns_leases() {
        return Ok(true);
    }
    let from = keys::lease(batch.state.partition.lease_marks.unswept_from);
    let pairs = batch.range(from, after_prefix(b"l"), INHERITED_PER_ENTRY_MAX)?;
    let mut next = 0;
    for (key, raw) in &pairs {
        let id = keys::parse_lease(key).ok_or_else(|| StoreError::Damaged("invalid lease key".into()))?;
        let lease: Lease = records::read(raw)?;
        if lease.has_expired.is_none() && lease.ttl_ms != expiry::ADOPTED.ttl_ms {
            forget_check(batch, id, lease)?;
            release(batch, &[id], &range.start, &range.end)?;
        }
        next = id.saturating_add(1);
    }
    let is_done = pairs.len() < INHERITED_PER_ENTRY_MAX;
    batch.state.partition.lease_marks.unswept_from = if is_done { 0 } else { next };
    Ok(is_done)
}
