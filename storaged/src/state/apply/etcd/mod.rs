//! Applies writes to the key space of the etcd API (ADR 50).
//!
//! Versions, changes, leases and sessions are stored as in any other group. The clock differs: it starts at 1, and only
//! an entry that changes a key advances it, by exactly 1 (ETCD-1).

mod import;
mod leases;
mod steps;
pub(super) mod work;

use super::batch::Batch;
use super::txn::Abort;
use super::{ApplyContext, bulk_delete, replace, restore};
use crate::state::error::StoreError;
use crate::state::records::{EtcdState, StateRecord};
use mareedb_ipc::wire::Revision;
use mareedb_ipc::wire::stable::command::{Op, OpResult, Outcome, Txn, TxnResult};
use mareedb_ipc::wire::stable::etcd::{EtcdRequest, EtcdResult, LOST_REVISIONS_MAX, Rejection};
use mareedb_ipc::wire::stable::packed_steps;
use mareedb_planted::planted;

/// The reason why a request had no effect.
enum Failure {
    /// An error that etcd defines.
    Rejected(Rejection),
    Aborted(Abort),
}

impl From<Rejection> for Failure {
    fn from(rejection: Rejection) -> Failure {
        Failure::Rejected(rejection)
    }
}

impl From<Abort> for Failure {
    fn from(abort: Abort) -> Failure {
        Failure::Aborted(abort)
    }
}

impl From<StoreError> for Failure {
    fn from(error: StoreError) -> Failure {
        Failure::Aborted(error.into())
    }
}

/// Turns the state of a replica that has applied nothing into that of an empty etcd key space.
pub(crate) fn initialize(state: &mut StateRecord) {
    (state.etcd, state.clock, state.rules.history_ms) = (Some(EtcdState::default()), Revision(1), 0);
}

/// Continues above any revision that lost nodes may have issued, and makes clients read everything again.
pub(super) fn skip_lost_revisions(state: &mut StateRecord) {
    state.clock.0 += LOST_REVISIONS_MAX;
    state.oldest = state.clock;
    // DET-1: a restart would lose the value if the state record did not store it.
    if !state.legacy().records_no_changes() {
        state.extension.changes_since = state.clock;
    }
}

/// Executes a transaction, which in this group always consists of one operation.
pub(super) fn transact(batch: &mut Batch, txn: &Txn, context: &ApplyContext) -> Result<Outcome, StoreError> {
    let was_restoring = batch.state.extension.is_restoring();
    let result = match (&txn.success[..], txn.etcd()) {
        _ if batch.state.legacy().rejects_etcd_writes() => return Ok(Outcome::Unsupported),
        (
            _,
            Some(
                EtcdRequest::RevokeWithin { .. }
                | EtcdRequest::ExpireWithin { .. }
                | EtcdRequest::ExpireWithinShare { .. }
                | EtcdRequest::UpdateImport { .. }
                | EtcdRequest::FinishRestore { .. }
                | EtcdRequest::PackedSteps { .. },
            ),
        ) if batch.state.legacy().allows_only_basic_etcd_requests() => {
            return Ok(Outcome::Unsupported);
        }
        (_, Some(request)) => execute(batch, request, context),
        ([Op::AbandonRestore], _) => Ok(restore::abandon_etcd(batch)?),
        ([Op::Replace(replacement)], _) => replace::step(batch, replacement).map_err(Failure::from),
        _ if batch.state.extension.is_restoring() => return Ok(Outcome::Restoring),
        ([Op::ExpireDue], _) => leases::expire(batch, None, false),
        _ => return Ok(Outcome::Unsupported),
    };
    let result = match result {
        Ok(result) => result,
        Err(Failure::Rejected(rejection)) => OpResult::Etcd(EtcdResult::Rejected(rejection)),
        Err(Failure::Aborted(Abort::Rejected(outcome))) => return Ok(outcome),
        Err(Failure::Aborted(Abort::Failed(error))) => return Err(error),
    };
    bulk_delete::commit(batch)?;
    let state = &mut batch.state.extension;
    if was_restoring && state.restore.is_none_or(|restore| restore.records == 0) {
        // A restore that was discarded or had no records leaves the key space unused, so another one may follow.
        state.is_written = false;
    }
    Ok(Outcome::Done(TxnResult { succeeded: true, revision: batch.state.clock, results: vec![result] }))
}

fn execute(batch: &mut Batch, request: &EtcdRequest, context: &ApplyContext) -> Result<OpResult, Failure> {
    Ok(OpResult::Etcd(match request {
        EtcdRequest::Restore { step, revision } => return Ok(restore::etcd_step(batch, step, *revision, context)?),
        EtcdRequest::UpdateImport { backup, first, updates, revision } => {
            import::update(batch, (*backup, *first), updates, *revision, context)?
        }
        EtcdRequest::FinishRestore { backup, records, revision, last_keys } => {
            return Ok(import::finish(batch, (*backup, *records), *revision, last_keys.as_deref(), context)?);
        }
        _ if batch.state.extension.is_restoring() => return Err(Abort::Rejected(Outcome::Restoring).into()),
        EtcdRequest::Steps { steps, restriction } => {
            EtcdResult::Steps(steps::execute(batch, steps, restriction.as_ref(), false, context)?)
        }
        EtcdRequest::PackedSteps { steps, restriction } => {
            let steps =
                packed_steps::unpack(steps).ok_or_else(|| Abort::invalid("the steps are malformed".to_owned()))?;
            let mut results = steps::execute(batch, &steps, restriction.as_ref(), true, context)?;
            packed_steps::to_distances(&mut results);
            EtcdResult::PackedSteps(results)
        }
        EtcdRequest::Grant { lease, ttl_ms } => leases::grant(batch, *lease, *ttl_ms, context)?,
        EtcdRequest::Renew(renewals) => leases::renew(batch, renewals, context)?,
        EtcdRequest::Revoke { lease, restriction } => leases::revoke(batch, *lease, restriction.as_ref(), None)?,
        EtcdRequest::RevokeWithin { lease, restriction, history_bytes_max } => {
            leases::revoke(batch, *lease, restriction.as_ref(), Some(*history_bytes_max))?
        }
        EtcdRequest::ExpireWithin { history_bytes_max } => {
            return leases::expire(batch, Some(*history_bytes_max), false);
        }
        EtcdRequest::ExpireWithinShare { history_bytes_max } => {
            return leases::expire(batch, Some(*history_bytes_max), true);
        }
        EtcdRequest::Compact(revision) => compact(&mut batch.state, *revision)?,
    }))
}

/// Runs `write` at the next revision, which is consumed only if a key has changed.
fn at_next_revision<T>(batch: &mut Batch, write: impl FnOnce(&mut Batch) -> Result<T, Failure>) -> Result<T, Failure> {
    let before = batch.state.clock;
    batch.state.clock = before.next();
    let result = write(batch);
    planted!(EtcdRevisionsSkipped => return result);
    if batch.written.is_empty() {
        batch.state.clock = before;
    }
    result
}

fn check_revision(state: &StateRecord, revision: Revision) -> Result<(), Rejection> {
    if revision > state.clock {
        return Err(Rejection::FutureRevision);
    }
    if revision < state.oldest_readable() {
        return Err(Rejection::Compacted);
    }
    Ok(())
}

fn compact(state: &mut StateRecord, revision: Revision) -> Result<EtcdResult, Rejection> {
    check_revision(state, revision)?;
    if state.etcd.as_mut().and_then(|etcd| etcd.compacted.replace(revision)) == Some(revision) {
        return Err(Rejection::Compacted);
    }
    // ETCD-3: a watch can still start at `revision`, and its cursor is the revision before that.
    state.oldest = state.oldest.max(Revision(revision.0.saturating_sub(1)));
    Ok(EtcdResult::Done)
}
