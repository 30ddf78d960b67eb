//! Grants, renews and ends etcd leases, whose ids are chosen by clients.

use super::{Failure, at_next_revision};
use crate::state::apply::batch::Batch;
use crate::state::apply::txn::{Abort, validation};
use crate::state::apply::{ApplyContext, expiry};
use crate::state::error::StoreError;
use crate::state::keys;
use crate::state::records::Lease;
use crate::state::tree::after_prefix;
use bytes::Bytes;
use mareedb_ipc::wire::stable::command::OpResult;
use mareedb_ipc::wire::stable::etcd::{EtcdResult, Rejection, Restriction};
use mareedb_planted::planted;
use std::ops::Bound;

/// Returns a live lease that the caller may use (ETCD-4).
pub(super) fn usable(batch: &Batch, id: u64, restriction: Option<&Restriction>) -> Result<Lease, Failure> {
    let lease = expiry::live_lease(batch, id)?.ok_or(Rejection::LeaseNotFound)?;
    planted!(EtcdLeasesShared => return Ok(lease));
    if let Some(Restriction { user, prefixes }) = restriction {
        let has_other_owner = !lease.user.is_empty() && lease.user != *user;
        let is_reserved = has_other_owner && batch.state.legacy().reserves_etcd_leases_for_their_owner();
        if is_reserved || has_key_outside(batch, id, prefixes)? {
            return Err(Rejection::LeaseForbidden.into());
        }
    }
    Ok(lease)
}

/// Returns whether a lease has a key that no entry of a [`Restriction`] covers. Reads one key per entry.
fn has_key_outside(batch: &Batch, id: u64, prefixes: &[Bytes]) -> Result<bool, StoreError> {
    let all = keys::leased(id, b"");
    let spans = Vec::from_iter(prefixes.iter().filter_map(|entry| Restriction::span_of(entry)));
    let mut from = all.clone();
    while let Some((pair, _)) = batch.range(from, after_prefix(&all), 1)?.pop() {
        let key = &pair[all.len()..];
        if let Some(span) = spans.iter().find(|span| span.contains(key)) {
            if span.end.is_empty() {
                break;
            }
            from = keys::leased(id, &span.end);
            continue;
        }
        let is_match = |entry: &&Bytes| key.starts_with(entry) && Restriction::span_of(entry).is_none();
        let Some(prefix) = prefixes.iter().find(is_match) else { return Ok(true) };
        let Bound::Excluded(next) = after_prefix(&keys::leased(id, prefix)) else { break };
        from = next;
    }
    Ok(false)
}

pub(super) fn grant(batch: &mut Batch, id: u64, ttl_ms: u64, context: &ApplyContext) -> Result<EtcdResult, Failure> {
    if let Some(reason) = validation::invalid_etcd_ttl(&batch.state, ttl_ms) {
        return Err(Abort::invalid(reason).into());
    }
    // The id of an expired lease stays in use until its last key is deleted.
    if id == 0 || batch.get(&keys::lease(id))?.is_some() {
        return Err(Rejection::LeaseExists.into());
    }
    expiry::grant(batch, id, ttl_ms, context)?;
    Ok(EtcdResult::Done)
}

pub(super) fn renew(
    batch: &mut Batch,
    renewals: &[(u64, Option<Restriction>)],
    context: &ApplyContext,
) -> Result<EtcdResult, Failure> {
    let renew = |(id, restriction): &(u64, Option<Restriction>)| match usable(batch, *id, restriction.as_ref()) {
        Ok(lease) => Ok(Ok(expiry::extend(batch, *id, lease, context)?)),
        Err(Failure::Rejected(rejection)) => Ok(Err(rejection)),
        Err(failure) => Err(failure),
    };
    renewals.iter().map(renew).collect::<Result<_, _>>().map(EtcdResult::Renewed)
}

pub(super) fn expire(batch: &mut Batch, history_bytes_max: Option<u64>, is_share: bool) -> Result<OpResult, Failure> {
    at_next_revision(batch, |batch| Ok(expiry::expire_due(batch, history_bytes_max, is_share)?))
}

pub(super) fn revoke(
    batch: &mut Batch,
    id: u64,
    restriction: Option<&Restriction>,
    history_bytes_max: Option<u64>,
) -> Result<EtcdResult, Failure> {
    usable(batch, id, restriction)?;
    if !expiry::history_fits(batch, id, history_bytes_max)? {
        return Err(Rejection::TooLarge.into());
    }
    let result = at_next_revision(batch, |batch| Ok(expiry::revoke(batch, id)?))?;
    Ok(EtcdResult::Revoked { more: result == OpResult::Expire { more: true } })
}
