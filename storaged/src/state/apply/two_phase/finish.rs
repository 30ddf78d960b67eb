//! Applies a held part at the revision of its transaction.

use crate::state::apply::batch::Batch;
use crate::state::apply::write::{self, Cause};
use crate::state::apply::{ApplyContext, dedup, expiry_targets, shared_leases};
use crate::state::error::StoreError;
use crate::state::records::holds::{Effects, HoldRecord};
use mareedb_ipc::wire::stable::command::{Outcome, Rules};
use mareedb_ipc::wire::stable::two_phase::Decision;
use mareedb_trust::leaf::{MARKER_KEY, Write, marker};

/// Applies the decided branch and releases the hold. The clock is at the decision's revision. Returns whether a key was
/// changed.
pub(in crate::state::apply) fn run(
    batch: &mut Batch,
    decision: Decision,
    context: &ApplyContext,
) -> Result<bool, StoreError> {
    let Some(hold) = super::release(batch, decision.id)? else {
        tracing::warn!(
            transaction = %decision.id,
            revision = %decision.revision,
            "a committed transaction has no part in this partition; only a recovery can have lost it"
        );
        return Ok(false);
    };
    let effects = if decision.succeeded { &hold.success } else { &hold.failure };
    let has_written = !effects.writes.is_empty();
    if has_written && decision.writers.len() > 1 {
        // The marker's key sorts before all others.
        let writers = marker(u32::try_from(decision.writers.len()).unwrap_or(u32::MAX));
        batch.add_leaf_write(Write { key: MARKER_KEY, value: Some(&writers[..]) });
    }
    batch.user.clone_from(&hold.user);
    apply_effects(batch, &hold, effects)?;
    if decision.succeeded {
        shared_leases::end(batch, &hold.ends_leases)?;
    }
    batch.commit_writes();
    batch.user.clear();
    if let Some(mut result) = decision.result.or_else(|| hold.result.clone()) {
        result.resolve(decision.revision);
        // The limit was checked when the key was held.
        let rules = Rules { idempotency_keys_max: u64::MAX, ..context.rules.clone() };
        let unlimited = ApplyContext { rules, ..*context };
        dedup::once_per_key(batch, hold.idempotency.clone(), &unlimited, |_| Ok(Outcome::Done(result)))?;
    }
    Ok(has_written)
}

pub(super) fn apply_effects(batch: &mut Batch, hold: &HoldRecord, effects: &Effects) -> Result<(), StoreError> {
    let cause = if hold.is_expiry { Cause::Expiry } else { Cause::Request };
    let held_ms = batch.state.extension.clock_ms.saturating_sub(hold.clock_ms);
    for held in &effects.writes {
        let Some(value) = &held.value else {
            write::delete(batch, &held.key, cause)?;
            continue;
        };
        let mut expiry = held.expiry.clone();
        // LEASE-1: a TTL starts when its key is written.
        if let Some(expiry) = expiry.as_mut().filter(|expiry| expiry.lease == 0) {
            expiry.due_ms = expiry.due_ms.saturating_add(held_ms);
        }
        write::put(batch, &held.key, value, expiry, cause)?;
    }
    effects.cleared.iter().try_for_each(|(start, end)| expiry_targets::on_range_deleted(batch, start, end))
}
