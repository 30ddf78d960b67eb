//! Holds a partition's part of a transaction: runs both branches without keeping their changes, and stores those.

use super::conflicts;
use crate::state::apply::batch::Batch;
use crate::state::apply::txn::{self, Abort, validation};
use crate::state::apply::{ApplyContext, closed_keys, dedup, shared_leases, write};
use crate::state::error::StoreError;
use crate::state::keys;
use crate::state::records::VersionRef;
use crate::state::records::footprint::{Footprint, record_name, span_of};
use crate::state::records::holds::{Effects, HeldWrite, HoldRecord};
use bytes::Bytes;
use mareedb_ipc::wire::stable::command::{Op, OpResult, Outcome};
use mareedb_ipc::wire::stable::shared_lease::REPLACES_TOO_MUCH;
use mareedb_ipc::wire::stable::two_phase::{Branch, Held, Hold, PENDING, Piece, hold_ms};
use mareedb_ipc::wire::{Revision, decode, encode};
use mareedb_planted::planted;

/// Applies a `Hold` unless it is a duplicate, and returns its encoded outcome.
pub(in crate::state::apply) fn run(
    batch: &mut Batch,
    hold: &Hold,
    context: &ApplyContext,
) -> Result<Bytes, StoreError> {
    dedup::once_per_session(batch, hold.origin, context, |batch| execute(batch, hold, context))
}

pub(super) fn encoded(outcome: &Outcome) -> Bytes {
    encode(outcome).into()
}

fn execute(batch: &mut Batch, hold: &Hold, context: &ApplyContext) -> Result<Bytes, StoreError> {
    if !batch.state.uses_tickets() {
        return Ok(encoded(&Outcome::Unsupported));
    }
    if hold.replaces && !batch.state.holds.by_id.contains_key(&hold.id) {
        return Ok(encoded(&Outcome::Aborted));
    }
    if let Some(piece) = &hold.piece {
        return add_piece(batch, hold, piece, context);
    }
    if let Some(result) = hold.result.as_ref().filter(|_| hold.replaces) {
        return Ok(encoded(&amend(batch, hold, |record| record.result = Some(result.clone()))?));
    }
    batch.user.clone_from(&hold.by);
    let outcome = dedup::once_per_key(batch, hold.idempotency.clone(), context, |batch| acquire(batch, hold, context));
    batch.user.clear();
    outcome
}

/// Stores a piece with its transaction's hold, and executes the whole with the last one. If there is no hold yet, an
/// empty one keeps the pieces, so that they are limited and expire like any other.
fn add_piece(batch: &mut Batch, hold: &Hold, piece: &Piece, context: &ApplyContext) -> Result<Bytes, StoreError> {
    if !hold.replaces {
        let outcome = acquire(batch, hold, context)?;
        if !matches!(outcome, Outcome::Held(_)) {
            return Ok(encoded(&outcome));
        }
    }
    let pieces = [&batch.state.holds.by_id[&hold.id].record.pieces[..], &piece.bytes[..]].concat();
    if !piece.is_last && pieces.len() < conflicts::HELD_BYTES_MAX {
        return Ok(encoded(&amend(batch, hold, |record| record.pieces = pieces.into())?));
    }
    let whole = decode::<Hold>(&pieces).ok().filter(|whole| whole.id == hold.id && whole.piece.is_none());
    if whole.as_ref().is_some_and(|whole| !whole.replaces) {
        super::release(batch, hold.id)?;
    } else {
        amend(batch, hold, |record| record.pieces = Bytes::new())?;
    }
    match whole {
        Some(whole) => execute(batch, &whole, context),
        None => Ok(encoded(&Outcome::Invalid { message: "the pieces do not form a hold".into() })),
    }
}

pub(super) fn new_deadline(batch: &Batch, hold: &Hold) -> Revision {
    Revision(batch.state.clock.0.saturating_add(Revision::from_unix_ms(hold_ms(hold.times_late)).0))
}

/// Changes an existing hold and renews its deadline. Its part stays as it is.
fn amend(batch: &mut Batch, hold: &Hold, change: impl FnOnce(&mut HoldRecord)) -> Result<Outcome, StoreError> {
    let deadline = new_deadline(batch, hold);
    let mut record = HoldRecord { deadline, ..HoldRecord::clone(&batch.state.holds.by_id[&hold.id].record) };
    change(&mut record);
    super::store(batch, hold.id, record)?;
    Ok(amended(deadline))
}

/// Returns the outcome of a hold that leaves its transaction's part as it is.
pub(super) fn amended(deadline: Revision) -> Outcome {
    let (success, failure) = (Branch::Done(Vec::new()), Branch::Done(Vec::new()));
    Outcome::Held(Box::new(Held { deadline, succeeded: true, success, failure }))
}

/// Returns what a part holds, including what its transaction already holds here.
pub(super) fn footprint_of(hold: &Hold, earlier: Option<&HoldRecord>) -> Footprint {
    let mut footprint = Footprint::of(&hold.part);
    footprint.idempotency = hold.idempotency.as_ref().map(|key| record_name(key).to_owned());
    if hold.exclusive {
        footprint.written = footprint.used.clone();
    }
    match earlier {
        Some(earlier) => footprint.including(&earlier.footprint),
        None => footprint,
    }
}

/// Returns the reason why this partition cannot hold a part, whatever else it holds.
pub(super) fn rejection(batch: &Batch, hold: &Hold, footprint: &Footprint, context: &ApplyContext) -> Option<Outcome> {
    // TXN-5: the pairs must not change during a split (PART-2), and the keys may have moved since the gateway planned.
    let is_here = footprint.used.0.iter().all(|(start, end)| context.range.covers(start, end))
        && !batch.state.partition.is_frozen();
    planted!(HoldIgnoresSplit => let is_here = true);
    if !is_here {
        return Some(Outcome::WrongEpoch { epoch: context.range.epoch });
    }
    let is_group_wide = hold.part.ops().any(|op| op.keys().is_none());
    let invalid = validation::invalid_user(&hold.by)
        .or_else(|| {
            is_group_wide.then(|| "an operation without keys is part of a transaction across partitions".into())
        })
        .or_else(|| validation::invalid_part(&hold.part));
    if let Some(message) = invalid {
        return Some(Outcome::Invalid { message });
    }
    batch.state.extension.is_restoring().then_some(Outcome::Restoring)
}

fn acquire(batch: &mut Batch, hold: &Hold, context: &ApplyContext) -> Result<Outcome, StoreError> {
    let footprint = footprint_of(hold, batch.state.holds.by_id.get(&hold.id).map(|earlier| &*earlier.record));
    if let Some(outcome) = rejection(batch, hold, &footprint, context) {
        return Ok(outcome);
    }
    if let Some(blocked) = conflicts::check_part(batch, hold, &footprint)? {
        return Ok(blocked.into());
    }
    let (record, held) = prepare(batch, hold, (footprint, PENDING), context)?;
    super::store(batch, hold.id, record)?;
    Ok(Outcome::Held(Box::new(held)))
}

/// Rehearses both branches of a part at the placeholder `at`. Returns the record to store, and the results.
pub(super) fn prepare(
    batch: &mut Batch,
    hold: &Hold,
    (footprint, at): (Footprint, Revision),
    context: &ApplyContext,
) -> Result<(HoldRecord, Held), StoreError> {
    let succeeded = txn::comparisons_hold(batch, &hold.part)? && shared_leases::are_ending(batch, &hold.ends_leases)?;
    let (success, success_effects) = match succeeded {
        true if hold.closed_leases.is_empty() => rehearse(batch, hold, (&hold.part.success, at), context)?,
        true => rehearse_expiry(batch, hold, context)?,
        false => (Branch::Impossible, Effects::default()),
    };
    let (mut failure, failure_effects) = rehearse(batch, hold, (&hold.part.failure, at), context)?;
    if let (Branch::Done(success) | Branch::Cut(success), Branch::Done(results) | Branch::Cut(results)) =
        (&success, &failure)
        && !success.is_empty()
        && !txn::fit_one_outcome(success.iter().chain(results))
    {
        failure = Branch::Omitted;
    }
    let deadline = new_deadline(batch, hold);
    let record = HoldRecord {
        deadline,
        footprint,
        success: success_effects,
        failure: failure_effects,
        clock_ms: batch.state.extension.clock_ms,
        user: hold.by.clone(),
        is_expiry: hold.is_expiry,
        idempotency: hold.idempotency.clone(),
        result: hold.result.clone(),
        ends_leases: hold.ends_leases.clone(),
        pieces: Bytes::new(),
    };
    Ok((record, Held { deadline, succeeded, success, failure }))
}

/// Rehearses the expiry of the keys of closed leases. LEASE-11: a key that has left its lease is spared. If it made the
/// transaction fail instead, a client that overwrites those keys one by one would keep the lease from ending.
fn rehearse_expiry(batch: &mut Batch, hold: &Hold, context: &ApplyContext) -> Result<(Branch, Effects), StoreError> {
    let (mut ops, mut spared) = (Vec::new(), Vec::new());
    for op in &hold.part.success {
        let is_spared = match op {
            Op::Delete { key } => write::current(batch, key)?
                .and_then(|version| version.expiry)
                .is_none_or(|expiry| hold.closed_leases.binary_search(&expiry.lease).is_err()),
            _ => false,
        };
        planted!(DetachedKeyExpires => let is_spared = false);
        spared.push(is_spared);
        ops.extend((!is_spared).then(|| op.clone()));
    }
    if closed_keys::replaces_too_much(batch, &ops)? {
        return Ok((Branch::Invalid(REPLACES_TOO_MUCH.into()), Effects::default()));
    }
    let (mut branch, effects) = rehearse(batch, hold, (&ops, PENDING), context)?;
    if let Branch::Done(results) = &mut branch {
        let mut executed = std::mem::take(results).into_iter();
        let result_of = |is_spared| if is_spared { Some(OpResult::Delete { deleted: false }) } else { executed.next() };
        results.extend(spared.into_iter().filter_map(result_of));
    }
    Ok((branch, effects))
}

/// Runs a branch at the placeholder `at`, and rolls it back.
fn rehearse(
    batch: &mut Batch,
    hold: &Hold,
    (ops, at): (&[Op], Revision),
    context: &ApplyContext,
) -> Result<(Branch, Effects), StoreError> {
    if !hold.ignores_quota && !txn::within_quota(batch, ops, context.rules.quota_bytes, Some(hold.id))? {
        return Ok((Branch::QuotaExceeded, Effects::default()));
    }
    batch.set_savepoint();
    let (clock, data_bytes) = (std::mem::replace(&mut batch.state.clock, at), batch.state.data_bytes);
    let rehearsed = match txn::run_while_results_fit(batch, ops, context) {
        Ok((results, false)) => (Branch::Cut(results), Effects::default()),
        Ok((results, true)) => {
            let (writes, cleared) = (pending_writes(batch)?, cleared_spans(ops, &results));
            let growth = batch.state.data_bytes.saturating_sub(data_bytes);
            (Branch::Done(results), Effects { writes, cleared, growth })
        }
        Err(Abort::Rejected(Outcome::LeaseUnknown { lease })) => (Branch::LeaseUnknown(lease), Effects::default()),
        Err(Abort::Rejected(Outcome::Invalid { message })) => (Branch::Invalid(message), Effects::default()),
        Err(Abort::Rejected(other)) => unreachable!("TXN-2: an operation on keys was rejected with {other:?}"),
        Err(Abort::Failed(error)) => return Err(error),
    };
    batch.roll_back();
    batch.state.clock = clock;
    Ok(rehearsed)
}

/// Returns the writes that the current entry has made.
fn pending_writes(batch: &Batch) -> Result<Vec<HeldWrite>, StoreError> {
    let held = |write: &write::KeyWrite| -> Result<HeldWrite, StoreError> {
        let version = batch.get(&keys::current(&write.key))?;
        let expiry = version.as_deref().map(VersionRef::decode).transpose()?.and_then(|version| version.expiry);
        Ok(HeldWrite { key: write.key.clone(), value: write.value.clone(), expiry })
    };
    batch.written.writes.iter().map(held).collect()
}

fn cleared_spans(ops: &[Op], results: &[OpResult]) -> Vec<(Bytes, Bytes)> {
    let cleared = ops.iter().zip(results).filter_map(|pair| match pair {
        (Op::Delete { key }, _) => Some(span_of(key)),
        (_, OpResult::Take { item: Some(item), .. }) => Some(span_of(&item.key)),
        (Op::DeleteRange { start, end, .. }, OpResult::DeleteRange { next, .. }) => {
            Some((start.clone(), next.as_ref().unwrap_or(end).clone()))
        }
        _ => None,
    });
    cleared.collect()
}
