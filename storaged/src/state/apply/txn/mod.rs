//! Executes transactions. Comparisons run first, then the operations in order at a single revision. Each operation sees
//! the effects of the earlier ones.

pub(super) mod ranges;
pub(crate) mod validation;

use super::batch::Batch;
use super::two_phase::conflicts::{self, Blocked};
use super::write::{self, Cause};
use super::{ApplyContext, expiry, expiry_elsewhere, expiry_targets, restore, retained_prefixes, shared_leases};
use crate::state::error::StoreError;
use crate::state::keys;
use crate::state::records::footprint::Footprint;
use crate::state::records::holds::Wanted;
use crate::state::records::{Version, VersionRef};
use mareedb_config::bounds;
use mareedb_ipc::wire::stable::command::{
    Compare, CompareOp, CompareTarget, Item, Op, OpResult, Outcome, Txn, TxnResult,
};
use mareedb_ipc::wire::stable::two_phase::TxnId;
use mareedb_planted::planted;
use validation::OPERATIONS_MAX;

/// Maximum size of a transaction's outcome: enough for the largest value under the default settings, plus keys.
/// Outcomes are stored, sent over the rings and included in snapshots.
const RESULT_BYTES_MAX: usize = bounds::OUTCOME_BYTES_MAX;
/// Encoded size of the result of a put or delete.
const WRITE_RESULT_BYTES: usize = 2;
// This guarantees that a branch with only puts and deletes never exceeds the outcome limit, so it is never rolled back.
const _: () = assert!(OPERATIONS_MAX * WRITE_RESULT_BYTES <= RESULT_BYTES_MAX);
/// Maximum overhead of an item beyond its key and value: two revisions, a version and two lengths.
const ITEM_EXTRA_BYTES: usize = 48;
/// Maximum overhead of a range beyond its items.
const RANGE_EXTRA_BYTES: usize = 8;

/// The reason why an operation was aborted.
pub(super) enum Abort {
    /// The transaction is rejected with this outcome and has no effect. An operation that must be alone in its
    /// transaction returns this before it changes anything.
    Rejected(Outcome),
    Failed(StoreError),
}

impl From<StoreError> for Abort {
    fn from(error: StoreError) -> Abort {
        Abort::Failed(error)
    }
}

impl From<Blocked> for Abort {
    fn from(blocked: Blocked) -> Abort {
        Abort::Rejected(blocked.into())
    }
}

impl Abort {
    pub(super) fn invalid(message: impl Into<String>) -> Abort {
        Abort::Rejected(Outcome::Invalid { message: message.into() })
    }
}

pub(super) fn transact(
    batch: &mut Batch,
    epoch: u64,
    txn: &Txn,
    context: &ApplyContext,
) -> Result<Outcome, StoreError> {
    // PART-1: after a split, the keys determine whether a transaction belongs here. A group-wide operation has no keys,
    // so its epoch is checked instead.
    let (partition, uses_tickets) = (&batch.state.partition, batch.state.uses_tickets());
    // A gateway that knows of the boundary deletes both sides of it in one transaction.
    let deletes_across =
        |op: &Op| uses_tickets && matches!(op, Op::DeleteRange { start, end, .. } if !context.range.covers(start, end));
    let needs_epoch = partition.range.is_none() || txn.ops().any(|op| op.keys().is_none() || deletes_across(op));
    let is_within = if uses_tickets { txn.has_keys_within(context.range) } else { txn.is_within(context.range) };
    let is_frozen = partition.is_frozen() || batch.state.holds.awaits_missed_split();
    planted!(EpochIgnored => let needs_epoch = false);
    planted!(ForeignKeysWritten => let is_within = true);
    planted!(SplitUnfrozen => let is_frozen = false);
    if (needs_epoch && epoch != context.range.epoch) || !is_within || is_frozen {
        return Ok(Outcome::WrongEpoch { epoch: context.range.epoch });
    }
    if batch.state.legacy().allows_only_basic_transactions() && (txn.needs_watch_level() || !batch.user.is_empty()) {
        return Ok(Outcome::Unsupported);
    }
    let is_adopting = |op: &Op| matches!(op, Op::AdoptLease { .. } | Op::ExpireLeases { .. });
    if partition.owns_leases() && txn.ops().any(is_adopting) {
        return Ok(Outcome::Unsupported);
    }
    if let Some(message) = validation::invalid_user(&batch.user).or_else(|| validation::invalid_reason(txn)) {
        return Ok(Outcome::Invalid { message });
    }
    if batch.state.etcd.is_some() {
        return super::etcd::transact(batch, txn, context);
    }
    let is_restore_step = matches!(txn.success[..], [Op::Restore(_) | Op::AbandonRestore | Op::Replace(_)]);
    if batch.state.extension.is_restoring() && !is_restore_step {
        return Ok(Outcome::Restoring);
    }
    let blocked = match txn.success[..] {
        [Op::Restore(_) | Op::Replace(_)] => conflicts::check_partition(batch, Wanted::Partition)?,
        _ => conflicts::check_write(batch, || Footprint::of(txn))?,
    };
    planted!(WriteIgnoresHolds => let blocked = None);
    if let Some(blocked) = blocked {
        return Ok(blocked.into());
    }
    let succeeded = comparisons_hold(batch, txn)?;
    let ops = if succeeded { &txn.success } else { &txn.failure };
    if !within_quota(batch, ops, context.rules.quota_bytes, None)? {
        return Ok(Outcome::QuotaExceeded);
    }
    // TXN-1: either all operations take effect at one revision, or none do. No savepoint is needed for plain puts and
    // deletes, which cannot be rejected, or for a group-wide operation, which is always alone.
    let may_abort = |op: &Op| !matches!(op, Op::Put { .. } | Op::Delete { .. }) && op.keys().is_some();
    let has_savepoint = ops.iter().any(may_abort);
    if has_savepoint {
        batch.set_savepoint();
    }
    match run_all(batch, ops, context) {
        Ok(results) => {
            batch.release_savepoint();
            batch.commit_writes();
            // A restore may have advanced the clock.
            let revision = batch.state.clock;
            Ok(Outcome::Done(TxnResult { succeeded, revision, results }))
        }
        Err(Abort::Rejected(outcome)) => {
            if has_savepoint {
                batch.roll_back();
            }
            Ok(outcome)
        }
        Err(Abort::Failed(error)) => Err(error),
    }
}

fn run_all(batch: &mut Batch, ops: &[Op], context: &ApplyContext) -> Result<Vec<OpResult>, Abort> {
    match run_while_results_fit(batch, ops, context)? {
        (results, true) => Ok(results),
        (_, false) => Err(Abort::invalid(format!(
            "the transaction reads more than {RESULT_BYTES_MAX} bytes: nothing of it was done"
        ))),
    }
}

/// Executes operations until their results exceed the limit. Returns those results, and whether all of them fit. If
/// not, the last one is cut, and the caller must roll the changes back.
pub(super) fn run_while_results_fit(
    batch: &mut Batch,
    ops: &[Op],
    context: &ApplyContext,
) -> Result<(Vec<OpResult>, bool), Abort> {
    let may_collide = ops.iter().any(Op::writes_unnamed_keys);
    let mut results = Vec::with_capacity(ops.len());
    let mut bytes = 0;
    for (at, op) in ops.iter().enumerate() {
        if may_collide && op.written_key().is_some_and(|key| batch.written.contains(key)) {
            return Err(Abort::invalid(validation::WRITTEN_TWICE));
        }
        let result = run_op(batch, op, &ops[at + 1..], context)?;
        let room = RESULT_BYTES_MAX - bytes;
        bytes += result_bytes(&result);
        if bytes > RESULT_BYTES_MAX {
            results.push(cut(result, room));
            return Ok((results, false));
        }
        results.push(result);
    }
    Ok((results, true))
}

/// Ends a result with its first item that exceeds `room`. That keeps only what determines its place in a range.
fn cut(mut result: OpResult, room: usize) -> OpResult {
    let last = match &mut result {
        OpResult::Get { item } | OpResult::Take { item, .. } => item.as_mut(),
        OpResult::Range { items, more } => {
            let mut bytes = RANGE_EXTRA_BYTES;
            let fitting = items.iter().take_while(|item| {
                bytes += item.bytes() + ITEM_EXTRA_BYTES;
                bytes <= room
            });
            let count = fitting.count();
            items.truncate(count + 1);
            *more = true;
            items.last_mut()
        }
        _ => None,
    };
    if let Some(item) = last {
        (item.value, item.expiry) = (bytes::Bytes::new(), None);
    }
    result
}

/// Returns whether the operations keep the data within the quota, or at least do not grow it. The quota counts the size
/// of keys and values, which is equal on all replicas, rather than disk usage. It includes what the holds of other
/// transactions than `own` may add.
pub(super) fn within_quota(batch: &Batch, ops: &[Op], quota: u64, own: Option<TxnId>) -> Result<bool, StoreError> {
    if quota == 0 {
        return Ok(true);
    }
    let used = batch.state.data_bytes + batch.state.holds.reserved_bytes(own);
    let (mut added, mut removed) = (0, 0);
    for op in ops {
        if let Op::Put { key, value } | Op::PutExpiring { key, value, .. } = op {
            added += write::size(key, Some(value));
        }
    }
    if used + added <= quota {
        return Ok(true);
    }
    for key in ops.iter().filter_map(Op::written_key) {
        if let Some(old) = batch.get(&keys::current(key))? {
            removed += write::size(key, VersionRef::decode(&old)?.value);
        }
    }
    Ok(added <= removed || used + (added - removed) <= quota)
}

pub(super) fn comparisons_hold(batch: &Batch, txn: &Txn) -> Result<bool, StoreError> {
    txn.compare.iter().try_fold(true, |all, compare| Ok(evaluate(batch, compare)? && all))
}

fn evaluate(batch: &Batch, compare: &Compare) -> Result<bool, StoreError> {
    let version = write::current(batch, &compare.key)?;
    if version.is_none() && compare.op.admits_absent() {
        return Ok(true);
    }
    let number = |of: fn(&Version) -> u64| version.as_ref().map_or(0, of);
    let ordering = match &compare.target {
        CompareTarget::Value(wanted) => match version.as_ref().and_then(|version| version.value.as_ref()) {
            None => return Ok(false),
            Some(value) => value.cmp(wanted),
        },
        CompareTarget::Version(wanted) => number(|version| version.version).cmp(wanted),
        CompareTarget::CreateRevision(wanted) => number(|version| version.create.0).cmp(wanted),
        CompareTarget::ModRevision(wanted) => number(|version| version.modified.0).cmp(wanted),
    };
    Ok(match compare.op {
        CompareOp::Equal | CompareOp::EqualOrAbsent => ordering.is_eq(),
        CompareOp::NotEqual | CompareOp::NotEqualOrAbsent => ordering.is_ne(),
        CompareOp::Less | CompareOp::LessOrAbsent => ordering.is_lt(),
        CompareOp::Greater | CompareOp::GreaterOrAbsent => ordering.is_gt(),
    })
}

/// Executes one operation. `later` holds the operations that follow it in the transaction.
fn run_op(batch: &mut Batch, op: &Op, later: &[Op], context: &ApplyContext) -> Result<OpResult, Abort> {
    Ok(match op {
        Op::Put { key, value } => {
            write::put(batch, key, value, None, Cause::Request)?;
            OpResult::Put
        }
        Op::PutExpiring { key, value, lifetime: life, on_expiry } => {
            let expiry = expiry::for_new_version(batch, *life, on_expiry.as_deref().cloned(), context)?;
            write::put(batch, key, value, Some(expiry), Cause::Request)?;
            OpResult::Put
        }
        Op::Delete { key } => {
            expiry_targets::on_deleted(batch, key, batch.state.clock)?;
            OpResult::Delete { deleted: write::delete(batch, key, Cause::Request)? }
        }
        Op::Get { key } => OpResult::Get { item: ranges::get(batch, key)? },
        Op::Range { start, end, limit } => ranges::range(batch, start, end, *limit)?,
        Op::Sorted { start, end, limit, order } => ranges::sorted(batch, start, end, *limit, *order)?,
        Op::Count { start, end } => ranges::count(batch, start, end)?,
        Op::DeleteRange { start, end, in_parts } => {
            match context.range.clip(start, end).filter(|(_, own)| own != end) {
                // The range continues in the next partition.
                Some((_, boundary)) => match ranges::delete(batch, start, &boundary, *in_parts, later)? {
                    OpResult::DeleteRange { deleted, next } => {
                        OpResult::DeleteRange { deleted, next: next.or(Some(boundary)) }
                    }
                    other => other,
                },
                None => ranges::delete(batch, start, end, *in_parts, later)?,
            }
        }
        Op::Take(take) => ranges::take(batch, take, later, context)?,
        Op::Grant { ttl_ms } => expiry::grant(batch, context.revision.0, *ttl_ms, context)?,
        Op::Renew { leases } => expiry::renew(batch, leases, context)?,
        Op::Revoke { lease } => expiry::revoke(batch, *lease)?,
        Op::ExpireDue => {
            let result = expiry::expire_due(batch, None, false)?;
            expiry_elsewhere::take_result(batch).unwrap_or(result)
        }
        Op::Retain { prefix, history_ms } => retained_prefixes::retain(&mut batch.state, prefix, *history_ms)?,
        Op::CopyRetention { prefixes, as_of } => retained_prefixes::copy(&mut batch.state, prefixes, *as_of)?,
        Op::Restore(step) => restore::step(batch, step, context)?,
        Op::AbandonRestore => restore::abandon(batch),
        Op::Replace(replacement) => super::replace::step(batch, replacement)?,
        // The gateway has not seen the new format level yet, and will route the request again.
        Op::AdoptLease { .. } if batch.state.uses_tickets() => {
            return Err(Abort::Rejected(Outcome::WrongEpoch { epoch: context.range.epoch }));
        }
        Op::SharedLease(step) => shared_leases::run(batch, step)?,
        Op::AdoptLease { lease } => expiry::adopt(batch, *lease)?,
        Op::ExpireLeases { leases } => expiry::expire_adopted(batch, leases)?,
        Op::Etcd(_) => return Err(Abort::Rejected(Outcome::Unsupported)),
    })
}

/// Returns whether results are small enough for one outcome.
pub(super) fn fit_one_outcome<'a>(results: impl Iterator<Item = &'a OpResult>) -> bool {
    results.map(result_bytes).sum::<usize>() <= RESULT_BYTES_MAX
}

fn result_bytes(result: &OpResult) -> usize {
    let item = |item: &Item| item.bytes() + ITEM_EXTRA_BYTES;
    let key = |key: &Option<bytes::Bytes>| 16 + key.as_ref().map_or(0, bytes::Bytes::len);
    match result {
        OpResult::Put | OpResult::Delete { .. } => WRITE_RESULT_BYTES,
        OpResult::Get { item: found } => 2 + found.as_ref().map_or(0, item),
        OpResult::Range { items, .. } => RANGE_EXTRA_BYTES + items.iter().map(item).sum::<usize>(),
        OpResult::Count { .. } => 16,
        OpResult::DeleteRange { next, .. } => key(next),
        OpResult::Take { item: taken, moved_to } => key(moved_to) + taken.as_ref().map_or(0, item),
        // Each of these is the only result of its transaction, and is far below the limit.
        OpResult::Done
        | OpResult::Renew { .. }
        | OpResult::Expire { .. }
        | OpResult::Restore { .. }
        | OpResult::LeasesReleased { .. }
        | OpResult::LeasesClosed(_)
        | OpResult::ExpiresElsewhere { .. }
        | OpResult::Etcd(_) => 0,
    }
}
