//! Leases whose keys lie in several partitions (ADR 58).
//!
//! The first partition records which ranges adopt a lease. When the lease expires or is revoked, it is closed there and
//! then in each adopter. Only after that does any partition remove its keys (LEASE-8).

use super::batch::Batch;
use super::expiry::{self, add_due, live_lease, unschedule_check};
use super::txn::Abort;
use crate::state::error::StoreError;
use crate::state::keys::{self, Due};
use crate::state::records::{Adopters, Lease, NEVER, Sharing};
use crate::state::tree::after_prefix;
use bytes::Bytes;
use mareedb_ipc::wire::Revision;
use mareedb_ipc::wire::stable::command::{OpResult, Outcome};
use mareedb_ipc::wire::stable::partition::BOUNDARY_BYTES_MAX;
use mareedb_ipc::wire::stable::shared_lease::{Ending, LeaseStep};
use mareedb_planted::planted;

/// The time of the `x` pair of a lease that waits for its adopters. The pair never becomes due, and serves as an index.
pub(in crate::state) const ENDING_MS: u64 = NEVER - 1;
/// The time after which a `Share` step no longer permits an adoption, and for which an adopter remembers an ended
/// lease. Both are measured in revisions, which follow real time, so no adoption can outlast that memory.
const ADOPTION_MS: u64 = 10_000;

fn is_long_ago(at: Revision, batch: &Batch) -> bool {
    batch.state.clock.unix_ms() > at.unix_ms() + ADOPTION_MS
}

fn unknown(lease: u64) -> Abort {
    Abort::Rejected(Outcome::LeaseUnknown { lease })
}

pub(super) fn run(batch: &mut Batch, step: &LeaseStep) -> Result<OpResult, Abort> {
    match (step, batch.state.partition.owns_leases()) {
        _ if !batch.state.uses_tickets() => return Err(Abort::Rejected(Outcome::Unsupported)),
        (LeaseStep::Share { lease: id, range }, true) => {
            let lease = live_lease(batch, *id)?.ok_or_else(|| unknown(*id))?;
            add_adopter(batch, *id, lease, range.clone())?;
        }
        (LeaseStep::Adopt { lease, shared_at }, false) => {
            planted!(LateAdoption => return expiry::adopt(batch, *lease));
            if is_long_ago(*shared_at, batch) {
                return Err(unknown(*lease));
            }
            return expiry::adopt(batch, *lease);
        }
        (LeaseStep::Close { leases }, false) => leases.iter().try_for_each(|id| close(batch, *id))?,
        (LeaseStep::End { leases, has_expired, ended_at }, owns_leases) if owns_leases == ended_at.is_none() => {
            return Ok(end(batch, leases, *has_expired, *ended_at)?);
        }
        _ => return Err(Abort::Rejected(Outcome::Unsupported)),
    }
    Ok(OpResult::Done)
}

fn add_adopter(batch: &mut Batch, id: u64, mut lease: Lease, range: (Bytes, Bytes)) -> Result<(), StoreError> {
    if let Some(Sharing::Live(adopters) | Sharing::Ending(_, adopters, _)) = &mut lease.sharing {
        adopters.add(range);
        batch.put(keys::lease(id), &lease)?;
    }
    Ok(())
}

/// Returns the shortest prefix of a key that is certain to be in the same partition.
fn locator(key: &[u8]) -> Bytes {
    Bytes::copy_from_slice(&key[..key.len().min(BOUNDARY_BYTES_MAX)])
}

/// Records that a split has moved one of a lease's keys out of the first partition.
pub(super) fn on_key_moved(batch: &mut Batch, id: u64, key: &[u8]) -> Result<(), StoreError> {
    if batch.state.uses_tickets()
        && batch.state.partition.owns_leases()
        && let Some(lease) = batch.read::<Lease>(&keys::lease(id))?
    {
        let start = locator(key);
        let end = [&start[..], &[0]].concat().into();
        add_adopter(batch, id, lease, (start, end))?;
    }
    Ok(())
}

/// Returns the ranges beyond `first_end`, the end of the first partition, in which a lease may have keys. `first_pair`
/// returns the key of the first pair in a range of the tree.
pub(in crate::state) fn adopters_of(
    (id, lease): (u64, &Lease),
    first_end: &Bytes,
    first_pair: impl FnOnce(Vec<u8>, std::ops::Bound<Vec<u8>>) -> Result<Option<Vec<u8>>, StoreError>,
) -> Result<Adopters, StoreError> {
    let mut adopters = match &lease.sharing {
        _ if first_end.is_empty() => return Ok(Adopters::default()),
        Some(Sharing::Live(adopters) | Sharing::Ending(_, adopters, _)) => adopters.clone(),
        _ => return Ok(Adopters(vec![(first_end.clone(), Bytes::new())])),
    };
    // The sweep after a split may not have reached all of the lease's keys yet.
    let unswept = first_pair(keys::leased(id, first_end), after_prefix(&keys::leased(id, b"")))?;
    if let Some(key) = unswept.as_deref().and_then(keys::parse_leased) {
        adopters.add((locator(key), Bytes::new()));
    }
    Ok(adopters)
}

/// Closes a live lease in the first partition if it has adopters. Returns `false` if it can end immediately instead.
pub(super) fn begin_ending(batch: &mut Batch, id: u64, lease: &Lease, ending: Ending) -> Result<bool, StoreError> {
    let partition = &batch.state.partition;
    let Some(range) = partition.range.as_ref().filter(|_| batch.state.uses_tickets() && partition.owns_leases()) else {
        return Ok(false);
    };
    let first_pair = |from, to| Ok(batch.range(from, to, 1)?.pop().map(|(key, _)| key));
    let adopters = adopters_of((id, lease), &range.end, first_pair)?;
    planted!(AdoptersNotAwaited => return Ok(false));
    if adopters.0.is_empty() {
        return Ok(false);
    }
    unschedule_check(batch, id, lease);
    add_due(batch, ENDING_MS, Due::Lease(id));
    let sharing = Some(Sharing::Ending(batch.state.clock, adopters, ending));
    batch.put(keys::lease(id), &Lease { check_ms: ENDING_MS, sharing, ..lease.clone() })?;
    Ok(true)
}

/// Closes a lease in an adopter. A lease that it does not have is recorded too, because its adoption may be in flight.
fn close(batch: &mut Batch, id: u64) -> Result<(), StoreError> {
    match batch.read::<Lease>(&keys::lease(id))? {
        Some(lease) if lease.has_expired.is_some() || lease.closed_at().is_some() => return Ok(()),
        Some(lease) => unschedule_check(batch, id, &lease),
        None => batch.state.extension.leases += 1,
    }
    batch.put(keys::lease(id), &Lease { sharing: Some(Sharing::Closed(batch.state.clock)), ..expiry::ADOPTED })
}

/// Removes the keys of closed leases, as far as one entry may.
fn end(batch: &mut Batch, ids: &[u64], has_expired: bool, ended_at: Option<Revision>) -> Result<OpResult, StoreError> {
    let (mut leases, mut more) = (Vec::new(), false);
    let sharing = Some(Sharing::Ended(ended_at.unwrap_or(batch.state.clock)));
    for id in ids {
        if let Some(lease) = batch.read::<Lease>(&keys::lease(*id))?.filter(|lease| lease.closed_at().is_some()) {
            let ended = Lease { has_expired: Some(has_expired), sharing: sharing.clone(), ..lease };
            more |= !expiry::remove_lease(batch, *id, ended)?;
            leases.push(*id);
        }
    }
    Ok(OpResult::LeasesEnded { leases, more })
}

/// Keeps the record of an ended lease, whose keys are gone, while an adoption may still arrive. Returns `false` if the
/// record can be removed.
pub(super) fn remember_ended(batch: &mut Batch, id: u64, mut lease: Lease) -> Result<bool, StoreError> {
    let is_recent = matches!(lease.sharing, Some(Sharing::Ended(at)) if !is_long_ago(at, batch));
    if !is_recent || batch.state.partition.owns_leases() {
        return Ok(false);
    }
    lease.check_ms = batch.state.extension.clock_ms + ADOPTION_MS + 1_000;
    add_due(batch, lease.check_ms, Due::Lease(id));
    batch.put(keys::lease(id), &lease)?;
    Ok(true)
}
